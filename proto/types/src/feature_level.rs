//! Feature levels determine which format versions of commands and rows may be written while the nodes run different
//! releases.
//!
//! A release that introduces a new version of a durable format raises [`FeatureLevel::NEWEST`]. That release can always
//! read the new version, but writes the new version only when all members (the nodes, or for the replication log the
//! datacenters) understand the new level. So nodes can be upgraded one at a time. An upgraded node can be rolled back
//! as long as at least one node has not been upgraded. See docs/formats/README.md.

use serde::{Deserialize, Serialize};

/// Identifies the formats of the first level. A node refuses a data directory, and the requests of a node, with another
/// number, which development builds before the first release had. It never changes again.
pub const FORMAT_NUMBER: u32 = 7;

/// Identifies the set of command and row formats that a release understands. A release also understands all lower
/// levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FeatureLevel(pub u16);

/// A new feature was used before all nodes understood it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error(
    "this needs feature level {needed}, and level {in_force} is in force: upgrade every node, remove the setting \
     node.feature_level_max, and wait until `meridian status --json` shows the new level"
)]
pub struct NotInForce {
    pub needed: FeatureLevel,
    pub in_force: FeatureLevel,
}

impl FeatureLevel {
    /// Every node has this level from its first start.
    pub const FIRST: Self = Self(1);
    /// The level of this release.
    pub const NEWEST: Self = Self(2);
    /// The level of a pretended next release, for tests of upgrades. It adds a field to the rows of buckets. A node has
    /// it only with the setting `node.test_only_feature_level`. It is far from `NEWEST`, so that the bytes of the real
    /// next release are never read as its own.
    pub const ARTIFICIAL: Self = Self(200);

    /// Whether this release can read the formats of the level.
    pub fn is_known(self) -> bool {
        (Self::FIRST..=Self::NEWEST).contains(&self) || self == Self::ARTIFICIAL
    }

    /// The level as the version of a format.
    pub fn as_byte(self) -> u8 {
        u8::try_from(self.0).expect("the levels that a node writes fit into a byte")
    }

    /// Checks that something of this level may be used.
    ///
    /// # Errors
    /// The level is above `in_force`.
    pub fn require(self, in_force: Self) -> Result<(), NotInForce> {
        if self <= in_force { Ok(()) } else { Err(NotInForce { needed: self, in_force }) }
    }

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
