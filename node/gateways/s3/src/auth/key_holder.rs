//! The owner of an access key: a user, or a session (temporary credentials from STS). A session's token identifies the
//! user or role for which the session acts.

use meridian_object::{ObjectError, SessionError, SourceKey};
use meridian_sigv4::SecretKey;
use s3s::{S3ErrorCode, S3Result};

use crate::auth::credentials::{CredentialsError, CredentialsProvider};
use crate::protocol::errors::{SLOW_DOWN_S, error, unavailable};
use crate::protocol::object_errors::object_error;
use crate::protocol::principal::Principal;

/// The owner of an access key. For a session, only the secret key is known at first; the principal is known after the
/// session token has been read.
pub(crate) enum KeyHolder {
    User(Principal),
    Session(SecretKey),
}

impl KeyHolder {
    /// # Errors
    /// `InvalidAccessKeyId`, `ServiceUnavailable`.
    pub async fn of(credentials: &dyn CredentialsProvider, access_key: &str) -> S3Result<Self> {
        if let Some(secret_key) = credentials.session_secret(access_key) {
            return Ok(Self::Session(secret_key));
        }
        let principal = credentials.principal(access_key).await.map_err(users_unknown)?;
        principal.map(Self::User).ok_or_else(unknown_key)
    }

    /// The secret key that verifies the request's signature.
    pub fn secret(&self) -> &SecretKey {
        match self {
            Self::User(principal) => &principal.secret_key,
            Self::Session(secret_key) => secret_key,
        }
    }

    /// Returns the principal that the access key authenticates. Call this only after the signature has been verified.
    /// `token` is the session token of the request.
    ///
    /// # Errors
    /// `InvalidAccessKeyId`, `InvalidToken`, `ExpiredToken`.
    pub async fn principal(
        self,
        credentials: &dyn CredentialsProvider,
        access_key: &str,
        token: Option<&str>,
    ) -> S3Result<Principal> {
        match (self, token) {
            (Self::User(principal), None) => Ok(principal),
            (Self::User(_), Some(_)) => Err(token_refused(SessionError::Invalid)),
            (Self::Session(_), Some(token)) => {
                session_principal(credentials, access_key, token).await.map_err(token_refused)
            }
            (Self::Session(_), None) => Err(unknown_key()),
        }
    }
}

/// Returns the principal of a session. Fails if the long-lived access key that created the session is no longer active.
///
/// # Errors
/// `SessionError`.
pub(crate) async fn session_principal(
    credentials: &dyn CredentialsProvider,
    access_key: &str,
    token: &str,
) -> Result<Principal, SessionError> {
    let principal = credentials.session(access_key, token).await?;
    let Some(source) = principal.session.as_ref().and_then(|session| session.source.as_ref()) else {
        return Ok(principal);
    };
    let holder = credentials.principal(&source.access_key).await.map_err(|failure| {
        SessionError::Unknown(ObjectError::Unavailable { reason: failure.to_string(), retry_after_s: SLOW_DOWN_S })
    })?;
    let is_active = holder.is_some_and(|holder| SourceKey::new(&source.access_key, &holder.secret_key) == *source);
    if is_active { Ok(principal) } else { Err(SessionError::Gone) }
}

fn unknown_key() -> s3s::S3Error {
    error(S3ErrorCode::InvalidAccessKeyId, "The AWS Access Key Id you provided does not exist in our records.")
}

fn token_refused(failure: SessionError) -> s3s::S3Error {
    match failure {
        SessionError::Invalid => {
            error(S3ErrorCode::InvalidToken, "The provided token is malformed or otherwise invalid.")
        }
        SessionError::Expired => error(S3ErrorCode::ExpiredToken, "The provided token has expired."),
        SessionError::Gone => unknown_key(),
        SessionError::Unknown(failure) => object_error(failure, None),
    }
}

fn users_unknown(failure: CredentialsError) -> s3s::S3Error {
    tracing::warn!(%failure, "the users can't be read");
    unavailable("The users can't be looked up now. Please try again.".to_owned(), SLOW_DOWN_S)
}
