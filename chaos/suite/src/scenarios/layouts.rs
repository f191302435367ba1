//! Erasure codes, inside a datacenter and across datacenters.

mod duplicates;
pub(super) mod lost_stubs;

use std::cell::Cell;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use meridian_env::FileSystem;
use meridian_simulator::{FREE_BYTES, Link};

use self::duplicates::duplicates_outlive_their_original;
use self::lost_stubs::{
    any_conversion_outlives_a_loss, code_across_follows_a_code_that_a_mirror_has_lost,
    undecodable_mirror_without_its_stub_is_fetched_again,
};
use super::scene::{Scene, mentions, pass, put, request, row, rows};
use super::{Scenario, scenario, shape};
use crate::cluster::{Node, Nodes};
use crate::data_disks::DataDisks;
use crate::history::Value;
use crate::plan::Settings;
use crate::requests::Request;
use crate::run::Unrepairable;
use crate::testbed::{BULK_CUT, DiskChange, LOGS_CUT, Stop};

/// The sizes of objects that fill several blocks of each segment.
pub(super) const SIZES: Range<usize> = 100_000..100_024;
pub(super) const KEPT: Range<usize> = 100_012..100_024;
const ACROSS: &str = "5+4,scope=across";

pub(super) fn coded(datacenters: u64, nodes: u64) -> Settings {
    shape(datacenters, nodes).with("limits", "coded_kib_min", 1)
}

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(segments_replace_replicas, coded(1, 6), SegmentsOfAnyLayout),
        scenario!(segments_on_the_disks_of_one_node, coded(1, 1)),
        scenario!(segments_of_a_lost_node, coded(1, 4)),
        scenario!(duplicates_outlive_their_original, coded(1, 3), SimilarChunksShared),
        scenario!(segment_damaged_while_another_is_down, coded(1, 6), UncheckedBlocksDecoded),
        scenario!(segments_damaged_while_written, coded(1, 3), ReleasedUnverified),
        scenario!(conversions_under_power_cuts, coded(2, 3)),
        scenario!(any_conversion_outlives_a_loss, coded(3, 3)),
        scenario!(deletes_during_conversions, coded(1, 3), StubForgetsDeletes),
        scenario!(weaker_layout_is_held, coded(1, 3), WeakerLayoutAccepted),
        scenario!(layouts_follow_the_age, coded(1, 5)),
        scenario!(coded_mirror_of_a_forgotten_datacenter, coded(2, 3), ForgetIgnoresLayouts),
        scenario!(coded_mirror_outlives_its_stub, coded(2, 4)),
        scenario!(coded_mirror_without_its_stub_rebuilds_its_owner, coded(2, 4)),
        scenario!(conversion_waits_for_a_repair, coded(1, 5), ConvertedDuringRepair),
        scenario!(full_disks_are_compacted, coded(1, 3), NoRoomForCompaction),
        scenario!(returning_segment_awaits_its_replacement, coded(1, 4), MovedSegmentNotProbed),
        scenario!(returning_segment_relieves_a_crowded_node, coded(1, 3), OldSegmentsUnused),
        scenario!(returning_segment_outlives_its_replacement, coded(1, 5)),
        scenario!(removal_warns_of_reassigned_segments, coded(1, 5)),
        scenario!(last_segments_are_not_given_up, coded(1, 1)),
        scenario!(blob_without_its_segments_still_exists, coded(1, 1)),
        scenario!(volume_heals_after_the_loss_of_three_segments, coded(1, 1)),
        scenario!(volume_heals_after_damage_in_three_segments, coded(1, 1)),
        scenario!(layout_needs_enough_disks_of_its_type, coded(1, 1)),
        scenario!(code_across_ends_with_its_rule, coded(3, 1)),
        scenario!(coded_mirror_rebuilds_its_owner, coded(2, 3)),
        scenario!(
            undecodable_mirror_without_its_stub_is_fetched_again,
            coded(2, 3).with("timing", "repair_after_ms", 60_000)
        ),
        scenario!(mirror_replaces_lost_stubs_and_segments, coded(2, 3)),
        scenario!(undecodable_mirror_is_no_copy, coded(2, 1), StubsCountAsCopies),
        scenario!(code_across_survives_a_datacenter_and_a_node, coded(3, 3)),
        scenario!(code_across_follows_a_code_that_a_mirror_has_lost, coded(3, 3)),
        scenario!(code_across_of_a_forgotten_owner, coded(3, 1)),
        scenario!(code_across_of_a_forgotten_holder, coded(3, 1)),
        scenario!(code_across_of_two_forgotten_datacenters, coded(3, 1)),
        scenario!(code_across_of_rebuilt_datacenters, coded(3, 1)),
        scenario!(code_across_of_a_leaving_datacenter, coded(3, 1)),
        scenario!(code_across_waits_for_all, coded(3, 1), ReleasedAlone),
        scenario!(code_across_is_chosen_by_the_owner, coded(3, 1), AnyHolderChoosesLayout),
    ]
}

