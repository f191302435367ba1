//! Performs the I/O of the copy of one partition. `replicator::PartitionCopy` makes the decisions.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::ROUND_INTERVAL;
use bytes::Bytes;
use meridian_index::{
    CopiedLog, CopiedPart, CopiedRow, CopyPhase, CopyReason, CopyRow, ForeignOutcome, queries, query,
};
use meridian_replicator::{Batch, CopyEffect, CopyEvent, CopyNeeds, CopyStage, Cursor, LogHead, PartitionCopy};
use meridian_types::limits::LOG_BATCH_SIZE_MAX;
use meridian_types::{DatacenterId, NodeId, PartitionId, Timestamp};
use meridian_wire::replication::{CopyPartitionReply, CopyPartitionRequest, PartitionCursor, PullLogsRequest, Refusal};
use meridian_wire::{call, fields, unpack_entries};
use meridian_workers::Health;

use crate::error::reason_of;
use crate::full_copy::FullCopy;
use crate::full_copy::copy_source::hash_of;
use crate::peers::{Source, open_batch};
use crate::voiding::void_copied;

/// The maximum number of rows that one raft command merges. Merging them takes a few milliseconds, during which the
/// partition applies nothing else.
const ROWS_IN_COMMAND_MAX: usize = 512;
/// The limits on the size of a part. The size doubles after a success and halves after a failure, so that a slow link
/// makes progress within the deadline.
const PART_SIZE_MIN: usize = 64 << 10;
const PART_SIZE_MAX: usize = LOG_BATCH_SIZE_MAX;
/// Deadline of a call that reads a part.
const PART_DEADLINE: Duration = Duration::from_secs(30);

/// The copy of one partition that this node leads.
struct Copying {
    full_copy: Arc<FullCopy>,
    partition: PartitionId,
    reason: CopyReason,
    began: Timestamp,
    /// The node of the source datacenter that holds the snapshot (view) from which the parts are read.
    holder: Option<NodeId>,
    part_size: usize,
}

pub(super) async fn copy_partition(full_copy: Arc<FullCopy>, partition: PartitionId, row: CopyRow, health: Health) {
    let preferred = full_copy.outdated.lock().get(&partition).copied();
    // A datacenter that seems new may in fact have lost its disks, and only the other datacenters can detect that. So
    // treat a new datacenter like one that has lost its disks.
    let is_empty = !row.reason.is_served_meanwhile();
    // A copy that continues after its rows asks nobody for the members, but needs the end of its log from each.
    if is_empty && let Err(reason) = full_copy.peers.check_members(&full_copy.peers.sources().all()) {
        return health.failed(&reason); // `CopyStarter` begins again
    }
    let needs = CopyNeeds { to_be_counted: is_empty, own_log: is_empty };
    let mut copy = PartitionCopy::new(needs, full_copy.copy_sources(preferred));
    let mut copying =
        Copying { full_copy, partition, reason: row.reason, began: row.began, holder: None, part_size: PART_SIZE_MIN };
    let mut events = VecDeque::from([CopyEvent::Started { stage: stage_of(&row) }]);
    while let Some(event) = events.pop_front() {
        match &event {
            CopyEvent::Failed { reason } => health.failed(reason),
            CopyEvent::Tick => {}
            _ => health.succeeded(),
        }
        let mut effects = Vec::new();
        copy.step(event, &mut effects);
        copying.show_problem(copy.problem());
        for effect in effects {
            events.push_back(copying.perform(effect).await);
        }
        if !copying.full_copy.local.meta.serving(partition) {
            break; // the new leader continues
        }
        copy.set_members(copying.full_copy.copy_sources(preferred));
    }
    copying.show_problem(None);
    if copy.is_done() {
        copying.full_copy.outdated.lock().remove(&partition);
        tracing::info!(%partition, reason = row.reason.text(), "a partition was copied from another datacenter");
    }
}

impl Copying {
    fn show_problem(&self, problem: Option<&str>) {
        let mut problems = self.full_copy.problems.lock();
        match problem {
            Some(problem) => drop(problems.insert(self.partition, problem.to_owned())),
            None => drop(problems.remove(&self.partition)),
        }
    }

