//! Tests buckets with a loss budget. The budget limits the time span of the writes that may be lost when a datacenter
//! is destroyed (rule `loss-within-budget`). The tests run real processes, stall links and kill a datacenter. Some
//! acknowledged writes are then lost. The time between the oldest and the newest lost write must not exceed the budget.
//!
//! `MERIDIAN_TEST_FULL=1` kills the datacenter 20 times.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use http::{Method, StatusCode};
use meridian_chaos::link_proxy::LinkControl;
use meridian_tests::{
    ClusterOptions, LinkedCluster, Random, ReplicationScreen, Rest, S3, Shape, command_at, describing_body,
    object_path, replicate, set_timing, sever, wait_until,
};
use serde_json::{Value, json};
use tokio::task::JoinSet;

const BOTH: [&str; 2] = ["dc-a", "dc-b"];
const GUARDED: &str = "guarded";
/// A bucket without a budget, for comparison. The test expects this bucket to lose more than the budget of `GUARDED`
/// allows.
const PLAIN: &str = "plain";
const WRITERS: u64 = 3;
const BUDGET_MS: u64 = 2_000;
/// Tolerance for comparing the times of the test with the cluster's timestamps. Both come from the same clock, but
/// their resolution is only one millisecond.
const MARGIN_MS: u64 = 5;
/// Limit of concurrent reads. A node would refuse more, and a refused read would look like a lost write.
const READS_AT_ONCE: usize = 100;
const DEADLINE: Duration = Duration::from_secs(60);

/// An acknowledged write.
#[derive(Debug, Clone)]
struct Write {
    bucket: &'static str,
    key: String,
    began_ms: u64,
    ended_ms: u64,
}

fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_millis() as u64)
}

async fn start() -> Result<LinkedCluster> {
    let options = ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) };
    let linked = LinkedCluster::start_prepared(options, |cluster| {
        BOTH.iter().try_for_each(|datacenter| set_timing(cluster, datacenter, "remote_ack_wait_ms", 1_000))
    })
    .await?;
    for bucket in [GUARDED, PLAIN] {
        linked.cluster.s3("dc-a").create_bucket(bucket).await?;
    }
    replicate(&linked.cluster, "dc-a", &BOTH, &BOTH).await?;
    Ok(linked)
}

async fn set(linked: &LinkedCluster, words: &[&str]) -> Result<Value> {
    let words = [&["bucket", "set", GUARDED, "--json"], words].concat();
    let set = command_at(&linked.cluster, "dc-a", &words).await?;
    ensure!(set.status.success(), "{words:?}: {set:?}");
    Ok(serde_json::from_slice(&set.stdout)?)
}

