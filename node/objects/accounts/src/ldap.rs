//! The client of an LDAP directory: checks passwords, and looks up the groups of users.
//!
//! Invariants: an empty password is never sent, because a server would accept it as an anonymous bind (RFC 4513,
//! 5.1.2). What the directory has said about a user counts for at most `LdapConfig::refresh`. A wrong name and a wrong
//! password get the same error.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use ldap3::{Ldap, LdapConnAsync, LdapConnSettings, LdapError, Scope, SearchEntry, ldap_escape};
use meridian_env::Cache;
use meridian_outside::{Dependency, DependencyKind, Watched};
use rustls::ClientConfig;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::identity::SignOnError;

/// For all steps of a look-up at one server.
const DEADLINE: Duration = Duration::from_secs(5);
/// Concurrent checks of passwords. Anonymous clients can cause them, so look-ups for sessions do not count.
const LOGINS_MAX: usize = 32;
/// The most users in the cache.
const USERS_MAX: usize = 4096;
const LOGIN_LENGTH_MAX: usize = 256;
/// After a failed look-up, the requests of that user fail at once for this long.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);
/// The levels of nested groups, and the groups of one user on all of them. Beyond either the look-up fails, because a
/// group that is left out may deny something.
const NESTING_MAX: usize = 16;
const NESTED_GROUPS_MAX: usize = 1024;
/// It need not exist.
const PROBED_LOGIN: &str = "meridian-probe";
/// The result codes of a bind that concern the server: busy, unavailable.
const SERVER_FAULTS: [u32; 2] = [51, 52];

/// The checked `[ldap]` section of `node.toml`; see docs/reference/configuration.md.
#[derive(Debug, Clone)]
pub struct LdapConfig {
    pub urls: Vec<String>,
    pub start_tls: bool,
    pub tls: Arc<ClientConfig>,
    pub bind_dn: String,
    /// It is marked as sensitive.
    pub bind_password: HeaderValue,
    pub user_base: String,
    /// Contains `{username}`.
    pub user_filter: String,
    pub name_attribute: String,
    pub group_base: String,
    /// Contains `{dn}` or `{username}`.
    pub group_filter: String,
    /// A user is also in the groups that its groups are in. `group_filter` then contains `{dn}`.
    pub nested_groups: bool,
    pub admin_group: Option<String>,
    /// The id of the account that the users belong to. `None`: that of the administrator.
    pub account: Option<String>,
    pub refresh: Duration,
}

#[derive(Debug, Clone)]
pub(crate) struct Person {
    pub dn: String,
    /// As the directory spells it. Directories ignore case and some spaces in what the user types.
    pub name: String,
    pub groups: Vec<String>,
}

/// The last look-up of a user, with the time until which it counts.
type Known = tokio::sync::Mutex<Option<(Instant, Result<Option<Person>, String>)>>;

pub(crate) struct Directory {
    pub config: LdapConfig,
    dependency: Dependency,
    logins: Semaphore,
    known: Cache<String, Arc<Known>, USERS_MAX>,
}

impl Directory {
    pub fn new(config: LdapConfig) -> Self {
        let dependency = Dependency::new(DependencyKind::SignOn, "the LDAP directory");
        Self { config, dependency, logins: Semaphore::new(LOGINS_MAX), known: Cache::default() }
    }

    pub async fn sign_in(&self, login: &str, password: &str) -> Result<Person, SignOnError> {
        let wrong = || SignOnError::Invalid("the user name or the password is wrong".to_owned());
        if password.is_empty() || password.contains('\0') || login.is_empty() || login.len() > LOGIN_LENGTH_MAX {
            return Err(wrong());
        }
        let busy = |_| SignOnError::Unreachable("too many users are signing in; try again".to_owned());
        let _slot = timeout(DEADLINE, self.logins.acquire()).await.map_err(busy)?;
        let asked = Instant::now();
        let person = self.look_up(login, Some(password)).await.map_err(SignOnError::Unreachable)?.ok_or_else(wrong)?;
        *self.known.get_or_make(&login.to_owned(), Arc::default).lock().await =
            Some((asked + self.config.refresh, Ok(Some(person.clone()))));
        Ok(person)
    }

    /// `None` if the directory no longer has the user. Concurrent calls for one user share a look-up.
    pub async fn person(&self, login: &str) -> Result<Option<Person>, String> {
        let (entry, began) = (self.known.get_or_make(&login.to_owned(), Arc::default), Instant::now());
        let mut known = entry.lock().await;
        if let Some((_, found)) = known.as_ref().filter(|(until, _)| began < *until) {
            return found.clone();
        }
        let asked = Instant::now();
        let found = self.look_up(login, None).await;
        let until = if found.is_ok() { asked + self.config.refresh } else { Instant::now() + FAILURE_PAUSE };
        *known = Some((until, found.clone()));
        found
    }

    /// The probe binds and searches as for a user, without the cache.
    pub fn watched(self: &Arc<Self>) -> Watched {
        let probe = |directory: Arc<Self>| async move { directory.call(PROBED_LOGIN, None).await.map(drop) };
        self.dependency.probed_by(Arc::clone(self), probe)
    }

