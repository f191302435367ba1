//! Tries out a remote with small objects, and learns how it differs from Amazon S3.

use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use meridian_env::entropy;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutOptions, TagSet};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::error::{ErrorResponse, RemoteError};

/// The folder of the probes, under the prefix of a remote.
pub const PROBE_FOLDER: &str = ".meridian-probe";

/// How a store differs from Amazon S3. It is a part of the settings, so field names are on disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quirks {
    /// It refuses uploads with a SHA-256. Other stores get one, because a bucket with object lock demands that.
    pub refuses_checksums: bool,
    pub refuses_tags: bool,
    /// It can't store and list both `a` and `a/b`.
    pub has_folders: bool,
    /// It does not keep the content of `a/`.
    pub drops_final_slash: bool,
}

impl Quirks {
    /// For operators.
    pub fn in_words(self) -> Vec<String> {
        let Self { refuses_checksums, refuses_tags, has_folders, drops_final_slash } = self;
        let all = [
            (refuses_checksums, "no checksums"),
            (refuses_tags, "no tags"),
            (has_folders, "keys are paths"),
            (drops_final_slash, "no final slash"),
        ];
        all.into_iter().filter(|(is_present, _)| *is_present).map(|(_, words)| words.to_owned()).collect()
    }
}

fn new_folder() -> String {
    format!("{PROBE_FOLDER}/{:016x}", u64::from_le_bytes(entropy::secret()))
}

/// Writes an object, reads a range of it, lists it and deletes it. Returns the time of each of these four steps.
///
/// # Errors
/// The first step that has failed. Once written, the object is deleted in any case, if the store allows that.
pub async fn probe(remote: &str, store: &dyn ObjectStore) -> Result<[Duration; 4], RemoteError> {
    let folder = new_folder();
    let (path, folder) = (Path::from(format!("{folder}/probe")), Path::from(folder));
    let content = Bytes::copy_from_slice(&entropy::secret::<32>());
    let write = step(remote, "write", store.put(&path, content.clone().into()), |_| true).await?;
    let reads = async {
        let read = step(remote, "read", store.get_range(&path, 8..24), |bytes| bytes == content[8..24]).await?;
        let mut listing = store.list(Some(&folder));
        let list = step(remote, "listing", listing.try_next(), |first| first.is_some_and(|it| it.location == path));
        Ok::<_, RemoteError>((read, list.await?))
    };
    let (reads, delete) = (reads.await, step(remote, "delete", store.delete(&path), |()| true).await);
    reads.and_then(|(read, list)| Ok([write, read, list, delete?]))
}

/// Requests an object below `prefix` that does not exist. This changes nothing, and is the cheapest request that shows
/// whether the store responds, accepts the key and has the bucket. The response to a HEAD would not show the last.
///
/// # Errors
/// Objects can't be read.
pub async fn probe_reads(remote: &str, store: &dyn ObjectStore, prefix: &str) -> Result<(), RemoteError> {
    let Err(error) = store.get(&Path::from(format!("{prefix}/{PROBE_FOLDER}/missing"))).await else { return Ok(()) };
    let has_bucket = !matches!(ErrorResponse::of(&error).code.as_deref(), Some("NoSuchBucket" | "ContainerNotFound"));
    match error {
        object_store::Error::NotFound { .. } if has_bucket => Ok(()),
        _ => Err(RemoteError::new(remote, &error)),
    }
}

/// Whether a store refuses a write or an upload in parts from `store`, which sends checksums.
///
/// # Errors
/// It has failed for another reason.
pub async fn refuses_checksums(remote: &str, store: &dyn ObjectStore) -> Result<bool, RemoteError> {
    let (path, content) = (Path::from(format!("{}/probe", new_folder())), Bytes::from_static(b"probe"));
    if let Err(error) = store.put(&path, content.clone().into()).await {
        return is_refusal(remote, &error);
    }
    let in_parts = async {
        let mut upload = store.put_multipart(&path).await?;
        let sent = async { upload.put_part(content.into()).await.and(upload.complete().await) }.await;
        if sent.is_err() {
            let _ = upload.abort().await; // the first error is the cause
        }
        sent
    };
    let sent = in_parts.await;
    let _ = store.delete(&path).await; // `probe` reports a store that does not allow it
    sent.map_or_else(|error| is_refusal(remote, &error), |_| Ok(false))
}

/// Adds the other quirks of an S3 store to `known`. `store` is for the root of the bucket.
///
/// # Errors
/// The store has failed.
pub async fn learn(remote: &str, store: &dyn ObjectStore, prefix: &str, known: Quirks) -> Result<Quirks, RemoteError> {
    let folder = Path::parse(format!("{prefix}/{}", new_folder())).expect("the prefix was checked");
    let below = |names: &[&str]| names.iter().fold(folder.clone(), |path, name| path.join(*name));
    let (file, inner, slashed) = (below(&["a"]), below(&["a", "b"]), below(&["c", ""]));
    let content = Bytes::from_static(b"probe");
    let learning = async {
        let mut tags = TagSet::default();
        tags.push("probe", "1");
        let tagged = store.put_opts(&file, content.clone().into(), PutOptions { tags, ..PutOptions::default() }).await;
        // A key that may not tag gets 403.
        let refuses_tags = tagged.is_err();
        if refuses_tags {
            store.put(&file, content.clone().into()).await?;
        }
        // SeaweedFS turns the file into a folder, and refuses only the next write of the file.
        let has_both = store.put(&inner, content.clone().into()).await.is_ok()
            && store.put(&file, content.clone().into()).await.is_ok();
        let listed: Vec<_> = store.list(Some(&folder)).try_collect().await?;
        let is_listed = |path: &Path| listed.iter().any(|it| it.location == *path && it.size > 0);
        let has_folders = !(has_both && is_listed(&file) && is_listed(&inner));
        let kept = async {
            store.put(&slashed, content.clone().into()).await?;
            store.get(&slashed).await?.bytes().await
        };
        let drops_final_slash = !kept.await.is_ok_and(|bytes| bytes == content);
        Ok(Quirks { refuses_tags, has_folders, drops_final_slash, ..known })
    };
    let learnt = learning.await;
    for path in [&inner, &file, &slashed] {
        let _ = store.delete(path).await; // it may not exist
    }
    learnt.map_err(|error| failed(remote, "write", &RemoteError::new(remote, &error).cause))
}

fn is_refusal(remote: &str, error: &object_store::Error) -> Result<bool, RemoteError> {
    match ErrorResponse::of(error).status {
        Some(400 | 501) => Ok(true),
        _ => Err(failed(remote, "write", &RemoteError::new(remote, error).cause)),
    }
}

fn failed(remote: &str, step: &str, cause: &str) -> RemoteError {
    RemoteError { remote: remote.to_owned(), cause: format!("{cause} (in the {step} of a test object)") }
}

async fn step<T>(
    remote: &str,
    name: &str,
    request: impl Future<Output = object_store::Result<T>>,
    is_right: impl FnOnce(T) -> bool,
) -> Result<Duration, RemoteError> {
    let began = Instant::now();
    match request.await.map(is_right) {
        Ok(true) => Ok(began.elapsed()),
        Ok(false) => Err(failed(remote, name, "returned wrong data")),
        Err(error) => Err(failed(remote, name, &RemoteError::new(remote, &error).cause)),
    }
}
