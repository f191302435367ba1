//! Volumes in a remote. Each node with a stub has one segment file, which is the index.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;

use super::layouts::lost_stubs::{lose_stub_and_segments, replace_first, stub_first};
use super::layouts::{KEPT, SIZES, coded, convert, expect_stored, read_all, rebuild, stored};
use super::scene::{Scene, mentions, pass, request};
use super::{Scenario, layouts, scenario};
use crate::cloud::Mode;
use crate::history::Value;
use crate::plan::Settings;
use crate::requests::Request;
use crate::testbed::{DiskChange, LOGS_CUT, Stop};

const TIER: &str = "remote=cloud";
const DELETE_SECONDS: u64 = 60;

fn tiered(datacenters: u64, nodes: u64) -> Settings {
    coded(datacenters, nodes).with("timing", "remote_delete_ms", DELETE_SECONDS * 1000)
}

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(tier_is_read_compacted_and_recalled, tiered(2, 3)),
        scenario!(
            tier_gets_a_window_only_after_the_wait,
            tiered(2, 1).with("timing", "protected_move_ms", 200_000),
            ProtectedBytesMoveAtOnce
        ),
        scenario!(tier_between_codes, tiered(3, 1)),
        scenario!(tier_follows_a_code_that_a_mirror_has_lost, tiered(2, 3)),
        scenario!(tier_is_lost_with_a_stub_during_its_compaction, tiered(2, 3)),
        scenario!(tier_is_read_during_an_interrupted_recall, tiered(2, 3)),
        scenario!(tier_under_power_cuts, tiered(2, 3)),
        scenario!(tier_that_fails_is_named, tiered(2, 1)),
        scenario!(tier_stores_other_bytes, tiered(1, 1), UploadNotReadBack),
        scenario!(tier_is_damaged_before_the_release, tiered(2, 1), RemoteNotReadByHolders),
        scenario!(tier_loses_an_object, tiered(2, 1), LostRemoteSegmentCounted),
        scenario!(tier_keeps_what_a_cut_off_datacenter_reads, tiered(2, 1).code([0; 3]), RemoteDeletedAtOnce),
        scenario!(tier_of_a_forgotten_owner, tiered(3, 1), RemoteDeletedAfterForget),
        scenario!(tier_omits_needles_of_a_rebuilt_owner, tiered(2, 1)),
        scenario!(tier_omits_needles_of_a_forgotten_owner, tiered(2, 1)),
        scenario!(tier_outlives_its_only_datacenter, tiered(2, 1).code([0; 3]), ForgetIgnoresRemotes),
        scenario!(tier_of_rebuilt_and_leaving_datacenters, tiered(3, 1).code([1, 0, 0])),
        scenario!(
            tier_outlives_a_cluster_key,
            tiered(2, 1).with("timing", "write_ms_max", 20_000),
            LayoutKeyNotResealed
        ),
    ]
}

fn segments(scene: Scene<'_>) -> BTreeMap<String, Bytes> {
    scene.cloud.objects("cloud").into_iter().filter(|(key, _)| key.ends_with(".v1")).collect()
}

async fn expect_segments(scene: Scene<'_>, count: usize) -> Result<()> {
    let read = async || {
        pass(3).await;
        (segments(scene).len(), scene.command(None, "volume status").await)
    };
    scene.until(read, |(found, _)| *found == count).await.map(drop)
}

async fn begin(scene: Scene<'_>) -> Result<()> {
    layouts::begin(scene).await?;
    scene.add_remote().await
}

async fn begin_tiered(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    convert(scene, TIER).await?;
    ensure!(segments(scene).len() == 1 && stored(scene, "dc-a,dc-b,dc-c").1 == 0, "the volume has not moved");
    Ok(())
}

/// Returns as soon as the owner has written the volume to the remote, and before the mirror has confirmed that.
async fn upload(scene: Scene<'_>) -> Result<()> {
    scene.run("dc-a", &format!("class set STANDARD --layout {TIER}")).await?;
    scene.run("dc-a", "volume compact --no-wait").await?;
    let is_uploaded = async || scene.json("dc-a", "volume status").await["tiers"][0]["volumes"] == 1;
    scene.as_soon_as("the volume is uploaded", is_uploaded).await
}

async fn tier_gets_a_window_only_after_the_wait(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.run("dc-a", "bucket set bucket --history 1h").await?;
    scene.run("dc-a", &format!("class set STANDARD --layout {TIER}")).await?;
    let _ = scene.command(None, "volume compact").await;
    pass(60).await;
    let warnings = scene.json("dc-b", "status").await["warnings"].to_string();
    ensure!(segments(scene).is_empty() && warnings.contains("NEW TIER"), "it has moved, or is not shown: {warnings}");
    pass(140).await;
    expect_segments(scene, 1).await
}

