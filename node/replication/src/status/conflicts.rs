//! Lists the conflicts that this datacenter has recorded, for the operator to review. A conflict is a pair of
//! concurrent writes. The newer write wins, and the older one is called the loser. `all_conflicts` combines the records
//! of all datacenters.
//!
//! Invariants: The conflicts of all partitions are ordered by the loser's stamp, oldest first. A page has more
//! conflicts than were requested only if the limit would separate losers with the same stamp.

use meridian_admin_api::{CONFLICTS_PAGE_MAX, Conflict, ConflictPage, WrittenAt};
use meridian_index::{ConflictRow, LostWrite, query};
use meridian_types::{BucketId, BucketName, DatacenterId, PartitionId, Stamp, Timestamp};

use crate::error::ReplicationError;
use crate::local::Local;
use crate::status::Inspection;

/// Selects conflicts.
#[derive(Debug, Clone, Default)]
pub struct ConflictQuery {
    pub bucket: Option<BucketName>,
    /// Omits losers that were written before this time, in milliseconds since the Unix epoch.
    pub since_ms: Option<u64>,
    /// The `next` of the previous page.
    pub after: Option<String>,
    /// The maximum number of conflicts to return. Values above `CONFLICTS_PAGE_MAX` are reduced to that limit.
    pub limit: usize,
}

/// The token for continuing after the loser with this stamp, as 18 hex digits.
pub(crate) fn token_of(stamp: Stamp) -> String {
    stamp.to_bytes().iter().map(|byte| format!("{byte:02x}")).collect()
}

pub fn stamp_of_id(token: &str) -> Option<Stamp> {
    let bytes = token.as_bytes();
    if bytes.len() != 2 * Stamp::LENGTH || !bytes.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    let mut stamp = [0; Stamp::LENGTH];
    for (byte, digits) in stamp.iter_mut().zip(bytes.chunks_exact(2)) {
        *byte = u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?;
    }
    Stamp::from_bytes(stamp).ok()
}

impl Inspection {
    /// A page of the losers that this datacenter has recorded, oldest first.
    ///
    /// # Errors
    /// An unknown bucket, an invalid token, or a partition that can't be read.
    pub(crate) async fn own_conflicts(&self, query: &ConflictQuery) -> Result<ConflictPage, ReplicationError> {
        let limit = query.limit.clamp(1, CONFLICTS_PAGE_MAX);

        let bucket = match &query.bucket {
            None => None,
            Some(name) => Some(
                self.local
                    .query(PartitionId::CATALOG, "read conflicts", query::Bucket { name: name.clone() })
                    .await?
                    .ok_or_else(|| ReplicationError::NoSuchBucket { bucket: name.to_string() })?,
            ),
        };
        let since = query.since_ms.map(|since_ms| {
            let before = Timestamp::from_unix_ms(since_ms).raw().saturating_sub(1);
            Stamp::new(Timestamp::from_raw(before), greatest_datacenter())
        });
        let after = match &query.after {
            None => since,
            Some(token) => {
                let stamp = stamp_of_id(token).ok_or_else(|| ReplicationError::BadToken { text: token.clone() })?;
                Some(since.map_or(stamp, |since| since.max(stamp)))
            }
        };
        let is_wanted = |row: &ConflictRow| match (row, &bucket) {
            (_, None) => true,
            (ConflictRow::Object { bucket, .. } | ConflictRow::Late { bucket, .. }, Some(wanted)) => {
                *bucket == wanted.id
            }
            (ConflictRow::Bucket { name, .. } | ConflictRow::Setting { name, .. }, Some(wanted)) => {
                *name == wanted.name
            }
        };
        let (mut rows, now) = (Vec::new(), self.local.clock.wall());
        for partition in self.local.meta.partitions() {
            let wanted = wanted_rows(&self.local, partition, after, limit, &is_wanted).await?;
            let loser_of = |row: &ConflictRow| match row {
                ConflictRow::Object { bucket, key, loser, .. } => {
                    vec![query::KeptLoser { bucket: *bucket, key: key.clone(), loser: *loser, now }]
                }
                ConflictRow::Bucket { .. } | ConflictRow::Setting { .. } | ConflictRow::Late { .. } => Vec::new(),
            };
            let losers: Vec<_> = wanted.iter().map(loser_of).collect();
            let kept = self.local.query(partition, "read conflicts", losers).await?;
            rows.extend(wanted.into_iter().zip(kept).map(|(row, kept)| (row, kept.iter().any(Option::is_some))));
        }
        rows.sort_by_key(|(row, _)| row.loser());
        let has_more = cut_between_stamps(&mut rows, limit, |(row, _)| row.loser());
        let next = if has_more { rows.last().map(|(row, _)| token_of(row.loser())) } else { None };
        let buckets = rows
            .iter()
            .filter_map(|(row, _)| match row {
                ConflictRow::Object { bucket, .. } | ConflictRow::Late { bucket, .. } => Some(*bucket),
                ConflictRow::Bucket { .. } | ConflictRow::Setting { .. } => None,
            })
            .collect();
        let name_of = self.local.bucket_names(buckets, "read conflicts").await?;
        Ok(ConflictPage { conflicts: self.shown(rows, &name_of), next, not_asked: Vec::new() })
    }

    pub(crate) fn written_at(&self, stamp: Stamp) -> WrittenAt {
        WrittenAt {
            datacenter: self.peers.name_of(stamp.datacenter),
            at_ms: stamp.timestamp.unix_ms(),
            timestamp: stamp.timestamp.raw(),
        }
    }

