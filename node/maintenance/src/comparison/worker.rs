//! Compares the partitions and mirrors on this node with other datacenters, repeatedly, and repairs what differs.
//!
//! The state machine `meridian_index::Comparison` decides which rows are compared. For mirrors, `needles` compares the
//! sets of needles that are not deleted. The bytes of volumes are not compared: each node verifies its own bytes in
//! `scrub::worker`.
//!
//! Invariants: the worker sleeps for `REST_FACTOR` times as long as its own reads took, so that client requests have
//! priority; if a datacenter does not respond, the worker compares with another datacenter instead; a row is only
//! corrected through its partition's raft group.

mod past;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use meridian_admin_api::{ComparisonRun, DifferenceListing, UNREADABLE_LISTED_MAX};
use meridian_env::disk::{read_file, replace_file};
use meridian_env::local_disk;
use meridian_index::{Comparison, ComparisonReply, CopyPhase, Correction, Difference, IndexMachine, queries};
use meridian_replication::{Source, reason_of};
use meridian_store::GroupView;
use meridian_types::{DatacenterId, PartitionId, RecordError, RecordKind, VolumeId, decode_record, encode_record};
use meridian_wire::call;
use meridian_wire::comparison::{CompareRowsRequest, CorrectRowsRequest};
use meridian_workers::{Next, WorkError, Worker};
use tokio::time::Instant;

use crate::comparison::Comparisons;
use crate::comparison::service::correct_rows;

/// The longest time between two checks for due work.
const LOOK_INTERVAL: Duration = Duration::from_secs(60);
/// The pause after a read, as a multiple of the read's duration. A comparison that an operator has requested pauses
/// less.
const REST_FACTOR: u32 = 4;
const REST_FACTOR_REQUESTED: u32 = 1;
/// A cycle compares every partition and mirror once. It is spread over this percentage of `CompareConfig::period`. The
/// rest of the period is a reserve for interruptions.
const CYCLE_PERCENT: u64 = 90;
/// A key that changes during its comparison is compared again after `REPEAT_AFTER`, at most `REPEATS_MAX` times.
const REPEAT_AFTER: Duration = Duration::from_secs(3);
const REPEATS_MAX: usize = 3;
/// Deadline of one request: the other datacenter may have to read many rows.
const DEADLINE: Duration = Duration::from_secs(30);
/// The maximum number of failures that are listed for a comparison that an operator has requested.
const FAILURES_LISTED_MAX: usize = 20;

/// Settings of the worker.
#[derive(Debug, Clone)]
pub struct CompareConfig {
    /// The file that stores the worker's progress in the current cycle.
    pub file: PathBuf,
    /// Everything is compared within this time.
    pub period: Duration,
}

/// A unit of comparison. A cycle compares the subjects in their sort order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Partition(PartitionId),
    Mirror(VolumeId),
}

/// The progress of the current cycle. Times are in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Cycle {
    began_ms: u64,
    /// The last subject that was compared.
    after: Option<Subject>,
    last: Option<(u64, u64)>,
}

/// The cycle as stored in the file. The last subject is stored as its kind and number.
type StoredCycle = (u64, Option<(u8, u32)>, Option<(u64, u64)>);

impl Cycle {
    fn new(now_ms: u64) -> Self {
        Self { began_ms: now_ms, after: None, last: None }
    }

    fn encode(self) -> Vec<u8> {
        let after = self.after.map(|subject| match subject {
            Subject::Partition(partition) => (0, u32::from(partition.0)),
            Subject::Mirror(volume) => (1, volume.get()),
        });
        let stored: StoredCycle = (self.began_ms, after, self.last);
        encode_record(RecordKind::ComparisonCycle, &stored)
    }

    fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        let (began_ms, after, last): StoredCycle = decode_record(RecordKind::ComparisonCycle, bytes)?;
        let after = after.and_then(|(kind, number)| match kind {
            0 => u16::try_from(number).ok().map(|number| Subject::Partition(PartitionId(number))),
            _ => VolumeId::from_raw(number).ok().map(Subject::Mirror),
        });
        Ok(Self { began_ms, after, last })
    }

    /// Returns the next subject, and the number of subjects that this cycle has already compared. `subjects` must be
    /// sorted.
    fn next(&self, subjects: &[Subject]) -> (Option<Subject>, usize) {
        let done = self.after.map_or(0, |after| subjects.partition_point(|subject| *subject <= after));
        (subjects.get(done).copied(), done)
    }

    /// How long the next step waits, so that a cycle is spread over the period.
    fn wait_ms(&self, done: usize, total: usize, now_ms: u64, period_ms: u64) -> u64 {
        let cycle_ms = period_ms / 100 * CYCLE_PERCENT;
        let due_ms = if done >= total { cycle_ms } else { (cycle_ms / total as u64).saturating_mul(done as u64) };
        (self.began_ms + due_ms).saturating_sub(now_ms)
    }
}

pub(crate) struct ComparisonWorker {
    comparisons: Arc<Comparisons>,
    config: CompareConfig,
    cycle: Cycle,
    /// Whether the stored cycle has been read.
    is_loaded: bool,
}

impl Worker for ComparisonWorker {
    fn name(&self) -> String {
        "comparison of datacenters".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        if !std::mem::replace(&mut self.is_loaded, true) {
            self.cycle = self.stored_cycle().await;
        }
        self.run_requested().await;
        Ok(Next::After(self.compare_next().await))
    }

    async fn wait_for_work(&mut self) {
        self.comparisons.state.wake.notified().await;
    }
}

impl ComparisonWorker {
    pub fn new(comparisons: &Arc<Comparisons>, config: CompareConfig) -> Self {
        Self {
            comparisons: Arc::clone(comparisons),
            config,
            cycle: Cycle::new(comparisons.local.clock.wall().unix_ms()),
            is_loaded: false,
        }
    }

    async fn stored_cycle(&self) -> Cycle {
        let now_ms = self.comparisons.local.clock.wall().unix_ms();
        let file = self.config.file.clone();
        let stored = meridian_env::spawn_blocking(move || read_file(&*local_disk(), &file)).await;
        match stored.map(|bytes| bytes.map(|bytes| Cycle::decode(&bytes))) {
            Ok(Ok(Ok(cycle))) if cycle.began_ms <= now_ms => cycle,
            Ok(Err(error)) if error.is_not_found() => Cycle::new(now_ms),
            unreadable => {
                tracing::warn!(?unreadable, "can't read the saved progress of the comparison; starting a new cycle");
                Cycle::new(now_ms)
            }
        }
    }

    fn now_ms(&self) -> u64 {
        self.comparisons.local.clock.wall().unix_ms()
    }

    /// The partitions and mirrors on this node.
    fn subjects(&self) -> Vec<Subject> {
        let comparisons = &self.comparisons;
        let partitions =
            comparisons.local.meta.partitions().filter(|partition| comparisons.local.meta.is_here(*partition));
        // The mirror of a forgotten datacenter's volume has no source to compare with.
        let mirrors = comparisons.peers.sources().ids().into_iter().flat_map(|it| comparisons.peers.mirrors_held(it));
        let mirrors = mirrors.filter(|(_, holder)| *holder == comparisons.local.node()).map(|(volume, _)| volume);
        let mut subjects: Vec<Subject> = partitions.map(Subject::Partition).collect();
        subjects.extend(mirrors.map(Subject::Mirror));
        subjects.sort_unstable();
        subjects
    }

    /// Does the next step of the cycle if it is due. Returns how long to wait.
    async fn compare_next(&mut self) -> Duration {
        let (subjects, now_ms) = (self.subjects(), self.now_ms());
        let period_ms = self.config.period.as_millis() as u64;
        let (next, done) = self.cycle.next(&subjects);
        self.show(done, subjects.len());
        let comparisons = &self.comparisons;
        if comparisons.peers.sources().is_empty() || comparisons.local.control.repairs().repair().paused {
            return LOOK_INTERVAL;
        }
        let wait_ms = self.cycle.wait_ms(done, subjects.len(), now_ms, period_ms);
        if wait_ms > 0 {
            return Duration::from_millis(wait_ms).min(LOOK_INTERVAL);
        }
        match next {
            Some(subject) => {
                let compared = self.compare(subject, None, REST_FACTOR).await;
                self.comparisons.state.shared.lock().listing.waits_for =
                    compared.as_ref().err().cloned().unwrap_or_default();
                if compared.is_err() {
                    return LOOK_INTERVAL; // the same subject is retried then
                }
                self.cycle.after = Some(subject);
            }
            None => {
                self.cycle = Cycle { began_ms: now_ms, after: None, last: Some((self.cycle.began_ms, now_ms)) };
            }
        }
        self.store().await;
        Duration::ZERO
    }

