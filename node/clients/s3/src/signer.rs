//! Signs requests with the keys of one user.

use std::sync::Arc;

use http::Request;
use http::request::Builder;
use meridian_env::Clock;
use meridian_sigv4::{Credentials, PayloadClaim, Scope, SignError, sign_claim};

/// A request has an invalid address or header.
#[derive(Debug, thiserror::Error)]
pub enum InvalidRequest {
    #[error(transparent)]
    Http(#[from] http::Error),
    #[error(transparent)]
    Signature(#[from] SignError),
}

/// Cheap to clone.
#[derive(Clone)]
pub struct Signer {
    keys: Arc<(Credentials, Scope)>,
    clock: Arc<dyn Clock>,
}

impl Signer {
    pub fn new(credentials: Credentials, scope: Scope, clock: Arc<dyn Clock>) -> Self {
        Self { keys: Arc::new((credentials, scope)), clock }
    }

    /// A signer for S3 in the default region. Meridian accepts every region.
    pub fn for_s3(credentials: Credentials, clock: Arc<dyn Clock>) -> Self {
        Self::new(credentials, Scope::new("us-east-1", "s3"), clock)
    }

    /// A signer for the admin API.
    pub fn for_admin(credentials: Credentials, clock: Arc<dyn Clock>) -> Self {
        Self::new(credentials, Scope::new("meridian", "meridian"), clock)
    }

    pub fn credentials(&self) -> &Credentials {
        &self.keys.0
    }

    /// Completes `head` with `body` and a signature for the current time. `payload` describes the body.
    ///
    /// # Errors
    /// The URI is invalid or has no host, or a header is invalid.
    pub fn sign<Body>(
        &self,
        head: Builder,
        payload: &PayloadClaim,
        body: Body,
    ) -> Result<Request<Body>, InvalidRequest> {
        let (mut parts, body) = head.body(body)?.into_parts();
        sign_claim(&mut parts, payload, &self.keys.0, &self.keys.1, self.clock.wall().unix_ms())?;
        Ok(Request::from_parts(parts, body))
    }
}
