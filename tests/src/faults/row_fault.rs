//! Corrupts object rows in the metadata store of a stopped node, as a faulty disk or a bug would. Tests use this module
//! to check that the comparison between datacenters finds such rows. No other part of the harness knows the store's
//! format.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use meridian_index::kv::{KvRead, Step, WriteSet};
use meridian_index::{ObjectVersion, VersionKind};
use meridian_store::{GroupId, SharedMemory, Store};
use meridian_types::PartitionId;

const MEMORY_BYTES: usize = 8 << 20;

/// What happens to a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowFault {
    /// The row is removed.
    Lost,
    /// The row's value is replaced by garbage, so its checksum does not match.
    Damaged,
    /// The row is intact but has another ETag.
    Changed,
}

/// Changes the row of an object's null version (the version that a bucket without versioning stores). `data` is the
/// data directory of a stopped node.
///
/// # Errors
/// The store can't be opened, or has no such object.
pub async fn spoil_row(data: &Path, partitions: u16, key: &str, fault: RowFault) -> Result<()> {
    let memory = SharedMemory::new(MEMORY_BYTES, MEMORY_BYTES);
    let store = Store::open(&data.join("meta"), &memory)?;
    let end = [key.as_bytes(), &[0, 0]].concat();
    for group in (0..partitions).map(|partition| GroupId::partition(PartitionId(partition))) {
        let mut found = None;
        store.view(group).scan(b"o", b"p", &mut |row, value| {
            // The object key starts at byte 17 of the row key, after the prefix letter and the 16-byte bucket id.
            if row.get(17..) == Some(&end) {
                found = Some((row.to_vec(), value.to_vec()));
            }
            Step::Next
        })?;
        let Some((row, value)) = found else { continue };
        let changed = match fault {
            RowFault::Lost => None,
            RowFault::Damaged => Some(Bytes::from_static(b"not a row")),
            RowFault::Changed => {
                let mut version = ObjectVersion::decode(&value)?;
                let VersionKind::Object(body) = &mut version.kind else { anyhow::bail!("{key} is deleted") };
                ensure!(!body.etag.is_empty(), "{key} has no ETag");
                body.etag = "0".repeat(32);
                Some(Bytes::from(version.encode()))
            }
        };
        store.commit(group, &WriteSet::from([(row, changed)]))?;
        return store.synced().await.context("sync the changed row");
    }
    anyhow::bail!("no partition has {key}")
}
