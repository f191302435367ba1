//! Single sign-on: registers OIDC providers, and turns tokens and passwords into the identities of sessions
//! (docs/design/security.md).
//!
//! A user from outside has no row. It belongs to an account, and has the policies of the groups that it is in.
//!
//! Invariants: a name from outside matches only groups and managed policies, with the same case, and never a user. A
//! session ends with its provider, its client id and its account.

use std::collections::BTreeMap;

use meridian_admin_api::{ClaimMapping, ProviderSettings};
use meridian_boxed::boxed;
use meridian_index::query::{self, Group};
use meridian_index::{MemberKind, Profile, UserChange, UserRefusal};
use meridian_outside::Watched;
use meridian_rows::ObjectError;

use crate::accounts::Accounts;
use crate::client_secret;
use crate::disabling::Standings;
use crate::identity::{CONDITION_TAG, Identity, Members, SignOnError, documents_of, policy_arn};
use crate::ldap::Directory;
use crate::managed_policies::{MANAGED_ARN, managed_policy};
use crate::member::NewMember;
use crate::oidc::{self, AuthorizationCode, WebToken};
use crate::providers::{Provider, check_provider};
use crate::session::SessionOf;

/// For each account, as in IAM.
const PROVIDERS_MAX: usize = 100;
/// The names of groups and policies are stored in the token of a session. This is their total length, in bytes.
const NAMES_LENGTH_MAX: usize = 1024;
const NAME_LENGTH_MAX: usize = 255;
/// In an error.
const NAMES_SHOWN_MAX: usize = 30;
/// Takes the place of a provider's id for the users of the directory.
const DIRECTORY_ID: &str = "AIDPLDAP";

/// A user from outside who may get a session.
#[derive(Debug, Clone)]
pub struct SignedOn {
    pub of: SessionOf,
    pub tags: BTreeMap<String, String>,
}

impl Accounts {
    /// The providers of all accounts.
    ///
    /// # Errors
    /// `Unavailable`.
    pub async fn providers(&self) -> Result<Vec<Provider>, ObjectError> {
        Ok(self.provider_rows().await?.iter().filter_map(Provider::of).collect())
    }

    /// The directory, and the providers that the administrator has set up: no other account may raise a health check.
    /// A provider that is only trusted by roles counts once this node has used it.
    ///
    /// # Errors
    /// `Unavailable`.
    #[boxed]
    pub async fn watched_sign_on(&self) -> Result<Vec<Watched>, ObjectError> {
        let mut watched = Vec::from_iter(self.outside.ldap.as_ref().map(Directory::watched));
        for Provider { row, settings } in self.providers().await? {
            let is_for_roles = row.account() == self.administrator().id && self.outside.oidc.is_used(&settings);
            if settings.mapping.is_some() || is_for_roles {
                watched.push(self.outside.oidc.watched(settings).await);
            }
        }
        Ok(watched)
    }

    /// Checks the settings, and fetches the provider's keys from this node.
    ///
    /// # Errors
    /// `InvalidArgument` says why the provider could not be used.
    #[boxed]
    pub async fn try_provider(&self, account: &str, settings: &ProviderSettings) -> Result<(), ObjectError> {
        check_provider(settings, account == self.administrator().id).map_err(wrong)?;
        let advice = "correct the URL or give --thumbprint; --no-check stores it anyway";
        self.outside.oidc.probe(settings).await.map_err(|failure| wrong(("url", &format!("{failure}; {advice}"))))
    }

