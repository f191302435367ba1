//! Table-driven tests of access decisions.

use std::sync::Arc;

use serde_json::{Value, json};

use super::{Need, Question, Target, decide, decide_assume, decide_own};
use crate::access_block::{Ownership, PublicAccessBlock};
use crate::acl::{Acl, CannedAcl, Permission};
use crate::language::caller::{Caller, Context, UserCaller};
use crate::language::document::{DocumentKind, Policy};

fn account(id: &str) -> UserCaller {
    UserCaller { id: id.into(), name: id.into(), account: id.into(), ..UserCaller::default() }
}

fn identity_policy(effect: &str, action: &str, resource: &str) -> Arc<Policy> {
    let document = json!({ "Version": "2012-10-17", "Statement": {
        "Effect": effect, "Action": action, "Resource": resource,
    } });
    Arc::new(Policy::parse(&document.to_string(), DocumentKind::Identity).unwrap())
}

fn bucket_policy(effect: &str, principal: Value, action: &str) -> Policy {
    let document = json!({ "Version": "2012-10-17", "Statement": {
        "Effect": effect, "Principal": principal, "Action": action,
        "Resource": ["arn:aws:s3:::b", "arn:aws:s3:::b/*"],
    } });
    Policy::parse(&document.to_string(), DocumentKind::Bucket("b")).unwrap()
}

/// A bucket that belongs to the account `own`. It contains an object that belongs to the account `writer`.
struct Case {
    policy: Option<Policy>,
    acl: CannedAcl,
    object_acl: CannedAcl,
    block: PublicAccessBlock,
    ownership: Ownership,
}

impl Default for Case {
    fn default() -> Self {
        let (block, ownership) = Default::default();
        Self { policy: None, acl: CannedAcl::Private, object_acl: CannedAcl::Private, block, ownership }
    }
}

impl Case {
    fn is_allowed(&self, caller: Caller<'_>, action: &str, need: Need) -> bool {
        let (acl, object_acl) = (Acl::canned(self.acl, "own", "own"), Acl::canned(self.object_acl, "writer", "own"));
        let target = Target {
            bucket_owner: "own",
            policy: self.policy.as_ref(),
            acl: &acl,
            object: Some(("writer", &object_acl)),
            block: self.block,
            ownership: self.ownership,
        };
        let resource =
            if matches!(need, Need::Bucket(_) | Need::Owner) { "arn:aws:s3:::b" } else { "arn:aws:s3:::b/k" };
        decide(caller, Question { action, resource, context: &Context::new(), need }, target)
    }

    /// Whether the accounts `own`, `writer` and `other`, and an anonymous caller, are allowed.
    fn table(&self, action: &str, need: Need) -> [bool; 4] {
        let [own, writer, other] = ["own", "writer", "other"].map(account);
        [Caller::User(&own), Caller::User(&writer), Caller::User(&other), Caller::Anonymous]
            .map(|caller| self.is_allowed(caller, action, need))
    }
}

const GET: (&str, Need) = ("s3:GetObject", Need::Object(Permission::Read));
const LIST: (&str, Need) = ("s3:ListBucket", Need::Bucket(Permission::Read));
const PUT: (&str, Need) = ("s3:PutObject", Need::Bucket(Permission::Write));

#[test]
fn without_a_policy_access_follows_acls_and_other_actions_require_ownership() {
    let plain = Case::default();
    for ((action, need), expected) in [
        (GET, [false, true, false, false]),
        (LIST, [true, false, false, false]),
        (PUT, [true, false, false, false]),
        (("s3:GetBucketAcl", Need::Bucket(Permission::ReadAcp)), [true, false, false, false]),
        (("s3:PutObjectAcl", Need::Object(Permission::WriteAcp)), [false, true, false, false]),
        (("s3:PutBucketCORS", Need::Owner), [true, false, false, false]),
        (("s3:GetObjectTagging", Need::ObjectOwner), [true, true, false, false]),
    ] {
        assert_eq!(plain.table(action, need), expected, "{action}");
    }
    let public = Case { acl: CannedAcl::PublicReadWrite, object_acl: CannedAcl::PublicRead, ..Case::default() };
    for (action, need) in [GET, LIST, PUT] {
        assert_eq!(public.table(action, need), [true; 4], "{action}");
    }
    assert_eq!(public.table("s3:GetBucketAcl", Need::Bucket(Permission::ReadAcp)), [true, false, false, false]);
    assert_eq!(public.table("s3:GetObjectTagging", Need::ObjectOwner), [true, true, false, false]);
    let authenticated = Case { acl: CannedAcl::AuthenticatedRead, ..Case::default() };
    assert_eq!(authenticated.table(LIST.0, LIST.1), [true, true, true, false]);
}

