//! Checks a request before any of it is used. The headers must be within their limits. The signature must have a
//! supported form, and must cover everything that can change the request's meaning. The encoding and the announced
//! length of the body are checked too.
//!
//! The signature is verified later, by the module `authentication`.
//!
//! Invariants: no response depends on whether a bucket, key or access key exists.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, DATE, TRANSFER_ENCODING};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use http_body::Body as _;
use meridian_http_listener::RequestBody;
use meridian_sigv4::{
    ALGORITHM, AmzDate, ChunkVerifier, Chunked, Claim, DATE_HEADER, PAYLOAD_HEADER, PayloadHash, SIGNATURE_PARAMETER,
    SIGNATURE_PARAMETER_V2, form_decoded, is_percent_encoded,
};
use meridian_upload_bodies::ChunkFrames;
use s3s::stream::DynByteStream;
use s3s::{Body, S3Error, S3ErrorCode, S3Result};

use crate::auth::signature_scope::{SERVICE, check_scope};
use crate::object::put::DECODED_LENGTH;
use crate::protocol::body_in::{BodyForm, InboundBody};
use crate::protocol::checksums::{ALGORITHMS, SDK_ALGORITHM, header};
use crate::protocol::context::RequestContext;
use crate::protocol::errors::{
    access_denied, error, error_with_status, header_not_implemented, invalid_argument, invalid_value,
    mechanism_not_offered,
};
use crate::protocol::operation::{Operation, Resource, parameters};
use crate::protocol::signature_fields::{SCHEME_V2, scheme_of};
use crate::protocol::subresources::{check_headers, check_minio_headers, check_query, refuse_unknown};
use crate::protocol::trailers::DeclaredTrailers;
use crate::protocol::xml_body::{UnreadDocument, XmlBudget, XmlPermit, check_digests, check_payload_hash};
use crate::server::config::GatewayLimits;

/// The longest validity of a presigned URL: seven days (S3).
const PRESIGNED_EXPIRY_S_MAX: u64 = 7 * 24 * 3600;
const QUERY_ERROR: &str = "AuthorizationQueryParametersError";
const CREDENTIAL_FORM: &str =
    "the Credential is mal-formed; expecting \"<YOUR-AKID>/YYYYMMDD/REGION/SERVICE/aws4_request\".";

/// The admission checks of one gateway, with their limits.
pub(crate) struct Admission {
    limits: GatewayLimits,
    /// Whether Signature Version 2 is accepted.
    signature_v2: bool,
    documents: XmlBudget,
}

/// How a request's body is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BodyKind {
    /// The body is not read.
    Ignored,
    Xml,
    Upload,
}

impl BodyKind {
    fn of(method: &Method, operation: Operation) -> Self {
        match operation {
            Operation::PutObject | Operation::CopyObject | Operation::UploadPart | Operation::UploadPartCopy => {
                Self::Upload
            }
            _ if [Method::PUT, Method::POST].contains(method) => Self::Xml,
            _ => Self::Ignored,
        }
    }
}

impl Admission {
    pub fn new(limits: &GatewayLimits, signature_v2: bool) -> Self {
        Self {
            limits: limits.clone(),
            signature_v2,
            documents: XmlBudget::new(limits.xml_bodies_size_max, limits.xml_body_size_max),
        }
    }

    /// Prepares the body of a request for reading. The request must have passed `admit_head`, and its signature must
    /// have been verified. An upload is returned as a stream. An XML document is returned unread, and is read during
    /// authorisation. `chunks` verifies the chunks of a signed body.
    ///
    /// # Errors
    /// The error response.
    pub fn admit_body(
        &self,
        parts: &Parts,
        operation: Operation,
        body: RequestBody,
        chunks: Option<ChunkVerifier>,
        context: &Arc<RequestContext>,
    ) -> S3Result<(Body, Option<UnreadDocument>)> {
        check_query(operation, parts.uri.query().unwrap_or_default())?;
        check_headers(&parts.headers)?;
        check_minio_headers(operation, &parts.headers)?;
        refuse_copy_source(parts, operation)?;
        if let Some(id) = parts.headers.get("x-meridian-if-file") {
            context.trace().note_file(String::from_utf8_lossy(id.as_bytes()).into_owned());
        }
        let kind = BodyKind::of(&parts.method, operation);
        if kind == BodyKind::Xml && is_chunked(parts) {
            let text = "must be UNSIGNED-PAYLOAD or a valid sha256 value: only uploads come in signed chunks";
            return Err(invalid_argument(PAYLOAD_HEADER, text));
        }
        if body.is_end_stream() {
            check_absent_body(parts, kind)?;
            return Ok((Body::empty(), None));
        }
        match kind {
            BodyKind::Ignored => Ok((Body::empty(), None)),
            BodyKind::Upload => Ok((self.upload(parts, body, chunks, context)?, None)),
            BodyKind::Xml => {
                let idle_max = self.limits.body_idle_timeout;
                let body = InboundBody::new(body, idle_max, BodyForm::Plain, Arc::clone(context));
                let (length, headers) = (announced_length(parts)?, body_headers(parts));
                let document = UnreadDocument { length, headers, body, budget: self.documents.clone() };
                Ok((Body::empty(), Some(document)))
            }
        }
    }

