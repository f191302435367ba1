//! Sends the signed requests of clients, records them in the journal, and checks the bytes that they read (C6, C10).
//!
//! Invariant: a request is sent once. Unless its response has a status below 500, its outcome is unknown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::HeaderMap;
use md5::{Digest, Md5};
use meridian_env::SystemClock;
use meridian_env::net::TcpStream;
use meridian_s3_client::xml::{self, Element};
use meridian_s3_client::{HttpClient, Signer};
use meridian_sigv4::{Credentials, PayloadClaim, PayloadHash, SecretKey};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::cluster::{Cluster, Node};
use crate::history::{Call, Outcome, Value};
use crate::journal::check;

const TIMEOUT: Duration = Duration::from_secs(12);
/// A request that takes this long may have stopped waiting for replication (`timing.session_wait_ms`).
pub const SESSION_WAIT: Duration = Duration::from_millis(4900);
/// The metadata that names the value of an object.
const VALUE_HEADER: &str = "x-amz-meta-value";

pub struct Connections {
    pub http: HttpClient,
    /// For the S3 port and the REST port.
    pub signers: [Signer; 2],
}

impl Connections {
    /// `ready` is the content of `ready.json`.
    pub fn new(ready: &serde_json::Value) -> Result<Self> {
        let key = |name: &str| ready[name].as_str().map(str::to_owned).context("a key in ready.json");
        let tls = rustls::ClientConfig::builder().with_root_certificates(rustls::RootCertStore::empty());
        let http = HttpClient::new(tls.with_no_client_auth(), Some(Duration::from_secs(1)));
        Ok(Self { http, signers: signers(&key("access_key")?, &key("secret_key")?) })
    }
}

fn signers(access_key: &str, secret_key: &str) -> [Signer; 2] {
    let keys = Credentials { access_key: access_key.to_owned(), secret_key: SecretKey::new(secret_key) };
    let clock = Arc::new(SystemClock::new());
    [Signer::for_s3(keys.clone(), clock.clone()), Signer::for_admin(keys, clock)]
}

#[derive(Clone, Copy)]
pub enum Sender {
    Administrator,
    Anonymous,
    User { access_key: &'static str, secret_key: &'static str },
}

#[derive(Clone)]
pub struct Request {
    method: &'static str,
    /// With the query.
    path: String,
    is_rest: bool,
    sender: Sender,
    headers: Vec<(&'static str, String)>,
    body: Bytes,
    timeout: Duration,
}

impl Request {
    pub fn s3(method: &'static str, path: impl Into<String>) -> Self {
        Self {
            method,
            path: path.into(),
            is_rest: false,
            sender: Sender::Administrator,
            headers: Vec::new(),
            body: Bytes::new(),
            timeout: TIMEOUT,
        }
    }

    pub fn rest(method: &'static str, path: impl Into<String>) -> Self {
        Self { is_rest: true, ..Self::s3(method, path) }
    }

    pub fn put(path: &str, value: Value) -> Self {
        Self::s3("PUT", path).naming(value).body(value.bytes())
    }

    pub fn by(self, sender: Sender) -> Self {
        Self { sender, ..self }
    }

    /// Waits as long as the usual SDKs.
    pub fn patient(self) -> Self {
        Self { timeout: Duration::from_secs(60), ..self }
    }

    pub fn naming(self, value: Value) -> Self {
        self.header(VALUE_HEADER, value.0.to_string())
    }

