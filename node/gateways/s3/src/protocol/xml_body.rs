//! Reads small request bodies: the XML documents of DeleteObjects, CompleteMultipartUpload and the bucket settings.
//! Each body is read completely, within a shared memory budget, before it is passed to s3s, the library that parses S3
//! requests. Left to itself, s3s would read a body without a time limit, accept a DTD, and respond 500 to a wrong hash.
//!
//! Invariants: every buffered byte is counted. Bodies of authenticated requests count against the shared budget, and
//! other bodies against the separate limit for unauthenticated requests. A body is passed on only if every digest in
//! the request is correct.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt};
use http::HeaderMap;
use md5::{Digest, Md5};
use meridian_http_listener::{RequestBody, Stall, UNAUTHENTICATED_BODY_TIMEOUT};
use meridian_object::Hasher;
use meridian_sigv4::{PAYLOAD_HEADER, PayloadHash};
use parking_lot::Mutex;
use s3s::{S3ErrorCode, S3Result, StdError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::protocol::body_in::{BrokenBody, InboundBody};
use crate::protocol::checksums::promised;
use crate::protocol::context::{BodyFault, RequestContext};
use crate::protocol::errors::{error, invalid_request, malformed_xml, slow_down};
use crate::protocol::object_errors::fault_error;

/// The number of bytes that one semaphore permit of the memory budget represents.
const BUDGET_UNIT_BYTES: usize = 1024;
/// How long a request waits for memory before it fails with `SlowDown`.
const BUDGET_WAIT: Duration = Duration::from_secs(5);

/// The SHA-256 hash of an empty body.
const HASH_OF_NOTHING: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
/// Administrators have an additional reserve, whose size is the shared budget divided by this number. The reserve is
/// always large enough for one body of the maximum size.
const RESERVED_PART: usize = 8;

/// Memory for XML bodies, shared by all authenticated requests of a gateway.
#[derive(Clone)]
pub(crate) struct XmlBudget {
    units: Arc<Semaphore>,
    reserved: Arc<Semaphore>,
    /// What is left of the share of each account that has a body in memory.
    shares: Arc<Mutex<BTreeMap<String, Weak<Semaphore>>>>,
    share_units: usize,
    body_size_max: usize,
}

/// Memory reserved for one body; held while its request runs.
pub(crate) struct XmlPermit {
    _memory: OwnedSemaphorePermit,
    _share: Option<OwnedSemaphorePermit>,
}

impl XmlBudget {
    pub fn new(bodies_size_max: usize, body_size_max: usize) -> Self {
        let units = bodies_size_max.max(body_size_max).div_ceil(BUDGET_UNIT_BYTES);
        let reserved = units.div_ceil(RESERVED_PART).max(body_size_max.div_ceil(BUDGET_UNIT_BYTES));
        let share_units = (units / 2).max(body_size_max.div_ceil(BUDGET_UNIT_BYTES));
        let (units, reserved) = (Arc::new(Semaphore::new(units)), Arc::new(Semaphore::new(reserved)));
        Self { units, reserved, shares: Arc::default(), share_units, body_size_max }
    }

    /// Like `room`, for a body that may arrive slowly. One account gets at most half of the budget.
    async fn room_of(&self, account: &str, length: u64) -> S3Result<XmlPermit> {
        let share = {
            let mut shares = self.shares.lock();
            shares.retain(|_, share| share.strong_count() > 0);
            shares.get(account).and_then(Weak::upgrade).unwrap_or_else(|| {
                let share = Arc::new(Semaphore::new(self.share_units));
                shares.insert(account.to_owned(), Arc::downgrade(&share));
                share
            })
        };
        let share = acquire(share, self.units_of(length)?).await?;
        Ok(XmlPermit { _share: Some(share), ..self.room(length, false).await? })
    }

    fn units_of(&self, length: u64) -> S3Result<u32> {
        Ok(u32::try_from(self.checked(length)?.div_ceil(BUDGET_UNIT_BYTES)).expect("a body's limit is far below 4 TiB"))
    }

    /// Reserves memory for a body whose announced size is `length` bytes. If the shared budget is exhausted,
    /// administrators use their own reserve.
    ///
    /// # Errors
    /// `MaxMessageLengthExceeded`, `SlowDown`.
    pub async fn room(&self, length: u64, is_admin: bool) -> S3Result<XmlPermit> {
        let units = self.units_of(length)?;
        let memory = match Arc::clone(&self.units).try_acquire_many_owned(units) {
            Ok(permit) => permit,
            Err(_) => acquire(Arc::clone(if is_admin { &self.reserved } else { &self.units }), units).await?,
        };
        Ok(XmlPermit { _memory: memory, _share: None })
    }

    /// Reads the body of a request that is not authenticated yet. Its bytes count against the memory limit for
    /// unauthenticated requests.
    ///
    /// # Errors
    /// `MaxMessageLengthExceeded`, `SlowDown`, and those of `read_document`.
    pub async fn read_unauthenticated<S>(
        &self,
        length: u64,
        headers: &HeaderMap,
        body: S,
        context: &RequestContext,
    ) -> S3Result<Bytes>
    where
        S: Stream<Item = Result<Bytes, StdError>> + Unpin,
    {
        if !context.hold(self.checked(length)?) {
            return Err(slow_down("Please reduce your request rate: too many unsigned bodies are being read."));
        }
        let read = Stall::limit(UNAUTHENTICATED_BODY_TIMEOUT, read_document(length, headers, body)).await;
        read.ok_or_else(|| fault_error(&BodyFault::Idle))?
    }

    fn checked(&self, length: u64) -> S3Result<usize> {
        let length = usize::try_from(length).ok().filter(|length| *length <= self.body_size_max);
        length.ok_or_else(|| error(S3ErrorCode::MaxMessageLengthExceeded, "Your request was too big."))
    }
}

async fn acquire(budget: Arc<Semaphore>, units: u32) -> S3Result<OwnedSemaphorePermit> {
    match tokio::time::timeout(BUDGET_WAIT, budget.acquire_many_owned(units)).await {
        Ok(permit) => Ok(permit.expect("the budget is never closed")),
        Err(_) => Err(slow_down("Please reduce your request rate: the memory for XML is in use.")),
    }
}

/// An XML request body that has not been read yet. It is read only after the request's signature was checked, so that
/// only authenticated senders use the shared memory budget.
pub(crate) struct UnreadDocument {
    pub length: u64,
    /// The request headers that contain the body's digests.
    pub headers: HeaderMap,
    pub body: InboundBody<RequestBody>,
    pub budget: XmlBudget,
}

impl UnreadDocument {
    /// Reads the body. Its memory stays reserved while the returned permit is held. An anonymous request gets no
    /// permit, because it does not use the shared budget.
    ///
    /// # Errors
    /// Those of `XmlBudget::room` and `read_document`.
    pub async fn read(self, context: &RequestContext) -> S3Result<(Bytes, Option<XmlPermit>)> {
        let Self { length, headers, body, budget } = self;
        match context.principal() {
            Some(principal) => {
                let room = match principal.is_admin() {
                    true => budget.room(length, true).await?,
                    false => budget.room_of(principal.owner(), length).await?,
                };
                Ok((read_document(length, &headers, body).await?, Some(room)))
            }
            None => Ok((budget.read_unauthenticated(length, &headers, body, context).await?, None)),
        }
    }
}

/// Reads a body whose announced size is `length` bytes. The memory for the body must already be reserved.
///
/// # Errors
/// `IncompleteBody`, `RequestTimeout`, and those of `check_digests`.
pub(crate) async fn read_document<S>(length: u64, headers: &HeaderMap, mut body: S) -> S3Result<Bytes>
where
    S: Stream<Item = Result<Bytes, StdError>> + Unpin,
{
    let length = usize::try_from(length).unwrap_or(usize::MAX);
    let mut bytes = BytesMut::new(); // grows with the received bytes, not with the announced length
    while let Some(piece) = body.next().await {
        let piece = piece.map_err(|failure| match failure.downcast_ref::<BrokenBody>() {
            Some(broken) => fault_error(&broken.0),
            None => fault_error(&BodyFault::Incomplete),
        })?;
        if bytes.len() + piece.len() > length {
            return Err(fault_error(&BodyFault::TooLong));
        }
        bytes.extend_from_slice(&piece);
    }
    if bytes.len() < length {
        return Err(fault_error(&BodyFault::Incomplete));
    }
    let bytes = bytes.freeze();
    check_digests(headers, &bytes)?;
    Ok(bytes)
}

/// # Errors
/// `XAmzContentSHA256Mismatch`.
pub(crate) fn check_payload_hash(headers: &HeaderMap, bytes: &[u8]) -> S3Result<()> {
    let claimed = headers.get(PAYLOAD_HEADER).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if bytes.is_empty() && claimed == HASH_OF_NOTHING {
        // Most requests have no body, so this shortcut avoids computing a hash for them.
        return Ok(());
    }
    match PayloadHash::from_hex(claimed).is_some_and(|claimed| claimed != PayloadHash::of(bytes)) {
        true => Err(fault_error(&BodyFault::PayloadHash)),
        false => Ok(()),
    }
}

/// # Errors
/// `XAmzContentSHA256Mismatch`, `BadDigest`, `InvalidDigest`, `MalformedXML`.
pub(crate) fn check_digests(headers: &HeaderMap, bytes: &[u8]) -> S3Result<()> {
    check_payload_hash(headers, bytes)?;
    if let Some(value) = headers.get("content-md5") {
        let text = value.to_str().unwrap_or_default();
        if content_md5(text)? != <[u8; 16]>::from(Md5::digest(bytes)) {
            return Err(error(S3ErrorCode::BadDigest, "The Content-MD5 you specified did not match what we received."));
        }
    }
    if let Some(promised) = promised(headers)? {
        let expected = promised.value.ok_or_else(|| invalid_request("Only uploads may use a trailer."))?;
        let mut hasher = Hasher::new(promised.algorithm);
        hasher.update(bytes);
        if hasher.finish() != expected {
            let text = "The checksum you specified did not match the calculated checksum.";
            return Err(error(S3ErrorCode::BadDigest, text));
        }
    }
    if has_declaration(bytes) {
        let text = "The XML you provided must not hold a document type, an entity or a CDATA section.";
        return Err(error(S3ErrorCode::MalformedXML, text));
    }
    // s3s accepts any bytes in an XML comment, but the authorisation check (`Guard`) can parse only UTF-8. Refuse other
    // bytes, so that s3s never acts on a document that the check could not read.
    if std::str::from_utf8(bytes).is_err() {
        return Err(malformed_xml());
    }
    Ok(())
}

/// Parses `Content-MD5`, which must be the base64 encoding of 16 bytes.
///
/// # Errors
/// `InvalidDigest` for anything else.
pub(crate) fn content_md5(text: &str) -> S3Result<[u8; 16]> {
    let value = BASE64.decode(text).ok().and_then(|bytes| <[u8; 16]>::try_from(bytes).ok());
    value.ok_or_else(|| error(S3ErrorCode::InvalidDigest, "The Content-MD5 you specified was invalid."))
}

/// Whether the document has a `<!` that does not begin a comment (DTD, entity, CDATA). s3s would silently skip such a
/// section, even if it contains a key name.
fn has_declaration(bytes: &[u8]) -> bool {
    let mut rest = bytes;
    while let Some(at) = rest.windows(2).position(|pair| pair == b"<!") {
        rest = &rest[at + 2..];
        if !rest.starts_with(b"--") {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderValue;

    fn headers(pairs: &[(&'static str, String)]) -> HeaderMap {
        let value = |text: &String| HeaderValue::from_str(text).unwrap();
        pairs.iter().map(|(name, text)| (http::HeaderName::from_static(name), value(text))).collect()
    }

    fn code(result: S3Result<()>) -> String {
        result.err().map_or("ok".to_owned(), |error| error.code().as_str().to_owned())
    }

    #[tokio::test(start_paused = true)]
    async fn one_account_leaves_memory_for_the_documents_of_others() {
        let budget = XmlBudget::new(4 << 10, 1 << 10);
        let held = [budget.room_of("ann", 1024).await.unwrap(), budget.room_of("ann", 1024).await.unwrap()];
        assert!(budget.room_of("ann", 1).await.is_err() && budget.room_of("bob", 1024).await.is_ok());
        drop(held);
        assert!(budget.room_of("ann", 1024).await.is_ok() && budget.shares.lock().len() == 1);
    }

    #[test]
    fn digests_of_a_document_are_checked() {
        let body = b"<Delete/>";
        let md5 = |bytes: &[u8]| BASE64.encode(Md5::digest(bytes));
        let crc = |bytes: &[u8]| {
            let mut hasher = Hasher::new(meridian_object::ChecksumAlgorithm::Crc32);
            hasher.update(bytes);
            BASE64.encode(hasher.finish())
        };
        for (pairs, expected) in [
            (vec![], "ok"),
            (vec![(PAYLOAD_HEADER, PayloadHash::of(body).to_string()), ("content-md5", md5(body))], "ok"),
            (vec![(PAYLOAD_HEADER, "UNSIGNED-PAYLOAD".to_owned()), ("x-amz-checksum-crc32", crc(body))], "ok"),
            (vec![(PAYLOAD_HEADER, PayloadHash::of(b"x").to_string())], "XAmzContentSHA256Mismatch"),
            (vec![("content-md5", md5(b"x"))], "BadDigest"),
            (vec![("content-md5", "x".to_owned())], "InvalidDigest"),
            (vec![("x-amz-checksum-crc32", crc(b"x"))], "BadDigest"),
            (vec![("x-amz-trailer", "x-amz-checksum-crc32".to_owned())], "InvalidRequest"),
        ] {
            assert_eq!(code(check_digests(&headers(&pairs), body)), expected, "{pairs:?}");
        }
    }

    #[test]
    fn declarations_are_malformed_and_comments_are_not() {
        for (xml, expected) in [
            ("<Delete><!-- a --><Object/></Delete>", "ok"),
            ("<!DOCTYPE a [<!ENTITY b \"c\">]><a>&b;</a>", "MalformedXML"),
            ("<a><![CDATA[key]]></a>", "MalformedXML"),
            ("<!-- --><!entity>", "MalformedXML"),
            ("<!", "MalformedXML"),
        ] {
            assert_eq!(code(check_digests(&HeaderMap::new(), xml.as_bytes())), expected, "{xml}");
        }
    }

    #[test]
    fn a_document_that_the_guard_could_not_read_is_malformed() {
        let document = b"<Delete><!--\xff--><Object><Key>a</Key></Object></Delete>";
        assert_eq!(code(check_digests(&HeaderMap::new(), document)), "MalformedXML");
    }

    fn pieces(pieces: &'static [&'static [u8]]) -> impl Stream<Item = Result<Bytes, StdError>> + Unpin {
        futures::stream::iter(pieces.iter().map(|piece| Ok(Bytes::from_static(piece))))
    }

    #[tokio::test]
    async fn a_body_must_match_its_announced_length_and_fit_the_size_limit() {
        let read = async |length, body| read_document(length, &HeaderMap::new(), pieces(body)).await;
        assert_eq!(read(4, &[b"<a", b"/>"]).await.unwrap(), "<a/>");
        let failed = async |length, body| read(length, body).await.err().unwrap().code().as_str().to_owned();
        assert_eq!(failed(5, &[b"<a/>"]).await, "IncompleteBody");
        assert_eq!(failed(3, &[b"<a/>"]).await, "IncompleteBody");
        let budget = XmlBudget::new(10_000, 1000);
        for length in [1001, u64::MAX] {
            let refused = budget.room(length, true).await.err().unwrap();
            assert_eq!(refused.code().as_str(), "MaxMessageLengthExceeded");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn documents_beyond_the_budget_get_slow_down() {
        let budget = XmlBudget::new(1024, 1024);
        let held = budget.room(4, false).await.unwrap();
        assert_eq!(budget.room(4, false).await.err().unwrap().code().as_str(), "SlowDown");
        assert!(budget.room(4, true).await.is_ok(), "the administrators' reserve was not used");
        drop(held);
        assert!(budget.room(4, false).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn reading_an_unauthenticated_body_needs_a_slot_and_has_a_deadline() {
        let budget = XmlBudget::new(1024, 1024);
        let context = RequestContext::new("1".to_owned(), None);
        let read = async || {
            let never = futures::stream::pending::<Result<Bytes, StdError>>();
            let read = budget.read_unauthenticated(4, &HeaderMap::new(), never, &context).await;
            read.err().unwrap().code().as_str().to_owned()
        };
        assert_eq!(read().await, "SlowDown", "a request without a slot must be refused");
        let (place, _eviction) = meridian_http_listener::ClientSlots::of_requests().enter().unwrap();
        context.set_unauthenticated(place);
        assert_eq!(read().await, "RequestTimeout");
    }
}
