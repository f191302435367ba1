//! Tests of write freezes (freeze-bucket-everywhere). A write freeze makes a bucket refuse writes. A bucket must be
//! frozen before it is deleted or its home is moved. Each execution of such a change is called an attempt, and the
//! datacenter that runs the attempt is its coordinator. The tests cover concurrent attempts that freeze the same
//! bucket. They also cover how the outcome of an attempt is found after the coordinator is gone.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use meridian_types::{BucketId, BucketName};

use crate::buckets::{names, write_freezes};
use crate::kv::{KvError, KvRead, MemoryKv, Visit};
use crate::testing::{BUCKET, Group, attempt, dc, put};
use crate::{
    ATTEMPTS_MAX, BucketOperation, BucketOutcome, BucketSettings, Command, Draft, ObjectOutcome, Operation, Outcome,
    Refusal, Response, SettingChange, WriteFreezeAttempt, WriteFreezeOutcome,
};

fn name() -> BucketName {
    "photos".parse().unwrap()
}

fn id(deletions: u32) -> BucketId {
    BucketId::of_creation(name().as_str(), deletions, "alice")
}

fn write_freeze(group: &mut Group, bucket: BucketId, attempt: WriteFreezeAttempt, raised: bool) -> Response {
    group.apply(&Command::WriteFreeze { bucket, attempt, raised })
}

fn under(bucket: BucketId, attempt: WriteFreezeAttempt, operation: Operation) -> Draft {
    Draft::under_write_freeze(operation, bucket, attempt)
}

fn create() -> Operation {
    Operation::Bucket(BucketOperation::Create {
        name: name(),
        settings: BucketSettings::default(),
        owner: "alice".to_owned(),
    })
}

fn delete(bucket: BucketId) -> Operation {
    Operation::Bucket(BucketOperation::Delete { name: name(), bucket })
}

fn outcome(catalog: &Group, bucket: BucketId, number: u64) -> WriteFreezeOutcome {
    write_freezes::write_freeze_outcome(&catalog.kv, bucket, attempt(1, number)).unwrap()
}

#[test]
fn concurrent_attempts_end_only_their_own_write_freezes() {
    let mut group = Group::new(1);
    let mut is_frozen_after = |datacenter, number, raised| {
        write_freeze(&mut group, BUCKET, attempt(datacenter, number), raised);
        write_freezes::is_frozen(&group.kv, BUCKET).unwrap()
    };
    assert!(is_frozen_after(1, 1, true));
    assert!(is_frozen_after(2, 7, true));
    assert!(is_frozen_after(1, 1, false), "the freeze of datacenter 2 must remain");
    // Attempts of the same datacenter are independent too, whatever their numbers. Each attempt relies on its own write
    // freeze.
    assert!(is_frozen_after(2, 6, true));
    assert!(is_frozen_after(2, 7, false));
    assert!(is_frozen_after(2, 8, false), "an unknown attempt must lift no freeze");
    assert!(!is_frozen_after(2, 6, false));
    assert!(matches!(group.propose(put("k", 1)), Outcome::Object(ObjectOutcome::Stored { .. })));
}

#[test]
fn concurrent_write_freezes_of_a_bucket_are_bounded() {
    let mut group = Group::new(1);
    for number in 0..ATTEMPTS_MAX as u64 {
        assert_eq!(write_freeze(&mut group, BUCKET, attempt(1, number), true), Response::Done);
    }
    assert_eq!(write_freeze(&mut group, BUCKET, attempt(2, 0), true), Response::TooManyWriteFreezes);
    assert_eq!(write_freeze(&mut group, BUCKET, attempt(1, 0), true), Response::Done, "a repeated raise must succeed");
    assert_eq!(write_freeze(&mut group, BUCKET, attempt(1, 0), false), Response::Done);
    assert_eq!(write_freeze(&mut group, BUCKET, attempt(2, 0), true), Response::Done);
}

