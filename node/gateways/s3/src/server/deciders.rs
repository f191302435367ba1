//! Recognises conditional writes, and sends them to the datacenter that decides them (docs/design/conditions.md).
//!
//! Invariant (`one-winner`): forwarding only saves time, and keeps the decider independent of this datacenter. Every
//! conditional request that runs here is marked by `note_conditions`, and so needs the mandate.

use std::sync::Arc;

use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method, Request, Response};
use meridian_http_listener::RequestBody;
use meridian_object::{Objects, WrittenPositions};
use meridian_types::{BucketId, DatacenterId};
use s3s::{Body, S3Result};

use crate::auth::kept::OFFSET_HEADER;
use crate::protocol::context::RequestContext;
use crate::protocol::copy_source::COPY_SOURCE;
use crate::protocol::errors::{invalid_argument, unavailable};
use crate::protocol::object_errors::object_error;
use crate::protocol::operation::{Operation, parameters};
use crate::protocol::subresources::names_subresource;
use crate::server::forward::{Forward, Forwarded, Sender, Why, forwarded, streaming};

/// With the value `local`, the datacenter that receives the request decides its conditions. The name has no
/// `x-meridian-`, because stores that do not know it must not refuse it.
pub(crate) const CONDITIONS_HEADER: &str = "meridian-conditions";
/// Names the decider in the response to a request that was sent there.
const DECIDED_HEADER: &str = "x-meridian-decided-in";
/// The headers that make a write conditional.
const CONDITIONS: [&str; 9] = [
    "if-match",
    "if-none-match",
    "x-amz-if-match-last-modified-time",
    "x-amz-if-match-size",
    "x-amz-rename-source-if-match",
    "x-amz-rename-source-if-modified-since",
    "x-amz-rename-source-if-none-match",
    "x-amz-rename-source-if-unmodified-since",
    OFFSET_HEADER,
];
const RETRY_AFTER_S: u32 = 2;

fn has_condition(headers: &HeaderMap) -> bool {
    headers.keys().any(|name| CONDITIONS.contains(&name.as_str()))
}

/// Marks an authorised write as conditional, if it is. The conditions of DeleteObjects are in its body.
///
/// # Errors
/// `InvalidArgument` for an unknown value of `meridian-conditions`.
pub(crate) fn note_conditions(
    objects: &Objects,
    operation: Operation,
    parts: &Parts,
    context: &RequestContext,
) -> S3Result<()> {
    if operation != Operation::DeleteObjects && !has_condition(&parts.headers) {
        return Ok(());
    }
    match parts.headers.get(CONDITIONS_HEADER) {
        Some(value) if value == "local" => {}
        Some(_) => return Err(invalid_argument(CONDITIONS_HEADER, "The only value is local.")),
        None => {
            let sender = parts.extensions.get::<Sender>().map(|sender| sender.datacenter);
            context.trace().note_conditional(sender.unwrap_or_else(|| objects.rows().datacenter()));
        }
    }
    Ok(())
}

/// The decider and the bucket, if the request is a conditional PUT, copy or DELETE that another datacenter decides.
pub(crate) fn decider_elsewhere<B>(
    forward: &dyn Forward,
    objects: &Objects,
    request: &Request<B>,
    context: &RequestContext,
) -> Option<(DatacenterId, BucketId)> {
    if !is_forwardable(request) || context.target.key().is_empty() {
        return None;
    }
    let bucket = objects.buckets().last_known_bucket(&context.target.bucket()?.parse().ok()?)?;
    let class = request.headers().get("x-amz-storage-class").and_then(|class| class.to_str().ok());
    let decider = objects.buckets().decider_elsewhere(&bucket, class)?;
    forward.is_other_member(decider).then_some((decider, bucket.id))
}

fn is_forwardable<B>(request: &Request<B>) -> bool {
    // A presigned URL may have its headers in the query. Its class would be missed there.
    let in_query = |names: &[&str]| {
        let mut given = parameters(request.uri().query().unwrap_or_default());
        given.any(|(name, _)| names.iter().any(|known| known.eq_ignore_ascii_case(name)))
    };
    matches!(*request.method(), Method::PUT | Method::DELETE)
        && (has_condition(request.headers()) || in_query(&CONDITIONS))
        && !in_query(&["x-amz-storage-class", COPY_SOURCE])
        && !request.headers().contains_key(CONDITIONS_HEADER)
        && !names_subresource(request.uri())
        && request.extensions().get::<Forwarded>().is_none()
}

