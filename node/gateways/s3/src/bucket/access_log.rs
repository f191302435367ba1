//! Server access logs. Each request to a bucket that has logging enabled produces one line. The lines are written as
//! objects into the configured target bucket.
//!
//! Lines are buffered in memory, separately for each logged bucket. They are written at a fixed interval, and also when
//! a bucket's buffer grows large or the gateway stops serving. The target bucket is looked up at the time of the write.
//! `access_log_lines` formats the lines.
//!
//! Invariants: No request waits until its line is written. The buffered lines take at most `LINES_SIZE_MAX` bytes;
//! further lines are dropped, and their number is logged. A killed process loses its buffered lines (in Amazon S3, too,
//! access logs are delivered on a best-effort basis). Writing a log object is not a request, so it produces no line.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/userguide/ServerLogs.html>

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use meridian_http_listener::RequestIds;
use meridian_object::{Attributes, Condition, DocumentKind, ObjectError, Objects, PutRequest, computed_checksum};
use meridian_types::BucketName;
use meridian_workers::{Health, Workers};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::auth::acl_wire::{check_acl, log_acl};
use crate::bucket::access_log_configuration::{key_of_log, logging_enabled};
use crate::bucket::headers::region_of;
use crate::protocol::checksums::ALGORITHM_DEFAULT;
use crate::protocol::wire_values::{bucket_name, object_key};

/// The maximum total size of the buffered lines, in bytes.
const LINES_SIZE_MAX: usize = 32 << 20;
/// Once a bucket's lines have this many bytes, they are written without waiting for the interval.
const OBJECT_SIZE_MAX: usize = 4 << 20;
/// The timeout for writing the remaining lines when the gateway stops serving.
const LAST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Waiting {
    lines: BTreeMap<BucketName, String>,
    size: usize,
    dropped: u64,
}

/// The buffered access log lines of one gateway.
pub(crate) struct BucketLogs {
    waiting: Mutex<Waiting>,
    is_much: Notify,
    /// Set when the gateway has stopped serving. It ends the loop in `follow`.
    is_closed: AtomicBool,
    ids: RequestIds,
}

impl BucketLogs {
    pub fn new() -> Arc<Self> {
        Arc::new(Self {
            waiting: Mutex::default(),
            is_much: Notify::new(),
            is_closed: AtomicBool::new(false),
            ids: RequestIds::new(),
        })
    }

    /// Adds a line to the buffer. `line` must end with a line feed.
    pub fn add(&self, bucket: &BucketName, line: &str) {
        let mut waiting = self.waiting.lock();
        if waiting.size + line.len() > LINES_SIZE_MAX {
            waiting.dropped += 1;
            return;
        }
        waiting.size += line.len();
        let lines = match waiting.lines.get_mut(bucket) {
            Some(lines) => lines,
            None => waiting.lines.entry(bucket.clone()).or_default(),
        };
        let was_much = lines.len() >= OBJECT_SIZE_MAX;
        lines.push_str(line);
        // Notify only when the buffer crosses the threshold. After a failed write, the buffer stays above the
        // threshold. Without this check, every further request would trigger a retry before the next interval.
        if !was_much && lines.len() >= OBJECT_SIZE_MAX {
            self.is_much.notify_one();
        }
    }

    /// Runs `serving` and writes the buffered lines periodically. When `serving` completes, no more requests can
    /// arrive, and the remaining lines are written.
    pub async fn follow<T>(
        self: &Arc<Self>,
        serving: impl Future<Output = T>,
        objects: &Objects,
        (interval, workers): (Duration, &Workers),
    ) -> T {
        let (logs, objects) = (Arc::clone(self), objects.clone());
        let mut writing = workers.run_to_end("write the access logs of buckets", |health| async move {
            while !logs.is_closed.load(Ordering::Acquire) {
                let _ = tokio::time::timeout(interval, logs.is_much.notified()).await;
                logs.write_all(&objects, &health).await;
            }
            logs.write_all(&objects, &health).await;
        });
        let served = serving.await;
        self.is_closed.store(true, Ordering::Release);
        self.is_much.notify_one();
        if tokio::time::timeout(LAST_TIMEOUT, &mut writing).await.is_err() {
            writing.abort();
            tracing::warn!("the last bucket access log lines could not be written in time, and are lost");
        }
        served
    }

