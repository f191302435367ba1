//! Makes the remote equal to the current row of one key.
//!
//! Invariants: an object that this bucket did not write is replaced only if the operator has allowed it. An upload
//! is completed only with all bytes. All uploads of a node together hold `MEMORY_KIB_MAX`, or one larger part.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use meridian_index::{BackupScope, BackupState, BucketRow, EncryptionMethod, ObjectBody, query};
use meridian_object::backup_format::{
    Mark, headers, holds, key_of, lost_name, name_of, part_sizes, plain_path, source_of,
};
use meridian_object::{Backup, ByteStream, GetOutcome, GetRequest, ObjectError, Objects, Preconditions};
use meridian_remote::object_store::path::Path;
use meridian_remote::object_store::{
    self, GetOptions, GetResult, ObjectStore, ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload,
};
use meridian_remote::{ErrorResponse, RemoteError};
use meridian_types::{ObjectKey, Planted};
use tokio::sync::Semaphore;

pub(crate) const MEMORY_KIB_MAX: u32 = 128 << 10;
/// The most keys of one backup that a node works on at once.
const TRANSFERS_MAX: usize = 32;
/// The client repeats a request after a timeout, so an attempt that took this long may have left a request open.
const SLOW: Duration = Duration::from_secs(8);
/// A HEAD of this name shows whether the remote works at all.
const PROBE: &str = ".meridian/probe";
/// Every store accepts names of this many bytes.
const SAFE_NAME_LENGTH: usize = 255;
/// In bytes.
const REASON_LENGTH_MAX: usize = 300;

/// One backup on one node.
pub(crate) struct Transfers {
    pub objects: Objects,
    pub bucket: BucketRow,
    pub backup: Backup,
    pub scope: BackupScope,
    memory: Arc<Semaphore>,
    turns: Semaphore,
}

/// The client of a destination.
struct Opened {
    store: Arc<dyn ObjectStore>,
    prefix: String,
    is_azure: bool,
}

enum Failure {
    Remote(object_store::Error),
    Other(String),
}

impl From<object_store::Error> for Failure {
    fn from(error: object_store::Error) -> Self {
        Self::Remote(error)
    }
}

impl From<ObjectError> for Failure {
    fn from(error: ObjectError) -> Self {
        Self::Other(format!("it can't be read here: {error}"))
    }
}

/// As `BackupAttempt::left`.
type Left = Option<(BackupState, String)>;

impl Transfers {
    pub fn new(objects: Objects, bucket: BucketRow, backup: Backup, memory: Arc<Semaphore>) -> Self {
        let scope = backup.scope(&bucket, objects.datacenter());
        Self { objects, bucket, backup, scope, memory, turns: Semaphore::new(TRANSFERS_MAX) }
    }

    async fn open(&self) -> Result<Opened, String> {
        let (buckets, to) = (self.objects.buckets(), &self.backup.to);
        let store = buckets.remotes().open(&to.remote, to.bucket.as_deref()).await.map_err(|it| it.to_string())?;
        Ok(Opened { is_azure: store.to_string().contains("MicrosoftAzure"), store, prefix: to.prefix.clone() })
    }

    /// If the whole remote fails, the key is left waiting, so that an outage does not list every key as failed.
    pub async fn attempt(&self, key: &ObjectKey, follows_loss: bool) -> Left {
        let _turn = self.turns.acquire().await;
        let remote = match self.open().await {
            Ok(remote) => remote,
            Err(reason) => return Some((BackupState::Waiting, reason)),
        };
        let began = tokio::time::Instant::now();
        let (state, mut reason) = match self.equalise(&remote, key, follows_loss).await {
            Ok(None | Some((BackupState::Escaped, _))) if began.elapsed() >= SLOW => {
                (BackupState::Doubtful, String::new())
            }
            Ok(left) => return left,
            Err(Failure::Other(reason)) => (BackupState::Failed, reason),
            Err(Failure::Remote(error)) => {
                let is_up = remote.head(PROBE).await.is_ok();
                let state = if is_up { BackupState::Failed } else { BackupState::Waiting };
                (state, RemoteError::new(&self.backup.to.remote, &error).to_string())
            }
        };
        reason.truncate(reason.floor_char_boundary(REASON_LENGTH_MAX));
        Some((state, reason))
    }

