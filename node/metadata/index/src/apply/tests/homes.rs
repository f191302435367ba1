//! Tests of home datacenters. If a bucket has a home, only that datacenter accepts mutations of the bucket
//! (home-takes-all-writes). The home moves only while the bucket's writes are frozen (freeze-bucket-everywhere).

use meridian_types::{BucketId, BucketName};

use crate::buckets::names;
use crate::testing::{BUCKET, Group, attempt, create_upload, dc, delete, home, put, put_if, upload_id};
use crate::{
    BucketHome, BucketOperation, BucketOutcome, BucketSettings, Command, Condition, Draft, ObjectOutcome, Operation,
    Outcome, Refusal, Response, SettingChange, UploadOperation, UploadOutcome, WriteFreezeAttempt,
};

fn write_freeze(group: &mut Group, attempt: WriteFreezeAttempt, raised: bool) {
    assert_eq!(group.apply(&Command::WriteFreeze { bucket: BUCKET, attempt, raised }), Response::Done);
}

fn settle(group: &mut Group, attempt: WriteFreezeAttempt, home: BucketHome) {
    assert_eq!(group.apply(&Command::Settle { bucket: BUCKET, attempt, home }), Response::Done);
}

fn takes(group: &mut Group) -> Result<(), Outcome> {
    match group.propose(put("k", 1)) {
        Outcome::Object(ObjectOutcome::Stored { .. }) => Ok(()),
        outcome => Err(outcome),
    }
}

#[test]
fn only_the_home_accepts_mutations() {
    let (mut a, mut b) = (Group::new(1), Group::new(2));
    let upload = upload_id(1, 1);
    a.propose(create_upload("u", upload));
    for group in [&mut a, &mut b] {
        write_freeze(group, attempt(1, 1), true);
        assert_eq!(takes(group), Err(Outcome::Refused(Refusal::Frozen)));
        settle(group, attempt(1, 1), home(5, 1, Some(2)));
    }
    let elsewhere = Outcome::Refused(Refusal::HomeElsewhere { home: dc(2) });
    assert_eq!(takes(&mut a), Err(elsewhere.clone()));
    assert_eq!(a.propose(delete("k")), elsewhere);
    assert_eq!(a.propose(create_upload("v", upload_id(1, 2))), elsewhere);
    let abort = Operation::Upload(UploadOperation::Abort { bucket: BUCKET, key: crate::testing::key("u"), upload });
    assert_eq!(a.propose(abort), Outcome::Upload(UploadOutcome::Aborted), "an earlier upload must still be abortable");
    assert_eq!(takes(&mut b), Ok(()));
    // The home's writes are applied everywhere, because the home has already committed them.
    a.pull(&b);
    assert!(a.object("k").is_some());
    // Without a home, both datacenters accept mutations again.
    for group in [&mut a, &mut b] {
        settle(group, attempt(1, 2), home(6, 2, None));
        assert_eq!(takes(group), Ok(()));
    }
}

#[test]
fn the_later_home_change_wins_in_any_order() {
    let (first, second) = (home(5, 1, Some(1)), home(5, 2, Some(2)));
    for order in [[first, second], [second, first]] {
        let mut group = Group::new(1);
        order.into_iter().for_each(|home| settle(&mut group, attempt(1, 1), home));
        assert_eq!(takes(&mut group), Err(Outcome::Refused(Refusal::HomeElsewhere { home: dc(2) })));
    }
}

/// Two datacenters concurrently move one bucket to different homes. Whatever the order of the steps, at most one
/// datacenter accepts writes.
#[test]
fn concurrent_moves_never_leave_two_homes() {
    let moves = [(attempt(1, 1), home(5, 1, Some(1))), (attempt(2, 1), home(6, 2, Some(2)))];
    // Each datacenter gets both write freezes before either move is committed. It then applies the two `Settle`
    // commands in its own order. Each command completes one move: it sets the home and lifts that move's freeze.
    for orders in 0..4 {
        let mut members = [Group::new(1), Group::new(2)];
        for group in &mut members {
            moves.iter().for_each(|(attempt, _)| write_freeze(group, *attempt, true));
        }
        for step in 0..2 {
            for (place, group) in members.iter_mut().enumerate() {
                let (attempt, home) = moves[step ^ (orders >> place & 1)];
                settle(group, attempt, home);
            }
            let accepting = members.iter_mut().filter_map(|group| takes(group).ok()).count();
            assert_eq!(accepting, step, "order {orders}, step {step}");
        }
    }
}

