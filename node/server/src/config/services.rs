//! The sections of `node.toml` for services outside the cluster: the KMS, OIDC providers and the LDAP directory.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use meridian_authorities::{Authorities, client_config};
use meridian_object::{LdapConfig, SignOnConfig, TransitConfig};
use meridian_s3_client::HttpClient;
use rustls::ClientConfig;
use serde::{Deserialize, Serialize};

use super::webhooks::{one_line, secret_line};
use super::{ConfigError, NodeFile, check_mode, field};

/// How long a reply of the KMS or the directory is used, in seconds.
const CACHE_S_DEFAULT: u64 = 60;
const CACHE_S_MAX: u64 = 24 * 3600;

/// The transit engine of OpenBao or Vault. Paths are relative to `node.toml`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KmsSection {
    pub url: String,
    /// A file that only its owner and its group can read.
    pub token: PathBuf,
    pub ca: Option<PathBuf>,
    pub namespace: Option<String>,
    pub key_prefix: Option<String>,
    pub cache_seconds: Option<u64>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OidcSection {
    /// The CAs of the providers, instead of those of the system.
    pub ca: PathBuf,
}

/// The directory. Paths are relative to `node.toml`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LdapSection {
    pub urls: Vec<String>,
    pub ca: Option<PathBuf>,
    pub start_tls: Option<bool>,
    pub bind_dn: String,
    /// A private file.
    pub bind_password: PathBuf,
    pub user_base: String,
    pub user_filter: Option<String>,
    pub name_attribute: Option<String>,
    pub group_base: String,
    pub group_filter: Option<String>,
    pub nested_groups: Option<bool>,
    pub admin_group: Option<String>,
    pub account: Option<String>,
    pub cache_seconds: Option<u64>,
}

/// The checked sections.
#[derive(Debug, Clone)]
pub struct Services {
    pub transit: Option<TransitConfig>,
    pub sign_on: SignOnConfig,
}

pub(super) fn check(file: &NodeFile, base: &Path) -> Result<Services, ConfigError> {
    let oidc_roots = file.oidc.as_ref().map(|it| roots("oidc.ca", Some(&base.join(&it.ca)))).transpose()?;
    let ldap = file.ldap.clone().map(|section| ldap(section, base)).transpose()?;
    let transit = file.kms.clone().map(|section| transit(section, base)).transpose()?;
    Ok(Services { transit, sign_on: SignOnConfig { oidc_roots, ldap } })
}

fn transit(section: KmsSection, base: &Path) -> Result<TransitConfig, ConfigError> {
    let url = section.url.trim_end_matches('/').to_owned();
    let has_tls = url.starts_with("https://");
    if !(has_tls || (url.starts_with("http://") && is_loopback(&url)))
        || !url.contains("/v1/")
        || url.parse::<Uri>().is_err()
    {
        let advice = "write https://HOST:8200/v1/transit; http works only with a loopback address";
        return Err(field("kms.url", format!("is {url:?}"), advice));
    }
    let token = base.join(section.token);
    // An agent runs as another user, and shares the token with the node's group.
    check_mode("kms.token", &token, 0o640)?;
    one_line("kms.token", &token)?;
    let namespace = section.namespace.map(|text| text.parse()).transpose();
    Ok(TransitConfig {
        url,
        token,
        read_file: std::fs::read_to_string,
        namespace: namespace.map_err(|_| field("kms.namespace", "is not one line", "use plain ASCII"))?,
        key_prefix: section.key_prefix.unwrap_or_else(|| "meridian-".to_owned()),
        cache: cache("kms.cache_seconds", section.cache_seconds)?,
        client: HttpClient::new(tls("kms.ca", has_tls, section.ca.map(|ca| base.join(ca)))?, None),
    })
}

fn ldap(section: LdapSection, base: &Path) -> Result<LdapConfig, ConfigError> {
    let start_tls = section.start_tls.unwrap_or(true);
    let is_protected = |url: &String| {
        let is_plain = url.starts_with("ldap://") && (start_tls || is_loopback(url));
        (is_plain || url.starts_with("ldaps://")) && url.parse::<Uri>().is_ok()
    };
    if section.urls.is_empty() || !section.urls.iter().all(is_protected) {
        let advice = "write ldaps://HOST or ldap://HOST; `start_tls = false` works only with a loopback address";
        return Err(field("ldap.urls", format!("is {:?}", section.urls), advice));
    }
    let user_filter = section.user_filter.unwrap_or_else(|| "(uid={username})".to_owned());
    let group_filter = section.group_filter.unwrap_or_else(|| "(member={dn})".to_owned());
    if !user_filter.contains("{username}") || user_filter.contains("{dn}") {
        return Err(field("ldap.user_filter", "does not depend on the user's name", "write (uid={username})"));
    }
    if !group_filter.contains("{username}") && !group_filter.contains("{dn}") {
        return Err(field("ldap.group_filter", "would put every user into these groups", "write (member={dn})"));
    }
    let nested_groups = section.nested_groups.unwrap_or(false);
    if nested_groups && !(group_filter.starts_with('(') && group_filter.contains("{dn}")) {
        return Err(field("ldap.nested_groups", "needs a group_filter that finds groups too", "write (member={dn})"));
    }
    if section.admin_group.is_some() && section.account.is_some() {
        return Err(field("ldap.admin_group", "needs the administrator's account", "remove ldap.account"));
    }
    let has_tls = start_tls || section.urls.iter().any(|url| url.starts_with("ldaps://"));
    Ok(LdapConfig {
        urls: section.urls,
        start_tls,
        tls: Arc::new(tls("ldap.ca", has_tls, section.ca.map(|ca| base.join(ca)))?),
        bind_dn: section.bind_dn,
        bind_password: secret_line("ldap.bind_password", &base.join(section.bind_password))?,
        user_base: section.user_base,
        user_filter,
        name_attribute: section.name_attribute.unwrap_or_else(|| "uid".to_owned()),
        group_base: section.group_base,
        group_filter,
        nested_groups,
        admin_group: section.admin_group,
        account: section.account,
        refresh: cache("ldap.cache_seconds", section.cache_seconds)?,
    })
}

fn is_loopback(url: &str) -> bool {
    let uri = url.parse::<Uri>().unwrap_or_default();
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_loopback())
}

fn cache(at: &str, seconds: Option<u64>) -> Result<Duration, ConfigError> {
    match seconds.unwrap_or(CACHE_S_DEFAULT) {
        seconds @ 0..=CACHE_S_MAX => Ok(Duration::from_secs(seconds)),
        seconds => Err(field(at, format!("is {seconds}"), format!("set it to at most {CACHE_S_MAX}"))),
    }
}

fn tls(at: &str, is_used: bool, ca: Option<PathBuf>) -> Result<ClientConfig, ConfigError> {
    if ca.is_some() && !is_used {
        return Err(field(at, "has no effect without TLS", "remove it, or use TLS"));
    }
    Ok(client_config(is_used.then(|| roots(at, ca.as_deref())).transpose()?))
}

fn roots(at: &str, ca: Option<&Path>) -> Result<rustls::RootCertStore, ConfigError> {
    let loaded = ca.map_or(Authorities::System, Authorities::File).load();
    loaded.map_err(|error| field(at, error.to_string(), "name a file with certificates in PEM form"))
}
