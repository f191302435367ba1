//! Reclaims the bytes of overwritten and deleted objects, and the log entries that every member has applied.
//!
//! Each partition queues its superseded rows: the versions and parts that were overwritten or deleted. The partition's
//! leader processes a row when it is *due*: the write that replaced the row has reached every datacenter, and no
//! running read can still need the row. The time up to which all writes and their bytes have reached every datacenter
//! is called *stable-data*. The leader deletes the row's needles on all replicas, but only in volumes that this
//! datacenter owns. Then it drops the processed rows in one committed command. Every datacenter does so with its own
//! queue; a mirror gets the deletes from the datacenter that owns the volume (`delete_sets`). `meridian-volume` turns
//! the deleted bytes into free disk space.
//!
//! If history may need the row's needles, they are retired instead, and `history` deletes them later.
//!
//! Invariants: A row is dropped only when its needles are deleted durably on every replica. The queue is the only
//! durable state, so a new leader continues from it. An unreachable volume delays only the rows that have needles in
//! it. No row of a key is processed while the bytes of the key's current version are lost (`last-readable-stays`).
//! `ReclaimPace` limits the rate of the work.

mod compaction;
mod figures;
mod history;
mod log_cuts;
mod pace;

pub use figures::ReclaimFigures;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use meridian_env::entropy;
use meridian_index::{
    ChunkRef, HistoryStep, IndexError, KeyEdits, LiveChunks, ObjectOutcome, Operation, Outcome, ReclaimName,
    ReclaimRow, Reclaimable, Refusal, RenameOperation, Superseded, VersionId, copy_of_renamed, is_needed_for_fall_back,
    queries, query,
};
use meridian_partitions::Reading;
use meridian_replicas::{KEYS_IN_CALL_MAX, Replicas};
use meridian_replication::{AllVoters, Local, Peers, Progress, Remote, Replication, Stable, in_words};
use meridian_replicator::FinishedReads;
use meridian_store::{GroupView, Store};
use meridian_types::{BucketId, Fid, Incarnation, NeedleKey, PartitionId, Stamp, Timestamp, VolumeId};
use meridian_workers::{Health, Next, WorkError, Worker, Workers};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::reclaim::compaction::Compactions;
use crate::reclaim::history::Protections;
use crate::reclaim::pace::{ReclaimPace, Speed, may_wait};

/// Time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// A round processes a queue for at most this time. Then it trims the logs, and counts the rows that wait.
const QUEUE_TIME_MAX: Duration = Duration::from_secs(5);
/// The losers of conflicts are checked again after this many times `reclaim_retry`. A loser is kept so that it can be
/// restored. If its key has been deleted since the last check, the loser can be reclaimed.
const RETRIES_IN_LOSERS_INTERVAL: u32 = 2;
/// A pass reads the queue from its start. A new pass begins at least this often. A write may arrive late and lose a
/// conflict. Its row is then queued at a position that the current pass has already read, so only a new pass finds the
/// row.
const WHOLE_PASS_INTERVAL: Duration = Duration::from_secs(600);
/// The maximum number of queued rows that one round counts for the status report.
const ROWS_COUNTED_MAX: usize = 20_000;
/// The number of entries that each log keeps although every member has applied them. If a datacenter's disk is restored
/// from a recent copy, that datacenter uses these entries to catch up.
const LOG_ENTRIES_KEPT: u64 = 1024;
/// The maximum number of trim commands for one log in one round.
const TRIMS_IN_ROUND_MAX: usize = 16;

/// The progress in one partition.
struct Queue {
    /// The last row that was looked at.
    after: Option<ReclaimName>,
    /// The earliest time for the next pass, which reads the queue from its start. The next pass does not begin while
    /// the current pass has due rows left.
    restart_at: Instant,
    /// When the queue last had no due rows after `after`.
    caught_up_at: Instant,
    /// When no key was last due for a garbage collection of its history.
    collected_at: Instant,
    /// The volumes that failed in this pass. Their rows are skipped until the next pass.
    failed: BTreeSet<VolumeId>,
}

impl Queue {
    fn new() -> Self {
        let restart_at = Instant::now() + WHOLE_PASS_INTERVAL;
        Self {
            after: None,
            restart_at,
            caught_up_at: Instant::now(),
            collected_at: Instant::now(),
            failed: BTreeSet::new(),
        }
    }