#[test]
fn owners_keep_their_permissions_without_grants() {
    let (own, writer, none) = (account("own"), account("writer"), Acl::default());
    let may = |user, action, need| {
        let target = Target {
            bucket_owner: "own",
            policy: None,
            acl: &none,
            object: Some(("writer", &none)),
            block: PublicAccessBlock::default(),
            ownership: Ownership::ObjectWriter,
        };
        let question = Question { action, resource: "arn:aws:s3:::b", context: &Context::new(), need };
        decide(Caller::User(user), question, target)
    };
    for (action, need) in [LIST, PUT, ("s3:PutBucketAcl", Need::Bucket(Permission::WriteAcp))] {
        assert!(may(&own, action, need) && !may(&writer, action, need), "{action}");
    }
    assert!(may(&writer, GET.0, GET.1) && !may(&own, GET.0, GET.1));
}

#[test]
fn bucket_policies_grant_access_and_an_explicit_deny_wins() {
    let allow = Case { policy: Some(bucket_policy("Allow", json!("*"), "s3:GetObject")), ..Case::default() };
    assert_eq!(allow.table(GET.0, GET.1), [true; 4]);
    assert_eq!(allow.table(PUT.0, PUT.1), [true, false, false, false]);
    let named = bucket_policy("Allow", json!({ "AWS": "arn:aws:iam:::user/other" }), "s3:*");
    let named = Case { policy: Some(named), ..Case::default() };
    assert_eq!(named.table(PUT.0, PUT.1), [true, false, true, false]);
    let deny = Case {
        policy: Some(bucket_policy("Deny", json!("*"), "s3:*")),
        acl: CannedAcl::PublicReadWrite,
        object_acl: CannedAcl::PublicRead,
        ..Case::default()
    };
    for (action, need) in [GET, LIST, PUT] {
        assert_eq!(deny.table(action, need), [false; 4], "{action}");
    }
    assert_eq!(deny.table("s3:DeleteBucketPolicy", Need::Owner), [true, false, false, false], "owner locked out");
    let admin = UserCaller { admin: true, ..account("root") };
    assert!(Case::default().is_allowed(Caller::User(&admin), GET.0, GET.1));
    assert!(!deny.is_allowed(Caller::User(&admin), GET.0, GET.1));
    assert!(deny.is_allowed(Caller::User(&admin), "s3:DeleteBucketPolicy", Need::Owner), "administrator locked out");
}

#[test]
fn public_access_blocks_disable_public_acls_and_policies() {
    let block = PublicAccessBlock { ignore_public_acls: true, ..PublicAccessBlock::default() };
    let public = Case { acl: CannedAcl::PublicRead, block, ..Case::default() };
    assert_eq!(public.table(LIST.0, LIST.1), [true, false, false, false]);
    let block = PublicAccessBlock { restrict_public_buckets: true, ..PublicAccessBlock::default() };
    let policy = Some(bucket_policy("Allow", json!("*"), "s3:GetObject"));
    let restricted = Case { policy, block, ..Case::default() };
    assert_eq!(restricted.table(GET.0, GET.1), [true, true, false, false], "only the two owners may read");
    let policy = Some(bucket_policy("Allow", json!({ "AWS": "other" }), "s3:GetObject"));
    assert_eq!(Case { policy, block, ..Case::default() }.table(GET.0, GET.1), [false, true, true, false]);
}

#[test]
fn enforced_ownership_disables_acls() {
    let enforced = Case {
        ownership: Ownership::BucketOwnerEnforced,
        acl: CannedAcl::PublicReadWrite,
        object_acl: CannedAcl::PublicRead,
        ..Case::default()
    };
    for (action, need) in [GET, LIST, PUT] {
        assert_eq!(enforced.table(action, need), [true, false, false, false], "{action}");
    }
}

