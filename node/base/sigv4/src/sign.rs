//! Signing: adds the date, the payload's hash and the `Authorization` header to a request.

use http::header::{AUTHORIZATION, CONNECTION, CONTENT_LENGTH, EXPECT, HOST, TRANSFER_ENCODING, USER_AGENT};
use http::request::Parts;
use http::{HeaderName, HeaderValue};

use crate::canonical::{canonical_request, signature};
use crate::date::{AmzDate, DateError};
use crate::key::{Scope, SecretKey, SigningKey};
use crate::payload::{PayloadClaim, PayloadHash};

/// Headers that are not signed: the signature itself, and headers that proxies and HTTP libraries change in transit.
const NEVER_SIGNED: [HeaderName; 6] =
    [AUTHORIZATION, CONNECTION, CONTENT_LENGTH, EXPECT, TRANSFER_ENCODING, USER_AGENT];

#[derive(Debug, Clone)]
pub struct Credentials {
    pub access_key: String,
    pub secret_key: SecretKey,
}

#[derive(Debug, thiserror::Error)]
pub enum SignError {
    #[error("sign a request: its URI has no host and it has no host header")]
    NoHost,
    #[error("sign a request: its path, query or headers are not text that can be signed")]
    NotText,
    #[error("sign a request: {0}")]
    Date(#[from] DateError),
}

/// Signs `parts` in place. The signature covers all headers except those in `NEVER_SIGNED`. `unix_ms` is the time of
/// signing.
///
/// # Errors
/// `NoHost` or `NotText` for a request that can't be signed, and `Date` for an invalid time. `parts` is then not
/// signed.
pub fn sign(
    parts: &mut Parts,
    payload: &PayloadHash,
    credentials: &Credentials,
    scope: &Scope,
    unix_ms: u64,
) -> Result<(), SignError> {
    sign_claim(parts, &PayloadClaim::Hash(*payload), credentials, scope, unix_ms)
}

/// Like `sign`, but takes any `PayloadClaim`, such as `Unsigned`, instead of the hash of the body.
///
/// # Errors
/// The same as for `sign`. `PayloadClaim::Body` also causes `NotText`, because it contains no value to sign.
pub fn sign_claim(
    parts: &mut Parts,
    payload: &PayloadClaim,
    credentials: &Credentials,
    scope: &Scope,
    unix_ms: u64,
) -> Result<(), SignError> {
    let payload = payload.canonical_text(None).ok_or(SignError::NotText)?;
    let date = AmzDate::from_unix_ms(unix_ms)?;
    if !parts.headers.contains_key(HOST) {
        let authority = parts.uri.authority().ok_or(SignError::NoHost)?;
        let host = HeaderValue::from_str(authority.as_str()).map_err(|_| SignError::NotText)?;
        parts.headers.insert(HOST, host);
    }
    let text = |value: &str| HeaderValue::from_str(value).map_err(|_| SignError::NotText);
    parts.headers.insert(crate::DATE_HEADER, text(date.as_str())?);
    parts.headers.insert(crate::PAYLOAD_HEADER, text(&payload)?);
    parts.headers.remove(AUTHORIZATION);

    let mut signed: Vec<&str> =
        parts.headers.keys().filter(|name| !NEVER_SIGNED.contains(name)).map(|name| name.as_str()).collect();
    signed.sort_unstable();
    let canonical = canonical_request(&parts.method, &parts.uri, &parts.headers, &signed, scope, &payload)
        .ok_or(SignError::NotText)?;
    let key = SigningKey::derive(&credentials.secret_key, date.day(), scope);
    let signature = signature(&key, &canonical, &date, scope);
    let authorization = format!(
        "{} Credential={}/{}, SignedHeaders={}, Signature={}",
        crate::ALGORITHM,
        credentials.access_key,
        scope.text(date.day()),
        signed.join(";"),
        hex::encode(signature),
    );
    let mut authorization = text(&authorization)?;
    // Marking the header as sensitive keeps it out of HPACK tables and `Debug` output.
    authorization.set_sensitive(true);
    parts.headers.insert(AUTHORIZATION, authorization);
    Ok(())
}
