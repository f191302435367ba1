//! A virtual disk under test, for the workload and the scenarios. Its hosts run the shipped engine, which here writes
//! checkpoints and compacts after a few writes.
//!
//! Invariants: one client uses a disk at a time. An error that is no `Violation` means that an operation has failed,
//! and the disk can still be checked.

mod faulty_store;
mod guest;
mod timeline;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_admin_api::{AdminApi, BLOCK_SIZE, CloneVdisk, DetachVdisk, NewVdisk, NewVdiskName, VdiskState};
use meridian_s3_client::Api;
use meridian_vdisk::{Admin, Host, Nodes, Tuning};

use self::timeline::{Image, Mismatch, Timeline};
use crate::cluster::{Cluster, Node};
use crate::journal::check;
use crate::snapshots::run_time;

pub use self::guest::{Guest, crash_with_gap, resume_fenced};

/// A violation shows the events of all disks, because they descend from each other.
pub const SUBJECT: &str = "/vdisks";
/// A small disk is overwritten often, and is quickly read.
const DISK_SIZE: u64 = 16 * BLOCK_SIZE;
const HOST_MEMORY_BYTES: usize = 2 << 20;

pub struct TestedDisk {
    pub id: String,
    timeline: RefCell<Timeline>,
    snapshots: RefCell<BTreeMap<String, Timeline>>,
    /// The snapshots of the restores with an unknown outcome.
    restoring: RefCell<Vec<String>>,
    /// The times at which this disk or its ancestors were used.
    uses: RefCell<Vec<Duration>>,
}

/// A new host in the datacenter of `node`. Its admin requests go to that node first.
pub fn host_at(cluster: &Cluster, node: &Node) -> Host {
    let others = cluster.nodes_of(&node.datacenter).into_iter().map(|other| other.machine.port);
    let first = node.machine.port;
    let ports: Vec<u16> = std::iter::once(first).chain(others.filter(|port| *port != first)).collect();
    let urls = |offset: u16| ports.iter().map(|port| format!("http://127.0.0.1:{}", port + offset)).collect::<Vec<_>>();
    let (http, [s3, admin]) = (&cluster.connections.http, cluster.connections.signers.clone());
    Host {
        admin: Admin::new(Api::new(urls(1), http.clone(), admin)),
        nodes: Nodes::new(&urls(0), http.clone(), s3),
        name: format!("host-{}", cluster.new_number()),
        memory_bytes: HOST_MEMORY_BYTES,
        tuning: Tuning::small(),
    }
}

impl TestedDisk {
    /// Chooses the name and the size.
    pub async fn create(cluster: &Cluster, host: &Host, settings: NewVdisk) -> Result<Self> {
        let request = NewVdisk { name: new_name(cluster), size: DISK_SIZE, ..settings };
        let tested = Self::new(host.admin.create_vdisk(&request).await?.id, Timeline::empty(), Vec::new());
        tested.note(cluster, format!("{request:?}"));
        tested.count(cluster, "created");
        Ok(tested)
    }

    fn new(id: String, timeline: Timeline, uses: Vec<Duration>) -> Self {
        let (snapshots, restoring) = Default::default();
        Self { id, timeline: RefCell::new(timeline), snapshots, restoring, uses: RefCell::new(uses) }
    }

    pub fn note(&self, cluster: &Cluster, text: impl Display) {
        cluster.journal.note(cluster.now(), SUBJECT, format!("{}: {text}", self.id));
    }

    /// Records a use of the disk.
    pub fn count(&self, cluster: &Cluster, event: &str) {
        self.uses.borrow_mut().push(cluster.now());
        self.note(cluster, event);
        cluster.journal.count(&format!("vdisks: {event}"));
    }

    /// Whether its reads may fail for good. They must still show nothing but a prefix of its writes.
    pub fn may_be_lost(&self, cluster: &Cluster) -> bool {
        self.uses.borrow().iter().any(|time| cluster.is_near_loss(*time))
    }

    /// Allows the loss of the writes that were acknowledged between `time` and now.
    pub fn excuse_from(&self, time: Duration) {
        self.timeline.replace_with(|timeline| timeline.branch(time));
    }

    pub fn snapshot_names(&self) -> Vec<String> {
        self.snapshots.borrow().keys().cloned().collect()
    }

    /// Checks all bytes of a snapshot, or of the disk if no write can be in flight.
    pub async fn read(&self, cluster: &Cluster, host: &Host, snapshot: Option<&str>) -> Result<()> {
        let disk = host.read_copy(&self.id, snapshot).await?;
        self.observe(cluster, snapshot, &guest::read_image(cluster, &disk).await?).map(drop)
    }

    fn observe(&self, cluster: &Cluster, snapshot: Option<&str>, image: &Image) -> Result<usize> {
        let (mut own, mut snapshots) = (self.timeline.borrow_mut(), self.snapshots.borrow_mut());
        let timeline = snapshot.map_or(Some(&mut *own), |name| snapshots.get_mut(name)).context("no such snapshot")?;
        let outcome = timeline.observe(image, cluster.now(), |time| !cluster.is_near_loss(time));
        let name = format!("{} at {}", self.id, snapshot.unwrap_or("present"));
        check!(cluster, "C22", SUBJECT, outcome != Err(Mismatch::NoPrefix), "{name} never had the writes {image:?}");
        check!(cluster, "C23", SUBJECT, outcome.is_ok(), "{name} has lost writes: {outcome:?}");
        Ok(outcome.unwrap_or_default())
    }

