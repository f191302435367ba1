//! The list of lost writes. When a key is reverted because the bytes of its version were lost (`lost_versions`), the
//! same write set adds a row to this list. So the list is complete even if the reverting node or command is interrupted
//! (`rebuild-is-forget-then-join`).
//!
//! The rows exist only in the datacenter that reverted the keys: they are neither logged nor copied. They are never
//! removed. Each row takes the place of one lost version, and is smaller than that version's row.

use meridian_types::{BucketId, DatacenterId, ObjectKey, Stamp};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::ids::VersionId;
use crate::keys;
use crate::kv::KvRead;
use crate::objects::row::ObjectVersion;
use crate::reclaim::ReclaimRow;
use crate::record::{collect, decode, row};
use crate::recovery::lost_versions::LostVersion;

/// A write whose bytes were lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostWriteRow {
    pub bucket: BucketId,
    pub key: ObjectKey,
    pub version: VersionId,
    pub stamp: Stamp,
    pub lost: VersionSummary,
    /// The older version that takes the place of the lost one.
    pub now: Option<VersionSummary>,
}

row!(LostWriteRow, LostWriteRow);

/// What a client needs to recognise a version of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionSummary {
    /// In bytes.
    pub size: u64,
    pub etag: String,
    /// In milliseconds since the Unix epoch.
    pub written_ms: u64,
}

impl VersionSummary {
    /// `None` for a delete.
    fn of(version: &ObjectVersion) -> Option<Self> {
        let body = version.body()?;
        Some(Self { size: body.size, etag: body.etag.clone(), written_ms: version.modified_ms() })
    }
}

impl LostWriteRow {
    pub(crate) fn new(bucket: BucketId, key: ObjectKey, lost: &ObjectVersion, returned: Option<&ReclaimRow>) -> Self {
        let now = returned.and_then(|row| match row {
            ReclaimRow::Version(version) => VersionSummary::of(version),
            ReclaimRow::Part { .. } => None,
        });
        let (version, stamp) = (lost.version, lost.stamp);
        // A lost delete is the removal of an old name whose rename is undone.
        let delete = || VersionSummary { written_ms: stamp.timestamp.unix_ms(), ..VersionSummary::default() };
        Self { bucket, key, version, stamp, lost: VersionSummary::of(lost).unwrap_or_else(delete), now }
    }

    /// The row that the fall-back of `lost` will record.
    pub fn of(lost: &LostVersion) -> Self {
        Self::new(lost.bucket, lost.key.clone(), &lost.version, lost.falls_back_to.as_ref().map(|queued| &queued.row))
    }
}

/// Up to `limit` of the writes that were lost with the datacenter `lost_with` and were reverted here, oldest first.
/// Each write is returned with its row key. Pass the last key as `after` to continue.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn reverted_writes(
    kv: &dyn KvRead,
    lost_with: DatacenterId,
    after: Option<&[u8]>,
    limit: usize,
) -> Result<Vec<(Vec<u8>, LostWriteRow)>, IndexError> {
    let first = keys::lost_writes(lost_with);
    let end = keys::successor(first.clone());
    // `after` comes from a client, so keep it within the range of the list.
    let start = after.map_or_else(Vec::new, |after| [after, &[0]].concat()).clamp(first, end.clone());
    collect(kv, &start, &end, limit, |row, value| Ok(Some((row.to_vec(), decode(row, value)?))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Operation, Outcome, Refusal};
    use crate::objects::operations::ObjectOutcome;
    use crate::record::Row;
    use crate::recovery::lost_versions::lost_versions;
    use crate::testing::{BUCKET, Group, dc, key, put, stamp};

    #[test]
    fn a_reverted_write_is_listed_once_under_its_datacenter() {
        let mut group = Group::new(2);
        group.propose(put("old", 1));
        let kept = group.row("old").unwrap();
        group.propose(put("old", 2));
        group.propose(put("new", 3));
        let is_lost = |chunk: &crate::ChunkRef| !kept.body().unwrap().chunks.contains(chunk);
        let found = lost_versions(&group.kv, None, usize::MAX, &is_lost).unwrap().versions;
        for lost in &found {
            assert!(matches!(
                group.propose(Operation::fall_back(lost, dc(1))),
                Outcome::Object(ObjectOutcome::Stored { .. })
            ));
            assert_eq!(group.propose(Operation::fall_back(lost, dc(3))), Outcome::Refused(Refusal::NoSuchVersion));
        }
        let first = reverted_writes(&group.kv, dc(1), None, 1).unwrap();
        let rest = reverted_writes(&group.kv, dc(1), Some(&first[0].0), 10).unwrap();
        let listed: Vec<LostWriteRow> = first.into_iter().chain(rest).map(|(_, row)| row).collect();
        assert_eq!(listed, [LostWriteRow::of(&found[1]), LostWriteRow::of(&found[0])]);
        assert_eq!((&listed[0].now, &listed[1].now), (&VersionSummary::of(&kept), &None));
        assert_eq!(reverted_writes(&group.kv, dc(3), Some(b"A"), 10).unwrap(), []);
    }

    #[test]
    fn golden_bytes() {
        let lost = VersionSummary { size: 5, etag: "e".to_owned(), written_ms: 7 };
        let (version, now) = (VersionId::Null, Some(lost.clone()));
        let row = LostWriteRow { bucket: BUCKET, key: key("a"), version, stamp: stamp(4, 2), lost, now };
        let record = row.to_record();
        assert_eq!(LostWriteRow::from_record(&record).unwrap(), row);
        assert_eq!(
            hex::encode(&record[..record.len() - 4]),
            "6e01b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70161000402050165070105016507"
        );
    }
}
