//! Attaches disks to this process: takes a generation, recovers the log, and watches the descriptor.
//!
//! The nodes fence writes (generations-fence-writes). The watch only tells an idle host about it, and about growth.

use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use meridian_admin_api::{
    AdminApi, AdminError, AttachVdisk, DetachVdisk, Vdisk, VdiskQuery, VdiskSnapshot, VdiskState,
};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::admin::Admin;
use crate::bucket::{BucketStore, Nodes};
use crate::engine::{Disk, DiskConfig, DiskError, Tuning};
use crate::store::{Store, StoreError};

const WATCH_INTERVAL: Duration = Duration::from_secs(2);
/// A disk counts as deleted after this many responses in a row say so. One node may be behind.
const MISSES_MAX: u32 = 5;
/// Compaction pauses when a recovery point has stood still this long: during a cut, it would only add to the space.
const STANDSTILL_MAX: Duration = Duration::from_secs(60);
/// How long the first request to the bucket is repeated.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// How long a detachment waits for writes that are not acknowledged yet.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(15);

/// A machine that uses the disks of one datacenter. Each `disk` parameter is a name or an id.
///
/// Once a node has responded, opening a disk waits for as long as the nodes are unavailable.
#[derive(Clone)]
pub struct Host {
    pub admin: Admin,
    pub nodes: Nodes,
    /// An attachment replaces one with the same name without `force`.
    pub name: String,
    /// The limit for each disk.
    pub memory_bytes: usize,
    pub tuning: Tuning,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HostError {
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error("{0}")]
    Refused(String),
}

/// A writable disk. Dropping it, with all clones of its `Disk`, is like a crash of the host.
pub struct Attached {
    admin: Admin,
    disk: Disk,
    described: Vdisk,
    watch: AbortOnDropHandle<()>,
}

/// Has read the log of a disk that another host still writes.
pub struct Follower {
    host: Host,
    disk: Disk,
    described: Vdisk,
}

impl Host {
    /// # Errors
    /// 409 if another host has the disk and `force` is not set. If the log can't be read, the disk is detached again.
    pub async fn attach(&self, disk: &str, force: bool) -> Result<Attached, HostError> {
        let described = self.admin.show(disk).await?;
        self.at_owner(&described).probe(&described, None).await?;
        let if_generation = Some(described.generation);
        let request = AttachVdisk { host: self.name.clone(), force, replaces: None, if_generation };
        self.begin(&described.id, request, None).await
    }

    /// Prepares a migration. The present host notices nothing.
    pub async fn follow(&self, disk: &str) -> Result<Follower, HostError> {
        let described = self.admin.show(disk).await?;
        let host = self.at_owner(&described);
        let disk = host.open(&described, None).await?;
        Ok(Follower { host, disk, described })
    }

    /// Opens a disk without attaching it. Unless it is a snapshot, its contents can change while a host writes.
    pub async fn read_only(&self, disk: &str, snapshot: Option<&str>) -> Result<Disk, HostError> {
        let described = self.admin.show(disk).await?;
        let host = if snapshot.is_some() { self.clone() } else { self.at_owner(&described) };
        host.open(&described, snapshot).await
    }

    /// Like `read_only`, in any datacenter. It may lack writes until replication has caught up.
    pub async fn read_copy(&self, disk: &str, snapshot: Option<&str>) -> Result<Disk, HostError> {
        self.open(&self.admin.show(disk).await?, snapshot).await
    }

    fn at_owner(&self, described: &Vdisk) -> Self {
        Self { nodes: self.nodes.clone().only_in(&described.datacenter), ..self.clone() }
    }

    /// Grows `disk` with its descriptor, and fences it when the generation or the state of `described` ends. Dropping
    /// the handle stops this.
    pub fn watch(&self, disk: Disk, described: Vdisk) -> AbortOnDropHandle<()> {
        self.watch_with(disk, described, None)
    }