    /// Returns its name.
    pub async fn snapshot(&self, cluster: &Cluster, host: &Host) -> Result<String> {
        let (name, began) = (format!("s{}", cluster.new_number()), just_after(cluster));
        host.admin.create_vdisk_snapshot(&self.id, &NewVdiskName { name: name.clone() }).await?;
        self.snapshots.borrow_mut().insert(name.clone(), self.timeline.borrow().branch(began));
        self.note(cluster, format!("{name} was begun at {began:.3?}"));
        self.count(cluster, "snapshot taken");
        Ok(name)
    }

    pub async fn delete_snapshot(&self, host: &Host, name: &str) -> Result<()> {
        ensure!(!self.restoring.borrow().iter().any(|it| it == name), "a restore may need {name}");
        self.snapshots.borrow_mut().remove(name);
        Ok(host.admin.delete_vdisk_snapshot(&self.id, name).await.map(drop)?)
    }

    pub async fn clone_at(&self, cluster: &Cluster, host: &Host, snapshot: Option<&str>) -> Result<Self> {
        let request = CloneVdisk { name: new_name(cluster), snapshot: snapshot.map(str::to_owned), size: None };
        let began = just_after(cluster);
        let id = host.admin.clone_vdisk(&self.id, &request).await?.id;
        let timeline = match snapshot {
            Some(name) => self.snapshots.borrow()[name].clone(),
            None => self.timeline.borrow().branch(began),
        };
        self.note(cluster, format!("its clone {id} of {snapshot:?} was begun at {began:.3?}"));
        self.count(cluster, "cloned");
        Ok(Self::new(id, timeline, self.uses.borrow().clone()))
    }

    /// Fails over to the datacenter of `host`. The new disk must have what was acknowledged before the reported
    /// recovery point, and before `promised`.
    pub async fn fail_over(&self, cluster: &Cluster, host: &Host, promised: Duration) -> Result<Self> {
        let made = host.admin.fail_over_vdisk(&self.id, &NewVdiskName { name: new_name(cluster) }).await?;
        let point = earliest(cluster, made.recovery_point_unix_ms).max(promised);
        self.note(cluster, format!("{} in {} has the writes before {point:.3?}", made.disk.id, made.disk.datacenter));
        self.count(cluster, "failed over");
        Ok(Self::new(made.disk.id, self.timeline.borrow().branch(point), self.uses.borrow().clone()))
    }

    /// The recovery point in `datacenter` that `host` is shown. Zero if there is none.
    pub async fn recovery_point(&self, cluster: &Cluster, host: &Host, datacenter: &str) -> Result<Duration> {
        let points = host.admin.show(&self.id).await?.failover;
        let point = points.iter().find(|point| point.datacenter == datacenter).and_then(|point| point.unix_ms);
        Ok(earliest(cluster, point.unwrap_or(0)))
    }

    pub async fn restore(&self, cluster: &Cluster, host: &Host, snapshot: &str) -> Result<()> {
        let is_binding = |time: Duration| !cluster.is_near_loss(time);
        // The repetition of a restore reports the undo of its first attempt.
        let present = self.restoring.borrow().is_empty().then(|| self.timeline.borrow().branch(just_after(cluster)));
        let restore = self.timeline.borrow_mut().begin_restore(&self.snapshots.borrow()[snapshot], is_binding);
        self.restoring.borrow_mut().push(snapshot.to_owned());
        self.note(cluster, format!("the restore of {snapshot} begins"));
        // A repetition would hide a request that may still arrive.
        let undo = host.admin.clone().with_timeout(Duration::ZERO).restore(&self.id, snapshot).await?.undo;
        self.snapshots.borrow_mut().extend(undo.zip(present));
        self.restoring.borrow_mut().pop();
        self.timeline.borrow_mut().end_restore(restore, cluster.now());
        self.count(cluster, "restored");
        Ok(())
    }

    /// Does what an operator must do before the disk can be attached: completes an interrupted restore, and returns to
    /// the recovery point after a rebuild.
    pub async fn recover(&self, cluster: &Cluster, host: &Host) -> Result<()> {
        let unfinished = self.restoring.borrow().last().cloned();
        if let Some(snapshot) = unfinished
            && host.admin.show(&self.id).await?.state == VdiskState::Restoring
        {
            self.restore(cluster, host, &snapshot).await?;
        }
        let snapshots = host.admin.list_vdisk_snapshots(&self.id).await?;
        if let Some(rescue) = snapshots.iter().find(|snapshot| snapshot.name.starts_with("rescue-")) {
            host.admin.detach_vdisk(&self.id, &DetachVdisk::default()).await?;
            // `repair recover` promises the writes up to the time in the name. A lost datacenter has its own rule.
            let promised = rescue.name.split('-').nth(1).and_then(|ms| ms.parse().ok()).context("a time")?;
            if !cluster.is_near_loss(earliest(cluster, promised)) {
                self.excuse_from(earliest(cluster, promised));
            }
            host.admin.restore(&self.id, &rescue.name).await?;
            self.count(cluster, "rescued");
        }
        Ok(())
    }
}

fn new_name(cluster: &Cluster) -> String {
    format!("disk-{}", cluster.new_number())
}

/// A time after everything that has happened. Simulated time may stand still between two events.
pub fn just_after(cluster: &Cluster) -> Duration {
    cluster.now() + Duration::from_nanos(1)
}

/// The earliest time of the run at which the clock of a node can have shown `unix_ms`.
fn earliest(cluster: &Cluster, unix_ms: u64) -> Duration {
    run_time(cluster, unix_ms).saturating_sub(cluster.clock_error.get())
}
