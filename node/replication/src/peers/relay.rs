//! Relays: while a datacenter can't be reached, its log and the bytes of its volumes come from another datacenter that
//! has them (`any-member-relays`). The unreachable datacenter is called the *source* or *origin*. The datacenter that
//! passes its data on is the *relay*, and the one that receives the data is the *destination*.
//!
//! Both lanes use the relay that `replicator::RelayChoice` selects. On the relay, `service::volume_lists` lists the
//! origin's volumes. On the destination, this module records which of the relay's nodes has each mirror.
//!
//! Invariants: a relay passes on only what the origin has reported. This keeps the destination's data watermark
//! (W_data) correct. A relay sends only bytes that its own mirror has verified.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_replicator::{RelayCandidate, Route};
use meridian_types::{DatacenterId, NodeId, Timestamp, VolumeId};
use meridian_wire::replication::{VolumeInfo, VolumesReply};

use crate::peers::{Link, Peers, Source};

/// How long a call to a relay waits for new data. The wait is short, so that the lanes quickly return to the origin
/// when the origin responds again.
pub(crate) const RELAY_WAIT: Duration = Duration::from_secs(1);

/// Where the log and the volumes of a source come from now.
pub(crate) enum Way {
    /// From the source itself.
    Direct,
    Relay(Arc<Source>),
    /// The source was forgotten, and no other datacenter responds.
    Nowhere,
}

/// The datacenter that relays the bytes of a source's volumes.
pub struct MirrorRelay {
    pub through: Arc<Source>,
    /// For each volume, the relay's node that has the mirror.
    holders: BTreeMap<VolumeId, NodeId>,
}

impl MirrorRelay {
    /// Built from the list that the relay has sent.
    pub fn new(through: Arc<Source>, volumes: &[VolumeInfo]) -> Self {
        let held = volumes.iter().filter(|info| info.held_bytes > 0);
        let holders = held.filter_map(|info| Some((VolumeId::from_raw(info.volume).ok()?, NodeId(info.primary))));
        Self { through, holders: holders.collect() }
    }

    /// Adds the entries of `holders` from an earlier list of the same relay. This is needed because a list may omit
    /// unchanged sealed volumes.
    pub fn and(mut self, earlier: Option<&Self>) -> Self {
        if let Some(earlier) = earlier.filter(|earlier| earlier.through.id() == self.through.id()) {
            for (volume, node) in &earlier.holders {
                self.holders.entry(*volume).or_insert(*node);
            }
        }
        self
    }

    /// The link to the relay's node that has the mirror. After failed attempts, the relay's other nodes are tried in
    /// turn.
    pub fn link(&self, volume: VolumeId, failures: usize) -> Arc<Link> {
        match self.holders.get(&volume) {
            Some(node) => self.through.link_of_or_another(*node, failures),
            None => self.through.link(),
        }
    }
}

/// The last known list of the volumes of a source.
#[derive(Default)]
pub struct KnownVolumes {
    registry_closed: u64,
    volumes: BTreeMap<u32, VolumeInfo>,
}

impl KnownVolumes {
    /// Records a volume list that came from the source itself or from a relay.
    ///
    /// `registry_closed` is the timestamp up to which the recorded list is complete. A volume is not recorded if the
    /// sender does not know its state (`unreported`). If such a volume was not recorded earlier either, the list is
    /// incomplete, and `registry_closed` does not advance. If it advanced, this node would relay an incomplete list as
    /// complete, and the data watermark at the destinations would be too high (closed-before-watermark).
    pub fn take(&mut self, reply: &VolumesReply) {
        for info in reply.volumes.iter().filter(|info| !info.unreported) {
            for volume in self.in_range(info) {
                self.volumes.remove(&volume);
            }
            self.volumes.insert(info.volume, info.clone());
        }
        let is_known = |info: &VolumeInfo| self.volumes.contains_key(&info.volume);
        if reply.volumes.iter().all(is_known) {
            self.registry_closed = self.registry_closed.max(reply.registry_closed);
        }
    }

    /// The entries that a range of dropped volumes replaces.
    pub(crate) fn in_range(&self, range: &VolumeInfo) -> Vec<u32> {
        let from_first = self.volumes.range(range.volume..).map(|(volume, _)| *volume);
        from_first.take_while(|volume| *volume <= range.dropped_through).collect()
    }

    /// The entry of a volume, or of the range that has it.
    fn entry(&self, volume: VolumeId) -> Option<&VolumeInfo> {
        let (_, info) = self.volumes.range(..=volume.get()).next_back()?;
        (volume.get() <= info.volume.max(info.dropped_through)).then_some(info)
    }

    /// The time up to which the list is complete, as a raw timestamp, and the volumes by id.
    pub(crate) fn list(&self) -> (u64, BTreeMap<u32, VolumeInfo>) {
        (self.registry_closed, self.volumes.clone())
    }

    /// The length of a volume as the source last listed it, in bytes. A dropped volume is listed with its last length.
    /// Once it is in a range, no file has bytes beyond that, and the result is `u64::MAX`.
    pub fn length_of(&self, volume: VolumeId) -> Option<u64> {
        self.entry(volume).map(|info| if info.dropped_through > 0 { u64::MAX } else { info.committed_bytes })
    }

