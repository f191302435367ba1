//! Where the gateway looks up access keys.

use async_trait::async_trait;
use meridian_object::{ObjectError, SessionError};
use meridian_sigv4::SecretKey;

use crate::protocol::principal::Principal;

/// The users could not be looked up; the response is 503.
#[derive(Debug, thiserror::Error)]
#[error("look up an access key: {0}")]
pub struct CredentialsError(pub ObjectError);

/// Looks up access keys. Called for each request, so implementations should read from memory.
#[async_trait]
pub trait CredentialsProvider: Send + Sync + 'static {
    /// `None` for a key that does not exist or may not be used.
    ///
    /// # Errors
    /// Only when the look-up itself fails.
    async fn principal(&self, access_key: &str) -> Result<Option<Principal>, CredentialsError>;

    /// If `access_key` is the temporary access key of a session, returns its secret key. Otherwise returns `None`. This
    /// does not check the session token.
    fn session_secret(&self, _access_key: &str) -> Option<SecretKey> {
        None
    }

    /// Returns the principal of a request that is signed with session credentials. This does not check whether the
    /// long-lived access key that created the session still exists; `key_holder::session_principal` does that.
    ///
    /// # Errors
    /// `SessionError`. A provider that does not support sessions always returns `Invalid`.
    async fn session(&self, _access_key: &str, _token: &str) -> Result<Principal, SessionError> {
        Err(SessionError::Invalid)
    }
}
