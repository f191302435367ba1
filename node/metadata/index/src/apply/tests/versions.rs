//! Versions: suspended buckets, removals, annotations and locks.

use meridian_types::Stamp;

use crate::objects::{list, version_list, versions};
use crate::testing::{BUCKET, Group, annotate, body, delete, delete_in, key, put, put_in, remove, stamp, time};
use crate::{
    Change, Command, Condition, ForeignOutcome, ImportOperation, ListQuery, Mutation, ObjectOperation, ObjectOutcome,
    ObjectVersion, Operation, Original, Outcome, ReclaimRow, Refusal, Retention, RetentionMode, VersionId, VersionKind,
    VersionListQuery, VersionMode, Wanted, reclaim,
};

const ENABLED: VersionMode = VersionMode::Versioned;
const SUSPENDED: VersionMode = VersionMode::Suspended;

fn stored(group: &mut Group, operation: Operation) -> VersionId {
    match group.propose(operation) {
        Outcome::Object(ObjectOutcome::Stored { version, .. }) => version,
        other => panic!("{other:?}"),
    }
}

fn etag(group: &Group) -> Option<String> {
    group.object("a").map(|row| row.body().unwrap().etag.clone())
}

fn queued(group: &Group) -> Vec<Stamp> {
    let queue = reclaim::superseded_after(&group.kv, None, time(u64::MAX), 99).unwrap();
    let stamp = |row| match row {
        ReclaimRow::Version(version) => version.stamp,
        ReclaimRow::Part { .. } => panic!(),
    };
    queue.into_iter().map(|found| stamp(found.row)).collect()
}

#[test]
fn suspended_versioning_replaces_and_deletes_the_null_version() {
    let mut group = Group::new(1);
    let kept = stored(&mut group, put_in(ENABLED, "a", 1));
    assert_eq!(stored(&mut group, put_in(SUSPENDED, "a", 2)), VersionId::Null);
    assert_eq!(etag(&group), Some(body(2).etag));
    let outcome = group.propose(delete_in(SUSPENDED, "a"));
    assert!(
        matches!(
            outcome,
            Outcome::Object(ObjectOutcome::Deleted { existed: true, version: Some(VersionId::Null), marker: true, .. })
        ),
        "{outcome:?}"
    );
    assert_eq!((etag(&group), group.row("a").unwrap().kind), (None, VersionKind::DeleteMarker));
    assert_eq!(group.object_rows().len(), 2, "the marker must replace the null version");
    assert_eq!(queued(&group).len(), 1);
    let outcome = group.propose(remove("a", VersionId::Null));
    assert!(
        matches!(outcome, Outcome::Object(ObjectOutcome::Deleted { existed: false, marker: true, .. })),
        "{outcome:?}"
    );
    assert_eq!(group.object("a").unwrap().version, kept, "the version below the marker must be current");
}

#[test]
fn a_deleted_version_is_removed_and_its_chunks_are_queued() {
    let mut group = Group::new(1);
    let first = stored(&mut group, put_in(ENABLED, "a", 1));
    let second = stored(&mut group, put_in(ENABLED, "a", 2));
    let outcome = group.propose(remove("a", second));
    assert!(matches!(outcome, Outcome::Object(ObjectOutcome::Deleted { existed: true, marker: false, version, .. })
            if version == Some(second)));
    assert_eq!(etag(&group), Some(body(1).etag));
    assert_eq!(versions::object_version(&group.kv, BUCKET, &key("a"), second).unwrap(), None);
    assert_eq!(queued(&group), [second.stamp().unwrap()]);
    group.propose(remove("a", first));
    assert_eq!(group.object("a"), None);
    assert!(versions::bucket_is_empty(&group.kv, BUCKET).unwrap());
    let rows = group.object_rows().len();
    assert!(
        matches!(group.propose(remove("a", first)), Outcome::Object(ObjectOutcome::Deleted { existed: false, .. })),
        "again"
    );
    let future = VersionId::Stamp(stamp(u64::MAX - 1, 2));
    assert!(matches!(
        group.propose(remove("a", future)),
        Outcome::Object(ObjectOutcome::Deleted { existed: false, .. })
    ));
    assert_eq!(group.object_rows().len(), rows, "a version that can't exist needs no tombstone");
}

