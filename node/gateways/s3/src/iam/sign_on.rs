//! The actions of STS that need no signature, because a token or a password proves who calls.
//!
//! `AssumeRoleWithLDAPIdentity`, and `AssumeRoleWithWebIdentity` without a role, have the parameters that MinIO's
//! clients send. `AssumeRoleWithAuthorizationCode` is for the console.

use std::collections::{BTreeMap, BTreeSet};

use meridian_object::{AuthorizationCode, Objects, Provider, Session, SessionOf, SignOnError, SignedOn, WebToken};
use meridian_policy::{Context, DocumentKind, Policy, decide_web_identity};

use super::call::arn_of;
use super::form::Form;
use super::response::{IamError, element};
use super::sts::{
    ASSUMED_S_DEFAULT, credentials_element, issue, life_s, role_by_arn, session_name, session_policy, split_role_arn,
    with_policies,
};

pub(super) const ACTIONS: [&str; 3] =
    ["AssumeRoleWithAuthorizationCode", "AssumeRoleWithLDAPIdentity", "AssumeRoleWithWebIdentity"];
/// The longest session without a role, in seconds.
const SESSION_S_MAX: u32 = 12 * 3600;
/// AWS's libraries always name a role. With these, the claims decide. Any other missing role is an error, because a
/// mistyped name must not give more rights than the role would.
const ROLE_OF_CLAIMS: &str = "sso";
const MINIO_ARN: &str = "arn:minio:iam:";

pub(super) struct Issued {
    pub session: Session,
    /// The content of the result element.
    pub result: String,
    /// For the audit trail.
    pub details: BTreeMap<String, String>,
}

/// What a token or a password has proved.
struct Proof {
    signed_on: SignedOn,
    /// The account whose managed policies may limit the session.
    account: String,
    life_s_max: u32,
    token: Option<(Provider, WebToken)>,
    role_user: String,
}

/// `context` has the condition keys of the request.
pub(super) async fn run(objects: &Objects, action: &str, form: &Form, context: Context) -> Result<Issued, IamError> {
    let (accounts, policy) = (objects.accounts(), session_policy(form)?);
    let proof = match (action, form.text("RoleArn").filter(|arn| !arn.is_empty())) {
        ("AssumeRoleWithWebIdentity", None) => with_token(objects, form, None).await?,
        ("AssumeRoleWithWebIdentity", Some(arn)) if arn.starts_with(MINIO_ARN) => {
            with_token(objects, form, None).await?
        }
        ("AssumeRoleWithWebIdentity", Some(arn)) => with_role(objects, form, arn, context).await?,
        (_, Some(_)) => return Err(IamError::invalid("roleArn", "is not allowed with this action")),
        ("AssumeRoleWithAuthorizationCode", None) => {
            let [id, code, verifier, redirect_uri, nonce] =
                ["ProviderId", "Code", "CodeVerifier", "RedirectUri", "Nonce"].map(|name| form.required(name));
            let code =
                AuthorizationCode { code: code?, verifier: verifier?, redirect_uri: redirect_uri?, nonce: nonce? };
            with_claims(objects, accounts.redeem(id?, &code).await?).await?
        }
        _ => {
            let (login, password) = (form.required("LDAPUsername")?, form.required("LDAPPassword")?);
            let signed_on = accounts.sign_on_with_password(login, password).await.map_err(|failure| match failure {
                SignOnError::Invalid(reason) => IamError::new("AccessDenied", 403, reason),
                failure => failure.into(),
            })?;
            // Only the built-in managed policies can limit such a session.
            Proof {
                signed_on,
                account: String::new(),
                life_s_max: SESSION_S_MAX,
                token: None,
                role_user: String::new(),
            }
        }
    };
    let Proof { signed_on: SignedOn { of, tags }, account, life_s_max, token, role_user } = proof;
    let policy = with_policies(objects, form, &account, policy).await?;
    let issued = issue(objects, of, tags, life_s(form, ASSUMED_S_DEFAULT.min(life_s_max), life_s_max)?, policy, None)?;
    let facts = token.into_iter().flat_map(|(provider, token)| {
        [("SubjectFromWebIdentityToken", token.subject), ("Audience", token.audience), ("Provider", provider.arn())]
    });
    let mut details: BTreeMap<String, String> = facts.map(|(name, text)| (name.to_owned(), text)).collect();
    let facts: String = details.iter().map(|(name, text)| element(name, text)).collect();
    details.insert("AccessKeyId".to_owned(), issued.0.access_key.clone());
    Ok(Issued { result: format!("{}{role_user}{facts}", credentials_element(&issued)), session: issued.0, details })
}

