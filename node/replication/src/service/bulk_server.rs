//! The bulk port transfers object bytes between nodes. It serves single needles to nodes that read an object whose
//! bytes they do not have (proxied reads). It also serves byte ranges of volumes to mirrors. Only nodes of the cluster
//! may connect.
//!
//! ```text
//! GET /v1/needle/FID?from=N&to=N             bytes of a needle's data, verified before they are sent
//! GET /v1/prefix/FID?size=N                  the size of a needle's data (u32, little-endian), then its first
//!                                            bytes, at most N
//! DELETE /v1/needle/FID                      deletes it on this node; 404 when it is not here
//! DELETE /v1/needle/FID?owner                the same, but 409 when the volume is not here, and 503 while this
//!                                            datacenter accepts no writes
//! GET /v1/volume/ID/GENERATION?offset=N&length=N[&wait_ms=N]   bytes of the volume's file below its committed length
//!                                            (committed-bytes-only). If `offset` equals that length, the request waits
//!                                            up to `wait_ms` for more bytes, and the body is empty if none arrive
//! GET /v1/deletes/ID/GENERATION?skip=N       the deleted needles of the volume's file, after the first N
//! GET /v1/delete-counts?owner=ID&list=N&sequence=N&hash=N   the `ListPage` after that `ListCursor`, of the files here
//!                                            that belong to volumes of the datacenter ID. A row has the generation
//!                                            (u32) and the number of deletes (u64), little-endian
//! ANY /v1/s3/…                                an S3 request that another datacenter has forwarded; see `forward`
//! POST /v1/replica/…                         between the replicas of a datacenter's volumes: `node/data/replicas`
//! POST /v1/layouts                           between the datacenters of a shared layout; see `layouts`
//! ```
//!
//! The response to a range request gives the volume's committed length in the header `meridian-committed`.
//!
//! The port serves only the volumes of which this node has a file: a proxied request is never proxied again. If that
//! file is a stub, the bytes come from the segments. The port returns 404 if the data is
//! not on this node, 409 if the file has another generation, and 416 for an offset beyond the committed length. Any
//! other failure of a volume returns 503. The body contains the reason as text.

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt};
use http::header::CONNECTION;
use http::{HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::GracefulShutdown;
use meridian_boxed::boxed;
use meridian_coding::SEGMENT_CALL_SIZE_MAX;
use meridian_replicas::{COMMITTED_HEADER, PATH_PREFIX, Refusal, Replicas};
use meridian_types::limits::NEEDLE_SIZE_MAX;
use meridian_types::{DatacenterId, Fid, FileGeneration, Planted, VolumeId};
use meridian_volume::{DELETES_IN_MESSAGE_MAX, VolumeError, VolumeLayout, VolumeStates, VolumeStatus, encode_deletes};
use meridian_wire::replication::ListCursor;
use meridian_wire::tls::Identity;
use meridian_wire::{BoxedPipe, Handshakes, Listener, Members};
use meridian_workers::contain_panics;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

use crate::lanes::DeleteCounts;
use crate::layouts::LAYOUTS_PATH;
use crate::peers::{DELETE_COUNTS_PATH, PREFIX_LENGTH_SIZE, RANGE_BYTES_MAX};
use crate::requests::{FORWARD_PREFIX, ForwardBody, ForwardedClient, RESPONDED_HEADER, patient, unwrapped};
use crate::service::ReplicationService;
use crate::service::port_body::PortBody;

/// The maximum number of connections at the bulk port.
const CONNECTIONS_MAX: usize = 256 + FORWARDED_MAX;
/// The maximum number of concurrent S3 requests that other datacenters forward to this node. It is below
/// `CONNECTIONS_MAX`, so that connections remain for replicas and mirrors.
const FORWARDED_MAX: usize = 2048;
/// The maximum number of response bytes that are buffered for a connection.
const UNSENT_BYTES_MAX: usize = 256 << 10;
/// A range of this size gains nothing by waiting for more bytes.
const FULL_RANGE_BYTES: usize = 1 << 20;
/// How long a connection may take to send a request's head.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long requests in flight may continue at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);
/// The longest time that a range request waits for bytes, even if its `wait_ms` is larger.
pub const RANGE_WAIT_MAX: Duration = Duration::from_secs(10);

/// Serves the bulk port until `shutdown` completes. Only the nodes in `members` are served. A new connection uses the
/// certificate that is current in `identity` at the time of the connection. A node's connections are closed when the
/// node is removed from the cluster, or its certificate is revoked.
pub async fn serve_bulk(
    listener: impl Listener,
    peers: (Identity, Members),
    services: (Replicas, ReplicationService),
    forwarded: ForwardHandler,
    shutdown: impl Future<Output = ()> + Send + 'static,
) {
    let incoming = stream::unfold(listener, |listener| async move {
        let accepted = listener.accept().await.map(|stream| Box::new(stream) as BoxedPipe);
        Some((accepted, listener))
    });
    serve_connections(incoming.take_until(shutdown).boxed(), peers, services, forwarded).await;
}

/// Serves until `incoming` ends. It is not generic, so that hyper is compiled here, and not in the caller's crate.
#[boxed]
async fn serve_connections(
    mut incoming: BoxStream<'static, io::Result<BoxedPipe>>,
    (identity, members): (Identity, Members),
    (replicas, service): (Replicas, ReplicationService),
    forwarded: ForwardHandler,
) {
    let (states, layout) = (VolumeStates::of(replicas.volumes()), replicas.layouts().clone());
    let (volumes, replicas) =
        (Volumes { states, layout, delete_counts: Arc::default(), service: Arc::new(service) }, replicas.handler());
    let mut tls: Option<(u64, TlsAcceptor)> = None;
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let slots = Arc::new(Semaphore::new(FORWARDED_MAX));
    let mut handshakes = Handshakes::default();
    let graceful = GracefulShutdown::new();
    let (stop, _) = watch::channel(false);
    while let Some(accepted) = incoming.next().await {
        let stream = match accepted {
            Ok(stream) => stream,
            Err(error) => {
                tracing::warn!(%error, "can't accept a connection at the bulk port");
                tokio::time::sleep(Duration::from_millis(50)).await; // EMFILE: descriptors may be freed meanwhile
                continue;
            }
        };
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
            tracing::warn!(limit = CONNECTIONS_MAX, "the bulk port is full; a connection is refused");
            continue;
        };
        let version = identity.version();
        if tls.as_ref().is_none_or(|(known, _)| *known != version) {
            match identity.rustls_server(members.clone()) {
                Ok(config) => tls = Some((version, TlsAcceptor::from(config))),
                Err(error) => tracing::error!(%error, "the bulk port can't use this node's certificate"),
            }
        }
        let Some((_, acceptor)) = &tls else { continue };
        let handshake = handshakes.begin(acceptor.accept(meridian_replicas::buffered(stream)));
        let (volumes, watcher) = (volumes.clone(), graceful.watcher());
        let (stopping, members, identity) = (stop.subscribe(), members.clone(), identity.clone());
        let (replicas, forwarded, slots) = (Arc::clone(&replicas), Arc::clone(&forwarded), Arc::clone(&slots));
        meridian_env::spawn(async move {
            let _permit = permit;
            let stream = match handshake.await {
                Ok(stream) => stream,
                Err(error) => return tracing::debug!(%error, "a TLS handshake at the bulk port failed"),
            };
            let certificates = stream.get_ref().1.peer_certificates();
            let certificate = certificates.and_then(|chain| chain.first()).map(|leaf| leaf.clone().into_owned());
            // A resumed TLS session skips the handshake's membership check, so the first request checks membership too.
            let checked = Arc::new(AtomicU64::new(0));
            let stream = members.admit(stream, &identity);
            let service = service_fn(move |request: Request<Incoming>| {
                let version = members.version();
                let is_member = checked.load(Ordering::Relaxed) == version
                    || certificate.as_ref().is_some_and(|certificate| members.include(certificate));
                if is_member {
                    checked.store(version, Ordering::Relaxed);
                }
                let (volumes, stopping) = (volumes.clone(), stopping.clone());
                let (replicas, certificate) = (Arc::clone(&replicas), certificate.clone());
                let (forwarded, slots) = (Arc::clone(&forwarded), Arc::clone(&slots));
                async move {
                    Ok::<_, Infallible>(if !is_member {
                        last_refusal(StatusCode::FORBIDDEN, "the certificate names no node of this cluster")
                    } else if request.uri().path().starts_with(PATH_PREFIX) {
                        replicas(certificate, request).await.map(PortBody::Own)
                    } else if request.uri().path() == LAYOUTS_PATH {
                        Box::pin(reply_on_layouts(&volumes, request)).await.map(PortBody::Own)
                    } else if request.uri().path().starts_with(FORWARD_PREFIX) {
                        volumes.hurry_for(request.method());
                        contain_panics(respond_forwarded(&forwarded, slots, request)).await
                    } else {
                        reply(&volumes, &request, stopping).await.map(PortBody::Own)
                    })
                }
            });
            let connection = http1::Builder::new()
                .timer(TokioTimer::new())
                .header_read_timeout(HEADER_TIMEOUT)
                .max_buf_size(UNSENT_BYTES_MAX)
                .serve_connection(TokioIo::new(stream), service);
            if let Err(error) = watcher.watch(connection).await {
                tracing::debug!(%error, "a bulk connection ended");
            }
        });
    }
    stop.send_replace(true); // waiting range requests end now
    let _ = tokio::time::timeout(SHUTDOWN_GRACE, graceful.shutdown()).await;
}

