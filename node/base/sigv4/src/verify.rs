//! Verifies a request in three steps. `Claim::parse` returns the access key that the request names. The caller looks up
//! the secret of that key. `Verifier::verify` then checks the signature.
//!
//! Invariants: the time of the request is checked against the server's time (`now_unix_ms`) before any signature is
//! computed; the signature covers `host` and all `x-amz-*` and `x-meridian-*` headers; signatures are compared in
//! constant time.

pub(crate) mod presigned;

use std::sync::Arc;

use http::header::{self, AUTHORIZATION};
use http::request::Parts;
use http::{HeaderMap, HeaderName};
use subtle::ConstantTimeEq;

use crate::canonical::{S3, canonical_request, signature, with_path_as_sent, with_values_as_sent};
use crate::chunks::ChunkVerifier;
use crate::date::AmzDate;
use crate::key::{KeyCache, Scope, SecretKey, SigningKey};
use crate::payload::{PayloadClaim, PayloadHash};
use crate::verify::presigned::PresignedUrl;

/// Largest difference between a signature's time and the server's: 15 minutes (S3).
pub const SKEW_MS_MAX: u64 = 15 * 60 * 1000;
const DATE: HeaderName = HeaderName::from_static(crate::DATE_HEADER);
const PAYLOAD: HeaderName = HeaderName::from_static(crate::PAYLOAD_HEADER);
pub(crate) const SIGNATURE_LENGTH: usize = 32;
/// The maximum number of headers that one signature may cover.
const SIGNED_HEADERS_MAX: usize = 100;
/// The initial capacity of the list of signed headers. It is enough for most clients.
const SIGNED_HEADERS_USUAL: usize = 8;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    #[error("the request carries no Authorization header")]
    Missing,
    #[error("the Authorization header must be AWS4-HMAC-SHA256 with Credential, SignedHeaders and Signature")]
    Malformed,
    #[error(
        "the x-amz-date header must be there once, in the form 20150830T123600Z, on the day of the credential's scope"
    )]
    Date,
    #[error("the presigned URL has expired")]
    Expired,
    #[error("the request's time differs from this server's by {skew_ms} ms, more than 15 minutes")]
    Skewed { skew_ms: u64 },
    #[error("the credential's scope must name the service {expected:?}")]
    Service { expected: String },
    #[error("the header {0:?} must be signed")]
    Unsigned(String),
    #[error("the x-amz-content-sha256 header must be the hex SHA-256 of the body")]
    Payload,
    #[error("the signature does not match")]
    Mismatch,
}

/// What a request states about its signature: the access key, scope, time and signed headers. It is parsed, but not
/// verified yet.
#[derive(Clone)]
pub struct Claim<'r> {
    access_key: &'r str,
    scope: Scope,
    date: AmzDate,
    signed: Vec<&'r str>,
    signature: [u8; SIGNATURE_LENGTH],
    payload: PayloadClaim,
}