    async fn write_all(&self, objects: &Objects, health: &Health) {
        let Waiting { lines, dropped, .. } = std::mem::take(&mut *self.waiting.lock());
        if dropped > 0 {
            tracing::warn!(dropped, "bucket access log lines were dropped: the buffer was full");
        }
        let mut outcome = Ok(());
        for (bucket, lines) in lines {
            match self.write(objects, &bucket, &lines).await {
                Ok(()) => {}
                Err(
                    failure @ (ObjectError::Busy(_) | ObjectError::Unavailable { .. } | ObjectError::BucketFrozen(_)),
                ) => {
                    tracing::debug!(%failure, %bucket, "writing a bucket's access log will be retried");
                    self.put_back(bucket, lines);
                    outcome = Err(failure);
                }
                Err(failure) => {
                    tracing::warn!(%failure, %bucket, "a bucket's access log can't be written, and is lost");
                    outcome = Err(failure);
                }
            }
        }
        health.note(&outcome);
    }

    fn put_back(&self, bucket: BucketName, mut lines: String) {
        let mut waiting = self.waiting.lock();
        if waiting.size + lines.len() > LINES_SIZE_MAX {
            waiting.dropped += lines.lines().count() as u64;
            return;
        }
        waiting.size += lines.len();
        let newer = waiting.lines.entry(bucket).or_default();
        lines.push_str(newer);
        *newer = lines;
    }

    async fn write(&self, objects: &Objects, bucket: &BucketName, lines: &str) -> Result<(), ObjectError> {
        let row = objects.buckets().head_bucket(bucket).await?;
        let Some(enabled) = row.settings.document(DocumentKind::Logging).and_then(logging_enabled) else {
            return Ok(()); // logging was disabled meanwhile
        };
        let Ok(target) = bucket_name(&enabled.target_bucket) else { return Ok(()) };
        let target = objects.buckets().head_bucket(&target).await?;
        if target.owner != row.owner {
            return Ok(()); // the target's name now belongs to another owner
        }
        let region = region_of(objects, &row);
        let key = key_of_log(&enabled, &row, &region, objects.now_unix_ms(), &self.ids.next());
        let Ok(key) = object_key(&key) else { return Ok(()) }; // the prefix was checked when it was set
        // Omit the configured ACL if the target bucket no longer accepts it. The bucket may have disabled ACLs or
        // blocked public ACLs since logging was configured.
        let acl = log_acl(objects, &enabled, &target.owner).ok().flatten();
        let acl = acl.filter(|acl| check_acl(&target, acl).is_ok());
        let attributes = Attributes {
            content_type: Some("text/plain".to_owned()),
            acl: acl.map(|acl| acl.to_text()),
            ..Attributes::default()
        };
        let bytes = Bytes::copy_from_slice(lines.as_bytes());
        let length = Some(bytes.len() as u64);
        let (body, finish) = computed_checksum(ALGORITHM_DEFAULT, Box::pin(futures::stream::iter([Ok(bytes)])));
        let put = PutRequest {
            bucket: target.name.clone(),
            key,
            attributes,
            body,
            length,
            content_md5: None,
            condition: Condition::None,
            finish: Some(finish),
        };
        objects.put(put).await.map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[test]
    fn lines_are_buffered_per_bucket_and_dropped_above_the_size_limit() {
        let logs = BucketLogs::new();
        let bucket = |name: &str| name.parse::<BucketName>().unwrap();
        logs.add(&bucket("one"), "a\n");
        logs.add(&bucket("two"), "b\n");
        logs.add(&bucket("one"), "c\n");
        logs.put_back(bucket("one"), "0\n".to_owned());
        let waiting = logs.waiting.lock();
        assert_eq!(waiting.lines[&bucket("one")], "0\na\nc\n");
        assert_eq!((waiting.size, waiting.dropped), (8, 0));
        drop(waiting);
        logs.add(&bucket("one"), &"x".repeat(LINES_SIZE_MAX));
        assert_eq!(logs.waiting.lock().dropped, 1);
    }

    #[test]
    fn the_writer_is_notified_only_when_the_buffer_crosses_the_threshold() {
        let (logs, bucket) = (BucketLogs::new(), "one".parse::<BucketName>().unwrap());
        let is_called = || logs.is_much.notified().now_or_never().is_some();
        logs.add(&bucket, "a\n");
        assert!(!is_called());
        logs.add(&bucket, &"x".repeat(OBJECT_SIZE_MAX));
        assert!(is_called());
        logs.add(&bucket, "b\n");
        assert!(!is_called());
    }
}
