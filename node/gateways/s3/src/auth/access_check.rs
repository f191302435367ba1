//! Reports whether a user may perform an action, and which statements of which policies apply. Administrators use this
//! to find the reason for a refusal.
//!
//! The decision is made by `Guard`, which also authorises real requests. It decides as if the request had arrived over
//! TLS and without headers. `Guard` does not record its reasons, because that would slow down every request. Instead,
//! its checks are repeated afterwards, and all policies are searched for statements that apply.

use http::{HeaderMap, Uri};
use meridian_admin_api::{AccessExplanation, AccessQuestion, AccessStatement};
use meridian_history::History;
use meridian_http_listener::TlsVersion;
use meridian_object::{ADMINISTRATOR, ExplainedUser, ObjectError, Objects, present};
use meridian_policy::{Caller, Context, DocumentKind, Effect, HISTORY_ACTIONS, Policy, READ_HISTORY, UserCaller};
use meridian_sigv4::SecretKey;
use s3s::{S3Error, S3ErrorCode};

use crate::auth::actions::{attributes_rule, rule_of};
use crate::auth::guard::Guard;
use crate::auth::guard::obstacles::Obstacle;
use crate::auth::guard::usable_buckets::{ALL_BUCKETS, LIST_ALL_BUCKETS};
use crate::auth::policy_request::PolicyRequest;
use crate::protocol::context::RequestContext;
use crate::protocol::operation::Operation;
use crate::protocol::principal::Principal;
use crate::protocol::target::Target;

