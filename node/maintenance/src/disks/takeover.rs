//! Takes over the data disks of a former node, and examines their files (docs/design/disks.md#takeover). The disks are
//! read at the same time, each one volume after another.
//!
//! Invariants: a disk is taken only from a node that can never return (disks-of-removed-nodes). A file is installed
//! only after it was read from its device and has the deletes of the other copies (inherited-files-are-judged). A file
//! that waits does not hold up the others.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use meridian_control::{DatacenterMap, NodeState, RebuildStage, Verdict};
use meridian_replicas::{Agreement, Replicas};
use meridian_replication::{Lanes, Local, Peers, Replication};
use meridian_types::{DiskId, NodeId, VolumeId};
use meridian_volume::{
    FormerOwner, InheritedFile, InheritedState, InheritedVolume, SegmentName, VolumeError, VolumeSet,
};
use meridian_workers::{Health, WorkError, Workers};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// How often the worker looks for work.
const INTERVAL: Duration = Duration::from_secs(2);
/// How long repair waits for a further `disk add` on a new node, and for a file that can't be taken yet.
const WAIT_MAX: Duration = Duration::from_secs(120);
/// After this time, gossip has brought the news of a takeover to the leader of the control group. Until then, repair
/// would cancel each copy that replaces a file on a live node.
const ANNOUNCEMENT: Duration = Duration::from_secs(8);
/// The pause between two attempts for a file that repair no longer waits for.
const OVERDUE_PAUSE: Duration = Duration::from_secs(60);

/// Prepares a directory for `add_disk` if it is the disk of a former node. `is_rebuilt` says that this datacenter has
/// lost its data directories.
///
/// # Errors
/// `DiskRefused` says whose disk it is, and what to do; `Disk`.
pub async fn take_over_disk(
    volumes: Arc<VolumeSet>,
    path: PathBuf,
    map: Option<DatacenterMap>,
    is_rebuilt: bool,
) -> Result<(), VolumeError> {
    let reader = Arc::clone(&volumes);
    let read = path.clone();
    let owner = meridian_env::spawn_blocking(move || reader.inheritance().former_owner(&read)).await;
    let Some(owner) = owner.map_err(|_| VolumeError::ShuttingDown)?? else { return Ok(()) };
    if let Some(reason) = refusal(owner, map.as_ref(), is_rebuilt) {
        return Err(VolumeError::DiskRefused(reason));
    }
    tracing::warn!(disk = %path.display(), ?owner, "taking over the disk of a former node");
    volumes.inheritance().take_over(path).await
}

fn refusal(owner: FormerOwner, map: Option<&DatacenterMap>, is_rebuilt: bool) -> Option<String> {
    let FormerOwner::Sibling(id) = owner else {
        let reason = "it has files of this node, whose data directory does not list it; start the node with the data \
                      directory that does, or empty the disk";
        return (!is_rebuilt).then(|| reason.to_owned());
    };
    match map.and_then(|map| map.node(id)) {
        Some(node) if node.state == NodeState::Removed => None,
        Some(node) => Some(format!(
            "it belongs to {0}, which is still a node of this datacenter; if that is lost for good, run `meridian node \
             remove {0} --lost` first",
            node.addresses.info.name
        )),
        None => Some(format!("it belongs to node {id}, which this datacenter does not know")),
    }
}

pub(crate) struct Takeover {
    local: Arc<Local>,
    peers: Arc<Peers>,
    lanes: Arc<Lanes>,
    replicas: Replicas,
    volumes: Arc<VolumeSet>,
    /// The volumes that are being examined. One may have files on several disks.
    examined: Mutex<BTreeSet<VolumeId>>,
    waiting: Mutex<BTreeMap<InheritedFile, Waiting>>,
}

#[derive(Clone, Copy)]
struct Waiting {
    since: Instant,
    next_attempt: Instant,
}

impl Takeover {
    /// `is_new` says that this node has just joined, and that `disk add` may give it the disks of a lost node.
    pub(crate) fn start(replication: &Replication, replicas: &Replicas, is_new: bool, workers: &Workers) {
        let takeover = Arc::new(Self {
            local: Arc::clone(&replication.local),
            peers: Arc::clone(&replication.peers),
            lanes: Arc::clone(&replication.lanes),
            replicas: replicas.clone(),
            volumes: Arc::clone(replicas.volumes()),
            examined: Mutex::default(),
            waiting: Mutex::default(),
        });
        workers.run("take over disks", |health| takeover.run(is_new, health));
    }

