//! The rows that repair stores in the control group, and the commands that change them. The rows describe volumes that
//! are being copied, volume files that were replaced, and lost nodes. This module is part of the control group's state
//! machine and performs no I/O.
//!
//! Invariants:
//! - A row that describes a copy is committed before the copying begins. The row lists the replicas that the volume had
//!   when the copy was planned. The finished copy replaces a replica only if the volume still has these replicas
//!   (`steps-name-their-plan`).
//! - A replica is removed in two steps. First it is removed from the volume's record. Then a committed row marks its
//!   file as dropped, and only then does the replica's node delete the file (`rows-delete-files`).
//! - A node that was declared lost never registers again.

use meridian_index::kv::Overlay;
use meridian_types::{DatacenterId, Epoch, NodeId, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};

use super::cluster_map;
use super::command::{MIRRORS_IN_COMMAND_MAX, RaisedCode, Refusal, Response};
use super::machine::{Failure, put, put_state, read_volume};
use super::records::{
    COPIES, ControlState, Row, VolumeRecord, VolumeState, copy_key, empty_volume_key, layouts_key, lost_node_key,
    mirror_key, node_key, replaced_file_key, replaced_files_of, volume_key,
};

/// A sealed volume that is being copied to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyRecord {
    pub volume: VolumeId,
    pub epoch: Epoch,
    /// The replicas of the volume when the copy was planned. The primary comes first.
    pub replicas: Vec<NodeId>,
    /// The replica that the copy replaces. It is `to` if the volume gets one more replica or stub.
    pub replaces: NodeId,
    pub to: NodeId,
    /// The primary after the copy.
    pub primary: NodeId,
    /// When the copy was planned, by the leader's clock.
    pub began: Timestamp,
}

/// A volume file that is replaced by a file on another node. The replacement is either complete or still being copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplacedFile {
    pub node: NodeId,
    pub volume: VolumeId,
    /// The file contained the whole volume.
    pub whole: bool,
    /// The node must now delete the file.
    pub dropped: bool,
}

/// A mirror of a sealed volume. This row is written once a node of this datacenter has the complete mirror. The data
/// watermark (W_data) is the time up to which this datacenter has another datacenter's writes and their bytes. Once
/// this row exists, the mirror no longer holds W_data back, even while the mirror moves to another node
/// (`old-mirror-counts`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedMirror {
    pub volume: VolumeId,
    pub node: NodeId,
    /// Whether the mirror is complete on `node` itself, rather than only on a node that held the mirror before.
    pub whole: bool,
}

/// The operator's settings for repair.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RepairSettings {
    /// While set, no new copy starts.
    pub paused: bool,
}

pub(crate) fn begin_copy(view: &mut Overlay<'_>, state: ControlState, copy: CopyRecord) -> Result<Response, Failure> {
    let volume = read_volume(view, copy.volume)?;
    match Row::read(view, &copy_key(copy.volume))? {
        Some(Row::Copy(known)) if (known.to, known.replaces) == (copy.to, copy.replaces) => {
            return Ok(Response::RepairCommitted);
        }
        Some(_) => return Err(Refusal::StalePlan.into()),
        None => {}
    }
    let Some(Row::Node(target)) = Row::read(view, &node_key(copy.to))? else {
        return Err(Refusal::NoSuchNode(copy.to).into());
    };
    let is_deleted = read_replaced(view, copy.to, copy.volume)?.is_some_and(|file| file.dropped);
    let is_lost = Row::read(view, &lost_node_key(copy.to))?.is_some();
    if !is_current(&copy, &volume) || target.draining || is_deleted || is_lost {
        return Err(Refusal::StalePlan.into());
    }
    view.delete(replaced_file_key(copy.to, copy.volume)); // the node's old file is reused
    put(view, Row::Copy(copy));
    Ok(committed(view, state))
}

/// Whether the plan of a copy is still valid: the volume is sealed, and its epoch and replicas have not changed.
fn is_current(copy: &CopyRecord, volume: &VolumeRecord) -> bool {
    if meridian_types::Planted::StalePlanCommitted.is_enabled() {
        return true;
    }
    let is_as_planned = volume.state == VolumeState::Sealed
        && volume.epoch == copy.epoch
        && volume.replicas().eq(copy.replicas.iter().copied());
    let after = |node: &NodeId| *node == copy.to || (*node != copy.replaces && copy.replicas.contains(node));
    let is_replaced = copy.replicas.contains(&copy.replaces) || copy.replaces == copy.to;
    is_as_planned && is_replaced && !copy.replicas.contains(&copy.to) && after(&copy.primary)
}

