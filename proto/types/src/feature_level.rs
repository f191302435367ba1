//! Which versions of commands and rows may be written while nodes of several releases run.
//!
//! A release that introduces a new version of a durable format raises [`FeatureLevel::NEWEST`]. It can read the new
//! version from the start, but writes it only when all members understand that level. So nodes can be upgraded one at a
//! time, and rolled back until the last one has been upgraded. docs/formats/README.md lists the levels.

use serde::{Deserialize, Serialize};

/// Identifies the set of command and row formats that a release understands. A release also understands all lower
/// levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct FeatureLevel(pub u16);

impl FeatureLevel {
    /// The level of this release.
    pub const NEWEST: Self = Self(2);

    /// Returns the newest level that all members understand. A member whose level is unknown counts as level 0, that of
    /// the first release.
    pub fn in_force(members: impl IntoIterator<Item = Option<Self>>) -> Self {
        members.into_iter().map(Option::unwrap_or_default).min().unwrap_or_default()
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
    fn the_member_that_understands_least_decides() {
        let in_force =
            |levels: &[Option<u16>]| FeatureLevel::in_force(levels.iter().map(|level| level.map(FeatureLevel))).0;
        assert_eq!(in_force(&[Some(3), Some(2), Some(5)]), 2);
        assert_eq!(in_force(&[Some(3), None]), 0);
        assert_eq!(in_force(&[]), 0);
    }
}
