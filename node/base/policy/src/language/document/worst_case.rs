//! Policies for a decision about objects whose tags or keys are not known.
//!
//! Invariant: an `Allow` stays only if it applies to all such objects, and a `Deny` if it may apply to one.

use super::{Effect, Policy, Rule, S3_ARN, covers, path};
use crate::language::caller::Context;

const EXISTING_TAG: &str = "s3:existingobjecttag/";
/// The beginnings of the condition keys whose values differ between the objects that are read or written.
const KEYS_OF_OBJECTS: [&str; 9] = [
    EXISTING_TAG,
    "aws:requesttag/",
    "aws:tagkeys",
    "s3:requestobjecttag",
    "s3:x-amz-acl",
    "s3:x-amz-grant-",
    "s3:x-amz-server-side-encryption",
    "s3:x-amz-storage-class",
    "s3:x-amz-website-redirect-location",
];

impl Policy {
    /// Whether the use of a KMS key may depend on the name of the object's bucket.
    pub fn tests_encryption_context(&self) -> bool {
        let mut conditions = self.statements.iter().flat_map(|statement| &statement.conditions);
        conditions.any(|condition| condition.key.starts_with("kms:encryptioncontext:"))
    }

    /// The policy that allows only what this one allows whatever tags the object has.
    #[must_use]
    pub fn for_any_tags(&self) -> Self {
        self.for_any_values(&[EXISTING_TAG])
    }

    /// The policy that allows only what this one allows whatever values the keys with these beginnings have.
    fn for_any_values(&self, keys: &[&str]) -> Self {
        let mut policy = self.clone();
        policy.statements.retain_mut(|statement| {
            let count = statement.conditions.len();
            statement.conditions.retain(|condition| !keys.iter().any(|start| condition.key.starts_with(start)));
            statement.effect == Effect::Deny || statement.conditions.len() == count
        });
        policy
    }

    /// The policy that allows only what this one allows on every object of `bucket`. It ignores the resource.
    #[must_use]
    pub fn for_any_object(&self, bucket: &str, context: &Context) -> Self {
        let (folder, arn) = (format!("{bucket}/"), format!("{S3_ARN}::{bucket}/"));
        let variables = self.variables.then_some(context);
        let has_all = |pattern: &str| pattern.ends_with('*') && covers(pattern, &arn, variables);
        let has_some = |pattern: &str| match path(pattern) {
            Some(pattern) => may_begin_with(pattern, &folder),
            None => may_begin_with(pattern, S3_ARN),
        };
        let mut policy = self.for_any_values(&KEYS_OF_OBJECTS);
        policy.statements.retain_mut(|statement| {
            let resources = std::mem::replace(&mut statement.resources, Rule::Is(vec!["*".to_owned()]));
            let needs_all = (statement.effect == Effect::Allow) == matches!(resources, Rule::Is(_));
            resources.holds(|patterns| patterns.iter().any(|it| if needs_all { has_all(it) } else { has_some(it) }))
        });
        policy
    }
}

/// False only if `pattern` matches no text that begins with `prefix`.
fn may_begin_with(pattern: &str, prefix: &str) -> bool {
    pattern.starts_with(prefix) || pattern.split_once(['*', '?', '$']).is_some_and(|(head, _)| prefix.starts_with(head))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::{Context, DocumentKind, Policy};

    /// Whether the statement counts for the bucket `b` as an `Allow`, and as a `Deny`.
    fn counts(field: &str, path: &str, condition: &Value) -> [bool; 2] {
        ["Allow", "Deny"].map(|effect| {
            let mut statement = json!({ "Effect": effect, "Action": "s3:GetObject", "Condition": condition });
            statement[field] = json!(format!("arn:aws:s3:::{path}"));
            let policy = Policy::parse(&json!({ "Statement": statement }).to_string(), DocumentKind::Identity).unwrap();
            let context = Context::new();
            policy.for_any_object("b", &context).effect(None, "s3:GetObject", "arn:aws:s3:::b/", &context).is_some()
        })
    }

    #[test]
    fn an_allow_must_cover_all_objects_and_a_deny_only_one() {
        for (paths, all, some) in
            [("* b* b/*", true, true), ("b/ b/k b/k* b/*.txt */k ?/k", false, true), ("b bb/* c*", false, false)]
        {
            for path in paths.split(' ') {
                assert_eq!(counts("Resource", path, &json!({})), [all, some], "{path}");
                assert_eq!(counts("NotResource", path, &json!({})), [!some, !all], "{path}");
            }
        }
    }

    #[test]
    fn only_conditions_on_tags_are_assumed_to_go_against_the_caller() {
        for operator in ["StringEquals", "StringNotEquals"] {
            assert_eq!(counts("Resource", "*", &json!({ operator: { "s3:ExistingObjectTag/a": "b" } })), [false, true]);
        }
        assert_eq!(counts("Resource", "*", &json!({ "StringEquals": { "aws:username": "b" } })), [false; 2]);
    }
}
