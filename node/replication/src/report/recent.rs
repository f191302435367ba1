//! Caches a value that is expensive to compute, for readers that accept a slightly old value.
//!
//! The cache reads no clock; the monotonic time is passed in. Invariant: the returned value is never older than the
//! maximum age that the reader passes. If several concurrent readers find no usable value, each reader computes the
//! value itself, because waiting for another reader would block the thread's other tasks.

use std::sync::Arc;

use parking_lot::Mutex;

/// The last value, and when it was computed.
pub(crate) struct Recent<T>(Mutex<Option<(u64, Arc<T>)>>);

impl<T> Default for Recent<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> Recent<T> {
    /// Returns the cached value if it is younger than `age_ms_max`. Otherwise computes a new value with `make` and
    /// caches it. An `age_ms_max` of 0 always computes a new value.
    pub fn get(&self, now_ms: u64, age_ms_max: u64, make: impl FnOnce() -> T) -> Arc<T> {
        if let Some((made_ms, value)) = &*self.0.lock()
            && now_ms.saturating_sub(*made_ms) < age_ms_max
        {
            return Arc::clone(value);
        }
        let value = Arc::new(make());
        *self.0.lock() = Some((now_ms, Arc::clone(&value)));
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cached_value_is_recomputed_only_if_too_old_for_the_caller() {
        let (recent, mut made) = (Recent::default(), 0);
        let mut get = |now_ms, age_ms_max| {
            *recent.get(now_ms, age_ms_max, || {
                made += 1;
                made
            })
        };
        assert_eq!((get(1_000, 5_000), get(1_000, 5_000), get(5_999, 5_000)), (1, 1, 1));
        assert_eq!((get(6_000, 5_000), get(6_001, 5_000)), (2, 2));
        assert_eq!((get(6_001, 0), get(6_002, 5_000)), (3, 3), "a forced refresh must update the cache");
    }
}
