//! Storage classes and compression.

use std::path::Path;

use anyhow::{Result, ensure};
use meridian_env::FileSystem;
use meridian_simulator::Link;

use super::scene::{Scene, mentions, pass, put, request};
use super::{Scenario, scenario, shape};
use crate::history::Value;
use crate::requests::Request;
use crate::testbed::DiskChange;

/// The size of an object that does not shrink, so that its bytes can be found in a file.
const SIZE: usize = 50_000;
const CLASS: &str = "x-amz-storage-class";

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(class_stays_in_its_datacenters, shape(3, 1), ClassDatacentersIgnored),
        scenario!(class_survives_a_rebuild_and_a_removal, shape(4, 1).code([1, 0, 0])),
        scenario!(rebuild_from_a_datacenter_that_joined_later, shape(2, 1).auto()),
        scenario!(class_of_a_forgotten_datacenter, shape(3, 2)),
        scenario!(class_contains_the_home, shape(3, 1)),
        scenario!(class_changed_on_both_sides_of_a_cut, shape(3, 1)),
        scenario!(class_chooses_its_disks, shape(2, 1)),
        scenario!(compression_is_invisible, shape(2, 1), CompressionGuessedFromBytes),
    ]
}

/// Whether a node of `place` has the object's bytes on a disk. A relative path begins at the node's directory.
fn stores(scene: Scene<'_>, place: &str, disk: &str) -> bool {
    let start = Value(SIZE).bytes().slice(..32);
    scene.at(place).iter().any(|node| {
        let (device, directory) =
            (scene.simulator().disk(node.machine.number), node.machine.home.join(Path::new(disk)));
        let names = device.list(&directory.join("volumes")).unwrap_or_default().into_iter();
        let mut files = names.filter_map(|name| device.content(&directory.join("volumes").join(name)));
        files.any(|content| content.windows(start.len()).any(|window| *window == start))
    })
}

/// Leaves time for wrong copies to appear. Then checks which datacenters have the object, and that all can read it.
async fn expect_only_in(scene: Scene<'_>, expected: &[&str]) -> Result<()> {
    pass(90).await;
    scene.settle().await?;
    for name in scene.datacenters().iter().map(|datacenter| datacenter.name.as_str()) {
        scene.expect(name, "key", Some(SIZE)).await?;
        let is_stored = stores(scene, name, "data");
        ensure!(is_stored == expected.contains(&name), "whether {name} has the bytes is {is_stored}");
    }
    Ok(())
}

async fn begin_in(scene: Scene<'_>, datacenters: &str) -> Result<()> {
    scene.begin().await?;
    scene.run("dc-a", &format!("class create EU --datacenters {datacenters}")).await?;
    scene.run("dc-a", "bucket set bucket --class EU").await?;
    scene.put("dc-a", "key", SIZE).await?;
    scene.settle().await
}

async fn class_stays_in_its_datacenters(scene: Scene<'_>) -> Result<()> {
    begin_in(scene, "dc-a,dc-b").await?;
    scene.run("dc-a", "class create WORLD --replication 200").await?;
    scene.call("dc-c", put("key", SIZE), 400).await?;
    scene.call("dc-c", request("POST", "key?uploads"), 400).await?;
    scene.call("dc-c", request("PUT", "copy").header("x-amz-copy-source", "/bucket/key"), 400).await?;
    for (class, status) in [("WORLD", 400), ("UNKNOWN", 400), ("GLACIER", 200), ("STANDARD", 200)] {
        scene.call("dc-a", put("key", SIZE).header(CLASS, class), status).await?;
    }
    let location = scene.call("dc-c", Request::s3("GET", "/bucket?location"), 200).await?.text();
    ensure!(location.contains(">dc-a<"), "{location}");
    let cut = scene.cut_off(&scene.at("dc-c"))?;
    scene.call("dc-a", put("key", SIZE).header("x-meridian-ack", "remote"), 200).await?;
    scene.heal_links(cut)?;
    expect_only_in(scene, &["dc-a", "dc-b"]).await?;
    ensure!(mentions(&scene.json("dc-b", "class set EU --datacenters dc-a,dc-c").await, "only by adding"));
    scene.run("dc-b", "class set EU --datacenters dc-a,dc-b,dc-c").await?;
    expect_only_in(scene, &["dc-a", "dc-b", "dc-c"]).await
}