const LIST_BUCKET: &str = "s3:ListBucket";
const BUCKET_POLICY: &str = "bucket policy";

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

    /// With `is_example`, the key stands for any such object, so it does not matter that it is missing.
    ///
    /// # Errors
    /// `InvalidArgument` for an action that is not one of S3 or of history; `UserRefused`, `NoSuchBucket`;
    /// `Unavailable`, `Storage`.
    pub async fn explain(&self, question: &AccessQuestion, is_example: bool) -> Result<AccessExplanation, ObjectError> {
        let of_history = HISTORY_ACTIONS.into_iter().find(|it| it.eq_ignore_ascii_case(&question.action));
        let action = if of_history.is_some() { LIST_BUCKET } else { question.action.as_str() };
        let (operation, is_versioned) = operation_of(action, question.key.is_some())?;
        let user = match &question.user {
            Some(name) => Some(self.objects.accounts().explained_user(name).await?),
            None => None,
        };
        let principal = user.as_ref().map(|user| Principal {
            secret_key: SecretKey::new(""),
            identity: user.identity.clone(),
            session: None,
        });
        // An action on versions is checked for the null version.
        let (uri, headers) = (Uri::from_static(if is_versioned { "/?versionId=null" } else { "/" }), HeaderMap::new());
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
        if let Some(action) = of_history {
            return Box::pin(self.explain_history(question, action, user.as_ref(), request)).await;
        }
        let rule = rule_of(operation, is_versioned);
        let path = rule.map(|_| (question.bucket.as_str(), question.key.as_deref()));
        let is_creation = operation == Operation::CreateBucket;
        let path = path.or(is_creation.then_some((question.bucket.as_str(), None)));
        let refusal = self.guard.check(request, path, &context).await.err();
        let caller = self.guard.caller(principal.as_ref()).map_err(|_| unreadable("a policy of the user"))?;
        let of_user = caller.as_ref().map_or(Caller::Anonymous, Caller::User);
        let mut facts = Facts { allowed: false, user: caller.as_ref(), owns: true, obstacle: None };
        let mut resource = format!("arn:aws:s3:::{}", question.bucket);
        let mut found;
        if let (Some(rule), Some(row)) = (rule, context.granted.bucket()) {
            let target = (&**row, question.key.as_deref());
            let (keys, obstacle) = self.guard.obstacle(request, of_user, rule, target).await.map_err(failure)?;
            let access = self.guard.bucket_access(row).map_err(|_| unreadable("the policy of the bucket"))?;
            resource = format!("arn:aws:s3:::{}", row.present_name());
            resource.extend(question.key.iter().flat_map(|key| ["/", key.as_str()]));
            found = own_statements(user.as_ref(), &question.action, &resource, &keys)?;
            if let Some(policy) = access.policy.as_deref() {
                let visitor = Some((of_user, row.owner.as_str()));
                found.extend(statements(BUCKET_POLICY, policy.applying(visitor, &question.action, &resource, &keys)));
            }
            if let Some(Obstacle::KmsKey { action, resource, keys }) = &obstacle {
                found.extend(own_statements(user.as_ref(), action, resource, keys)?);
            }
            (facts.owns, facts.obstacle) = (of_user.is_of(&row.owner), obstacle);
        } else {
            let resource = if is_creation { resource.as_str() } else { ALL_BUCKETS };
            found = own_statements(user.as_ref(), &question.action, resource, &self.guard.all_keys(request, ""))?;
            facts.obstacle = Some(Obstacle::NotAllowed);
        }
        let refusal = refusal.filter(|_| !(is_example && matches!(facts.obstacle, Some(Obstacle::HiddenAbsence))));
        facts.allowed = refusal.is_none();
        let is_locked_out = self.has_only_disabled_keys(question.user.as_deref()).await?;
        let reason = match refusal {
            // The user can't sign any request.
            None if is_locked_out => {
                facts.allowed = false;
                "all access keys of the user are disabled".to_owned()
            }
            None if context.granted.usable_buckets().is_some() => {
                "the user sees only the buckets that it may use".to_owned()
            }
            // S3 responds with 405 if a user requests the policy of a bucket in another account.
            Some(refusal) if *refusal.code() == S3ErrorCode::MethodNotAllowed => {
                "only the account that owns the bucket may use its policy".to_owned()
            }
            Some(refusal)
                if *refusal.code() != S3ErrorCode::AccessDenied
                    && !matches!(facts.obstacle, Some(Obstacle::UnsignedKms)) =>
            {
                return Err(failure(refusal));
            }
            _ => facts.reason(&found),
        };
        Ok(AccessExplanation { allowed: facts.allowed, reason, statements: found })
    }

    /// Decides like `allows_owner`. For `READ_HISTORY` it decides like a read of `BUCKET--at-MOMENT`, which the owner
    /// can also grant to other accounts.
    async fn explain_history(
        &self,
        question: &AccessQuestion,
        action: &'static str,
        user: Option<&ExplainedUser>,
        request: PolicyRequest<'_>,
    ) -> Result<AccessExplanation, ObjectError> {
        let row = History::of(self.objects.buckets()).bucket_with_history(&question.bucket).await?;
        let refused =
            |reason: &str| AccessExplanation { allowed: false, reason: reason.into(), statements: Vec::new() };
        if self.has_only_disabled_keys(question.user.as_deref()).await? {
            return Ok(refused("all access keys of the user are disabled"));
        }
        let signer = self.guard.caller(request.principal).map_err(|_| unreadable("a policy of the user"))?;
        let Some(signer) = signer else { return Ok(refused("a request for history must be signed")) };
        let (caller, is_read) = (Caller::User(&signer), action == READ_HISTORY);
        let mut facts = Facts { allowed: true, user: Some(&signer), owns: caller.is_of(&row.owner), obstacle: None };
        let mut access = self.guard.bucket_access(&row).map_err(|_| unreadable("the policy of the bucket"))?;
        access.policy = access.policy.take().map(|all| all.for_named_callers().into());
        if !is_read && !facts.owns && !signer.admin {
            return Ok(refused("only the account that owns the bucket may do this"));
        }
        let (keys, resource) = (self.guard.all_keys(request, &row.owner), format!("arn:aws:s3:::{}", row.name));
        let mut found = own_statements(user, action, &resource, &keys)?;
        if let Some(policy) = access.policy.as_deref() {
            let visitor = Some((caller, row.owner.as_str()));
            found.extend(statements(BUCKET_POLICY, policy.applying(visitor, action, &resource, &keys)));
        }
        let missing = Guard::missing_right(caller, action, &row, &keys, &access);
        facts.allowed = if is_read { missing != Some(action) } else { signer.admin || missing.is_none() };
        facts.obstacle = missing.filter(|missing| *missing != action).map(Obstacle::FurtherAction);
        Ok(AccessExplanation { allowed: facts.allowed, reason: facts.reason(&found), statements: found })
    }

    /// Whether the signer of a verified request belongs to the bucket's account, and may perform `action`.
    ///
    /// # Errors
    /// `Unavailable` if its rights can't be read now.
    pub async fn allows_owner(
        &self,
        signed: (&str, &http::request::Parts),
        bucket: &meridian_object::BucketRow,
        action: &'static str,
    ) -> Result<bool, ObjectError> {
        decision(self.guard.allows_owner(signed, bucket, action).await)
    }

    /// Whether no policy denies `action` to the administrator who has signed a verified request. `target` has the key
    /// of an object, the prefix of a listing, or `None` for every object.
    ///
    /// # Errors
    /// `Unavailable` if the rights can't be read now.
    pub async fn allows_administrator(
        &self,
        signed: (&str, &http::request::Parts),
        target: (&meridian_object::BucketRow, Option<&str>),
        action: &'static str,
    ) -> Result<bool, ObjectError> {
        decision(self.guard.allows_administrator(signed, target, action).await)
    }

    async fn has_only_disabled_keys(&self, user: Option<&str>) -> Result<bool, ObjectError> {
        let Some(name) = user.filter(|name| *name != ADMINISTRATOR) else { return Ok(false) };
        let row = self.objects.accounts().existing_user(name).await?;
        let standings = self.objects.accounts().standings(&row).await?;
        let works = present(&row.access_keys).map(|(name, key)| key.active && standings.admit_key(name, key));
        let works: Vec<bool> = works.collect();
        Ok(standings.is_disabled() || (!works.is_empty() && !works.contains(&true)))
    }
}

