//! Moves the replica of a group from a damaged store to a new one, while the node's groups are stopped.
//!
//! A replica has two parts. Its state can be replaced, because any other replica has the same rows for the same log
//! position. Its vote and its unapplied log entries can't, because other nodes rely on them.
//!
//! Invariants: the salvaged replica has applied at least as much as before, has voted in at least the same term, and
//! keeps every unapplied entry that can still be committed. If this is not possible, the salvage fails.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_store::{Column, GroupId, Salvage};
use meridian_streams::PeerChannels;
use meridian_types::NodeId;
use meridian_wire::raft::{GroupRequest, ReadViewRequest, RowRange};
use meridian_wire::{LocalNode, call, raft_client};
use tokio::runtime::Handle;

use crate::error::RaftError;
use crate::storage::extent;
use crate::storage::record::{
    APPLIED_ROW, COMMITTED_ROW, EXTENT_ROW, Extent, LEFT_ROW, PURGED_ROW, VOTE_ROW, decode_applied, decode_committed,
    decode_entry, decode_extent, decode_vote, encode_committed, encode_purged, entry_row, entry_rows_from,
};
use crate::storage::states::StatesInstallation;
use crate::storage::types::LogId;

const CALL_DEADLINE: Duration = Duration::from_secs(3);
/// How often each node is asked for its replica. It may be starting, or may have to catch up first.
const ROUNDS_MAX: usize = 15;
/// The number of rows that are requested at a time.
const ROWS_IN_CALL: u32 = 512;
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// The nodes from which the state of a damaged group can be copied.
pub struct SalvageSources {
    pub local: LocalNode,
    pub channels: Arc<dyn PeerChannels>,
    /// The other nodes of the datacenter. Those without a replica of the group are skipped.
    pub nodes: Vec<NodeId>,
    /// Runs the calls to these nodes.
    pub runtime: Handle,
}

/// The rows of raft that belong to a state.
struct Position {
    applied: Bytes,
    last: LogId,
    extent: Extent,
    /// The vote of the node from which the state was copied.
    vote: Option<Bytes>,
}

/// Copies this node's replica of `group` into the new store of `salvage`. If the state is damaged, it is copied from
/// one of `sources`, and that node is returned. Blocks; call it outside of the runtime's worker threads.
///
/// # Errors
/// `Store` if the vote or an unapplied entry is damaged; `Salvage` if no other node provides the state.
pub fn salvage_replica(
    salvage: &Salvage,
    group: GroupId,
    sources: &SalvageSources,
) -> Result<Option<NodeId>, RaftError> {
    let failed = |reason: String| RaftError::Salvage { group, reason };
    let copy = |row: &[u8]| salvage.copy_log(group, row, &[row, &[0]].concat());
    let copy_entries_from = |index| {
        let rows = entry_rows_from(index);
        salvage.copy_log(group, &rows.start, &rows.end)
    };
    [VOTE_ROW, LEFT_ROW].into_iter().try_for_each(copy)?;
    let Some(extent) = salvage.log_row(group, EXTENT_ROW)? else { return Ok(None) };
    let extent = decode_extent(&extent).map_err(|error| failed(error.to_string()))?;
    let mut last_damaged = None;
    for state in group.states(extent.states) {
        if !salvage.copy_state(state, sources.nodes.is_empty())? {
            last_damaged = Some(state);
        }
    }
    // A damaged state is empty in the new store. No recovery may take it for inherited rows.
    let is_intact = last_damaged.is_none();
    let Some(own) = position(salvage.log_row(group, APPLIED_ROW)?, extent, None).map_err(failed)? else {
        // Nothing was applied, so no node relies on the states.
        [APPLIED_ROW, COMMITTED_ROW, PURGED_ROW, EXTENT_ROW].into_iter().try_for_each(copy)?;
        copy_entries_from(0)?;
        if !is_intact {
            let mut batch = salvage.store().batch();
            extent::write(&mut batch, group, &Extent { inherited: None, ..extent });
            salvage.store().write(batch)?;
        }
        return Ok(None);
    };
    let own_last = own.last;
    let (source, Position { applied, last, extent: kept, vote }) = match is_intact {
        true => (None, own),
        false => fetch(salvage, group, &own, sources).map(|(node, found)| (Some(node), found)).map_err(failed)?,
    };
    // If the log has another entry at the position of the state, the entries after it were never committed.
    let continues = last == own_last || {
        let entry = salvage.log_row(group, &entry_row(last.index))?.map(|row| decode_entry(&row));
        entry.transpose().map_err(|error| failed(error.to_string()))?.is_some_and(|entry| entry.log_id == last)
    };
    let mut committed = last;
    if continues {
        copy_entries_from(last.index + 1)?;
        let known = salvage.log_row(group, COMMITTED_ROW)?.map(|row| decode_committed(&row));
        committed = known.transpose().map_err(|error| failed(error.to_string()))?.map_or(last, |known| known.max(last));
    }
    let own_vote = salvage.log_row(group, VOTE_ROW)?.map(|row| decode_vote(&row));
    let own_term = own_vote.transpose().map_err(|error| failed(error.to_string()))?.map(|vote| vote.leader_id.term);
    let mut batch = salvage.store().batch();
    batch.put(Column::Log, group, APPLIED_ROW, &applied);
    extent::write(&mut batch, group, &kept);
    extent::shrink(&mut batch, group, (&extent, Some(own_last)), kept.states);
    if last_damaged >= Some(group.plus(kept.states)) {
        extent::write(&mut batch, group.plus(kept.states), &Extent::of(extent.states - kept.states));
    }
    batch.put(Column::Log, group, PURGED_ROW, &encode_purged(&last));
    batch.put(Column::Log, group, COMMITTED_ROW, &encode_committed(&committed));
    // A node's term is never below the term of its log. This node has not voted in the later term of the source.
    if let Some(vote) = vote.filter(|_| own_term < Some(last.leader_id.term)) {
        batch.put(Column::Log, group, VOTE_ROW, &vote);
    }
    salvage.store().write(batch)?;
    Ok(source)
}

