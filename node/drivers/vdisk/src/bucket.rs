//! The objects of a disk, reached by signed S3 requests to the nodes of one datacenter.
//!
//! All requests go to one node until it fails, so a dead node costs one retry and is not tried again soon. The deadline
//! is short, so that a paused node is left quickly. It doubles after a timeout, so that slow nodes still get work done.
//!
//! The signature covers the CRC32C of a body instead of its SHA-256, which both sides would have to compute. Reads are
//! verified by the checksums inside the objects.

#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::request::Builder;
use http::{Method, Request, Response, StatusCode};
use meridian_admin_api::{Attachment, DATACENTER_HEADER, FENCED_CODE, GENERATION_HEADER};
use meridian_s3_client::xml::{self, Element};
use meridian_s3_client::{HttpClient, SendError, Signer};
use meridian_sigv4::{PayloadClaim, percent_encoded};
use meridian_types::CausalToken;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::store::{Page, Store, StoreError};

const ACK_HEADER: &str = "x-meridian-ack";
const DEADLINE_MIN: Duration = Duration::from_secs(2);
const DEADLINE_MAX: Duration = Duration::from_secs(64);
/// A deadline is kept this long before it is halved. Otherwise quick reads would take the time that slow writes need.
const DEADLINE_KEPT: Duration = Duration::from_secs(30);
/// The errors with a status below 500 that can pass.
const TRANSIENT_CODES: [&str; 7] = [
    "BadDigest",
    "IncompleteBody",
    "OperationAborted",
    "QuotaExceeded",
    "RequestTimeTooSkewed",
    "RequestTimeout",
    "SlowDown",
];

pub struct BucketStore {
    nodes: Nodes,
    bucket: String,
    /// The error of every write, if the store can't write.
    writer: Result<Writer, StoreError>,
}

struct Writer {
    generation: u64,
    waits_for_remote: AtomicBool,
    token: Mutex<CausalToken>,
}

/// The S3 endpoints of one datacenter. Cheap to clone.
#[derive(Clone)]
pub struct Nodes {
    endpoints: Arc<[String]>,
    /// Precedes each path, but is not signed.
    prefix: &'static str,
    /// Responses of any other datacenter count as failures.
    datacenter: Option<Arc<str>>,
    http: HttpClient,
    signer: Signer,
    route: Arc<Mutex<Route>>,
}

#[derive(Debug, Clone, Copy)]
struct Route {
    /// How often the requests have moved to the next node.
    turn: usize,
    deadline: Duration,
    /// When a request last needed much of `deadline`.
    needed: Instant,
}

impl BucketStore {
    /// A store that refuses puts and deletes. `bucket` may name a snapshot.
    pub fn reader(nodes: Nodes, bucket: &str) -> Self {
        Self { nodes, bucket: bucket.to_owned(), writer: Err(refused("the disk is opened read-only")) }
    }

    /// A store that writes until the generation of `attachment` ends.
    pub fn writer(nodes: Nodes, attachment: &Attachment) -> Self {
        let Attachment { disk, token } = attachment;
        let writer = CausalToken::from_text(token)
            .map(|token| Writer {
                generation: disk.generation,
                waits_for_remote: disk.remote_ack.into(),
                token: token.into(),
            })
            .map_err(|error| refused(format!("the token of the attachment is not valid: {error}")));
        Self { nodes: nodes.only_in(&disk.datacenter), bucket: disk.bucket.clone(), writer }
    }

    pub(crate) fn set_remote_ack(&self, remote_ack: bool) {
        if let Ok(writer) = &self.writer {
            writer.waits_for_remote.store(remote_ack, Ordering::Relaxed);
        }
    }

    async fn change(&self, method: Method, rest: &str, body: Bytes) -> Result<Bytes, StoreError> {
        let writer = self.writer.as_ref().map_err(Clone::clone)?;
        let mut head = Request::builder()
            .header("content-length", body.len())
            .header("x-amz-checksum-crc32c", BASE64_STANDARD.encode(crc32c(&body).to_be_bytes()))
            .header(GENERATION_HEADER, writer.generation)
            .header("x-meridian-after", writer.token.lock().to_text());
        if writer.waits_for_remote.load(Ordering::Relaxed) && method == Method::PUT {
            head = head.header(ACK_HEADER, "remote");
        }
        let response = self.nodes.send(head.method(method), &self.bucket, rest, body).await?;
        if !response.status().is_success() {
            return Err(error_of(&response, true));
        }
        let seen = response.headers().get("x-meridian-token").and_then(|text| text.to_str().ok());
        let seen = seen.and_then(|text| CausalToken::from_text(text).ok());
        let seen = seen.ok_or_else(|| unavailable("the response has no x-meridian-token; does a proxy remove it?"))?;
        let mut token = writer.token.lock();
        for (origin, through) in seen.iter() {
            // The stamps of further datacenters would make writes wait during a cut.
            if token.iter().any(|(known, _)| known == origin) {
                token.note_through(origin, through);
            }
        }
        Ok(response.into_body())
    }
}