async fn delete_all(scene: Scene<'_>, sizes: std::ops::Range<usize>) -> Result<()> {
    for size in sizes {
        scene.delete("dc-a", &format!("key/{size}")).await?;
    }
    Ok(())
}

async fn tier_is_read_compacted_and_recalled(scene: Scene<'_>) -> Result<()> {
    begin_tiered(scene).await?;
    expect_stored(scene, "dc-a,dc-b", (3, 0)).await?;
    let start = Value(SIZES.start).bytes().slice(..16);
    ensure!(!segments(scene).values().any(|it| it.windows(16).any(|it| *it == start)), "the remote has plaintext");
    scene.restart("dc-a").await?;
    scene.settle().await?;
    for node in scene.nodes() {
        let before = scene.cloud.requests("GET");
        read_all(scene, &node.machine.name, KEPT).await?;
        let count = scene.cloud.requests("GET") - before;
        ensure!(count == KEPT.len(), "{} has sent {count} requests", node.machine.name);
    }
    ensure!(mentions(&scene.json("dc-b", "remote remove cloud").await, "class STANDARD, 1 volumes"));
    delete_all(scene, SIZES.start..KEPT.start + 1).await?;
    expect_segments(scene, 2).await?;
    pass(DELETE_SECONDS - 10).await;
    ensure!(segments(scene).len() == 2, "an object was deleted early");
    expect_segments(scene, 1).await?;
    convert(scene, "none").await?;
    expect_stored(scene, "dc-a,dc-b", (0, 3)).await?;
    expect_segments(scene, 0).await?;
    scene.expect_all("dc-a,dc-b", "key", KEPT.start + 1..KEPT.end).await
}

async fn tier_between_codes(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    for (layout, files) in [("5+4,scope=across", 9), (TIER, 3), ("5+4,scope=across", 9)] {
        convert(scene, layout).await?;
        expect_stored(scene, "dc-a,dc-b,dc-c", (files, 0)).await?;
        read_all(scene, "dc-b", SIZES).await?;
    }
    expect_segments(scene, 0).await
}

/// The mirror needs a stub to confirm the tier, and the segments from which it would take the index are gone.
async fn tier_follows_a_code_that_a_mirror_has_lost(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    convert(scene, "2+1,scope=each").await?;
    expect_stored(scene, "dc-b", (3, 0)).await?;
    upload(scene).await?;
    let nodes = lose_stub_and_segments(scene, "dc-b").await?;
    pass(30).await;
    replace_first(scene, &nodes).await?;
    expect_stored(scene, "dc-a,dc-b", (3, 0)).await?;
    scene.kill("dc-a").await?;
    read_all(scene, "dc-b", SIZES).await.map(|()| scene.start("dc-a"))
}

/// The new stub of the mirror can take its index only from the new upload.
async fn tier_is_lost_with_a_stub_during_its_compaction(scene: Scene<'_>) -> Result<()> {
    begin_tiered(scene).await?;
    let (nodes, old) = (stub_first(scene, "dc-b"), segments(scene).pop_first().context("a segment")?.0);
    delete_all(scene, SIZES.start..KEPT.start + 1).await?;
    scene.as_soon_as("the volume is uploaded again", async || segments(scene).len() == 2).await?;
    scene.retire(&nodes[..1]).await?;
    scene.cloud.remove("cloud", &old);
    replace_first(scene, &nodes).await?;
    expect_stored(scene, "dc-a,dc-b", (3, 0)).await?;
    scene.kill("dc-a").await?;
    read_all(scene, "dc-b", KEPT.start + 1..KEPT.end).await.map(|()| scene.start("dc-a"))
}

/// Only the owner has got whole files again. The mirror's node is down, and then the owner too.
async fn tier_is_read_during_an_interrupted_recall(scene: Scene<'_>) -> Result<()> {
    begin_tiered(scene).await?;
    let nodes = stub_first(scene, "dc-b");
    scene.kill(&nodes[0].machine.name).await?;
    scene.run("dc-a", "class set STANDARD --layout none").await?;
    scene.as_soon_as("the owner has whole files", async || stored(scene, "dc-a").1 > 0).await?;
    pass(3).await;
    scene.kill("dc-a").await?;
    for node in &nodes[1..] {
        read_all(scene, &node.machine.name, KEPT).await?;
    }
    scene.start(&format!("dc-a,{}", nodes[0].machine.name));
    Ok(())
}

