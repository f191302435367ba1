//! Tracks how long each node has been missing from gossip, as seen by this node.
//!
//! The purpose is to distinguish a node that died from one that has not started yet. Gossip has its own timeout, so a
//! node that was seen and is now missing counts as gone at once. But when the local node has just started, it has seen
//! no other node yet, and must not consider the others dead. This module performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_types::NodeId;
use tokio::time::Instant;

use crate::placement::liveness::Liveness;

/// A node that gossip has never found counts as missing after this time.
const UNSEEN_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct MissingNodes {
    /// Nodes that gossip has found since the local node started.
    found: BTreeSet<NodeId>,
    since: BTreeMap<NodeId, Instant>,
    /// The time since which all nodes have been live.
    complete_since: Option<Instant>,
    /// The time since which an added node has been waiting for its first start.
    joining_since: Option<Instant>,
}

impl MissingNodes {
    pub(crate) fn listen(&mut self, nodes: impl Iterator<Item = NodeId>, liveness: &Liveness, now: Instant) {
        for node in nodes {
            if liveness.is_live(node) {
                self.found.insert(node);
                self.since.remove(&node);
            } else {
                self.since.entry(node).or_insert(now);
            }
        }
    }

    /// Whether a node is gone, as far as gossip knows.
    pub(crate) fn is_missed(&self, node: NodeId, now: Instant) -> bool {
        self.lasts(node, if self.found.contains(&node) { Duration::ZERO } else { UNSEEN_MAX }, now)
    }

    /// Records whether all nodes are live now. Returns true if all nodes have been live without interruption for the
    /// duration `least` or longer.
    pub(crate) fn is_complete_for(&mut self, least: Duration, is_complete: bool, now: Instant) -> bool {
        self.complete_since = if is_complete { self.complete_since.or(Some(now)) } else { None };
        self.complete_since.is_some_and(|since| now.duration_since(since) >= least)
    }

    /// Records whether an added node is still waiting for its first start. Returns true if such a node exists and the
    /// wait is shorter than the duration `most`.
    pub(crate) fn waits_for_less(&mut self, most: Duration, is_joining: bool, now: Instant) -> bool {
        self.joining_since = if is_joining { self.joining_since.or(Some(now)) } else { None };
        self.joining_since.is_some_and(|since| now.duration_since(since) < most)
    }

    /// Whether a node has been silent for the duration `least` or longer.
    pub(crate) fn lasts(&self, node: NodeId, least: Duration, now: Instant) -> bool {
        self.since.get(&node).is_some_and(|since| now.duration_since(*since) >= least)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    const OTHER: NodeId = NodeId(2);

    #[test]
    fn a_node_counts_as_missing_at_once_only_if_it_was_seen_before() {
        let live = Arc::new(AtomicBool::new(false));
        let known = Arc::clone(&live);
        let liveness = Liveness::new(move |_| known.load(Ordering::Relaxed));
        let (mut missing, start) = (MissingNodes::default(), Instant::now());
        let listen = |missing: &mut MissingNodes, is_live, after_s| {
            live.store(is_live, Ordering::Relaxed);
            let now = start + Duration::from_secs(after_s);
            missing.listen([OTHER].into_iter(), &liveness, now);
            missing.is_missed(OTHER, now)
        };
        assert!(!listen(&mut missing, false, 0), "this node has only just started");
        assert!(!listen(&mut missing, false, 9));
        assert!(listen(&mut missing, false, 10), "a node that was never seen also counts as missing");
        assert!(!listen(&mut missing, true, 11));
        assert!(listen(&mut missing, false, 12));
        let minute = Duration::from_secs(60);
        assert!(!missing.lasts(OTHER, minute, start + Duration::from_secs(71)));
        assert!(missing.lasts(OTHER, minute, start + Duration::from_secs(72)));
    }
}
