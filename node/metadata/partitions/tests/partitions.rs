//! Tests the guarantees of a partition on one node, with real RocksDB, raft and clock.

mod moving;
mod stack;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use meridian_env::{SystemClock, entropy};
use meridian_index::kv::Step;
use meridian_index::{
    BucketOperation, BucketOutcome, BucketRow, BucketSettings, ComparedRow, Condition, Correction, ForeignOutcome,
    Mutation, ObjectBody, ObjectOperation, ObjectOutcome, Operation, Outcome, Refusal, StoredBucket, VersionKind,
    VersionMode, WriteFreezeAttempt, queries, query,
};
use meridian_partitions::{Meta, MetaError};
use meridian_replicator::{Batch, CursorVector, LogEntry, OriginCursor};
use meridian_store::{Column, GroupId, SharedMemory, Store, SyncHook};
use meridian_types::{FeatureLevel, Incarnation, LogPosition, NotInForce, PartitionId, Sequence, Stamp, Timestamp};
use stack::{PARTITION, PARTITIONS, SKEW_MS_MAX, Stack, bucket, datacenter, put, stamp_of};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_proposals_are_logged_in_stamp_order() {
    const WRITERS: usize = 16;
    const PUTS: usize = 40;
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let writers = (0..WRITERS).map(|writer| {
        let meta = stack.meta.clone();
        tokio::spawn(async move {
            let mut last = None;
            for number in 0..PUTS {
                let operation = put(&format!("{writer}/{number}"));
                let outcome = meta.propose(PARTITION, entropy::request_id(), operation, Timestamp::ZERO).await;
                let stamp = stamp_of(outcome.unwrap());
                assert!(last < Some(stamp), "a later call got an earlier stamp");
                last = Some(stamp);
            }
        })
    });
    for writer in futures::future::join_all(writers).await {
        writer.unwrap();
    }
    let log = stack.log();
    assert_eq!(log.len(), WRITERS * PUTS);
    assert!(log.windows(2).all(|pair| pair[0].stamp < pair[1].stamp));
    assert!(log.iter().zip(1..).all(|(entry, sequence)| entry.sequence == Sequence(sequence)));
    stack.stop().await;
}

/// The closed timestamp of the local replication log in `partition`, as known to this node. Every later entry of the
/// log will have a greater timestamp.
fn closed(meta: &Meta, partition: PartitionId) -> Timestamp {
    let view = meta.local_view(partition).unwrap();
    queries::log_head(&view, datacenter(1)).unwrap().closed
}

#[tokio::test]
async fn a_retry_with_the_same_request_id_is_applied_once() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let request = entropy::request_id();
    let propose = || stack.meta.propose(PARTITION, request, put("k"), Timestamp::ZERO);
    let (first, second) = tokio::join!(propose(), propose());
    let first = stamp_of(first.unwrap());
    assert_eq!(stamp_of(second.unwrap()), first);
    // The retry below must not overwrite this newer write (retry-under-request-id).
    stack.put_stamped("k").await;
    assert_eq!(stamp_of(propose().await.unwrap()), first);
    assert_eq!(stack.log().len(), 2);
    let view = stack.meta.read(PARTITION, query::StableMeta {}).await.unwrap().view().unwrap().clone();
    assert!(queries::object(&view, bucket(), &"k".parse().unwrap()).unwrap().unwrap().stamp > first);
    stack.stop().await;
}

#[tokio::test]
async fn a_restart_preserves_writes_and_continues_with_greater_stamps() {
    let directory = tempfile::tempdir().unwrap();
    let mut last = None;
    for life in 0..3 {
        let stack = Stack::start(directory.path()).await;
        assert_eq!(stack.log().len(), life * 5);
        for number in 0..5 {
            let stamp = stack.put_stamped(&format!("{life}/{number}")).await;
            assert!(last < Some(stamp), "{last:?} then {stamp:?}");
            last = Some(stamp);
        }
        let view = stack.meta.read(PARTITION, query::StableMeta {}).await.unwrap().view().unwrap().clone();
        for life in 0..=life {
            let key = format!("{life}/4").parse().unwrap();
            assert!(queries::object(&view, bucket(), &key).unwrap().is_some(), "{key}");
        }
        drop(view);
        stack.stop().await;
    }
}

#[tokio::test]
async fn new_stamps_are_above_the_closed_timestamp() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let at = stack.clock.wall().plus_ms(100);
    assert!(stack.meta.close(PARTITION, at).await.unwrap() >= at);
    assert!(stack.put_stamped("k").await.timestamp > at);
    let later = at.plus_ms(50);
    stack.meta.close_all(later).await.unwrap();
    for partition in stack.meta.partitions() {
        assert!(closed(&stack.meta, partition) >= later, "partition {partition}");
    }
    assert!(stack.meta.close(PARTITION, at).await.unwrap() >= later, "the closed timestamp went back");
    stack.stop().await;
}

