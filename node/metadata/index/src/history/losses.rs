//! Finds the snapshots, forks and windows that show versions whose bytes are lost or damaged.

use std::collections::BTreeMap;

use meridian_types::ObjectKey;
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::history::{Which, has_changes, row_at, row_keys, scan_with_changes, visit_changes};
use crate::holds::Keeper;
use crate::ids::VersionId;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::objects::chunks::ChunkRef;

/// One page of `count_lost`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostCounts {
    /// The number of object rows, by the position of their keeper in the request.
    pub counts: BTreeMap<usize, u64>,
    pub next: Option<Vec<u8>>,
}

impl Keeper {
    /// Whether it keeps a state of this row that has such a chunk.
    ///
    /// # Errors
    /// `IndexError` when the store fails or a row is damaged.
    pub fn keeps(
        &self,
        kv: &dyn KvRead,
        key: &ObjectKey,
        id: VersionId,
        is_wanted: &dyn Fn(&ChunkRef) -> bool,
    ) -> Result<bool, IndexError> {
        let mut is_found = match row_at(kv, self.bucket, key, &Which::Version(id), &self.moment) {
            // In doubt it does. An error would keep a lost datacenter from being forgotten.
            Err(IndexError::NoHistory(_)) => true,
            shown => shown?.is_some_and(|version| version.chunks().iter().any(is_wanted)),
        };
        if self.is_window && !is_found {
            visit_changes(kv, &keys::object_row(self.bucket, key, id), true, |logged, version| {
                is_found |= !self.moment.includes(logged) && version.chunks().iter().any(is_wanted);
                if is_found { Step::Stop } else { Step::Next }
            })?;
        }
        Ok(is_found)
    }
}

/// Counts the rows with a lost chunk that each keeper has. Makes about `rows_max` reads, from the row key `from` on.
pub fn count_lost(
    kv: &dyn KvRead,
    from: Option<&[u8]>,
    rows_max: usize,
    keepers: &[Keeper],
    is_lost: &dyn Fn(&ChunkRef) -> bool,
) -> Result<LostCounts, IndexError> {
    let (mut page, mut rows) = (LostCounts::default(), 0);
    scan_with_changes(kv, from.unwrap_or_default(), |row_key, version| {
        if rows >= rows_max {
            page.next = Some(row_key.to_vec());
            return Ok(Step::Stop);
        }
        rows += 1;
        let (version, is_live) = (version?, row_key.starts_with(keys::OBJECTS));
        if !version.chunks().iter().any(is_lost) || (is_live && has_changes(kv, row_key)?) {
            return Ok(Step::Next);
        }
        let (bucket, key) = keys::parse_object_name(row_key).ok_or_else(|| IndexError::key(row_key))?;
        for (position, keeper) in keepers.iter().enumerate().filter(|(_, keeper)| keeper.bucket == bucket) {
            rows += 1;
            if keeper.keeps(kv, &key, version.version, is_lost)? {
                *page.counts.entry(position).or_default() += 1;
            }
        }
        let (_, behind) = row_keys::changes(&keys::object_row(bucket, &key, version.version));
        Ok(if is_live { Step::Next } else { Step::Seek(behind) })
    })?;
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::moment::Moment;
    use crate::reclaim;
    use crate::testing::{BUCKET, Group, body, chunk, dc, delete, key, put};
    use crate::{Command, Condition, Encryption, EncryptionMethod, ObjectOperation, Operation, VersionMode};

    fn keeper_after(group: &mut Group, operation: Operation) -> Keeper {
        group.propose(operation);
        Keeper { bucket: BUCKET, moment: Moment::at(group.greatest()), is_window: false }
    }

    #[test]
    fn lost_versions_are_counted_once_for_each_keeper_and_never_replaced_in_it() {
        let mut group = Group::new(1);
        let writes = [put("k", 1), put("k", 2), put("k", 3), put("new", 4)];
        let mut keepers = writes.map(|write| keeper_after(&mut group, write)).to_vec();
        keepers.push(Keeper { is_window: true, ..keepers[0].clone() });
        let is_lost = |it: &ChunkRef| it.fid != chunk(1, 1).fid;
        for _ in ["before the fall-backs", "after them"] {
            let (mut counts, mut next) = ([0; 6], Some(Vec::new()));
            while let Some(from) = next {
                let page = count_lost(&group.kv, Some(&from), 1, &keepers, &is_lost).unwrap();
                page.counts.iter().for_each(|(position, count)| counts[*position] += count);
                next = page.next;
            }
            assert_eq!(counts, [0, 1, 1, 2, 2, 0]);
            for lost in crate::lost_versions(&group.kv, None, 9, &is_lost).unwrap().versions {
                group.propose(Operation::fall_back(&lost, dc(1)));
            }
            keepers.push(keeper_after(&mut group, delete("other")));
        }
    }

    #[test]
    fn a_version_that_only_history_has_keeps_its_key_and_is_verified_and_named() {
        let (mut group, mut body) = (Group::new(1), body(1));
        let method = EncryptionMethod::Managed { version: 1 };
        body.attributes.encryption = Some(Box::new(Encryption { method, sealed_key: vec![7], positions: Vec::new() }));
        let (mode, condition) = (VersionMode::Null, Condition::None);
        group.propose(ObjectOperation::Put { bucket: BUCKET, key: key("k"), mode, body, condition });
        group.propose(put("k", 2));
        let at = group.greatest();
        group.apply(&Command::Stable(meridian_replicator::StableTimes { meta: at, data: at, settled: at }));
        let queued = reclaim::superseded_after(&group.kv, None, at, 9).unwrap();
        group.apply(&Command::Reclaimed { rows: queued.iter().map(|row| row.name()).collect() });
        assert!(group.rows_of(b'q').is_empty());

        let sealed = crate::sealed_objects(&group.kv, &|sealed| sealed == [7]).unwrap();
        assert_eq!((sealed.objects, sealed.superseded, sealed.example), (0, 1, Some((BUCKET, key("k")))));
        let (live, next) = crate::object_chunks(&group.kv, &[], 1).unwrap();
        let (past, _) = crate::object_chunks(&group.kv, &next.unwrap(), 9).unwrap();
        let listed: Vec<_> = live.iter().chain(&past).map(|it| (it.chunks[0].fid, it.is_past)).collect();
        assert_eq!(listed, [(chunk(2, 1).fid, false), (chunk(1, 1).fid, true)]);
        let needles = [1, 2].into_iter().flat_map(|number| chunk(number, 1).needles()).collect();
        assert_eq!(crate::needle_owners(&group.kv, &needles, 9).unwrap().len(), 1);
        assert_eq!(crate::needle_owners_with_history(&group.kv, &needles, 9).unwrap().len(), 2);
    }
}