/// What the port may do with the volumes of this node.
#[derive(Clone)]
struct Volumes {
    states: VolumeStates,
    layout: Arc<dyn VolumeLayout>,
    delete_counts: Arc<DeleteCounts>,
    /// Knows whether this datacenter accepts writes.
    service: Arc<ReplicationService>,
}

impl Volumes {
    /// The sender of a forwarded write waits until it has pulled that write.
    fn hurry_for(&self, forwarded: &Method) {
        if let Ok(served) = self.service.served()
            && !forwarded.is_safe()
        {
            served.replication.progress.closing.hurry();
        }
    }
}

type HttpResponse = Response<Full<Bytes>>;

/// Serves client requests that other datacenters have forwarded.
pub type ForwardHandler =
    Arc<dyn Fn(Request<Incoming>, ForwardedClient) -> BoxFuture<'static, Forwarded> + Send + Sync>;
/// The gateway's response; `None` while no gateway is running yet.
pub type Forwarded = Option<Response<ForwardBody>>;

async fn respond_forwarded(
    handler: &ForwardHandler,
    slots: Arc<Semaphore>,
    request: Request<Incoming>,
) -> Response<PortBody> {
    let Ok(slot) = slots.try_acquire_owned() else {
        return last_refusal(
            StatusCode::SERVICE_UNAVAILABLE,
            "this node is serving too many requests from other datacenters",
        );
    };
    let (mut parts, body) = request.into_parts();
    let client = match unwrapped(&parts.uri, &mut parts.headers) {
        Ok((uri, client)) => {
            parts.uri = uri;
            client
        }
        Err(reason) => return last_refusal(StatusCode::BAD_REQUEST, reason),
    };
    match handler(Request::from_parts(parts, body), client).await {
        Some(mut reply) => {
            reply.headers_mut().insert(RESPONDED_HEADER, HeaderValue::from_static("s3"));
            reply.map(|body| PortBody::Forwarded(patient(body, slot)))
        }
        None => last_refusal(StatusCode::SERVICE_UNAVAILABLE, "this node is starting"),
    }
}

