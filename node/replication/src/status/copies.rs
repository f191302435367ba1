//! Tracks how far the other datacenters have received this datacenter's writes. Buckets with a loss budget need this
//! information (`loss-within-budget`). A loss budget is a time span: if a datacenter is destroyed, at most that span of
//! its writes may be lost. Each of the other datacenters reports its data watermark (W_data), the time up to which it
//! has all writes of this datacenter, including their bytes.
//!
//! Invariants: A report can be outdated but never wrong, because W_data only grows. So an old
//! report may delay writes, but never puts a write at risk. Budget events (writes that were delayed, refused, or
//! acknowledged beyond the budget) are counted for at most `BUCKETS_MAX` buckets.

use std::collections::{BTreeMap, BTreeSet};

use meridian_index::{BucketRow, DatacenterState, DocumentKind, queries};
use meridian_object::{BudgetEvent, RemoteError};
use meridian_replicator::{KnownCopy, LossBudget, WhenUnreachable};
use meridian_types::{BucketId, DatacenterId, PartitionId, Timestamp};
use meridian_wire::replication::{BudgetEvents, StatusReply};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::driver::Replication;
use crate::peers::sources::{LaneState, Source};
use crate::status::ReplicationStatus;
use crate::status::health::LagState;

/// The maximum number of buckets whose budget events are counted. The events of further buckets are only logged.
const BUCKETS_MAX: usize = 1024;

/// The last reports of the other datacenters.
#[derive(Default)]
pub(crate) struct KnownCopies(Mutex<BTreeMap<DatacenterId, Reported>>);

#[derive(Clone, Copy)]
struct Reported {
    durable_through: Timestamp,
    reported_at: Timestamp,
    /// A write has timed out waiting for the reporting datacenter, and `durable_through` has not advanced since.
    is_stalled: bool,
}

impl KnownCopies {
    /// Records the W_data that the datacenter `from` has reported. A value of zero is
    /// ignored: it means that `from` has no value to report.
    pub fn report(&self, from: DatacenterId, durable_through: Timestamp, now: Timestamp) {
        if durable_through == Timestamp::ZERO {
            return;
        }
        let mut known = self.0.lock();
        let before = known.get(&from);
        let is_stalled = before.is_some_and(|before| before.is_stalled && before.durable_through >= durable_through);
        known.insert(from, Reported { durable_through, reported_at: now, is_stalled });
    }

    pub fn forget(&self, datacenter: DatacenterId) {
        self.0.lock().remove(&datacenter);
    }

    /// Records that writes have timed out waiting for all other datacenters.
    fn stalled(&self) {
        self.0.lock().values_mut().for_each(|known| known.is_stalled = true);
    }

    fn of(&self, source: &Source) -> KnownCopy {
        let known = self.0.lock().get(&source.id()).copied();
        let facts = source.facts.lock();
        let fails = |lane: &LaneState| matches!(lane, LaneState::Failing { .. });
        let is_cut = fails(&facts.metadata_lane) && fails(&facts.blob_lane);
        let (nothing, stalled) = (Timestamp::ZERO, known.is_some_and(|known| known.is_stalled));
        KnownCopy {
            durable_through: known.map_or(nothing, |known| known.durable_through),
            reported_at: known.map_or(nothing, |known| known.reported_at),
            is_reachable: !is_cut && !stalled,
        }
    }
}

/// Counts the writes that a loss budget delayed or refused. Also counts the "uncovered" writes, which were acknowledged
/// although they exceeded the budget. The counts begin at zero when this node starts.
#[derive(Default)]
pub(crate) struct BudgetCounts(Mutex<BTreeMap<BucketId, BudgetEvents>>);

impl BudgetCounts {
    fn count(&self, bucket: BucketId, event: BudgetEvent, now: Timestamp) {
        let mut counts = self.0.lock();
        if counts.len() >= BUCKETS_MAX && !counts.contains_key(&bucket) {
            return;
        }
        let events = counts.entry(bucket).or_default();
        events.bucket = bucket.0.to_vec().into();
        match event {
            BudgetEvent::Waited => events.waited_count += 1,
            BudgetEvent::Refused => events.refused_count += 1,
            BudgetEvent::Uncovered => {
                events.uncovered_count += 1;
                events.uncovered_at = now.raw();
            }
        }
    }

    pub fn all(&self) -> Vec<BudgetEvents> {
        self.0.lock().values().cloned().collect()
    }