/// Condition keys ignore case, so keys must differ in more than that.
fn session_tags(token: &WebToken) -> Result<BTreeMap<String, String>, IamError> {
    let refused = |text| IamError::new("InvalidIdentityToken", 400, text);
    let tags =
        Form::checked_tags(token.session_tags().ok_or_else(|| refused("A session tag needs exactly one value."))?)?;
    if tags.keys().map(|key| key.to_lowercase()).collect::<BTreeSet<_>>().len() < tags.len() {
        return Err(refused("Two session tags differ only in case."));
    }
    Ok(tags)
}

async fn with_token(objects: &Objects, form: &Form, account: Option<&str>) -> Result<Proof, IamError> {
    let (accounts, text) = (objects.accounts(), form.required("WebIdentityToken")?);
    let (provider, mut token) = accounts.verify_token(text, account).await?;
    accounts.add_userinfo(&provider, &mut token, text, form.text("WebIdentityAccessToken")).await?;
    with_claims(objects, (provider, token)).await
}

async fn with_claims(objects: &Objects, (provider, token): (Provider, WebToken)) -> Result<Proof, IamError> {
    let mut signed_on = objects.accounts().sign_on_with_claims(&provider, &token).await?;
    signed_on.tags.extend(session_tags(&token)?);
    let (account, token) = (provider.row.account().to_owned(), Some((provider, token)));
    Ok(Proof { signed_on, account, life_s_max: SESSION_S_MAX, token, role_user: String::new() })
}

async fn with_role(objects: &Objects, form: &Form, arn: &str, mut context: Context) -> Result<Proof, IamError> {
    let (session, accounts) = (session_name(form)?, objects.accounts());
    let (account, role_name) = split_role_arn(arn, &accounts.administrator().id)?;
    let role = role_by_arn(objects, arn, account).await?;
    if role.is_none() && role_name == ROLE_OF_CLAIMS {
        return with_token(objects, form, Some(account)).await;
    }
    let (provider, token) = accounts.verify_token(form.required("WebIdentityToken")?, Some(account)).await?;
    let denied = || IamError::new("AccessDenied", 403, "Not authorized to perform sts:AssumeRoleWithWebIdentity");
    let (role, mut tags) = (role.ok_or_else(denied)?, session_tags(&token)?);
    for (key, value) in &tags {
        context.add(&format!("aws:RequestTag/{key}"), value.clone());
        context.add("aws:TagKeys", key.clone());
    }
    let name = provider.settings.name();
    // Condition keys ignore case, so a claim `SUB` must not add a value to `sub`.
    let claims = token.claims.as_object().into_iter().flatten().filter(|(claim, _)| **claim == claim.to_lowercase());
    for (claim, _) in claims {
        token.texts(claim).into_iter().for_each(|text| context.add(&format!("{name}:{claim}"), text));
    }
    context.replace(&format!("{name}:aud"), &token.audience);
    context.add("sts:RoleSessionName", session);
    context.add("aws:FederatedProvider", provider.arn());
    let trust = role.profile.document.as_deref().and_then(|text| Policy::parse(text, DocumentKind::Trust).ok());
    if !trust.is_some_and(|trust| decide_web_identity(&[&provider.arn(), name], &arn_of(&role), &trust, &context)) {
        return Err(denied());
    }
    let role_user = [
        element("Arn", &format!("arn:aws:sts::{account}:assumed-role/{}/{session}", role.profile.display_name)),
        element("AssumedRoleId", &format!("{}:{session}", role.profile.id)),
    ];
    let keys = [("sub", &token.subject), ("aud", &token.audience)];
    tags.extend(
        keys.map(|(claim, value)| (format!("{}{name}:{claim}", meridian_object::CONDITION_TAG), value.clone())),
    );
    let (session, audience) = (session.to_owned(), token.audience.clone());
    let of = SessionOf::WebRole { role: role.name, session, provider: provider.row.name.clone(), audience };
    Ok(Proof {
        signed_on: SignedOn { of, tags },
        account: account.to_owned(),
        life_s_max: role.profile.session_s_max,
        role_user: format!("<AssumedRoleUser>{}</AssumedRoleUser>", role_user.concat()),
        token: Some((provider, token)),
    })
}

impl From<SignOnError> for IamError {
    fn from(failure: SignOnError) -> Self {
        let (code, status) = match failure {
            SignOnError::Invalid(_) => ("InvalidIdentityToken", 400),
            SignOnError::Expired => ("ExpiredTokenException", 400),
            SignOnError::Denied(_) => ("AccessDenied", 403),
            SignOnError::Unreachable(_) => ("IDPCommunicationError", 503),
            SignOnError::Catalog(failure) => return failure.into(),
        };
        Self::new(code, status, failure.to_string())
    }
}