    /// Registers a provider for an account. With `replaces`, an existing one with this URL gets the new settings.
    /// It keeps its tags and its client secret unless they are given. An empty secret stands for none.
    ///
    /// # Errors
    /// `InvalidArgument`; `UserRefused` if it exists or there are too many; `Unavailable`.
    #[boxed]
    pub async fn put_provider(
        &self,
        account: &str,
        settings: ProviderSettings,
        tags: Option<BTreeMap<String, String>>,
        secret: Option<&str>,
        replaces: bool,
    ) -> Result<(), ObjectError> {
        check_provider(&settings, account == self.administrator().id).map_err(wrong)?;
        let has_client = settings.mapping.as_ref().is_some_and(|mapping| mapping.console_client.is_some());
        let secret = secret.or((!has_client).then_some(""));
        secret.iter().try_for_each(|secret| client_secret::check(secret, has_client)).map_err(wrong)?;
        let (mut own, name) = (self.providers().await?, settings.name().to_owned());
        own.retain(|it| it.row.account() == account);
        let refused = |refusal| Err(ObjectError::UserRefused { name: name.clone(), refusal });
        let document = Some(serde_json::to_string(&settings).expect("settings are JSON"));
        // Two datacenters may each have made a row for this URL.
        let same: Vec<&Provider> = own.iter().filter(|it| it.settings.is_issuer(&settings.url)).collect();
        if same.is_empty() {
            if own.len() >= PROVIDERS_MAX {
                return refused(UserRefusal::TooMany);
            }
            let (path, tags) = ("/".to_owned(), tags.unwrap_or_default());
            let profile = Profile { display_name: name, path, document, tags, ..Profile::default() };
            let new = NewMember { account: account.to_owned(), kind: MemberKind::Provider, profile };
            let provider = Provider { row: self.create_member(new).await?, settings };
            return self.set_client_secret(&provider, secret.unwrap_or_default()).await;
        }
        if !replaces {
            return refused(UserRefusal::Exists);
        }
        for provider @ Provider { row, .. } in same {
            if let Some(secret) = secret {
                self.set_client_secret(provider, secret).await?;
            }
            let tags = tags.clone().unwrap_or_else(|| row.profile.tags.clone());
            let profile = Profile { document: document.clone(), tags, ..row.profile.clone() };
            self.change_user(&row.name, UserChange::Profile(profile)).await?;
        }
        Ok(())
    }

    /// Removes a provider, which ends its sessions.
    ///
    /// # Errors
    /// `UserRefused` if the account has no provider with this URL; `Unavailable`.
    #[boxed]
    pub async fn delete_provider(&self, account: &str, url: &str) -> Result<(), ObjectError> {
        let mut same = self.providers().await?;
        same.retain(|it| it.row.account() == account && it.settings.is_issuer(url));
        if same.is_empty() {
            return Err(ObjectError::UserRefused { name: url.to_owned(), refusal: UserRefusal::NotFound });
        }
        for provider in same {
            self.change_user(&provider.row.name, UserChange::Delete).await?;
        }
        Ok(())
    }

    /// Verifies a token with a provider of `account`. Without an account, the provider must map claims.
    ///
    /// # Errors
    /// `SignOnError`.
    #[boxed]
    pub async fn verify_token(&self, token: &str, account: Option<&str>) -> Result<(Provider, WebToken), SignOnError> {
        let claims = oidc::peek(token)?;
        let provider = self.providers().await?.into_iter().find(|it| {
            let is_eligible = account.map_or(it.settings.mapping.is_some(), |account| it.row.account() == account);
            is_eligible && oidc::audience(&it.settings, &claims).is_some()
        });
        let provider =
            provider.ok_or_else(|| oidc::invalid("no provider is registered for its issuer and audience"))?;
        let token = self.outside.oidc.verify(&provider.settings, token, self.rows.now_unix_ms()).await?;
        Ok((provider, token))
    }