/// Finds an operation that needs the permission `action`, and whether the operation must name a version for that. If
/// several operations need it, prefers the operation that has the same name as the action.
fn operation_of(action: &str, has_key: bool) -> Result<(Operation, bool), ObjectError> {
    let of_account = [(LIST_ALL_BUCKETS, Operation::ListBuckets), ("s3:CreateBucket", Operation::CreateBucket)];
    if let Some((_, operation)) = of_account.into_iter().find(|(name, _)| name.eq_ignore_ascii_case(action)) {
        return Ok((operation, false));
    }
    let needs = |(operation, is_versioned): &(Operation, bool)| {
        let rules = [rule_of(*operation, *is_versioned), attributes_rule(*operation, *is_versioned)];
        rules.into_iter().flatten().any(|rule| rule.action.eq_ignore_ascii_case(action))
    };
    let name =
        action.split_once(':').map_or(action, |(_, name)| name).to_ascii_lowercase().replace("objectversion", "object");
    let all = Operation::ALL.iter().flat_map(|operation| [(*operation, false), (*operation, true)]);
    let found = all.filter(needs).min_by_key(|(operation, _)| !operation.name().eq_ignore_ascii_case(&name));
    let Some((operation, is_versioned)) = found else {
        return Err(invalid("action", "specify an S3 action on a bucket or an object, such as s3:GetObject"));
    };
    match operation.is_about_objects() {
        true if !has_key => Err(invalid("key", "this action is about an object: specify its key")),
        false if has_key => Err(invalid("key", "this action is about a bucket: leave the object out")),
        _ => Ok((operation, is_versioned)),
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
        statement: one.id.unwrap_or_else(|| format!("statement {}", one.position)),
        effect: if one.effect == Effect::Allow { "allow" } else { "deny" }.to_owned(),
    };
    applied.into_iter().map(statement).collect()
}

/// What is known about a decision, apart from the statements that apply.
struct Facts<'u> {
    allowed: bool,
    user: Option<&'u UserCaller>,
    /// The bucket belongs to the user's account.
    owns: bool,
    obstacle: Option<Obstacle>,
}