    /// Begins the next pass.
    fn restart(&mut self) {
        (self.after, self.failed) = Default::default();
        self.restart_at = Instant::now() + WHOLE_PASS_INTERVAL;
    }
}

/// Rows of a queue that are due.
struct Batch {
    rows: Vec<Reclaimable>,
    /// The needles to delete, by volume. Only volumes of this datacenter or of a forgotten datacenter are included.
    /// Needles that a live row still uses are left out.
    needles: BTreeMap<VolumeId, Needles>,
    /// Retires the needles that history may still need.
    retirements: Vec<KeyEdits>,
    /// Rows that were left out, because they lost a conflict and can still be restored, or because the current version
    /// of their key has lost bytes.
    kept: usize,
    /// The last row that was read.
    last: ReclaimName,
    /// The rows of renamed versions whose copies are missing.
    missing_copies: Vec<MissingCopy>,
}

/// A version that was renamed with a copy, of which no volume has all bytes. The copy is lost, or it was deleted.
struct MissingCopy {
    /// Restores the old name.
    restore: Operation,
    needles: BTreeSet<(VolumeId, NeedleKey)>,
    /// False if this node only does not know the volume.
    is_certain: bool,
}

impl Batch {
    /// `None` if no row after `after` is due.
    fn read(
        reclaim: &Reclaim,
        view: &GroupView,
        after: Option<&ReclaimName>,
        through: Timestamp,
        rows_max: usize,
    ) -> Result<Option<Self>, IndexError> {
        let due = queries::reclaimable_after(view, after, through, rows_max)?;
        let Some(last) = due.last().map(Reclaimable::name) else { return Ok(None) };
        let (has_conflicts, now) = (queries::state(view)?.conflicts > 0, reclaim.local.clock.confirmed().max(through));
        let live = LiveChunks::new(view)?;
        let mut batch = Self {
            rows: Vec::new(),
            needles: BTreeMap::new(),
            retirements: Vec::new(),
            kept: 0,
            last,
            missing_copies: Vec::new(),
        };
        let is_missing = |stamp: Stamp, chunk: &ChunkRef| reclaim.is_missing(stamp, chunk, through);
        for row in due {
            if is_needed_for_fall_back(view, &row, &is_missing)? {
                batch.kept += 1;
                continue;
            }
            if has_conflicts
                && let Superseded::Version(stamp) = row.name().superseded
                && queries::kept_loser(view, row.bucket, &row.key, stamp, now)?.is_some()
            {
                batch.kept += 1;
                continue;
            }
            if let Some((after, copy)) = copy_of_renamed(view, &row)? {
                let missing = copy.iter().filter(|chunk| reclaim.peers.is_beyond_end(chunk) != Some(false));
                let needles: BTreeSet<_> = missing.map(|chunk| (chunk.fid.volume, chunk.fid.key)).collect();
                let is_certain = copy.iter().any(|chunk| reclaim.peers.is_beyond_end(chunk) == Some(true));
                let restore = Operation::Rename(RenameOperation::RestoreCopiedName {
                    bucket: row.bucket,
                    key: row.key.clone(),
                    after,
                });
                batch.missing_copies.extend((!needles.is_empty()).then_some(MissingCopy {
                    restore,
                    needles,
                    is_certain,
                }));
            }
            if let Some(edits) = queries::retirement(view, &live, &row)? {
                batch.retirements.push(edits);
            } else if row.chunks().iter().any(|chunk| reclaim.is_deleted_here(chunk)) {
                reclaim.add_needles(&mut batch.needles, row.chunks(), &live.of(&row)?);
            }
            batch.rows.push(row);
        }
        Ok(Some(batch))
    }
}

/// Needles of one volume.
#[derive(Default)]
struct Needles {
    keys: Vec<NeedleKey>,
    /// Needles of a volume whose datacenter was forgotten. Each remaining datacenter deletes them in its own mirror.
    of_mirror: Vec<Fid>,
    end_offset: u64,
}

