//! Rewrites MinIO's policies so that Meridian decides as MinIO did (import-never-weakens).
//!
//! The language is the same, but the meaning differs. MinIO has fewer actions: `s3:GetObject` also decides about the
//! versions of an object. For MinIO the resource `photos/*` includes the bucket `photos`. So an unchanged `Deny` would
//! deny less here, and an unchanged `Allow` would allow less.
//!
//! Invariant: if a statement can't be expressed exactly, the result allows less or denies more, and says so.
//!
//! Source: `cmd/auth-handler.go` of MinIO, and `policy/statement.go` of its module `pkg`.

use std::collections::HashSet;

use meridian_policy::{LIST_USABLE_BUCKETS, is_match};
use serde_json::{Map, Value, json};

const ALL_BUCKETS: &str = "arn:aws:s3:::*";
const VERSION: &str = "2012-10-17";
/// An action of Meridian, and the action that MinIO checks in its place.
const DECIDED_BY: [(&str, &str); 6] = [
    ("s3:GetObjectVersion", "s3:GetObject"),
    ("s3:ListBucketVersions", "s3:ListBucket"),
    ("s3:DeleteObjectVersion", "s3:DeleteObject"),
    ("s3:GetObjectVersionTagging", "s3:GetObjectTagging"),
    ("s3:PutObjectVersionTagging", "s3:PutObjectTagging"),
    ("s3:DeleteObjectVersionTagging", "s3:DeleteObjectTagging"),
];
/// The actions of `DECIDED_BY` that allow something in MinIO by themselves. The others allow nothing there.
const ALLOW_ALONE: [&str; 2] = ["s3:GetObjectVersion", "s3:ListBucketVersions"];
/// In MinIO, only `s3:PutBucketPolicy` can open a bucket to others. Here these actions can do it too.
const OPEN_A_BUCKET: [&str; 3] = ["s3:PutBucketAcl", "s3:PutBucketPublicAccessBlock", "s3:PutBucketOwnershipControls"];
/// Actions that only MinIO has. A bucket policy that names one of them would be refused.
const ONLY_MINIO: [&str; 6] = [
    "s3:ForceDeleteBucket",
    "s3:HeadBucket",
    "s3:ListenBucketNotification",
    "s3:ListenNotification",
    "s3:PutObjectFanOut",
    "s3:ResetBucketReplicationState",
];

/// A policy of a user or group, for Meridian.
#[derive(Debug, Default)]
pub(super) struct Rewritten {
    /// `None` if no statement concerns S3.
    pub document: Option<String>,
    pub denies: bool,
    /// How its meaning differs from the meaning in MinIO.
    pub changes: Vec<&'static str>,
}

/// Rewrites the policy of a user or group. `parent` is set for the policy of an access key that becomes a user of its
/// own. It is the name of the key's user, which MinIO uses for `aws:username`.
pub(super) fn user_policy(document: &Value, parent: Option<&str>) -> Rewritten {
    let mut rewritten = Rewritten::default();
    let mut kept = Vec::new();
    for mut statement in statements(document) {
        replace(&mut statement, "${aws:userid}", "${aws:username}");
        if let Some(parent) = parent {
            replace(&mut statement, "${aws:username}", parent);
        }
        let denies = statement["Effect"] != "Allow";
        let Some(mut statement) = with_meridian_actions(&statement) else { continue };
        let text = Value::Object(statement.clone()).to_string().to_ascii_lowercase();
        // These condition keys have no value here, or another one.
        let is_unknown = ["aws:groups", "aws:userid"].iter().any(|key| text.contains(key))
            || (parent.is_some() && text.contains("aws:username"));
        if is_unknown && !denies {
            rewritten.changes.push("an Allow statement that depends on aws:groups or on the user's id is left out");
            continue;
        }
        if is_unknown {
            rewritten.changes.push("a Deny statement that depends on aws:groups or on the user's id always applies");
            statement.remove("Condition");
            if let Some(resources) = statement.get_mut("Resource") {
                replace(resources, "${aws:groups}", "*");
            }
        }
        if text.contains("aws:sourceip") {
            rewritten.changes.push("aws:SourceIp is the address of the connection, not that of X-Forwarded-For");
        }
        rewritten.denies |= denies;
        kept.push(statement);
    }
    let allows = |action: &str| {
        let allowing = kept.iter().filter(|statement| statement.get("Effect").is_some_and(|it| it == "Allow"));
        allowing.filter_map(|statement| statement.get("Action")).any(|actions| names(&texts(actions), action))
    };
    if allows("s3:PutObject") && !(allows("s3:PutObjectTagging") && allows("s3:PutObjectAcl")) {
        rewritten.changes.push("an upload with tags or an ACL also needs s3:PutObjectTagging or s3:PutObjectAcl");
    }
    rewritten.document = document_of(kept);
    rewritten
}

