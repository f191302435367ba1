//! Tries out a remote with a small object.

use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use meridian_env::entropy;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use tokio::time::Instant;

use crate::error::RemoteError;

/// The folder of the probes, under the prefix of a remote.
pub const PROBE_FOLDER: &str = ".meridian-probe";

/// Writes an object, reads a range of it, lists it and deletes it. Returns the time of each of these four steps.
///
/// # Errors
/// The first step that has failed. Once written, the object is deleted in any case, if the store allows that.
pub async fn probe(remote: &str, store: &dyn ObjectStore) -> Result<[Duration; 4], RemoteError> {
    let folder = format!("{PROBE_FOLDER}/{:016x}", u64::from_le_bytes(entropy::secret()));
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

async fn step<T>(
    remote: &str,
    name: &str,
    request: impl Future<Output = object_store::Result<T>>,
    is_right: impl FnOnce(T) -> bool,
) -> Result<Duration, RemoteError> {
    let began = Instant::now();
    let cause = match request.await.map(is_right) {
        Ok(true) => return Ok(began.elapsed()),
        Ok(false) => "returned wrong data".to_owned(),
        Err(error) => RemoteError::new(remote, &error).cause,
    };
    Err(RemoteError { remote: remote.to_owned(), cause: format!("{cause} (in the {name} of a test object)") })
}
