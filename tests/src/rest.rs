//! A plain HTTP client for REST ports. By default, it does not sign requests. It returns responses unmodified and does
//! not follow redirects.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::{Method, Request};
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use meridian_sigv4::{Credentials, PayloadHash, Scope, SecretKey};
use serde_json::Value;

use crate::s3::HttpResponse;

/// Timeout of one request.
const DEADLINE: Duration = Duration::from_secs(30);

/// A client for one REST endpoint.
#[derive(Clone)]
pub struct Rest {
    endpoint: String,
    credentials: Option<Credentials>,
    /// The service name in signatures.
    service: &'static str,
    /// Prepended to the path after signing, so the signature does not cover it.
    prefix: &'static str,
    http: Client<HttpConnector, Full<Bytes>>,
}

impl Rest {
    /// `endpoint` is a URL such as `http://127.0.0.1:9001`.
    pub fn new(endpoint: &str) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let http = Client::builder(TokioExecutor::new()).build(connector);
        Self { endpoint: endpoint.to_owned(), credentials: None, service: "meridian", prefix: "", http }
    }

    /// Returns a copy of this client that signs every request. By default, it signs for the service `meridian`.
    pub fn signed(&self, (access_key, secret_key): (&str, &str)) -> Self {
        let credentials = Credentials { access_key: access_key.to_owned(), secret_key: SecretKey::new(secret_key) };
        Self { credentials: Some(credentials), ..self.clone() }
    }

    /// Returns a copy of this client that sends S3 requests under the path prefix `/ui/s3`, as the web console does.
    /// The signature does not cover that prefix.
    pub fn s3_of_console(&self) -> Self {
        Self { service: "s3", prefix: "/ui/s3", ..self.clone() }
    }

    /// `host:port` of the endpoint.
    pub fn address(&self) -> &str {
        self.endpoint.trim_start_matches("http://")
    }

    pub async fn call(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Result<HttpResponse> {
        let body = body.into();
        let mut request = Request::builder().method(method).uri(format!("{}{path}", self.endpoint));
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (mut parts, ()) = request.body(())?.into_parts();
        if let Some(credentials) = &self.credentials {
            let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_millis() as u64;
            let scope = Scope::new("dc-a", self.service);
            meridian_sigv4::sign(&mut parts, &PayloadHash::of(&body), credentials, &scope, now)?;
        }
        parts.uri = format!("{}{}{path}", self.endpoint, self.prefix).parse()?;
        let exchange = async {
            let response = self.http.request(Request::from_parts(parts, Full::new(body))).await?;
            let (head, body) = response.into_parts();
            let body = body.collect().await?.to_bytes();
            anyhow::Ok(HttpResponse { status: head.status, headers: head.headers, body })
        };
        tokio::time::timeout(DEADLINE, exchange).await.with_context(|| format!("{path}: no response in time"))?
    }

    pub async fn get(&self, path: &str) -> Result<HttpResponse> {
        self.call(Method::GET, path, &[], Bytes::new()).await
    }

    /// Sends a GET that must succeed, and returns its JSON.
    pub async fn json(&self, path: &str) -> Result<Value> {
        let response = self.get(path).await?.ok()?;
        ensure!(response.header("content-type") == Some("application/json"), "{path} did not return JSON");
        Ok(serde_json::from_slice(&response.body)?)
    }
}
