//! Users, groups, policies and providers of single sign-on.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::buckets::{QuotaInfo, UsageInfo};

/// The access to check. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AccessQuestion {
    /// `None` for requests without a signature.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The action as it is written in policies, such as `s3:GetObject`.
    pub action: String,
    pub bucket: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

/// Whether the access is allowed, and why. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AccessExplanation {
    pub allowed: bool,
    /// The reason for the decision, in one sentence.
    pub reason: String,
    /// All statements that apply. A statement that denies overrides all others.
    pub statements: Vec<AccessStatement>,
}

/// A statement that applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AccessStatement {
    /// The policy that contains the statement, such as `policy readers of group staff`, or `bucket policy`.
    pub policy: String,
    /// The statement's `Sid`, or its position in the policy if it has no `Sid`.
    pub statement: String,
    /// `allow` or `deny`.
    pub effect: String,
}

/// A provider; field names are part of the interface.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ProviderInfo {
    pub arn: String,
    /// The name of the account that trusts it, or its id if it was deleted.
    pub account: String,
    pub settings: ProviderSettings,
    pub has_client_secret: bool,
    /// The path of the console's redirect URI for this provider.
    pub redirect_path: String,
}

/// A request to register, replace or remove a provider.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ProviderRequest {
    /// The name of a user of the account. Default: the administrator.
    #[serde(default)]
    pub account: Option<String>,
    /// A removal needs only the `url`, and empty `client_ids`.
    pub settings: ProviderSettings,
    /// The secret of the console's client. An empty one removes it. Default: it stays as it is.
    #[serde(default)]
    pub client_secret: Option<String>,
    /// Store the settings without fetching the provider's keys first.
    #[serde(default)]
    pub no_check: bool,
}

/// A user; field names are part of the interface.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct UserInfo {
    pub name: String,
    pub id: String,
    pub display_name: String,
    pub email: Option<String>,
    pub tenant: Option<String>,
    pub account: Option<String>,
    /// The name of that account. It is `None` in the response that creates the user.
    #[serde(default)]
    pub account_name: Option<String>,
    pub admin: bool,
    /// It is the account of the CSI driver or of the operator.
    #[serde(default)]
    pub driver: bool,
    /// The user or its account is disabled.
    #[serde(default)]
    pub disabled: bool,
    pub created_unix_ms: u64,
    pub access_keys: Vec<KeyInfo>,
    pub policies: BTreeMap<String, String>,
    pub groups: Vec<String>,
    /// The total usage of the user's buckets. It is `None` in the response that creates the user, and when the usage
    /// can't be read.
    #[serde(default)]
    pub usage: Option<UsageInfo>,
    #[serde(default)]
    pub quota: QuotaInfo,
}

/// An access key without its secret.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct KeyInfo {
    pub access_key: String,
    /// False also if a disabling of the user or its account has ended the key.
    pub active: bool,
    pub created_unix_ms: u64,
}

/// A group; field names are part of the interface.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct GroupInfo {
    pub name: String,
    pub policies: BTreeMap<String, String>,
}

/// A new user or access key: the only response that contains a secret key.
#[derive(Serialize, Deserialize, ToSchema)]
pub struct Created {
    #[serde(flatten)]
    pub user: Option<UserInfo>,
    /// The user or its account is disabled, so the key works only after it is revived.
    #[serde(default)]
    pub needs_enabling: bool,
    pub access_key: String,
    pub secret_key: String,
}

/// A request to create a user.
#[derive(Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct UserRequest {
    #[schema(required = true)]
    pub name: String,
    pub id: Option<String>,
    pub display_name: Option<String>,
    pub email: Option<String>,
    pub tenant: Option<String>,
    pub account: Option<String>,
    pub admin: bool,
    /// It is the account of the CSI driver or of the operator.
    #[serde(default)]
    pub driver: bool,
    pub access_key: Option<String>,
    pub secret_key: Option<String>,
}

/// A request to create an access key. Set both fields or neither. If neither is set, the server generates the access
/// key and its secret key.
#[derive(Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct KeyRequest {
    pub access_key: Option<String>,
    pub secret_key: Option<String>,
}

/// A request to enable or disable an access key.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ActiveRequest {
    pub active: bool,
}

/// A request to set a policy of a user or of a group.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PolicyRequest {
    /// The policy, as JSON text.
    pub document: String,
}

/// A request to create a group.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GroupRequest {
    pub name: String,
}

/// The response to a change that may take a right away.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RightsChanged {
    /// The datacenters that may not have the change yet. The old rights may still hold there.
    #[serde(default)]
    pub not_confirmed_by: Vec<String>,
}

/// The credentials that work again after a user is enabled. Field names are part of the API.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Revived {
    /// Access keys of the user, or of the users of the account.
    pub keys: Vec<String>,
    /// The names of roles of the account.
    pub roles: Vec<String>,
    /// The URLs of identity providers of the account.
    pub providers: Vec<String>,
}

/// Field names are stored, and part of the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ProviderSettings {
    /// The issuer: the claim `iss` of its tokens.
    pub url: String,
    /// The claim `aud` or `azp` of a token must contain one of these.
    pub client_ids: Vec<String>,
    /// The SHA-1, in hex, of certificates that are trusted for the provider besides the CAs.
    #[serde(default)]
    pub thumbprints: Vec<String>,
    /// With it, a token gives rights without a role.
    #[serde(default)]
    pub mapping: Option<ClaimMapping>,
}

impl ProviderSettings {
    /// The URL without its scheme, as in ARNs and condition keys.
    pub fn name(&self) -> &str {
        self.url.split_once("://").map_or(&*self.url, |(_, rest)| rest)
    }

    /// The path of the console to which this provider sends users back. A path of its own tells the console which
    /// provider has responded (RFC 9700, section 4.4.2.2).
    pub fn redirect_path(&self) -> String {
        format!("/ui/from/{}", self.name().trim_end_matches('/'))
    }

    pub fn is_issuer(&self, url: &str) -> bool {
        self.url.trim_end_matches('/') == url.trim_end_matches('/')
    }
}

/// How the claims of a token become rights. Field names are stored, and part of the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ClaimMapping {
    /// The claim with the names of groups.
    pub groups_claim: Option<String>,
    /// The claim with the names of managed policies.
    pub policy_claim: Option<String>,
    /// The claim that names the user in logs and policies. Default: `sub`.
    pub name_claim: Option<String>,
    /// The members of this group administer the cluster.
    pub admin_group: Option<String>,
    /// The client with which the console signs users in.
    pub console_client: Option<String>,
    /// The scopes that the console requests besides `openid`.
    pub scopes: Vec<String>,
    /// Claims that are missing in a token are read from the provider's userinfo endpoint.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub userinfo: bool,
}