/// Writes new keys under `prefix` until `stop` is set or the server is gone. After a refused write, continues with the
/// next key. Returns the acknowledged writes.
async fn write(s3: S3, bucket: &'static str, prefix: String, stop: Arc<AtomicBool>) -> Vec<Write> {
    let mut acknowledged = Vec::new();
    for round in 0.. {
        let (key, began_ms) = (format!("{prefix}/{round:05}"), unix_ms());
        let response = s3.call(Method::PUT, &object_path(bucket, &key), &[], key.clone()).await;
        if stop.load(Ordering::Relaxed) {
            break; // a request in progress at the kill counts as neither acknowledged nor lost
        }
        match response {
            Ok(response) if response.status.is_success() => {
                acknowledged.push(Write { bucket, key, began_ms, ended_ms: unix_ms() });
            }
            Ok(_) => {}
            Err(_) => break,
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    acknowledged
}

/// Returns the writes that can't be read in the surviving datacenter, because their metadata or their bytes are
/// missing.
async fn lost(survivor: &S3, writes: Vec<Write>) -> Result<Vec<Write>> {
    let (mut lost, mut reads) = (Vec::new(), JoinSet::new());
    for write in writes {
        if reads.len() >= READS_AT_ONCE
            && let Some(read) = reads.join_next().await
        {
            lost.extend(read??);
        }
        let survivor = survivor.clone();
        reads.spawn(async move {
            let found = survivor.call(Method::GET, &object_path(write.bucket, &write.key), &[], "").await?;
            let is_known = [StatusCode::OK, StatusCode::NOT_FOUND, StatusCode::SERVICE_UNAVAILABLE];
            ensure!(is_known.contains(&found.status), "{write:?}: {} {}", found.status, found.text());
            anyhow::Ok((found.status != StatusCode::OK).then_some(write))
        });
    }
    while let Some(read) = reads.join_next().await {
        lost.extend(read??);
    }
    Ok(lost)
}

/// The time span of the writes to `bucket`: from the acknowledgement of the oldest write to the start of the newest.
fn span_ms(writes: &[Write], bucket: &str) -> u64 {
    let of_bucket = || writes.iter().filter(|write| write.bucket == bucket);
    let newest = of_bucket().map(|write| write.began_ms).max().unwrap_or_default();
    newest.saturating_sub(of_bucket().map(|write| write.ended_ms).min().unwrap_or(newest))
}

#[tokio::test(flavor = "multi_thread")]
async fn killing_a_datacenter_loses_no_more_writes_than_the_budget_allows() -> Result<()> {
    let kills = if std::env::var_os("MERIDIAN_TEST_FULL").is_some() { 20 } else { 3 };
    let random = Random::of_test("loss budget");
    let mut linked = start().await?;
    set(&linked, &["--max-loss", &format!("{BUDGET_MS}ms")]).await?;
    replicate(&linked.cluster, "dc-a", &BOTH, &BOTH).await?;
    let mut without_budget_ms = 0;
    for kill in 0..kills {
        let stop = Arc::new(AtomicBool::new(false));
        let mut writers = JoinSet::new();
        for writer in 0..=WRITERS {
            let bucket = if writer == WRITERS { PLAIN } else { GUARDED };
            writers.spawn(write(linked.cluster.s3("dc-a"), bucket, format!("{kill}/{writer}"), Arc::clone(&stop)));
        }
        // The link stalls and recovers, and the datacenter is killed during a further stall.
        for _ in 0..=random.below(2) {
            tokio::time::sleep(Duration::from_millis(300 + random.below(1_000))).await;
            linked.around("dc-a").for_each(LinkControl::cut);
            tokio::time::sleep(Duration::from_millis(random.below(3 * BUDGET_MS))).await;
            linked.heal();
        }
        tokio::time::sleep(Duration::from_millis(500 + random.below(1_000))).await;
        linked.around("dc-a").for_each(LinkControl::cut);
        // In the last round the stall is long enough to show what a bucket without a budget loses.
        let stall_ms = if kill + 1 == kills { 3 * BUDGET_MS } else { random.below(3 * BUDGET_MS) };
        tokio::time::sleep(Duration::from_millis(stall_ms)).await;
        stop.store(true, Ordering::Relaxed);
        linked.cluster.kill("dc-a")?;
        sever(linked.around("dc-a"));
        let writes: Vec<Write> = writers.join_all().await.into_iter().flatten().collect();
        let (count, lost) = (writes.len(), lost(&linked.cluster.s3("dc-b"), writes).await?);
        let (guarded_ms, plain_ms) = (span_ms(&lost, GUARDED), span_ms(&lost, PLAIN));
        println!("kill {kill}: {} of {count} writes lost, over {guarded_ms} ms and {plain_ms} ms", lost.len());
        ensure!(guarded_ms <= BUDGET_MS + MARGIN_MS, "kill {kill} after {stall_ms} ms: {lost:?}");
        without_budget_ms = without_budget_ms.max(plain_ms);

        linked.heal();
        linked.cluster.spawn("dc-a")?;
        linked.cluster.wait_ready().await?;
        replicate(&linked.cluster, "dc-a", &BOTH, &BOTH).await?;
    }
    ensure!(without_budget_ms > BUDGET_MS + MARGIN_MS, "inconclusive: the plain bucket stayed within the budget too");
    Ok(())
}

async fn shown_budget(linked: &LinkedCluster, via: &str) -> Result<Value> {
    let screen = ReplicationScreen::of(&linked.cluster, via).await?;
    let budgets = screen.value()["budgets"].as_array().context("a list of budgets")?;
    Ok(budgets.iter().find(|budget| budget["bucket"] == GUARDED).context("the budget")?.clone())
}

async fn until_state(linked: &LinkedCluster, wanted: &str) -> Result<Value> {
    let mut last = Value::Null;
    let reached = async || {
        last = shown_budget(linked, "dc-a").await.unwrap_or_default();
        last["state"] == wanted
    };
    let waited = wait_until(wanted, DEADLINE, reached).await;
    waited.with_context(|| format!("the last budget status was {last}"))?;
    Ok(last)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_budget_decides_what_happens_when_no_other_datacenter_is_reachable() -> Result<()> {
    let linked = start().await?;
    let a = linked.cluster.s3("dc-a");
    let rest = Rest::new(&linked.cluster.rest("dc-a")).signed(linked.cluster.keys());
    let path = format!("/admin/v1/buckets/{GUARDED}/max-loss");
    for (request, status) in [
        (json!({ "max_loss_ms": 10 }), StatusCode::BAD_REQUEST),
        (json!({ "max_loss_ms": 5_000, "when_unreachable": "maybe" }), StatusCode::BAD_REQUEST),
        (json!({ "max_loss_ms": 5_000 }), StatusCode::OK),
    ] {
        let response = rest.call(Method::PUT, &path, &[], request.to_string()).await?;
        ensure!(response.status == status, "{request}: {} {}", response.status, response.text());
    }
    replicate(&linked.cluster, "dc-a", &BOTH, &BOTH).await?;
    let shown = command_at(&linked.cluster, "dc-b", &["bucket", "show", GUARDED, "--json"]).await?;
    let shown: Value = serde_json::from_slice(&shown.stdout)?;
    ensure!(shown["max_loss"] == json!({ "max_loss_ms": 5_000, "when_unreachable": "refuse" }), "{shown}");
    a.put(GUARDED, "before", "x").await?;
    until_state(&linked, "held").await?;

    sever(linked.all_links());
    let refused = async || {
        let put = a.call(Method::PUT, &object_path(GUARDED, "cut"), &[], "x").await;
        put.is_ok_and(|put| put.status == StatusCode::SERVICE_UNAVAILABLE && put.text().contains("its loss budget"))
    };
    wait_until("writes are refused", DEADLINE, refused).await?;
    ensure!(until_state(&linked, "refusing").await?["refused"].as_u64() > Some(0));
    a.put(PLAIN, "cut", "a bucket without a budget goes on").await?;
    ensure!(a.get(GUARDED, "before").await?.is_some(), "reads must continue");

    set(&linked, &["--max-loss", "5s", "--when-unreachable", "accept"]).await?;
    a.put(GUARDED, "accepted", "x").await?;
    let exceeded = until_state(&linked, "exceeded").await?;
    ensure!(exceeded["uncovered"].as_u64() > Some(0) && exceeded["uncopied_ms"].as_u64() > Some(5_000), "{exceeded}");

    linked.heal();
    let held = until_state(&linked, "held").await?;
    ensure!(held["uncovered_at_ms"].as_u64() > Some(0), "the earlier violation is not shown: {held}");
    ensure!(set(&linked, &["--max-loss", "none"]).await?["max_loss"].is_null());
    Ok(())
}

/// The parts are uploaded under replica code 000, so they are never mirrored. The other datacenter does not have the
/// parts, even when it has fully caught up. Completing the upload under a loss budget must therefore fail.
#[tokio::test(flavor = "multi_thread")]
async fn a_budget_refuses_to_complete_an_upload_whose_parts_have_no_remote_copy() -> Result<()> {
    let linked = start().await?;
    set(&linked, &["--replication", "000"]).await?;
    let (a, path) = (linked.cluster.s3("dc-a"), object_path(GUARDED, "parts"));
    let began = a.call(Method::POST, &format!("{path}?uploads"), &[], "").await?.ok()?;
    let upload = began.elements("UploadId").pop().context("an upload")?;
    let part = a
        .call(Method::PUT, &format!("{path}?partNumber=1&uploadId={upload}"), &[], describing_body("large", 0, 1 << 20))
        .await?;
    let etag = part.ok()?.header("etag").context("an ETag")?.to_owned();
    set(&linked, &["--replication", "100"]).await?;
    set(&linked, &["--max-loss", "5s"]).await?;
    replicate(&linked.cluster, "dc-a", &BOTH, &BOTH).await?;
    a.put(GUARDED, "mirrored", describing_body("large", 0, 1 << 20)).await?;
    let complete = format!(
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></CompleteMultipartUpload>"
    );
    let completed = a.call(Method::POST, &format!("{path}?uploadId={upload}"), &[], complete).await?;
    let text = completed.text();
    ensure!(!completed.status.is_success() && text.contains("with no remote copy"), "{} {text}", completed.status);
    Ok(())
}
