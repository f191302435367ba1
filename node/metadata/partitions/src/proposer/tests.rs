//! Tests the proposer on a real raft group. The tests also write to the raft log directly, as a previous leader would.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_env::{ClockConfig, SystemClock};
use meridian_index::{
    Condition, IndexMachine, ObjectBody, ObjectOperation, ObjectOutcome, Operation, Outcome, VersionMode,
};
use meridian_raft::{HostConfig, PeerChannels, RaftHost};
use meridian_store::{SharedMemory, Store};
use meridian_types::{BucketId, ClusterId, Incarnation, NodeId, Sequence};
use meridian_wire::LocalNode;
use tokio::sync::Semaphore;
use tonic::transport::Channel;

use super::*;

const PARTITION: PartitionId = PartitionId(0);

struct Alone;

impl PeerChannels for Alone {
    fn channel(&self, _node: NodeId) -> Option<Channel> {
        None
    }
}

struct Fixture {
    group: Group,
    clock: Arc<HybridClock>,
    queue: mpsc::Sender<Queued>,
    workers: Workers,
    task: tokio::task::JoinHandle<()>,
    host: Arc<RaftHost>,
    _directory: tempfile::TempDir,
}

fn datacenter() -> DatacenterId {
    DatacenterId::new(1).unwrap()
}

impl Fixture {
    async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(&directory.path().join("db"), &SharedMemory::new(8 << 20, 8 << 20)).unwrap();
        let skew = ClockConfig { skew_ms_max: 500 };
        let clock = HybridClock::open(&directory.path().join("clock"), Arc::new(SystemClock::new()), skew).unwrap();
        let local = LocalNode { cluster: ClusterId([1; 16]), datacenter: datacenter(), node: NodeId(1) };
        let timings =
            HostConfig { heartbeat_ms: 50, election_ms_min: 100, election_ms_max: 200, ..HostConfig::new(local) };
        let host = RaftHost::new(timings, store, Arc::new(Alone), &Workers::for_tests());
        let machine = Arc::new(IndexMachine { datacenter: datacenter(), partition: PARTITION });
        let members = BTreeSet::from([NodeId(1)]);
        let group = host.start_group(GroupId::partition(PARTITION), machine, members).await.unwrap();
        let (queue, receiver) = mpsc::channel(64);
        let workers = Workers::for_tests();
        let activity = Arc::new(Notify::new());
        let proposer = Proposer::new(
            datacenter(),
            group.clone(),
            clock.clone(),
            receiver,
            activity,
            workers.clone(),
            Default::default(),
        );
        let task = tokio::spawn(proposer.run());
        Self { group, clock, queue, workers, task, host, _directory: directory }
    }

    async fn serving(&self) {
        let mut leadership = self.group.leadership();
        let waited = tokio::time::timeout(Duration::from_secs(20), leadership.wait_for(|known| known.serving)).await;
        waited.unwrap().unwrap();
    }

    fn enqueue(&self, key: &str) -> oneshot::Receiver<Result<Outcome, MetaError>> {
        let (reply, response) = oneshot::channel();
        let share = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        let caller = Caller { reply, deadline: Instant::now() + Duration::from_secs(20), _share: share, needle: None };
        let body = ObjectBody { etag: "d41d8cd98f00b204e9800998ecf8427e".to_owned(), ..ObjectBody::default() };
        let (bucket, key) = (BucketId([7; 16]), key.parse().unwrap());
        let operation = Operation::Object(ObjectOperation::Put {
            bucket,
            key,
            mode: VersionMode::Null,
            body,
            condition: Condition::None,
        });
        let request = meridian_env::entropy::request_id();
        let work = Work::Local(Box::new(Waiting {
            request,
            draft: operation.into(),
            chunk_stamp_max: Timestamp::ZERO,
            size: 100,
            caller,
        }));
        self.queue.try_send((PARTITION, work)).map_err(|_| "queue").unwrap();
        response
    }

    async fn put(&self, key: &str) -> Result<Timestamp, MetaError> {
        self.enqueue(key).await.unwrap().map(|outcome| match outcome {
            Outcome::Object(ObjectOutcome::Stored { stamp, .. }) => stamp.timestamp,
            other => panic!("{other:?}"),
        })
    }

    fn log(&self) -> Vec<LogEntry> {
        let entries =
            queries::log_entries(&self.group.view(), datacenter(), Incarnation(0), Sequence(1), usize::MAX, usize::MAX);
        entries.unwrap().iter().map(|entry| LogEntry::decode(entry).unwrap()).collect()
    }

    async fn end(self) {
        self.workers.stop();
        self.task.await.unwrap();
        self.host.shutdown().await;
    }
}