pub(crate) struct Reclaim {
    local: Arc<Local>,
    peers: Arc<Peers>,
    stable: Arc<Stable>,
    all_voters: Arc<AllVoters>,
    remote: Arc<Remote>,
    figures: Arc<ReclaimFigures>,
    replicas: Replicas,
    /// `next_batch` holds this lock while it waits for the rate limit and while it reads the batch.
    pace: tokio::sync::Mutex<ReclaimPace>,
    /// A timestamp for each partition that this node leads. Rows that were superseded at or before this timestamp are
    /// no longer needed by any read.
    unread: Mutex<BTreeMap<PartitionId, Timestamp>>,
    /// Whether all renames that this datacenter began in earlier incarnations are complete. A new incarnation begins
    /// after the datacenter's disks were lost or restored from an older copy.
    has_completed_renames: AtomicBool,
}

impl Reclaim {
    /// Starts three workers, because a round or a compaction can take a minute, and must not delay `FollowReads`.
    pub fn start(
        replication: &Replication,
        (replicas, store): (Replicas, Store),
        figures: Arc<ReclaimFigures>,
        workers: &Workers,
    ) {
        let Replication { local, peers, progress: Progress { stable, all_voters, .. }, remote, .. } =
            replication.clone();
        let pace = ReclaimPace::new(Instant::now(), local.meta.request_count()).into();
        let (unread, has_completed_renames) = Default::default();
        let reclaim = Arc::new(Self {
            local,
            peers,
            stable,
            all_voters,
            remote,
            figures,
            replicas,
            pace,
            unread,
            has_completed_renames,
        });
        workers.spawn(FollowReads { reclaim: Arc::clone(&reclaim), reads: BTreeMap::new() });
        workers.spawn(Compactions::new(&reclaim, store));
        workers.run("reclaim", |health| reclaim.work(health));
    }

    /// Never returns.
    async fn work(self: Arc<Self>, health: Health) {
        let mut queues = BTreeMap::new();
        let mut began = Instant::now();
        loop {
            tokio::time::sleep_until(began + ROUND_INTERVAL).await;
            began = Instant::now();
            // Skip the round only if the control group has no leader. A full disk does not stop reclaim, because
            // reclaim frees space on it.
            if !self.local.control.is_led() {
                continue;
            }
            let led = self.led();
            queues.retain(|partition, _| led.contains(partition));
            self.figures.waiting.lock().retain(|partition, _| led.contains(partition));
            self.figures.problems.lock().retain(|partition, _| led.contains(partition));
            for partition in &led {
                queues.entry(*partition).or_insert_with(Queue::new);
            }
            let protections = Protections::new(&self);
            let rounds = queues.iter_mut().map(|(partition, queue)| self.round(*partition, queue, &protections));
            let rounds = join_all(rounds).await;
            health.note(&rounds.into_iter().collect::<Result<(), _>>());
        }
    }

    fn led(&self) -> BTreeSet<PartitionId> {
        self.local.meta.partitions().filter(|partition| self.local.meta.serving(*partition)).collect()
    }

    async fn round(
        self: &Arc<Self>,
        partition: PartitionId,
        queue: &mut Queue,
        protections: &Protections,
    ) -> Result<(), String> {
        let outcome = async {
            let mut collected = Ok(());
            if self.has_completed_renames(partition).await? {
                // History goes first, because a row whose key has none left needs no retirement.
                let began = Instant::now();
                collected = self.collection(partition, queue, protections).await;
                let is_behind = collected.is_ok() && queue.collected_at < began;
                let waits = is_behind && may_wait(self.local.volumes.has_room(), queue.caught_up_at.elapsed());
                if !waits
                    && self.work_off(partition, queue, protections.default_floor(self)).await?
                    && collected.is_ok()
                {
                    collected = self.collection(partition, queue, protections).await;
                }
            }
            self.trim(partition).await?;
            log_cuts::cut(self, partition).await?;
            self.count(partition, queue).await.and(collected)
        };
        outcome.await.inspect_err(|reason| tracing::debug!(%partition, reason, "reclaim waits for the next round"))
    }

