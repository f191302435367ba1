//! Applies edits: writes that keep chunks of the version that they follow (docs/design/files.md#edits).
//!
//! Invariants (`chunks-stay-with-their-key`): chunks are taken only from the current version of the same key, and only
//! in the datacenter and incarnation that wrote it. Any other chunk is above the horizon, or leaves a part's row in the
//! same write set.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{Planted, Stamp};

use crate::apply::machine::MachineError;
use crate::apply::objects::{self, New};
use crate::apply::uploads::drop_upload;
use crate::apply::{Apply, reclaim, write_freezes};
use crate::command::{Outcome, Refusal};
use crate::objects::chunks::ChunkRef;
use crate::objects::operations::{Edit, ObjectOutcome};
use crate::objects::row::VersionKind;
use crate::renames::old_names::editable;
use crate::{keys, uploads};

pub(super) fn edit(apply: &mut Apply<'_, '_>, stamp: Stamp, edit: Edit) -> Result<Outcome, MachineError> {
    let Edit { bucket, key, mode, read, mut body, upload } = edit;
    if let Some(refusal) = write_freezes::refusal(apply, bucket)? {
        return Ok(refusal);
    }
    let base = editable(apply.view, apply.datacenter(), apply.state.incarnation, bucket, &key)?;
    let Some(base) = base.filter(|row| row.change_stamps() == read || Planted::EditUnconditional.is_enabled()) else {
        return Ok(Outcome::Refused(Refusal::PreconditionFailed));
    };
    let (mut adopted, mut unused) = (Vec::new(), Vec::new());
    if let Some((upload, numbers)) = &upload {
        let named: BTreeSet<_> = body.chunks.iter().map(|chunk| (chunk.fid.volume, chunk.fid.key)).collect();
        let is_named = |chunk: &ChunkRef| named.contains(&(chunk.fid.volume, chunk.fid.key));
        let parts = uploads::parts(apply.view, bucket, &key, *upload, 0, usize::MAX)?;
        (adopted, unused) = parts.into_iter().partition(|(_, part)| part.chunks.iter().any(is_named));
        // The upload may have ended, or a part may have been sent again. Its chunks are then being reclaimed.
        if !adopted.iter().map(|(number, _)| number).eq(numbers) {
            return Ok(Outcome::Refused(Refusal::PreconditionFailed));
        }
    }
    let known = base.chunks().iter().chain(adopted.iter().flat_map(|(_, part)| &part.chunks));
    if reclaim::is_behind_horizon(apply, &outside_of(known, &body.chunks)) {
        return Ok(Outcome::Refused(Refusal::TookTooLong));
    }
    body.mark_shared();
    let (new, before) = (New::of(mode, VersionKind::Object(body)), objects::before(apply, bucket, &key)?);
    if let Some(refusal) = objects::store(apply, stamp, bucket, key.clone(), new, before)? {
        return Ok(refusal);
    }
    if let Some((upload, _)) = upload {
        for (number, part) in adopted {
            let row = keys::part(bucket, &key, upload, number);
            apply.part_replaced(bucket, Some(part.size), None)?;
            apply.view.delete(row);
        }
        drop_upload(apply, stamp, bucket, &key, upload, unused)?;
    }
    Ok(Outcome::Object(ObjectOutcome::Stored { stamp, version: mode.version_id(stamp), replaced: true }))
}

