//! The principals that a statement applies to.
//!
//! ```text
//! as clients write and read it                     as it is stored
//! arn:aws:iam::ACCOUNT:user/PATH/NAME              AIDA…            the user's unique id
//! arn:aws:iam::ACCOUNT:role/PATH/NAME              AROA…
//! arn:aws:sts::ACCOUNT:assumed-role/ROLE/SESSION   AROA…:SESSION
//! an account by its name                           arn:aws:iam::ID:root
//! ```
//!
//! Names are reused: a new user with a deleted user's name must not get the grants of the deleted user. A policy is
//! therefore stored with ids and shown with names; if the user no longer exists, the id is shown.
//!
//! Invariant: converting names to ids never widens a policy. The stored policy matches a principal only if the
//! submitted policy matched that principal at the time of the conversion.
//!
//! Source: <https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_policies_elements_principal.html>

use serde_json::Value;

use crate::language::caller::{Caller, UserCaller};
use crate::language::document::{PolicyError, texts};

/// Length of an AWS account number.
const AWS_ACCOUNT_DIGITS: usize = 12;
const IAM_ARN: &str = "arn:aws:iam::";
const STS_ARN: &str = "arn:aws:sts::";

/// The principals that a statement applies to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Principals {
    /// `"*"` or `{"AWS": "*"}`.
    pub everyone: bool,
    /// ARNs, account ids, canonical ids, unique ids.
    aws: Vec<String>,
    canonical: Vec<String>,
    /// Identity providers.
    pub federated: Vec<String>,
}

/// A caller that accesses a resource of an account.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Visitor<'a> {
    pub caller: Caller<'a>,
    /// The canonical id of the account that owns the resource.
    pub owner: &'a str,
}

/// How specifically a statement names a caller. This matters if the caller and the resource belong to the same account.
/// A statement that names the caller's session is then enough to allow a request. A statement that names only the
/// session's role is still limited by the session's policy.
///
/// Source: <https://docs.aws.amazon.com/IAM/latest/UserGuide/reference_policies_evaluation-logic.html>
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Closeness {
    Account,
    /// The statement names the role that the caller has assumed.
    Identity,
    /// The statement names the session itself, a user that has not assumed a role, or everyone.
    Session,
}

impl Principals {
    pub fn parse(element: &Value) -> Result<Self, PolicyError> {
        let mut found = Self::default();
        match element {
            Value::String(text) if text == "*" => found.everyone = true,
            Value::Object(kinds) if !kinds.is_empty() => {
                for (kind, values) in kinds {
                    let values = texts(values).map_err(|_| PolicyError::Principal)?;
                    match kind.as_str() {
                        "AWS" => {
                            found.everyone |= values.iter().any(|value| value == "*");
                            if values.iter().any(|value| value != "*" && !is_principal(value)) {
                                return Err(PolicyError::Principal);
                            }
                            found.aws.extend(values.into_iter().filter(|value| value != "*"));
                        }
                        "CanonicalUser" => found.canonical.extend(values),
                        "Federated" => found.federated.extend(values),
                        // Accept this kind, but match no caller, because this store has no such principals.
                        "Service" => {}
                        _ => return Err(PolicyError::Principal),
                    }
                }
            }
            _ => return Err(PolicyError::Principal),
        }
        Ok(found)
    }

    pub fn hold(&self, visitor: Visitor<'_>) -> bool {
        match visitor.caller {
            Caller::Anonymous => self.everyone,
            Caller::User(user) => self.closeness(user, visitor.owner).is_some(),
        }
    }

    /// Whether a `Deny` statement with `NotPrincipal` exempts this caller. To exempt one user, an IAM policy names both
    /// the user and the user's account, and the other users of that account must still be denied. Therefore, naming an
    /// account does not exempt the users of that account.
    pub fn spare(&self, visitor: Visitor<'_>) -> bool {
        match visitor.caller {
            Caller::User(user) if !user.is_account() => {
                self.closeness(user, visitor.owner) >= Some(Closeness::Identity)
            }
            _ => self.hold(visitor),
        }
    }

    /// How specifically these principals name a user; `None` if they do not name the user.
    pub fn closeness(&self, user: &UserCaller, owner: &str) -> Option<Closeness> {
        if self.everyone || self.canonical.contains(&user.id) {
            return Some(Closeness::Session);
        }
        let of_account = self.canonical.contains(&user.account).then_some(Closeness::Account);
        self.aws.iter().filter_map(|principal| named(principal, user, owner)).max().max(of_account)
    }
}

