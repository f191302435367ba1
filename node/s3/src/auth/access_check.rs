//! Reports whether a user may perform an action, and which statements of which policies apply. Administrators use this
//! to find the reason for a refusal.
//!
//! The decision is made by `Guard`, which also authorises real requests. It decides as if the request had arrived over
//! TLS and without headers. `Guard` does not record its reasons, because that would slow down every request. Instead,
//! all policies are searched afterwards for statements that apply.

use http::{HeaderMap, Uri};
use meridian_http_listener::TlsVersion;
use meridian_object::{ExplainedUser, ObjectError, Objects};
use meridian_policy::{Caller, Context, DocumentKind, Effect, Policy, UserCaller};
use meridian_sigv4::SecretKey;
use s3s::S3ErrorCode;
use serde::{Deserialize, Serialize};

use crate::auth::actions::rule_of;
use crate::auth::guard::Guard;
use crate::auth::policy_request::PolicyRequest;
use crate::protocol::context::RequestContext;
use crate::protocol::operation::Operation;
use crate::protocol::principal::Principal;
use crate::protocol::target::Target;

/// The access to check. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessQuestion {
    /// `None` for requests without a signature.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The action as it is written in policies, such as `s3:GetObject`.
    pub action: String,
    pub bucket: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

/// Whether the access is allowed, and why. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessExplanation {
    pub allowed: bool,
    /// The reason for the decision, in one sentence.
    pub reason: String,
    /// All statements that apply. A statement that denies overrides all others.
    pub statements: Vec<AccessStatement>,
}

/// A statement that applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessStatement {
    /// The policy that contains the statement, such as `policy readers of group staff`, or `bucket policy`.
    pub policy: String,
    /// The statement's `Sid`, or its position in the policy if it has no `Sid`.
    pub statement: String,
    /// `allow` or `deny`.
    pub effect: String,
}

/// Evaluates an `AccessQuestion`.
#[derive(Clone)]
pub struct AccessCheck {
    objects: Objects,
    guard: Guard,
}

impl AccessCheck {
    pub fn new(objects: Objects) -> Self {
        Self { guard: Guard::new(objects.clone()), objects }
    }

    /// # Errors
    /// `InvalidArgument` for an action that does not exist or concerns no bucket; `UserRefused`, `NoSuchBucket`;
    /// `Unavailable`, `Storage`.
    pub async fn explain(&self, question: &AccessQuestion) -> Result<AccessExplanation, ObjectError> {
        let operation = operation_of(&question.action, question.key.is_some())?;
        let user = match &question.user {
            Some(name) => Some(self.objects.explained_user(name).await?),
            None => None,
        };
        let principal = user.as_ref().map(|user| Principal {
            secret_key: SecretKey::new(""),
            identity: user.identity.clone(),
            session: None,
        });
        let (uri, headers) = (Uri::from_static("/"), HeaderMap::new());
        let context = RequestContext::on(Default::default(), String::new(), None, Target::default());
        let request = PolicyRequest {
            operation,
            uri: &uri,
            headers: &headers,
            peer: None,
            tls: Some(TlsVersion::V1_3),
            now_unix_ms: self.objects.now_unix_ms(),
            body: None,
            principal: principal.as_ref(),
        };
        let path = Some((question.bucket.as_str(), question.key.as_deref()));
        let allowed = match self.guard.check(request, path, &context).await {
            Ok(_) => true,
            Err(refusal) if *refusal.code() == S3ErrorCode::AccessDenied => false,
            // S3 responds with 405 if a user requests the policy of a bucket in another account. This counts as a
            // denial too.
            Err(refusal) if *refusal.code() == S3ErrorCode::MethodNotAllowed => false,
            Err(refusal) => return Err(invalid("bucket", refusal.message().unwrap_or_default())),
        };
        let caller = self.guard.caller(principal.as_ref()).map_err(|_| unreadable("a policy of the user"))?;
        let Some(row) = context.bucket() else { return Err(unreadable("the bucket")) };
        let access = self.guard.bucket_access(row).map_err(|_| unreadable("the policy of the bucket"))?;
        let (of_user, keys) =
            (caller.as_ref().map_or(Caller::Anonymous, Caller::User), self.guard.all_keys(request, &row.owner));
        let resource = match &question.key {
            Some(key) => format!("arn:aws:s3:::{}/{key}", row.name),
            None => format!("arn:aws:s3:::{}", row.name),
        };
        let of_bucket = access.policy.as_deref().map(|policy| {
            let visitor = Some((of_user, row.owner.as_str()));
            statements("bucket policy", policy.applying(visitor, &question.action, &resource, &keys))
        });
        let statements: Vec<AccessStatement> = own_statements(user.as_ref(), &question.action, &resource, &keys)?
            .into_iter()
            .chain(of_bucket.into_iter().flatten())
            .collect();
        let reason = reason_of(allowed, caller.as_ref(), of_user.is_of(&row.owner), &statements);
        Ok(AccessExplanation { allowed, reason, statements })
    }
}

