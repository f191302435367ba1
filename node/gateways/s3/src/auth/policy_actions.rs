//! Validates the actions and condition keys of policies. A bucket policy may name only actions of S3 and of history.
//! Each needs a matching resource (bucket or object). Unknown S3 condition keys are refused, because a
//! condition with a misspelt key would match either every request or none. The policies of users, groups and roles may
//! name actions that Meridian does not know, unless the name looks like a misspelt S3 action.
//!
//! Policies are checked only when they are uploaded. Policies that are already stored stay in force.
//!
//! Source: <https://docs.aws.amazon.com/service-authorization/latest/reference/list_amazons3.html>

use meridian_policy::{is_address_block, is_match, names_history_action};
use s3s::{S3Error, S3ErrorCode, S3Result};
use serde_json::Value;

use crate::protocol::errors::error;

/// Actions whose resource is an object.
const OF_OBJECTS: [&str; 34] = [
    "AbortMultipartUpload",
    "BypassGovernanceRetention",
    "DeleteObject",
    "DeleteObjectTagging",
    "DeleteObjectVersion",
    "DeleteObjectVersionTagging",
    "GetObject",
    "GetObjectAcl",
    "GetObjectAttributes",
    "GetObjectLegalHold",
    "GetObjectRetention",
    "GetObjectTagging",
    "GetObjectTorrent",
    "GetObjectVersion",
    "GetObjectVersionAcl",
    "GetObjectVersionAttributes",
    "GetObjectVersionForReplication",
    "GetObjectVersionTagging",
    "GetObjectVersionTorrent",
    "InitiateReplication",
    "ListMultipartUploadParts",
    "ObjectOwnerOverrideToBucketOwner",
    "PutObject",
    "PutObjectAcl",
    "PutObjectLegalHold",
    "PutObjectRetention",
    "PutObjectTagging",
    "PutObjectVersionAcl",
    "PutObjectVersionTagging",
    "ReplicateDelete",
    "ReplicateObject",
    "ReplicateTags",
    "RestoreObject",
    "UpdateObjectEncryption",
];
/// Actions whose resource is the bucket.
const OF_BUCKETS: [&str; 59] = [
    "CreateBucket",
    "CreateBucketMetadataTableConfiguration",
    "DeleteBucket",
    "DeleteBucketMetadataTableConfiguration",
    "DeleteBucketPolicy",
    "DeleteBucketWebsite",
    "GetAccelerateConfiguration",
    "GetAnalyticsConfiguration",
    "GetBucketAbac",
    "GetBucketAcl",
    "GetBucketCORS",
    "GetBucketLocation",
    "GetBucketLogging",
    "GetBucketMetadataTableConfiguration",
    "GetBucketNotification",
    "GetBucketObjectLockConfiguration",
    "GetBucketOwnershipControls",
    "GetBucketPolicy",
    "GetBucketPolicyStatus",
    "GetBucketPublicAccessBlock",
    "GetBucketRequestPayment",
    "GetBucketTagging",
    "GetBucketVersioning",
    "GetBucketWebsite",
    "GetEncryptionConfiguration",
    "GetIntelligentTieringConfiguration",
    "GetInventoryConfiguration",
    "GetLifecycleConfiguration",
    "GetMetricsConfiguration",
    "GetReplicationConfiguration",
    "ListAllMyBuckets",
    "ListBucket",
    "ListBucketMultipartUploads",
    "ListBucketVersions",
    "ListTagsForResource",
    "PutAccelerateConfiguration",
    "PutAnalyticsConfiguration",
    "PutBucketAbac",
    "PutBucketAcl",
    "PutBucketCORS",
    "PutBucketLogging",
    "PutBucketNotification",
    "PutBucketObjectLockConfiguration",
    "PutBucketOwnershipControls",
    "PutBucketPolicy",
    "PutBucketPublicAccessBlock",
    "PutBucketRequestPayment",
    "PutBucketTagging",
    "PutBucketVersioning",
    "PutBucketWebsite",
    "PutEncryptionConfiguration",
    "PutIntelligentTieringConfiguration",
    "PutInventoryConfiguration",
    "PutLifecycleConfiguration",
    "PutMetricsConfiguration",
    "PutReplicationConfiguration",
    "TagResource",
    "UntagResource",
    "UpdateBucketMetadataInventoryTableConfiguration",
];

