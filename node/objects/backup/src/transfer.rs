//! Does what `decision` asks for one key.
//!
//! Invariants: an upload is completed only with all bytes. All uploads of a node together hold `MEMORY_KIB_MAX`, or
//! one larger part.

use std::sync::Arc;
use std::time::Duration;

use crate::Backup;
use crate::format::{Checksum, Mark, escaped_name, headers, lost_name, part_sizes, source_of};
use bytes::Bytes;
use futures::StreamExt;
use md5::{Digest, Md5};
use meridian_index::{BackupEntry, BackupScope, BackupState, BucketRow, ObjectVersion, query};
use meridian_object::{ByteStream, GetOutcome, GetRequest, ListRequest, ObjectError, Objects, Preconditions};
use meridian_remote::ErrorResponse;
use meridian_remote::object_store::path::Path;
use meridian_remote::object_store::{self, ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload, TagSet};
use meridian_types::{ObjectKey, Planted, Stamp};
use tokio::sync::Semaphore;

use crate::decision::{Decision, decide, reason_to_skip};
use crate::destination::{Failure, Opened, folders_of};

pub(crate) const MEMORY_KIB_MAX: u32 = 128 << 10;
/// The most keys of one backup that a node works on at once.
const TRANSFERS_MAX: usize = 32;
/// The client repeats a request after a timeout, so an attempt that took this long may have left a request open.
const SLOW: Duration = Duration::from_secs(8);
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

/// What an upload carries beside the bytes. A store that refuses one gets the next.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Extras {
    All,
    /// The tags are only in the metadata.
    PackedTags,
    NoTags,
    Nothing,
}

/// As `BackupAttempt::left`.
type Left = Option<(BackupState, String)>;

impl Transfers {
    pub fn new(objects: Objects, bucket: BucketRow, backup: Backup, memory: Arc<Semaphore>) -> Self {
        let scope = backup.scope(&bucket, objects.datacenter());
        // An object that is being imported is backed up when it has a row, and never read from its source store.
        let objects = if bucket.kind().traits().has_source { objects.here_only() } else { objects };
        Self { objects, bucket, backup, scope, memory, turns: Semaphore::new(TRANSFERS_MAX) }
    }

    /// If the whole remote fails, the key is left waiting, so that an outage does not list every key as failed.
    pub async fn attempt(&self, key: &ObjectKey, entry: &BackupEntry) -> Left {
        let _turn = self.turns.acquire().await;
        let remote = match Opened::open(&self.objects, &self.backup.to).await {
            Ok(remote) => remote,
            Err(error) => return Some((BackupState::Waiting, error.to_string())),
        };
        let began = tokio::time::Instant::now();
        let failure = match self.equalise(&remote, key, entry).await {
            Ok(None | Some((BackupState::Escaped, _))) if began.elapsed() >= SLOW => {
                return Some((BackupState::Doubtful, String::new()));
            }
            Ok(left) => return left,
            Err(failure) => failure,
        };
        let is_down = matches!(failure, Failure::Remote(_)) && !remote.is_up().await;
        let mut reason = remote.reason(failure);
        reason.truncate(reason.floor_char_boundary(REASON_LENGTH_MAX));
        Some((if is_down { BackupState::Waiting } else { BackupState::Failed }, reason))
    }

