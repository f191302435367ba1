//! A datacenter is permanently lost under load. Some acknowledged writes are then missing in the surviving datacenters.
//! The last status before the loss must have reported each of these writes as not yet replicated (promise 6 in
//! docs/rules.md).
//!
//! The links of the datacenter that will be lost are slow, so that some of its writes are not yet replicated when it is
//! killed. The test never inspects that datacenter's disks. It records which writes were acknowledged and when. Then it
//! isolates each survivor and checks which writes that survivor has.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use http::{Method, StatusCode};
use meridian_chaos::link_proxy::Direction;
use meridian_tests::{
    ALL, CONVERGE_DEADLINE, Cluster, ClusterOptions, LinkedCluster, Random, ReplicationScreen, S3, Shape,
    describing_body, found_in, is_down, object_path, replicate, sever, wait_until,
};
use tokio::task::JoinSet;

const BUCKET: &str = "mortal";
const SURVIVORS: [&str; 2] = ["dc-b", "dc-c"];
const WRITERS: u64 = 4;
/// Pause between two writes of one writer.
const PAUSE: Duration = Duration::from_millis(4);
/// Delay of every byte to and from the datacenter that will be lost.
const DELAY: Duration = Duration::from_millis(150);
/// The bandwidth of each link. It is so low that object data arrives later than its log entries.
const BYTES_PER_S_MAX: NonZeroU64 = NonZeroU64::new(100_000).expect("it is not 0");
/// Minimum number of writes before the loss.
const WRITES_MIN: u64 = 400;
/// How long these writes may take. On a busy machine, backpressure begins before they are done. It slows the writers to
/// the rate of the links, and the links need about 30 s for the 3 MB of these writes.
const WRITES_DEADLINE: Duration = Duration::from_secs(180);
/// A watermark is the time up to which a datacenter has another datacenter's writes. This is the tolerance for
/// comparing the time of a write with a watermark. Both times come from the same clock, but have a resolution of a
/// millisecond.
const STAMP_MARGIN_MS: u64 = 2;
/// Number of concurrent GETs in one surviving datacenter. It is high because many GETs are slow: if an object's bytes
/// are missing, the GET tries to fetch them from datacenters that are unreachable.
const READS_AT_ONCE: usize = 600;

/// An acknowledged write.
#[derive(Debug, Clone)]
struct Write {
    key: String,
    number: u64,
    size: u64,
    ended_ms: u64,
}

/// The parts of a write that a survivor has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Found {
    Whole,
    /// The survivor has the object's metadata, but not its bytes.
    EntryOnly,
    Nothing,
}

/// The status of one datacenter, and when it was requested.
struct Shown {
    via: &'static str,
    at_ms: u64,
    screen: ReplicationScreen,
}

fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_millis() as u64)
}

/// Runs one writer, which uses keys of its own. The writer ends when `stop` is set or the server is gone. Returns the
/// acknowledged writes.
async fn write(s3: S3, number: u64, random: Random, stop: Arc<AtomicBool>, counted: Arc<AtomicU64>) -> Vec<Write> {
    let mut acknowledged = Vec::new();
    for round in 0.. {
        let key = format!("{number}/{round:05}");
        let size = if random.below(8) == 0 { 20_000 + random.below(60_000) } else { 100 + random.below(3000) };
        let response = s3.put(BUCKET, &key, describing_body(&key, round, size as usize)).await;
        if response.is_err() || stop.load(Ordering::Relaxed) {
            break; // a request that is in progress during the kill counts neither as acknowledged nor as lost
        }
        acknowledged.push(Write { key, number: round, size, ended_ms: unix_ms() });
        counted.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(PAUSE).await;
    }
    acknowledged
}

