//! Data disks that outlive the data directory of their node, and directories that share a drive.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use meridian_env::FileSystem;
use meridian_env::disk::SimulatedFileSystem;
use meridian_simulator::Ending;

use super::layouts::{self, coded, convert, expect_stored, files};
use super::scene::{SIZES, Scene, pass, request, rows};
use super::{Scenario, scenario, shape};
use crate::cluster::Node;
use crate::data_disks::DataDisks;
use crate::history::Value;
use crate::plan::{Origin, Settings};
use crate::requests::Request;
use crate::testbed::DiskChange;

/// The sizes of objects that fill many volumes of 1 MiB.
const MANY: Range<usize> = 250_000..250_080;
const LATER: Range<usize> = 30_000..30_016;
const HEIR: &str = "dc-a-9";

fn auto(datacenters: u64, nodes: u64) -> Settings {
    Settings { origin: Origin::Init, ..shape(datacenters, nodes) }.with("limits", "volume_size_mib", 1)
}

/// Last copies are copied after this time, unless their node has a replacement by then.
fn with_default_wait(settings: Settings) -> Settings {
    settings.with("timing", "silent_after_ms", 60_000)
}

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(takeover_of_four_declared_disks, auto(2, 3)),
        scenario!(takeover_of_four_added_disks, with_default_wait(auto(1, 4))),
        scenario!(takeover_after_repair_has_copied_everything, auto(1, 3)),
        scenario!(takeover_of_segments, with_default_wait(coded(1, 3))),
        scenario!(takeover_of_the_only_copies, shape(1, 3).code([0, 0, 0])),
        scenario!(takeover_long_after_the_only_copies_were_given_up, shape(1, 4).code([0, 0, 0])),
        scenario!(takeover_of_old_and_damaged_disks, shape(2, 3)),
        scenario!(takeover_under_power_cuts, shape(2, 3).with("limits", "volume_size_mib", 1)),
        scenario!(takeover_refuses_the_disks_of_others, shape(2, 3)),
        scenario!(takeover_in_a_rebuilt_datacenter, auto(2, 3)),
        scenario!(takeover_by_a_rebuilt_node_without_mirrors, shape(2, 1).code([0, 0, 0])),
        scenario!(segments_avoid_the_partitions_of_one_drive, coded(1, 1)),
    ]
}

/// The data disks of a machine.
struct Disks {
    node: Rc<Node>,
    paths: Vec<String>,
}

impl Disks {
    /// Moves the first node of `place` to so many new disks.
    async fn give(scene: Scene<'_>, place: &str, count: usize) -> Result<Self> {
        let node = scene.node(place);
        let disks = DataDisks(&scene, &node);
        let mut paths = vec![disks.replace_all().await?];
        paths.extend(try_join_all((1..count).map(|_| disks.add())).await?);
        // The node reports its disks every two seconds.
        pass(3).await;
        Ok(Self { node, paths })
    }

    fn device(&self, scene: Scene<'_>) -> Arc<SimulatedFileSystem> {
        scene.simulator().disk(self.node.machine.number)
    }

    fn stored_bytes(&self, scene: Scene<'_>) -> u64 {
        let device = self.device(scene);
        files(scene, &self.node).iter().filter_map(|path| device.content(path)).map(|it| it.len() as u64).sum()
    }

    /// Ends the node for good, waits until the others have noticed, and returns its disks.
    async fn take_out(&self, scene: Scene<'_>) -> Result<Arc<SimulatedFileSystem>> {
        scene.retire(std::slice::from_ref(&self.node)).await?;
        pass(30).await;
        Ok(self.device(scene).duplicate())
    }

    /// Runs a command that adds the node `name`, and puts `device` into its machine.
    async fn put_into(
        &self,
        scene: Scene<'_>,
        line: &str,
        name: &str,
        device: Arc<SimulatedFileSystem>,
    ) -> Result<Self> {
        scene.run(&format!("{}-3", &name[..4]), &format!("{line} {name}")).await?;
        scene.adopt_new_nodes()?;
        let node = scene.node(name);
        DataDisks(&scene, &node).receive(device)?;
        Ok(Self { node, paths: self.paths.clone() })
    }

    /// Replaces the node by one whose `node.toml` declares the disks.
    async fn replace(&self, scene: Scene<'_>, options: &str, device: Arc<SimulatedFileSystem>) -> Result<Self> {
        let line = format!("node replace{options} {}", self.node.machine.name);
        let heir = self.put_into(scene, &line, HEIR, device).await?;
        DataDisks(&scene, &heir.node).declare(&heir.paths)?;
        Ok(heir)
    }

