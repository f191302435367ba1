//! The audit trail: one record for each administrative request that this node serves (docs/reference/audit.md).
//!
//! Each record is a file in a queue directory (docs/formats/audit.md). A worker sends the oldest ones to the target,
//! and then deletes them, so the directory is also the cursor.
//!
//! Invariants (`audit-before-change`): a record is durable before its change begins, and is deleted only after the
//! target has accepted it. A record may be sent twice. Accounts take turns, and a record that the target refuses does
//! not hold up the others.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IoSlice;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use meridian_env::disk::{read_file, replace_file};
use meridian_env::net::TcpStream;
use meridian_env::{DiskError, FileSystem, local_disk, spawn_blocking};
use meridian_outside::{Dependency, DependencyKind, Watched};
use meridian_replicator::DeliveryEvent;
use meridian_types::{Planted, RecordKind, decode_record, encode_record};
use meridian_workers::{Health, Workers};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Notify;

use crate::message::time_text;
use crate::webhook::{Webhook, WebhookConfig, WebhookError};

/// With this many records in the queue, only administrators can change something.
const QUEUED_MAX: usize = 100_000;
/// The same for the records of one account.
const QUEUED_OF_ACCOUNT_MAX: usize = 10_000;
const SENT_AT_ONCE_MAX: usize = 100;
/// The longest value in `details`, in characters.
const DETAIL_LENGTH_MAX: usize = 1024;
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// The pause before the next record after the target has refused one.
const REFUSAL_PAUSE: Duration = Duration::from_millis(100);
const SYSLOG_TIMEOUT: Duration = Duration::from_secs(10);
/// The facility "log audit" with the severity "notice" (RFC 5424).
const SYSLOG_PRIORITY: u8 = 13 * 8 + 5;

/// Where the records go.
#[derive(Debug, Clone)]
pub enum AuditTarget {
    File(PathBuf),
    /// `HOST:PORT` of a server that takes RFC 5424 over TCP.
    Syslog(String),
    Webhook(Box<WebhookConfig>),
}

pub struct AuditConfig {
    pub directory: PathBuf,
    /// The handle for `directory`.
    pub disk: Arc<dyn FileSystem>,
    pub target: AuditTarget,
    pub datacenter: String,
    pub node: String,
}

/// Who does what to which object. Field names are part of the interface. No field may contain a secret.
#[derive(Debug, Clone, Default, Serialize)]
pub struct AuditRecord {
    #[serde(skip)]
    pub unix_ms: u64,
    /// The id of the sender's account. It decides only whose turn it is in the queue.
    #[serde(skip)]
    pub account: String,
    pub request_id: String,
    /// An ARN. `None` for a request without a signature.
    pub principal: Option<String>,
    pub user: Option<String>,
    pub access_key: Option<String>,
    pub address: Option<IpAddr>,
    /// `admin`, `s3` or `iam`.
    pub service: &'static str,
    pub action: String,
    /// A bucket, the name of an entity of IAM, or a path of the admin interface.
    pub resource: String,
    pub details: BTreeMap<String, String>,
}

#[derive(Debug, thiserror::Error)]
pub enum AuditError {
    #[error("the audit trail can't be written, so the request is refused: {0}; see `meridian workers`")]
    Disk(String),
    #[error("too many records of the audit trail are not delivered, so the request is refused; see `meridian status`")]
    Full,
    #[error(transparent)]
    Webhook(#[from] WebhookError),
}

/// The audit trail of one node.
pub struct Audit {
    config: AuditConfig,
    /// The target.
    dependency: Dependency,
    webhook: Option<Webhook>,
    disk: Arc<dyn FileSystem>,
    queue: Mutex<Queue>,
    ended: Notify,
}

/// The numbers of the records.
#[derive(Default)]
struct Queue {
    next: u64,
    /// Those whose requests have ended, by account. The accounts of records from before the start are unknown.
    ready: BTreeMap<String, BTreeSet<u64>>,
}

impl Queue {
    fn waiting(&self) -> usize {
        self.ready.values().map(BTreeSet::len).sum()
    }

    fn has_room(&self, account: &str) -> bool {
        self.waiting() < QUEUED_MAX && self.ready.get(account).is_none_or(|own| own.len() < QUEUED_OF_ACCOUNT_MAX)
    }

