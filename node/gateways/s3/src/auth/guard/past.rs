//! Authorises reads through `BUCKET--at-MOMENT` (`history-is-private`).
//!
//! Such a read passes all ordinary checks on the name `BUCKET`, in which ACLs and grants to everyone do not count. This
//! module has the further checks.
//!
//! Invariant: a caller without the permission for history learns nothing about moments or snapshots.

use std::sync::Arc;

use meridian_object::{BucketRow, GetRequest, ObjectError, ObjectInfo};
use meridian_policy::{Caller, Context, Need, Policy, READ_HISTORY};
use s3s::{S3ErrorCode, S3Result};

use super::{BucketAccess, Guard, bucket_arn, caller_of, has_permission};
use crate::auth::actions::Rule;
use crate::protocol::errors::error;
use crate::protocol::object_errors::object_error;
use crate::protocol::operation::Operation;
use crate::protocol::version_ids::plain_read;
use crate::protocol::wire_values::bucket_name;

/// Whether an operation may name the past. Clients request the two settings before they list.
pub(super) fn reads_past(operation: Operation) -> bool {
    matches!(
        operation,
        Operation::GetObject
            | Operation::HeadObject
            | Operation::GetObjectAcl
            | Operation::GetObjectAttributes
            | Operation::GetObjectLegalHold
            | Operation::GetObjectRetention
            | Operation::GetObjectTagging
            | Operation::HeadBucket
            | Operation::ListObjects
            | Operation::ListObjectsV2
            | Operation::ListObjectVersions
            | Operation::GetBucketLocation
            | Operation::GetBucketVersioning
    )
}

/// # Errors
/// `AccessDenied` if `row` names the past, and the caller may not read that.
pub(super) fn check_history(
    caller: Caller<'_>,
    row: &BucketRow,
    keys: &Context,
    access: &BucketAccess,
) -> S3Result<()> {
    if !is_past(row) {
        return Ok(());
    }
    let (rule, arn) = (Rule { action: READ_HISTORY, need: Need::Owner }, bucket_arn(row));
    match caller.user().is_some() && has_permission(caller, rule, &arn, keys, access, None) {
        true => Ok(()),
        false => Err(error(S3ErrorCode::AccessDenied, format!("Access Denied: this needs {READ_HISTORY} on {arn}"))),
    }
}

/// Like `has_permission`, after `narrow` has replaced each policy of the caller and of the bucket.
pub(super) fn has_narrowed_permission(
    caller: Caller<'_>,
    rule: Rule,
    arn: &str,
    keys: &Context,
    access: &BucketAccess,
    narrow: impl Fn(&Policy) -> Policy,
) -> bool {
    let (mut user, mut access) = (caller.user().cloned(), access.clone());
    if let Some(user) = &mut user {
        user.policies = user.policies.iter().map(|policy| Arc::new(narrow(policy))).collect();
        user.session = user.session.as_deref().map(|policy| Arc::new(narrow(policy)));
    }
    access.policy = access.policy.as_deref().map(|policy| Arc::new(narrow(policy)));
    has_permission(caller_of(&user), rule, arn, keys, &access, None)
}

impl Guard {
    /// Whether the policies allow a read of the past with the tags that its version has now. Otherwise a caller could
    /// choose a moment before the tag that keeps it out. A version that is gone may have had any tags.
    pub(super) async fn present_tags_allow(
        &self,
        caller: Caller<'_>,
        rule: Rule,
        row: &BucketRow,
        key: &str,
        version: Option<&str>,
        keys: &Context,
        access: &BucketAccess,
    ) -> S3Result<bool> {
        let Some(shown) = self.version_info(plain_read(row.name.clone(), key, version)?).await? else {
            return Ok(true);
        };
        let mut read = plain_read(bucket_name(row.present_name())?, key, None)?;
        read.version = shown.shown_version;
        let arn = format!("{}/{key}", bucket_arn(row));
        let Some(live) = self.version_info(read).await?.filter(|live| live.stamp == shown.stamp) else {
            return Ok(has_narrowed_permission(caller, rule, &arn, keys, access, Policy::for_any_tags));
        };
        let mut keys = keys.clone();
        for (name, value) in live.attributes.tags {
            keys.add(&format!("s3:ExistingObjectTag/{name}"), value);
        }
        Ok(has_permission(caller, rule, &arn, &keys, access, None))
    }

    async fn version_info(&self, read: GetRequest) -> S3Result<Option<ObjectInfo>> {
        match self.objects.head(read).await {
            Ok(found) => Ok(Some(found.info)),
            Err(
                ObjectError::NoSuchKey { .. } | ObjectError::NoSuchVersion { .. } | ObjectError::DeleteMarker { .. },
            ) => Ok(None),
            Err(failure) => Err(object_error(failure, None)),
        }
    }
}

pub(super) fn is_past(row: &BucketRow) -> bool {
    row.past_name().is_some()
}