    /// The error is for clients, so it names no server.
    async fn look_up(&self, login: &str, password: Option<&str>) -> Result<Option<Person>, String> {
        let found = self.call(login, password).await;
        found.map_err(|_| "the LDAP directory can't be used; the log of the node has the reason".to_owned())
    }

    /// A fault that only one user meets raises no check, because the next probe is a call that works.
    async fn call(&self, login: &str, password: Option<&str>) -> Result<Option<Person>, String> {
        self.dependency.call(self.ask_servers(login, password), |found| found.as_ref().err().cloned()).await
    }

    /// Tries the servers in order, until one responds.
    async fn ask_servers(&self, login: &str, password: Option<&str>) -> Result<Option<Person>, String> {
        let mut reasons = Vec::new();
        for url in &self.config.urls {
            let work = async {
                let settings = LdapConnSettings::new().set_config(Arc::clone(&self.config.tls));
                let settings = settings.set_starttls(self.config.start_tls && url.starts_with("ldap://"));
                let (connection, ldap) = LdapConnAsync::with_settings(settings, url).await?;
                // The connection ends when `search` drops its handle.
                tokio::join!(self.search(ldap, login, password), connection.drive()).0
            };
            let reason = match timeout(DEADLINE, Box::pin(work)).await {
                Ok(Ok(found)) => return Ok(found),
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("no response within {} s", DEADLINE.as_secs()),
            };
            tracing::warn!(url, reason, "the LDAP directory can't be used");
            reasons.push(format!("{url}: {reason}"));
        }
        Err(reasons.join("; "))
    }

    async fn search(&self, mut ldap: Ldap, login: &str, password: Option<&str>) -> Result<Option<Person>, LdapError> {
        let LdapConfig { user_base, user_filter, name_attribute, .. } = &self.config;
        let own_password = String::from_utf8_lossy(self.config.bind_password.as_bytes());
        ldap.simple_bind(&self.config.bind_dn, &own_password).await?.success()?;
        let users = ldap.search(user_base, Scope::Subtree, &filled(user_filter, login, ""), [name_attribute]).await?;
        let Ok([user]) = <[_; 1]>::try_from(users.success()?.0) else { return Ok(None) };
        let user = SearchEntry::construct(user);
        let Some(name) = values(&user, name_attribute).min().cloned() else { return Ok(None) };
        let groups = self.groups(&mut ldap, &name, &user.dn).await?;
        if let Some(password) = password {
            let bound = ldap.simple_bind(&user.dn, password).await?;
            if bound.rc != 0 && !SERVER_FAULTS.contains(&bound.rc) {
                return Ok(None);
            }
            bound.success()?;
        }
        Ok(Some(Person { dn: user.dn, name, groups }))
    }

    /// Needs one search for each level of nesting. Groups may contain each other.
    async fn groups(&self, ldap: &mut Ldap, name: &str, dn: &str) -> Result<Vec<String>, LdapError> {
        let LdapConfig { group_base, group_filter, nested_groups, .. } = &self.config;
        let (mut filter, mut seen, mut names) = (filled(group_filter, name, dn), BTreeSet::new(), Vec::new());
        for _ in 0..=NESTING_MAX {
            let found = ldap.search(group_base, Scope::Subtree, &filter, ["cn"]).await?.success()?.0;
            let new: Vec<SearchEntry> =
                found.into_iter().map(SearchEntry::construct).filter(|it| seen.insert(it.dn.clone())).collect();
            names.extend(new.iter().flat_map(|group| values(group, "cn")).cloned());
            if new.is_empty() || !nested_groups {
                return Ok(names);
            }
            if seen.len() > NESTED_GROUPS_MAX {
                break;
            }
            filter =
                format!("(|{})", new.iter().map(|group| filled(group_filter, name, &group.dn)).collect::<String>());
        }
        let limits = format!("{NESTED_GROUPS_MAX} groups, or {NESTING_MAX} levels of them");
        Err(std::io::Error::other(format!("{name} is in more than {limits}")).into())
    }
}

fn values<'e>(entry: &'e SearchEntry, attribute: &'e str) -> impl Iterator<Item = &'e String> {
    entry.attrs.iter().filter(move |(name, _)| name.eq_ignore_ascii_case(attribute)).flat_map(|(_, values)| values)
}

/// Replaces the placeholders of a filter, but none that the inserted values contain.
fn filled(filter: &str, username: &str, dn: &str) -> String {
    let parts: Vec<String> = filter.split("{username}").map(|part| part.replace("{dn}", &ldap_escape(dn))).collect();
    parts.join(&ldap_escape(username))
}

#[cfg(test)]
mod tests {
    #[test]
    fn values_can_not_change_a_filter() {
        let filter = super::filled("(|(uid={username})(member={dn}))", "*)({dn}", "cn={username}\\,");
        assert_eq!(filter, "(|(uid=\\2a\\29\\28{dn})(member=cn={username}\\5c,))");
    }
}
