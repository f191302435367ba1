//! Faults of the links between datacenters. Each side serves its clients, the status shows the fault, and all converge.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use meridian_simulator::Link;
use serde_json::Value as Json;
use tokio::time::sleep;

use super::scene::{SIZES, Scene, mentions, pass, put, request, row, rows};
use super::{Scenario, scenario, shape};
use crate::history::Value;
use crate::requests::Request;
use crate::testbed::{BULK_CUT, LOGS_CUT};

const ALL: &str = "dc-a,dc-b,dc-c";
/// Within this many seconds, the status shows a broken link.
const NOTICE_SECONDS: u64 = 30;
/// About twenty entries for each partition.
const RETAIN_BYTES: u64 = 16 << 10;

pub fn all() -> Vec<Scenario> {
    let short_logs = shape(3, 1).partitions(2).with("log", "retain_bytes", RETAIN_BYTES);
    vec![
        scenario!(backlog_of_large_blobs_on_a_long_link, shape(2, 1)),
        scenario!(one_way_cuts, shape(3, 1)),
        scenario!(relay_during_a_cut_of_one_pair, shape(3, 1), RelayClosesLog),
        scenario!(flapping_link, shape(3, 1).partitions(2), CursorBeforeRows),
        scenario!(forgetting_after_a_survivor_was_away_longer_than_the_logs, short_logs.clone()),
        scenario!(cut_longer_than_the_logs, short_logs, CopyWithoutTombstones),
        scenario!(loss_budget_during_a_cut, shape(2, 1)),
        scenario!(wait_for_the_bytes, shape(2, 1)),
        scenario!(first_healed_link_leads_to_no_replica, shape(1, 4).code([0, 0, 0])),
        scenario!(source_node_cut_off_from_its_siblings, shape(2, 3)),
        scenario!(relay_node_cut_off_from_its_siblings, shape(3, 3)),
    ]
}

/// The entry of two datacenters in a list of the replication status.
fn pair<'j>(list: &'j Json, from: &str, to: &str) -> &'j Json {
    rows(list).find(|row| row["from"] == from && row["to"] == to).unwrap_or(&Json::Null)
}