    /// At most `count` records in the order of their numbers: the oldest of each account, then the second, and so on.
    fn next_batch(&self, count: usize, refused: &BTreeSet<u64>) -> Vec<u64> {
        let mut ranked: Vec<(usize, u64)> = Vec::new();
        for own in self.ready.values() {
            ranked.extend(own.difference(refused).copied().take(count).enumerate());
        }
        ranked.sort_unstable();
        let mut numbers: Vec<u64> = ranked.into_iter().take(count).map(|(_, number)| number).collect();
        numbers.sort_unstable();
        numbers
    }

    fn remove(&mut self, number: u64) {
        self.ready.retain(|_, own| {
            own.remove(&number);
            !own.is_empty()
        });
    }
}

/// Why the target has not accepted records.
enum Undelivered {
    /// It would refuse the same message again.
    Refused(String),
    /// The target fails, which its `Dependency` reports.
    TargetFails,
    /// The queue can't be read or changed.
    Failed(String),
}

impl From<String> for Undelivered {
    fn from(reason: String) -> Self {
        Self::Failed(reason)
    }
}

/// The record of a running request. If it is dropped without `finish`, it is sent without a status.
pub struct AuditEntry {
    audit: Arc<Audit>,
    number: u64,
    account: String,
    record: Value,
}

fn disk_error(error: impl ToString) -> AuditError {
    AuditError::Disk(error.to_string())
}

fn shortened(text: &str) -> String {
    text.chars().take(DETAIL_LENGTH_MAX).collect()
}

fn encode(record: &Value) -> Vec<u8> {
    encode_record(RecordKind::AuditRecord, &record.to_string())
}

impl Audit {
    /// Reads the queue. This blocks.
    ///
    /// # Errors
    /// The directory, or the CA certificates of the webhook, can't be read.
    pub fn open(config: AuditConfig) -> Result<Arc<Self>, AuditError> {
        let (disk, directory, mut ready) = (Arc::clone(&config.disk), &config.directory, BTreeSet::<u64>::new());
        disk.create_directory(directory).map_err(disk_error)?;
        directory.parent().map_or(Ok(()), |parent| disk.sync_directory(parent)).map_err(disk_error)?;
        for name in disk.list(directory).map_err(disk_error)? {
            match name.parse() {
                Ok(number) => _ = ready.insert(number),
                Err(_) if name.ends_with(".new") => disk.remove(&directory.join(name)).map_err(disk_error)?,
                Err(_) => {}
            }
        }
        let dependency = Dependency::new(DependencyKind::Audit, "the target of the audit trail");
        let webhook = match &config.target {
            AuditTarget::Webhook(webhook) => Some(Webhook::new(WebhookConfig::clone(webhook), dependency.clone())?),
            _ => None,
        };
        let next = ready.last().map_or(0, |last| last + 1);
        let queue = Mutex::new(Queue { next, ready: BTreeMap::from([(String::new(), ready)]) });
        Ok(Arc::new(Self { config, dependency, webhook, disk, queue, ended: Notify::new() }))
    }

    /// The number of records that the target has not accepted yet.
    pub fn waiting(&self) -> usize {
        self.queue.lock().waiting()
    }

    pub fn watched(self: &Arc<Self>) -> Watched {
        self.dependency.probed_by(Arc::clone(self), Self::probe)
    }

    /// Sends no record.
    async fn probe(self: Arc<Self>) -> Result<(), String> {
        match (self.config.target.clone(), &self.webhook) {
            (AuditTarget::File(path), _) => self.blocking(move |_| try_open(&path)).await,
            (AuditTarget::Syslog(address), _) => self.to_syslog(&address, &[]).await,
            (AuditTarget::Webhook(_), webhook) => webhook.as_ref().expect("it was made for the target").probe().await,
        }
    }

    fn path(&self, number: u64) -> PathBuf {
        self.config.directory.join(format!("{number:020}"))
    }

    /// Stores a record durably. Call it before the change.
    ///
    /// # Errors
    /// The change must then be refused.
    pub async fn begin(self: &Arc<Self>, mut record: AuditRecord, is_admin: bool) -> Result<AuditEntry, AuditError> {
        let number = {
            let mut queue = self.queue.lock();
            if !is_admin && !queue.has_room(&record.account) {
                return Err(AuditError::Full);
            }
            queue.next += 1;
            queue.next - 1
        };
        for text in record.details.values_mut().chain([&mut record.resource]) {
            *text = shortened(text);
        }
        let account = std::mem::take(&mut record.account);
        let (time, mut record) = (time_text(record.unix_ms), json!(record));
        (record["time"], record["status"]) = (time.into(), Value::Null);
        (record["datacenter"], record["node"]) = (json!(self.config.datacenter), json!(self.config.node));
        let entry = AuditEntry { audit: Arc::clone(self), number, account, record };
        match Planted::AuditedAfterChange.is_enabled() {
            true => Ok(entry),
            false => entry.store().await,
        }
    }