#[tokio::test]
async fn requests_with_a_refused_stamp_are_stamped_again() {
    let fixture = Fixture::new().await;
    fixture.serving().await;
    fixture.put("before").await.unwrap();
    // After a `Close` command, the partition refuses writes that are stamped at or below the command's timestamp.
    // Simulate another leader that has committed such a command with a timestamp ahead of this node's clock.
    let above = fixture.clock.last().plus_ms(150);
    let closed = fixture.group.propose(Command::Close(above).encode()).await.unwrap();
    assert_eq!(Response::decode(&closed).unwrap(), Response::Closed(above));
    assert!(fixture.clock.last() < above, "test setup: the clock has already passed the closed timestamp");

    let responses: Vec<_> = (0..10).map(|number| fixture.enqueue(&format!("after/{number}"))).collect();
    for response in responses {
        let outcome = response.await.unwrap();
        assert!(matches!(outcome, Ok(Outcome::Object(ObjectOutcome::Stored { stamp, .. })) if stamp.timestamp > above));
    }
    let log = fixture.log();
    assert_eq!(log.len(), 11, "each request must be logged exactly once");
    assert!(log.windows(2).all(|pair| pair[0].stamp < pair[1].stamp));
    fixture.end().await;
}

#[tokio::test]
async fn no_proposal_is_stamped_before_the_node_serves_as_leader() {
    let fixture = Fixture::new().await;
    let before = fixture.clock.last();
    let mut served_first = false;
    match fixture.put("early").await {
        Err(MetaError::NotLeader { .. }) => assert_eq!(fixture.clock.last(), before, "a refused put took a stamp"),
        Ok(_) => served_first = true, // the election finished before this put
        Err(other) => panic!("{other:?}"),
    }
    fixture.serving().await;
    fixture.put("later").await.unwrap();
    assert_eq!(fixture.log().len(), 1 + usize::from(served_first));
    fixture.end().await;
}

#[tokio::test]
async fn proposals_of_cancelled_callers_are_not_stamped() {
    let fixture = Fixture::new().await;
    fixture.serving().await;
    // The runtime has one thread, so the caller cancels before the proposer can run.
    drop(fixture.enqueue("gone"));
    fixture.put("here").await.unwrap();
    assert_eq!(fixture.log().len(), 1);
    fixture.end().await;
}

#[tokio::test]
async fn queued_proposals_fail_with_stopped_when_the_proposer_stops() {
    let fixture = Fixture::new().await;
    fixture.serving().await;
    fixture.workers.stop();
    let response = fixture.enqueue("late");
    assert_eq!(response.await.unwrap(), Err(MetaError::Stopped));
    fixture.end().await;
}

#[tokio::test]
async fn a_write_is_stamped_above_the_snapshot_unless_the_pause_has_lapsed() {
    let (fixture, bucket) = (Fixture::new().await, BucketId([7; 16]));
    fixture.serving().await;
    for lapses in [false, true] {
        let (before, (reply, paused)) = (fixture.put("before").await.unwrap(), oneshot::channel());
        assert!(fixture.queue.try_send((PARTITION, Work::Pause { bucket, reply })).is_ok());
        let began = paused.await.unwrap().unwrap();
        if lapses {
            fixture.put("waits for the lapse").await.unwrap();
        }
        let (write, at, (reply, resumed)) = (fixture.enqueue("after"), began.plus_ms(200), oneshot::channel());
        assert!(fixture.queue.try_send((PARTITION, Work::Resume { bucket, began, at, reply })).is_ok());
        assert!(began > before);
        assert_eq!(resumed.await.unwrap().is_err(), lapses);
        let outcome = write.await.unwrap();
        assert!(matches!(outcome, Ok(Outcome::Object(ObjectOutcome::Stored { stamp, .. })) if stamp.timestamp > at));
    }
    fixture.end().await;
}