    fn show(&self, done: usize, total: usize) {
        let mut shared = self.comparisons.state.shared.lock();
        let listing = &mut shared.listing;
        listing.period_seconds = self.config.period.as_secs();
        (listing.cycle_done, listing.cycle_total) = (done as u64, total as u64);
        (listing.last_began_ms, listing.last_ended_ms) = self.cycle.last.unzip();
    }

    async fn store(&self) {
        let (file, bytes) = (self.config.file.clone(), self.cycle.encode());
        let stored = meridian_env::spawn_blocking(move || replace_file(&*local_disk(), &file, &bytes)).await;
        if let Ok(Err(error)) = stored {
            tracing::warn!(%error, "can't save the progress of the comparison");
        }
    }

    /// Compares all partitions and mirrors on this node now, if an operator has requested that.
    async fn run_requested(&mut self) {
        loop {
            let Some((began, with)) = ({
                let shared = self.comparisons.state.shared.lock();
                let is_due = shared.listing.run.as_ref().is_some_and(|run| !run.ended);
                shared.requested.filter(|_| is_due)
            }) else {
                return;
            };
            let (began_ms, subjects) = (self.now_ms(), self.subjects());
            // `update` changes the progress that is shown for this request. It does nothing and returns false if a
            // newer request has replaced this one.
            let update = |change: &mut dyn FnMut(&mut ComparisonRun)| {
                let mut shared = self.comparisons.state.shared.lock();
                let is_current = shared.requested.is_some_and(|(at, _)| at == began);
                if let Some(run) = shared.listing.run.as_mut().filter(|_| is_current) {
                    run.seconds = began.elapsed().as_secs();
                    change(run);
                }
                is_current
            };
            let (tiers, mut unchecked) = self.comparisons.check_tiers().await;
            update(&mut |run| run.failed.append(&mut unchecked));
            let (mut is_whole, mut room) = (true, UNREADABLE_LISTED_MAX);
            for (done, subject) in subjects.iter().enumerate() {
                if !update(&mut |run| (run.done, run.total) = (done as u64, subjects.len() as u64)) {
                    break;
                }
                let mut outcome = match self.comparisons.peers.sources().is_empty() {
                    true => Ok(()),
                    false => self.compare(*subject, with, REST_FACTOR_REQUESTED).await,
                };
                if let Subject::Partition(partition) = *subject
                    && !partition.is_catalog()
                {
                    let checked =
                        self.comparisons.unreadable_objects(partition, &tiers, room).await.map(|mut found| {
                            room -= found.len();
                            update(&mut |run| run.unreadable.append(&mut found));
                        });
                    outcome = outcome.and(checked);
                }
                if let Err(reason) = outcome {
                    is_whole = false;
                    update(&mut |run| {
                        if run.failed.len() < FAILURES_LISTED_MAX {
                            run.failed.push(format!("{}: {reason}", name_of(*subject)));
                        }
                    });
                }
            }
            let ended = update(&mut |run| {
                (run.done, run.total, run.ended) = (subjects.len() as u64, subjects.len() as u64, true)
            });
            if ended && is_whole {
                self.cycle = Cycle { began_ms: self.now_ms(), after: None, last: Some((began_ms, self.now_ms())) };
                self.store().await;
            }
        }
    }

    async fn compare(&self, subject: Subject, with: Option<DatacenterId>, rest: u32) -> Result<(), String> {
        match subject {
            Subject::Mirror(volume) => self.comparisons.compare_mirror(volume, rest).await,
            Subject::Partition(partition) => {
                let mut reason = "there is no other datacenter".to_owned();
                for source in self.partners(with) {
                    match self.compare_partition(partition, &source, rest).await {
                        Ok(()) => return Ok(()),
                        Err(failed) => reason = format!("{}: {failed}", source.peer.name),
                    }
                }
                Err(reason)
            }
        }
    }

