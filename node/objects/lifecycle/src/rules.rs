//! The rules, and when they are due.

/// A day in milliseconds.
pub const DAY_MS: u64 = 24 * 3600 * 1000;

/// One enabled rule.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LifecycleRule {
    pub id: String,
    pub filter: LifecycleFilter,
    /// When the current version expires.
    pub expiration: Option<Expiry>,
    /// Removes a delete marker if no other version is left.
    pub lone_markers: bool,
    pub noncurrent: Option<NoncurrentExpiry>,
    /// The number of days after which an incomplete upload is aborted.
    pub abort_days: Option<u32>,
    pub transitions: Vec<TransitionRule>,
}

/// A move to another storage class.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransitionRule {
    pub class: String,
    pub time: TransitionTime,
    /// Versions with fewer bytes stay where they are.
    pub size_min: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransitionTime {
    Current(Expiry),
    Noncurrent(NoncurrentExpiry),
}

/// Selects objects; all conditions must hold.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LifecycleFilter {
    pub prefix: String,
    pub tags: Vec<(String, String)>,
    /// The object must be larger than this many bytes.
    pub size_above: Option<u64>,
    /// The object must be smaller than this many bytes.
    pub size_below: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expiry {
    /// Days after the write.
    Days(u32),
    /// Milliseconds since 1970.
    At(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NoncurrentExpiry {
    /// Days after a newer version replaced this one.
    pub days: u32,
    /// How many of the newest noncurrent versions are kept whatever their age.
    pub keep: u32,
}

impl LifecycleRule {
    /// Whether it removes versions, and not only uploads.
    pub(crate) fn removes(&self) -> bool {
        self.expiration.is_some() || self.lone_markers || self.noncurrent.is_some()
    }
}

impl LifecycleFilter {
    /// Whether the filter selects an object.
    pub fn covers(&self, key: &str, size: u64, tags: &[(String, String)]) -> bool {
        key.starts_with(&self.prefix)
            && self.tags.iter().all(|tag| tags.contains(tag))
            && self.size_above.is_none_or(|above| size > above)
            && self.size_below.is_none_or(|below| size < below)
    }

    /// Whether the filter has conditions other than a prefix. A rule with such a filter does not apply to delete
    /// markers.
    pub(crate) fn needs_object(&self) -> bool {
        !self.tags.is_empty() || self.size_above.is_some() || self.size_below.is_some()
    }
}

/// The due time of an action that happens `days` after `from_unix_ms`. `day_ms` is the length of a day, which tests
/// shorten. If `day_ms` equals `DAY_MS`, the due time is rounded up to midnight UTC, as in S3.
pub(crate) fn due_unix_ms(from_unix_ms: u64, days: u32, day_ms: u64) -> u64 {
    let due = from_unix_ms.saturating_add(u64::from(days).saturating_mul(day_ms));
    if day_ms == DAY_MS { due.div_ceil(DAY_MS).saturating_mul(DAY_MS) } else { due }
}

/// Returns the earliest time at which the current version of a key expires, and the id of the rule that sets this time.
/// The calculation always uses 24-hour days.
pub fn expiry_of<'r>(
    rules: &'r [LifecycleRule],
    key: &str,
    size: u64,
    tags: &[(String, String)],
    written_unix_ms: u64,
) -> Option<(u64, &'r str)> {
    let covering = rules.iter().filter(|rule| rule.filter.covers(key, size, tags));
    let due = covering.filter_map(|rule| Some((at(rule.expiration?, written_unix_ms, DAY_MS), rule.id.as_str())));
    due.min_by_key(|(at, _)| *at)
}

pub(crate) fn at(expiry: Expiry, written_unix_ms: u64, day_ms: u64) -> u64 {
    match expiry {
        Expiry::Days(days) => due_unix_ms(written_unix_ms, days, day_ms),
        Expiry::At(at) => at,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tag(key: &str, value: &str) -> (String, String) {
        (key.to_owned(), value.to_owned())
    }

    #[test]
    fn lifecycle_filters_require_all_their_conditions() {
        let filter = LifecycleFilter {
            prefix: "logs/".to_owned(),
            tags: vec![tag("a", "1")],
            size_above: Some(10),
            size_below: Some(20),
        };
        let tags = [tag("b", "2"), tag("a", "1")];
        for (key, size, tags, expected) in [
            ("logs/x", 15, &tags[..], true),
            ("log/x", 15, &tags[..], false),
            ("logs/x", 10, &tags[..], false),
            ("logs/x", 20, &tags[..], false),
            ("logs/x", 15, &tags[..1], false),
        ] {
            assert_eq!(filter.covers(key, size, tags), expected, "{key} {size} {tags:?}");
        }
        assert!(LifecycleFilter::default().covers("", 0, &[]));
    }

    #[test]
    fn lifecycle_days_end_at_midnight_unless_shortened_for_tests() {
        assert_eq!(due_unix_ms(DAY_MS + 1, 1, DAY_MS), 3 * DAY_MS);
        assert_eq!(due_unix_ms(DAY_MS, 1, DAY_MS), 2 * DAY_MS);
        assert_eq!(due_unix_ms(5, 2, 1000), 2005);
        assert_eq!(due_unix_ms(u64::MAX, 1, 1000), u64::MAX);
    }

    #[test]
    fn the_earliest_expiry_is_reported_with_its_rule() {
        let rule = |id: &str, expiration| LifecycleRule {
            id: id.to_owned(),
            expiration: Some(expiration),
            ..LifecycleRule::default()
        };
        let rules =
            [rule("late", Expiry::Days(9)), rule("soon", Expiry::Days(1)), rule("date", Expiry::At(5 * DAY_MS))];
        assert_eq!(expiry_of(&rules, "k", 1, &[], 1), Some((2 * DAY_MS, "soon")));
        assert_eq!(expiry_of(&rules, "k", 1, &[], 6 * DAY_MS), Some((5 * DAY_MS, "date")));
        assert_eq!(expiry_of(&[LifecycleRule::default()], "k", 1, &[], 1), None);
    }
}
