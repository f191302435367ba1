//! GET, HEAD and PUT. The bytes of a file are streamed between the client and the S3 gateway.
//!
//! ```text
//! length of a PUT                how it is stored
//! at most 64 KiB                 read into memory; one PutObject
//! announced, at most 64 MiB      streamed into one PutObject
//! announced, more                streamed into the parts of a multipart upload
//! not announced                  parts of 8 MiB, each buffered, because S3 needs the length of a part in advance
//! ```
//!
//! Invariants: a response contains one version; a PUT replaces a file only after the whole request body has arrived,
//! and only if its conditions still hold; no buffer depends on a length that the client announces; a part is buffered
//! only for a user who may write the file.

use std::convert::Infallible;
use std::fmt::Write;
use std::pin::pin;
use std::sync::Arc;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::{Bytes, BytesMut};
use futures::SinkExt;
use futures::channel::mpsc;
use futures::future::{Either, select};
use http_body_util::BodyExt;
use meridian_files::{FileAttributes, FileKind, percent_encoded};
use meridian_http_api::{allows_range, http_date, type_of};
use meridian_http_listener::KeyLimits;
use meridian_types::limits::{OBJECT_SIZE_MAX, PART_NUMBER_MAX};
use meridian_workers::contain_panics;

use crate::failure::Failure;
use crate::headers::header_text;
use crate::locks::Change;
use crate::session::{Call, OWNER, Session, is_folder, modified_unix_ms};
use crate::target::Target;
use crate::{conditions, dates, xml};

/// The sizes of the table above, in bytes.
const SMALL_BYTES_MAX: usize = 64 << 10;
const STREAMED_PART_BYTES: u64 = 64 << 20;
const BUFFERED_PART_BYTES: usize = 8 << 20;

pub(crate) async fn get(session: &Session, target: &Target, parts: &Parts) -> Result<Response, Failure> {
    let found = session.find(target).await?.ok_or_else(Failure::not_found)?;
    if is_folder(&found) {
        let refusal = || Failure::not_allowed("this is a folder; list it with PROPFIND");
        return if parts.method == Method::HEAD { Ok(StatusCode::OK.into_response()) } else { Err(refusal()) };
    }
    let (etag, modified) = (format!("\"{}\"", found.etag), http_date(modified_unix_ms(&found)));
    let mut is_conditional = match conditions::check(session, target, Some(&found), parts).await {
        Err(failure) if failure.status == StatusCode::NOT_MODIFIED => {
            return Ok((failure.status, [(header::ETAG, etag)]).into_response());
        }
        checked => checked?.is_conditional,
    };
    let mut call = Call::new(parts.method.clone(), target.bucket(), target.name());
    let is_current = allows_range(&parts.headers, &found.etag, modified_unix_ms(&found));
    if let Some(range) = header_text(parts, "range")?.filter(|_| is_current) {
        call = call.header("range", range);
        is_conditional |= parts.headers.contains_key(header::IF_RANGE);
    }
    if is_conditional {
        call = call.replacing(Some(&found));
    }
    let (stored, body) = session.send(&call, 0, Body::empty()).await?.into_parts();
    let mut headers = HeaderMap::new();
    for name in [header::CONTENT_LENGTH, header::CONTENT_RANGE, header::ETAG, header::LAST_MODIFIED] {
        headers.extend(stored.headers.get(&name).cloned().map(|value| (name, value)));
    }
    // The file has its own modification time, which belongs to the version that was found.
    if stored.headers.get(header::ETAG).is_some_and(|stored| stored == etag.as_str())
        && let Ok(modified) = HeaderValue::from_str(&modified)
    {
        headers.insert(header::LAST_MODIFIED, modified);
    }
    let media_type =
        stored.headers.get(header::CONTENT_TYPE).filter(|name| !name.as_bytes().ends_with(b"/octet-stream"));
    let by_name = HeaderValue::from_static(type_of(target.name()));
    headers.insert(header::CONTENT_TYPE, media_type.cloned().unwrap_or(by_name));
    headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    Ok((stored.status, headers, Body::new(body)).into_response())
}

