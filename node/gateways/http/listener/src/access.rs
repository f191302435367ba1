//! The access log: one line of JSON for each request at the client ports, written by a dedicated thread.
//!
//! Invariants: a request never waits for the log. If the queue is full, the record is dropped and counted. Secrets in a
//! query are not written (`redacted`), and the only header that is written is the user agent. A line is at most a few
//! KiB long.
//!
//! The log can be rotated. If the file was renamed or removed, a new file is created within `LOOK_INTERVAL`, or
//! immediately on SIGHUP.

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use percent_encoding::percent_decode_str;
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

/// The maximum number of records in the queue of the writer thread.
const QUEUE_MAX: usize = 8192;
/// How often the path is checked for a renamed or removed file, and how often buffered lines are flushed.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The longest path, query, key or user agent that is written, in bytes.
const TEXT_LENGTH_MAX: usize = 2048;
/// Replaces a secret.
const REDACTED: &str = "REDACTED";
/// A query parameter is secret if its lower-case name contains one of these strings and is not in `NO_SECRETS`.
const SECRET_NAMES: [&str; 9] =
    ["signature", "token", "credential", "secret", "customer-key", "password", "authorization", "jwt", "accesskeyid"];
const NO_SECRETS: [&str; 2] = ["continuation-token", "nextcontinuationtoken"];

/// The log line of one request. The field names are a public interface.
#[derive(Debug, Default, Serialize)]
pub(crate) struct AccessRecord {
    /// When the line was written: RFC 3339, UTC.
    pub time: String,
    pub port: &'static str,
    pub request_id: String,
    pub remote: Option<SocketAddr>,
    pub tls: Option<&'static str>,
    pub version: &'static str,
    pub method: String,
    pub path: String,
    pub query: Option<String>,
    /// None: the client disconnected before the response.
    pub status: Option<u16>,
    pub error_code: Option<String>,
    pub operation: Option<&'static str>,
    pub access_key: Option<String>,
    pub bucket: Option<String>,
    pub key: Option<String>,
    /// Bytes of the bodies, as received and sent.
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// From the end of the request's head to the end of the response.
    pub duration_us: u64,
    /// Whether the response was sent completely.
    pub whole: bool,
    pub user_agent: Option<String>,
    /// Set if this node or the client traces the request.
    pub trace_id: Option<String>,
}

/// A message to the writer.
#[derive(Debug)]
enum Note {
    Write(Box<AccessRecord>),
    /// Check the path for a renamed or removed file.
    Look,
}

/// Counters of the log, for metrics.
#[derive(Debug, Default)]
pub struct AccessCounts {
    pub written: AtomicU64,
    /// The number of records that were lost because the queue was full or the file could not be written.
    pub dropped: AtomicU64,
}

/// The access log. Dropping this value waits until all queued records are written to the file.
#[derive(Debug)]
pub struct AccessLog {
    /// `None` only during `drop`.
    queue: Option<SyncSender<Note>>,
    writer: Option<JoinHandle<()>>,
    pub counts: Arc<AccessCounts>,
}

impl AccessLog {
    /// Opens the log file for appending. If the file does not exist, it is created so that only its owner can read it.
    ///
    /// # Errors
    /// The file can't be opened, or the thread can't be started.
    pub fn open(path: PathBuf) -> io::Result<Self> {
        let counts = Arc::new(AccessCounts::default());
        let (queue, notes) = sync_channel(QUEUE_MAX);
        let mut writer = Writer { file: open(&path)?, path, counts: Arc::clone(&counts) };
        let writer = std::thread::Builder::new().name("access-log".to_owned()).spawn(move || writer.run(&notes))?;
        Ok(Self { queue: Some(queue), writer: Some(writer), counts })
    }

