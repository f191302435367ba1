//! Tests bucket operations on a real single-node stack, including their requests to other datacenters. The other
//! datacenters are simulated.

use crate::stack::{PARTITIONS, Stack, collect, delete_item, get_request, here, key, pattern};
use bytes::Bytes;
use meridian_index::{WriteFreezeAttempt, queries};
use meridian_object::{
    BucketSettings, ObjectError, StreamError, WriteFreezePosition, WriteFreezeReport, WriteFreezeStep, freeze_bucket,
};
use meridian_types::limits::CHUNK_SIZE_MAX;
use meridian_types::{
    BucketName, DatacenterId, EntryHash, Fid, Incarnation, PartitionId, RequestId, Sequence, partition_of,
};
use tempfile::tempdir;

fn elsewhere(empty: bool) -> WriteFreezeReport {
    WriteFreezeReport { datacenter: DatacenterId::new(2).unwrap(), empty, positions: Vec::new(), applied: Vec::new() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_not_served_from_another_bucket_than_the_one_that_it_has_found() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let name = stack.bucket("mine").await;
    let request = stack.objects.traced(&meridian_object::RequestTrace::new(meridian_object::Ack::Local));
    request.buckets().head_bucket(&name).await.unwrap();
    stack.objects.buckets().delete_bucket(&name).await.unwrap();
    stack.objects.buckets().create_bucket(&name, BucketSettings::default(), "another owner").await.unwrap();
    stack.put(&name, "k", b"private").await.unwrap();
    assert!(matches!(request.delete(&name, delete_item("k")).await, Err(ObjectError::Busy(_))));
    assert!(stack.get(&name, "k").await.is_ok());
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn buckets_are_created_once_and_belong_to_their_owner() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let name = stack.bucket("mine").await;
    let again = stack.objects.buckets().create_bucket(&name, BucketSettings::default(), "owner").await.unwrap();
    assert!(again.existed);
    let stolen = stack.objects.buckets().create_bucket(&name, BucketSettings::default(), "thief").await;
    assert!(matches!(stolen, Err(ObjectError::BucketAlreadyExists(_))));
    stack.bucket("another").await;
    let names: Vec<_> = stack
        .objects
        .buckets()
        .list_buckets(Default::default(), usize::MAX, &|_| true)
        .await
        .unwrap()
        .into_iter()
        .map(|row| row.name)
        .collect();
    assert_eq!(names.iter().map(BucketName::as_str).collect::<Vec<_>>(), ["another", "mine"]);
    let settings = BucketSettings { code: Some("010".parse().unwrap()), ..BucketSettings::default() };
    stack.objects.buckets().change_bucket(&name, meridian_index::SettingChange::Code(settings.code)).await.unwrap();
    assert_eq!(stack.objects.buckets().head_bucket(&name).await.unwrap().settings, settings);
    // The write is refused, because a single node can't satisfy this replica code. Redundancy is never silently
    // reduced.
    let refused = stack.put(&name, "k", b"x").await;
    let Err(ObjectError::InvalidArgument { argument: "replication", reason }) = refused else { panic!("{refused:?}") };
    assert!(reason.contains("rack"), "{reason}");
    assert!(matches!(stack.get(&name, "k").await, Err(ObjectError::NoSuchKey { .. })));
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_empty_bucket_is_deleted_and_its_name_can_be_reused() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let name = stack.bucket("short-lived").await;
    let first = stack.objects.buckets().head_bucket(&name).await.unwrap().id;
    stack.put(&name, "k", b"x").await.unwrap();
    assert!(matches!(stack.objects.buckets().delete_bucket(&name).await, Err(ObjectError::BucketNotEmpty(_))));
    assert!(stack.elsewhere.write_freezes.lock().is_empty());
    stack.objects.delete(&name, delete_item("k")).await.unwrap();
    *stack.elsewhere.reports.lock() = vec![elsewhere(true)];
    stack.objects.buckets().delete_bucket(&name).await.unwrap();
    assert_eq!(*stack.elsewhere.write_freezes.lock(), [(first, true)]);
    assert!(matches!(stack.objects.buckets().head_bucket(&name).await, Err(ObjectError::NoSuchBucket(_))));
    assert!(matches!(stack.put(&name, "k", b"x").await, Err(ObjectError::NoSuchBucket(_))));
    assert!(matches!(stack.objects.buckets().delete_bucket(&name).await, Err(ObjectError::NoSuchBucket(_))));
    stack.bucket("short-lived").await;
    assert_ne!(stack.objects.buckets().head_bucket(&name).await.unwrap().id, first);
    stack.put(&name, "k", b"new").await.unwrap();
    assert_eq!(stack.get(&name, "k").await.unwrap(), b"new");
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_bucket_deletion_ends_all_its_write_freezes() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let name = stack.bucket("kept").await;
    let id = stack.objects.buckets().head_bucket(&name).await.unwrap().id;
    // Another datacenter keeps reporting that the bucket is not empty, although this datacenter has no log entries of
    // that datacenter left to apply. The deletion assumes that the other datacenter lags, waits for it, and times out.
    *stack.elsewhere.reports.lock() = vec![elsewhere(true), elsewhere(false)];
    let outcome = stack.objects.buckets().delete_bucket(&name).await;
    assert!(matches!(outcome, Err(ObjectError::Unavailable { .. })), "{outcome:?}");
    assert_eq!(
        stack.elsewhere.write_freezes.lock().iter().filter(|write_freeze| **write_freeze == (id, false)).count(),
        1
    );
    assert_eq!(stack.elsewhere.write_freezes.lock().last(), Some(&(id, false)));
    stack.put(&name, "k", b"x").await.unwrap();
    stack.objects.delete(&name, delete_item("k")).await.unwrap();

    *stack.elsewhere.unreachable.lock() = true;
    let outcome = stack.objects.buckets().delete_bucket(&name).await;
    let Err(ObjectError::Unavailable { reason, .. }) = outcome else { panic!("{outcome:?}") };
    assert!(reason.contains("dc-b"), "{reason}");
    stack.put(&name, "k", b"x").await.unwrap();
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bucket_deletion_waits_until_all_datacenters_have_applied_the_object_deletes() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let name = stack.bucket("emptied").await;
    let id = stack.objects.buckets().head_bucket(&name).await.unwrap().id;
    *stack.elsewhere.reports.lock() = vec![elsewhere(false)];
    *stack.elsewhere.later_reports.lock() = Some(vec![elsewhere(true)]);
    stack.objects.buckets().delete_bucket(&name).await.unwrap();
    assert_eq!(*stack.elsewhere.write_freezes.lock(), [(id, true), (id, true)]);
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_buckets_reject_mutations() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let name = stack.bucket("frozen").await;
    stack.put(&name, "k", b"x").await.unwrap();
    let id = stack.objects.buckets().head_bucket(&name).await.unwrap().id;
    let attempt = WriteFreezeAttempt { datacenter: here(), attempt: RequestId([7; 16]) };
    let report = freeze_bucket(&stack.meta, here(), id, attempt, WriteFreezeStep::Raise).await.unwrap();
    assert!(!report.empty);
    assert_eq!(report.positions.len(), usize::from(PARTITIONS) + 1, "wrong number of partitions plus catalog");
    let written = partition_of(id, &key("k"), PARTITIONS);
    let of_objects = report.positions.into_iter().filter(|position| !position.partition.is_catalog());
    for WriteFreezePosition { partition, sequence, .. } in of_objects {
        assert_eq!(sequence, Sequence(u64::from(partition == written)));
    }
    assert!(matches!(stack.put(&name, "new", b"x").await, Err(ObjectError::BucketFrozen(_))));
    assert_eq!(stack.get(&name, "k").await.unwrap(), b"x");
    freeze_bucket(&stack.meta, here(), id, attempt, WriteFreezeStep::Lift).await.unwrap();
    stack.put(&name, "new", b"x").await.unwrap();
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bucket_deletion_waits_for_the_logs_of_other_datacenters() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let name = stack.bucket("waiting").await;
    let position = WriteFreezePosition {
        partition: PartitionId(1),
        incarnation: Incarnation(0),
        sequence: Sequence(5),
        hash: EntryHash::START,
    };
    *stack.elsewhere.reports.lock() = vec![WriteFreezeReport { positions: vec![position], ..elsewhere(true) }];
    // No entry of the other datacenter's log ever arrives here: the deletion is abandoned, and the write freeze is
    // lifted.
    let outcome = stack.objects.buckets().delete_bucket(&name).await;
    assert!(matches!(outcome, Err(ObjectError::Unavailable { .. })), "{outcome:?}");
    stack.put(&name, "k", b"x").await.unwrap();
    stack.stop().await;
}

/// The chunks of an object, from its row.
async fn chunks(stack: &Stack, bucket: &BucketName, name: &str) -> Vec<Fid> {
    let id = stack.objects.buckets().head_bucket(bucket).await.unwrap().id;
    let view = stack.meta.local_view(partition_of(id, &key(name), PARTITIONS)).unwrap();
    let version = queries::object(&view, id, &key(name)).unwrap().unwrap();
    version.body().unwrap().chunks.iter().flat_map(|chunk| chunk.fids()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_chunks_are_read_from_other_datacenters_or_cause_an_error() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let bucket = stack.bucket("proxied").await;
    let data = pattern(2 * CHUNK_SIZE_MAX, 6);
    stack.put(&bucket, "k", &data).await.unwrap();
    let fids = chunks(&stack, &bucket, "k").await;
    assert_eq!(fids.len(), 2);

    // The second chunk is missing: the response starts, and its body must then end with an error instead of being
    // silently truncated.
    stack.volumes.delete(fids[1]).await.unwrap();
    *stack.elsewhere.unreachable.lock() = true;
    let outcome = stack.objects.get(get_request(&bucket, "k")).await.unwrap();
    assert!(matches!(collect(outcome.body).await, Err(StreamError::Storage(_))));
    *stack.elsewhere.unreachable.lock() = false;
    stack.elsewhere.needles.lock().insert(fids[1], Bytes::copy_from_slice(&data[CHUNK_SIZE_MAX..]));
    assert!(stack.get(&bucket, "k").await.unwrap() == data);
    assert!(stack.elsewhere.fetches.lock().iter().all(|(fid, _)| *fid == fids[1]));

    stack.volumes.delete(fids[0]).await.unwrap();
    for unreachable in [true, false] {
        *stack.elsewhere.unreachable.lock() = unreachable;
        let outcome = stack.objects.get(get_request(&bucket, "k")).await;
        let Err(ObjectError::Unavailable { reason, retry_after_s, .. }) = outcome.map(|_| ()) else {
            panic!("no error")
        };
        assert!(retry_after_s > 0 && reason.contains(if unreachable { "dc-b" } else { "nowhere" }), "{reason}");
    }
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_waiting_for_remote_acknowledgement_are_bounded() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let turn = || stack.objects.acks().ack(Some(b"remote"));
    let mut turns: Vec<_> = (0..).map_while(|_| stack.objects.acks().ack_for_stranger(Some(b"remote")).ok()).collect();
    assert_eq!(turns.len(), 512);
    turns.extend((0..512).map(|_| turn().unwrap()));
    assert!(matches!(turn(), Err(ObjectError::Busy(_))));
    assert!(
        stack.objects.acks().ack(Some(b"local")).is_ok() && stack.objects.acks().ack(None).is_ok(),
        "local acknowledgements need no slot"
    );
    turns.pop();
    assert!(turn().is_ok());
    assert!(matches!(stack.objects.acks().ack(Some(b"all")), Err(ObjectError::InvalidArgument { .. })));
    stack.stop().await;
}