/// Builds an error response that also closes the connection.
fn last_refusal(status: StatusCode, reason: &str) -> Response<PortBody> {
    let mut refusal = refuse(status, reason).map(PortBody::Own);
    refusal.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    refusal
}

async fn reply(volumes: &Volumes, request: &Request<Incoming>, stopping: watch::Receiver<bool>) -> HttpResponse {
    if request.method() == Method::DELETE {
        return delete(volumes, request.uri()).await;
    }
    if request.method() != Method::GET {
        return refuse(StatusCode::METHOD_NOT_ALLOWED, "only GET is allowed, or DELETE for a needle");
    }
    let Some(wanted) = Wanted::parse(request.uri().path(), request.uri().query().unwrap_or("")) else {
        return refuse(StatusCode::BAD_REQUEST, "no such path");
    };
    if !matches!(wanted, Wanted::Needle { .. } | Wanted::Prefix { .. })
        && let Err(status) = volumes.service.await_confirmation().await
    {
        return refuse(StatusCode::SERVICE_UNAVAILABLE, status.message());
    }
    let needle = if let Wanted::Needle { fid, .. } | Wanted::Prefix { fid, .. } = wanted { Some(fid) } else { None };
    let is_awaited = |fid: Fid| volumes.service.awaits_replica(fid.volume, volumes.states.awaits_files());
    let read = match wanted {
        Wanted::Needle { fid, from, to } => volumes.layout.read(fid, from..to).await.map(|bytes| (bytes, None)),
        Wanted::Prefix { fid, size } => volumes.layout.read_prefix(fid, size).await.map(|(bytes, length)| {
            let mut reply = BytesMut::with_capacity(PREFIX_LENGTH_SIZE + bytes.len());
            reply.put_u32_le(length);
            reply.extend_from_slice(&bytes);
            (reply.freeze(), None)
        }),
        Wanted::Range { volume, generation, offset, length, wait } => {
            let until = Instant::now() + wait.min(RANGE_WAIT_MAX);
            await_bytes(volumes, volume, offset, until, stopping).await;
            if !wait.is_zero() {
                pace(volumes, volume, offset, length, until).await;
            }
            let length = length.min(RANGE_BYTES_MAX);
            let committed = volumes.states.state(volume).map(|state| state.committed);
            volumes.layout.stream(volume, generation, offset, length).await.map(|bytes| (bytes, committed))
        }
        Wanted::Deletes { volume, generation, skip } => {
            let deletes = volumes.layout.deletes(volume, generation, skip, DELETES_IN_MESSAGE_MAX).await;
            deletes.map(|deletes| (encode_deletes(&deletes), None))
        }
        Wanted::DeleteCounts { owner, cursor } => {
            Ok((volumes.delete_counts.page(&*volumes.layout, owner, cursor), None))
        }
    };
    match read {
        Ok((bytes, committed)) => {
            let mut response = Response::new(Full::new(bytes));
            if let Some(committed) = committed {
                response.headers_mut().insert(COMMITTED_HEADER, committed.into());
            }
            response
        }
        Err(_) if needle.is_some_and(is_awaited) => refuse(StatusCode::SERVICE_UNAVAILABLE, "its volume is missing"),
        Err(error) => refuse(status_of(&error), &error.to_string()),
    }
}

