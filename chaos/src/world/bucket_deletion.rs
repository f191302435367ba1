//! Simulates the two-phase deletion of a bucket (freeze-bucket-everywhere). First, every member (each datacenter of the
//! cluster) commits a write freeze, which blocks writes to the bucket. Then the coordinator proposes the deletion. All
//! datacenters repeatedly create, write to and delete one bucket (bucket-id-from-name). This is the simulation's
//! counterpart of `buckets::delete` in `node/objects/object`.
//!
//! Each time the bucket is created again, it gets a new id. The oracle, which computes the expected state, treats each
//! of these incarnations as a separate bucket. The coordinator runs on the `DRIVER` node of its datacenter. If that
//! node crashes, the deletion ends and leaves write freezes behind. The module `left_write_freezes` lifts these write
//! freezes.
//!
//! Invariants: each attempt to delete the bucket first sets (raises) a write freeze in the catalog of the coordinating
//! datacenter. The catalog is the raft group that stores the buckets. The attempt raises this write freeze only once,
//! and commits it before any partition of the object index is frozen. A deletion is proposed only when three conditions
//! hold: every member has committed its write freeze; no member has an object in the bucket; the coordinating
//! datacenter has applied each member's logs up to that member's write freeze.

use std::collections::{BTreeMap, BTreeSet};

use meridian_index::{Command, Condition, WriteFreezeAttempt, queries};
use meridian_replicator::OriginCursor;
use meridian_types::{DatacenterId, RequestId};

use crate::group::Carries;
use crate::planted::ShellMistake;
use crate::world::blob_lane::DRIVER;
use crate::world::datacenter::{Place, id_of};
use crate::world::homes::has_all;
use crate::world::network::Message;
use crate::world::workload::{Kind, State};
use crate::world::{Event, World};
use crate::{Checked, DATACENTERS, Violation, unreadable};

/// These three constants describe the bucket that is repeatedly deleted. `MORTAL` is the index of its first incarnation
/// in `World::buckets`. `INCARNATIONS` is the maximum number of incarnations.
pub const MORTAL: usize = 2;
pub const MORTAL_NAME: &str = "gamma";
pub const INCARNATIONS: u32 = 12;
/// Number of keys that clients write in this bucket.
const KEYS: usize = 3;
/// A deletion times out after `DELETION_MS_MAX`. Its coordinator checks the progress every `TICK_MS`, and repeats a
/// request to a member after `RETRY_INTERVAL_MS`.
const DELETION_MS_MAX: u64 = 4_000;
const TICK_MS: u64 = 40;
const RETRY_INTERVAL_MS: u64 = 300;

/// A member's report after its write freeze is committed.
#[derive(Debug, Clone)]
pub struct WriteFreezeReport {
    pub empty: bool,
    /// The end of the member's own log in each group. The catalog comes last.
    pub heads: Vec<OriginCursor>,
    /// The log positions that the member has applied, by group and by the datacenter that wrote the log.
    pub applied: Vec<Vec<OriginCursor>>,
}

/// A running operation that deletes a bucket or moves the bucket's home to another datacenter. This state exists only
/// while the coordinator of the operation is alive.
#[derive(Debug)]
pub struct Deletion {
    datacenter: usize,
    bucket: usize,
    attempt: WriteFreezeAttempt,
    operation_index: usize,
    members: Vec<DatacenterId>,
    reports: BTreeMap<usize, WriteFreezeReport>,
    requested_ms: BTreeMap<usize, u64>,
    until_ms: u64,
    /// The crash count (`Node::life`) of the `DRIVER` node when the deletion began. A different count means that the
    /// node has crashed since then.
    life: u32,
    /// Whether the catalog's write freeze is committed. `None` means that it has not been proposed yet.
    holds: Option<bool>,
    agreed: bool,
    /// The new home, if this is a move.
    home: Option<usize>,
}

/// A write freeze that is being committed in every partition of a datacenter.
#[derive(Debug)]
pub struct WriteFreezeJob {
    datacenter: usize,
    bucket: usize,
    left: BTreeSet<usize>,
    /// The datacenter that receives the report, and the id of its call.
    requester: Option<(usize, u64)>,
}

impl World {
    /// Starts an operation on the bucket that is repeatedly created and deleted.
    pub fn start_in_mortal_bucket(&mut self, datacenter: usize) -> Checked {
        let catalog = &self.datacenters[datacenter].groups[self.partitions].kv;
        let name = MORTAL_NAME.parse().expect("a valid name");
        let row = queries::bucket(catalog, &name).map_err(unreadable)?;
        let deletions = row.as_ref().map_or(0, |row| row.deletions);
        if deletions + 1 >= INCARNATIONS {
            return Ok(());
        }
        let bucket = MORTAL + deletions as usize;
        if !row.is_some_and(|row| row.is_active()) {
            self.start(datacenter, Kind::CreateBucket, (bucket, 0));
            return Ok(());
        }
        let key = self.rng.index(KEYS);
        let visible = (0..KEYS).find(|key| self.oracle.visible(datacenter, (bucket, *key)).is_some());
        match (self.rng.below(100), visible) {
            (0..30, _) => self.start(datacenter, Kind::Put(Condition::None), (bucket, key)),
            (30..55, Some(key)) => self.start(datacenter, Kind::Delete(Condition::None), (bucket, key)),
            _ => self.start(datacenter, Kind::DeleteBucket, (bucket, 0)),
        };
        Ok(())
    }

