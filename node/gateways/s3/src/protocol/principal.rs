//! The sender of a signed request.

use std::sync::Arc;

use meridian_object::{Identity, SourceKey};
use meridian_sigv4::SecretKey;

/// The owner of an access key.
#[derive(Debug, Clone)]
pub struct Principal {
    pub secret_key: SecretKey,
    pub identity: Arc<Identity>,
    /// `None` for a long-lived key.
    pub session: Option<SessionLimits>,
}

impl Principal {
    /// The canonical id of the sender's account. This account owns the resources that the sender creates, so the id is
    /// stored as the owner of new buckets.
    pub fn owner(&self) -> &str {
        &self.identity.account
    }

    /// Whether the sender is an administrator whom no session policy limits.
    pub(crate) fn is_unlimited(&self) -> bool {
        self.is_admin() && self.session.as_ref().is_none_or(|session| session.policy.is_none())
    }

    /// Whether the sender is an administrator, who may do everything that no policy denies.
    pub fn is_admin(&self) -> bool {
        self.identity.admin
    }
}

/// The restrictions of a session (temporary credentials). They apply in addition to the permissions of its user or
/// role.
#[derive(Debug, Clone)]
pub struct SessionLimits {
    /// The session policy; `None` if there is none.
    pub policy: Option<Arc<str>>,
    /// The long-lived access key that the session derives from. The session is valid only while this key is active.
    /// `None` for a session from single sign-on.
    pub source: Option<SourceKey>,
}
