//! Decides from the mark of the last pass whether the rows of a bucket have to be read. This module does no I/O.
//!
//! Invariant: a mark only delays work. Each action is decided from the rows that a pass has just read.

use meridian_index::{BucketRow, DocumentKind, LifecycleMark, LifecyclePass};
use xxhash_rust::xxh3::xxh3_64;

/// A hash of everything besides the rows that the times in a mark depend on.
pub(crate) fn rules_of(bucket: &BucketRow, day_ms: u64) -> u64 {
    let text = |kind| bucket.settings.document(kind).unwrap_or("-");
    let (rules, expiring) = (text(DocumentKind::Lifecycle), text(DocumentKind::ExpiringObjects));
    let home = bucket.settings.home.map_or(0, |home| home.get());
    xxh3_64(format!("{day_ms} {home} {expiring} {rules}").as_bytes())
}

/// The pass to make, and the key after which it begins. `None` if the rows still have `revision`, and nothing is due.
pub(crate) fn next_pass(
    mark: &LifecycleMark,
    revision: u64,
    now_unix_ms: u64,
) -> Option<(LifecyclePass, Option<String>)> {
    match (&mark.unfinished, mark.finished) {
        (Some((pass, key)), _) => Some((*pass, Some(key.clone()))),
        (None, Some(last)) if last.revision == revision && now_unix_ms < last.removal_unix_ms => None,
        (None, _) => Some((LifecyclePass { revision, removal_unix_ms: u64::MAX, transition_unix_ms: u64::MAX }, None)),
    }
}

/// Whether a version may be due for a transition. New rows are left to the next pass, which reads them anyway.
pub(crate) fn may_move(mark: &LifecycleMark, now_unix_ms: u64) -> bool {
    let unfinished = mark.unfinished.as_ref().map(|(pass, _)| pass);
    mark.finished.is_none() || mark.finished.iter().chain(unfinished).any(|it| it.transition_unix_ms <= now_unix_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_read_again_only_when_they_have_changed_or_are_due() {
        let last = LifecyclePass { revision: 7, removal_unix_ms: 100, transition_unix_ms: 50 };
        let mut mark = LifecycleMark { rules: 1, finished: Some(last), unfinished: None };
        for (revision, now_unix_ms, reads) in [(7, 99, false), (7, 100, true), (8, 0, true)] {
            assert_eq!(next_pass(&mark, revision, now_unix_ms).is_some(), reads, "{revision} {now_unix_ms}");
        }
        assert_eq!((may_move(&mark, 49), may_move(&mark, 50)), (false, true));
        // A continued pass keeps its revision, so the rows that have changed behind it are read by the next.
        mark.unfinished = Some((last, "key".to_owned()));
        assert_eq!(next_pass(&mark, 8, 0), Some((last, Some("key".to_owned()))));
        assert!(next_pass(&LifecycleMark::default(), 0, 0).is_some() && may_move(&LifecycleMark::default(), 0));
    }
}