async fn tier_under_power_cuts(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let (nodes, mut random) = (scene.nodes(), meridian_env::Random::new(meridian_env::entropy::below(u64::MAX)));
    for (layout, counts) in [(TIER, (3, 0)), ("none", (0, 3)), (TIER, (3, 0))] {
        scene.run("dc-a", &format!("class set STANDARD --layout {layout}")).await?;
        scene.run("dc-a", "volume compact --no-wait").await?;
        for mode in [Mode::Up, Mode::WrongBytes, Mode::Up, Mode::Slow, Mode::Down, Mode::Up] {
            scene.cloud.set(mode);
            tokio::time::sleep(Duration::from_millis(random.below(5000))).await;
            let node = [nodes[random.index(nodes.len())].clone()];
            scene.hold(&node, Stop::PowerCut).await?;
            scene.release(&node);
        }
        expect_stored(scene, "dc-a,dc-b", counts).await?;
    }
    expect_segments(scene, 1).await?;
    scene.expect_all("dc-a-2,dc-b-2", "key", SIZES).await
}

async fn tier_that_fails_is_named(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let blob = scene.put_blobs("dc-a", 1).await?.remove(0);
    convert(scene, TIER).await?;
    for mode in [Mode::Down, Mode::Slow, Mode::WrongBytes] {
        scene.cloud.set(mode);
        for place in ["dc-a", "dc-b"] {
            for read in [request("GET", &format!("key/{}", SIZES.start)), Request::rest("GET", &blob)] {
                // The clients of the simulation give up before a node does.
                let response = scene.send(place, read).await;
                let is_named = response.status == 503 && response.text().contains("remote cloud");
                ensure!(is_named || (mode, response.status) == (Mode::Slow, 0), "{mode:?}: {}", response.summary());
            }
            scene.put(place, "local", 30_000).await?;
            scene.call(place, request("GET", "local"), 200).await?;
        }
        ensure!(scene.command(None, "volume verify --all").await.is_err(), "{mode:?} passes the verification");
    }
    scene.cloud.set(Mode::Up);
    scene.call("dc-b", Request::rest("GET", &blob), 200).await?;
    read_all(scene, "dc-b", SIZES).await
}

async fn tier_stores_other_bytes(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.cloud.spoil_next_write(SIZES.start);
    convert(scene, TIER).await?;
    read_all(scene, "dc-a", SIZES).await?;
    ensure!(segments(scene).len() == 2, "the upload was not repeated");
    expect_segments(scene, 1).await
}

async fn tier_is_damaged_before_the_release(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    upload(scene).await?;
    let (key, bytes) = segments(scene).pop_first().context("a segment")?;
    // The index, which is at the end, stays intact.
    let damaged = bytes.len() / 8 * 7;
    scene.cloud.put("cloud", &key, [&vec![0; damaged], &bytes[damaged..]].concat().into());
    expect_stored(scene, "dc-a,dc-b", (2, 0)).await?;
    read_all(scene, "dc-b", SIZES).await
}

async fn tier_loses_an_object(scene: Scene<'_>) -> Result<()> {
    begin_tiered(scene).await?;
    let ((key, bytes), name) = (segments(scene).pop_first().context("a segment")?, format!("key/{}", SIZES.start));
    for line in ["volume verify --all", "replication verify --now"] {
        scene.cloud.put("cloud", &key, bytes.clone());
        scene.run("dc-a", "replication status").await?;
        scene.cloud.remove("cloud", &key);
        let found = scene.command(Some(&scene.node("dc-b")), line).await;
        ensure!(
            found.as_ref().is_err_and(|text| text.contains(&key["meridian/".len()..]) && text.contains(&name)),
            "{found:?}"
        );
        let status = scene.json("dc-a", "replication status").await;
        ensure!(status["unreadable_bytes"].as_u64() > Some(0), "{status}");
    }
    // The cluster heals when the lost objects are deleted.
    delete_all(scene, SIZES).await
}

/// dc-b has no copy, and takes no part in the recall.
async fn tier_keeps_what_a_cut_off_datacenter_reads(scene: Scene<'_>) -> Result<()> {
    begin_tiered(scene).await?;
    let cut = scene.cut_off(&scene.at("dc-b"))?;
    scene.run("dc-a", "class set STANDARD --layout none").await?;
    expect_stored(scene, "dc-a", (0, 1)).await?;
    pass(2 * DELETE_SECONDS).await;
    read_all(scene, "dc-b", SIZES).await?;
    scene.heal_links(cut)?;
    expect_segments(scene, 0).await?;
    convert(scene, TIER).await?;
    read_all(scene, "dc-b", SIZES).await?;
    delete_all(scene, SIZES).await?;
    expect_segments(scene, 0).await
}

