//! Shows, for each bucket with a loss budget, whether the budget holds (`loss-within-budget`).

use meridian_admin_api::{BudgetState, BudgetStatus, LagState, ReplicationStatus};
use meridian_index::{BucketRow, DocumentKind, Having, queries};
use meridian_replicator::{LossBudget, WhenUnreachable};
use meridian_types::{PartitionId, Timestamp};
use meridian_wire::replication::StatusReply;

use crate::requests::add_budget_events;
use crate::status::Inspection;

impl Inspection {
    /// Returns the status of every bucket that has a loss budget, ordered by bucket name.
    pub(crate) fn budgets(&self, status: &ReplicationStatus, reports: &[&StatusReply]) -> Vec<BudgetStatus> {
        let Ok(view) = self.local.meta.local_view(PartitionId::CATALOG) else { return Vec::new() };
        let rows = queries::buckets_with(&view, &[Having::Document(DocumentKind::LossBudget)]).unwrap_or_default();
        let with_budget = rows.iter().filter_map(|row| {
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
        let home = row.settings.home.map(|home| self.peers.name_of(home));
        let code = row
            .settings
            .code
            .filter(|_| row.settings.document(DocumentKind::StorageClass).is_none())
            .map(|code| usize::from(code.other_datacenters()));
        let writers = status.datacenters.iter().map(|writer| writer.name.as_str());
        let writers = writers.filter(|writer| home.as_deref().is_none_or(|home| home == *writer));
        let lags = writers.map(|writer| {
            let report = reports.iter().find(|report| report.datacenter_name == writer);
            let is_uniform = report.is_some_and(|report| mirrors_alike(report));
            (uncopied(status, writer, code.unwrap_or(if is_uniform { usize::MAX } else { 0 })), writer)
        });
        // An unknown lag is the worst. The lag of another datacenter must not hide that this one exceeds the budget.
        let worst = lags.max_by_key(|((lag_ms, _), writer)| {
            let lag_ms = lag_ms.unwrap_or(u64::MAX);
            (*writer == status.asked && lag_ms > budget.max_loss_ms, lag_ms)
        });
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
