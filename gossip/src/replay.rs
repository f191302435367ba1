//! Refuses datagrams that were accepted before (datagram-taken-once). This module keeps a sliding window of sequence
//! numbers for each boot of each sender, as in IPsec (RFC 6479 describes the idea).
//!
//! Only datagrams that were decrypted and authenticated reach this module, so that an outsider can't move a window or
//! fill the memory.

/// The size of the window. A late datagram is accepted only if its sequence number is greater than
/// `greatest - WINDOW_LENGTH`, where `greatest` is the greatest sequence number seen so far.
pub(crate) const WINDOW_LENGTH: u64 = u128::BITS as u64;

/// The sequence numbers seen from one sender during one boot of that sender.
///
/// Invariant: bit i of `seen` stands for the sequence number `greatest - i`; bit 0 is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReplayWindow {
    boot_counter: u64,
    greatest: u64,
    seen: u128,
}

impl ReplayWindow {
    /// The window before the first datagram of a sender; sequence numbers start at 1.
    pub(crate) fn new() -> Self {
        Self { boot_counter: 0, greatest: 0, seen: 1 }
    }

    /// Accepts each sequence number once. Returns false if the number was seen before, is below the window, or belongs
    /// to an earlier boot. A later boot starts a new window, and all earlier boots are refused from then on.
    pub(crate) fn take(&mut self, boot_counter: u64, sequence: u64) -> bool {
        if boot_counter < self.boot_counter {
            return false;
        }
        if boot_counter > self.boot_counter {
            *self = Self { boot_counter, ..Self::new() };
        }
        if sequence > self.greatest {
            let ahead = sequence - self.greatest;
            self.seen = if ahead < WINDOW_LENGTH { self.seen << ahead } else { 0 };
            self.seen |= 1;
            self.greatest = sequence;
            return true;
        }
        let behind = self.greatest - sequence;
        if behind >= WINDOW_LENGTH || self.seen & (1 << behind) != 0 {
            return false;
        }
        self.seen |= 1 << behind;
        true
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::{prop_assert, prop_assert_eq, proptest};

    use super::*;

    #[test]
    fn each_sequence_is_accepted_once() {
        let mut window = ReplayWindow::new();
        assert!(window.take(1, 1) && !window.take(1, 1));
        assert!(window.take(1, 5) && window.take(1, 3) && !window.take(1, 3) && !window.take(1, 5));
    }

    #[test]
    fn sequence_zero_is_rejected() {
        let mut window = ReplayWindow::new();
        assert!(!window.take(0, 0) && !window.take(9, 0));
    }

    #[test]
    fn sequences_older_than_the_window_are_rejected() {
        let mut window = ReplayWindow::new();
        assert!(window.take(1, 1000));
        assert!(!window.take(1, 1000 - WINDOW_LENGTH));
        assert!(window.take(1, 1001 - WINDOW_LENGTH));
    }

    #[test]
    fn window_rejects_replays_after_a_large_jump() {
        let mut window = ReplayWindow::new();
        assert!(window.take(1, 1) && window.take(1, u64::MAX));
        assert!(!window.take(1, u64::MAX) && !window.take(1, 1) && window.take(1, u64::MAX - 1));
    }

    #[test]
    fn a_new_boot_resets_the_window_and_earlier_boots_are_rejected() {
        let mut window = ReplayWindow::new();
        assert!(window.take(7, 500) && window.take(8, 1));
        assert!(!window.take(7, 501), "a datagram from before the restart must be rejected");
        assert!(window.take(8, 2) && !window.take(8, 1));
    }

    proptest! {
        /// Compares the window with a plain set: no sequence number is accepted twice, and each one within the window
        /// is accepted once.
        #[test]
        fn replay_window_behaves_like_a_set(sequences in proptest::collection::vec(1u64..400, 1..300)) {
            let (mut window, mut taken, mut greatest) = (ReplayWindow::new(), BTreeSet::new(), 0);
            for sequence in sequences {
                let within = sequence + WINDOW_LENGTH > greatest;
                let took = window.take(1, sequence);
                prop_assert_eq!(took, within && !taken.contains(&sequence));
                prop_assert!(!took || taken.insert(sequence));
                greatest = greatest.max(sequence);
            }
        }
    }
}
