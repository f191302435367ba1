//! This node's view of the datacenters that are leaving the cluster or were lost.
//!
//! Nothing more is accepted directly from a lost datacenter. A leaving datacenter accepts no writes. A datacenter also
//! stops accepting writes when it learns that the others have given it up, that is, declared it lost.
//!
//! Invariant: `Departures::is_given_up` returns true for a lost datacenter only after every batch of log entries that
//! was received from that datacenter has been proposed or dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use meridian_index::DatacenterState;
use meridian_types::{DatacenterId, VolumeId};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::peers::{Peers, Source};

/// A batch that was received from a datacenter may still be committed for this long after the datacenter is declared
/// lost. This covers the deadline of a proposal, plus the time until the other nodes here see the new state in the
/// catalog.
const LATE_BATCHES_MAX: Duration = Duration::from_secs(15);
/// A write that a node has accepted may still be committed for this long after the node starts refusing writes. This
/// exceeds the time for which a mutation is retried.
const LATE_WRITES_MAX: Duration = Duration::from_secs(12);

/// What this node knows about datacenters that are gone or are leaving.
#[derive(Default)]
pub(crate) struct Departures {
    /// When this node stopped accepting data directly from each lost datacenter.
    given_up: Mutex<BTreeMap<DatacenterId, Instant>>,

    /// The volumes of forgotten datacenters that this node has to mirror. This set is used only if this datacenter has
    /// a single node. With several nodes, the control group tracks these volumes.
    given: Mutex<BTreeSet<VolumeId>>,
    /// The bytes of such volumes that this datacenter has yet to fetch. Only the control group's leader counts them.
    inherited_missing: AtomicU64,

    /// This datacenter leaves the cluster, and accepts no writes.
    is_leaving: AtomicBool,
    /// When this node learned that the datacenter is leaving.
    leaving_since: Mutex<Option<Instant>>,
}

impl Departures {
    /// Whether a datacenter was declared lost at least `LATE_BATCHES_MAX` ago. By then, every batch that came directly
    /// from that datacenter has been proposed or dropped. Further data of that datacenter can arrive only from other
    /// survivors.
    pub fn is_given_up(&self, datacenter: DatacenterId) -> bool {
        self.given_up.lock().get(&datacenter).is_some_and(|since| since.elapsed() >= LATE_BATCHES_MAX)
    }

    /// Whether this datacenter has been leaving for at least `LATE_WRITES_MAX`. By then, the writes that this node
    /// accepted earlier can no longer be committed.
    pub fn takes_no_writes(&self) -> bool {
        self.leaving_since.lock().is_some_and(|since| since.elapsed() >= LATE_WRITES_MAX)
    }

    /// Stops accepting data directly from a lost datacenter.
    pub fn give_up(&self, source: &Source) {
        source.choice.lock().origin_forgotten();
        self.given_up.lock().entry(source.id()).or_insert_with(Instant::now);
    }

    /// Records that this datacenter has to mirror these volumes of forgotten datacenters.
    pub fn adopt(&self, volumes: &[VolumeId]) {
        self.given.lock().extend(volumes);
    }

    pub fn inherited_missing(&self) -> u64 {
        self.inherited_missing.load(Ordering::Relaxed)
    }

    pub fn set_inherited_missing(&self, bytes: u64) {
        self.inherited_missing.store(bytes, Ordering::Relaxed);
    }

    fn set_leaving(&self, is_leaving: bool) {
        self.is_leaving.store(is_leaving, Ordering::Relaxed);
        let mut since = self.leaving_since.lock();
        let began = since.unwrap_or_else(Instant::now);
        *since = is_leaving.then_some(began);
    }
}

impl Peers {
    /// Why this datacenter refuses writes; `None` if it accepts them.
    pub(crate) fn write_refusal(&self) -> Option<String> {
        let name = &self.local.config.datacenter_name;
        if self.local.clock.is_given_up() {
            return Some(format!(
                "datacenter {name} was given up by the others (`meridian dc forget`) and takes no writes; data that \
                 only it has can still be read here, and written to another datacenter"
            ));
        }
        let is_leaving = self.departures.is_leaving.load(Ordering::Relaxed);
        is_leaving.then(|| {
            format!(
                "datacenter {name} is leaving the cluster and takes no writes; use another one. If this was the \
                 delete of a blob, repeat it there after the removal"
            )
        })
    }

    /// Stops accepting writes, because the other datacenters have declared this one lost (`forgotten-gets-notice`).
    pub(crate) fn refuse_as_forgotten(&self) {
        if !self.local.clock.is_given_up() {
            self.local.clock.give_up();
            tracing::error!(reason = self.write_refusal().unwrap_or_default(), "no more writes are accepted");
        }
    }

    /// Starts or stops refusing writes, according to this datacenter's state in the catalog.
    pub(crate) fn follow_own_state(&self, state: DatacenterState) {
        self.departures.set_leaving(state == DatacenterState::Leaving);
        if !state.is_accepted() {
            self.refuse_as_forgotten();
        }
    }

    /// Whether another datacenter was forgotten or removed. The catalog decides, because such a datacenter is for a
    /// moment neither among the sources nor among the adopted ones.
    pub fn is_forgotten(&self, datacenter: DatacenterId) -> bool {
        self.adopted().contains(datacenter)
            || !self.sources.contains(datacenter)
                && datacenter != self.local.own()
                && self.local.state_of(datacenter) == DatacenterState::Forgotten
    }

    /// The datacenters that are leaving, possibly including this one.
    pub(crate) fn leaving_datacenters(&self) -> BTreeSet<DatacenterId> {
        let all = self.sources.ids().into_iter().chain([self.local.own()]);
        all.filter(|id| self.local.state_of(*id) == DatacenterState::Leaving).collect()
    }

    /// Whether this node has to mirror a volume of a forgotten datacenter. A single node records the assignment
    /// only when it has bytes of the volume.
    pub(crate) fn is_adopted_here(&self, volume: VolumeId) -> bool {
        self.local.control.mirroring().mirror_node(volume) == Some(self.local.node())
            || (self.siblings.is_empty() && self.departures.given.lock().contains(&volume))
    }
}