    async fn perform(&mut self, effect: CopyEffect) -> CopyEvent {
        let done = match effect {
            CopyEffect::RequestCount { member } => self.request_count(member).await.map(|()| CopyEvent::Counted),
            CopyEffect::CopyPart { from, view, after } => self.copy_part(from, view, after).await,
            CopyEffect::EndStage { stage } => self.end_stage(&stage).await.map(|stage| CopyEvent::Committed { stage }),
            CopyEffect::TakeBack { member } => self.take_back(member).await,
            CopyEffect::StartAgain => self.start_again().await,
            CopyEffect::Retry { after_ms } => {
                tokio::time::sleep(Duration::from_millis(after_ms)).await;
                Ok(CopyEvent::Tick)
            }
        };
        done.unwrap_or_else(|reason| CopyEvent::Failed { reason })
    }

    fn source(&self, member: DatacenterId) -> Result<Arc<Source>, String> {
        self.full_copy.peers.sources().get(member).ok_or_else(|| format!("datacenter {member} is no longer a member"))
    }

    /// Makes a member assume that this datacenter has no data. One request per member is enough for all partitions of a
    /// copy.
    async fn request_count(&self, member: DatacenterId) -> Result<(), String> {
        let is_counted = |counted: &(Timestamp, BTreeSet<_>)| counted.0 == self.began && counted.1.contains(&member);
        if is_counted(&self.full_copy.counted.lock()) {
            return Ok(());
        }
        let source = self.source(member)?;
        self.full_copy.count_as_empty_at(&source).await?;
        self.full_copy.peers.learn_members_from(&source).await?;
        if self.reason == CopyReason::DisksLost {
            self.full_copy.note_known_through(&source).await;
        }
        let mut counted = self.full_copy.counted.lock();
        if counted.0 != self.began {
            *counted = (self.began, BTreeSet::new());
        }
        counted.1.insert(member);
        Ok(())
    }

    async fn copy_part(&mut self, from: DatacenterId, view: Option<u64>, after: Bytes) -> Result<CopyEvent, String> {
        let source = self.source(from)?;
        let link = match self.holder.filter(|_| view.is_some()) {
            Some(node) => source.link_of(node),
            None => source.link_for(self.partition),
        };
        self.holder = Some(link.node);
        let request = CopyPartitionRequest {
            caller: self.full_copy.local.caller(),
            partition: u32::from(self.partition.0),
            view: view.unwrap_or(0),
            after: after.clone(),
            size_max: self.part_size as u32,
            accept_zstd: true,
        };
        source.rate.admit().await;
        let mut client = link.client();
        let reply = call(PART_DEADLINE, request, |request| async move { client.copy_partition(request).await }).await;
        let has_arrived = reply.is_ok();
        self.part_size = if has_arrived { self.part_size * 2 } else { self.part_size / 2 };
        self.part_size = self.part_size.clamp(PART_SIZE_MIN, PART_SIZE_MAX);
        let reply = reply.map_err(|status| {
            source.not_served(self.partition);
            format!("can't copy from {}: {}", source.peer.name, reason_of(&status))
        })?;
        link.responded();
        source.rate.spend(reply.rows.as_ref().map_or(0, |rows| rows.entries.len()));
        let view = reply.view;
        let part = part_of(self.began, after, reply).map_err(|reason| format!("{}: {reason}", source.peer.name))?;
        let mut stage = None;
        for piece in part.split(ROWS_IN_COMMAND_MAX) {
            let through = piece.through.clone();
            if self.reason.is_served_meanwhile() {
                void_copied((&self.full_copy.local, &self.full_copy.peers), self.partition, &piece.rows).await?;
            }
            let adopted =
                self.full_copy.local.meta.adopt(self.partition, piece).await.map_err(|error| error.to_string())?;
            match adopted {
                (_, Some(refusal)) => {
                    return Err(format!("{} sent rows that can't be merged: {refusal}", source.peer.name));
                }
                (Some(row), None) if row.began == self.began => {
                    let is_merged = row.after == through;
                    stage = Some(stage_of(&row));
                    if !is_merged {
                        break; // another leader made progress; continue from there
                    }
                }
                (_, None) => return Err("another copy of the partition has begun".to_owned()),
            }
        }
        Ok(CopyEvent::Merged { view, stage: stage.ok_or("the copied part has no end key")? })
    }