    /// The datacenters to compare with, in the order in which they are tried. Each cycle begins with a different
    /// datacenter. All nodes of the local datacenter use the same order.
    fn partners(&self, with: Option<DatacenterId>) -> Vec<Arc<Source>> {
        let comparisons = &self.comparisons;
        let mut sources = comparisons.peers.sources().all();
        if with.is_some() {
            sources.retain(|source| Some(source.id()) == with);
            return sources;
        }
        let next = sources.partition_point(|source| source.id() < comparisons.local.own());
        let cycle = self.now_ms() / (self.config.period.as_millis() as u64).max(1);
        let count = sources.len().max(1);
        sources.rotate_left((next + (cycle % count as u64) as usize) % count);
        sources
    }

    async fn compare_partition(&self, partition: PartitionId, source: &Source, rest: u32) -> Result<(), String> {
        let comparisons = &self.comparisons;
        let machine = IndexMachine { datacenter: comparisons.local.own(), partition };
        let mut comparison = Comparison::new(machine);
        let mut rows_before = 0;
        for turn in 0..=REPEATS_MAX {
            loop {
                let began = Instant::now();
                let view = comparisons.local.meta.local_view(partition).map_err(|error| error.to_string())?;
                let (advanced, view, request) = blocking(move || {
                    let copy = queries::copy_row(&view).map_err(|error| error.to_string())?;
                    if copy.is_some_and(|copy| copy.phase != CopyPhase::Done) {
                        return Err("this datacenter is still copying the partition".to_owned());
                    }
                    let request = comparison.next(&view).map_err(|error| error.to_string())?;
                    Ok((comparison, view, request))
                })
                .await?;
                comparison = advanced;
                let Some(request) = request else { break };
                let mut busy = began.elapsed();
                let reply = self.request_rows(partition, source, request.encode()).await?;
                let began = Instant::now();
                let (taken, differences) = blocking(move || take(comparison, &view, &reply)).await?;
                comparison = taken;
                busy += began.elapsed();
                let compared = comparison.compared().rows;
                comparisons.state.shared.lock().listing.rows += compared - rows_before;
                rows_before = compared;
                for difference in differences {
                    self.repair(partition, source, &difference).await;
                }
                tokio::time::sleep(busy * rest).await;
            }
            if turn == REPEATS_MAX || !comparison.repeat() {
                break;
            }
            tokio::time::sleep(REPEAT_AFTER).await;
        }
        Box::pin(self.compare_holds(partition, source, rest)).await
    }

    async fn request_rows(
        &self,
        partition: PartitionId,
        source: &Source,
        question: bytes::Bytes,
    ) -> Result<ComparisonReply, String> {
        let link = source.link_for(partition);
        let mut client = link.comparison_client();
        let caller = self.comparisons.local.caller();
        let request = CompareRowsRequest { caller, partition: u32::from(partition.0), question };
        let reply = call(DEADLINE, request, |request| async move { client.compare_rows(request).await }).await;
        let reply = reply.map_err(|status| reason_of(&status))?;
        ComparisonReply::decode(&reply.response).map_err(|error| error.to_string())
    }

    /// Corrects the rows that are wrong, and lists the difference.
    async fn repair(&self, partition: PartitionId, source: &Source, difference: &Difference) {
        let comparisons = &self.comparisons;
        let (here, there) = (comparisons.local.config.datacenter_name.to_string(), source.peer.name.to_string());
        let (bucket, key) = difference.name();
        let bucket = bucket.map(|bucket| comparisons.local.bucket_name(bucket));
        let mut listing = DifferenceListing {
            found_ms: self.now_ms(),
            with: there.clone(),
            bucket,
            key,
            reason: "neither the rows nor the logs show which one is right; compare both, and write the object again"
                .to_owned(),
            ..DifferenceListing::default()
        };
        if difference.right.is_some() {
            let mut outcome = Ok(());
            if let Some(correction) = difference.correction_here() {
                listing.wrong_in.push(here);
                outcome = self.correct_here(partition, correction).await;
            }
            if let Some(correction) = difference.correction_there() {
                listing.wrong_in.push(there);
                outcome = outcome.and(self.correct_there(partition, source, correction).await);
            }
            listing.repaired = outcome.is_ok();
            listing.reason = outcome.err().unwrap_or_default();
        }
        let DifferenceListing { with, bucket, key, wrong_in, repaired, reason, .. } = &listing;
        tracing::error!(%partition, with, ?bucket, key, ?wrong_in, repaired, reason, "a row differs");
        comparisons.state.add(listing);
    }