#[test]
fn the_catalog_reports_the_outcome_of_an_attempt() {
    let mut catalog = Group::catalog(1);
    catalog.propose(create());
    assert_eq!(outcome(&catalog, id(0), 1), WriteFreezeOutcome::Over { home: None }, "an unknown attempt must be over");
    for number in 1..=3 {
        write_freeze(&mut catalog, id(0), attempt(1, number), true);
        assert_eq!(outcome(&catalog, id(0), number), WriteFreezeOutcome::Undecided);
    }
    // The entry that moves the bucket's home also ends the attempt, and the outcome includes the new home.
    let change = SettingChange::Home(Some(dc(2)));
    let moved = under(id(0), attempt(1, 1), Operation::Bucket(BucketOperation::Change { bucket: id(0), change }));
    assert_eq!(catalog.propose(moved), Outcome::Bucket(BucketOutcome::Updated));
    let home = names::bucket(&catalog.kv, &name()).unwrap().unwrap().home();
    assert!(home.is_some_and(|home| home.datacenter == Some(dc(2))));
    assert_eq!(outcome(&catalog, id(0), 1), WriteFreezeOutcome::Over { home });
    // An abandoned attempt cannot commit, however late its proposal arrives.
    write_freeze(&mut catalog, id(0), attempt(1, 2), false);
    assert_eq!(catalog.propose(under(id(0), attempt(1, 2), delete(id(0)))), Outcome::Refused(Refusal::Frozen));
    assert_eq!(outcome(&catalog, id(0), 2), WriteFreezeOutcome::Over { home });
    assert_eq!(catalog.propose(under(id(0), attempt(1, 3), delete(id(0)))), Outcome::Bucket(BucketOutcome::Deleted));
    for number in 1..=3 {
        assert_eq!(outcome(&catalog, id(0), number), WriteFreezeOutcome::Deleted);
    }
    // A new bucket is created with the same name. The old bucket is still reported as deleted.
    catalog.propose(create());
    assert_eq!(outcome(&catalog, id(0), 3), WriteFreezeOutcome::Deleted);
    assert_eq!(outcome(&catalog, id(1), 3), WriteFreezeOutcome::Over { home: None });
}

/// A bucket is created and deleted, and a second bucket is created with the same name. Datacenter c learns of the
/// second bucket before it learns of the first bucket.
#[test]
fn a_deleted_bucket_is_reported_as_deleted_even_if_its_successor_arrives_first() {
    let (mut a, mut b, mut c) = (Group::catalog(1), Group::catalog(2), Group::catalog(3));
    b.propose(create());
    b.propose(delete(id(0)));
    a.pull(&b);
    assert_eq!(a.propose(create()), Outcome::Bucket(BucketOutcome::Created { bucket: id(1), existed: false }));
    c.pull(&a);
    c.pull(&b);
    assert!(write_freezes::is_deleted(&c.kv, id(0)).unwrap() && !write_freezes::is_deleted(&c.kv, id(1)).unwrap());
    assert!(names::bucket_by_id(&c.kv, id(0)).unwrap().is_none());
}

#[test]
fn a_change_under_a_write_freeze_applies_only_to_the_frozen_bucket() {
    let mut catalog = Group::catalog(1);
    write_freeze(&mut catalog, id(0), attempt(1, 1), true);
    // While the attempt was freezing the bucket in all datacenters, another datacenter created and deleted a bucket of
    // this name.
    catalog.propose(create());
    catalog.propose(delete(id(0)));
    assert_eq!(catalog.propose(under(id(0), attempt(1, 1), create())), Outcome::Refused(Refusal::Frozen));
    assert!(!names::bucket(&catalog.kv, &name()).unwrap().unwrap().is_active());
    catalog.propose(create());
    write_freeze(&mut catalog, id(0), attempt(1, 2), true);
    assert_eq!(catalog.propose(under(id(0), attempt(1, 2), delete(id(1)))), Outcome::Refused(Refusal::Misdirected));
    assert!(names::bucket(&catalog.kv, &name()).unwrap().unwrap().is_active());
}

