//! Limits the number of concurrent authenticated requests. A limit per access key ensures that one busy client leaves
//! capacity for the others. There is also a total limit, part of which is reserved for administrators.
//!
//! Invariants: an access key without a running request has no entry, so the table never has more entries than there are
//! running requests. A request slot is released exactly once, when its permit is dropped. Slots are taken after the
//! signature was verified, so no client can use up another client's slots.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::shares::Shares;

/// The maximum number of authenticated requests at both client ports together. A request counts from the verification
/// of its signature to the end of the response's body. One HTTP/2 connection can carry many requests.
pub const REQUESTS_MAX: usize = 16_384;
/// The total number of request slots divided by this value is the number reserved for administrators.
const RESERVED_PART: usize = 64;

/// Counts running requests by access key.
#[derive(Debug)]
pub struct KeyLimits {
    /// The limit per access key; `None` means no limit.
    max: Option<usize>,
    all_max: usize,
    running: Mutex<AllRunning>,
    /// Requests refused because all slots were taken.
    pub refused: AtomicU64,
}

#[derive(Debug, Default)]
struct AllRunning {
    count: usize,
    keys: HashMap<Arc<str>, Running>,
    shares: Shares,
}

/// The running requests of one access key.
#[derive(Debug)]
struct Running {
    access_key: Arc<str>,
    count: usize,
}

/// The slot of one running request.
#[derive(Debug)]
pub struct KeyPermit {
    limits: Arc<KeyLimits>,
    access_key: Arc<str>,
    account: Option<Arc<str>>,
}

impl Default for KeyLimits {
    fn default() -> Self {
        Self::new(0, REQUESTS_MAX)
    }
}

impl KeyLimits {
    /// Allows `max` concurrent requests per access key (0: no limit), and `all_max` in total.
    pub fn new(max: usize, all_max: usize) -> Self {
        let (running, refused) = (Mutex::default(), AtomicU64::new(0));
        Self { max: (max > 0).then_some(max), all_max, running, refused }
    }

    /// Takes a slot for a request of this access key, or returns `None`. An administrator has no `account`.
    pub fn acquire(self: &Arc<Self>, access_key: &str, account: Option<&str>) -> Option<KeyPermit> {
        let mut running = self.running.lock();
        let AllRunning { count, keys, shares } = &mut *running;
        let reserved = if account.is_some() { self.all_max / RESERVED_PART } else { 0 };
        let (free, of_key) = ((self.all_max - reserved).saturating_sub(*count), keys.get_mut(access_key));
        let is_full = free == 0 || of_key.as_ref().zip(self.max).is_some_and(|(of_key, max)| of_key.count >= max);
        let share = account.filter(|_| !is_full).and_then(|account| shares.take(account, free));
        if is_full || share.is_some() != account.is_some() {
            self.refused.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        let access_key = match of_key {
            Some(of_key) => {
                of_key.count += 1;
                Arc::clone(&of_key.access_key)
            }
            None => {
                let access_key: Arc<str> = access_key.into();
                keys.insert(Arc::clone(&access_key), Running { access_key: Arc::clone(&access_key), count: 1 });
                access_key
            }
        };
        *count += 1;
        drop(running);
        Some(KeyPermit { limits: Arc::clone(self), access_key, account: share })
    }
}

impl KeyPermit {
    /// The access key that holds the slot.
    pub fn access_key(&self) -> &str {
        &self.access_key
    }
}

impl Drop for KeyPermit {
    fn drop(&mut self) {
        let mut running = self.limits.running.lock();
        running.count -= 1;
        self.account.iter().for_each(|account| running.shares.give_back(account));
        match running.keys.get_mut(&self.access_key) {
            Some(of_key) if of_key.count > 1 => of_key.count -= 1,
            _ => drop(running.keys.remove(&self.access_key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_limits_apply_per_access_key() {
        let limits = Arc::new(KeyLimits::new(2, REQUESTS_MAX));
        let acquire = |key| limits.acquire(key, Some(key));
        let (first, second) = (acquire("a"), acquire("a"));
        assert!(first.is_some() && second.is_some() && acquire("a").is_none());
        assert!(acquire("b").is_some());
        assert_eq!(limits.refused.load(Ordering::Relaxed), 1);
        drop(first);
        assert!(acquire("a").is_some());
        drop(second);
        assert!(limits.running.lock().keys.is_empty(), "an idle key still has an entry");
        let endless = Arc::new(KeyLimits::new(0, REQUESTS_MAX));
        let many: Vec<_> = (0..10_000).filter_map(|_| endless.acquire("a", Some("a"))).collect();
        assert_eq!(many.len(), 10_000);
    }

    #[test]
    fn the_last_request_slots_are_reserved_for_administrators() {
        let limits = Arc::new(KeyLimits::new(0, 2 * RESERVED_PART));
        let all: Vec<_> = (0..).map_while(|number| limits.acquire("a", Some(&number.to_string()))).collect();
        assert_eq!((all.len(), limits.acquire("b", Some("b")).is_none()), (2 * RESERVED_PART - 2, true));
        let reserved: Vec<_> = std::iter::from_fn(|| limits.acquire("root", None)).collect();
        assert_eq!(reserved.len(), 2);
        drop(all);
        assert!(limits.acquire("b", Some("b")).is_some());
    }
}