impl<'r> Claim<'r> {
    /// # Errors
    /// The error names the missing or malformed part. Any region is accepted: every datacenter serves requests signed
    /// for any valid region.
    pub fn parse(parts: &'r Parts) -> Result<Self, VerifyError> {
        let authorization = single(&parts.headers, AUTHORIZATION, VerifyError::Malformed)?;
        let authorization = authorization.ok_or(VerifyError::Missing)?;
        let fields = authorization.strip_prefix(crate::ALGORITHM).filter(|fields| fields.starts_with([' ', '\t']));
        let fields = fields.ok_or(VerifyError::Malformed)?;
        let (mut credential, mut signed, mut signature) = (None, None, None);
        for field in pieces(fields, b',') {
            let field = field.trim();
            let equals = memchr::memchr(b'=', field.as_bytes()).ok_or(VerifyError::Malformed)?;
            let (name, value) = (&field[..equals], &field[equals + 1..]);
            let slot = match name {
                "Credential" => &mut credential,
                "SignedHeaders" => &mut signed,
                "Signature" => &mut signature,
                _ => return Err(VerifyError::Malformed),
            };
            if slot.replace(value).is_some() {
                return Err(VerifyError::Malformed);
            }
        }
        let (Some(credential), Some(signed), Some(signature_hex)) = (credential, signed, signature) else {
            return Err(VerifyError::Malformed);
        };
        let (access_key, day, scope) = parse_credential(credential).ok_or(VerifyError::Malformed)?;
        let mut signature = [0; SIGNATURE_LENGTH];
        hex::decode_to_slice(signature_hex, &mut signature).map_err(|_| VerifyError::Malformed)?;

        let date = match single(&parts.headers, DATE, VerifyError::Date)? {
            Some(date) => AmzDate::parse(date).map_err(|_| VerifyError::Date)?,
            None => http_date(&parts.headers)?,
        };
        if date.day() != day {
            return Err(VerifyError::Date);
        }
        let payload = single(&parts.headers, PAYLOAD, VerifyError::Payload)?;
        let payload = PayloadClaim::parse(payload).ok_or(VerifyError::Payload)?;
        let signed = parse_signed(signed).ok_or(VerifyError::Malformed)?;
        Ok(Self { access_key, scope, date, signed, signature, payload })
    }

    pub fn access_key(&self) -> &'r str {
        self.access_key
    }

    pub fn scope(&self) -> &Scope {
        &self.scope
    }

    /// The names of the signed headers, in lower case and in ascending order.
    pub fn signed_headers(&self) -> &[&'r str] {
        &self.signed
    }

    /// The claim about the body. With `PayloadClaim::Body` the body must be read and hashed before `verify`.
    pub fn payload(&self) -> &PayloadClaim {
        &self.payload
    }
}

/// Reads the time of signing from the `Date` header, for a request without `x-amz-date`.
pub(crate) fn http_date(headers: &HeaderMap) -> Result<AmzDate, VerifyError> {
    let date = single(headers, header::DATE, VerifyError::Date)?.ok_or(VerifyError::Date)?;
    AmzDate::parse_http(date).map_err(|_| VerifyError::Date)
}

pub(crate) fn single(headers: &HeaderMap, name: HeaderName, error: VerifyError) -> Result<Option<&str>, VerifyError> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(error);
    }
    value.to_str().map(Some).map_err(|_| error)
}

/// Splits a text like `str::split`, but faster for short texts such as header values.
fn pieces(text: &str, separator: u8) -> impl Iterator<Item = &str> {
    let ends = memchr::memchr_iter(separator, text.as_bytes()).chain(std::iter::once(text.len()));
    ends.scan(0, |start, end| Some(&text[std::mem::replace(start, end + 1)..end]))
}

pub(crate) fn parse_credential(text: &str) -> Option<(&str, &str, Scope)> {
    // An access key may contain slashes, but the four fields of the scope that follow it never do. So the text is
    // parsed from the right.
    let mut slashes = memchr::memrchr_iter(b'/', text.as_bytes());
    let (last, third, second, first) = (slashes.next()?, slashes.next()?, slashes.next()?, slashes.next()?);
    let (access_key, day, region) = (&text[..first], &text[first + 1..second], &text[second + 1..third]);
    let (service, terminator) = (&text[third + 1..last], &text[last + 1..]);
    let valid = terminator == "aws4_request" && !service.is_empty() && !access_key.is_empty();
    valid.then(|| (access_key, day, Scope::new(region, service)))
}

