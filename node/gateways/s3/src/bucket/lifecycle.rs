//! Stores and returns lifecycle configurations. They are validated as in S3. A rule without an id gets a generated one.
//!
//! In the S3 API, the minimum object size for transitions is in a header, not in the XML document. If this setting
//! differs from S3's default, it is stored as an XML comment before the document. Responses must include the setting,
//! because clients poll until they read the value that they have set.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/API_PutBucketLifecycleConfiguration.html>

use std::collections::{BTreeSet, HashSet};

use meridian_object::{DocumentKind, STANDARD_CLASS, is_class_name};
use s3s::dto;
use s3s::dto::TimestampFormat;
use s3s::{S3Error, S3ErrorCode, S3Request, S3Response, S3Result};

use crate::auth::authorized::{bucket_row, failed};
use crate::bucket::BucketGateway;
use crate::bucket::documents::{check_tag_texts, fingerprint};
use crate::protocol::document_xml::{from_text, to_text};
use crate::protocol::errors::{error, invalid_request, malformed_xml};
use crate::protocol::lifecycle_marks::SIZE_MIN_VARIES;
use crate::protocol::wire_values::format_timestamp;

/// Maximum number of rules in one configuration, as in S3.
const RULES_MAX: usize = 1000;
/// Maximum length of a rule's id in characters, as in S3.
const ID_LENGTH_MAX: usize = 255;
/// Maximum number of noncurrent versions that a rule may keep, as in S3.
const NEWER_VERSIONS_MAX: i32 = 100;
/// Minimum age of an object in days for a transition to an infrequent-access storage class, as in S3.
const INFREQUENT_DAYS_MIN: i32 = 30;
/// Maximum number of tags in one filter.
const FILTER_TAGS_MAX: usize = 10;
/// The two settings for the minimum object size of transitions: S3's default, and the only alternative.
const SIZE_MIN_DEFAULT: &str = "all_storage_classes_128K";
const SIZE_MIN_OTHER: &str = "varies_by_storage_class";

impl BucketGateway {
    pub(crate) async fn on_put_bucket_lifecycle_configuration(
        &self,
        request: S3Request<dto::PutBucketLifecycleConfigurationInput>,
    ) -> S3Result<S3Response<dto::PutBucketLifecycleConfigurationOutput>> {
        let S3Request { input, extensions, .. } = request;
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let size_min = input.transition_default_minimum_object_size;
        let mark = match size_min.as_ref().map_or(SIZE_MIN_DEFAULT, |size_min| size_min.as_str()) {
            SIZE_MIN_DEFAULT => "",
            SIZE_MIN_OTHER => SIZE_MIN_VARIES,
            other => return Err(invalid_request(format!("Invalid TransitionDefaultMinimumObjectSize found: {other}"))),
        };
        let lifecycle = checked_lifecycle(input.lifecycle_configuration.ok_or_else(malformed_xml)?)?;
        for class in target_classes(&lifecycle) {
            self.objects.buckets().transition_target(&row, class).await.map_err(failed(&extensions))?;
        }
        let text = [mark, &to_text(&lifecycle)?].concat();
        let transition_default_minimum_object_size = Some(size_min_of(&text));
        self.set_document(&extensions, &row.name, DocumentKind::Lifecycle, Some(text)).await?;
        Ok(S3Response::new(dto::PutBucketLifecycleConfigurationOutput { transition_default_minimum_object_size }))
    }

    pub(crate) async fn on_get_bucket_lifecycle_configuration(
        &self,
        request: S3Request<dto::GetBucketLifecycleConfigurationInput>,
    ) -> S3Result<S3Response<dto::GetBucketLifecycleConfigurationOutput>> {
        let expected = request.input.expected_bucket_owner.as_deref();
        let row = bucket_row(&self.objects, &request.extensions, &request.input.bucket, expected).await?;
        let absent = || error(S3ErrorCode::NoSuchLifecycleConfiguration, "The lifecycle configuration does not exist");
        let text = row.settings.document(DocumentKind::Lifecycle).ok_or_else(absent)?;
        let lifecycle: dto::BucketLifecycleConfiguration = from_text(text)?;
        Ok(S3Response::new(dto::GetBucketLifecycleConfigurationOutput {
            rules: Some(lifecycle.rules),
            transition_default_minimum_object_size: Some(size_min_of(text)),
        }))
    }
}