#[test]
fn open_write_freezes_are_listed_in_pages() {
    let mut group = Group::new(1);
    let buckets: Vec<BucketId> = (0..5).map(|number| BucketId([number; 16])).collect();
    for bucket in &buckets {
        write_freeze(&mut group, *bucket, attempt(1, 1), true);
    }
    write_freeze(&mut group, buckets[3], attempt(1, 1), false);
    let (mut found, mut after) = (Vec::new(), None);
    loop {
        let page = write_freezes::open_write_freezes(&group.kv, after, 2).unwrap();
        found.extend(page.write_freezes);
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!(found, [0, 1, 2, 4].map(|at| (buckets[at], vec![attempt(1, 1)])));
    assert_eq!(write_freezes::open_write_freezes(&group.kv, None, 9).unwrap().next, None);
}

/// Counts the reads of a partition.
struct Counted<'k> {
    kv: &'k MemoryKv,
    reads: AtomicUsize,
}

impl KvRead for Counted<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.kv.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
        self.kv.scan(start, end, &mut |key, value| {
            self.reads.fetch_add(1, Ordering::Relaxed);
            visit(key, value)
        })
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
        self.kv.scan_reverse(start, end, visit)
    }
}

#[test]
fn write_freezes_of_deleted_buckets_remain_and_are_skipped_by_listings() {
    let mut group = Group::new(1);
    let deleted: Vec<BucketId> = (0..100).map(|number| BucketId([number; 16])).collect();
    for bucket in &deleted {
        write_freeze(&mut group, *bucket, attempt(1, 1), true);
    }
    let look = |group: &Group| {
        let counted = Counted { kv: &group.kv, reads: AtomicUsize::new(0) };
        let open = write_freezes::open_write_freezes(&counted, None, 512).unwrap().write_freezes;
        (open.len(), counted.reads.into_inner())
    };
    assert_eq!(look(&group).0, 100);
    assert_eq!(group.apply(&Command::Deleted { buckets: deleted.clone() }), Response::Done);
    assert_eq!(look(&group), (0, 1));
    assert!(
        deleted.iter().all(|bucket| write_freezes::is_frozen(&group.kv, *bucket).unwrap()),
        "the freezes must remain"
    );

    // The write freezes of deleted buckets are permanent. They no longer count as open, that is, as waiting for the
    // outcome of an attempt. So finding the only open freeze takes three reads: the count of open freezes, one key in
    // the index of open freezes, and the freeze's row.
    write_freeze(&mut group, BUCKET, attempt(2, 1), true);
    assert_eq!(look(&group), (1, 3));
    assert_eq!(group.propose(put("k", 1)), Outcome::Refused(Refusal::Frozen));
    write_freeze(&mut group, BUCKET, attempt(2, 1), false);
    assert_eq!(look(&group), (0, 1));
    // A datacenter that has not applied the deletion yet tries to delete the bucket again, and gives up. The first
    // attempt's write freeze stays.
    write_freeze(&mut group, deleted[0], attempt(2, 1), true);
    assert_eq!(look(&group).0, 1);
    write_freeze(&mut group, deleted[0], attempt(2, 1), false);
    assert!(write_freezes::is_frozen(&group.kv, deleted[0]).unwrap());
}

#[test]
fn lowered_write_freezes_and_those_of_deleted_buckets_are_not_listed() {
    let mut group = Group::new(1);
    let held: Vec<BucketId> = (0..5).map(|number| BucketId([number; 16])).collect();
    for bucket in &held {
        write_freeze(&mut group, *bucket, attempt(1, 1), true);
    }
    let open = |group: &Group, after, limit| {
        let page = write_freezes::open_write_freezes(&group.kv, after, limit).unwrap();
        (page.write_freezes.into_iter().map(|(bucket, _)| bucket).collect::<Vec<_>>(), page.next)
    };
    assert_eq!(open(&group, None, 3), (held[..3].to_vec(), Some(held[2])));
    assert_eq!(open(&group, Some(held[2]), 3), (held[3..].to_vec(), None));
    write_freeze(&mut group, held[1], attempt(1, 1), false);
    assert_eq!(open(&group, None, 9).0, [held[0], held[2], held[3], held[4]]);
    assert_eq!(group.apply(&Command::Deleted { buckets: held.clone() }), Response::Done);
    assert_eq!(open(&group, None, 9), (Vec::new(), None));
}