/// Parses the names of the signed headers. The canonical request requires sorted names, and some clients send them
/// unsorted, so this function sorts them. A name with upper-case letters is invalid, because a canonical request
/// contains only lower-case names.
pub(crate) fn parse_signed(text: &str) -> Option<Vec<&str>> {
    if text.bytes().fold(false, |found, byte| found | byte.is_ascii_uppercase()) {
        return None;
    }
    let mut names = Vec::with_capacity(SIGNED_HEADERS_USUAL);
    names.extend(pieces(text, b';'));
    if names.len() > SIGNED_HEADERS_MAX {
        return None;
    }
    if !names.is_sorted() {
        names.sort_unstable();
    }
    let are_single = !names[0].is_empty() && names.windows(2).all(|pair| pair[0] != pair[1]);
    are_single.then_some(names)
}

/// Verifies the signatures of requests to one service, and caches the signing keys, each of which is valid for one day.
pub struct Verifier {
    service: String,
    unsigned_payload: bool,
    chunked_payload: bool,
    keys: KeyCache,
}

impl Verifier {
    /// `service` is the service name that the scope of each signature must contain.
    pub fn new(service: impl Into<String>) -> Self {
        Self { service: service.into(), unsigned_payload: false, chunked_payload: false, keys: KeyCache::new() }
    }

    /// Also accepts `UNSIGNED-PAYLOAD`. Use this only if the integrity of bodies is protected in another way.
    pub fn allow_unsigned_payload(mut self) -> Self {
        self.unsigned_payload = true;
        self
    }

    /// Also accepts `aws-chunked` bodies. The caller splits such a body into its chunks and verifies them with the
    /// `ChunkVerifier` that `Verifier::chunks` returns.
    pub fn allow_chunked_payload(mut self) -> Self {
        self.chunked_payload = true;
        self
    }

    /// Verifies `claim`, parsed from these `parts`, at the server's time `now_unix_ms`. `body` is the hash of the body,
    /// if that hash is already known. `PayloadClaim::Body` requires the hash. With `PayloadClaim::Hash`, the hash is
    /// compared with the claimed hash.
    ///
    /// # Errors
    /// `Mismatch` for a wrong secret, and for any change of the request after it was signed.
    pub fn verify(
        &self,
        parts: &Parts,
        claim: &Claim,
        secret: &SecretKey,
        body: Option<&PayloadHash>,
        now_unix_ms: u64,
    ) -> Result<(), VerifyError> {
        self.check_service(&claim.scope)?;
        check_skew(&claim.date, now_unix_ms)?;
        if let Some(name) = must_be_signed(parts).find(|name| !claim.signed.contains(name)) {
            return Err(VerifyError::Unsigned(name.to_owned()));
        }
        match claim.payload {
            PayloadClaim::Unsigned if !self.unsigned_payload => return Err(VerifyError::Payload),
            PayloadClaim::Chunked(_) if !self.chunked_payload => return Err(VerifyError::Payload),
            _ => {}
        }
        let payload = claim.payload.canonical_text(body).ok_or(VerifyError::Payload)?;
        let canonical =
            canonical_request(&parts.method, &parts.uri, &parts.headers, &claim.signed, &claim.scope, &payload)
                .ok_or(VerifyError::Mismatch)?;
        let signer = Signer { access_key: claim.access_key, secret, date: &claim.date, scope: &claim.scope };
        self.check_signature(parts, signer, &canonical, &claim.signature)?;
        match body {
            Some(hash) if !claim.payload.accepts(hash) => Err(VerifyError::Payload),
            _ => Ok(()),
        }
    }