    fn watch_with(&self, disk: Disk, described: Vdisk, store: Option<Arc<BucketStore>>) -> AbortOnDropHandle<()> {
        let admin = self.admin.clone().with_timeout(Duration::ZERO);
        AbortOnDropHandle::new(meridian_env::spawn(async move {
            let (mut misses, mut point) = (0, Standstill { unix_ms: None, since: Instant::now() });
            while misses < MISSES_MAX {
                sleep(WATCH_INTERVAL).await;
                match admin.show_vdisk(&described.id, &VdiskQuery { quick: Some(true) }).await {
                    Ok(now) if has_ended(&described, &now) => break,
                    Ok(now) => {
                        misses = 0;
                        if let Some(store) = &store {
                            store.set_remote_ack(now.remote_ack);
                        }
                        let oldest = now.failover.iter().filter_map(|point| point.unix_ms).min();
                        disk.pause_compaction(point.is_long(oldest, Instant::now()));
                        if now.size > disk.size() && disk.grow(now.size).await.is_err() {
                            return;
                        }
                    }
                    Err(error) => misses += u32::from(error.status == Some(StatusCode::NOT_FOUND)),
                }
            }
            disk.fence();
        }))
    }

    async fn open(&self, described: &Vdisk, snapshot: Option<&str>) -> Result<Disk, HostError> {
        let Vdisk { name, id, state, .. } = described;
        let past = match snapshot {
            Some(snapshot) => Some(self.readable_past(id, snapshot).await?),
            None => None,
        };
        let snapshot = past.as_ref().map(|past| past.name.as_str());
        let size = match &past {
            Some(past) => past.size,
            None if matches!(state, VdiskState::Attached | VdiskState::Detached) => described.size,
            None => return Err(HostError::Refused(format!("{name} is {state:?}; finish that first").to_lowercase())),
        };
        let store = Arc::new(self.probe(described, snapshot).await?);
        let disk = Disk::open(store, DiskConfig { size, ..self.config(described) }).await?;
        if snapshot.is_some() {
            // The name of a deleted snapshot can be given to another.
            disk.freeze();
        }
        Ok(disk)
    }

    /// `text` names a snapshot of the disk `id`, or a time in its window.
    async fn readable_past(&self, id: &str, text: &str) -> Result<VdiskSnapshot, HostError> {
        // Nodes of release 0.1.0 can only list snapshots.
        let found = match self.admin.list_vdisk_snapshots(id).await?.into_iter().find(|found| found.name == text) {
            Some(found) => found,
            None => self.admin.show_vdisk_snapshot(id, text).await?,
        };
        match found.unusable {
            Some(reason) => Err(HostError::Refused(format!("the snapshot {text} can't be read: {reason}"))),
            None => Ok(found),
        }
    }

    /// Finds wrong addresses and keys before another host is fenced.
    async fn probe(&self, described: &Vdisk, snapshot: Option<&str>) -> Result<BucketStore, HostError> {
        let (nodes, bucket, began) = (self.nodes.clone(), &described.bucket, Instant::now());
        let store = match snapshot {
            Some(snapshot) => BucketStore::reader(nodes, &format!("{bucket}--at-{snapshot}")),
            None => BucketStore::reader(nodes, bucket),
        };
        loop {
            match store.list("disk", "").await {
                Ok(_) => return Ok(store),
                Err(StoreError::Unavailable(_)) if began.elapsed() < PROBE_TIMEOUT => sleep(PROBE_INTERVAL).await,
                Err(error) => return Err(HostError::Refused(format!("the disk can't be read through S3: {error}"))),
            }
        }
    }

