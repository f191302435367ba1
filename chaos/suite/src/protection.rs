//! The checkers of protection: healthy means protected (C25), it heals by itself (C26), and it is calm (C27). They read
//! the simulated disks and the objects, and share no code with the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use meridian_env::FileSystem;
use serde_json::Value as Json;
use tokio::time::sleep;

use crate::cluster::{Cluster, Node};
use crate::data_disks::DataDisks;
use crate::history::Value;
use crate::journal::check;
use crate::requests::Request;
use crate::testbed::Stop;

/// The time after `timing.repair_after_ms` in which the small volumes and partitions of a run are copied.
const REPAIR_TIME: Duration = Duration::from_secs(60);
/// How long a node is down in a short restart.
const RESTART_TIME: Duration = Duration::from_secs(3);

/// The check that clients raise by racing. It says nothing about protection, and has its own checker.
pub const UNREVIEWED: &str = "conflicts-unreviewed";

/// The check of a bucket with failover. Any fault may raise it, and it has its own checker.
pub const NO_STANDBY: &str = "no-standby";

fn has_own_checker(id: &str) -> bool {
    [UNREVIEWED, NO_STANDBY].contains(&id)
}

/// The ids and subjects of the checks that a node shows.
pub async fn checks_at(cluster: &Cluster, node: &Node) -> Vec<(String, String)> {
    let status = cluster.command_json(node, "status").await;
    let text = |check: &Json, field: &str| check[field].as_str().unwrap_or_default().to_owned();
    match status["checks"].as_array() {
        Some(checks) => checks.iter().map(|check| (text(check, "id"), text(check, "subject"))).collect(),
        None => vec![("no status".to_owned(), status.to_string())],
    }
}

/// Whether the output of `status` has checks, and each has its own checker or is a line that `is_expected` accepts.
pub fn shows_only(status: &str, is_expected: impl Fn(&str) -> bool) -> bool {
    let mut shown = status.lines().filter(|it| it.starts_with("warning ") || it.starts_with("error ")).peekable();
    shown.peek().is_some() && shown.all(|line| line.split(' ').nth(1).is_some_and(has_own_checker) || is_expected(line))
}

/// The names of the files on each disk of a node that end with `ending`.
pub fn files_by_disk(cluster: &Cluster, node: &Node, ending: &str) -> BTreeMap<PathBuf, Vec<String>> {
    let Some(simulator) = cluster.testbed.simulator() else { return BTreeMap::new() };
    let (device, numbers) = (simulator.disk(node.machine.number), 0..=cluster.last_number().max(4));
    let added = numbers.flat_map(|number| ["disks", "coded"].map(|top| PathBuf::from(format!("/{top}/{number}"))));
    let files = |disk: PathBuf| {
        let names = device.list(&disk.join("volumes")).ok()?;
        Some((disk, names.into_iter().filter(|name| name.ends_with(ending)).collect()))
    };
    added.chain([node.machine.home.join("data")]).filter_map(files).collect()
}

/// No disk has two segments of a code inside its datacenter, unless the status says so (C25).
pub async fn segments_are_apart(cluster: &Cluster) -> Result<()> {
    for node in cluster.nodes() {
        let attempt = async || {
            for (disk, names) in files_by_disk(cluster, &node, ".segment") {
                // VOLUME.SHARED.LOCAL.RANDOM.INDEX.segment. LOCAL is 0 across datacenters, and in a remote.
                let inside = names.iter().filter(|name| name.split('.').nth(2) != Some("0"));
                let layouts: Vec<_> = inside.filter_map(|name| name.rsplitn(3, '.').last()).collect();
                if layouts.iter().collect::<BTreeSet<_>>().len() < layouts.len()
                    && checks_at(cluster, &node).await.iter().all(|(id, _)| id != "segments-share-disks")
                {
                    return Err(format!("{} of {} has {names:?}", disk.display(), node.machine.name));
                }
            }
            Ok(())
        };
        cluster.eventually("C25", "", attempt).await?;
    }
    Ok(())
}

/// Fills all added disks of a node but one, while volumes are converted (C25).
pub async fn convert_beside_full_disks(cluster: &Cluster, node: &Node, pause: Duration) -> Result<()> {
    let faults = cluster.testbed.simulator().context("full disks need the simulator")?.disk_faults(node.machine.number);
    DataDisks(cluster, node).add().await?;
    let roomy = DataDisks(cluster, node).add().await?;
    let added = files_by_disk(cluster, node, "").into_keys().filter(|disk| !disk.starts_with(&node.machine.home));
    faults.set_full(added.filter(|disk| !disk.starts_with(&roomy)).collect());
    sleep(pause).await;
    let _ = tokio::time::timeout(REPAIR_TIME, cluster.command(Some(node), "volume compact --no-wait")).await;
    sleep(pause.max(Duration::from_secs(10))).await;
    segments_are_apart(cluster).await?;
    faults.set_full(Vec::new());
    Ok(())
}

