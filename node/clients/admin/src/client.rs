//! Sends the calls of the admin API to the REST port of a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::{join_all, select_ok};
use futures::stream::FuturesOrdered;
use http::{Method, Request, Response, StatusCode};
use meridian_admin_api::{AdminApi, AdminError, AdminRequest, Pending};
use meridian_s3_client::{Api, SendError};
use tokio::time::{Instant, sleep};

/// How long a node may take to respond to the liveness check before a later endpoint is preferred.
const ALIVE_DEADLINE: Duration = Duration::from_secs(2);
/// How long the check waits if all nodes are slower.
const SLOW_DEADLINE: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// When a call is repeated after a transient error. Only the caller knows whether that is safe.
#[derive(Debug, Clone, Copy)]
pub enum Retry {
    Never,
    /// Until each endpoint has been tried.
    EachEndpoint,
    For(Duration),
}

/// It stays with one endpoint until a call to it fails, and repeats nothing. Cheap to clone.
#[derive(Clone)]
pub struct AdminClient {
    api: Api,
    retry: Retry,
    probing: Option<Arc<Probing>>,
}

struct Probing {
    remark: fn(String),
    has_remarked: AtomicBool,
}

impl AdminClient {
    pub fn new(api: Api) -> Self {
        Self { api, retry: Retry::Never, probing: None }
    }

    /// A client that sends each call to the first endpoint that is alive, so that a call which must not be repeated
    /// finds a node. `remark` is called once if that is not the first one.
    pub fn probing(api: Api, remark: fn(String)) -> Self {
        Self { probing: Some(Arc::new(Probing { remark, has_remarked: AtomicBool::new(false) })), ..Self::new(api) }
    }

    #[must_use]
    pub fn with_retry(self, retry: Retry) -> Self {
        Self { retry, ..self }
    }

    /// The endpoints and the keys.
    pub fn api(&self) -> &Api {
        &self.api
    }

    /// The way to the node that gets the next call.
    ///
    /// # Errors
    /// If the client is probing several endpoints, and none responds within 17 seconds.
    pub async fn chosen(&self) -> Result<Api, AdminError> {
        let endpoints = self.api.endpoints();
        let Some(probing) = self.probing.as_ref().filter(|_| endpoints.len() > 1) else { return Ok(self.api.clone()) };
        let Some(endpoint) = first_alive(endpoints, |endpoint| self.is_alive(endpoint)).await else {
            return Err(no_node(&endpoints.join(", ")));
        };
        if endpoint != endpoints[0] && !probing.has_remarked.swap(true, Ordering::Relaxed) {
            (probing.remark)(format!("{} does not respond; using {endpoint}", endpoints[0]));
        }
        Ok(self.only(endpoint))
    }

    /// Sends a signed GET to all endpoints, and returns each with its body, if it has responded with 200 in time.
    pub async fn texts(&self, path: &str) -> Vec<(String, Option<String>)> {
        let requests = self.api.endpoints().iter().map(|endpoint| async move {
            let response = self.only(endpoint).call(Method::GET, path, Bytes::new(), ALIVE_DEADLINE).await;
            let response = response.ok().filter(|response| response.status() == StatusCode::OK);
            (endpoint.clone(), response.map(|response| String::from_utf8_lossy(response.body()).into_owned()))
        });
        join_all(requests).await
    }

    fn only(&self, endpoint: &str) -> Api {
        Api::new(vec![endpoint.to_owned()], self.api.http().clone(), self.api.signer().clone())
    }

    async fn is_alive(&self, endpoint: &str) -> bool {
        let Ok(request) = Request::get(format!("{endpoint}/healthz")).body(Bytes::new()) else { return false };
        self.api.http().call(request, SLOW_DEADLINE).await.is_ok_and(|response| response.status() == StatusCode::OK)
    }

    async fn send_once(&self, request: AdminRequest) -> Result<Response<Bytes>, AdminError> {
        let (AdminRequest { method, target, body, deadline }, api) = (request, self.chosen().await?);
        let uri = format!("{}{target}", api.endpoint());
        match api.call(method, &target, body, deadline).await {
            Ok(response) if response.status().is_success() => Ok(response),
            Ok(response) => Err(AdminError::of(&response)),
            Err(SendError::Failed(cause)) => Err(no_node(&cause)),
            Err(SendError::Timeout(_)) => {
                Err(AdminError::unanswered(format!("{uri} did not respond within {} s", deadline.as_secs())))
            }
        }
    }
}

impl AdminApi for AdminClient {
    fn send(&self, request: AdminRequest) -> Pending<'_, Response<Bytes>> {
        Box::pin(async move {
            let (began, mut attempts) = (Instant::now(), 0);
            loop {
                let outcome = self.send_once(request.clone()).await;
                attempts += 1;
                match self.retry {
                    _ if !outcome.as_ref().is_err_and(AdminError::is_transient) => return outcome,
                    Retry::EachEndpoint if attempts < self.api.endpoints().len() => {}
                    Retry::For(time) if began.elapsed() < time => sleep(RETRY_PAUSE).await,
                    _ => return outcome,
                }
            }
        })
    }
}

fn no_node(at: &str) -> AdminError {
    let plain =
        " A node without TLS, as before its restart after `meridian tls issue`, needs --endpoint http://HOST:PORT";
    let advice = if at.starts_with("https:") { plain } else { "" };
    AdminError::unanswered(format!("no node responds at {at}; is the cluster running?{advice}"))
}

/// Returns the earliest endpoint of the list that responds within `ALIVE_DEADLINE`. If all are slower, as they are on a
/// busy machine or behind a long link, returns the one that responds first within `SLOW_DEADLINE`.
async fn first_alive<'a, Check: Future<Output = bool>>(
    endpoints: &'a [String],
    is_alive: impl Fn(&'a str) -> Check,
) -> Option<&'a str> {
    let is_alive = &is_alive;
    let checks = |deadline| {
        let mut checks = Vec::new();
        for endpoint in endpoints.iter().map(String::as_str) {
            checks.push(Box::pin(async move {
                let response = tokio::time::timeout(deadline, is_alive(endpoint)).await;
                response.is_ok_and(|is_alive| is_alive).then_some(endpoint).ok_or(())
            }));
        }
        checks
    };
    let mut quick = FuturesOrdered::from_iter(checks(ALIVE_DEADLINE));
    while let Some(response) = quick.next().await {
        if let Ok(endpoint) = response {
            return Some(endpoint);
        }
    }
    select_ok(checks(SLOW_DEADLINE)).await.ok().map(|(endpoint, _)| endpoint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_node_is_used_if_no_other_responds_sooner() {
        let chosen = async |seconds: [&str; 3]| {
            let endpoints = seconds.map(str::to_owned);
            let is_alive = |endpoint: &str| {
                let response = tokio::time::sleep(Duration::from_secs(endpoint.parse().unwrap()));
                async {
                    response.await;
                    true
                }
            };
            first_alive(&endpoints, is_alive).await.map(str::to_owned)
        };
        assert_eq!(chosen(["1", "0", "0"]).await.as_deref(), Some("1"));
        assert_eq!(chosen(["9", "1", "0"]).await.as_deref(), Some("1"));
        assert_eq!(chosen(["60", "9", "5"]).await.as_deref(), Some("5"));
        assert_eq!(chosen(["60", "60", "60"]).await, None);
    }
}
