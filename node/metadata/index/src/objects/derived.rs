//! Deletes and writes that Meridian derives from a version that it has read: an expiry, the removal of the old name of
//! a renamed object, and the restore of a write that lost a conflict (`derived-follows-read`, docs/rules.md).
//!
//! A client's delete gets a new stamp, and so wins against every earlier write. A derived change must not, because
//! another datacenter may have accepted a write that has not arrived yet. So its row is ordered directly after the
//! version that was read, at the stamp that `directly_after` returns:
//!
//! | the change | its row |
//! |---|---|
//! | replaces the null version | has that stamp |
//! | adds a delete marker with an id | has that stamp as its id, and the stamp of its log entry as its time |
//!
//! A rename that copies the bytes also leaves a mark (`MovedRow`) under that stamp. The mark names the chunks of the
//! copy, and keeps the old version in the reclaim queue until every datacenter has the copy. If the copy is lost with
//! its datacenter before that, the old name is restored. If another object has that name by then, the old version is
//! kept like the loser of a conflict. The marks of renames without a copy are stored under the stamp of the version
//! itself, so the two kinds never replace each other.
//!
//! Invariant: a derived change loses against every write whose timestamp is later than that of the version that was
//! read, and against every write of a client if that version was imported.

use meridian_types::{DatacenterId, Stamp, Timestamp};

use crate::ids::{IMPORTED_POSITIONS_END, VersionId};
use crate::objects::row::{FALL_BACK_DATACENTER, ObjectVersion, VersionKind, is_derived};

/// The stamp that sorts above `version` and below every later write. For an imported version, it sorts above all
/// imported versions and below all writes of clients (import-yields).
pub fn directly_after(version: &ObjectVersion) -> Stamp {
    let timestamp = match version.order() {
        _ if version.is_imported() => IMPORTED_POSITIONS_END,
        // No datacenter id is greater than this one, so the timestamp must increase.
        stamp if is_derived(stamp) => stamp.timestamp.next(),
        stamp => stamp.timestamp,
    };
    derived_at(timestamp)
}

pub(crate) fn derived_at(timestamp: Timestamp) -> Stamp {
    Stamp::new(timestamp, DatacenterId::new(FALL_BACK_DATACENTER).expect("it is in range"))
}

/// The result of `directly_after` from which a derived row was built.
pub(crate) fn position_of(row: &ObjectVersion) -> Stamp {
    row.version.stamp().unwrap_or(row.stamp)
}

/// Whether a log entry with the stamp `entry` can contain this derived row.
pub(crate) fn is_valid(row: &ObjectVersion, entry: Stamp) -> bool {
    if let Some(position) = row.restored_at() {
        let is_id = |id| id == position && row.kind != VersionKind::Tombstone;
        return row.stamp == entry && position < entry && row.version.stamp().is_none_or(is_id);
    }
    let is_marker = row.kind == VersionKind::DeleteMarker && row.stamp == entry && row.original.is_none();
    let position = position_of(row);
    is_derived(position) && position < entry && (row.version == VersionId::Null || is_marker)
}
