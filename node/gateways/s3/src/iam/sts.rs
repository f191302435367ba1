//! The STS actions, which return the identity of the caller or issue temporary credentials. A set of temporary
//! credentials is called a session.
//!
//! Invariants: no session can renew itself. GetSessionToken must be signed with a long-lived access key. Every session
//! of this module derives from a long-lived access key, and is valid only while that key is active.

use std::collections::BTreeMap;

use meridian_object::{
    ADMINISTRATOR, MemberKind, Objects, Session, SessionClaims, SessionOf, SourceKey, UserRow, managed_policy,
};
use meridian_policy::{DocumentKind, Policy, decide_assume};
use serde_json::{Value, json};

use super::call::{Call, arn_of};
use super::form::Form;
use super::inline::{checked_document, no_such_policy};
use super::managed::find_policy;
use super::response::{IamError, element, time};
use crate::auth::policy_request::TOKEN_ISSUE_TIME;
use crate::protocol::principal::Principal;

/// Session durations in seconds, as in AWS STS.
const SESSION_S_MIN: u32 = 900;
pub(super) const ASSUMED_S_DEFAULT: u32 = 3600;
/// The maximum duration of a role session that is requested by another role session (role chaining).
const CHAINED_S_MAX: u32 = 3600;
const OWN_S_DEFAULT: u32 = 12 * 3600;
const OWN_S_MAX: u32 = 36 * 3600;
/// The longest duration of a session of an account's root user.
const ROOT_S_MAX: u32 = 3600;
/// The maximum size of a session policy in characters, as in AWS STS.
const POLICY_SIZE_MAX: usize = 2048;
const SESSION_NAME_LENGTH_MAX: usize = 64;
/// The maximum number of managed policies that may restrict one session, as in AWS STS.
const POLICY_ARNS_MAX: usize = 10;
/// The maximum total size of a session's policies, in bytes. They are stored in the session token.
const PACKED_SIZE_MAX: usize = 4096;

pub(super) struct Sts<'c>(pub &'c Call<'c>);

impl Sts<'_> {
    /// As in AWS STS, this action needs no permission.
    pub fn caller_identity(&self) -> String {
        let identity = &self.0.principal.identity;
        [element("Arn", &identity.arn()), element("UserId", &identity.id), element("Account", &identity.account)]
            .concat()
    }

    pub async fn assume_role(&self) -> Result<String, IamError> {
        let arn = self.0.form.required("RoleArn")?;
        let session = session_name(&self.0.form)?;
        self.refuse_token_code()?;
        let policy = session_policy(&self.0.form)?;
        let tags = self.0.form.tags()?;
        let denied = || {
            let who = self.0.principal.identity.arn();
            let text = format!("User: {who} is not authorized to perform: sts:AssumeRole on resource: {arn}");
            IamError::new("AccessDenied", 403, text)
        };
        let role = role_by_arn(self.0.objects, arn, self.0.account()).await?.ok_or_else(denied)?;
        let trust = role.profile.document.as_deref().and_then(|text| Policy::parse(text, DocumentKind::Trust).ok());
        let mut context = self.0.context.clone();
        context.add("sts:RoleSessionName", session);
        if let Some(id) = self.0.form.text("ExternalId") {
            context.add("sts:ExternalId", id);
        }
        for (key, value) in &tags {
            context.add(&format!("aws:RequestTag/{key}"), value.clone());
            context.add("aws:TagKeys", key.clone());
        }
        let may = |trust: &Policy| decide_assume(&self.0.caller, &arn_of(&role), role.account(), trust, &context);
        if !trust.is_some_and(|trust| may(&trust)) {
            return Err(denied());
        }
        let policy = with_policies(self.0.objects, &self.0.form, role.account(), policy).await?;
        let life_s_max = match self.0.principal.identity.role_session {
            Some(_) => role.profile.session_s_max.min(CHAINED_S_MAX),
            None => role.profile.session_s_max,
        };
        let life_s = self.life_s(ASSUMED_S_DEFAULT.min(life_s_max), life_s_max)?;
        let of = SessionOf::Role { role: role.name.clone(), session: session.to_owned() };
        let credentials = self.credentials(of, life_s, policy, tags)?;
        let (account, name) = (role.account(), &role.profile.display_name);
        let user = [
            element("Arn", &format!("arn:aws:sts::{account}:assumed-role/{name}/{session}")),
            element("AssumedRoleId", &format!("{}:{session}", role.profile.id)),
        ];
        Ok(format!("<AssumedRoleUser>{}</AssumedRoleUser>{credentials}", user.concat()))
    }

    pub async fn session_token(&self) -> Result<String, IamError> {
        self.refuse_token_code()?;
        let identity = &self.0.principal.identity;
        let name = match identity.id == self.0.objects.accounts().administrator().id {
            // The built-in administrator has no row in which to look up its name.
            true => ADMINISTRATOR.to_owned(),
            false => self.0.own_row().await?.ok_or_else(|| IamError::no_such("user", &identity.name))?.name,
        };
        let life_s_max = if identity.is_account() { ROOT_S_MAX } else { OWN_S_MAX };
        let life_s = self.life_s(OWN_S_DEFAULT.min(life_s_max), life_s_max)?;
        self.credentials(SessionOf::User { name }, life_s, None, Default::default())
    }

    /// # Errors
    /// `NotImplemented` for an MFA code. There are no MFA devices, and ignoring the code would make the caller believe
    /// that the session is protected by MFA.
    fn refuse_token_code(&self) -> Result<(), IamError> {
        match self.0.form.text("TokenCode") {
            Some(_) => Err(IamError::new("NotImplemented", 501, "TokenCode is not implemented here.")),
            None => Ok(()),
        }
    }

    fn credentials(
        &self,
        of: SessionOf,
        life_s: u32,
        policy: Option<String>,
        tags: BTreeMap<String, String>,
    ) -> Result<String, IamError> {
        let source = self.0.source.as_ref().ok_or_else(|| {
            IamError::new("AccessDenied", 403, "A session from single sign-on can't create another session.")
        })?;
        let issued = issue(self.0.objects, of, tags, life_s, policy, Some(source))?;
        self.0.outcome.note_result("AccessKeyId", &issued.0.access_key);
        Ok(credentials_element(&issued))
    }

    fn life_s(&self, default: u32, max: u32) -> Result<u32, IamError> {
        life_s(&self.0.form, default, max)
    }
}