/// The condition keys of S3, in lower case. Keys that are named after a header (`s3:x-amz-…`) or a tag are valid too,
/// but are not in this list.
///
/// Source: <https://docs.aws.amazon.com/service-authorization/latest/reference/list_amazons3.html#amazons3-policy-keys>
const CONDITION_KEYS: [&str; 28] = [
    "accessgrantsinstancearn",
    "accesspointnetworkorigin",
    "authtype",
    "dataaccesspointaccount",
    "dataaccesspointarn",
    "delimiter",
    "destinationregion",
    "existingjoboperation",
    "existingjobpriority",
    "if-match",
    "if-none-match",
    "inventoryaccessibleoptionalfields",
    "isreplicationpauserequest",
    "jobsuspendedcause",
    "locationconstraint",
    "max-keys",
    "object-lock-legal-hold",
    "object-lock-mode",
    "object-lock-remaining-retention-days",
    "object-lock-retain-until-date",
    "objectcreationoperation",
    "prefix",
    "requestobjecttagkeys",
    "resourceaccount",
    "signatureage",
    "signatureversion",
    "tlsversion",
    "versionid",
];
/// An unknown action counts as misspelt if it differs from an S3 action in at most this many letters.
const MISSPELT_DISTANCE_MAX: usize = 2;
/// The longest name of an action.
const NAME_LENGTH_MAX: usize = 64;
/// Condition key prefixes that must be followed by the name of a tag.
const TAG_KEYS: [&str; 4] = ["existingobjecttag/", "requestobjecttag/", "buckettag/", "accesspointtag/"];

/// Checks the statements of a well-formed policy.
///
/// # Errors
/// `MalformedPolicy`.
pub(crate) fn check_actions(policy: &str) -> S3Result<()> {
    let document: Value = serde_json::from_str(policy).unwrap_or_default();
    let lower_case = |names: &[&str]| names.iter().map(|name| name.to_ascii_lowercase()).collect::<Vec<_>>();
    let known = [lower_case(&OF_OBJECTS), lower_case(&OF_BUCKETS)];
    listed(&document["Statement"]).into_iter().try_for_each(|statement| check_statement(statement, &known))
}

/// Returns the first misspelt S3 action in the policy of a user, group or role, and the name that was probably meant.
pub(crate) fn misspelt_action(policy: &str) -> Option<(String, String)> {
    let document: Value = serde_json::from_str(policy).unwrap_or_default();
    let statements = listed(&document["Statement"]).into_iter();
    let named = statements.flat_map(|statement| [&statement["Action"], &statement["NotAction"]]).flat_map(listed);
    named.filter_map(Value::as_str).find_map(|action| Some((action.to_owned(), nearest_action(action)?)))
}

/// The S3 action that a misspelt name probably means.
fn nearest_action(action: &str) -> Option<String> {
    let (service, name) = action.split_once(':')?;
    if !service.eq_ignore_ascii_case("s3") || name.contains(['*', '?']) || name.len() > NAME_LENGTH_MAX {
        return None;
    }
    let known = OF_OBJECTS.iter().chain(&OF_BUCKETS);
    let distances = known.map(|known| (distance(&known.to_ascii_lowercase(), &name.to_ascii_lowercase()), known));
    let (distance, nearest) = distances.min()?;
    (1..=MISSPELT_DISTANCE_MAX).contains(&distance).then(|| format!("s3:{nearest}"))
}

/// The number of letters to insert, remove or replace to turn one text into the other (Levenshtein).
fn distance(one: &str, other: &str) -> usize {
    let mut row: Vec<usize> = (0..=other.len()).collect();
    for (position, letter) in one.bytes().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], position + 1);
        for (column, wanted) in other.bytes().enumerate() {
            let replaced = diagonal + usize::from(letter != wanted);
            diagonal = row[column + 1];
            row[column + 1] = replaced.min(diagonal + 1).min(row[column] + 1);
        }
    }
    row[other.len()]
}

