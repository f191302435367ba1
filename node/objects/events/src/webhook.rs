//! The client for a webhook. A webhook is an HTTP address or a subject of NATS that receives events.
//!
//! Invariants:
//! - A request ends within `REQUEST_TIMEOUT` plus `REST_TIMEOUT`, and at most `REQUESTS_MAX` run at once.
//! - A redirect is not followed, because that would send the webhook's secret (`SecretHeader`) to another address.
//! - The secret is never logged.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, USER_AGENT};
use http::{HeaderName, HeaderValue, Method, Request, StatusCode, Uri};
use meridian_authorities::{Authorities, AuthoritiesError, client_config};
use meridian_env::net::TcpStream;
use meridian_outside::{Dependency, Watched};
use meridian_replicator::DeliveryEvent;
use meridian_s3_client::{HttpClient, read_body, whole_body};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_rustls::TlsConnector;

use crate::nats::Nats;

/// Timeout from the start of a request until the response head arrives. The status in the head says whether the events
/// are accepted.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the rest of the response. If it expires, the connection is not reused.
const REST_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of concurrent requests from one node to one webhook.
const REQUESTS_MAX: usize = 16;
/// The maximum number of bytes that are read from a response body. The content is ignored.
const RESPONSE_SIZE_MAX: usize = 64 << 10;

/// A header that authenticates the sender to the receiver.
#[derive(Clone)]
pub struct SecretHeader {
    pub name: HeaderName,
    pub value: HeaderValue,
}

impl fmt::Debug for SecretHeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretHeader({})", self.name)
    }
}

/// The definition of a webhook.
#[derive(Debug, Clone)]
pub struct WebhookConfig {
    /// The name that event rules use.
    pub name: String,
    /// `http` or `https`; or `nats` or `tls`, with the subject as the path.
    pub url: Uri,
    pub header: Option<SecretHeader>,
    /// The CAs for the receiver's certificate, in PEM form; `None`: the system's CAs.
    pub ca: Option<PathBuf>,
    /// For NATS: `USER:PASSWORD`, or a token. It is marked as sensitive.
    pub credentials: Option<HeaderValue>,
    /// The ids of the accounts whose buckets may use it. `None`: all.
    pub accounts: Option<BTreeSet<String>>,
}

impl WebhookConfig {
    pub fn is_nats(&self) -> bool {
        matches!(self.url.scheme_str(), Some("nats" | "tls"))
    }

    pub(crate) fn allows(&self, account: &str) -> bool {
        self.accounts.as_ref().is_none_or(|accounts| accounts.contains(account))
    }
}

enum Client {
    Http { client: Box<HttpClient>, tls: Arc<ClientConfig> },
    Nats(Box<Nats>),
}

/// Why a webhook can't be used.
#[derive(Debug, thiserror::Error)]
pub enum WebhookError {
    #[error("read the CA certificates of webhook {webhook} in {source}")]
    Authorities { webhook: String, source: AuthoritiesError },
}

/// An address that events are sent to.
pub(crate) struct Webhook {
    pub config: WebhookConfig,
    client: Client,
    dependency: Dependency,
    permits: Arc<Semaphore>,
}

/// A permit for one request to a webhook. Only deliveries that have a permit hold events in memory.
pub(crate) type Permit = OwnedSemaphorePermit;

impl Webhook {
    pub fn new(config: WebhookConfig, dependency: Dependency) -> Result<Self, WebhookError> {
        let authorities = config.ca.as_deref().map_or(Authorities::System, Authorities::File);
        let roots = matches!(config.url.scheme_str(), Some("https" | "tls")).then(|| authorities.load()).transpose();
        let roots = roots.map_err(|source| WebhookError::Authorities { webhook: config.name.clone(), source })?;
        let tls = client_config(roots);
        let client = match config.is_nats() {
            true => Client::Nats(Box::new(Nats::new(config.url.clone(), config.credentials.clone(), tls))),
            false => Client::Http { client: Box::new(HttpClient::new(tls.clone(), None)), tls: Arc::new(tls) },
        };
        Ok(Self { config, client, dependency, permits: Arc::new(Semaphore::new(REQUESTS_MAX)) })
    }

    pub fn watched(self: &Arc<Self>) -> Watched {
        self.dependency.probed_by(Arc::clone(self), |webhook: Arc<Self>| async move { webhook.probe().await })
    }

    /// Only connects, because a receiver might take any request for an event.
    pub async fn probe(&self) -> Result<(), String> {
        match &self.client {
            Client::Http { tls, .. } => {
                connect(&self.config.url, tls).await.map_err(|error| format!("it can't be reached: {error}"))
            }
            Client::Nats(nats) => nats.connect().await.map(drop),
        }
    }

