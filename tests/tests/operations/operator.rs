//! Tests what an operator sees. The status is the same in every datacenter. Its text, JSON and exit code show which
//! link lags and by how much. A mirror that can't fetch some bytes from its source is listed as "parked". The mirror
//! resumes after a retry.
//!
//! The tests use real processes, and slow down or cut the links between them.

use std::num::NonZeroU64;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_chaos::link_proxy::{Direction, LinkControl};
use meridian_tests::{
    ALL, CONVERGE_DEADLINE, Cluster, ClusterOptions, LinkedCluster, NOTICE_DEADLINE, ReplicationScreen, Shape,
    command_at, contented, describing_body, files_ending, program, replicate, set_timing, wait_until,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

const BUCKET: &str = "watched";

async fn status_code(cluster: &Cluster, via: &str) -> Result<Option<i32>> {
    Ok(command_at(cluster, via, &["replication", "status"]).await?.status.code())
}

async fn text(cluster: &Cluster, via: &str, words: &[&str]) -> Result<String> {
    Ok(String::from_utf8_lossy(&command_at(cluster, via, words).await?.stdout).into_owned())
}

fn exposure<'a>(screen: &'a Value, datacenter: &str) -> Option<&'a Value> {
    screen["exposure"].as_array()?.iter().find(|row| row["datacenter"] == datacenter)
}

fn missing_bytes(screen: &Value, datacenter: &str, to: &str) -> Option<u64> {
    let missing = exposure(screen, datacenter)?["missing"].as_array()?;
    missing.iter().find(|row| row["datacenter"] == to)?["bytes"].as_u64()
}

/// Whether a status shows that all writes are replicated, and that all datacenters have applied the same number of
/// changes to buckets and users (`catalog_position`).
fn is_settled(screen: &Value) -> bool {
    let rows = |name: &str| screen[name].as_array().cloned().unwrap_or_default();
    let positions: Vec<u64> = rows("datacenters").iter().filter_map(|row| row["catalog_position"].as_u64()).collect();
    let nothing_is_lost = rows("exposure").iter().all(|row| {
        let bytes = row["missing"].as_array().into_iter().flatten().filter_map(|to| to["bytes"].as_u64()).sum::<u64>();
        row["writes_without_copy"] == 0 && bytes == 0
    });
    let is_fresh = rows("datacenters").iter().all(|row| row["stale"] == false);
    screen["verdict"] == "ok" && is_fresh && positions.windows(2).all(|pair| pair[0] == pair[1]) && nothing_is_lost
}

