//! Converts lifecycle documents to the rules that the store applies, and builds the response headers that show when an
//! object expires or an upload is aborted.
//!
//! Invariants: only enabled rules apply. A document that can't be parsed has no rules, and an error is logged.

use futures::FutureExt;
use http::Extensions;
use meridian_lifecycle::{
    Expiry, LifecycleFilter, LifecycleRule, NoncurrentExpiry, TransitionRule, TransitionTime, expiry_of,
};
use meridian_object::{BucketRow, DocumentKind, ObjectInfo};
use s3s::dto;

use crate::object::ObjectGateway;
use crate::object::restore::is_restorable;
use crate::protocol::context::context_of;
use crate::protocol::document_xml::from_text;
use crate::protocol::lifecycle_marks::SIZE_MIN_VARIES;
use crate::protocol::version_ids::plain_read;
use crate::protocol::wire_values::{http_date, unix_ms};

const DAY_MS: u64 = 24 * 3600 * 1000;
/// By default, smaller objects are not moved to another class, as in S3.
const TRANSITION_SIZE_MIN: u64 = 128 << 10;

/// The enabled rules of a document.
pub fn lifecycle_rules(text: &str) -> Vec<LifecycleRule> {
    match from_text::<dto::BucketLifecycleConfiguration>(text) {
        Ok(document) => {
            let enabled = document.rules.iter().filter(|rule| rule.status.as_str() == "Enabled");
            enabled.map(|rule| rule_of(rule, text.starts_with(SIZE_MIN_VARIES))).collect()
        }
        Err(failure) => {
            tracing::error!(%failure, "a stored lifecycle document can't be read; its rules are ignored");
            Vec::new()
        }
    }
}

fn days(days: Option<i32>) -> Option<u32> {
    days.and_then(|days| u32::try_from(days).ok())
}

fn rule_of(rule: &dto::LifecycleRule, size_min_varies: bool) -> LifecycleRule {
    let expiration = rule.expiration.as_ref();
    let by_days = expiration.and_then(|it| days(it.days)).map(Expiry::Days);
    let by_date = || expiration.and_then(|it| it.date.as_ref()).map(|date| Expiry::At(unix_ms(date)));
    let abort = rule.abort_incomplete_multipart_upload.as_ref();
    LifecycleRule {
        id: rule.id.clone().unwrap_or_default(),
        filter: filter_of(rule),
        expiration: by_days.or_else(by_date),
        lone_markers: expiration.is_some_and(|it| it.expired_object_delete_marker == Some(true)),
        noncurrent: rule.noncurrent_version_expiration.as_ref().map(|it| NoncurrentExpiry {
            days: days(it.noncurrent_days).unwrap_or(0),
            keep: days(it.newer_noncurrent_versions).unwrap_or(0),
        }),
        abort_days: abort.and_then(|it| days(it.days_after_initiation)),
        transitions: transitions_of(rule, size_min_varies),
    }
}

fn transitions_of(rule: &dto::LifecycleRule, size_min_varies: bool) -> Vec<TransitionRule> {
    let current = rule.transitions.iter().flatten().filter_map(|it| {
        let time = days(it.days).map(Expiry::Days).or_else(|| Some(Expiry::At(unix_ms(it.date.as_ref()?))))?;
        Some((it.storage_class.as_ref()?.as_str(), TransitionTime::Current(time)))
    });
    let older = rule.noncurrent_version_transitions.iter().flatten().filter_map(|it| {
        let time =
            NoncurrentExpiry { days: days(it.noncurrent_days)?, keep: days(it.newer_noncurrent_versions).unwrap_or(0) };
        Some((it.storage_class.as_ref()?.as_str(), TransitionTime::Noncurrent(time)))
    });
    let LifecycleFilter { size_above, size_below, .. } = filter_of(rule);
    let transitions = current.chain(older).map(|(class, time)| {
        let takes_small = size_above.or(size_below).is_some() || (size_min_varies && is_restorable(class));
        TransitionRule { class: class.to_owned(), time, size_min: if takes_small { 0 } else { TRANSITION_SIZE_MIN } }
    });
    transitions.collect()
}

fn filter_of(rule: &dto::LifecycleRule) -> LifecycleFilter {
    let size = |size: Option<i64>| size.and_then(|size| u64::try_from(size).ok());
    let pair = |tag: &dto::Tag| (tag.key.clone().unwrap_or_default(), tag.value.clone().unwrap_or_default());
    let Some(filter) = &rule.filter else {
        return LifecycleFilter { prefix: rule.prefix.clone().unwrap_or_default(), ..LifecycleFilter::default() };
    };
    match &filter.and {
        Some(and) => LifecycleFilter {
            prefix: and.prefix.clone().unwrap_or_default(),
            tags: and.tags.iter().flatten().map(pair).collect(),
            size_above: size(and.object_size_greater_than),
            size_below: size(and.object_size_less_than),
        },
        None => LifecycleFilter {
            prefix: filter.prefix.clone().unwrap_or_default(),
            tags: filter.tag.iter().map(pair).collect(),
            size_above: size(filter.object_size_greater_than),
            size_below: size(filter.object_size_less_than),
        },
    }
}

/// The `x-amz-expiration` header of a current version. It states when the version expires, and by which rule.
pub(crate) fn expiration_header(bucket: Option<&BucketRow>, info: &ObjectInfo) -> Option<String> {
    let tags = &info.attributes.tags;
    expiration_of(bucket?, info.key.as_str(), info.size, tags, info.last_modified_unix_ms)
}

