//! Counts what is appended to a raft log, and signals when the log should be trimmed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

/// A trim that was triggered by the byte limit keeps at most this many entries. The entries are kept for followers that
/// lag slightly.
const ENTRIES_KEPT: u64 = 64;

/// The limits that trigger a trim: the bytes and the entries appended since the last trim.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TrimLimits {
    pub bytes: u64,
    pub entries: u64,
    /// The number of entries that a trim keeps.
    pub entries_kept: u64,
}

impl TrimLimits {
    #[cfg(test)]
    pub const NEVER: Self = Self { bytes: u64::MAX, entries: u64::MAX, entries_kept: 0 };
}

/// Counts what is appended to a log since it was trimmed.
#[derive(Debug)]
pub(crate) struct LogSize {
    bytes: AtomicU64,
    entries: AtomicU64,
    limits: TrimLimits,
    pub reached: Notify,
}

impl LogSize {
    pub(crate) fn new(limits: TrimLimits) -> Arc<Self> {
        Arc::new(Self { bytes: AtomicU64::new(0), entries: AtomicU64::new(0), limits, reached: Notify::new() })
    }

    pub(crate) fn grew(&self, bytes: usize, entries: usize) {
        let reaches = |counter: &AtomicU64, by: usize, limit: u64| {
            let before = counter.fetch_add(by as u64, Ordering::Relaxed);
            before < limit && before + by as u64 >= limit
        };
        let has_bytes = reaches(&self.bytes, bytes, self.limits.bytes);
        if reaches(&self.entries, entries, self.limits.entries) || has_bytes {
            self.reached.notify_one();
        }
    }

    /// If a trim is due, returns the bytes appended since the last trim, and the number of entries to keep.
    pub(crate) fn take_due(&self) -> Option<(u64, u64)> {
        let has_bytes = self.bytes.load(Ordering::Relaxed) >= self.limits.bytes;
        if !has_bytes && self.entries.load(Ordering::Relaxed) < self.limits.entries {
            return None;
        }
        self.entries.store(0, Ordering::Relaxed);
        let kept = if has_bytes { ENTRIES_KEPT.min(self.limits.entries_kept) } else { self.limits.entries_kept };
        Some((self.bytes.swap(0, Ordering::Relaxed), kept))
    }
}
