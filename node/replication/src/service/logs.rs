//! Serves the logs of this datacenter, and its copies of other datacenters' logs, to the metadata lanes of the others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use meridian_index::queries;
use meridian_replicator::{LogHead, PullDecision, decide_pull, relayed_head};
use meridian_types::limits::{LOG_BATCH_ENTRIES_MAX, LOG_BATCH_SIZE_MAX};
use meridian_types::{DatacenterId, LogPosition, Timestamp};
use meridian_wire::replication::{PartitionBatch, PartitionCursor, PullLogsReply, PullLogsRequest, Refusal};
use meridian_wire::{Peer, fields, pack_entries};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use super::long_poll::LongPoll;
use crate::local::Local;
use crate::peers::Peers;
use crate::progress::{Lags, Pacing, Progress};

/// The minimum time between two responses to a waiting datacenter. Commits that follow each other quickly then share
/// one response. If the round trip of a link is longer than this interval, the interval adds no delay.
const PULL_INTERVAL_MIN: Duration = Duration::from_millis(4);
/// The maximum number of cursors in one pull: one for each partition and one for the catalog.
const CURSORS_MAX: usize = meridian_types::limits::PARTITIONS_MAX as usize + 1;

/// Responds to pulls.
pub(super) struct LogServer {
    local: Arc<Local>,
    peers: Arc<Peers>,
    lags: Arc<Lags>,
    pacing: Arc<Pacing>,
    /// For each other datacenter, when this node last responded to a log pull from that datacenter.
    responded: Mutex<BTreeMap<DatacenterId, Instant>>,
}

impl LogServer {
    pub fn new(local: &Arc<Local>, peers: &Arc<Peers>, progress: &Progress) -> Self {
        Self {
            local: Arc::clone(local),
            peers: Arc::clone(peers),
            lags: Arc::clone(&progress.lags),
            pacing: Arc::clone(&progress.pacing),
            responded: Mutex::default(),
        }
    }

    /// A long poll: returns when a requested log has new entries, or after the requested wait.
    pub async fn pull(&self, peer: Peer, mut request: PullLogsRequest) -> Result<PullLogsReply, Status> {
        if request.cursors.len() > CURSORS_MAX {
            return Err(Status::invalid_argument(format!("at most {CURSORS_MAX} cursors in one pull")));
        }
        if !request.is_recovery {
            self.local.await_confirmation().await?;
        }
        self.lags.receive_lag(peer.datacenter, request.durable_through);
        let mut batches = self.fence_own_logs(peer.datacenter, &mut request.cursors).await?;
        let poll = LongPoll::new(&self.local, request.wait_ms);
        let mut advanced = self.local.meta.advanced();
        let mut seen = BTreeMap::new();
        advanced.borrow_and_update();
        while !has_news(self, &request, &mut seen)? && poll.changed(&mut advanced).await? {
            let responded = self.responded.lock().get(&peer.datacenter).copied();
            if let Some(responded) = responded {
                poll.linger_until(responded + PULL_INTERVAL_MIN).await;
            }
            advanced.borrow_and_update();
        }
        self.pacing.hold(poll.deadline()).await;
        batches.extend(collect_batches(self, &request)?);
        let size: usize = batches.iter().map(|batch| batch.entries_size_bytes as usize).sum();
        if size > 0 {
            // Only a batch that reaches the head of its log has a closed timestamp.
            let is_cut = |batch: &PartitionBatch| batch.entries_size_bytes > 0 && batch.closed == 0;
            self.pacing.count(size >= size_max(&request) || batches.iter().any(is_cut));
        }
        self.responded.lock().insert(peer.datacenter, Instant::now());
        Ok(PullLogsReply { batches, source_wall: self.local.clock.wall().raw() })
    }

