//! Runs `meridian dc forget`, as an operator does after a datacenter was destroyed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::{Cluster, command_at};

/// How long the command, including retries, may take on a machine that is busy with other tests.
const DEADLINE: Duration = Duration::from_secs(180);

/// Runs `dc forget` in the datacenter `via`, and returns its JSON output for the last of the `lost` datacenters. The
/// command fails while a lost datacenter still counts as reachable, so this function retries the command. For each lost
/// datacenter, the command saves a list of the lost writes as `NAME-lost.jsonl` in the cluster's directory.
///
/// # Errors
/// If the command does not succeed within `DEADLINE`. Any failure other than "the datacenter is still reachable" is
/// returned at once.
pub async fn forget(cluster: &Cluster, via: &str, lost: &[&str]) -> Result<Value> {
    let report = match lost {
        [only] => cluster.directory().join(format!("{only}-lost.jsonl")),
        _ => cluster.directory().to_owned(),
    };
    let report = report.to_str().context("a path in UTF-8")?;
    let words = [&["dc", "forget", "--lost", "--json", "--report", report], lost].concat();
    let until = Instant::now() + DEADLINE;
    loop {
        let output = tokio::time::timeout(DEADLINE, command_at(cluster, via, &words)).await;
        let output = output.context("dc forget timed out")??;
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.success() {
            let printed = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<Value>();
            let forgotten = printed.collect::<Result<Vec<_>, _>>()?;
            ensure!(forgotten.iter().all(|state| state["state"] == "forgotten"), "{forgotten:?}");
            return forgotten.into_iter().last().context("no output");
        }
        ensure!(said.contains("it responds") && Instant::now() < until, "{said}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
