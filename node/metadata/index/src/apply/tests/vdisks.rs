//! Tests of the fences and the names of virtual disks.

use meridian_types::{BucketId, BucketName, Incarnation, Timestamp};

use crate::VdiskWriter::{self, Host, Nobody, Node};
use crate::buckets::vdisks::VdiskFence;
use crate::buckets::vdisks::names::{disk, disks};
use crate::record::Row;
use crate::testing::{Group, body, key};
use crate::{
    BucketOperation, BucketOutcome, BucketSettings, Command, Condition, Draft, ObjectOperation, ObjectOutcome,
    Operation, Outcome, Refusal, SettingChange, VdiskLabel, VdiskOperation, VdiskPass, VersionMode, Versioning,
};

fn own_name(number: u8) -> BucketName {
    BucketName::of_vdisk([number; 6])
}

fn id() -> BucketId {
    BucketId::of_vdisk(&own_name(1)).unwrap()
}

fn label() -> VdiskLabel {
    VdiskLabel {
        name: "vm1".parse().unwrap(),
        reserved_bytes: 2,
        request: "r".into(),
        sites: Default::default(),
        turn: 3,
    }
}

fn create(number: u8) -> Operation {
    let (own_name, settings, deadline) = (own_name(number), BucketSettings::default(), Timestamp::MAX);
    Operation::Vdisk(Box::new(VdiskOperation::Create {
        own_name,
        label: label(),
        settings,
        owner: "ann".into(),
        deadline,
    }))
}

fn put(name: &str) -> Operation {
    Operation::Object(ObjectOperation::Put {
        bucket: id(),
        key: key(name),
        mode: VersionMode::Null,
        body: body(1),
        condition: Condition::None,
    })
}

fn passes(group: &mut Group, operation: impl Into<Draft>) -> bool {
    match group.propose(operation) {
        Outcome::Object(ObjectOutcome::Stored { .. }) | Outcome::VdiskFenced { .. } => true,
        Outcome::Refused(Refusal::GenerationEnded) => false,
        other => panic!("{other:?}"),
    }
}

fn fences(group: &mut Group, generation: u64, writer: VdiskWriter) -> bool {
    passes(group, Operation::Vdisk(Box::new(VdiskOperation::Fence { bucket: id(), generation, writer })))
}

fn writes(group: &mut Group, generation: u64, writer: VdiskWriter) -> bool {
    passes(group, Draft::with_pass(put("l/1"), Some(VdiskPass::Generation(generation, writer))))
}

#[test]
fn only_the_writer_of_the_highest_fence_writes() {
    let group = &mut Group::new(1);
    assert!(!writes(group, 0, Host));
    assert!(fences(group, 5, Host) && fences(group, 5, Host) && !fences(group, 4, Nobody));
    assert!(writes(group, 5, Host) && !writes(group, 4, Host) && !writes(group, 6, Host) && !writes(group, 5, Node));
    assert!(fences(group, 5, Nobody) && !fences(group, 5, Host) && !writes(group, 5, Host));
    assert!(fences(group, 6, Node) && writes(group, 6, Node) && !writes(group, 6, Host));
    assert!(fences(group, 7, Host) && !writes(group, 6, Node));
}

#[test]
fn a_generation_belongs_to_one_datacenter_and_incarnation() {
    let (group, other) = (&mut Group::new(1), &mut Group::new(2));
    assert!(fences(group, 5, Host) && writes(group, 5, Host));
    other.pull(group);
    assert!(!writes(other, 5, Host));
    group.apply(&Command::RaiseIncarnation { to: Incarnation(9) });
    assert!(!writes(group, 5, Host) && !fences(group, 5, Host));
    assert!(fences(group, 6, Host) && writes(group, 6, Host));
}

#[test]
fn a_pass_opens_only_its_own_keys() {
    let group = &mut Group::new(1);
    assert!(fences(group, 5, Host) && passes(group, Draft::with_pass(put("disk"), Some(VdiskPass::Descriptor))));
    for operation in [
        put("l/1").into(),
        put("disk").into(),
        Draft::with_pass(put("disk"), Some(VdiskPass::Generation(5, Host))),
        Draft::with_pass(put("l/1"), Some(VdiskPass::Descriptor)),
        Draft::with_pass(put("l/1"), Some(VdiskPass::Inherited)),
    ] {
        assert_eq!(group.propose(operation), Outcome::Refused(Refusal::NotForVdisks));
    }
}

#[test]
fn concurrent_disks_never_merge_and_the_loser_never_gets_the_name() {
    let (mut a, mut b) = (Group::catalog(1), Group::catalog(2));
    let names = |group: &Group| disks(&group.kv).unwrap().into_iter().map(|disk| disk.name).collect::<Vec<_>>();
    a.propose(create(1));
    assert_eq!(a.propose(create(3)), Outcome::Bucket(BucketOutcome::Created { bucket: id(), existed: true }));
    b.propose(create(2));
    a.pull(&b);
    b.pull(&a);
    assert_eq!(names(&a), [own_name(2), label().name]);
    assert_eq!(names(&b), names(&a));
    let change = SettingChange::Versioning(Versioning::Enabled);
    assert_eq!(a.propose(BucketOperation::Change { bucket: id(), change }), Outcome::Refused(Refusal::NotForVdisks));
    a.propose(BucketOperation::Delete { name: own_name(1), bucket: id() });
    assert_eq!(names(&a), [own_name(2)]);
    a.propose(create(4));
    b.pull(&a);
    assert_eq!(disk(&b.kv, &label().name).unwrap().unwrap().row.name, own_name(4));
}

#[test]
fn ids_and_rows_have_these_bytes() {
    assert_eq!(own_name(255).as_str(), "d--7vvvvvvvvv");
    assert_eq!(id().to_string(), "ff766469736b00000000010101010101");
    assert!(id().is_vdisk() && !BucketId::derive(&own_name(1), 0).is_vdisk());
    assert!(label().document().starts_with("ba0103766d310201720003"));
    let mut fence = VdiskFence { generation: 5, writer: Node, incarnation: Incarnation(2) }.to_record();
    assert!(hex::encode(&fence).starts_with("bb01050102"));
    fence[2] ^= 1;
    VdiskFence::from_record(&fence).unwrap_err();
}