    /// Starts the worker that sends the records.
    pub fn start_worker(self: &Arc<Self>, workers: &Workers) {
        workers.run("audit trail", |health| Arc::clone(self).run(health));
    }

    async fn run(self: Arc<Self>, health: Health) {
        // A message may fail because of its size, or because of one record. So a failure halves the next one.
        let (mut count, mut refused) = (SENT_AT_ONCE_MAX, BTreeSet::new());
        loop {
            let numbers = self.queue.lock().next_batch(count, &refused);
            if numbers.is_empty() {
                match refused.is_empty() {
                    true => self.ended.notified().await,
                    false => tokio::time::sleep(RETRY_PAUSE).await,
                }
                refused.clear();
                continue;
            }
            let outcome = self.deliver(numbers.clone()).await;
            count = if outcome.is_ok() { SENT_AT_ONCE_MAX.min(2 * count) } else { numbers.len().div_ceil(2) };
            let (reason, pause) = match outcome {
                Ok(()) => {
                    if refused.is_empty() {
                        health.note(&Ok::<(), String>(()));
                    }
                    continue;
                }
                Err(Undelivered::Refused(_)) if numbers.len() > 1 => continue,
                Err(Undelivered::Refused(reason)) => {
                    refused.extend(numbers);
                    (reason, REFUSAL_PAUSE)
                }
                Err(Undelivered::TargetFails) => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                    continue;
                }
                Err(Undelivered::Failed(reason)) => (reason, RETRY_PAUSE),
            };
            health.note(&Err::<(), String>(reason));
            tokio::time::sleep(pause).await;
        }
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, DiskError> + Send + 'static,
    ) -> Result<T, String> {
        let audit = Arc::clone(self);
        spawn_blocking(move || work(&audit)).await.map_err(|it| it.to_string())?.map_err(|it| it.to_string())
    }

    async fn deliver(self: &Arc<Self>, numbers: Vec<u64>) -> Result<(), Undelivered> {
        let wanted = numbers.clone();
        let records = self.blocking(move |audit| wanted.iter().filter_map(|it| audit.read(*it).transpose()).collect());
        let records: Vec<Value> = records.await?;
        match (self.config.target.clone(), &self.webhook) {
            _ if records.is_empty() => {}
            (AuditTarget::File(path), _) => self.call(self.blocking(move |_| append(&path, &records))).await?,
            (AuditTarget::Syslog(address), _) => self.call(self.to_syslog(&address, &records)).await?,
            (AuditTarget::Webhook(_), webhook) => {
                let webhook = webhook.as_ref().expect("it was made for the target");
                let mut sent = webhook.send(webhook.permit().await, records.clone()).await;
                // The sender of a request has chosen these fields, and may have made them unacceptable.
                if let (DeliveryEvent::Refused { .. }, [record]) = (&sent, &records[..]) {
                    let mut record = record.clone();
                    (record["resource"], record["details"]) = (json!(""), json!({ "refused": "by the target" }));
                    sent = webhook.send(webhook.permit().await, vec![record]).await;
                }
                match sent {
                    DeliveryEvent::Failed { .. } => return Err(Undelivered::TargetFails),
                    DeliveryEvent::Refused { reason } => return Err(Undelivered::Refused(reason)),
                    _ => {}
                }
            }
        }
        let remove = move |audit: &Self| {
            for number in numbers {
                audit.disk.remove(&audit.path(number))?;
                audit.queue.lock().remove(number);
            }
            audit.disk.sync_directory(&audit.config.directory)
        };
        Ok(self.blocking(remove).await?)
    }

    async fn call(&self, send: impl Future<Output = Result<(), String>>) -> Result<(), Undelivered> {
        self.dependency.call(send, |sent| sent.clone().err()).await.map_err(|_| Undelivered::TargetFails)
    }

    /// A damaged record is replaced by one that says so. `None` if it was never written.
    fn read(&self, number: u64) -> Result<Option<Value>, DiskError> {
        let bytes = match read_file(&*self.disk, &self.path(number)) {
            Err(error) if error.is_not_found() => return Ok(None),
            Err(error) if !error.is_of_device() => return Err(error),
            bytes => bytes.map_err(|error| error.to_string()),
        };
        let text = bytes.and_then(|it| decode_record(RecordKind::AuditRecord, &it).map_err(|it| it.to_string()));
        let record = text.and_then(|text: String| serde_json::from_str(&text).map_err(|error| error.to_string()));
        let AuditConfig { datacenter, node, .. } = &self.config;
        Ok(Some(record.unwrap_or_else(|reason| json!({ "datacenter": datacenter, "node": node, "damaged": reason }))))
    }

