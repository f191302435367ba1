//! The effects of a request that neither its operation nor its headers name: the attributes that a write carries over
//! from another object, and what a request reveals about an object that it does not read.
//!
//! Invariant: a request needs the action of each of its effects (`effects-are-authorised`). A write that keeps the
//! attributes of its own key changes nobody's access, and needs no `Allow` for them, but a `Deny` stops it.

use http::header::IF_MATCH;
use meridian_object::{Attributes, BucketRow};
use meridian_policy::{Acl, Caller, Context, Need, Permission, Policy, UserCaller};
use s3s::{S3Result, dto};

use super::past::has_narrowed_permission;
use super::{
    BucketAccess, Guard, ObjectAccess, bucket_arn, caller_of, has_permission, has_policies, is_denied, uses_tags,
    with_version,
};
use crate::auth::actions::{Rule, rule_of};
use crate::auth::kept::{add_keys_of_kept, headers_with_kept};
use crate::auth::policy_request::PolicyRequest;
use crate::auth::row_access::object_acl;
use crate::protocol::context::{Concealer, RequestContext};
use crate::protocol::document_xml::from_text;
use crate::protocol::errors::{access_denied, malformed_xml};
use crate::protocol::object_errors::object_error;
use crate::protocol::operation::Operation;
use crate::protocol::version_ids::plain_read;

const WRITE: Need = Need::Bucket(Permission::Write);
const PUT_TAGS: Rule = Rule { action: "s3:PutObjectTagging", need: WRITE };
const PUT_ACL: Rule = Rule { action: "s3:PutObjectAcl", need: WRITE };
/// MinIO's action for a stream of events.
const LISTEN: Rule = Rule { action: "s3:ListenBucketNotification", need: Need::Owner };

/// An object that is copied or renamed.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub row: &'a BucketRow,
    pub key: &'a str,
    pub version: Option<&'a str>,
    /// A renamed object keeps all attributes. A copy gets only the tags.
    pub is_renamed: bool,
}

/// Whether no policy can refuse the caller anything in the bucket.
pub(super) fn is_unrestricted(caller: Caller<'_>, access: &BucketAccess) -> bool {
    let has_all = |user: &UserCaller| user.admin || (user.is_account() && user.account == access.owner);
    access.policy.is_none() && caller.user().is_some_and(|user| has_all(user) && !has_policies(user))
}

/// The actions that would give an object these attributes.
fn rules_of_attributes(row: &BucketRow, attributes: &Attributes) -> S3Result<impl Iterator<Item = Rule> + use<>> {
    let (owner, acl) = object_acl(row, attributes)?;
    let rules = [(!attributes.tags.is_empty()).then_some(PUT_TAGS), (acl != Acl::private(&owner)).then_some(PUT_ACL)];
    Ok(rules.into_iter().flatten())
}

/// # Errors
/// `AccessDenied` if a statement forbids the caller to set the tags or the ACL that a write keeps.
pub(super) fn check_kept(
    caller: Caller<'_>,
    row: &BucketRow,
    key: &str,
    kept: &Attributes,
    keys: &Context,
    access: &BucketAccess,
) -> S3Result<()> {
    let arn = format!("{}/{key}", bucket_arn(row));
    match rules_of_attributes(row, kept)?.any(|rule| is_denied(caller, rule, &arn, keys, access)) {
        true => Err(access_denied()),
        false => Ok(()),
    }
}

/// Checks the effects of the operations on a bucket that reach its objects.
pub(super) fn check_bucket_effects(
    request: PolicyRequest<'_>,
    caller: Caller<'_>,
    row: &BucketRow,
    keys: &Context,
    access: &BucketAccess,
) -> S3Result<()> {
    let arn = bucket_arn(row);
    let is_allowed = match (request.operation, request.body) {
        (Operation::ListObjects, _) if request.query("events").is_some() => {
            !is_denied(caller, LISTEN, &arn, keys, access)
        }
        // A rule with another destination is a backup, which reads every object.
        (Operation::PutBucketReplication, Some(body)) => {
            let text = std::str::from_utf8(body).map_err(|_| malformed_xml())?;
            let rules = from_text::<dto::ReplicationConfiguration>(text)?.rules;
            let read = Rule { action: "s3:GetObject", need: Need::Owner };
            let narrow = |policy: &Policy| policy.for_any_object(row.present_name(), keys);
            rules.iter().all(|rule| rule.destination.bucket == arn)
                || has_narrowed_permission(caller, read, &arn, keys, access, narrow)
        }
        _ => true,
    };
    if is_allowed { Ok(()) } else { Err(access_denied()) }
}

