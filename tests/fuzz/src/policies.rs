//! Fuzz check for the policies of buckets, users and roles. The first three lines of the input are an action, a
//! resource, and one value that is used for every condition key. The rest is a policy document.

use std::sync::Arc;

use meridian_policy::{
    Acl, Caller, Context, DocumentKind, Need, Ownership, Policy, PublicAccessBlock, Question, Target, UserCaller,
    decide, decide_assume,
};
use serde_json::{Value, json};

const BUCKET: &str = "b";
const OWNER: &str = "own";
const KEYS: [&str; 5] = ["aws:sourceip", "aws:username", "aws:currenttime", "aws:principalarn", "s3:prefix"];

/// Checks two properties. An explicit deny applies to every caller. A bucket policy counts as public if it allows
/// anonymous requests without a condition.
pub fn check(input: &[u8]) {
    let Ok(text) = std::str::from_utf8(input) else { return };
    let mut lines = text.splitn(4, '\n');
    let [Some(action), Some(resource), Some(value), Some(document)] = [(); 4].map(|()| lines.next()) else { return };
    let mut context = Context::new();
    KEYS.iter().for_each(|key| context.add(key, value));
    let question = Question { action, resource, context: &context, need: Need::Owner };
    let stranger = account("other");

    if let Ok(policy) = Policy::parse(document, DocumentKind::Bucket(BUCKET)) {
        let unconditional = Question { context: &Context::new(), ..question };
        let is_open = decide(Caller::Anonymous, unconditional, target(&policy));
        assert!(!is_open || policy.is_public(), "a policy allows anonymous access but does not count as public");
        decide(Caller::User(&stranger), question, target(&policy));
        let everybody = json!({ "Effect": "Deny", "Principal": "*", "Action": "*", "Resource": "*" });
        let denied = with_statement(document, everybody, DocumentKind::Bucket(BUCKET));
        for caller in [Caller::Anonymous, Caller::User(&stranger)] {
            assert!(!decide(caller, question, target(&denied)), "{caller:?} is allowed despite a deny");
        }
    }
    if let Ok(policy) = Policy::parse(document, DocumentKind::Identity) {
        let user =
            |policy| UserCaller { account: OWNER.to_owned(), policies: vec![Arc::new(policy)], ..account("ann") };
        let open = Policy::parse(OPEN, DocumentKind::Bucket(BUCKET)).expect("OPEN is a valid policy");
        decide(Caller::User(&user(policy)), question, target(&open));
        let nothing = json!({ "Effect": "Deny", "Action": "*", "Resource": "*" });
        let denied = user(with_statement(document, nothing, DocumentKind::Identity));
        assert!(!decide(Caller::User(&denied), question, target(&open)), "a user is allowed despite its own deny");
    }
    if let Ok(policy) = Policy::parse(document, DocumentKind::Trust) {
        decide_assume(&stranger, resource, OWNER, &policy, &context);
    }
}

const OPEN: &str = r#"{"Statement":{"Effect":"Allow","Principal":"*","Action":"s3:*","Resource":"*"}}"#;

fn account(id: &str) -> UserCaller {
    UserCaller { id: id.to_owned(), name: id.to_owned(), account: id.to_owned(), ..UserCaller::default() }
}

fn target(policy: &Policy) -> Target<'_> {
    static NO_GRANTS: Acl = Acl { grants: Vec::new() };
    Target {
        bucket_owner: OWNER,
        policy: Some(policy),
        acl: &NO_GRANTS,
        object: None,
        block: PublicAccessBlock::default(),
        ownership: Ownership::default(),
    }
}

/// Appends `statement` to the valid policy `document`, and parses the result.
fn with_statement(document: &str, statement: Value, kind: DocumentKind<'_>) -> Policy {
    let mut document: Value = serde_json::from_str(document).expect("the caller parsed this document");
    let statements = match document["Statement"].take() {
        Value::Array(all) => [all, vec![statement]].concat(),
        one => vec![one, statement],
    };
    document["Statement"] = statements.into();
    Policy::parse(&document.to_string(), kind).expect("the policy stays valid with one more statement")
}
