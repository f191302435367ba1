//! Maps each operation to its policy action. An operation can also be allowed by an ACL, or because the caller owns the
//! bucket or object. So the mapping also says which ACL permission is needed, or what the caller must own.
//!
//! Source: <https://docs.aws.amazon.com/service-authorization/latest/reference/list_amazons3.html>

use meridian_policy::{Need, Permission};

use crate::protocol::operation::Operation as Op;

/// The rule that authorises an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rule {
    /// Such as `s3:GetObject`.
    pub action: &'static str,
    pub need: Need,
}

/// The rule of an operation. `versioned` is true if the request names a version. Returns `None` for operations that
/// have no policy action or no bucket.
pub(crate) fn rule_of(operation: Op, versioned: bool) -> Option<Rule> {
    let read = Need::Bucket(Permission::Read);
    let write = Need::Bucket(Permission::Write);
    let (owner, object_owner) = (Need::Owner, Need::ObjectOwner);
    let of = |plain: &'static str, of_version: &'static str| if versioned { of_version } else { plain };
    let (action, need) = match operation {
        Op::HeadBucket | Op::ListObjects | Op::ListObjectsV2 => ("s3:ListBucket", read),
        Op::ListObjectVersions => ("s3:ListBucketVersions", read),
        Op::ListMultipartUploads => ("s3:ListBucketMultipartUploads", read),
        Op::PutObject
        | Op::PostObject
        | Op::CopyObject
        | Op::RenameObject
        | Op::CreateMultipartUpload
        | Op::UploadPart
        | Op::UploadPartCopy
        | Op::CompleteMultipartUpload => ("s3:PutObject", write),
        Op::AbortMultipartUpload => ("s3:AbortMultipartUpload", write),
        Op::ListParts => ("s3:ListMultipartUploadParts", write),
        Op::DeleteObject | Op::DeleteObjects => (of("s3:DeleteObject", "s3:DeleteObjectVersion"), write),
        Op::GetObject | Op::HeadObject | Op::GetObjectAttributes => {
            (of("s3:GetObject", "s3:GetObjectVersion"), Need::Object(Permission::Read))
        }
        Op::GetObjectAcl => (of("s3:GetObjectAcl", "s3:GetObjectVersionAcl"), Need::Object(Permission::ReadAcp)),
        Op::PutObjectAcl => (of("s3:PutObjectAcl", "s3:PutObjectVersionAcl"), Need::Object(Permission::WriteAcp)),
        Op::GetObjectTagging => (of("s3:GetObjectTagging", "s3:GetObjectVersionTagging"), object_owner),
        Op::PutObjectTagging => (of("s3:PutObjectTagging", "s3:PutObjectVersionTagging"), object_owner),
        Op::DeleteObjectTagging => (of("s3:DeleteObjectTagging", "s3:DeleteObjectVersionTagging"), object_owner),
        Op::GetObjectRetention => ("s3:GetObjectRetention", object_owner),
        Op::PutObjectRetention => ("s3:PutObjectRetention", Need::Lock),
        Op::GetObjectLegalHold => ("s3:GetObjectLegalHold", object_owner),
        Op::PutObjectLegalHold => ("s3:PutObjectLegalHold", Need::Lock),
        Op::GetObjectTorrent => ("s3:GetObjectTorrent", Need::Object(Permission::Read)),
        Op::SelectObjectContent => ("s3:GetObject", Need::Object(Permission::Read)),
        Op::RestoreObject => ("s3:RestoreObject", object_owner),
        Op::GetBucketAcl => ("s3:GetBucketAcl", Need::Bucket(Permission::ReadAcp)),
        Op::PutBucketAcl => ("s3:PutBucketAcl", Need::Bucket(Permission::WriteAcp)),
        Op::DeleteBucket => ("s3:DeleteBucket", owner),
        Op::GetBucketLocation => ("s3:GetBucketLocation", owner),
        Op::GetBucketVersioning => ("s3:GetBucketVersioning", owner),
        Op::PutBucketVersioning => ("s3:PutBucketVersioning", owner),
        Op::GetBucketPolicy => ("s3:GetBucketPolicy", owner),
        Op::PutBucketPolicy => ("s3:PutBucketPolicy", owner),
        Op::DeleteBucketPolicy => ("s3:DeleteBucketPolicy", owner),
        Op::GetBucketPolicyStatus => ("s3:GetBucketPolicyStatus", owner),
        Op::GetBucketCors => ("s3:GetBucketCORS", owner),
        Op::PutBucketCors | Op::DeleteBucketCors => ("s3:PutBucketCORS", owner),
        Op::GetBucketTagging => ("s3:GetBucketTagging", owner),
        Op::ListTagsForResource => ("s3:ListTagsForResource", owner),
        Op::TagResource => ("s3:TagResource", owner),
        Op::UntagResource => ("s3:UntagResource", owner),
        Op::PutBucketTagging | Op::DeleteBucketTagging => ("s3:PutBucketTagging", owner),
        Op::GetBucketLifecycleConfiguration => ("s3:GetLifecycleConfiguration", owner),
        Op::PutBucketLifecycleConfiguration | Op::DeleteBucketLifecycle => ("s3:PutLifecycleConfiguration", owner),
        Op::GetBucketEncryption => ("s3:GetEncryptionConfiguration", owner),
        Op::PutBucketEncryption | Op::DeleteBucketEncryption => ("s3:PutEncryptionConfiguration", owner),
        Op::GetBucketOwnershipControls => ("s3:GetBucketOwnershipControls", owner),
        Op::PutBucketOwnershipControls | Op::DeleteBucketOwnershipControls => ("s3:PutBucketOwnershipControls", owner),
        Op::GetPublicAccessBlock => ("s3:GetBucketPublicAccessBlock", owner),
        Op::PutPublicAccessBlock | Op::DeletePublicAccessBlock => ("s3:PutBucketPublicAccessBlock", owner),
        Op::GetObjectLockConfiguration => ("s3:GetBucketObjectLockConfiguration", owner),
        Op::PutObjectLockConfiguration => ("s3:PutBucketObjectLockConfiguration", owner),
        Op::GetBucketNotificationConfiguration => ("s3:GetBucketNotification", owner),
        Op::PutBucketNotificationConfiguration => ("s3:PutBucketNotification", owner),
        Op::GetBucketLogging => ("s3:GetBucketLogging", owner),
        Op::PutBucketLogging => ("s3:PutBucketLogging", owner),
        Op::GetBucketWebsite => ("s3:GetBucketWebsite", owner),
        Op::PutBucketWebsite => ("s3:PutBucketWebsite", owner),
        Op::DeleteBucketWebsite => ("s3:DeleteBucketWebsite", owner),
        Op::GetBucketAccelerateConfiguration => ("s3:GetAccelerateConfiguration", owner),
        Op::PutBucketAccelerateConfiguration => ("s3:PutAccelerateConfiguration", owner),
        Op::GetBucketRequestPayment => ("s3:GetBucketRequestPayment", owner),
        Op::PutBucketRequestPayment => ("s3:PutBucketRequestPayment", owner),
        Op::GetBucketReplication => ("s3:GetReplicationConfiguration", owner),
        Op::PutBucketReplication | Op::DeleteBucketReplication => ("s3:PutReplicationConfiguration", owner),
        Op::DeleteBucketAnalyticsConfiguration => ("s3:PutAnalyticsConfiguration", owner),
        Op::DeleteBucketInventoryConfiguration => ("s3:PutInventoryConfiguration", owner),
        Op::DeleteBucketMetricsConfiguration => ("s3:PutMetricsConfiguration", owner),
        Op::DeleteBucketIntelligentTieringConfiguration => ("s3:PutIntelligentTieringConfiguration", owner),
        Op::GetBucketAnalyticsConfiguration | Op::ListBucketAnalyticsConfigurations => {
            ("s3:GetAnalyticsConfiguration", owner)
        }
        Op::GetBucketInventoryConfiguration | Op::ListBucketInventoryConfigurations => {
            ("s3:GetInventoryConfiguration", owner)
        }
        Op::GetBucketMetricsConfiguration | Op::ListBucketMetricsConfigurations => {
            ("s3:GetMetricsConfiguration", owner)
        }
        Op::GetBucketIntelligentTieringConfiguration | Op::ListBucketIntelligentTieringConfigurations => {
            ("s3:GetIntelligentTieringConfiguration", owner)
        }
        _ => return None,
    };
    Some(Rule { action, need })
}

/// The permission that GetObjectAttributes needs in addition to reading the object; `None` for every other operation.
///
/// Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/API_GetObjectAttributes.html>
pub(crate) fn attributes_rule(operation: Op, versioned: bool) -> Option<Rule> {
    let action = if versioned { "s3:GetObjectVersionAttributes" } else { "s3:GetObjectAttributes" };
    (operation == Op::GetObjectAttributes).then_some(Rule { action, need: Need::Object(Permission::Read) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_map_to_their_policy_actions() {
        let action = |operation, versioned| rule_of(operation, versioned).map(|rule| rule.action);
        assert_eq!(action(Op::HeadObject, false), Some("s3:GetObject"));
        assert_eq!(action(Op::HeadObject, true), Some("s3:GetObjectVersion"));
        assert_eq!(action(Op::UploadPart, false), Some("s3:PutObject"));
        assert_eq!(action(Op::PutBucketCors, false), Some("s3:PutBucketCORS"));
        assert_eq!((action(Op::ListBuckets, false), action(Op::CreateSession, false)), (None, None));
    }
}
