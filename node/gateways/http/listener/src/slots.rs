//! Limits the resources of clients that are not authenticated yet. A slot is for one connection, one TLS
//! handshake, or one request whose signature is still to be verified. The number of slots and the bytes buffered for
//! them are both tightly limited.
//!
//! An honest client is authenticated after about one round trip. So when all slots are taken or the byte limit is
//! exceeded, the oldest slot is evicted. This ensures that no client can block others by holding slots. Once a
//! request on a connection is authenticated, the slot is *kept*: it can no longer be evicted, and is released when the
//! connection ends.
//!
//! Invariants: at most `max` slots; a kept slot is never evicted; once `max - reserved` slots are kept, only the
//! slots of administrators can become kept; the bytes of all slots that are not kept stay within `bytes_max`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// The maximum number of unauthenticated requests at both client ports together.
const REQUESTS_MAX: usize = 1024;
/// The maximum number of bytes buffered for the bodies of unauthenticated requests. This is enough for the largest XML
/// body that an anonymous client may send (`xml_body_size_max`).
const REQUESTS_SIZE_MAX: usize = 8 << 20;
/// The time limit for a body that must be read before its sender is authenticated.
pub const UNAUTHENTICATED_BODY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy)]
pub struct SlotLimits {
    pub max: usize,
    pub bytes_max: usize,
    pub reserved: usize,
}

/// A pool of slots. See the module documentation.
#[derive(Debug)]
pub struct ClientSlots {
    limits: SlotLimits,
    taken: Mutex<Taken>,
    evicted: AtomicU64,
}

#[derive(Debug, Default)]
struct Taken {
    next: u64,
    kept: usize,
    shares: crate::shares::Shares,
    bytes: usize,
    /// Ordered by age.
    open: BTreeMap<u64, Open>,
}

/// A slot that can be evicted.
#[derive(Debug)]
struct Open {
    bytes: usize,
    evict: oneshot::Sender<()>,
}

/// One slot, released when it is dropped.
#[derive(Debug)]
pub struct ClientSlot {
    slots: Arc<ClientSlots>,
    number: u64,
    kept: AtomicBool,
    /// The account of the first request that was authenticated, unless it was an administrator's.
    account: std::sync::OnceLock<Arc<str>>,
}

/// Resolves when a slot is evicted.
#[derive(Debug)]
pub struct Eviction(oneshot::Receiver<()>);

impl Eviction {
    pub async fn evicted(self) {
        if self.0.await.is_err() {
            // The slot was kept or released, so it will never be evicted.
            std::future::pending::<()>().await;
        }
    }
}

impl ClientSlots {
    pub fn new(limits: SlotLimits) -> Arc<Self> {
        Arc::new(Self { limits, taken: Mutex::default(), evicted: AtomicU64::new(0) })
    }

    /// Creates the pool for unauthenticated requests, which both client ports of a node share.
    pub fn of_requests() -> Arc<Self> {
        Self::new(SlotLimits { max: REQUESTS_MAX, bytes_max: REQUESTS_SIZE_MAX, reserved: 0 })
    }

    /// Takes a slot, evicting the oldest one if necessary. Returns `None` if all slots are kept.
    pub fn enter(self: &Arc<Self>) -> Option<(ClientSlot, Eviction)> {
        let (evict, evicted) = oneshot::channel();
        let mut taken = self.taken.lock();
        while taken.kept + taken.open.len() >= self.limits.max {
            if !self.evict_oldest(&mut taken, None) {
                return None;
            }
        }
        let number = taken.next;
        taken.next += 1;
        taken.open.insert(number, Open { bytes: 0, evict });
        drop(taken);
        Some((
            ClientSlot { slots: Arc::clone(self), number, kept: AtomicBool::new(false), account: Default::default() },
            Eviction(evicted),
        ))
    }

    /// The number of evicted slots.
    pub fn evicted(&self) -> u64 {
        self.evicted.load(Ordering::Relaxed)
    }

    /// Evicts the oldest slot other than `except`; false if there is none.
    fn evict_oldest(&self, taken: &mut Taken, except: Option<u64>) -> bool {
        let oldest = taken.open.keys().copied().find(|number| Some(*number) != except);
        let Some(open) = oldest.and_then(|number| taken.open.remove(&number)) else { return false };
        taken.bytes -= open.bytes;
        // The send fails if the holder has just ended, which is harmless.
        let _ = open.evict.send(());
        self.evicted.fetch_add(1, Ordering::Relaxed);
        true
    }
}