    /// Prepares the body of an upload for reading. The body is decoded while it is read, and is verified against its
    /// signed hash or its chunk signatures.
    ///
    /// # Errors
    /// `MissingContentLength` (411) for an `aws-chunked` body without a decoded length. The same error is returned for
    /// a body with a signed hash but no length, because a client that has hashed the body knows its length.
    fn upload(
        &self,
        parts: &Parts,
        body: RequestBody,
        chunks: Option<ChunkVerifier>,
        context: &Arc<RequestContext>,
    ) -> S3Result<Body> {
        let is_hashed = parts.headers.get(PAYLOAD_HEADER).is_some_and(|claim| claim != "UNSIGNED-PAYLOAD");
        if is_hashed && !is_chunked(parts) && !parts.headers.contains_key(CONTENT_LENGTH) {
            return Err(missing_length());
        }
        let form = form_of(parts, chunks)?;
        let body = InboundBody::new(body, self.limits.body_idle_timeout, form, Arc::clone(context));
        let stream: DynByteStream = Box::pin(body);
        Ok(Body::from(stream))
    }

    /// Checks the head of a request and returns its operation. If the `Authorization` header has a signature of the
    /// usual form (see `ordinary_claim`), the parsed signature is returned too, so that `authentication` does not parse
    /// it again.
    ///
    /// # Errors
    /// The error response.
    pub fn admit_head<'r>(&self, parts: &'r Parts, resource: Resource) -> S3Result<(Operation, Option<Claim<'r>>)> {
        let claim = self.check_head(parts)?;
        if claim.is_none() {
            check_scope(parts)?;
        }
        let query = parts.uri.query().unwrap_or_default();
        let operation = Operation::of(&parts.method, resource, query);
        Ok((operation.or_else(|refusal| refuse_unknown(query).and(Err(refusal)))?, claim))
    }

    /// Reads the body of an IAM, STS or S3 Control request. The body is needed to verify the signature, so it is read
    /// before the sender is authenticated. All requests share a memory budget for XML bodies. This body counts against
    /// that budget only once it is complete, so that slow clients can't occupy the budget.
    ///
    /// # Errors
    /// The error response.
    pub async fn form(
        &self,
        parts: &Parts,
        body: RequestBody,
        context: &Arc<RequestContext>,
    ) -> S3Result<(Bytes, XmlPermit)> {
        self.check_head(parts)?;
        let stream = InboundBody::new(body, self.limits.body_idle_timeout, BodyForm::Plain, Arc::clone(context));
        let length = announced_length(parts)?;
        let bytes = self.documents.read_unauthenticated(length, &parts.headers, stream, context).await?;
        Ok((bytes, self.documents.room(length, false).await?))
    }

    /// Returns the signature, if it is an ordinary one (see `ordinary_claim`).
    fn check_head<'r>(&self, parts: &'r Parts) -> S3Result<Option<Claim<'r>>> {
        self.check_size_and_path(parts)?;
        // Check `Content-MD5` first. Otherwise the signature check would report an unreadable `Content-MD5` as
        // `SignatureDoesNotMatch`.
        check_digest(&parts.headers)?;
        let claim = ordinary_claim(parts);
        match &claim {
            Some(claim) => check_signed(parts, claim.signed_headers(), &[])?,
            None => check_signature_form(parts, self.signature_v2)?,
        }
        Ok(claim)
    }

    /// # Errors
    /// `RequestHeaderSectionTooLarge`, `InvalidURI`.
    pub fn check_size_and_path(&self, parts: &Parts) -> S3Result<()> {
        let size: usize = parts.headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
        if size > self.limits.headers_size_max {
            let text = "Your request header section exceeds the maximum allowed size.";
            return Err(error(S3ErrorCode::RequestHeaderSectionTooLarge, text));
        }
        if !is_percent_encoded(parts.uri.path()) || query_names(parts).any(is_disguised) {
            return Err(error(S3ErrorCode::InvalidURI, "Couldn't parse the specified URI."));
        }
        Ok(())
    }

    /// Checks the head of a form upload from a browser, and prepares the body for reading.
    ///
    /// # Errors
    /// The error response.
    pub fn admit_form<B>(&self, parts: &Parts, body: B, context: &Arc<RequestContext>) -> S3Result<InboundBody<B>> {
        self.check_size_and_path(parts)?;
        check_headers(&parts.headers)?;
        check_minio_headers(Operation::PostObject, &parts.headers)?;
        if context.target.resource() == Resource::Object {
            Operation::of(&parts.method, Resource::Object, parts.uri.query().unwrap_or_default())?;
        }
        Ok(InboundBody::new(body, self.limits.body_idle_timeout, BodyForm::Plain, Arc::clone(context)))
    }
}

