//! Finds the objects whose bytes are in given needles (records in volumes). This is used to report which objects are
//! affected by a damaged needle, and to keep needles that two keys share.
//!
//! No index maps a needle to its object, so the search reads the row of every object in a partition. Use it only for
//! rare cases.

use std::collections::BTreeSet;

use meridian_types::{BucketId, NeedleKey, ObjectKey, VolumeId};

use crate::error::IndexError;
use crate::history::scan_with_changes;
use crate::keys;
use crate::kv::{KvRead, Step};

/// A needle and an object that has bytes in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NeedleOwner {
    pub volume: VolumeId,
    pub needle: NeedleKey,
    pub bucket: BucketId,
    pub key: ObjectKey,
    /// Only the history of the key has the needle.
    pub is_past: bool,
}

/// Returns the owners of `needles` in one partition. Returns at most `limit` owners.
///
/// # Errors
/// `IndexError` when the store fails. Damaged rows are skipped.
pub fn needle_owners(
    kv: &dyn KvRead,
    needles: &BTreeSet<(VolumeId, NeedleKey)>,
    limit: usize,
) -> Result<Vec<NeedleOwner>, IndexError> {
    search(kv, needles, limit, false)
}

/// Like `needle_owners`. For a needle that no live version has, it returns one key that has it in its history.
///
/// # Errors
/// As `needle_owners`.
pub fn needle_owners_with_history(
    kv: &dyn KvRead,
    needles: &BTreeSet<(VolumeId, NeedleKey)>,
    limit: usize,
) -> Result<Vec<NeedleOwner>, IndexError> {
    search(kv, needles, limit, true)
}

fn search(
    kv: &dyn KvRead,
    needles: &BTreeSet<(VolumeId, NeedleKey)>,
    limit: usize,
    with_history: bool,
) -> Result<Vec<NeedleOwner>, IndexError> {
    let (mut owners, mut seen) = (Vec::new(), BTreeSet::new());
    scan_with_changes(kv, &[], |row, version| {
        let is_past = !row.starts_with(keys::OBJECTS);
        if is_past && !with_history {
            return Ok(Step::Stop);
        }
        // Skip a damaged row, so that the owners of other needles are still reported.
        let Ok(version) = version else { return Ok(Step::Next) };
        let Some((bucket, key)) = keys::parse_object_name(row) else { return Ok(Step::Next) };
        for chunk in version.body().iter().flat_map(|body| &body.chunks) {
            let (volume, first) = (chunk.fid.volume, chunk.fid.key);
            let last = NeedleKey(first.0 + chunk.count() as u64 - 1);
            let found = needles.range((volume, first)..=(volume, last)).filter(|it| seen.insert(**it) || !is_past);
            owners.extend(found.map(|(volume, needle)| NeedleOwner {
                volume: *volume,
                needle: *needle,
                bucket,
                key: key.clone(),
                is_past,
            }));
        }
        Ok(if owners.len() < limit { Step::Next } else { Step::Stop })
    })?;
    owners.truncate(limit);
    Ok(owners)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Group, body, chunk, put};
    use crate::{ObjectBody, ObjectOperation, Operation};

    #[test]
    fn the_owner_of_a_needle_is_found_inside_a_run_of_chunks() {
        let mut group = Group::new(1);
        for (name, first, whole_before) in [("a", 10, 0), ("b", 20, 2)] {
            let Operation::Object(ObjectOperation::Put { bucket, key, mode, condition, .. }) = put(name, first) else {
                unreachable!()
            };
            let run = ObjectBody { chunks: vec![crate::ChunkRef { whole_before, ..chunk(first, 100) }], ..body(first) };
            group.propose(ObjectOperation::Put { bucket, key, mode, body: run, condition });
        }
        let fids = [10, 11, 22, 23].map(|number| chunk(number, 100).fid);
        let wanted = fids.map(|fid| (fid.volume, fid.key)).into();
        let found = needle_owners(&group.kv, &wanted, 10).unwrap();
        let found: Vec<_> = found.iter().map(|owner| (owner.needle, owner.key.as_str())).collect();
        assert_eq!(found, [(fids[0].key, "a"), (fids[2].key, "b")]);
        assert_eq!(needle_owners(&group.kv, &wanted, 1).unwrap().len(), 1);
    }
}
