//! The clients of a benchmark. They send signed S3 requests and blob requests over persistent connections, and verify
//! the content of each read.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use http::header::{AUTHORIZATION, IF_NONE_MATCH};
use http::request::Builder;
use http::{Method, Request, StatusCode};
use meridian_env::{Clock, SystemClock};
use meridian_rest::Assigned;
use meridian_s3_client::{Signer, xml};
use meridian_sigv4::{Credentials, PayloadClaim, PayloadHash};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::task::JoinSet;

use super::connection::{Connections, ServerResponse};
use super::content::{Content, Contents, scatter};
use crate::arguments::Workload;

/// The maximum number of keys in one page of a listing.
const PAGE_KEYS: usize = 1000;
/// The shares of the mixed workload, as in `warp mixed`: of every 20 operations, 9 are GETs, 6 HEADs, 3 PUTs and 2
/// DELETEs. The order is `turn * MIXED_STRIDE`, so that the kinds alternate.
const MIXED_ROUND: u64 = 20;
const MIXED_STRIDE: u64 = 7;

/// The target of requests and the credentials that sign them.
#[derive(Debug, Clone)]
pub struct Endpoints {
    /// One or more addresses. Each client uses one of them.
    pub s3: Vec<String>,
    pub credentials: Credentials,
    /// The endpoint of the blob API, if there is one.
    pub rest: Option<String>,
    /// The TLS configuration, with the CA certificates that verify `https` endpoints.
    pub tls: Arc<ClientConfig>,
}

/// The amount of data and the number of clients.
#[derive(Debug, Clone, Copy)]
pub struct Volume {
    /// The size of each object, in bytes.
    pub size: u64,
    pub objects: u64,
    pub clients: u32,
    /// The duration of the read workloads and of the mixed workload.
    pub duration: Duration,
}

/// The measurements of all clients of one workload.
#[derive(Default)]
pub struct Measured {
    pub latencies_us: Vec<u32>,
    pub errors: u64,
    /// The first error.
    pub error: Option<String>,
    pub bytes: u64,
    pub verified: u64,
}

impl Measured {
    fn add(&mut self, mut other: Measured) {
        self.latencies_us.append(&mut other.latencies_us);
        self.errors += other.errors;
        self.error = self.error.take().or(other.error);
        self.bytes += other.bytes;
        self.verified += other.verified;
    }
}

/// The load on one target.
pub struct Load {
    endpoints: Endpoints,
    bucket: String,
    signer: Signer,
    /// Part of the keys of `create`, which must differ from those of earlier runs.
    began_ms: u64,
    /// The results of `blob-put`: the URL of each blob by its number.
    blobs: Mutex<Vec<String>>,
}

impl Load {
    pub fn new(endpoints: Endpoints, bucket: String) -> Arc<Self> {
        let clock = SystemClock::new();
        let began_ms = clock.wall().unix_ms();
        let signer = Signer::for_s3(endpoints.credentials.clone(), Arc::new(clock));
        Arc::new(Self { endpoints, bucket, signer, began_ms, blobs: Mutex::new(Vec::new()) })
    }

    /// Creates the bucket, unless the name is that of a past moment.
    pub async fn prepare(&self) -> Result<()> {
        if self.bucket.contains("--at-") {
            return Ok(());
        }
        let url = format!("{}/{}", self.endpoints.s3[0], self.bucket);
        let response = self.send(&mut Connections::new(&self.endpoints.tls), Method::PUT, &url).await?;
        if response.status.is_success() || response.status == StatusCode::CONFLICT {
            return Ok(());
        }
        bail!("create bucket {}: {} {}", self.bucket, response.status, String::from_utf8_lossy(&response.body))
    }

    /// Probes the blob API. Returns `None` if the API is available, and otherwise the reason why it is unavailable.
    pub async fn no_blob_api(&self) -> Option<String> {
        self.assign(&mut Connections::new(&self.endpoints.tls)).await.err().map(|failure| format!("{failure:#}"))
    }