    /// Whether the renames of this datacenter's earlier incarnations are all complete. The datacenter made these
    /// renames before it lost log entries. While such a rename is incomplete, two object keys may share the same bytes,
    /// so no bytes may be deleted (`one-owner-after-a-move`).
    async fn has_completed_renames(&self, partition: PartitionId) -> Result<bool, String> {
        if self.local.control.repairs().is_recovery_unchecked() {
            self.figures
                .problems
                .lock()
                .insert(partition, "the partitions are being checked after a recovery".to_owned());
            return Ok(false);
        }
        let state = queries::state(&self.local.meta.local_view(partition).map_err(in_words)?).map_err(in_words)?;
        if state.incarnation == Incarnation(0) || self.has_completed_renames.load(Ordering::Relaxed) {
            return Ok(true);
        }
        // Do not check the renames while `unread` is zero, which means that no row is due yet. At that time, a
        // partition may not have begun to copy its lost rows back from other datacenters, so the check would miss the
        // renames in those rows.
        if self.unread(partition) == Timestamp::ZERO {
            return Ok(false);
        }
        let is_complete = !self.has_renames_before(state.incarnation).await?;
        self.has_completed_renames.fetch_or(is_complete, Ordering::Relaxed);
        if !is_complete {
            let problem = "renames from before the loss of disks are being completed";
            self.figures.problems.lock().insert(partition, problem.to_owned());
        }
        Ok(is_complete)
    }

    fn unread(&self, partition: PartitionId) -> Timestamp {
        self.unread.lock().get(&partition).copied().unwrap_or(Timestamp::ZERO)
    }

    /// Brings the next pass forward, because rows remain behind the position of this one.
    fn restart_soon(&self, queue: &mut Queue) {
        let interval = self.local.config.limits.reclaim_retry * RETRIES_IN_LOSERS_INTERVAL;
        queue.restart_at = queue.restart_at.min(Instant::now() + interval);
    }

    fn grace_ms(&self) -> u64 {
        self.local.config.limits.read_grace.as_millis() as u64
    }

    /// Whether a chunk of the version with this stamp is lost. A version after `through` may be in a new volume, which
    /// this node does not know yet.
    fn is_missing(&self, stamp: Stamp, chunk: &ChunkRef, through: Timestamp) -> bool {
        self.peers.is_beyond_end(chunk).unwrap_or(stamp.timestamp <= through)
    }

    fn is_deleted_here(&self, chunk: &ChunkRef) -> bool {
        let owner = chunk.fid.volume.datacenter();
        owner == self.local.own() || self.peers.is_forgotten(owner)
    }

    /// Adds the needles of `chunks` that this datacenter deletes, except the `live` ones.
    fn add_needles(
        &self,
        needles: &mut BTreeMap<VolumeId, Needles>,
        chunks: &[ChunkRef],
        live: &BTreeSet<(VolumeId, NeedleKey)>,
    ) {
        for chunk in chunks.iter().filter(|chunk| self.is_deleted_here(chunk)) {
            let of_volume = needles.entry(chunk.fid.volume).or_default();
            of_volume.end_offset = of_volume.end_offset.max(chunk.end_offset);
            let dead = chunk.fids().filter(|fid| !live.contains(&(fid.volume, fid.key)));
            match chunk.fid.volume.datacenter() == self.local.own() {
                true => of_volume.keys.extend(dead.map(|fid| fid.key)),
                false => of_volume.of_mirror.extend(dead),
            }
        }
    }

    /// Deletes the needles that no other key of `buckets` uses. Adds the volumes where that fails to `queue.failed`.
    async fn delete_unshared(
        &self,
        partition: PartitionId,
        queue: &mut Queue,
        buckets: BTreeSet<BucketId>,
        mut needles: BTreeMap<VolumeId, Needles>,
    ) -> Result<(), String> {
        needles.retain(|volume, _| !queue.failed.contains(volume));
        self.keep_shared(buckets, &mut needles).await?;
        for (volume, reason) in self.delete(needles).await {
            queue.failed.insert(volume);
            queue.restart_at = queue.restart_at.min(Instant::now() + self.local.config.limits.reclaim_retry);
            tracing::info!(%partition, %volume, reason, "deleted bytes of a volume can't be reclaimed yet");
            self.figures.problems.lock().insert(partition, format!("volume {volume}: {reason}"));
        }
        Ok(())
    }

