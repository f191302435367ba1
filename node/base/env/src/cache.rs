//! The cache for small values. It does not depend on the number of cores, so simulations repeat.

use std::hash::Hash;
use std::ops::Deref;

use quick_cache::{OptionsBuilder, UnitWeighter, sync};

/// Holds at most `ITEMS_MAX` values, and prefers those that were read again.
pub struct Cache<K, V, const ITEMS_MAX: usize>(sync::Cache<K, V>);

impl<K: Eq + Hash, V: Clone, const ITEMS_MAX: usize> Default for Cache<K, V, ITEMS_MAX> {
    fn default() -> Self {
        let mut options = OptionsBuilder::new();
        options.shards(1).estimated_items_capacity(ITEMS_MAX).weight_capacity(ITEMS_MAX as u64);
        let options = options.build().expect("both capacities are set");
        Self(sync::Cache::with_options(options, UnitWeighter, Default::default(), Default::default()))
    }
}

impl<K: Eq + Hash + Clone, V: Clone, const ITEMS_MAX: usize> Cache<K, V, ITEMS_MAX> {
    /// Concurrent callers get the same value.
    pub fn get_or_make(&self, key: &K, make: impl FnOnce() -> V) -> V {
        let Ok(value) = self.0.get_or_insert_with(key, || Ok::<_, std::convert::Infallible>(make()));
        value
    }
}

impl<K, V, const ITEMS_MAX: usize> Deref for Cache<K, V, ITEMS_MAX> {
    type Target = sync::Cache<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use super::Cache;

    #[test]
    fn a_value_in_use_outlives_a_scan() {
        let cache = Cache::<u32, u32, 100>::default();
        for key in 0..1000 {
            assert_eq!(cache.get_or_make(&0, || key), 0);
            cache.insert(key + 1, key);
            assert!(cache.len() <= 100);
        }
    }
}
