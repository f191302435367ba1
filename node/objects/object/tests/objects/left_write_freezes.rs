//! A write freeze blocks a bucket's writes during an attempt to delete the bucket or to move its home. These tests
//! cover freezes that remain because the node that coordinated the attempt has failed. A frozen partition lifts its own
//! freeze, but only after it has learned that the attempt can no longer commit (freeze-bucket-everywhere).

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::stack::{Stack, here};
use meridian_index::{
    BucketHome, BucketOperation, BucketOutcome, Draft, ObjectOperation, Operation, Outcome, Refusal,
    WriteFreezeAttempt, WriteFreezeOutcome, queries,
};
use meridian_object::{ObjectError, SettingChange, WriteFreezeStep, freeze_bucket};
use meridian_types::{BucketId, BucketName, DatacenterId, PartitionId, RequestId, Stamp, Timestamp};
use meridian_workers::Workers;
use tempfile::tempdir;

const WAIT: Duration = Duration::from_secs(60);

fn there() -> DatacenterId {
    DatacenterId::new(2).unwrap()
}

/// An attempt that this node began before it was last restarted.
fn own_attempt() -> WriteFreezeAttempt {
    let mut name = [9; 16];
    name[..4].copy_from_slice(&1_u32.to_be_bytes());
    WriteFreezeAttempt { datacenter: here(), attempt: RequestId(name) }
}

fn keep_lifting(stack: &Stack) -> Workers {
    let workers = Workers::for_tests();
    stack.objects.start_workers(&workers);
    workers
}

/// Retries a write until the bucket is no longer frozen, and returns the result.
async fn put_once_lifted(stack: &Stack, name: &BucketName) -> Result<(), ObjectError> {
    let started = Instant::now();
    loop {
        match stack.put(name, "k", b"x").await {
            Err(ObjectError::BucketFrozen(_)) => assert!(started.elapsed() < WAIT, "the write freeze is not lifted"),
            outcome => return outcome.map(drop),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn leave_behind(stack: &Stack, bucket: BucketId) {
    stack.meta.write_freeze(PartitionId::CATALOG, bucket, own_attempt(), true).await.unwrap();
    freeze_bucket(&stack.meta, here(), bucket, own_attempt(), WriteFreezeStep::Raise).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_whose_coordinator_crashed_is_abandoned() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let name = stack.bucket("left").await;
    let id = stack.objects.buckets().head_bucket(&name).await.unwrap().id;
    leave_behind(&stack, id).await;
    assert!(matches!(stack.put(&name, "k", b"x").await, Err(ObjectError::BucketFrozen(_))));
    let lifting = keep_lifting(&stack);
    put_once_lifted(&stack, &name).await.unwrap();
    // The coordinator's commit was in progress when the coordinator failed, and arrives now.
    let delete = BucketOperation::Delete { name: name.clone(), bucket: id };
    let operation = Draft::under_write_freeze(delete, id, own_attempt());
    let late = stack.meta.propose(PartitionId::CATALOG, RequestId([8; 16]), operation, Timestamp::ZERO).await;
    assert_eq!(late.unwrap(), Outcome::Refused(Refusal::Frozen));
    assert_eq!(stack.get(&name, "k").await.unwrap(), b"x");
    lifting.stop();
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_committed_move_is_applied_to_every_partition() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let name = stack.bucket("moved").await;
    let id = stack.objects.buckets().head_bucket(&name).await.unwrap().id;
    leave_behind(&stack, id).await;
    let change = BucketOperation::Change { bucket: id, change: SettingChange::Home(Some(there())) };
    let operation = Draft::under_write_freeze(change, id, own_attempt());
    let committed = stack.meta.propose(PartitionId::CATALOG, RequestId([8; 16]), operation, Timestamp::ZERO).await;
    assert_eq!(committed.unwrap(), Outcome::Bucket(BucketOutcome::Updated));
    let lifting = keep_lifting(&stack);
    // Propose directly to the partitions. A normal write would not reach them: it is refused first, because the catalog
    // names another datacenter as the bucket's home.
    let started = Instant::now();
    for number in 0..=u8::MAX {
        let key = crate::stack::key(&format!("k{number}"));
        let partition = meridian_types::partition_of(id, &key, crate::stack::PARTITIONS);
        loop {
            let (mode, condition) = (meridian_index::VersionMode::Null, meridian_index::Condition::None);
            let delete = Operation::Object(ObjectOperation::Delete { bucket: id, key: key.clone(), mode, condition });
            let request = meridian_env::entropy::request_id();
            match stack.meta.propose(partition, request, delete, Timestamp::ZERO).await.unwrap() {
                Outcome::Refused(Refusal::Frozen) => {
                    assert!(started.elapsed() < WAIT, "the write freeze is not lifted")
                }
                outcome => {
                    assert_eq!(outcome, Outcome::Refused(Refusal::HomeElsewhere { home: there() }));
                    break;
                }
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    lifting.stop();
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_freeze_from_another_datacenter_lasts_until_the_attempt_is_reported_as_over() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let name = stack.bucket("queried").await;
    let id = stack.objects.buckets().head_bucket(&name).await.unwrap().id;
    let attempt = WriteFreezeAttempt { datacenter: there(), attempt: RequestId([3; 16]) };
    freeze_bucket(&stack.meta, here(), id, attempt, WriteFreezeStep::Raise).await.unwrap();
    let lifting = keep_lifting(&stack);
    for outcome in [None, Some(WriteFreezeOutcome::Undecided), Some(WriteFreezeOutcome::Deleted)] {
        *stack.elsewhere.outcome.lock() = outcome;
        let (queried, started) = (|| stack.elsewhere.outcomes_queried.load(Ordering::SeqCst), Instant::now());
        // Wait for three queries. The third proves that a response with the new outcome has been processed.
        let until = queried() + 3;
        while queried() < until {
            assert!(started.elapsed() < WAIT, "the outcome is not queried");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert!(matches!(stack.put(&name, "k", b"x").await, Err(ObjectError::BucketFrozen(_))), "{outcome:?}");
    }
    let changed = Stamp::new(Timestamp::from_raw(5), there());
    let home = Some(BucketHome { changed, datacenter: Some(here()) });
    *stack.elsewhere.outcome.lock() = Some(WriteFreezeOutcome::Over { home });
    put_once_lifted(&stack, &name).await.unwrap();
    lifting.stop();
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn write_freezes_of_deleted_buckets_stay_and_are_not_checked_again() {
    let directory = tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let mut deleted = Vec::new();
    for name in ["one", "two", "three"] {
        let name = stack.bucket(name).await;
        deleted.push(stack.objects.buckets().head_bucket(&name).await.unwrap().id);
        stack.objects.buckets().delete_bucket(&name).await.unwrap();
    }
    let partitions = || stack.meta.partitions().filter(|partition| !partition.is_catalog());
    let open = || -> usize {
        let views = partitions().map(|partition| stack.meta.local_view(partition).unwrap());
        views.map(|view| queries::open_write_freezes(&view, None, usize::MAX).unwrap().write_freezes.len()).sum()
    };
    assert_eq!(open(), deleted.len() * usize::from(crate::stack::PARTITIONS));
    let lifting = keep_lifting(&stack);
    let started = Instant::now();
    while open() > 0 {
        assert!(started.elapsed() < WAIT, "the write freezes of deleted buckets are still open");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for partition in partitions() {
        let view = stack.meta.local_view(partition).unwrap();
        assert!(deleted.iter().all(|bucket| queries::is_frozen(&view, *bucket).unwrap()));
    }
    lifting.stop();
    stack.stop().await;
}
