//! The settings of an OpenID Connect provider. They are stored as JSON in the provider's row of the catalog.

use http::Uri;
use meridian_admin_api::ProviderSettings;
use meridian_index::{MemberKind, UserRow};

/// The limits of IAM.
const TEXT_LENGTH_MAX: usize = 255;
const CLIENTS_MAX: usize = 100;
const THUMBPRINTS_MAX: usize = 5;

/// A provider that an account trusts.
#[derive(Debug, Clone)]
pub struct Provider {
    pub row: UserRow,
    pub settings: ProviderSettings,
}

impl Provider {
    /// `None` for other rows, and for settings that this release does not understand.
    pub(crate) fn of(row: &UserRow) -> Option<Self> {
        let text = row.profile.document.as_deref().filter(|_| row.profile.kind == MemberKind::Provider)?;
        Some(Self { settings: serde_json::from_str(text).ok()?, row: row.clone() })
    }

    pub fn arn(&self) -> String {
        format!("arn:aws:iam::{}:oidc-provider/{}", self.row.account(), self.settings.name())
    }
}

/// Returns the argument that is wrong, and why.
pub(crate) fn check_provider(
    settings: &ProviderSettings,
    is_of_administrator: bool,
) -> Result<(), (&'static str, &'static str)> {
    let is_text = |text: &String| (1..=TEXT_LENGTH_MAX).contains(&text.len());
    if !is_text(&settings.url) || settings.url.contains(['?', '#', '@']) || !is_protected(&settings.url) {
        return Err(("url", "use https://HOST/PATH without a query; http works only with a loopback address"));
    }
    if settings.client_ids.len() > CLIENTS_MAX || !settings.client_ids.iter().all(is_text) {
        return Err(("client_ids", "give at most 100, of 1 to 255 characters"));
    }
    let is_thumbprint = |text: &String| text.len() == 40 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    if settings.thumbprints.len() > THUMBPRINTS_MAX || !settings.thumbprints.iter().all(is_thumbprint) {
        return Err(("thumbprints", "give at most 5, of 40 hex digits"));
    }
    let Some(mapping) = &settings.mapping else { return Ok(()) };
    if mapping.groups_claim.is_none() && mapping.policy_claim.is_none() {
        return Err(("mapping", "name a claim for groups or for policies, or no user could get any rights"));
    }
    if mapping.admin_group.is_some() && (mapping.groups_claim.is_none() || !is_of_administrator) {
        return Err(("admin_group", "it needs a claim for groups, and the administrator's account"));
    }
    if mapping.console_client.as_ref().is_some_and(|client| !settings.client_ids.contains(client)) {
        return Err(("console_client", "it must be one of the client ids"));
    }
    Ok(())
}

/// Whether a network between this node and the address can't read or change the traffic.
pub(crate) fn is_protected(url: &str) -> bool {
    let Ok(uri) = url.parse::<Uri>() else { return false };
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_local = host == "localhost" || host.parse::<std::net::IpAddr>().is_ok_and(|it| it.is_loopback());
    (url.starts_with("https://") && !host.is_empty()) || (url.starts_with("http://") && is_local)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_addresses_may_do_without_tls() {
        assert!(
            ["https://a.example/x", "http://127.0.0.1:1", "http://[::1]/", "http://localhost"].map(is_protected)
                == [true; 4]
        );
        for url in ["http://a.example", "http://127.0.0.1.example", "http://localhost@a.example", "javascript:x", "/"] {
            assert!(!is_protected(url), "{url}");
        }
    }

    /// Rows of the catalog contain this text.
    #[test]
    fn golden_settings() {
        let text = concat!(
            r#"{"url":"https://a","client_ids":["c"],"thumbprints":[],"mapping":{"groups_claim":"g","#,
            r#""policy_claim":"p","name_claim":"n","admin_group":"a","console_client":"c","scopes":["s"]}}"#
        );
        let settings: ProviderSettings = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&settings).unwrap(), text);
        assert!(check_provider(&settings, true).is_ok() && check_provider(&settings, false).is_err());
    }
}
