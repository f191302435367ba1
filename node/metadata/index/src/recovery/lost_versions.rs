//! Finds the versions whose bytes were lost with a datacenter, and the older version that each key falls back to (its
//! fall-back).
//!
//! A version that is overwritten or deleted (superseded) moves to the reclaim queue. The queue keeps the row and the
//! bytes of the old version until every member datacenter has the bytes of the new version. So if the bytes of a
//! version were lost, the queue still has the previous version, if one existed.
//!
//! Invariants: a key falls back to the newest version that is complete, meaning that none of its bytes were lost; a key
//! never falls back to a version that was written after the lost version.

use std::collections::{BTreeMap, BTreeSet};

use meridian_replicator::OriginCursor;
use meridian_types::{BucketId, DatacenterId, NeedleKey, ObjectKey, Stamp, Timestamp, VolumeId};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::ids::VersionId;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::objects::chunks::ChunkRef;
use crate::objects::row::{FALL_BACK_DATACENTER, ObjectVersion, Original, VersionKind, is_derived};
use crate::reclaim::earlier_lists::surviving_list;
use crate::reclaim::{ReclaimName, ReclaimRow, Reclaimable};
use crate::record::{decode, read, scan};
use crate::recovery::lost_renames::{is_void_removal, lost_renames};
use crate::renames::moves::is_elsewhere;

/// `apply` examines at most this many superseded versions of a key. If a key falls back further, the returned version
/// stays in the queue, and reclaim spares its needles because a row of the key has them.
const SUPERSEDED_MAX: usize = 1024;

/// A version with at least one chunk (a piece of its data) that no datacenter has any more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostVersion {
    pub bucket: BucketId,
    pub key: ObjectKey,
    pub version: ObjectVersion,
    /// The row of the reclaim queue that replaces the lost version. With `None`, the lost version is deleted instead.
    /// It may be an earlier list of the same version (`has_earlier_list`).
    pub falls_back_to: Option<Reclaimable>,
}

/// One page of a search for lost versions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostPage {
    pub versions: Vec<LostVersion>,
    /// Where the search continues; `None` at its end.
    pub next: Option<Vec<u8>>,
}

/// Finds the versions that have a lost chunk, according to `is_lost`. Scans at most `rows_max` rows after the row key
/// `after`. Also finds the removals of old names whose objects were renamed by a copy that is lost (see `derived`).
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn lost_versions(
    kv: &dyn KvRead,
    after: Option<&[u8]>,
    rows_max: usize,
    is_lost: &dyn Fn(&ChunkRef) -> bool,
) -> Result<LostPage, IndexError> {
    // The marks of renames sort before the objects, so the search begins with them.
    let mut old_names = Vec::new();
    if after.is_none_or(|after| after < keys::OBJECTS) {
        let page = lost_renames(kv, after, rows_max, is_lost)?;
        if page.next.is_some() {
            return Ok(page);
        }
        old_names = page.versions;
    }
    let after = after.filter(|after| *after >= keys::OBJECTS);
    let start = after.map_or_else(|| keys::OBJECTS.to_vec(), |after| [after, &[0]].concat());
    let (mut lost, mut last, mut rows) = (Vec::new(), None, 0);
    scan(kv, &start, &keys::successor(keys::OBJECTS.to_vec()), |row, value| {
        if rows == rows_max {
            return Ok(Step::Stop);
        }
        (rows, last) = (rows + 1, Some(row.to_vec()));
        let version: ObjectVersion = decode(row, value)?;
        if !is_complete(&version, is_lost) {
            let (bucket, key) = keys::parse_object_name(row).ok_or_else(|| IndexError::key(row))?;
            lost.push((bucket, key, version));
        }
        Ok(Step::Next)
    })?;
    let versions = lost.into_iter().map(|(bucket, key, version)| {
        let earlier = surviving_list(kv, (bucket, &key), &version, is_lost)?;
        let falls_back_to = match version.version {
            _ if earlier.is_some() => earlier,
            VersionId::Null => fall_back_of(kv, bucket, &key, version.stamp, is_lost)?,
            VersionId::Stamp(_) => None,
        };
        Ok(LostVersion { bucket, key, version, falls_back_to })
    });
    let versions = old_names.into_iter().map(Ok).chain(versions).collect::<Result<Vec<_>, IndexError>>()?;
    Ok(LostPage { versions, next: last.filter(|_| rows == rows_max) })
}

