//! Three datacenters write the same keys while links are cut, silent, slow and flapping. The production replication
//! code carries log entries by gRPC and bytes by HTTP/1.1, until all datacenters have the same data.
//!
//! The test checks that each datacenter acknowledges every write at once, whatever the links do (check C8 in
//! docs/rules.md). The winning write of a key is the acknowledged write with the greatest stamp (timestamp). After the
//! links are repaired, every datacenter must show the winning write of each key (checks C2 and C3) and have a local
//! copy of its bytes. All datacenters must also list the same conflicts. The same seed gives the same plan of writes
//! and faults, the same responses and the same winning writes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use meridian_admin_api::{LagState, WaitRequest};
use meridian_env::ManualClock;
use meridian_object::{
    Attributes, BucketSettings, Condition, DeleteItem, GetRequest, ListRequest, Preconditions, PutRequest,
};
use meridian_replication::ConflictQuery;
use meridian_types::{BucketName, Stamp};
use parking_lot::Mutex;

use crate::datacenter::{Datacenter, Taken};
use crate::network::{NAMES, NOW_MS, Outcome, identities};
use crate::plan::{Act, Fault, KEYS, Operation, Plan, content};

/// Virtual time advances in steps of this length.
const TICK: Duration = Duration::from_millis(2);
/// The real time that the simulation sleeps after each step. The disk threads run in real time. Without this sleep,
/// virtual time would run ahead of them, and the disks would seem slow.
const DISKS: Duration = Duration::from_micros(120);
/// While a write is in progress, the simulation sleeps for `DISKS_WRITING` instead of `DISKS`. Once that write has
/// taken more than `STALLED`, the simulation sleeps for `DISKS_STALLED`. These sleeps are longer, so that a busy test
/// machine does not look like a slow disk.
const DISKS_WRITING: Duration = Duration::from_micros(500);
const DISKS_STALLED: Duration = Duration::from_millis(5);
const STALLED: Duration = Duration::from_millis(50);
/// How long a datacenter may take for a local write.
const WRITE_MAX: Duration = Duration::from_secs(2);
/// How long replication may take to complete after the last link is repaired.
const HEALED_MAX: Duration = Duration::from_secs(20);
/// The longest virtual time of a run.
const RUN_MAX: Duration = Duration::from_secs(120);
const FLAP: Duration = Duration::from_millis(300);

/// The result of a run.
#[derive(Debug, Default)]
struct Trace {
    /// The ETag of each acknowledged write, by operation number. A delete has `None`.
    replies: BTreeMap<u64, Option<String>>,
    /// What each datacenter lists: key, ETag.
    listed: Vec<Vec<(String, String)>>,
    /// The conflicts that each datacenter lists: the key, and the ETag of the write that lost.
    conflicts: Vec<Vec<(String, Option<String>)>>,
}

/// The winning write of a key: the acknowledged write with the greatest stamp. If that write was a put, the second
/// field contains its operation number and the object size.
type Winner = (Stamp, Option<(u64, usize)>);

/// The state shared by the simulated hosts and the loop that advances the simulation.
#[derive(Default)]
struct Shared {
    trace: Mutex<Trace>,
    /// The winning write of each key.
    winners: Mutex<BTreeMap<&'static str, Winner>>,
    /// When the current write in each datacenter began, in milliseconds since the start of the plan. 0 means that no
    /// write is in progress.
    writing_since: [AtomicU64; NAMES.len()],
    ready: AtomicUsize,
    /// When the plan begins, in virtual milliseconds. The value is 0 until the plan has begun.
    begins_ms: AtomicU64,
    settled: AtomicUsize,
    noted: AtomicUsize,
    /// Set to 1 when all links are cut permanently. From then on a datacenter can read only the bytes that it stores
    /// itself.
    alone: AtomicUsize,
    ended: AtomicUsize,
    /// How often the replication status showed a link as down or relayed during a fault.
    seen_down: AtomicU64,
    healing_ms_max: AtomicU64,
}

fn bucket() -> BucketName {
    "shared".parse().unwrap()
}