/// Those of `chunks` that do not lie within one of `runs`.
fn outside_of<'c>(runs: impl Iterator<Item = &'c ChunkRef>, chunks: &[ChunkRef]) -> Vec<ChunkRef> {
    let first = |run: &ChunkRef| (run.fid.volume, run.fid.key.0);
    let last = |run: &ChunkRef| (run.fid.volume, run.fid.key.0 + u64::from(run.whole_before));
    let runs: BTreeMap<_, _> = runs.map(|run| (first(run), last(run))).collect();
    let is_outside = |chunk: &ChunkRef| runs.range(..=first(chunk)).next_back().is_none_or(|run| *run.1 < last(chunk));
    chunks.iter().copied().filter(is_outside).collect()
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, Timestamp};

    use super::*;
    use crate::query::ObjectAndOldNames;
    use crate::query::Query;
    use crate::testing::{BUCKET, Group, annotate, chunk, create_upload, dc, key, put, remove, upload_id};
    use crate::{Change, Command, ObjectBody, ObjectOperation, Part, RenameOperation, UploadOperation, VersionMode};

    fn written() -> Group {
        let mut group = Group::new(1);
        group.propose(put("k", 1));
        group
    }

    fn append(group: &Group, new: ChunkRef) -> Edit {
        let base = group.object("k").unwrap();
        let body = ObjectBody { chunks: [base.chunks(), &[new]].concat(), ..base.body().unwrap().clone() };
        Edit { bucket: BUCKET, key: key("k"), mode: VersionMode::Null, read: base.change_stamps(), body, upload: None }
    }

    fn propose(group: &mut Group, edit: Edit) -> Outcome {
        group.propose(ObjectOperation::Edit(Box::new(edit)))
    }

    fn is_renamed_in_place(group: &Group) -> bool {
        let query = ObjectAndOldNames { bucket: BUCKET, key: key("k"), own: dc(1) };
        query.run(&group.kv).unwrap().unwrap().1.is_some()
    }

    #[test]
    fn an_edit_needs_the_unchanged_version_of_its_own_datacenter() {
        let changes: [fn(&mut Group); 5] = [
            |group| drop(group.propose(put("k", 3))),
            |group| drop(group.propose(annotate("k", None, Change::Acl(None)))),
            |group| drop(group.apply(&Command::RaiseIncarnation { to: Incarnation(7) })),
            |group| {
                let version = group.object("k").unwrap().stamp;
                group.propose(RenameOperation::PrepareMove { bucket: BUCKET, key: key("k"), version, to: key("l") });
            },
            |group| {
                let first = std::mem::replace(group, Group::new(2));
                group.pull(&first);
            },
        ];
        for change in changes {
            let mut group = written();
            let edit = append(&group, chunk(2, 5));
            change(&mut group);
            assert_eq!(propose(&mut group, edit), Outcome::Refused(Refusal::PreconditionFailed));
        }
    }

    #[test]
    fn only_kept_chunks_may_be_behind_the_horizon() {
        let (mut group, mut other, old) = (written(), Group::new(2), chunk(2, 5));
        group.apply(&Command::Close(old.stamp.plus_ms(100_000)));
        group.apply(&Command::RaiseHorizon { to: old.stamp });
        let (late, edit) = (append(&group, old), append(&group, ChunkRef { stamp: old.stamp.next(), ..old }));
        assert_eq!(propose(&mut group, late), Outcome::Refused(Refusal::TookTooLong));
        assert!(matches!(propose(&mut group, edit), Outcome::Object(ObjectOutcome::Stored { .. })));
        other.pull(&group);
        assert!(other.object("k").unwrap().body().is_some_and(|body| body.shares_chunks() && body.chunks.len() == 2));
        assert!(!is_renamed_in_place(&group));
    }

    #[test]
    fn a_version_that_returns_after_an_edit_is_renamed_by_copying() {
        let mut group = written();
        assert!(is_renamed_in_place(&group));
        let edit = Edit { mode: VersionMode::Versioned, ..append(&group, chunk(2, 5)) };
        let Outcome::Object(ObjectOutcome::Stored { version, .. }) = propose(&mut group, edit) else {
            panic!("it was refused")
        };
        group.propose(remove("k", version));
        assert!(!is_renamed_in_place(&group));
    }

    #[test]
    fn an_edit_takes_its_parts_and_queues_the_others() {
        let (mut group, upload) = (written(), upload_id(1, 1));
        group.propose(create_upload("k", upload));
        for (number, needle) in [(1, 10), (2, 20), (1, 11)] {
            let (etag, chunks) = (String::new(), vec![chunk(needle, 5)]);
            let part = Part { size: 5, etag, chunks, stored: Timestamp::ZERO, checksums: Vec::new() };
            group.propose(UploadOperation::PutPart { bucket: BUCKET, key: key("k"), upload, number, part });
        }
        let [replaced, edit] =
            [10, 11].map(|it| Edit { upload: Some((upload, vec![1])), ..append(&group, chunk(it, 5)) });
        assert_eq!(propose(&mut group, replaced), Outcome::Refused(Refusal::PreconditionFailed));
        assert!(matches!(propose(&mut group, edit), Outcome::Object(ObjectOutcome::Stored { .. })));
        // The queue has the replaced part, the unused part and the old version.
        assert_eq!([b'u', b'p', b'q'].map(|letter| group.rows_of(letter).len()), [0, 0, 3]);
    }
}