/// The rebuilt datacenter learns the class of a volume from its mirror. No other datacenter replaces a leaving one.
async fn class_survives_a_rebuild_and_a_removal(scene: Scene<'_>) -> Result<()> {
    begin_in(scene, "dc-a,dc-d").await?;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.start("dc-a");
    expect_only_in(scene, &["dc-a", "dc-d"]).await?;
    scene.run("dc-b", "dc remove dc-d").await?;
    scene.retire(&scene.at("dc-d")).await?;
    scene.put("dc-a", "later", SIZE).await?;
    expect_only_in(scene, &["dc-a"]).await?;
    let removal = scene.json("dc-b", "dc remove dc-a --dry-run").await;
    ensure!(mentions(&removal, "meridian class set EU"), "{removal}");
    scene.run("dc-b", "class set EU --datacenters dc-a,dc-c").await?;
    scene.run("dc-b", "dc remove dc-a").await?;
    scene.retire(&scene.at("dc-a")).await?;
    scene.expect("dc-b", "later", Some(SIZE)).await?;
    expect_only_in(scene, &["dc-c"]).await
}

/// Only dc-c has the bytes, and the `node.toml` of dc-a does not name it. With some delays, dc-a connects to dc-c while
/// it waits for the member list of dc-b.
async fn rebuild_from_a_datacenter_that_joined_later(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.eventually("C17", "", async || scene.command(None, "dc add dc-c --nodes 1").await).await?;
    scene.adopt_new_nodes()?;
    begin_in(scene, "dc-a,dc-c").await?;
    for delay_ms in (0..250).step_by(25) {
        let slow = scene.impair("dc-a", "dc-b", Link { delay_us: delay_ms * 1000, ..Link::default() })?;
        scene.change_disks("dc-a", DiskChange::Wipe).await?;
        scene.start("dc-a");
        pass(20).await;
        scene.heal_links(slow)?;
        scene.expect("dc-a", "key", Some(SIZE)).await?;
        scene.settle().await?;
    }
    expect_only_in(scene, &["dc-a", "dc-c"]).await
}

/// The last mirror gets a second one only when the class allows it.
async fn class_of_a_forgotten_datacenter(scene: Scene<'_>) -> Result<()> {
    begin_in(scene, "dc-a,dc-b").await?;
    scene.forget("dc-c", "dc-a").await?;
    expect_only_in(scene, &["dc-b"]).await?;
    scene.run("dc-b", "class set EU --datacenters dc-b,dc-c").await?;
    expect_only_in(scene, &["dc-b", "dc-c"]).await
}

async fn class_contains_the_home(scene: Scene<'_>) -> Result<()> {
    begin_in(scene, "dc-a,dc-b").await?;
    scene.run("dc-a", "bucket create other --home dc-c").await?;
    for line in ["set bucket --home dc-c", "set other --class EU", "create third --class EU --home dc-c"] {
        let refusal = scene.json("dc-a", &format!("bucket {line}")).await;
        ensure!(mentions(&refusal, "stored only in dc-a, dc-b"), "{line}: {refusal}");
    }
    scene.run("dc-a", "bucket set bucket --home dc-b").await?;
    scene.put("dc-c", "forwarded", SIZE + 1).await.map(drop)
}

