//! Signature Version 2: an HMAC-SHA1 over the method, three standard headers, every `x-amz-*` header and the resource.
//! boto3 still uses it for presigned URLs and browser forms when no region is configured.
//!
//! As defined by S3, the signature does not cover the host or the body. It also does not cover ordinary query
//! parameters such as `prefix`.
//!
//! Invariants: every `x-amz-*` header and every sub-resource is signed, so that none can be added, removed or changed;
//! the time is checked before a signature is computed; signatures are compared in constant time.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/userguide/RESTAuthentication.html>

use std::collections::BTreeSet;

use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use http::HeaderName;
use http::header::AUTHORIZATION;
use http::request::Parts;
use subtle::ConstantTimeEq;

use crate::canonical::{parameter, text_of, trimmed};
use crate::date::AmzDate;
use crate::key::SecretKey;
use crate::percent::form_decoded;
use crate::verify::{VerifyError, check_skew, http_date, single};

const SCHEME: &str = "AWS ";
const DATE: HeaderName = HeaderName::from_static(crate::DATE_HEADER);

/// Parameters that name a part of a bucket or object, or determine the operation.
pub const SUBRESOURCES: [&str; 44] = [
    "abac",
    "accelerate",
    "acl",
    "analytics",
    "annotation",
    "append",
    "attributes",
    "cors",
    "delete",
    "encryption",
    "intelligent-tiering",
    "inventory",
    "legal-hold",
    "lifecycle",
    "location",
    "logging",
    "metadataAnnotationTable",
    "metadataConfiguration",
    "metadataInventoryTable",
    "metadataJournalTable",
    "metadataTable",
    "metrics",
    "notification",
    "object-lock",
    "ownershipControls",
    "partNumber",
    "policy",
    "policyStatus",
    "publicAccessBlock",
    "renameObject",
    "replication",
    "requestPayment",
    "restore",
    "retention",
    "select",
    "session",
    "tagging",
    "torrent",
    "uploadId",
    "uploads",
    "versionId",
    "versioning",
    "versions",
    "website",
];
/// Parameters that are signed although they are not sub-resources.
const SIGNED_TOO: [&str; 3] = ["defaultObjectAcl", "select-type", "storageClass"];
/// The prefix of the parameters that override headers of the response. These parameters are signed too.
const OVERRIDES: &str = "response-";

/// The Version 2 signature of a request, parsed but not verified yet.
pub struct ClaimV2 {
    access_key: String,
    signature: Vec<u8>,
    time: Time,
}

enum Time {
    /// Time of signing, for an `Authorization` header.
    Signed(AmzDate),
    /// Time of expiry of a URL, in seconds since 1970.
    Expires(u64),
}

impl ClaimV2 {
    /// `None` for a request without a signature of this version.
    ///
    /// # Errors
    /// `Malformed` and `Date` for a part that is missing or invalid.
    pub fn parse(parts: &Parts) -> Result<Option<Self>, VerifyError> {
        let authorization = single(&parts.headers, AUTHORIZATION, VerifyError::Malformed)?;
        let (access_key, signature, time) = match authorization.and_then(|value| value.strip_prefix(SCHEME)) {
            Some(fields) => {
                let (access_key, signature) = fields.trim().rsplit_once(':').ok_or(VerifyError::Malformed)?;
                (access_key.to_owned(), signature.to_owned(), Time::Signed(date_of(parts)?))
            }
            None => {
                let fields = [crate::SIGNATURE_PARAMETER_V2, "AWSAccessKeyId", "Expires"];
                match fields.map(|name| parameter(&parts.uri, name)) {
                    [None, None, _] => return Ok(None),
                    [Some(signature), Some(access_key), Some(expires)] => {
                        let expires_s = expires.parse().map_err(|_| VerifyError::Malformed)?;
                        (access_key, signature, Time::Expires(expires_s))
                    }
                    _ => return Err(VerifyError::Malformed),
                }
            }
        };
        let signature = BASE64.decode(signature).map_err(|_| VerifyError::Mismatch)?;
        Ok(Some(Self { access_key, signature, time }))
    }

    pub fn access_key(&self) -> &str {
        &self.access_key
    }

