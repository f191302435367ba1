//! Tracks the sealed volumes of another datacenter, the source. There may be very many, and the long poll for the
//! source's volumes returns several times a second. So this node keeps a copy of their list, which receives only
//! changes, and processes a volume only when its row or its assignment has changed.
//!
//! This node stores mirrors of some sealed volumes. This module also tracks which of these mirrors are still
//! incomplete. When a mirror becomes complete, that fact is committed in the control group. A complete mirror is not
//! moved to another node when this node stops responding.
//!
//! Invariant: a volume stays due until it has been processed without a failure. All volumes are due once every
//! `CHECK_INTERVAL`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_control::RegistryCursor;
use meridian_types::VolumeId;
use meridian_wire::replication::{ListCursor, VolumeInfo, VolumesReply};
use prost::Message;
use tokio::time::Instant;

use crate::lanes::Lanes;
use crate::lanes::blob_lane::ForeignVolume;
use crate::peers::Source;
use crate::peers::numbered_list::ListCopy;

/// How often all sealed volumes are processed again. This is needed because a mirror may have been damaged, or the
/// transfer of its bytes may have ended early.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct SealedVolumes {
    list: ListCopy,
    /// When all volumes were last processed. `None` if that is due.
    checked: Option<Instant>,
    due: BTreeSet<u32>,
    /// The volumes of which a relay has no complete mirror, or no report. They are due with every reply.
    unsettled: BTreeSet<u32>,
    registry: RegistryCursor,
    /// `VolumeStates::replacements` at the last reply.
    replacements: u64,
    /// The mirrors on this node that the control group has not yet recorded as complete, with the sealed lengths of
    /// their volumes.
    growing: BTreeMap<VolumeId, u64>,
}

impl SealedVolumes {
    pub(crate) fn cursor(&self) -> ListCursor {
        self.list.cursor()
    }

    /// Makes all volumes due.
    pub(crate) fn check_all(&mut self) {
        self.checked = None;
    }

    /// Whether the last `add_due` has added all volumes.
    pub(crate) fn are_all_due(&self) -> bool {
        self.checked.is_none()
    }

    /// Takes the page of a reply, and adds the volumes that are due to `reply.volumes`. Returns false if the reply does
    /// not count, because a further page is needed.
    pub(crate) fn add_due(
        &mut self,
        lanes: &Lanes,
        source: &Source,
        reply: &mut VolumesReply,
        is_relayed: bool,
    ) -> Result<bool, String> {
        let page = reply.sealed.take().ok_or("the list of volumes is without the sealed ones")?;
        let Some(changed) = self.list.take(&page) else { return Ok(false) };
        let control = &lanes.local.control;
        // Mirrors may be gone with their disk.
        let has_disks =
            std::mem::replace(&mut self.replacements, lanes.local.volumes.replacements()) == self.replacements;
        let has_moves = source.facts.lock().mirror_moves == control.mirroring().mirror_moves(source.id());
        let is_recent = self.checked.is_some_and(|at| at.elapsed() < control.search_pause(CHECK_INTERVAL));
        match control.registry().changed(&mut self.registry).filter(|_| has_disks && has_moves && is_recent) {
            Some(assigned) => self.due.extend(assigned.into_iter().map(VolumeId::get).chain(changed)),
            None => (self.checked, self.due) = (None, self.list.rows().keys().copied().collect()),
        }
        self.due.append(&mut self.unsettled);
        for row in self.due.iter().filter_map(|volume| self.list.rows().get(volume)) {
            let info = VolumeInfo::decode(&row[..]).map_err(|error| format!("a listed volume: {error}"))?;
            if is_relayed && (info.unreported || info.held_bytes < info.committed_bytes) {
                self.unsettled.insert(info.volume);
            }
            reply.volumes.push(info);
        }
        Ok(true)
    }

    /// Records the mirrors here among the volumes of a reply. `is_done` says that all volumes of the reply were
    /// processed without a failure.
    pub(crate) async fn take(&mut self, lanes: &Lanes, volumes: &[ForeignVolume], is_done: bool) {
        if is_done {
            self.due.clear();
            self.checked.get_or_insert_with(Instant::now);
        }
        if lanes.peers.siblings().is_empty() {
            return; // a single node never moves mirrors, so it need not record which are complete
        }
        for volume in
            volumes.iter().filter(|volume| volume.sealed && !lanes.local.control.mirroring().is_whole_mirror(volume.id))
        {
            self.growing.insert(volume.id, volume.committed);
        }
        let is_here = |volume| lanes.local.control.mirroring().mirror_node(volume) == Some(lanes.local.node());
        self.growing.retain(|volume, _| is_here(*volume));
        let is_whole = |(volume, length): (&VolumeId, &u64)| {
            let state = lanes.local.volumes.state(*volume).filter(|state| state.mirror && state.damaged.is_empty());
            // An old stub does not replace a file after the volume has returned to whole files.
            let state = state.filter(|state| !state.space.is_stub || lanes.layout.wants_stub(*volume));
            state.is_some_and(|state| state.committed >= *length).then_some(*volume)
        };
        let whole: Vec<VolumeId> = self.growing.iter().filter_map(is_whole).collect();
        match lanes.local.control.mirroring().complete_mirrors(&whole).await {
            Ok(()) => self.growing.retain(|volume, _| whole.binary_search(volume).is_err()),
            Err(error) => tracing::debug!(%error, "can't commit that mirrors are complete; will retry"),
        }
    }
}
