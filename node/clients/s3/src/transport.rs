//! Sends requests over pooled HTTP/1.1 connections, plain or with TLS.

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body, Incoming};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use rustls::ClientConfig;
use tokio::time::timeout;

use crate::connector::Connector;

/// The largest response that `HttpClient::call` reads, in bytes.
const RESPONSE_SIZE_MAX: usize = 16 << 20;

pub type RequestBody = UnsyncBoxBody<Bytes, Box<dyn Error + Send + Sync>>;

/// Why there is no complete response. The request may have had an effect.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error("no response within {} s", .0.as_secs())]
    Timeout(Duration),
    #[error("{0}")]
    Failed(String),
}

/// Cheap to clone.
#[derive(Debug, Clone)]
pub struct HttpClient(Client<HttpsConnector<Connector>, RequestBody>);

impl HttpClient {
    /// Without `connect_timeout`, connecting may take as long as the whole request.
    pub fn new(tls: ClientConfig, connect_timeout: Option<Duration>) -> Self {
        let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1();
        Self(Client::builder(TokioExecutor::new()).build(connector.wrap_connector(Connector::new(connect_timeout))))
    }

    /// Sends a request, and waits for the head of the response.
    ///
    /// # Errors
    /// The connection fails, or `wait` passes. An error status is no error here.
    pub async fn send(&self, request: Request<RequestBody>, wait: Duration) -> Result<Response<Incoming>, SendError> {
        let response = timeout(wait, self.0.request(request)).await.map_err(|_| SendError::Timeout(wait))?;
        response.map_err(|error| failed(&error))
    }

    /// Sends a request, and reads the whole response within `deadline`.
    ///
    /// # Errors
    /// As `send`. Also fails if the response is larger than 16 MiB.
    pub async fn call(&self, request: Request<Bytes>, deadline: Duration) -> Result<Response<Bytes>, SendError> {
        let exchange = async {
            let (head, body) = self.send(request.map(whole_body), deadline).await?.into_parts();
            Ok(Response::from_parts(head, read_body(body, RESPONSE_SIZE_MAX, deadline).await?))
        };
        timeout(deadline, exchange).await.map_err(|_| SendError::Timeout(deadline))?
    }
}

pub fn whole_body(bytes: Bytes) -> RequestBody {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

/// Reads a body into memory.
///
/// # Errors
/// The connection fails, the body has more than `size_max` bytes, or nothing arrives for `idle_max`.
pub async fn read_body(body: Incoming, size_max: usize, idle_max: Duration) -> Result<Bytes, SendError> {
    let mut body = Limited::new(body, size_max);
    // Copy each frame at once, so that the connection can reuse its buffer for the next one.
    let mut bytes = Vec::with_capacity(usize::try_from(body.size_hint().lower()).unwrap_or(0));
    while let Some(frame) = timeout(idle_max, body.frame()).await.map_err(|_| SendError::Timeout(idle_max))? {
        if let Some(data) = frame.map_err(|error| failed(&*error))?.data_ref() {
            bytes.extend_from_slice(data);
        }
    }
    Ok(bytes.into())
}

/// Adds the causes to the text, because the outermost error of hyper has little detail.
fn failed(error: &(dyn Error + 'static)) -> SendError {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    SendError::Failed(causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    /// The body of a response that announces four bytes and then sends `body`.
    async fn body_of(body: &'static str) -> Incoming {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let request = Request::get(format!("http://{}/", listener.local_addr().unwrap()));
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
            stream.write_all(format!("HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\n{body}").as_bytes()).await.unwrap();
            std::future::pending::<()>().await;
        });
        let client = HttpClient::new(meridian_authorities::client_config(None), None);
        client.send(request.body(whole_body(Bytes::new())).unwrap(), LONG).await.unwrap().into_body()
    }

    #[tokio::test]
    async fn a_body_that_is_too_large_or_stalls_is_an_error() {
        assert_eq!(read_body(body_of("four").await, 4, LONG).await.unwrap(), "four");
        assert!(matches!(read_body(body_of("four").await, 3, LONG).await, Err(SendError::Failed(_))));
        let stalled = read_body(body_of("fo").await, 4, Duration::from_millis(20)).await;
        assert!(matches!(stalled, Err(SendError::Timeout(_))));
    }
}
