//! The commands that move mirrors, and their effect on the data watermark (W_data).
//!
//! The repair planner decides which mirrors move (`meridian_topology::plan_repair`). The node to which a mirror moves
//! fetches the bytes from the source.
//!
//! Invariants (closed-before-watermark):
//! - When the mirror of a growing volume moves, the new node's progress is reset to zero. Progress reports of that node
//!   count only if the node made them after it learned of the move. W_data is stalled until such a report arrives.
//! - Once some node here has mirrored a sealed (read-only) volume completely, that volume no longer limits W_data. This
//!   holds even while another node fetches the volume again (`old-mirror-counts`).

use std::collections::BTreeSet;

use meridian_index::kv::Overlay;
use meridian_types::{DatacenterId, NodeId, Timestamp, VolumeId};

use super::command::{MIRRORS_IN_COMMAND_MAX, Refusal, Response};
use super::machine::{Failure, put, put_state, read_volume};
use super::records::{
    ControlState, MIRRORS, MirrorRecord, NodeProgress, PROGRESS, Row, VolumeRecord, mirror_key, progress_key,
    replaced_file_key,
};
use super::repair_rows::{ReplacedFile, SealedMirror, read_replaced, replace_file};
use crate::state::command::MirrorSet;

/// Applies `MoveMirrors` in the state machine: moves each listed mirror that is on `from` to `to`. The caller has
/// already validated the command. The function then deletes unneeded progress rows of `from`, so that they no longer
/// hold back the watermark. The row for a source is unneeded if `from` mirrors no growing volume of that source. This
/// cleanup makes the command useful even if `volumes` is empty.
pub(crate) fn move_mirrors(
    view: &mut Overlay<'_>,
    state: ControlState,
    volumes: Vec<VolumeId>,
    from: NodeId,
    to: NodeId,
) -> Result<Response, Failure> {
    let mut growing = BTreeSet::new();
    for volume in volumes {
        if read_replaced(view, to, volume)?.is_some_and(|file| file.dropped) {
            // Skip the move: the target node is still deleting its old file of this volume.
            continue;
        }
        let whole = match Row::read(view, &mirror_key(volume))? {
            Some(Row::Mirror(mirror)) if mirror.node == from => {
                put(view, Row::Mirror(MirrorRecord { volume, node: to }));
                growing.insert(volume.datacenter());
                false
            }
            Some(Row::SealedMirror(mirror)) if mirror.node == from => {
                put(view, Row::SealedMirror(SealedMirror { volume, node: to, whole: false }));
                mirror.whole
            }
            _ => continue,
        };
        view.delete(replaced_file_key(to, volume));
        replace_file(view, ReplacedFile { node: from, volume, whole, dropped: false })?;
    }
    for source in &growing {
        count_from_zero(view, *source, to)?;
    }
    let left: BTreeSet<DatacenterId> = Row::read_all(view, MIRRORS)?
        .into_iter()
        .filter_map(|row| match row {
            Row::Mirror(mirror) if mirror.node == from => Some(mirror.volume.datacenter()),
            _ => None,
        })
        .collect();
    for row in Row::read_all(view, PROGRESS)? {
        if let Row::Progress(progress) = row
            && progress.node == from
            && !left.contains(&progress.source)
        {
            view.delete(progress_key(progress.source, from));
        }
    }
    put_state(view, state);
    Ok(Response::MirrorsAssigned)
}

/// Resets the progress of a node's mirrors of `source` to zero. From now on, a report of the node counts only if the
/// node made it after it learned of this reset.
fn count_from_zero(view: &mut Overlay<'_>, source: DatacenterId, node: NodeId) -> Result<(), Failure> {
    let (moves, parked, held) = match Row::read(view, &progress_key(source, node))? {
        Some(Row::Progress(known)) => (known.moves, known.parked, known.held),
        _ => (0, 0, None),
    };
    put(view, Row::Progress(NodeProgress { source, node, data: Timestamp::ZERO, parked, held, moves: moves + 1 }));
    Ok(())
}

/// Applies `SetMirrors` in the state machine. All checks happen before the first write.
pub(crate) fn set_mirrors(
    view: &mut Overlay<'_>,
    state: ControlState,
    own: DatacenterId,
    volumes: Vec<MirrorSet>,
) -> Result<Response, Failure> {
    if volumes.len() > MIRRORS_IN_COMMAND_MAX {
        return Err(Refusal::TooManyMirrors.into());
    }
    if volumes
        .iter()
        .any(|set| set.mirrors.contains(&own) || set.filling.iter().any(|id| *id == own || set.mirrors.contains(id)))
    {
        return Err(Refusal::WrongCopies.into());
    }
    let records = volumes.into_iter().map(|MirrorSet { volume, asked, mirrors, filling }| {
        let record = read_volume(view, volume)?;
        if !filling.is_empty() && record.sealed_length.is_none() {
            return Err(Refusal::WrongState(record.state).into());
        }
        let asked = if record.sealed_length.is_some() { asked } else { 0 };
        let code = record.code.with_other_datacenters(asked.max(record.code.other_datacenters()));
        Ok(VolumeRecord { code, mirrors, filling, ..record })
    });
    for record in records.collect::<Result<Vec<_>, Failure>>()? {
        put(view, Row::Volume(record));
    }
    put_state(view, state);
    Ok(Response::RepairCommitted)
}