/// `buffers` limits the uploads that buffer a part, and names the user's account.
pub(crate) async fn put(
    session: &Session,
    target: &Target,
    parts: &Parts,
    body: Body,
    buffers: (&Arc<KeyLimits>, &str),
) -> Result<Response, Failure> {
    target.check_changeable()?;
    if parts.headers.contains_key(header::CONTENT_RANGE) {
        return Err(Failure::bad_request("a PUT replaces the whole file; send it without Content-Range"));
    }
    let length = announced_length(parts)?;
    let found = session.find(target).await?;
    match &found {
        Some(found) if is_folder(found) => return Err(Failure::not_allowed("this is a folder")),
        Some(_) => {}
        None => session.check_parent(target).await?,
    }
    let checked = conditions::check(session, target, found.as_ref(), parts).await?;
    let change = if found.is_some() { Change::Content } else { Change::Name };
    let mut upload = Upload { session, target, change, tokens: &checked.tokens, body, rest: Bytes::new() };
    upload.check_locks()?;

    let now_ns = session.client.now_ns();
    let kept = found.as_ref().map(|found| found.attributes.clone()).filter(|kept| kept.kind == FileKind::File);
    let mut attributes = kept.unwrap_or_else(|| FileAttributes::new(FileKind::File, 0o644, OWNER, now_ns));
    attributes.note_write(now_ns);
    attributes.modified_ns = dates::of_request(parts)?.unwrap_or(now_ns);
    let sent_type = header_text(parts, "content-type")?;
    // Saving a file edits it, so the file keeps its encryption, tags, ACL and headers.
    let describe = |call: Call| match (found.is_some(), sent_type) {
        (false, sent) => described(call, &attributes, Some(sent.unwrap_or_else(|| type_of(target.name())))),
        (true, sent) => described(call.header("x-meridian-keep", "true"), &attributes, sent),
    };
    let call = |method: Method| Call::new(method, target.bucket(), target.name());
    let commit = |call: Call| if checked.is_conditional { call.replacing(found.as_ref()) } else { call };
    let digest = header_text(parts, "content-md5")?;
    let whole = commit(describe(call(Method::PUT))?);
    let whole = digest.into_iter().fold(whole, |call, digest| call.header("content-md5", digest));

    let stored = if let Some(content) = upload.small(length).await? {
        session.call(&whole, content).await.map(|response| etag_of(response.headers()))
    } else if let Some(length) = length.filter(|length| *length <= STREAMED_PART_BYTES) {
        upload.stream(&whole, length, true).await
    } else if digest.is_some() {
        Err(Failure::bad_request("Content-MD5 can't be verified for a file that is stored in parts: leave it out"))
    } else {
        let begin = describe(call(Method::POST).query("uploads"))?;
        upload.in_parts(&begin, commit(call(Method::POST)), length, buffers).await
    };
    let etag = stored.map_err(|failure| match failure.status {
        StatusCode::NOT_FOUND if checked.is_conditional => Failure::precondition(),
        _ => failure,
    })?;
    let status = if found.is_some() { StatusCode::NO_CONTENT } else { StatusCode::CREATED };
    Ok(dates::confirmed(parts, (status, [(header::ETAG, etag)]).into_response()))
}

/// Adds the headers that describe a new version of a file.
pub(crate) fn described(call: Call, attributes: &FileAttributes, media_type: Option<&str>) -> Result<Call, Failure> {
    let add = |call: Call, (name, value): (String, String)| call.header(&format!("x-amz-meta-{name}"), value);
    let call = match media_type {
        Some(media_type) => call.header("content-type", media_type),
        None => call,
    };
    Ok(attributes.metadata()?.into_iter().fold(call, add))
}

/// The length of the request body. The Finder of macOS sends its body in chunks, and the length in its own header.
fn announced_length(parts: &Parts) -> Result<Option<u64>, Failure> {
    let text = header_text(parts, "content-length")?.or(header_text(parts, "x-expected-entity-length")?);
    let length = text.map(str::parse::<u64>).transpose().map_err(|_| Failure::bad_request("the length is invalid"))?;
    if length.is_some_and(|length| length > OBJECT_SIZE_MAX) {
        return Err(Failure::new(StatusCode::PAYLOAD_TOO_LARGE, "a file may have at most 5 TiB"));
    }
    Ok(length)
}

fn etag_of(headers: &HeaderMap) -> String {
    headers.get(header::ETAG).and_then(|etag| etag.to_str().ok()).unwrap_or_default().to_owned()
}

fn wrong_length() -> Failure {
    Failure::bad_request("the request body is incomplete, or does not have the announced length")
}

/// The body of a PUT on its way to the S3 gateway.
struct Upload<'a> {
    session: &'a Session,
    target: &'a Target,
    change: Change,
    tokens: &'a [String],
    body: Body,
    /// Bytes that were received and not passed on yet.
    rest: Bytes,
}