/// Sends a request to its decider, with the writes of this datacenter that it may depend on.
///
/// # Errors
/// `ServiceUnavailable`, naming the decider.
pub(crate) async fn decided_elsewhere(
    forward: &Arc<dyn Forward>,
    objects: &Objects,
    (decider, bucket): (DatacenterId, BucketId),
    (mut parts, body): (Parts, RequestBody),
    context: &RequestContext,
) -> S3Result<Response<Body>> {
    let written = match context.target.key().parse() {
        Ok(key) => {
            let positions = objects.buckets().positions_for(decider, bucket, &key).await;
            positions.map_err(|error| object_error(error, Some(context)))?
        }
        Err(_) => WrittenPositions::Many,
    };
    parts.extensions.insert(Sender { datacenter: objects.rows().datacenter(), written });
    let exchange = forwarded(forward, decider, Why::Decider, streaming(parts, body), context);
    let mut response = unless_deposed(objects, decider, context, exchange).await?;
    objects.rows().note_asked(bucket);
    if let Ok(name) = HeaderValue::from_str(&objects.rows().name_of(decider)) {
        response.headers_mut().insert(DECIDED_HEADER, name);
    }
    Ok(response)
}

/// Ends the exchange with a decider or a home when a failover replaces it. Its link may be silent, and not closed.
///
/// # Errors
/// Those of `exchange`; `ServiceUnavailable`.
pub(crate) async fn unless_deposed(
    objects: &Objects,
    decider: DatacenterId,
    context: &RequestContext,
    exchange: impl Future<Output = S3Result<Response<Body>>>,
) -> S3Result<Response<Body>> {
    let Some(bucket) = context.target.bucket().and_then(|name| name.parse().ok()) else { return exchange.await };
    tokio::select! {
        biased;
        response = exchange => response,
        () = objects.buckets().await_failover(&bucket, decider) => {
            let name = objects.rows().name_of(decider);
            let text = format!("Another datacenter has taken over from {name}. This write may have succeeded. Retry.");
            Err(unavailable(text, 1))
        }
    }
}

/// Waits for the writes that the sender of a forwarded request had acknowledged. So a lock that a plain DELETE has
/// released there can be taken again at once, and no commit is visible before its files.
///
/// # Errors
/// `ServiceUnavailable` if they do not arrive in time.
pub(crate) async fn await_sender(forward: &dyn Forward, objects: &Objects, sender: Sender) -> S3Result<()> {
    if forward.await_written(sender.datacenter, sender.written).await {
        return Ok(());
    }
    let (own, sender) = (objects.rows().region(), objects.rows().name_of(sender.datacenter));
    let text = format!(
        "Datacenter {own} decides the conditional writes of this bucket, and the earlier writes of {sender} have not \
         arrived there. Nothing was written. Retry, and see `meridian replication status`."
    );
    Err(unavailable(text, RETRY_AFTER_S))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditional_puts_and_deletes_are_forwarded_once() {
        let request = |method: &str, uri: &str, headers: &[&str]| {
            let request = Request::builder().method(method).uri(uri);
            headers.iter().fold(request, |request, name| request.header(*name, "local")).body(()).unwrap()
        };
        for (method, uri, headers, expected) in [
            ("PUT", "/b/k", &["if-none-match"][..], true),
            ("PUT", "/b/k?x-id=PutObject", &[OFFSET_HEADER], true),
            ("PUT", "/b/k?If-Match=a&X-Amz-Signature=b", &[], true),
            ("DELETE", "/b/k", &["x-amz-if-match-size"], true),
            ("PUT", "/b/k", &[], false),
            ("PUT", "/b/k", &["x-amz-copy-source-if-match"], false),
            ("GET", "/b/k", &["if-match"], false),
            ("PUT", "/b/k", &["if-match", CONDITIONS_HEADER], false),
            ("PUT", "/b/k?renameObject", &["if-none-match"], false),
            ("POST", "/b/k?uploadId=1", &["if-none-match"], false),
        ] {
            let mut request = request(method, uri, headers);
            assert_eq!(is_forwardable(&request), expected, "{method} {uri} {headers:?}");
            request.extensions_mut().insert(Forwarded);
            assert!(!is_forwardable(&request));
        }
    }
}