    /// Adds the claims of the userinfo endpoint to a verified token, if the provider's settings say so. `text` is the
    /// token as it was sent, which must be an access token unless `access_token` is given.
    ///
    /// # Errors
    /// `Invalid` if the access token is of another sign-in, or is refused; `Unreachable`.
    #[boxed]
    pub async fn add_userinfo(
        &self,
        provider: &Provider,
        token: &mut WebToken,
        text: &str,
        access_token: Option<&str>,
    ) -> Result<(), SignOnError> {
        let is_read = provider.settings.mapping.as_ref().is_some_and(|mapping| mapping.userinfo);
        if is_read && access_token.is_some_and(|it| it != text && !oidc::is_issued_with(&token.claims, it)) {
            return Err(oidc::invalid("its claim at_hash does not name this access token"));
        }
        self.outside.oidc.add_userinfo(&provider.settings, token, access_token.unwrap_or(text)).await
    }

    /// The address of the provider's page for signing in. This also shows that the provider can be used.
    ///
    /// # Errors
    /// `Unreachable`.
    #[boxed]
    pub async fn authorization_endpoint(&self, provider: &Provider) -> Result<String, SignOnError> {
        self.outside.oidc.endpoint(&provider.settings, "authorization_endpoint").await
    }

    /// Completes the sign-in of the console at the provider with this id.
    ///
    /// # Errors
    /// `SignOnError`.
    #[boxed]
    pub async fn redeem(&self, id: &str, code: &AuthorizationCode<'_>) -> Result<(Provider, WebToken), SignOnError> {
        let found = self.providers().await?.into_iter().find(|it| it.row.name == id);
        let found = found.and_then(|it| Some((it.settings.mapping.as_ref()?.console_client.clone()?, it)));
        let (client, provider) = found.ok_or_else(|| SignOnError::Invalid("there is no such provider".to_owned()))?;
        let secret = self.client_secret(&provider)?;
        let (token, access_token) =
            self.outside.oidc.exchange(&provider.settings, &client, secret.as_deref(), code).await?;
        let settings = ProviderSettings { client_ids: vec![client], ..provider.settings.clone() };
        let mut token = self.outside.oidc.verify(&settings, &token, self.rows.now_unix_ms()).await?;
        if token.claims["nonce"] != code.nonce {
            return Err(oidc::invalid("it belongs to another sign-in"));
        }
        self.outside.oidc.add_userinfo(&settings, &mut token, &access_token).await?;
        Ok((provider, token))
    }

    /// Maps the claims of a verified token to groups and policies.
    ///
    /// # Errors
    /// `Denied` if none of them exists, or if there are too many.
    #[boxed]
    pub async fn sign_on_with_claims(&self, provider: &Provider, token: &WebToken) -> Result<SignedOn, SignOnError> {
        let account = provider.row.account();
        let ClaimMapping { groups_claim, policy_claim, name_claim, admin_group, .. } =
            provider.settings.mapping.clone().unwrap_or_default();
        let named = |claim: &Option<String>| claim.as_deref().map(|claim| token.texts(claim)).unwrap_or_default();
        // As in MinIO, one string may have several policies.
        let policies = named(&policy_claim).into_iter().flat_map(|text| text.split(',')).map(str::trim);
        let policies: Vec<&str> = policies.collect();
        let owned = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let members = self.named_members(account, owned(&named(&groups_claim)), owned(&policies)).await?;
        let is_group =
            |name: &&str| admin_group.as_deref() == Some(name) || !groups_named(&members, account, name).is_empty();
        let groups: Vec<String> = named(&groups_claim).into_iter().filter(is_group).map(str::to_owned).collect();
        let policies = policies.into_iter().filter(|name| policy_named(&members, account, name).is_some());
        let policies: Vec<String> = policies.map(str::to_owned).collect();
        let denied = |reason: &str| Err(SignOnError::Denied(format!("the token of {} {reason}", token.subject)));
        if groups.is_empty() && policies.is_empty() {
            let claims: String = groups_claim.iter().chain(&policy_claim).map(|it| described(token, it)).collect();
            return denied(&format!("names no group and no policy that exists here{claims}"));
        }
        if groups.iter().chain(&policies).map(|name| name.len() + 1).sum::<usize>() > NAMES_LENGTH_MAX {
            return denied("names too many groups and policies");
        }
        let name = named(&name_claim).first().copied().filter(|name| (1..=NAME_LENGTH_MAX).contains(&name.len()));
        let keys = [("sub", &*token.subject)].into_iter().chain(name_claim.as_deref().zip(name));
        let tags = keys.map(|(claim, value)| (format!("{CONDITION_TAG}jwt:{claim}"), value.to_owned())).collect();
        let (subject, audience) = (token.subject.clone(), token.audience.clone());
        let (provider, name) = (provider.row.name.clone(), name.unwrap_or(&subject).to_owned());
        Ok(SignedOn { of: SessionOf::Claims { provider, audience, subject, name, groups, policies }, tags })
    }