async fn reply_on_layouts(volumes: &Volumes, request: Request<Incoming>) -> HttpResponse {
    let Ok(served) = volumes.service.served() else {
        return refuse(StatusCode::SERVICE_UNAVAILABLE, "this node is starting");
    };
    let outcome = match Limited::new(request.into_body(), SEGMENT_CALL_SIZE_MAX).collect().await {
        Ok(body) => served.replication.layouts.serve(body.to_bytes()).await,
        Err(error) => Err(Refusal::Call(error.to_string())),
    };
    match outcome {
        Ok(bytes) => Response::new(Full::new(bytes)),
        Err(refusal) => refuse(StatusCode::CONFLICT, &serde_json::to_string(&refusal).unwrap_or_default()),
    }
}

/// Deletes a needle on this node only.
async fn delete(volumes: &Volumes, uri: &Uri) -> HttpResponse {
    let Some(fid) = uri.path().strip_prefix("/v1/needle/").and_then(|fid| fid.parse::<Fid>().ok()) else {
        return refuse(StatusCode::BAD_REQUEST, "no such path");
    };
    let was_filling = volumes.states.state(fid.volume).is_some_and(|state| state.filling);
    let is_owner = uri.query() == Some("owner");
    // Checked afterwards too, because the removal of this datacenter does not wait for a delete that ends later.
    let refusal = || volumes.service.write_refusal().filter(|_| is_owner && !Planted::LeavingChangesBlobs.is_enabled());
    if let Some(reason) = refusal() {
        return refuse(StatusCode::SERVICE_UNAVAILABLE, &reason);
    }
    let outcome = volumes.layout.delete(fid).await;
    if let Some(reason) = refusal() {
        return refuse(StatusCode::SERVICE_UNAVAILABLE, &reason);
    }
    match outcome {
        Ok(()) => Response::new(Full::default()),
        Err(VolumeError::NoSuchNeedle(_)) if was_filling => refuse(StatusCode::CONFLICT, "the volume is being copied"),
        Err(VolumeError::NoSuchVolume(_)) if is_owner => refuse(StatusCode::CONFLICT, "the volume is not here"),
        Err(error) => refuse(status_of(&error), &error.to_string()),
    }
}

