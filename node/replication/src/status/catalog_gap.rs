//! Describes the catalog changes that another datacenter is missing. Each change is described by the name of the
//! changed item, such as "bucket photos". These names explain, for example, why a bucket does not exist there yet.
//!
//! The other datacenter reports how far it has applied each log. The changes after these positions are read from this
//! node's copy of the logs. Invariant: only changes that this node has are named. The caller computes the number of
//! missing changes from the log positions, so that number can exceed the number of names.

use std::time::Duration;

use futures::future::join_all;
use meridian_index::{IndexError, Mutation, queries, query};
use meridian_replicator::LogEntry;
use meridian_store::GroupView;
use meridian_types::{DatacenterId, PartitionId, Sequence};
use meridian_wire::replication::StatusReply;

use crate::peers::{FileRequest, Source};
use crate::report::is_catalog;
use crate::status::Inspection;

/// The maximum number of changes that are read and named.
const NAMED_MAX: usize = 8;
/// How long another datacenter may take to confirm a change of the catalog, and the pause between two requests.
const CONFIRMATION_WAIT_MAX: Duration = Duration::from_secs(3);
const CONFIRMATION_PAUSE: Duration = Duration::from_millis(50);

impl Inspection {
    /// The names of the other datacenters that do not confirm within `CONFIRMATION_WAIT_MAX` that they have applied all
    /// catalog changes that this datacenter has made so far. A datacenter that is known to be unreachable is named
    /// without a wait.
    pub async fn datacenters_without_catalog_changes(&self) -> Vec<String> {
        let head = self.local.meta.query(PartitionId::CATALOG, query::Head { own: self.local.own() });
        let head = tokio::time::timeout(CONFIRMATION_WAIT_MAX, head).await;
        let last = head.ok().and_then(Result::ok).map(|head| head.sequence);
        let checks = self.peers.sources().all().into_iter().map(|source| async move {
            let confirmed = tokio::time::timeout(CONFIRMATION_WAIT_MAX, confirms(self, &source, last)).await;
            (!confirmed.unwrap_or(false)).then(|| source.peer.name.to_string())
        });
        join_all(checks).await.into_iter().flatten().collect()
    }
}

/// Waits until `source` reports that it has applied this datacenter's catalog log up to `last`.
async fn confirms(inspection: &Inspection, source: &Source, last: Option<Sequence>) -> bool {
    let Some(last) = last else { return false };
    let has_applied = |reply: &StatusReply| {
        let ours = reply.sources.iter().filter(|known| known.source == u32::from(inspection.local.own().get()));
        ours.flat_map(|known| &known.applied).any(|at| is_catalog(at) && at.sequence >= last.0)
    };
    while !source.is_silent() {
        if inspection.peers.request_report(source, CONFIRMATION_WAIT_MAX, FileRequest::None).await
            && inspection.peers.reports().get(&source.id()).is_some_and(has_applied)
        {
            return true;
        }
        tokio::time::sleep(CONFIRMATION_PAUSE).await;
    }
    false
}

/// Names the newest catalog changes that the sender of `reply` does not have. Returns at most `missing` names.
pub(crate) fn missing_changes(
    catalog: &GroupView,
    own: DatacenterId,
    reply: &StatusReply,
    missing: u64,
) -> Vec<String> {
    let missing = usize::try_from(missing).unwrap_or(usize::MAX).min(NAMED_MAX);
    if missing == 0 {
        return Vec::new();
    }
    let mut found = Vec::new();
    for source in &reply.sources {
        let Some(origin) = u8::try_from(source.source).ok().and_then(|id| DatacenterId::new(id).ok()) else { continue };
        let through = source.durable.iter().find(|at| is_catalog(at)).map_or(0, |at| at.sequence);
        found.extend(entries_after(catalog, own, origin, Sequence(through)).unwrap_or_default());
    }
    found.sort_by_key(|entry: &LogEntry| std::cmp::Reverse(entry.stamp));
    let mut names = Vec::new();
    for name in found.iter().take(missing).filter_map(|entry| name_of(&Mutation::decode(&entry.mutation).ok()?)) {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

fn entries_after(
    catalog: &GroupView,
    own: DatacenterId,
    origin: DatacenterId,
    through: Sequence,
) -> Result<Vec<LogEntry>, IndexError> {
    let last = if origin == own {
        queries::log_head(catalog, own)?.position
    } else {
        queries::cursor(catalog, origin)?.position
    };
    // Read only the newest entries, because a datacenter may be missing thousands after a long disconnection.
    let from = through.next().max(Sequence(last.sequence.0.saturating_sub(NAMED_MAX as u64 - 1)));
    let entries = queries::log_entries(catalog, origin, last.incarnation, from, NAMED_MAX, usize::MAX)?;
    Ok(entries.iter().filter_map(|entry| LogEntry::decode(entry).ok()).collect())
}

fn name_of(mutation: &Mutation) -> Option<String> {
    match mutation {
        Mutation::Bucket(row) => Some(format!("bucket {}", row.name)),
        Mutation::Table(row) => Some(row.in_words()),
        Mutation::Holds(rows) => Some(meridian_index::holds_in_words(rows)),
        Mutation::Object { .. }
        | Mutation::Removed { .. }
        | Mutation::Annotated { .. }
        | Mutation::Imported { .. }
        | Mutation::Renamed { .. }
        | Mutation::Copied { .. }
        | Mutation::Derived { .. }
        | Mutation::Stranded { .. }
        | Mutation::HandedOver { .. }
        | Mutation::Moved { .. } => None,
    }
}