#[tokio::test]
async fn chunk_stamps_are_observed_before_the_mutation_is_stamped() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let seen = stack.clock.wall().plus_ms(150);
    let outcome = stack.meta.propose(PARTITION, entropy::request_id(), put("k"), seen).await.unwrap();
    assert!(stamp_of(outcome).timestamp > seen);
    stack.stop().await;
}

#[tokio::test]
async fn a_request_from_a_wrong_clock_does_not_advance_the_clock_of_the_leader() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let seen = stack.clock.wall().plus_ms(600_000);
    let refused = stack.meta.propose(PARTITION, entropy::request_id(), put("k"), seen).await;
    assert!(matches!(refused, Err(MetaError::Clock { .. })), "{refused:?}");
    assert!(stack.put_stamped("k").await.timestamp < seen);
    stack.stop().await;
}

/// A batch of datacenter 2's log with one put, stamped `timestamp`.
fn remote_batch(timestamp: Timestamp) -> Batch {
    let kind = VersionKind::Object(ObjectBody {
        etag: "d41d8cd98f00b204e9800998ecf8427e".to_owned(),
        ..ObjectBody::default()
    });
    let key = "remote".parse().unwrap();
    let entry = LogEntry {
        stamp: Stamp::new(timestamp, datacenter(2)),
        incarnation: Incarnation(0),
        sequence: Sequence(1),
        cursors: CursorVector::new(),
        mutation: Mutation::Object { bucket: bucket(), key, mode: VersionMode::Null, kind }.encode(),
        trace: None,
        requester: None,
        is_decided: false,
    };
    let entries = vec![Bytes::from(entry.encode())];
    Batch { source: datacenter(2), after: LogPosition::start(datacenter(2)), entries, closed: timestamp }
}

#[tokio::test]
async fn skewed_batches_are_not_proposed_and_valid_ones_advance_the_clock() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let skewed = remote_batch(stack.clock.wall().plus_ms(SKEW_MS_MAX + 60_000));
    match stack.meta.apply_remote(PARTITION, skewed).await {
        Err(MetaError::Skewed { ahead_ms }) => {
            assert!((SKEW_MS_MAX + 50_000..=SKEW_MS_MAX + 60_000).contains(&ahead_ms))
        }
        other => panic!("{other:?}"),
    }
    let cursor = |stack: &Stack| queries::cursor(&stack.meta.local_view(PARTITION).unwrap(), datacenter(2)).unwrap();
    assert_eq!(cursor(&stack).position.sequence, Sequence::ZERO);
    assert!(
        stack.put_stamped("k").await.timestamp < stack.clock.wall().plus_ms(SKEW_MS_MAX),
        "the clock must not observe the stamp of the skewed batch"
    );

    let remote = stack.clock.wall().plus_ms(SKEW_MS_MAX / 2);
    let batch = remote_batch(remote);
    assert!(matches!(stack.meta.apply_remote(PARTITION, batch.clone()).await, Ok(ForeignOutcome::Applied(_))));
    assert!(
        matches!(stack.meta.apply_remote(PARTITION, batch).await, Ok(ForeignOutcome::Ignored(_))),
        "a repeated batch was not ignored (entry-never-skipped)"
    );
    assert_eq!(cursor(&stack).position.sequence, Sequence(1));
    assert!(
        stack.put_stamped("remote").await.timestamp > remote,
        "an overwrite must be stamped above the remote write (stamps-only-rise)"
    );
    stack.stop().await;
}

#[tokio::test]
async fn idle_partitions_are_closed_soon_after_activity_elsewhere() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start_with(directory.path(), |config| {
        config.closed_interval_ms = 20;
        config.closed_interval_idle_ms = 3_600_000; // only activity can advance the closed timestamp
    })
    .await;
    let stamp = stack.put_stamped("k").await;
    stack.until(|meta| meta.partitions().all(|partition| closed(meta, partition) >= stamp.timestamp)).await;
    stack.stop().await;
}

#[tokio::test]
async fn partitions_are_closed_soon_after_volume_data_is_written() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start_with(directory.path(), |config| {
        config.closed_interval_ms = 20;
        config.closed_interval_idle_ms = 3_600_000;
    })
    .await;
    let now = stack.clock.next_waiting().await.unwrap();
    stack.meta.close_soon();
    stack.until(|meta| closed(meta, PartitionId(1)) >= now).await;
    stack.stop().await;
}

#[tokio::test]
async fn idle_partitions_are_closed_without_any_activity() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start_with(directory.path(), |config| config.closed_interval_idle_ms = 20).await;
    let now = stack.clock.next_waiting().await.unwrap();
    stack.until(|meta| closed(meta, PartitionId(1)) >= now).await;
    stack.stop().await;
}