/// Waits until the volume has bytes at `offset`, until the volume can no longer grow, or until the time `until`. The
/// caller has to check which of these happened.
async fn await_bytes(
    volumes: &Volumes,
    volume: VolumeId,
    offset: u64,
    until: Instant,
    mut stopping: watch::Receiver<bool>,
) {
    let mut changed = volumes.states.changed();
    loop {
        changed.borrow_and_update(); // before the check, so that later changes wake us
        let grows =
            |state: VolumeStatus| state.committed == offset && !state.sealed && !state.fenced && state.failed.is_none();
        if !volumes.states.state(volume).is_some_and(grows) {
            return;
        }
        tokio::select! {
            changed = tokio::time::timeout_at(until, changed.changed()) => {
                if !matches!(changed, Ok(Ok(()))) {
                    return;
                }
            }
            _ = stopping.wait_for(|stopping| *stopping) => return,
        }
    }
}

/// Under load, holds the response to a mirror that is nearly up to date.
async fn pace(volumes: &Volumes, volume: VolumeId, offset: u64, length: usize, until: Instant) {
    let size = volumes.states.state(volume).map_or(0, |state| state.committed.saturating_sub(offset));
    if let Ok(served) = volumes.service.served()
        && size > 0
    {
        let (pacing, is_full) = (&served.replication.progress.pacing, size >= length.min(FULL_RANGE_BYTES) as u64);
        if !is_full {
            pacing.hold(until).await;
        }
        pacing.count(is_full);
    }
}

fn refuse(status: StatusCode, reason: &str) -> HttpResponse {
    let mut response = Response::new(Full::new(Bytes::copy_from_slice(reason.as_bytes())));
    *response.status_mut() = status;
    response
}

#[derive(Debug, PartialEq, Eq)]
enum Wanted {
    Needle { fid: Fid, from: u32, to: u32 },
    Prefix { fid: Fid, size: u32 },
    Range { volume: VolumeId, generation: FileGeneration, offset: u64, length: usize, wait: Duration },
    Deletes { volume: VolumeId, generation: FileGeneration, skip: usize },
    DeleteCounts { owner: DatacenterId, cursor: ListCursor },
}