    /// Verifies a presigned URL, parsed from these `parts`, at the server's time `now_unix_ms`.
    ///
    /// # Errors
    /// `Expired` if the URL has expired. The other errors are the same as for `verify`.
    pub fn verify_url(
        &self,
        parts: &Parts,
        url: &PresignedUrl,
        secret: &SecretKey,
        now_unix_ms: u64,
    ) -> Result<(), VerifyError> {
        self.check_service(&url.scope)?;
        url.check_time(now_unix_ms)?;
        let signed = parse_signed(&url.signed).ok_or(VerifyError::Malformed)?;
        // A URL is presigned before its body is known, so the request may add an unsigned `x-amz-content-sha256`
        // header.
        let is_covered = |name: &str| signed.contains(&name) || name == crate::PAYLOAD_HEADER;
        if let Some(name) = must_be_signed(parts).find(|name| !is_covered(name)) {
            return Err(VerifyError::Unsigned(name.to_owned()));
        }
        let payload = url.payload.canonical_text(None).ok_or(VerifyError::Payload)?;
        let canonical = canonical_request(&parts.method, &parts.uri, &parts.headers, &signed, &url.scope, &payload)
            .ok_or(VerifyError::Mismatch)?;
        let signer = Signer { access_key: &url.access_key, secret, date: &url.date, scope: &url.scope };
        self.check_signature(parts, signer, &canonical, &url.signature)
    }

    /// Returns a verifier for the chunks of a request's body. `claim` must already have been verified.
    pub fn chunks(&self, claim: &Claim, secret: &SecretKey) -> ChunkVerifier {
        let signer = Signer { access_key: claim.access_key, secret, date: &claim.date, scope: &claim.scope };
        let (key, _) = self.signing_key(&signer);
        ChunkVerifier::new(key, &claim.date, &claim.scope, &claim.signature)
    }

    fn check_service(&self, scope: &Scope) -> Result<(), VerifyError> {
        if scope.service == self.service {
            return Ok(());
        }
        Err(VerifyError::Service { expected: self.service.clone() })
    }

    fn check_signature(
        &self,
        parts: &Parts,
        signer: Signer<'_>,
        canonical: &str,
        given: &[u8],
    ) -> Result<(), VerifyError> {
        let (key, is_cached) = self.signing_key(&signer);
        let holds = |canonical: &str| -> bool {
            signature(&key, canonical, signer.date, signer.scope).as_ref().ct_eq(given).into()
        };
        let as_sent = || with_path_as_sent(canonical, &parts.uri).filter(|_| signer.scope.service == S3);
        let unsorted = || with_values_as_sent(canonical, &parts.uri).is_some_and(|canonical| holds(&canonical));
        if !holds(canonical) && !as_sent().is_some_and(|canonical| holds(&canonical)) && !unsorted() {
            return Err(VerifyError::Mismatch);
        }
        if !is_cached {
            self.keys.insert(signer.access_key, signer.secret, signer.date.day(), signer.scope, key);
        }
        Ok(())
    }

    /// The key that signs this signer's requests, and whether it was cached.
    fn signing_key(&self, signer: &Signer<'_>) -> (Arc<SigningKey>, bool) {
        let Signer { access_key, secret, date, scope } = signer;
        match self.keys.get(access_key, secret, date.day(), scope) {
            Some(key) => (key, true),
            None => (Arc::new(SigningKey::derive(secret, date.day(), scope)), false),
        }
    }
}

/// The expected signer, with the time and scope of its signature.
struct Signer<'a> {
    access_key: &'a str,
    secret: &'a SecretKey,
    date: &'a AmzDate,
    scope: &'a Scope,
}

pub(crate) fn check_skew(date: &AmzDate, now_unix_ms: u64) -> Result<(), VerifyError> {
    let skew_ms = date.distance_ms(now_unix_ms);
    if skew_ms > SKEW_MS_MAX { Err(VerifyError::Skewed { skew_ms }) } else { Ok(()) }
}

/// The headers that the signature must cover, because they determine the meaning of the request or its time of signing.
fn must_be_signed(parts: &Parts) -> impl Iterator<Item = &str> {
    let names = parts.headers.keys().map(|name| name.as_str());
    let amz = names.filter(|name| name.starts_with("x-amz-") || name.starts_with(crate::OWN_HEADERS));
    let is_dated_by_http = parts.headers.contains_key(AUTHORIZATION) && !parts.headers.contains_key(DATE);
    std::iter::once("host").chain(is_dated_by_http.then_some("date")).chain(amz)
}

#[cfg(test)]
mod tests;