/// The classes that the enabled rules move versions to.
fn target_classes(lifecycle: &dto::BucketLifecycleConfiguration) -> BTreeSet<&str> {
    let rules = lifecycle.rules.iter().filter(|rule| rule.status.as_str() == "Enabled");
    let current = rules.clone().flat_map(|rule| rule.transitions.iter().flatten()).map(|it| &it.storage_class);
    let older = rules.flat_map(|rule| rule.noncurrent_version_transitions.iter().flatten()).map(|it| &it.storage_class);
    current.chain(older).flatten().map(|class| class.as_str()).collect()
}

fn size_min_of(text: &str) -> dto::TransitionDefaultMinimumObjectSize {
    let is_other = text.starts_with(SIZE_MIN_VARIES);
    dto::TransitionDefaultMinimumObjectSize::from_static(if is_other { SIZE_MIN_OTHER } else { SIZE_MIN_DEFAULT })
}

/// # Errors
/// `MalformedXML`, `InvalidArgument`, `InvalidRequest`, as in S3.
pub(crate) fn checked_lifecycle(
    mut lifecycle: dto::BucketLifecycleConfiguration,
) -> S3Result<dto::BucketLifecycleConfiguration> {
    if lifecycle.rules.is_empty() || lifecycle.rules.len() > RULES_MAX {
        return Err(malformed_xml());
    }
    let mut ids = HashSet::new();
    for rule in &mut lifecycle.rules {
        check_rule(rule)?;
        let id = match rule.id.take().filter(|id| !id.is_empty()) {
            Some(id) => id,
            None => made_id(rule)?,
        };
        if id.chars().count() > ID_LENGTH_MAX {
            return Err(invalid("ID length should not exceed allowed limit of 255"));
        }
        if !ids.insert(id.clone()) {
            return Err(invalid("Rule ID must be unique. Found same ID for more than one rule"));
        }
        rule.id = Some(id);
    }
    Ok(lifecycle)
}

fn check_rule(rule: &dto::LifecycleRule) -> S3Result<()> {
    if !matches!(rule.status.as_str(), "Enabled" | "Disabled") {
        return Err(malformed_xml());
    }
    let (tagged, sized) = check_filter(rule)?;
    let acts = rule.expiration.is_some()
        || rule.noncurrent_version_expiration.is_some()
        || rule.abort_incomplete_multipart_upload.is_some()
        || rule.transitions.as_ref().is_some_and(|transitions| !transitions.is_empty())
        || rule.noncurrent_version_transitions.as_ref().is_some_and(|transitions| !transitions.is_empty());
    if !acts {
        return Err(invalid_request("At least one action needs to be specified in a rule"));
    }
    if let Some(expiration) = &rule.expiration {
        check_expiration(expiration)?;
        if expiration.expired_object_delete_marker.is_some() && tagged {
            return Err(invalid_request("ExpiredObjectDeleteMarker cannot be specified with Tags"));
        }
    }
    if let Some(noncurrent) = &rule.noncurrent_version_expiration {
        if noncurrent.noncurrent_days.is_none() && noncurrent.newer_noncurrent_versions.is_none() {
            return Err(malformed_xml());
        }
        positive("NoncurrentDays for NoncurrentVersionExpiration", noncurrent.noncurrent_days)?;
        check_newer(noncurrent.newer_noncurrent_versions)?;
    }
    if let Some(abort) = &rule.abort_incomplete_multipart_upload {
        if tagged || sized {
            return Err(invalid_request("AbortIncompleteMultipartUpload cannot be specified with Tags or sizes"));
        }
        match abort.days_after_initiation {
            None => return Err(malformed_xml()),
            days => positive("DaysAfterInitiation for AbortIncompleteMultipartUpload", days)?,
        }
    }
    check_transitions(rule)
}

