//! Clients that write, overwrite, delete, upload in parts and read concurrently. They record the outcomes in a
//! `Ledger`, which decides which values a read may return.
//!
//! Invariants: a healthy cluster accepts every request, so a 4xx is a fault of the cluster; after a server has crashed,
//! a client continues its multipart upload, because S3 guarantees that an upload survives a crash; every value that is
//! read is checked.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http::{Method, StatusCode};
use tokio::task::JoinSet;

use crate::body::{BODY_SIZE_MIN, describing_body, number_of_body};
use crate::checks::ledger::{Ledger, Moment, Outcome, Reader, Ticket};
use crate::cluster::wait_until;
use crate::random::Random;
use crate::s3::{HttpResponse, S3, object_path};

/// Number of private keys per client. No other client mutates them.
const OWN_KEYS: u64 = 8;
/// Number of private keys that each client writes by multipart uploads.
const UPLOAD_KEYS: u64 = 2;
/// Number of keys that all clients of all datacenters mutate.
const SHARED_KEYS: u64 = 12;
/// The minimum size of all parts except the last, in bytes.
const PART_SIZE_MIN: usize = 5 << 20;
/// How long `Load::acknowledged` and `Load::until` wait.
const PROGRESS_DEADLINE: Duration = Duration::from_secs(60);

/// Pause before a client retries a server that does not respond.
const GONE_PAUSE: Duration = Duration::from_millis(25);

/// Derives the outcome of a request from its response, or from the error if there is no response.
pub fn outcome_of(response: &Result<HttpResponse>) -> Outcome {
    match response {
        Ok(response) if response.status.is_success() => Outcome::Acknowledged,
        Ok(response) if response.status.is_server_error() => Outcome::Unknown,
        Ok(_) => Outcome::Refused,
        Err(error) if was_never_sent(error) => Outcome::Refused,
        Err(_) => Outcome::Unknown,
    }
}

/// Whether the client failed to connect. In that case no server can have received the request.
fn was_never_sent(error: &anyhow::Error) -> bool {
    error.downcast_ref::<hyper_util::client::legacy::Error>().is_some_and(|error| error.is_connect())
}

/// Each write has a number, which is encoded in its body. Returns the number in the body of a GET response. Returns
/// `Some(None)` if the key does not exist, and `None` if the response is inconclusive, such as a 503.
///
/// # Errors
/// The bytes do not belong to a write of that key, or the status is unexpected.
pub fn found_in(key: &str, response: &Result<HttpResponse>) -> Result<Option<Option<u64>>> {
    let Ok(response) = response else { return Ok(None) };
    match response.status {
        StatusCode::OK => match number_of_body(key, &response.body) {
            Ok(number) => Ok(Some(Some(number))),
            Err(wrong) => bail!("{key}: read {wrong}"),
        },
        StatusCode::NOT_FOUND if response.text().contains("<Code>NoSuchKey</Code>") => Ok(Some(None)),
        status if status.is_server_error() => Ok(None),
        status => bail!("{key}: GET responded {status}: {}", response.text()),
    }
}

/// One client of one datacenter.
pub struct LoadClient {
    s3: S3,
    bucket: &'static str,
    datacenter: String,
    number: u64,
    random: Random,
    /// Whether an upload has two parts, the first of `PART_SIZE_MIN` bytes. Otherwise it has a single part.
    large_parts: bool,
    upload: Option<Upload>,
    trouble: Trouble,
}

/// The last failed response or connection error. If `Load::until` times out, its error includes this failure to explain
/// why the load made no progress.
type Trouble = Arc<Mutex<Option<String>>>;

/// An upload in progress.
struct Upload {
    key: String,
    id: String,
    number: u64,
    /// The sizes of the parts; the first `etags.len()` are already sent.
    parts: Vec<usize>,
    etags: Vec<String>,
}

/// How a step ended.
enum Step {
    Done,
    /// No connection could be made.
    ServerGone,
}

impl LoadClient {
    pub fn new(s3: S3, bucket: &'static str, datacenter: &str, number: u64, random: Random) -> Self {
        let datacenter = datacenter.to_owned();
        Self {
            s3,
            bucket,
            datacenter,
            number,
            random,
            large_parts: number == 0,
            upload: None,
            trouble: Trouble::default(),
        }
    }

