//! Tests for setting and moving a bucket's home. The home is the only datacenter that accepts writes to the bucket
//! (home-takes-all-writes). In these tests the local datacenter is real, and the others are simulated.

use crate::stack::{PARTITIONS, Stack, delete_item, here, key};
use meridian_index::{Condition, ObjectBody, ObjectOperation, Operation, Outcome, Refusal, VersionMode};
use meridian_object::{
    Ack, BucketSettings, CreateUploadRequest, ObjectError, RequestTrace, WriteFreezePosition, WriteFreezeReport,
};
use meridian_types::{
    BucketName, DatacenterId, EntryHash, Incarnation, PartitionId, RequestId, Sequence, Timestamp, partition_of,
};
use tempfile::tempdir;

fn there() -> DatacenterId {
    DatacenterId::new(2).unwrap()
}

/// While a home moves, every datacenter refuses writes to the bucket (a write freeze) and reports which log entries it
/// has applied. This function returns the report of the other datacenter. If `has_all` is set, the report says that the
/// other datacenter has applied all logs of the local datacenter. Otherwise it says that nothing was applied.
fn report(has_all: bool) -> WriteFreezeReport {
    let ends = (0..PARTITIONS).map(PartitionId).chain([PartitionId::CATALOG]);
    let end = |partition| WriteFreezePosition {
        partition,
        incarnation: Incarnation(9),
        sequence: Sequence(u64::MAX),
        hash: EntryHash::START,
    };
    let applied = if has_all { ends.map(|partition| (here(), end(partition))).collect() } else { Vec::new() };
    WriteFreezeReport { datacenter: there(), empty: true, positions: Vec::new(), applied }
}

fn is_elsewhere<T: std::fmt::Debug>(outcome: Result<T, ObjectError>) -> bool {
    matches!(&outcome, Err(ObjectError::HomeElsewhere { home, .. }) if home == "dc-b")
}

