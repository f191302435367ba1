//! Tracks the sealed volumes of another datacenter, the source. There may be very many sealed volumes, and the long
//! poll for the source's volumes returns several times a second. So the source lists the sealed volumes only when they
//! have changed. Each reply contains a *token*, a hash of the source's sealed volumes. This node sends the token back
//! in its next request. If the token is still current, the source omits the sealed volumes from its reply.
//!
//! This node stores mirrors of some sealed volumes. This module also tracks which of these mirrors are still
//! incomplete. When a mirror becomes complete, that fact is committed in the control group. A complete mirror is not
//! moved to another node when this node stops responding.
//!
//! Invariant: the source omits a volume from its list only after this node has processed that volume. All volumes are
//! listed once every `LIST_INTERVAL`, even if the token is unchanged.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_types::{DatacenterId, VolumeId};
use tokio::time::Instant;

use crate::lanes::Lanes;
use crate::lanes::blob_lane::ForeignVolume;
use crate::peers::Source;

/// How often all sealed volumes are listed again. This is needed because a mirror may have been damaged, or the
/// transfer of its bytes may have ended early.
const LIST_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(crate) struct SealedVolumes {
    /// Describes the last full list: its token, when it was received, and how many mirrors of the source this node held
    /// then.
    listed: Option<(u64, Instant, usize)>,
    /// `VolumeStates::replacements` at the last request.
    replacements: u64,
    /// The mirrors on this node that the control group has not yet recorded as complete, with the sealed lengths of
    /// their volumes.
    growing: BTreeMap<VolumeId, u64>,
}

impl SealedVolumes {
    /// The token to send to the source. 0 requests the whole list.
    pub(crate) fn known(&mut self, lanes: &Lanes, source: &Source) -> u64 {
        if std::mem::replace(&mut self.replacements, lanes.local.volumes.replacements()) != self.replacements {
            self.listed = None; // mirrors may be gone with their disk
        }
        let Some((token, at, held)) = self.listed else { return 0 };
        // A full list is needed to find a mirror that was assigned to this node or moved away.
        let is_as_before = held == mirrors_here(lanes, source.id())
            && source.facts.lock().mirror_moves == lanes.local.control.mirroring().mirror_moves(source.id());
        if is_as_before && at.elapsed() < LIST_INTERVAL { token } else { 0 }
    }

    /// Processes the volumes of a reply. If the reply included the sealed volumes and all of them were processed,
    /// `listed` is the reply's token. Otherwise it is `None`.
    pub(crate) async fn take(
        &mut self,
        lanes: &Lanes,
        source: DatacenterId,
        volumes: &[ForeignVolume],
        listed: Option<u64>,
    ) {
        if let Some(token) = listed {
            self.listed = Some((token, Instant::now(), mirrors_here(lanes, source)));
        }
        if lanes.peers.siblings().is_empty() {
            return; // a single node never moves mirrors, so it need not record which are complete
        }
        for volume in
            volumes.iter().filter(|volume| volume.sealed && !lanes.local.control.mirroring().is_whole_mirror(volume.id))
        {
            self.growing.insert(volume.id, volume.committed);
        }
        let is_whole = |(volume, length): (&VolumeId, &u64)| {
            let state = lanes.local.volumes.state(*volume).filter(|state| state.mirror && state.damaged.is_empty());
            // An old stub does not replace a file after the volume has returned to whole files.
            let state = state.filter(|state| !state.space.is_stub || lanes.layout.wants_stub(*volume));
            state.is_some_and(|state| state.committed >= *length).then_some(*volume)
        };
        let whole: Vec<VolumeId> = self.growing.iter().filter_map(is_whole).collect();
        match lanes.local.control.mirroring().complete_mirrors(&whole).await {
            Ok(()) => self.growing.retain(|volume, _| !whole.contains(volume)),
            Err(error) => tracing::debug!(%error, "can't commit that mirrors are complete; will retry"),
        }
    }
}

fn mirrors_here(lanes: &Lanes, source: DatacenterId) -> usize {
    lanes.local.control.mirroring().mirrors_on(lanes.local.node(), source)
}