    pub fn header(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    pub fn header_if(self, is_wanted: bool, name: &'static str, value: &str) -> Self {
        if is_wanted { self.header(name, value) } else { self }
    }

    pub fn body(self, body: impl Into<Bytes>) -> Self {
        Self { body: body.into(), ..self }
    }

    pub fn document(self, text: &str) -> Self {
        self.body(text.to_owned()).with_checksum()
    }

    /// Adds the checksum that S3 requires of documents and of locked objects.
    pub fn with_checksum(self) -> Self {
        let checksum = BASE64_STANDARD.encode(Md5::digest(&self.body));
        self.header("content-md5", checksum)
    }

    /// Adds the causal token of an earlier response.
    pub fn after(self, earlier: &Response) -> Self {
        self.header("x-meridian-after", earlier.header("x-meridian-token"))
    }

    fn signed(&self, cluster: &Cluster, node: &Node) -> http::Request<Bytes> {
        let port = node.machine.port + u16::from(self.is_rest);
        // The copy of a conflicting file has spaces in its key.
        let uri = format!("http://127.0.0.1:{port}{}", self.path.replace(' ', "%20"));
        let head = http::Request::builder().method(self.method).uri(uri);
        let head = self.headers.iter().fold(head, |head, (name, value)| head.header(*name, value));
        let head = if self.method == "PUT" { head.header("content-length", self.body.len()) } else { head };
        let signers = match self.sender {
            Sender::Anonymous => return head.body(self.body.clone()).expect("the suite makes valid requests"),
            Sender::Administrator => &cluster.connections.signers,
            Sender::User { access_key, secret_key } => &signers(access_key, secret_key),
        };
        let (signer, claim) = (&signers[usize::from(self.is_rest)], PayloadClaim::Hash(PayloadHash::of(&self.body)));
        signer.sign(head, &claim, self.body.clone()).expect("the suite makes valid requests")
    }

    /// Sends the head of an S3 PUT, and the first half of its body.
    pub async fn send_half(&self, cluster: &Cluster, node: &Node) -> Result<Unfinished> {
        let (address, mut request) = (format!("127.0.0.1:{}", node.machine.port), self.signed(cluster, node));
        request.headers_mut().insert("host", address.parse()?);
        let mut head = format!("{} {} HTTP/1.1\r\n", self.method, self.path);
        for (name, value) in request.headers() {
            head += &format!("{name}: {}\r\n", value.to_str()?);
        }
        let mut unfinished = Unfinished { stream: TcpStream::connect(&address).await?, rest: self.body.clone() };
        unfinished.stream.write_all((head + "\r\n").as_bytes()).await?;
        unfinished.send(self.body.len() / 2).await.map(|()| unfinished)
    }

    pub async fn send(&self, cluster: &Cluster, node: &Node) -> Response {
        let (Self { method, path, .. }, request) = (self, self.signed(cluster, node));
        let (began, sites) = (cluster.now(), cluster.datacenters());
        let sites: Vec<_> = sites.iter().chain([&node.datacenter]).map(|it| (it, it.site.get())).collect();
        let (mut status, headers, body) =
            match cluster.connections.http.call(request, self.timeout).await.map(http::Response::into_parts) {
                Ok((head, body)) => (head.status.as_u16(), head.headers, body),
                Err(error) => (0, HeaderMap::new(), error.to_string().into()),
            };
        // S3 reports the failure of a slow copy or completion in the body of a response that has begun with 200.
        if status == 200 && *method != "GET" && String::from_utf8_lossy(&body).contains("<Error>") {
            status = 500;
        }
        let outcome = match status {
            200..300 => Outcome::Done,
            400..500 => Outcome::Refused,
            _ => Outcome::Unknown,
        };
        let is_remote = self.headers.iter().any(|(name, _)| *name == "x-meridian-ack");
        let served_in = match headers.get("x-meridian-decided-in") {
            Some(decider) => decider.to_str().ok(),
            None if outcome == Outcome::Unknown && self.may_go_to_decider() => None,
            None => Some(node.datacenter.name.as_str()),
        };
        let served_in = sites.iter().find(|(datacenter, _)| Some(datacenter.name.as_str()) == served_in);
        let site = served_in.and_then(|(datacenter, site)| site.filter(|_| datacenter.site.get() == *site));
        let call = Call { began, ended: cluster.now(), outcome, site, is_remote };
        let response =
            Response { call, subject: path.split('?').next().unwrap_or(path).to_owned(), status, headers, body };
        let sent: String = self.headers.iter().map(|(name, value)| format!(" {name}={value:.24}")).collect();
        let (name, since) = (&node.machine.name, began.as_secs_f64());
        let text = format!("{name} since {since:.3}: {method} {path}{sent} -> {}", response.summary());
        cluster.journal.note(call.ended, &response.subject, text);
        cluster.journal.count(&format!("response {status:03}"));
        response
    }

    fn may_go_to_decider(&self) -> bool {
        let has = |wanted: &str| self.headers.iter().any(|(name, _)| *name == wanted);
        ["PUT", "DELETE"].contains(&self.method)
            && ["if-match", "if-none-match", "x-amz-write-offset-bytes"].into_iter().any(has)
            && !has("meridian-conditions")
    }

    /// Repeats the request until it succeeds or gets 404. Otherwise the key can't be read (C16).
    pub async fn insist(&self, cluster: &Cluster, node: &Node) -> Result<Response> {
        let attempt = async || {
            let response = self.send(cluster, node).await;
            if response.is_definite() {
                Ok(response)
            } else {
                Err(format!("{}: {}", node.machine.name, response.summary()))
            }
        };
        cluster.eventually("C16", self.path.split('?').next().unwrap_or_default(), attempt).await
    }
}

/// The method, the path and the start of the body.
impl std::fmt::Display for Request {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{} {} {:.200}", self.method, self.path, String::from_utf8_lossy(&self.body))
    }
}

/// A request of which a part of the body has been sent.
pub struct Unfinished {
    stream: TcpStream,
    rest: Bytes,
}

impl Unfinished {
    pub async fn send(&mut self, bytes: usize) -> Result<()> {
        Ok(self.stream.write_all(&self.rest.split_to(bytes)).await?)
    }