    async fn run(self: Arc<Self>, mut expects_disks: bool, health: Health) {
        let mut passes = FuturesUnordered::new();
        let mut busy = BTreeSet::<DiskId>::new();
        let mut disk_count = 0;
        let mut added_at = Instant::now();
        let mut began: Option<Instant> = None;
        loop {
            let count = self.volumes.data_disks().active_count();
            if std::mem::replace(&mut disk_count, count) != count {
                added_at = Instant::now();
            }
            expects_disks &= added_at.elapsed() < WAIT_MAX;
            let has_lost_disks = expects_disks && self.local.control.takeovers().has_lost_disks();
            self.volumes.inheritance().expect_disks(has_lost_disks);
            began = self.volumes.inheritance().is_taking_over().then(|| began.unwrap_or_else(Instant::now));
            let is_announced = began.is_none_or(|began| began.elapsed() >= ANNOUNCEMENT);
            for (disk, volumes) in self.due() {
                if is_announced && busy.insert(disk) {
                    passes.push(Arc::clone(&self).pass(disk, volumes));
                }
            }
            health.succeeded();
            let mut pause = std::pin::pin!(sleep(INTERVAL));
            loop {
                tokio::select! {
                    biased;
                    () = &mut pause => break,
                    Some(disk) = passes.next() => {
                        busy.remove(&disk);
                    }
                }
            }
        }
    }

    /// The volumes to examine on each disk.
    fn due(&self) -> BTreeMap<DiskId, BTreeSet<VolumeId>> {
        let mut due = BTreeMap::<DiskId, BTreeSet<VolumeId>>::new();
        for (file, state) in self.volumes.inheritance().files() {
            if self.is_due(&file, state) {
                due.entry(file.disk).or_default().insert(file.volume);
            }
        }
        due
    }

    fn is_due(&self, file: &InheritedFile, state: InheritedState) -> bool {
        let repairs = self.local.control.repairs();
        let knows_volumes = repairs.rebuild().is_none_or(|rebuild| rebuild.stage != RebuildStage::Volumes);
        state != InheritedState::Kept
            && knows_volumes
            && !repairs.is_repair_paused()
            && self.waiting.lock().get(file).is_none_or(|waiting| waiting.next_attempt <= Instant::now())
    }

    /// The newest volumes come first, because watermarks wait for those that are open.
    async fn pass(self: Arc<Self>, disk: DiskId, volumes: BTreeSet<VolumeId>) -> DiskId {
        if self.catch_up().await.is_err() {
            return disk;
        }
        for volume in volumes.into_iter().rev() {
            let is_free = self.examined.lock().insert(volume);
            if is_free {
                self.examine(volume).await;
                self.examined.lock().remove(&volume);
            }
        }
        disk
    }

    /// Verdicts need a current registry, in which this node has all of its disks.
    async fn catch_up(&self) -> Result<(), WorkError> {
        let volumes = Arc::clone(&self.volumes);
        let counts = meridian_env::spawn_blocking(move || volumes.segment_files().device_counts()).await?;
        self.local.control.report_disks(counts).await?;
        Ok(self.local.control.catch_up().await?)
    }

    async fn examine(&self, volume: VolumeId) {
        let mut opened = Vec::new();
        for (file, state) in self.volumes.inheritance().files_of(volume) {
            if !self.is_due(&file, state) {
                continue;
            }
            if let Some(name) = file.segment {
                let outcome = self.take_segment(&file, name).await;
                self.conclude(&file, outcome).await;
                continue;
            }
            match self.volumes.inheritance().open(&file).await {
                Ok(open) => opened.push((file, open)),
                Err(error) => self.conclude(&file, Err(error.into())).await,
            }
        }
        // The first file may decide where an open volume ends.
        opened.sort_by_key(|(_, open)| Reverse(open.status().durable));
        for (file, open) in opened {
            let is_own = volume.datacenter() == self.local.own();
            let outcome = if is_own { self.take_replica(open).await } else { self.take_mirror(open).await };
            self.conclude(&file, outcome).await;
        }
    }

    /// Carries out a verdict. `Take` says that the file is installed.
    async fn conclude(&self, file: &InheritedFile, mut outcome: Result<Verdict, WorkError>) {
        let inheritance = self.volumes.inheritance();
        let volume = file.volume;
        if matches!(outcome, Ok(Verdict::Discard))
            && let Err(error) = inheritance.discard(file).await
        {
            outcome = Err(error.into());
        }
        let earlier = self.waiting.lock().remove(file);
        let reason = match outcome {
            Ok(verdict @ (Verdict::Take | Verdict::Discard)) => {
                tracing::info!(%volume, segment = ?file.segment.map(|it| it.index), ?verdict, "an inherited file");
                return inheritance.set_state(file, None);
            }
            Ok(Verdict::Keep(reason)) => {
                tracing::error!(%volume, reason, "an inherited file can't be used, and is kept");
                return inheritance.set_state(file, Some(InheritedState::Kept));
            }
            Ok(Verdict::Wait(reason)) => reason.to_owned(),
            Err(error) => error.to_string(),
        };
        let since = earlier.map_or_else(Instant::now, |waiting| waiting.since);
        let is_overdue = since.elapsed() >= WAIT_MAX;
        if is_overdue || earlier.is_none() {
            tracing::warn!(%volume, reason, "an inherited file is not taken over yet");
        }
        if is_overdue {
            inheritance.set_state(file, Some(InheritedState::Overdue));
        }
        let next_attempt = Instant::now() + if is_overdue { OVERDUE_PAUSE } else { INTERVAL };
        self.waiting.lock().insert(file.clone(), Waiting { since, next_attempt });
    }