    /// The offset beyond which a volume has no bytes: 0 if it was dropped, and `u64::MAX` if it is not sealed. `None`
    /// if the source has not listed the volume.
    pub fn end_of(&self, volume: VolumeId) -> Option<u64> {
        let info = self.entry(volume)?;
        Some(match (info.dropped, info.sealed) {
            (true, _) => 0,
            (false, true) => info.committed_bytes,
            (false, false) => u64::MAX,
        })
    }
}

impl Peers {
    /// Where the log and the volumes of a source come from now.
    pub(crate) fn way_to(&self, source: &Source) -> Way {
        if !source.choice.lock().is_silent() {
            return Way::Direct;
        }
        let others = self.sources.all().into_iter().filter(|other| other.id() != source.id());
        let others: Vec<Arc<Source>> = others.filter(|other| !other.choice.lock().is_forgotten()).collect();
        let candidates: Vec<RelayCandidate> = others
            .iter()
            .map(|other| RelayCandidate {
                datacenter: other.id(),
                applied_through: self.reported_meta(source.id(), other.id()),
                responds: other.responds(),
            })
            .collect();
        let route = source.choice.lock().route(self.local.monotonic_ms(), &candidates);
        match route {
            Route::Direct => Way::Direct,
            Route::Nowhere => Way::Nowhere,
            Route::Through(relay) => match others.into_iter().find(|other| other.id() == relay) {
                Some(relay) => Way::Relay(relay),
                None => Way::Nowhere,
            },
        }
    }

    /// Whether this datacenter and another datacenter have chosen each other as the relay for `source`. In that case
    /// neither datacenter can reach the source.
    pub(crate) fn relays_nothing(&self, source: &Source) -> bool {
        let Some(relay) = source.facts.lock().through else { return false };
        let (from, own) = (u32::from(source.id().get()), u32::from(self.local.own().get()));
        let reports = self.reports();
        let known = reports.get(&relay).into_iter().flat_map(|report| &report.sources);
        known.filter(|known| known.source == from).any(|known| known.through == own)
    }

    /// The timestamp up to which `destination` has applied the log of `source` (the metadata watermark, W_meta),
    /// according to the destination's last report. Zero if there is no report.
    fn reported_meta(&self, source: DatacenterId, destination: DatacenterId) -> Timestamp {
        let reports = self.reports();
        let known = reports.get(&destination).into_iter().flat_map(|report| &report.sources);
        let known = known.filter(|known| known.source == u32::from(source.get())).map(|known| known.meta).max();
        Timestamp::from_raw(known.unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(volume: u32, committed_bytes: u64, stored_in: &[u32]) -> VolumeInfo {
        VolumeInfo { volume, committed_bytes, stored_in: stored_in.to_vec(), ..VolumeInfo::default() }
    }

    #[test]
    fn a_list_with_an_unknown_volume_is_not_relayed_as_complete() {
        let mut known = KnownVolumes::default();
        let reply = |registry_closed, volumes| VolumesReply { registry_closed, volumes, ..VolumesReply::default() };
        known.take(&reply(5, vec![info(0x101, 10, &[1, 2]), info(0x201, 20, &[1])]));
        assert_eq!((known.registry_closed, known.volumes.len()), (5, 2));
        known.take(&reply(9, vec![info(0x101, 30, &[1, 2])]));
        assert_eq!((known.registry_closed, known.volumes.len()), (9, 2));
        assert_eq!(known.volumes[&0x101].committed_bytes, 30);
        let unreported = VolumeInfo { unreported: true, ..info(0x101, 0, &[1, 2]) };
        known.take(&reply(12, vec![unreported]));
        assert_eq!((known.registry_closed, known.volumes[&0x101].committed_bytes), (12, 30));
        known.take(&reply(15, vec![VolumeInfo { unreported: true, ..info(0x401, 0, &[1, 2]) }]));
        assert_eq!(known.registry_closed, 12, "a volume is missing here");
    }

    #[test]
    fn a_range_replaces_the_dropped_volumes_in_it() {
        let (mut known, id) = (KnownVolumes::default(), |counter: u32| counter << 8 | 1);
        let sealed =
            |counter| VolumeInfo { volume: id(counter), sealed: true, committed_bytes: 90, ..VolumeInfo::default() };
        known.take(&VolumesReply { volumes: (1..=5).map(sealed).collect(), ..VolumesReply::default() });
        let range = VolumeInfo { dropped_through: id(4), dropped: true, committed_bytes: 0, ..sealed(2) };
        assert_eq!(known.in_range(&range), [id(2), id(3), id(4)]);
        known.take(&VolumesReply { volumes: vec![range], ..VolumesReply::default() });
        let ends = [1, 2, 3, 4, 5, 6].map(|counter| known.end_of(VolumeId::from_raw(id(counter)).unwrap()));
        assert_eq!((ends, known.list().1.len()), ([Some(90), Some(0), Some(0), Some(0), Some(90), None], 3));
    }
}