#[tokio::test]
async fn after_the_wall_clock_is_set_back_writes_are_refused_but_reads_succeed() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start_at(directory.path(), SystemClock::with_offset_ms(3_600_000), |_| {}).await;
    let ahead = stack.put_stamped("k").await;
    stack.stop().await;
    let stack = Stack::start(directory.path()).await;
    let refused = stack.put("k").await;
    assert!(
        matches!(refused, Err(MetaError::Clock { .. })),
        "stamps-below-durable-bound: a write must be refused while the clock is behind earlier stamps: {refused:?}"
    );
    let view = stack.meta.read(PARTITION, query::StableMeta {}).await.unwrap().view().unwrap().clone();
    assert_eq!(queries::object(&view, bucket(), &"k".parse().unwrap()).unwrap().unwrap().stamp, ahead);
    stack.stop().await;
}

// The runtime has one thread, so the queue fills before the proposer can run.
#[tokio::test]
async fn a_full_queue_rejects_new_proposals_but_queued_proposals_are_applied() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let keys: Vec<_> = (0..20_000).map(|number| format!("{number:05}")).collect();
    let outcomes = futures::future::join_all(keys.iter().map(|key| stack.put(key))).await;
    let stored =
        outcomes.iter().filter(|outcome| matches!(outcome, Ok(Outcome::Object(ObjectOutcome::Stored { .. })))).count();
    let busy = outcomes.iter().filter(|outcome| matches!(outcome, Err(MetaError::Busy { .. }))).count();
    assert!(stored >= 1000 && busy > 0, "{stored} stored, {busy} refused");
    assert_eq!(stored + busy, keys.len());
    let stamps: BTreeSet<_> =
        outcomes.into_iter().filter_map(Result::ok).map(|outcome| stamp_of(outcome).timestamp).collect();
    assert_eq!(stamps.len(), stored, "two mutations have the same stamp");
    assert_eq!(stack.log().len(), stored, "the log must contain exactly the accepted proposals");
    stack.stop().await;
}

#[tokio::test]
async fn invalid_proposals_are_rejected_with_the_reason() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let unknown = PartitionId(PARTITIONS);
    assert_eq!(
        stack.meta.query(unknown, query::StableMeta {}).await.err(),
        Some(MetaError::NoSuchPartition { partition: unknown })
    );
    let body = ObjectBody {
        etag: "d41d8cd98f00b204e9800998ecf8427e".to_owned(),
        attributes: meridian_index::Attributes { content_type: Some("x".repeat(4 << 20)), ..Default::default() },
        ..ObjectBody::default()
    };
    let (bucket, key) = (bucket(), "k".parse().unwrap());
    let large = ObjectOperation::Put { bucket, key, mode: VersionMode::Null, body, condition: Condition::None };
    let outcome = stack.meta.propose(PARTITION, entropy::request_id(), large, Timestamp::ZERO).await;
    assert!(matches!(outcome, Err(MetaError::TooLarge { .. })), "{outcome:?}");
    stack.meta.shutdown().await;
    assert_eq!(stack.put("k").await, Err(MetaError::Stopped));
    stack.stop().await;
}

#[tokio::test]
async fn after_a_failed_sync_all_proposals_fail_immediately_with_the_cause() {
    let (directory, failing) = (tempfile::tempdir().unwrap(), Arc::new(AtomicBool::new(false)));
    let fails = failing.clone();
    let hook: SyncHook = Arc::new(move || match fails.load(Ordering::Relaxed) {
        true => Err("injected".to_owned()),
        false => Ok(()),
    });
    let stack = Stack::start_syncing(directory.path(), SystemClock::new(), |_| {}, Some(hook)).await;
    stack.put_stamped("before").await;
    failing.store(true, Ordering::Relaxed);
    let lost = stack.put("lost").await;
    assert_eq!(lost, Err(MetaError::Unknown { partition: PARTITION }), "a failed sync must give an unknown outcome");

    let began = Instant::now();
    let is_said = |error: Option<MetaError>| {
        matches!(
            &error,
            Some(MetaError::DiskFailed { reason, .. }) if reason.contains("injected")
        )
    };
    assert!(is_said(stack.put("after").await.err()));
    assert!(is_said(stack.meta.query(PARTITION, query::StableMeta {}).await.err()));
    assert!(
        is_said(stack.meta.query(PartitionId::CATALOG, query::StableMeta {}).await.err()),
        "a catalog read must fail too"
    );
    assert!(is_said(stack.meta.close(PARTITION, stack.clock.wall()).await.err()));
    assert!(began.elapsed() < Duration::from_secs(1), "{:?}", began.elapsed());
    stack.stop().await;
}