/// Finds out which parts of each write an isolated survivor has.
async fn found_alone(s3: &S3, writes: &[Write]) -> Result<Vec<Found>> {
    let listed = s3.list(BUCKET, "").await?;
    let entries: std::collections::BTreeSet<&str> = listed.iter().map(|(key, _)| key.as_str()).collect();
    let mut found = Vec::new();
    for some in writes.chunks(READS_AT_ONCE) {
        let mut reads = JoinSet::new();
        for (index, write) in some.iter().cloned().enumerate() {
            let s3 = s3.clone();
            reads.spawn(async move {
                let path = object_path(BUCKET, &write.key);
                let response = s3.call(Method::GET, &path, &[], bytes::Bytes::new()).await?;
                let status = response.status;
                let number = found_in(&write.key, &Ok(response))?;
                anyhow::Ok((
                    index,
                    match number {
                        Some(Some(number)) if number == write.number => Found::Whole,
                        Some(None) => Found::Nothing,
                        None if status == StatusCode::SERVICE_UNAVAILABLE => Found::EntryOnly,
                        other => {
                            anyhow::bail!("{} is {other:?}, responded {status}; write {}", write.key, write.number)
                        }
                    },
                ))
            });
        }
        let mut of_some = vec![Found::Nothing; some.len()];
        while let Some(read) = reads.join_next().await {
            let (index, what) = read??;
            of_some[index] = what;
        }
        found.extend(of_some);
    }
    for (write, what) in writes.iter().zip(&found) {
        ensure!(
            entries.contains(write.key.as_str()) == (*what != Found::Nothing),
            "LIST and GET differ: {}",
            write.key
        );
    }
    Ok(found)
}

