//! What gossip knows about a node, and the trait `Membership`, through which the rest of the program uses gossip. The
//! production implementation uses the library chitchat. A simulation provides its own implementation.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use meridian_types::{DatacenterId, NodeId, NodeName};
use tokio::sync::watch;

/// Longest key that a node may set, in bytes.
pub const KEY_LENGTH_MAX: usize = 64;
/// Longest value that a node may set, in bytes.
pub const VALUE_LENGTH_MAX: usize = 1024;
/// Maximum number of keys per node. A node's values are sent to every other node, so keep them small.
pub const KEYS_MAX: usize = 64;

/// What gossip knows about the latest boot of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub datacenter: DatacenterId,
    pub node: NodeId,
    pub name: NodeName,
    /// The node's boot counter.
    pub boot_counter: u64,
    /// The node's gossip address.
    pub gossip: SocketAddr,
    /// Whether the node has been heard from recently. Always true for the local node.
    pub live: bool,
    /// The values that it publishes.
    pub values: BTreeMap<String, String>,
}

/// Why a value was not set.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    #[error("a gossip key must have 1 to {KEY_LENGTH_MAX} bytes, but {key:?} has {got}")]
    KeyLength { key: String, got: usize },
    #[error("a gossip value may have at most {VALUE_LENGTH_MAX} bytes, but the value of {key} has {got}")]
    ValueLength { key: String, got: usize },
    #[error("a node has at most {KEYS_MAX} gossip keys, {key} is one too many")]
    TooManyKeys { key: String },
}

/// The members of the datacenter, as gossip sees them. This information is only a hint: no decision may depend on it
/// alone.
pub trait Membership: Send + Sync + 'static {
    /// All known members including this node, one entry per node, ordered by (datacenter, node).
    fn members(&self) -> Vec<Member>;

    /// The members heard from recently, including this node.
    fn live(&self) -> Vec<Member> {
        self.members().into_iter().filter(|member| member.live).collect()
    }

    /// Watches `members`. The value changes whenever a member joins, leaves or publishes a new value.
    fn watch(&self) -> watch::Receiver<Vec<Member>>;

    /// Publishes a value of this node; the others receive it within a few gossip intervals.
    ///
    /// # Errors
    /// `ValueError` names the limit that was exceeded.
    fn set(&self, key: &str, value: &str) -> Result<(), ValueError>;
}

/// The values that this node publishes, within the limits.
#[derive(Debug, Clone, Default)]
pub(crate) struct OwnValues(BTreeMap<String, String>);

impl OwnValues {
    /// Returns whether anything changed.
    pub(crate) fn set(&mut self, key: &str, value: &str) -> Result<bool, ValueError> {
        if key.is_empty() || key.len() > KEY_LENGTH_MAX {
            let shown = key.chars().take(KEY_LENGTH_MAX).collect();
            return Err(ValueError::KeyLength { key: shown, got: key.len() });
        }
        if value.len() > VALUE_LENGTH_MAX {
            return Err(ValueError::ValueLength { key: key.to_owned(), got: value.len() });
        }
        if self.0.len() >= KEYS_MAX && !self.0.contains_key(key) {
            return Err(ValueError::TooManyKeys { key: key.to_owned() });
        }
        if self.0.get(key).map(String::as_str) == Some(value) {
            return Ok(false);
        }
        self.0.insert(key.to_owned(), value.to_owned());
        Ok(true)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_node_state_is_bounded() {
        let mut values = OwnValues::default();
        assert!(matches!(values.set("", "v"), Err(ValueError::KeyLength { got: 0, .. })));
        assert!(matches!(values.set(&"k".repeat(65), "v"), Err(ValueError::KeyLength { got: 65, .. })));
        assert!(matches!(values.set("k", &"v".repeat(1025)), Err(ValueError::ValueLength { got: 1025, .. })));
        for i in 0..KEYS_MAX {
            assert_eq!(values.set(&format!("k{i}"), "v"), Ok(true));
        }
        assert!(matches!(values.set("one more", "v"), Err(ValueError::TooManyKeys { .. })));
        assert_eq!(values.set("k0", &"w".repeat(VALUE_LENGTH_MAX)), Ok(true), "an existing key must stay writable");
        assert_eq!(values.iter().count(), KEYS_MAX);
    }

    #[test]
    fn publishing_an_equal_state_changes_nothing() {
        let mut values = OwnValues::default();
        assert_eq!(values.set("disk", "7"), Ok(true));
        assert_eq!(values.set("disk", "7"), Ok(false));
        assert_eq!(values.set("disk", "8"), Ok(true));
    }
}
