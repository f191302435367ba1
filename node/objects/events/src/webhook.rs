//! The HTTP client for a webhook. A webhook is an address that receives events.
//!
//! Invariants:
//! - A request ends within `REQUEST_TIMEOUT` plus `REST_TIMEOUT`, and at most `REQUESTS_MAX` run at once.
//! - A redirect is not followed, because that would send the webhook's secret (`SecretHeader`) to another address.
//! - The secret is never logged.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, USER_AGENT};
use http::{HeaderName, HeaderValue, Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use meridian_replicator::DeliveryEvent;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Timeout from the start of a request until the response head arrives. The status in the head says whether the events
/// are accepted.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the rest of the response. If it expires, the connection is not reused.
const REST_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of concurrent requests from one node to one webhook.
const REQUESTS_MAX: usize = 16;
/// The maximum number of bytes that are read from a response body. The content is ignored.
const RESPONSE_SIZE_MAX: usize = 64 << 10;
/// The CA certificates that the system trusts (Debian and most others).
const SYSTEM_AUTHORITIES: &str = "/etc/ssl/certs/ca-certificates.crt";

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
    /// `http` or `https`.
    pub url: Uri,
    pub header: Option<SecretHeader>,
    /// The CAs for the receiver's certificate, in PEM form; `None`: the system's CAs.
    pub ca: Option<PathBuf>,
}

/// Why a webhook can't be used.
#[derive(Debug, thiserror::Error)]
pub enum WebhookError {
    #[error("read the CA certificates of webhook {webhook} in {}: {reason}", path.display())]
    Authorities { webhook: String, path: PathBuf, reason: String },
    #[error("set up TLS for webhook {webhook}: {source}")]
    Tls { webhook: String, source: rustls::Error },
}

/// An address that events are sent to.
pub(crate) struct Webhook {
    pub config: WebhookConfig,
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    places: Arc<Semaphore>,
}

/// A permit for one request to a webhook. Only deliveries that have a permit hold events in memory.
pub(crate) type Place = OwnedSemaphorePermit;

impl Webhook {
    pub fn new(config: WebhookConfig) -> Result<Self, WebhookError> {
        let roots =
            if config.url.scheme_str() == Some("https") { authorities(&config)? } else { RootCertStore::empty() };
        let tls = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|source| WebhookError::Tls { webhook: config.name.clone(), source })?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1().build();
        let client = Client::builder(TokioExecutor::new()).build(connector);
        Ok(Self { config, client, places: Arc::new(Semaphore::new(REQUESTS_MAX)) })
    }

    /// Returns a permit without waiting; `None` if none is free.
    pub fn free_place(&self) -> Option<Place> {
        Arc::clone(&self.places).try_acquire_owned().ok()
    }

    /// Waits for a permit. Permits are granted in the order of the calls.
    pub async fn place(&self) -> Place {
        Arc::clone(&self.places).acquire_owned().await.expect("the semaphore is never closed")
    }

    /// Sends a message and returns the outcome.
    pub async fn send(&self, _place: Place, body: Vec<u8>) -> DeliveryEvent {
        let response = match tokio::time::timeout(REQUEST_TIMEOUT, self.client.request(self.request(body))).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => return DeliveryEvent::Failed { reason: in_words(&error) },
            Err(_) => {
                let reason = format!("no response within {} s", REQUEST_TIMEOUT.as_secs());
                return DeliveryEvent::Failed { reason };
            }
        };
        let judged = judge(response.status());
        // Read to the end, so that the connection can be used again.
        let rest = Limited::new(response.into_body(), RESPONSE_SIZE_MAX).collect();
        let _ = tokio::time::timeout(REST_TIMEOUT, rest).await;
        judged
    }

    fn request(&self, body: Vec<u8>) -> Request<Full<Bytes>> {
        let mut request = Request::new(Full::new(Bytes::from(body)));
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

fn authorities(config: &WebhookConfig) -> Result<RootCertStore, WebhookError> {
    let path = config.ca.clone().unwrap_or_else(|| PathBuf::from(SYSTEM_AUTHORITIES));
    let failed =
        |reason: String| WebhookError::Authorities { webhook: config.name.clone(), path: path.clone(), reason };
    let text = std::fs::read(&path).map_err(|error| failed(error.to_string()))?;
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(&text).filter_map(Result::ok).collect();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    if roots.is_empty() { Err(failed("it contains no certificate in PEM form".to_owned())) } else { Ok(roots) }
}

/// Formats an error with its causes, because the outermost error of an HTTP client has little detail.
fn in_words(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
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
