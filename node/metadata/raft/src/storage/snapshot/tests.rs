//! Tests of `snapshot`.

use std::collections::BTreeMap;
use std::path::Path;

use meridian_index::kv::WriteSet;
use meridian_store::SharedMemory;
use meridian_wire::raft::StatePart;
use proptest::prelude::*;

use super::*;
use crate::storage::copies::{Copies, Taken};
use crate::storage::types::{StoredMembership, log_id};

const GROUP: GroupId = GroupId(16);
/// The rows are spread over the states by `commit`.
const STATES: (GroupId, u32) = (GROUP, 5);

fn commit(store: &Store, rows: &WriteSet) {
    let mut batch = store.batch();
    for (key, value) in rows {
        let state = GROUP.plus([0, 1, 3][usize::from(key[3]) / 86]);
        batch.extend(state, &WriteSet::from([(key.clone(), value.clone())]));
    }
    store.write(batch).unwrap();
}

fn view_of(store: &Store) -> StatesView {
    StatesView::new(store, GROUP, STATES.1)
}

fn open(path: &Path) -> Store {
    Store::open(path, &SharedMemory::new(1 << 20, 8 << 20)).unwrap()
}

fn filled(store: &Store) -> WriteSet {
    let rows: WriteSet = (0..600u32)
        .map(|index| {
            let length = [0, 10, 5000][index as usize % 3];
            (index.to_be_bytes().to_vec(), Some(Bytes::from(vec![index as u8; length])))
        })
        .chain([(b"large".to_vec(), Some(Bytes::from(vec![9; 3 << 20])))])
        .collect();
    commit(store, &rows);
    rows
}

fn rows(store: &Store) -> WriteSet {
    let mut found = BTreeMap::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        assert_eq!(key[1], [0, 1, 3][usize::from(key[5]) / 86], "the row is in another state");
        found.insert(key[2..].to_vec(), Some(Bytes::copy_from_slice(value)));
        Step::Next
    };
    view_of(store).scan_from(&[], &mut visit).unwrap();
    found
}

/// Returns the part of a snapshot that starts after the key `after`.
fn part(view: &StatesView, checkpoint: u64, after: &Bytes, size_target: usize) -> StatePart {
    part_without(view, checkpoint, (after, &Bytes::new()), size_target)
}

fn part_without(
    view: &StatesView,
    checkpoint: u64,
    (after, digests): (&Bytes, &Bytes),
    size_target: usize,
) -> StatePart {
    let digests = decode_rows(digests.clone()).unwrap();
    let Rows { encoded, kept, last } = read_rows((view, checkpoint), after, &digests, size_target).unwrap();
    let (crc32c, after) = (checksum(&encoded, &kept), after.clone());
    StatePart { checkpoint, after, rows: encoded, kept, crc32c, last, ..StatePart::default() }
}

fn after(taken: Result<Taken, SnapshotError>) -> Bytes {
    let Taken::Part { after, .. } = taken.unwrap() else { panic!("the copy was complete too early") };
    after
}

/// Sends up to `parts` parts of the present state of `from`, like a new leader. Returns the bytes of rows that were
/// sent, and whether the copy is complete.
fn send(
    (from, checkpoint): (&Store, u64),
    (to, copies): (&Store, &Copies),
    size_target: usize,
    parts: usize,
) -> (usize, bool) {
    let (view, mut sent) = (view_of(from), 0);
    let mut next = StatePart { checkpoint, crc32c: checksum(&[], &[]), ..StatePart::default() };
    for _ in 0..=parts {
        sent += next.rows.len();
        match copies.take(to, STATES, (&next, 1)).unwrap() {
            Taken::Part { after, digests } => next = part_without(&view, checkpoint, (&after, &digests), size_target),
            Taken::Whole(installation) => return (sent, installation.finish(STATES.1, |_| ()).is_ok()),
        }
    }
    (sent, false)
}

fn numbered(numbers: impl Iterator<Item = u32>, value: Option<u8>) -> WriteSet {
    numbers.map(|number| (number.to_be_bytes().to_vec(), value.map(|value| Bytes::from(vec![value; 86])))).collect()
}