    async fn run(&mut self, ledger: &Ledger, stop: &AtomicBool) -> Result<()> {
        let name = format!("client {} of {}", self.number, self.datacenter);
        while !stop.load(Ordering::Relaxed) {
            if let Step::ServerGone = self.step(ledger).await.with_context(|| name.clone())? {
                // The server was killed or has not started yet. Pause to avoid a busy loop.
                tokio::time::sleep(GONE_PAUSE).await;
            }
        }
        Ok(())
    }

    async fn step(&mut self, ledger: &Ledger) -> Result<Step> {
        match self.random.below(100) {
            0..40 => self.put(ledger, self.own_key()).await,
            40..56 => self.put(ledger, self.shared_key()).await,
            56..66 => self.delete(ledger, self.own_key()).await,
            66..70 => self.delete(ledger, self.shared_key()).await,
            70..84 => self.carry_on_upload(ledger).await,
            84..96 => self.get(ledger, self.own_key()).await,
            _ => self.get(ledger, self.shared_key()).await,
        }
    }

    fn own_key(&self) -> String {
        format!("{}/{:02}/{}", self.datacenter, self.number, self.random.below(OWN_KEYS))
    }

    fn shared_key(&self) -> String {
        format!("shared/{}", self.random.below(SHARED_KEYS))
    }

    fn size(&self) -> usize {
        let chunk = 4 << 20;
        let (from, to) = match self.random.below(100) {
            0..50 => (BODY_SIZE_MIN, 1000),
            50..75 => (1000, 16 << 10),
            75..90 => ((64 << 10) - 40, (64 << 10) + 40),
            90..98 => (200_000, 800_000),
            _ => (chunk - 100, chunk + 100_000),
        };
        from + self.random.below((to - from) as u64) as usize
    }

    async fn call(&self, method: Method, path: &str, body: Bytes) -> Result<HttpResponse> {
        self.s3.call(method, path, &[], body).await
    }

    /// Records the outcome of one request. A 4xx is an error, because no invalid request is sent.
    fn end(&self, ledger: &Ledger, ticket: Option<&Ticket>, response: &Result<HttpResponse>) -> Result<Step> {
        let outcome = outcome_of(response);
        if let Some(ticket) = ticket {
            ledger.finish(ticket, outcome);
        }
        if outcome != Outcome::Acknowledged {
            *self.trouble.lock().expect("nobody panics here") = Some(format!("{response:?}"));
        }
        match (outcome, response) {
            (Outcome::Refused, Ok(response)) => bail!("refused {ticket:?}: {} {}", response.status, response.text()),
            (Outcome::Refused, Err(_)) => Ok(Step::ServerGone),
            _ => Ok(Step::Done),
        }
    }

    async fn put(&self, ledger: &Ledger, key: String) -> Result<Step> {
        let number = ledger.number();
        let body = describing_body(&key, number, self.size());
        let ticket = ledger.begin(&self.datacenter, &key, Some(number));
        let response = self.call(Method::PUT, &object_path(self.bucket, &key), body).await;
        self.end(ledger, Some(&ticket), &response)
    }

    async fn delete(&self, ledger: &Ledger, key: String) -> Result<Step> {
        let ticket = ledger.begin(&self.datacenter, &key, None);
        let response = self.call(Method::DELETE, &object_path(self.bucket, &key), Bytes::new()).await;
        self.end(ledger, Some(&ticket), &response)
    }

    async fn get(&self, ledger: &Ledger, key: String) -> Result<Step> {
        let reader = Reader { datacenter: &self.datacenter, began: ledger.now(), replicated: Moment::default() };
        let response = self.call(Method::GET, &object_path(self.bucket, &key), Bytes::new()).await;
        if let Some(found) = found_in(&key, &response)? {
            ledger.judge(&key, found, reader).map_err(anyhow::Error::msg)?;
        }
        self.end(ledger, None, &response.map(|response| HttpResponse { status: StatusCode::OK, ..response }))
    }