/// Validates a rule's filter. Returns whether it filters by tags, and whether it filters by size.
fn check_filter(rule: &dto::LifecycleRule) -> S3Result<(bool, bool)> {
    let Some(filter) = &rule.filter else {
        return if rule.prefix.is_some() { Ok((false, false)) } else { Err(malformed_xml()) };
    };
    if rule.prefix.is_some() {
        return Err(malformed_xml());
    }
    let given = [
        filter.prefix.is_some(),
        filter.tag.is_some(),
        filter.and.is_some(),
        filter.object_size_greater_than.is_some(),
        filter.object_size_less_than.is_some(),
    ];
    if given.iter().filter(|given| **given).count() > 1 {
        return Err(malformed_xml());
    }
    let mut tags: Vec<&dto::Tag> = filter.tag.iter().collect();
    let (mut above, mut below) = (filter.object_size_greater_than, filter.object_size_less_than);
    if let Some(and) = &filter.and {
        tags.extend(and.tags.iter().flatten());
        (above, below) = (and.object_size_greater_than, and.object_size_less_than);
    }
    let pair = |tag: &&dto::Tag| Some((tag.key.clone()?, tag.value.clone()?));
    let pairs: Option<Vec<(String, String)>> = tags.iter().map(pair).collect();
    let pairs = pairs.ok_or_else(malformed_xml)?;
    if pairs.iter().map(|(name, _)| name).collect::<BTreeSet<_>>().len() < pairs.len() {
        return Err(invalid_request("Duplicate Tag Keys are not allowed."));
    }
    check_tag_texts(&pairs, FILTER_TAGS_MAX)?;
    if above.is_some_and(|size| size < 0) || below.is_some_and(|size| size < 1) {
        return Err(invalid("ObjectSize must be positive"));
    }
    if let (Some(above), Some(below)) = (above, below)
        && above >= below
    {
        return Err(invalid("ObjectSizeLessThan has to be a value greater than ObjectSizeGreaterThan"));
    }
    Ok((!tags.is_empty(), above.is_some() || below.is_some()))
}

fn check_expiration(expiration: &dto::LifecycleExpiration) -> S3Result<()> {
    let given =
        [expiration.days.is_some(), expiration.date.is_some(), expiration.expired_object_delete_marker.is_some()];
    if given.iter().filter(|given| **given).count() != 1 {
        return Err(malformed_xml());
    }
    positive("Days for Expiration action", expiration.days)?;
    expiration.date.as_ref().map_or(Ok(()), |date| check_midnight("Date", date))
}

