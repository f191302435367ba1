//! The POSIX byte-range locks of one file. The locks apply across all mounts. This module performs no
//! I/O.
//!
//! Each lock expires unless its mount renews it, so the locks of a failed machine expire after `LEASE_MS`. Times come
//! from the server's clock, so that the clocks of the machines that mount the bucket do not matter.
//!
//! Invariants: two owners can lock the same byte only if both locks are shared; an owner has at most one kind of lock
//! on each byte.

use serde::{Deserialize, Serialize};

/// How long a lock holds without being renewed.
pub(crate) const LEASE_MS: u64 = 30_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockKind {
    Shared,
    Exclusive,
}

/// Bytes from `start` to `end`, both included.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRange {
    pub start: u64,
    pub end: u64,
}

/// A process, or an open file, on one mount.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LockOwner {
    pub mount: String,
    pub owner: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldLock {
    pub owner: LockOwner,
    pub range: LockRange,
    pub kind: LockKind,
    /// The id of the process that acquired the lock. The id is valid only on the machine that runs the process.
    pub process: u32,
    /// When the lock expires, in milliseconds since 1970.
    pub until_unix_ms: u64,
}

/// All locks of one file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockTable {
    held: Vec<HeldLock>,
    /// A causal token for the writes of all mounts that have changed this table.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub after: String,
}

impl LockRange {
    fn overlaps(self, other: Self) -> bool {
        self.start <= other.end && other.start <= self.end
    }
}

impl LockTable {
    /// Finds a lock that conflicts with the requested lock and belongs to another owner.
    pub fn conflict(&self, owner: &LockOwner, range: LockRange, kind: LockKind, now_unix_ms: u64) -> Option<&HeldLock> {
        self.held.iter().find(|held| {
            let excludes = kind == LockKind::Exclusive || held.kind == LockKind::Exclusive;
            held.owner != *owner && held.until_unix_ms > now_unix_ms && excludes && held.range.overlaps(range)
        })
    }

    /// Acquires a lock, or changes the kind of the owner's lock in that range. Returns false and changes nothing if
    /// another lock conflicts.
    pub fn lock(&mut self, lock: HeldLock, now_unix_ms: u64) -> bool {
        if self.conflict(&lock.owner, lock.range, lock.kind, now_unix_ms).is_some() {
            return false;
        }
        self.unlock(&lock.owner, lock.range, now_unix_ms);
        self.held.push(lock);
        true
    }

    /// Releases an owner's locks in a range, and removes expired locks.
    pub fn unlock(&mut self, owner: &LockOwner, range: LockRange, now_unix_ms: u64) {
        let mut rest = Vec::with_capacity(self.held.len() + 1);
        for held in self.held.drain(..).filter(|held| held.until_unix_ms > now_unix_ms) {
            if held.owner != *owner || !held.range.overlaps(range) {
                rest.push(held);
                continue;
            }
            if held.range.start < range.start {
                let before = LockRange { start: held.range.start, end: range.start - 1 };
                rest.push(HeldLock { range: before, ..held.clone() });
            }
            if held.range.end > range.end {
                let behind = LockRange { start: range.end + 1, end: held.range.end };
                rest.push(HeldLock { range: behind, ..held });
            }
        }
        self.held = rest;
    }

    /// Renews the locks of a mount. Expired locks stay expired.
    pub fn renew(&mut self, mount: &str, now_unix_ms: u64) {
        let own = self.held.iter_mut().filter(|held| held.owner.mount == mount && held.until_unix_ms > now_unix_ms);
        own.for_each(|held| held.until_unix_ms = now_unix_ms + LEASE_MS);
    }

    pub fn remove_expired(&mut self, now_unix_ms: u64) {
        self.held.retain(|held| held.until_unix_ms > now_unix_ms);
    }

    /// The locks of a mount.
    pub fn of(&self, mount: &str) -> Vec<HeldLock> {
        self.held.iter().filter(|held| held.owner.mount == mount).cloned().collect()
    }

    /// Releases all locks of a mount.
    pub fn unlock_all(&mut self, mount: &str) {
        self.held.retain(|held| held.owner.mount != mount);
    }

    /// Whether a mount has locks.
    pub fn has(&self, mount: &str) -> bool {
        self.held.iter().any(|held| held.owner.mount == mount)
    }

    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, prop_assert_eq, proptest};

    use super::*;

    fn owner(owner: u64) -> LockOwner {
        LockOwner { mount: format!("m{}", owner % 2), owner }
    }

    fn lock(of: u64, (start, end): (u64, u64), kind: LockKind) -> HeldLock {
        HeldLock { owner: owner(of), range: LockRange { start, end }, kind, process: 1, until_unix_ms: 1000 }
    }

    #[test]
    fn locks_of_a_failed_machine_expire() {
        let mut table = LockTable::default();
        assert!(table.lock(lock(1, (0, u64::MAX), LockKind::Exclusive), 0));
        assert!(!table.lock(lock(2, (5, 5), LockKind::Shared), 999));
        table.renew("m1", 999);
        assert!(!table.lock(lock(2, (5, 5), LockKind::Shared), 1000));
        table.renew("m1", 999 + LEASE_MS);
        assert!(table.lock(lock(2, (5, 5), LockKind::Shared), 999 + LEASE_MS));
        assert!(!table.has("m1"));
    }

    proptest! {
        /// Compares the table with a model that has one entry for each byte and owner.
        #[test]
        fn lock_table_matches_a_per_byte_model(
            steps in proptest::collection::vec((0u64..3, 0u64..12, 0u64..6, 0u8..3), 0..60),
            probe in (0u64..3, 0u64..12, any::<bool>()),
        ) {
            let (mut table, mut bytes) = (LockTable::default(), vec![[None; 3]; 20]);
            for (of, start, length, action) in steps {
                let range = (start, start + length);
                let mine = start as usize..=(start + length) as usize;
                if action == 0 {
                    table.unlock(&owner(of), LockRange { start, end: start + length }, 0);
                    bytes[mine].iter_mut().for_each(|byte| byte[of as usize] = None);
                    continue;
                }
                let kind = if action == 1 { LockKind::Shared } else { LockKind::Exclusive };
                let is_free = bytes[mine.clone()].iter().all(|byte| {
                    let mut others = byte.iter().enumerate().filter(|(other, _)| *other != of as usize);
                    others.all(|(_, held)| held.is_none_or(|held| held == LockKind::Shared && kind == LockKind::Shared))
                });
                prop_assert_eq!(table.lock(lock(of, range, kind), 0), is_free);
                if is_free {
                    bytes[mine].iter_mut().for_each(|byte| byte[of as usize] = Some(kind));
                }
            }
            let (of, at, is_shared) = probe;
            let kind = if is_shared { LockKind::Shared } else { LockKind::Exclusive };
            let range = LockRange { start: at, end: at };
            let found = table.conflict(&owner(of), range, kind, 0).is_some();
            let expected = bytes[at as usize].iter().enumerate().any(|(other, held)| {
                other != of as usize
                    && held.is_some_and(|held| held == LockKind::Exclusive || kind == LockKind::Exclusive)
            });
            prop_assert_eq!(found, expected);
            let nothing = bytes.iter().flatten().all(Option::is_none);
            prop_assert_eq!(table.is_empty(), nothing);
        }
    }
}