#[tokio::test(flavor = "multi_thread")]
async fn status_is_equal_in_all_datacenters_and_shows_the_slow_link() -> Result<()> {
    let prepare = |cluster: &Cluster| {
        for datacenter in ALL {
            set_timing(cluster, datacenter, "lag_warn_ms", 5_000)?;
            set_timing(cluster, datacenter, "lag_critical_ms", 9_000)?;
        }
        Ok(())
    };
    let linked = LinkedCluster::start_prepared(ClusterOptions::new(Shape::Nodes), prepare).await?;
    let cluster = &linked.cluster;
    let a = cluster.s3("dc-a");
    a.create_bucket(BUCKET).await?;
    for number in 0..20 {
        a.put(BUCKET, &format!("small/{number}"), describing_body("small", number, 2000)).await?;
    }
    replicate(cluster, "dc-b", &ALL, &ALL).await?;
    let mut lines = Vec::new();
    for via in ALL {
        let mut last = None;
        let settled = async || {
            last = ReplicationScreen::of(cluster, via).await.ok().filter(|screen| is_settled(screen.value()));
            last.is_some()
        };
        wait_until(&format!("full replication according to {via}"), CONVERGE_DEADLINE, settled).await?;
        let screen = last.context("a settled screen")?;
        let rows = screen.value()["datacenters"].as_array().context("datacenters")?.clone();
        for row in &rows {
            ensure!(row["nodes_live"] == 1 && row["nodes_registered"] == 1, "{screen}");
            ensure!(row["control_leader"] == 1 && row["control_term"].as_u64() > Some(0), "{screen}");
        }
        ensure!(rows[0]["log_bytes"].as_u64() > Some(0) && rows[0]["log_oldest_age_ms"].is_u64(), "{screen}");
        let fixed = ["name", "control_leader", "nodes_live", "log_bytes", "catalog_position", "conflicts", "stale"];
        let of_row = |row: &Value| fixed.map(|field| row[field].clone()).to_vec();
        lines.push(rows.iter().map(of_row).collect::<Vec<_>>());
        let is_zero = async || status_code(cluster, via).await.is_ok_and(|code| code == Some(0));
        wait_until("an exit code of 0", CONVERGE_DEADLINE, is_zero).await?;
    }
    ensure!(lines[0] == lines[1] && lines[0] == lines[2], "the datacenters disagree: {lines:#?}");
    let words = [
        "cluster meridian",
        "OK: no datacenter is more than",
        "LAG  visible / durable",
        "→ dc-b",
        "dc-a→dc-c",
        "If dc-a were lost now: 0 acknowledged writes with no other copy; 0 B not in dc-b, 0 B not in dc-c",
        "Catalog: dc-a ",
        "Conflicts 24h: dc-a 0",
        "Proxied reads 1m: ",
    ];
    let mut shown = String::new();
    let all_said = async || {
        shown = text(cluster, "dc-c", &["replication", "status"]).await.unwrap_or_default();
        words.iter().all(|words| shown.contains(words))
    };
    let waited = wait_until("a status with all expected lines", CONVERGE_DEADLINE, all_said).await;
    waited.with_context(|| format!("{words:?} in\n{shown}"))?;

    // Slow down the link from dc-a to dc-b, so that replicating the next writes takes 20 s. dc-b must fall behind, and
    // dc-c must not.
    for link in linked.request_links("dc-b", "dc-a") {
        link.set_rate(Direction::Backward, NonZeroU64::new(150_000));
    }
    for number in 0..3u64 {
        a.put(BUCKET, &format!("large/{number}"), describing_body("large", number, 1_000_000)).await?;
    }
    let mut seen = Vec::new();
    let critical = async || {
        let Ok(screen) = ReplicationScreen::of(cluster, "dc-c").await else { return false };
        let value = screen.value().clone();
        let is_critical = value["verdict"] == "critical";
        seen.push(value);
        is_critical
    };
    wait_until("a verdict of critical", NOTICE_DEADLINE, critical).await?;
    ensure!(seen.iter().any(|screen| screen["verdict"] == "warn"), "the verdict was never warn");
    let (last, summary) = (&seen[seen.len() - 1], seen[seen.len() - 1]["summary"].as_str().unwrap_or_default());
    ensure!(summary.starts_with("DEGRADED: dc-a→dc-b is ") && summary.contains(" behind and "), "{summary}");
    ensure!(missing_bytes(last, "dc-a", "dc-b") > Some(100_000), "{last:#}");
    let settled = |screen: &&Value| missing_bytes(screen, "dc-a", "dc-c") == Some(0);
    ensure!(seen.iter().any(|screen| settled(&screen)), "dc-c never caught up: {last:#}");
    ensure!(status_code(cluster, "dc-c").await? == Some(2));
    for link in linked.all_links() {
        Direction::BOTH.into_iter().for_each(|direction| link.set_rate(direction, None));
    }
    contented(cluster).await?;

    // During a cut, each side shows the last known state of the other, and marks it as stale.
    linked.around("dc-c").for_each(LinkControl::cut);
    a.create_bucket("unheard").await?;
    let marked = async || {
        let Ok(screen) = ReplicationScreen::of(cluster, "dc-a").await else { return false };
        let rows = screen.value()["datacenters"].as_array().cloned().unwrap_or_default();
        let stale: Vec<&Value> = rows.iter().filter(|row| row["stale"] == true).collect();
        let is_cut = |row: &Value| row["unreachable"] == true && row["report_age_ms"].as_u64() > Some(1000);
        stale.len() == 1 && stale[0]["name"] == "dc-c" && is_cut(stale[0])
    };
    wait_until("dc-c being marked as unreachable", NOTICE_DEADLINE, marked).await?;
    let shown = text(cluster, "dc-a", &["replication", "status"]).await?;
    ensure!(shown.contains("ago, stale") && shown.contains("s old)") && shown.contains("last report"), "{shown}");
    for words in ["dc-a can't reach dc-c (", "without bucket unheard", "what was deleted since is kept for dc-c"] {
        ensure!(shown.contains(words), "{words:?} is missing in\n{shown}");
    }
    linked.heal();
    contented(cluster).await.map(drop)
}