impl Store for BucketStore {
    fn put<'s>(&'s self, key: &'s str, body: Bytes) -> BoxFuture<'s, Result<(), StoreError>> {
        Box::pin(async move { self.change(Method::PUT, &path_of(key), body).await.map(drop) })
    }

    fn get<'s>(&'s self, key: &'s str, range: Option<Range<u64>>) -> BoxFuture<'s, Result<Bytes, StoreError>> {
        Box::pin(async move {
            let head = match &range {
                Some(range) if range.is_empty() => return Ok(Bytes::new()),
                Some(range) => Request::builder().header("range", format!("bytes={}-{}", range.start, range.end - 1)),
                None => Request::builder(),
            };
            let response = self.nodes.send(head, &self.bucket, &path_of(key), Bytes::new()).await?;
            match (response.status(), range) {
                (StatusCode::OK, None) | (StatusCode::PARTIAL_CONTENT, Some(_)) => Ok(response.into_body()),
                (StatusCode::RANGE_NOT_SATISFIABLE, Some(_)) => Ok(Bytes::new()),
                _ => Err(error_of(&response, self.writer.is_ok())),
            }
        })
    }

    fn delete<'s>(&'s self, keys: &'s [String]) -> BoxFuture<'s, Result<(), StoreError>> {
        Box::pin(async move {
            if keys.is_empty() {
                return Ok(());
            }
            let keys: String =
                keys.iter().map(|key| format!("<Object><Key>{}</Key></Object>", xml::escaped(key))).collect();
            let request = format!("<Delete><Quiet>true</Quiet>{keys}</Delete>");
            let result = document(&self.change(Method::POST, "?delete", request.into()).await?, "DeleteResult")?;
            if result.all("Error").any(|error| error.text_of("Code") == FENCED_CODE) {
                return Err(StoreError::Fenced);
            }
            result.child("Error").map_or(Ok(()), |error| Err(unavailable(error.text_of("Message"))))
        })
    }

    fn list<'s>(&'s self, prefix: &'s str, after: &'s str) -> BoxFuture<'s, Result<Page, StoreError>> {
        Box::pin(async move {
            let encoded = |text: &str| percent_encoded(text.as_bytes(), false);
            let mut start = format!("start-after={}", encoded(after));
            loop {
                let query = format!("?list-type=2&prefix={}&{start}", encoded(prefix));
                let response = self.nodes.send(Request::builder(), &self.bucket, &query, Bytes::new()).await?;
                if response.status() != StatusCode::OK {
                    return Err(error_of(&response, self.writer.is_ok()));
                }
                let result = document(response.body(), "ListBucketResult")?;
                let has_more = result.text_of("IsTruncated").parse().map_err(unavailable)?;
                let objects = result.all("Contents").map(|object| {
                    Ok((object.exact_text_of("Key").to_owned(), object.text_of("Size").parse().map_err(unavailable)?))
                });
                let page = Page { objects: objects.collect::<Result<_, _>>()?, has_more };
                // After many deletes a page can be empty. The caller would have no key to continue from.
                if !page.objects.is_empty() || !page.has_more {
                    return Ok(page);
                }
                start = format!("continuation-token={}", encoded(result.text_of("NextContinuationToken")));
            }
        })
    }
}

impl Nodes {
    /// Each endpoint has the form `http://HOST:PORT` or `https://HOST:PORT`. Without any, every request is refused.
    pub fn new(endpoints: &[String], http: HttpClient, signer: Signer) -> Self {
        let endpoints = endpoints.iter().map(|endpoint| endpoint.trim_end_matches('/').to_owned()).collect();
        let route = Route { turn: 0, deadline: DEADLINE_MIN, needed: Instant::now() };
        Self { endpoints, prefix: "", datacenter: None, http, signer, route: Arc::new(Mutex::new(route)) }
    }

    /// Like `new`, for the REST ports of the nodes.
    pub fn through_rest(endpoints: &[String], http: HttpClient, signer: Signer) -> Self {
        Self { prefix: "/ui/s3", ..Self::new(endpoints, http, signer) }
    }

