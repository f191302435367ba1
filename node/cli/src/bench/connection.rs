//! The persistent connections of one client. They use HTTP/1.1, plain or over TLS. There is no connection pool, so that
//! the load generator uses little CPU compared with the server.
//!
//! Invariants: one request at a time; a failed connection is dropped, and the next request opens a new one; every
//! exchange has a deadline.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use http::header::HOST;
use http::uri::Scheme;
use http::{HeaderMap, HeaderValue, Request, StatusCode};
use http_body_util::BodyExt;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::content::Content;

/// Deadline of one request.
const REQUEST_DEADLINE: Duration = Duration::from_secs(60);

/// A response, read to its end.
pub struct ServerResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

/// The connections of one client, by `host:port`. They all lead to servers of the same benchmark target.
pub struct Connections {
    /// The connector for `https`.
    tls: TlsConnector,
    open: HashMap<String, SendRequest<Content>>,
}

impl Connections {
    pub fn new(tls: &Arc<ClientConfig>) -> Self {
        Self { tls: TlsConnector::from(Arc::clone(tls)), open: HashMap::new() }
    }

    /// Sends a request, whose URI is absolute, and reads the response.
    pub async fn call(&mut self, request: Request<Content>) -> Result<ServerResponse> {
        let authority = request.uri().authority().context("the URI names no host")?.as_str().to_owned();
        let exchange = self.exchange(&authority, request);
        match tokio::time::timeout(REQUEST_DEADLINE, exchange).await.context("no response in time").flatten() {
            Ok(response) => Ok(response),
            Err(failure) => {
                self.open.remove(&authority);
                Err(failure)
            }
        }
    }

    async fn exchange(&mut self, authority: &str, request: Request<Content>) -> Result<ServerResponse> {
        if let Some(connection) = self.open.get_mut(authority)
            && connection.ready().await.is_err()
        {
            // The server has closed this connection, so a new one is opened below.
            self.open.remove(authority);
        }
        let connection = match self.open.entry(authority.to_owned()) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(place) => {
                let tls = (request.uri().scheme() == Some(&Scheme::HTTPS)).then_some(&self.tls);
                place.insert(connect(authority, tls).await?)
            }
        };
        let response = connection.send_request(in_origin_form(request, authority)?).await?;
        let (parts, body) = response.into_parts();
        let body = body.collect().await?.to_bytes();
        Ok(ServerResponse { status: parts.status, headers: parts.headers, body })
    }
}

async fn connect(authority: &str, tls: Option<&TlsConnector>) -> Result<SendRequest<Content>> {
    let address: http::uri::Authority = authority.parse()?;
    let port = address.port_u16().unwrap_or(if tls.is_some() { 443 } else { 80 });
    let host = address.host().trim_start_matches('[').trim_end_matches(']');
    let stream = TcpStream::connect((host, port)).await.with_context(|| format!("connect to {authority}"))?;
    stream.set_nodelay(true)?;
    let Some(tls) = tls else { return speak(stream).await };
    let name = ServerName::try_from(host.to_owned()).with_context(|| format!("{host} is not a valid server name"))?;
    speak(tls.connect(name, stream).await.with_context(|| format!("open TLS to {authority}"))?).await
}

async fn speak(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Result<SendRequest<Content>> {
    let (sender, connection) = handshake(TokioIo::new(stream)).await?;
    // The task ends by itself when `sender` is dropped.
    meridian_env::spawn(connection);
    Ok(sender)
}

/// Converts a request with an absolute URI to origin form: the request line has only the path and query, and the host
/// is in the `Host` header.
fn in_origin_form(request: Request<Content>, authority: &str) -> Result<Request<Content>> {
    let (mut parts, body) = request.into_parts();
    if !parts.headers.contains_key(HOST) {
        parts.headers.insert(HOST, HeaderValue::from_str(authority)?);
    }
    parts.uri = parts.uri.path_and_query().map_or("/", |path| path.as_str()).parse()?;
    Ok(Request::from_parts(parts, body))
}