    /// Returns the numbers of delayed, refused and uncovered writes, each summed over all buckets.
    pub fn totals(&self) -> [u64; 3] {
        let counts = self.0.lock();
        let sum = |figure: fn(&BudgetEvents) -> u64| counts.values().map(figure).sum();
        [sum(|events| events.waited_count), sum(|events| events.refused_count), sum(|events| events.uncovered_count)]
    }
}

/// Adds the events of another node.
pub(crate) fn add_budget_events(ours: &mut Vec<BudgetEvents>, theirs: Vec<BudgetEvents>) {
    for other in theirs {
        match ours.iter_mut().find(|events| events.bucket == other.bucket) {
            Some(events) => {
                events.waited_count += other.waited_count;
                events.refused_count += other.refused_count;
                events.uncovered_count += other.uncovered_count;
                events.uncovered_at = events.uncovered_at.max(other.uncovered_at);
            }
            None => ours.push(other),
        }
    }
}

impl Replication {
    /// See `RemoteBytes::known_copies`.
    pub(crate) fn copies_known(&self) -> Vec<KnownCopy> {
        // Skip datacenters that are joining or leaving, because only members mirror new bytes.
        let members = self.inner.sources.all().into_iter();
        let members = members.filter(|source| self.inner.state_of(source.id()) == DatacenterState::Member);
        members.map(|source| self.inner.known_copies.of(&source)).collect()
    }

    /// See `RemoteBytes::await_any_copy`.
    pub(crate) async fn any_copy(
        &self,
        through: Timestamp,
        among: Option<&BTreeSet<DatacenterId>>,
    ) -> Result<(), RemoteError> {
        let waited = self.copies_among(through, among, BTreeSet::new(), 1).await;
        if waited.is_err() {
            self.inner.known_copies.stalled();
        }
        waited
    }

    pub(crate) fn count_budget_event(&self, bucket: BucketId, event: BudgetEvent) {
        self.inner.budget_counts.count(bucket, event, self.inner.clock.wall());
    }
}

/// Whether a loss budget holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BudgetState {
    /// The writes at risk are within the budget.
    Held,
    /// Writes wait until another datacenter has them, so no further writes are put at risk.
    Waiting,
    /// The datacenter can't reach any other datacenter and refuses writes, so no further writes are put at risk.
    Refusing,
    /// The datacenter can't reach any other datacenter, but accepts writes that have no remote copy.
    Exceeded,
}

/// The loss budget of a bucket, and the datacenter whose writes to that bucket have the largest replication lag.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BudgetStatus {
    pub bucket: String,
    pub max_loss_ms: u64,
    /// `refuse` or `accept`.
    pub when_unreachable: String,
    pub state: BudgetState,
    /// The datacenter whose writes are replicated with the largest lag.
    pub datacenter: String,
    /// The replication lag of `datacenter`. Its writes within this time span have no remote copy yet, and would be lost
    /// if that datacenter were destroyed. `None` if the lag is unknown.
    pub uncopied_ms: Option<u64>,
    /// This field and the next two count the writes that waited for a copy, were refused, or were acknowledged although
    /// they exceeded the budget. Each value is a sum over all nodes. A node's counts begin at zero when the node
    /// starts.
    pub waited: u64,
    pub refused: u64,
    pub uncovered: u64,
    /// When the last write was acknowledged outside of the budget, in milliseconds since the Unix epoch.
    pub uncovered_at_ms: Option<u64>,
}

impl Replication {
    /// Returns the status of every bucket that has a loss budget, ordered by bucket name.
    pub(crate) fn budgets(&self, status: &ReplicationStatus, reports: &[&StatusReply]) -> Vec<BudgetStatus> {
        let Ok(view) = self.inner.meta.local_view(PartitionId::CATALOG) else { return Vec::new() };
        let rows = queries::buckets(&view).unwrap_or_default();
        let active = rows.iter().filter(|row| row.is_active());
        let with_budget = active.filter_map(|row| {
            Some((row, row.settings.document(DocumentKind::LossBudget)?.parse::<LossBudget>().ok()?))
        });
        with_budget.map(|(row, budget)| self.budget(row, budget, status, reports)).collect()
    }