async fn tier_of_a_forgotten_owner(scene: Scene<'_>) -> Result<()> {
    begin_tiered(scene).await?;
    scene.forget("dc-b", "dc-a").await?;
    pass(30).await;
    ensure!(stored(scene, "dc-b,dc-c") == (2, 0), "the volume was recalled");
    read_all(scene, "dc-c", SIZES).await?;
    scene.run("dc-b", "class set STANDARD --layout none").await?;
    expect_stored(scene, "dc-b,dc-c", (0, 2)).await?;
    pass(2 * DELETE_SECONDS).await;
    ensure!(segments(scene).len() == 1 && scene.run("dc-b", "volume status").await?.contains("confirm-deletes"));
    scene.run("dc-c", "remote confirm-deletes").await?;
    expect_segments(scene, 0).await?;
    read_all(scene, "dc-b", SIZES).await
}

/// The mirror learns of a compaction, but not of the delete before it. Returns the cut.
async fn compact_with_an_unknown_delete(scene: Scene<'_>) -> Result<usize> {
    begin(scene).await?;
    let blobs = scene.put_blobs("dc-a", 1).await?;
    convert(scene, TIER).await?;
    let cut = scene.impair("dc-a", "dc-b", LOGS_CUT)?;
    scene.call("dc-a", Request::rest("DELETE", &blobs[0]), 202).await?;
    scene.run("dc-a", "volume compact --no-wait").await?;
    scene.shown("dc-b", "volume status", |status| mentions(status, "omits needles")).await?;
    Ok(cut)
}

async fn expect_no_omitted_needles(scene: Scene<'_>) -> Result<()> {
    scene.shown("dc-b", "volume status", |status| !mentions(status, "omits needles")).await?;
    read_all(scene, "dc-b", SIZES).await
}

async fn tier_omits_needles_of_a_rebuilt_owner(scene: Scene<'_>) -> Result<()> {
    let cut = compact_with_an_unknown_delete(scene).await?;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.heal_links(cut)?;
    scene.start("dc-a");
    scene.settle().await?;
    expect_no_omitted_needles(scene).await?;
    expect_stored(scene, "dc-a,dc-b", (2, 0)).await
}

async fn tier_omits_needles_of_a_forgotten_owner(scene: Scene<'_>) -> Result<()> {
    compact_with_an_unknown_delete(scene).await?;
    scene.forget("dc-b", "dc-a").await?;
    expect_no_omitted_needles(scene).await
}

/// The volume has no mirror. A datacenter that has joined later has only its row.
async fn tier_outlives_its_only_datacenter(scene: Scene<'_>) -> Result<()> {
    begin_tiered(scene).await?;
    scene.eventually("C17", "", async || scene.command(None, "dc add dc-c --nodes 1").await).await?;
    scene.adopt_new_nodes()?;
    scene.settle().await?;
    rebuild(scene, "dc-a").await?;
    scene.expect_all("dc-a", "key", SIZES).await?;
    scene.forget("dc-c", "dc-b").await?;
    scene.forget("dc-c", "dc-a").await?;
    read_all(scene, "dc-c", SIZES).await
}

async fn tier_of_rebuilt_and_leaving_datacenters(scene: Scene<'_>) -> Result<()> {
    begin_tiered(scene).await?;
    for place in ["dc-b", "dc-a", "dc-c"] {
        rebuild(scene, place).await?;
        expect_stored(scene, "dc-a,dc-b,dc-c", (2, 0)).await?;
        scene.expect_all(place, "key", SIZES).await?;
    }
    let (mirror, last) = if stored(scene, "dc-b").0 == 1 { ("dc-b", "dc-c") } else { ("dc-c", "dc-b") };
    for leaving in ["dc-a", mirror] {
        scene.run(last, &format!("dc remove {leaving}")).await?;
        scene.retire(&scene.at(leaving)).await?;
    }
    ensure!(stored(scene, last) == (1, 0) && segments(scene).len() == 1, "the volume was downloaded");
    scene.run(last, "class set STANDARD --layout none").await?;
    expect_stored(scene, last, (0, 1)).await?;
    read_all(scene, last, SIZES).await
}

async fn tier_outlives_a_cluster_key(scene: Scene<'_>) -> Result<()> {
    begin_tiered(scene).await?;
    scene.run("dc-a", "secrets rotate cluster-key").await?;
    scene.run("dc-a", "secrets rotate cluster-key --retire --end-sessions").await?;
    scene.kill("dc-a").await?;
    read_all(scene, "dc-b", SIZES).await?;
    scene.start("dc-a");
    Ok(())
}
