//! Evaluates the tables in `decisions.md`, which list the decisions that AWS documents. As in a gateway, principal
//! names in a policy are converted to ids before the policy is evaluated.

use std::sync::Arc;

use meridian_policy::{
    Acl, Caller, Context, DocumentKind, KnownPrincipal, Need, Ownership, Policy, PublicAccessBlock, Question, Target,
    UserCaller, decide, decide_assume, decide_key, decide_own, with_ids,
};
use serde_json::{Map, Value, json};

const TABLE: &str = include_str!("decisions.md");
const ROWS_MIN: usize = 150;
const OWN: &str = "111111111111";
const FAR: &str = "222222222222";
const BUCKET: &str = "b";

#[test]
fn decisions_match_the_aws_documentation() {
    let rows = TABLE.lines().filter(|line| line.starts_with('|') && !line.starts_with("|--"));
    let rows = rows.filter(|line| !line.starts_with("| caller |"));
    let (mut count, mut wrong) = (0, Vec::new());
    for row in rows {
        let cells: Vec<&str> = row.trim_matches('|').split('|').map(str::trim).collect();
        let [caller, own, session, bucket, request, expected] = cells[..] else { panic!("six cells: {row}") };
        assert!(matches!(expected, "allow" | "deny" | "refused"), "{row}");
        let found = match decision(caller, own, session, bucket, request) {
            Ok(true) => "allow",
            Ok(false) => "deny",
            Err(Refused) => "refused",
        };
        count += 1;
        if found != expected {
            wrong.push(format!("{found}: {row}"));
        }
    }
    assert!(count >= ROWS_MIN, "{count} rows");
    assert!(wrong.is_empty(), "{} of {count} decisions differ:\n{}", wrong.len(), wrong.join("\n"));
}

/// The document is malformed.
struct Refused;

fn decision(caller: &str, own: &str, session: &str, bucket: &str, request: &str) -> Result<bool, Refused> {
    let parse = |text: &str| {
        let document = document(text, false);
        Policy::parse(&document, DocumentKind::Identity).map(Arc::new).map_err(|_| Refused)
    };
    let user = caller_of(caller).map(|user| {
        let policies = if own.is_empty() { Vec::new() } else { vec![parse(own)?] };
        let session = if session.is_empty() { None } else { Some(parse(session)?) };
        Ok(UserCaller { policies, session, ..user })
    });
    let user = user.transpose()?;

    let (action, rest) = request.split_once(' ').expect("an action and a resource");
    let (resource, pairs) = rest.split_once(' ').unwrap_or((rest, ""));
    let resource = arn(resource);
    let mut context = Context::new();
    for (key, value) in pairs.split_whitespace().filter_map(|pair| pair.split_once('=')) {
        context.add(key, value);
    }

    let kind = if action == "sts:AssumeRole" { DocumentKind::Trust } else { DocumentKind::Bucket(BUCKET) };
    let policy = if bucket.is_empty() {
        None
    } else {
        let written = document(bucket, kind != DocumentKind::Trust);
        Policy::parse(&written, kind).map_err(|_| Refused)?;
        let stored = with_ids(&written, &known(), OWN).map_err(|_| Refused)?;
        Some(Policy::parse(&stored, kind).map_err(|_| Refused)?)
    };

    let signed = || user.as_ref().expect("a caller that signs");
    Ok(match action.split_once(':') {
        Some(("kms", _)) => decide_key(signed(), action, &resource, resource.ends_with("aws/s3"), &context),
        Some(("iam", _)) => decide_own(signed(), action, &resource, &context),
        Some(("sts", _)) => decide_assume(signed(), &resource, OWN, policy.as_ref().expect("a trust policy"), &context),
        _ => {
            let target = Target {
                bucket_owner: OWN,
                policy: policy.as_ref(),
                acl: &Acl::default(),
                object: None,
                block: PublicAccessBlock::default(),
                ownership: Ownership::BucketOwnerEnforced,
            };
            let question = Question { action, resource: &resource, context: &context, need: Need::Owner };
            decide(user.as_ref().map_or(Caller::Anonymous, Caller::User), question, target)
        }
    })
}

fn user(account: &str, id: &str, name: &str) -> UserCaller {
    let is_member = account != id;
    UserCaller { id: id.into(), name: name.into(), account: account.into(), is_member, ..UserCaller::default() }
}

