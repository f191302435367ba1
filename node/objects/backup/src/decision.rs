//! Decides what a backup does about one key (`backups-destroy-nothing`). No I/O.
//!
//! Invariants: a remote object is replaced only by a newer one, and only if this bucket wrote it or the operator has
//! allowed it. It is deleted only if this bucket wrote it, a client has deleted the key since, and deletes are passed
//! on. A cloud drive changes any object but those of a backup.

use crate::Backup;
use crate::format::{Mark, holds, is_copy, is_copy_from};
use meridian_index::{BackupRemoval, EncryptionMethod, ObjectBody, ObjectVersion};
use meridian_remote::object_store::Attributes;
use meridian_types::Planted;

/// The remote object under the name of a key.
pub(crate) struct There {
    pub attributes: Attributes,
    pub size: u64,
    /// Without quotes.
    pub etag: String,
    /// By the clock of the store, since the Unix epoch.
    pub modified_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Decision {
    Nothing,
    Upload,
    Delete,
    /// The key is listed with this reason, and its expiry does not wait.
    Skip(&'static str),
    /// The key is listed with this reason, and tried again.
    Fail(&'static str),
    /// The key has expired, and the remote does not have its last object.
    Miss,
}

const NEWER: &str = "the remote keeps a newer object of this name; write the key again to replace it";
const FOREIGN: &str = "the remote has another object of this name: remove it, or add the backup with --overwrite";
const OF_BACKUP: &str = "a backup has written the remote object, and a drive never replaces it; delete this write";
const RETURNED: &str = "it is a copy that another backup has made of an object of this remote";

impl There {
    /// The mark, if the backup of the bucket `source` has written the object.
    pub fn own_mark(&self, source: &str) -> Option<Mark> {
        Mark::of(&self.attributes).filter(|mark| mark.source == source)
    }
}

/// Why an object is never sent.
pub(crate) fn reason_to_skip(body: &ObjectBody, source: &str) -> Option<&'static str> {
    if body.attributes.encryption.as_ref().is_some_and(|it| it.method == EncryptionMethod::Customer) {
        return Some("only the client has its key (SSE-C)");
    }
    is_copy_from(&body.attributes, source).then_some("it is a copy of this bucket that another backup has sent back")
}

/// `row` is the current row of the key, and `source` identifies its bucket.
pub(crate) fn decide(
    backup: &Backup,
    source: &str,
    row: Option<&ObjectVersion>,
    removal: Option<BackupRemoval>,
    there: Option<&There>,
) -> Decision {
    let mark = there.and_then(|there| there.own_mark(source));
    let theirs = there.and_then(|there| Mark::of(&there.attributes));
    let is_of_backup = theirs.as_ref().is_some_and(|mark| !mark.is_of_drive);
    let Some((row, body)) = row.and_then(|row| Some((row, row.body()?))) else {
        let written = mark.map(|mark| mark.stamp);
        return match removal {
            _ if backup.is_write_back => {
                there.filter(|_| !is_of_backup).map_or(Decision::Nothing, |_| Decision::Delete)
            }
            Some(it @ BackupRemoval::Deleted(_)) if backup.deletes && written.is_some_and(|at| it.follows(at)) => {
                Decision::Delete
            }
            Some(it @ BackupRemoval::Expired(_)) if written.is_none_or(|at| it.is_of_later_write(at)) => Decision::Miss,
            _ => Decision::Nothing,
        };
    };
    let Some(there) = there else { return Decision::Upload };
    match mark {
        _ if backup.is_write_back && is_of_backup => Decision::Skip(OF_BACKUP),
        Some(_) if holds(&there.attributes, row) && there.size == body.size => Decision::Nothing,
        _ if backup.is_write_back => Decision::Upload,
        Some(mark) if mark.is_newer_than(row) && !Planted::BackupDropsLostWrite.is_enabled() => Decision::Skip(NEWER),
        Some(_) => Decision::Upload,
        None if !backup.overwrites => Decision::Fail(FOREIGN),
        None if theirs.is_none() && is_copy(&body.attributes) => Decision::Skip(RETURNED),
        None => {
            let their_ms = theirs.map_or(there.modified_ms, |mark| mark.stamp.timestamp.unix_ms());
            let is_newer = their_ms > row.modified_ms() && there.etag != body.etag;
            if is_newer { Decision::Skip(NEWER) } else { Decision::Upload }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::Destination;
    use crate::format::headers;
    use meridian_index::{Original, VersionId, VersionKind};
    use meridian_replicator::OriginCursor;
    use meridian_types::{DatacenterId, Stamp, Timestamp};

    use super::*;

    const BEGIN_MS: u64 = 1_800_000_000_000;

    fn stamp(ms: u64, datacenter: u8) -> Stamp {
        Stamp::new(Timestamp::from_unix_ms(BEGIN_MS + ms), DatacenterId::new(datacenter).unwrap())
    }

    fn object(stamp: Stamp) -> ObjectVersion {
        let (kind, origin) = (VersionKind::Object(ObjectBody::default()), OriginCursor::ZERO);
        ObjectVersion {
            stamp,
            version: VersionId::Null,
            original: None,
            kind,
            origin,
            cursors: Default::default(),
            decided_in: None,
        }
    }

    #[test]
    fn only_a_later_write_or_a_later_delete_of_a_client_changes_the_remote() {
        use BackupRemoval::{Deleted, Expired};
        use Decision::{Delete, Fail, Miss, Nothing, Skip, Upload};
        let [old, same, new] = [1, 2, 3].map(|ms| stamp(ms, 1));
        let [after_same, after_new] = [2, 3].map(|ms| stamp(ms, DatacenterId::MAX));
        let original = Some(Box::new(Original { modified_ms: Some(BEGIN_MS + 1), ..Original::default() }));
        let fall_back = ObjectVersion { original, ..object(after_same) };
        // The results for: an own copy; the same with --deletes; a foreign object; the same with --overwrite.
        let cases = [
            (Some(object(old)), None, [Skip(NEWER), Skip(NEWER), Fail(FOREIGN), Skip(NEWER)]),
            (Some(fall_back), None, [Skip(NEWER), Skip(NEWER), Fail(FOREIGN), Skip(NEWER)]),
            (Some(object(same)), None, [Nothing, Nothing, Fail(FOREIGN), Upload]),
            (Some(object(new)), Some(Deleted(after_same)), [Upload, Upload, Fail(FOREIGN), Upload]),
            (None, None, [Nothing; 4]),
            (None, Some(Deleted(old)), [Nothing; 4]),
            (None, Some(Deleted(after_same)), [Nothing, Delete, Nothing, Nothing]),
            (None, Some(Expired(after_same)), [Nothing, Nothing, Miss, Miss]),
            (None, Some(Expired(after_new)), [Miss; 4]),
        ];
        for (number, (row, removal, expected)) in cases.into_iter().enumerate() {
            let settings = [("own", false, false), ("own", true, false), ("x", true, false), ("x", true, true)];
            let found = settings.map(|(writer, deletes, overwrites)| {
                let to = Destination { remote: "r".to_owned(), bucket: None, prefix: String::new() };
                let backup =
                    Backup { deletes, overwrites, is_write_back: false, ..Backup::write_back(1, to, old.datacenter) };
                let none = meridian_index::Attributes::default();
                let attributes = headers(&none, &Mark::new(writer, same, "", &none), None, false).0;
                let there = There { attributes, size: 0, etag: "other".to_owned(), modified_ms: 0 };
                decide(&backup, "own", row.as_ref(), removal, Some(&there))
            });
            assert_eq!(found, expected, "case {number}");
        }
    }
}