/// Creates a session. Returns it with its end, in milliseconds since the Unix epoch.
pub(super) fn issue(
    objects: &Objects,
    of: SessionOf,
    mut tags: BTreeMap<String, String>,
    life_s: u32,
    policy: Option<String>,
    source: Option<&SourceKey>,
) -> Result<(Session, u64), IamError> {
    let now_unix_ms = objects.now_unix_ms();
    let expires_unix_ms = now_unix_ms + u64::from(life_s) * 1000;
    // This can't overwrite a tag of the caller, because callers may not use this tag name.
    tags.insert(TOKEN_ISSUE_TIME.to_owned(), time(now_unix_ms));
    let claims =
        SessionClaims { of, issued_unix_ms: now_unix_ms, expires_unix_ms, policy, tags, source: source.cloned() };
    let session = Some(objects.accounts().create_session(&claims)).filter(Session::is_usable);
    let refusal = || IamError::new("PackedPolicyTooLarge", 400, "The policies and tags of the session are too large.");
    Ok((session.ok_or_else(refusal)?, expires_unix_ms))
}

pub(super) fn credentials_element((session, expires_unix_ms): &(Session, u64)) -> String {
    let parts = [
        element("AccessKeyId", &session.access_key),
        element("SecretAccessKey", &session.secret_key),
        element("SessionToken", &session.token),
        element("Expiration", &time(*expires_unix_ms)),
    ];
    format!("<Credentials>{}</Credentials>", parts.concat())
}

pub(super) fn session_name(form: &Form) -> Result<&str, IamError> {
    match form.name("RoleSessionName", SESSION_NAME_LENGTH_MAX)? {
        name if name.len() < 2 => Err(IamError::invalid("roleSessionName", "must have a length of 2 to 64")),
        name => Ok(name),
    }
}

/// The account and the name in the ARN of a role. An ARN without an account is of `own`.
pub(super) fn split_role_arn<'a>(arn: &'a str, own: &'a str) -> Result<(&'a str, &'a str), IamError> {
    let parts = arn.strip_prefix("arn:aws:iam::").and_then(|rest| rest.split_once(":role/"));
    let (account, name) = parts.ok_or_else(|| IamError::invalid("roleArn", "must be the ARN of a role"))?;
    Ok((if account.is_empty() { own } else { account }, name))
}

/// Finds a role by its ARN. The role may belong to any account, because the role's trust policy decides who may assume
/// the role.
pub(super) async fn role_by_arn(objects: &Objects, arn: &str, own: &str) -> Result<Option<UserRow>, IamError> {
    let (account, name) = split_role_arn(arn, own)?;
    let wanted = format!("arn:aws:iam::{account}:role/{name}");
    let roles = objects.accounts().members(account, MemberKind::Role).await?;
    Ok(roles.into_iter().find(|row| arn_of(row).eq_ignore_ascii_case(&wanted)))
}

pub(super) fn session_policy(form: &Form) -> Result<Option<String>, IamError> {
    let Some(text) = form.text("Policy") else { return Ok(None) };
    if text.chars().count() > POLICY_SIZE_MAX {
        return Err(IamError::invalid("policy", "must have at most 2048 characters"));
    }
    checked_document(text, DocumentKind::Identity).map(Some)
}

