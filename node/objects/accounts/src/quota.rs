//! The quota of a bucket or an account, and the form in which the catalog stores it. `meridian-object` enforces it.

use std::fmt;
use std::str::FromStr;

use meridian_index::{BucketRow, DocumentKind, MemberKind, Profile, Stored, UserRow};

/// The most that a bucket or an account may store. A field that is `None` sets no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Quota {
    pub bytes: Option<u64>,
    /// The maximum number of objects. Every version counts.
    pub objects: Option<u64>,
}

impl Quota {
    pub fn of_bucket(row: &BucketRow) -> Self {
        row.settings.document(DocumentKind::Quota).and_then(|text| text.parse().ok()).unwrap_or_default()
    }

    pub fn of_user(row: &UserRow) -> Self {
        let text = row.profile.document.as_deref().filter(|_| is_account(&row.profile));
        text.and_then(|text| text.parse().ok()).unwrap_or_default()
    }

    /// The text that the catalog stores, or `None` if no limit is set.
    pub fn text(self) -> Option<String> {
        (self != Self::default()).then(|| self.to_string())
    }

    /// Whether `added` may be stored in addition to `used`.
    pub fn allows(self, used: Stored, added: Stored) -> bool {
        let fits = |used: u64, added: u64, limit: Option<u64>| {
            added == 0 || limit.is_none_or(|limit| used.saturating_add(added) <= limit)
        };
        fits(used.bytes, added.bytes, self.bytes) && fits(used.count, added.count, self.objects)
    }
}

/// The form in which the catalog stores a quota: `bytes=1073741824 objects=1000`. Both limits are optional.
impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limits = [("bytes", self.bytes), ("objects", self.objects)];
        let set = limits.iter().filter_map(|(name, limit)| Some(format!("{name}={}", (*limit)?)));
        f.write_str(&set.collect::<Vec<_>>().join(" "))
    }
}

impl FromStr for Quota {
    type Err = std::num::ParseIntError;

    /// Ignores unknown limits, because a newer release may have written them.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut quota = Self::default();
        for (name, limit) in text.split(' ').filter_map(|word| word.split_once('=')) {
            match name {
                "bytes" => quota.bytes = Some(limit.parse()?),
                "objects" => quota.objects = Some(limit.parse()?),
                _ => {}
            }
        }
        Ok(quota)
    }
}

pub(crate) fn is_account(profile: &Profile) -> bool {
    profile.account.is_none() && profile.kind == MemberKind::User
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotas_round_trip_through_their_text_form() {
        for (bytes, objects) in [(None, None), (Some(0), None), (None, Some(7)), (Some(1 << 40), Some(9))] {
            let quota = Quota { bytes, objects };
            assert_eq!(quota.to_string().parse(), Ok(quota));
        }
        assert_eq!("bytes=5 later=x".parse(), Ok(Quota { bytes: Some(5), objects: None }));
        assert!("bytes=x".parse::<Quota>().is_err());
    }

    #[test]
    fn a_write_that_adds_nothing_is_allowed_above_the_quota() {
        let quota = Quota { bytes: Some(10), objects: Some(2) };
        let stored = |count, bytes| Stored { count, bytes };
        assert!(quota.allows(stored(1, 5), stored(1, 5)) && !quota.allows(stored(1, 5), stored(1, 6)));
        assert!(!quota.allows(stored(2, 5), stored(1, 0)));
        assert!(quota.allows(stored(9, 99), stored(0, 0)));
    }
}
