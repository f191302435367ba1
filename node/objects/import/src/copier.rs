//! Performs the steps of an import for one bucket: reads a version at the source, verifies it and stores it here.
//!
//! The source is the S3 store that the bucket is imported from. "Here" means this cluster. An import can also *write
//! back*: it then copies the changes that clients make here to the source.
//!
//! Invariants: bytes that do not match the source's checksum are never stored. A version is removed here only after a
//! second request confirms that the source no longer has it. The second request is needed because a faulty source may
//! omit versions from a listing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::versions::{ImportOutcome, ImportedRow, ImportedSlot, ImportedVersion};
use bytes::Bytes;
use futures::StreamExt;
use http::{HeaderName, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use meridian_backup::format::encode_words;
use meridian_object::{
    Attributes, BodyFinish, BucketRow, ByteStream, ChecksumAlgorithm, CopiedBody, EncryptionMethod, GetRequest, Hasher,
    ListVersionsRequest, MANAGED_KEY_ID, ObjectError, Objects, PartSize, RefusalCode, RetentionMode, VersionId,
    VersionInfo, VersionName, key_name,
};
use meridian_types::ObjectKey;

use crate::job::Done;
use crate::object_head::{KMS_KEY_ID, ObjectHead, WRITTEN_BACK};
use crate::parts::{Certainty, parts_of};
use crate::reconcile::{HereVersion, SourceVersion, Step, is_current_marker, reconcile};
use crate::source::{Source, SourceError};
use crate::verified::{Expected, verified};
use crate::versions;

/// Maximum number of versions on one page of a local listing (S3).
const PAGE_MAX: usize = 1000;
/// The page size for listing the versions of a single key.
const PAGE_OF_KEY: usize = 50;
/// The largest object that one request can write back (S3).
const WRITE_BACK_SIZE_MAX: u64 = 5 << 30;

/// What the source returns for a version.
enum Opened {
    /// The body, and a flag that says whether its bytes are verified. The flag is final only after the last byte.
    Body(Box<CopiedBody>, Arc<AtomicBool>),
    Gone,
    /// This import wrote the version to the source.
    WrittenBack,
}

/// Copies between a bucket and its source.
pub struct Copier {
    /// Access to local objects. Reads through this handle never query the source.
    pub objects: Objects,
    pub source: Arc<Source>,
    pub bucket: Arc<BucketRow>,
    /// Distinguishes this import from others of the same bucket.
    pub import: String,
}

/// Why a step did not complete.
#[derive(Debug, thiserror::Error)]
enum CopyError {
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Here(#[from] ObjectError),
    #[error("{0}")]
    Skipped(String),
}

impl Copier {
    pub async fn perform(&self, key: &str, step: &Step) -> Done {
        let done = match key.parse::<ObjectKey>() {
            Err(error) => Err(CopyError::Skipped(format!("not a valid key in Meridian: {error}"))),
            Ok(key) => match step {
                Step::Import { source, slot } => self.import(&key, source, *slot).await,
                Step::Remove { version } => self.remove(&key, *version).await,
                Step::WriteBack { is_newer, .. } => self.write_back(&key, *is_newer).await,
                Step::DeleteBack { is_newer } => self.delete_back(&key, *is_newer).await,
            },
        };
        done.unwrap_or_else(|error| match error {
            CopyError::Skipped(reason) => Done::Skipped { reason },
            CopyError::Source(error @ SourceError::Unaddressable) => {
                Done::Skipped { reason: format!("it is not written back: {error}") }
            }
            CopyError::Source(error) if error.needs_customer_key() => {
                let reason = format!("only a client with its key can read it (SSE-C): {error}");
                Done::Skipped { reason }
            }
            error => Done::Failed { reason: error.to_string() },
        })
    }

    /// Imports one version of a key immediately, because a client needs it. Without `version`, imports the current
    /// version.
    ///
    /// # Errors
    /// `BadDigest` for damaged bytes; `Unavailable` with the reason for other failures, including a version that exists
    /// but can't be imported.
    pub async fn copy_up(&self, key: &ObjectKey, version: Option<&str>) -> Result<(), ObjectError> {
        let unavailable = ObjectError::unavailable;
        let source = self.source.versions_of(key.as_str()).await.map_err(|error| unavailable(error.to_string()))?;
        let here = self.here_of(key.as_str()).await?;
        let wanted = match version {
            None => source.first(),
            Some("null") => source.iter().find(|version| version.id.is_none()),
            Some(id) => source.iter().find(|version| version.id.as_deref() == Some(id)),
        };
        // Import only the wanted version, and a delete marker that hides it. The background scans of the source import
        // the others. Removals are also left to these scans, because they enforce the limit (`REMOVALS_MAX`).
        for step in reconcile(&source, &here, false) {
            let Step::Import { source: version, slot } = step else { continue };
            if Some(&version) != wanted && !is_current_marker(&source, &version) {
                continue;
            }
            match self.import(key, &version, slot).await {
                Ok(Done::Failed { reason } | Done::Skipped { reason }) => return Err(unavailable(reason)),
                Ok(_) => {}
                Err(CopyError::Here(ObjectError::BadDigest | ObjectError::ChecksumMismatch { .. })) => {
                    return Err(ObjectError::BadDigest);
                }
                Err(error) => return Err(unavailable(error.to_string())),
            }
        }
        Ok(())
    }

    async fn import(&self, key: &ObjectKey, version: &SourceVersion, slot: ImportedSlot) -> Result<Done, CopyError> {
        match self.import_with(key, version, slot, false).await {
            // The part sizes were inferred from the first two parts, and may be wrong. Retry, and this time query the
            // source for the size of each part.
            Err(CopyError::Here(ObjectError::BadDigest)) if version.is_in_parts() => {
                self.import_with(key, version, slot, true).await
            }
            done => done,
        }
    }

    async fn import_with(
        &self,
        key: &ObjectKey,
        version: &SourceVersion,
        slot: ImportedSlot,
        each_part: bool,
    ) -> Result<Done, CopyError> {
        let (id, etag, modified_ms) = (version.id.as_deref(), version.etag.as_deref(), version.modified_ms);
        let version_id = id.and_then(ImportedVersion::kept_id);
        let row = ImportedRow { key, slot, modified_ms, version_id: version_id.as_deref(), etag };
        if versions::free_row(&self.objects, &self.bucket, row).await?.is_none() {
            return Ok(Done::Kept);
        }
        let (body, is_verified) = match etag {
            None => (None, Arc::new(AtomicBool::new(true))),
            // Name the null version explicitly. Without an id, the source would return the newest version of the key.
            Some(_) => match self.open(key, id.or(self.source.null_id().await?), each_part).await? {
                Opened::Body(body, is_verified) => (Some(*body), is_verified),
                Opened::WrittenBack => return Ok(Done::Kept),
                Opened::Gone if self.source.versions_of(key.as_str()).await?.contains(version) => {
                    let text = "the source lists it, but does not find it: restore it there, or delete it";
                    return Ok(Done::Failed { reason: text.to_owned() });
                }
                Opened::Gone => return Ok(Done::Kept),
            },
        };
        let bytes = body.as_ref().map_or(0, |body| body.size);
        let imported = ImportedVersion { key: key.clone(), slot, modified_ms, version_id, body };
        Ok(match versions::import_version(&self.objects, &self.bucket, imported).await? {
            ImportOutcome::Stored => Done::Imported { bytes, is_verified: is_verified.load(Ordering::Relaxed) },
            ImportOutcome::Kept => Done::Kept,
        })
    }

    async fn open(&self, key: &ObjectKey, id: Option<&str>, each_part: bool) -> Result<Opened, CopyError> {
        let (head, bytes) = match self.source.get(key.as_str(), id, None, None).await {
            Ok((head, _)) if self.written_there(key, &head).is_some() => return Ok(Opened::WrittenBack),
            Ok(opened) => opened,
            Err(error) if error.is_missing() => return Ok(Opened::Gone),
            Err(error) => return Err(error.into()),
        };
        let attributes = self.attributes(key, id, &head).await?;
        let (digits, count) = match head.etag.split_once('-') {
            Some((digits, count)) => (digits, count.parse::<u16>().ok()),
            None => (head.etag.as_str(), None),
        };
        let md5 = hex::decode(digits).ok().and_then(|md5| <[u8; 16]>::try_from(md5).ok()).filter(|_| head.has_md5);
        let parts = match count {
            Some(count) => parts_of(&self.source, (key.as_str(), id), count, head.size, each_part).await?,
            None => None,
        };
        let has_checksum = head.checksum.as_ref().is_some_and(|checksum| !checksum.composite);
        // If there is a checksum over all bytes, verify that instead of an ETag with guessed part sizes.
        let is_guess = parts.as_ref().is_some_and(|parts| parts.certainty == Certainty::Guessed);
        let parts = parts.filter(|_| !is_guess || !has_checksum);
        let is_said = md5.is_some() && (parts.is_some() || !head.etag.contains('-'));
        let is_checked = Arc::new(AtomicBool::new(is_said || has_checksum));
        let expected = Expected {
            part_sizes: parts.as_ref().filter(|_| md5.is_some()).map(|parts| parts.sizes.clone()).unwrap_or_default(),
            parts_md5: md5.map(Vec::from).unwrap_or_default(),
            checksum: head.checksum.clone(),
        };
        let (bytes, finish) = verified(bytes, expected);
        let finish = if is_guess { lenient(finish, Arc::clone(&is_checked)) } else { finish };
        let sizes = parts.filter(|_| !is_guess).map(|parts| parts.sizes).unwrap_or_default();
        let body = CopiedBody {
            attributes,
            bytes,
            size: head.size,
            md5: head.md5(),
            encryption: head.encryption,
            etag: head.etag,
            parts: part_sizes(&sizes),
            finish,
        };
        Ok(Opened::Body(Box::new(body), is_checked))
    }

    /// The attributes of an object with its tags. Fails if the source hides the object's lock.
    async fn attributes(
        &self,
        key: &ObjectKey,
        id: Option<&str>,
        head: &ObjectHead,
    ) -> Result<Attributes, SourceError> {
        let mut attributes = head.attributes.clone();
        if head.tag_count > 0 {
            attributes.tags = self.source.tags(key.as_str(), id).await?;
        }
        // A source omits the headers of a lock if the access key may not read the lock.
        let locks = [("retention", attributes.retention.is_some()), ("legal-hold", attributes.legal_hold.is_some())];
        for (lock, is_shown) in locks {
            if self.bucket.settings.object_lock.is_some()
                && !is_shown
                && self.source.denies(key.as_str(), id, lock).await?
            {
                return Err(SourceError::Invalid(format!(
                    "the import's access key may not read its {lock}: allow s3:GetObjectRetention and \
                     s3:GetObjectLegalHold at the source"
                )));
            }
        }
        Ok(attributes)
    }

    /// Removes a local version, but only if a second listing of this key alone confirms that the source no longer has
    /// it. If the source lists nothing for the key, a request for the object must not find it either.
    async fn remove(&self, key: &ObjectKey, version: VersionId) -> Result<Done, CopyError> {
        let versions = self.source.versions_of(key.as_str()).await?;
        let here = self.here_of(key.as_str()).await?;
        if !reconcile(&versions, &here, false).contains(&Step::Remove { version }) {
            return Ok(Done::Unneeded);
        }
        // MinIO does not list `a/b` while an object `a` exists.
        if versions.is_empty() {
            let named = here.iter().find(|here| here.version == version).and_then(|here| here.id.as_deref());
            let id = if version == VersionId::Null { self.source.null_id().await? } else { named };
            match self.source.head(key.as_str(), id).await {
                Err(error) if error.is_missing() => {}
                Err(error) if !error.is_delete_marker() => return Err(error.into()),
                _ => return Err(CopyError::Skipped("it stays: the source has it, but does not list it".to_owned())),
            }
        }
        match versions::remove_import(&self.objects, &self.bucket, key, version).await {
            Ok(true) => Ok(Done::Removed),
            Ok(false) => Ok(Done::Unneeded),
            Err(ObjectError::Locked) => {
                let text = "it is gone at the source, and stays here until its retention under COMPLIANCE ends";
                Err(CopyError::Skipped(text.to_owned()))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Writes the current object to the source. `is_newer` is true if the local object is newer than the source's. If
    /// `is_newer` is false, the write may replace only an earlier version that this import wrote back.
    async fn write_back(&self, key: &ObjectKey, is_newer: bool) -> Result<Done, CopyError> {
        let request = GetRequest {
            bucket: self.bucket.name.clone(),
            key: key.clone(),
            version: None,
            range: None,
            part_number: None,
            preconditions: Default::default(),
        };
        let found = match self.objects.get(request).await {
            Ok(found) => found,
            Err(ObjectError::NoSuchKey { .. } | ObjectError::DeleteMarker { .. }) => return Ok(Done::Unneeded),
            Err(ObjectError::Refused { code: RefusalCode::InvalidRequest, .. }) => {
                let text = "it is not written back: only a client with its key can read it (SSE-C)";
                return Err(CopyError::Skipped(text.to_owned()));
            }
            Err(error) => return Err(error.into()),
        };
        let stamp = format!("{:x}", found.info.stamp.timestamp.raw());
        let written = if is_newer { None } else { self.written_last(key).await? };
        if !is_newer && written.is_none_or(|written| written == stamp) {
            return Ok(Done::Unneeded);
        }
        if found.info.size > WRITE_BACK_SIZE_MAX {
            let text = format!("the object is too large to write back in one request: {} bytes", found.info.size);
            return Err(CopyError::Skipped(text));
        }
        if let Some(other) = self.source.overlapping(key.as_str()).await? {
            let text = format!("it is not written back: the source can't list both this key and {other}");
            return Err(CopyError::Skipped(text));
        }
        let mut headers = headers_of(&found.info.attributes, format!("{}{stamp}", self.mark(key)));
        if let Some((name, _)) = headers.iter().find(|(name, _)| HeaderName::from_bytes(name.as_bytes()).is_err()) {
            return Err(CopyError::Skipped(format!("it is not written back: {name:?} is not a valid header name")));
        }
        let protections = protections_of(&found.info.attributes, self.objects.now_unix_ms());
        let is_protected = !protections.is_empty();
        headers.extend(protections.into_iter().map(|(name, value)| (name.to_owned(), value)));
        let headers: Vec<(&str, &str)> = headers.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        let frames = found.body.map(|piece| match piece {
            Ok(bytes) => Ok(Frame::data(bytes)),
            Err(error) => Err(Box::<dyn std::error::Error + Send + Sync>::from(error)),
        });
        let body = StreamBody::new(frames).boxed_unsync();
        match self.source.put(key.as_str(), &headers, found.info.size, body).await {
            Ok(()) => Ok(Done::WrittenBack),
            Err(error @ SourceError::Refused { status: StatusCode::BAD_REQUEST | StatusCode::NOT_IMPLEMENTED, .. })
                if is_protected =>
            {
                Err(CopyError::Skipped(format!("it can't be written back with its encryption or lock: {error}")))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Deletes the object at the source, under the same condition as `write_back`.
    async fn delete_back(&self, key: &ObjectKey, is_newer: bool) -> Result<Done, CopyError> {
        if !is_newer && self.written_last(key).await?.is_none() {
            return Ok(Done::Unneeded);
        }
        self.source.delete(key.as_str()).await?;
        Ok(Done::WrittenBack)
    }

    /// The local timestamp of the object that this import last wrote to the source, if that object is still current
    /// there.
    async fn written_last(&self, key: &ObjectKey) -> Result<Option<String>, SourceError> {
        match self.source.head(key.as_str(), None).await {
            Ok(head) => Ok(self.written_there(key, &head).map(str::to_owned)),
            Err(error) if error.is_missing() || error.is_delete_marker() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// If this import wrote the object at the source, returns the timestamp of the local version that was written back.
    fn written_there<'h>(&self, key: &ObjectKey, head: &'h ObjectHead) -> Option<&'h str> {
        head.written_back.as_deref()?.strip_prefix(&*self.mark(key))
    }

    /// Returns the mark for objects that this import writes back. Their `WRITTEN_BACK` metadata is the mark followed by
    /// the timestamp of the local version. The mark depends on the import and the key. So if a client copies such an
    /// object to another key, the copy counts as written by a client. Objects that an earlier import wrote back also
    /// count as written by a client.
    fn mark(&self, key: &ObjectKey) -> String {
        let mut hasher = Hasher::new(ChecksumAlgorithm::Md5);
        hasher.update(format!("{}\n{}\n{key}", self.import, self.bucket.name).as_bytes());
        hex::encode(hasher.finish())
    }

    /// The local versions of one key.
    async fn here_of(&self, key: &str) -> Result<Vec<HereVersion>, ObjectError> {
        let mut found = Vec::new();
        let request = self.all_versions(key, None, PAGE_OF_KEY);
        let is_due = |other: &str| other == key;
        self.visit(request, is_due, |_, versions| found = versions).await?;
        Ok(found)
    }

    /// Visits the local keys after `after` and up to `through`, in their order.
    ///
    /// # Errors
    /// `Unavailable`.
    pub async fn visit_range(
        &self,
        after: Option<&str>,
        through: Option<&str>,
        visit: impl FnMut(String, Vec<HereVersion>),
    ) -> Result<(), ObjectError> {
        let is_due = |key: &str| through.is_none_or(|through| key <= through);
        self.visit(self.all_versions("", after, PAGE_MAX), is_due, visit).await
    }

    fn all_versions(&self, prefix: &str, after: Option<&str>, limit: usize) -> ListVersionsRequest {
        ListVersionsRequest {
            bucket: self.bucket.name.clone(),
            prefix: prefix.to_owned(),
            delimiter: None,
            after_key: after.map(str::to_owned),
            after_version: None,
            limit,
        }
    }

    /// Visits keys with all of their versions, until `is_due` rejects a key.
    async fn visit(
        &self,
        mut request: ListVersionsRequest,
        is_due: impl Fn(&str) -> bool,
        mut visit: impl FnMut(String, Vec<HereVersion>),
    ) -> Result<(), ObjectError> {
        let mut current: Option<(String, Vec<HereVersion>)> = None;
        loop {
            let page = self.objects.list_versions(request.clone()).await?;
            let mut is_end = !page.truncated;
            for version in page.versions {
                let key = version.key.as_str();
                if !is_due(key) {
                    is_end = true;
                    break;
                }
                match current.as_mut().filter(|(last, _)| last == key) {
                    Some((_, versions)) => versions.push(here_version(&version)),
                    None => {
                        let next = (key.to_owned(), vec![here_version(&version)]);
                        current.replace(next).into_iter().for_each(|(key, versions)| visit(key, versions));
                    }
                }
            }
            if is_end {
                current.into_iter().for_each(|(key, versions)| visit(key, versions));
                return Ok(());
            }
            request.after_key = page.next_key;
            request.after_version = page.next_version.map(VersionName::Own);
        }
    }
}

fn here_version(version: &VersionInfo) -> HereVersion {
    HereVersion {
        version: version.version,
        modified_ms: version.last_modified_unix_ms,
        etag: version.object.as_ref().map(|object| object.etag.clone()),
        size: version.object.as_ref().map_or(0, |object| object.size),
        is_imported: version.is_imported,
        id: match &version.shown_version {
            VersionName::Original(id) => Some(id.clone()),
            VersionName::Own(_) => None,
        },
    }
}

/// Parts with these sizes, numbered from 1.
pub fn part_sizes(sizes: &[u64]) -> Vec<PartSize> {
    let numbered = sizes.iter().zip(1..);
    numbered.map(|(size, number)| PartSize { number, size: *size, checksum: None }).collect()
}

/// Wraps the final check of a body whose part sizes are only guessed. On a mismatch, the check does not fail, but marks
/// the body as unverified. A mismatch is attributed to a wrong guess, not to damaged bytes.
fn lenient(finish: BodyFinish, is_checked: Arc<AtomicBool>) -> BodyFinish {
    Box::new(move || match finish() {
        Err(ObjectError::BadDigest) => {
            is_checked.store(false, Ordering::Relaxed);
            Ok(Vec::new())
        }
        result => result,
    })
}

/// The headers of a PUT that stores an object with these attributes at the source.
fn headers_of(attributes: &Attributes, mark: String) -> Vec<(String, String)> {
    let header = |name: &str, value: &Option<String>| Some((name.to_owned(), value.clone()?));
    let mut headers: Vec<(String, String)> = [
        header("content-type", &attributes.content_type),
        header("cache-control", &attributes.cache_control),
        header("content-disposition", &attributes.content_disposition),
        header("content-encoding", &attributes.content_encoding),
        header("content-language", &attributes.content_language),
        header("expires", &attributes.expires),
        header("x-amz-website-redirect-location", &attributes.website_redirect),
    ]
    .into_iter()
    .flatten()
    .collect();
    let metadata = attributes.user_metadata.iter();
    headers.extend(metadata.map(|(name, value)| (format!("x-amz-meta-{name}"), encode_words(value))));
    headers.push((format!("x-amz-meta-{WRITTEN_BACK}"), mark));
    if !attributes.tags.is_empty() {
        let encode = crate::source::encode;
        let tags: Vec<String> = attributes
            .tags
            .iter()
            .map(|(name, value)| format!("{}={}", encode(name, true), encode(value, true)))
            .collect();
        headers.push(("x-amz-tagging".to_owned(), tags.join("&")));
    }
    headers
}

/// The headers of a PUT that give an object the same encryption and lock at the source.
fn protections_of(attributes: &Attributes, now_unix_ms: u64) -> Vec<(&'static str, String)> {
    const METHOD: &str = "x-amz-server-side-encryption";
    let mut headers = Vec::new();
    match attributes.encryption.as_ref().map(|encryption| &encryption.method) {
        None => {}
        Some(EncryptionMethod::Kms { key_id, .. }) => {
            headers.push((METHOD, "aws:kms".to_owned()));
            if key_name(key_id) != MANAGED_KEY_ID {
                headers.push((KMS_KEY_ID, key_id.clone()));
            }
        }
        Some(EncryptionMethod::Managed { .. } | EncryptionMethod::Customer) => {
            headers.push((METHOD, "AES256".to_owned()));
        }
    }
    if let Some(retention) = attributes.retention.filter(|retention| retention.until_unix_ms > now_unix_ms) {
        let mode = if retention.mode == RetentionMode::Compliance { "COMPLIANCE" } else { "GOVERNANCE" };
        let until =
            i64::try_from(retention.until_unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
        headers.push(("x-amz-object-lock-mode", mode.to_owned()));
        headers.push(("x-amz-object-lock-retain-until-date", until.unwrap_or(jiff::Timestamp::MAX).to_string()));
    }
    if attributes.legal_hold == Some(true) {
        headers.push(("x-amz-object-lock-legal-hold", "ON".to_owned()));
    }
    headers
}

/// An empty body, for a range without bytes.
pub fn no_bytes() -> ByteStream {
    futures::stream::empty::<Result<Bytes, _>>().boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_written_back_with_their_attributes() {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let attributes = Attributes {
            content_type: Some("text/x".to_owned()),
            user_metadata: vec![pair("a", "b"), pair("c", "ä")],
            tags: vec![pair("t u", "v")],
            ..Attributes::default()
        };
        let expected = [
            pair("content-type", "text/x"),
            pair("x-amz-meta-a", "b"),
            pair("x-amz-meta-c", "=?UTF-8?B?w6Q=?="),
            pair("x-amz-meta-meridian-written-back", "mark"),
            pair("x-amz-tagging", "t%20u=v"),
        ];
        assert_eq!(headers_of(&attributes, "mark".to_owned()), expected);
    }
}