/// Records that a copy is complete. The new file becomes a replica as planned. If the replicas have changed meanwhile,
/// the new file is discarded instead.
pub(crate) fn finish_copy(
    view: &mut Overlay<'_>,
    state: ControlState,
    id: VolumeId,
    to: NodeId,
) -> Result<Response, Failure> {
    let mut volume = read_volume(view, id)?;
    let Some(Row::Copy(copy)) = Row::read(view, &copy_key(id))?.filter(|row| is_to(row, to)) else {
        return Ok(Response::RepairCommitted); // the copy has already ended
    };
    view.delete(copy_key(id));
    if is_current(&copy, &volume) {
        let remaining = copy.replicas.iter().copied().filter(|node| *node != copy.replaces).chain([to]);
        volume.secondaries = remaining.filter(|node| *node != copy.primary).collect();
        volume.primary = copy.primary;
        if copy.replaces != to {
            replace_file(view, ReplacedFile { node: copy.replaces, volume: id, whole: true, dropped: false })?;
        }
        put(view, Row::Volume(volume));
    } else {
        replace_file(view, ReplacedFile { node: to, volume: id, whole: true, dropped: true })?;
    }
    Ok(committed(view, state))
}

fn is_to(row: &Row, to: NodeId) -> bool {
    matches!(row, Row::Copy(copy) if copy.to == to)
}

pub(crate) fn cancel_copy(
    view: &mut Overlay<'_>,
    state: ControlState,
    volume: VolumeId,
    to: NodeId,
) -> Result<Response, Failure> {
    if !Row::read(view, &copy_key(volume))?.is_some_and(|row| is_to(&row, to)) {
        return Ok(Response::RepairCommitted);
    }
    view.delete(copy_key(volume));
    replace_file(view, ReplacedFile { node: to, volume, whole: false, dropped: true })?;
    Ok(committed(view, state))
}

/// Records that a file is obsolete, or soon will be. Nothing is recorded for a lost node, whose files are gone.
pub(crate) fn replace_file(view: &mut Overlay<'_>, file: ReplacedFile) -> Result<(), Failure> {
    if Row::read(view, &lost_node_key(file.node))?.is_none() {
        put(view, Row::ReplacedFile(file));
    }
    Ok(())
}

pub(crate) fn read_replaced(
    view: &Overlay<'_>,
    node: NodeId,
    volume: VolumeId,
) -> Result<Option<ReplacedFile>, Failure> {
    Ok(match Row::read(view, &replaced_file_key(node, volume))? {
        Some(Row::ReplacedFile(file)) => Some(file),
        _ => None,
    })
}

/// Marks replaced files as dropped, so that the node deletes them. A file is skipped if the node again holds a replica
/// or the mirror of that volume.
pub(crate) fn drop_files(
    view: &mut Overlay<'_>,
    state: ControlState,
    node: NodeId,
    volumes: Vec<VolumeId>,
) -> Result<Response, Failure> {
    change_each(view, state, volumes, |view, volume| {
        let is_holder = match mirror_holder(view, volume)? {
            Some(holder) => holder == node,
            None => read_volume(view, volume).is_ok_and(|record| record.replicas().any(|holder| holder == node)),
        };
        if let Some(file) = read_replaced(view, node, volume)?.filter(|_| !is_holder) {
            put(view, Row::ReplacedFile(ReplacedFile { dropped: true, ..file }));
        }
        Ok(())
    })
}

/// Removes the rows of dropped files after the node has deleted the files.
pub(crate) fn files_dropped(
    view: &mut Overlay<'_>,
    state: ControlState,
    node: NodeId,
    volumes: Vec<VolumeId>,
) -> Result<Response, Failure> {
    change_each(view, state, volumes, |view, volume| {
        if read_replaced(view, node, volume)?.is_some_and(|file| file.dropped) {
            view.delete(replaced_file_key(node, volume));
        }
        Ok(())
    })
}