#[test]
fn imported_versions_keep_their_time_and_id_in_every_datacenter() {
    const MODIFIED_MS: u64 = 1_500_000_000_123; // before the earliest possible stamp
    let (mut one, mut two) = (Group::new(1), Group::new(2));
    let import = |number, id: &str, has_body: bool| {
        Operation::Import(ImportOperation::Put {
            bucket: BUCKET,
            key: key("a"),
            mode: ENABLED,
            body: has_body.then(|| Box::new(body(number))),
            original: Box::new(Original {
                modified_ms: Some(MODIFIED_MS + number),
                version_id: Some(id.to_owned()),
                restored_at: None,
            }),
            condition: Condition::None,
            upload: None,
        })
    };
    let first = stored(&mut one, import(1, "first", true));
    let marker = stored(&mut one, import(2, "marker", false));
    let last = stored(&mut one, import(3, "last", true));
    one.propose(annotate("a", Some(first), Change::Tags(vec![("k".to_owned(), "v".to_owned())])));
    two.pull(&one);
    for group in [&one, &two] {
        let current = group.object("a").unwrap();
        assert_eq!((current.version, current.modified_ms()), (last, MODIFIED_MS + 3));
        let page = list::list(&group.kv, BUCKET, &ListQuery { limit: 9, ..ListQuery::default() }).unwrap();
        assert_eq!(page.entries[0].modified_ms, MODIFIED_MS + 3);
        let query = VersionListQuery { limit: 9, ..VersionListQuery::default() };
        let page = version_list::list_versions(&group.kv, BUCKET, &query).unwrap();
        let id = |row: &ObjectVersion| row.original.as_ref().and_then(|original| original.version_id.clone()).unwrap();
        let listed: Vec<_> =
            page.versions.iter().map(|it| (it.row.version, id(&it.row), it.row.modified_ms() - MODIFIED_MS)).collect();
        let named = |version, id: &str, number| (version, id.to_owned(), number);
        assert_eq!(listed, [named(last, "last", 3), named(marker, "marker", 2), named(first, "first", 1)]);
        for (id, version) in [("first", Some(first)), ("marker", Some(marker)), ("other", None)] {
            let found = versions::imported_version(&group.kv, BUCKET, &key("a"), id).unwrap();
            assert_eq!(found.map(|row| row.version), version, "{id}");
        }
    }
    // Conditions compare the time that clients see.
    let at = |ms: u64| Wanted { last_modified_unix_s: Some(ms / 1000), ..Wanted::default() };
    let removal = |wanted| {
        Operation::Object(ObjectOperation::DeleteVersion {
            bucket: BUCKET,
            key: key("a"),
            version: last,
            condition: Condition::Matches(wanted),
            bypass_governance: false,
        })
    };
    assert_eq!(one.propose(removal(at(MODIFIED_MS + 5000))), Outcome::Refused(Refusal::PreconditionFailed));
    assert!(matches!(
        one.propose(removal(at(MODIFIED_MS))),
        Outcome::Object(ObjectOutcome::Deleted { existed: true, .. })
    ));
    two.pull(&one);
    assert!(two.row("a").unwrap().version == marker);
    assert_eq!(versions::imported_version(&two.kv, BUCKET, &key("a"), "last").unwrap(), None);
}

#[test]
fn unversioned_buckets_delete_only_their_null_version() {
    let mut group = Group::new(1);
    group.propose(put("a", 1));
    group.propose(remove("a", VersionId::Stamp(stamp(1, 1))));
    assert_eq!((etag(&group), group.object_rows().len(), group.rows_of(b'v').len()), (Some(body(1).etag), 1, 0));
    group.propose(remove("a", VersionId::Null));
    assert_eq!(group.row("a").unwrap().kind, VersionKind::Tombstone);
}

