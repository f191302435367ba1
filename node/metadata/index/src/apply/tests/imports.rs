//! Imports that run concurrently with the writes of clients.

use crate::ids::imported_position;
use crate::objects::{version_list, versions};
use crate::testing::{BUCKET, Group, annotate, body, delete_in, key, put_in, time};
use crate::{
    Change, Command, Condition, ImportOperation, ObjectOutcome, Operation, Original, Outcome, Refusal, VersionId,
    VersionKind, VersionListQuery, VersionMode,
};

const MODIFIED_MS: u64 = 1_500_000_000_123;
const SUSPENDED: VersionMode = VersionMode::Suspended;

fn import(mode: VersionMode, number: u64, modified_ms: u64) -> Operation {
    Operation::Import(ImportOperation::Put {
        bucket: BUCKET,
        key: key("a"),
        mode,
        body: Some(Box::new(body(number))),
        original: Box::new(Original {
            modified_ms: Some(modified_ms),
            version_id: Some(format!("id-{number}")),
            restored_at: None,
        }),
        condition: Condition::None,
        upload: None,
    })
}

fn at(modified_ms: u64, rank: u16) -> VersionMode {
    VersionMode::At(imported_position(modified_ms, rank))
}

/// The numbers of the listed versions, the newest first.
fn listed(group: &Group) -> Vec<Option<u64>> {
    let query = VersionListQuery { limit: 99, ..VersionListQuery::default() };
    let page = version_list::list_versions(&group.kv, BUCKET, &query).unwrap();
    assert_eq!(page.versions.iter().filter(|version| version.is_latest).count(), page.versions.len().min(1));
    page.versions.iter().map(|version| version.row.body().map(|body| body.size - 1000)).collect()
}

/// A partition whose clock is advanced to a realistic time. This time is later than the stamps by which imported
/// versions are sorted (see `imported_position`).
fn group(datacenter: u8) -> Group {
    let mut group = Group::new(datacenter);
    group.apply(&Command::Close(time(1 << 60)));
    group
}

#[test]
fn imported_versions_keep_their_order_and_are_older_than_all_client_writes() {
    let (mut one, mut two) = (group(1), group(2));
    one.propose(put_in(VersionMode::Versioned, "a", 9));
    // Import the versions out of order, and each of them twice.
    for (rank, number, time) in [(1, 3, 7), (1, 1, 5), (2, 4, 7), (1, 2, 6)] {
        let mode = at(MODIFIED_MS + time, rank);
        assert!(matches!(
            one.propose(import(mode, number, MODIFIED_MS + time)),
            Outcome::Object(ObjectOutcome::Stored { .. })
        ));
        assert_eq!(
            one.propose(import(mode, number, MODIFIED_MS + time)),
            Outcome::Refused(Refusal::PreconditionFailed)
        );
    }
    one.propose(import(VersionMode::Null, 0, MODIFIED_MS));
    two.pull(&one);
    for group in [&one, &two] {
        assert_eq!(listed(group), [9, 4, 3, 2, 1, 0].map(Some));
        assert_eq!(group.object("a").unwrap().body().unwrap().etag, body(9).etag);
        let named = versions::imported_version(&group.kv, BUCKET, &key("a"), "id-2").unwrap().unwrap();
        assert_eq!(named.modified_ms(), MODIFIED_MS + 6);
    }
}