/// Whether a row of the reclaim queue must be kept, because the current version of its key can't be read. The row may
/// then hold the key's last readable version, or lead to that version (`last-readable-stays`). `is_missing` gets the
/// stamp of the current version, and one of its chunks.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn is_needed_for_fall_back(
    kv: &dyn KvRead,
    queued: &Reclaimable,
    is_missing: &dyn Fn(Stamp, &ChunkRef) -> bool,
) -> Result<bool, IndexError> {
    let ReclaimRow::Version(version) = &queued.row else { return Ok(false) };
    // A version with an id is both stored and queued if a transition has replaced its list.
    let current: Option<ObjectVersion> = read(kv, &keys::object_row(queued.bucket, &queued.key, version.version))?;
    Ok(current.is_some_and(|current| {
        let written = current.transitioned().filter(|at| at.timestamp > Timestamp::ZERO).unwrap_or(current.stamp);
        !is_complete(&current, &|chunk| is_missing(written, chunk))
    }))
}

pub(crate) fn is_complete(version: &ObjectVersion, is_lost: &dyn Fn(&ChunkRef) -> bool) -> bool {
    version.body().is_none_or(|body| !body.chunks.iter().any(is_lost))
}

/// Whether a version in the reclaim queue was stored without its chunks. This happens when a request is applied twice:
/// both versions have the same chunks, and only the newer version keeps them.
fn is_without_chunks(version: &ObjectVersion) -> bool {
    version.body().is_some_and(|body| body.size > 0 && body.chunks.is_empty()) && version.remote_copy().is_none()
}

/// Finds the version that a key falls back to. `lost` is the stamp of the key's lost null version (the version that a
/// write without versioning creates). The result is the newest complete version among those that the lost version has
/// superseded, directly or indirectly.
pub(crate) fn fall_back_of(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    lost: Stamp,
    is_lost: &dyn Fn(&ChunkRef) -> bool,
) -> Result<Option<Reclaimable>, IndexError> {
    // There is no limit, because appends can supersede thousands of versions a minute.
    let mut best: Option<((bool, Stamp, Stamp), Reclaimable)> = None;
    visit_superseded(kv, bucket, key, VersionId::Null, lost, |row| {
        let ReclaimRow::Version(version) = &row.row else { return Ok(true) };
        // As in `merge`, an imported version ranks below its removal, which has a lower stamp.
        let rank = (!version.is_imported(), version.order(), version.stamp);
        // If only the earlier list has survived, the next search restores that. The bytes of a version that was renamed
        // belong to another key.
        if best.as_ref().is_none_or(|(best, _)| *best <= rank)
            && (is_complete(version, is_lost) || surviving_list(kv, (bucket, key), version, is_lost)?.is_some())
            && !is_without_chunks(version)
            && (is_derived(version.stamp) || !is_elsewhere(kv, bucket, key, version.stamp)?)
            && !is_void_removal(kv, bucket, key, version, is_lost)?
        {
            best = Some((rank, row));
        }
        Ok(true)
    })?;
    Ok(best.map(|(_, row)| row))
}

/// The null versions of a key that were superseded, directly or indirectly, by the version stamped `superseding`.
/// Returns only those that are still in the reclaim queue.
pub(crate) fn superseded_by(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    superseding: Stamp,
) -> Result<Vec<Reclaimable>, IndexError> {
    versions_superseded_by(kv, bucket, key, VersionId::Null, superseding)
}

/// Like `superseded_by`, for the rows with the version id `id`.
pub(crate) fn versions_superseded_by(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    id: VersionId,
    superseding: Stamp,
) -> Result<Vec<Reclaimable>, IndexError> {
    let mut found = Vec::new();
    visit_superseded(kv, bucket, key, id, superseding, |row| {
        found.push(row);
        Ok(found.len() < SUPERSEDED_MAX)
    })?;
    Ok(found)
}

