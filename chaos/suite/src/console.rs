//! The calls with which the console reads and changes another datacenter, in the random plans (C17).

use anyhow::Result;
use serde_json::{Value as Json, json};
use tokio::time::{Duration, sleep};

use crate::cluster::{Cluster, Node};
use crate::journal::check;
use crate::requests::Request;

/// Pauses repair and drains `target` through the node `afar` of another datacenter, and undoes both after `pause`.
/// Each change must show at `target`.
pub async fn act_from_afar(cluster: &Cluster, afar: &Node, target: &Node, pause: Duration) -> Result<()> {
    let (name, site) = (&target.machine.name, format!("datacenters/{}", target.datacenter.name));
    let get = |path: &str| Request::rest("GET", format!("/admin/v1/{path}"));
    let change = async |path: &str, body: Json, read: &str, shows: &dyn Fn(&Json) -> bool| {
        let request = Request::rest("POST", format!("/admin/v1/{site}/{path}")).body(body.to_string());
        let attempt = async || {
            let (sent, seen) = (request.send(cluster, afar).await, get(read).send(cluster, target).await);
            let is_done = sent.status == 200 && seen.status == 200 && shows(&seen.json());
            is_done.then_some(()).ok_or_else(|| format!("{}, and then {}", sent.summary(), seen.summary()))
        };
        cluster.eventually("C17", path, attempt).await
    };
    for is_on in [true, false] {
        change("repair", json!({"paused": is_on}), "repair", &|seen| seen["paused"] == is_on).await?;
        if cluster.nodes_of(&target.datacenter).len() >= 3 {
            let shows = |seen: &Json| {
                let mut nodes = seen.as_array().into_iter().flatten();
                nodes.any(|node| node["name"] == **name && node["draining"] == is_on)
            };
            change("drain-node", json!({"node": name, "draining": is_on}), "nodes", &shows).await?;
        }
        // A datacenter that does not respond is named in these reports. It does not make them fail.
        for path in ["overview", "traffic?range=hour", "protection", "jobs/everywhere"] {
            let response = get(path).send(cluster, afar).await;
            check!(cluster, "C17", path, !(400..=500).contains(&response.status), "{}", response.summary());
        }
        if is_on {
            sleep(pause).await;
        }
    }
    let calls = [
        get(&format!("{site}/nodes/{name}")),
        Request::rest("DELETE", format!("/admin/v1/{site}/jobs/restore/no-such-bucket")),
    ];
    for call in calls {
        call.insist(cluster, afar).await?;
    }
    change("mute", json!({"id": "node-down", "for_ms": 1}), "nodes", &|_| true).await
}