#[test]
fn an_import_updates_an_object_until_a_client_changes_the_object() {
    let mut one = group(1);
    let stored = |outcome| matches!(outcome, Outcome::Object(ObjectOutcome::Stored { .. }));
    assert!(stored(one.propose(import(VersionMode::Null, 1, MODIFIED_MS))));
    assert!(stored(one.propose(import(VersionMode::Null, 2, MODIFIED_MS + 1))), "a change must be imported");
    assert_eq!(
        one.propose(import(VersionMode::Null, 2, MODIFIED_MS + 1)),
        Outcome::Refused(Refusal::PreconditionFailed)
    );
    one.propose(annotate("a", None, Change::LegalHold(false)));
    assert_eq!(
        one.propose(import(VersionMode::Null, 3, MODIFIED_MS + 2)),
        Outcome::Refused(Refusal::PreconditionFailed),
        "annotated"
    );
    one.propose(delete_in(SUSPENDED, "a"));
    assert_eq!(
        one.propose(import(VersionMode::Null, 3, MODIFIED_MS + 2)),
        Outcome::Refused(Refusal::PreconditionFailed),
        "deleted"
    );
    assert_eq!(one.object("a"), None);
}

#[test]
fn a_write_in_another_datacenter_wins_over_a_later_import() {
    let (mut one, mut two) = (group(1), group(2));
    two.propose(put_in(SUSPENDED, "a", 5));
    one.apply(&Command::Close(time(1 << 61)));
    assert!(matches!(
        one.propose(import(VersionMode::Null, 1, MODIFIED_MS)),
        Outcome::Object(ObjectOutcome::Stored { .. })
    ));
    one.pull(&two);
    two.pull(&one);
    for group in [&one, &two] {
        assert_eq!(group.object("a").unwrap().body().unwrap().etag, body(5).etag);
        assert!(group.rows_of(b'k').is_empty(), "a losing import must not count as a conflict");
        assert_eq!(group.rows_of(b'q').len(), 1, "the imported bytes must be queued for reclaim");
    }
}

#[test]
fn a_version_that_a_client_removed_is_never_imported_again() {
    let (mut one, mut two) = (group(1), group(2));
    let mode = at(MODIFIED_MS, 1);
    let version = VersionId::Stamp(imported_position(MODIFIED_MS, 1));
    one.propose(import(mode, 1, MODIFIED_MS));
    let (bucket, key_a, condition) = (BUCKET, key("a"), Condition::None);
    let remove =
        Operation::Import(ImportOperation::Remove { bucket, key: key_a, version, condition, bypass_governance: false });
    assert!(matches!(
        one.propose(remove.clone()),
        Outcome::Object(ObjectOutcome::Deleted { existed: true, marker: false, .. })
    ));
    assert_eq!(one.propose(remove), Outcome::Refused(Refusal::NoSuchVersion));
    two.pull(&one);
    for group in [&mut one, &mut two] {
        release_all(group);
        assert_eq!(group.propose(import(mode, 1, MODIFIED_MS)), Outcome::Refused(Refusal::PreconditionFailed));
        assert_eq!(listed(group), []);
        let row = versions::version_row(&group.kv, BUCKET, &key("a"), version).unwrap().unwrap();
        assert_eq!(row.kind, VersionKind::Tombstone);
    }
}

fn withdraw(group: &Group, version: VersionId) -> Operation {
    let stamp = versions::version_row(&group.kv, BUCKET, &key("a"), version).unwrap().unwrap().stamp;
    Operation::Import(ImportOperation::Withdraw { bucket: BUCKET, key: key("a"), version, stamp })
}

fn release_all(group: &mut Group) {
    let all = time(u64::MAX >> 1);
    let times = meridian_replicator::StableTimes { meta: all, data: all, settled: all };
    while group.apply(&Command::Stable(times)) == (crate::Response::Progress { more: true }) {}
}