/// Each datacenter in turn writes a key of its own, and one that all of them write.
async fn write_everywhere(scene: Scene<'_>, size: usize) -> Result<()> {
    for (place, number) in ALL.split(',').zip(0..) {
        scene.put(place, &format!("{place}/{size}"), size).await?;
        scene.put(place, &format!("shared/{size}"), size + number).await?;
        sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// Checks that every datacenter has the last write of each key of `write_everywhere`.
async fn converge(scene: Scene<'_>, sizes: Range<usize>) -> Result<()> {
    let began = scene.now();
    scene.settle().await?;
    ensure!((scene.now() - began).as_secs() < NOTICE_SECONDS, "it took {:?} to converge", scene.now() - began);
    for size in sizes.clone() {
        scene.expect(ALL, &format!("shared/{size}"), Some(size + 2)).await?;
    }
    try_join_all(ALL.split(',').map(|folder| scene.expect_all(ALL, folder, sizes.clone()))).await.map(drop)
}

/// Writes while the datacenters notice a fault, and then checks the states that dc-b shows for some pairs.
async fn check_states(scene: Scene<'_>, size: usize, states: &[(&str, &str, &str)]) -> Result<Json> {
    write_everywhere(scene, size).await?;
    pass(NOTICE_SECONDS).await;
    let status = scene.json("dc-b", "replication status").await;
    for (from, to, state) in states {
        ensure!(pair(&status["lag"], from, to)["state"] == *state, "{from} to {to} is not {state}: {status}");
    }
    Ok(status)
}

/// First all packets from dc-a to dc-b are lost. Then only the connections that dc-a makes to dc-b fail.
async fn one_way_cuts(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let impair = |fault| scene.impair_links(&scene.at("dc-a"), &scene.at("dc-b"), false, fault);
    let cut = impair(Link::CUT)?;
    check_states(scene, 9000, &[("dc-a", "dc-b", "relayed"), ("dc-c", "dc-b", "ok")]).await?;
    scene.heal_links(cut)?;
    let cut = impair(LOGS_CUT)?;
    check_states(scene, 9001, &[("dc-b", "dc-a", "relayed"), ("dc-a", "dc-b", "ok")]).await?;
    scene.run("dc-b", "replication wait --from dc-a --in dc-b").await?;
    scene.heal_links(cut)?;
    converge(scene, 9000..9002).await
}

/// dc-b relays logs and bytes between dc-a and dc-c, and promises no more than it has received.
async fn relay_during_a_cut_of_one_pair(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let direct = scene.impair("dc-a", "dc-c", Link::CUT)?;
    let relayed = [("dc-a", "dc-c", "relayed"), ("dc-c", "dc-a", "relayed")];
    let status =
        check_states(scene, 9000, &[relayed, [("dc-a", "dc-b", "ok"), ("dc-b", "dc-a", "ok")]].concat()).await?;
    let link = pair(&status["links"], "dc-a", "dc-c");
    ensure!(link["through"] == "dc-b" && mentions(link, "through dc-b") && status["verdict"] == "warn", "{status}");
    let mut prompt = 0;
    for size in SIZES {
        scene.put("dc-a", &format!("relayed/{size}"), size).await?;
        pass(1).await;
        prompt += scene.list("dc-c", &format!("relayed/{size}")).await?.len();
    }
    ensure!(prompt > SIZES.len() / 2, "only {prompt} writes were relayed within a second");
    scene.run("dc-b", &format!("replication wait --in {ALL}")).await?;

    let to_relay = scene.impair("dc-a", "dc-b", Link::CUT)?;
    pass(NOTICE_SECONDS).await;
    let lag = &scene.json("dc-b", "replication status").await["lag"];
    let [relay, destination] = ["dc-b", "dc-c"].map(|to| pair(lag, "dc-a", to)["meta"].as_u64());
    ensure!(destination.is_some() && destination <= relay, "dc-c is ahead of its relay: {lag}");
    let from_relay = scene.impair("dc-b", "dc-c", Link::CUT)?;
    scene.expect_all("dc-c", "relayed", SIZES).await?;

    [direct, to_relay, from_relay].into_iter().try_for_each(|cut| scene.heal_links(cut))?;
    let status = check_states(scene, 9001, &[("dc-a", "dc-c", "ok")]).await?;
    ensure!(pair(&status["links"], "dc-a", "dc-c")["through"].is_null(), "{status}");
    converge(scene, 9000..9002).await
}

async fn flapping_link(scene: Scene<'_>) -> Result<()> {
    const PHASE: Duration = Duration::from_millis(300);
    scene.begin().await?;
    for size in SIZES {
        let cut = scene.cut_off(&scene.at("dc-a"))?;
        write_everywhere(scene, size).await?;
        sleep(PHASE).await;
        if size % 3 == 0 {
            scene.simulator().reset_connections(scene.node("dc-a").machine.number);
        }
        scene.heal_links(cut)?;
        sleep(PHASE).await;
    }
    converge(scene, SIZES).await
}

/// Only dc-c has the last writes of the lost dc-a, and no longer as a log. So dc-b must copy the rows of dc-c.
async fn forgetting_after_a_survivor_was_away_longer_than_the_logs(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put("dc-a", "deleted", 1000).await?;
    scene.settle().await?;
    scene.kill("dc-b").await?;
    scene.delete("dc-a", "deleted").await?;
    scene.put_all("dc-a", "key", 100..250).await?;
    pass(90).await;
    scene.kill("dc-a").await?;
    scene.start("dc-b");
    pass(20).await;
    ensure!(scene.list("dc-b", "key").await?.is_empty(), "the logs were not cut");
    scene.forget("dc-c", "dc-a").await?;
    scene.expect("dc-b", "deleted", None).await?;
    scene.expect_all("dc-b", "key", 100..250).await
}

/// Both sides of a cut truncate their logs, and must copy each other's rows. Both restart during that copy.
async fn cut_longer_than_the_logs(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "old", 0..40).await?;
    scene.settle().await?;
    let cut = scene.cut_off(&scene.at("dc-c"))?;
    for (place, first) in [("dc-a", 0), ("dc-c", 10)] {
        for size in first..first + 10 {
            scene.delete(place, &format!("old/{size}")).await?;
        }
        scene.put(place, &format!("old/{}", first + 20), 1000).await?;
        scene.put_all(place, place, 100..250).await?;
    }
    for place in ["dc-a", "dc-c"] {
        let log_bytes = |status: &Json| row(&status["datacenters"], "name", place)["log_bytes"].as_u64().unwrap_or(0);
        scene.shown(place, "replication status", |status| (1..=RETAIN_BYTES).contains(&log_bytes(status))).await?;
    }
    pass(10).await;
    let slow = scene.impair("dc-c", "dc-a,dc-b", Link { delay_us: 300_000, us_per_byte: 100, ..Link::default() })?;
    scene.heal_links(cut)?;
    let mut copied = 0;
    for _ in 0..1000 {
        sleep(Duration::from_millis(50)).await;
        copied = scene.list("dc-c", "dc-a").await?.len();
        if copied > 0 {
            break;
        }
    }
    ensure!((1..150).contains(&copied), "the copy is not under way: {copied} keys have arrived");
    ensure!(scene.list("dc-c", "dc-c").await?.len() == 150, "dc-c must list its objects during the copy");
    for place in ["dc-c", "dc-a"] {
        scene.restart(place).await?;
        pass(5).await;
    }
    scene.heal_links(slow)?;
    scene.settle().await?;
    scene.delete("dc-c", "old/39").await?;
    scene.settle().await?;
    for place in ALL.split(',') {
        let (old, new) = (scene.list(place, "old/").await?, scene.list(place, "dc-").await?);
        ensure!(old.keys().cloned().eq((20..39).map(|size| format!("old/{size}"))), "{place} has {old:?}");
        ensure!(new.len() == 300, "{place} has {} new keys", new.len());
    }
    for (key, size) in [("old/20", 1000), ("old/30", 1000), ("dc-a/100", 100), ("dc-c/100", 100)] {
        scene.expect(ALL, key, Some(size)).await?;
    }
    Ok(())
}

async fn loss_budget_during_a_cut(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.run("dc-a", "bucket set bucket --max-loss 30s").await?;
    pass(10).await;
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    scene.put("dc-a", "within", 1).await?;
    pass(30).await;
    scene.call("dc-a", put("beyond", 2), 503).await?;
    scene.heal_links(cut)
}

/// A write does not count as replicated while only its row has arrived, also after a restart of the destination.
async fn wait_for_the_bytes(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let cut = scene.impair("dc-a", "dc-b", BULK_CUT)?;
    scene.put("dc-a", "key", 50_000).await?;
    pass(10).await;
    scene.restart("dc-b").await?;
    scene.until(async || scene.list("dc-b", "").await.unwrap_or_default().len(), |keys| *keys == 1).await?;
    let waited = scene.command(None, "replication wait --from dc-a --in dc-b --timeout 20s").await;
    ensure!(waited.is_err(), "the wait has ended without the bytes");
    scene.heal_links(cut)
}

/// One of four nodes has no replica of a partition. If it is the first to respond after a cut, the nodes that have
/// failed must still be tried again.
async fn first_healed_link_leads_to_no_replica(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.eventually("C17", "", async || scene.command(None, "dc add dc-b").await).await?;
    scene.adopt_new_nodes()?;
    scene.run("dc-a", "class set STANDARD --replication 100").await?;
    scene.settle().await?;
    // Without a leader, the last replica stands still. From then on, dc-b also tries the node without one.
    scene.kill("dc-a-1,dc-a-2").await?;
    pass(30).await;
    scene.start("dc-a-1,dc-a-2");
    scene.settle().await?;
    let (long, short) =
        (scene.impair("dc-a-1,dc-a-2,dc-a-3", "dc-b", Link::CUT)?, scene.impair("dc-a-4", "dc-b", Link::CUT)?);
    for cut in [short, long] {
        pass(30).await;
        scene.heal_links(cut)?;
    }
    scene.put("dc-a", "key", 1).await?;
    scene.settle().await?;
    scene.expect("dc-b", "key", Some(1)).await
}

/// The node still responds to dc-c, but receives nothing new from dc-a. dc-c must turn to another one.
async fn relay_node_cut_off_from_its_siblings(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let direct = scene.impair("dc-a", "dc-c", Link::CUT)?;
    pass(NOTICE_SECONDS).await;
    for (alone, others) in [("dc-b-1", "dc-b-2,dc-b-3"), ("dc-b-2", "dc-b-1,dc-b-3"), ("dc-b-3", "dc-b-1,dc-b-2")] {
        let cut = scene.impair(alone, others, Link::CUT)?;
        scene.put("dc-a", alone, 1).await?;
        pass(5).await;
        let watermark = |status: &Json| {
            status["now_ms"].as_u64()?.checked_sub(pair(&status["lag"], "dc-a", "dc-c")["durable_ms"].as_u64()?)
        };
        let before = scene.json("dc-c", "replication status").await["now_ms"].as_u64();
        ensure!(before.is_some(), "the status has no time");
        let status = async || scene.send("dc-c", request("GET", alone)).await.status;
        scene.until(status, |status| *status == 200).await?;
        scene.shown("dc-c", "replication status", |status| watermark(status) > before).await?;
        scene.heal_links(cut)?;
    }
    scene.heal_links(direct)
}

/// The node still responds to dc-b, but has nothing new. dc-b must turn to another one.
async fn source_node_cut_off_from_its_siblings(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    for (alone, others) in [("dc-a-1", "dc-a-2,dc-a-3"), ("dc-a-2", "dc-a-1,dc-a-3"), ("dc-a-3", "dc-a-1,dc-a-2")] {
        let cut = scene.impair(alone, others, Link::CUT)?;
        scene.insist(others, put(alone, 50_000).header("x-meridian-ack", "remote")).await?;
        scene.expect("dc-b", alone, Some(50_000)).await?;
        scene.heal_links(cut)?;
        scene.settle().await?;
    }
    Ok(())
}

/// The ranges that are in flight together begin inside needles, of which some are deleted.
async fn backlog_of_large_blobs_on_a_long_link(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let (cut, mut kept) = (scene.impair("dc-a", "dc-b", Link::CUT)?, Vec::new());
    for (number, size) in [2, 5, 1, 3, 15, 4, 2, 1, 3].into_iter().enumerate() {
        let assigned = scene.insist("dc-a", Request::rest("GET", "/dir/assign")).await?.json();
        let (blob, value) = (format!("/{}", assigned["fid"].as_str().unwrap_or_default()), Value(size * 1_000_003));
        scene.call("dc-a", Request::rest("PUT", &blob).body(value.bytes()), 201).await?;
        match number % 2 {
            0 => kept.push((blob, value)),
            _ => drop(scene.insist("dc-a", Request::rest("DELETE", blob)).await?),
        }
    }
    let long = scene.impair("dc-a", "dc-b", Link { delay_us: 75_000, ..Link::default() })?;
    scene.heal_links(cut)?;
    scene.settle().await?;
    scene.kill("dc-a").await?;
    for (blob, value) in kept {
        ensure!(scene.call("dc-b", Request::rest("GET", &blob), 200).await?.body == value.bytes(), "{blob} differs");
    }
    scene.start("dc-a");
    scene.heal_links(long)
}