    /// A caller that pulls its own logs is recovering them, and must get their final ends. Removes the cursors of the
    /// logs for which this node can't ensure that, and returns their refusals.
    async fn fence_own_logs(
        &self,
        caller: DatacenterId,
        cursors: &mut Vec<PartitionCursor>,
    ) -> Result<Vec<PartitionBatch>, Status> {
        const REASON: &str = "only the leader of a partition knows where a log ends";
        let is_own = |cursor: &mut PartitionCursor| {
            fields::position("position", cursor.position.as_ref()).is_ok_and(|position| position.origin == caller)
        };
        let own: Vec<PartitionCursor> = cursors.extract_if(.., is_own).collect();
        let fenced = try_join_all(own.iter().map(|cursor| self.fence(caller, cursor))).await?;
        let mut refusals = Vec::new();
        for (cursor, is_fenced) in own.into_iter().zip(fenced) {
            match is_fenced {
                true => cursors.push(cursor),
                false => refusals.push(refused(&cursor, Refusal::NotServing, REASON.to_owned())),
            }
        }
        // A failed call makes the caller turn to another node.
        if cursors.is_empty() && !refusals.is_empty() { Err(Status::unavailable(REASON)) } else { Ok(refusals) }
    }

    /// Returns true if this node has applied every entry of the log that will ever arrive by an earlier pull.
    async fn fence(&self, origin: DatacenterId, cursor: &PartitionCursor) -> Result<bool, Status> {
        let (meta, partition) = (&self.local.meta, fields::partition("partition", cursor.partition)?);
        let leader = meta.leader(partition);
        if !meta.serving(partition) {
            return Ok(false);
        }
        self.peers.log_fences().fence((origin, partition)).await;
        // This command changes nothing, but is applied after all earlier proposals.
        Ok(meta.close(partition, Timestamp::ZERO).await.is_ok() && meta.leader(partition) == leader)
    }
}

/// Whether any of the requested partitions has entries that the caller is missing. For each partition, `seen` holds the
/// applied raft index at the last check that found no such entries. A partition is checked again only when its index
/// has changed, so that commits in one partition don't cause a check of all partitions.
fn has_news(logs: &LogServer, request: &PullLogsRequest, seen: &mut BTreeMap<u32, u64>) -> Result<bool, Status> {
    for cursor in &request.cursors {
        let partition = fields::partition("partition", cursor.partition)?;
        // Read the applied index before `look`. An entry that is applied in between is then checked again, and not
        // missed.
        let applied = logs.local.meta.applied(partition).ok().filter(|_| logs.local.is_served(partition));
        if applied.is_some() && seen.get(&cursor.partition) == applied.as_ref() {
            continue;
        }
        if !matches!(look(logs, cursor)?, Look::NoNews) {
            return Ok(true);
        }
        if let Some(applied) = applied {
            seen.insert(cursor.partition, applied);
        }
    }
    Ok(false)
}

fn size_max(request: &PullLogsRequest) -> usize {
    (request.bytes_max as usize).min(LOG_BATCH_SIZE_MAX)
}

fn collect_batches(logs: &LogServer, request: &PullLogsRequest) -> Result<Vec<PartitionBatch>, Status> {
    let mut budget = size_max(request);
    let mut batches = Vec::new();
    for cursor in &request.cursors {
        match look(logs, cursor)? {
            Look::NoNews => {}
            Look::Refused(refusal, detail) => batches.push(refused(cursor, refusal, detail)),
            Look::News(news) => {
                // Once the size limit of the response (`budget`) is reached, the remaining partitions wait for the next
                // pull. The first partition with new entries always gets a batch.
                if budget == 0 {
                    continue;
                }
                let batch = news.batch(cursor, budget, request.accept_zstd)?;
                budget = budget.saturating_sub(batch.entries_size_bytes.max(1) as usize);
                batches.push(batch);
            }
        }
    }
    Ok(batches)
}

fn refused(cursor: &PartitionCursor, refusal: Refusal, detail: String) -> PartitionBatch {
    PartitionBatch {
        partition: cursor.partition,
        after: cursor.position.clone(),
        refusal: refusal as i32,
        refusal_detail: detail,
        ..PartitionBatch::default()
    }
}

enum Look {
    NoNews,
    News(News),
    Refused(Refusal, String),
}

struct News {
    view: meridian_store::GroupView,
    head: LogHead,
    from: Option<meridian_types::Sequence>,
}

