//! Changes of the cluster's datacenters.

use meridian_types::{Incarnation, Stamp};

use crate::tables::datacenters;
use crate::testing::{Group, dc, put, stamp};
use crate::{
    CatalogOperation, DatacenterRefusal, DatacenterRow, DatacenterState, ForeignOutcome, ForgottenAt, Operation,
    Outcome, Refusal,
};

fn row(id: u8, name: &str, state: DatacenterState) -> DatacenterRow {
    let (name, changed) = (name.parse().unwrap(), stamp(0, 1));
    DatacenterRow { id: dc(id), name, state, nodes: Vec::new(), forgotten: None, joined: crate::Joined::Later, changed }
}

fn change(row: DatacenterRow, before: Option<Stamp>) -> Operation {
    Operation::Catalog(CatalogOperation::ChangeDatacenter { row: Box::new(row), before })
}

fn refused(refusal: DatacenterRefusal) -> Outcome {
    Outcome::Datacenter(Err(refusal))
}

#[test]
fn datacenter_rows_are_replicated_and_a_change_must_name_the_previous_stamp() {
    let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
    let joining = row(4, "dc-d", DatacenterState::Joining);
    assert_eq!(a.propose(change(joining.clone(), None)), Outcome::Datacenter(Ok(())));
    let stored = datacenters::datacenter(&a.kv, dc(4)).unwrap().unwrap();
    assert_eq!(stored, DatacenterRow { changed: stamp(1, 1), ..joining.clone() });
    b.pull(&a);
    assert_eq!(datacenters::datacenters(&b.kv).unwrap(), std::slice::from_ref(&stored));

    let member = DatacenterRow { state: DatacenterState::Member, ..joining.clone() };
    assert_eq!(b.propose(change(member.clone(), None)), refused(DatacenterRefusal::Changed));
    assert_eq!(b.propose(change(member, Some(stored.changed))), Outcome::Datacenter(Ok(())));
    a.pull(&b);
    assert_eq!(datacenters::datacenters(&a.kv).unwrap(), datacenters::datacenters(&b.kv).unwrap());
    assert_eq!(datacenters::datacenter(&a.kv, dc(4)).unwrap().unwrap().state, DatacenterState::Member);
    let twin = row(5, "dc-d", DatacenterState::Joining);
    assert_eq!(a.propose(change(twin, None)), refused(DatacenterRefusal::NameTaken));
}

#[test]
fn a_forgotten_datacenter_stays_forgotten_and_its_name_is_not_used_again() {
    let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
    let ends = [].into();
    let forgotten = Some(ForgottenAt { incarnation: Incarnation(2), ends });
    let gone = DatacenterRow { forgotten, ..row(3, "dc-c", DatacenterState::Forgotten) };
    assert_eq!(a.propose(change(gone.clone(), None)), Outcome::Datacenter(Ok(())));
    // `b` does not know that dc-c is forgotten, and changes its row with a later stamp. The loop only advances the
    // stamps of `b`.
    for _ in 0..3 {
        b.propose(change(row(9, "dc-x", DatacenterState::Joining), None));
    }
    let leaving = row(3, "dc-c", DatacenterState::Leaving);
    assert_eq!(b.propose(change(leaving.clone(), None)), Outcome::Datacenter(Ok(())));
    a.pull(&b);
    b.pull(&a);
    for group in [&a, &b] {
        let row = datacenters::datacenter(&group.kv, dc(3)).unwrap().unwrap();
        assert_eq!((row.state, row.changed), (DatacenterState::Forgotten, stamp(1, 1)));
    }
    assert_eq!(b.propose(change(leaving, Some(stamp(1, 1)))), refused(DatacenterRefusal::Forgotten));
    let twin = row(5, "dc-c", DatacenterState::Joining);
    assert_eq!(b.propose(change(twin, None)), refused(DatacenterRefusal::NameTaken));
}

#[test]
fn only_the_catalog_stores_datacenter_rows() {
    let mut partition = Group::new(1);
    let joining = row(4, "dc-d", DatacenterState::Joining);
    assert_eq!(partition.propose(change(joining.clone(), None)), Outcome::Refused(Refusal::Misdirected));
    let malformed =
        DatacenterRow { forgotten: Some(ForgottenAt { incarnation: Incarnation(0), ends: [].into() }), ..joining };
    let mut catalog = Group::catalog(1);
    assert_eq!(catalog.propose(change(malformed, None)), refused(DatacenterRefusal::Malformed));
    assert_eq!(catalog.propose(put("x", 1)), Outcome::Refused(Refusal::Misdirected));
    let mut other = Group::catalog(2);
    assert!(matches!(other.deliver(catalog.batch(&other.cursor(1), 9)), ForeignOutcome::Applied(_)));
}