#[test]
fn conditional_writes_at_the_new_home_see_writes_of_the_old_home() {
    let (mut a, mut b) = (Group::new(1), Group::new(2));
    for group in [&mut a, &mut b] {
        settle(group, attempt(1, 1), home(5, 1, Some(1)));
    }
    assert!(matches!(a.propose(put_if("k", 1, Condition::Absent)), Outcome::Object(ObjectOutcome::Stored { .. })));
    write_freeze(&mut a, attempt(1, 2), true);
    write_freeze(&mut b, attempt(1, 2), true);
    // In production, a move waits until the new home has all writes of the old home.
    b.pull(&a);
    for group in [&mut a, &mut b] {
        settle(group, attempt(1, 2), home(7, 1, Some(2)));
    }
    assert_eq!(b.propose(put_if("k", 2, Condition::Absent)), Outcome::Refused(Refusal::PreconditionFailed));
    assert_eq!(a.propose(put_if("k", 2, Condition::Absent)), Outcome::Refused(Refusal::HomeElsewhere { home: dc(2) }));
}

fn name() -> BucketName {
    "photos".parse().unwrap()
}

fn id() -> BucketId {
    BucketId::of_creation(name().as_str(), 0, "alice")
}

fn under(attempt: WriteFreezeAttempt, operation: Operation) -> Draft {
    Draft::under_write_freeze(operation, id(), attempt)
}

fn moved(datacenter: u8) -> Operation {
    Operation::Bucket(BucketOperation::Change { bucket: id(), change: SettingChange::Home(Some(dc(datacenter))) })
}

#[test]
fn a_home_changes_only_under_the_write_freeze_of_the_same_attempt() {
    let mut catalog = Group::catalog(1);
    let settings = BucketSettings { home: Some(dc(2)), ..BucketSettings::default() };
    let create = BucketOperation::Create { name: name(), settings, owner: "alice".to_owned() };
    catalog.propose(create.clone());
    let home_of = |catalog: &Group| names::bucket(&catalog.kv, &name()).unwrap().unwrap().home();
    assert_eq!(home_of(&catalog), None, "a home was set without a write freeze");
    assert_eq!(catalog.propose(moved(2)), Outcome::Refused(Refusal::Misdirected));
    assert_eq!(home_of(&catalog), None);

    assert_eq!(catalog.propose(under(attempt(1, 1), moved(2))), Outcome::Refused(Refusal::Frozen));
    let raise = |catalog: &mut Group, number| {
        catalog.apply(&Command::WriteFreeze { bucket: id(), attempt: attempt(1, number), raised: true })
    };
    raise(&mut catalog, 1);
    assert_eq!(catalog.propose(under(attempt(1, 2), moved(2))), Outcome::Refused(Refusal::Frozen));
    assert_eq!(catalog.propose(under(attempt(1, 1), moved(2))), Outcome::Bucket(BucketOutcome::Updated));
    assert_eq!(
        catalog.propose(under(attempt(1, 1), moved(3))),
        Outcome::Refused(Refusal::Frozen),
        "an attempt must commit only once"
    );
    let home = home_of(&catalog).unwrap();
    assert_eq!(home.datacenter, Some(dc(2)));
    // A change of other settings keeps the home.
    catalog.propose(BucketOperation::Change { bucket: id(), change: SettingChange::Code(None) });
    assert_eq!(home_of(&catalog), Some(home));
    let delete = Operation::Bucket(BucketOperation::Delete { name: name(), bucket: id() });
    raise(&mut catalog, 2);
    raise(&mut catalog, 3); // another node of this datacenter deletes the bucket at the same time
    assert_eq!(catalog.propose(under(attempt(1, 2), delete.clone())), Outcome::Bucket(BucketOutcome::Deleted));
    assert_eq!(catalog.propose(under(attempt(1, 3), delete)), Outcome::Refused(Refusal::BucketGone));
    raise(&mut catalog, 4);
    assert_eq!(catalog.propose(under(attempt(1, 4), put("k", 1))), Outcome::Refused(Refusal::Misdirected));
}

#[test]
fn a_bucket_is_created_with_its_home_under_a_write_freeze() {
    let mut catalog = Group::catalog(1);
    let settings = BucketSettings { home: Some(dc(2)), ..BucketSettings::default() };
    let create = Operation::Bucket(BucketOperation::Create { name: name(), settings, owner: "alice".to_owned() });
    catalog.apply(&Command::WriteFreeze { bucket: id(), attempt: attempt(1, 1), raised: true });
    let created = catalog.propose(under(attempt(1, 1), create));
    assert_eq!(created, Outcome::Bucket(BucketOutcome::Created { bucket: id(), existed: false }));
    let row = names::bucket(&catalog.kv, &name()).unwrap().unwrap();
    assert_eq!(row.home(), Some(BucketHome { changed: row.created, datacenter: Some(dc(2)) }));
    // Its owner concurrently creates it without a home in another datacenter. The merged bucket keeps its home.
    let mut other = Group::catalog(2);
    let plain = BucketSettings::default();
    other.propose(BucketOperation::Create { name: name(), settings: plain, owner: "alice".to_owned() });
    other.pull(&catalog);
    assert_eq!(names::bucket(&other.kv, &name()).unwrap().unwrap().home(), row.home());
}
