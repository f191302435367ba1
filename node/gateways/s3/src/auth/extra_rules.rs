//! Additional permissions for writes. A write that also sets tags, an ACL or a lock needs the permission for each of
//! these, in addition to the permission for the write itself.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/API_PutObject.html>

use http::HeaderMap;
use meridian_policy::{Need, Permission};

use crate::auth::actions::Rule;
use crate::protocol::document_xml::tags_in;
use crate::protocol::operation::Operation;

/// The root element of the CreateBucket request body.
pub(crate) const BUCKET_CREATION: &str = "CreateBucketConfiguration";

/// Returns the additional actions that a write needs because of its headers, for every caller. The write permission of
/// a bucket's ACL grants those for tags and for the object's ACL, but no lock: the bucket's owner could not undo that.
pub(crate) fn rules_of_headers(operation: Operation, headers: &HeaderMap) -> Vec<Rule> {
    if !matches!(
        operation,
        Operation::PutObject | Operation::CopyObject | Operation::CreateMultipartUpload | Operation::PostObject
    ) {
        return Vec::new();
    }
    let has = |prefix: &str| headers.keys().any(|name| name.as_str().starts_with(prefix));
    let write = Need::Bucket(Permission::Write);
    [
        ("x-amz-tagging", "s3:PutObjectTagging", write),
        ("x-amz-acl", "s3:PutObjectAcl", write),
        ("x-amz-grant-", "s3:PutObjectAcl", write),
        ("x-amz-object-lock-mode", "s3:PutObjectRetention", Need::Owner),
        ("x-amz-object-lock-legal-hold", "s3:PutObjectLegalHold", Need::Owner),
    ]
    .into_iter()
    .filter(|(header, ..)| match *header {
        // Match the exact name: `x-amz-tagging-directive` selects the source of the tags, but sets none.
        "x-amz-tagging" => headers.contains_key("x-amz-tagging") && !copies_tags(operation, headers),
        header => has(header),
    })
    .map(|(_, action, need)| Rule { action, need })
    .collect()
}

/// Whether the new object gets the tags of a source. The header `x-amz-tagging` then has no effect.
pub(crate) fn copies_tags(operation: Operation, headers: &HeaderMap) -> bool {
    operation == Operation::CopyObject && headers.get("x-amz-tagging-directive").is_none_or(|value| value != "REPLACE")
}

/// The actions that CreateBucket needs. In addition to `s3:CreateBucket`, further actions are needed if the request
/// sets a non-private ACL, object ownership, Object Lock or tags.
///
/// Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/API_CreateBucket.html>
pub(crate) fn actions_of_creation(headers: &HeaderMap, document: Option<&[u8]>) -> Vec<&'static str> {
    let is = |name: &str, test: fn(&[u8]) -> bool| headers.get(name).is_some_and(|value| test(value.as_bytes()));
    let has_list = is("x-amz-acl", |acl| acl != b"private")
        || headers.keys().any(|name| name.as_str().starts_with("x-amz-grant-"));
    let has_locks = is("x-amz-bucket-object-lock-enabled", |value| value.eq_ignore_ascii_case(b"true"));
    let mut actions = vec!["s3:CreateBucket"];
    if has_list {
        actions.push("s3:PutBucketAcl");
    }
    if headers.contains_key("x-amz-object-ownership") {
        actions.push("s3:PutBucketOwnershipControls");
    }
    if has_locks {
        actions.extend(["s3:PutBucketObjectLockConfiguration", "s3:PutBucketVersioning"]);
    }
    if document.is_some_and(|document| tags_in(BUCKET_CREATION, document).is_ok_and(|tags| tags.is_some())) {
        actions.push("s3:TagResource");
    }
    actions
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::{HeaderName, HeaderValue};

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let pair = |(name, value): &(&'static str, &'static str)| {
            (HeaderName::from_static(name), HeaderValue::from_static(value))
        };
        pairs.iter().map(pair).collect()
    }

    #[test]
    fn create_bucket_needs_an_additional_action_for_each_setting() {
        let more = |pairs: &[(&'static str, &'static str)]| actions_of_creation(&headers(pairs), None)[1..].to_vec();
        assert!(more(&[("x-amz-acl", "private"), ("x-amz-bucket-object-lock-enabled", "false")]).is_empty());
        assert_eq!(more(&[("x-amz-acl", "public-read")]), ["s3:PutBucketAcl"]);
        assert_eq!(more(&[("x-amz-grant-read", "id=1")]), ["s3:PutBucketAcl"]);
        assert_eq!(more(&[("x-amz-object-ownership", "ObjectWriter")]), ["s3:PutBucketOwnershipControls"]);
        assert_eq!(more(&[("x-amz-bucket-object-lock-enabled", "True")]).len(), 2);
        let tags = b"<CreateBucketConfiguration><Tags></Tags></CreateBucketConfiguration>";
        assert_eq!(actions_of_creation(&headers(&[]), Some(tags)), ["s3:CreateBucket", "s3:TagResource"]);
    }

    #[test]
    fn tag_acl_and_lock_headers_need_additional_actions() {
        let actions = |operation, pairs: &[(&'static str, &'static str)]| {
            rules_of_headers(operation, &headers(pairs)).iter().map(|rule| rule.action).collect::<Vec<_>>()
        };
        assert_eq!(
            actions(Operation::PutObject, &[("x-amz-tagging", "a=b"), ("x-amz-acl", "private")]),
            ["s3:PutObjectTagging", "s3:PutObjectAcl"]
        );
        assert_eq!(actions(Operation::CopyObject, &[("x-amz-grant-read", "id=1")]), ["s3:PutObjectAcl"]);
        assert_eq!(
            actions(Operation::PutObject, &[("x-amz-object-lock-mode", "GOVERNANCE")]),
            ["s3:PutObjectRetention"]
        );
        assert!(actions(Operation::CopyObject, &[("x-amz-tagging-directive", "COPY")]).is_empty());
        assert!(actions(Operation::PutBucketAcl, &[("x-amz-acl", "private")]).is_empty());
    }
}
