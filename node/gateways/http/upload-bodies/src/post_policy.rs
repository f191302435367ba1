//! The POST policy of a browser form: an expiry time, and conditions on the form's fields and on the size of the
//! uploaded file.
//!
//! Invariants: each field of a form is covered by a condition of the policy; a policy that can't be parsed allows
//! nothing.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/sigv4-HTTPPOSTConstructPolicy.html>

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use jiff::Timestamp;
use serde_json::Value;

/// Fields that need no condition.
const EXEMPT: [&str; 5] = ["x-amz-signature", "policy", "file", "awsaccesskeyid", "signature"];
const EXEMPT_PREFIX: &str = "x-ignore-";
/// Maximum number of conditions in one policy.
const CONDITIONS_MAX: usize = 1000;

/// Why a form is refused. The texts match the error messages of S3.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    /// S3's `InvalidPolicyDocument`.
    #[error("Invalid Policy: {0}")]
    Invalid(&'static str),
    /// S3's `AccessDenied`.
    #[error("Invalid according to Policy: {0}")]
    Denied(String),
}

/// A valid policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PostPolicy {
    expires_unix_ms: u64,
    conditions: Vec<Condition>,
}

/// A condition on one field, whose name is in lower case.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Condition {
    Equal {
        field: String,
        value: String,
    },
    StartsWith {
        field: String,
        prefix: String,
    },
    /// A condition on the size of the file, in bytes. Both limits are inclusive.
    Length {
        min: u64,
        max: u64,
    },
}

impl PostPolicy {
    /// Parses the value of the form's field `policy`.
    ///
    /// # Errors
    /// `Invalid`; `Denied` for a condition that no form can meet.
    pub fn parse(encoded: &str) -> Result<Self, PolicyError> {
        // Some clients break the value into lines.
        let joined: String = encoded.chars().filter(|letter| !letter.is_ascii_whitespace()).collect();
        let bytes = BASE64.decode(joined).map_err(|_| PolicyError::Invalid("not valid Base64."))?;
        let text = String::from_utf8(bytes).map_err(|_| PolicyError::Invalid("not valid UTF-8."))?;
        let document: Value =
            serde_json::from_str(&without_escaped_dollars(&text)).map_err(|_| PolicyError::Invalid("Invalid JSON."))?;
        let members = document.as_object().ok_or(PolicyError::Invalid("Invalid JSON."))?;
        let member = |wanted: &str| members.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted)).map(|it| it.1);
        let expiration = member("expiration").ok_or(PolicyError::Invalid("Policy missing expiration."))?;
        let odd_time = || PolicyError::Invalid("Invalid 'expiration' value.");
        let expiration = expiration.as_str().ok_or_else(odd_time)?;
        let expires: Timestamp = expiration.parse().map_err(|_| odd_time())?;
        let conditions = member("conditions").ok_or(PolicyError::Invalid("Policy missing conditions."))?;
        let conditions = conditions.as_array().ok_or(PolicyError::Invalid("Invalid 'conditions' value."))?;
        if conditions.len() > CONDITIONS_MAX {
            return Err(PolicyError::Invalid("too many conditions."));
        }
        let mut read = Vec::with_capacity(conditions.len());
        for condition in conditions {
            condition_of(condition, &mut read)?;
        }
        // An expiry time before 1970 is negative. It is stored as 0, so the policy counts as expired.
        Ok(Self { expires_unix_ms: u64::try_from(expires.as_millisecond()).unwrap_or(0), conditions: read })
    }

    /// Checks a form against the policy. The names in `fields` must be in lower case. `bucket` is the bucket that the
    /// request is sent to.
    ///
    /// # Errors
    /// `Denied`, with the condition that is not met.
    pub fn check(&self, fields: &[(String, String)], bucket: &str, now_unix_ms: u64) -> Result<(), PolicyError> {
        if now_unix_ms >= self.expires_unix_ms {
            return Err(denied("Policy expired."));
        }
        // If a field is repeated, every value must meet the condition. It then does not matter which value is used
        // later.
        let all = |wanted: &str, holds: &dyn Fn(&str) -> bool| {
            let named = fields.iter().filter(|(name, _)| name == wanted).map(|(_, value)| value.as_str());
            let mut values = named.chain((wanted == "bucket").then_some(bucket)).peekable();
            values.peek().is_some() && values.all(holds)
        };
        for condition in &self.conditions {
            let (holds, shown) = match condition {
                Condition::Equal { field, value: wanted } => {
                    (all(field, &|value| value == wanted), ["eq", field.as_str(), wanted.as_str()])
                }
                Condition::StartsWith { field, prefix } => {
                    // Browsers read a content type with commas as a list, and use its last item.
                    let holds = all(field, &|value| match field.as_str() {
                        "content-type" => value.split(',').all(|item| item.trim_start().starts_with(prefix.as_str())),
                        _ => value.starts_with(prefix.as_str()),
                    });
                    (holds, ["starts-with", field.as_str(), prefix.as_str()])
                }
                Condition::Length { .. } => continue,
            };
            if !holds {
                let [operator, field, value] = shown;
                return Err(denied(&format!("Policy Condition failed: [\"{operator}\", \"${field}\", \"{value}\"]")));
            }
        }
        let names = fields.iter().map(|(name, _)| name.as_str()).chain(["bucket"]);
        let mut extra = names.filter(|name| !EXEMPT.contains(name) && !name.starts_with(EXEMPT_PREFIX));
        match extra.find(|name| !self.covers(name)) {
            None => Ok(()),
            Some(name) => Err(denied(&format!("Extra input fields: {name}"))),
        }
    }

    /// The smallest and the greatest size that the file may have, in bytes.
    pub fn length_range(&self) -> (u64, u64) {
        self.conditions.iter().fold((0, u64::MAX), |(from, to), condition| match condition {
            Condition::Length { min, max } => (from.max(*min), to.min(*max)),
            _ => (from, to),
        })
    }

    fn covers(&self, name: &str) -> bool {
        self.conditions.iter().any(|condition| match condition {
            Condition::Equal { field, .. } | Condition::StartsWith { field, .. } => field == name,
            Condition::Length { .. } => false,
        })
    }
}