async fn until(reached: impl Fn() -> bool) {
    while !reached() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

impl Shared {
    fn plan_time(&self) -> Duration {
        let begins = Duration::from_millis(self.begins_ms.load(Ordering::Relaxed));
        turmoil::sim_elapsed().unwrap().saturating_sub(begins)
    }

    /// How long the loop sleeps in real time after this step, to let the disks work.
    fn pace(&self, now: Duration) -> Duration {
        let since = self.writing_since.iter().map(|since| since.load(Ordering::Relaxed)).filter(|since| *since > 0);
        match since.min() {
            None => DISKS,
            Some(since) if now > Duration::from_millis(since) + STALLED => DISKS_STALLED,
            Some(_) => DISKS_WRITING,
        }
    }

    async fn operate(&self, datacenter: &Datacenter, operation: Operation) {
        tokio::time::sleep(operation.at.saturating_sub(self.plan_time())).await;
        let key = operation.key.parse().unwrap();
        let writing_since = &self.writing_since[operation.datacenter];
        writing_since.store(self.plan_time().as_millis() as u64 + 1, Ordering::Relaxed);
        let (stamp, etag, size) = match operation.act {
            Act::Put(size) => {
                let body = Bytes::from(content(operation.number, size));
                let request = PutRequest {
                    bucket: bucket(),
                    key,
                    attributes: Attributes::default(),
                    body: stream::iter([Ok(body)]).boxed(),
                    length: Some(size as u64),
                    content_md5: None,
                    condition: Condition::None,
                    finish: None,
                };
                let put = tokio::time::timeout(WRITE_MAX, datacenter.objects.put(request)).await;
                let put = put.expect("a local write timed out").unwrap();
                (put.stamp, Some(put.etag), Some(size))
            }
            Act::Delete => {
                let item = DeleteItem { key, version: None, condition: Condition::None, bypass_governance: false };
                let deleted = tokio::time::timeout(WRITE_MAX, datacenter.objects.delete(&bucket(), item)).await;
                (deleted.expect("a local delete timed out").unwrap().stamp, None, None)
            }
        };
        writing_since.store(0, Ordering::Relaxed);
        self.trace.lock().replies.insert(operation.number, etag);
        let won = size.map(|size| (operation.number, size));
        let mut winners = self.winners.lock();
        let winner = winners.entry(operation.key).or_insert((stamp, won));
        if stamp >= winner.0 {
            *winner = (stamp, won);
        }
    }

    /// Waits until this datacenter has the metadata and the bytes of all writes that any datacenter has acknowledged.
    async fn settle(&self, index: usize, datacenter: &Datacenter, plan: &Plan) {
        tokio::time::sleep(plan.length().saturating_sub(self.plan_time())).await;
        let healed = self.plan_time();
        loop {
            let request = WaitRequest {
                until: "now".to_owned(),
                destinations: vec![NAMES[index].to_owned()],
                from: Vec::new(),
                timeout_ms: HEALED_MAX.as_millis() as u64,
            };
            let took = || self.plan_time() - healed;
            match datacenter.replication.progress.waits.wait(&request).await {
                Ok(report) => assert!(report.met, "{}: {:?}", NAMES[index], report.failures),
                // A fault may have broken a connection, and the sender may not have detected this yet. Requests over
                // that connection fail, so retry.
                Err(error) => {
                    assert!(took() < HEALED_MAX, "{}: {error}", NAMES[index]);
                    continue;
                }
            }
            assert!(took() <= HEALED_MAX, "{}: fully replicated only after {:?}", NAMES[index], took());
            self.healing_ms_max.fetch_max(took().as_millis() as u64, Ordering::Relaxed);
            return;
        }
    }

    async fn check_alone(&self, index: usize, datacenter: &Datacenter) {
        let list = ListRequest { bucket: bucket(), prefix: String::new(), delimiter: None, after: None, limit: 100 };
        let listed = datacenter.objects.list(list).await.unwrap().entries;
        let listed: Vec<_> =
            listed.iter().map(|entry| (entry.key.as_str().to_owned(), entry.stamp, entry.etag.clone())).collect();
        let winners = self.winners.lock().clone();
        let visible = winners.iter().filter(|(_, (_, put))| put.is_some());
        let expected: Vec<_> = visible.map(|(key, (stamp, _))| ((*key).to_owned(), *stamp)).collect();
        let shown: Vec<_> = listed.iter().map(|(key, stamp, _)| (key.clone(), *stamp)).collect();
        assert_eq!(shown, expected, "{} does not list the winners", NAMES[index]);
        for (key, (_, put)) in winners {
            let Some((number, size)) = put else { continue };
            let request = GetRequest {
                bucket: bucket(),
                key: key.parse().unwrap(),
                version: None,
                range: None,
                part_number: None,
                preconditions: Preconditions::default(),
            };
            let mut body = datacenter.objects.get(request).await.unwrap().body;
            let mut bytes = Vec::new();
            while let Some(piece) = body.next().await {
                bytes.extend_from_slice(&piece.unwrap());
            }
            assert!(bytes == content(number, size), "{}: {key} has {} bytes that differ", NAMES[index], bytes.len());
        }
        let entries = listed.into_iter().map(|(key, _, etag)| (key, etag)).collect();
        self.trace.lock().listed[index] = entries;
    }

    async fn note_conflicts(&self, index: usize, datacenter: &Datacenter) {
        let query = ConflictQuery { bucket: None, since_ms: None, after: None, limit: 1000 };
        let page = datacenter.replication.inspection.conflicts(&query).await.unwrap();
        assert!(page.next.is_none() && page.not_asked.is_empty(), "{page:?}");
        let losers = page.conflicts.into_iter().map(|conflict| (conflict.key, conflict.lost_etag));
        self.trace.lock().conflicts[index] = losers.collect();
    }

    /// Reads this datacenter's replication status shortly before the end of each fault that cuts a link. Counts how
    /// often the status shows an incoming link as down or relayed.
    async fn watch(&self, index: usize, datacenter: &Datacenter, plan: &Plan) {
        for strike in plan.strikes.iter().filter(|strike| strike.fault.silences()) {
            let soon = strike.to.saturating_sub(Duration::from_millis(100));
            tokio::time::sleep(soon.saturating_sub(self.plan_time())).await;
            let status = datacenter.replication.inspection.status().await;
            // A cut link is shown as `Relayed` if the third datacenter relays the changes, and as `Down` otherwise.
            let is_silent = |state| matches!(state, LagState::Down | LagState::Relayed);
            let down = status.links.iter().any(|link| link.to == NAMES[index] && is_silent(link.state));
            self.seen_down.fetch_add(u64::from(down), Ordering::Relaxed);
        }
    }

    async fn run(&self, index: usize, datacenter: Datacenter, plan: &Plan) -> Outcome {
        if index == 0 {
            datacenter.objects.buckets().create_bucket(&bucket(), BucketSettings::default(), "owner").await?;
        }
        let known = async || {
            datacenter
                .objects
                .buckets()
                .list_buckets(Default::default(), usize::MAX, &|_| true)
                .await
                .is_ok_and(|buckets| !buckets.is_empty())
        };
        while !known().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.ready.fetch_add(1, Ordering::Relaxed);
        until(|| self.begins_ms.load(Ordering::Relaxed) > 0).await;
        let own = plan.operations.iter().filter(|operation| operation.datacenter == index);
        let operate = async {
            for operation in own {
                self.operate(&datacenter, *operation).await;
            }
        };
        tokio::join!(operate, self.watch(index, &datacenter, plan));
        self.settle(index, &datacenter, plan).await;
        self.settled.fetch_add(1, Ordering::Relaxed);
        // A conflict listing includes the conflicts that the other datacenters have recorded. So wait until all
        // datacenters have received all writes.
        until(|| self.settled.load(Ordering::Relaxed) == NAMES.len()).await;
        self.note_conflicts(index, &datacenter).await;
        self.noted.fetch_add(1, Ordering::Relaxed);
        until(|| self.alone.load(Ordering::Relaxed) > 0).await;
        self.check_alone(index, &datacenter).await;
        self.ended.fetch_add(1, Ordering::Relaxed);
        until(|| self.ended.load(Ordering::Relaxed) == NAMES.len()).await;
        datacenter.stop().await;
        Ok(())
    }
}

const LATENCY_MIN: Duration = Duration::from_millis(2);
const LATENCY_MAX: Duration = Duration::from_millis(30);

/// Applies `fault` to its link if `strikes` is true. Otherwise repairs the link.
fn shape(sim: &turmoil::Sim<'_>, fault: Fault, strikes: bool) {
    let pair = |a: usize, b: usize| (NAMES[a], NAMES[b]);
    let cut = |(a, b)| if strikes { sim.partition(a, b) } else { sim.repair(a, b) };
    match fault {
        Fault::Cut(a, b) | Fault::Flapping(a, b) => cut(pair(a, b)),
        Fault::Isolated(a) => (0..NAMES.len()).filter(|b| *b != a).for_each(|b| cut(pair(a, b))),
        Fault::CutOneWay(a, b) if strikes => sim.partition_oneway(NAMES[a], NAMES[b]),
        Fault::CutOneWay(a, b) => sim.repair_oneway(NAMES[a], NAMES[b]),
        Fault::Held(a, b) if strikes => sim.hold(NAMES[a], NAMES[b]),
        Fault::Held(a, b) => sim.release(NAMES[a], NAMES[b]),
        Fault::Slow(a, b, ms) if strikes => {
            sim.set_link_max_message_latency(NAMES[a], NAMES[b], Duration::from_millis(ms));
        }
        Fault::Slow(a, b, _) => sim.set_link_max_message_latency(NAMES[a], NAMES[b], LATENCY_MAX),
    }
}

fn memory_or_disk() -> PathBuf {
    let memory = Path::new("/dev/shm");
    if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() }
}