    async fn begin(&self, id: &str, request: AttachVdisk, followed: Option<Disk>) -> Result<Attached, HostError> {
        let attachment = self.admin.attach(id, &request).await?;
        let store = Arc::new(BucketStore::writer(self.nodes.clone(), &attachment));
        let (admin, described) = (self.admin.clone(), attachment.disk);
        match self.recover(store.clone(), &described, followed).await {
            Ok(disk) => {
                let watch = self.watch_with(disk.clone(), described.clone(), Some(store));
                Ok(Attached { admin, disk, described, watch })
            }
            Err(error) => {
                end_generation(&admin, &described).await.ok();
                Err(error.into())
            }
        }
    }

    async fn recover(
        &self,
        store: Arc<dyn Store>,
        described: &Vdisk,
        followed: Option<Disk>,
    ) -> Result<Disk, DiskError> {
        let disk = match followed {
            Some(disk) => disk,
            None => Disk::open(Arc::clone(&store), self.config(described)).await?,
        };
        disk.take_over(store, described.generation).await?;
        if described.size > disk.size() {
            disk.grow(described.size).await?;
        }
        Ok(disk)
    }

    fn config(&self, described: &Vdisk) -> DiskConfig {
        let Self { memory_bytes, tuning, .. } = *self;
        DiskConfig { size: described.size, is_compressed: described.compressed, memory_bytes, tuning }
    }
}

impl Follower {
    /// Fences the followed host. Also returns the longest time for which neither host could write.
    ///
    /// # Errors
    /// 409 if a third host has attached the disk since `Host::follow`.
    pub async fn take_over(self) -> Result<(Attached, Duration), HostError> {
        let Self { host, disk, described } = self;
        disk.catch_up().await?;
        // After the followed generation, a restore may have replaced the log.
        let followed = (!has_ended(&described, &host.admin.show(&described.id).await?)).then_some(disk);
        let replaces = Some(described.generation);
        let request = AttachVdisk { host: host.name.clone(), force: false, replaces, if_generation: replaces };
        let began = Instant::now();
        Ok((host.begin(&described.id, request, followed).await?, began.elapsed()))
    }
}

impl Attached {
    pub fn disk(&self) -> &Disk {
        &self.disk
    }

    pub fn generation(&self) -> u64 {
        self.described.generation
    }

    /// Closes the disk and ends this generation, but never a later one.
    ///
    /// # Errors
    /// The nodes are unavailable, or the disk had been fenced or had failed. No acknowledged write is lost by that.
    pub async fn detach(self) -> Result<(), HostError> {
        self.watch.abort();
        let closed = timeout(CLOSE_TIMEOUT, self.disk.close()).await;
        self.disk.fence();
        end_generation(&self.admin, &self.described).await?;
        Ok(closed.unwrap_or(Ok(()))?)
    }
}

async fn end_generation(admin: &Admin, described: &Vdisk) -> Result<Vdisk, AdminError> {
    admin.detach_vdisk(&described.id, &DetachVdisk { generation: Some(described.generation), host: None }).await
}

fn has_ended(opened: &Vdisk, now: &Vdisk) -> bool {
    now.generation > opened.generation || (now.generation == opened.generation && now.state != opened.state)
}

/// Since when a recovery point has not advanced. Its age would depend on the clock of this machine.
struct Standstill {
    unix_ms: Option<u64>,
    since: Instant,
}

impl Standstill {
    fn is_long(&mut self, unix_ms: Option<u64>, now: Instant) -> bool {
        if unix_ms > self.unix_ms {
            *self = Self { unix_ms, since: now };
        }
        unix_ms.is_some() && now - self.since >= STANDSTILL_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compaction_pauses_only_while_a_recovery_point_stands_still() {
        let began = Instant::now();
        let mut point = Standstill { unix_ms: None, since: began };
        let steps = [(100, None), (200, Some(5)), (259, Some(5)), (260, Some(4)), (262, Some(6)), (900, None)];
        let pauses = steps.map(|(seconds, unix_ms)| point.is_long(unix_ms, began + Duration::from_secs(seconds)));
        assert_eq!(pauses, [false, false, false, true, false, false]);
    }
}
