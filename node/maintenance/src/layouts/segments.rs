//! Keeps the segments of this node as the committed rows say: it reports which are intact, rebuilds the others, moves
//! them between disks, and deletes those that are given up. It does the same for the indexes of remote segments.
//!
//! Invariants: one worker both reports and deletes, so no report names a deleted file. A segment is deleted only if a
//! current row gives it up (`rows-delete-files`), and while its replacement has all of its bytes. Until then, the file
//! of a segment that has moved away is offered to readers (`old-segments-stay-usable`).

use std::cell::LazyCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_control::LayoutChange;
use meridian_replication::in_words;
use meridian_topology::Tolerance;
use meridian_types::{LayoutRecord, Planted, SegmentPlace, VolumeId};
use meridian_volume::SegmentName;
use meridian_workers::{Next, WorkError, Worker};

use super::{Conversions, INTERVAL, Task, Waiting};

/// After a start, gossip needs some seconds to find the other nodes. Until then, a decode would avoid their segments,
/// and use those of other datacenters.
const START_PAUSE: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct SegmentWork {
    reports: Vec<(VolumeId, LayoutChange)>,
    /// With their lengths. Those of the layouts that are closest to a loss come first.
    missing: Vec<(SegmentName, u64)>,
    obsolete: Vec<SegmentName>,
}

impl SegmentWork {
    pub(super) fn waiting(&self) -> Waiting {
        let missing = self.missing.iter().map(|(name, length)| (name.volume, *length));
        let reported = self.reports.iter().map(|(volume, _)| *volume);
        missing.chain(reported.chain(self.obsolete.iter().map(|name| name.volume)).map(|volume| (volume, 0))).collect()
    }
}

pub(super) struct SegmentKeeper(pub(super) Arc<Conversions>);

impl Worker for SegmentKeeper {
    fn name(&self) -> String {
        "segments".to_owned()
    }

    fn first_pause(&self) -> Option<Duration> {
        Some(START_PAUSE)
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let (conversions, control) = (&self.0, &self.0.local.control);
        conversions.layouts.free_unused();
        if !control.is_led() {
            return Ok(Next::After(control.search_pause(INTERVAL)));
        }
        let volumes = Arc::clone(&conversions.volumes);
        // A node without a list of disks has one, and need not look.
        if !volumes.data_disks().probed_disks().is_empty() || volumes.data_disks().has_failed_disk() {
            control
                .report_disks(meridian_env::spawn_blocking(move || volumes.segment_files().device_counts()).await?)
                .await?;
        }
        let SegmentWork { reports, missing, mut obsolete } = conversions.segment_work();
        control.change_layouts(reports).await?;
        conversions.keep_failures(Task::Delete, obsolete.iter().map(|name| name.volume));
        if control.repairs().is_repair_paused() {
            return Ok(Next::After(control.search_pause(INTERVAL)));
        }
        obsolete.retain(|name| conversions.may_try(Task::Delete, name.volume));
        for name in obsolete {
            conversions.note(Task::Delete, name.volume, conversions.delete_segment(name).await);
        }
        let moved = conversions.next_segment_move().await;
        conversions.keep_failures(
            Task::Rebuild,
            missing.iter().map(|(name, _)| name.volume).chain(conversions.stored_volumes()),
        );
        let due = missing.iter().chain(&moved);
        let is_due = |it: &VolumeId| conversions.may_try(Task::Rebuild, *it) && !control.takeovers().awaits(*it);
        let Some(volume) = due.clone().map(|(name, _)| name.volume).find(is_due) else {
            return Ok(Next::After(control.search_pause(INTERVAL)));
        };
        // A segment that can't be rebuilt must not hold up the others. They may be of the layout that replaces it.
        let mut outcome = Ok(());
        for &(SegmentName { layout, index, .. }, length) in due.filter(|(name, _)| name.volume == volume) {
            let progress = conversions.begin(Task::Rebuild, volume, length);
            outcome = conversions.layouts.rebuild(volume, layout, index, &progress).await;
            if outcome.is_ok() {
                tracing::info!(%volume, index, "a segment is rebuilt");
                break;
            }
        }
        conversions.note(Task::Rebuild, volume, outcome);
        Ok(Next::Now)
    }
}