    /// Reads at most `bytes` bytes of the response into `received`. Returns false at the end of the connection.
    pub async fn receive(&mut self, bytes: u64, received: &mut Vec<u8>) -> Result<bool> {
        Ok((&mut self.stream).take(bytes).read_to_end(received).await? > 0)
    }

    /// Sends the rest, and returns whether the request has succeeded.
    pub async fn finish(mut self) -> Result<bool> {
        self.send(self.rest.len()).await?;
        let mut start = [0; 10];
        self.stream.read_exact(&mut start).await?;
        Ok(start == *b"HTTP/1.1 2")
    }
}

pub struct Response {
    pub call: Call,
    /// The path without its query.
    pub subject: String,
    /// 0 if there was no complete response.
    pub status: u16,
    headers: HeaderMap,
    pub body: Bytes,
}

impl Response {
    /// Empty if the header is missing.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// Whether a read has found an object, or has found that there is none.
    pub fn is_definite(&self) -> bool {
        self.call.is_done() || self.status == 404
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn xml(&self) -> Element {
        Element::parse(&self.text()).unwrap_or_default()
    }

    /// `Null` unless the request has succeeded.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).ok().filter(|_| self.call.is_done()).unwrap_or_default()
    }

    /// The keys and values in a page of ListObjects.
    pub fn listed(&self) -> BTreeMap<String, Value> {
        let entry =
            |entry: &Element| (entry.text_of("Key").to_owned(), Value(entry.text_of("Size").parse().unwrap_or(0)));
        self.xml().all("Contents").map(entry).collect()
    }

    pub fn summary(&self) -> String {
        if self.call.is_done() {
            return format!("{} {} {}", self.status, self.header(VALUE_HEADER), self.header("x-amz-version-id"));
        }
        let text = self.text();
        format!("{} {:.300}", self.status, xml::text(&text, "Message").unwrap_or_else(|| text.trim().to_owned()))
    }

    /// The value that a GET has read from `offset` to its end. Checks that the bytes belong to the metadata.
    pub fn value(&self, cluster: &Cluster, offset: usize) -> Result<Option<Value>> {
        if !self.call.is_done() {
            return Ok(None);
        }
        let (named, size) = (self.header(VALUE_HEADER), offset + self.body.len());
        check!(cluster, "C10", &self.subject, named == size.to_string(), "{size} bytes with the metadata of {named:?}");
        check!(cluster, "C6", &self.subject, Value(size).bytes()[offset..] == self.body, "wrong bytes in {size}");
        Ok(Some(Value(size)))
    }
}
