//! Publishes records to a subject of NATS JetStream, one message for each.
//!
//! Invariants: a record counts as accepted only when a stream has acknowledged it, and the next one is sent after that.
//!
//! Source: <https://docs.nats.io/reference/reference-protocols/nats_api_reference>

use std::time::Duration;

use async_nats::{Client, ConnectOptions, HeaderMap, RequestErrorKind};
use http::{HeaderValue, Uri};
use meridian_replicator::DeliveryEvent;
use rustls::ClientConfig;
use serde_json::{Value, json};
use tokio::sync::OnceCell;

pub(crate) struct Nats {
    url: Uri,
    credentials: Option<HeaderValue>,
    tls: ClientConfig,
    /// After the first connection, the client connects again by itself.
    client: OnceCell<Client>,
}

impl Nats {
    pub fn new(url: Uri, credentials: Option<HeaderValue>, tls: ClientConfig) -> Self {
        Self { url, credentials, tls, client: OnceCell::new() }
    }

    /// Each record may take `timeout`. Nothing counts as refused, because a full stream may get room again.
    pub async fn publish(&self, records: &[Value], timeout: Duration) -> DeliveryEvent {
        for record in records {
            let outcome = tokio::time::timeout(timeout, self.publish_one(record)).await;
            if let Err(reason) = outcome.unwrap_or_else(|_| Err("NATS does not respond".to_owned())) {
                return DeliveryEvent::Failed { reason };
            }
        }
        DeliveryEvent::Accepted
    }

    async fn publish_one(&self, record: &Value) -> Result<(), String> {
        let client = self.client.get_or_try_init(|| self.connect()).await?;
        let (subject, body) = (&self.url.path()[1..], json!({ "Records": [record] }).to_string());
        // A stream drops a message whose id it has seen lately.
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Msg-Id", blake3::hash(format!("{subject} {body}").as_bytes()).to_hex().as_str());
        let reply = client.request_with_headers(subject.to_owned(), headers, body.into()).await;
        let reply = reply.map_err(|error| match error.kind() {
            RequestErrorKind::NoResponders => format!("no stream of JetStream has the subject {subject}; create one"),
            _ => format!("NATS: {error}"),
        })?;
        let reply: Value = serde_json::from_slice(&reply.payload).unwrap_or_default();
        match (reply.get("error"), reply["seq"].as_u64()) {
            (None, Some(_)) => Ok(()),
            (error, _) => Err(format!("JetStream has not stored the message: {}", error.unwrap_or(&reply))),
        }
    }

    /// Opens a further connection, and signs in.
    pub async fn connect(&self) -> Result<Client, String> {
        let (url, credentials) = (&self.url, self.credentials.as_ref().and_then(|it| it.to_str().ok()));
        let options = match credentials.map(|text| text.split_once(':').ok_or(text)) {
            Some(Ok((user, password))) => ConnectOptions::with_user_and_password(user.into(), password.into()),
            Some(Err(token)) => ConnectOptions::with_token(token.into()),
            None => ConnectOptions::new(),
        };
        let options = match url.scheme_str() {
            Some("tls") => options.tls_client_config(self.tls.clone()).require_tls(true),
            _ => options,
        };
        let address = url.authority().map_or("", |authority| authority.as_str());
        let connected = options.name("meridian").connect(address).await;
        connected.map_err(|error| format!("connect to NATS at {address}: {error}"))
    }
}