    pub fn has_directory(&self) -> bool {
        self.outside.ldap.is_some()
    }

    /// Checks a password with the LDAP directory.
    ///
    /// # Errors
    /// `SignOnError`. It is `Denied` for a user in no group that exists here.
    #[boxed]
    pub async fn sign_on_with_password(&self, login: &str, password: &str) -> Result<SignedOn, SignOnError> {
        let missing = || SignOnError::Invalid("this node has no [ldap] section".to_owned());
        let dn = self.outside.ldap.as_ref().ok_or_else(missing)?.sign_in(login, password).await?.dn;
        if !self.directory_identity(login, &dn).await?.is_some_and(|it| it.admin || !it.policies.is_empty()) {
            return Err(SignOnError::Denied(format!("{login} is in no group that has a policy here")));
        }
        Ok(SignedOn { of: SessionOf::Directory { login: login.to_owned(), dn }, tags: BTreeMap::new() })
    }

    pub(crate) async fn trusted_provider(&self, id: &str, audience: &String) -> Result<Option<Provider>, ObjectError> {
        let row = self.rows.look_up(query::User { name: id.to_owned() }, |_| false).await?;
        let Some(provider) = row.as_ref().and_then(Provider::of) else { return Ok(None) };
        let standings = self.standings_of_account(provider.row.account()).await?;
        let is_admitted = standings.is_some_and(|it| it.admit_member(&provider.row));
        Ok((provider.settings.client_ids.contains(audience) && is_admitted).then_some(provider))
    }

    /// `None` if the account does not exist.
    pub(crate) async fn standings_of_account(&self, id: &str) -> Result<Option<Standings>, ObjectError> {
        let row = self.rows.look_up(query::Account { id: id.to_owned() }, |_| false).await?;
        Ok((row.is_some() || id == self.administrator().id).then(|| Standings::new(row.as_ref())))
    }

    pub(crate) async fn claimed_identity(
        &self,
        provider: &str,
        audience: &String,
        subject: &str,
        name: &str,
        groups: &[String],
        policies: &[String],
    ) -> Result<Option<Identity>, ObjectError> {
        let Some(Provider { row, settings }) = self.trusted_provider(provider, audience).await? else {
            return Ok(None);
        };
        let Some(mapping) = settings.mapping else { return Ok(None) };
        // A claim that is no longer mapped gives no rights.
        let groups = if mapping.groups_claim.is_some() { groups } else { &[] };
        let policies = if mapping.policy_claim.is_some() { policies } else { &[] };
        let admin = mapping.admin_group.is_some_and(|group| groups.contains(&group));
        let outsider =
            Outsider { id: format!("{provider}:{subject}"), kind: "oidc", name, account: row.account(), admin };
        let members = self.named_members(row.account(), groups.to_vec(), policies.to_vec()).await?;
        Ok(Some(outsider.identity(&members, groups, policies)))
    }