/// Whether the text can be an ARN or an id: it is not empty, and contains no wildcard or whitespace.
fn is_principal(text: &str) -> bool {
    !text.is_empty() && !text.contains('*') && !text.contains(char::is_whitespace)
}

/// How specifically one value of the `AWS` element names a user. The value can be the user's account
/// (`arn:aws:iam::ACCOUNT:root` or the bare id), the user's name (`arn:aws:iam::ACCOUNT:user/NAME`), or the user's
/// unique id.
fn named(principal: &str, user: &UserCaller, owner: &str) -> Option<Closeness> {
    if let Some(rest) = principal.strip_prefix(STS_ARN) {
        let (account, resource) = rest.split_once(':')?;
        let session = format!("assumed-role/{}/{}", user.name, user.role_session.as_ref()?);
        return (is_account(account, user) && resource == session).then_some(Closeness::Session);
    }
    let itself = if user.role_session.is_some() { Closeness::Identity } else { Closeness::Session };
    let Some(rest) = principal.strip_prefix(IAM_ARN) else {
        if principal == user.id {
            return Some(Closeness::Session);
        }
        let is_role = user.role_session.is_some() && user.id.split(':').next() == Some(principal);
        return if is_role { Some(itself) } else { is_account(principal, user).then(|| of_account(user)) };
    };
    let (account, resource) = rest.split_once(':')?;
    let belongs = match account {
        // The ARN has no account. If a user was created through the admin API, the user's name is unique in the
        // cluster. If an account created the user, the name is unique only within that account. The ARN then matches
        // only if that account owns the resource.
        "" => !user.is_member || user.account == owner,
        account => is_account(account, user) || user.tenant.as_deref() == Some(account),
    };
    match resource.split_once('/') {
        None => (resource == "root" && !account.is_empty() && belongs).then(|| of_account(user)),
        // The path of a user or role, such as `/division/`, is ignored.
        Some((kind @ ("user" | "role"), path)) => {
            let name = path.rsplit('/').next().unwrap_or(path);
            let is_kind = (kind == "role") == user.role_session.is_some();
            (belongs && is_kind && (name == user.name || name == user.id)).then_some(itself)
        }
        Some(_) => None,
    }
}

/// How specifically an account principal names this user. If the caller is the account itself, the principal counts as
/// naming the caller directly.
fn of_account(user: &UserCaller) -> Closeness {
    if user.is_account() { Closeness::Session } else { Closeness::Account }
}

/// Whether a text identifies the account of a user. The account's canonical id always matches. If the user is the
/// account itself, the account's name and its `tenant` label match too.
fn is_account(text: &str, user: &UserCaller) -> bool {
    text == user.account || (user.is_account() && (text == user.name || user.tenant.as_deref() == Some(text)))
}

/// A principal that policies can name.
#[derive(Debug, Clone)]
pub struct KnownPrincipal {
    /// A role is represented by a session of that role with an empty session name.
    pub caller: UserCaller,
    pub arn: String,
}

impl KnownPrincipal {
    /// How stored documents name this principal. A user or role is stored by id, because its name can be reused.
    fn stored(&self) -> String {
        let UserCaller { id, name, .. } = &self.caller;
        // An account is stored as its id plus its name. This is unambiguous, because no user of the account can have
        // the account's name.
        if self.caller.is_account() { format!("{IAM_ARN}{id}:user/{name}") } else { id.clone() }
    }
}

/// Replaces the names in a document by ids, for storage. `owner` is the account that the document belongs to.
///
/// # Errors
/// Returns the first principal that is not in `known`. Principals that belong to real AWS accounts are not an error,
/// and are stored unchanged.
pub fn with_ids(document: &str, known: &[KnownPrincipal], owner: &str) -> Result<String, String> {
    rewritten(document, |kind, principal| {
        let forms = match kind {
            "AWS" => stored_forms(principal, known, owner),
            _ => known.iter().filter(|one| one.caller.id == principal).map(|one| one.caller.id.clone()).collect(),
        };
        match forms.is_empty() {
            false => Ok(forms),
            true if kind == "AWS" && is_elsewhere(principal, known) => Ok(vec![principal.to_owned()]),
            true => Err(principal.to_owned()),
        }
    })
}

