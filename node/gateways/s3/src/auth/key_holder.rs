//! The owner of an access key: a user, or a session (temporary credentials from STS). A session's token identifies the
//! user or role for which the session acts.

use std::sync::Arc;

use meridian_boxed::boxed;
use meridian_object::{ObjectError, RequestSender, SessionError, SourceKey};
use meridian_sigv4::SecretKey;
use s3s::{S3ErrorCode, S3Result};

use crate::auth::credentials::{CredentialsError, CredentialsProvider};
use crate::protocol::context::RequestContext;
use crate::protocol::error_details::with_outage;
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
    if is_active(credentials, source).await? { Ok(principal) } else { Err(SessionError::Gone) }
}

async fn is_active(credentials: &dyn CredentialsProvider, key: &SourceKey) -> Result<bool, ObjectError> {
    let holder = credentials.principal(&key.access_key).await;
    let holder = holder.map_err(|failure| ObjectError::unavailable(failure.to_string()))?;
    Ok(holder.is_some_and(|holder| SourceKey::new(&key.access_key, &holder.secret_key) == *key))
}

/// The verified credentials of a request that may change something.
pub(crate) struct Signer {
    credentials: Arc<dyn CredentialsProvider>,
    access_key: String,
    token: Option<String>,
    principal: Arc<Principal>,
}

impl Signer {
    /// Records the sender of a request. Its proposals are refused once these credentials no longer work.
    pub fn note(
        context: &RequestContext,
        credentials: &Arc<dyn CredentialsProvider>,
        (access_key, token): (&str, Option<String>),
        principal: Arc<Principal>,
    ) {
        context.set_principal(Arc::clone(&principal));
        let (credentials, access_key) = (Arc::clone(credentials), access_key.to_owned());
        context.trace().note_sender(Arc::new(Self { credentials, access_key, token, principal }));
    }
}

#[boxed]
impl RequestSender for Signer {
    fn is_admin(&self) -> bool {
        self.principal.is_admin()
    }

    async fn is_admitted(&self) -> Result<bool, ObjectError> {
        let credentials = &*self.credentials;
        let Some((session, token)) = self.principal.session.as_ref().zip(self.token.as_ref()) else {
            return is_active(credentials, &SourceKey::new(&self.access_key, &self.principal.secret_key)).await;
        };
        match (credentials.session(&self.access_key, token).await, &session.source) {
            (Ok(_) | Err(SessionError::Expired), Some(source)) => is_active(credentials, source).await,
            (Ok(_) | Err(SessionError::Expired), None) => Ok(true),
            (Err(SessionError::Unknown(failure)), _) => Err(failure),
            (Err(SessionError::Invalid | SessionError::Gone), _) => Ok(false),
        }
    }
}

impl std::fmt::Debug for Signer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Signer({})", self.access_key)
    }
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
    let error = unavailable("The users can't be looked up now. Please try again.".to_owned(), SLOW_DOWN_S);
    with_outage(error, failure.0.outage())
}
