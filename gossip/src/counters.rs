//! The counters of the gossip transport, whose datagrams are sealed (encrypted and authenticated). The counters are
//! read and incremented without a lock.

use std::sync::atomic::{AtomicU64, Ordering};

/// Why a datagram was dropped. The variants are in the order in which the checks run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DropReason {
    /// Longer than any datagram that we send.
    Oversize,
    /// Too short to contain a nonce, a header and an authentication tag.
    Truncated,
    /// Cannot be decrypted with our key. The datagram is garbage, was encrypted with another key, or has a changed or
    /// missing byte.
    Unsealed,
    /// Decrypts, but has a version that this program does not know.
    Version,
    /// Decrypts, but its header is invalid, or the content is not a gossip message.
    Malformed,
    /// Decrypts, but names another cluster.
    WrongCluster,
    /// The sender's clock is too far ahead of ours.
    Future,
    /// According to our clock, the datagram was sent too long ago.
    Stale,
    /// The datagram was accepted before, is too old for the replay window, comes from an earlier boot of its sender, or
    /// was sent by this node.
    Replayed,
    /// A part of a message whose earlier parts are missing.
    Incomplete,
}

impl DropReason {
    pub const ALL: [DropReason; 10] = [
        DropReason::Oversize,
        DropReason::Truncated,
        DropReason::Unsealed,
        DropReason::Version,
        DropReason::Malformed,
        DropReason::WrongCluster,
        DropReason::Future,
        DropReason::Stale,
        DropReason::Replayed,
        DropReason::Incomplete,
    ];

    /// The name of the reason in metrics. These names must not change.
    pub fn name(self) -> &'static str {
        match self {
            DropReason::Oversize => "oversize",
            DropReason::Truncated => "truncated",
            DropReason::Unsealed => "unsealed",
            DropReason::Version => "version",
            DropReason::Malformed => "malformed",
            DropReason::WrongCluster => "wrong_cluster",
            DropReason::Future => "future",
            DropReason::Stale => "stale",
            DropReason::Replayed => "replayed",
            DropReason::Incomplete => "incomplete",
        }
    }
}

/// The counts since this node started to gossip.
#[derive(Debug, Default)]
pub struct GossipCounters {
    received: AtomicU64,
    sent: AtomicU64,
    send_failed: AtomicU64,
    receive_failed: AtomicU64,
    dropped: [AtomicU64; DropReason::ALL.len()],
}

impl GossipCounters {
    /// Datagrams received from the network, valid or not.
    pub fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    /// Datagrams passed to the network.
    pub fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Datagrams that the network refused, and messages that are too large.
    pub fn send_failed(&self) -> u64 {
        self.send_failed.load(Ordering::Relaxed)
    }

    /// Errors of the socket while receiving.
    pub fn receive_failed(&self) -> u64 {
        self.receive_failed.load(Ordering::Relaxed)
    }

    /// Datagrams dropped for `reason`.
    pub fn dropped(&self, reason: DropReason) -> u64 {
        self.dropped[reason as usize].load(Ordering::Relaxed)
    }

    pub(crate) fn count_received(&self) {
        self.received.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_sent(&self) {
        self.sent.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_send_failed(&self) {
        self.send_failed.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_receive_failed(&self) {
        self.receive_failed.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_dropped(&self, reason: DropReason) {
        self.dropped[reason as usize].fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_has_its_own_count_and_name() {
        let counters = GossipCounters::default();
        for (index, reason) in DropReason::ALL.into_iter().enumerate() {
            assert_eq!(reason as usize, index, "{reason:?} is out of order in `ALL`");
            for _ in 0..=index {
                counters.count_dropped(reason);
            }
        }
        for (index, reason) in DropReason::ALL.into_iter().enumerate() {
            assert_eq!(counters.dropped(reason), index as u64 + 1);
        }
        let mut names = DropReason::ALL.map(DropReason::name).to_vec();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), DropReason::ALL.len());
    }
}