impl ClientSlot {
    /// Sets how many bytes are held in this slot. The oldest other slots are evicted until the bytes fit.
    ///
    /// Returns false if the bytes exceed the limit of the whole pool, or the slot was evicted.
    pub fn hold(&self, bytes: usize) -> bool {
        if self.kept.load(Ordering::Relaxed) {
            return true;
        }
        let mut taken = self.slots.taken.lock();
        let Some(open) = taken.open.get_mut(&self.number) else { return false };
        if bytes > self.slots.limits.bytes_max {
            return false;
        }
        let before = std::mem::replace(&mut open.bytes, bytes);
        taken.bytes = taken.bytes - before + bytes;
        while taken.bytes > self.slots.limits.bytes_max && self.slots.evict_oldest(&mut taken, Some(self.number)) {}
        true
    }

    /// Marks the slot as kept, so that it can't be evicted. Call this when its holder has been authenticated.
    ///
    /// Returns false if the remaining slots are reserved for administrators, or this slot was evicted.
    pub fn keep(&self, account: Option<&str>) -> bool {
        if self.kept.load(Ordering::Relaxed) {
            return true;
        }
        let SlotLimits { max, reserved, .. } = self.slots.limits;
        let mut taken = self.slots.taken.lock();
        if self.kept.load(Ordering::Relaxed) {
            return true; // kept by another request of the connection
        }
        let free = (max - if account.is_some() { reserved.min(max) } else { 0 }).saturating_sub(taken.kept);
        if free == 0 || !taken.open.contains_key(&self.number) {
            return false;
        }
        if let Some(account) = account {
            let Some(share) = taken.shares.take(account, free) else { return false };
            self.account.get_or_init(|| share);
        }
        let Some(open) = taken.open.remove(&self.number) else { return false };
        taken.bytes -= open.bytes;
        taken.kept += 1;
        self.kept.store(true, Ordering::Relaxed);
        true
    }

    /// Releases the slot now instead of when it is dropped. Has no effect on a kept slot.
    pub fn leave(&self) {
        let mut taken = self.slots.taken.lock();
        if let Some(open) = taken.open.remove(&self.number) {
            taken.bytes -= open.bytes;
        }
    }
}

impl Drop for ClientSlot {
    fn drop(&mut self) {
        if *self.kept.get_mut() {
            let mut taken = self.slots.taken.lock();
            taken.kept -= 1;
            self.account.get().into_iter().for_each(|account| taken.shares.give_back(account));
        } else {
            self.leave();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn slots(max: usize, bytes_max: usize, reserved: usize) -> Arc<ClientSlots> {
        ClientSlots::new(SlotLimits { max, bytes_max, reserved })
    }

    fn is_evicted(eviction: Eviction) -> bool {
        eviction.evicted().now_or_never().is_some()
    }

    #[test]
    fn the_oldest_open_connection_is_evicted() {
        let slots = slots(2, 0, 0);
        let (first, first_lost) = slots.enter().unwrap();
        let (second, second_lost) = slots.enter().unwrap();
        let (_third, third_lost) = slots.enter().unwrap();
        assert!(is_evicted(first_lost) && !first.hold(0) && !first.keep(None));
        drop(second);
        let _fourth = slots.enter().unwrap();
        assert!(!is_evicted(second_lost) && !is_evicted(third_lost));
        assert_eq!(slots.evicted(), 1);
    }

    #[test]
    fn authenticated_connections_stay_and_administrators_have_reserved_slots() {
        let slots = slots(3, 0, 1);
        let all: Vec<_> = (0..3).map(|_| slots.enter().unwrap()).collect();
        assert!(all[0].0.keep(Some("a")) && all[0].0.keep(Some("a")) && all[1].0.keep(Some("a")));
        assert!(!all[2].0.keep(Some("a")), "the last slot is reserved for administrators");
        let (newer, newer_lost) = slots.enter().unwrap();
        assert!(newer.keep(None));
        assert!(slots.enter().is_none(), "no slot can be free while all are kept");
        let lost: Vec<bool> = all.into_iter().map(|(_, lost)| is_evicted(lost)).collect();
        assert_eq!((lost, is_evicted(newer_lost)), (vec![false, false, true], false));
        assert!(slots.enter().is_some(), "dropped slots must be free again");
    }

    #[test]
    fn the_oldest_requests_are_evicted_when_buffered_bytes_exceed_the_limit() {
        let slots = slots(10, 100, 0);
        let (first, first_lost) = slots.enter().unwrap();
        let (second, second_lost) = slots.enter().unwrap();
        assert!(first.hold(60) && first.hold(50) && second.hold(50));
        assert!(!second.hold(101), "more than the pool's limit must be refused");
        let (third, third_lost) = slots.enter().unwrap();
        assert!(third.hold(10));
        assert!(is_evicted(first_lost) && !first.hold(1));
        assert!(third.hold(100), "other slots must be evicted to make room");
        assert!(is_evicted(second_lost) && !is_evicted(third_lost));
        drop(third);
        assert_eq!(slots.taken.lock().bytes, 0);
    }
}