/// The files of a node with volumes or segments, on all its disks.
pub(super) fn files(scene: Scene<'_>, node: &Node) -> Vec<PathBuf> {
    let device = scene.simulator().disk(node.machine.number);
    let disks = (0..40).map(|number| PathBuf::from(format!("/disks/{number}"))).chain([node.machine.home.join("data")]);
    let list = |it: PathBuf| device.list(&it).unwrap_or_default().into_iter().map(move |name| it.join(name));
    disks.map(|disk| disk.join("volumes")).flat_map(list).collect()
}

fn is_segment(path: &std::path::Path) -> bool {
    path.extension().is_some_and(|it| it == "segment")
}

fn has_segment(scene: Scene<'_>, node: &Node) -> bool {
    files(scene, node).iter().any(|path| is_segment(path))
}

fn has_stub(scene: Scene<'_>, node: &Node) -> bool {
    let names = scene.simulator().disk(node.machine.number).list(&node.machine.home.join("data/stubs"));
    names.unwrap_or_default().iter().any(|name| name.ends_with(".data"))
}

/// The numbers of the segments in `places`, and of the other files that have the last object.
pub(super) fn stored(scene: Scene<'_>, places: &str) -> (usize, usize) {
    let (start, mut counts) = (Value(SIZES.end - 1).bytes().slice(..32), (0, 0));
    for node in scene.at(places) {
        for path in files(scene, &node) {
            let content = scene.simulator().disk(node.machine.number).content(&path).unwrap_or_default();
            match is_segment(&path) {
                true => counts.0 += 1,
                false => counts.1 += usize::from(content.windows(start.len()).any(|window| *window == start)),
            }
        }
    }
    counts
}

pub(super) async fn expect_stored(scene: Scene<'_>, places: &str, counts: (usize, usize)) -> Result<()> {
    scene.note(format!("waiting for {counts:?} segments and files in {places}"));
    let read = async || {
        pass(2).await;
        (stored(scene, places), scene.json(places.split(',').next().unwrap_or_default(), "volume status").await)
    };
    scene.until(read, |(found, _)| *found == counts).await.map(drop)
}

/// Writes the objects at the first node, so that one volume has them all.
pub(super) async fn begin(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "key", SIZES).await?;
    scene.settle().await
}

pub(super) async fn convert(scene: Scene<'_>, layout: &str) -> Result<()> {
    scene.run("dc-a", &format!("class set STANDARD --layout {layout}")).await?;
    scene.settle().await?;
    scene.run("dc-a", "volume compact").await.map(drop)
}

async fn begin_as(scene: Scene<'_>, layout: &str) -> Result<()> {
    begin(scene).await?;
    convert(scene, layout).await
}

/// The first attempt of each read must succeed.
pub(super) async fn read_all(scene: Scene<'_>, place: &str, sizes: Range<usize>) -> Result<()> {
    for size in sizes {
        let body = scene.call(place, request("GET", &format!("key/{size}")), 200).await?.body;
        ensure!(body == Value(size).bytes(), "key/{size} has other bytes");
    }
    Ok(())
}

async fn segment_bytes(scene: Scene<'_>) -> u64 {
    let status = scene.json("dc-a", "volume status").await;
    rows(&status["datacenters"]).filter_map(|it| it["summary"]["segment_bytes"].as_u64()).sum()
}

/// Deletes half of the objects, and checks that compaction frees their space.
pub(super) async fn compact_half(scene: Scene<'_>) -> Result<()> {
    let before = segment_bytes(scene).await;
    for size in SIZES.start..KEPT.start {
        scene.delete("dc-a", &format!("key/{size}")).await?;
    }
    let compacted = async || {
        pass(5).await;
        let printed = scene.command(None, "volume compact").await;
        (segment_bytes(scene).await, printed)
    };
    scene.until(compacted, |(after, _)| *after < before * 7 / 10).await.map(drop)
}

async fn add_disks(scene: Scene<'_>, node: &Node, count: usize) -> Result<Vec<String>> {
    let first = DataDisks(&scene, node).replace_all().await?;
    Ok([vec![first], try_join_all((1..count).map(|_| DataDisks(&scene, node).add())).await?].concat())
}

async fn segments_replace_replicas(scene: Scene<'_>) -> Result<()> {
    begin_as(scene, "4+2").await?;
    expect_stored(scene, "dc-a", (6, 0)).await?;
    compact_half(scene).await?;
    expect_stored(scene, "dc-a", (6, 0)).await?;
    for node in ["dc-a-1", "dc-a-2", "dc-a-3"] {
        scene.restart(node).await?;
        scene.expect_all("dc-a-6", "key", KEPT).await?;
    }
    convert(scene, "none").await?;
    expect_stored(scene, "dc-a", (0, 2)).await?;
    read_all(scene, "dc-a", KEPT).await
}