    async fn add_each(&self, scene: Scene<'_>) -> Result<()> {
        for path in &self.paths {
            scene.run(&self.node.machine.name, &format!("disk add {} {path}", self.node.machine.name)).await?;
        }
        Ok(())
    }

    /// Waits until the disks are in use, and every file of their former node is taken over or deleted.
    async fn await_takeover(&self, scene: Scene<'_>) -> Result<()> {
        for path in &self.paths {
            let folder = Path::new(path).join("volumes/inherited");
            let left = async || self.device(scene).list(&folder).unwrap_or_default();
            let active = async || DataDisks(&scene, &self.node).active().await.unwrap_or_default();
            scene.until(active, |active| active.contains(path)).await?;
            scene.until(left, Vec::is_empty).await?;
        }
        scene.settle().await
    }
}

/// Counts what all nodes send to each other's ports for object data.
struct Meter {
    ports: BTreeSet<u16>,
    before: u64,
}

impl Meter {
    fn start(scene: Scene<'_>) -> Self {
        let mut meter = Self { ports: BTreeSet::new(), before: 0 };
        meter.before = meter.read(scene);
        meter
    }

    fn read(&mut self, scene: Scene<'_>) -> u64 {
        self.ports.extend(scene.nodes().iter().map(|node| node.machine.port + 3));
        self.ports.iter().map(|port| scene.simulator().transferred_bytes(*port)).sum::<u64>() - self.before
    }

    /// Balancing begins half a minute after a takeover. Of a few volumes, even one that it moves is a tenth.
    async fn expect_a_tenth(mut self, scene: Scene<'_>, stored: u64) -> Result<()> {
        pass(10).await;
        let sent = self.read(scene);
        // The exact number differs between two runs of a seed, and would change the trace.
        scene.note(format!("the disks had {stored} bytes, and the network has carried {} %", 100 * sent / stored));
        ensure!(self.before > stored / 2, "the meter has missed the writes");
        ensure!(sent < stored / 10, "the disks had {stored} bytes, and the network has carried {sent}");
        Ok(())
    }
}

/// Reads folders at `place` while each other node of its datacenter is down in turn, and all other datacenters are.
async fn expect_at(scene: Scene<'_>, place: &str, folders: &[&str], sizes: Range<usize>) -> Result<()> {
    let node = scene.node(place);
    let site = scene.nodes_of(&node.datacenter);
    for other in site.iter().filter(|other| !Rc::ptr_eq(other, &node)) {
        let cut = scene.cut_off(&site)?;
        scene.kill(&other.machine.name).await?;
        pass(15).await;
        for folder in folders {
            scene.expect_all(place, folder, sizes.clone()).await?;
        }
        scene.start(&other.machine.name);
        scene.heal_links(cut)?;
        scene.settle().await?;
    }
    Ok(())
}

/// Writes the folder `own` in dc-a, and the folder `far` in dc-b if it exists. The nodes take turns.
async fn write(scene: Scene<'_>, sizes: Range<usize>) -> Result<()> {
    for (datacenter, folder) in scene.datacenters().iter().zip(["own", "far"]) {
        for (size, node) in sizes.clone().zip(scene.nodes_of(datacenter).iter().cycle()) {
            scene.put(&node.machine.name, &format!("{folder}/{size}"), size).await?;
        }
    }
    scene.settle().await
}

async fn write_and_balance(scene: Scene<'_>) -> Result<()> {
    write(scene, MANY).await?;
    pass(45).await;
    Ok(())
}

/// A node with four data disks loses its metadata disk. They have replicas and mirrors, of which some are open.
async fn takeover_of_four_declared_disks(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let old = Disks::give(scene, "dc-a-1", 4).await?;
    // Each datacenter may balance a volume meanwhile, however many there are.
    write(scene, MANY.end..MANY.end + MANY.len()).await?;
    write_and_balance(scene).await?;
    let stored = old.stored_bytes(scene);
    // Until the replacement, the mirrors of open volumes move as they do during a reboot.
    let device = old.take_out(scene).await?;
    let meter = Meter::start(scene);
    let heir = old.replace(scene, "", device).await?;
    heir.await_takeover(scene).await?;
    // This includes the balancing.
    pass(50).await;
    meter.expect_a_tenth(scene, stored).await?;
    ensure!(heir.stored_bytes(scene) > stored * 9 / 10, "the disks have lost their files");
    expect_at(scene, HEIR, &["own"], MANY).await?;
    scene.kill("dc-b").await?;
    scene.expect_all(HEIR, "far", MANY).await.map(|()| scene.start("dc-b"))
}