impl Upload<'_> {
    fn check_locks(&self) -> Result<(), Failure> {
        self.session.locks.check(self.target, self.change, self.session.access_key(), self.tokens)
    }

    /// The next bytes, at most `max`. Returns no bytes at the end of the body.
    async fn next(&mut self, max: u64) -> Result<Bytes, Failure> {
        while self.rest.is_empty() {
            let Some(frame) = self.body.frame().await else {
                self.body = Body::empty(); // a body must not be polled after its end
                break;
            };
            let frame = frame.map_err(|_| wrong_length())?;
            frame.trailers_ref().map_or(Ok(()), meridian_http_api::check_trailers)?;
            self.rest = frame.into_data().unwrap_or_default();
        }
        Ok(self.rest.split_to(self.rest.len().min(usize::try_from(max).unwrap_or(usize::MAX))))
    }

    /// The next `max` bytes; fewer at the end of the body.
    async fn buffered(&mut self, max: usize) -> Result<BytesMut, Failure> {
        let mut buffer = BytesMut::with_capacity(max);
        while buffer.len() < max {
            let piece = self.next((max - buffer.len()) as u64).await?;
            if piece.is_empty() {
                break;
            }
            buffer.extend_from_slice(&piece);
        }
        Ok(buffer)
    }

    /// Called before the commit. Checks that the body has ended, and that no client has locked the file meanwhile.
    async fn finish(&mut self) -> Result<(), Failure> {
        if self.next(1).await?.is_empty() { self.check_locks() } else { Err(wrong_length()) }
    }

    /// The whole body, if it is small. Otherwise the body remains to be read.
    async fn small(&mut self, length: Option<u64>) -> Result<Option<Bytes>, Failure> {
        if length.is_some_and(|length| length > SMALL_BYTES_MAX as u64) {
            return Ok(None);
        }
        let mut start = self.buffered(SMALL_BYTES_MAX + 1).await?;
        if length.is_some_and(|length| length != start.len() as u64) {
            return Err(wrong_length());
        }
        if start.len() > SMALL_BYTES_MAX {
            start.extend_from_slice(&self.rest);
            self.rest = start.freeze();
            return Ok(None);
        }
        self.finish().await?;
        Ok(Some(start.freeze()))
    }

    /// Sends the next `length` bytes as the body of `call`, and returns the ETag. `length` is not 0.
    async fn stream(&mut self, call: &Call, length: u64, is_last: bool) -> Result<String, Failure> {
        let (mut sender, receiver) = mpsc::channel::<Result<Bytes, Infallible>>(0);
        let session = self.session;
        let sending = pin!(session.send(call, length, Body::from_stream(receiver)));
        let feeding = pin!(async move {
            let mut left = length;
            while left > 0 {
                let piece = self.next(left).await?;
                if piece.is_empty() {
                    return Err(wrong_length());
                }
                left -= piece.len() as u64;
                if left == 0 && is_last {
                    self.finish().await?; // the last bytes let the gateway commit
                }
                if sender.send(Ok(piece)).await.is_err() {
                    break; // the gateway has refused the request, and its response says why
                }
            }
            Ok::<(), Failure>(())
        });
        let response = match select(sending, feeding).await {
            Either::Left((response, _)) => response?,
            Either::Right((Ok(()), sending)) => sending.await?,
            Either::Right((Err(failure), _)) => return Err(failure),
        };
        Ok(etag_of(response.headers()))
    }

    /// Stores the body with a multipart upload, and returns the ETag.
    async fn in_parts(
        &mut self,
        begin: &Call,
        complete: Call,
        length: Option<u64>,
        (buffers, account): (&Arc<KeyLimits>, &str),
    ) -> Result<String, Failure> {
        let (session, target) = (self.session, self.target);
        let call = |method: Method| Call::new(method, target.bucket(), target.name());
        let busy = || Failure::unavailable("too many uploads without Content-Length are running");
        let _buffer = length.is_none().then(|| buffers.acquire(account, Some(account)).ok_or_else(busy)).transpose()?;
        let id = xml::element(session.call(begin, Bytes::new()).await?.body(), "UploadId");
        let id = id.ok_or_else(|| Failure::unavailable("the upload got no id"))?;
        let query = format!("uploadId={}", percent_encoded(&id, ""));
        let mut unfinished = Unfinished(Some((session.clone(), call(Method::DELETE).query(&query))));
        let part_bytes = STREAMED_PART_BYTES.max(length.unwrap_or_default().div_ceil(PART_NUMBER_MAX.into()));
        let (mut left, mut document) = (length, "<CompleteMultipartUpload>".to_owned());
        for number in 1..=PART_NUMBER_MAX {
            let part = call(Method::PUT).query(&format!("partNumber={number}&{query}"));
            let etag = match left {
                Some(0) => break,
                Some(bytes) => {
                    left = Some(bytes.saturating_sub(part_bytes));
                    self.stream(&part, bytes.min(part_bytes), false).await?
                }
                None => {
                    let content = self.buffered(BUFFERED_PART_BYTES).await?;
                    if content.is_empty() {
                        break;
                    }
                    etag_of(session.call(&part, content.freeze()).await?.headers())
                }
            };
            let _ =
                write!(document, "<Part><PartNumber>{number}</PartNumber><ETag>{}</ETag></Part>", xml::escaped(&etag));
        }
        if length.is_none() && !self.next(1).await?.is_empty() {
            return Err(Failure::new(StatusCode::LENGTH_REQUIRED, "a file of more than 78 GiB needs Content-Length"));
        }
        self.finish().await?;
        document.push_str("</CompleteMultipartUpload>");
        let completed = session.call(&complete.query(&query), document.into()).await?;
        unfinished.0 = None;
        Ok(xml::element(completed.body(), "ETag").unwrap_or_default())
    }
}

/// Aborts a multipart upload when it is dropped: after a failure, or because the client has disconnected.
struct Unfinished(Option<(Session, Call)>);

impl Drop for Unfinished {
    fn drop(&mut self) {
        let Some((session, abort)) = self.0.take() else { return };
        meridian_env::spawn(contain_panics(async move {
            if let Err(failure) = session.call(&abort, Bytes::new()).await {
                tracing::debug!(reason = failure.message, "an upload was not aborted; a lifecycle rule can remove it");
            }
        }));
    }
}