/// Two of eight disks fail. No read fails, and their segments are rebuilt, so that two more may fail.
async fn segments_on_the_disks_of_one_node(scene: Scene<'_>) -> Result<()> {
    scene.settle().await?;
    let node = scene.node("dc-a");
    add_disks(scene, &node, 8).await?;
    begin_as(scene, "4+2").await?;
    for _ in 0..2 {
        expect_stored(scene, "dc-a", (6, 0)).await?;
        let segments = files(scene, &node).into_iter().filter(|path| is_segment(path));
        let lost: Vec<String> = segments.filter_map(|it| Some(it.parent()?.parent()?.to_str()?.to_owned())).collect();
        let unplug = try_join_all(lost[..2].iter().map(|path| DataDisks(&scene, &node).unplug(path)));
        tokio::try_join!(unplug, read_all(scene, "dc-a", SIZES))?;
    }
    read_all(scene, "dc-a", SIZES).await?;
    let status = scene.shown("dc-a", "volume status", |it| it["datacenters"][0]["summary"]["crowded_volumes"] == 1);
    status.await?;
    for disk in DataDisks(&scene, &node).list().await.unwrap_or_default().iter().filter(|it| it["state"] == "failed") {
        DataDisks(&scene, &node).plug_in(disk["path"].as_str().unwrap_or_default()).await?;
    }
    expect_stored(scene, "dc-a", (6, 0)).await?;
    read_all(scene, "dc-a", SIZES).await
}

/// The first node has the primary stub. The next one that is lost finds all segments rebuilt.
async fn segments_of_a_lost_node(scene: Scene<'_>) -> Result<()> {
    begin_as(scene, "2+1").await?;
    expect_stored(scene, "dc-a", (3, 0)).await?;
    let lost = scene.at("dc-a").into_iter().find(|node| has_segment(scene, node)).expect("there are three segments");
    scene.retire(std::slice::from_ref(&lost)).await?;
    scene.expect_all("dc-a", "key", SIZES).await?;
    pass(30).await;
    scene.run("dc-a", &format!("node remove {} --lost", lost.machine.name)).await?;
    expect_stored(scene, "dc-a", (3, 0)).await?;
    scene.settle().await?;
    for node in scene.at("dc-a") {
        scene.kill(&node.machine.name).await?;
        scene.expect_all(&scene.nodes_except(std::slice::from_ref(&node))[0].machine.name, "key", SIZES).await?;
        scene.start(&node.machine.name);
        scene.settle().await?;
    }
    Ok(())
}

fn damage(content: &mut [u8]) {
    content.iter_mut().skip(1000).step_by(20_000).for_each(|byte| *byte ^= 1);
}

async fn segment_damaged_while_another_is_down(scene: Scene<'_>) -> Result<()> {
    begin_as(scene, "4+2").await?;
    expect_stored(scene, "dc-a", (6, 0)).await?;
    scene.run("dc-a", "repair pause").await?;
    let place = |index: u8| {
        let is_wanted = |path: &PathBuf| path.to_string_lossy().ends_with(&format!(".{index}.segment"));
        let found =
            scene.at("dc-a").into_iter().find_map(|it| Some((files(scene, &it).into_iter().find(is_wanted)?, it)));
        found.expect("all segments exist")
    };
    let ((_, down), (path, damaged)) = (place(0), place(1));
    scene.kill(&down.machine.name).await?;
    pass(15).await;
    let disk = scene.simulator().disk(damaged.machine.number);
    let intact = disk.content(&path);
    disk.corrupt(&path, |content| damage(content));
    read_all(scene, &damaged.machine.name, SIZES).await?;
    scene.start(&down.machine.name);
    scene.run("dc-a", "repair resume").await?;
    scene.until(async || disk.content(&path) == intact, |is_repaired| *is_repaired).await.map(drop)
}