    /// Returns a permit without waiting; `None` if none is free.
    pub fn free_permit(&self) -> Option<Permit> {
        Arc::clone(&self.permits).try_acquire_owned().ok()
    }

    /// Waits for a permit. Permits are granted in the order of the calls.
    pub async fn permit(&self) -> Permit {
        Arc::clone(&self.permits).acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Sends the records and returns the outcome.
    pub async fn send(&self, _permit: Permit, records: Vec<Value>) -> DeliveryEvent {
        let fault = |sent: &DeliveryEvent| match sent {
            DeliveryEvent::Failed { reason } => Some(reason.clone()),
            _ => None,
        };
        self.dependency.call(self.post(records), fault).await
    }

    async fn post(&self, records: Vec<Value>) -> DeliveryEvent {
        let client = match &self.client {
            Client::Http { client, .. } => client,
            Client::Nats(nats) => return nats.publish(&records, REQUEST_TIMEOUT).await,
        };
        let body = json!({ "Records": records }).to_string().into_bytes();
        drop(records);
        let response = match client.send(self.request(body).map(whole_body), REQUEST_TIMEOUT).await {
            Ok(response) => response,
            Err(error) => return DeliveryEvent::Failed { reason: error.to_string() },
        };
        let judged = judge(response.status());
        // Read to the end, so that the connection can be used again.
        let rest = read_body(response.into_body(), RESPONSE_SIZE_MAX, REST_TIMEOUT);
        let _ = tokio::time::timeout(REST_TIMEOUT, rest).await;
        judged
    }

    fn request(&self, body: Vec<u8>) -> Request<Bytes> {
        let mut request = Request::new(Bytes::from(body));
        *request.method_mut() = Method::POST;
        *request.uri_mut() = self.config.url.clone();
        let headers = request.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert(USER_AGENT, HeaderValue::from_static(concat!("meridian/", env!("CARGO_PKG_VERSION"))));
        if let Some(header) = &self.config.header {
            headers.insert(header.name.clone(), header.value.clone());
        }
        request
    }
}

/// Opens a connection, with the handshake of TLS for `https`, and closes it.
async fn connect(url: &Uri, tls: &Arc<ClientConfig>) -> std::io::Result<()> {
    let has_tls = url.scheme_str() == Some("https");
    let host = url.host().unwrap_or_default();
    let port = url.port_u16().unwrap_or(if has_tls { 443 } else { 80 });
    let stream = TcpStream::connect(&format!("{host}:{port}")).await?;
    if has_tls {
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(std::io::Error::other)?;
        let mut stream = TlsConnector::from(Arc::clone(tls)).connect(name, stream).await?;
        let _ = stream.shutdown().await; // the receiver may have closed first
    }
    Ok(())
}

/// Classifies a response. Statuses such as 401, 403 and 404 suggest that the receiver is not set up yet, so they count
/// as `Failed`, and the events are retried. They do not count as `Refused`.
fn judge(status: StatusCode) -> DeliveryEvent {
    let reason = format!("the receiver responded with {status}");
    match status {
        _ if status.is_success() => DeliveryEvent::Accepted,
        StatusCode::UNAUTHORIZED
        | StatusCode::FORBIDDEN
        | StatusCode::NOT_FOUND
        | StatusCode::METHOD_NOT_ALLOWED
        | StatusCode::PROXY_AUTHENTICATION_REQUIRED
        | StatusCode::REQUEST_TIMEOUT
        | StatusCode::TOO_EARLY
        | StatusCode::TOO_MANY_REQUESTS => DeliveryEvent::Failed { reason },
        _ if status.is_client_error() => DeliveryEvent::Refused { reason },
        _ => DeliveryEvent::Failed { reason },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_client_errors_caused_by_the_message_count_as_refusals() {
        assert_eq!(judge(StatusCode::NO_CONTENT), DeliveryEvent::Accepted);
        for status in [400, 410, 413, 422] {
            let judged = judge(StatusCode::from_u16(status).unwrap());
            assert!(matches!(judged, DeliveryEvent::Refused { .. }), "{status}");
        }
        for status in [302, 401, 403, 404, 405, 429, 500, 503] {
            let judged = judge(StatusCode::from_u16(status).unwrap());
            assert!(matches!(judged, DeliveryEvent::Failed { .. }), "{status}");
        }
    }

    #[test]
    fn the_secret_is_not_shown() {
        let header =
            SecretHeader { name: HeaderName::from_static("x-token"), value: HeaderValue::from_static("hidden") };
        assert!(!format!("{header:?}").contains("hidden"));
    }
}