/// dc-b needs two seconds to respond, which is longer than the status command waits. dc-b must be shown as slow, not as
/// down.
#[tokio::test(flavor = "multi_thread")]
async fn a_slow_datacenter_is_not_reported_as_down() -> Result<()> {
    let linked = LinkedCluster::start(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let cluster = &linked.cluster;
    let mut last = Value::Null;
    // Try up to three times. If the machine stalls, the connection breaks, and dc-b is correctly reported as
    // unreachable.
    for _ in 0..3 {
        contented(cluster).await?;
        set_delays(&linked, Duration::from_secs(1));
        last = slow_screen(cluster).await?;
        if last["datacenters"][1]["unreachable"] == false {
            break;
        }
        set_delays(&linked, Duration::ZERO);
    }
    ensure!(last["datacenters"][1]["unreachable"] == false, "{last:#}");
    let links = last["links"].as_array().context("links")?;
    let link = links.iter().find(|link| link["to"] == "dc-b").context("dc-a→dc-b")?;
    ensure!(
        link["stale"] == true && link["state"] != "down" && link["reason"] == "dc-b is slow to respond",
        "{link:#}"
    );
    let shown = text(cluster, "dc-a", &["replication", "status"]).await?;
    ensure!(shown.contains("ago, slow") && !shown.contains("can't reach"), "{shown}");
    Ok(())
}

fn set_delays(linked: &LinkedCluster, delay: Duration) {
    for link in linked.all_links() {
        Direction::BOTH.into_iter().for_each(|direction| link.set_delay(direction, delay));
    }
}

/// Polls the status in dc-a until a new report has arrived from the slow dc-b, or until dc-b is shown as unreachable.
/// Returns the last status.
async fn slow_screen(cluster: &Cluster) -> Result<Value> {
    let (mut last, mut ages) = (Value::Null, Vec::new());
    // The status command does not wait for the slow report of dc-b, but dc-a still receives that report later. When
    // that happens, the age of the report decreases from one status to the next.
    let followed = async || {
        let Ok(screen) = ReplicationScreen::of(cluster, "dc-a").await else { return false };
        last = screen.value().clone();
        let there = &last["datacenters"][1];
        if there["stale"] == true {
            ages.push(there["report_age_ms"].as_u64().unwrap_or(u64::MAX));
        }
        last["datacenters"][1]["unreachable"] == true || ages.windows(2).any(|two| two[1] < two[0])
    };
    let waited = wait_until("a later report of a slow datacenter", NOTICE_DEADLINE, followed).await;
    waited.with_context(|| format!("{ages:?} {last:#}"))?;
    Ok(last)
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_refreshes_until_it_is_interrupted() -> Result<()> {
    let cluster = Cluster::start(ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Dev) }).await?;
    let drawn = cluster.directory().join("drawn");
    let mut command = Command::new(program());
    command.args(["replication", "status", "--watch", "100ms", "--json", "--ready-file"]);
    command.arg(cluster.directory().join("ready.json")).process_group(0);
    let mut watch = command.stdin(Stdio::null()).stdout(std::fs::File::create(&drawn)?).spawn()?;
    let three =
        async || std::fs::read_to_string(&drawn).is_ok_and(|text| text.matches("\"verdict\": \"ok\"").count() >= 3);
    let waited = wait_until("three refreshes", NOTICE_DEADLINE, three).await;
    let pid = Pid::from_raw(i32::try_from(watch.id())?).context("a process id is above 0")?;
    kill_process(pid, Signal::INT)?;
    let ended = watch.wait()?;
    waited?;
    ensure!(ended.code() == Some(0), "after Ctrl-C, the exit code must be that of the last verdict: {ended}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_that_receives_corrupt_data_is_reported_and_resumes() -> Result<()> {
    let linked = LinkedCluster::start(ClusterOptions { datacenters: 2, ..ClusterOptions::new(Shape::Nodes) }).await?;
    let cluster = &linked.cluster;
    let (a, b) = (cluster.s3("dc-a"), cluster.s3("dc-b"));
    a.create_bucket(BUCKET).await?;
    replicate(cluster, "dc-b", &["dc-a"], &["dc-b"]).await?;

    // A byte is damaged on dc-a's disk before dc-b has fetched it.
    linked.around("dc-b").for_each(LinkControl::cut);
    let body = describing_body("k", 7, 50_000);
    a.put(BUCKET, "k", body.clone()).await?;
    let (path, offset) = find(cluster, &body[..64])?;
    let flip = || -> Result<()> {
        let file = std::fs::OpenOptions::new().read(true).write(true).open(&path)?;
        let mut byte = [0];
        use std::os::unix::fs::FileExt;
        file.read_exact_at(&mut byte, offset)?;
        Ok(file.write_all_at(&[byte[0] ^ 0x20], offset)?)
    };
    flip()?;
    linked.heal();
    let mut listed = Value::Null;
    let parked = async || {
        let Ok(output) = command_at(cluster, "dc-b", &["replication", "parked", "list", "--json"]).await else {
            return false;
        };
        listed = serde_json::from_slice(&output.stdout).unwrap_or_default();
        output.status.code() == Some(1)
    };
    wait_until("a parked mirror", Duration::from_secs(60), parked).await?;
    ensure!(listed[0]["source"] == "dc-a" && listed[0]["volume"].is_u64(), "{listed:#}");
    ensure!(listed[0]["reason"].as_str().is_some_and(|reason| !reason.is_empty()), "{listed:#}");
    let mut last = Value::Null;
    let shown = async || {
        last = ReplicationScreen::of(cluster, "dc-a").await.map(|screen| screen.value().clone()).unwrap_or_default();
        let link = last["links"].as_array().and_then(|links| links.iter().find(|link| link["from"] == "dc-a"));
        link.is_some_and(|link| link["parked"] == 1 && link["reason"].as_str().is_some_and(|r| r.contains("parked")))
            && exposure(&last, "dc-a").is_some_and(|row| row["writes_without_copy"] == 1)
    };
    let waited = wait_until("status showing the parked mirror", CONVERGE_DEADLINE, shown).await;
    waited.with_context(|| format!("{last:#}"))?;

    let unknown = command_at(cluster, "dc-b", &["replication", "parked", "retry", "--from", "dc-x"]).await?;
    let said = String::from_utf8_lossy(&unknown.stderr).into_owned();
    ensure!(!unknown.status.success() && said.contains("dc-b") && said.contains("dc-a"), "{said}");
    let retry = ["replication", "parked", "retry", "--from", "dc-a", "--json"];
    let retried = command_at(cluster, "dc-b", &retry).await?;
    let retried: Value = serde_json::from_slice(&retried.stdout)?;
    ensure!(retried.as_array().is_some_and(|all| all.len() == 1), "{retried:#}");
    flip()?;
    // Ignore the exit status: the mirror may already have resumed by itself.
    command_at(cluster, "dc-b", &retry).await?;
    let none = async || {
        let output = command_at(cluster, "dc-b", &["replication", "parked", "list"]).await;
        output.is_ok_and(|output| output.status.success())
    };
    wait_until("no parked mirror", CONVERGE_DEADLINE, none).await?;
    replicate(cluster, "dc-b", &["dc-a"], &["dc-b"]).await?;
    ensure!(b.get(BUCKET, "k").await? == Some(body));
    contented(cluster).await.map(drop)
}

/// Finds `bytes` in the volumes of dc-a. Returns the file, and an offset 40 bytes into the match.
fn find(cluster: &Cluster, bytes: &[u8]) -> Result<(std::path::PathBuf, u64)> {
    let volumes = cluster.node_directory("dc-a").join("data").join("volumes");
    for path in files_ending(&volumes, "")? {
        let content = if path.is_file() { std::fs::read(&path)? } else { Vec::new() };
        if let Some(offset) = memchr::memmem::find(&content, bytes) {
            return Ok((path, offset as u64 + 40));
        }
    }
    anyhow::bail!("no file of {} holds the body", volumes.display())
}
