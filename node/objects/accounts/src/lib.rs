//! Users, groups, roles, access keys and sessions. They are rows of the catalog, so every datacenter has them.
//!
//! This crate says who has sent a request, and which policies apply. The gateways check signatures and policies.

mod accounts;
mod identity;
mod key_format;
mod lookup;
mod managed_policies;
mod member;
mod quota;
mod reseal;
mod session;
mod user;

pub use accounts::Accounts;
pub use identity::{ADMINISTRATOR, ExplainedUser, Identity, KeyHolder, policy_arn};
pub use managed_policies::{MANAGED_ARN, MANAGED_POLICIES, ManagedPolicy, managed_policy};
pub use member::NewMember;
pub use quota::Quota;
pub use reseal::keys_under;
pub use session::{SESSION_MS_MAX, Session, SessionClaims, SessionError, SessionHolder, SessionOf, SourceKey};
pub use user::{NewKey, NewUser, PlainKey};
