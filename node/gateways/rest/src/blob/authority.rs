//! Decides which requests may assign fids (blob ids), and which may write and delete blobs.
//!
//! ```text
//! rest.blob_auth = "token"   /dir/assign, /vol/grow: need SigV4 (service `meridian`) by an administrator
//!                            writes and deletes: need such a signature, or the token from /dir/assign, sent as
//!                            `Authorization: Bearer TOKEN` or ?jwt=TOKEN
//! rest.blob_auth = "open"    every client that reaches the port is allowed; the fid must still have been assigned
//! ```
//!
//! Invariants: an error response does not reveal whether the blob exists; if the signature covers a hash of the body,
//! the body must have that hash.

use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::Response;
use meridian_blobs::{BlobAddress, BlobError};
use meridian_http_api::{Caller, TooMany};
use meridian_sigv4::{Claim, PAYLOAD_HEADER, PayloadClaim, PayloadHash, VerifyError};

use super::BlobState;
use super::responses::{argument, refuse};
use crate::admin::Unverified;

/// `rest.blob_auth` of `node.toml`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlobAuth {
    Token,
    Open,
}

/// The result of a successful authorization: the conditions that the request body must still meet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Authority {
    /// The SHA-256 hash that the body must have.
    pub(crate) sha256: Option<[u8; 32]>,
}

/// Why a request is refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotAllowed {
    /// The request has neither a valid token nor a valid signature.
    #[error(
        "send the token of /dir/assign as `Authorization: Bearer TOKEN`, or sign the request with SigV4 \
         (service `meridian`) by a key with the admin policy"
    )]
    Unknown,
    #[error(transparent)]
    TooMany(#[from] TooMany),
    /// The validity of the token can't be determined now.
    #[error(transparent)]
    Unavailable(#[from] BlobError),
    #[error("{0}")]
    UsersUnavailable(String),
}

impl NotAllowed {
    pub(crate) fn response(&self, uri: &Uri) -> Response {
        match self {
            Self::Unknown => refuse(uri, StatusCode::FORBIDDEN, &self.to_string()),
            Self::TooMany(too_many) => too_many.response(),
            Self::Unavailable(_) | Self::UsersUnavailable(_) => {
                refuse(uri, StatusCode::SERVICE_UNAVAILABLE, &self.to_string())
            }
        }
    }
}

impl BlobState {
    /// Checks that a request may write or delete this blob.
    pub(super) async fn may_write(&self, parts: &Parts, address: BlobAddress) -> Result<Authority, NotAllowed> {
        if self.auth == BlobAuth::Open {
            return Ok(Authority::default());
        }
        if let Some(token) = token(parts) {
            if !self.blobs.is_blob_token(address, &token)? {
                return Err(NotAllowed::Unknown);
            }
            Caller::authenticated(parts, Some("holders of tokens"))?;
            return Ok(Authority::default());
        }
        self.signed(parts).await
    }

    /// Checks that a request may assign fids.
    pub(super) async fn may_assign(&self, parts: &Parts) -> Result<(), NotAllowed> {
        match self.auth {
            BlobAuth::Open => Ok(()),
            BlobAuth::Token => self.signed(parts).await.map(drop),
        }
    }

    /// Checks that a request is signed by an access key with the admin policy.
    pub(crate) async fn signed(&self, parts: &Parts) -> Result<Authority, NotAllowed> {
        let (authority, access_key) = self.verified(parts).await.map_err(|error| {
            tracing::info!(%error, path = parts.uri.path(), "a call of the blob API is refused");
            match error {
                Unverified::Signature(_) => NotAllowed::Unknown,
                Unverified::UsersUnavailable(reason) => NotAllowed::UsersUnavailable(reason),
            }
        })?;
        Caller::take_permit(parts, &access_key)?;
        Ok(authority)
    }

    async fn verified(&self, parts: &Parts) -> Result<(Authority, String), Unverified> {
        let claim = Claim::parse(parts)?;
        let secret = self.keys.secret_of(claim.access_key()).await.map_err(Unverified::UsersUnavailable)?;
        let secret = secret.ok_or(VerifyError::Mismatch)?;
        // Without the header `x-amz-content-sha256`, the signature covers the hash of the body itself. The body has not
        // been read yet, so this check assumes an empty body. A request with a body must therefore send the header.
        let nothing = PayloadHash::of(b"");
        let (body, sha256) = match claim.payload() {
            PayloadClaim::Body => (Some(&nothing), Some(nothing)),
            PayloadClaim::Hash(hash) => (None, Some(*hash)),
            PayloadClaim::Unsigned | PayloadClaim::Chunked(_) => (None, None), // `verify` refuses chunks
        };
        self.verifier.verify(parts, &claim, &secret, body, self.objects.now_unix_ms())?;
        let sha256 = sha256.and_then(|hash| {
            let mut bytes = [0; 32];
            hex::decode_to_slice(hash.to_string(), &mut bytes).ok().map(|()| bytes)
        });
        Ok((Authority { sha256 }, claim.access_key().to_owned()))
    }
}

/// The hash in `x-amz-content-sha256`, for a write whose signature is not needed, and therefore not read.
pub(super) fn announced_sha256(headers: &HeaderMap) -> Option<[u8; 32]> {
    hex::decode(headers.get(PAYLOAD_HEADER)?).ok()?.try_into().ok()
}

fn token(parts: &Parts) -> Option<String> {
    let value = parts.headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    value.and_then(bearer).or_else(|| argument(&parts.uri, "jwt"))
}

fn bearer(value: &str) -> Option<String> {
    let (scheme, token) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(uri: &str, authorization: Option<&str>) -> Parts {
        let mut request = axum::http::Request::builder().uri(uri);
        if let Some(value) = authorization {
            request = request.header(header::AUTHORIZATION, value);
        }
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn tokens_are_read_from_header_or_query() {
        assert_eq!(token(&parts("/3,01637037d6", Some("BEARER 1.a.b"))).as_deref(), Some("1.a.b"));
        assert_eq!(token(&parts("/3,01637037d6?jwt=1.a.b", None)).as_deref(), Some("1.a.b"));
        assert_eq!(token(&parts("/3,01637037d6", Some("AWS4-HMAC-SHA256 Credential=x"))), None);
        assert_eq!(token(&parts("/3,01637037d6", None)), None);
    }
}