fn check_transitions(rule: &dto::LifecycleRule) -> S3Result<()> {
    let expiration = rule.expiration.as_ref();
    let transitions = || rule.transitions.iter().flatten();
    let by_date = transitions().any(|it| it.date.is_some()) || expiration.is_some_and(|it| it.date.is_some());
    let by_days = transitions().any(|it| it.days.is_some()) || expiration.is_some_and(|it| it.days.is_some());
    if by_date && by_days {
        let text = "Found mixed 'Date' and 'Days' based Expiration and Transition actions in lifecycle rule";
        return Err(invalid_request(text));
    }
    let mut classes = HashSet::new();
    for transition in rule.transitions.iter().flatten() {
        let class = transition.storage_class.as_ref().ok_or_else(malformed_xml)?;
        check_class(class.as_str())?;
        if !classes.insert(class.as_str()) {
            let text =
                format!("'StorageClass' must be different for 'Transition' actions in same 'Rule': {}", class.as_str());
            return Err(invalid_request(text));
        }
        match (transition.days, &transition.date) {
            (Some(days), None) if days < 0 => return Err(invalid("'Days' for Transition action must be nonnegative")),
            (Some(days), None) if days < INFREQUENT_DAYS_MIN && is_infrequent(class.as_str()) => {
                return Err(invalid(&format!(
                    "'Days' in Transition action must be greater than or equal to {INFREQUENT_DAYS_MIN} for \
                     storageClass '{}'",
                    class.as_str()
                )));
            }
            (Some(_), None) => {}
            (None, Some(date)) => check_midnight("Date", date)?,
            _ => return Err(malformed_xml()),
        }
        if let (Some(days), Some(expires)) = (transition.days, rule.expiration.as_ref().and_then(|one| one.days))
            && days >= expires
        {
            let text = "'Days' in the Expiration action must be greater than 'Days' in the Transition action";
            return Err(invalid(text));
        }
    }
    for transition in rule.noncurrent_version_transitions.iter().flatten() {
        check_class(transition.storage_class.as_ref().ok_or_else(malformed_xml)?.as_str())?;
        check_newer(transition.newer_noncurrent_versions)?;
        if transition.noncurrent_days.is_none_or(|days| days < 0) {
            return Err(invalid("'NoncurrentDays' for NoncurrentVersionTransition action must be nonnegative"));
        }
    }
    Ok(())
}

fn check_newer(count: Option<i32>) -> S3Result<()> {
    match count {
        None | Some(1..=NEWER_VERSIONS_MAX) => Ok(()),
        Some(_) => Err(invalid("NewerNoncurrentVersions must be between 1 and 100")),
    }
}

fn is_infrequent(class: &str) -> bool {
    matches!(class, "STANDARD_IA" | "ONEZONE_IA")
}

fn check_class(class: &str) -> S3Result<()> {
    if is_class_name(class) && class != STANDARD_CLASS { Ok(()) } else { Err(malformed_xml()) }
}

fn check_midnight(what: &str, date: &dto::Timestamp) -> S3Result<()> {
    let text = format_timestamp(date, TimestampFormat::DateTime).unwrap_or_default();
    if text.contains("T00:00:00") { Ok(()) } else { Err(invalid(&format!("'{what}' must be at midnight GMT"))) }
}

fn positive(what: &str, days: Option<i32>) -> S3Result<()> {
    match days {
        Some(days) if days <= 0 => Err(invalid(&format!("'{what}' must be a positive integer"))),
        _ => Ok(()),
    }
}

/// Generates an id for a rule that has none. The id is a hash of the rule, so the same rule gets the same id.
fn made_id(rule: &dto::LifecycleRule) -> S3Result<String> {
    let lifecycle = dto::BucketLifecycleConfiguration { rules: vec![rule.clone()] };
    Ok(format!("rule-{}", fingerprint([to_text(&lifecycle)?.as_str()])))
}

