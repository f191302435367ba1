//! The rows of layouts, and the commands that change them (docs/design/erasure-codes.md). This module is part of the
//! control group's state machine, and performs no I/O.
//!
//! A layout is *pending* while it is written, and may be cancelled. Once it is written, it is kept until a later one
//! is *released*. Before that, each of its datacenters *confirms* it.
//!
//! Invariants:
//! - A layout is confirmed only when its segments here are complete, and every replica or mirror here has found its
//!   live needles in it (verify-before-release, holder-checks-replacement).
//! - The repair of a segment cancels a conversion, and no conversion to segments begins during one
//!   (one-step-per-volume).
//! - A remote layout that leaves a record stays listed until its objects are deleted (remote-deletes-wait).

use meridian_index::kv::Overlay;
use meridian_types::{
    DatacenterId, Layout, LayoutId, LayoutRecord, NodeId, PlacedLayout, Planted, RemoteDamage, RetiredLayout,
    SegmentPlace, Timestamp, VolumeId,
};
use serde::{Deserialize, Serialize};

use super::command::{MIRRORS_IN_COMMAND_MAX, Refusal, Response};
use super::dropped_volumes::is_merged;
use super::machine::{Failure, put, read_volume};
use super::records::{COMPACTION_KEY, ControlState, Row, VolumeState, copy_key, layouts_key};
use super::repair_rows::{ReplacedFile, committed, mirror_holder, replace_file};

/// The most cancelled layouts that a record names. The files of an earlier one stay until a later layout is released.
const CANCELLED_MAX: usize = 16;
/// The most layouts with segments that a volume keeps at once.
const LAYOUTS_MAX: usize = 8;

/// A change of the layouts of one volume. One that no longer applies is skipped, so each may be repeated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayoutChange {
    /// Makes a layout pending. `nodes` store its segments in this datacenter. Without a `converter`, the volume's
    /// owner writes it from another datacenter.
    Begin {
        layout: Layout,
        nodes: Vec<NodeId>,
        converter: Option<NodeId>,
    },
    Cancel {
        id: LayoutId,
    },
    /// The converter has written and verified the pending layout.
    Finish {
        layout: Layout,
    },
    /// Adds a layout that another datacenter has finished, or one of whole files. `nodes` get its segments, unless it
    /// is pending here.
    Adopt {
        layout: Layout,
        nodes: Vec<NodeId>,
    },
    /// Whether `node` has an intact file of a segment.
    Report {
        id: LayoutId,
        index: u8,
        node: NodeId,
        is_complete: bool,
    },
    /// The layout has all live needles of the replica or mirror on `node`.
    Checked {
        id: LayoutId,
        node: NodeId,
    },
    /// Confirms the newest layout if that is due. Every other change does so too.
    Confirm,
    /// All datacenters have confirmed a shared layout.
    Release {
        id: LayoutId,
    },
    Move {
        id: LayoutId,
        index: u8,
        from: NodeId,
        to: NodeId,
    },
    /// Removes one of `replicas`, which the volume no longer needs.
    RemoveReplica {
        replicas: Vec<NodeId>,
        node: NodeId,
        primary: NodeId,
    },
    /// The owner has dropped the volume.
    Drop,
    /// Names another node that has a segment, or none, unless the row no longer names `seen`.
    Former {
        id: LayoutId,
        index: u8,
        seen: Option<NodeId>,
        former: Option<NodeId>,
    },
    /// Gives up all layouts in a datacenter that has no copy, because the volume has left the remote after `seen`.
    Recalled {
        seen: LayoutId,
    },
    Reseal {
        id: LayoutId,
        sealed_key: Vec<u8>,
    },
    /// Where a remote segment can't be read, or that it is intact again.
    Damaged {
        id: LayoutId,
        index: u8,
        position: Option<u64>,
    },
    /// Since when no datacenter has a retired layout, or that one has it again.
    Unused {
        id: LayoutId,
        since: Option<Timestamp>,
    },
    /// A retired layout has no objects.
    Deleted {
        id: LayoutId,
    },
    /// See `RemoteObjects::confirmed`.
    ConfirmDeletes {
        through: Timestamp,
    },
}