/// A later change keeps the addition of dc-c. A later creation leaves dc-c out, which has accepted an object meanwhile.
async fn class_changed_on_both_sides_of_a_cut(scene: Scene<'_>) -> Result<()> {
    begin_in(scene, "dc-a,dc-b").await?;
    let cut = scene.cut_off(&scene.at("dc-c"))?;
    scene.run("dc-c", "class set EU --datacenters dc-a,dc-b,dc-c").await?;
    scene.run("dc-c", "class create TWICE --datacenters dc-a,dc-b,dc-c").await?;
    scene.call("dc-c", put("during", SIZE + 1).header(CLASS, "TWICE"), 200).await?;
    scene.run("dc-a", "class set EU --compression off").await?;
    scene.run("dc-a", "class create TWICE --datacenters dc-a,dc-b").await?;
    scene.heal_links(cut)?;
    scene.settle().await?;
    scene.call("dc-c", put("after", SIZE + 2).header(CLASS, "TWICE"), 400).await?;
    scene.put("dc-c", "merged", SIZE + 3).await?;
    scene.settle().await?;
    scene.forget("dc-a", "dc-c").await?;
    scene.expect("dc-a,dc-b", "merged", Some(SIZE + 3)).await?;
    scene.expect("dc-a,dc-b", "during", Some(SIZE + 1)).await
}

async fn class_chooses_its_disks(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    ensure!(mentions(&scene.json("dc-a", "class create FAST --disk-type ssd").await, "no disk of the type"));
    for (place, tag) in [("dc-a", "ssd"), ("dc-a", "hdd"), ("dc-b", "ssd"), ("dc-b", "hdd")] {
        scene.run(place, &format!("disk add {place}-1 /{tag} --type {tag}")).await?;
    }
    scene.run("dc-a", "class create FAST --disk-type ssd").await?;
    scene.call("dc-a", put("key", SIZE).header(CLASS, "FAST"), 200).await?;
    for (tag, expected) in [("ssd", [false, true, false]), ("hdd", [false, false, true])] {
        scene.run("dc-a", &format!("class set FAST --disk-type {tag}")).await?;
        pass(20).await;
        for place in ["dc-a", "dc-b"] {
            let found = ["data", "/ssd", "/hdd"].map(|disk| stores(scene, place, disk));
            ensure!(found == expected, "{place} has it on {found:?}, and not on {tag}");
        }
    }
    scene.expect("dc-a,dc-b", "key", Some(SIZE)).await
}

/// Writes text with a header, reads it in the other datacenter, and returns whether its mirror is less than half of it.
async fn shrinks(scene: Scene<'_>, key: &str, (name, value): (&'static str, &str)) -> Result<bool> {
    let text: String = (0..9000).map(|number| format!("line {number} of a text that repeats itself\n")).collect();
    let before = scene.volume_bytes("dc-a", "mirror", "live_bytes").await;
    scene.call("dc-a", request("PUT", key).header(name, value).body(text.clone()), 200).await?;
    scene.settle().await?;
    ensure!(scene.call("dc-b", request("GET", key), 200).await?.body == text, "{key} has other bytes");
    let part = scene.call("dc-b", request("GET", key).header("range", "bytes=65000-140000"), 206).await?;
    ensure!(part.body == text[65_000..=140_000], "a range of {key} has other bytes");
    Ok(scene.volume_bytes("dc-a", "mirror", "live_bytes").await - before < text.len() as u64 / 2)
}

async fn compression_is_invisible(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let (plain, encrypted) = (("content-type", "text/plain"), ("x-amz-server-side-encryption", "AES256"));
    for (mode, expected) in [("unencrypted", [true, false]), ("all", [true, true]), ("off", [false, false])] {
        scene.run("dc-a", &format!("class set STANDARD --compression {mode}")).await?;
        let found = [shrinks(scene, mode, plain).await?, shrinks(scene, &format!("{mode}-2"), encrypted).await?];
        ensure!(found == expected, "with `{mode}`, what shrinks is {found:?}");
        ensure!(!shrinks(scene, &format!("{mode}-3"), ("content-type", "application/zip")).await?);
    }
    // An object that looks like a compressed chunk.
    let lookalike = &b"\x01\x03\0\0\0abc"[..];
    scene.call("dc-a", request("PUT", "lookalike").body(lookalike), 200).await?;
    ensure!(scene.call("dc-a", request("GET", "lookalike"), 200).await?.body == lookalike, "it was decoded");
    Ok(())
}
