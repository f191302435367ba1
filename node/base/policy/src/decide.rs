//! Decides whether a request is allowed, based on the caller's policies, the bucket's policy and the ACLs.
//!
//! - A caller in the account of the bucket's owner needs one allow. It can come from the caller's own policies, or from
//!   a bucket policy that names the caller itself. If the bucket policy names only the caller's account and not the
//!   caller, the caller's own policies decide. A caller that is the account itself (its root user) needs no policy.
//! - An STS session is also limited by its session policy, unless the bucket policy grants the action to the session
//!   itself. A grant to the session's role does not lift this limit.
//! - An administrator needs no allow, but a deny applies to it too.
//! - A caller of another account, or an anonymous one, needs an allow from the bucket: its policy, or an ACL.
//! - An ACL can grant other callers only the rights to read and write. Any other action is reserved for the bucket's
//!   owner, unless a policy allows that action. The owner of a bucket or object keeps its rights, even if the ACL does
//!   not list the owner.

use crate::access_block::{Ownership, PublicAccessBlock};
use crate::acl::{Acl, Permission};
use crate::language::caller::{Caller, Context, UserCaller};
use crate::language::document::{Effect, Policy, Rule};
use crate::language::principals::{Closeness, Principals, Visitor};

/// The request to decide.
#[derive(Debug, Clone, Copy)]
pub struct Question<'a> {
    /// Such as `s3:GetObject`.
    pub action: &'a str,
    /// Such as `arn:aws:s3:::bucket/key`.
    pub resource: &'a str,
    pub context: &'a Context,
    pub need: Need,
}

/// The ACL permission that corresponds to an action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// No ACL can grant the action. It is allowed only to the bucket's owner and to callers that a policy allows.
    Owner,
    /// Like `Owner`, for an action that changes the lock of an existing object.
    Lock,
    /// Like `Owner`, but the action is also allowed to the object's owner.
    ObjectOwner,
    /// This permission in the bucket's ACL grants the action.
    Bucket(Permission),
    /// This permission in the object's ACL grants the action.
    Object(Permission),
}

impl Need {
    /// Whether the action is decided on an existing object.
    pub fn concerns_object(self) -> bool {
        matches!(self, Self::Lock | Self::ObjectOwner | Self::Object(_))
    }
}

/// The bucket or object of the request, with its access settings.
#[derive(Debug, Clone, Copy)]
pub struct Target<'a> {
    /// The canonical id of the account that owns the bucket.
    pub bucket_owner: &'a str,
    pub policy: Option<&'a Policy>,
    pub acl: &'a Acl,
    /// The object's owner and ACL, if there is an object.
    pub object: Option<(&'a str, &'a Acl)>,
    pub block: PublicAccessBlock,
    pub ownership: Ownership,
}

/// A bucket policy cannot deny these actions to the account that owns the bucket, so the account cannot lock itself
/// out.
const NEVER_LOCKED_OUT: [&str; 3] = ["s3:GetBucketPolicy", "s3:PutBucketPolicy", "s3:DeleteBucketPolicy"];
/// Nor can it deny those or these to an administrator. An import sets the block after the policy.
const OF_ACCESS_BLOCK: [&str; 2] = ["s3:GetBucketPublicAccessBlock", "s3:PutBucketPublicAccessBlock"];

/// An action that only Meridian has. A caller with this permission and without `s3:ListAllMyBuckets` gets a list of the
/// buckets that it may use, as in MinIO.
pub const LIST_USABLE_BUCKETS: &str = "meridian:ListUsableBuckets";