/// The number of devices of a node that get new files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDisks {
    pub node: NodeId,
    pub count: u32,
    /// How many of them have room for a segment.
    pub roomy: u32,
}

pub(crate) fn change_layouts(
    view: &mut Overlay<'_>,
    state: ControlState,
    own: DatacenterId,
    changes: Vec<(VolumeId, LayoutChange)>,
) -> Result<Response, Failure> {
    if changes.len() > MIRRORS_IN_COMMAND_MAX {
        return Err(Refusal::TooManyMirrors.into());
    }
    for (volume, change) in changes {
        let known = read_layouts(view, volume)?.unwrap_or_else(|| LayoutRecord::new(volume));
        let mut record = known.clone();
        let is_dropped =
            read_volume(view, volume).is_ok_and(|it| it.state == VolumeState::Dropped) || is_merged(view, volume)?;
        let is_of_retired = matches!(
            change,
            LayoutChange::Unused { .. } | LayoutChange::Deleted { .. } | LayoutChange::ConfirmDeletes { .. }
        );
        if (is_dropped || record.is_dropped) && !is_of_retired {
            continue;
        }
        if let LayoutChange::RemoveReplica { replicas, node, primary } = &change {
            remove_replica(view, volume, replicas, *node, *primary)?;
        }
        apply(&mut record, own, change);
        let holders: Vec<NodeId> = match read_volume(view, volume) {
            Ok(volume) => volume.replicas().collect(),
            Err(Failure::Refused(_)) => mirror_holder(view, volume)?.into_iter().collect(),
            Err(failure) => return Err(failure),
        };
        if Row::read(view, &copy_key(volume))?.is_none() && may_confirm(&record, &holders) {
            let newest = record.layouts.last_mut().expect("it may be confirmed");
            newest.is_confirmed = true;
            let id = newest.layout.id;
            if !id.is_shared() || Planted::ReleasedAlone.is_enabled() {
                release(&mut record, id);
            }
        }
        if record != known {
            put(view, row(&known, record));
        }
    }
    Ok(committed(view, state))
}

/// The row for `record`. The remote layouts that it has lost since `before` are retired. Only the datacenter that
/// writes a pending layout retires it.
fn row(before: &LayoutRecord, mut record: LayoutRecord) -> Row {
    let mut objects = std::mem::take(&mut record.objects);
    let written = before.layouts.iter().chain(before.pending.iter().filter(|_| before.converter.is_some()));
    for PlacedLayout { layout, .. } in written {
        objects.retired.extend(layout.coding.as_ref().zip(layout.remote()).map(|(coding, place)| RetiredLayout {
            id: layout.id,
            remote: place.name.clone(),
            segments: coding.segments.len() as u8,
            bytes: coding.stored_bytes(),
            built: coding.built,
            unused_since: None,
        }));
    }
    objects.retired.retain(|retired| record.layout(retired.id).is_none());
    objects.damage.retain(|damage| record.layout(damage.id).is_some());
    Row::Layouts(LayoutRecord { objects, ..record })
}

/// Whether the newest layout should be confirmed now. `holders` are the nodes of the replicas or of the mirror.
pub(crate) fn may_confirm(record: &LayoutRecord, holders: &[NodeId]) -> bool {
    record.newest().is_some_and(|PlacedLayout { places, checked, is_confirmed, .. }| {
        let is_checked = !checked.is_empty() && holders.iter().all(|node| checked.contains(node));
        let is_complete = places.iter().all(|place| place.is_complete);
        !is_confirmed && is_checked && is_complete
    })
}