    async fn equalise(&self, remote: &Opened, key: &ObjectKey, entry: &BackupEntry) -> Result<Left, Failure> {
        let (rows, bucket, is_write_back) = (self.objects.rows(), self.bucket.id, self.backup.is_write_back);
        let current = query::Row { bucket, key: key.clone(), which: query::Which::Current };
        let (row, source) = (rows.query(rows.partition(bucket, key), current).await?, source_of(&self.bucket));
        let (row, body) = (row.as_ref(), row.as_ref().and_then(|row| row.body()));
        let decision = |there| decide(&self.backup, &source, row, entry.removal, there);
        let has_work = is_write_back || body.is_some() || decision(None) == Decision::Miss;
        let may_delete = self.backup.deletes && entry.removal.is_some();
        if !row.map_or(!is_write_back, |row| self.scope.covers(key, row)) || !(has_work || may_delete) {
            return Ok(None);
        }
        // A cloud drive must write everything back, so its key fails until the object is replaced or deleted.
        let state = if is_write_back { BackupState::Failed } else { BackupState::Skipped };
        let skipped = |reason: &str| Ok(Some((state, reason.to_owned())));
        if let Some(reason) = body.filter(|_| !is_write_back).and_then(|body| reason_to_skip(body, &source)) {
            return skipped(reason);
        }
        let found = match is_write_back {
            true => remote.head(key.as_str()).await.map(|there| (key.as_str().to_owned(), there)),
            false => remote.find(key.as_str()).await,
        };
        let (mut name, there) = match found {
            Err(Failure::Name(reason)) if body.is_some() => return skipped(reason),
            Err(Failure::Name(_)) => (String::new(), None),
            found => found?,
        };
        let decision = decision(there.as_ref());
        let mark = there.as_ref().and_then(|there| there.own_mark(&source));
        if let Some((row, mark)) = row.zip(mark).filter(|_| is_write_back && decision != Decision::Nothing) {
            self.keep_lost_write(remote, key, row, &mark, entry.follows_loss).await?;
        }
        match (decision, row) {
            (Decision::Skip(reason), _) => return skipped(reason),
            (Decision::Fail(reason), _) => return Err(Failure::Other(reason.to_owned())),
            (Decision::Miss, _) => {
                return Ok(Some((BackupState::Missed, "it has expired before it was copied".to_owned())));
            }
            (Decision::Delete, _) => remote.client.store.delete(&remote.path(&name)?).await?,
            (Decision::Upload, Some(row)) => {
                let is_new_path = there.is_none() && remote.client.quirks.has_folders && name == key.as_str();
                if is_new_path && !is_write_back && self.collides(remote, key.as_str()).await? {
                    name = escaped_name(key.as_str());
                }
                if let Some(reason) = self.upload_most(remote, key, row, &remote.path(&name)?).await? {
                    return skipped(reason);
                }
            }
            (Decision::Upload | Decision::Nothing, _) => {}
        }
        Ok(body.filter(|_| name != key.as_str()).map(|_| (BackupState::Escaped, format!("stored as {name}"))))
    }

    /// The remote of a cloud drive must follow its rows, so a write that the cluster has lost is copied aside.
    async fn keep_lost_write(
        &self,
        remote: &Opened,
        key: &ObjectKey,
        row: &ObjectVersion,
        mark: &Mark,
        follows_loss: bool,
    ) -> Result<(), Failure> {
        let (rows, asked) = (self.objects.rows(), query::MayFollowLoss { scope: self.scope.clone(), key: key.clone() });
        let is_lost = mark.is_reverted_by(row.stamp)
            && (follows_loss
                || mark.stamp > row.stamp
                || rows.query(rows.partition(self.bucket.id, key), asked).await?);
        if is_lost && !Planted::BackupDropsLostWrite.is_enabled() {
            let kept = remote.path(&lost_name(key.as_str(), mark))?;
            remote.client.store.copy(&remote.path(key.as_str())?, &kept).await?;
            tracing::warn!(bucket = %self.bucket.name, %kept, "a remote keeps a write that the cluster has lost");
        }
        Ok(())
    }

    /// Whether `key` would be both a file and a folder, or lie in such a folder. The bucket is asked too, because the
    /// upload of the other key may be running.
    async fn collides(&self, remote: &Opened, key: &str) -> Result<bool, Failure> {
        for folder in folders_of(key).filter_map(|name| name.parse::<ObjectKey>().ok()) {
            let row = self.objects.rows().row(self.bucket.id, &folder, query::Which::Current).await?;
            if row.is_some_and(|row| row.kind.is_visible()) {
                return Ok(true);
            }
        }
        let inside = self.objects.list_here(self.bucket.id, first_below(&self.bucket, key)).await?;
        Ok(!inside.entries.is_empty() || remote.has_collision(key).await?)
    }