impl Wanted {
    fn parse(path: &str, query: &str) -> Option<Self> {
        let query: HashMap<&str, &str> = query.split('&').filter_map(|pair| pair.split_once('=')).collect();
        if path == DELETE_COUNTS_PATH {
            let number = |name| query.get(name)?.parse().ok();
            let cursor = ListCursor { list: number("list")?, sequence: number("sequence")?, hash: number("hash")? };
            return Some(Self::DeleteCounts {
                owner: DatacenterId::new(query.get("owner")?.parse().ok()?).ok()?,
                cursor,
            });
        }
        let mut parts = path.strip_prefix("/v1/")?.split('/');
        let wanted = match (parts.next()?, parts.next()?, parts.next()) {
            ("needle", fid, None) => {
                let (from, to) = (query.get("from")?.parse().ok()?, query.get("to")?.parse().ok()?);
                if from > to || to as usize > NEEDLE_SIZE_MAX {
                    return None;
                }
                Self::Needle { fid: fid.parse().ok()?, from, to }
            }
            ("prefix", fid, None) => {
                let size: u32 = query.get("size")?.parse().ok()?;
                if size as usize > NEEDLE_SIZE_MAX {
                    return None;
                }
                Self::Prefix { fid: fid.parse().ok()?, size }
            }
            ("volume", volume, Some(generation)) => Self::Range {
                volume: VolumeId::from_raw(volume.parse().ok()?).ok()?,
                generation: FileGeneration(generation.parse().ok()?),
                offset: query.get("offset")?.parse().ok()?,
                length: query.get("length")?.parse().ok()?,
                wait: Duration::from_millis(query.get("wait_ms").map_or(Some(0), |wait| wait.parse().ok())?),
            },
            ("deletes", volume, Some(generation)) => Self::Deletes {
                volume: VolumeId::from_raw(volume.parse().ok()?).ok()?,
                generation: FileGeneration(generation.parse().ok()?),
                skip: query.get("skip")?.parse().ok()?,
            },
            _ => return None,
        };
        parts.next().is_none().then_some(wanted)
    }
}

