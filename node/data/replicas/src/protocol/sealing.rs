//! Decides the final length of a volume that is being sealed (seal-keeps-acknowledged). A sealed volume accepts no more
//! appends.
//!
//! A seal increments the volume's epoch, a counter that every append carries. It sends the new epoch to every replica
//! in a fence request. The replica makes the new epoch durable, so that it refuses appends of older epochs, and only
//! then reports its length (`Report`). When all replicas have responded or timed out, the final length is the smallest
//! length that a complete replica has reported. A replica is complete if it has all committed bytes. The caller first
//! makes the decision durable in the registry (the datacenter's list of volumes), and only then truncates the replicas
//! to that length.
//!
//! Invariants:
//! - Only a report of the seal's own epoch counts; a replica without its file, or with an unfinished copy, does not
//!   count.
//! - Replicas, mirrors and the registry each know a committed length. A replica that is shorter than the greatest of
//!   these lengths has failed, and its length is ignored.
//! - If no complete replica responds, no length is decided, and the volume stays *sealing*.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{Epoch, NodeId, Planted};

/// A replica's response to the fence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FenceResponse {
    /// The epoch is recorded, nothing is in flight, and every byte that the replica ever acknowledged is present.
    Report { epoch: Epoch, length: u64, committed: u64 },
    /// The replica responded but does not count: its file is missing or incomplete, or it cannot record the epoch.
    Incomplete { reason: String },
    /// The replica's file was on a disk that an operator has given up.
    Lost,
    /// There was no response.
    Unreachable { reason: String },
}

/// The result of a seal: the final length, and the state of each replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision {
    pub length: u64,
    /// The replicas that have at least `length` bytes.
    pub complete: Vec<NodeId>,
    /// Replicas that responded and are not complete, each with the reason. These replicas have to be recreated.
    pub failed: Vec<(NodeId, String)>,
    /// Replicas that did not respond. When they return, they adopt the decided length (`Replicas::reconcile`).
    pub silent: Vec<NodeId>,
}

/// Why the volume stays *sealing*.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("no complete replica of the volume has responded: {}", .reasons.join("; "))]
pub struct Undecided {
    /// Replicas that have recorded the new epoch, and have fewer bytes than were committed.
    pub short: Vec<NodeId>,
    /// Replicas whose files will never return.
    pub lost: Vec<NodeId>,
    pub reasons: Vec<String>,
}

/// One attempt to seal a volume.
#[derive(Debug, Clone)]
pub struct Sealing {
    epoch: Epoch,
    /// The greatest committed length that a mirror or the registry knows.
    known_committed: u64,
    waiting: BTreeSet<NodeId>,
    responses: BTreeMap<NodeId, FenceResponse>,
}

impl Sealing {
    pub fn new(epoch: Epoch, replicas: impl IntoIterator<Item = NodeId>, known_committed: u64) -> Self {
        Self { epoch, known_committed, waiting: replicas.into_iter().collect(), responses: BTreeMap::new() }
    }

    /// The replicas whose responses are outstanding.
    pub fn waiting(&self) -> impl Iterator<Item = NodeId> {
        self.waiting.iter().copied()
    }

    pub fn responded(&mut self, node: NodeId, response: FenceResponse) {
        if self.waiting.remove(&node) {
            self.responses.insert(node, response);
        }
    }