    /// Runs one workload.
    pub async fn run(self: &Arc<Self>, workload: Workload, volume: Volume) -> Result<Measured> {
        let turns = Arc::new(AtomicU64::new(0));
        let until = Instant::now() + volume.duration;
        if workload == Workload::BlobPut {
            *self.blobs.lock() = vec![String::new(); usize::try_from(volume.objects)?];
        }
        let contents = Arc::new(Contents::new(volume.size));
        let mut clients = JoinSet::new();
        for s3 in self.endpoints.s3.iter().cycle().take(volume.clients as usize) {
            let s3 = format!("{s3}/{}", self.bucket);
            let (load, contents) = (Arc::clone(self), Arc::clone(&contents));
            let connections = Connections::new(&self.endpoints.tls);
            let client = Client { load, s3, volume, contents, connections, written: VecDeque::new() };
            clients.spawn(client.run(workload, Arc::clone(&turns), until));
        }
        let mut all = Measured::default();
        while let Some(measured) = clients.join_next().await {
            all.add(measured?);
        }
        Ok(all)
    }

    /// An S3 request without a body.
    async fn send(&self, connections: &mut Connections, method: Method, url: &str) -> Result<ServerResponse> {
        let request = Request::builder().method(method).uri(url);
        self.s3(connections, request, Content::default(), PayloadHash::of(&[])).await
    }

    async fn s3(
        &self,
        connections: &mut Connections,
        request: Builder,
        body: Content,
        hash: PayloadHash,
    ) -> Result<ServerResponse> {
        connections.call(self.signer.sign(request, &PayloadClaim::Hash(hash), body)?).await
    }

    /// Requests a fid (file id) for a new blob. Returns the URL of that blob. If the server sent a token that
    /// authorises the write, that token is returned too.
    async fn assign(&self, connections: &mut Connections) -> Result<(String, Option<http::HeaderValue>)> {
        let rest = self.endpoints.rest.as_ref().context("the target has no REST endpoint")?;
        let request = Request::get(format!("{rest}/dir/assign")).body(Content::default())?;
        let response = connections.call(request).await?;
        expect(&response).context("assign a fid")?;
        let assigned: Assigned = serde_json::from_slice(&response.body).context("read the response of /dir/assign")?;
        let scheme = if rest.starts_with("https:") { "https" } else { "http" };
        Ok((format!("{scheme}://{}/{}", assigned.url, assigned.fid), response.headers.get(AUTHORIZATION).cloned()))
    }
}

/// One client with its own connections.
struct Client {
    load: Arc<Load>,
    /// The URL of the bucket.
    s3: String,
    volume: Volume,
    contents: Arc<Contents>,
    connections: Connections,
    /// The URLs that this client has written in the mixed workload, and has not deleted.
    written: VecDeque<String>,
}

impl Client {
    async fn run(mut self, workload: Workload, turns: Arc<AtomicU64>, until: Instant) -> Measured {
        let mut measured = Measured::default();
        loop {
            let turn = turns.fetch_add(1, Ordering::Relaxed);
            let is_over = if workload.writes_once() { turn >= self.volume.objects } else { Instant::now() >= until };
            if is_over {
                return measured;
            }
            let number = if workload.writes_once() { turn } else { scatter(turn) % self.volume.objects };
            let started = Instant::now();
            match self.perform(workload, turn, number).await {
                Ok((bytes, verified)) => {
                    measured.latencies_us.push(u32::try_from(started.elapsed().as_micros()).unwrap_or(u32::MAX));
                    measured.bytes += bytes;
                    measured.verified += u64::from(verified);
                }
                Err(failure) => {
                    measured.error.get_or_insert_with(|| format!("object {number}: {failure:#}"));
                    measured.errors += 1;
                }
            }
        }
    }

    /// Performs one operation. Returns the number of bytes transferred, and whether the content was verified.
    async fn perform(&mut self, workload: Workload, turn: u64, number: u64) -> Result<(u64, bool)> {
        match workload {
            Workload::Put | Workload::LargePut => self.put(&url(&self.s3, workload, number), number).await,
            Workload::Create => self.create(number).await,
            Workload::Mixed => self.mixed(turn, number).await,
            Workload::Get | Workload::LargeGet => self.get(workload, number).await,
            Workload::List => self.list(number).await,
            Workload::BlobPut => self.put_blob(number).await,
            Workload::BlobGet => self.get_blob(number).await,
        }
    }

