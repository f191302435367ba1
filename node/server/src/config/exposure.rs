//! The sections of `node.toml` for nodes that serve a company: proxies, websites, monitoring and the audit trail.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use http::HeaderValue;
use meridian_events::{AuditTarget, WebhookConfig};
use meridian_http_listener::{AddressSource, TrustedProxies};
use serde::{Deserialize, Serialize};

use super::webhooks::secret_line;
use super::{ConfigError, NodeFile, field};

/// The shortest token for monitoring, in characters.
const TOKEN_LENGTH_MIN: usize = 16;

/// Load balancers that pass on the addresses of their clients.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProxiesSection {
    /// Addresses, or blocks such as `10.0.0.0/8`.
    pub trusted: Vec<String>,
    pub source: AddressSource,
}

/// The port for websites.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WebsiteSection {
    pub listen: SocketAddr,
    /// Domains whose subdomains are bucket names, without ports.
    #[serde(default)]
    pub domains: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MonitoringSection {
    /// A private file with the token that metrics and topology need. The path is relative to `node.toml`.
    pub token: PathBuf,
}

/// The one target of the audit trail.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuditSection {
    /// The path is relative to `node.toml`.
    pub file: Option<PathBuf>,
    /// `tcp://HOST:PORT`.
    pub syslog: Option<String>,
    /// The name of a `[[webhook]]`.
    pub webhook: Option<String>,
}

/// The checked sections.
#[derive(Debug, Clone)]
pub struct Exposure {
    pub proxies: Option<Arc<TrustedProxies>>,
    pub website: Option<WebsiteSection>,
    pub monitoring_token: Option<HeaderValue>,
    pub audit: Option<AuditTarget>,
}

pub(super) fn check(file: &NodeFile, webhooks: &[WebhookConfig], base: &Path) -> Result<Exposure, ConfigError> {
    let proxies = file.proxies.as_ref().map(|it| TrustedProxies::new(&it.trusted, it.source)).transpose();
    let proxies = proxies.map_err(|text| {
        field("proxies.trusted", format!("{text:?} is not an address"), "write 10.0.0.1, or a block such as 10.0.0.0/8")
    })?;
    let token =
        file.monitoring.as_ref().map(|it| secret_line("monitoring.token", &base.join(&it.token))).transpose()?;
    if token.as_ref().is_some_and(|token| token.len() < TOKEN_LENGTH_MIN) {
        return Err(field(
            "monitoring.token",
            "could be guessed",
            format!("use {TOKEN_LENGTH_MIN} characters or more"),
        ));
    }
    let is_origin = |url: &str| {
        url.parse::<http::Uri>().is_ok_and(|it| matches!(it.scheme_str(), Some("http" | "https")) && it.path() == "/")
    };
    if let Some(url) = file.s3.public_url.as_deref().filter(|url| !is_origin(url)) {
        return Err(field("s3.public_url", format!("is {url:?}"), "write https://HOST or https://HOST:PORT"));
    }
    let audit = file.audit.as_ref().map(|section| audit_target(section, webhooks, base)).transpose()?;
    Ok(Exposure { proxies: proxies.map(Arc::new), website: file.website.clone(), monitoring_token: token, audit })
}

fn audit_target(section: &AuditSection, webhooks: &[WebhookConfig], base: &Path) -> Result<AuditTarget, ConfigError> {
    match (&section.file, &section.syslog, &section.webhook) {
        (Some(file), None, None) => Ok(AuditTarget::File(base.join(file))),
        (None, Some(url), None) => {
            let has_port = |it: &&str| it.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
            let address = url.strip_prefix("tcp://").filter(has_port).map(|it| AuditTarget::Syslog(it.to_owned()));
            address
                .ok_or_else(|| field("audit.syslog", format!("is {url:?}"), "write tcp://HOST:PORT; UDP loses records"))
        }
        (None, None, Some(name)) => match webhooks.iter().find(|webhook| webhook.name == *name) {
            None => Err(field("audit.webhook", format!("{name:?} is no [[webhook]]"), "add one with this name")),
            // The records of buckets could be mistaken for those of the trail.
            Some(webhook) if webhook.accounts.is_none() => {
                Err(field("audit.webhook", format!("any bucket may send to {name:?}"), "give it `accounts = []`"))
            }
            Some(webhook) => Ok(AuditTarget::Webhook(Box::new(webhook.clone()))),
        },
        _ => Err(field("audit", "needs exactly one target", "set `file`, `syslog` or `webhook`")),
    }
}