/// `None` if nothing was applied.
fn position(applied: Option<Bytes>, extent: Extent, vote: Option<Bytes>) -> Result<Option<Position>, String> {
    let Some(applied) = applied else { return Ok(None) };
    let last = decode_applied(&applied).map_err(|error| error.to_string())?.last;
    Ok(last.map(|last| Position { applied, last, extent, vote }))
}

/// Installs the states of the first node that has applied at least as much as this one.
fn fetch(
    salvage: &Salvage,
    group: GroupId,
    own: &Position,
    sources: &SalvageSources,
) -> Result<(NodeId, Position), String> {
    let mut reasons = vec!["this datacenter has no other node".to_owned()];
    for _ in (0..ROUNDS_MAX).take_while(|_| !sources.nodes.is_empty()) {
        reasons.clear();
        for node in &sources.nodes {
            match fetch_from(salvage, group, own, sources, *node) {
                Ok(position) => return Ok((*node, position)),
                Err(reason) => reasons.push(format!("node {node}: {reason}")),
            }
        }
        std::thread::sleep(ROUND_PAUSE);
    }
    Err(format!("its rows are damaged, and no other node provides them ({})", reasons.join("; ")))
}

fn fetch_from(
    salvage: &Salvage,
    group: GroupId,
    own: &Position,
    sources: &SalvageSources,
    node: NodeId,
) -> Result<Position, String> {
    let channel = sources.channels.channel(node).ok_or("its address is unknown")?;
    let request = GroupRequest { caller: sources.local.caller(), group: group.0, to: node.0 };
    let mut client = raft_client(channel.clone());
    let opening = call(CALL_DEADLINE, request, |request| async move { client.open_replica(request).await });
    let reply = sources.runtime.block_on(opening).map_err(|status| status.message().to_owned())?;
    let read = |range: Option<RowRange>| {
        let (caller, close) = (sources.local.caller(), range.is_none());
        let request = ReadViewRequest { caller, to: node.0, view: reply.view, close, range };
        let mut client = raft_client(channel.clone());
        let reading = call(CALL_DEADLINE, request, |request| async move { client.read_view(request).await });
        sources
            .runtime
            .block_on(reading)
            .map_err(|status| format!("read the state at node {node}: {}", status.message()))
    };
    let install = || {
        let present = |row: &Bytes| Some(row.clone()).filter(|row| !row.is_empty());
        let extent = decode_extent(&reply.extent).map_err(|error| error.to_string())?;
        let states = extent.states.min(own.extent.states);
        let position = position(present(&reply.applied), Extent { states, ..extent }, present(&reply.vote))?;
        let position = position.filter(|position| position.last >= own.last).ok_or("its replica is behind this one")?;
        let mut installation =
            StatesInstallation::begin(salvage.store(), group, states).map_err(|error| error.to_string())?;
        let end = Bytes::copy_from_slice(&(states as u16).to_be_bytes());
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            let page = read(Some(RowRange { start, end: end.clone(), rows_max: ROWS_IN_CALL }))?;
            for row in &page.rows {
                installation.write(&row.key, Some(&row.value)).map_err(|error| error.to_string())?;
            }
            next = page.rows.last().filter(|_| page.more).map(|last| [&last.key[..], &[0]].concat().into());
        }
        installation.finish(states, |_| ()).map_err(|error| error.to_string())?;
        Ok(position)
    };
    let installed = install();
    let _ = read(None); // if this request is lost, the other node releases the view when it has been idle for a while
    installed
}