fn invalid(text: &str) -> S3Error {
    error(S3ErrorCode::InvalidArgument, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(rules: &[&str]) -> Result<Vec<String>, String> {
        let rules: String = rules.iter().map(|rule| format!("<Rule>{rule}</Rule>")).collect();
        let text = format!("<LifecycleConfiguration>{rules}</LifecycleConfiguration>");
        let code = |failure: S3Error| failure.code().as_str().to_owned();
        let lifecycle = checked_lifecycle(from_text(&text).map_err(code)?).map_err(code)?;
        Ok(lifecycle.rules.into_iter().filter_map(|rule| rule.id).collect())
    }

    const DAYS: &str = "<Expiration><Days>1</Days></Expiration>";
    const ON: &str = "<Status>Enabled</Status>";

    #[test]
    fn rules_are_refused_as_s3_refuses_them() {
        for (rule, expected) in [
            (format!("<ID>{}</ID><Prefix>a/</Prefix>{ON}{DAYS}", "x".repeat(256)), "InvalidArgument"),
            (format!("<Prefix>a/</Prefix><Status>enabled</Status>{DAYS}"), "MalformedXML"),
            (format!("<Prefix>a/</Prefix>{ON}"), "InvalidRequest"),
            (format!("{ON}{DAYS}"), "MalformedXML"),
            (format!("<Prefix/>{ON}<Expiration><Days>0</Days></Expiration>"), "InvalidArgument"),
            (format!("<Prefix/>{ON}<Expiration><Days>-1</Days></Expiration>"), "InvalidArgument"),
            (format!("<Prefix/>{ON}<Expiration><Date>20200101</Date></Expiration>"), "MalformedXML"),
            (format!("<Prefix/>{ON}<Expiration><Date>2030-01-01T01:00:00Z</Date></Expiration>"), "InvalidArgument"),
            (format!("<Prefix/>{ON}<Expiration/>"), "MalformedXML"),
            (format!("<Prefix/><Filter/>{ON}{DAYS}"), "MalformedXML"),
            (
                format!("<Prefix/>{ON}<Transition><Days>1</Days><StorageClass>STANDARD</StorageClass></Transition>"),
                "MalformedXML",
            ),
            (format!("<Prefix/>{ON}<AbortIncompleteMultipartUpload/>"), "MalformedXML"),
            (
                format!(
                    "<Filter><Tag><Key>a</Key><Value>b</Value></Tag></Filter>{ON}\
                     <Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>"
                ),
                "InvalidRequest",
            ),
        ] {
            assert_eq!(check(&[&rule]), Err(expected.to_owned()), "{rule}");
        }
    }

    #[test]
    fn a_document_with_a_leading_comment_is_parsed() {
        let text = format!("<LifecycleConfiguration><Rule><Filter/>{ON}{DAYS}</Rule></LifecycleConfiguration>");
        assert_eq!(size_min_of(&text).as_str(), "all_storage_classes_128K");
        let text = format!("<!--varies_by_storage_class-->{text}");
        assert_eq!(size_min_of(&text).as_str(), "varies_by_storage_class");
        assert_eq!(crate::lifecycle_rules(&text).len(), 1);
    }

    #[test]
    fn valid_rules_are_accepted_and_get_an_id() {
        for rule in [
            format!("<Prefix>a/</Prefix>{ON}{DAYS}"),
            format!("<Filter/>{ON}{DAYS}"),
            format!(
                "<Filter><Prefix>a</Prefix></Filter>{ON}<Expiration><Date>2030-01-01T00:00:00.000Z</Date></Expiration>"
            ),
            format!(
                "<Filter/>{ON}<NoncurrentVersionExpiration><NoncurrentDays>2</NoncurrentDays>\
                 </NoncurrentVersionExpiration>"
            ),
            format!(
                "<Filter><And><Prefix>a</Prefix><Tag><Key>k</Key><Value>v</Value></Tag>\
                 <ObjectSizeGreaterThan>5</ObjectSizeGreaterThan></And></Filter>{ON}{DAYS}"
            ),
            format!(
                "<Prefix/>{ON}<AbortIncompleteMultipartUpload><DaysAfterInitiation>2</DaysAfterInitiation>\
                 </AbortIncompleteMultipartUpload>"
            ),
        ] {
            let ids = check(&[&rule]).unwrap();
            assert!(ids[0].starts_with("rule-"), "{rule}");
            assert_eq!(check(&[&rule]).unwrap(), ids, "the same rule keeps its id");
        }
        let named = |id: &str| format!("<ID>{id}</ID><Prefix>a/</Prefix>{ON}{DAYS}");
        assert_eq!(check(&[&named("x"), &named("y")]).unwrap(), ["x", "y"]);
        assert_eq!(check(&[&named("x"), &named("x")]), Err("InvalidArgument".to_owned()));
        assert_eq!(check(&[]), Err("MalformedXML".to_owned()));
    }
}