/// The principals that a document names. `with_ids` and `with_names` need only those that these may refer to.
pub fn principals_in(document: &str) -> Vec<String> {
    let found = std::cell::RefCell::new(Vec::new());
    let Ok(_) = rewritten(document, |_, principal| {
        found.borrow_mut().push(principal.to_owned());
        Ok::<_, std::convert::Infallible>(vec![principal.to_owned()])
    });
    found.into_inner()
}

/// Replaces the ids in a stored document by their current names, for clients.
pub fn with_names(document: &str, known: &[KnownPrincipal]) -> String {
    let shown = rewritten(document, |_, principal| {
        let (id, session) = principal.split_once(':').map_or((principal, None), |(id, session)| (id, Some(session)));
        let is_it = |one: &&KnownPrincipal| one.caller.id == id && !one.caller.is_account();
        let Some(one) = known.iter().find(is_it) else { return Ok(vec![principal.to_owned()]) };
        let arn = |session| format!("{STS_ARN}{}:assumed-role/{}/{session}", one.caller.account, one.caller.name);
        Ok::<_, std::convert::Infallible>(vec![session.map_or_else(|| one.arn.clone(), arn)])
    });
    let Ok(shown) = shown;
    shown
}

fn stored_forms(principal: &str, known: &[KnownPrincipal], owner: &str) -> Vec<String> {
    if let Some(rest) = principal.strip_prefix(STS_ARN) {
        let role = |one: &&KnownPrincipal| {
            let role = format!(":assumed-role/{}/", one.caller.name);
            one.caller.role_session.is_some() && rest.starts_with(&format!("{}{role}", one.caller.account))
        };
        let session = rest.rsplit('/').next().unwrap_or_default();
        return known.iter().filter(role).map(|role| format!("{}:{session}", role.caller.id)).collect();
    }
    let id = principal.strip_prefix(IAM_ARN).map_or(Some(principal), |rest| rest.strip_suffix(":root"));
    if let Some(id) = id {
        let mut callers = known.iter().map(|one| &one.caller);
        if callers.clone().any(|user| user.id == id || user.tenant.as_deref() == Some(id)) {
            return vec![principal.to_owned()];
        }
        let by_name = callers.find(|user| user.is_account() && user.name == id);
        return by_name.map(|user| format!("{IAM_ARN}{}:root", user.id)).into_iter().collect();
    }
    let is_named = |one: &&KnownPrincipal| named(principal, &one.caller, owner).is_some();
    known.iter().filter(is_named).map(KnownPrincipal::stored).collect()
}

/// Whether a principal belongs to a real AWS account, outside this cluster. Policy templates often name the service
/// accounts of AWS.
fn is_elsewhere(principal: &str, known: &[KnownPrincipal]) -> bool {
    let rest = principal.strip_prefix(IAM_ARN).or_else(|| principal.strip_prefix(STS_ARN)).unwrap_or(principal);
    let account = rest.split(':').next().unwrap_or_default();
    account.len() == AWS_ACCOUNT_DIGITS
        && account.bytes().all(|byte| byte.is_ascii_digit())
        && !known.iter().any(|one| one.caller.account == account)
}