/// Verifies the digests of a request whose body is empty.
fn check_absent_body(parts: &Parts, kind: BodyKind) -> S3Result<()> {
    match kind {
        BodyKind::Xml => check_digests(&body_headers(parts), b""),
        BodyKind::Ignored | BodyKind::Upload => {
            check_payload_hash(&parts.headers, b"").map_err(|refused| match parts.headers.get(CONTENT_LENGTH) {
                // The signed hash belongs to a non-empty body, so the real mistake is the missing `Content-Length`.
                None if parts.method == Method::PUT => missing_length(),
                _ => refused,
            })
        }
    }
}

/// Refuses `x-amz-copy-source` on a request that can't copy. If the header were ignored, the client would assume that
/// the source was copied.
///
/// # Errors
/// `InvalidArgument`.
fn refuse_copy_source(parts: &Parts, operation: Operation) -> S3Result<()> {
    let Some(source) = parts.headers.get("x-amz-copy-source") else { return Ok(()) };
    let is_misplaced = match parts.method {
        Method::PUT => operation == Operation::RenameObject,
        Method::POST => query_names(parts).any(|name| name == "uploadId"),
        _ => true,
    };
    if !is_misplaced {
        return Ok(());
    }
    let text = "You can only specify a copy source header for copy requests.";
    Err(invalid_value("x-amz-copy-source", source.to_str().unwrap_or_default(), text))
}

/// Determines from the headers how an upload's body is encoded and verified.
fn form_of(parts: &Parts, chunks: Option<ChunkVerifier>) -> S3Result<BodyForm> {
    let claim = parts.headers.get(PAYLOAD_HEADER).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let Some(chunked) = Chunked::parse(claim) else {
        return Ok(PayloadHash::from_hex(claim).map_or(BodyForm::Plain, BodyForm::hashed));
    };
    if !parts.headers.contains_key(DECODED_LENGTH) {
        return Err(missing_length());
    }
    let frames = match (chunked, chunks) {
        (Chunked::UnsignedWithTrailer, _) => ChunkFrames::new(None),
        (_, Some(chunks)) => ChunkFrames::new(Some(chunks)),
        // Chunk signatures form a chain that starts with the signature of the request. This request has no signature
        // that can start such a chain.
        (_, None) => return Err(header_not_implemented(PAYLOAD_HEADER)),
    };
    Ok(BodyForm::Chunked(Box::new(frames), DeclaredTrailers::of(&parts.headers)))
}

/// Whether a body uses the `aws-chunked` encoding, with or without chunk signatures.
fn is_chunked(parts: &Parts) -> bool {
    parts.headers.get(PAYLOAD_HEADER).is_some_and(|value| value.as_bytes().starts_with(b"STREAMING-"))
}

/// Whether the name of a query parameter percent-encodes a character that needs no encoding, such as a letter. s3s
/// would decode such a name, while the checks in this crate would miss it. A client could then hide `versionId` or
/// `X-Amz-SignedHeaders` from these checks.
fn is_disguised(name: &str) -> bool {
    let is_needless = |digits: &str| {
        let byte = u8::from_str_radix(digits, 16);
        byte.is_ok_and(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'~'))
    };
    name.match_indices('%').any(|(at, _)| name.get(at + 1..at + 3).is_some_and(is_needless))
}

/// # Errors
/// `MissingContentLength` (411) if the request has no valid `Content-Length`, or has `Transfer-Encoding`. The length is
/// required, because memory for an XML body is reserved before the body is read.
fn announced_length(parts: &Parts) -> S3Result<u64> {
    let length = parts.headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
    match length {
        Some(length) if !parts.headers.contains_key(TRANSFER_ENCODING) => Ok(length),
        _ => Err(missing_length()),
    }
}