/// Checks whether a log has new entries after the caller's cursor. The cursor usually points into this datacenter's
/// log, but it may point into the local copy of another datacenter's log. This happens in two cases. The caller may be
/// unable to reach the datacenter that wrote the log (`any-member-relays`). Or the caller wrote the log itself, and may
/// have lost the last entries (`explicit-restart`).
fn look(logs: &LogServer, cursor: &PartitionCursor) -> Result<Look, Status> {
    let partition = fields::partition("partition", cursor.partition)?;
    let position = fields::position("position", cursor.position.as_ref())?;
    let origin = position.origin;
    if !logs.local.is_known(partition) {
        return Ok(Look::Refused(Refusal::NoSuchPartition, format!("there is no partition {partition}")));
    }
    // A follower may respond too, because everything that it has applied is committed.
    if !logs.local.is_served(partition) {
        return Ok(Look::Refused(Refusal::NotServing, format!("partition {partition} is not served by this node")));
    }
    let damaged = |error: &dyn std::fmt::Display| Status::internal(format!("partition {partition}: {error}"));
    let view = logs.local.meta.local_view(partition).map_err(|error| damaged(&error))?;
    let head = match origin == logs.local.own() {
        true => queries::log_head(&view, origin),
        false => {
            queries::cursor(&view, origin).and_then(|applied| Ok(relayed_head(&applied, queries::state(&view)?.closed)))
        }
    };
    let head = head.map_err(|error| damaged(&error))?;
    // By far the most frequent case, decided without reading the log: the caller has everything.
    if head.position == position && head.closed.raw() <= cursor.applied_through {
        return Ok(Look::NoNews);
    }
    let copy =
        if origin == logs.local.own() { queries::copy_row(&view).map_err(|error| damaged(&error))? } else { None };
    if copy.is_some_and(|copy| copy.is_incomplete()) {
        return Ok(Look::Refused(Refusal::NotServing, format!("partition {partition} is being copied there")));
    }
    let oldest = queries::oldest_kept(&view, origin).map_err(|error| damaged(&error))?;
    let hash = queries::entry_hash_at(&view, origin, position.incarnation, position.sequence)
        .map_err(|error| damaged(&error))?;
    Ok(match decide_pull(&head, oldest, &position, hash) {
        PullDecision::Serve { from } => Look::News(News { view, head, from: Some(from) }),
        PullDecision::UpToDate if head.closed.raw() > cursor.applied_through => {
            Look::News(News { view, head, from: None })
        }
        PullDecision::UpToDate => Look::NoNews,
        PullDecision::NeedsFullSync => {
            Look::Refused(Refusal::NeedsFullSync, format!("the log of partition {partition} starts at {oldest}"))
        }
        PullDecision::Refuse(refusal) => {
            let kind = match refusal {
                meridian_replicator::PullRefusal::WrongOrigin { .. } => Refusal::NoSuchOrigin,
                meridian_replicator::PullRefusal::BeyondHead { .. } => Refusal::AheadOfSource,
                meridian_replicator::PullRefusal::UnknownPosition { .. } => Refusal::UnknownIncarnation,
                meridian_replicator::PullRefusal::HashMismatch { .. } => Refusal::HistoryDiffers,
            };
            Look::Refused(kind, refusal.to_string())
        }
    })
}

impl News {
    fn batch(&self, cursor: &PartitionCursor, bytes_max: usize, accept_zstd: bool) -> Result<PartitionBatch, Status> {
        let failed =
            |error: &dyn std::fmt::Display| Status::internal(format!("partition {}: {error}", cursor.partition));
        let LogPosition { origin, incarnation, .. } = fields::position("position", cursor.position.as_ref())?;
        let entries = match self.from {
            Some(from) => queries::log_entries(&self.view, origin, incarnation, from, LOG_BATCH_ENTRIES_MAX, bytes_max)
                .map_err(|error| failed(&error))?,
            None => Vec::new(),
        };
        let last = self.from.map_or(self.head.position.sequence.0, |from| from.0 + entries.len() as u64 - 1);
        let reaches_head = last == self.head.position.sequence.0;
        let mut batch = PartitionBatch {
            partition: cursor.partition,
            after: cursor.position.clone(),
            closed: if reaches_head { self.head.closed.raw() } else { 0 },
            head_sequence: self.head.position.sequence.0,
            ..PartitionBatch::default()
        };
        pack_entries(entries, accept_zstd).map_err(|error| failed(&error))?.fill(&mut batch);
        Ok(batch)
    }
}