fn status_of(error: &VolumeError) -> StatusCode {
    match error {
        VolumeError::NoSuchNeedle(_) | VolumeError::NoSuchVolume(_) => StatusCode::NOT_FOUND,
        VolumeError::WrongGeneration { .. } => StatusCode::CONFLICT,
        VolumeError::RangeOutside { .. } | VolumeError::Gap { .. } => StatusCode::RANGE_NOT_SATISFIABLE,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::{delete_counts_path, deletes_path, is_prefix, needle_path, prefix_path, range_path};

    #[test]
    fn paths_of_the_bulk_port_round_trip() {
        let fid: Fid = "769,0a0b0c0d0e".parse().unwrap();
        let path = needle_path(fid, 3, 9);
        let (path, query) = path.split_once('?').unwrap();
        assert_eq!(Wanted::parse(path, query), Some(Wanted::Needle { fid, from: 3, to: 9 }));
        let path = prefix_path(fid, 5);
        let (path, query) = path.split_once('?').unwrap();
        assert_eq!(Wanted::parse(path, query), Some(Wanted::Prefix { fid, size: 5 }));
        let wait = Duration::from_millis(700);
        let path = range_path(fid.volume, FileGeneration(2), 64, 4096, wait);
        let (path, query) = path.split_once('?').unwrap();
        let (volume, generation) = (fid.volume, FileGeneration(2));
        let wanted = Wanted::Range { volume, generation, offset: 64, length: 4096, wait };
        assert_eq!(Wanted::parse(path, query), Some(wanted));
        let unhurried = Wanted::Range { volume, generation, offset: 64, length: 4096, wait: Duration::ZERO };
        assert_eq!(Wanted::parse(path, "offset=64&length=4096"), Some(unhurried));
        let path = deletes_path(volume, generation, 7);
        let (path, query) = path.split_once('?').unwrap();
        assert_eq!(Wanted::parse(path, query), Some(Wanted::Deletes { volume, generation, skip: 7 }));
        let (owner, cursor) = (DatacenterId::new(2).unwrap(), ListCursor { list: 1, sequence: 2, hash: u64::MAX });
        let path = delete_counts_path(owner, cursor);
        let (path, query) = path.split_once('?').unwrap();
        assert_eq!(Wanted::parse(path, query), Some(Wanted::DeleteCounts { owner, cursor }));
    }

    #[test]
    fn a_needle_prefix_must_have_its_announced_length() {
        let reply = |length: u32, data: &'static [u8]| Bytes::from([&length.to_le_bytes(), data].concat());
        assert!(is_prefix(&reply(3, b"abc"), 10) && is_prefix(&reply(30, b"abc"), 3) && is_prefix(&reply(0, b""), 3));
        assert!(!is_prefix(&reply(3, b"ab"), 10) && !is_prefix(&reply(30, b"abc"), 4));
        assert!(!is_prefix(&Bytes::from_static(b"abc"), 4));
    }

    /// Sends a request to a port that allows `slots` forwarded requests. Returns the response and the port's semaphore.
    async fn round_trip(path: &str, slots: usize, gateway: ForwardHandler) -> (Response<Incoming>, Arc<Semaphore>) {
        let slots = Arc::new(Semaphore::new(slots));
        let (near, far) = tokio::io::duplex(64 << 10);
        let served = Arc::clone(&slots);
        let service = service_fn(move |request: Request<Incoming>| {
            let (gateway, slots) = (Arc::clone(&gateway), Arc::clone(&served));
            async move { Ok::<_, Infallible>(respond_forwarded(&gateway, slots, request).await) }
        });
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(far), service));
        let (mut sender, driver) = hyper::client::conn::http1::handshake(TokioIo::new(near)).await.unwrap();
        tokio::spawn(driver);
        let request = Request::builder().uri(path).body(Full::<Bytes>::default()).unwrap();
        (sender.send_request(request).await.unwrap(), slots)
    }

    #[tokio::test]
    async fn a_full_or_starting_port_responds_with_its_own_errors() {
        let starting: ForwardHandler = Arc::new(|_, _| Box::pin(async { None }));
        for (path, slots, status, said) in [
            ("/v1/s3/b/k", 1, 503, "is starting"),
            ("/v1/s3/b/k", 0, 503, "serving too many requests"),
            ("/v1/s3", 1, 400, "no such path"),
        ] {
            let (reply, _) = round_trip(path, slots, Arc::clone(&starting)).await;
            assert!(reply.status() == status && reply.headers()[CONNECTION] == "close", "{path}: {reply:?}");
            assert!(!reply.headers().contains_key(RESPONDED_HEADER), "{path}");
            let text = reply.into_body().collect().await.unwrap().to_bytes();
            assert!(String::from_utf8_lossy(&text).contains(said), "{text:?}");
        }
    }

    #[tokio::test]
    async fn a_forwarded_request_holds_its_slot_until_the_response_ends() {
        let (mut sender, pieces) = futures::channel::mpsc::channel::<Bytes>(1);
        let pieces = pieces.map(|piece| Ok::<_, crate::requests::BoxError>(http_body::Frame::data(piece)));
        let body = http_body_util::StreamBody::new(pieces).boxed_unsync();
        let held = std::sync::Mutex::new(Some(body));
        let gateway: ForwardHandler = Arc::new(move |_, _| {
            let body = held.lock().unwrap().take().unwrap();
            Box::pin(async move { Some(Response::new(body)) })
        });
        let (reply, slots) = round_trip("/v1/s3/b/k", 1, gateway).await;
        assert!(reply.headers().contains_key(RESPONDED_HEADER));
        assert_eq!(slots.available_permits(), 0);
        sender.try_send(Bytes::from_static(b"all of it")).unwrap();
        drop(sender);
        assert_eq!(reply.into_body().collect().await.unwrap().to_bytes(), "all of it");
        let _free = tokio::time::timeout(Duration::from_secs(10), slots.acquire()).await.unwrap().unwrap();
    }

    #[test]
    fn other_paths_are_refused() {
        for (path, query) in [
            ("/", ""),
            ("/v1/needle/769,0a0b0c0d0e", ""),
            ("/v1/needle/769,0a0b0c0d0e", "from=9&to=3"),
            ("/v1/needle/769,0a0b0c0d0e", "from=0&to=4294967295"),
            ("/v1/needle/../x", "from=0&to=1"),
            ("/v1/prefix/769,0a0b0c0d0e", ""),
            ("/v1/prefix/769,0a0b0c0d0e", "size=4294967295"),
            ("/v1/volume/769", "offset=0&length=1"),
            ("/v1/volume/0/0", "offset=0&length=1"),
            ("/v1/volume/769/0/x", "offset=0&length=1"),
            ("/v1/volume/769/0", "offset=-1&length=1"),
            ("/v1/volume/769/0", "offset=0&length=1&wait_ms=-1"),
        ] {
            assert_eq!(Wanted::parse(path, query), None, "{path}?{query}");
        }
    }
}