/// Like `expiration_header`, for a version that has just been written and has no `ObjectInfo`.
pub(crate) fn expiration_of(
    bucket: &BucketRow,
    key: &str,
    size: u64,
    tags: &[(String, String)],
    written_unix_ms: u64,
) -> Option<String> {
    let rules = lifecycle_rules(bucket.settings.document(DocumentKind::Lifecycle)?);
    let (at, id) = expiry_of(&rules, key, size, tags, written_unix_ms)?;
    Some(format!("expiry-date=\"{}\", rule-id=\"{id}\"", http_date(at)))
}

impl ObjectGateway {
    /// The `x-amz-expiration` header for an object that was just created by a copy or a multipart upload. Rules can
    /// depend on tags, and these requests do not contain all of the object's tags, so the object's metadata is read
    /// back.
    pub(crate) async fn expiration_of_new(&self, extensions: &Extensions, key: &str) -> Option<String> {
        let row = context_of(extensions)?.granted.bucket()?;
        row.settings.document(DocumentKind::Lifecycle)?;
        let read = plain_read(row.name.clone(), key, None).ok()?;
        // If the read fails, omit the header and return no error, because the write has already succeeded.
        let found = self.objects.head(read).boxed().await.ok()?;
        expiration_header(Some(row), &found.info)
    }
}

/// The time at which an incomplete upload is aborted, and the id of the rule that aborts it. The time is rounded up to
/// the next midnight UTC.
pub(crate) fn abort_of(bucket: &BucketRow, key: &str, initiated_unix_ms: u64) -> Option<(u64, String)> {
    let rules = lifecycle_rules(bucket.settings.document(DocumentKind::Lifecycle)?);
    abort_by(&rules, key, initiated_unix_ms)
}

fn abort_by(rules: &[LifecycleRule], key: &str, initiated_unix_ms: u64) -> Option<(u64, String)> {
    let rules = rules.iter().filter(|rule| key.starts_with(&rule.filter.prefix));
    let (days, id) = rules.filter_map(|rule| Some((rule.abort_days?, rule.id.clone()))).min()?;
    let at = initiated_unix_ms.saturating_add(u64::from(days) * DAY_MS);
    Some((at.div_ceil(DAY_MS) * DAY_MS, id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mark_changes_the_minimum_size_of_transitions() {
        let text = "<LifecycleConfiguration><Rule><Status>Enabled</Status><Filter/><Transition><Days>1</Days>\
            <StorageClass>GLACIER</StorageClass></Transition></Rule></LifecycleConfiguration>";
        for (marks, size_min) in [("", Some(131_072)), ("<!--varies_by_storage_class-->", Some(0))] {
            let rules = lifecycle_rules(&format!("{marks}{text}"));
            assert_eq!(rules[0].transitions.first().map(|it| it.size_min), size_min, "{marks}");
        }
    }

    #[test]
    fn all_fields_of_enabled_rules_are_parsed() {
        let text = "<LifecycleConfiguration>\
            <Rule><ID>a</ID><Status>Enabled</Status><Filter><And><Prefix>p/</Prefix>\
            <Tag><Key>k</Key><Value>v</Value></Tag>\
            <ObjectSizeGreaterThan>5</ObjectSizeGreaterThan></And></Filter><Expiration><Days>3</Days></Expiration>\
            <NoncurrentVersionExpiration><NoncurrentDays>2</NoncurrentDays>\
            <NewerNoncurrentVersions>4</NewerNoncurrentVersions></NoncurrentVersionExpiration></Rule>\
            <Rule><ID>b</ID><Status>Disabled</Status><Prefix/><Expiration><Days>1</Days></Expiration></Rule>\
            <Rule><ID>c</ID><Status>Enabled</Status><Prefix>q</Prefix>\
            <Expiration><Date>1970-01-03T00:00:00Z</Date></Expiration></Rule>\
            <Rule><ID>d</ID><Status>Enabled</Status><Filter/>\
            <Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>\
            <AbortIncompleteMultipartUpload><DaysAfterInitiation>7</DaysAfterInitiation>\
            </AbortIncompleteMultipartUpload></Rule></LifecycleConfiguration>";
        let rules = lifecycle_rules(text);
        assert_eq!(rules.iter().map(|rule| rule.id.as_str()).collect::<Vec<_>>(), ["a", "c", "d"]);
        assert_eq!(
            rules[0].filter,
            LifecycleFilter {
                prefix: "p/".to_owned(),
                tags: vec![("k".to_owned(), "v".to_owned())],
                size_above: Some(5),
                size_below: None,
            }
        );
        assert_eq!(rules[0].expiration, Some(Expiry::Days(3)));
        assert_eq!(rules[0].noncurrent, Some(NoncurrentExpiry { days: 2, keep: 4 }));
        assert_eq!((rules[1].filter.prefix.as_str(), rules[1].expiration), ("q", Some(Expiry::At(2 * 86_400_000))));
        assert!(rules[2].lone_markers && rules[2].expiration.is_none() && rules[2].abort_days == Some(7));
        assert!(lifecycle_rules("<a").is_empty());
        assert_eq!(abort_by(&rules, "k", 5), Some((8 * DAY_MS, "d".to_owned())), "must round up to midnight");
        assert_eq!(abort_by(&rules[..2], "k", 5), None);
    }
}