/// The other nodes have room for everything, and the operator needs a minute.
async fn takeover_of_four_added_disks(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let old = Disks::give(scene, "dc-a-1", 4).await?;
    write_and_balance(scene).await?;
    let stored = old.stored_bytes(scene);
    let meter = Meter::start(scene);
    let heir = old.put_into(scene, "node replace dc-a-1", HEIR, old.take_out(scene).await?).await?;
    pass(60).await;
    heir.add_each(scene).await?;
    heir.await_takeover(scene).await?;
    meter.expect_a_tenth(scene, stored).await?;
    expect_at(scene, HEIR, &["own"], MANY).await
}

/// The new node gets its share from its disks, and not by balancing.
async fn takeover_after_repair_has_copied_everything(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let old = Disks::give(scene, "dc-a-1", 4).await?;
    write_and_balance(scene).await?;
    let stored = old.stored_bytes(scene);
    let device = old.take_out(scene).await?;
    pass(200).await;
    let meter = Meter::start(scene);
    let heir = old.replace(scene, "", device).await?;
    heir.await_takeover(scene).await?;
    meter.expect_a_tenth(scene, stored).await?;
    ensure!(heir.stored_bytes(scene) > stored * 9 / 10, "the disks have lost their files");
    expect_at(scene, HEIR, &["own"], MANY).await
}

/// A blob is deleted while its stub is gone.
async fn takeover_of_segments(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let old = Disks::give(scene, "dc-a-1", 2).await?;
    for place in ["dc-a-2", "dc-a-3"] {
        Disks::give(scene, place, 2).await?;
    }
    scene.put_all("dc-a", "key", MANY).await?;
    let blobs = scene.put_blobs("dc-a", 2).await?;
    convert(scene, "4+2").await?;
    let is_whole = |path: &PathBuf| {
        has_ending(path, "data") && old.device(scene).content(path).is_some_and(|it| it.len() > MANY.start)
    };
    scene.until(async || files(scene, &old.node).into_iter().find(is_whole), Option::is_none).await?;
    ensure!(files(scene, &old.node).iter().any(|path| has_ending(path, "segment")), "the node has no segment");
    scene.settle().await?;
    let stored = old.stored_bytes(scene);
    let meter = Meter::start(scene);
    let device = old.take_out(scene).await?;
    // The first attempt fails if it misses a stub, and the next one finds no blob.
    Request::rest("DELETE", &blobs[0]).insist(&scene, &scene.node("dc-a")).await?;
    let heir = old.replace(scene, "", device).await?;
    heir.await_takeover(scene).await?;
    meter.expect_a_tenth(scene, stored).await?;
    expect_at(scene, HEIR, &["key"], MANY.start..MANY.start + 8).await?;
    expect_blobs(scene, &blobs, 1).await
}

fn has_ending(path: &Path, ending: &str) -> bool {
    path.extension().is_some_and(|it| it == ending)
}

/// The first `deleted` blobs are gone, and the others exist.
async fn expect_blobs(scene: Scene<'_>, blobs: &[String], deleted: usize) -> Result<()> {
    for (index, blob) in blobs.iter().enumerate() {
        let status = Request::rest("GET", blob).insist(&scene, &scene.node(HEIR)).await?.status;
        ensure!(status == if index < deleted { 404 } else { 200 }, "blob {index} has the status {status}");
    }
    Ok(())
}

/// Writes objects and two blobs at dc-a-1, deletes the first blob, and takes the disks out.
async fn lose_the_only_copies(scene: Scene<'_>, old: &Disks) -> Result<(Vec<String>, Arc<SimulatedFileSystem>)> {
    scene.put_all("dc-a-1", "sealed", SIZES).await?;
    scene.restart("dc-a-1").await?;
    scene.settle().await?;
    scene.put_all("dc-a-1", "open", LATER).await?;
    let blobs = scene.put_blobs("dc-a-1", 2).await?;
    scene.insist("dc-a-1", Request::rest("DELETE", &blobs[0])).await?;
    let device = old.take_out(scene).await?;
    let read = scene.send("dc-a", request("GET", &format!("open/{}", LATER.start))).await;
    ensure!(read.status != 200, "another node has a copy");
    Ok((blobs, device))
}