/// Whether the request is allowed.
pub fn decide(caller: Caller<'_>, question: Question<'_>, target: Target<'_>) -> bool {
    let Question { action, resource, context, .. } = question;
    if let Some(user) = caller.user().filter(|user| user.admin) {
        let policy =
            target.policy.filter(|_| !NEVER_LOCKED_OUT.contains(&action) && !OF_ACCESS_BLOCK.contains(&action));
        return !is_denied(caller, question, Target { policy, ..target })
            && of_session(user, action, resource, context) == Some(Effect::Allow);
    }
    let is_own = caller.is_of(target.bucket_owner);
    let is_rescue = is_own && caller.user().is_some_and(UserCaller::is_account) && NEVER_LOCKED_OUT.contains(&action);
    let visitor = Visitor { caller, owner: target.bucket_owner };
    let said = match target.policy.and_then(|policy| policy.effect(Some(visitor), action, resource, context)) {
        Some(Effect::Deny) if !is_rescue => return false,
        Some(Effect::Allow) => !(target.block.restrict_public_buckets && !is_own && is_public(target)),
        Some(Effect::Deny) | None => false,
    };
    if !said && !owns_or_is_granted(caller, question.need, target) {
        return false;
    }
    let Caller::User(user) = caller else { return true };
    let policy = target.policy.filter(|_| said && is_own);
    may_by_itself(user, policy, target.bucket_owner, action, resource, context)
}

/// Whether a statement denies the request. This is for effects that need no `Allow` of their own.
pub fn is_denied(caller: Caller<'_>, question: Question<'_>, target: Target<'_>) -> bool {
    let Question { action, resource, context, .. } = question;
    let visitor = Visitor { caller, owner: target.bucket_owner };
    let of_bucket = target.policy.and_then(|policy| policy.effect(Some(visitor), action, resource, context));
    let of_caller = |user| [of_user(user, action, resource, context), of_session(user, action, resource, context)];
    caller.user().into_iter().flat_map(of_caller).chain([of_bucket]).any(|effect| effect == Some(Effect::Deny))
}

/// Whether a caller may perform an action that concerns its own account and not a bucket, such as `iam:CreateUser`.
pub fn decide_own(user: &UserCaller, action: &str, resource: &str, context: &Context) -> bool {
    of_user(user, action, resource, context).map_or(user.admin, |effect| effect == Effect::Allow)
        && of_session(user, action, resource, context) == Some(Effect::Allow)
}

/// Whether a caller may assume a role of `account` whose trust policy is `trust`. The rules are the same as for
/// buckets. If the caller belongs to `account`, a trust policy that names the caller is sufficient. Otherwise both the
/// trust policy and the caller's own policies must allow the action.
///
/// A request with session tags (`aws:TagKeys` in `context`) also needs `sts:TagSession`, because these tags replace the
/// role's own tags in conditions.
///
/// Source: <https://docs.aws.amazon.com/IAM/latest/UserGuide/id_session-tags.html>
pub fn decide_assume(caller: &UserCaller, role: &str, account: &str, trust: &Policy, context: &Context) -> bool {
    let is_allowed = |action| {
        let visitor = Visitor { caller: Caller::User(caller), owner: account };
        trust.effect(Some(visitor), action, role, context) == Some(Effect::Allow)
            && may_by_itself(caller, Some(trust).filter(|_| caller.account == account), account, action, role, context)
    };
    let has_tags = context.get("aws:TagKeys").is_some_and(|keys| !keys.is_empty());
    is_allowed("sts:AssumeRole") && (!has_tags || is_allowed("sts:TagSession"))
}

/// Whether the holder of a token from an identity provider may assume a role. `provider` has the names by which the
/// trust policy may refer to the provider. An allow must use one of them: `*` would admit every user of every provider.
/// Session tags need `sts:TagSession`, as in `decide_assume`.
pub fn decide_web_identity(provider: &[&str], role: &str, trust: &Policy, context: &Context) -> bool {
    let names = |principals: &Principals| principals.federated.iter().any(|it| provider.contains(&it.as_str()));
    let is_allowed = |action| {
        let mut is_allowed = false;
        for statement in trust.statements.iter().filter(|it| it.covers(action, role, context, trust.has_variables())) {
            match (statement.effect, &statement.principals) {
                (Effect::Allow, Some(Rule::Is(principals))) => is_allowed |= names(principals),
                (Effect::Deny, Some(Rule::Is(principals))) if principals.everyone || names(principals) => return false,
                (Effect::Deny, Some(Rule::IsNot(principals))) if !names(principals) => return false,
                _ => {}
            }
        }
        is_allowed
    };
    let has_tags = context.get("aws:TagKeys").is_some_and(|keys| !keys.is_empty());
    is_allowed("sts:assumerolewithwebidentity") && (!has_tags || is_allowed("sts:tagsession"))
}