    async fn equalise(&self, remote: &Opened, key: &ObjectKey, follows_loss: bool) -> Result<Left, Failure> {
        let (rows, bucket, is_write_back) = (self.objects.rows(), self.bucket.id, self.backup.is_write_back);
        let current = query::Row { bucket, key: key.clone(), which: query::Which::Current };
        let row = rows.query(rows.partition(bucket, key), current).await?;
        let (row, body) = (row.as_ref(), row.as_ref().and_then(|row| row.body()));
        if !row.map_or(!is_write_back, |row| self.scope.covers(key, row)) || (body.is_none() && !self.backup.deletes) {
            return Ok(None);
        }
        // A cloud drive must write everything back, so its key fails until the object is replaced or deleted.
        let state = if is_write_back { BackupState::Failed } else { BackupState::Skipped };
        let skipped = |reason: &str| Ok(body.map(|_| (state, reason.to_owned())));
        if body
            .and_then(|it| it.attributes.encryption.as_ref())
            .is_some_and(|it| it.method == EncryptionMethod::Customer)
        {
            return skipped("only the client has its key (SSE-C)");
        }
        let name = if is_write_back { key.as_str().to_owned() } else { name_of(key.as_str()) };
        let Ok(path) = remote.path(&name) else { return skipped("its name can't be sent to a remote") };
        let done = body.filter(|_| name != key.as_str()).map(|_| (BackupState::Escaped, format!("stored as {name}")));
        let there = match remote.head(&name).await {
            Err(Failure::Remote(error)) if is_too_long(&path, &error) => {
                remote.head(PROBE).await?;
                return skipped("its name is too long for the remote");
            }
            there => there?,
        };
        let mark = there.as_ref().and_then(|there| Mark::of(&there.attributes));
        let mark = mark.filter(|mark| mark.source == source_of(&self.bucket));
        if let Some((there, mark)) = there.as_ref().zip(mark.as_ref()) {
            if row.zip(body).is_some_and(|(row, body)| holds(&there.attributes, row) && there.meta.size == body.size) {
                return Ok(done);
            }
            let is_newer = row.is_none_or(|row| mark.is_reverted_by(row.stamp));
            let asked = query::MayFollowLoss { scope: self.scope.clone(), key: key.clone() };
            let is_lost = is_newer && (follows_loss || rows.query(rows.partition(bucket, key), asked).await?);
            if is_lost && !Planted::BackupDropsLostWrite.is_enabled() {
                let kept = remote.path(&lost_name(&name, mark))?;
                remote.store.copy(&path, &kept).await?;
                tracing::warn!(bucket = %self.bucket.name, %kept, "a backup keeps a write that the cluster has lost");
            }
        }
        match body {
            Some(_) if there.is_some() && mark.is_none() && !self.backup.overwrites => {
                let reason =
                    "the remote has another object of this name: remove it, or add the backup with --overwrite";
                return Err(Failure::Other(reason.to_owned()));
            }
            Some(body) => match self.upload(remote, key, &path, body, true).await {
                Err(Failure::Remote(error)) if !is_write_back && refuses_metadata(&error) => {
                    self.upload(remote, key, &path, body, false).await?;
                    return skipped("it is stored without its metadata and tags, which the remote refuses");
                }
                outcome => outcome?,
            },
            None if mark.is_some() || (there.is_some() && is_write_back) => remote.store.delete(&path).await?,
            None => {}
        }
        Ok(done)
    }