#[test]
fn a_version_deletion_that_arrives_before_its_version_still_applies() {
    let (mut a, mut b, mut c) = (Group::new(1), Group::new(2), Group::new(3));
    c.propose(put_in(ENABLED, "other", 9));
    let version = stored(&mut a, put_in(ENABLED, "a", 1));
    b.pull(&a);
    b.propose(remove("a", version));
    c.pull(&b);
    c.pull(&a);
    a.pull(&b);
    for group in [&a, &b, &c] {
        let row = versions::version_row(&group.kv, BUCKET, &key("a"), version).unwrap();
        assert_eq!((group.object("a"), row.map(|row| row.kind)), (None, Some(VersionKind::Tombstone)));
        assert_eq!(queued(group), [version.stamp().unwrap()]);
        assert!(group.rows_of(b'k').is_empty(), "a removal must not count as a conflict");
    }
}

#[test]
fn conditional_deletes_check_their_version_and_succeed_if_it_is_missing() {
    let mut group = Group::new(1);
    let version = stored(&mut group, put_in(ENABLED, "a", 1));
    let with = |condition| {
        Operation::Object(ObjectOperation::Delete { bucket: BUCKET, key: key("a"), mode: ENABLED, condition })
    };
    let of_version = |condition| {
        Operation::Object(ObjectOperation::DeleteVersion {
            bucket: BUCKET,
            key: key("a"),
            version,
            condition,
            bypass_governance: false,
        })
    };
    let size = |size| Condition::Matches(Wanted { size: Some(size), ..Wanted::default() });
    let etag = |number| Condition::Etag(body(number).etag);
    assert_eq!(group.propose(with(etag(2))), Outcome::Refused(Refusal::PreconditionFailed));
    assert_eq!(group.propose(with(size(5))), Outcome::Refused(Refusal::PreconditionFailed));
    assert_eq!(group.propose(of_version(etag(2))), Outcome::Refused(Refusal::PreconditionFailed));
    assert!(matches!(
        group.propose(with(size(1001))),
        Outcome::Object(ObjectOutcome::Deleted { existed: true, marker: true, .. })
    ));
    let rows = group.object_rows().len();
    assert!(matches!(
        group.propose(with(etag(2))),
        Outcome::Object(ObjectOutcome::Deleted { existed: false, version: None, .. })
    ));
    assert_eq!(group.object_rows().len(), rows);
    assert!(matches!(
        group.propose(of_version(etag(1))),
        Outcome::Object(ObjectOutcome::Deleted { existed: true, .. })
    ));
}

#[test]
fn annotations_change_one_version_and_not_its_data() {
    let mut group = Group::new(1);
    let tags = |text: &str| Change::Tags(vec![(text.to_owned(), String::new())]);
    assert_eq!(group.propose(annotate("a", None, tags("x"))), Outcome::Refused(Refusal::NoSuchVersion));
    let first = stored(&mut group, put_in(ENABLED, "a", 1));
    let second = stored(&mut group, put_in(ENABLED, "a", 2));
    assert_eq!(
        group.propose(annotate("a", None, tags("x"))),
        Outcome::Object(ObjectOutcome::Annotated { version: second })
    );
    assert_eq!(
        group.propose(annotate("a", Some(first), tags("y"))),
        Outcome::Object(ObjectOutcome::Annotated { version: first })
    );
    let read = |version| {
        let row = versions::object_version(&group.kv, BUCKET, &key("a"), version).unwrap().unwrap();
        (row.stamp, row.body().unwrap().attributes_now().tags[0].0.clone(), row.body().unwrap().chunks.clone())
    };
    assert_eq!(read(second), (second.stamp().unwrap(), "x".to_owned(), body(2).chunks));
    assert_eq!(read(first), (first.stamp().unwrap(), "y".to_owned(), body(1).chunks));
    assert!(queued(&group).is_empty(), "an annotation must not queue bytes for reclaim");
    group.propose(delete_in(ENABLED, "a"));
    assert_eq!(
        group.propose(annotate("a", None, tags("z"))),
        Outcome::Refused(Refusal::NoSuchVersion),
        "a delete marker"
    );
}