    /// Processes the due rows that were superseded at or before `floor`. Returns whether it has retired any.
    async fn work_off(
        self: &Arc<Self>,
        partition: PartitionId,
        queue: &mut Queue,
        floor: Timestamp,
    ) -> Result<bool, String> {
        let (until, mut refused, mut has_retired) = (Instant::now() + QUEUE_TIME_MAX, Vec::new(), false);
        while Instant::now() < until {
            let Some(Batch { rows, needles, retirements, kept, last, missing_copies }) =
                self.next_batch(partition, queue, floor).await?
            else {
                queue.caught_up_at = Instant::now();
                if queue.caught_up_at < queue.restart_at {
                    break;
                }
                queue.restart();
                continue;
            };
            if self.restore_old_names(partition, missing_copies, &mut refused).await? {
                continue;
            }
            if kept > 0 {
                self.restart_soon(queue);
            }
            let is_null =
                |row: &&Reclaimable| matches!(&row.row, ReclaimRow::Version(it) if it.version == VersionId::Null);
            let buckets: BTreeSet<BucketId> = rows.iter().filter(is_null).map(|row| row.bucket).collect();
            self.delete_unshared(partition, queue, buckets, needles).await?;
            has_retired |= !retirements.is_empty();
            self.commit_history(partition, HistoryStep::edits(None, retirements)).await?;
            let has_failed = |chunk: &ChunkRef| queue.failed.contains(&chunk.fid.volume);
            let done: Vec<&Reclaimable> = rows.iter().filter(|row| !row.chunks().iter().any(has_failed)).collect();
            if !done.is_empty() {
                let names = done.iter().map(|row| row.name()).collect();
                self.local.meta.reclaimed(partition, names).await.map_err(in_words)?;
            }
            self.figures.dropped(partition, &done);
            queue.after = Some(last);
        }
        if queue.failed.is_empty() {
            self.figures.problems.lock().remove(&partition);
        }
        Ok(has_retired)
    }

    /// Undoes the renames whose new names refer to lost bytes, for example after the loss of a node
    /// (`last-readable-stays`). Skips those in `refused`, and adds new refusals to it. Returns whether it tried any.
    ///
    /// The batch is then out of date even if nothing was undone here: another datacenter may have been faster.
    async fn restore_old_names(
        &self,
        partition: PartitionId,
        mut copies: Vec<MissingCopy>,
        refused: &mut Vec<Operation>,
    ) -> Result<bool, String> {
        copies.retain(|copy| !refused.contains(&copy.restore));
        if copies.is_empty() {
            return Ok(false);
        }
        let wanted = copies.iter().flat_map(|copy| &copy.needles).copied().collect();
        let used = self.used_needles(query::UsedOf { needles: wanted }).await?;
        copies.retain(|copy| !copy.needles.is_disjoint(&used));
        for MissingCopy { restore, is_certain, .. } in &copies {
            if !is_certain {
                return Err("the volume of a renamed object is not known yet".to_owned());
            }
            let proposal = self.local.meta.propose(partition, entropy::request_id(), restore.clone(), Timestamp::ZERO);
            match proposal.await.map_err(in_words)? {
                Outcome::Object(ObjectOutcome::Stored { .. }) => {
                    tracing::warn!(%partition, "a rename was undone, because its copy is lost")
                }
                Outcome::Refused(Refusal::NoSuchVersion | Refusal::BucketGone) => refused.push(restore.clone()),
                other => return Err(format!("the old name of a lost copy can't be restored now: {other:?}")),
            }
        }
        Ok(!copies.is_empty())
    }

    /// The needles that `search` finds in any partition. Reads every row.
    async fn used_needles<Q: query::Query<Reply = BTreeSet<(VolumeId, NeedleKey)>> + Clone>(
        &self,
        search: Q,
    ) -> Result<BTreeSet<(VolumeId, NeedleKey)>, String> {
        // Choose all states before the first search begins. Otherwise an object could be missed that is renamed
        // meanwhile into a partition that has been searched already.
        let (meta, mut readings) = (&self.local.meta, Vec::new());
        for partition in meta.partitions().filter(|partition| !partition.is_catalog()) {
            readings.push(meta.read(partition, search.clone()).await.map_err(in_words)?);
        }
        Ok(Reading::replies(readings).await.map_err(in_words)?.into_iter().flatten().collect())
    }