#[test]
fn iam_users_need_an_allowing_policy_and_root_users_do_not() {
    let worker = |policies: Vec<Arc<Policy>>| UserCaller {
        id: "w".into(),
        name: "worker".into(),
        account: "own".into(),
        policies,
        ..UserCaller::default()
    };
    let case = Case::default();
    let put = |user: &UserCaller, case: &Case| case.is_allowed(Caller::User(user), PUT.0, PUT.1);
    assert!(!put(&worker(vec![]), &case));
    let allow = identity_policy("Allow", "s3:PutObject", "*");
    assert!(put(&worker(vec![allow.clone()]), &case));
    let elsewhere = identity_policy("Allow", "s3:PutObject", "arn:aws:s3:::other/*");
    assert!(!put(&worker(vec![elsewhere]), &case));
    let deny = identity_policy("Deny", "s3:Put*", "*");
    assert!(!put(&worker(vec![allow.clone(), deny.clone()]), &case));
    assert!(!put(&UserCaller { policies: vec![deny], ..account("own") }, &case), "an account ignored a deny");
    // The bucket policy alone is sufficient for a user of the same account. A user of another account also needs an
    // `Allow` statement in its own policies.
    let policy = Some(bucket_policy("Allow", json!("*"), "s3:PutObject"));
    let open = Case { policy, ..Case::default() };
    assert!(put(&worker(vec![]), &open));
    assert!(!put(&UserCaller { account: "other".into(), ..worker(vec![]) }, &open));
    assert!(put(&UserCaller { account: "other".into(), ..worker(vec![allow]) }, &open));
}

#[test]
fn session_policies_limit_the_permissions() {
    let session = |action| UserCaller { session: Some(identity_policy("Allow", action, "*")), ..account("own") };
    let case = Case::default();
    assert!(case.is_allowed(Caller::User(&session("s3:PutObject")), PUT.0, PUT.1));
    assert!(!case.is_allowed(Caller::User(&session("s3:PutObject")), LIST.0, LIST.1));
    let foreign = UserCaller { id: "x".into(), account: "x".into(), ..session("s3:*") };
    assert!(!case.is_allowed(Caller::User(&foreign), PUT.0, PUT.1), "a session policy must not add rights");
}

fn worker(name: &str, policies: Vec<Arc<Policy>>) -> UserCaller {
    let id = format!("id-{name}");
    UserCaller { id, name: name.into(), account: "own".into(), policies, ..UserCaller::default() }
}

/// A session of the role `reader` in the account `own`.
fn role(policies: Vec<Arc<Policy>>) -> UserCaller {
    UserCaller { id: "AROA1:job".into(), role_session: Some("job".into()), ..worker("reader", policies) }
}

#[test]
fn account_principals_in_bucket_policies_delegate_to_the_account() {
    let with = |principal: Value| Case {
        policy: Some(bucket_policy("Allow", json!({ "AWS": principal }), "s3:PutObject")),
        ..Case::default()
    };
    let allow = identity_policy("Allow", "s3:PutObject", "*");
    let put = |user: &UserCaller, case: &Case| case.is_allowed(Caller::User(user), PUT.0, PUT.1);
    for (principal, alone, allowed) in [
        (json!("own"), false, true),
        (json!("arn:aws:iam::own:root"), false, true),
        (json!("arn:aws:iam::own:user/worker"), true, true),
        (json!(["arn:aws:iam::own:root", "arn:aws:iam::own:user/x/worker"]), true, true),
        (json!("*"), true, true),
    ] {
        let case = with(principal.clone());
        assert_eq!(put(&worker("worker", vec![]), &case), alone, "{principal}");
        assert_eq!(put(&worker("worker", vec![allow.clone()]), &case), allowed, "{principal}");
    }
}

#[test]
fn a_role_session_matches_role_and_session_arns_but_not_user_arns() {
    for (principal, expected) in [
        ("arn:aws:iam::own:role/reader", true),
        ("arn:aws:iam::own:role/path/reader", true),
        ("arn:aws:sts::own:assumed-role/reader/job", true),
        ("arn:aws:sts::own:assumed-role/reader/other", false),
        ("arn:aws:sts::other:assumed-role/reader/job", false),
        ("arn:aws:iam::own:user/reader", false),
        ("arn:aws:iam::own:role/writer", false),
        ("arn:aws:iam::other:role/reader", false),
    ] {
        let policy = Some(bucket_policy("Allow", json!({ "AWS": principal }), "s3:PutObject"));
        let case = Case { policy, ..Case::default() };
        assert_eq!(case.is_allowed(Caller::User(&role(vec![])), PUT.0, PUT.1), expected, "{principal}");
    }
    let user = worker("reader", vec![]);
    let case = Case {
        policy: Some(bucket_policy("Allow", json!({ "AWS": "arn:aws:iam::own:role/reader" }), "s3:PutObject")),
        ..Case::default()
    };
    assert!(!case.is_allowed(Caller::User(&user), PUT.0, PUT.1), "a user matched a role of the same name");
}