#[test]
fn another_leader_sends_only_the_rows_that_are_missing_or_have_changed() {
    let directory = tempfile::tempdir().unwrap();
    let (from, to, copies) =
        (open(&directory.path().join("from")), open(&directory.path().join("to")), Copies::default());
    commit(&from, &numbered(0..10_000, Some(1)));
    assert_eq!(send((&from, 1), (&to, &copies), 100_000, 9), (900_000, false));
    commit(&from, &numbered((0..10_000).step_by(1000), Some(2)));
    commit(&from, &numbered((500..10_000).step_by(1000), None));
    let (sent, is_whole) = send((&from, 2), (&to, &copies), 100_000, 20);
    assert!(is_whole && sent < 170_000, "{sent} bytes were sent");
    assert!(rows(&to) == rows(&from));
}

#[test]
fn rows_are_not_kept_if_they_were_lost_or_replaced_after_their_digests() {
    let directory = tempfile::tempdir().unwrap();
    let (from, to) = (open(&directory.path().join("from")), open(&directory.path().join("to")));
    commit(&from, &numbered(0..1000, Some(1)));
    let (view, copies) = (view_of(&from), Copies::default());
    let question = |checkpoint| StatePart { checkpoint, crc32c: checksum(&[], &[]), ..StatePart::default() };
    let mut keeping = StatePart::default();
    for is_lost in [false, true] {
        send((&from, 1), (&to, &copies), 50_000, 1);
        let Ok(Taken::Part { after: start, digests }) = copies.take(&to, STATES, (&question(2), 1)) else { panic!() };
        keeping = part_without(&view, 2, (&start, &digests), 50_000);
        assert!(!keeping.kept.is_empty());
        match is_lost {
            true => copies.clear(),
            false => _ = send((&from, 3), (&to, &copies), 50_000, 1),
        }
        assert_eq!(after(copies.take(&to, STATES, (&keeping, 1))), Bytes::new(), "the part must be ignored");
    }
    after(copies.take(&to, STATES, (&question(4), 2)));
    assert!(matches!(copies.take(&to, STATES, (&keeping, 1)), Err(SnapshotError::Deposed)));
}

#[test]
fn a_copy_from_several_leaders_equals_the_last_checkpoint() {
    let directory = tempfile::tempdir().unwrap();
    let (from, to) = (open(&directory.path().join("from")), open(&directory.path().join("to")));
    for seed in 0..150 {
        let (random, copies) = (&mut meridian_env::Random::new(seed), Copies::default());
        for checkpoint in 1.. {
            for _ in 0..random.below(4) {
                let (first, count) = (random.below(900) as u32, 1 << random.below(11));
                let value = random.chance(600).then(|| random.below(3) as u8);
                commit(&from, &numbered(first.saturating_sub(count)..first + count, value));
            }
            if send((&from, checkpoint), (&to, &copies), 2000 << random.below(5), random.index(8 * checkpoint as usize))
                .1
            {
                break;
            }
        }
        assert!(rows(&to) == rows(&from), "seed {seed}");
    }
}

#[test]
fn a_snapshot_arrives_complete_with_any_part_size() {
    let directory = tempfile::tempdir().unwrap();
    let (from, to) = (open(&directory.path().join("from")), open(&directory.path().join("to")));
    let sent = filled(&from);
    let view = view_of(&from);
    for size_target in [1, 4096, 1 << 20, usize::MAX] {
        commit(&to, &WriteSet::from([(b"stale".to_vec(), Some(Bytes::new()))]));
        let (copies, mut next) = (Copies::default(), Bytes::new());
        let installation = loop {
            match copies.take(&to, STATES, (&part(&view, 1, &next, size_target), 1)).unwrap() {
                Taken::Part { after, .. } => next = after,
                Taken::Whole(installation) => break installation,
            }
        };
        installation.finish(STATES.1, |_| ()).unwrap();
        assert!(rows(&to) == sent, "the rows differ with parts of {size_target} bytes");
    }
}