/// Merges the session policy with the managed policies that the request names. The result allows everything that at
/// least one of these policies allows.
pub(super) async fn with_policies(
    objects: &Objects,
    form: &Form,
    account: &str,
    policy: Option<String>,
) -> Result<Option<String>, IamError> {
    let arns: Vec<&str> = (1..).map_while(|number| form.text(&format!("PolicyArns.member.{number}.arn"))).collect();
    if arns.is_empty() {
        return Ok(policy);
    }
    if arns.len() > POLICY_ARNS_MAX {
        return Err(IamError::invalid("policyArns", "must have at most 10 members"));
    }
    let mut documents: Vec<String> = policy.into_iter().collect();
    for arn in arns {
        let document = match managed_policy(arn) {
            Some(policy) => Some(policy.document.to_owned()),
            None => find_policy(objects, account, arn).await?.and_then(|row| row.profile.document),
        };
        documents.push(document.ok_or_else(|| no_such_policy(arn))?);
    }
    let merged = merged(&documents);
    if merged.len() > PACKED_SIZE_MAX {
        return Err(IamError::new("PackedPolicyTooLarge", 400, "The policies of the session are too large together."));
    }
    Ok(Some(merged))
}

/// Whether a session may call an action at all, independent of policies: no session can call GetSessionToken, and a
/// session from GetSessionToken can call only AssumeRole and GetCallerIdentity.
///
/// Source: <https://docs.aws.amazon.com/IAM/latest/UserGuide/id_credentials_sts-comparison.html>
///
/// # Errors
/// `AccessDenied`, `InvalidClientTokenId`.
pub(super) fn check_session(principal: &Principal, action: &str) -> Result<(), IamError> {
    if principal.session.is_none() {
        return Ok(());
    }
    match (action, &principal.identity.role_session) {
        ("GetSessionToken", _) => {
            Err(IamError::new("AccessDenied", 403, "Cannot call GetSessionToken with session credentials"))
        }
        (_, Some(_)) | ("AssumeRole" | "GetCallerIdentity", None) => Ok(()),
        // AWS returns this error when a session that was created without MFA calls IAM.
        (_, None) => Err(IamError::unknown_key()),
    }
}

/// One document with the statements of all `documents`. Statement ids are removed, because they could collide.
fn merged(documents: &[String]) -> String {
    let mut statements = Vec::new();
    for document in documents {
        let document: Value = serde_json::from_str(document).unwrap_or_default();
        match &document["Statement"] {
            Value::Array(several) => statements.extend(several.iter().cloned()),
            one => statements.push(one.clone()),
        }
    }
    for statement in statements.iter_mut().filter_map(Value::as_object_mut) {
        statement.remove("Sid");
    }
    json!({ "Version": "2012-10-17", "Statement": statements }).to_string()
}

pub(super) fn life_s(form: &Form, default: u32, max: u32) -> Result<u32, IamError> {
    let Some(text) = form.text("DurationSeconds") else { return Ok(default) };
    let life_s = text.parse().ok().filter(|life_s| (SESSION_S_MIN..=max).contains(life_s));
    life_s.ok_or_else(|| {
        let text = format!("must be between {SESSION_S_MIN} and {max}, the longest that this session may live");
        IamError::invalid("durationSeconds", &text)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_object::Identity;

    use super::*;
    use crate::protocol::principal::SessionLimits;
    use crate::protocol::testing::{identity, principal};

    #[test]
    fn sessions_may_call_the_same_actions_as_in_aws() {
        let limits = || Some(SessionLimits { policy: None, source: None });
        let own = Principal { session: limits(), ..principal("ann", false) };
        let identity = Identity { role_session: Some("job".to_owned()), ..identity("reader", false) };
        let role = Principal { identity: Arc::new(identity), session: limits(), ..principal("reader", false) };
        for (action, of_key, of_own, of_role) in [
            ("GetSessionToken", None, Some("AccessDenied"), Some("AccessDenied")),
            ("AssumeRole", None, None, None),
            ("GetCallerIdentity", None, None, None),
            ("CreateAccessKey", None, Some("InvalidClientTokenId"), None),
            ("ListUsers", None, Some("InvalidClientTokenId"), None),
        ] {
            let refusals =
                [&principal("ann", false), &own, &role].map(|it| check_session(it, action).err().map(|it| it.code));
            assert_eq!(refusals, [of_key, of_own, of_role], "{action}");
        }
    }

    #[test]
    fn a_merged_session_policy_contains_the_statements_of_all_policies() {
        let one =
            r#"{"Version":"2012-10-17","Statement":{"Sid":"a","Effect":"Allow","Action":"s3:Get*","Resource":"*"}}"#;
        let two = r#"{"Statement":[{"Sid":"a","Effect":"Allow","Action":"s3:List*","Resource":"*"}]}"#;
        let merged = merged(&[one.to_owned(), two.to_owned()]);
        assert!(Policy::parse(&merged, DocumentKind::Identity).is_ok(), "{merged}");
        assert!(merged.contains("s3:Get*") && merged.contains("s3:List*") && !merged.contains("Sid"));
    }

    #[test]
    fn session_durations_outside_the_limits_are_refused() {
        let life = |text: &str| life_s(&Form::parse(text.as_bytes()).ok().unwrap(), 3600, 7200);
        assert_eq!(life("").unwrap(), 3600);
        assert_eq!(life("DurationSeconds=7200").unwrap(), 7200);
        for bad in ["899", "7201", "x", "-1"] {
            assert_eq!(life(&format!("DurationSeconds={bad}")).unwrap_err().code, "ValidationError", "{bad}");
        }
    }
}