fn check_statement(statement: &Value, known: &[Vec<String>; 2]) -> S3Result<()> {
    let (bucket, object) = match statement.get("Resource") {
        None => (true, true), // `NotResource` includes resources of either kind
        Some(resources) => {
            let paths: Vec<&str> = listed(resources).into_iter().filter_map(Value::as_str).map(path).collect();
            let is_of_object = |path: &&str| path.contains(['/', '*', '?', '$']);
            (paths.iter().any(|path| !path.contains('/')), paths.iter().any(is_of_object))
        }
    };
    for action in listed(&statement["Action"]).into_iter().filter_map(Value::as_str) {
        let pattern = action.split_once(':').map_or(action, |(_, name)| name).to_ascii_lowercase();
        let [of_objects, of_buckets] = known.each_ref().map(|names| names.iter().any(|name| is_match(&pattern, name)));
        let (of_objects, of_buckets) =
            if names_history_action(action) { (false, true) } else { (of_objects, of_buckets) };
        if !of_objects && !of_buckets {
            let text = "Policy has invalid action";
            return Err(match nearest_action(action) {
                Some(nearest) => malformed(&format!("{text}: {action}. Did you mean {nearest}?")),
                None => malformed(text),
            });
        }
        let applies = (of_objects && object) || (of_buckets && bucket);
        if !applies {
            return Err(malformed("Action does not apply to any resource(s) in statement"));
        }
    }
    let conditions = statement.get("Condition").and_then(Value::as_object).into_iter().flatten();
    conditions.into_iter().try_for_each(|(operator, keys)| check_condition(operator, keys))
}

fn check_condition(operator: &str, keys: &Value) -> S3Result<()> {
    for (key, values) in keys.as_object().into_iter().flatten() {
        let name = key.to_ascii_lowercase();
        if name.strip_prefix("s3:").is_some_and(|name| !is_condition_key(name)) {
            return Err(malformed("Policy has an invalid condition key"));
        }
        let mut texts = listed(values).into_iter().filter_map(Value::as_str);
        if operator.contains("IpAddress") && texts.any(|text| !text.contains("${") && !is_address_block(text)) {
            return Err(malformed("Policy has an invalid IP address in a condition"));
        }
    }
    Ok(())
}

fn is_condition_key(name: &str) -> bool {
    name.starts_with("x-amz-")
        || CONDITION_KEYS.contains(&name)
        || TAG_KEYS.iter().any(|prefix| name.strip_prefix(prefix).is_some_and(|tag| !tag.is_empty()))
}

/// Returns the items of a JSON list. A policy may contain a single value in place of a list.
fn listed(value: &Value) -> Vec<&Value> {
    match value {
        Value::Array(values) => values.iter().collect(),
        Value::Null => Vec::new(),
        value => vec![value],
    }
}

/// The part of an ARN that names the bucket and its keys.
fn path(resource: &str) -> &str {
    resource.strip_prefix("arn:aws:s3:").and_then(|rest| rest.splitn(3, ':').nth(2)).unwrap_or(resource)
}

