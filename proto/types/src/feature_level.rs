//! Feature levels determine which format versions of commands and rows may be written while the nodes run different
//! releases.
//!
//! A release that introduces a new version of a durable format raises [`FeatureLevel::NEWEST`]. That release can always
//! read the new version, but writes the new version only when all members (the nodes, or for the replication log the
//! datacenters) understand the new level. So nodes can be upgraded one at a time. An upgraded node can be rolled back
//! as long as at least one node has not been upgraded. See docs/formats/README.md.

use serde::{Deserialize, Serialize};

/// Identifies all stored and transmitted formats together. A node refuses a data directory, and the requests of a node,
/// with another number. Until release 0.1.0, raise it with every change of a format. After that, use feature levels.
pub const FORMAT_NUMBER: u32 = 7;

/// Identifies the set of command and row formats that a release understands. A release also understands all lower
/// levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FeatureLevel(pub u16);

impl FeatureLevel {
    /// Every node has this level from its first start.
    pub const FIRST: Self = Self(1);
    /// The level of this release.
    pub const NEWEST: Self = Self::FIRST;
    /// The level of a pretended next release, for tests of upgrades. It changes only the version of the control group's
    /// commands. A node has it only with the setting `node.test_only_feature_level`.
    pub const ARTIFICIAL: Self = Self(Self::NEWEST.0 + 1);

    /// Returns the newest level that all members understand. A member whose level is unknown has the first.
    pub fn in_force(members: impl IntoIterator<Item = Option<Self>>) -> Self {
        members.into_iter().map(Option::unwrap_or_default).min().unwrap_or_default()
    }
}

impl Default for FeatureLevel {
    fn default() -> Self {
        Self::FIRST
    }
}

impl std::fmt::Display for FeatureLevel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_level_in_force_is_the_lowest_level_of_any_member() {
        let in_force =
            |levels: &[Option<u16>]| FeatureLevel::in_force(levels.iter().map(|level| level.map(FeatureLevel))).0;
        assert_eq!(in_force(&[Some(3), Some(2), Some(5)]), 2);
        assert_eq!(in_force(&[Some(3), None]), 1);
        assert_eq!(in_force(&[]), 1);
    }
}