    /// Verifies the signature at the server's time `now_unix_ms`. `parts` must be the request from which the signature
    /// was parsed. `host_bucket` is the bucket name if the request names the bucket in the host name instead of the
    /// path.
    ///
    /// # Errors
    /// `Expired` or `Skewed` if the time check fails. `Mismatch` for a wrong secret, and for any change of the
    /// request after it was signed. `Unsigned` for any `x-meridian-*` header, because this version can't sign it.
    pub fn verify(
        &self,
        parts: &Parts,
        host_bucket: Option<&str>,
        secret: &SecretKey,
        now_unix_ms: u64,
    ) -> Result<(), VerifyError> {
        let date = match &self.time {
            Time::Signed(date) => {
                check_skew(date, now_unix_ms)?;
                // `x-amz-date` is signed with the other `x-amz-*` headers. If `x-amz-date` is present, the `Date` line
                // of the signed text stays empty.
                let is_amz = parts.headers.contains_key(DATE);
                let date = parts.headers.get(http::header::DATE).filter(|_| !is_amz);
                date.map(|date| text_of(date).into_owned()).unwrap_or_default()
            }
            Time::Expires(expires_s) if now_unix_ms > expires_s.saturating_mul(1000) => {
                return Err(VerifyError::Expired);
            }
            Time::Expires(expires_s) => expires_s.to_string(),
        };
        if let Some(name) = parts.headers.keys().find(|name| name.as_str().starts_with(crate::OWN_HEADERS)) {
            return Err(VerifyError::Unsigned(name.to_string()));
        }
        let is_url = matches!(self.time, Time::Expires(_));
        let head = signed_head(parts, &date, is_url).ok_or(VerifyError::Mismatch)?;
        let holds = |path: &str| {
            let text = resource(path, parts.uri.query(), host_bucket).map(|resource| format!("{head}{resource}"));
            text.is_some_and(|text| sign(secret, &text).as_ref().ct_eq(&self.signature).into())
        };
        let path = parts.uri.path();
        // For a request to a bucket, clients sign the path with a trailing slash, but may send it without the slash.
        let is_bucket = host_bucket.is_none() && path.len() > 1 && !path[1..].contains('/');
        if holds(path) || (is_bucket && holds(&format!("{path}/"))) { Ok(()) } else { Err(VerifyError::Mismatch) }
    }
}

/// Whether `signature` is valid for the `policy` of a browser form. Pass both values exactly as the form sent them.
pub fn verify_policy_v2(secret: &SecretKey, policy: &str, signature: &str) -> bool {
    BASE64.decode(signature).is_ok_and(|given| sign(secret, policy).as_ref().ct_eq(&given).into())
}

fn sign(secret: &SecretKey, text: &str) -> hmac::Tag {
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.expose().as_bytes());
    hmac::sign(&key, text.as_bytes())
}

fn date_of(parts: &Parts) -> Result<AmzDate, VerifyError> {
    match single(&parts.headers, DATE, VerifyError::Date)? {
        Some(date) => AmzDate::parse_http(date).or_else(|_| AmzDate::parse(date)).map_err(|_| VerifyError::Date),
        None => http_date(&parts.headers),
    }
}

/// The part of the signed text before the resource. A presigned URL may carry headers as query parameters, so that the
/// client does not have to send these headers. If the request has both a header and a parameter of the same name, the
/// header takes precedence.
fn signed_head(parts: &Parts, date: &str, is_url: bool) -> Option<String> {
    let mut parameters = Vec::new();
    for pair in parts.uri.query().filter(|_| is_url).unwrap_or_default().split('&') {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        parameters.push((form_decoded(name)?.to_ascii_lowercase(), form_decoded(value)?));
    }
    let value_of = |wanted: &str| {
        let sent = parts.headers.get_all(wanted).iter().map(|value| trimmed(&text_of(value)).to_owned());
        let mut values: Vec<String> = sent.collect();
        if values.is_empty() {
            values.extend(parameters.iter().filter(|(name, _)| name == wanted).map(|(_, value)| value.clone()));
        }
        values.join(",")
    };
    let mut text = format!("{}\n{}\n{}\n{date}\n", parts.method, value_of("content-md5"), value_of("content-type"));
    let names = parts.headers.keys().map(HeaderName::as_str).chain(parameters.iter().map(|(name, _)| name.as_str()));
    for name in names.filter(|name| name.starts_with("x-amz-")).collect::<BTreeSet<_>>() {
        text.extend([name, ":", &value_of(name), "\n"]);
    }
    Some(text)
}

/// Builds the resource part of the signed text: the path as transmitted, followed by the signed parameters with their
/// values decoded.
fn resource(path: &str, query: Option<&str>, host_bucket: Option<&str>) -> Option<String> {
    let mut text = host_bucket.map(|bucket| format!("/{bucket}")).unwrap_or_default();
    text.push_str(path);
    let mut signed: Vec<&str> = query.unwrap_or_default().split('&').filter(|pair| is_signed(pair)).collect();
    signed.sort_by_key(|pair| pair.split('=').next());
    for (position, pair) in signed.into_iter().enumerate() {
        text.push(if position == 0 { '?' } else { '&' });
        match pair.split_once('=') {
            Some((name, value)) => text.extend([name, "=", &form_decoded(value)?]),
            None => text.push_str(pair),
        }
    }
    Some(text)
}

fn is_signed(pair: &str) -> bool {
    let name = pair.split('=').next().unwrap_or_default();
    SUBRESOURCES.contains(&name) || SIGNED_TOO.contains(&name) || name.starts_with(OVERRIDES)
}

#[cfg(test)]
mod tests;