#[tokio::test]
async fn the_catalog_is_a_partition_and_a_write_freeze_affects_one_bucket() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let name: meridian_types::BucketName = "photos".parse().unwrap();
    let (settings, owner) = (BucketSettings::default(), "root".to_owned());
    let create = Operation::Bucket(BucketOperation::Create { name: name.clone(), settings, owner });
    let created =
        stack.meta.propose(PartitionId::CATALOG, entropy::request_id(), create, Timestamp::ZERO).await.unwrap();
    assert!(matches!(created, Outcome::Bucket(BucketOutcome::Created { existed: false, .. })));
    let view = stack.meta.read(PartitionId::CATALOG, query::StableMeta {}).await.unwrap().view().unwrap().clone();
    assert_eq!(queries::bucket(&view, &name).unwrap().unwrap().owner, "root");

    let attempt = WriteFreezeAttempt { datacenter: datacenter(1), attempt: entropy::request_id() };
    stack.meta.write_freeze(PARTITION, bucket(), attempt, true).await.unwrap();
    assert_eq!(stack.put("k").await, Ok(Outcome::Refused(Refusal::Frozen)));
    stack.meta.write_freeze(PARTITION, bucket(), attempt, false).await.unwrap();
    stack.put_stamped("k").await;
    stack.stop().await;
}

#[tokio::test]
async fn a_new_feature_is_refused_until_its_level_is_in_force_and_the_level_survives_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    let name: meridian_types::BucketName = "photos".parse().unwrap();
    let create = BucketOperation::Create { name: name.clone(), settings: Default::default(), owner: "root".to_owned() };
    stack.meta.propose(PartitionId::CATALOG, entropy::request_id(), create, Timestamp::ZERO).await.unwrap();
    let read =
        async |meta: &Meta| meta.query(PartitionId::CATALOG, query::Bucket { name: name.clone() }).await.unwrap();
    let row = BucketRow { artificial: Some(Timestamp::ZERO), ..read(&stack.meta).await.unwrap() };
    let stored = StoredBucket { row: row.clone(), origin: OriginCursor::ZERO, cursors: CursorVector::default() };
    let corrections = vec![Correction { row: ComparedRow::Bucket(Box::new(stored)), settled: Timestamp::ZERO }];

    stack.meta.raise_feature_level(FeatureLevel::NEWEST);
    let refusal = stack.meta.correct(PartitionId::CATALOG, corrections.clone()).await.unwrap_err();
    let expected = NotInForce { needed: FeatureLevel::ARTIFICIAL, in_force: FeatureLevel::NEWEST };
    assert_eq!(refusal, MetaError::NotInForce(expected));
    assert!(refusal.to_string().contains("upgrade every node"), "{refusal}");
    assert_eq!(read(&stack.meta).await.unwrap().artificial, None);

    stack.meta.raise_feature_level(FeatureLevel::ARTIFICIAL);
    stack.meta.correct(PartitionId::CATALOG, corrections).await.unwrap();
    assert_eq!(read(&stack.meta).await, Some(row));
    stack.stop().await;

    let stack = Stack::start(directory.path()).await;
    stack.meta.raise_feature_level(FeatureLevel::FIRST); // the other datacenters have not reported
    assert_eq!(stack.meta.feature_level(), FeatureLevel::ARTIFICIAL);
    stack.stop().await;
}

#[tokio::test]
async fn the_other_partitions_start_if_the_state_of_one_is_damaged() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start(directory.path()).await;
    stack.put_stamped("key").await;
    stack.stop().await;
    // Writes the rows of one partition again. The next opening moves them into a table of their own.
    let (path, group) = (directory.path().join("db"), GroupId::partition(PARTITION));
    let open = || Store::open(&path, &SharedMemory::new(8 << 20, 8 << 20)).unwrap();
    let store = open();
    let mut batch = store.batch();
    let copied = store.scan(Column::State, group, b"", &[0xff], &mut |key, value| {
        batch.put(Column::State, group, key, value);
        Step::Next
    });
    copied.and(store.write(batch)).unwrap();
    drop(store);
    drop(open());
    let files = std::fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path());
    let table = files.filter(|file| file.extension().is_some_and(|ending| ending == "sst")).max().unwrap();
    let mut bytes = std::fs::read(&table).unwrap();
    bytes[0] ^= 4;
    std::fs::write(table, bytes).unwrap();

    let stack = Stack::start(directory.path()).await;
    let refused = stack.meta.propose(PARTITION, entropy::request_id(), put("key"), Timestamp::ZERO).await;
    assert!(matches!(refused, Err(MetaError::Damaged { .. })), "{refused:?}");
    stamp_of(stack.meta.propose(PartitionId(1), entropy::request_id(), put("key"), Timestamp::ZERO).await.unwrap());
    stack.stop().await;
}