    pub(crate) async fn directory_identity(&self, login: &str, dn: &str) -> Result<Option<Identity>, ObjectError> {
        let Some(directory) = &self.outside.ldap else {
            return Err(ObjectError::unavailable(
                "the session is of an LDAP user, and this node has no [ldap] section",
            ));
        };
        let person = Box::pin(directory.person(login)).await.map_err(ObjectError::unavailable)?;
        let account = directory.config.account.as_ref().unwrap_or(&self.administrator().id);
        let has_account = self.standings_of_account(account).await?.is_some();
        let Some(person) = person.filter(|it| it.dn == dn && has_account) else { return Ok(None) };
        let members = self.named_members(account, person.groups.clone(), Vec::new()).await?;
        let admin = directory.config.admin_group.as_ref().is_some_and(|group| person.groups.contains(group));
        let outsider =
            Outsider { id: format!("{DIRECTORY_ID}:{dn}"), kind: "ldap", name: &person.name, account, admin };
        let mut identity = outsider.identity(&members, &person.groups, &[]);
        for (key, value) in [("username", person.name), ("user", person.dn)] {
            identity.tags.insert(format!("{CONDITION_TAG}ldap:{key}"), value);
        }
        Ok(Some(identity))
    }
}

fn wrong((argument, reason): (&'static str, &str)) -> ObjectError {
    ObjectError::InvalidArgument { argument, reason: reason.to_owned() }
}

/// What a token says in a claim, for the user who has got no rights from it.
fn described(token: &WebToken, claim: &str) -> String {
    let listed = |names: Vec<&str>| {
        let more = if names.len() > NAMES_SHOWN_MAX { ", ..." } else { "" };
        names.iter().take(NAMES_SHOWN_MAX).map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ") + more
    };
    let claims = || token.claims.as_object().into_iter().flatten().map(|(name, _)| name.as_str()).collect();
    match token.texts(claim) {
        names if names.is_empty() => {
            format!("; its claim {claim} is missing or empty, and it has {}", listed(claims()))
        }
        names => format!("; its claim {claim} has {}", listed(names)),
    }
}

struct Outsider<'a> {
    id: String,
    kind: &'static str,
    name: &'a str,
    account: &'a str,
    admin: bool,
}

impl Outsider<'_> {
    /// It is the session of a role whose name no real role can have, so no policy for a user or a role matches it.
    fn identity(self, members: &Members, groups: &[String], policies: &[String]) -> Identity {
        let groups: Vec<Group> = groups.iter().flat_map(|name| groups_named(members, self.account, name)).collect();
        let attached = policies.iter().filter_map(|name| policy_named(members, self.account, name)).collect();
        Identity {
            name: format!("sso:{}", self.kind),
            id: self.id,
            display_name: self.name.to_owned(),
            email: None,
            tenant: None,
            account: self.account.to_owned(),
            admin: self.admin,
            path: "/".to_owned(),
            policies: documents_of(None, &groups, attached, &members.rows).into_iter().map(|(_, text)| text).collect(),
            created_unix_ms: 0,
            tags: BTreeMap::new(),
            role_session: Some(self.name.to_owned()),
        }
    }
}

/// The group of `meridian group` with this name, and the IAM group of the account.
fn groups_named(members: &Members, account: &str, name: &str) -> Vec<Group> {
    let plain = members.groups.iter().filter(|group| group.name == name);
    let plain = plain.map(|group| Group::Plain(name.to_owned(), Box::new(group.clone())));
    let own = member_named(members, account, MemberKind::Group, name);
    plain.chain(own.map(|row| Group::Member(Box::new(row.clone())))).collect()
}

/// The ARN of the account's managed policy with this name, or else of the built-in one.
fn policy_named(members: &Members, account: &str, name: &str) -> Option<String> {
    let built_in = || Some(format!("{MANAGED_ARN}{name}")).filter(|arn| managed_policy(arn).is_some());
    member_named(members, account, MemberKind::Policy, name).map(policy_arn).or_else(built_in)
}

fn member_named<'m>(
    members: &'m Members,
    account: &str,
    kind: MemberKind,
    name: &str,
) -> Option<&'m meridian_index::UserRow> {
    let mut rows = members.rows.iter();
    rows.find(|row| row.profile.kind == kind && row.account() == account && row.profile.display_name == name)
}
