//! Signed calls to one of several nodes that give the same service.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use meridian_sigv4::{PayloadClaim, PayloadHash};

use crate::{HttpClient, SendError, Signer};

/// It stays with one endpoint until a call to it fails. Cheap to clone; clones share that choice.
#[derive(Clone)]
pub struct Api {
    endpoints: Arc<[String]>,
    current: Arc<AtomicUsize>,
    http: HttpClient,
    signer: Signer,
}

impl Api {
    /// Each endpoint has the form `http://HOST:PORT` or `https://HOST:PORT`. Without any, every call fails.
    pub fn new(endpoints: Vec<String>, http: HttpClient, signer: Signer) -> Self {
        let endpoints = endpoints.into_iter().map(|endpoint| endpoint.trim_end_matches('/').to_owned()).collect();
        Self { endpoints, current: Arc::default(), http, signer }
    }

    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// The endpoint of the next call. Empty if there is none.
    pub fn endpoint(&self) -> &str {
        self.endpoints.get(self.current.load(Ordering::Relaxed)).map_or("", String::as_str)
    }

    pub fn http(&self) -> &HttpClient {
        &self.http
    }

    pub fn signer(&self) -> &Signer {
        &self.signer
    }

    /// Sends one request with a JSON body or an empty one. It is never repeated, but after an error or the status 503
    /// the next call goes to the next endpoint.
    ///
    /// # Errors
    /// As `HttpClient::call`. Also fails if the address is invalid.
    pub async fn call(
        &self,
        method: Method,
        path_and_query: &str,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Response<Bytes>, SendError> {
        let position = self.current.load(Ordering::Relaxed);
        let endpoint =
            self.endpoints.get(position).ok_or_else(|| SendError::Failed("no endpoint is given".to_owned()))?;
        let head = Request::builder().method(method).uri(format!("{endpoint}{path_and_query}"));
        let head = head.header("content-type", "application/json");
        let outcome = match self.signer.sign(head, &PayloadClaim::Hash(PayloadHash::of(&body)), body) {
            Ok(request) => self.http.call(request, deadline).await,
            Err(error) => Err(SendError::Failed(error.to_string())),
        };
        if !outcome.as_ref().is_ok_and(|response| response.status() != StatusCode::SERVICE_UNAVAILABLE) {
            // Calls that fail together move on by one endpoint only.
            let next = (position + 1) % self.endpoints.len();
            self.current.compare_exchange(position, next, Ordering::Relaxed, Ordering::Relaxed).ok();
        }
        outcome.map_err(|error| match error {
            SendError::Failed(cause) => SendError::Failed(format!("{endpoint}: {cause}")),
            timeout @ SendError::Timeout(_) => timeout,
        })
    }
}

#[cfg(test)]
mod tests {
    use meridian_env::SystemClock;
    use meridian_sigv4::{Credentials, SecretKey};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    async fn endpoint_that_responds(line: &'static str) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}/", listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
                stream.write_all(format!("{line}\r\nconnection: close\r\n\r\n").as_bytes()).await.unwrap();
            }
        });
        endpoint
    }

    #[tokio::test]
    async fn calls_move_on_after_a_failure_but_not_after_a_refusal() {
        let lines = ["nonsense", "HTTP/1.1 503 Busy", "HTTP/1.1 404 Missing"];
        let endpoints = futures::future::join_all(lines.map(endpoint_that_responds)).await;
        let keys = Credentials { access_key: "a".to_owned(), secret_key: SecretKey::new("s".to_owned()) };
        let http = HttpClient::new(meridian_authorities::client_config(None), None);
        let api = Api::new(endpoints, http, Signer::for_admin(keys, Arc::new(SystemClock::new())));
        for expected in [None, Some(503), Some(404), Some(404)] {
            let response = api.call(Method::GET, "/", Bytes::new(), Duration::from_secs(60)).await;
            assert_eq!(response.ok().map(|response| response.status().as_u16()), expected);
        }
    }
}
