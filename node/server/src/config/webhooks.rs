//! The webhooks of `node.toml`, which receive events of buckets.
//!
//! ```text
//! [[webhook]]
//! name = "orders"
//! url = "https://example.com/events"
//! header = "orders.header"    # one line, such as `Authorization: Bearer …`
//! ```

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use http::{HeaderName, HeaderValue, Uri};
use meridian_events::{SecretHeader, WebhookConfig};
use serde::{Deserialize, Serialize};

use super::{ConfigError, check_private, field, read};

/// Longest name, in characters.
const NAME_LENGTH_MAX: usize = 64;

/// An address that receives events. A webhook with the same name may have a different address in each datacenter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WebhookSection {
    /// The name by which the event rules of buckets refer to this webhook.
    pub name: String,
    /// The URL of the receiver. It begins with `http://` or `https://`, or is `nats://HOST:PORT/SUBJECT`. NATS
    /// with TLS has `tls://`.
    pub url: String,
    /// A file with one HTTP header, which is sent with each request. The file must be readable by its owner only. The
    /// path is relative to `node.toml`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub header: Option<PathBuf>,
    /// CA certificates that verify the receiver, in PEM form. The path is relative to `node.toml`. Default: the
    /// system's CA certificates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<PathBuf>,
    /// For NATS: a private file with `USER:PASSWORD` or a token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<PathBuf>,
    /// The ids of the accounts whose buckets may use it. Default: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accounts: Option<BTreeSet<String>>,
}

/// Validates the webhook sections and reads their header files. File paths are relative to `base`.
pub(super) fn check(sections: &[WebhookSection], base: &Path) -> Result<Vec<WebhookConfig>, ConfigError> {
    let mut webhooks: Vec<WebhookConfig> = Vec::new();
    for section in sections {
        let at = format!("webhook {:?}", section.name);
        let is_name = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
        if section.name.is_empty() || section.name.len() > NAME_LENGTH_MAX || !section.name.chars().all(is_name) {
            let advice = format!("use 1 to {NAME_LENGTH_MAX} letters, digits, dots, hyphens and underscores");
            return Err(field(at, "is not a name", advice));
        }
        if webhooks.iter().any(|known| known.name == section.name) {
            return Err(field(at, "its name is used twice", "give each webhook its own name"));
        }
        let url = section.url.parse::<Uri>().ok();
        let url = url
            .filter(|url| matches!(url.scheme_str(), Some("http" | "https" | "nats" | "tls")) && url.host().is_some());
        let url = url.ok_or_else(|| {
            field(
                &at,
                format!("{:?} is not the address of a receiver", section.url),
                "specify a URL such as https://host/path",
            )
        })?;
        let header = section.header.as_ref().map(|path| secret_header(&at, &base.join(path))).transpose()?;
        let ca = section.ca.as_ref().map(|path| base.join(path));
        let credentials = section.credentials.as_ref().map(|path| secret_line(&at, &base.join(path))).transpose()?;
        let (name, accounts) = (section.name.clone(), section.accounts.clone());
        let webhook = WebhookConfig { name, url, header, ca, credentials, accounts };
        let subject = webhook.url.path().trim_start_matches('/');
        let has_subject = subject.split('.').all(|part| !part.is_empty() && part.chars().all(is_name));
        match webhook.is_nats() {
            true if !has_subject || section.url.contains(['@', '?']) => {
                return Err(field(at, "is not the address of a subject", "write nats://HOST:PORT/SUBJECT"));
            }
            true if webhook.header.is_some() => return Err(field(at, "NATS takes no header", "use `credentials`")),
            false if webhook.credentials.is_some() => {
                return Err(field(at, "only NATS takes credentials", "use `header`"));
            }
            _ => webhooks.push(webhook),
        }
    }
    Ok(webhooks)
}

/// The one line of a private file.
pub(super) fn secret_line(at: &str, path: &Path) -> Result<HeaderValue, ConfigError> {
    check_private(at, path)?;
    one_line(at, path)
}

pub(super) fn one_line(at: &str, path: &Path) -> Result<HeaderValue, ConfigError> {
    let value = HeaderValue::from_str(read(path)?.trim()).ok().filter(|it| it.to_str().is_ok_and(|it| !it.is_empty()));
    let mut value = value.ok_or_else(|| field(at, format!("{} is not one line", path.display()), "use plain ASCII"))?;
    value.set_sensitive(true);
    Ok(value)
}

fn secret_header(at: &str, path: &Path) -> Result<SecretHeader, ConfigError> {
    check_private(at, path)?;
    let text = read(path)?;
    let parts = text.trim().split_once(':');
    let header = parts.and_then(|(name, value)| {
        let mut value = HeaderValue::from_str(value.trim()).ok()?;
        value.set_sensitive(true);
        Some(SecretHeader { name: name.trim().parse::<HeaderName>().ok()?, value })
    });
    header.ok_or_else(|| {
        let problem = format!("{} does not contain a header", path.display());
        field(at, problem, "write one line such as `Authorization: Bearer ...`")
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn section(name: &str, url: &str) -> WebhookSection {
        WebhookSection {
            name: name.to_owned(),
            url: url.to_owned(),
            header: None,
            ca: None,
            credentials: None,
            accounts: None,
        }
    }

    #[test]
    fn errors_describe_what_is_wrong_with_a_webhook() {
        let refusal = |sections: &[WebhookSection]| check(sections, Path::new("/")).unwrap_err().to_string();
        let good = section("orders", "https://example.com/events");
        assert_eq!(check(std::slice::from_ref(&good), Path::new("/")).unwrap()[0].name, "orders");
        assert!(refusal(&[good.clone(), good]).contains("is used twice"));
        for url in
            ["ftp://example.com", "example.com", "/events", "https://", "nats://a", "nats://a/b.*", "nats://u:p@a/b"]
        {
            assert!(refusal(&[section("orders", url)]).contains("not the address"), "{url}");
        }
        assert!(refusal(&[section("a b", "http://a")]).contains("not a name"));
    }

    #[test]
    fn the_header_is_in_a_private_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("header");
        let with_header = WebhookSection { header: Some("header".into()), ..section("orders", "http://a") };
        let checked = || check(std::slice::from_ref(&with_header), directory.path());
        for (text, mode, is_good) in
            [("X-Token: a b\n", 0o600, true), ("X-Token: a", 0o644, false), ("a", 0o600, false)]
        {
            std::fs::write(&path, text).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(checked().is_ok(), is_good, "{text} {mode:o}");
        }
    }
}