async fn expect_the_only_copies(scene: Scene<'_>, heir: &Disks, blobs: &[String]) -> Result<()> {
    heir.await_takeover(scene).await?;
    scene.restart(HEIR).await?;
    scene.expect_all("dc-a", "sealed", SIZES).await?;
    scene.expect_all("dc-a", "open", LATER).await?;
    expect_blobs(scene, blobs, 1).await
}

async fn takeover_of_the_only_copies(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let old = Disks::give(scene, "dc-a-1", 2).await?;
    let (blobs, device) = lose_the_only_copies(scene, &old).await?;
    let refused = scene.command(Some(&scene.node("dc-a")), "node replace dc-a-1 dc-a-9").await;
    ensure!(refused.as_ref().is_err_and(|it| it.contains("takes them over")), "{refused:?}");
    let heir = old.replace(scene, " --lost", device).await?;
    expect_the_only_copies(scene, &heir, &blobs).await
}

/// The open volumes were sealed as empty meanwhile.
async fn takeover_long_after_the_only_copies_were_given_up(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let old = Disks::give(scene, "dc-a-1", 2).await?;
    let (blobs, device) = lose_the_only_copies(scene, &old).await?;
    scene.run("dc-a", "node remove --lost dc-a-1").await?;
    pass(600).await;
    let heir = old.put_into(scene, "node add", HEIR, device).await?;
    heir.add_each(scene).await?;
    expect_the_only_copies(scene, &heir, &blobs).await
}

/// The disks are from a backup. They have missed writes and deletes, and every object on them has a wrong bit.
async fn takeover_of_old_and_damaged_disks(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let old = Disks::give(scene, "dc-a-1", 2).await?;
    write(scene, SIZES).await?;
    let mut blobs = Vec::new();
    for place in ["dc-a-1", "dc-b-1", "dc-b-2", "dc-b-3", "dc-a-1"] {
        blobs.extend(scene.put_blobs(place, 1).await?);
    }
    scene.settle().await?;
    let backup = old.device(scene).duplicate();
    for path in files(scene, &old.node).iter().filter(|path| has_ending(path, "data")) {
        backup.corrupt(path, |content| {
            for start in SIZES.map(|size| Value(size).bytes().slice(..32)) {
                if let Some(position) = content.windows(32).position(|window| *window == start) {
                    content[position + 100] ^= 1;
                }
            }
        });
    }
    write(scene, LATER).await?;
    for blob in &blobs[..4] {
        scene.insist("dc-a", Request::rest("DELETE", blob)).await?;
    }
    scene.settle().await?;
    old.take_out(scene).await?;
    let heir = old.replace(scene, "", backup).await?;
    heir.await_takeover(scene).await?;
    expect_blobs(scene, &blobs, 4).await?;
    expect_at(scene, HEIR, &["own"], SIZES).await?;
    expect_at(scene, HEIR, &["own"], LATER).await?;
    scene.kill("dc-b").await?;
    scene.expect_all(HEIR, "far", SIZES).await?;
    scene.expect_all(HEIR, "far", LATER).await?;
    // Only its owner can say that a blob does not exist.
    for blob in &blobs[1..4] {
        scene.call(HEIR, Request::rest("GET", blob), 503).await?;
    }
    scene.start("dc-b");
    Ok(())
}

async fn takeover_under_power_cuts(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let old = Disks::give(scene, "dc-a-1", 2).await?;
    let sizes = MANY.start..MANY.start + 24;
    write(scene, sizes.clone()).await?;
    let heir = old.replace(scene, "", old.take_out(scene).await?).await?;
    let host = heir.node.machine.number;
    let waiting = || -> Vec<String> {
        let list = |path: &String| heir.device(scene).list(&Path::new(path).join("volumes/inherited"));
        heir.paths.iter().flat_map(|path| list(path).unwrap_or_default()).collect()
    };
    for round in 0..8 {
        // Each cut follows a change of the folders at once.
        let before = waiting();
        if round > 0 && before.is_empty() {
            break;
        }
        scene.as_soon_as("files move", async || waiting() != before && scene.simulator().is_running(host)).await?;
        scene.simulator().end_during_write(host, Ending::PowerCut, round * 3);
        pass(2).await;
    }
    heir.await_takeover(scene).await?;
    expect_at(scene, HEIR, &["own"], sizes.clone()).await?;
    scene.kill("dc-b").await?;
    scene.expect_all(HEIR, "far", sizes).await.map(|()| scene.start("dc-b"))
}