/// Stops two nodes of a datacenter: at once if the replica code survives that, and otherwise the second when the
/// first was repaired. The others must serve `objects`, and accept writes (C26). `objects` returns those that no client
/// has deleted so far.
pub async fn lose_two_nodes(
    cluster: &Cluster,
    lost: &[Rc<Node>],
    objects: impl Fn() -> Vec<(String, Value)>,
) -> Result<()> {
    let (is_at_once, others) = (cluster.local_copies(&lost[0].datacenter) > 2, cluster.nodes_except(lost));
    cluster.hold(&lost[..1], Stop::PowerCut).await?;
    if !is_at_once {
        sleep(cluster.settings.repair_after().context("repair comes too late")? + REPAIR_TIME).await;
    }
    cluster.hold(&lost[1..], Stop::PowerCut).await?;
    let node = others.iter().find(|it| Rc::ptr_eq(&it.datacenter, &lost[0].datacenter)).context("none is left")?;
    // Repair must not be what makes them readable, so a failure is final after the elections.
    sleep(Duration::from_secs(15)).await;
    for (path, value) in &objects() {
        let read = Request::s3("GET", path).send(cluster, node).await;
        let is_deleted = read.status == 404 && objects().iter().all(|(kept, _)| kept != path);
        check!(cluster, "C26", path, is_deleted || read.body == value.bytes(), "{} without two nodes", read.summary());
        let written = Request::put(&format!("{path}-written"), *value).send(cluster, node).await;
        check!(cluster, "C26", path, written.status == 200, "a write gets {} without two nodes", written.summary());
        Request::s3("DELETE", format!("{path}-written")).insist(cluster, node).await?;
    }
    cluster.release(lost);
    Ok(())
}

/// Restarts the nodes one by one. No check but that node's appears, and no segment moves (C27).
pub async fn restart_calmly(cluster: &Cluster) -> Result<()> {
    let segments = || cluster.nodes().iter().map(|node| files_by_disk(cluster, node, ".segment")).collect::<Vec<_>>();
    let before = segments();
    for node in cluster.nodes() {
        let (name, restarting) = (&node.machine.name, [Rc::clone(&node)]);
        cluster.hold(&restarting, Stop::Clean).await?;
        let (others, until) = (cluster.nodes_except(&restarting), cluster.now() + RESTART_TIME);
        for (round, other) in others.iter().cycle().enumerate() {
            if round > 0 && cluster.now() >= until {
                break;
            }
            let mut shown = checks_at(cluster, other).await;
            shown.retain(|(id, subject)| !has_own_checker(id) && subject != name && *subject != node.datacenter.name);
            check!(cluster, "C27", name, shown.is_empty(), "{} shows {shown:?}", other.machine.name);
            sleep(Duration::from_millis(500)).await;
        }
        cluster.release(&restarting);
        cluster.settle().await?;
        // As an operator does, wait until every node knows that it is back.
        let attempt = async || {
            for other in cluster.nodes() {
                if let Some(shown) = checks_at(cluster, &other).await.iter().find(|(id, _)| !has_own_checker(id)) {
                    return Err(format!("{} still shows {shown:?}", other.machine.name));
                }
            }
            Ok(())
        };
        cluster.eventually("C27", name, attempt).await?;
    }
    // Volumes that were written meanwhile get segments too.
    let volume = |name: &String| name.split('.').next().map(str::to_owned);
    let earlier: BTreeSet<_> = before.iter().flat_map(BTreeMap::values).flatten().map(volume).collect();
    let mut after = segments();
    after.iter_mut().flat_map(BTreeMap::values_mut).for_each(|names| names.retain(|it| earlier.contains(&volume(it))));
    check!(cluster, "C27", "", after == before, "the segments were {before:?}, and are {after:?}");
    Ok(())
}

/// The command that recovers the datacenter of `node` from the loss of `lost`.
pub fn recovery_command(node: &Node, lost: &[Rc<Node>]) -> String {
    let (config, lost) = (node.machine.home.join("node.toml"), crate::cluster::names(lost).replace(' ', ""));
    format!("repair recover --config {} --lost {lost} --confirm-off --json", config.display())
}
