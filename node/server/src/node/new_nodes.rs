//! Takes the cluster map of another datacenter from an introduction. A datacenter that has replaced all its nodes
//! during a cut can be found in no other way.
//!
//! Invariant: a map is taken only from a node that it lists, and whose certificate has that name in that datacenter.

use std::collections::BTreeMap;

use meridian_control::DatacenterMap;
use meridian_types::DatacenterId;
use meridian_wire::tls::server_name;
use meridian_wire::{Members, Peer, PeerCertificates};
use parking_lot::Mutex;

use crate::config::Datacenter;
use crate::introduction::Introduction;

/// The last call from each datacenter. A caller repeats its call while it gets no response to its other requests.
#[derive(Default)]
pub(super) struct NewNodes(Mutex<BTreeMap<DatacenterId, Call>>);

struct Call {
    from: Peer,
    shown: PeerCertificates,
    map: DatacenterMap,
}

impl NewNodes {
    pub fn hear(&self, introduction: &Introduction, shown: &PeerCertificates) {
        let from = introduction.from;
        if let Some(map) = introduction.known.maps.iter().find(|map| map.datacenter == from.datacenter) {
            self.0.lock().insert(from.datacenter, Call { from, shown: shown.clone(), map: map.clone() });
        }
    }

    /// The maps that the datacenters among `others` have sent since the last call of this function.
    pub fn take_maps(&self, others: impl FnOnce() -> Vec<Datacenter>) -> Vec<DatacenterMap> {
        let calls = std::mem::take(&mut *self.0.lock());
        if calls.is_empty() {
            return Vec::new();
        }
        let others = others();
        let is_genuine = |call: &Call| others.iter().any(|datacenter| call.comes_from(datacenter));
        calls.into_values().filter(is_genuine).map(|call| call.map).collect()
    }
}

impl Call {
    fn comes_from(&self, datacenter: &Datacenter) -> bool {
        let listed =
            self.map.present().filter(|node| datacenter.id == self.from.datacenter && node.id == self.from.node);
        let names = listed.map(|node| (self.from, server_name(&node.addresses.info.name, &datacenter.name)));
        Members::new(names).check(&self.shown, self.from).is_ok()
    }
}