    async fn end_stage(&self, stage: &CopyStage) -> Result<CopyStage, String> {
        let phase = if *stage == CopyStage::Logs { CopyPhase::Logs } else { CopyPhase::Rows };
        let speaks_for_all = self.partition.is_catalog() && !self.reason.is_served_meanwhile();
        while phase == CopyPhase::Logs && speaks_for_all && !self.are_others_done().await? {
            tokio::time::sleep(ROUND_INTERVAL).await;
            if !self.full_copy.local.meta.serving(self.partition) {
                return Err("another node leads the catalog".to_owned());
            }
        }
        loop {
            let ended = self.full_copy.local.meta.end_copy_phase(self.partition, self.began, phase).await;
            let row = ended.map_err(|error| error.to_string())?.ok_or("the copy is gone")?;
            if row.began != self.began || row.phase != phase {
                self.full_copy.look_at_completeness();
                return Ok(stage_of(&row));
            }
            if phase == CopyPhase::Rows && !row.has_all_rows() {
                return Ok(stage_of(&row));
            }
        }
    }

    /// Whether all partitions except the catalog are complete, including those without a replica on this node. This
    /// function also starts the copy of a partition if that copy has not started yet. This can happen if `start_copy`
    /// was interrupted or is still running.
    async fn are_others_done(&self) -> Result<bool, String> {
        for partition in self.full_copy.local.meta.partitions().filter(|partition| !partition.is_catalog()) {
            let row = self
                .full_copy
                .local
                .meta
                .query(partition, query::FullCopy {})
                .await
                .map_err(|error| error.to_string())?;
            if row.is_none() {
                let started = self.full_copy.local.meta.start_copy(partition, self.reason, self.began, false).await;
                started.map_err(|error| error.to_string())?;
            }
            if row.is_none_or(|row| row.is_incomplete()) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Recovers the end of this datacenter's own log from a member. The rows may have been copied from a different
    /// member, which had received less of that log.
    async fn take_back(&self, member: DatacenterId) -> Result<CopyEvent, String> {
        let source = self.source(member)?;
        loop {
            let view = self.full_copy.local.meta.local_view(self.partition).map_err(|error| error.to_string())?;
            let head = queries::log_head(&view, self.full_copy.local.own()).map_err(|error| error.to_string())?;
            drop(view);
            let batch = match self.pull_own(&source, &head).await? {
                Kept::Nothing => return Ok(CopyEvent::TookBack),
                Kept::Trimmed => return Ok(CopyEvent::TookTooLate),
                Kept::Entries(batch) => batch,
            };
            match self.full_copy.local.apply_batch(self.partition, batch).await {
                Ok(ForeignOutcome::Applied(_)) => {}
                Ok(ForeignOutcome::Ignored(_)) => return Err("this datacenter's log has changed meanwhile".to_owned()),
                Ok(ForeignOutcome::Rejected { reason, .. }) => return Err(reason),
                Ok(ForeignOutcome::Late { .. }) => return Err("this datacenter's own log was held back".to_owned()),
                Err(error) => return Err(error.to_string()),
            }
        }
    }

    async fn start_again(&mut self) -> Result<CopyEvent, String> {
        let began = self.full_copy.local.clock.wall();
        let started = self.full_copy.local.meta.start_copy(self.partition, self.reason, began, true).await;
        let row = started.map_err(|error| error.to_string())?;
        self.began = row.began;
        Ok(CopyEvent::Committed { stage: stage_of(&row) })
    }

    /// Asks a member for the entries of this datacenter's own log that follow `head`, the last local entry.
    async fn pull_own(&self, source: &Source, head: &LogHead) -> Result<Kept, String> {
        let cursor = PartitionCursor {
            partition: u32::from(self.partition.0),
            position: Some(head.position.into()),
            applied_through: head.closed.raw(),
        };
        let request = PullLogsRequest {
            is_recovery: false,
            caller: self.full_copy.local.caller(),
            cursors: vec![cursor],
            bytes_max: LOG_BATCH_SIZE_MAX as u32,
            wait_ms: 0,
            accept_zstd: true,
            durable_through: 0,
        };
        let mut client = source.link_for(self.partition).client();
        let reply = call(PART_DEADLINE, request, |request| async move { client.pull_logs(request).await }).await;
        let reply = reply.map_err(|status| {
            source.not_served(self.partition);
            format!("can't query {} for writes that this datacenter has lost: {}", source.peer.name, reason_of(&status))
        })?;
        let Some(batch) = reply.batches.into_iter().next() else { return Ok(Kept::Nothing) };
        match Refusal::try_from(batch.refusal) {
            Ok(Refusal::None) => {
                let batch = open_batch(source.id(), &batch)?;
                // The closed timestamp is this datacenter's earlier promise to stamp no more entries at or below that
                // time. Peers refuse entries that break the promise, so a higher closed timestamp must be recovered
                // too.
                let has_news = !batch.entries.is_empty() || batch.closed > head.closed;
                Ok(if has_news { Kept::Entries(batch) } else { Kept::Nothing })
            }
            Ok(Refusal::AheadOfSource) => Ok(Kept::Nothing),
            Ok(Refusal::NeedsFullSync) => Ok(Kept::Trimmed),
            _ => Err(format!("{}: {}", source.peer.name, fields::detail(&batch.refusal_detail))),
        }
    }
}

fn stage_of(row: &CopyRow) -> CopyStage {
    match row.phase {
        CopyPhase::Rows if row.has_all_rows() => CopyStage::Merged,
        CopyPhase::Rows => CopyStage::Rows { after: row.after.clone() },
        CopyPhase::Logs => CopyStage::Logs,
        CopyPhase::Done => CopyStage::Done,
    }
}

/// The result of asking a member for its copy of this datacenter's own log. Only the entries after the last local entry
/// are requested.
enum Kept {
    Nothing,
    Entries(Batch),
    /// The member has newer entries, but it has already removed the entries that directly follow the last local entry.
    Trimmed,
}

/// The rows of a reply, checked against their hash.
fn part_of(began: Timestamp, after: Bytes, reply: CopyPartitionReply) -> Result<CopiedPart, String> {
    let rows = reply.rows.ok_or("a part without rows")?;
    let entries = unpack_entries(&rows).map_err(|error| error.to_string())?;
    if hash_of(&entries).0[..] != reply.hash[..] {
        return Err("a part was damaged on its way".to_owned());
    }
    let rows = entries.chunks_exact(2).map(|row| CopiedRow { key: row[0].clone(), value: row[1].clone() }).collect();
    let logs = reply.logs.iter().map(|log| {
        let position = fields::position("position", log.position.as_ref()).map_err(|error| error.to_string())?;
        let cursor = Cursor { position, applied_through: Timestamp::from_raw(log.applied_through) };
        Ok(CopiedLog { cursor, last: Timestamp::from_raw(log.last) })
    });
    let logs = logs.collect::<Result<Vec<_>, String>>()?;
    Ok(CopiedPart { began, after, through: reply.through, rows, logs })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_parts_are_refused() {
        let entries = vec![Bytes::from_static(b"ok"), Bytes::from_static(b"value")];
        let mut rows = meridian_wire::replication::PartitionBatch::default();
        meridian_wire::pack_entries(entries.clone(), true).unwrap().fill(&mut rows);
        let hash = hash_of(&entries).0.to_vec().into();
        let reply = CopyPartitionReply { view: 1, rows: Some(rows), hash, ..CopyPartitionReply::default() };
        let part = part_of(Timestamp::ZERO, Bytes::new(), reply.clone()).unwrap();
        assert_eq!(part.rows, [CopiedRow { key: entries[0].clone(), value: entries[1].clone() }]);
        let damaged = CopyPartitionReply { hash: vec![0; 16].into(), ..reply };
        assert!(part_of(Timestamp::ZERO, Bytes::new(), damaged).is_err());
    }
}