    /// Whether a locked version in one of `buckets` has outlived its rename (`one-owner-after-a-move`).
    async fn may_share(&self, buckets: BTreeSet<BucketId>) -> Result<bool, String> {
        let meta = &self.local.meta;
        if buckets.is_empty() {
            return Ok(false);
        }
        let lookups: Vec<_> = buckets.iter().map(|id| query::BucketById { id: *id }).collect();
        let found = meta.query_applied(PartitionId::CATALOG, lookups).await.map_err(in_words)?;
        let lockable = buckets
            .into_iter()
            .zip(found)
            .filter(|(_, row)| row.as_ref().is_some_and(|row| row.settings.object_lock.is_some()));
        let lockable: Vec<_> = lockable.map(|(bucket, _)| query::MayShareChunks { bucket }).collect();
        if lockable.is_empty() {
            return Ok(false);
        }
        let mut may_share = false;
        for partition in meta.partitions().filter(|partition| !partition.is_catalog()) {
            may_share |= meta.query(partition, lockable.clone()).await.map_err(in_words)?.contains(&true);
        }
        Ok(may_share)
    }

    /// Removes from `needles` those that another key still uses. That is possible only after `may_share`, or in the
    /// volumes that the check after a recovery has named. Only then are the rows of all partitions searched.
    async fn keep_shared(
        &self,
        buckets: BTreeSet<BucketId>,
        needles: &mut BTreeMap<VolumeId, Needles>,
    ) -> Result<(), String> {
        let (may_share, recovery) =
            (!needles.is_empty() && self.may_share(buckets).await?, self.local.control.repairs().recovery());
        let is_suspect =
            |volume: &VolumeId| may_share || recovery.as_ref().is_some_and(|it| it.shared_volumes.contains(volume));
        if !needles.keys().any(is_suspect) {
            return Ok(());
        }
        let wanted = needles.iter().filter(|(volume, _)| is_suspect(volume)).flat_map(|(volume, needles)| {
            needles.keys.iter().copied().chain(needles.of_mirror.iter().map(|fid| fid.key)).map(|key| (*volume, key))
        });
        let wanted = wanted.collect();
        let shared = self.used_needles(query::SharedOf { needles: wanted }).await?;
        for (volume, needles) in needles {
            needles.keys.retain(|key| !shared.contains(&(*volume, *key)));
            needles.of_mirror.retain(|fid| !shared.contains(&(*volume, fid.key)));
        }
        Ok(())
    }

