//! Functions that wait until requests are served, until the status shows a fault, or until all datacenters have the
//! same content.
//!
//! Invariants: every wait polls a condition and has a timeout; the error after a timeout contains the last observation.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::checks::reading::{Scope, read_back};
use crate::cluster::{Cluster, wait_until};
use crate::replication::{ReplicationScreen, command_at};
use crate::traffic::{Journal, Traffic};

/// The datacenters of a cluster of three.
pub const ALL: [&str; 3] = ["dc-a", "dc-b", "dc-c"];
/// Maximum time until the status shows a broken link. The deadline allows for the timeouts of a long poll (15 s) and of
/// a status request (5 s).
pub const NOTICE_DEADLINE: Duration = Duration::from_secs(30);
/// Maximum time from healing a link until everything is fully replicated. The deadline allows for retry pauses of at
/// most 5 s, and the timeout of a request that was pending when the link healed.
pub const CONVERGE_DEADLINE: Duration = Duration::from_secs(30);
/// Timeout of one `replication wait`.
const WAIT_TIMEOUT: &str = "5s";
/// Interval between two polls.
const LOOK_PAUSE: Duration = Duration::from_millis(100);

/// Waits until `destinations` have received all writes that were acknowledged by `origins`, and returns how long that
/// took. The `replication wait` command is sent to the datacenter `via`.
///
/// # Errors
/// The writes did not arrive within `CONVERGE_DEADLINE`.
pub async fn replicate(cluster: &Cluster, via: &str, origins: &[&str], destinations: &[&str]) -> Result<Duration> {
    let (origins, destinations) = (origins.join(","), destinations.join(","));
    let words = ["replication", "wait", "--until", "now", "--from", &origins, "--in", &destinations];
    let words = [&words[..], &["--timeout", WAIT_TIMEOUT]].concat();
    let began = Instant::now();
    loop {
        // A link may still be marked as down just after it was healed. The command fails in that case, so retry it.
        let output = command_at(cluster, via, &words).await?;
        if output.status.success() {
            return Ok(began.elapsed());
        }
        if began.elapsed() > CONVERGE_DEADLINE {
            bail!("{origins} did not reach {destinations}: {}", String::from_utf8_lossy(&output.stderr));
        }
        tokio::time::sleep(LOOK_PAUSE).await;
    }
}

/// Waits until the number of served requests has grown by `more`, or until a client of `traffic` has failed.
///
/// # Errors
/// The requests were not served within `NOTICE_DEADLINE`.
pub async fn served(traffic: &Traffic, journal: &Journal, more: u64) -> Result<()> {
    let target = journal.responded() + more;
    let served = async || traffic.has_failed() || journal.responded() >= target;
    wait_until(&format!("{more} responses"), NOTICE_DEADLINE, served).await
}

/// Polls the status of the datacenter `via` until `expected` returns true, or a client of `traffic` has failed.
///
/// # Errors
/// `expected` was not true within `NOTICE_DEADLINE`. The error contains the last status.
pub async fn shown(
    cluster: &Cluster,
    via: &str,
    traffic: &Traffic,
    expected: impl Fn(&ReplicationScreen) -> Result<bool>,
) -> Result<ReplicationScreen> {
    let until = Instant::now() + NOTICE_DEADLINE;
    loop {
        let screen = ReplicationScreen::of(cluster, via).await?;
        if traffic.has_failed() || expected(&screen)? {
            return Ok(screen);
        }
        ensure!(Instant::now() < until, "the status never showed the expected state: {screen}");
        tokio::time::sleep(LOOK_PAUSE).await;
    }
}

pub fn is_down(screen: &ReplicationScreen, from: &str, to: &str) -> Result<bool> {
    Ok(screen.lag(from, to)?.state == "down")
}

pub fn is_ok(screen: &ReplicationScreen, from: &str, to: &str) -> Result<bool> {
    Ok(screen.lag(from, to)?.state == "ok")
}

/// Whether a third datacenter relays the replication log and the object data from `from` to `to`.
pub fn is_relayed(screen: &ReplicationScreen, from: &str, to: &str) -> Result<bool> {
    Ok(screen.lag(from, to)?.state == "relayed")
}

/// Waits until everything is fully replicated. Then checks that all datacenters have the same listing and content, that
/// each key has the value of its last write, and that every datacenter reports a healthy status.
///
/// # Errors
/// A check failed. The error names the keys that differ.
pub async fn converge(cluster: &Cluster, bucket: &'static str, journal: &Journal) -> Result<()> {
    let replicated = journal.ledger.now();
    let waited = replicate(cluster, "dc-b", &ALL, &ALL).await?;
    let read = ALL.map(|datacenter| async move {
        let s3 = cluster.s3(datacenter);
        let found = read_back(&s3, bucket, datacenter, &journal.ledger, replicated, Scope::Everything).await?;
        anyhow::Ok(found)
    });
    let [a, b, c] = read;
    let (a, b, c) = tokio::try_join!(a, b, c)?;
    ensure!(!a.is_empty(), "dc-a has no objects");
    ensure!(a == b, "dc-a and dc-b differ:\n{}", differences(&a, &b));
    ensure!(a == c, "dc-a and dc-c differ:\n{}", differences(&a, &c));
    let winners = journal.ledger.keys().into_iter().map(|key| (a.get(&key).map(|found| found.number), key));
    let wrong: Vec<String> = winners.filter_map(|(found, key)| journal.judge_winner(&key, found).err()).collect();
    ensure!(wrong.is_empty(), "{} wrong winners:\n{}", wrong.len(), wrong.join("\n"));
    contented(cluster).await?;
    let (responded, unreachable) = (journal.responded(), journal.unreachable());
    println!(
        "{responded} requests served, {unreachable} of them with a retryable 503; fully replicated after {waited:?}"
    );
    ensure!(unreachable * 100 <= responded, "{unreachable} of {responded} requests got a retryable 503");
    Ok(())
}

/// Waits until every datacenter reports a healthy status; returns their reports.
///
/// # Errors
/// A datacenter did not become healthy in time. The error contains its last status.
pub async fn contented(cluster: &Cluster) -> Result<Vec<ReplicationScreen>> {
    let mut screens = Vec::new();
    for via in cluster.datacenters() {
        let mut last = None;
        let content = async || {
            last = ReplicationScreen::of(cluster, &via).await.ok();
            last.as_ref().is_some_and(|screen| screen.verdict() == "ok")
        };
        let waited = wait_until(&format!("status in {via} being ok"), CONVERGE_DEADLINE, content).await;
        let screen = last.context("no status")?;
        waited.with_context(|| screen.to_string())?;
        screens.push(screen);
    }
    Ok(screens)
}

fn differences<T: PartialEq + std::fmt::Debug>(one: &BTreeMap<String, T>, other: &BTreeMap<String, T>) -> String {
    let keys = one.keys().chain(other.keys()).filter(|key| one.get(*key) != other.get(*key));
    keys.map(|key| format!("{key}: {:?}, {:?}", one.get(key), other.get(key))).collect::<Vec<_>>().join("\n")
}
