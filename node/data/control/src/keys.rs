//! The needle keys that this node may issue. The node leases ranges of keys, and holds up to two of them: one in use
//! and one in reserve.
//!
//! Invariants: a key is issued at most once; a range is kept in memory only, so a restarted node leases a new range and
//! never continues an old one (ids-issued-once).

use std::ops::Range;
use std::sync::Arc;

use meridian_boxed::boxed;
use meridian_types::NeedleKey;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::proposing::Proposing;
use crate::state::command::{Command, KEYS_IN_LEASE_MAX, Response};
use crate::state::error::{ControlError, unexpected_response};

/// Issues the needle keys of this node.
pub(crate) struct NeedleKeys {
    proposing: Arc<Proposing>,
    leases: Mutex<KeyLeases>,
    /// Serializes key leases, so that only one range is leased even if many writers wait for keys.
    leasing: tokio::sync::Mutex<()>,
    /// Notified when the next range should be leased.
    wake: Arc<Notify>,
}

impl NeedleKeys {
    pub(crate) fn new(proposing: Arc<Proposing>, wake: Arc<Notify>) -> Self {
        Self { proposing, leases: Mutex::default(), leasing: tokio::sync::Mutex::default(), wake }
    }

    pub(crate) fn wants_more(&self) -> bool {
        self.leases.lock().wants_more()
    }

    pub(crate) async fn next_keys(&self, count: u64) -> Result<NeedleKey, ControlError> {
        if let Some(key) = self.take_keys(count) {
            return Ok(key);
        }
        let _leasing = self.leasing.lock().await;
        loop {
            if let Some(key) = self.take_keys(count) {
                return Ok(key);
            }
            self.lease_keys().await?;
        }
    }

    fn take_keys(&self, count: u64) -> Option<NeedleKey> {
        let mut keys = self.leases.lock();
        let key = if count == 1 { keys.next() } else { keys.take(count) }?;
        if keys.wants_more() {
            self.wake.notify_one();
        }
        Some(key)
    }

    #[boxed]
    pub(crate) async fn lease_keys(&self) -> Result<(), ControlError> {
        let command = Command::LeaseKeys { node: self.proposing.node(), count: KEYS_IN_LEASE_MAX };
        match self.proposing.propose(command).await? {
            Response::Keys { first, count } => {
                self.leases.lock().add(first, count);
                Ok(())
            }
            other => Err(unexpected_response(other)),
        }
    }
}

/// Leased key ranges.
#[derive(Debug, Default)]
struct KeyLeases {
    current: Range<u64>,
    reserve: Option<Range<u64>>,
}

impl KeyLeases {
    /// The next key, or `None` when both ranges are used up.
    fn next(&mut self) -> Option<NeedleKey> {
        if self.current.is_empty() {
            self.current = self.reserve.take()?;
        }
        let key = self.current.next()?;
        Some(NeedleKey(key))
    }

    /// The first of `count` consecutive keys, or `None` when neither range has that many. If only the reserve has
    /// enough keys, the rest of the range in use is discarded.
    fn take(&mut self, count: u64) -> Option<NeedleKey> {
        let has_room = |range: &Range<u64>| range.end - range.start >= count;
        if !has_room(&self.current) {
            self.current = self.reserve.take_if(|reserve| has_room(reserve))?;
        }
        let first = self.current.start;
        self.current.start += count;
        Some(NeedleKey(first))
    }

    /// Whether a range should be leased now, ahead of need.
    fn wants_more(&self) -> bool {
        self.reserve.is_none()
    }

    /// Adds a leased range. If there already is a range in use and a reserve, the new range is dropped, and its keys
    /// are never issued.
    fn add(&mut self, first: NeedleKey, count: u64) {
        let range = first.0..first.0.saturating_add(count);
        if self.current.is_empty() {
            self.current = range;
        } else if self.reserve.is_none() {
            self.reserve = Some(range);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_issued_until_both_ranges_are_used_up() {
        let mut keys = KeyLeases::default();
        assert!(keys.wants_more() && keys.next().is_none());
        keys.add(NeedleKey(10), 2);
        assert!(keys.wants_more());
        keys.add(NeedleKey(50), 1);
        assert!(!keys.wants_more());
        // Both ranges are present, so this surplus lease is dropped.
        keys.add(NeedleKey(90), 1);
        let issued: Vec<_> = std::iter::from_fn(|| keys.next()).map(|key| key.0).collect();
        assert_eq!(issued, [10, 11, 50]);
        assert!(keys.wants_more());
    }

    #[test]
    fn consecutive_keys_come_from_one_range_and_are_issued_once() {
        let mut keys = KeyLeases::default();
        assert!(keys.take(1).is_none());
        keys.add(NeedleKey(10), 5);
        keys.add(NeedleKey(50), 4);
        assert_eq!((keys.take(3), keys.next()), (Some(NeedleKey(10)), Some(NeedleKey(13))));
        assert_eq!(keys.take(2), Some(NeedleKey(50)), "the first range had only one key left");
        assert!(keys.take(3).is_none() && keys.wants_more());
        assert_eq!((keys.take(2), keys.next()), (Some(NeedleKey(52)), None));
    }
}
