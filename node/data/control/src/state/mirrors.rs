//! Assigns the mirrors of other datacenters' volumes to nodes, and adjusts the data watermark when a mirror moves. The
//! source of a mirror is the datacenter that owns the volume. The data watermark (W_data) for a source is the time up
//! to which this datacenter has the writes of that source, including their bytes.
//!
//! The repair planner decides which mirrors move (`meridian_topology::plan_repair`). The node to which a mirror moves
//! fetches the bytes from the source.
//!
//! Invariants (closed-before-watermark):
//! - When the mirror of a growing volume moves, the new node's progress is reset to zero. Progress reports of that node
//!   count only if the node made them after it learned of the move. W_data is stalled until such a report arrives.
//! - Once some node here has mirrored a sealed (read-only) volume completely, that volume no longer limits W_data. This
//!   holds even while another node fetches the volume again (`old-mirror-counts`).

use std::collections::{BTreeMap, BTreeSet};

use meridian_index::kv::Overlay;
use meridian_types::{DatacenterId, NodeId, Timestamp, VolumeId};

use crate::command::Response;
use crate::machine::{Failure, put, put_state};
use crate::records::{
    ControlState, FEATURE_LEVEL_KEY, MIRRORS, MirrorRecord, NodeProgress, PROGRESS, Row, mirror_key, progress_key,
    replaced_file_key,
};
use crate::registry::Registry;
use crate::repair::REPAIR_LEVEL;
use crate::repair_rows::{ReplacedFile, SealedMirror, read_replaced, replace_file};
use crate::{Control, ControlError, Liveness};

/// Applies `MoveMirrors` in the state machine: moves each listed mirror that is on `from` to `to`. The caller has
/// already validated the command. The function then deletes unneeded progress rows of `from`, so that they no longer
/// hold back the watermark. The row for a source is unneeded if `from` mirrors no growing volume of that source. This
/// cleanup makes the command useful even if `volumes` is empty.
pub(crate) fn move_mirrors(
    view: &mut Overlay<'_>,
    state: ControlState,
    volumes: Vec<VolumeId>,
    (from, to): (NodeId, NodeId),
) -> Result<Response, Failure> {
    // Older releases write no `ReplacedFile` rows for this command, so write them only from `REPAIR_LEVEL` on.
    let is_level_in_force = matches!(
        Row::read(view, FEATURE_LEVEL_KEY)?,
        Some(Row::FeatureLevel(level)) if level >= REPAIR_LEVEL
    );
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
        if is_level_in_force {
            view.delete(replaced_file_key(to, volume));
            replace_file(view, ReplacedFile { node: from, volume, whole, dropped: false })?;
        }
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
            && (is_level_in_force || growing.contains(&progress.source))
        {
            view.delete(progress_key(progress.source, from));
        }
    }
    put_state(view, state);
    Ok(Response::MirrorsAssigned)
}

impl Control {
    /// The old files of volumes and mirrors that have moved to another node, according to the committed rows.
    pub fn replaced_files(&self) -> Vec<ReplacedFile> {
        self.inner.registry().replaced_files.clone()
    }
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

/// Chooses for each volume the usable node with the fewest mirrors.
///
/// # Errors
/// `Unavailable` when no node is usable.
pub(crate) fn share_out(
    registry: &Registry,
    liveness: &Liveness,
    volumes: impl IntoIterator<Item = VolumeId>,
) -> Result<BTreeMap<NodeId, Vec<VolumeId>>, ControlError> {
    let usable = registry.nodes.iter().filter(|node| !node.draining && liveness.is_live(node.id));
    let mut counts: BTreeMap<NodeId, usize> = usable.map(|node| (node.id, 0)).collect();
    for node in registry.mirrors.values() {
        counts.entry(*node).and_modify(|count| *count += 1);
    }
    let mut given: BTreeMap<NodeId, Vec<VolumeId>> = BTreeMap::new();
    for volume in volumes {
        let node = counts.iter().min_by_key(|(node, count)| (**count, **node)).map(|(node, _)| *node);
        let node = node.ok_or_else(|| ControlError::Unavailable { reason: "no node is live".to_owned() })?;
        *counts.entry(node).or_default() += 1;
        given.entry(node).or_default().push(volume);
    }
    Ok(given)
}