fn caller_of(name: &str) -> Option<UserCaller> {
    let session = |id: &str| UserCaller { role_session: Some("job".into()), ..user(OWN, id, "reader") };
    Some(match name {
        "nobody" => return None,
        "root" => user(OWN, OWN, "own"),
        "far-root" => user(FAR, FAR, "far"),
        "bob" => user(OWN, "AIDABOB", "bob"),
        "carl" => user(OWN, "AIDACARL", "carl"),
        "eve" => user(FAR, "AIDAEVE", "eve"),
        "job" => session("AROAREADER:job"),
        "new-bob" => user(OWN, "AIDANEWBOB", "bob"),
        "new-job" => session("AROANEWREADER:job"),
        other => panic!("no caller {other}"),
    })
}

/// The principals that exist when the bucket's policy is stored.
fn known() -> Vec<KnownPrincipal> {
    let users = ["root", "far-root", "bob", "carl", "eve"].into_iter().filter_map(caller_of);
    let role = UserCaller { role_session: Some(String::new()), ..user(OWN, "AROAREADER", "reader") };
    users.chain([role]).map(|caller| KnownPrincipal { caller, arn: String::new() }).collect()
}

fn principal(name: &str) -> String {
    match name {
        "root" => format!("arn:aws:iam::{OWN}:root"),
        "far-root" => format!("arn:aws:iam::{FAR}:root"),
        "bob" | "carl" => format!("arn:aws:iam::{OWN}:user/{name}"),
        "eve" => format!("arn:aws:iam::{FAR}:user/eve"),
        "reader" => format!("arn:aws:iam::{OWN}:role/reader"),
        "job" => format!("arn:aws:sts::{OWN}:assumed-role/reader/job"),
        other => other.to_owned(),
    }
}

fn arn(resource: &str) -> String {
    match resource.split('/').next() {
        _ if resource == "*" || resource.starts_with("arn:") => resource.to_owned(),
        Some("user" | "role" | "policy") => format!("arn:aws:iam::{OWN}:{resource}"),
        Some("key") => format!("arn:aws:kms:dc-a:{OWN}:{resource}"),
        _ => format!("arn:aws:s3:::{resource}"),
    }
}

/// Builds the policy document that a table cell describes.
fn document(text: &str, of_bucket: bool) -> String {
    let statements: Vec<Value> = text.split("; ").map(|text| statement(text, of_bucket)).collect();
    json!({ "Version": "2012-10-17", "Statement": statements }).to_string()
}

/// Builds a statement from text of the form `allow ACTIONS on RESOURCES to PRINCIPALS if CONDITIONS`
fn statement(text: &str, of_bucket: bool) -> Value {
    let (text, conditions) = text.split_once(" if ").unwrap_or((text, ""));
    let (text, principals) = text.split_once(" to ").map_or((text, None), |(text, rest)| (text, Some(rest)));
    let (text, resources) = text.split_once(" on ").map_or((text, None), |(text, rest)| (text, Some(rest)));
    let (effect, actions) = text.split_once(' ').expect("an effect and actions");
    let mut statement = Map::new();
    let mut add = |name: &str, texts: &str, map: fn(&str) -> String, wrap: fn(Vec<String>) -> Value| {
        let (name, texts) =
            texts.strip_prefix("but ").map_or((name.to_owned(), texts), |it| (format!("Not{name}"), it));
        statement.insert(name, wrap(texts.split(", ").map(map).collect()));
    };
    add("Action", actions, str::to_owned, |texts| json!(texts));
    match (resources, principals) {
        (Some(resources), _) => add("Resource", resources, arn, |texts| json!(texts)),
        (None, Some(_)) if of_bucket => add("Resource", "b, b/*", arn, |texts| json!(texts)),
        (None, Some(_)) => {}
        (None, None) => add("Resource", "*", arn, |texts| json!(texts)),
    }
    if let Some(principals) = principals {
        add("Principal", principals, principal, |texts| json!({ "AWS": texts }));
    }
    statement.insert("Effect".to_owned(), json!(if effect == "allow" { "Allow" } else { "Deny" }));
    if !conditions.is_empty() {
        statement.insert("Condition".to_owned(), condition(conditions));
    }
    Value::Object(statement)
}

/// Builds a `Condition` element from text of the form `OPERATOR KEY=VALUE,VALUE and …`
fn condition(text: &str) -> Value {
    let mut operators = Map::new();
    for one in text.split(" and ") {
        let (operator, pair) = one.split_once(' ').expect("an operator and a key");
        let (key, values) = pair.split_once('=').expect("a key and values");
        let keys = operators.entry(operator).or_insert_with(|| json!({}));
        keys[key] = values.split(',').collect();
    }
    Value::Object(operators)
}