    /// Sends the next request of the current upload, or the first one of a new upload.
    async fn carry_on_upload(&mut self, ledger: &Ledger) -> Result<Step> {
        let Some(mut upload) = self.upload.take() else { return self.begin_upload(ledger).await };
        let sent = upload.etags.len();
        let path = object_path(self.bucket, &upload.key);
        let id = &upload.id;
        if sent == upload.parts.len() {
            let parts: String = (1..)
                .zip(&upload.etags)
                .map(|(number, etag)| format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>"))
                .collect();
            let list = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
            let ticket = ledger.begin(&self.datacenter, &upload.key, Some(upload.number));
            let mut response = self.call(Method::POST, &format!("{path}?uploadId={id}"), list.into()).await;
            if let Ok(response) = &mut response
                && response.status == StatusCode::OK
                && response.elements("CompleteMultipartUploadResult").is_empty()
                && !response.text().contains("<CompleteMultipartUploadResult")
            {
                // S3 may report an error in the body of a 200 response. Treat that like a 500.
                response.status = StatusCode::INTERNAL_SERVER_ERROR;
            }
            if outcome_of(&response) != Outcome::Acknowledged {
                // Keep the upload and retry later. This is safe, because a repeated CompleteMultipartUpload gets the
                // original response.
                self.upload = Some(upload);
            }
            return self.end(ledger, Some(&ticket), &response);
        }
        let from: usize = upload.parts[..sent].iter().sum();
        let size = upload.parts.iter().sum();
        let part = describing_body(&upload.key, upload.number, size).slice(from..from + upload.parts[sent]);
        let part_path = format!("{path}?partNumber={}&uploadId={id}", sent + 1);
        let response = self.call(Method::PUT, &part_path, part).await;
        if let (Outcome::Acknowledged, Ok(response)) = (outcome_of(&response), &response) {
            upload.etags.push(response.header("etag").context("a part has an ETag")?.to_owned());
        }
        self.upload = Some(upload);
        self.end(ledger, None, &response)
    }

    async fn begin_upload(&mut self, ledger: &Ledger) -> Result<Step> {
        let key = format!("{}/{:02}/upload-{}", self.datacenter, self.number, self.random.below(UPLOAD_KEYS));
        let response =
            self.call(Method::POST, &format!("{}?uploads", object_path(self.bucket, &key)), Bytes::new()).await;
        if let (Outcome::Acknowledged, Ok(response)) = (outcome_of(&response), &response) {
            let id = response.elements("UploadId").pop().context("an upload has an id")?;
            let parts = if self.large_parts { vec![PART_SIZE_MIN, self.size()] } else { vec![self.size()] };
            self.upload = Some(Upload { key, id, number: ledger.number(), parts, etags: Vec::new() });
        }
        self.end(ledger, None, &response)
    }
}

/// The running clients.
pub struct Load {
    stop: Arc<AtomicBool>,
    failed: Arc<AtomicBool>,
    trouble: Trouble,
    ledger: Arc<Ledger>,
    tasks: JoinSet<Result<LoadClient>>,
}

impl Load {
    pub fn start(clients: Vec<LoadClient>, ledger: &Arc<Ledger>) -> Self {
        let (stop, failed) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let (trouble, mut tasks) = (Trouble::default(), JoinSet::new());
        for mut client in clients {
            client.trouble = Arc::clone(&trouble);
            let (ledger, stop, failed) = (Arc::clone(ledger), Arc::clone(&stop), Arc::clone(&failed));
            tasks.spawn(async move {
                let ran = client.run(&ledger, &stop).await;
                failed.fetch_or(ran.is_err(), Ordering::Relaxed);
                ran.map(|()| client)
            });
        }
        Self { stop, failed, trouble, ledger: Arc::clone(ledger), tasks }
    }

    /// Waits until the number of acknowledged mutations has grown by `more`, or until a client has found a fault.
    /// `finish` returns that fault.
    ///
    /// # Errors
    /// The mutations were not acknowledged within `PROGRESS_DEADLINE`.
    pub async fn acknowledged(&self, more: u64) -> Result<()> {
        let target = self.ledger.acknowledged() + more;
        self.until(&format!("{more} acknowledgements"), async || self.ledger.acknowledged() >= target).await
    }

    /// Waits for a condition, or until a client has found a fault.
    ///
    /// # Errors
    /// Neither happens in time.
    pub async fn until<F>(&self, what: &str, mut condition: F) -> Result<()>
    where
        F: AsyncFnMut() -> bool,
    {
        let failed = || self.failed.load(Ordering::Relaxed);
        let waited = wait_until(what, PROGRESS_DEADLINE, async || failed() || condition().await).await;
        waited.with_context(|| format!("the last failure was {:?}", self.trouble.lock().expect("nobody panics here")))
    }

    /// Lets the clients finish their pending requests, then stops and returns the clients.
    ///
    /// # Errors
    /// The first fault that a client found.
    pub async fn finish(mut self) -> Result<Vec<LoadClient>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut clients = Vec::new();
        while let Some(ended) = self.tasks.join_next().await {
            clients.push(ended.context("a client panicked")??);
        }
        Ok(clients)
    }
}
