//! The S3 endpoints of a mount. The mount uses the first endpoint in the list that responds, and so survives the
//! failure of a node (docs/files.md).
//!
//! Invariants: each request has a deadline. After a switch to another endpoint, the first endpoint is tried again
//! periodically. A request to a failed endpoint may take a long time, so only one request is sent to the first endpoint
//! each time.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Request, Response, StatusCode};
use meridian_files::Transport;
use meridian_s3_client::{HttpClient, SendError, read_body, whole_body};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The timeout for sending a request and receiving the response headers. It must be long enough to upload one part of a
/// file. The same timeout applies to each piece of the response body. A long server-side copy does not time out,
/// because the server sends whitespace until the copy ends.
const REQUEST_DEADLINE: Duration = Duration::from_secs(60);
/// Maximum size of a response body. The largest responses are listings and blocks of files.
const RESPONSE_SIZE_MAX: usize = 64 << 20;
/// How often the first endpoint is tried again while another one is used.
const RETURN_AFTER: Duration = Duration::from_secs(30);
/// After this many "unavailable" responses from an endpoint, the mount switches to the next one.
const REFUSALS_MAX: u32 = 5;

pub struct Endpoints {
    /// The endpoint URLs, without a trailing slash. There is at least one.
    addresses: Vec<String>,
    http: HttpClient,
    used: Mutex<Used>,
    /// Tells the user about a switch.
    remark: fn(String),
}

#[derive(Debug, Clone, Copy)]
struct Used {
    /// The index in `Endpoints::addresses` of the endpoint in use.
    position: usize,
    since: Instant,
    /// Failed responses since the last successful one.
    refusals: u32,
}

impl Endpoints {
    /// # Panics
    /// If `addresses` is empty.
    pub fn new(addresses: &[String], http: HttpClient, remark: fn(String)) -> Self {
        assert!(!addresses.is_empty(), "a mount has an endpoint");
        let addresses = addresses.iter().map(|address| address.trim_end_matches('/').to_owned()).collect();
        Self { addresses, http, used: Mutex::new(Used { position: 0, since: Instant::now(), refusals: 0 }), remark }
    }

    /// Records the outcome of a request to `address`, and switches to another endpoint if necessary.
    fn note(&self, address: &str, is_served: bool, has_responded: bool) {
        let mut used = self.used.lock();
        if self.addresses[used.position] != address {
            if is_served && self.addresses[0] == address {
                *used = Used { position: 0, since: Instant::now(), refusals: 0 };
                (self.remark)(format!("{address} serves requests again"));
            }
            return; // another request has already switched
        }
        used.refusals = if is_served { 0 } else { used.refusals + 1 };
        if self.addresses.len() > 1 && (!has_responded || used.refusals >= REFUSALS_MAX) {
            let position = (used.position + 1) % self.addresses.len();
            *used = Used { position, since: Instant::now(), refusals: 0 };
            (self.remark)(format!("{address} does not serve requests; using {}", self.addresses[position]));
        }
    }

    async fn exchange(&self, request: Request<Bytes>) -> Result<Response<Bytes>, SendError> {
        let (head, body) = self.http.send(request.map(whole_body), REQUEST_DEADLINE).await?.into_parts();
        Ok(Response::from_parts(head, read_body(body, RESPONSE_SIZE_MAX, REQUEST_DEADLINE).await?))
    }
}

impl Transport for Endpoints {
    fn endpoint(&self) -> String {
        let mut used = self.used.lock();
        if used.position != 0 && used.since.elapsed() >= RETURN_AFTER {
            used.since = Instant::now();
            return self.addresses[0].clone();
        }
        self.addresses[used.position].clone()
    }

    fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, String>> {
        async move {
            let uri = request.uri();
            let address = format!(
                "{}://{}",
                uri.scheme_str().unwrap_or("http"),
                uri.authority().map_or("", |authority| authority.as_str())
            );
            let outcome = self.exchange(request).await;
            let is_served = outcome.as_ref().is_ok_and(|response| response.status() != StatusCode::SERVICE_UNAVAILABLE);
            self.note(&address, is_served, outcome.is_ok());
            outcome.map_err(|reason| format!("{address}: {reason}"))
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_mount_fails_over_and_retries_the_first_endpoint_later() {
        let http = HttpClient::new(meridian_authorities::client_config(None), None);
        let endpoints = Endpoints::new(&["http://a:1/".to_owned(), "http://b:1".to_owned()], http, drop);
        assert_eq!(endpoints.endpoint(), "http://a:1");
        endpoints.note("http://a:1", false, false);
        endpoints.note("http://a:1", false, false); // a second request that was on its way
        assert_eq!(endpoints.endpoint(), "http://b:1");
        tokio::time::advance(RETURN_AFTER).await;
        assert_eq!([endpoints.endpoint(), endpoints.endpoint()], ["http://a:1", "http://b:1"], "one request tries it");
        endpoints.note("http://a:1", true, true);
        for _ in 0..REFUSALS_MAX {
            assert_eq!(endpoints.endpoint(), "http://a:1");
            endpoints.note("http://a:1", false, true);
        }
        assert_eq!(endpoints.endpoint(), "http://b:1");
    }
}