    /// Uploads the object with as many extras as the store takes. Returns what the copy is missing.
    async fn upload_most(
        &self,
        remote: &Opened,
        key: &ObjectKey,
        row: &ObjectVersion,
        path: &Path,
    ) -> Result<Option<&'static str>, Failure> {
        let has_tags = row.body().is_some_and(|body| !body.attributes_now().tags.is_empty());
        let mut extras = match has_tags {
            true if remote.client.quirks.refuses_tags => Extras::PackedTags,
            _ => Extras::All,
        };
        loop {
            let error = match self.upload(remote, key, row, path, extras).await {
                Err(Failure::Remote(error)) if !self.backup.is_write_back => error,
                Err(failure) => return Err(failure),
                Ok(()) if extras == Extras::NoTags => return Ok(Some("it is stored without its tags")),
                Ok(()) if extras == Extras::Nothing => {
                    return Ok(Some("it is stored without its metadata and tags, which the remote refuses"));
                }
                Ok(()) => return Ok(None),
            };
            extras = match extras {
                Extras::All if has_tags && matches!(ErrorResponse::of(&error).status, Some(400 | 403 | 501)) => {
                    Extras::PackedTags
                }
                Extras::PackedTags if refuses_metadata(&error) => Extras::NoTags,
                Extras::All | Extras::NoTags if refuses_metadata(&error) => Extras::Nothing,
                _ => return Err(error.into()),
            };
        }
    }

    /// The current object. `None` if it has expired, or the log has a later change of it.
    async fn download(&self, key: &ObjectKey) -> Result<Option<GetOutcome>, Failure> {
        let (bucket, key, preconditions) = (self.bucket.name.clone(), key.clone(), Preconditions::default());
        let request = GetRequest { bucket, key, version: None, range: None, part_number: None, preconditions };
        match self.objects.get_described(&self.bucket, request, None, |_| Some(())).await {
            Ok(found) => Ok(found.map(|(found, ())| found)),
            Err(ObjectError::NoSuchKey { .. } | ObjectError::DeleteMarker { .. }) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// The stamp and the checksum of the current object. It is read for this alone, because an upload in parts sends
    /// its metadata before its bytes.
    async fn checksum(&self, key: &ObjectKey) -> Result<Option<(Stamp, Checksum)>, Failure> {
        let Some(GetOutcome { info, mut body, .. }) = self.download(key).await? else { return Ok(None) };
        let mut md5 = Md5::new();
        while let Some(piece) = body.next().await {
            md5.update(&piece.map_err(unreadable)?);
        }
        Ok(Some((info.stamp, Checksum { size: info.size, md5: md5.finalize().into() })))
    }

    /// Uploads the current object, which may be newer than `row`.
    async fn upload(
        &self,
        remote: &Opened,
        key: &ObjectKey,
        row: &ObjectVersion,
        path: &Path,
        extras: Extras,
    ) -> Result<(), Failure> {
        let Some(expected) = row.body() else { return Ok(()) };
        let kib = |size: u64, parts| {
            let largest = part_sizes(size, parts).into_iter().max().unwrap_or(size);
            largest.div_ceil(1024).min(MEMORY_KIB_MAX.into()) as u32
        };
        // Reserved before the download begins, which would hold the memory of clients while it waits.
        let reserved = kib(expected.size, &expected.parts);
        let _memory = self.memory.acquire_many(reserved).await;
        let summed = if self.backup.is_write_back { self.checksum(key).await? } else { None };
        let Some(GetOutcome { mut info, body, .. }) = self.download(key).await? else { return Ok(()) };
        if self.backup.is_write_back && summed.is_none_or(|(stamp, _)| stamp != info.stamp) {
            return Ok(()); // the log has a later change of it
        }
        let more = self.memory.try_acquire_many(kib(info.size, &info.parts).saturating_sub(reserved));
        let _more = more.map_err(|_| Failure::Other("it has grown while it waited".to_owned()))?;
        if info.stamp < row.stamp {
            return Ok(()); // the version was removed meanwhile, and the remote may have a newer one than this
        }
        if extras >= Extras::NoTags {
            info.attributes.tags.clear();
        }
        if extras == Extras::Nothing {
            info.attributes.user_metadata.clear();
        }
        let position = if info.stamp == row.stamp { row.order() } else { info.stamp };
        let mut mark = Mark::new(&source_of(&self.bucket), position, &info.etag, &info.attributes);
        mark.is_of_drive = self.backup.is_write_back;
        let (attributes, tags) = headers(&info.attributes, &mark, summed.map(|(_, sum)| sum), remote.is_azure());
        let tags = if extras == Extras::All { tags } else { TagSet::default() };
        let (sizes, mut reader) = (part_sizes(info.size, &info.parts), Reader { body, rest: Bytes::new() });
        if sizes.is_empty() {
            let options = PutOptions { attributes, tags, ..PutOptions::default() };
            return Ok(remote.client.store.put_opts(path, reader.take(info.size).await?, options).await.map(drop)?);
        }
        let options = PutMultipartOptions { attributes, tags, ..PutMultipartOptions::default() };
        let mut upload = remote.client.store.put_multipart_opts(path, options).await?;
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
}

fn first_below(bucket: &BucketRow, key: &str) -> ListRequest {
    ListRequest { bucket: bucket.name.clone(), prefix: format!("{key}/"), delimiter: None, after: None, limit: 1 }
}

fn unreadable(error: impl std::fmt::Display) -> Failure {
    Failure::Other(format!("it can't be read here: {error}"))
}

fn refuses_metadata(error: &object_store::Error) -> bool {
    // Each store has codes of its own.
    let ErrorResponse { status, code } = ErrorResponse::of(error);
    status == Some(400) && code.is_some_and(|code| code.contains("Metadata") || code.contains("Tag"))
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
                self.rest = next.map_err(unreadable)?;
            }
            part.extend_from_slice(&self.rest.split_to(self.rest.len().min(size - part.len())));
        }
        Ok(part.into())
    }
}