    /// Reads a partition's state, on a thread that may wait for the disk.
    async fn read<T: Send + 'static>(
        &self,
        partition: PartitionId,
        read: impl FnOnce(&GroupView) -> Result<T, IndexError> + Send + 'static,
    ) -> Result<T, String> {
        let view = self.local.meta.local_view(partition).map_err(in_words)?;
        meridian_env::spawn_blocking(move || read(&view)).await.map_err(in_words)?.map_err(in_words)
    }

    /// Deletes needles on all replicas. Returns the volumes where that failed, with the reasons.
    async fn delete(&self, needles: BTreeMap<VolumeId, Needles>) -> BTreeMap<VolumeId, String> {
        let deletes = needles.into_iter().map(|(volume, needles)| self.delete_in(volume, needles));
        join_all(deletes).await.into_iter().flatten().collect()
    }

    async fn delete_in(&self, volume: VolumeId, needles: Needles) -> Option<(VolumeId, String)> {
        for fid in &needles.of_mirror {
            if let Err(reason) = self.remote.delete_in_mirror(*fid).await {
                return Some((volume, reason));
            }
        }
        let record = self.local.control.volume(volume)?; // an unknown volume was dropped, so nothing is left to delete
        // The chunks of a lost write lie beyond the end of the volume. No replica will ever reach their offsets.
        let end_offset = needles.end_offset.min(record.sealed_length.unwrap_or(u64::MAX));
        for keys in needles.keys.chunks(KEYS_IN_CALL_MAX) {
            if let Err(error) = self.replicas.delete_all(volume, keys.to_vec(), end_offset).await {
                return Some((volume, error.to_string()));
            }
        }
        None
    }

    /// Reads the next batch of a queue when the rate limit allows it.
    async fn next_batch(
        self: &Arc<Self>,
        partition: PartitionId,
        queue: &Queue,
        floor: Timestamp,
    ) -> Result<Option<Batch>, String> {
        let mut through = self.unread(partition).min(floor);
        if self.local.volumes.has_room() {
            through = self.all_voters.have_through(through).await; // reclaim-waits-for-voters
        }
        let mut pace = self.pace.lock().await;
        tokio::time::sleep_until(pace.free_at()).await;
        let (began, reclaim) = (Instant::now(), Arc::clone(self));
        let is_idle = pace.is_idle(began, self.local.meta.request_count());
        let speed = Speed::of(is_idle, self.local.volumes.has_room(), began - queue.caught_up_at);
        let after = queue.after.clone();
        let read = move |view: &GroupView| Batch::read(&reclaim, view, after.as_ref(), through, speed.batch_size());
        let batch = self.read(partition, read).await?;
        pace.note_batch(speed, began, batch.as_ref().map_or(0, |batch| batch.rows.len() + batch.kept));
        Ok(batch)
    }

    /// Removes the log entries that every member has applied (trim-the-released).
    async fn trim(&self, partition: PartitionId) -> Result<(), String> {
        let own = self.local.own();
        let trimmable = {
            let view = self.local.meta.local_view(partition).map_err(in_words)?;
            queries::trimmable(&view, own, LOG_ENTRIES_KEPT).map_err(in_words)?
        };
        for (origin, through) in trimmable {
            for _ in 0..TRIMS_IN_ROUND_MAX {
                if !self.local.meta.trim_log(partition, origin, through).await.map_err(in_words)? {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Counts what was queued since the last round.
    async fn count(&self, partition: PartitionId, queue: &Queue) -> Result<(), String> {
        let (after, is_stuck) = (queue.after.clone(), !queue.failed.is_empty());
        let counted = self.figures.waiting.lock().get(&partition).and_then(|backlog| backlog.counted.clone());
        let (rows, bytes, last, is_empty) = self
            .read(partition, move |view| {
                let rest = queries::superseded_after(view, after.as_ref(), Timestamp::MAX, 1)?;
                let rows = queries::superseded_after(view, counted.as_ref(), Timestamp::MAX, ROWS_COUNTED_MAX)?;
                let bytes = rows.iter().map(Reclaimable::size).sum::<u64>();
                let last = rows.last().map(Reclaimable::name).or(counted);
                Ok((rows.len() as u64, bytes, last, rest.is_empty() && !is_stuck))
            })
            .await?;
        let mut waiting = self.figures.waiting.lock();
        let backlog = waiting.entry(partition).or_default();
        backlog.counted = last;
        // A row may be dropped before it is counted. The count is then inexact until the queue is empty.
        (backlog.rows, backlog.bytes) = if is_empty { (0, 0) } else { (backlog.rows + rows, backlog.bytes + bytes) };
        Ok(())
    }

    /// Whether an old name may remain from a rename that this datacenter made before `incarnation`. Also returns true
    /// while a partition is still being copied from another datacenter, because the renames in that partition are then
    /// unknown.
    async fn has_renames_before(&self, incarnation: Incarnation) -> Result<bool, String> {
        for partition in self.local.meta.partitions().filter(|partition| !partition.is_catalog()) {
            let renames = query::MayHaveRenames { origin: self.local.own(), before: incarnation };
            if self.local.meta.query(partition, renames).await.map_err(in_words)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Keeps `Reclaim::unread` up to date.
struct FollowReads {
    reclaim: Arc<Reclaim>,
    reads: BTreeMap<PartitionId, FinishedReads>,
}

impl Worker for FollowReads {
    fn name(&self) -> String {
        "ends of reads".to_owned()
    }

    fn first_pause(&self) -> Option<Duration> {
        Some(ROUND_INTERVAL)
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let Self { reclaim, reads } = self;
        let grace_ms = reclaim.grace_ms();
        let (led, stable_data) = (reclaim.led(), reclaim.stable.times().reclaimable());
        reads.retain(|partition, _| led.contains(partition));
        let unread = led.into_iter().filter_map(|partition| {
            // Use the smaller of stable-data and `closed`, a timestamp that all future local writes to the
            // partition will exceed. Every future entry has a timestamp above this minimum, so no further row can
            // be superseded at or before the minimum. In a cluster of one datacenter, stable-data alone does not
            // give this guarantee.
            let closed = queries::state(&reclaim.local.meta.local_view(partition).ok()?).ok()?.closed;
            let reads = reads.entry(partition).or_insert_with(|| FinishedReads::new(grace_ms));
            Some((partition, reads.advance(reclaim.local.monotonic_ms(), stable_data.min(closed))))
        });
        *reclaim.unread.lock() = unread.collect();
        Ok(Next::After(ROUND_INTERVAL))
    }
}