/// Visits the rows of `versions_superseded_by` until `visit` returns false. Only their stamps stay in memory.
fn visit_superseded(
    kv: &dyn KvRead,
    bucket: BucketId,
    key: &ObjectKey,
    id: VersionId,
    superseding: Stamp,
    mut visit: impl FnMut(Reclaimable) -> Result<bool, IndexError>,
) -> Result<(), IndexError> {
    let first = Stamp::new(Timestamp::ZERO, superseding.datacenter);
    let (mut seen, mut waiting) = (BTreeSet::from([superseding]), vec![superseding]);
    while let Some(superseding) = waiting.pop() {
        let start = keys::reclaim_version(superseding, bucket, key, first);
        let end = keys::successor(start[..start.len() - Stamp::LENGTH].to_vec());
        scan(kv, &start, &end, |row_key, value| {
            let row: ReclaimRow = decode(row_key, value)?;
            let stamp = match &row {
                ReclaimRow::Version(version) if version.version == id => version.stamp,
                _ => return Ok(Step::Next),
            };
            waiting.extend(seen.insert(stamp).then_some(stamp));
            if visit(Reclaimable { superseding, bucket, key: key.clone(), row })? {
                return Ok(Step::Next);
            }
            waiting.clear();
            Ok(Step::Stop)
        })?;
    }
    Ok(())
}

/// The row that replaces a null version whose bytes were lost. It has the contents of `returned`, the version that the
/// key falls back to. If `returned` is `None`, the replacement is a tombstone. The stamp of the replacement is directly
/// above the stamp of the lost write. So every later write wins against the replacement without a conflict, even a
/// write that has not arrived here yet.
pub(crate) fn replacement(lost: &ObjectVersion, returned: Option<&ObjectVersion>) -> ObjectVersion {
    let kind = returned.map_or(VersionKind::Tombstone, |returned| returned.kind.clone());
    let original = returned.filter(|returned| returned.kind.is_visible()).map(|returned| {
        let version_id = returned.original.as_ref().and_then(|original| original.version_id.clone());
        Box::new(Original { modified_ms: Some(returned.modified_ms()), version_id, restored_at: None })
    });
    let above = DatacenterId::new(FALL_BACK_DATACENTER).expect("it is in range");
    // The lost row may itself be a fall-back. It then has the greatest datacenter id already, so the timestamp must
    // increase.
    let Stamp { timestamp, datacenter } = lost.order();
    let timestamp = if datacenter == above { timestamp.next() } else { timestamp };
    let mut cursors = lost.cursors.clone();
    lost.cover_guards(&mut cursors);
    ObjectVersion {
        stamp: Stamp::new(timestamp, above),
        version: VersionId::Null,
        original,
        kind,
        origin: OriginCursor::ZERO,
        cursors,
        decided_in: None,
    }
}

impl LostVersion {
    /// Whether a write is lost. If not, the key does not change, and an older version is kept (see `derived`).
    pub fn is_write(&self) -> bool {
        (self.version.kind.is_visible() || !is_derived(self.version.stamp)) && !self.has_earlier_list()
    }

    /// Whether only a transition is lost, so that the version returns to the chunks that it had before.
    pub fn has_earlier_list(&self) -> bool {
        self.falls_back_to.as_ref().is_some_and(|to| Some(to.superseding) == self.version.transitioned())
    }

    /// The name of the row that the key falls back to.
    pub fn falls_back_name(&self) -> Option<ReclaimName> {
        self.falls_back_to.as_ref().map(Reclaimable::name)
    }
}

/// How much is left of the volumes of some datacenters.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct LostBytes {
    /// The datacenters whose volumes are checked. For a datacenter that writes again, the value is the key of its first
    /// new needle.
    owners: BTreeMap<DatacenterId, Option<NeedleKey>>,
    /// The surviving length of each volume, in bytes. Nothing is left of a volume that is not listed.
    lengths: BTreeMap<VolumeId, u64>,
}

impl LostBytes {
    pub fn add(
        &mut self,
        owner: DatacenterId,
        first_new: Option<NeedleKey>,
        lengths: impl IntoIterator<Item = (VolumeId, u64)>,
    ) {
        self.owners.insert(owner, first_new);
        self.lengths.extend(lengths);
    }

    pub fn contains(&self, chunk: &ChunkRef) -> bool {
        self.is_lost(chunk.fid.volume, chunk.fid.key, chunk.end_offset)
    }

