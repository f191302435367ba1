//! Mandates, and the conditional writes that need them (`one-winner`).

use crate::record::Row;
use crate::testing::{BUCKET, Group, attempt, dc, home, key, put, put_if, put_in, remove, seen, stamp, time};
use crate::{
    AskerRun, Command, Condition, Decided, Draft, HandOver, Mandate, Mutation, ObjectOperation, ObjectOutcome, Outcome,
    Refusal, Succession, VersionMode,
};

pub(super) const NO_MANDATE: Outcome = Outcome::Refused(Refusal::NoMandate);
const EXISTS: Outcome = Outcome::Refused(Refusal::PreconditionFailed);

/// The bucket was created in datacenter 1.
pub(super) fn succession(forgotten: &[u8]) -> Succession {
    let heir = (1..).find(|id| !forgotten.contains(id)).unwrap();
    Succession { bucket: BUCKET, first: dc(1), forgotten: forgotten.iter().copied().map(dc).collect(), heir: dc(heir) }
}

fn creation(name: &str, forgotten: &[u8]) -> Draft {
    let decided = Decided { succession: succession(forgotten), asker: dc(1), reign: 0 };
    Draft { decided: Some(Box::new(decided)), ..put_if(name, 1, Condition::Absent).into() }
}

pub(super) fn hand_over(group: &mut Group, to: u8) -> Outcome {
    group.propose(HandOver { succession: succession(&[]), to: dc(to) })
}

pub(super) fn is_stored(outcome: Outcome) -> bool {
    matches!(outcome, Outcome::Object(ObjectOutcome::Stored { .. }))
}

#[test]
fn a_mandate_travels_with_the_writes_of_all_earlier_holders() {
    let [mut a, mut b, mut c] = [1, 2, 3].map(Group::new);
    assert_eq!(b.propose(creation("k", &[])), NO_MANDATE);
    assert!(is_stored(b.propose(put("plain", 2))));
    assert!(is_stored(a.propose(creation("k", &[]))));
    assert_eq!(hand_over(&mut a, 2), Outcome::HandedOver);
    assert_eq!((a.propose(creation("l", &[])), hand_over(&mut a, 3)), (NO_MANDATE, NO_MANDATE));
    b.pull(&a);
    assert_eq!(hand_over(&mut b, 3), Outcome::HandedOver);
    c.pull(&b);
    assert_eq!(c.propose(creation("k", &[])), NO_MANDATE);
    // The earlier handover arrives last, and changes nothing.
    c.pull(&a);
    assert_eq!(c.propose(creation("k", &[])), EXISTS);
    assert!(is_stored(c.propose(creation("l", &[]))));
}

#[test]
fn a_write_without_the_mandate_can_be_retried_under_its_id() {
    let (mut a, mut b) = (Group::new(1), Group::new(2));
    let first = b.proposal(creation("k", &[]));
    assert_eq!(b.submit(first.clone()), NO_MANDATE);
    hand_over(&mut a, 2);
    b.pull(&a);
    let mut again = b.proposal(creation("k", &[]));
    again.request = first.request;
    assert!(is_stored(b.submit(again)));
}

#[test]
fn only_the_heir_decides_for_a_forgotten_holder() {
    let [mut a, mut b, mut c] = [1, 2, 3].map(Group::new);
    assert!(is_stored(b.propose(creation("k", &[1]))));
    assert_eq!(c.propose(creation("k", &[1])), NO_MANDATE);
    // A holder that remains keeps the mandate.
    hand_over(&mut a, 3);
    b.pull(&a);
    assert_eq!(b.propose(creation("l", &[1])), NO_MANDATE);
}

#[test]
fn a_home_needs_no_mandate() {
    let mut b = Group::new(2);
    b.apply(&Command::Settle { bucket: BUCKET, attempt: attempt(1, 1), home: home(5, 1, Some(2)) });
    assert!(is_stored(b.propose(creation("k", &[]))));
}

#[test]
fn a_conditional_delete_removes_only_what_it_has_matched() {
    for mode in [VersionMode::Null, VersionMode::Suspended, VersionMode::Versioned] {
        let (mut a, mut b) = (Group::new(1), Group::new(2));
        let delete = |etag: &str| {
            let condition = Condition::Etag(etag.to_owned());
            ObjectOperation::DeleteMatched { bucket: BUCKET, key: key("k"), mode, condition }
        };
        a.propose(put_in(mode, "k", 1));
        b.pull(&a);
        b.propose(put_in(mode, "k", 2));
        (0..5).for_each(|number| drop(a.propose(put("later", 3 + number))));
        assert_eq!(a.propose(delete("another")), EXISTS);
        let Outcome::Object(ObjectOutcome::Deleted { existed: true, version, .. }) = a.propose(delete("*")) else {
            panic!("{mode:?}: nothing was deleted");
        };
        assert!(a.object("k").is_none());
        // After the removal of its marker, the version can be deleted again.
        if let Some(marker) = version.filter(|_| mode == VersionMode::Versioned) {
            a.propose(remove("k", marker));
            assert!(a.object("k").is_some());
            a.propose(delete("*"));
            assert!(a.object("k").is_none());
        }
        let newer = b.object("k").unwrap();
        a.pull(&b);
        b.pull(&a);
        assert_eq!([a.object("k"), b.object("k")].map(|row| row.map(|row| row.stamp)), [Some(newer.stamp); 2]);
    }
}

#[test]
fn golden_bytes() {
    let mandate = Mandate { given: stamp(300, 1), to: dc(2), needs: seen(&[(1, 7), (3, 4)]), takeover: None };
    let run = AskerRun { asker: dc(2), since: time(5), last: time(9), before: time(3) };
    let handed_over = Mutation::HandedOver { bucket: BUCKET, mandate: mandate.clone() };
    let found = [mandate.to_record(), run.to_record(), handed_over.encode().into()].map(hex::encode);
    let golden = [
        "d501ac02010202010007030004001ecb6201",
        "d601020509034fe55ccd",
        "020cb7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7ac0201020201000703000400",
    ];
    assert_eq!(found, golden);
}
