//! Lists the writes in one datacenter's log that another datacenter (the destination) does not have yet.
//!
//! The destination reports the time up to which it has every write (status-from-destination). This module lists the
//! writes in the log after that time. Invariant: the writes are listed in log order, which is also the order of their
//! timestamps (stamps).

use meridian_types::{BucketId, DatacenterId, Stamp, Timestamp};

use crate::error::IndexError;
use crate::kv::{KvRead, Step};
use crate::log::logged::{entry, log_above, version_in};
use crate::log::mutations::Mutation;
use crate::objects::row::VersionKind;
use crate::record::scan;

/// A write that the destination does not have yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unarrived {
    pub stamp: Stamp,
    /// `None` if the write changed the catalog, the partition that holds buckets, users, groups and datacenters.
    pub bucket: Option<BucketId>,
    /// The key of the object. For a write to the catalog, this is the name of the bucket, user, group or datacenter.
    pub key: String,
    /// Whether the write is a delete or a delete marker.
    pub is_delete: bool,
    /// The size of the object in bytes; 0 for deletes and for changes of annotations (attributes such as tags).
    pub bytes: u64,
}

/// Returns up to `limit` writes from the log of `origin`, oldest first. Only writes stamped later than `above` are
/// included.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn unarrived(
    kv: &dyn KvRead,
    origin: DatacenterId,
    above: Timestamp,
    limit: usize,
) -> Result<Vec<Unarrived>, IndexError> {
    let (start, end) = log_above(kv, origin, above)?;
    let mut found = Vec::new();
    scan(kv, &start, &end, |row, value| {
        if found.len() == limit {
            return Ok(Step::Stop);
        }
        let entry = entry(row, value)?;
        let (stamp, mutation) = (entry.stamp, entry.mutation.clone());
        let write = match version_in(entry) {
            Some((bucket, key, version)) => {
                // Annotations are attributes that are changed after the object was written. A change of annotations
                // counts as 0 bytes, because the object's bytes are replicated with the original write. Such a change
                // is recognized by its stamps: the row keeps the stamp of the original write, but the log entry has a
                // different stamp.
                let body = version.body().filter(|_| version.stamp == stamp);
                Unarrived {
                    stamp,
                    bucket: Some(bucket),
                    key: key.to_string(),
                    is_delete: !matches!(version.kind, VersionKind::Object(_)),
                    bytes: body.map_or(0, |body| body.size),
                }
            }
            None => {
                let key = match Mutation::decode(&mutation) {
                    Ok(Mutation::Bucket(row)) => row.name.to_string(),
                    Ok(Mutation::Table(row)) => row.kind_and_name().1.to_owned(),
                    Ok(Mutation::Holds(rows)) => crate::holds_in_words(&rows),
                    _ => String::new(),
                };
                Unarrived { stamp, bucket: None, key, is_delete: false, bytes: 0 }
            }
        };
        found.push(write);
        Ok(Step::Next)
    })?;
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{BUCKET, Group, delete, put};

    #[test]
    fn writes_above_a_time_are_listed_with_their_bytes() {
        let mut group = Group::new(1);
        group.propose(put("a", 1));
        let first = group.greatest();
        group.propose(put("b", 2));
        group.propose(delete("a"));
        let own = group.machine.datacenter;
        let all = unarrived(&group.kv, own, Timestamp::ZERO, 10).unwrap();
        assert_eq!(
            all.iter().map(|one| (one.key.as_str(), one.bytes, one.is_delete)).collect::<Vec<_>>(),
            [("a", 1001, false), ("b", 1002, false), ("a", 0, true)]
        );
        assert!(all.iter().all(|one| one.bucket == Some(BUCKET)));
        assert_eq!(unarrived(&group.kv, own, first, 1).unwrap(), all[1..2]);
    }
}