/// Whether a caller may use a named KMS encryption key for objects of a bucket. Keys have no policies of their own, so
/// the caller's policies decide. `is_managed` is true for the key that Meridian manages. As in AWS, every caller may
/// use the managed key unless the caller's policies deny the action.
///
/// Source: <https://docs.aws.amazon.com/kms/latest/developerguide/key-policy-default.html>
pub fn decide_key(user: &UserCaller, action: &str, key: &str, is_managed: bool, context: &Context) -> bool {
    let is_denied = |effect| effect == Some(Effect::Deny);
    match is_managed {
        true => !is_denied(of_user(user, action, key, context)) && !is_denied(of_session(user, action, key, context)),
        false => decide_own(user, action, key, context),
    }
}

/// Whether the caller's own policies and its session policy permit an action that the resource already allows. `policy`
/// is the resource's policy, and is given only if the resource belongs to the caller's account. If that policy names
/// the caller directly, no other allow is needed.
fn may_by_itself(
    user: &UserCaller,
    policy: Option<&Policy>,
    owner: &str,
    action: &str,
    resource: &str,
    context: &Context,
) -> bool {
    let (own, session) = (of_user(user, action, resource, context), of_session(user, action, resource, context));
    if own == Some(Effect::Deny) || session == Some(Effect::Deny) {
        return false;
    }
    let is_allowed = |effect| effect == Some(Effect::Allow);
    if (is_allowed(own) || user.admin) && is_allowed(session) {
        return true;
    }
    let closeness = policy.and_then(|policy| policy.closeness(user, owner, action, resource, context));
    let needed = if is_allowed(session) { Closeness::Identity } else { Closeness::Session };
    closeness >= Some(needed)
}

/// The effect of the caller's own policies. If no policy applies, the effect is `Allow` for the root user of an
/// account.
fn of_user(user: &UserCaller, action: &str, resource: &str, context: &Context) -> Option<Effect> {
    let effects = user.policies.iter().filter_map(|policy| policy.effect(None, action, resource, context));
    let effect = effects.reduce(|one, other| if one == Effect::Deny { one } else { other });
    effect.or_else(|| user.is_account().then_some(Effect::Allow))
}

/// The effect of the session's policy; without a session or a session policy, everything is allowed.
fn of_session(user: &UserCaller, action: &str, resource: &str, context: &Context) -> Option<Effect> {
    match &user.session {
        Some(policy) => policy.effect(None, action, resource, context),
        None => Some(Effect::Allow),
    }
}

fn is_public(target: Target<'_>) -> bool {
    target.policy.is_some_and(Policy::is_public)
}

fn owns_or_is_granted(caller: Caller<'_>, need: Need, target: Target<'_>) -> bool {
    let owns_bucket = caller.is_of(target.bucket_owner);
    if target.ownership.is_enforced() {
        return owns_bucket; // ACLs are disabled
    }
    let ignore_public = target.block.ignore_public_acls;
    let owns_object = || target.object.is_some_and(|(owner, _)| caller.is_of(owner));
    match need {
        Need::Owner | Need::Lock => owns_bucket,
        Need::ObjectOwner => owns_bucket || owns_object(),
        Need::Bucket(permission) => owns_bucket || target.acl.permits(caller, permission, ignore_public),
        Need::Object(permission) => {
            let granted = |(_, acl): (&str, &Acl)| acl.permits(caller, permission, ignore_public);
            owns_object() || target.object.is_some_and(granted)
        }
    }
}

#[cfg(test)]
mod tests;
