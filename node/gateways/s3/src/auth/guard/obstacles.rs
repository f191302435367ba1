//! Finds the check at which the guard refuses a request, for `access_check`. The guard itself records no reasons. This
//! module repeats its checks one by one, with the same functions.

use meridian_object::BucketRow;
use meridian_policy::{Caller, Context, Need, Policy, READ_HISTORY};
use s3s::S3Result;

use super::{Guard, LIST_RULE, bucket_arn, decrypts, has_permission, is_charged, may_list_key, uses_tags};
use crate::auth::actions::{Rule, attributes_rule};
use crate::auth::kms_rights::{DECRYPT, GENERATE, check_key, key_of_new, key_question};
use crate::auth::policy_request::PolicyRequest;
use crate::protocol::operation::Operation;

/// Why the guard refuses a request, apart from a statement that denies the request's own action.
#[derive(Debug)]
pub(crate) enum Obstacle {
    RequesterPays,
    /// The bucket's policy is public, and its public access block keeps other accounts out.
    PublicAccessBlock,
    /// The object belongs to another account than the bucket.
    ForeignObject,
    /// Neither the policies nor the access control lists allow the action.
    NotAllowed,
    /// The object does not exist, and the caller may not learn that.
    HiddenAbsence,
    /// The caller may not use the KMS key. `keys` holds the condition keys of that decision.
    KmsKey {
        action: &'static str,
        resource: String,
        keys: Context,
    },
    /// The object is encrypted with a KMS key, and the request has no signature.
    UnsignedKms,
    /// The operation needs this action too.
    FurtherAction(&'static str),
}

impl Guard {
    /// Returns the condition keys of a request, including the tags of its object, and the first check that it fails.
    ///
    /// # Errors
    /// The errors of reading the bucket's settings and the object.
    pub async fn obstacle(
        &self,
        request: PolicyRequest<'_>,
        caller: Caller<'_>,
        rule: Rule,
        (row, key): (&BucketRow, Option<&str>),
    ) -> S3Result<(Context, Option<Obstacle>)> {
        let (access, mut keys) = (self.bucket_access(row)?, self.all_keys(request, &row.owner));
        let (version, needs_object) = (request.version(), rule.need.concerns_object());
        let object = match key.filter(|_| needs_object || uses_tags(caller, &access)) {
            Some(key) => self.object_access(rule, row, key, version.as_deref(), true).await?,
            None => None,
        };
        for (name, value) in object.iter().flat_map(|object| &object.tags) {
            keys.add(&format!("s3:ExistingObjectTag/{name}"), value.clone());
        }
        let arn = key.map_or_else(|| bucket_arn(row), |key| format!("{}/{key}", bucket_arn(row)));
        let is_missing = needs_object && object.is_none();
        let allows = |rule: Rule| {
            let need = match rule.need {
                Need::ObjectOwner if is_missing => Need::Owner,
                Need::Object(_) if is_missing => LIST_RULE.need,
                need => need,
            };
            has_permission(caller, Rule { need, ..rule }, &arn, &keys, &access, object.as_ref())
        };
        let (kms_action, kms_key) = match request.operation {
            Operation::PutObject => (GENERATE, key_of_new(request.headers, row)?),
            _ => (DECRYPT, object.as_ref().and_then(|object| object.kms_key.clone()).filter(|_| decrypts(request))),
        };
        let (name, region) = (key.unwrap_or_default(), self.objects.region());
        let kms_key = kms_key.filter(|id| check_key(caller, kms_action, id, row, name, region, &keys).is_err());
        let further = attributes_rule(request.operation, version.is_some()).filter(|rule| !allows(*rule));
        let obstacle = if is_charged(request, caller, row).is_err() {
            Some(Obstacle::RequesterPays)
        } else if super::past::check_history(caller, row, &keys, &access).is_err() {
            Some(Obstacle::FurtherAction(READ_HISTORY))
        } else if !allows(rule) {
            let is_blocked =
                access.block.restrict_public_buckets && access.policy.as_deref().is_some_and(Policy::is_public);
            let is_foreign = object.as_ref().is_some_and(|object| object.owner != row.owner);
            Some(match caller.is_of(&row.owner) {
                false if is_blocked => Obstacle::PublicAccessBlock,
                true if is_foreign && matches!(rule.need, Need::Object(_)) => Obstacle::ForeignObject,
                _ => Obstacle::NotAllowed,
            })
        } else if is_missing && !may_list_key(caller, row, name, &keys, &access) {
            Some(Obstacle::HiddenAbsence)
        } else if let Some(id) = kms_key {
            Some(caller.user().map_or(Obstacle::UnsignedKms, |user| {
                let (resource, keys) = key_question(user, &id, row, name, region, &keys);
                Obstacle::KmsKey { action: kms_action, resource, keys }
            }))
        } else {
            further.map(|rule| Obstacle::FurtherAction(rule.action))
        };
        Ok((keys, obstacle))
    }
}
