//! Authorises the requests of the admin interface that the owner of a bucket may send.

use http::request::Parts;
use http::{HeaderMap, Uri, header};
use meridian_http_listener::Peer;
use meridian_object::BucketRow;
use meridian_policy::{Caller, Context, Need, Policy};
use meridian_types::Timestamp;
use s3s::S3Result;

use super::past::has_narrowed_permission;
use super::{BucketAccess, Guard, LIST_RULE, bucket_arn, has_permission};
use crate::auth::actions::Rule;
use crate::auth::catalog_users::CatalogUsers;
use crate::auth::key_holder::KeyHolder;
use crate::auth::policy_request::PolicyRequest;
use crate::protocol::operation::Operation;

const TOKEN_HEADER: &str = "x-amz-security-token";

impl Guard {
    /// Whether the signer of a verified request belongs to the bucket's account, and may perform `action`. It must also
    /// be allowed to list the bucket, so that a policy that denies `s3:*` to it applies here too.
    ///
    /// # Errors
    /// The key is no longer valid, or its rights can't be read.
    pub async fn allows_owner(
        &self,
        (access_key, head): (&str, &Parts),
        row: &BucketRow,
        action: &'static str,
    ) -> S3Result<bool> {
        let (users, peer) = (CatalogUsers::new(self.objects.clone()), head.extensions.get::<Peer>());
        let token = head.headers.get(TOKEN_HEADER).and_then(|token| token.to_str().ok());
        let principal = KeyHolder::of(&users, access_key).await?.principal(&users, access_key, token).await?;
        let Some(user) = self.caller(Some(&principal))? else { return Ok(false) };
        // Parameters and headers of S3 have no effect here, so they must not satisfy a condition such as `s3:prefix`.
        let (uri, mut headers) = (Uri::from_static("/"), HeaderMap::new());
        for name in ["authorization", "user-agent", "x-amz-date", TOKEN_HEADER].map(header::HeaderName::from_static) {
            if let Some(value) = head.headers.get(&name) {
                headers.insert(name, value.clone());
            }
        }
        let request = PolicyRequest {
            operation: Operation::HeadBucket,
            uri: &uri,
            headers: &headers,
            peer: peer.map(|peer| peer.address.ip()),
            tls: peer.and_then(|peer| peer.tls),
            now_unix_ms: self.now_unix_ms(),
            body: None,
            principal: Some(&principal),
        };
        let (caller, keys, mut access) =
            (Caller::User(&user), self.all_keys(request, &row.owner), self.bucket_access(row)?);
        // A grant to everyone must not open the past (`history-is-private`).
        access.policy = access.policy.map(|policy| policy.for_named_callers().into());
        Ok(principal.owner() == row.owner && Self::missing_right(caller, action, row, &keys, &access).is_none())
    }

    /// The first permission that is missing for an action on the history of a bucket. A fork or a restore must
    /// not do to any object what the caller could not do itself.
    pub(crate) fn missing_right(
        caller: Caller<'_>,
        action: &'static str,
        row: &BucketRow,
        keys: &Context,
        access: &BucketAccess,
    ) -> Option<&'static str> {
        // The policy was lost when the name was used again. Only those remain who could have removed it.
        let is_policy_lost = !row.is_active() && row.created.timestamp == Timestamp::ZERO;
        if is_policy_lost && !caller.user().is_some_and(|user| user.admin || user.is_account()) {
            return Some(action);
        }
        let arn = bucket_arn(row);
        for rule in [Rule { action, need: Need::Owner }, LIST_RULE] {
            if !has_permission(caller, rule, &arn, keys, access, None) {
                return Some(rule.action);
            }
        }
        // In a fork, the objects have another encryption context.
        if action == "meridian:ForkBucket"
            && let Some(user) = caller.user()
            && user.policies.iter().chain(&user.session).any(|policy| policy.tests_encryption_context())
        {
            return Some("kms:Decrypt");
        }
        actions_on_objects(action, row).iter().copied().find(|&action| {
            let narrow = |policy: &Policy| policy.for_any_object(row.present_name(), keys);
            !has_narrowed_permission((caller, Rule { action, need: Need::Owner }), &arn, keys, access, narrow)
        })
    }
}

/// The actions of the single steps of a bulk operation. The objects of a disk have neither tags nor ACLs.
fn actions_on_objects(action: &str, row: &BucketRow) -> &'static [&'static str] {
    // A disk that has no id yet is called `d--new`.
    let is_disk = row.id.is_disk() || row.name.as_str() == "d--new";
    match (action, is_disk) {
        ("meridian:ForkBucket", true) => &["s3:GetObject"],
        ("meridian:ForkBucket", false) => &["s3:GetObject", "s3:GetObjectTagging"],
        // The new bucket of a fork. It inherits no ACLs.
        ("s3:CreateBucket", false) => &["s3:PutObject", "s3:PutObjectTagging"],
        ("meridian:RestoreBucket", false) => {
            &["s3:GetObject", "s3:PutObject", "s3:DeleteObject", "s3:PutObjectAcl", "s3:PutObjectTagging"]
        }
        ("meridian:RestoreBucket" | "meridian:ChangeVdisk", _) => &["s3:GetObject", "s3:PutObject", "s3:DeleteObject"],
        _ => &[],
    }
}