fn run(seed: u64) -> Trace {
    let plan = Arc::new(Plan::of(seed));
    let directory = tempfile::tempdir_in(memory_or_disk()).unwrap();
    let mut sim = turmoil::Builder::new()
        .simulation_duration(RUN_MAX)
        .tick_duration(TICK)
        .min_message_latency(LATENCY_MIN)
        .max_message_latency(LATENCY_MAX)
        .tcp_capacity(65_536)
        .rng_seed(seed)
        .build();
    let (shared, wall) = (Arc::new(Shared::default()), Arc::new(ManualClock::new(NOW_MS)));
    {
        let mut trace = shared.trace.lock();
        trace.listed = vec![Vec::new(); NAMES.len()];
        trace.conflicts = vec![Vec::new(); NAMES.len()];
    }
    let taken: Vec<Taken> = NAMES.iter().map(|_| Taken::default()).collect();
    for (index, identity) in identities().into_iter().enumerate() {
        let (shared, wall, plan, taken) = (shared.clone(), wall.clone(), plan.clone(), taken[index].clone());
        let directory = directory.path().join(NAMES[index]);
        std::fs::create_dir(&directory).unwrap();
        sim.client(NAMES[index], async move {
            let datacenter = Datacenter::start(index, &directory, identity, wall, &taken).await;
            shared.run(index, datacenter, &plan).await
        });
    }
    let connections = |of: fn(&Taken) -> &AtomicU64| taken.iter().map(|taken| of(taken).load(Ordering::Relaxed)).sum();
    let mut before: Option<(u64, u64)> = None;
    let mut struck = vec![false; plan.strikes.len()];
    loop {
        let ended = sim.step().unwrap_or_else(|error| panic!("seed {seed} at {:?}: {error}", sim.elapsed()));
        if ended {
            break;
        }
        wall.advance_ms(TICK.as_millis() as u64);
        let begins = Duration::from_millis(shared.begins_ms.load(Ordering::Relaxed));
        std::thread::sleep(shared.pace(sim.elapsed().saturating_sub(begins)));
        if begins.is_zero() {
            if shared.ready.load(Ordering::Relaxed) == NAMES.len() {
                before = Some((connections(|taken| &taken.grpc), connections(|taken| &taken.bulk)));
                shared.begins_ms.store(sim.elapsed().as_millis() as u64, Ordering::Relaxed);
            }
            continue;
        }
        let now = sim.elapsed() - begins;
        for (strike, struck) in plan.strikes.iter().zip(&mut struck) {
            let within = strike.from <= now && now < strike.to;
            let flapped = (now.saturating_sub(strike.from).as_millis() / FLAP.as_millis()).is_multiple_of(2);
            let strikes = within && (!strike.fault.is_flapping() || flapped);
            if strikes != *struck {
                *struck = strikes;
                shape(&sim, strike.fault, strikes);
            }
        }
        if shared.noted.load(Ordering::Relaxed) == NAMES.len() && shared.alone.swap(1, Ordering::Relaxed) == 0 {
            (0..NAMES.len()).for_each(|index| shape(&sim, Fault::Isolated(index), true));
        }
    }
    let (grpc, bulk) = before.unwrap();
    let (grpc, bulk) = (connections(|taken| &taken.grpc) - grpc, connections(|taken| &taken.bulk) - bulk);
    let seen_down = shared.seen_down.load(Ordering::Relaxed);
    println!(
        "seed {seed}: {:?} of virtual time, {grpc} gRPC and {bulk} bulk reconnections, a link seen down \
         {seen_down} times, fully replicated {} ms after the heal",
        sim.elapsed(),
        shared.healing_ms_max.load(Ordering::Relaxed)
    );
    assert!(grpc >= 3 && bulk >= 3, "seed {seed}: too few gRPC and bulk reconnections: {grpc}, {bulk}");
    assert!(seen_down >= 3, "seed {seed}: too few silent links were shown: {seen_down}");
    drop(sim);
    Arc::try_unwrap(shared).ok().expect("the shared state is still in use").trace.into_inner()
}

fn check(seed: u64) -> Trace {
    let trace = run(seed);
    let plan = Plan::of(seed);
    assert_eq!(trace.replies.len(), plan.operations.len(), "seed {seed}");
    for (name, conflicts) in NAMES.iter().zip(&trace.conflicts).skip(1) {
        assert_eq!(*conflicts, trace.conflicts[0], "seed {seed}: {name} shows different conflicts");
    }
    assert!(!trace.conflicts[0].is_empty(), "seed {seed}: no conflicts were recorded");
    assert!(!trace.listed[0].is_empty() && trace.listed[0].len() <= KEYS.len());
    trace
}

#[test]
fn replication_completes_over_partitioned_slow_and_flapping_links() {
    check(1);
    check(2);
}

#[test]
fn equal_seeds_give_equal_runs() {
    assert_eq!(Plan::of(3), Plan::of(3));
    assert_ne!(Plan::of(3), Plan::of(4));
    // The conflicts are not compared. Which writes were concurrent depends on the millisecond in which a message
    // arrived, and that depends on the timing of the real disks.
    let (one, other) = (check(3), check(3));
    assert_eq!((one.replies, one.listed), (other.replies, other.listed));
}