/// Rewrites a bucket policy of MinIO. Statements that allow get no further actions, because here they apply to signed
/// requests too. A text that is not a policy is returned unchanged.
pub fn minio_bucket_policy(text: &str) -> String {
    let document: Value = serde_json::from_str(text).unwrap_or_default();
    let rewritten = statements(&document).into_iter().filter_map(|statement| {
        let mut statement = match statement["Effect"] == "Allow" && statement.get("NotAction").is_none() {
            true => statement.as_object()?.clone(),
            false => with_meridian_actions(&statement)?,
        };
        for field in ["Action", "NotAction"] {
            let Some(actions) = statement.get_mut(field) else { continue };
            let mut known = texts(actions);
            known.retain(|action| !ONLY_MINIO.contains(action) && (*action == "*" || action.starts_with("s3:")));
            if known.is_empty() && field == "Action" {
                return None;
            }
            *actions = json!(known);
        }
        Some(statement)
    });
    document_of(rewritten.collect()).unwrap_or_else(|| text.to_owned())
}

/// The policy for what MinIO allows to every user: to use the KMS keys of the objects that the user may access, and to
/// list the buckets that the user may use.
pub(super) fn defaults() -> String {
    let actions = json!(["kms:Decrypt", "kms:GenerateDataKey", LIST_USABLE_BUCKETS]);
    json!({ "Version": VERSION, "Statement": [{ "Effect": "Allow", "Action": actions, "Resource": "*" }] }).to_string()
}

/// The statement with the actions and resources that it covers in MinIO; `None` if it does not concern S3.
fn with_meridian_actions(statement: &Value) -> Option<Map<String, Value>> {
    let denies = statement["Effect"] != "Allow";
    let mut rewritten = statement.as_object()?.clone();
    let is_negated = statement.get("NotAction").is_some();
    // Whether a longer list of actions takes rights away.
    let restricts = denies != is_negated;
    let field = if is_negated { "NotAction" } else { "Action" };
    // Here `*` would include the actions of IAM.
    let named = texts(&statement[field]).into_iter().map(|action| if action == "*" { "s3:*" } else { action });
    let mut actions: Vec<&str> = named.filter(|action| action.to_ascii_lowercase().starts_with("s3:")).collect();
    if actions.contains(&"s3:GetObjectVersion") && !names(&actions, "s3:GetObject") {
        actions.push("s3:GetObject");
    }
    for (here, there) in DECIDED_BY {
        match (names(&actions, there), names(&actions, here)) {
            (true, false) => actions.push(here),
            (false, true) if !restricts && !ALLOW_ALONE.contains(&here) => actions.retain(|action| *action != here),
            _ => {}
        }
    }
    if restricts && names(&actions, "s3:PutBucketPolicy") && !names(&actions, OPEN_A_BUCKET[0]) {
        actions.extend(OPEN_A_BUCKET);
    }
    if is_negated {
        // MinIO does not check these actions, so the statement must neither allow nor deny them.
        actions.extend(["iam:*", "kms:*", "sts:*", LIST_USABLE_BUCKETS]);
        rewritten.remove("Action");
    }
    if actions.is_empty() {
        return None;
    }
    rewritten.insert(field.to_owned(), json!(actions));
    let is_of_buckets = |action: &&str| ["*", "Bucket", "Configuration"].iter().any(|part| action.contains(part));
    for (field, restricts) in [("Resource", denies), ("NotResource", !denies)] {
        if let Some(resources) = statement.get(field).filter(|_| actions.iter().any(is_of_buckets)) {
            rewritten.insert(field.to_owned(), json!(with_buckets(texts(resources), restricts)));
        }
    }
    if !rewritten.contains_key("NotResource") {
        rewritten.entry("Resource").or_insert_with(|| json!(ALL_BUCKETS));
    }
    Some(rewritten)
}

/// Adds the bucket to each pattern that covers a whole bucket. The pattern `a*b` also matches the object `a/b`, so it
/// is added only where that `restricts`.
fn with_buckets(mut resources: Vec<&str>, restricts: bool) -> Vec<&str> {
    for resource in resources.clone() {
        let Some((bucket, keys)) = resource.split_once('/') else { continue };
        let is_exact = !bucket.trim_end_matches('*').contains(['*', '?']);
        if keys.chars().all(|letter| letter == '*') && (is_exact || restricts) && !resources.contains(&bucket) {
            resources.push(bucket);
        }
    }
    resources
}

/// Joins statements to a document; `None` if there are none. MinIO accepts a repeated `Sid`, and it replaces variables
/// whatever the version of the document is.
fn document_of(mut statements: Vec<Map<String, Value>>) -> Option<String> {
    let mut seen = HashSet::new();
    for statement in &mut statements {
        if statement.get("Sid").is_some_and(|id| !seen.insert(id.to_string())) {
            statement.remove("Sid");
        }
    }
    (!statements.is_empty()).then(|| json!({ "Version": VERSION, "Statement": statements }).to_string())
}