/// The disks store other bytes than they were given, during the first attempt.
async fn segments_damaged_while_written(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let slow = scene.impair("dc-a", "dc-a", Link { delay_us: 20_000, ..Link::default() })?;
    let damage_drafts = try_join_all(scene.at("dc-a").into_iter().map(async |node| {
        let disk = scene.simulator().disk(node.machine.number);
        let is_written = |path: &PathBuf| {
            path.to_string_lossy().ends_with("draft") && disk.content(path).is_some_and(|it| it.len() > 500_000)
        };
        for _ in 0..30_000 {
            if let Some(path) = files(scene, &node).into_iter().find(is_written) {
                disk.corrupt(&path, |content| damage(&mut content[..500_000]));
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        anyhow::bail!("{} has written no segment", node.machine.name)
    }));
    tokio::try_join!(convert(scene, "2+1"), damage_drafts)?;
    scene.heal_links(slow)?;
    expect_stored(scene, "dc-a", (3, 0)).await?;
    read_all(scene, "dc-a", SIZES).await
}

async fn conversions_under_power_cuts(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let (nodes, mut random) = (scene.nodes(), meridian_env::Random::new(meridian_env::entropy::below(u64::MAX)));
    for (layout, counts) in [("2+1,scope=each", (6, 0)), ("none", (0, 3)), ("2+1,scope=each", (6, 0))] {
        scene.run("dc-a", &format!("class set STANDARD --layout {layout}")).await?;
        scene.run("dc-a", "volume compact --no-wait").await?;
        for _ in 0..6 {
            tokio::time::sleep(Duration::from_millis(random.below(4000))).await;
            let node = [nodes[random.index(nodes.len())].clone()];
            scene.hold(&node, Stop::PowerCut).await?;
            scene.release(&node);
        }
        expect_stored(scene, "dc-a,dc-b", counts).await?;
        scene.expect_all("dc-a-2,dc-b-2", "key", SIZES).await?;
    }
    Ok(())
}

async fn deletes_during_conversions(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let (blobs, deleted) = (scene.put_blobs("dc-a", 300).await?, Cell::new(0));
    scene.impair("dc-a", "dc-a", Link { delay_us: 30_000, ..Link::default() })?;
    for (layout, counts) in [("2+1", (3, 0)), ("none", (0, 2))] {
        let is_done = Cell::new(false);
        let deletes = async {
            while let Some(blob) = blobs.get(deleted.get()).filter(|_| !is_done.get()) {
                Request::rest("DELETE", blob).insist(&scene, &scene.node("dc-a")).await?;
                deleted.set(deleted.get() + 1);
            }
            Ok(())
        };
        let conversion = async {
            scene.run("dc-a", &format!("class set STANDARD --layout {layout}")).await?;
            scene.run("dc-a", "volume compact --no-wait").await?;
            expect_stored(scene, "dc-a", counts).await.map(|()| is_done.set(true))
        };
        tokio::try_join!(deletes, conversion)?;
    }
    for (number, blob) in blobs.iter().enumerate() {
        for node in ["dc-a-1", "dc-a-2", "dc-a-3"] {
            scene.call(node, Request::rest("GET", blob), if number < deleted.get() { 404 } else { 200 }).await?;
        }
    }
    Ok(())
}

/// With three segments on each node, 7+2 would not survive the loss of one.
async fn weaker_layout_is_held(scene: Scene<'_>) -> Result<()> {
    scene.settle().await?;
    try_join_all(scene.at("dc-a").into_iter().map(async |node| add_disks(scene, &node, 3).await)).await?;
    begin_as(scene, "7+2").await?;
    ensure!(stored(scene, "dc-a") == (0, 2), "the volume is converted");
    let status = scene.json("dc-a", "volume status").await;
    ensure!(mentions(&status, "would not survive the loss of 1 node"), "{status}");
    convert(scene, "auto").await?;
    expect_stored(scene, "dc-a", (6, 0)).await?;
    scene.kill("dc-a-1").await?;
    scene.expect_all("dc-a-2", "key", SIZES).await.map(|()| scene.start("dc-a-1"))
}

async fn layouts_follow_the_age(scene: Scene<'_>) -> Result<()> {
    begin_as(scene, "2+1,after=1m --layout 3+2,after=3m").await?;
    ensure!(stored(scene, "dc-a") == (0, 2), "the volume is converted too early");
    pass(50).await;
    expect_stored(scene, "dc-a", (3, 0)).await?;
    pass(100).await;
    expect_stored(scene, "dc-a", (5, 0)).await?;
    read_all(scene, "dc-a", SIZES).await
}

async fn coded_mirror_of_a_forgotten_datacenter(scene: Scene<'_>) -> Result<()> {
    begin_as(scene, "2+1,scope=each").await?;
    expect_stored(scene, "dc-b", (3, 0)).await?;
    scene.forget("dc-b", "dc-a").await?;
    scene.expect_all("dc-b", "key", SIZES).await
}

/// Switches dc-a off, and destroys the node of dc-b that has the stub. Returns a blob of that volume.
async fn lose_owner_and_stub(scene: Scene<'_>) -> Result<String> {
    begin(scene).await?;
    let blob = scene.put_blobs("dc-a", 1).await?.remove(0);
    convert(scene, "2+1,scope=each").await?;
    expect_stored(scene, "dc-b", (3, 0)).await?;
    let lost = scene.at("dc-b").into_iter().find(|node| has_stub(scene, node)).expect("the mirror is a stub");
    scene.kill("dc-a").await?;
    scene.retire(std::slice::from_ref(&lost)).await?;
    pass(30).await;
    scene.run("dc-b", &format!("node remove {} --lost", lost.machine.name)).await?;
    pass(30).await;
    // The owner may return with deletes.
    ensure!(!scene.at("dc-b").iter().any(|node| has_stub(scene, node)), "a stub was made without its deletes");
    Ok(blob)
}

async fn coded_mirror_outlives_its_stub(scene: Scene<'_>) -> Result<()> {
    let blob = lose_owner_and_stub(scene).await?;
    scene.forget("dc-b", "dc-a").await?;
    scene.expect_all("dc-b", "key", SIZES).await?;
    scene.insist("dc-b", Request::rest("GET", &blob)).await.map(drop)
}

async fn coded_mirror_without_its_stub_rebuilds_its_owner(scene: Scene<'_>) -> Result<()> {
    let blob = lose_owner_and_stub(scene).await?;
    scene.at("dc-a").iter().try_for_each(|node| scene.testbed.change_disk(&node.machine, DiskChange::Wipe))?;
    scene.start("dc-a");
    scene.settle().await?;
    expect_stored(scene, "dc-a,dc-b", (6, 0)).await?;
    scene.kill("dc-b").await?;
    scene.expect_all("dc-a", "key", SIZES).await?;
    scene.insist("dc-a", Request::rest("GET", &blob)).await.map(|_| scene.start("dc-b"))
}

/// Converts to 2+1. Returns the nodes with segments, those without a stub first.
async fn begin_with_three_segments(scene: Scene<'_>) -> Result<Nodes> {
    begin_as(scene, "2+1").await?;
    expect_stored(scene, "dc-a", (3, 0)).await?;
    let mut holders = scene.at("dc-a");
    holders.retain(|node| has_segment(scene, node));
    holders.sort_by_key(|node| has_stub(scene, node));
    Ok(holders)
}

async fn conversion_waits_for_a_repair(scene: Scene<'_>) -> Result<()> {
    let node = begin_with_three_segments(scene).await?.remove(0);
    let (name, others) = (&node.machine.name, scene.nodes_except(std::slice::from_ref(&node)));
    let cut = scene.impair_links(std::slice::from_ref(&node), &others, true, BULK_CUT)?;
    scene.kill(name).await?;
    for path in files(scene, &node).into_iter().filter(|path| is_segment(path)) {
        scene.simulator().disk(node.machine.number).remove(&path)?;
    }
    scene.start(name);
    pass(20).await;
    let asked = &others[0].machine.name;
    scene.shown(asked, "volume status", |it| it["datacenters"][0]["summary"]["missing_segments"] == 1).await?;
    scene.run(asked, "class set STANDARD --layout 2+2").await?;
    pass(40).await;
    let status = scene.json(asked, "volume status").await;
    ensure!(stored(scene, "dc-a") == (2, 0) && !mentions(&status, "encode"), "a conversion has begun: {status}");
    scene.heal_links(cut)?;
    expect_stored(scene, "dc-a", (4, 0)).await?;
    read_all(scene, "dc-a", SIZES).await
}

/// Beyond its reserve of 512 MiB, each disk has room for a new object, but not beside a segment.
async fn full_disks_are_compacted(scene: Scene<'_>) -> Result<()> {
    begin_with_three_segments(scene).await?;
    scene.put("dc-a", "before", 50_000).await?;
    let set_free = |bytes| {
        scene.at("dc-a").iter().for_each(|it| scene.simulator().disk_faults(it.machine.number).set_free(Some(bytes)));
    };
    set_free((512 << 20) + 600_000);
    let status = scene.send("dc-a", put("during", 50_001)).await.status;
    ensure!(status >= 500, "a write to full disks has returned {status}");
    compact_half(scene).await?;
    set_free(FREE_BYTES);
    read_all(scene, "dc-a", KEPT).await
}

async fn returning_segment_awaits_its_replacement(scene: Scene<'_>) -> Result<()> {
    let holders = begin_with_three_segments(scene).await?;
    let (name, replacement) = (&holders[0].machine.name, scene.nodes_except(&holders));
    scene.kill(name).await?;
    scene.until(async || has_segment(scene, &replacement[0]), |is_rebuilt| *is_rebuilt).await?;
    let cut = scene.impair_links(&replacement, &holders, true, BULK_CUT)?;
    scene.start(name);
    pass(40).await;
    ensure!(has_segment(scene, &holders[0]), "{name} has deleted its segment");
    scene.heal_links(cut)?;
    expect_stored(scene, "dc-a", (3, 0)).await
}

/// The node that has got a second segment is destroyed before one of them has moved back.
async fn returning_segment_relieves_a_crowded_node(scene: Scene<'_>) -> Result<()> {
    let mut holders = begin_with_three_segments(scene).await?;
    // The first segment of a crowded node moves, so the one that returns must have the last.
    holders.sort_by_key(|node| !files(scene, node).iter().any(|path| path.to_string_lossy().ends_with(".2.segment")));
    let name = &holders[0].machine.name;
    scene.kill(name).await?;
    expect_stored(scene, "dc-a", (4, 0)).await?;
    let count = |node: &Node| files(scene, node).iter().filter(|path| is_segment(path)).count();
    let crowded = holders.iter().max_by_key(|node| count(node)).expect("there are three");
    pass(10).await;
    let slow = scene.impair_links(&holders[..1], &holders[1..], true, Link { us_per_byte: 60, ..Link::default() })?;
    scene.start(name);
    pass(30).await;
    ensure!(count(crowded) == 2, "a segment has moved back already");
    scene.retire(std::slice::from_ref(crowded)).await?;
    scene.heal_links(slow)?;
    scene.expect_all(name, "key", SIZES).await?;
    scene.run(name, &format!("node replace --lost {} dc-a-4", crowded.machine.name)).await?;
    scene.adopt_new_nodes()?;
    expect_stored(scene, "dc-a", (3, 0)).await
}

/// While a node is down, the replacement of its segment and one more segment are lost.
async fn returning_segment_outlives_its_replacement(scene: Scene<'_>) -> Result<()> {
    let down = [begin_with_three_segments(scene).await?.remove(0)];
    scene.hold(&down, Stop::Kill).await?;
    expect_stored(scene, "dc-a", (4, 0)).await?;
    pass(10).await;
    let (others, kept) = (scene.nodes_except(&down), files(scene, &down[0]));
    scene.hold(&others, Stop::Kill).await?;
    let all = others.iter().flat_map(|node| files(scene, node).into_iter().map(move |path| (node, path)));
    let mut segments: Vec<_> = all.filter(|(_, path)| is_segment(path)).collect();
    segments.sort_by_key(|(_, path)| kept.iter().all(|it| it.file_name() != path.file_name()));
    segments[..2].iter().try_for_each(|(node, path)| scene.simulator().disk(node.machine.number).remove(path))?;
    scene.release(&scene.nodes());
    scene.expect_all("dc-a", "key", SIZES).await?;
    expect_stored(scene, "dc-a", (3, 0)).await
}

/// Two of three segments are down. They are assigned to other nodes, which can't rebuild them.
async fn removal_warns_of_reassigned_segments(scene: Scene<'_>) -> Result<()> {
    let holders = begin_with_three_segments(scene).await?;
    scene.hold(&holders[..2], Stop::Kill).await?;
    pass(60).await;
    let line = format!("node remove {} --lost --dry-run", holders[0].machine.name);
    let removal = scene.json(&holders[2].machine.name, &line).await;
    ensure!(removal["unreadable_bytes"].as_u64() > Some(1_000_000), "{removal}");
    scene.release(&holders[..2]);
    scene.expect_all("dc-a", "key", SIZES).await
}

/// Three disks of 4+2 drop out together, as with their controller. None has an open volume.
async fn last_segments_are_not_given_up(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let node = scene.node("dc-a");
    let (disks, mut paths) = (DataDisks(&scene, &node), Vec::new());
    for _ in 0..7 {
        paths.push(disks.add().await?);
    }
    convert(scene, "4+2").await?;
    expect_stored(scene, "dc-a", (6, 0)).await?;
    let on = |disk: &String| files(scene, &node).into_iter().filter(|path| path.starts_with(disk)).collect::<Vec<_>>();
    let has_data = |disk: &String| on(disk).iter().any(|path| path.extension().is_some_and(|it| it == "data"));
    paths.retain(|disk| on(disk).iter().any(|path| is_segment(path)) && !has_data(disk));
    ensure!(paths.len() >= 3, "only {paths:?} have a segment and no volume");
    try_join_all(paths[..3].iter().map(|path| disks.unplug(path))).await?;
    let removal = scene.json("dc-a", &format!("disk remove dc-a-1 {} --lost", paths[0])).await;
    ensure!(mentions(&removal, "--force"), "{removal}");
    try_join_all(paths[..3].iter().map(|path| disks.plug_in(path))).await?;
    scene.expect_all("dc-a", "key", SIZES).await
}

/// Changes the files of segment 0 and of both parity segments, so that the first needles are lost.
async fn lose_three_segments(scene: Scene<'_>, is_damaged: bool) -> Result<()> {
    let node = scene.node("dc-a");
    scene.put_all("dc-a", "key", SIZES).await?;
    add_disks(scene, &node, 6).await?;
    convert(scene, "4+2").await?;
    expect_stored(scene, "dc-a", (6, 0)).await?;
    scene.kill("dc-a").await?;
    let is_lost =
        |path: &PathBuf| [0, 4, 5].iter().any(|it| path.to_string_lossy().ends_with(&format!(".{it}.segment")));
    for path in files(scene, &node).into_iter().filter(is_lost) {
        let disk = scene.simulator().disk(node.machine.number);
        match is_damaged {
            true => disk.corrupt(&path, |content| content[10_000..20_000].fill(1)),
            false => disk.remove(&path)?,
        }
    }
    scene.start("dc-a");
    pass(20).await;
    Ok(())
}

async fn blob_without_its_segments_still_exists(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let blob = scene.put_blobs("dc-a", 1).await?.remove(0);
    lose_three_segments(scene, false).await?;
    for method in ["GET", "DELETE"] {
        scene.call("dc-a", Request::rest(method, &blob), 503).await?;
    }
    Err(Unrepairable.into())
}

/// The operator deletes the objects that can't be read. The others get all their segments again.
async fn heal_without_three_segments(scene: Scene<'_>, is_damaged: bool) -> Result<()> {
    scene.begin().await?;
    lose_three_segments(scene, is_damaged).await?;
    let mut first_kept = SIZES.start;
    while scene.send("dc-a", request("GET", &format!("key/{first_kept}"))).await.status == 503 {
        scene.delete("dc-a", &format!("key/{first_kept}")).await?;
        first_kept += 1;
    }
    ensure!(first_kept > SIZES.start, "no object is lost");
    let _ = scene.command(None, "volume verify --all").await;
    pass(20).await;
    scene.run("dc-a", "volume compact").await?;
    scene.run("dc-a", "volume status").await?;
    expect_stored(scene, "dc-a", (6, 0)).await?;
    read_all(scene, "dc-a", first_kept..SIZES.end).await
}

async fn volume_heals_after_the_loss_of_three_segments(scene: Scene<'_>) -> Result<()> {
    heal_without_three_segments(scene, false).await
}

async fn volume_heals_after_damage_in_three_segments(scene: Scene<'_>) -> Result<()> {
    heal_without_three_segments(scene, true).await
}

async fn layout_needs_enough_disks_of_its_type(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    for number in 0..3 {
        scene.run("dc-a", &format!("disk add dc-a-1 /disks/{number} --type hdd")).await?;
        let class = scene.json("dc-a", "class set STANDARD --layout 2+1,disk-type=hdd").await;
        ensure!(mentions(&class, "needs 3 disks of the type") == (number < 2), "{class}");
    }
    Ok(())
}

pub(super) async fn rebuild(scene: Scene<'_>, place: &str) -> Result<()> {
    scene.change_disks(place, DiskChange::Wipe).await?;
    scene.start(place);
    scene.settle().await
}

async fn coded_mirror_rebuilds_its_owner(scene: Scene<'_>) -> Result<()> {
    begin_as(scene, "2+1,scope=each").await?;
    compact_half(scene).await?;
    for place in ["dc-a", "dc-b"] {
        expect_stored(scene, "dc-a,dc-b", (6, 0)).await?;
        rebuild(scene, place).await?;
        scene.expect_all(place, "key", KEPT).await?;
    }
    expect_stored(scene, "dc-a,dc-b", (6, 0)).await
}

async fn mirror_replaces_lost_stubs_and_segments(scene: Scene<'_>) -> Result<()> {
    begin_with_three_segments(scene).await?;
    scene.kill("dc-a").await?;
    for node in scene.at("dc-a").into_iter().filter(|node| has_stub(scene, node)) {
        let (disk, stubs) = (scene.simulator().disk(node.machine.number), node.machine.home.join("data/stubs"));
        let segments = files(scene, &node).into_iter().filter(|path| is_segment(path));
        for path in disk.list(&stubs)?.into_iter().map(|name| stubs.join(name)).chain(segments) {
            disk.remove(&path)?;
        }
    }
    scene.start("dc-a");
    expect_stored(scene, "dc-a", (3, 0)).await?;
    scene.settle().await?;
    scene.kill("dc-b").await?;
    read_all(scene, "dc-a", SIZES).await.map(|()| scene.start("dc-b"))
}

/// The stub of the mirror remains, but half of its segments are gone.
async fn undecodable_mirror_is_no_copy(scene: Scene<'_>) -> Result<()> {
    scene.settle().await?;
    let node = scene.node("dc-b");
    let paths = add_disks(scene, &node, 6).await?;
    begin_as(scene, "4+2,scope=each").await?;
    expect_stored(scene, "dc-b", (6, 0)).await?;
    scene.run("dc-b", "repair pause").await?;
    try_join_all(paths[..3].iter().map(|path| DataDisks(&scene, &node).unplug(path))).await?;
    let is_exposed = |status: &serde_json::Value| {
        let exposure = row(&status["exposure"], "datacenter", "dc-a");
        ["only_here_bytes", "unmirrored_bytes"].iter().any(|figure| exposure[figure].as_u64() > Some(1_000_000))
    };
    scene.shown("dc-a", "replication status", is_exposed).await?;
    read_all(scene, "dc-b", SIZES).await?;
    scene.run("dc-b", "repair resume").await?;
    for path in &paths[..3] {
        DataDisks(&scene, &node).add().await?;
        // It may have the only replica of an open volume.
        scene.run("dc-b", &format!("disk remove dc-b-1 {path} --lost --force")).await?;
    }
    expect_stored(scene, "dc-b", (6, 0)).await?;
    scene.kill("dc-a").await?;
    read_all(scene, "dc-b", SIZES).await.map(|()| scene.start("dc-a"))
}

async fn begin_across(scene: Scene<'_>) -> Result<()> {
    begin_as(scene, ACROSS).await?;
    expect_stored(scene, "dc-a,dc-b,dc-c", (9, 0)).await
}

async fn code_across_survives_a_datacenter_and_a_node(scene: Scene<'_>) -> Result<()> {
    begin_across(scene).await?;
    compact_half(scene).await?;
    expect_stored(scene, "dc-a,dc-b,dc-c", (9, 0)).await?;
    for (down, readers) in [("dc-a,dc-b-1", "dc-b-2,dc-c-1"), ("dc-c,dc-a-1", "dc-a-2,dc-b-3")] {
        scene.kill(down).await?;
        scene.expect_all(readers, "key", KEPT).await?;
        scene.start(down);
        scene.settle().await?;
    }
    convert(scene, "none").await?;
    expect_stored(scene, "dc-a,dc-b,dc-c", (0, 4)).await
}

async fn code_across_ends_with_its_rule(scene: Scene<'_>) -> Result<()> {
    begin_across(scene).await?;
    convert(scene, "2+1,after=30d,scope=each").await?;
    expect_stored(scene, "dc-a,dc-b,dc-c", (0, 3)).await
}

/// The survivors return to whole files, and each of them then has everything.
async fn expect_files_in(scene: Scene<'_>, [one, other]: [&str; 2]) -> Result<()> {
    expect_stored(scene, &format!("{one},{other}"), (0, 2)).await?;
    for (down, reader) in [(one, other), (other, one)] {
        scene.settle().await?;
        scene.kill(down).await?;
        scene.expect_all(reader, "key", SIZES).await?;
        scene.start(down);
    }
    Ok(())
}

async fn code_across_of_a_forgotten_owner(scene: Scene<'_>) -> Result<()> {
    begin_across(scene).await?;
    scene.forget("dc-b", "dc-a").await?;
    expect_files_in(scene, ["dc-b", "dc-c"]).await
}

async fn code_across_of_a_forgotten_holder(scene: Scene<'_>) -> Result<()> {
    begin_across(scene).await?;
    scene.forget("dc-b", "dc-c").await?;
    expect_files_in(scene, ["dc-a", "dc-b"]).await
}

/// dc-b keeps two of the five data segments. Exactly the objects of the others are listed, and none is reverted.
async fn code_across_of_two_forgotten_datacenters(scene: Scene<'_>) -> Result<()> {
    begin_across(scene).await?;
    let preview = scene.json("dc-b", "dc forget dc-a --dry-run").await;
    ensure!(preview["undecodable"] == 0, "{preview}");
    scene.retire(&scene.at("dc-a,dc-c")).await?;
    let printed = scene.run("dc-b", "dc forget dc-a dc-c --lost").await?;
    let listed = scene.json("dc-b", "dc lost-writes dc-a").await;
    let count = rows(&listed).count();
    ensure!((1..SIZES.len()).contains(&count) && printed.contains(&format!("{count} more objects")), "{printed}");
    for key in SIZES.map(|size| format!("key/{size}")) {
        let is_listed = row(&listed, "key", &key)["kept"] == true;
        scene.call("dc-b", request("GET", &key), if is_listed { 503 } else { 200 }).await?;
    }
    Err(Unrepairable.into())
}

async fn code_across_of_rebuilt_datacenters(scene: Scene<'_>) -> Result<()> {
    begin_across(scene).await?;
    for place in ["dc-b", "dc-a", "dc-c"] {
        rebuild(scene, place).await?;
        expect_stored(scene, "dc-a,dc-b,dc-c", (9, 0)).await?;
        scene.expect_all(place, "key", SIZES).await?;
        scene.settle().await?;
    }
    Ok(())
}

async fn code_across_of_a_leaving_datacenter(scene: Scene<'_>) -> Result<()> {
    begin_across(scene).await?;
    scene.run("dc-b", "dc remove dc-a").await?;
    scene.retire(&scene.at("dc-a")).await?;
    expect_files_in(scene, ["dc-b", "dc-c"]).await
}

/// One datacenter has its segments, but fails before it has checked them.
async fn code_across_waits_for_all(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.run("dc-a", &format!("class set STANDARD --layout {ACROSS}")).await?;
    scene.run("dc-a", "volume compact --no-wait").await?;
    while scene.json("dc-a", "volume status").await["datacenters"][0]["summary"]["segments"] != 3 {
        ensure!(scene.now().as_secs() < 100, "the segments are not written");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    scene.kill("dc-c").await?;
    pass(60).await;
    let found = stored(scene, "dc-a,dc-b,dc-c");
    ensure!(found == (9, 3), "there are {found:?} segments and files");
    scene.start("dc-c");
    expect_stored(scene, "dc-a,dc-b,dc-c", (9, 0)).await
}

async fn code_across_is_chosen_by_the_owner(scene: Scene<'_>) -> Result<()> {
    begin_across(scene).await?;
    let cut = scene.impair("dc-c", "dc-a,dc-b", LOGS_CUT)?;
    scene.run("dc-c", "class set STANDARD --layout none").await?;
    pass(40).await;
    ensure!(stored(scene, "dc-a,dc-b,dc-c") == (9, 0), "a datacenter has followed its own version of the class");
    scene.heal_links(cut)?;
    expect_stored(scene, "dc-a,dc-b,dc-c", (0, 3)).await
}