#[test]
fn a_transfer_resumes_at_its_last_key_but_at_the_start_for_another_checkpoint() {
    let directory = tempfile::tempdir().unwrap();
    let (from, to) = (open(&directory.path().join("from")), open(&directory.path().join("to")));
    filled(&from);
    let (view, copies) = (view_of(&from), Copies::default());
    let first = after(copies.take(&to, STATES, (&part(&view, 1, &Bytes::new(), 9000), 1)));
    assert!(!first.is_empty());
    // The sender does not know how much has arrived. The receiver reports its position in reply to an empty part, and
    // also in reply to a part that begins at the wrong key.
    let question = StatePart { checkpoint: 1, crc32c: checksum(&[], &[]), ..StatePart::default() };
    assert_eq!(after(copies.take(&to, STATES, (&question, 1))), first);
    assert_eq!(after(copies.take(&to, STATES, (&part(&view, 1, &Bytes::from_static(&[9]), 9000), 1))), first);
    let second = after(copies.take(&to, STATES, (&part(&view, 1, &first, 9000), 1)));
    assert!(second > first);
    assert_eq!(
        after(copies.take(&to, STATES, (&part(&view, 2, &second, 9000), 1))),
        Bytes::new(),
        "the rows must be compared"
    );
    assert!(rows(&to).is_empty(), "rows became visible before the last part");
}

#[test]
fn a_truncated_or_corrupt_part_changes_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let (from, to) = (open(&directory.path().join("from")), open(&directory.path().join("to")));
    filled(&from);
    let copies = Copies::default();
    let whole = part(&view_of(&from), 1, &Bytes::new(), usize::MAX);
    let cut = StatePart { rows: whole.rows.slice(..whole.rows.len() - 1), ..whole.clone() };
    assert!(matches!(copies.take(&to, STATES, (&cut, 1)), Err(SnapshotError::Checksum)));
    let cut = StatePart { crc32c: checksum(&cut.rows, &[]), ..cut };
    assert!(matches!(copies.take(&to, STATES, (&cut, 1)), Err(SnapshotError::CutShort)));
    let mut flipped = whole.rows.to_vec();
    flipped[7] ^= 0x80;
    let flipped = StatePart { rows: flipped.into(), ..whole };
    assert!(matches!(copies.take(&to, STATES, (&flipped, 1)), Err(SnapshotError::Checksum)));
    assert!(rows(&to).is_empty());
}

#[test]
fn an_empty_state_can_be_transferred() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    let empty = part(&view_of(&store), 1, &Bytes::new(), 1);
    assert!(matches!(Copies::default().take(&store, STATES, (&empty, 1)), Ok(Taken::Whole(_))));
}

fn head() -> SnapshotHead {
    let membership = crate::storage::types::Membership::new_with_defaults(vec![[1, 2, 3].into()], []);
    let last_membership = StoredMembership::new(Some(log_id(1, 0)), membership);
    let meta = SnapshotMeta { last_log_id: Some(log_id(2, 500)), last_membership };
    SnapshotHead::new(&Vote::new_committed(3, 1), &meta, &Extent { split: Some(log_id(2, 9)), ..Extent::of(8) })
}

#[test]
fn the_head_has_golden_bytes_and_round_trips() {
    let bytes = head().encode();
    assert_eq!(hex::encode(&bytes), GOLDEN_HEAD);
    let (vote, meta, extent) = SnapshotHead::decode(&bytes).unwrap().into_parts();
    assert_eq!(SnapshotHead::new(&vote, &meta, &extent), head());
}

const GOLDEN_HEAD: &str = "16010301010102f403010100010301020300080102094cc6e075";

proptest! {
    #[test]
    fn a_corrupt_or_truncated_head_is_refused(flip: prop::sample::Index) {
        let bytes = head().encode();
        let bit = flip.index(bytes.len() * 8);
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        prop_assert!(SnapshotHead::decode(&flipped).is_err());
        prop_assert!(SnapshotHead::decode(&bytes[..bit / 8]).is_err());
    }
}