/// Finds an operation that needs the permission `action`. If several operations need it, prefers the operation that has
/// the same name as the action.
fn operation_of(action: &str, has_key: bool) -> Result<Operation, ObjectError> {
    let needs = |operation: &&Operation| {
        rule_of(**operation, false).is_some_and(|rule| rule.action.eq_ignore_ascii_case(action))
    };
    let name = action.split_once(':').map_or(action, |(_, name)| name);
    let mut found: Vec<&Operation> = Operation::ALL.iter().filter(needs).collect();
    found.sort_by_key(|operation| !operation.name().eq_ignore_ascii_case(name));
    let Some(operation) = found.first() else {
        return Err(invalid("action", "specify an S3 action on a bucket or an object, such as s3:GetObject"));
    };
    match operation.is_about_objects() {
        true if !has_key => Err(invalid("key", "this action is about an object: specify its key")),
        false if has_key => Err(invalid("key", "this action is about a bucket: leave the object out")),
        _ => Ok(**operation),
    }
}

fn own_statements(
    user: Option<&ExplainedUser>,
    action: &str,
    resource: &str,
    keys: &Context,
) -> Result<Vec<AccessStatement>, ObjectError> {
    let mut found = Vec::new();
    let Some(user) = user else { return Ok(found) };
    for (policy, text) in user.policies.iter().zip(&user.identity.policies) {
        let document = Policy::parse(text, DocumentKind::Identity).map_err(|_| unreadable(policy))?;
        found.extend(statements(policy, document.applying(None, action, resource, keys)));
    }
    Ok(found)
}

fn statements(policy: &str, applied: Vec<meridian_policy::AppliedStatement>) -> Vec<AccessStatement> {
    let statement = |one: meridian_policy::AppliedStatement| AccessStatement {
        policy: policy.to_owned(),
        statement: one.id.unwrap_or_else(|| format!("statement {}", one.place)),
        effect: if one.effect == Effect::Allow { "allow" } else { "deny" }.to_owned(),
    };
    applied.into_iter().map(statement).collect()
}

fn reason_of(allowed: bool, user: Option<&UserCaller>, owns: bool, statements: &[AccessStatement]) -> String {
    let first = |effect: &str| statements.iter().find(|one| one.effect == effect);
    let named = |one: &AccessStatement| format!("{} of the {}", one.statement, one.policy);
    match (allowed, first("deny"), first("allow")) {
        (true, _, _) if user.is_some_and(|user| user.admin) => "the user is an administrator".to_owned(),
        (true, _, Some(allow)) => format!("{} allows it", named(allow)),
        (true, _, None) if owns => "the bucket belongs to the user".to_owned(),
        (true, _, None) => "an access control list allows it".to_owned(),
        (false, Some(deny), _) => format!("{} denies it", named(deny)),
        (false, None, Some(allow)) => {
            format!("{} allows it, but the bucket belongs to another account, which does not", named(allow))
        }
        (false, None, None) => "no statement and no access control list allows it".to_owned(),
    }
}

fn invalid(argument: &'static str, reason: &str) -> ObjectError {
    ObjectError::InvalidArgument { argument, reason: reason.to_owned() }
}

fn unreadable(what: &str) -> ObjectError {
    ObjectError::Storage(format!("{what} can't be read"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_action_maps_to_an_operation_that_requires_it() {
        let name = |action, has_key| operation_of(action, has_key).map(Operation::name).ok();
        assert_eq!(name("s3:PutObject", true), Some("PutObject"));
        assert_eq!(name("s3:getobject", true), Some("GetObject"));
        assert_eq!(name("s3:ListBucket", false), Some("HeadBucket"));
        assert_eq!(name("s3:PutBucketPolicy", false), Some("PutBucketPolicy"));
        for (action, has_key) in
            [("s3:GetObject", false), ("s3:ListBucket", true), ("iam:CreateUser", false), ("", true)]
        {
            assert!(operation_of(action, has_key).is_err(), "{action}");
        }
    }
}