    /// Uploads the current object, which may be newer than `expected`.
    async fn upload(
        &self,
        remote: &Opened,
        key: &ObjectKey,
        path: &Path,
        expected: &ObjectBody,
        with_metadata: bool,
    ) -> Result<(), Failure> {
        let kib = |size: u64, parts| {
            let largest = part_sizes(size, parts).into_iter().max().unwrap_or(size);
            largest.div_ceil(1024).min(MEMORY_KIB_MAX.into()) as u32
        };
        // Reserved before the download begins, which would hold the memory of clients while it waits.
        let reserved = kib(expected.size, &expected.parts);
        let _memory = self.memory.acquire_many(reserved).await;
        let (bucket, key, preconditions) = (self.bucket.name.clone(), key.clone(), Preconditions::default());
        let request = GetRequest { bucket, key, version: None, range: None, part_number: None, preconditions };
        let GetOutcome { mut info, body, .. } =
            match self.objects.get_described(&self.bucket, request, None, |_| Some(())).await {
                Ok(Some((found, ()))) => found,
                // It has expired, or the log has a later change of it.
                Ok(None) | Err(ObjectError::NoSuchKey { .. } | ObjectError::DeleteMarker { .. }) => return Ok(()),
                Err(error) => return Err(error.into()),
            };
        let more = self.memory.try_acquire_many(kib(info.size, &info.parts).saturating_sub(reserved));
        let _more = more.map_err(|_| Failure::Other("it has grown while it waited".to_owned()))?;
        if !with_metadata {
            (info.attributes.user_metadata, info.attributes.tags) = (Vec::new(), Vec::new());
        }
        let mark = Mark::new(&source_of(&self.bucket), info.stamp, &info.etag, &info.attributes);
        let (attributes, tags) = headers(&info.attributes, &mark, remote.is_azure);
        let (sizes, mut reader) = (part_sizes(info.size, &info.parts), Reader { body, rest: Bytes::new() });
        if sizes.is_empty() {
            let options = PutOptions { attributes, tags, ..PutOptions::default() };
            return Ok(remote.store.put_opts(path, reader.take(info.size).await?, options).await.map(drop)?);
        }
        let options = PutMultipartOptions { attributes, tags, ..PutMultipartOptions::default() };
        let mut upload = remote.store.put_multipart_opts(path, options).await?;
        let sending = async {
            for size in sizes {
                upload.put_part(reader.take(size).await?).await?;
            }
            Ok(upload.complete().await.map(drop)?)
        };
        let sent: Result<(), Failure> = sending.await;
        if sent.is_err() {
            let _ = upload.abort().await; // the first error is the cause
        }
        sent
    }

    /// For each remote object, the keys that it may belong to.
    pub async fn list(&self) -> Result<BoxStream<'static, Result<Vec<ObjectKey>, String>>, String> {
        let (Opened { store, prefix, .. }, remote) = (self.open().await?, self.backup.to.remote.clone());
        let listing = store.list(Some(&Path::parse(&prefix).map_err(|error| error.to_string())?));
        let keys = listing.map_ok(move |found| {
            let name = found.location.as_ref().strip_prefix(&prefix).unwrap_or_default().trim_start_matches('/');
            // The listing shows a folder without its final slash.
            key_of(name).into_iter().chain(key_of(&format!("{name}/")).filter(|_| found.size == 0)).collect()
        });
        Ok(keys.map_err(move |error| RemoteError::new(&remote, &error).to_string()).boxed())
    }
}

/// The response to a HEAD has no error code.
fn is_too_long(path: &Path, error: &object_store::Error) -> bool {
    path.as_ref().len() > SAFE_NAME_LENGTH && ErrorResponse::of(error).status == Some(400)
}

fn refuses_metadata(error: &object_store::Error) -> bool {
    // Each store has codes of its own.
    let ErrorResponse { status, code } = ErrorResponse::of(error);
    status == Some(400) && code.is_some_and(|code| code.contains("Metadata") || code.contains("Tag"))
}

impl Opened {
    fn path(&self, name: &str) -> Result<Path, Failure> {
        plain_path(&self.prefix, name)
            .map(|path| meridian_object::backup_format::request_path(&*self.store, path))
            .ok_or_else(|| Failure::Other(format!("{name:?} is not a valid name")))
    }

    async fn head(&self, name: &str) -> Result<Option<GetResult>, Failure> {
        match self.store.get_opts(&self.path(name)?, GetOptions { head: true, ..GetOptions::default() }).await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            found => Ok(Some(found?)),
        }
    }
}

struct Reader {
    body: ByteStream,
    rest: Bytes,
}

impl Reader {
    /// Copies the bytes, because those of a download count against the memory for clients until they are dropped.
    async fn take(&mut self, size: u64) -> Result<PutPayload, Failure> {
        let (size, mut part) = (size as usize, Vec::with_capacity(size as usize));
        while part.len() < size {
            if self.rest.is_empty() {
                self.rest = Bytes::new();
                let next = self.body.next().await.ok_or_else(|| Failure::Other("its bytes end early".to_owned()))?;
                self.rest = next.map_err(|error| Failure::Other(format!("it can't be read here: {error}")))?;
            }
            part.extend_from_slice(&self.rest.split_to(self.rest.len().min(size - part.len())));
        }
        Ok(part.into())
    }
}