fn condition_of(condition: &Value, read: &mut Vec<Condition>) -> Result<(), PolicyError> {
    let odd = || PolicyError::Invalid("Invalid Simple-Condition: value must be a string.");
    match condition {
        Value::Object(members) if members.len() > 1 => Err(PolicyError::Invalid(
            "Invalid Simple-Condition: Simple-Conditions must have exactly one property specified.",
        )),
        Value::Object(members) if !members.is_empty() => {
            for (name, value) in members {
                let value = value.as_str().ok_or_else(odd)?.to_owned();
                read.push(Condition::Equal { field: name.to_ascii_lowercase(), value });
            }
            Ok(())
        }
        Value::Array(items) => {
            read.push(listed(items)?);
            Ok(())
        }
        _ => Err(PolicyError::Invalid("Invalid Condition: must be an object or a list.")),
    }
}

fn listed(items: &[Value]) -> Result<Condition, PolicyError> {
    let odd = || PolicyError::Invalid("Invalid Condition: a list has an operator and two values.");
    let [operator, first, second] = items else { return Err(odd()) };
    let operator = operator.as_str().ok_or_else(odd)?.to_ascii_lowercase();
    let failed = || denied(&format!("Policy Condition failed: {}", Value::from(items.to_vec())));
    if operator == "content-length-range" {
        let number = |value: &Value| value.as_u64().or_else(|| value.as_str()?.parse().ok());
        let odd_range = || PolicyError::Invalid("Invalid content-length-range.");
        let limit = |value: &Value| number(value).ok_or_else(|| if value.is_string() { failed() } else { odd_range() });
        let (min, max) = (limit(first)?, limit(second)?);
        return if min <= max { Ok(Condition::Length { min, max }) } else { Err(odd_range()) };
    }
    let field = first.as_str().and_then(|name| name.strip_prefix('$')).ok_or_else(failed)?.to_ascii_lowercase();
    let value = second.as_str().ok_or_else(odd)?.to_owned();
    match operator.as_str() {
        "eq" => Ok(Condition::Equal { field, value }),
        "starts-with" => Ok(Condition::StartsWith { field, prefix: value }),
        _ => Err(PolicyError::Invalid("Invalid Condition: unknown operation.")),
    }
}

/// Replaces `\$` with `$`. S3 accepts this escape in a policy, although it is not valid JSON.
fn without_escaped_dollars(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut letters = text.chars().peekable();
    while let Some(letter) = letters.next() {
        if letter != '\\' {
            plain.push(letter);
            continue;
        }
        match letters.next() {
            Some('$') => plain.push('$'),
            Some(escaped) => plain.extend(['\\', escaped]),
            None => plain.push('\\'),
        }
    }
    plain
}