fn apply(record: &mut LayoutRecord, own: DatacenterId, change: LayoutChange) {
    match change {
        LayoutChange::Begin { layout, nodes, converter } => {
            let is_healthy = record.layouts.iter().flat_map(|it| &it.places).all(|place| place.is_complete);
            let is_healthy = is_healthy || Planted::ConvertedDuringRepair.is_enabled();
            let is_free = converter.is_none() || (record.is_settled() && is_healthy);
            let is_new = record.layout(layout.id).is_none() && !record.cancelled.contains(&layout.id);
            if let Some(placed) = placed(record, own, layout, nodes).filter(|_| is_free && is_new) {
                cancel(record);
                (record.pending, record.converter) = (Some(placed), converter);
            }
        }
        LayoutChange::Cancel { id } if record.pending.as_ref().is_some_and(|it| it.layout.id == id) => cancel(record),
        LayoutChange::Finish { layout } => finish(record, layout),
        LayoutChange::Adopt { layout, .. } if record.layout(layout.id).is_some() => finish(record, layout),
        LayoutChange::Adopt { layout, nodes } => {
            if let Some(placed) = placed(record, own, layout, nodes) {
                if record.pending.as_ref().is_some_and(|it| it.layout.id.shared <= placed.layout.id.shared) {
                    cancel(record);
                }
                record.layouts.push(placed);
            }
        }
        LayoutChange::Report { id, index, node, is_complete } => {
            if let Some(place) = place_mut(record, id, index).filter(|place| place.node == node) {
                (place.is_complete, place.former) = (is_complete, place.former.filter(|_| !is_complete));
            }
        }
        LayoutChange::Checked { id, node } => {
            let found = record.layouts.iter_mut().find(|it| it.layout.id == id && !it.checked.contains(&node));
            found.into_iter().for_each(|placed| placed.checked.push(node));
        }
        LayoutChange::Release { id } => {
            // A datacenter that was rebuilt has never confirmed the segments, but needs its own whole files.
            if record.layouts.iter().any(|it| it.layout.id == id && (it.is_confirmed || it.layout.coding.is_some())) {
                release(record, id);
            }
        }
        LayoutChange::Move { id, index, from, to } => {
            let Some(place) = place_mut(record, id, index).filter(|place| place.node == from) else { return };
            let former = if place.is_complete { Some(from) } else { place.former };
            *place = SegmentPlace { index, node: to, former: former.filter(|node| *node != to), is_complete: false };
            cancel(record);
        }
        LayoutChange::Former { id, index, seen, former } => {
            if let Some(place) = place_mut(record, id, index).filter(|it| it.former == seen) {
                place.former = former.filter(|node| *node != place.node);
            }
        }
        LayoutChange::Recalled { seen } => {
            if record.newest_id() == seen {
                release(record, LayoutId { shared: seen.shared + 1, ..LayoutId::default() });
            }
        }
        LayoutChange::Reseal { id, sealed_key } => {
            let found = record.layouts.iter_mut().chain(&mut record.pending).find(|it| it.layout.id == id);
            if let Some(place) = found.and_then(|it| it.layout.coding.as_mut()?.remote.as_mut()) {
                place.sealed_key = sealed_key;
            }
        }
        LayoutChange::Damaged { id, index, position } => {
            record.objects.damage.retain(|it| (it.id, it.index) != (id, index));
            record.objects.damage.extend(position.map(|position| RemoteDamage { id, index, position }));
        }
        LayoutChange::Unused { id, since } => {
            record.objects.retired.iter_mut().filter(|it| it.id == id).for_each(|it| it.unused_since = since);
        }
        LayoutChange::Deleted { id } => record.objects.retired.retain(|it| it.id != id),
        LayoutChange::ConfirmDeletes { through } => record.objects.confirmed = record.objects.confirmed.max(through),
        LayoutChange::Drop => *record = dropped(record),
        LayoutChange::Cancel { .. } | LayoutChange::Confirm | LayoutChange::RemoveReplica { .. } => {}
    }
}