async fn home_of(stack: &Stack, name: &BucketName) -> Option<String> {
    stack.objects.buckets().home_of(&stack.objects.buckets().head_bucket(name).await.unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_are_rejected_while_the_home_is_in_another_datacenter() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let name = stack.bucket("moved").await;
    stack.put(&name, "k", b"x").await.unwrap();
    let id = stack.objects.buckets().head_bucket(&name).await.unwrap().id;
    *stack.elsewhere.reports.lock() = vec![report(true)];
    stack.objects.buckets().set_home(&name, Some(there())).await.unwrap();
    assert_eq!(*stack.elsewhere.write_freezes.lock(), [(id, true), (id, false)]);
    assert_eq!(home_of(&stack, &name).await.as_deref(), Some("dc-b"));
    assert_eq!(stack.objects.buckets().home_elsewhere(&name), Some(there()));

    assert!(is_elsewhere(stack.put(&name, "k", b"y").await));
    assert!(is_elsewhere(stack.objects.delete(&name, delete_item("k")).await));
    let (bucket, attributes) = (name.clone(), Default::default());
    let upload = CreateUploadRequest { bucket, key: key("u"), attributes, checksum: None };
    assert!(is_elsewhere(stack.objects.uploads().create_upload(upload).await));
    assert_eq!(stack.get(&name, "k").await.unwrap(), b"x", "reads must still work");
    // A write may have read the bucket's row before the home moved. The state machine (`apply`) refuses such a write.
    let operation = Operation::Object(ObjectOperation::Put {
        bucket: id,
        key: key("late"),
        mode: VersionMode::Null,
        body: ObjectBody::default(),
        condition: Condition::None,
    });
    let partition = partition_of(id, &key("late"), PARTITIONS);
    let late = stack.meta.propose(partition, RequestId([9; 16]), operation, Timestamp::ZERO).await.unwrap();
    assert_eq!(late, Outcome::Refused(Refusal::HomeElsewhere { home: there() }));

    stack.objects.buckets().set_home(&name, Some(here())).await.unwrap();
    assert_eq!(stack.objects.buckets().home_elsewhere(&name), None);
    stack.put(&name, "k", b"y").await.unwrap();
    stack.objects.buckets().set_home(&name, None).await.unwrap();
    assert_eq!(home_of(&stack, &name).await, None);
    stack.put(&name, "k", b"z").await.unwrap();
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_home_moves_only_if_all_datacenters_agree_and_have_all_writes() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let name = stack.bucket("stays").await;
    stack.put(&name, "k", b"x").await.unwrap();
    for (reports, unreachable, said) in [
        (vec![report(false)], false, "has not applied"),
        (Vec::new(), false, "has not applied"), // the home itself did not report
        (vec![report(true)], true, "dc-b"),
    ] {
        *stack.elsewhere.reports.lock() = reports;
        *stack.elsewhere.unreachable.lock() = unreachable;
        let refused = stack.objects.buckets().set_home(&name, Some(there())).await;
        let Err(ObjectError::Unavailable { reason, .. }) = refused else { panic!("{refused:?}") };
        assert!(reason.contains(said), "{reason}");
        assert_eq!(home_of(&stack, &name).await, None);
        // If the other datacenter is unreachable, the write freeze is still lifted here.
        stack.put(&name, "k", b"y").await.unwrap();
    }
    *stack.elsewhere.unreachable.lock() = false;
    // The other datacenter catches up late, but within the time limit.
    *stack.elsewhere.reports.lock() = vec![report(false)];
    *stack.elsewhere.later_reports.lock() = Some(vec![report(true)]);
    stack.objects.buckets().set_home(&name, Some(there())).await.unwrap();
    assert!(is_elsewhere(stack.put(&name, "k", b"z").await));
    for wrong in ["dc-z", "", "DC-B"] {
        let refused = stack.objects.buckets().home_named(wrong);
        assert!(matches!(&refused, Err(ObjectError::InvalidArgument { reason, .. }) if reason.contains("dc-a, dc-b")));
    }
    assert_eq!(
        (stack.objects.buckets().home_named("none").unwrap(), stack.objects.buckets().home_named("dc-b").unwrap()),
        (None, Some(there()))
    );
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_with_a_home_is_created_only_if_the_home_can_be_set() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let name: BucketName = "new".parse().unwrap();
    let settings = || BucketSettings { home: Some(there()), ..BucketSettings::default() };
    *stack.elsewhere.unreachable.lock() = true;
    let refused = stack.objects.buckets().create_bucket(&name, settings(), "owner").await;
    assert!(matches!(refused, Err(ObjectError::Unavailable { .. })), "{refused:?}");
    assert!(matches!(stack.objects.buckets().head_bucket(&name).await, Err(ObjectError::NoSuchBucket(_))));
    *stack.elsewhere.unreachable.lock() = false;
    *stack.elsewhere.reports.lock() = vec![report(true)];
    // The datacenters agree on the home in a background task, not in the task of the request. The request's causal
    // token, which records the newest changes that the client has seen, must still cover the changes that the
    // background task commits.
    let trace = RequestTrace::new(Ack::Local);
    let created = stack.objects.traced(&trace).buckets().create_bucket(&name, settings(), "owner").await;
    let bucket = created.unwrap().bucket;
    assert!(trace.token().iter().any(|(origin, seen)| origin == here() && seen >= bucket.created.timestamp));
    assert!(is_elsewhere(stack.put(&name, "k", b"x").await));
    let again = stack.objects.buckets().create_bucket(&name, settings(), "owner").await.unwrap();
    assert!(again.existed);
    let thief = stack.objects.buckets().create_bucket(&name, settings(), "thief").await;
    assert!(matches!(thief, Err(ObjectError::BucketAlreadyExists(_))), "{thief:?}");

    *stack.elsewhere.reports.lock() = vec![report(true)];
    let trace = RequestTrace::new(Ack::Local);
    stack.objects.traced(&trace).buckets().delete_bucket(&name).await.unwrap();
    let token = trace.token();
    let own = token.iter().find(|(origin, _)| *origin == here());
    assert!(own.is_some_and(|(_, seen)| seen > bucket.created.timestamp), "the token does not cover the deletion");
    stack.stop().await;
}
