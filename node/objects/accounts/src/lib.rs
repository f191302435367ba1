//! Users, groups, roles, access keys and sessions. They are rows of the catalog, so every datacenter has them.
//!
//! This crate says who has sent a request, and which policies apply. The gateways check signatures and policies.

mod accounts;
mod client_secret;
mod disabling;
mod identity;
mod key_format;
mod ldap;
mod lookup;
mod managed_policies;
mod member;
mod oidc;
mod providers;
mod quota;
mod reseal;
mod session;
mod sign_on;
mod user;

pub use accounts::{Accounts, SignOnConfig};
pub use disabling::Standings;
pub use identity::{ADMINISTRATOR, ExplainedUser, Identity, KeyHolder, policy_arn};
pub use identity::{CONDITION_TAG, SignOnError};
pub use ldap::LdapConfig;
pub use managed_policies::{MANAGED_ARN, MANAGED_POLICIES, ManagedPolicy, managed_policy};
pub use member::NewMember;
pub use oidc::{AuthorizationCode, WebToken};
pub use providers::Provider;
pub use quota::Quota;
pub use reseal::keys_under;
pub use session::{SESSION_MS_MAX, Session, SessionClaims, SessionError, SessionHolder, SessionOf, SourceKey};
pub use sign_on::SignedOn;
pub use user::{NewKey, NewUser, PlainKey, new_account_id};