/// `None` unless `layout` may follow the newest one, and there is a node for each of its segments here.
fn placed(record: &LayoutRecord, own: DatacenterId, layout: Layout, nodes: Vec<NodeId>) -> Option<PlacedLayout> {
    let place = |((index, _), node)| SegmentPlace { index, node, former: None, is_complete: false };
    let places: Vec<SegmentPlace> = layout.segments_in(own).zip(nodes).map(place).collect();
    let has_room = layout.coding.is_none() || record.layouts.len() < LAYOUTS_MAX;
    let is_valid = layout.volume == record.volume && layout.is_well_formed() && layout.id > record.newest_id();
    let is_placed = places.len() == layout.segments_in(own).count();
    (has_room && is_valid && is_placed).then_some(PlacedLayout {
        layout,
        places,
        checked: Vec::new(),
        is_confirmed: false,
    })
}

fn finish(record: &mut LayoutRecord, mut layout: Layout) {
    let is_later = layout.id > record.newest_id() && layout.is_well_formed();
    if let Some(pending) = record.pending.take_if(|pending| pending.layout.id == layout.id && is_later) {
        record.converter = None;
        // The key may have been resealed during the upload.
        layout.coding.iter_mut().for_each(|coding| coding.remote = pending.layout.remote().cloned());
        // Each node has read its segment back.
        let places = pending.places.iter().map(|place| SegmentPlace { is_complete: true, ..*place }).collect();
        record.layouts.push(PlacedLayout { layout, places, ..pending });
    }
}

fn cancel(record: &mut LayoutRecord) {
    record.cancelled.extend(record.pending.take().map(|pending| pending.layout.id));
    record.cancelled.drain(..record.cancelled.len().saturating_sub(CANCELLED_MAX));
    record.converter = None;
}

fn release(record: &mut LayoutRecord, id: LayoutId) {
    record.released = id;
    record.layouts.retain(|placed| placed.layout.id >= id);
    record.cancelled.retain(|cancelled| *cancelled > id);
}

fn place_mut(record: &mut LayoutRecord, id: LayoutId, index: u8) -> Option<&mut SegmentPlace> {
    let placed = record.layouts.iter_mut().find(|placed| placed.layout.id == id)?;
    placed.places.iter_mut().find(|place| place.index == index)
}

fn dropped(record: &LayoutRecord) -> LayoutRecord {
    LayoutRecord {
        released: record.newest_id(),
        is_dropped: true,
        objects: record.objects.clone(),
        ..LayoutRecord::new(record.volume)
    }
}

fn read_layouts(view: &Overlay<'_>, volume: VolumeId) -> Result<Option<LayoutRecord>, Failure> {
    Ok(match Row::read(view, &layouts_key(volume))? {
        Some(Row::Layouts(record)) => Some(record),
        _ => None,
    })
}

/// Gives up all segments of a volume that has no live needle.
pub(crate) fn drop_layouts(view: &mut Overlay<'_>, volume: VolumeId) -> Result<(), Failure> {
    read_layouts(view, volume)?.into_iter().for_each(|record| put(view, row(&record, dropped(&record))));
    Ok(())
}

fn remove_replica(
    view: &mut Overlay<'_>,
    id: VolumeId,
    replicas: &[NodeId],
    node: NodeId,
    primary: NodeId,
) -> Result<(), Failure> {
    let Ok(mut volume) = read_volume(view, id) else { return Ok(()) };
    let is_as_planned = volume.state == VolumeState::Sealed && volume.replicas().eq(replicas.iter().copied());
    let is_valid = node != primary && replicas.contains(&node) && replicas.contains(&primary);
    if is_as_planned && is_valid && Row::read(view, &copy_key(id))?.is_none() {
        volume.secondaries = replicas.iter().copied().filter(|other| ![node, primary].contains(other)).collect();
        volume.primary = primary;
        replace_file(view, ReplacedFile { node, volume: id, whole: true, dropped: false })?;
        put(view, Row::Volume(volume));
    }
    Ok(())
}

/// Records that an operator wants the space of all data back that was deleted before `at`.
pub(crate) fn compact(view: &mut Overlay<'_>, state: ControlState, at: Timestamp) -> Result<Response, Failure> {
    if !matches!(Row::read(view, COMPACTION_KEY)?, Some(Row::Compaction(known)) if known >= at) {
        put(view, Row::Compaction(at));
    }
    Ok(committed(view, state))
}

#[cfg(test)]
mod tests;