    async fn correct_here(&self, partition: PartitionId, correction: Correction) -> Result<(), String> {
        correct_rows(&self.comparisons, partition, vec![correction], false).await.map_err(|status| reason_of(&status))
    }

    async fn correct_there(
        &self,
        partition: PartitionId,
        source: &Source,
        correction: Correction,
    ) -> Result<(), String> {
        let request = CorrectRowsRequest {
            caller: self.comparisons.local.caller(),
            partition: u32::from(partition.0),
            corrections: meridian_index::encode_corrections(&[correction]),
            passed_on: false,
        };
        let mut client = source.link_for(partition).comparison_client();
        let reply = call(DEADLINE, request, |request| async move { client.correct_rows(request).await }).await;
        reply.map(drop).map_err(|status| reason_of(&status))
    }
}

type Taken = (Comparison, Vec<Difference>);

fn take(mut comparison: Comparison, view: &GroupView, reply: &ComparisonReply) -> Result<Taken, String> {
    let differences = comparison.take(view, reply).map_err(|error| error.to_string())?;
    Ok((comparison, differences))
}

/// Runs a read of the store on a blocking thread.
async fn blocking<R: Send + 'static>(read: impl FnOnce() -> Result<R, String> + Send + 'static) -> Result<R, String> {
    meridian_env::spawn_blocking(read).await.map_err(|error| error.to_string())?
}

fn name_of(subject: Subject) -> String {
    match subject {
        Subject::Partition(PartitionId::CATALOG) => "the catalog".to_owned(),
        Subject::Partition(partition) => format!("partition {partition}"),
        Subject::Mirror(volume) => format!("the mirror of volume {volume}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mirror(raw: u32) -> Subject {
        Subject::Mirror(VolumeId::from_raw(raw).unwrap())
    }

    #[test]
    fn a_cycle_compares_each_subject_and_is_spread_over_the_period() {
        let subjects =
            [Subject::Partition(PartitionId(0)), Subject::Partition(PartitionId(7)), mirror(769), mirror(770)];
        let mut cycle = Cycle::new(1000);
        let mut compared = Vec::new();
        while let (Some(subject), done) = cycle.next(&subjects) {
            assert_eq!(done, compared.len());
            compared.push(subject);
            cycle.after = Some(subject);
        }
        assert_eq!(compared, subjects);
        let period_ms = 100_000;
        assert_eq!(cycle.wait_ms(0, 4, 1000, period_ms), 0);
        assert_eq!(cycle.wait_ms(2, 4, 1000, period_ms), 45_000);
        assert_eq!(cycle.wait_ms(4, 4, 1000, period_ms), 90_000);
        assert_eq!(cycle.wait_ms(0, 0, 1000, period_ms), 90_000, "a node without data must still wait");
        // Adding or removing a mirror does not cause the others to be compared again.
        cycle.after = Some(mirror(769));
        assert_eq!(cycle.next(&subjects[3..]), (Some(mirror(770)), 0));
    }

    #[test]
    fn golden_bytes() {
        let cycle = Cycle { began_ms: 1_790_000_000_000, after: Some(mirror(769)), last: Some((1, 2)) };
        assert_eq!(Cycle::decode(&cycle.encode()).unwrap(), cycle);
        let first = Cycle { after: Some(Subject::Partition(PartitionId::CATALOG)), ..Cycle::new(5) };
        assert_eq!(Cycle::decode(&first.encode()).unwrap(), first);
        let hex: String = cycle.encode().iter().take(15).map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "530180d8c1a28c3401018106010102");
        let mut damaged = cycle.encode();
        damaged[3] ^= 1;
        assert!(Cycle::decode(&damaged).is_err());
    }
}