    async fn to_syslog(&self, address: &str, records: &[Value]) -> Result<(), String> {
        let sent = tokio::time::timeout(SYSLOG_TIMEOUT, self.write_to_syslog(address, records)).await;
        sent.unwrap_or_else(|late| Err(late.into())).map_err(|error| format!("syslog at {address}: {error}"))
    }

    /// Syslog has no acknowledgement. That the server closes the connection shows at least that it has read all.
    async fn write_to_syslog(&self, address: &str, records: &[Value]) -> std::io::Result<()> {
        let mut stream = TcpStream::connect(address).await?;
        for record in records {
            let (time, node) = (record["time"].as_str().unwrap_or("-"), &self.config.node);
            let message = format!("<{SYSLOG_PRIORITY}>1 {time} {node} meridian - audit - {record}");
            stream.write_all(format!("{} {message}", message.len()).as_bytes()).await?;
        }
        stream.shutdown().await?;
        stream.read(&mut [0]).await.map(drop)
    }
}

/// Appends lines durably. The file is opened each time, so that it can be rotated.
fn append(path: &Path, records: &[Value]) -> Result<(), DiskError> {
    let disk = local_disk();
    let file = disk.open(path).or_else(|error| if error.is_not_found() { disk.create(path) } else { Err(error) })?;
    let (length, mut last) = (file.length()?, [b'\n']);
    file.read_at(&mut last, length.saturating_sub(1))?;
    // A crash may have cut the last line.
    let start = if last == *b"\n" { String::new() } else { "\n".to_owned() };
    let lines = records.iter().fold(start, |lines, record| lines + &record.to_string() + "\n");
    file.write_at(&[IoSlice::new(lines.as_bytes())], length)?;
    file.sync_data()?;
    disk.sync_directory(directory_of(path))
}

/// Checks that the file can be opened, or else that its directory exists. Only `append` creates it.
fn try_open(path: &Path) -> Result<(), DiskError> {
    match local_disk().open(path) {
        Err(error) if error.is_not_found() => local_disk().list(directory_of(path)).map(drop),
        opened => opened.map(drop),
    }
}

fn directory_of(path: &Path) -> &Path {
    path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

impl AuditEntry {
    /// Adds a detail. It becomes durable with `store` or `finish`.
    pub fn note(&mut self, name: &str, value: &str) {
        self.record["details"][name] = shortened(value).into();
    }

    /// Makes the record durable.
    ///
    /// # Errors
    /// The change must then be refused.
    pub async fn store(self) -> Result<Self, AuditError> {
        let store = move || {
            replace_file(&*self.audit.disk, &self.audit.path(self.number), &encode(&self.record)).map(|()| self)
        };
        spawn_blocking(store).await.map_err(disk_error)?.map_err(disk_error)
    }

    /// Adds the HTTP status of the response. If that fails, the record stays without it.
    pub async fn finish(mut self, status: u16) {
        self.record["status"] = status.into();
        if let Err(error) = self.store().await {
            tracing::warn!(%error, "the outcome of a request is missing in the audit trail");
        }
    }
}

impl Drop for AuditEntry {
    fn drop(&mut self) {
        self.audit.queue.lock().ready.entry(std::mem::take(&mut self.account)).or_default().insert(self.number);
        self.audit.ended.notify_one();
    }
}

impl std::fmt::Debug for Audit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Audit({})", self.config.directory.display())
    }
}

impl std::fmt::Debug for AuditEntry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "AuditEntry({})", self.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_take_turns_and_have_their_own_limit() {
        let flood = (0..QUEUED_OF_ACCOUNT_MAX as u64).collect();
        let ready = BTreeMap::from([("flood".to_owned(), flood), ("other".to_owned(), [20_000].into())]);
        let queue = Queue { next: 20_001, ready };
        assert_eq!(queue.next_batch(3, &BTreeSet::new()), [0, 1, 20_000]);
        assert_eq!(queue.next_batch(2, &[0].into()), [1, 20_000]);
        assert!(!queue.has_room("flood") && queue.has_room("other") && queue.has_room("new"));
    }

    #[test]
    fn golden_bytes() {
        let bytes = encode(&json!({ "a": 1 }));
        assert_eq!(bytes[..bytes.len() - 4], *b"\xa0\x01\x07{\"a\":1}");
    }
}