impl Facts<'_> {
    fn reason(&self, statements: &[AccessStatement]) -> String {
        let named = |one: &AccessStatement| format!("{} of the {}", one.statement, one.policy);
        let deny = statements.iter().find(|one| one.effect == "deny").map(named);
        let [own_allow, bucket_allow] = [false, true].map(|of_bucket| {
            let mut allows = statements.iter().filter(|one| one.effect == "allow");
            allows.find(|one| (one.policy == BUCKET_POLICY) == of_bucket).map(named)
        });
        if self.allowed {
            // The user's own policies can't open the bucket of another account.
            return match own_allow.filter(|_| self.owns).or(bucket_allow) {
                _ if self.user.is_some_and(|user| user.admin) => "the user is an administrator".to_owned(),
                Some(allow) => format!("{allow} allows it"),
                None if self.owns => "the bucket belongs to the user".to_owned(),
                None => "an access control list allows it".to_owned(),
            };
        }
        match (&self.obstacle, deny, own_allow, bucket_allow) {
            (Some(Obstacle::KmsKey { action, resource, .. }), Some(deny), ..) => {
                format!("it needs {action} for {resource}, and {deny} denies that")
            }
            (Some(Obstacle::KmsKey { action, resource, .. }), ..) => {
                format!("it needs {action} for {resource}, and no statement allows that")
            }
            (_, Some(deny), ..) => format!("{deny} denies it"),
            (Some(Obstacle::RequesterPays), ..) => {
                "the requester pays for this bucket: a request must be signed and have x-amz-request-payer".to_owned()
            }
            (Some(Obstacle::UnsignedKms), ..) => "a request for an object with SSE-KMS must be signed".to_owned(),
            (Some(Obstacle::HiddenAbsence), ..) => {
                "the object does not exist, and without s3:ListBucket the response is AccessDenied".to_owned()
            }
            (Some(Obstacle::FurtherAction(action)), ..) => format!("it also needs {action}, which is not allowed"),
            (Some(Obstacle::PublicAccessBlock), _, _, Some(allow)) => {
                format!("{allow} allows it, but the bucket's public access block restricts public policies")
            }
            (_, _, _, Some(allow)) => {
                format!("{allow} allows it to the user's account, but no policy of the user does")
            }
            (Some(Obstacle::ForeignObject), _, Some(allow), _) => {
                format!("{allow} allows it, but the object belongs to another account, which does not")
            }
            (_, _, Some(allow), _) => {
                format!("{allow} allows it, but the bucket belongs to another account, which does not")
            }
            _ if self.user.is_some_and(|user| !user.is_account()) => "no policy of the user allows it".to_owned(),
            _ => "no statement and no access control list allows it".to_owned(),
        }
    }
}

fn decision(decided: Result<bool, S3Error>) -> Result<bool, ObjectError> {
    match decided {
        Err(refusal) if refusal.status_code().is_some_and(|status| status.is_server_error()) => {
            Err(ObjectError::unavailable(refusal.message().unwrap_or_default()))
        }
        decided => Ok(decided.unwrap_or(false)),
    }
}

/// A refusal that is not about permissions, such as `NoSuchBucket`.
fn failure(refusal: S3Error) -> ObjectError {
    invalid("bucket", refusal.message().unwrap_or_default())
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
        let name = |action, has_key| operation_of(action, has_key).map(|(operation, _)| operation.name()).ok();
        assert_eq!(name("s3:PutObject", true), Some("PutObject"));
        assert_eq!(name("s3:getobject", true), Some("GetObject"));
        assert_eq!(name("s3:ListBucket", false), Some("HeadBucket"));
        assert_eq!(name("s3:PutBucketPolicy", false), Some("PutBucketPolicy"));
        assert_eq!(name("s3:ListAllMyBuckets", false), Some("ListBuckets"));
        assert_eq!(operation_of("s3:GetObjectVersion", true).unwrap(), (Operation::GetObject, true));
        for (action, has_key) in
            [("s3:GetObject", false), ("s3:ListBucket", true), ("iam:CreateUser", false), ("", true)]
        {
            assert!(operation_of(action, has_key).is_err(), "{action}");
        }
    }
}