fn malformed(text: &str) -> S3Error {
    error(S3ErrorCode::MalformedPolicy, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(action: &str, resource: &str) -> Result<(), String> {
        let text = format!(r#"{{"Statement":{{"Action":{action},"Resource":{resource}}}}}"#);
        check_actions(&text).map_err(|refused| refused.message().unwrap_or_default().to_owned())
    }

    const BUCKET: &str = r#""arn:aws:s3:::b""#;
    const KEYS: &str = r#""arn:aws:s3:::b/*""#;
    const BOTH: &str = r#"["arn:aws:s3:::b","arn:aws:s3:::b/*"]"#;

    #[test]
    fn s3_actions_with_a_matching_resource_are_accepted() {
        for (action, resource) in [
            (r#""s3:GetObject""#, KEYS),
            (r#""s3:getobject""#, KEYS),
            (r#""s3:ListBucket""#, BUCKET),
            (r#"["s3:ListBucket","s3:GetObject"]"#, BOTH),
            (r#""s3:*""#, KEYS),
            (r#""s3:*""#, BUCKET),
            (r#""*""#, BUCKET),
            (r#""s3:Put*""#, KEYS),
            (r#""s3:Get?bject""#, KEYS),
            (r#""s3:ListBucket""#, r#""*""#),
            (r#""s3:GetObject""#, r#""arn:aws:s3:::b*""#),
            (r#""s3:GetObject""#, r#""arn:aws:s3:::${aws:username}""#),
        ] {
            assert_eq!(check(action, resource), Ok(()), "{action} of {resource}");
        }
        assert!(check_actions(r#"{"Statement":[{"NotAction":"s3:Fly","NotResource":"arn:aws:s3:::b/x"}]}"#).is_ok());
    }

    #[test]
    fn conditions_name_only_known_keys() {
        let check = |operator: &str, key: &str, value: &str| {
            let condition = format!(r#"{{"{operator}":{{"{key}":"{value}"}}}}"#);
            let text = format!(r#"{{"Statement":{{"Action":"s3:*","Resource":"*","Condition":{condition}}}}}"#);
            check_actions(&text).is_ok()
        };
        for key in
            ["s3:prefix", "s3:VersionId", "S3:x-amz-acl", "s3:ExistingObjectTag/a", "aws:Anything", "s3:TlsVersion"]
        {
            assert!(check("StringLike", key, "x"), "{key}");
        }
        for key in ["s3:prefixes", "s3:ExistingObjectTag", "s3:RequestObjectTag/", "s3:"] {
            assert!(!check("StringLike", key, "x"), "{key}");
        }
        assert!(check("IpAddress", "aws:SourceIp", "10.0.0.0/8") && check("NotIpAddress", "aws:SourceIp", "::1"));
        assert!(
            !check("IpAddress", "aws:SourceIp", "10.0.0/8") && !check("NotIpAddress", "aws:SourceIp", "10.0.0.0/33")
        );
    }

    #[test]
    fn unknown_actions_and_mismatched_resources_are_refused_with_s3_messages() {
        for (action, resource, text) in [
            (r#""s3:Fly""#, KEYS, "Policy has invalid action"),
            (
                r#"["s3:GetObject","s3:GettObject"]"#,
                KEYS,
                "Policy has invalid action: s3:GettObject. Did you mean s3:GetObject?",
            ),
            (r#""s3:Fly*""#, BOTH, "Policy has invalid action"),
            (r#""s3:ListBucket""#, KEYS, "Action does not apply to any resource(s) in statement"),
            (r#""s3:GetObject""#, BUCKET, "Action does not apply to any resource(s) in statement"),
            (r#""s3:PutBucket*""#, KEYS, "Action does not apply to any resource(s) in statement"),
        ] {
            assert_eq!(check(action, resource), Err(text.to_owned()), "{action} of {resource}");
        }
    }

    #[test]
    fn only_misspelt_s3_actions_get_a_suggestion() {
        for (action, expected) in [
            ("s3:GettObject", Some("s3:GetObject")),
            ("S3:putobjekt", Some("s3:PutObject")),
            ("s3:ListBuckets", Some("s3:ListBucket")),
            ("s3:DeleteObjectTaging", Some("s3:DeleteObjectTagging")),
            ("s3:getobject", None),
            ("s3:Gett*", None),
            ("s3:HeadObject", None),
            ("s3:GetAccountPublicAccessBlock", None),
            ("s3:ListAccessPoints", None),
            ("ec2:GettObject", None),
            ("*", None),
        ] {
            let policy = format!(r#"{{"Statement":[{{"NotAction":["s3:GetObject","{action}"]}}]}}"#);
            let expected = expected.map(|expected| (action.to_owned(), expected.to_owned()));
            assert_eq!(misspelt_action(&policy), expected, "{action}");
        }
    }
}