    pub(crate) fn add(&self, record: AccessRecord) {
        if !self.send(Note::Write(Box::new(record))) {
            self.counts.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Checks for a rotated file at each SIGHUP, for as long as the future is polled. Without this handler, SIGHUP
    /// terminates the process.
    pub async fn follow(&self) {
        match signal(SignalKind::hangup()) {
            Ok(mut hangups) => {
                while hangups.recv().await.is_some() {
                    // The message is dropped if the queue is full. That is harmless, because the writer also checks
                    // periodically.
                    self.send(Note::Look);
                }
            }
            Err(failure) => {
                tracing::warn!(%failure, "can't listen for SIGHUP; the access log's file is checked each second")
            }
        }
    }

    fn send(&self, note: Note) -> bool {
        self.queue.as_ref().is_some_and(|queue| queue.try_send(note).is_ok())
    }
}

impl Drop for AccessLog {
    fn drop(&mut self) {
        drop(self.queue.take()); // the writer ends once it has written the queue
        if let Some(writer) = self.writer.take() {
            let _ = writer.join();
        }
    }
}

fn open(path: &Path) -> io::Result<BufWriter<File>> {
    OpenOptions::new().create(true).append(true).mode(0o600).open(path).map(BufWriter::new)
}

/// The state of the writer's thread.
struct Writer {
    file: BufWriter<File>,
    path: PathBuf,
    counts: Arc<AccessCounts>,
}

impl Writer {
    /// Writes until all senders are dropped.
    fn run(&mut self, notes: &Receiver<Note>) {
        let mut looked = Instant::now();
        loop {
            let wait = LOOK_INTERVAL.saturating_sub(looked.elapsed());
            let look = match notes.recv_timeout(wait) {
                Ok(Note::Write(record)) => {
                    self.write(*record);
                    false
                }
                Ok(Note::Look) => true,
                Err(RecvTimeoutError::Timeout) => false,
                Err(RecvTimeoutError::Disconnected) => break,
            };
            if look || looked.elapsed() >= LOOK_INTERVAL {
                looked = Instant::now();
                self.flush();
                self.look();
            }
        }
        self.flush();
    }

    fn write(&mut self, record: AccessRecord) {
        let written = serde_json::to_vec(&fit(record)).map_err(io::Error::from).and_then(|mut line| {
            line.push(b'\n');
            self.file.write_all(&line)
        });
        let counter = if written.is_ok() { &self.counts.written } else { &self.counts.dropped };
        counter.fetch_add(1, Ordering::Relaxed);
    }

    fn flush(&mut self) {
        if let Err(failure) = self.file.flush() {
            tracing::warn!(%failure, log = %self.path.display(), "can't write the access log");
        }
    }

    /// Continues in a new file if the path is missing or names another file.
    fn look(&mut self) {
        let place = |metadata: io::Result<std::fs::Metadata>| metadata.ok().map(|found| (found.dev(), found.ino()));
        if place(std::fs::metadata(&self.path)) == place(self.file.get_ref().metadata()) {
            return;
        }
        match open(&self.path) {
            Ok(file) => self.file = file,
            Err(failure) => tracing::warn!(%failure, log = %self.path.display(), "can't reopen the access log"),
        }
    }
}

/// Prepares a record for writing: sets its time, redacts secrets and truncates long fields.
#[allow(clippy::disallowed_methods, reason = "the time is only written to the log and affects no decision")]
fn fit(mut record: AccessRecord) -> AccessRecord {
    record.time = jiff::Timestamp::now().to_string();
    record.query = record.query.as_deref().map(redacted);
    cut(&mut record.path);
    for text in [&mut record.query, &mut record.key, &mut record.user_agent].into_iter().flatten() {
        cut(text);
    }
    record
}

fn cut(text: &mut String) {
    if text.len() > TEXT_LENGTH_MAX {
        text.truncate(text.floor_char_boundary(TEXT_LENGTH_MAX));
        text.push('…');
    }
}

/// A query with its secrets replaced; names and order are kept.
pub fn redacted(query: &str) -> String {
    let pairs = query.split('&').map(|pair| match pair.split_once('=') {
        Some((name, _)) if is_secret(name) => format!("{name}={REDACTED}"),
        _ => pair.to_owned(),
    });
    pairs.collect::<Vec<String>>().join("&")
}

fn is_secret(name: &str) -> bool {
    // Decode the name first, so that percent-encoding can't hide a secret from this check.
    let name = percent_decode_str(name).decode_utf8_lossy().to_ascii_lowercase();
    !NO_SECRETS.contains(&name.as_str()) && SECRET_NAMES.iter().any(|secret| name.contains(secret))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(path: &str) -> AccessRecord {
        AccessRecord { path: path.to_owned(), ..AccessRecord::default() }
    }

    #[test]
    fn query_secrets_are_redacted_in_the_access_log() {
        for (query, shown) in [
            ("list-type=2&continuation-token=abc&prefix=a%2Fb", "list-type=2&continuation-token=abc&prefix=a%2Fb"),
            (
                "X-Amz-Algorithm=A&X-Amz-Credential=K%2F1&X-Amz-Signature=00ff&uploads",
                "X-Amz-Algorithm=A&X-Amz-Credential=REDACTED&X-Amz-Signature=REDACTED&uploads",
            ),
            ("x-amz-SECURITY-token=a=b", "x-amz-SECURITY-token=REDACTED"),
            ("X-Amz-%53ignature=00ff&jwt=e30", "X-Amz-%53ignature=REDACTED&jwt=REDACTED"),
            ("x-amz-server-side-encryption-customer-key=AAAA", "x-amz-server-side-encryption-customer-key=REDACTED"),
            ("AWSAccessKeyId=K&Signature=s", "AWSAccessKeyId=REDACTED&Signature=REDACTED"),
            ("%&=%zz&a%", "%&=%zz&a%"),
        ] {
            assert_eq!(redacted(query), shown);
        }
    }

    #[test]
    fn long_texts_are_truncated_at_character_boundaries() {
        let mut text = "ä".repeat(TEXT_LENGTH_MAX);
        cut(&mut text);
        assert!(text.len() <= TEXT_LENGTH_MAX + 3 && text.ends_with("ä…"));
    }

    #[test]
    fn access_log_is_reopened_after_rotation() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("access.log");
        let counts = Arc::new(AccessCounts::default());
        let mut writer = Writer { file: open(&path).unwrap(), path: path.clone(), counts: Arc::clone(&counts) };
        writer.write(record("/one"));
        writer.flush();
        let old = directory.path().join("access.log.1");
        std::fs::rename(&path, &old).unwrap();
        writer.look();
        writer.write(record("/two"));
        writer.flush();
        let paths = |file: &Path| -> Vec<String> {
            let text = std::fs::read_to_string(file).unwrap();
            let line = |line: &str| serde_json::from_str::<serde_json::Value>(line).unwrap();
            text.lines().map(|text| line(text)["path"].as_str().unwrap().to_owned()).collect()
        };
        assert_eq!((paths(&old), paths(&path)), (vec!["/one".to_owned()], vec!["/two".to_owned()]));
        assert_eq!(counts.written.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn a_full_log_queue_drops_and_counts_lines_without_blocking() {
        let (queue, records) = sync_channel(2);
        let log = AccessLog { queue: Some(queue), writer: None, counts: Arc::default() };
        for _ in 0..5 {
            log.add(record("/"));
        }
        assert_eq!(log.counts.dropped.load(Ordering::Relaxed), 3);
        assert_eq!(records.try_iter().count(), 2);
    }
}
