//! What this node learns from others about a mirror that it has inherited with a disk.

use std::time::Duration;

use meridian_control::MirroredVolume;
use meridian_replicas::PeerClient;
use meridian_types::{NeedleKey, VolumeId};
use meridian_volume::{DELETES_IN_MESSAGE_MAX, VolumeHeader, decode_deletes};

use crate::lanes::Lanes;
use crate::peers::{LaneState, deletes_path};

/// The deadline of one request.
const DEADLINE: Duration = Duration::from_secs(20);

impl Lanes {
    /// What was last reported about a volume of another datacenter. It sends no request.
    pub fn mirrored_volume(&self, volume: VolumeId) -> MirroredVolume {
        let holder = self.local.control.mirroring().mirror_node(volume);
        let mut seen = MirroredVolume {
            is_forgotten: self.peers.is_forgotten(volume.datacenter()),
            held_length: holder.and_then(|node| self.peers.length_at(node, volume)),
            ..MirroredVolume::default()
        };
        if let Some(source) = self.peers.sources().get(volume.datacenter()) {
            let is_untried = source.facts.lock().blob_lane == LaneState::Untried;
            seen.is_reachable = is_untried || source.responds();
            let listed = source.known_volumes.lock();
            let end = listed.end_of(volume);
            seen.length = listed.length_of(volume);
            seen.is_sealed = end.is_some_and(|end| end < u64::MAX);
            seen.is_dropped = end == Some(0);
        }
        seen
    }

    /// The deletes of a volume in its own datacenter. Empty if no node there has them or responds: like any mirror, the
    /// file then gets them when one does.
    pub async fn owners_deletes(&self, header: VolumeHeader) -> Vec<(NeedleKey, u64)> {
        let source = self.peers.sources().get(header.volume.datacenter()).filter(|source| !source.is_silent());
        let Some(source) = source else { return Vec::new() };
        let primary = source.facts.lock().primaries.get(&header.volume).copied();
        let mut links = source.links_in_turn();
        links.sort_by_key(|link| Some(link.node) != primary);
        for link in links {
            if let Some(deletes) = all_deletes(&link.mirrors, header).await {
                return deletes;
            }
        }
        Vec::new()
    }
}

async fn all_deletes(bulk: &PeerClient, header: VolumeHeader) -> Option<Vec<(NeedleKey, u64)>> {
    let mut all = Vec::new();
    loop {
        let path = deletes_path(header.volume, header.generation, all.len());
        let deletes = decode_deletes(&bulk.get(&path, DELETES_IN_MESSAGE_MAX * 16, DEADLINE).await.ok()?)?;
        all.extend_from_slice(&deletes);
        if deletes.len() < DELETES_IN_MESSAGE_MAX {
            return Some(all);
        }
    }
}