/// Returns the document with each principal replaced by `replace(kind, principal)`. If nothing changes, it returns the
/// original text.
fn rewritten<E>(document: &str, replace: impl Fn(&str, &str) -> Result<Vec<String>, E>) -> Result<String, E> {
    let Ok(mut parsed) = serde_json::from_str::<Value>(document) else { return Ok(document.to_owned()) };
    let mut changed = false;
    let statements = match parsed.get_mut("Statement") {
        Some(Value::Array(statements)) => &mut statements[..],
        Some(statement) => std::slice::from_mut(statement),
        None => &mut [],
    };
    for statement in statements {
        for (element, kind) in ["Principal", "NotPrincipal"].iter().flat_map(|it| [(it, "AWS"), (it, "CanonicalUser")])
        {
            let Some(values) = statement.get_mut(element).and_then(|element| element.get_mut(kind)) else { continue };
            let before = texts(values).unwrap_or_default();
            let mut after = Vec::with_capacity(before.len());
            for principal in &before {
                if principal == "*" {
                    after.push(principal.clone());
                } else {
                    after.extend(replace(kind, principal)?);
                }
            }
            if after != before {
                changed = true;
                *values = match &after[..] {
                    [one] if values.is_string() => Value::String(one.clone()),
                    _ => after.into_iter().map(Value::String).collect(),
                };
            }
        }
    }
    Ok(if changed { parsed.to_string() } else { document.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known() -> Vec<KnownPrincipal> {
        let account = |id: &str, name: &str| UserCaller {
            id: id.into(),
            name: name.into(),
            account: id.into(),
            ..UserCaller::default()
        };
        let member = |id: &str, name: &str| UserCaller { is_member: true, account: "5f3a".into(), ..account(id, name) };
        let role = UserCaller { role_session: Some(String::new()), ..member("AROA1", "reader") };
        let known = |caller, arn: &str| KnownPrincipal { caller, arn: arn.to_owned() };
        vec![
            known(account("5f3a", "ann"), "arn:aws:iam::5f3a:root"),
            known(account("77b0", "eve"), "arn:aws:iam::77b0:root"),
            known(member("AIDA1", "bob"), "arn:aws:iam::5f3a:user/team/bob"),
            known(role, "arn:aws:iam::5f3a:role/reader"),
        ]
    }

    fn document(principal: &str) -> String {
        format!(r#"{{"Statement":[{{"Principal":{{"AWS":"{principal}"}},"Sid":"{principal}"}}]}}"#)
    }

    #[test]
    fn principal_names_are_stored_as_ids_and_shown_as_names() {
        for (written, stored, shown) in [
            ("arn:aws:iam::5f3a:user/team/bob", "AIDA1", "arn:aws:iam::5f3a:user/team/bob"),
            ("AIDA1", "AIDA1", "arn:aws:iam::5f3a:user/team/bob"),
            ("arn:aws:iam::5f3a:role/reader", "AROA1", "arn:aws:iam::5f3a:role/reader"),
            ("arn:aws:sts::5f3a:assumed-role/reader/job", "AROA1:job", "arn:aws:sts::5f3a:assumed-role/reader/job"),
            ("5f3a", "5f3a", "5f3a"),
            ("ann", "arn:aws:iam::5f3a:root", "arn:aws:iam::5f3a:root"),
            ("arn:aws:iam::ann:root", "arn:aws:iam::5f3a:root", "arn:aws:iam::5f3a:root"),
            ("arn:aws:iam:::user/eve", "arn:aws:iam::77b0:user/eve", "arn:aws:iam::77b0:user/eve"),
            ("123456789012", "123456789012", "123456789012"),
            ("*", "*", "*"),
        ] {
            let found = with_ids(&document(written), &known(), "5f3a").unwrap();
            assert!(found.contains(&format!(r#""AWS":"{stored}""#)), "{written}: {found}");
            assert!(found.contains(&format!(r#""Sid":"{written}""#)), "nothing else changes: {found}");
            let found = with_names(&found, &known());
            assert!(found.contains(&format!(r#""AWS":"{shown}""#)), "{written}: {found}");
            assert!(with_names(&document(stored), &[]).contains(stored), "a deleted user must keep its id");
        }
    }

    #[test]
    fn unknown_principals_are_reported() {
        for unknown in [
            "nobody",
            "arn:aws:iam::5f3a:user/Bob",
            "arn:aws:iam::77b0:user/bob",
            "arn:aws:iam:::user/carl",
            "arn:aws:sts::5f3a:assumed-role/writer/job",
            "AIDA2",
        ] {
            assert_eq!(with_ids(&document(unknown), &known(), "5f3a"), Err(unknown.to_owned()));
        }
        let canonical = r#"{"Statement":{"NotPrincipal":{"CanonicalUser":["77b0","0"]}}}"#;
        assert_eq!(with_ids(canonical, &known(), "5f3a"), Err("0".to_owned()));
    }

    /// Any account can choose any name for its users, so an ARN without an account refers to a user of the bucket's own
    /// account.
    #[test]
    fn user_arns_without_an_account_refer_to_the_account_of_the_bucket() {
        assert!(with_ids(&document("arn:aws:iam:::user/bob"), &known(), "5f3a").unwrap().contains("AIDA1"));
        assert!(with_ids(&document("arn:aws:iam:::user/bob"), &known(), "77b0").is_err());
        let bob = &known()[2].caller;
        assert_eq!(
            named("arn:aws:iam:::user/bob", bob, "5f3a"),
            Some(Closeness::Session),
            "a name must match, so that it can be converted to an id"
        );
        assert_eq!(named("arn:aws:iam:::user/bob", bob, "77b0"), None);
    }
}
