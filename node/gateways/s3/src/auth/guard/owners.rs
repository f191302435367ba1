//! Authorises the requests to the REST port that concern a bucket: those of its owner, and those of the file API.

use std::sync::Arc;

use http::request::Parts;
use http::{HeaderMap, Uri, header};
use meridian_http_listener::Peer;
use meridian_object::BucketRow;
use meridian_object::Capability;
use meridian_policy::{Caller, Context, Need, Policy};
use meridian_sigv4::SecretKey;
use meridian_types::Timestamp;
use s3s::S3Result;

use super::effects::is_unrestricted;
use super::past::has_narrowed_permission;
use super::{BucketAccess, Guard, LIST_RULE, bucket_arn, caller_of, has_permission};
use crate::auth::actions::Rule;
use crate::auth::catalog_users::CatalogUsers;
use crate::auth::key_holder::KeyHolder;
use crate::auth::policy_request::PolicyRequest;
use crate::protocol::object_errors::object_error;
use crate::protocol::operation::Operation;
use crate::protocol::principal::Principal;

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
        let users = CatalogUsers::new(self.objects.clone());
        let token = head.headers.get(TOKEN_HEADER).and_then(|token| token.to_str().ok());
        let principal = KeyHolder::of(&users, access_key).await?.principal(&users, access_key, token).await?;
        let Some(user) = self.caller(Some(&principal))? else { return Ok(false) };
        let keys = self.keys_of_rest(head, &principal, row);
        let (caller, mut access) = (Caller::User(&user), self.bucket_access(row)?);
        // A grant to everyone must not open the past (`history-is-private`).
        access.policy = access.policy.map(|policy| policy.for_named_callers().into());
        Ok(principal.owner() == row.owner && Self::missing_right(caller, action, row, &keys, &access).is_none())
    }

    /// Whether an administrator, who has signed a verified request, may perform `action` on the object `key`, or on
    /// every object. For `s3:ListBucket`, `key` is the prefix.
    ///
    /// # Errors
    /// The rights can't be read.
    pub async fn allows_administrator(
        &self,
        (access_key, head): (&str, &Parts),
        (row, key): (&BucketRow, Option<&str>),
        action: &'static str,
    ) -> S3Result<bool> {
        let accounts = self.objects.accounts();
        // The keys of the built-in administrator are not in the catalog.
        let holder = accounts.last_known_key_holder(access_key).map_err(|failure| object_error(failure, None))?;
        let identity = holder.map_or_else(|| Arc::clone(accounts.administrator()), |holder| holder.identity);
        let principal = Principal { secret_key: SecretKey::new(""), identity, session: None };
        let (user, access) = (self.caller(Some(&principal))?, self.bucket_access(row)?);
        let (caller, rule, arn) = (caller_of(&user), Rule { action, need: Need::Owner }, bucket_arn(row));
        if is_unrestricted(caller, &access) {
            return Ok(true);
        }
        let mut keys = self.keys_of_rest(head, &principal, row);
        Ok(match key {
            _ if action == LIST_RULE.action => {
                keys.add("s3:prefix", key.unwrap_or_default());
                has_permission(caller, rule, &arn, &keys, &access, None)
            }
            Some(key) => {
                has_narrowed_permission(caller, rule, &format!("{arn}/{key}"), &keys, &access, Policy::for_any_tags)
            }
            None => {
                let narrow = |policy: &Policy| policy.for_any_object(row.present_name(), &keys);
                has_narrowed_permission(caller, rule, &arn, &keys, &access, narrow)
            }
        })
    }

    fn keys_of_rest(&self, head: &Parts, principal: &Principal, row: &BucketRow) -> Context {
        // Parameters and headers of S3 have no effect here, so they must not satisfy a condition such as `s3:prefix`.
        let (uri, mut headers, peer) = (Uri::from_static("/"), HeaderMap::new(), head.extensions.get::<Peer>());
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
            principal: Some(principal),
        };
        self.all_keys(request, &row.owner)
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
            !has_narrowed_permission(caller, Rule { action, need: Need::Owner }, &arn, keys, access, narrow)
        })
    }
}

/// The actions of the single steps of a bulk operation. The objects of a disk have neither tags nor ACLs.
fn actions_on_objects(action: &str, row: &BucketRow) -> &'static [&'static str] {
    // A disk that has no id yet is called `d--new`.
    let is_bare = !row.kind().supports(Capability::ObjectTags) || row.name.as_str() == "d--new";
    match (action, is_bare) {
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