#[test]
fn concurrent_tag_changes_do_not_undo_a_write() {
    let (mut a, mut b) = (Group::new(1), Group::new(2));
    a.propose(put("a", 1));
    b.pull(&a);
    let write = stored(&mut b, put("a", 2));
    for _ in 0..9 {
        a.apply(&Command::Close(a.greatest().next())); // so that the tags have the greater stamp
    }
    a.propose(annotate("a", None, Change::Tags(vec![("k".to_owned(), "v".to_owned())])));
    a.pull(&b);
    b.pull(&a);
    assert_eq!(write, VersionId::Null);
    for group in [&a, &b] {
        let row = group.object("a").unwrap();
        assert_eq!(row.body().unwrap().etag, body(2).etag, "the later write must stay");
        assert!(row.body().unwrap().attributes_now().tags.is_empty(), "the losing write's tags survived");
    }
}

fn lock(mode: RetentionMode, until_unix_ms: u64) -> Change {
    Change::Retention(Some(Retention { mode, until_unix_ms }))
}

/// Converts the raw value of a timestamp to milliseconds since 1970.
fn unix_ms(raw: u64) -> u64 {
    time(raw).unix_ms()
}

#[test]
fn locked_versions_can_not_be_deleted_but_can_be_hidden_by_a_marker() {
    let mut group = Group::new(1);
    let version = stored(&mut group, put_in(ENABLED, "a", 1));
    let hour = 3_600_000;
    group.propose(annotate("a", None, lock(RetentionMode::Governance, unix_ms(0) + hour)));
    assert_eq!(group.propose(remove("a", version)), Outcome::Refused(Refusal::Locked));
    assert_eq!(group.propose(annotate("a", None, Change::Retention(None))), Outcome::Refused(Refusal::Locked));
    assert!(matches!(
        group.propose(delete_in(ENABLED, "a")),
        Outcome::Object(ObjectOutcome::Deleted { marker: true, .. })
    ));
    group.propose(annotate("a", Some(version), Change::LegalHold(true)));
    let bypass = ObjectOperation::DeleteVersion {
        bucket: BUCKET,
        key: key("a"),
        version,
        condition: Condition::None,
        bypass_governance: true,
    };
    assert_eq!(group.propose(bypass.clone()), Outcome::Refused(Refusal::Locked), "a legal hold");
    group.propose(annotate("a", Some(version), Change::LegalHold(false)));
    group.propose(annotate("a", Some(version), lock(RetentionMode::Governance, unix_ms(0) + 2 * hour)));
    let after = meridian_types::Timestamp::from_unix_ms(unix_ms(0) + 3 * hour);
    let mut later = group.clone();
    later.apply(&Command::Close(after));
    assert!(
        matches!(later.propose(remove("a", version)), Outcome::Object(ObjectOutcome::Deleted { existed: true, .. })),
        "lock expired"
    );
    assert!(matches!(group.propose(bypass), Outcome::Object(ObjectOutcome::Deleted { existed: true, .. })), "a bypass");
}