fn missing_length() -> S3Error {
    error(S3ErrorCode::MissingContentLength, "You must provide the Content-Length HTTP header.")
}

/// The headers to verify the body with. The checksum headers of CompleteMultipartUpload are removed, because they
/// describe the resulting object, not the body.
fn body_headers(parts: &Parts) -> HeaderMap {
    let mut headers = parts.headers.clone();
    if parts.method == Method::POST && query_names(parts).any(|name| name == "uploadId") {
        for algorithm in ALGORITHMS {
            headers.remove(header(algorithm));
        }
        headers.remove(SDK_ALGORITHM);
    }
    headers
}

fn query_pairs(parts: &Parts) -> impl Iterator<Item = (&str, &str)> {
    parameters(parts.uri.query().unwrap_or_default())
}

fn query_names(parts: &Parts) -> impl Iterator<Item = &str> {
    query_pairs(parts).map(|(name, _)| name)
}

/// Parses the signature that most requests have: a well-formed `Authorization` header of version 4 for this service,
/// with `x-amz-date` and without a second signature in the query. Returns `None` for all other requests. For those,
/// `check_signature_form` and `check_scope` find the error that S3 would return, if there is one.
fn ordinary_claim(parts: &Parts) -> Option<Claim<'_>> {
    let is_signature = |name| matches!(name, SIGNATURE_PARAMETER | SIGNATURE_PARAMETER_V2 | "AWSAccessKeyId");
    if query_names(parts).any(is_signature) || !parts.headers.contains_key(DATE_HEADER) {
        return None;
    }
    Claim::parse(parts).ok().filter(|claim| claim.scope().service == SERVICE && !claim.access_key().contains('/'))
}

fn check_signature_form(parts: &Parts, signature_v2: bool) -> S3Result<()> {
    let authorization = parts.headers.get(AUTHORIZATION);
    let presigned = query_names(parts).any(|name| name == SIGNATURE_PARAMETER);
    let presigned_v2 = query_names(parts).any(|name| name == SIGNATURE_PARAMETER_V2 || name == "AWSAccessKeyId");
    if [authorization.is_some(), presigned, presigned_v2].into_iter().filter(|is_there| *is_there).count() > 1 {
        return Err(invalid_argument("Authorization", "only one auth mechanism is allowed"));
    }
    if presigned_v2 || scheme_of(&parts.headers, &parts.uri).is_some_and(|(scheme, _)| scheme == SCHEME_V2) {
        return if signature_v2 { Ok(()) } else { Err(mechanism_not_offered()) };
    }
    match authorization {
        Some(value) if value.is_empty() => Err(access_denied()),
        Some(value) => {
            let text = value.to_str().map_err(|_| access_denied())?;
            let fields = text.strip_prefix(ALGORITHM).filter(|fields| fields.starts_with([' ', '\t']));
            let fields = fields.ok_or_else(mechanism_not_offered)?;
            let signed = fields.split(',').find_map(|field| field.trim_start().strip_prefix("SignedHeaders="));
            let malformed = || error(S3ErrorCode::AuthorizationHeaderMalformed, "SignedHeaders is missing.");
            let signed = signed.ok_or_else(malformed)?;
            let credential = fields.split(',').find_map(|field| field.trim().strip_prefix("Credential="));
            if credential.is_some_and(|credential| !is_credential(credential)) {
                let text = format!("The authorization header is malformed; {CREDENTIAL_FORM}");
                return Err(error(S3ErrorCode::AuthorizationHeaderMalformed, text));
            }
            check_date(&parts.headers, signed)?;
            check_signed(parts, &signed.split(';').collect::<Vec<_>>(), &[])
        }
        None if presigned => {
            let value = |wanted: &str| query_pairs(parts).find(|(name, _)| *name == wanted).map(|(_, value)| value);
            let decoded = |wanted: &str| value(wanted).and_then(form_decoded);
            if value("X-Amz-Credential").is_some() && !decoded("X-Amz-Credential").is_some_and(|it| is_credential(&it))
            {
                return Err(query_error(&format!("Error parsing the X-Amz-Credential parameter; {CREDENTIAL_FORM}")));
            }
            if value("X-Amz-Date").is_some() && decoded("X-Amz-Date").is_none_or(|it| AmzDate::parse(&it).is_err()) {
                return Err(query_error("X-Amz-Date must be in the ISO8601 Long Format \"yyyyMMdd'T'HHmmss'Z'\""));
            }
            if let Some(expires_s) = value("X-Amz-Expires") {
                check_expiry(expires_s.parse().unwrap_or(0))?;
            }
            // A missing `X-Amz-SignedHeaders` is reported later, by `check_scope`.
            let Some(signed) = value("X-Amz-SignedHeaders") else { return Ok(()) };
            let signed = signed.replace("%3B", ";").replace("%3b", ";");
            // A URL is presigned before its body is known, so the request may send `x-amz-content-sha256` without
            // signing it.
            check_signed(parts, &signed.split(';').collect::<Vec<_>>(), &[PAYLOAD_HEADER])
        }
        // The request is anonymous. Authorisation (`guard`) decides later whether it is allowed.
        None => Ok(()),
    }
}