    /// Only the owner of a disk has all its writes. A log that was read elsewhere would end too early.
    pub(crate) fn only_in(self, datacenter: &str) -> Self {
        Self { datacenter: Some(datacenter.into()), ..self }
    }

    fn check_datacenter(&self, response: Response<Bytes>) -> Result<Response<Bytes>, SendError> {
        if let Some(wanted) = self.datacenter.as_deref()
            && response.headers().get(DATACENTER_HEADER).is_some_and(|found| found.as_bytes() != wanted.as_bytes())
        {
            return Err(SendError::Failed(format!("this node is not in {wanted}, which owns the disk")));
        }
        Ok(response)
    }

    async fn send(&self, head: Builder, bucket: &str, rest: &str, body: Bytes) -> Result<Response<Bytes>, StoreError> {
        let (route, began) = (*self.route.lock(), Instant::now());
        // Different disks begin with different nodes.
        let position = route.turn.wrapping_add(crc32c(bucket.as_bytes()) as usize).checked_rem(self.endpoints.len());
        let endpoint = &self.endpoints[position.ok_or_else(|| refused("no S3 address is given"))?];
        let request = self.signer.sign(head.uri(format!("{endpoint}/{bucket}{rest}")), &PayloadClaim::Unsigned, body);
        let mut request = request.map_err(|error| refused(format!("{endpoint}: {error}")))?;
        if !self.prefix.is_empty() {
            *request.uri_mut() = format!("{endpoint}{}/{bucket}{rest}", self.prefix).parse().map_err(refused)?;
        }
        let outcome =
            self.http.call(request, route.deadline).await.and_then(|response| self.check_datacenter(response));
        let is_served = |response: &Response<Bytes>| {
            response.status().is_success() || !matches!(error_of(response, false), StoreError::Unavailable(_))
        };
        self.route.lock().note(route, outcome.as_ref().map(is_served), began, Instant::now());
        outcome.map_err(|error| unavailable(format!("{endpoint}: {error}")))
    }
}

impl Route {
    /// Learns from a request that was sent by the route `used`. Requests that fail together count once.
    fn note(&mut self, used: Route, is_served: Result<bool, &SendError>, began: Instant, now: Instant) {
        if !matches!(is_served, Ok(true)) && used.turn == self.turn {
            self.turn += 1;
        }
        if matches!(is_served, Err(SendError::Timeout(_))) {
            (self.deadline, self.needed) = ((used.deadline * 2).clamp(self.deadline, DEADLINE_MAX), now);
        } else if now - began > self.deadline / 4 {
            self.needed = now;
        } else if now - self.needed > DEADLINE_KEPT {
            (self.deadline, self.needed) = (DEADLINE_MIN.max(self.deadline / 2), now);
        }
    }
}

/// Only the code `NoSuchKey` means that an object is missing, because a missing record ends the log.
fn error_of(response: &Response<Bytes>, is_writer: bool) -> StoreError {
    let (status, body) = (response.status(), String::from_utf8_lossy(response.body()));
    let Some(code) = xml::text(&body, "Code") else {
        return unavailable(format!("the endpoint responded {status}; is it the S3 port of a node?"));
    };
    let message = format!("{code}: {}", xml::text(&body, "Message").unwrap_or_default());
    match code.as_str() {
        FENCED_CODE => StoreError::Fenced,
        "NoSuchBucket" if is_writer => StoreError::Fenced,
        // The last other datacenter has left. The host stops asking for its copy when it next reads the descriptor.
        "InvalidArgument" if xml::text(&body, "ArgumentName").as_deref() == Some(ACK_HEADER) => {
            StoreError::Unavailable(message)
        }
        "NoSuchKey" => StoreError::NotFound,
        code if status.is_server_error() || TRANSIENT_CODES.contains(&code) => StoreError::Unavailable(message),
        _ => StoreError::Refused(message),
    }
}

fn document(body: &[u8], name: &str) -> Result<Element, StoreError> {
    let root = Element::parse(&String::from_utf8_lossy(body)).map_err(unavailable)?;
    if root.name == name { Ok(root) } else { Err(unavailable(format!("the response is no {name}"))) }
}

fn path_of(key: &str) -> String {
    format!("/{}", percent_encoded(key.as_bytes(), true))
}

fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, bytes) as u32
}

fn unavailable(reason: impl ToString) -> StoreError {
    StoreError::Unavailable(reason.to_string())
}

fn refused(reason: impl ToString) -> StoreError {
    StoreError::Refused(reason.to_string())
}