    /// Decides from the responses so far. Replicas that have not responded count as unreachable.
    ///
    /// # Errors
    /// `Undecided` if no complete replica has responded.
    pub fn decide(&self) -> Result<Decision, Undecided> {
        let mut decision =
            Decision { length: u64::MAX, complete: Vec::new(), failed: Vec::new(), silent: self.waiting().collect() };
        let mut known = self.known_committed;
        let (mut reports, mut short) = (Vec::new(), Vec::new());
        for (node, response) in &self.responses {
            match response {
                FenceResponse::Report { epoch, length, committed } if *epoch == self.epoch => {
                    known = known.max(*committed);
                    reports.push((*node, *length));
                }
                FenceResponse::Report { epoch, .. } => {
                    decision.failed.push((*node, format!("it is at epoch {epoch}, not {}", self.epoch)));
                }
                FenceResponse::Incomplete { .. } if Planted::WipedReplicaBelieved.is_enabled() => {
                    reports.push((*node, 0))
                }
                FenceResponse::Incomplete { reason } => decision.failed.push((*node, reason.clone())),
                FenceResponse::Lost => decision.failed.push((*node, "its file was lost with a disk".to_owned())),
                FenceResponse::Unreachable { .. } => decision.silent.push(*node),
            }
        }
        for (node, length) in reports {
            // seal-keeps-acknowledged: every replica once had `known` bytes, so a shorter replica has lost data.
            let known = if Planted::WipedReplicaBelieved.is_enabled() { 0 } else { known };
            if length < known {
                decision.failed.push((node, format!("it has {length} bytes, and {known} were committed")));
                short.push(node);
            } else {
                decision.length = decision.length.min(length);
                decision.complete.push(node);
            }
        }
        if decision.complete.is_empty() {
            let lost = self.responses.iter().filter(|(_, it)| **it == FenceResponse::Lost).map(|(node, _)| *node);
            return Err(Undecided { short, lost: lost.collect(), reasons: self.reasons(&decision) });
        }
        Ok(decision)
    }

    fn reasons(&self, decision: &Decision) -> Vec<String> {
        let failed = decision.failed.iter().map(|(node, reason)| format!("node {}: {reason}", node.0));
        let silent = decision.silent.iter().map(|node| match self.responses.get(node) {
            Some(FenceResponse::Unreachable { reason }) => format!("node {}: {reason}", node.0),
            _ => format!("node {}: no response in time", node.0),
        });
        failed.chain(silent).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const E: Epoch = Epoch(2);
    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    fn report(length: u64, committed: u64) -> FenceResponse {
        FenceResponse::Report { epoch: E, length, committed }
    }

    fn decide(responses: [FenceResponse; 3], known: u64) -> Result<Decision, Undecided> {
        let mut sealing = Sealing::new(E, NODES, known);
        for (node, response) in NODES.into_iter().zip(responses) {
            sealing.responded(node, response);
        }
        sealing.decide()
    }

    fn gone() -> FenceResponse {
        FenceResponse::Incomplete { reason: "it has no file".to_owned() }
    }

    fn cut() -> FenceResponse {
        FenceResponse::Unreachable { reason: "connection refused".to_owned() }
    }

    #[test]
    fn the_smallest_complete_length_is_chosen() {
        let decision = decide([report(300, 100), report(200, 100), report(250, 200)], 0).unwrap();
        assert_eq!((decision.length, decision.complete), (200, NODES.to_vec()));
    }

    #[test]
    fn wiped_replicas_and_those_of_another_epoch_do_not_count() {
        let other = FenceResponse::Report { epoch: Epoch(1), length: 100, committed: 100 };
        let decision = decide([gone(), other, report(250, 200)], 0).unwrap();
        assert_eq!((decision.length, decision.complete, decision.failed.len()), (250, vec![NodeId(3)], 2));
    }

    #[test]
    fn lengths_below_the_committed_length_are_rejected() {
        let decision = decide([report(100, 100), report(300, 200), cut()], 0).unwrap();
        assert_eq!((decision.length, decision.complete), (300, vec![NodeId(2)]));
        assert_eq!((decision.failed[0].0, decision.silent), (NodeId(1), vec![NodeId(3)]));
        let decision = decide([report(100, 64), report(300, 64), cut()], 250).unwrap();
        assert_eq!(decision.length, 300, "a replica shorter than a mirror must be ignored");
    }

    #[test]
    fn volumes_without_a_complete_replica_are_not_sealed() {
        let undecided = decide([gone(), cut(), report(100, 64)], 200).unwrap_err();
        assert_eq!((undecided.short, undecided.reasons.len()), (vec![NodeId(3)], 3));
        assert!(Sealing::new(E, NODES, 0).decide().is_err());
    }
}