/// Records that these mirrors of sealed volumes are complete on the node.
pub(crate) fn complete_mirrors(
    view: &mut Overlay<'_>,
    state: ControlState,
    node: NodeId,
    volumes: Vec<VolumeId>,
) -> Result<Response, Failure> {
    change_each(view, state, volumes, |view, volume| {
        if mirror_holder(view, volume)? == Some(node) {
            put(view, Row::SealedMirror(SealedMirror { volume, node, whole: true }));
        }
        Ok(())
    })
}

/// Records that volumes need more copies. One that is dropped meanwhile is skipped.
pub(crate) fn raise_codes(
    view: &mut Overlay<'_>,
    state: ControlState,
    volumes: Vec<RaisedCode>,
) -> Result<Response, Failure> {
    if volumes.len() > MIRRORS_IN_COMMAND_MAX {
        return Err(Refusal::TooManyMirrors.into());
    }
    for RaisedCode { volume, least, is_default } in volumes {
        if let Some(Row::Volume(record)) = Row::read(view, &volume_key(volume))? {
            let least_code = Some(record.least_code.unwrap_or_default().at_least(least));
            put(view, Row::Volume(VolumeRecord { least_code, is_default, ..record }));
        }
    }
    Ok(committed(view, state))
}

/// Applies a change to the rows of each volume.
fn change_each(
    view: &mut Overlay<'_>,
    state: ControlState,
    volumes: Vec<VolumeId>,
    change: impl Fn(&mut Overlay<'_>, VolumeId) -> Result<(), Failure>,
) -> Result<Response, Failure> {
    check_count(&volumes)?;
    volumes.into_iter().try_for_each(|volume| change(view, volume))?;
    Ok(committed(view, state))
}

/// The node that holds the mirror of another datacenter's volume.
pub(crate) fn mirror_holder(view: &Overlay<'_>, volume: VolumeId) -> Result<Option<NodeId>, Failure> {
    Ok(match Row::read(view, &mirror_key(volume))? {
        Some(Row::Mirror(mirror)) => Some(mirror.node),
        Some(Row::SealedMirror(mirror)) => Some(mirror.node),
        _ => None,
    })
}

/// Records that a node is permanently lost. Its data counts as missing, and it never registers again.
pub(crate) fn lose_node(
    view: &mut Overlay<'_>,
    state: ControlState,
    own: DatacenterId,
    node: NodeId,
) -> Result<Response, Failure> {
    if Row::read(view, &node_key(node))?.is_none() {
        return Err(Refusal::NoSuchNode(node).into());
    }
    let (first, end) = replaced_files_of(node);
    for row in Row::read_between(view, &first, &end)? {
        view.delete(row.key());
    }
    for row in Row::read_all(view, COPIES)?.iter().filter(|row| is_to(row, node)) {
        view.delete(row.key());
    }
    cluster_map::lose(view, own, node)?;
    put(view, Row::LostNode(node));
    Ok(committed(view, state))
}

/// Raises the length of a sealed volume of which only `node` can have a file.
pub(crate) fn extend(
    view: &mut Overlay<'_>,
    state: ControlState,
    id: VolumeId,
    node: NodeId,
    length: u64,
) -> Result<Response, Failure> {
    let volume = read_volume(view, id)?;
    let mut has_copies = !volume.mirrors.is_empty()
        || !volume.filling.is_empty()
        || Row::read(view, &layouts_key(id))?.is_some()
        || Row::read(view, &copy_key(id))?.is_some_and(|row| !is_to(&row, node));
    for holder in volume.replicas().filter(|holder| *holder != node) {
        has_copies |= Row::read(view, &lost_node_key(holder))?.is_none();
    }
    if has_copies || volume.state != VolumeState::Sealed || volume.sealed_length >= Some(length) {
        return Err(Refusal::StalePlan.into());
    }
    view.delete(empty_volume_key(id));
    put(view, Row::Volume(VolumeRecord { sealed_length: Some(length), ..volume }));
    Ok(committed(view, state))
}

pub(crate) fn check_count(volumes: &[VolumeId]) -> Result<(), Failure> {
    if volumes.len() > MIRRORS_IN_COMMAND_MAX { Err(Refusal::TooManyMirrors.into()) } else { Ok(()) }
}

/// Writes `state` and returns `RepairCommitted`. The write notifies the tasks that watch the volume registry.
pub(crate) fn committed(view: &mut Overlay<'_>, state: ControlState) -> Response {
    put_state(view, state);
    Response::RepairCommitted
}

#[cfg(test)]
mod tests;