async fn query_status(cluster: &Cluster, via: &'static str) -> Result<Shown> {
    let at_ms = unix_ms();
    Ok(Shown { via, at_ms, screen: ReplicationScreen::of(cluster, via).await? })
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_lost_with_a_datacenter_were_reported_as_not_replicated() -> Result<()> {
    let random = Random::of_test("lost datacenter");
    let mut linked = LinkedCluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    linked.cluster.s3("dc-a").create_bucket(BUCKET).await?;
    replicate(&linked.cluster, "dc-b", &ALL, &ALL).await?;
    for link in linked.around("dc-a") {
        for direction in Direction::BOTH {
            link.set_delay(direction, DELAY);
            link.set_rate(direction, Some(BYTES_PER_S_MAX));
        }
    }
    let (stop, counted) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let mut writers = JoinSet::new();
    for number in 0..WRITERS {
        let (stop, counted) = (Arc::clone(&stop), Arc::clone(&counted));
        writers.spawn(write(linked.cluster.s3("dc-a"), number, random.split(), stop, counted));
    }

    // Keep the last status that an operator could have seen in dc-a, which will be lost, and in dc-b, which survives.
    let mut last = Vec::new();
    let has_enough_writes = async || {
        let screens = tokio::try_join!(query_status(&linked.cluster, "dc-a"), query_status(&linked.cluster, "dc-b"));
        if let Ok((a, b)) = screens {
            last = vec![a, b];
        }
        counted.load(Ordering::Relaxed) >= WRITES_MIN
    };
    wait_until("enough writes", WRITES_DEADLINE, has_enough_writes).await?;
    linked.cluster.kill("dc-a")?;
    stop.store(true, Ordering::Relaxed);
    let mut writes: Vec<Write> = writers.join_all().await.into_iter().flatten().collect();
    writes.sort_by_key(|write| write.ended_ms);
    ensure!(last.len() == 2, "no status request succeeded before the kill");

    // Once both survivors report their link from dc-a as down, nothing from dc-a is in transit any more.
    let cluster = &linked.cluster;
    let over = async || {
        let Ok(screen) = ReplicationScreen::of(cluster, "dc-b").await else { return false };
        SURVIVORS.iter().all(|to| is_down(&screen, "dc-a", to).unwrap_or(false))
    };
    wait_until("dc-a being shown as down", CONVERGE_DEADLINE, over).await?;
    replicate(cluster, "dc-b", &SURVIVORS, &SURVIVORS).await?;
    last.push(query_status(cluster, "dc-c").await?);
    // Isolate the survivors from each other, so that each can serve only the bytes that it stores itself.
    sever(linked.between("dc-b", "dc-c"));
    let (b, c) = (cluster.s3("dc-b"), cluster.s3("dc-c"));
    let (in_b, in_c) = tokio::try_join!(found_alone(&b, &writes), found_alone(&c, &writes))?;
    let survivors = [("dc-b", in_b), ("dc-c", in_c)];

    for shown in &last {
        check(shown, &writes, &survivors).with_context(|| format!("{} said {}", shown.via, shown.screen))?;
    }
    Ok(())
}

/// Checks a status against what the survivors have. The status shows watermarks for each survivor, and the survivor
/// must have every write that is older than these watermarks. The status also counts the writes and bytes that have no
/// remote copy. These counts must cover all lost writes that were acknowledged before the status was requested. The
/// counts are not checked if the report of dc-a is stale.
fn check(shown: &Shown, writes: &[Write], survivors: &[(&str, Vec<Found>)]) -> Result<()> {
    let mut durable_anywhere_ms = 0;
    for (survivor, found) in survivors {
        let lag = shown.screen.lag("dc-a", survivor)?;
        let (meta_ms, data_ms) = (lag.meta_unix_ms(), lag.data_unix_ms());
        durable_anywhere_ms = durable_anywhere_ms.max(data_ms);
        for (write, what) in writes.iter().zip(found) {
            let was_in = |watermark_ms: u64| write.ended_ms + STAMP_MARGIN_MS < watermark_ms;
            ensure!(!(was_in(meta_ms) && *what == Found::Nothing), "W_meta at {survivor} had passed {write:?}");
            ensure!(!(was_in(data_ms) && *what != Found::Whole), "W_data at {survivor} had passed {write:?}: {what:?}");
        }
    }
    let is_lost = |index: &usize| survivors.iter().all(|(_, found)| found[*index] != Found::Whole);
    let lost: Vec<&Write> = (0..writes.len()).filter(is_lost).map(|index| &writes[index]).collect();
    ensure!(!lost.is_empty(), "nothing was lost: the links were not slow enough to show anything");
    let known: Vec<&&Write> = lost.iter().filter(|write| write.ended_ms < shown.at_ms).collect();
    let (count, bytes) = (known.len(), known.iter().map(|write| write.size).sum::<u64>());
    // After the loss, the status shows the last report of dc-a and marks it as stale. The exposure row of dc-a shows
    // what would be lost with dc-a. This row is missing if no report got through the slow link.
    let exposure = shown.screen.exposure("dc-a").ok();
    ensure!(exposure.is_some() || shown.via == "dc-c", "the status has no exposure row for dc-a");
    if let Some(exposure) = exposure.as_ref().filter(|exposure| !exposure.stale) {
        let (writes, missing) = (exposure.writes_without_copy, exposure.missing_bytes.iter().min().copied());
        ensure!(missing.is_some(), "the status has no byte counts for dc-a");
        ensure!(count as u64 <= writes, "{count} writes are lost, {writes} were shown");
        ensure!(Some(bytes) <= missing, "{bytes} bytes are lost, {missing:?} were shown");
    }
    let without_bytes = survivors.iter().map(|(_, found)| found.iter().filter(|f| **f == Found::EntryOnly).count());
    println!(
        "asked {}: {} of {} acknowledged writes are lost, {count} of them ({bytes} bytes) acknowledged before the \
         status; {:?} were shown with no other copy; the first is {} ms above the shown watermark; \
         entries without bytes: {:?}",
        shown.via,
        lost.len(),
        writes.len(),
        exposure.map(|exposure| exposure.writes_without_copy),
        lost[0].ended_ms.saturating_sub(durable_anywhere_ms),
        without_bytes.collect::<Vec<_>>(),
    );
    Ok(())
}
