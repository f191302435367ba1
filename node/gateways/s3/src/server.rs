//! The S3 port: its listener, and the state shared by all connections.
//!
//! Invariants: the number of connections is bounded, and no task is left when `serve` returns. The listener
//! (`meridian-http-listener`) guarantees both.

mod addressing;
mod admission;
mod codec;
pub(crate) mod config;
mod deciders;
pub(crate) mod forward;
mod home;
mod keep_alive;
mod minio;
pub(crate) mod observe;
mod operations;
mod own_names;
mod remote_ack;
mod respond;
mod unauthenticated;
mod website;

use std::future::Future;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use futures::FutureExt;
use http::Request;
use meridian_boxed::boxed;
use meridian_env::net::TcpListener;
use meridian_http_listener::{Connection, Listener, ListenerLimits, RequestBody, RequestIds};
use meridian_object::Objects;
use meridian_sigv4::Verifier;
use meridian_workers::Workers;
use s3s::S3;

use crate::auth::access::Access;
use crate::auth::authentication::{Authentication, Clock};
use crate::auth::guard::Guard;
use crate::bucket::BucketGateway;
use crate::bucket::access_log::BucketLogs;
use crate::bucket::control_tags::ControlTags;
use crate::iam::Iam;
use crate::object::ObjectGateway;
use crate::object::form::Forms;
use crate::protocol::sse::Sse;
use crate::protocol::target::Domains;
use crate::server::admission::Admission;
use crate::server::codec::Codec;
use crate::server::config::{S3Config, WebsitePort};
use crate::server::minio::MinioApi;
use crate::server::operations::Operations;
use crate::server::respond::{Responder, Store};

/// The response to a connection beyond the limit.
const REFUSAL: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/xml\r\nRetry-After: 1\r\n\
    Connection: close\r\nContent-Length: 101\r\n\r\n\
    <?xml version=\"1.0\" encoding=\"UTF-8\"?><Error><Code>SlowDown</Code><Message>Too busy</Message></Error>";

/// Serves S3 and websites until `workers` stop, then gives running requests up to `shutdown_timeout` to finish.
/// The writer of the access logs of buckets runs in `workers`, and ends after the last request.
#[boxed]
pub async fn serve(
    config: S3Config,
    objects: Objects,
    workers: &Workers,
    listeners: (TcpListener, Option<WebsitePort>),
) {
    let mut guard = Guard::new(objects.clone());
    guard.audit.clone_from(&config.audit);
    let store = store(&config, objects.clone(), guard.clone(), workers);
    let operations = Operations { object: store.gateway.clone(), bucket: BucketGateway::new(objects.clone()) };
    let (logs, interval) = (Arc::clone(&store.logs), config.bucket_logs_interval);
    let serving = serve_with(config, operations, Access::Guarded(guard), Some(store), listeners, workers.stopped());
    logs.follow(serving, &objects, (interval, workers)).await;
}

/// Like `serve`, but with any implementation of the S3 operations. For test implementations, `store` is `None`.
pub(crate) async fn serve_with(
    config: S3Config,
    operations: impl S3,
    access: Access,
    store: Option<Store>,
    (listener, website): (TcpListener, Option<WebsitePort>),
    shutdown: impl Future<Output = ()> + Send,
) {
    let port = Listener {
        name: "S3",
        limits: listener_limits(&config),
        tls: config.tls.clone(),
        refusal: REFUSAL,
        counts: Arc::clone(&config.counts),
        access: config.access.clone(),
        proxies: config.proxies.clone(),
    };
    let responder = Arc::new(responder(&config, operations, access, store));
    let forwarded = Arc::clone(&responder);
    config.door.open(Box::new(move |mut request, client| {
        let responder = Arc::clone(&forwarded);
        let connection = request.extensions_mut().remove::<Connection>().unwrap_or_default();
        async move { responder.respond(request, client, connection).await }.boxed()
    }));
    let serving = Arc::clone(&responder);
    let respond = move |mut request: Request<RequestBody>, peer| {
        let responder = Arc::clone(&serving);
        let connection = request.extensions_mut().remove::<Connection>().unwrap_or_default();
        // The future is a few kilobytes in size, and hyper moves it several times. Box it, so that only a pointer is
        // moved.
        async move { responder.respond(request, Some(peer), connection).await }.boxed()
    };
    let shutdown = shutdown.shared();
    let websites = website.map(|WebsitePort { listener, domains, counts }| {
        let (domains, port) = (Arc::new(Domains::new(&domains)), Listener { name: "website", counts, ..port.clone() });
        let respond = move |request, peer| {
            let (responder, domains) = (Arc::clone(&responder), Arc::clone(&domains));
            async move { responder.respond_to_visitor(&domains, request, peer).await }.boxed()
        };
        port.serve(listener, respond, shutdown.clone())
    });
    tokio::join!(port.serve(listener, respond, shutdown), futures::future::OptionFuture::from(websites));
}