/// Whether a credential has five fields and a date of eight digits. s3s would panic on an invalid date.
fn is_credential(text: &str) -> bool {
    let mut fields = text.split('/');
    let day = fields.nth(1).unwrap_or_default();
    day.len() == 8 && day.bytes().all(|byte| byte.is_ascii_digit()) && fields.count() == 3
}

fn query_error(text: &str) -> S3Error {
    error_with_status(QUERY_ERROR, StatusCode::BAD_REQUEST, text)
}

fn check_expiry(expires_s: u64) -> S3Result<()> {
    if (1..=PRESIGNED_EXPIRY_S_MAX).contains(&expires_s) {
        return Ok(());
    }
    let text = "X-Amz-Expires must be between 1 and 604800 seconds.";
    Err(error_with_status(QUERY_ERROR, StatusCode::FORBIDDEN, text))
}

/// # Errors
/// `AccessDenied` if the request does not state when it was signed. S3 returns the same error.
fn check_date(headers: &HeaderMap, signed: &str) -> S3Result<()> {
    let is_dated = match headers.get(DATE_HEADER) {
        Some(date) => date.to_str().is_ok_and(|text| AmzDate::parse(text).is_ok()),
        None => {
            let is_date = |date: &HeaderValue| date.to_str().is_ok_and(|text| AmzDate::parse_http(text).is_ok());
            signed.split(';').any(|name| name == "date") && headers.get(DATE).is_some_and(is_date)
        }
    };
    if is_dated {
        return Ok(());
    }
    Err(error(S3ErrorCode::AccessDenied, "AWS authentication requires a valid Date or x-amz-date header"))
}

/// Refuses an empty or unreadable `Content-MD5`. s3s would treat an empty one as absent.
fn check_digest(headers: &HeaderMap) -> S3Result<()> {
    let is_unreadable = |value: &HeaderValue| value.is_empty() || value.to_str().is_err();
    if headers.get("content-md5").is_some_and(is_unreadable) {
        return Err(error(S3ErrorCode::InvalidDigest, "The Content-MD5 you specified was invalid."));
    }
    Ok(())
}

/// `host` and every `x-amz-*` header change what a request means, so the signature must cover all of them.
///
/// A name in `SignedHeaders` counts only if it is spelled as in the canonical request. If the name contains capitals or
/// spaces, the signature might not cover the header. The same is true if the value of the header is not UTF-8. If such
/// a header were accepted, anyone could add it to a captured request.
fn check_signed(parts: &Parts, signed: &[&str], exempt: &[&str]) -> S3Result<()> {
    let amz = parts.headers.keys().map(|name| name.as_str()).filter(|name| name.starts_with("x-amz-"));
    let unsigned = std::iter::once("host").chain(amz).find(|name| !signed.contains(name) && !exempt.contains(name));
    if let Some(name) = unsigned {
        let mut denied = access_denied();
        denied.set_message(format!("There were headers present in the request which were not signed: {name}"));
        return Err(denied);
    }
    if signed.iter().all(|name| is_covered(parts, name)) {
        return Ok(());
    }
    Err(S3Error::new(S3ErrorCode::SignatureDoesNotMatch))
}

/// Whether the canonical request has a line for the header `name`, which is listed in `SignedHeaders`.
fn is_covered(parts: &Parts, name: &str) -> bool {
    if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        // Refuse capitals explicitly, because the lookup in `HeaderMap` below ignores case.
        return false;
    }
    let values = parts.headers.get_all(name);
    let is_text = |value: &HeaderValue| std::str::from_utf8(value.as_bytes()).is_ok();
    match values.iter().next() {
        Some(_) => values.iter().all(is_text),
        // HTTP/2 has no `Host` header. It carries the host in the URI's authority.
        None => name == "host" && parts.uri.authority().is_some(),
    }
}

#[cfg(test)]
mod tests;
