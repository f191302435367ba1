//! Verifies the signature of a request before the `s3s` library sees the request. All forms of S3 signatures are
//! supported.
//!
//! After verification, the request context holds the sender (the principal). A presigned URL can carry headers as query
//! parameters; `Verified::finish` adds these to the request's headers.
//!
//! Invariants: the context names a principal only if the signature is valid and the access key exists. For a temporary
//! key, the session must be valid too. The headers in a presigned URL are used only after these checks.

use std::sync::Arc;

use http::header::AUTHORIZATION;
use http::request::Parts;
use meridian_http_listener::KeyLimits;
use meridian_sigv4::{
    ChunkVerifier, Claim, ClaimV2, PAYLOAD_HEADER, PayloadClaim, PresignedUrl, SecretKey, Verifier, VerifyError,
};
use s3s::{S3Error, S3ErrorCode, S3Result};

use crate::auth::credentials::CredentialsProvider;
use crate::auth::key_holder::{KeyHolder, Signer};
use crate::auth::query_headers::take_query_headers;
use crate::protocol::context::RequestContext;
use crate::protocol::errors::{access_denied, error, invalid_argument, invalid_request, key_is_busy};
use crate::protocol::signature_fields::{SCHEME_V2, scheme_of, session_token};
use crate::protocol::target::Target;

/// The time in milliseconds since 1970.
pub(crate) type Clock = Box<dyn Fn() -> u64 + Send + Sync>;

/// Verifies the signatures of one gateway's requests.
pub(crate) struct Authentication {
    credentials: Arc<dyn CredentialsProvider>,
    /// Limits the number of concurrent requests per access key.
    keys: Arc<KeyLimits>,
    verifier: Verifier,
    clock: Clock,
}

/// The signature of a request: version 4 in the `Authorization` header, version 4 in a presigned URL, or version 2.
enum Signature<'r> {
    Header(Claim<'r>),
    Url(PresignedUrl),
    Version2(ClaimV2),
}

/// The result of `Authentication::verify`. It is empty for an anonymous request.
#[derive(Default)]
#[must_use]
pub(crate) struct Verified {
    chunks: Option<ChunkVerifier>,
    /// Whether the signature is in the query, in version 2 or 4.
    is_presigned: bool,
    /// A presigned URL of version 4, which lists the headers that it covers.
    url: Option<Box<PresignedUrl>>,
}

impl Verified {
    /// Adds to the request the headers that a presigned URL carries in its query. If the request's body consists of
    /// signed chunks, returns the verifier for these chunks.
    ///
    /// # Errors
    /// Those of `take_query_headers`.
    pub fn finish(self, parts: &mut Parts) -> S3Result<Option<ChunkVerifier>> {
        if self.is_presigned {
            // With signature version 2, an HTTP header always takes precedence over a query parameter of the same name.
            take_query_headers(parts, |name| self.url.as_ref().is_none_or(|url| url.covers(name)))?;
        }
        Ok(self.chunks)
    }
}

impl Authentication {
    pub fn new(credentials: Arc<dyn CredentialsProvider>, keys: Arc<KeyLimits>, clock: Clock) -> Self {
        let verifier = Verifier::new("s3").allow_unsigned_payload().allow_chunked_payload();
        Self { credentials, keys, verifier, clock }
    }

    /// Verifies the signature of a request, if it has one, and stores the sender in the context. `claim` is the
    /// signature in the `Authorization` header, if the caller has already parsed it.
    ///
    /// # Errors
    /// `SignatureDoesNotMatch`, `RequestTimeTooSkewed`, `AccessDenied` for an expired URL or an unsigned
    /// header, `SlowDown`, and the errors of `KeyHolder`.
    pub async fn verify(
        &self,
        parts: &Parts,
        claim: Option<Claim<'_>>,
        context: &RequestContext,
    ) -> S3Result<Verified> {
        let signature = match claim {
            Some(claim) => Some(Signature::Header(claim)),
            None => Signature::of(parts)?,
        };
        let Some(signature) = signature else { return Ok(Verified::default()) };
        let access_key = signature.access_key();
        let holder = KeyHolder::of(&*self.credentials, access_key).await?;
        let chunks = self.check(parts, &signature, holder.secret(), &context.target);
        let chunks = chunks.map_err(|failure| refused(&failure, parts))?;
        let token = session_token(&parts.headers, &parts.uri);
        let principal = holder.principal(&*self.credentials, access_key, token.as_deref()).await?;
        if !context.take_permit(&self.keys, access_key, &principal) {
            return Err(key_is_busy());
        }
        match matches!(parts.method, http::Method::GET | http::Method::HEAD) {
            true => context.set_principal(Arc::new(principal)),
            false => Signer::note(context, &self.credentials, (access_key, token), Arc::new(principal)),
        }
        let url = match signature {
            Signature::Url(url) => Some(Box::new(url)),
            Signature::Header(_) | Signature::Version2(_) => None,
        };
        Ok(Verified { chunks, is_presigned: !parts.headers.contains_key(AUTHORIZATION), url })
    }