/// Whether a write names an ETag in `If-Match`. `*` names none.
pub(super) fn tests_etag(request: PolicyRequest<'_>) -> bool {
    let takes_condition = matches!(
        request.operation,
        Operation::PutObject
            | Operation::CopyObject
            | Operation::RenameObject
            | Operation::CompleteMultipartUpload
            | Operation::DeleteObject
    );
    takes_condition && request.headers.get(IF_MATCH).is_some_and(|value| !value.is_empty() && value != "*")
}

/// As in S3, a GET or HEAD shows the lock and the number of tags only to a caller who may read them. Few objects have
/// either, so the policies are evaluated only when the operation has found one.
pub(super) fn conceal_attributes(
    user: Option<UserCaller>,
    access: BucketAccess,
    keys: Context,
    (row, key, is_versioned): (&BucketRow, &str, bool),
    context: &RequestContext,
) {
    let arn = format!("{}/{key}", bucket_arn(row));
    context.granted.set_concealer(Concealer(Box::new(move |attributes| {
        if attributes.tags.is_empty() && attributes.retention.is_none() && attributes.legal_hold.is_none() {
            return;
        }
        let mut keys = keys.clone();
        for (name, value) in &attributes.tags {
            keys.add(&format!("s3:ExistingObjectTag/{name}"), value.clone());
        }
        let owner = attributes.owner.clone().unwrap_or_else(|| access.owner.clone());
        let object = ObjectAccess { acl: Acl::private(&owner), owner, tags: Vec::new(), kms_key: None };
        let may = |operation| {
            rule_of(operation, is_versioned)
                .is_some_and(|rule| has_permission(caller_of(&user), rule, &arn, &keys, &access, Some(&object)))
        };
        if !may(Operation::GetObjectTagging) {
            attributes.tags.clear();
        }
        attributes.retention.take_if(|_| !may(Operation::GetObjectRetention));
        attributes.legal_hold.take_if(|_| !may(Operation::GetObjectLegalHold));
    })));
}

impl Guard {
    /// The result of a condition on an ETag confirms a guess of the content, so it needs the permission to read.
    pub(super) async fn may_test_etag(
        &self,
        caller: Caller<'_>,
        row: &BucketRow,
        key: &str,
        keys: &Context,
        access: &BucketAccess,
    ) -> S3Result<bool> {
        let rule = rule_of(Operation::GetObject, false).ok_or_else(access_denied)?;
        let arn = format!("{}/{key}", bucket_arn(row));
        // Usually no ACL is needed, and so the object is not read.
        if !uses_tags(caller, access)
            && has_permission(caller, Rule { need: Need::Owner, ..rule }, &arn, keys, access, None)
        {
            return Ok(true);
        }
        Box::pin(self.may_use_object(caller, rule, row, (key, None), keys, access, false)).await
    }

    /// Checks that the caller could read the attributes that the key `to` gets from `source`, and could write that key
    /// with them. The permission to read the source must have been checked.
    pub(super) async fn check_carried(
        &self,
        request: PolicyRequest<'_>,
        user: &Option<UserCaller>,
        source: Source<'_>,
        row: &BucketRow,
        to: &str,
    ) -> S3Result<()> {
        let (caller, access, of_source) = (caller_of(user), self.bucket_access(row)?, self.bucket_access(source.row)?);
        if is_unrestricted(caller, &access) && is_unrestricted(caller, &of_source) {
            return Ok(());
        }
        let read = plain_read(source.row.name.clone(), source.key, source.version)?;
        let found = self.objects.attributes_to_authorize(read, true).await;
        let Some(found) = found.map_err(|failure| object_error(failure, None))? else { return Ok(()) };
        if !found.tags.is_empty() {
            let rule = rule_of(Operation::GetObjectTagging, source.version.is_some()).ok_or_else(access_denied)?;
            let keys = self.keys(PolicyRequest { operation: Operation::GetObject, ..request }, caller, &of_source);
            let (keys, named) = (with_version(&keys, source.version), (source.key, source.version));
            if !self.may_use_object(caller, rule, source.row, named, &keys, &of_source, false).await? {
                return Err(access_denied());
            }
        } else if !source.is_renamed {
            return Ok(());
        }
        let carried = if source.is_renamed { found } else { Attributes { tags: found.tags, ..Attributes::default() } };
        let headers = headers_with_kept(request.headers, &carried)?;
        let request = PolicyRequest { headers: &headers, ..request };
        let (mut keys, arn) = (self.keys(request, caller, &access), format!("{}/{to}", bucket_arn(row)));
        add_keys_of_kept(&carried, &row.owner, &mut keys);
        if !rules_of_attributes(row, &carried)?.all(|rule| has_permission(caller, rule, &arn, &keys, &access, None)) {
            return Err(access_denied());
        }
        let rule = rule_of(request.operation, false).ok_or_else(access_denied)?;
        self.check_object(request, caller, rule, row, to, None, &keys, &access).await
    }
}