fn listener_limits(config: &S3Config) -> ListenerLimits {
    let limits = &config.limits;
    ListenerLimits {
        connections_max: limits.connections_max,
        handshakes_max: limits.handshakes_max,
        handshake_timeout: limits.handshake_timeout,
        header_timeout: limits.header_timeout,
        write_stall_timeout: limits.write_stall_timeout,
        // This timeout is enforced by `admission` instead of the listener, because `admission` can send the client an
        // S3 error.
        body_idle_timeout: None,
        streams_per_connection_max: limits.streams_per_connection_max,
        headers_size_max: limits.headers_size_max,
        shutdown_timeout: limits.shutdown_timeout,
    }
}

fn responder(config: &S3Config, operations: impl S3, access: Access, store: Option<Store>) -> Responder {
    let clock = clock(store.as_ref().map(|store| store.objects.clone()));
    Responder {
        domains: Domains::new(&config.domains),
        admission: Admission::new(&config.limits, config.signature_v2),
        authentication: Authentication::new(Arc::clone(&config.credentials), Arc::clone(&config.key_limits), clock),
        access,
        codec: Codec::new(operations, config.limits.xml_body_size_max),
        ids: RequestIds::new(),
        unauthenticated: Arc::clone(&config.unauthenticated),
        keep_alive_interval: config.limits.keep_alive_interval,
        observer: config.observer.clone(),
        has_access_log: config.access.is_some(),
        forward: config.forward.clone(),
        tracer: config.tracer.clone(),
        store,
    }
}

fn store(config: &S3Config, objects: Objects, guard: Guard, workers: &Workers) -> Store {
    let (credentials, keys) = (&config.credentials, &config.key_limits);
    let sse = Sse { takes_customer_keys: config.customer_keys_over_http };
    let gateway = ObjectGateway::new(objects.clone(), config.durable_everywhere.clone(), sse);
    Store {
        minio: Arc::new(MinioApi {
            objects: objects.clone(),
            guard: guard.clone(),
            credentials: Arc::clone(credentials),
            is_ready: config.is_ready.clone(),
            workers: workers.clone(),
            streams: Default::default(),
        }),
        iam: Iam::new(objects.clone(), Arc::clone(credentials), guard.clone(), Arc::clone(keys)),
        control: ControlTags {
            gateway: BucketGateway::new(objects.clone()),
            guard: guard.clone(),
            credentials: Arc::clone(credentials),
            keys: Arc::clone(keys),
            verifier: Verifier::new("s3").allow_unsigned_payload(),
        },
        forms: Forms {
            gateway: gateway.clone(),
            guard,
            credentials: Arc::clone(credentials),
            keys: Arc::clone(keys),
            signature_v2: config.signature_v2,
        },
        logs: BucketLogs::new(),
        gateway,
        objects,
    }
}

/// The clock of `objects`, or the machine's clock in tests that have no store.
fn clock(objects: Option<Objects>) -> Clock {
    let of_machine = || UNIX_EPOCH.elapsed().map_or(0, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    match objects {
        Some(objects) => Box::new(move || objects.now_unix_ms()),
        None => Box::new(of_machine),
    }
}

#[cfg(test)]
mod tests;