    fn check(
        &self,
        parts: &Parts,
        signature: &Signature<'_>,
        secret: &SecretKey,
        target: &Target,
    ) -> Result<Option<ChunkVerifier>, VerifyError> {
        let now_unix_ms = (self.clock)();
        match signature {
            Signature::Header(claim) => {
                self.verifier.verify(parts, claim, secret, None, now_unix_ms)?;
                let is_chunked = matches!(claim.payload(), PayloadClaim::Chunked(_));
                Ok(is_chunked.then(|| self.verifier.chunks(claim, secret)))
            }
            Signature::Url(url) => self.verifier.verify_url(parts, url, secret, now_unix_ms).map(|()| None),
            Signature::Version2(claim) => {
                let bucket = target.bucket().filter(|_| target.is_virtual_host);
                claim.verify(parts, bucket, secret, now_unix_ms).map(|()| None)
            }
        }
    }
}

impl<'r> Signature<'r> {
    /// `None` for an anonymous request.
    fn of(parts: &'r Parts) -> S3Result<Option<Self>> {
        let read = || -> Result<Option<Self>, VerifyError> {
            if let Some(claim) = ClaimV2::parse(parts)? {
                return Ok(Some(Self::Version2(claim)));
            }
            if let Some(url) = PresignedUrl::parse(parts)? {
                return Ok(Some(Self::Url(url)));
            }
            match Claim::parse(parts) {
                Err(VerifyError::Missing) => Ok(None),
                claim => claim.map(Self::Header).map(Some),
            }
        };
        read().map_err(|failure| refused(&failure, parts))
    }

    fn access_key(&self) -> &str {
        match self {
            Self::Header(claim) => claim.access_key(),
            Self::Url(url) => url.access_key(),
            Self::Version2(claim) => claim.access_key(),
        }
    }
}

/// The S3 error for a failed signature check.
fn refused(failure: &VerifyError, parts: &Parts) -> S3Error {
    let is_v2 = |in_query| scheme_of(&parts.headers, &parts.uri) == Some((SCHEME_V2, in_query));
    match failure {
        VerifyError::Skewed { .. } => error(
            S3ErrorCode::RequestTimeTooSkewed,
            "The difference between the request time and the current time is too large.",
        ),
        VerifyError::Expired => error(S3ErrorCode::AccessDenied, "Request has expired"),
        VerifyError::Unsigned(name) => error(
            S3ErrorCode::AccessDenied,
            format!("There were headers present in the request which were not signed: {name}"),
        ),
        VerifyError::Date => {
            error(S3ErrorCode::AccessDenied, "AWS authentication requires a valid Date or x-amz-date header")
        }
        VerifyError::Payload if parts.headers.contains_key(PAYLOAD_HEADER) => {
            invalid_argument(PAYLOAD_HEADER, "must appear once and have a supported value")
        }
        VerifyError::Payload => invalid_request("Missing required header for this request: x-amz-content-sha256"),
        VerifyError::Malformed if is_v2(false) => {
            invalid_argument("Authorization", "AWS authorization header is invalid.  Expected AwsAccessKeyId:signature")
        }
        VerifyError::Malformed if is_v2(true) => error(
            S3ErrorCode::AccessDenied,
            "Query-string authentication requires the Signature, Expires and AWSAccessKeyId parameters",
        ),
        // The module `admission` has already refused signatures with missing parts. Any other defect is reported as a
        // mismatch.
        VerifyError::Mismatch | VerifyError::Malformed | VerifyError::Service { .. } => error(
            S3ErrorCode::SignatureDoesNotMatch,
            "The request signature we calculated does not match the signature you provided. Check your key and signing \
             method.",
        ),
        VerifyError::Missing => access_denied(),
    }
}