/// A node that is down may start again. The disks stay as they are.
async fn takeover_refuses_the_disks_of_others(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let old = Disks::give(scene, "dc-a-1", 1).await?;
    write(scene, SIZES).await?;
    scene.kill("dc-a-1").await?;
    pass(30).await;
    let folder = Path::new(&old.paths[0]).join("volumes");
    let content = |disks: &Disks| -> Result<Vec<_>> {
        let device = disks.device(scene);
        Ok(device.list(&folder)?.into_iter().map(|name| (device.content(&folder.join(&name)), name)).collect())
    };
    for (name, reason) in [(HEIR, "still a node of this datacenter"), ("dc-b-9", "it belongs to node")] {
        let other = old.put_into(scene, "node add", name, old.device(scene).duplicate()).await?;
        let add = async || scene.command(Some(&other.node), &format!("disk add {name} {}", old.paths[0])).await;
        let _refusal = scene.until(add, |outcome| outcome.as_ref().is_err_and(|error| error.contains(reason))).await?;
        ensure!(content(&other)? == content(&old)?, "{name} has changed the disk");
    }
    scene.start("dc-a-1");
    Ok(())
}

/// Every node of dc-a loses its data directory. A blob is deleted in dc-b meanwhile.
async fn takeover_in_a_rebuilt_datacenter(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let mut all = Vec::new();
    for place in ["dc-a-1", "dc-a-2", "dc-a-3"] {
        all.push(Disks::give(scene, place, 2).await?);
    }
    let blobs = scene.put_blobs("dc-b", 1).await?;
    write_and_balance(scene).await?;
    let stored = all.iter().map(|disks| disks.stored_bytes(scene)).sum();
    let meter = Meter::start(scene);
    scene.change_disks("dc-a", DiskChange::WipeDataDirectory).await?;
    scene.insist("dc-b", Request::rest("DELETE", &blobs[0])).await?;
    all.iter().try_for_each(|disks| DataDisks(&scene, &disks.node).declare(&disks.paths))?;
    scene.start("dc-a");
    for disks in &all {
        disks.await_takeover(scene).await?;
    }
    meter.expect_a_tenth(scene, stored).await?;
    ensure!(rows(&scene.json("dc-a", "dc lost-writes dc-a").await).count() == 0, "writes are lost");
    expect_at(scene, "dc-a-1", &["own"], MANY).await?;
    scene.kill("dc-b").await?;
    scene.call("dc-a", Request::rest("GET", &blobs[0]), 503).await?;
    scene.expect_all("dc-a-1", "far", MANY).await.map(|()| scene.start("dc-b"))
}

/// The other datacenter has only the rows. The second copy of the metadata is lost too.
async fn takeover_by_a_rebuilt_node_without_mirrors(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let disks = Disks::give(scene, "dc-a", 1).await?;
    write(scene, SIZES).await?;
    scene.change_disks("dc-a", DiskChange::WipeDataDirectory).await?;
    disks.device(scene).remount(&Path::new(&disks.paths[0]).join("metadata"), Path::new("/destroyed/copy"));
    DataDisks(&scene, &disks.node).declare(&disks.paths)?;
    scene.start("dc-a");
    disks.await_takeover(scene).await?;
    scene.expect_all("dc-a,dc-b", "own", SIZES).await
}

/// Six of eight directories are on one drive.
async fn segments_avoid_the_partitions_of_one_drive(scene: Scene<'_>) -> Result<()> {
    scene.settle().await?;
    let node = scene.node("dc-a");
    let disks = DataDisks(&scene, &node);
    let shared: Vec<PathBuf> = (30..36).map(|number| format!("/disks/{number}").into()).collect();
    disks.replace_all().await?;
    for path in &shared {
        scene.simulator().disk(node.machine.number).put_on_drive(path, "sdb@machine");
        disks.activate(path.to_str().context("a path")?).await?;
    }
    disks.add().await?;
    layouts::begin(scene).await?;
    convert(scene, "2+1").await?;
    expect_stored(scene, "dc-a", (3, 0)).await?;
    let segments = files(scene, &node).into_iter().filter(|path| has_ending(path, "segment"));
    let on_shared: Vec<PathBuf> = segments.filter(|it| shared.iter().any(|path| it.starts_with(path))).collect();
    ensure!(on_shared.len() == 1, "the drive has {on_shared:?}");
    Ok(())
}