fn denied(what: &str) -> PolicyError {
    PolicyError::Denied(what.to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const LATER: &str = "2040-01-01T12:00:00.000Z";
    const NOW: u64 = 1_800_000_000_000;

    fn encode(document: &str) -> String {
        BASE64.encode(document)
    }

    fn policy(conditions: Value) -> PostPolicy {
        PostPolicy::parse(&encode(&json!({"expiration": LATER, "conditions": conditions}).to_string())).unwrap()
    }

    fn fields(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn refusal(policy: &PostPolicy, pairs: &[(&str, &str)]) -> String {
        let refused = policy.check(&fields(pairs), "photos", NOW).unwrap_err();
        assert!(matches!(refused, PolicyError::Denied(_)));
        refused.to_string()
    }

    #[test]
    fn every_condition_must_hold_and_names_in_a_policy_are_case_insensitive() {
        let policy = policy(json!([
            {"bUcKeT": "photos"}, ["StArTs-WiTh", "$KeY", "foo"], {"AcL": "private"}, ["eq", "$Content-Type", "a/b"],
            ["content-length-range", 1, "1024"]
        ]));
        let good =
            [("key", "foo.txt"), ("acl", "private"), ("content-type", "a/b"), ("policy", "x"), ("x-ignore-a", "b")];
        policy.check(&fields(&good), "photos", NOW).unwrap();
        assert_eq!(policy.length_range(), (1, 1024));
        assert!(policy.check(&fields(&good), "other", NOW).is_err());
        for (place, bad) in [(0, ("key", "bar")), (1, ("acl", "public-read")), (2, ("content-type", "a"))] {
            let mut pairs = good;
            pairs[place] = bad;
            assert!(refusal(&policy, &pairs).contains("Policy Condition failed"), "{bad:?}");
        }
        assert!(refusal(&policy, &good[1..]).contains("[\"starts-with\", \"$key\", \"foo\"]"));
        let twice = [&good[..], &[("acl", "public-read")]].concat();
        assert!(refusal(&policy, &twice).contains("$acl"), "each value of a repeated field must be checked");
        let extra = [&good[..], &[("x-amz-meta-a", "b")]].concat();
        assert!(refusal(&policy, &extra).ends_with("Extra input fields: x-amz-meta-a"));
    }

    #[test]
    fn a_form_is_refused_if_the_policy_omits_the_bucket_or_has_expired() {
        let silent = policy(json!([["starts-with", "$key", ""]]));
        assert!(refusal(&silent, &[("key", "k")]).ends_with("Extra input fields: bucket"));
        let policy = policy(json!([{"bucket": "photos"}]));
        let expired = policy.check(&[], "photos", 2_300_000_000_000).unwrap_err();
        assert_eq!(expired.to_string(), "Invalid according to Policy: Policy expired.");
    }

    #[test]
    fn invalid_policies_are_refused() {
        let conditions = |list: &str| format!("{{\"expiration\":\"{LATER}\",\"conditions\":{list}}}");
        let bad = [
            String::new(),
            "[]".to_owned(),
            "{\"conditions\":[]}".to_owned(),
            format!("{{\"expiration\":\"{LATER}\"}}"),
            "{\"expiration\":\"tomorrow\",\"conditions\":[]}".to_owned(),
            conditions("{}"),
            conditions("[7]"),
            conditions("[{}]"),
            conditions("[{\"acl\":7}]"),
            conditions("[{\"acl\":\"a\",\"key\":\"b\"}]"),
            conditions("[[\"ends-with\",\"$key\",\"a\"]]"),
            conditions("[[\"eq\",\"$key\"]]"),
            conditions("[[\"content-length-range\",-1,5]]"),
            conditions("[[\"content-length-range\",0]]"),
            conditions("[[\"content-length-range\",6,5]]"),
        ];
        for document in bad {
            let refused = PostPolicy::parse(&encode(&document)).unwrap_err();
            assert!(matches!(refused, PolicyError::Invalid(_)), "{document}");
        }
        assert!(PostPolicy::parse("!").is_err());
        // S3 reports a field without `$` as a condition that does not hold.
        let without_dollar = PostPolicy::parse(&encode(&conditions("[[\"eq\",\"key\",\"a\"]]")));
        assert!(matches!(without_dollar, Err(PolicyError::Denied(_))));
    }

    #[test]
    fn a_dollar_sign_may_be_escaped() {
        let text = format!(
            "{{\"expiration\":\"{LATER}\",\"conditions\":[{{\"bucket\":\"photos\"}},[\"eq\",\"$key\",\"\\$a\"]]}}"
        );
        let policy = PostPolicy::parse(&encode(&text)).unwrap();
        policy.check(&fields(&[("key", "$a")]), "photos", NOW).unwrap();
        assert_eq!(without_escaped_dollars(r#""\\$a\n""#), r#""\\$a\n""#);
    }
}