#[test]
fn compliance_retention_is_never_shortened_not_even_by_a_merge() {
    let (mut a, mut b) = (Group::new(1), Group::new(2));
    let mut compliant = body(1);
    let (mode, until_unix_ms) = (RetentionMode::Compliance, unix_ms(0) + 1000);
    compliant.attributes.retention = Some(Retention { mode, until_unix_ms });
    let put = Operation::Object(ObjectOperation::Put {
        bucket: BUCKET,
        key: key("a"),
        mode: ENABLED,
        body: compliant,
        condition: Condition::None,
    });
    let version = stored(&mut a, put);
    b.pull(&a);
    let annotated = |until| annotate("a", None, lock(mode, until));
    assert_eq!(a.propose(annotated(until_unix_ms - 1)), Outcome::Refused(Refusal::Locked));
    a.propose(annotated(until_unix_ms + 500));
    b.propose(annotated(until_unix_ms + 1));
    b.propose(annotated(until_unix_ms + 2));
    a.pull(&b);
    b.pull(&a);
    for group in [&mut a, &mut b] {
        let retention = group.object("a").unwrap().body().unwrap().attributes_now().retention;
        assert_eq!(retention, Some(Retention { mode, until_unix_ms: until_unix_ms + 500 }));
        assert_eq!(group.propose(remove("a", version)), Outcome::Refused(Refusal::Locked));
    }
}

#[test]
fn a_replicated_annotation_or_deletion_must_refer_to_an_older_version() {
    let mut source = Group::new(2);
    source.propose(put_in(ENABLED, "a", 1));
    let row = source.object("a").unwrap();
    let entry_stamp = row.stamp;
    let refused = |mutation: Mutation| {
        let (mut source, mut group) = (Group::new(2), Group::new(1));
        source.propose(delete("first"));
        let mut batch = source.batch(&group.cursor(2), 9);
        let mut entry = meridian_replicator::LogEntry::decode(&batch.entries[0]).unwrap();
        (entry.stamp, entry.mutation) = (entry_stamp, mutation.encode());
        batch.entries[0] = entry.encode().into();
        match group.deliver(batch) {
            ForeignOutcome::Rejected { reason, .. } => reason,
            other => panic!("{other:?}"),
        }
    };
    let annotated = |row: ObjectVersion| Mutation::Annotated { bucket: BUCKET, key: key("a"), row: Box::new(row) };
    assert!(refused(annotated(row.clone())).contains("not an older object"));
    let older = Stamp { timestamp: meridian_types::Timestamp::ZERO, ..entry_stamp };
    let marker = ObjectVersion { stamp: older, kind: VersionKind::DeleteMarker, ..row.clone() };
    assert!(refused(annotated(marker)).contains("not an older object"));
    assert!(refused(annotated(ObjectVersion { stamp: older, ..row })).contains("differ"));
    let removed = Mutation::Removed { bucket: BUCKET, key: key("a"), version: entry_stamp };
    assert!(refused(removed).contains("not older"));
}

#[test]
fn changes_conditional_on_a_stamp_affect_only_that_write() {
    let mut group = Group::new(1);
    let only = |stamp| Condition::Matches(Wanted::stamped(stamp));
    let expire = |mode, stamp| {
        Operation::Object(ObjectOperation::Delete { bucket: BUCKET, key: key("a"), mode, condition: only(stamp) })
    };
    let removal = |version, stamp| {
        Operation::Object(ObjectOperation::DeleteVersion {
            bucket: BUCKET,
            key: key("a"),
            version,
            condition: only(stamp),
            bypass_governance: false,
        })
    };
    group.propose(put("a", 1));
    let seen = group.row("a").unwrap().stamp;
    group.propose(put("a", 2));
    assert_eq!(group.propose(expire(VersionMode::Null, seen)), Outcome::Refused(Refusal::PreconditionFailed));
    let seen = group.row("a").unwrap().stamp;
    assert!(matches!(
        group.propose(expire(SUSPENDED, seen)),
        Outcome::Object(ObjectOutcome::Deleted { existed: true, marker: true, .. })
    ));
    // The null version is now a delete marker. A condition can match a marker by its stamp too.
    let marker = group.row("a").unwrap().stamp;
    assert_eq!(group.propose(removal(VersionId::Null, seen)), Outcome::Refused(Refusal::PreconditionFailed));
    assert!(matches!(
        group.propose(removal(VersionId::Null, marker)),
        Outcome::Object(ObjectOutcome::Deleted { marker: true, .. })
    ));
    assert_eq!(group.object("a"), None);
}
