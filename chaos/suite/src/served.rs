//! The checker of `green-means-served`. It sends one request after another to any node, whatever else happens. It
//! repeats a request that fails, and when that has lasted long enough, the node's `status` must not exit with 0.

use std::time::Duration;

use anyhow::Result;
use meridian_env::Random;
use tokio::time::sleep;

use crate::cluster::{Cluster, Node};
use crate::history::Value;
use crate::journal::check;
use crate::plan::pick;
use crate::requests::Request;
use crate::workloads::{Inventory, Kept, WITNESS_BYTES_MIN};

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// How long requests may fail while the status is green.
const UNNOTICED_TIME_MAX: Duration = Duration::from_secs(30);
const WRITTEN_PATH: &str = "/archive/probe";

/// Returns only after a violation.
pub async fn watch(cluster: &Cluster, archive: &Inventory, mut random: Random) -> Result<()> {
    loop {
        sleep(PROBE_INTERVAL).await;
        let node = cluster.any_node(&mut random);
        let mut everywhere = archive.kept(cluster);
        everywhere.retain(|item| cluster.arrived_at(item.acknowledged).is_some());
        let read = (!everywhere.is_empty() && random.chance(700)).then(|| pick(&mut random, &everywhere));
        let mut failing_since = None;
        let mut was_green = false;
        while let Some(failure) = probe(cluster, archive, &node, read).await {
            let lasted = cluster.now() - *failing_since.get_or_insert(cluster.now());
            check!(
                cluster,
                "green-means-served",
                read.map_or(WRITTEN_PATH, |item| item.path.as_str()),
                !was_green,
                "the status of {} is green, but for {} s it has responded with {failure}",
                node.machine.name,
                lasted.as_secs()
            );
            // Only a failure after the status shows that the cause had not ended.
            was_green = lasted >= UNNOTICED_TIME_MAX && cluster.is_green(&node).await;
            if !was_green {
                sleep(PROBE_INTERVAL).await;
            }
        }
    }
}

/// Reads an object that every datacenter has, or writes one. Returns the response if the node has failed to serve it.
async fn probe(cluster: &Cluster, archive: &Inventory, node: &Node, read: Option<&Kept>) -> Option<String> {
    let request = match read {
        Some(item) => Request::s3("GET", &item.path).header("range", "bytes=0-9999"),
        None => Request::put(WRITTEN_PATH, Value(WITNESS_BYTES_MIN + 1)),
    };
    let response = request.send(cluster, node).await;
    let has_failed = response.status == 404 || (response.status >= 500 && !response.text().contains(">SlowDown<"));
    (has_failed && read.is_none_or(|item| archive.keeps(cluster, item))).then(|| response.summary())
}