    /// Converts rows to their API form. The flag of each row says whether its loser can still be restored.
    fn shown(&self, rows: Vec<(ConflictRow, bool)>, name_of: &dyn Fn(BucketId) -> String) -> Vec<Conflict> {
        let written = |stamp: Stamp| self.written_at(stamp);
        rows.into_iter()
            .map(|(row, is_kept)| match row {
                ConflictRow::Object { bucket, key, winner, loser, lost } => {
                    let (lost, lost_size, lost_etag) = match lost {
                        LostWrite::Object { size, etag } => ("write", Some(size), Some(etag)),
                        LostWrite::Delete => ("delete", None, None),
                    };
                    Conflict {
                        bucket: name_of(bucket),
                        key: key.to_string(),
                        lost: lost.to_owned(),
                        lost_size,
                        lost_etag,
                        loser: written(loser),
                        winner: written(winner),
                        restore_id: is_kept.then(|| token_of(loser)),
                    }
                }
                ConflictRow::Late { bucket, key, takeover, write, kind } => {
                    let (lost, lost_size, lost_etag) = match kind {
                        LostWrite::Object { size, etag } => ("late write", Some(size), Some(etag)),
                        LostWrite::Delete => ("late delete", None, None),
                    };
                    Conflict {
                        bucket: name_of(bucket),
                        key: key.to_string(),
                        lost: lost.to_owned(),
                        lost_size,
                        lost_etag,
                        loser: written(write),
                        winner: written(takeover),
                        restore_id: None,
                    }
                }
                ConflictRow::Bucket { name, winner, loser, .. } => Conflict {
                    bucket: name.to_string(),
                    key: String::new(),
                    lost: "bucket creation".to_owned(),
                    lost_size: None,
                    lost_etag: None,
                    loser: written(loser),
                    winner: written(winner),
                    restore_id: None,
                },
                ConflictRow::Setting { name, setting, winner, loser } => Conflict {
                    bucket: name.to_string(),
                    key: String::new(),
                    lost: format!("setting {setting}"),
                    lost_size: None,
                    lost_etag: None,
                    loser: written(loser),
                    winner: written(winner),
                    restore_id: None,
                },
            })
            .collect()
    }
}

/// The greatest datacenter id. A stamp with this id sorts last among those with the same timestamp.
fn greatest_datacenter() -> DatacenterId {
    DatacenterId::new(DatacenterId::MAX).expect("it is in range")
}

/// Keeps the first `limit` of the sorted rows, and the following rows with the same stamp as the last of them. The next
/// page begins after a stamp, so it would skip those. Returns whether rows were removed.
fn cut_between_stamps<R>(rows: &mut Vec<R>, limit: usize, stamp: impl Fn(&R) -> Stamp) -> bool {
    let Some(last) = limit.checked_sub(1).and_then(|last| rows.get(last)).map(&stamp) else { return false };
    let (before, end) = (rows.len(), rows.partition_point(|row| stamp(row) <= last));
    rows.truncate(end);
    end < before
}

/// Returns the first matching rows of a partition: a page of `limit` rows, and at least one more if there is another
/// page.
async fn wanted_rows(
    local: &Local,
    partition: PartitionId,
    mut after: Option<Stamp>,
    limit: usize,
    is_wanted: &(dyn Fn(&ConflictRow) -> bool + Sync),
) -> Result<Vec<ConflictRow>, ReplicationError> {
    let mut wanted: Vec<ConflictRow> = Vec::new();
    loop {
        // One write loses only a few conflicts, so the second half completes the last stamp of the first half.
        let mut rows =
            local.query(partition, "read conflicts", query::Conflicts { after, limit: 2 * CONFLICTS_PAGE_MAX }).await?;
        let is_last = !cut_between_stamps(&mut rows, CONFLICTS_PAGE_MAX, ConflictRow::loser);
        after = rows.last().map(ConflictRow::loser);
        wanted.extend(rows.into_iter().filter(is_wanted));
        let beyond = wanted.get(limit - 1).and_then(|last| wanted.iter().position(|row| row.loser() > last.loser()));
        if is_last || beyond.is_some() {
            wanted.truncate(beyond.map_or(usize::MAX, |position| position + 1));
            return Ok(wanted);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_tokens_round_trip_and_other_texts_are_rejected() {
        let stamp = Stamp::new(Timestamp::from_raw(u64::MAX - 3), greatest_datacenter());
        assert_eq!(stamp_of_id(&token_of(stamp)), Some(stamp));
        for wrong in ["", "00", "zz", "000000000000000000", "+1000000000000000fe", "é00000000000000000"] {
            assert_eq!(stamp_of_id(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_page_does_not_end_between_losers_with_the_same_stamp() {
        let cut = |mut rows: Vec<u64>, limit| {
            let stamp = |raw: &u64| Stamp::new(Timestamp::from_raw(*raw), greatest_datacenter());
            (cut_between_stamps(&mut rows, limit, stamp), rows)
        };
        assert_eq!(cut(vec![1, 2, 2, 2, 3], 2), (true, vec![1, 2, 2, 2]));
        assert_eq!(cut(vec![1, 2, 2], 2), (false, vec![1, 2, 2]));
        assert_eq!(cut(vec![1], 2), (false, vec![1]));
    }
}