impl Conversions {
    pub(super) fn segment_work(&self) -> SegmentWork {
        let (control, node, mut work) = (&self.local.control, self.local.node(), SegmentWork::default());
        let (records, mut missing, mut kept) = (control.all_layouts(), Vec::new(), BTreeSet::new());
        let (files, nodes) = (self.volumes.segment_files().segments(), LazyCell::new(|| control.segment_nodes()));
        let stored: BTreeMap<SegmentName, bool> = files.iter().map(|it| (it.name, !it.is_damaged)).collect();
        for (placed, coding) in records.values().flat_map(|record| record.coded()) {
            let (volume, id) = (placed.layout.volume, placed.layout.id);
            if coding.remote.is_some() && self.holders(volume).contains(&node) {
                for (index, segment) in (0..).zip(&coding.segments).filter(|(_, segment)| segment.length > 0) {
                    let name = SegmentName { volume, layout: id, index };
                    if stored.get(&name) != Some(&true) {
                        missing.push((Reverse(isize::MIN), name, segment.length - segment.index_position));
                    }
                }
            }
            for place in placed.places.iter().filter(|place| place.node == node) {
                let (index, name) = (place.index, SegmentName { volume, layout: id, index: place.index });
                let is_complete = stored.get(&name) == Some(&true);
                if is_complete != place.is_complete {
                    work.reports.push((volume, LayoutChange::Report { id, index, node, is_complete }));
                }
                if !is_complete {
                    let lost = placed.places.iter().filter(|it| !it.holders().any(|it| control.is_live(it))).count();
                    let urgency = Reverse(lost as isize - coding.ratio.parity() as isize);
                    missing.push((urgency, name, coding.segments[usize::from(index)].length));
                }
            }
            let tolerance = Tolerance::of(&placed.layout, coding, self.wanted_code(volume));
            for &SegmentPlace { index, former: seen, .. } in placed.places.iter().filter(|place| place.node != node) {
                let name = SegmentName { volume, layout: id, index };
                let is_needed = || tolerance.needs_old_file(&nodes, &placed.places, index, node);
                let former = match stored.get(&name) {
                    Some(is_intact) if is_needed() => {
                        kept.insert(name);
                        let is_free = !seen.is_some_and(|other| control.is_live(other));
                        if *is_intact && is_free { Some(node) } else { seen }
                    }
                    // The file may return with its disk.
                    None if seen != Some(node) || (self.volumes.data_disks().has_failed_disk() && is_needed()) => seen,
                    _ => seen.filter(|other| *other != node),
                };
                work.reports
                    .extend((former != seen).then_some((volume, LayoutChange::Former { id, index, seen, former })));
            }
        }
        missing.sort();
        work.missing = missing.into_iter().map(|(_, name, length)| (name, length)).collect();
        let is_obsolete = |it: &SegmentName| {
            records
                .get(&it.volume)
                .is_some_and(|record| record.gives_up(it.layout, it.index, node) || self.is_spare_index(record, *it))
        };
        work.obsolete = stored.into_keys().filter(|name| is_obsolete(name) && !kept.contains(name)).collect();
        work
    }

    /// Whether a file is the index of a remote segment, and the stub has left this node.
    fn is_spare_index(&self, record: &LayoutRecord, name: SegmentName) -> bool {
        record.remote_places().any(|(id, _)| id == name.layout)
            && !self.holders(name.volume).contains(&self.local.node())
    }

    /// The volumes whose segments a failed move may have left on a disk that is being drained.
    fn stored_volumes(&self) -> impl Iterator<Item = VolumeId> {
        let has_waited = |volume: &VolumeId| !self.may_try(Task::Rebuild, *volume);
        self.volumes.segment_files().segments().into_iter().map(|segment| segment.name.volume).filter(has_waited)
    }

    async fn next_segment_move(self: &Arc<Self>) -> Option<(SegmentName, u64)> {
        let conversions = Arc::clone(self);
        let find = move || {
            let disk_type = |name: SegmentName| {
                let record = conversions.local.control.layouts(name.volume)?;
                let (placed, coding) = record.coded().find(|(placed, _)| placed.layout.id == name.layout)?;
                if coding.remote.is_none() {
                    placed.place(name.index).filter(|place| place.node == conversions.local.node())?;
                }
                conversions.may_try(Task::Rebuild, name.volume).then(|| conversions.layouts.disk_type(coding))
            };
            let name = conversions.volumes.segment_files().next_segment_move(disk_type)?;
            Some((name, conversions.volumes.segment_files().segment(name)?.occupied_bytes))
        };
        if self.volumes.data_disks().probed_disks().len() < 2 {
            None
        } else {
            meridian_env::spawn_blocking(find).await.ok()?
        }
    }

    async fn delete_segment(&self, name: SegmentName) -> Result<(), String> {
        let control = &self.local.control;
        control.catch_up().await.map_err(in_words)?;
        if control.layouts(name.volume).is_some_and(|record| self.is_spare_index(&record, name)) {
            return self.volumes.segment_files().remove_segment(name).await.map_err(in_words);
        }
        let record = control.layouts(name.volume).filter(|it| it.gives_up(name.layout, name.index, self.local.node()));
        let Some(record) = record else { return Ok(()) };
        let is_replaced = name.layout < record.released && !Planted::ReleasedAlone.is_enabled();
        if let Some(released) = record.layout(record.released).filter(|_| is_replaced) {
            self.layouts.probe(released).await?;
        }
        if let Some(moved) = record.layout(name.layout).filter(|_| !Planted::MovedSegmentNotProbed.is_enabled()) {
            self.layouts.probe_segment(moved, name.index).await?;
        }
        self.volumes.segment_files().remove_segment(name).await.map_err(in_words)
    }
}
