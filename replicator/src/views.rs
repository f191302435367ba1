//! Failover of a bucket's decider, after Vertical Paxos (Lamport, Malkhi and Zhou, 2009). A majority of datacenters
//! agrees only on a *view*, and never on a write (docs/design/failover.md).
//!
//! Invariants (`standbys-have-decided-writes`): each epoch has one view. A decided write is acknowledged only when all
//! datacenters that a view awaits have it, and knew no later view by then. Only a datacenter that is in step deposes
//! another one without an operator, and only after it has stored the view that says so.

pub(crate) mod election;
pub(crate) mod keeping;

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{DatacenterId, Incarnation, Planted, Timestamp};
use serde::{Deserialize, Serialize};

/// Which datacenters have the decided writes of a bucket. Views are ordered by their epochs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct View {
    pub epoch: u64,
    pub reign: Reign,
    /// These have every acknowledged write. All but the decider are its *standbys*.
    pub in_step: BTreeSet<DatacenterId>,
    /// These get every new write, but may miss earlier ones.
    pub joining: BTreeSet<DatacenterId>,
    /// These choose the next view. A datacenter with another incarnation has lost its votes, and its writes.
    pub voters: BTreeMap<DatacenterId, Incarnation>,
}

/// The time from one takeover of the mandates to the next.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Reign {
    /// The epoch of its first view.
    pub number: u64,
    pub heir: DatacenterId,
    pub deposed: BTreeSet<DatacenterId>,
}

/// The times up to which a datacenter has, or should have, the writes of `origin`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arrived {
    pub origin: DatacenterId,
    pub rows: Timestamp,
    pub bytes: Timestamp,
}

/// The reply to a probe.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probed {
    pub incarnation: Incarnation,
    /// All that the datacenter has confirmed before, or more.
    pub arrived: Vec<Arrived>,
    /// See `Presence::is_unfit`.
    pub is_unfit: bool,
}

/// The reply of a datacenter that was asked whether it has some writes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirmation {
    pub has_all: bool,
    /// Both were read after `has_all`.
    pub incarnation: Incarnation,
    pub view: Option<View>,
}

impl View {
    /// The datacenters that must confirm a write.
    pub fn awaited(&self) -> impl Iterator<Item = DatacenterId> + '_ {
        self.in_step.union(&self.joining).copied()
    }

    /// Whether writes wait for no datacenter, and none may take over.
    pub fn is_off(&self) -> bool {
        self.awaited().next().is_none()
    }

    /// Whether a datacenter still has all that it had when it became a voter.
    pub fn knows(&self, datacenter: DatacenterId, incarnation: Incarnation) -> bool {
        self.voters.get(&datacenter) == Some(&incarnation)
    }

    /// A datacenter that knows a later view may have taken over. It then receives late writes only to revert them.
    pub fn is_confirmed_by(&self, datacenter: DatacenterId, reply: &Confirmation) -> bool {
        let is_current = reply.view.as_ref().is_none_or(|view| view.epoch <= self.epoch);
        reply.has_all
            && self.knows(datacenter, reply.incarnation)
            && (is_current || Planted::StandbyIgnoresEpoch.is_enabled())
    }
}