    pub fn is_lost(&self, volume: VolumeId, key: NeedleKey, end_offset: u64) -> bool {
        let is_checked = self.owners.get(&volume.datacenter()).is_some_and(|new| new.is_none_or(|new| key < new));
        is_checked && end_offset > self.lengths.get(&volume).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{Operation, Outcome, Refusal};
    use crate::objects::operations::{ObjectOperation, ObjectOutcome};
    use crate::objects::row::VersionMode;
    use crate::reclaim;
    use crate::testing::{BUCKET, Group, dc, delete, key, put, put_in};

    /// Returns an `is_lost` function that is true for the chunks that `testing::chunk` builds from these numbers.
    fn losing(numbers: &[u64]) -> impl Fn(&ChunkRef) -> bool + use<> {
        let numbers = numbers.to_vec();
        move |chunk: &ChunkRef| numbers.contains(&(chunk.end_offset - (17 << 30)))
    }

    fn fall_backs(group: &mut Group, lost: &[u64]) -> Vec<Outcome> {
        let page = lost_versions(&group.kv, None, usize::MAX, &losing(lost)).unwrap();
        let operations: Vec<Operation> = page.versions.iter().map(|lost| Operation::fall_back(lost, dc(1))).collect();
        operations.into_iter().map(|operation| group.propose(operation)).collect()
    }

    fn etag(group: &Group, name: &str) -> Option<String> {
        group.object(name).and_then(|row| Some(row.body()?.etag.clone()))
    }

    fn numbered(number: u64) -> Option<String> {
        Some(format!("{number:032x}"))
    }

    /// Datacenter 1 wrote three versions, and the bytes of the last two are lost.
    #[test]
    fn a_key_falls_back_to_its_newest_complete_version_everywhere() {
        let (mut lost, mut b, mut c) = (Group::new(1), Group::new(2), Group::new(3));
        for number in 1..=3 {
            lost.propose(put("k", number));
        }
        lost.propose(put("new", 4));
        b.pull(&lost);
        c.pull(&lost);
        let modified_ms = lost.row("k").unwrap().modified_ms();
        assert_eq!(fall_backs(&mut b, &[2, 3, 4]).len(), 2);
        assert_eq!((etag(&b, "k"), etag(&b, "new")), (numbered(1), None));
        c.pull(&b);
        assert_eq!((etag(&c, "k"), etag(&c, "new")), (numbered(1), None));
        assert_eq!(b.row("k"), c.row("k"));
        assert!(b.row("k").unwrap().modified_ms() <= modified_ms, "the fall-back advanced the modification time");
        // The restored version must have left the reclaim queue, so that its bytes are not deleted
        // (forgotten-leaves-last).
        for group in [&b, &c] {
            let queued = group.rows_of(b'q');
            let is_returned = |value: &[u8]| {
                let row = <ReclaimRow as crate::record::Row>::from_record(value).unwrap();
                matches!(
                    row,
                    ReclaimRow::Version(row) if row.body().is_some_and(|body| body.etag == numbered(1).unwrap())
                )
            };
            assert!(!queued.iter().any(|(_, value)| is_returned(value)));
        }
        assert!(fall_backs(&mut b, &[2, 3, 4]).is_empty(), "a second search found lost versions");
    }

    #[test]
    fn a_key_falls_back_past_any_number_of_appends_and_keeps_their_shared_chunk() {
        let mut group = Group::new(1);
        group.propose(put("k", 1));
        let kept = group.row("k").unwrap().chunks()[0];
        let lost: Vec<u64> = (2..SUPERSEDED_MAX as u64 + 9).collect();
        for number in &lost {
            let mut append = put("k", *number);
            let Operation::Object(ObjectOperation::Put { body, .. }) = &mut append else { unreachable!() };
            body.chunks.insert(0, kept);
            body.mark_shared();
            assert!(matches!(group.propose(append), Outcome::Object(ObjectOutcome::Stored { .. })));
        }
        assert_eq!(fall_backs(&mut group, &lost).len(), 1);
        assert_eq!(etag(&group, "k"), numbered(1));
        let live = crate::LiveChunks::new(&group.kv).unwrap();
        for row in reclaim::superseded_after(&group.kv, None, Timestamp::MAX, usize::MAX).unwrap() {
            assert_eq!(live.of(&row).unwrap(), kept.needles().collect());
        }
    }

    #[test]
    fn a_key_falls_back_past_a_request_that_was_applied_twice() {
        let (mut lost, mut b) = (Group::new(1), Group::new(2));
        for number in [1, 2, 2] {
            lost.propose(put("k", number));
        }
        b.pull(&lost);
        assert_eq!(fall_backs(&mut b, &[2]).len(), 1);
        assert_eq!(etag(&b, "k"), numbered(1));
    }

    #[test]
    fn a_fall_back_never_replaces_a_later_write_of_a_surviving_datacenter() {
        let (mut lost, mut b, mut c) = (Group::new(1), Group::new(2), Group::new(3));
        lost.propose(put("k", 1));
        lost.propose(put("k", 2));
        b.pull(&lost);
        c.pull(&lost);
        c.propose(put("k", 7)); // not known to b yet
        assert_eq!(fall_backs(&mut b, &[2]).len(), 1);
        assert_eq!(etag(&b, "k"), numbered(1));
        b.pull(&c);
        c.pull(&b);
        assert_eq!((etag(&b, "k"), etag(&c, "k")), (numbered(7), numbered(7)));
    }

    #[test]
    fn a_deleted_key_stays_deleted_and_lost_versions_are_removed() {
        let (mut lost, mut b) = (Group::new(1), Group::new(2));
        lost.propose(put("k", 1));
        lost.propose(delete("k"));
        lost.propose(put("k", 2));
        lost.propose(put_in(VersionMode::Versioned, "v", 3));
        lost.propose(put_in(VersionMode::Versioned, "v", 4));
        b.pull(&lost);
        assert_eq!(fall_backs(&mut b, &[2, 4]).len(), 2);
        assert_eq!((etag(&b, "k"), etag(&b, "v")), (None, numbered(3)));
    }

    #[test]
    fn a_fall_back_changes_nothing_if_the_key_was_overwritten_after_the_search() {
        let mut group = Group::new(1);
        group.propose(put("k", 1));
        let page = lost_versions(&group.kv, None, usize::MAX, &losing(&[1])).unwrap();
        group.propose(put("k", 2));
        assert_eq!(
            group.propose(Operation::fall_back(&page.versions[0], dc(1))),
            Outcome::Refused(Refusal::NoSuchVersion)
        );
        assert_eq!(etag(&group, "k"), numbered(2));
    }

    #[test]
    fn superseded_rows_are_needed_until_their_key_is_readable_again() {
        let mut group = Group::new(1);
        for operation in [put("k", 1), put("k", 2), put("k", 3), put("other", 4), put("other", 5)] {
            group.propose(operation);
        }
        let needed = |group: &Group| -> Vec<ObjectKey> {
            let queued = reclaim::superseded_after(&group.kv, None, Timestamp::MAX, 10).unwrap();
            let is_lost = losing(&[2, 3]);
            let is_needed = |row: &Reclaimable| is_needed_for_fall_back(&group.kv, row, &|_, chunk| is_lost(chunk));
            queued.into_iter().filter(|row| is_needed(row).unwrap()).map(|row| row.key).collect()
        };
        assert_eq!(needed(&group), [key("k"), key("k")]);
        fall_backs(&mut group, &[2, 3]);
        assert!(needed(&group).is_empty());
    }

    #[test]
    fn a_search_continues_where_it_stopped() {
        let mut group = Group::new(1);
        for number in 0..7 {
            group.propose(put(&format!("k{number}"), number));
        }
        let (mut after, mut found) = (None, Vec::new());
        loop {
            let page = lost_versions(&group.kv, after.as_deref(), 2, &losing(&[0, 3, 6])).unwrap();
            found.extend(page.versions.into_iter().map(|lost| lost.key));
            after = page.next;
            if after.is_none() {
                break;
            }
        }
        assert_eq!(found, [key("k0"), key("k3"), key("k6")]);
        assert_eq!(queued_bucket(&group), BUCKET);
    }

    fn queued_bucket(group: &Group) -> BucketId {
        lost_versions(&group.kv, None, 1, &losing(&[0])).unwrap().versions[0].bucket
    }
}