    async fn take_replica(&self, file: InheritedVolume) -> Result<Verdict, WorkError> {
        let control = &self.local.control;
        let volume = file.status().header.volume;
        let verdict = control.takeovers().judge_replica(&file.status());
        if verdict != Verdict::Take {
            return Ok(verdict);
        }
        match self.replicas.compare_inherited(&file, control.takeovers().may_differ(volume)).await? {
            Agreement::Differs => return Ok(Verdict::Keep("it has other needles than the other copies")),
            Agreement::Unknown if control.takeovers().needs_other_copy(volume) => {
                return Ok(Verdict::Wait("no other copy of its volume responds"));
            }
            Agreement::Agrees | Agreement::Unknown => {}
        }
        file.verify().await?;
        let verdict = control.takeovers().claim_replica(&file.status(), &self.incomplete_holders(volume)).await?;
        let record = control.volume(volume).ok_or(VolumeError::NoSuchVolume(volume))?;
        if let Some(length) = record.sealed_length.filter(|_| verdict == Verdict::Take) {
            file.install_replica(record.epoch, length).await?;
            // Deletes reach the file from now on. These are the ones from the time of its verification.
            let holders: Vec<NodeId> = record.replicas().filter(|node| !control.is_lost(*node)).collect();
            self.replicas.take_deletes(volume, &holders).await;
        }
        Ok(verdict)
    }

    /// The holders of a sealed volume that are known to have no complete file of it.
    fn incomplete_holders(&self, volume: VolumeId) -> Vec<NodeId> {
        let Some(record) = self.local.control.volume(volume) else { return Vec::new() };
        let is_short = |node: &NodeId| match self.peers.length_at(*node, volume) {
            Some(length) => Some(length) < record.sealed_length,
            None => self.peers.is_absent_at(*node, volume),
        };
        record.replicas().filter(is_short).collect()
    }

    async fn take_mirror(&self, file: InheritedVolume) -> Result<Verdict, WorkError> {
        let control = &self.local.control;
        let header = file.status().header;
        let volume = header.volume;
        let mut verdict = control.takeovers().judge_mirror(&file.status(), self.lanes.mirrored_volume(volume));
        if verdict != Verdict::Take {
            return Ok(verdict);
        }
        file.verify().await?;
        file.delete_all(self.lanes.owners_deletes(header).await).await?;
        let status = file.status();
        let seen = self.lanes.mirrored_volume(volume);
        verdict = control.takeovers().judge_mirror(&status, seen);
        if verdict == Verdict::Take {
            verdict = control.takeovers().claim_mirror(volume).await?;
        }
        if verdict == Verdict::Take {
            file.install_mirror().await?;
            // Otherwise repair would move it back to a node that has a complete file. The blob lane repeats this.
            if seen.is_sealed && seen.length == Some(status.committed) && status.damaged.is_empty() {
                let _ = control.mirroring().complete_mirrors(&[volume]).await;
            }
        }
        Ok(verdict)
    }

    async fn take_segment(&self, file: &InheritedFile, name: SegmentName) -> Result<Verdict, WorkError> {
        let takeovers = self.local.control.takeovers();
        let verdict = takeovers.judge_segment(name);
        if verdict != Verdict::Take {
            return Ok(verdict);
        }
        let Some(expected) = takeovers.segment(name) else { return Ok(Verdict::Wait("its layout has changed")) };
        if !self.volumes.inheritance().verify_segment(file, name, &expected).await? {
            return Ok(Verdict::Keep("the segment is damaged"));
        }
        self.volumes.inheritance().install_segment(file, name).await?;
        // If this fails, the node offers its file as a former holder (old-segments-stay-usable).
        if let Err(error) = takeovers.claim_segment(name).await {
            tracing::warn!(segment = %name, %error, "an inherited segment is not assigned to this node");
        }
        Ok(Verdict::Take)
    }
}