    /// Reads the objects of `put`, and writes and deletes others.
    async fn mixed(&mut self, turn: u64, number: u64) -> Result<(u64, bool)> {
        let kind = turn % MIXED_ROUND * MIXED_STRIDE % MIXED_ROUND;
        let (method, url) = match (kind, self.written.pop_front_if(|_| kind >= 18)) {
            (..9, _) => return self.get(Workload::Mixed, number).await,
            (9..15, _) => (Method::HEAD, url(&self.s3, Workload::Mixed, number)),
            (_, Some(written)) => (Method::DELETE, written),
            (_, None) => {
                let url = format!("{}/mixed-{turn:012}", self.s3);
                return self.put(&url, number).await.inspect(|_| self.written.push_back(url));
            }
        };
        expect(&self.load.send(&mut self.connections, method, &url).await?).map(|()| (0, false))
    }

    async fn put(&mut self, url: &str, number: u64) -> Result<(u64, bool)> {
        self.upload(Request::put(url), number).await
    }

    async fn create(&mut self, number: u64) -> Result<(u64, bool)> {
        let url = format!("{}/created-{}-{number}", self.s3, self.load.began_ms);
        self.upload(Request::put(url).header(IF_NONE_MATCH, "*"), number).await
    }

    async fn upload(&mut self, request: Builder, number: u64) -> Result<(u64, bool)> {
        let body = self.contents.of(number);
        let hash = self.contents.hash_of(&body);
        expect(&self.load.s3(&mut self.connections, request, body, hash).await?)?;
        Ok((self.volume.size, false))
    }

    async fn get(&mut self, workload: Workload, number: u64) -> Result<(u64, bool)> {
        let url = url(&self.s3, workload, number);
        let response = self.load.send(&mut self.connections, Method::GET, &url).await?;
        self.verify(&response, number)
    }

    async fn list(&mut self, number: u64) -> Result<(u64, bool)> {
        let url = format!("{}?list-type=2&max-keys={PAGE_KEYS}&prefix=object-&start-after={}", self.s3, key(number));
        let response = self.load.send(&mut self.connections, Method::GET, &url).await?;
        expect(&response)?;
        let listed = xml::texts(std::str::from_utf8(&response.body)?, "Key");
        let wanted = usize::try_from(self.volume.objects - number - 1)?.min(PAGE_KEYS);
        let complete =
            listed.len() == wanted && listed.iter().zip(number + 1..).all(|(listed, number)| *listed == key(number));
        if !complete {
            bail!("a page has {} keys; expected {wanted} consecutive keys", listed.len());
        }
        Ok((response.body.len() as u64, true))
    }

    async fn put_blob(&mut self, number: u64) -> Result<(u64, bool)> {
        let (url, token) = self.load.assign(&mut self.connections).await?;
        let mut request = Request::post(&url).header("content-type", "application/octet-stream");
        if let Some(token) = token {
            request = request.header(AUTHORIZATION, token);
        }
        let request = request.body(self.contents.of(number))?;
        expect(&self.connections.call(request).await?)?;
        self.load.blobs.lock()[usize::try_from(number)?] = url;
        Ok((self.volume.size, false))
    }

    async fn get_blob(&mut self, number: u64) -> Result<(u64, bool)> {
        let url = self.load.blobs.lock().get(usize::try_from(number)?).cloned().unwrap_or_default();
        if url.is_empty() {
            bail!("the blob was not written: run blob-put before blob-get");
        }
        let response = self.connections.call(Request::get(&url).body(Content::default())?).await?;
        self.verify(&response, number)
    }

    fn verify(&self, response: &ServerResponse, number: u64) -> Result<(u64, bool)> {
        expect(response)?;
        if !self.contents.is_of(&response.body, number) {
            bail!("wrong content ({} bytes)", response.body.len());
        }
        Ok((response.body.len() as u64, true))
    }
}

fn expect(response: &ServerResponse) -> Result<()> {
    if response.status.is_success() {
        return Ok(());
    }
    bail!("{} {}", response.status, String::from_utf8_lossy(&response.body[..response.body.len().min(300)]))
}

fn key(number: u64) -> String {
    format!("object-{number:012}")
}

fn url(s3: &str, workload: Workload, number: u64) -> String {
    match workload.is_large() {
        true => format!("{s3}/large-{number:012}"),
        false => format!("{s3}/{}", key(number)),
    }
}