/// Whether one of the patterns matches the action.
fn names(patterns: &[&str], action: &str) -> bool {
    patterns.iter().any(|pattern| is_match(&pattern.to_ascii_lowercase(), &action.to_ascii_lowercase()))
}

/// Replaces `from` in all strings of a JSON value. The JSON parser has limited the depth.
fn replace(value: &mut Value, from: &str, to: &str) {
    match value {
        Value::String(text) => *text = text.replace(from, to),
        Value::Array(values) => values.iter_mut().for_each(|value| replace(value, from, to)),
        Value::Object(fields) => fields.values_mut().for_each(|value| replace(value, from, to)),
        _ => {}
    }
}

pub(super) fn statements(document: &Value) -> Vec<Value> {
    match &document["Statement"] {
        Value::Array(statements) => statements.clone(),
        Value::Null => Vec::new(),
        statement => vec![statement.clone()],
    }
}

/// The strings of a JSON field that is either a string or an array of strings.
pub(super) fn texts(field: &Value) -> Vec<&str> {
    match field {
        Value::Array(texts) => texts.iter().filter_map(Value::as_str).collect(),
        text => text.as_str().into_iter().collect(),
    }
}

#[cfg(test)]
mod tests {
    use meridian_policy::{Context, DocumentKind, Effect, Policy};

    use super::*;

    /// The effects of the rewritten statements on an action.
    fn effects(statements: &Value, parent: Option<&str>, action: &str, resource: &str) -> Vec<Effect> {
        let document = user_policy(&json!({ "Statement": statements }), parent).document.unwrap();
        let policy = Policy::parse(&document, DocumentKind::Identity).unwrap();
        let applied = policy.applying(None, action, &format!("arn:aws:s3:::{resource}"), &Context::new());
        applied.into_iter().map(|statement| statement.effect).collect()
    }

    #[test]
    fn a_deny_covers_versions_the_bucket_and_other_ways_to_open_it() {
        let statements = json!([
            { "Sid": "a", "Effect": "Deny", "Action": ["s3:GetObject"], "Resource": ["arn:aws:s3:::b/hr/*"] },
            { "Sid": "a", "Effect": "Deny", "Action": ["s3:PutBucketPolicy"], "Resource": ["arn:aws:s3:::b/*"] },
            { "Effect": "Deny", "NotAction": ["s3:GetObject"], "Resource": ["arn:aws:s3:::c/*"] },
            { "Effect": "Deny", "Action": ["s3:PutObject"], "Resource": ["arn:aws:s3:::d/*"],
              "Condition": { "ForAnyValue:StringEquals": { "aws:groups": ["guests"] } } },
        ]);
        for (action, resource) in [
            ("s3:GetObjectVersion", "b/hr/a"),
            ("s3:PutBucketAcl", "b"),
            ("s3:ListBucket", "c"),
            ("s3:PutObject", "c/a"),
            ("s3:PutObject", "d/a"),
        ] {
            assert_eq!(effects(&statements, None, action, resource), [Effect::Deny], "{action} {resource}");
        }
        assert_eq!(effects(&statements, None, "s3:GetObjectVersion", "c/a"), []);
        assert_eq!(user_policy(&json!({ "Statement": statements }), None).changes.len(), 1);
    }

    #[test]
    fn an_allow_grants_what_minio_granted_and_no_more() {
        let statements = json!([
            { "Effect": "Allow", "Action": ["s3:ListBucket"], "Resource": ["arn:aws:s3:::b/*"] },
            { "Effect": "Allow", "Action": ["s3:DeleteObjectVersion"], "Resource": ["arn:aws:s3:::b/*"] },
            { "Effect": "Allow", "Action": ["*"], "Resource": ["arn:aws:s3:::x*y/*", "arn:aws:s3:::${aws:userid}/*"] },
        ]);
        let allows = |action, resource| !effects(&statements, Some("ann"), action, resource).is_empty();
        assert!(allows("s3:ListBucketVersions", "b") && allows("s3:GetObject", "ann/a"));
        assert!(!allows("s3:DeleteObjectVersion", "b/a") && !allows("s3:GetObject", "x/y"));
        assert!(!allows("iam:CreateUser", "ann/a"));
    }

    #[test]
    fn a_bucket_policy_keeps_its_grants_and_denies_versions_too() {
        let statement = |effect: &str, actions: &[&str]| {
            let resources = ["arn:aws:s3:::b/*"];
            json!({ "Effect": effect, "Principal": "*", "Action": actions, "Resource": resources })
        };
        let before = [statement("Allow", &["s3:GetObject", "s3:HeadBucket"]), statement("Deny", &["s3:GetObject"])];
        let after: Value = minio_bucket_policy(&json!({ "Statement": before }).to_string()).parse().unwrap();
        let denied = statement("Deny", &["s3:GetObject", "s3:GetObjectVersion"]);
        assert_eq!(after["Statement"], json!([statement("Allow", &["s3:GetObject"]), denied]));
    }
}