#[test]
fn session_tags_need_their_own_permission() {
    let mut context = Context::new();
    context.add("aws:TagKeys", "team");
    let is_allowed = |actions: Value, policies| {
        let statement =
            json!({ "Effect": "Allow", "Principal": { "AWS": "arn:aws:iam::own:user/ann" }, "Action": actions });
        let document = json!({ "Version": "2012-10-17", "Statement": statement });
        let trust = Policy::parse(&document.to_string(), DocumentKind::Trust).unwrap();
        decide_assume(&worker("ann", policies), "arn:aws:iam::own:role/reader", "own", &trust, &context)
    };
    let both = || json!(["sts:AssumeRole", "sts:TagSession"]);
    assert!(is_allowed(both(), vec![]));
    assert!(!is_allowed(json!("sts:AssumeRole"), vec![]));
    assert!(!is_allowed(json!("sts:TagSession"), vec![]));
    assert!(!is_allowed(both(), vec![identity_policy("Deny", "sts:TagSession", "*")]));
}

#[test]
fn a_role_is_assumed_only_by_trusted_principals() {
    const ARN: &str = "arn:aws:iam::own:role/reader";
    let trust = |effect: &str, principal: Value, condition: Value| {
        let statement = json!({
            "Effect": effect, "Principal": principal, "Action": "sts:AssumeRole", "Condition": condition,
        });
        let document = json!({ "Version": "2012-10-17", "Statement": statement });
        Policy::parse(&document.to_string(), DocumentKind::Trust).unwrap()
    };
    let allow = identity_policy("Allow", "sts:AssumeRole", ARN);
    let deny = identity_policy("Deny", "sts:*", "*");
    let foreign = |policies| UserCaller { account: "other".into(), ..worker("ann", policies) };
    let to = |principal: &str| trust("Allow", json!({ "AWS": principal }), json!({}));
    let none = || json!({});
    for (case, trust, caller, expected) in [
        ("named user", to("arn:aws:iam::own:user/ann"), worker("ann", vec![]), true),
        ("named user with its own deny", to("arn:aws:iam::own:user/ann"), worker("ann", vec![deny]), false),
        ("another user", to("arn:aws:iam::own:user/bob"), worker("ann", vec![]), false),
        ("its account, without a right", to("arn:aws:iam::own:root"), worker("ann", vec![]), false),
        ("its account, with a right", to("arn:aws:iam::own:root"), worker("ann", vec![allow.clone()]), true),
        ("a right without trust", to("arn:aws:iam::own:user/bob"), worker("ann", vec![allow.clone()]), false),
        ("foreign user, without a right", to("arn:aws:iam::other:user/ann"), foreign(vec![]), false),
        ("foreign user, with a right", to("arn:aws:iam::other:user/ann"), foreign(vec![allow]), true),
        ("an account", to("own"), account("own"), true),
        ("a service", trust("Allow", json!({ "Service": "ec2.amazonaws.com" }), none()), account("own"), false),
        ("a deny", trust("Deny", json!("*"), none()), account("own"), false),
        (
            "an external id that is missing",
            trust("Allow", json!("*"), json!({ "StringEquals": { "sts:ExternalId": "7" } })),
            worker("ann", vec![]),
            false,
        ),
    ] {
        assert_eq!(decide_assume(&caller, ARN, "own", &trust, &Context::new()), expected, "{case}");
    }
}

#[test]
fn iam_actions_need_a_policy_unless_the_caller_is_a_root_user_or_an_administrator() {
    let may = |user: &UserCaller, action: &str| decide_own(user, action, "arn:aws:iam::own:user/bob", &Context::new());
    let deny = || identity_policy("Deny", "iam:DeleteUser", "*");
    assert!(may(&account("own"), "iam:CreateUser"));
    assert!(!may(&UserCaller { policies: vec![deny()], ..account("own") }, "iam:DeleteUser"));
    assert!(!may(&worker("ann", vec![]), "iam:CreateUser"));
    let all = identity_policy("Allow", "iam:*", "arn:aws:iam::own:user/*");
    assert!(may(&worker("ann", vec![all.clone()]), "iam:CreateUser"));
    assert!(!may(&worker("ann", vec![all, deny()]), "iam:DeleteUser"));
    let admin = UserCaller { admin: true, ..account("root") };
    assert!(may(&admin, "iam:DeleteUser"));
    let narrowed = UserCaller { session: Some(identity_policy("Allow", "s3:*", "*")), ..admin };
    assert!(!may(&narrowed, "iam:DeleteUser"), "the administrator ignored its session policy");
}