    fn budget(
        &self,
        row: &BucketRow,
        budget: LossBudget,
        status: &ReplicationStatus,
        reports: &[&StatusReply],
    ) -> BudgetStatus {
        let home = row.settings.home.map(|home| self.name_of(home));
        let code = row.settings.code.map(|code| usize::from(code.other_datacenters()));
        let writers = status.datacenters.iter().map(|writer| writer.name.as_str());
        let writers = writers.filter(|writer| home.as_deref().is_none_or(|home| home == *writer));
        let lags = writers.map(|writer| {
            let report = reports.iter().find(|report| report.datacenter_name == writer);
            let is_uniform = report.is_some_and(|report| mirrors_alike(report));
            (uncopied(status, writer, code.unwrap_or(if is_uniform { usize::MAX } else { 0 })), writer)
        });
        // An unknown lag is the worst.
        let worst = lags.max_by_key(|((lag_ms, _), _)| lag_ms.unwrap_or(u64::MAX));
        let ((uncopied_ms, is_cut), datacenter) = worst.unwrap_or_default();
        let of_bucket = reports.iter().flat_map(|report| &report.budget_events);
        let mut events = Vec::new();
        add_budget_events(&mut events, of_bucket.filter(|events| events.bucket == row.id.0[..]).cloned().collect());
        let events = events.pop().unwrap_or_default();
        let is_within = uncopied_ms.is_some_and(|lag_ms| lag_ms <= budget.max_loss_ms);
        BudgetStatus {
            bucket: row.name.to_string(),
            max_loss_ms: budget.max_loss_ms,
            when_unreachable: budget.when_unreachable.name().to_owned(),
            state: match (is_within, is_cut, budget.when_unreachable) {
                (true, ..) => BudgetState::Held,
                (false, false, _) => BudgetState::Waiting,
                (false, true, WhenUnreachable::Refuse) => BudgetState::Refusing,
                (false, true, WhenUnreachable::Accept) => BudgetState::Exceeded,
            },
            datacenter: datacenter.to_owned(),
            uncopied_ms,
            waited: events.waited_count,
            refused: events.refused_count,
            uncovered: events.uncovered_count,
            uncovered_at_ms: (events.uncovered_at > 0).then(|| Timestamp::from_raw(events.uncovered_at).unix_ms()),
        }
    }
}

/// Whether the reporting datacenter mirrors the same data to all other datacenters. This is assumed if the report has
/// the same byte count for every destination.
fn mirrors_alike(report: &StatusReply) -> bool {
    report.mirrored_to.windows(2).all(|pair| pair[0].bytes == pair[1].bytes)
}

/// Returns the replication lag of the datacenter `writer`, and whether `writer` is cut off from all other datacenters.
/// `copies` is the number of other datacenters that mirror each write. If every other datacenter mirrors each write,
/// the smallest lag is returned. Otherwise a write may be mirrored only by the slowest datacenter, so the largest lag
/// is returned.
fn uncopied(status: &ReplicationStatus, writer: &str, copies: usize) -> (Option<u64>, bool) {
    let cells: Vec<_> = status.lag.iter().filter(|cell| cell.from == writer).collect();
    let lags = cells.iter().map(|cell| cell.durable_ms.unwrap_or(u64::MAX));
    let lag_ms = if copies < cells.len() { lags.max() } else { lags.min() };
    let is_cut = cells.iter().all(|cell| cell.state == LagState::Down);
    (lag_ms.filter(|lag_ms| *lag_ms < u64::MAX), is_cut)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dc(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    #[test]
    fn a_stalled_datacenter_counts_as_reachable_once_it_reports_progress() {
        let (copies, at) = (KnownCopies::default(), Timestamp::from_raw);
        let is_stalled = |copies: &KnownCopies| copies.0.lock()[&dc(2)].is_stalled;
        copies.report(dc(2), at(5), at(7));
        copies.stalled();
        copies.report(dc(2), at(0), at(8));
        copies.report(dc(2), at(5), at(9));
        assert!(is_stalled(&copies), "a repeated report must not clear the stall");
        copies.report(dc(2), at(6), at(10));
        assert!(!is_stalled(&copies));
    }

    #[test]
    fn events_are_added_by_bucket_and_limited() {
        let counts = BudgetCounts::default();
        for number in 0..=BUCKETS_MAX as u32 {
            let mut id = BucketId([0; 16]);
            id.0[..4].copy_from_slice(&number.to_be_bytes());
            counts.count(id, BudgetEvent::Waited, Timestamp::ZERO);
        }
        assert_eq!((counts.all().len(), counts.totals()), (BUCKETS_MAX, [BUCKETS_MAX as u64, 0, 0]));
        let mut ours = counts.all();
        add_budget_events(&mut ours, counts.all());
        assert!(ours.len() == BUCKETS_MAX && ours.iter().all(|events| events.waited_count == 2));
    }
}