#[test]
fn a_write_in_another_datacenter_wins_over_a_later_removal_by_an_import() {
    let removals: [fn(&mut Group); 2] = [
        // An imported object. The import removes it when the source store no longer has the object.
        |group| {
            assert!(matches!(
                group.propose(import(VersionMode::Null, 1, MODIFIED_MS)),
                Outcome::Object(ObjectOutcome::Stored { .. })
            ))
        },
        // A delete marker. The import removes it when the import has ended and the marker is no longer needed.
        |group| {
            assert!(matches!(group.propose(delete_in(SUSPENDED, "a")), Outcome::Object(ObjectOutcome::Deleted { .. })))
        },
    ];
    for prepare in removals {
        let (mut one, mut two) = (group(1), group(2));
        prepare(&mut one);
        two.apply(&Command::Close(time(1 << 61)));
        two.propose(put_in(SUSPENDED, "a", 5));
        one.apply(&Command::Close(time(1 << 62)));
        let removal = withdraw(&one, VersionId::Null);
        assert!(matches!(one.propose(removal.clone()), Outcome::Object(ObjectOutcome::Deleted { .. })));
        assert_eq!((one.object("a"), one.propose(removal)), (None, Outcome::Refused(Refusal::NoSuchVersion)));
        one.pull(&two);
        two.pull(&one);
        for group in [&one, &two] {
            assert_eq!(group.object("a").unwrap().body().unwrap().etag, body(5).etag);
        }
    }
}

#[test]
fn a_version_that_an_import_removed_can_be_imported_again() {
    for mode in [VersionMode::Null, at(MODIFIED_MS, 1)] {
        let (mut one, version) = (group(1), mode.version_id(crate::testing::stamp(1, 1)));
        for _ in 0..2 {
            assert!(matches!(one.propose(import(mode, 1, MODIFIED_MS)), Outcome::Object(ObjectOutcome::Stored { .. })));
            let removal = withdraw(&one, version);
            assert!(matches!(one.propose(removal), Outcome::Object(ObjectOutcome::Deleted { existed: true, .. })));
            assert_eq!(listed(&one), []);
        }
        release_all(&mut one);
        assert_eq!(
            versions::version_row(&one.kv, BUCKET, &key("a"), version).unwrap(),
            None,
            "the tombstone must be released"
        );
    }
}

#[test]
fn an_import_removes_nothing_that_clients_have_changed() {
    let mut one = group(1);
    one.propose(import(VersionMode::Null, 1, MODIFIED_MS));
    let removal = withdraw(&one, VersionId::Null);
    one.propose(annotate("a", None, Change::LegalHold(false)));
    assert_eq!(one.propose(removal), Outcome::Refused(Refusal::PreconditionFailed));
    one.propose(put_in(SUSPENDED, "a", 5));
    let removal = withdraw(&one, VersionId::Null);
    assert_eq!(one.propose(removal), Outcome::Refused(Refusal::PreconditionFailed));
    assert!(one.object("a").is_some());
}

#[test]
fn imported_at_finds_all_versions_with_the_same_modification_time() {
    let mut one = group(1);
    for (rank, time) in [(1, 5), (2, 5), (1, 6)] {
        one.propose(import(at(MODIFIED_MS + time, rank), u64::from(rank), MODIFIED_MS + time));
    }
    let version = VersionId::Stamp(imported_position(MODIFIED_MS + 5, 1));
    let (bucket, key_a, condition) = (BUCKET, key("a"), Condition::None);
    one.propose(ImportOperation::Remove { bucket, key: key_a, version, condition, bypass_governance: false });
    let found = versions::imported_at(&one.kv, BUCKET, &key("a"), MODIFIED_MS + 5).unwrap();
    let mut kinds: Vec<_> = found.iter().map(|row| (row.kind.is_visible(), row.is_imported())).collect();
    kinds.sort();
    assert_eq!(kinds, [(false, false), (true, true)]);
}

#[test]
fn imported_places_are_ordered_by_modification_time_and_rank() {
    let places = [(0, 1), (MODIFIED_MS, 0), (MODIFIED_MS, 1), (MODIFIED_MS, u16::MAX), (MODIFIED_MS + 1, 0)];
    let places: Vec<_> = places.into_iter().map(|(modified_ms, rank)| imported_position(modified_ms, rank)).collect();
    assert!(places.is_sorted_by(|one, other| one < other), "{places:?}");
    assert!(imported_position(u64::MAX, u16::MAX).timestamp.unix_ms() < 1_722_500_000_000, "later than August 2024");
}