    fn is_empty(&self, datacenter: usize, bucket: usize) -> Checked<bool> {
        for group in 0..self.partitions {
            let kv = &self.datacenters[datacenter].groups[group].kv;
            if !queries::bucket_is_empty(kv, self.buckets[bucket].id).map_err(unreadable)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Begins the first phase of a deletion or of a move of the home. The operation is refused if the `DRIVER` node is
    /// down, or if this datacenter is already deleting or moving the bucket. A deletion is also refused if the bucket
    /// has objects here.
    pub fn begin_deletion(&mut self, operation_index: usize) -> Checked {
        let operation = &self.operations[operation_index];
        let (datacenter, bucket) = (operation.datacenter, operation.key.0);
        let is_busy = |deletion: &Deletion| deletion.datacenter == datacenter && deletion.bucket == bucket;
        let driver = &self.datacenters[datacenter].nodes[DRIVER];
        let (life, is_up) = (driver.life, driver.alive);
        let home = match operation.kind {
            Kind::MoveHome(to) => Some(to),
            _ => None,
        };
        let is_full = home.is_none() && !self.is_empty(datacenter, bucket)?;
        if !is_up || self.deletions.values().any(is_busy) || is_full {
            self.refused(operation_index);
            return Ok(());
        }
        let is_against = |other: &crate::world::workload::Operation| {
            let is_put = matches!(other.kind, Kind::Put(_)) && other.key.0 == bucket;
            is_put && other.state == State::Running && other.datacenter != datacenter
        };
        let against = self.operations.iter().rev().take(40).any(is_against);
        self.tally.add("bucket delete against a remote PUT", u64::from(against && home.is_none()));
        let (call, attempt) = (self.name(), RequestId(self.rng.bytes()));
        let attempt = WriteFreezeAttempt { datacenter: self.datacenters[datacenter].id, attempt };
        let deletion = Deletion {
            datacenter,
            bucket,
            attempt,
            operation_index,
            // A joining datacenter accepts writes even before it becomes a member, so it must learn the new home too. A
            // move therefore involves every datacenter, not only the members.
            members: match home {
                Some(_) => (0..DATACENTERS).map(id_of).collect(),
                None => self.datacenters[datacenter].members.clone(),
            },
            reports: BTreeMap::new(),
            requested_ms: BTreeMap::new(),
            until_ms: self.now_ms + DELETION_MS_MAX,
            life,
            holds: None,
            agreed: false,
            home,
        };
        self.deletions.insert(call, deletion);
        self.schedule(0, Event::DeletionTick { call });
        Ok(())
    }

    /// The write freeze attempt of a deletion or move, while its coordinator is alive.
    pub fn attempt_of(&self, operation_index: usize) -> Option<WriteFreezeAttempt> {
        let mut found = self.deletions.values().filter(|deletion| deletion.operation_index == operation_index);
        found.next().map(|deletion| deletion.attempt)
    }

    /// Whether the coordinator of an attempt is alive.
    pub fn is_led(&self, attempt: WriteFreezeAttempt) -> bool {
        self.deletions.values().any(|deletion| {
            let driver = &self.datacenters[deletion.datacenter].nodes[DRIVER];
            deletion.attempt == attempt && driver.alive && driver.life == deletion.life
        })
    }

    pub fn deletion_tick(&mut self, call: u64) -> Checked {
        let Some(deletion) = self.deletions.get(&call).filter(|deletion| !deletion.agreed) else { return Ok(()) };
        let (datacenter, bucket, operation_index) = (deletion.datacenter, deletion.bucket, deletion.operation_index);
        let driver = &self.datacenters[datacenter].nodes[DRIVER];
        if driver.life != deletion.life || !driver.alive {
            self.deletions.remove(&call); // a crashed coordinator does not lift its write freezes
            self.tally.add("… deletions and moves whose coordinator died", 1);
            self.refused(operation_index);
            return Ok(());
        }
        if self.now_ms > deletion.until_ms {
            return self.abort_deletion(call);
        }
        self.schedule(TICK_MS, Event::DeletionTick { call });
        let Some(deletion) = self.deletions.get_mut(&call) else { return Ok(()) };
        let (now_ms, attempt, home) = (self.now_ms, deletion.attempt, deletion.home);
        if deletion.holds != Some(true) {
            let is_requested = deletion.holds.is_some() || self.hold_catalog(datacenter, bucket, attempt, call);
            if let Some(deletion) = self.deletions.get_mut(&call).filter(|_| is_requested) {
                deletion.holds.get_or_insert(false);
            }
            return Ok(());
        }
        let members: Vec<usize> =
            (0..DATACENTERS).filter(|member| deletion.members.contains(&id_of(*member))).collect();
        let mut silent = Vec::new();
        for member in members.iter().copied().filter(|member| !deletion.reports.contains_key(member)) {
            let last = deletion.requested_ms.get(&member).copied();
            if last.is_none_or(|at_ms| at_ms + RETRY_INTERVAL_MS <= now_ms) {
                deletion.requested_ms.insert(member, now_ms);
                silent.push(member);
            }
        }
        // The local write freeze comes first: if the bucket is not empty here, no other member needs to be contacted.
        let here = deletion.reports.get(&datacenter).cloned();
        for member in silent {
            if member == datacenter {
                self.write_freeze(datacenter, bucket, attempt, true, Some((datacenter, call)));
            } else if here.is_some() {
                self.send(datacenter, member, Message::WriteFreeze { call, bucket, attempt, raised: true });
            } else if let Some(deletion) = self.deletions.get_mut(&call) {
                deletion.requested_ms.remove(&member);
            }
        }
        let Some(deletion) = self.deletions.get_mut(&call) else { return Ok(()) };
        if home.is_none() && here.is_some_and(|report| !report.empty) {
            return self.abort_deletion(call);
        }
        if members.iter().any(|member| !deletion.reports.contains_key(member)) {
            return Ok(());
        }
        for (member, report) in &deletion.reports {
            let is_needed = |group: usize| home.is_none() || group == self.partitions;
            for (group, head) in report.heads.iter().enumerate().filter(|_| *member != datacenter) {
                if !is_needed(group) {
                    continue;
                }
                let kv = &self.datacenters[datacenter].groups[group].kv;
                let applied = queries::cursor(kv, id_of(*member)).map_err(unreadable)?;
                if OriginCursor::from(applied.position) < *head {
                    return Ok(());
                }
            }
        }
        // Request a new report from each member that lags. In a deletion, a member lags if it still has objects: these
        // objects may have been deleted elsewhere, and the member may not have applied the deletes yet. In a move, the
        // new home lags if it has not applied all writes of the other members.
        let (partitions, is_careless) = (self.partitions, self.has_bug(ShellMistake::HomeMovesUnprepared));
        let Some(deletion) = self.deletions.get_mut(&call) else { return Ok(()) };
        let lagging: Vec<usize> = match home {
            Some(_) if is_careless => Vec::new(),
            Some(to) => (!has_all(&deletion.reports, to, partitions)).then_some(to).into_iter().collect(),
            None => deletion.reports.iter().filter(|(_, r)| !r.empty).map(|(member, _)| *member).collect(),
        };
        let is_current = home.is_some() || deletion.members == self.datacenters[datacenter].members;
        let is_agreed = lagging.is_empty() && is_current;
        lagging.iter().for_each(|member| drop(deletion.reports.remove(member)));
        if home.is_none() && !self.is_empty(datacenter, bucket)? {
            return self.abort_deletion(call); // objects have arrived meanwhile, and they must be kept
        }
        if is_agreed {
            if let Some(deletion) = self.deletions.get_mut(&call) {
                deletion.agreed = true;
            }
            self.operations[operation_index].step = 1;
            self.schedule(0, Event::Step { operation_index });
        }
        Ok(())
    }

    fn abort_deletion(&mut self, call: u64) -> Checked {
        let Some(operation_index) = self.deletions.get(&call).map(|deletion| deletion.operation_index) else {
            return Ok(());
        };
        let is_move = self.deletions.get(&call).is_some_and(|deletion| deletion.home.is_some());
        self.tally.add(if is_move { "… home moves abandoned" } else { "… bucket deletions abandoned" }, 1);
        self.refused(operation_index); // ending the operation also lifts its write freezes
        Ok(())
    }

    /// Ends the write freeze attempt of a deletion or move. Called when the client's operation has ended, whether it
    /// succeeded or failed.
    pub fn deletion_ended(&mut self, operation_index: usize) {
        let found = self.deletions.iter().find(|(_, deletion)| deletion.operation_index == operation_index);
        let Some(call) = found.map(|(call, _)| *call) else { return };
        let Some(Deletion { datacenter, bucket, attempt, .. }) = self.deletions.remove(&call) else { return };
        self.end_attempt(datacenter, bucket, attempt);
    }

    /// Freezes the bucket in the catalog of the coordinating datacenter. Returns false if the catalog has no leader.
    fn hold_catalog(&mut self, datacenter: usize, bucket: usize, attempt: WriteFreezeAttempt, call: u64) -> bool {
        let place = Place { datacenter, group: self.partitions };
        if self.group(place).leader.is_none() {
            return false;
        }
        let (job, left) = (self.name(), [place.group].into());
        self.write_freeze_jobs
            .insert(job, WriteFreezeJob { datacenter, bucket, left, requester: Some((datacenter, call)) });
        let command = Command::WriteFreeze { bucket: self.buckets[bucket].id, attempt, raised: true };
        self.append(place, &command, Carries::WriteFreeze { job });
        true
    }

    /// Raises or lifts a write freeze in every partition of a datacenter. Does nothing if any partition has no leader;
    /// the requester then retries.
    pub fn write_freeze(
        &mut self,
        datacenter: usize,
        bucket: usize,
        attempt: WriteFreezeAttempt,
        raised: bool,
        requester: Option<(usize, u64)>,
    ) {
        if (0..self.partitions).any(|group| self.datacenters[datacenter].groups[group].leader.is_none()) {
            return;
        }
        let job = self.name();
        let left = (0..self.partitions).collect();
        self.write_freeze_jobs.insert(job, WriteFreezeJob { datacenter, bucket, left, requester });
        let command = Command::WriteFreeze { bucket: self.buckets[bucket].id, attempt, raised };
        for group in 0..self.partitions {
            self.append(Place { datacenter, group }, &command, Carries::WriteFreeze { job });
        }
    }

    /// Handles the commit of a write freeze in one group. When all partitions have committed it, the requester receives
    /// a report. A write freeze in the catalog produces no report: its commit is only recorded in `Deletion::holds`.
    pub fn write_freeze_applied(&mut self, place: Place, job: u64) -> Checked {
        let Some(found) = self.write_freeze_jobs.get_mut(&job) else { return Ok(()) };
        found.left.remove(&place.group);
        if !found.left.is_empty() {
            return Ok(());
        }
        let Some(WriteFreezeJob { datacenter, bucket, requester, .. }) = self.write_freeze_jobs.remove(&job) else {
            return Ok(());
        };
        let Some((requester, call)) = requester else { return Ok(()) };
        if place.group == self.partitions {
            if let Some(deletion) = self.deletions.get_mut(&call) {
                deletion.holds = Some(true);
            }
            return Ok(());
        }
        let (mut heads, mut applied) = (Vec::new(), Vec::new());
        for group in 0..=self.partitions {
            heads.push(OriginCursor::from(self.head(Place { datacenter, group })?.position));
            let kv = &self.datacenters[datacenter].groups[group].kv;
            let cursor = |origin| queries::cursor(kv, id_of(origin)).map(|cursor| OriginCursor::from(cursor.position));
            applied.push((0..DATACENTERS).map(cursor).collect::<Result<Vec<_>, _>>().map_err(unreadable)?);
        }
        let report = WriteFreezeReport { empty: self.is_empty(datacenter, bucket)?, heads, applied };
        if requester == datacenter {
            self.take_write_freeze_report(datacenter, datacenter, call, report);
        } else {
            self.send(datacenter, requester, Message::WriteFreezeReply { call, report });
        }
        Ok(())
    }

    pub fn take_write_freeze_report(&mut self, datacenter: usize, member: usize, call: u64, report: WriteFreezeReport) {
        if let Some(deletion) = self.deletions.get_mut(&call).filter(|deletion| deletion.datacenter == datacenter) {
            deletion.reports.insert(member, report);
        }
    }

    /// Checks that a deleted bucket has no objects in any datacenter (promise C4 in docs/rules.md,
    /// freeze-bucket-everywhere). A remaining object would mean that the deletion missed an acknowledged write.
    pub fn check_deleted_buckets(&mut self) -> Checked {
        if self.datacenters.iter().any(|datacenter| datacenter.restored) {
            return Ok(()); // a restore loses write freezes, so the rule can't hold
        }
        let name = MORTAL_NAME.parse().expect("a valid name");
        for datacenter in 0..DATACENTERS {
            let catalog = &self.datacenters[datacenter].groups[self.partitions].kv;
            let deletions = queries::bucket(catalog, &name).map_err(unreadable)?.map_or(0, |row| row.deletions);
            for bucket in MORTAL..MORTAL + deletions as usize {
                self.tally.add("C4 a deleted bucket holds nothing (freeze-bucket-everywhere)", 1);
                if !self.is_empty(datacenter, bucket)? {
                    let what = format!(
                        "incarnation {} of {MORTAL_NAME} is deleted, and datacenter {datacenter} has an object of it",
                        bucket - MORTAL
                    );
                    return Err(Violation::new("C4 (freeze-bucket-everywhere)", what));
                }
            }
        }
        Ok(())
    }
}
