//! A small S3 client for tests. It signs every request, keeps whole bodies in memory, and returns responses unmodified.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http::{HeaderMap, Method, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use meridian_sigv4::{Credentials, PayloadHash, Scope, SecretKey};

use crate::tls::{HttpClient, http_client};

/// Timeout of one request.
const DEADLINE: Duration = Duration::from_secs(30);

/// A client for one S3 endpoint.
#[derive(Clone)]
pub struct S3 {
    endpoint: String,
    credentials: Credentials,
    scope: Scope,
    http: HttpClient,
}

/// A response.
#[derive(Debug, Clone)]
pub struct HttpResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl HttpResponse {
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// The content of every XML element `name` in the body, in order.
    pub fn elements(&self, name: &str) -> Vec<String> {
        let (open, close) = (format!("<{name}>"), format!("</{name}>"));
        let text = self.text();
        text.split(&open).skip(1).filter_map(|rest| rest.split_once(&close)).map(|(inside, _)| inside.into()).collect()
    }

    /// Returns the response if its status is 2xx, and an error otherwise.
    pub fn ok(self) -> Result<Self> {
        if self.status.is_success() {
            return Ok(self);
        }
        bail!("{} {}", self.status, self.text())
    }
}

impl S3 {
    pub fn new(endpoint: &str, region: &str, access_key: &str, secret_key: &str) -> Self {
        Self::trusting(None, endpoint, region, access_key, secret_key)
    }

    /// Like `new`, but trusts the CA in `ca_pem` for an `https` endpoint.
    pub fn trusting(ca_pem: Option<&str>, endpoint: &str, region: &str, access_key: &str, secret_key: &str) -> Self {
        Self {
            endpoint: endpoint.to_owned(),
            credentials: Credentials { access_key: access_key.to_owned(), secret_key: SecretKey::new(secret_key) },
            scope: Scope::new(region, "s3"),
            http: http_client(ca_pem),
        }
    }

    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Sends one signed request; `path` starts with a slash and includes the query, both already encoded.
    pub async fn call(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Result<HttpResponse> {
        let body = body.into();
        let with_length = method == Method::PUT || method == Method::POST;
        let mut request = Request::builder().method(method).uri(format!("{}{path}", self.endpoint));
        if with_length {
            // hyper omits Content-Length for an empty body, but S3 requires it.
            request = request.header("content-length", body.len());
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (mut parts, ()) = request.body(())?.into_parts();
        meridian_sigv4::sign(&mut parts, &PayloadHash::of(&body), &self.credentials, &self.scope, unix_ms()?)?;
        let exchange = async {
            let response = self.http.request(Request::from_parts(parts, Full::new(body))).await?;
            let (head, body) = response.into_parts();
            let body = body.collect().await?.to_bytes();
            anyhow::Ok(HttpResponse { status: head.status, headers: head.headers, body })
        };
        tokio::time::timeout(DEADLINE, exchange).await.with_context(|| format!("{path}: no response in time"))?
    }

    /// Returns the request line and the signed headers for a body with this length and hash. This function is meant for
    /// tests that write to the socket themselves.
    pub fn signed_head(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        length: usize,
        hash: &PayloadHash,
    ) -> Result<Vec<u8>> {
        let mut request = Request::builder().method(method).uri(format!("{}{path}", self.endpoint));
        for (name, value) in headers.iter().chain([&("host", self.address())]) {
            request = request.header(*name, *value);
        }
        let (mut parts, ()) = request.body(())?.into_parts();
        meridian_sigv4::sign(&mut parts, hash, &self.credentials, &self.scope, unix_ms()?)?;
        let mut head = format!("{} {path} HTTP/1.1\r\ncontent-length: {length}\r\n", parts.method);
        for (name, value) in &parts.headers {
            head.push_str(&format!("{name}: {}\r\n", value.to_str()?));
        }
        Ok((head + "\r\n").into_bytes())
    }

    /// Host and port.
    pub fn address(&self) -> &str {
        self.endpoint.split_once("://").map_or(self.endpoint.as_str(), |(_, address)| address)
    }

    /// Returns a copy of this client that signs for another service, such as `iam`. The endpoint stays the same.
    pub fn for_service(&self, service: &str) -> Self {
        let region = self.scope.region.clone();
        Self { scope: Scope::new(region, service), ..self.clone() }
    }

    /// Sends one IAM or STS action as AWS clients do: as a POST with a URL-encoded form in its body.
    pub async fn action(&self, action: &str, fields: &[(&str, &str)]) -> Result<HttpResponse> {
        let service = if self.scope.service == "sts" { "2011-06-15" } else { "2010-05-08" };
        let mut form = format!("Action={action}&Version={service}");
        for (name, value) in fields {
            form.push_str(&format!("&{name}={}", encode(value, true)));
        }
        let content_type = ("content-type", "application/x-www-form-urlencoded; charset=utf-8");
        self.call(Method::POST, "/", &[content_type], form).await
    }

    pub async fn create_bucket(&self, bucket: &str) -> Result<()> {
        self.call(Method::PUT, &format!("/{bucket}"), &[], Bytes::new()).await?.ok().map(drop)
    }

    /// Stores an object, and returns its ETag with the quotes.
    pub async fn put(&self, bucket: &str, key: &str, body: impl Into<Bytes>) -> Result<String> {
        let response = self.call(Method::PUT, &object_path(bucket, key), &[], body).await?.ok()?;
        Ok(response.header("etag").context("a response to PUT has an ETag")?.to_owned())
    }

    /// Returns the bytes of an object, or `None` if the response is 404.
    pub async fn get(&self, bucket: &str, key: &str) -> Result<Option<Bytes>> {
        let response = self.call(Method::GET, &object_path(bucket, key), &[], Bytes::new()).await?;
        match response.status {
            StatusCode::NOT_FOUND => Ok(None),
            _ => Ok(Some(response.ok()?.body)),
        }
    }

    pub async fn delete(&self, bucket: &str, key: &str) -> Result<()> {
        self.call(Method::DELETE, &object_path(bucket, key), &[], Bytes::new()).await?.ok().map(drop)
    }

    /// All keys under a prefix with their ETags, over all pages. Keys must not need XML escapes.
    pub async fn list(&self, bucket: &str, prefix: &str) -> Result<Vec<(String, String)>> {
        let mut all = Vec::new();
        let mut token = None;
        loop {
            let continued =
                token.map_or(String::new(), |token: String| format!("&continuation-token={}", encode(&token, true)));
            let path = format!("/{bucket}?list-type=2&prefix={}{continued}", encode(prefix, true));
            let page = self.call(Method::GET, &path, &[], Bytes::new()).await?.ok()?;
            all.extend(page.elements("Key").into_iter().zip(page.elements("ETag")));
            match page.elements("NextContinuationToken").pop() {
                Some(next) => token = Some(next),
                None => return Ok(all),
            }
        }
    }
}

fn unix_ms() -> Result<u64> {
    Ok(std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_millis() as u64)
}

/// The URL path of an object. The key is percent-encoded.
pub fn object_path(bucket: &str, key: &str) -> String {
    format!("/{bucket}/{}", encode(key, false))
}

/// Percent-encodes all but the unreserved characters of RFC 3986, and optionally slashes.
fn encode(text: &str, slashes_too: bool) -> String {
    text.bytes()
        .map(|byte| match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => char::from(byte).to_string(),
            b'/' if !slashes_too => "/".to_owned(),
            _ => format!("%{byte:02X}"),
        })
        .collect()
}
