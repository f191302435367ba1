//! Faults that raise health checks, and the remedies that clear them. `tests/tests/tidy.rs` demands one for each id.

use anyhow::{Context, Result, ensure};
use meridian_env::FileSystem;
use meridian_simulator::{FREE_BYTES, Link};

use crate::cloud::Mode;
use crate::data_disks::DataDisks;
use crate::history::Value;
use crate::protection::checks_at;
use crate::requests::Request;
use crate::scenarios::layouts::{begin, coded, convert};
use crate::scenarios::scene::{SIZES, Scene, pass, put};
use crate::scenarios::{Scenario, scenario, shape};
use crate::testbed::{BULK_CUT, DiskChange, Stop};

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(checks_of_nodes_that_are_down, shape(1, 5).code([0, 0, 0])),
        scenario!(check_of_a_paused_repair, shape(1, 4)),
        scenario!(checks_of_disks, coded(1, 1)),
        scenario!(check_of_a_disk_that_fills_up, shape(1, 1)),
        scenario!(checks_of_links, shape(3, 1)),
        scenario!(checks_of_mirrors, shape(2, 3).auto()),
        scenario!(checks_of_a_datacenter_that_falls_silent, shape(1, 1).auto()),
        scenario!(checks_of_damage, shape(2, 1)),
        scenario!(needles_that_are_damaged_everywhere_are_discarded, shape(2, 1)),
        scenario!(checks_of_remotes, coded(1, 1).with("timing", "protected_move_ms", 3_600_000)),
    ]
}

async fn run(scene: Scene<'_>, line: &str) -> Result<()> {
    scene.run("dc-a", line).await.map(drop)
}

async fn start(scene: Scene<'_>, places: &str) -> Result<()> {
    scene.start(places);
    Ok(())
}

async fn checks_of_nodes_that_are_down(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put("dc-a-5", "key", 20_000).await?;
    convert(scene, "none").await?;
    scene.kill("dc-a-5").await?;
    run(scene, "class set STANDARD --layout 3+2,after=1d").await?;
    scene
        .raises("dc-a", &["node-down", "metadata-replicas-missing", "data-unreadable"], start(scene, "dc-a-5"))
        .await?;
    scene.settle().await?;
    scene.kill("dc-a-3,dc-a-4,dc-a-5").await?;
    scene.raises("dc-a", &["group-unavailable", "node-not-ready"], start(scene, "dc-a-3,dc-a-4,dc-a-5")).await
}

/// The lost node is shown as such, and not as one that could be started.
async fn check_of_a_paused_repair(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a-4", "key", SIZES).await?;
    run(scene, "repair pause").await?;
    scene.retire(&scene.at("dc-a-4")).await?;
    run(scene, "node remove --lost dc-a-4").await?;
    scene.raises("dc-a", &["copies-missing"], run(scene, "repair resume")).await
}

async fn checks_of_disks(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let node = scene.node("dc-a");
    let (disks, faults) = (DataDisks(&scene, &node), scene.simulator().disk_faults(node.machine.number));
    run(scene, "class set STANDARD --layout 2+1").await?;
    let _ = scene.command(None, "volume compact --no-wait").await;
    scene.raises("dc-a", &["conversion-held"], async { disks.add().await.and(disks.add().await).map(drop) }).await?;
    let path = disks.add().await?;
    convert(scene, "2+2").await?;
    run(scene, "repair pause").await?;
    disks.unplug(&path).await?;
    scene.raises("dc-a", &["disk-failed"], run(scene, &format!("disk remove dc-a-1 {path} --lost --force"))).await?;
    scene.raises("dc-a", &["segments-missing"], run(scene, "repair resume")).await?;
    scene.raises("dc-a", &["segments-share-disks"], async { disks.add().await.map(drop) }).await?;
    faults.set_free(Some(500 << 20));
    scene.send("dc-a", put("refused", 30_000)).await;
    scene
        .raises("dc-a", &["disk-full", "writes-refused"], async {
            faults.set_free(Some(FREE_BYTES));
            Ok(())
        })
        .await
}

/// A sixth of the space is used in seven hours.
async fn check_of_a_disk_that_fills_up(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let faults = scene.simulator().disk_faults(scene.node("dc-a").machine.number);
    faults.set_free(Some(FREE_BYTES / 6 * 5));
    pass(7 * 3600).await;
    let add_room = async {
        faults.set_free(Some(FREE_BYTES));
        pass(600).await;
        Ok(())
    };
    scene.raises("dc-a", &["disk-fills-up"], add_room).await
}

async fn checks_of_links(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let cut = scene.impair("dc-a", "dc-b,dc-c", BULK_CUT)?;
    scene.put("dc-a", "behind", 30_000).await?;
    scene
        .raises("dc-b", &["replication-behind"], async {
            pass(60).await;
            Ok(())
        })
        .await?;
    scene.raises("dc-b", &["replication-stopped"], async { scene.heal_links(cut) }).await?;
    run(scene, "bucket set bucket --max-loss 5s").await?;
    let cut = scene.cut_off(&scene.at("dc-a"))?;
    scene.send("dc-a", put("alone", 1)).await;
    scene.raises("dc-a", &["datacenter-unreachable", "loss-budget-exceeded"], async { scene.heal_links(cut) }).await?;
    scene.jump("dc-c", -60_000);
    scene
        .raises("dc-a", &["clock-wrong"], async {
            scene.jump("dc-c", 60_000);
            Ok(())
        })
        .await
}

async fn checks_of_mirrors(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let (nodes, mut unplugged) = (scene.at("dc-b"), Vec::new());
    for node in &nodes {
        unplugged.push((DataDisks(&scene, node), DataDisks(&scene, node).replace_all().await?));
    }
    for (disks, path) in &unplugged {
        disks.unplug(path).await?;
    }
    let plug_in = async {
        pass(5).await;
        for (disks, path) in &unplugged {
            disks.plug_in(path).await?;
        }
        Ok(())
    };
    scene.raises("dc-a", &["mirrors-missing"], plug_in).await?;
    let cut = scene.impair("dc-a", "dc-b", BULK_CUT)?;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.start("dc-a");
    scene.raises("dc-b", &["datacenter-rebuilds"], async { scene.heal_links(cut) }).await?;
    run(scene, "repair pause").await?;
    run(scene, "dc add dc-c --nodes 2").await?;
    scene.adopt_new_nodes()?;
    scene.raises("dc-b", &["mirrors-filling"], run(scene, "repair resume")).await
}

/// One needle is damaged in both copies, and one before its mirror has it. Each of them stops the watermark.
async fn needles_that_are_damaged_everywhere_are_discarded(scene: Scene<'_>) -> Result<()> {
    let damage = |place, size| {
        let is_found = scene.testbed.flip_bit(&scene.node(place).machine, &Value(size).bytes()[..16])?;
        is_found.then_some(()).ok_or_else(|| anyhow::anyhow!("{place} has no object of {size} bytes"))
    };
    scene.begin().await?;
    scene.put("dc-a", "mirrored", 20_000).await?;
    scene.settle().await?;
    let cut = scene.cut_off(&scene.at("dc-a"))?;
    scene.put("dc-a", "new", 30_000).await?;
    scene.put("dc-a", "behind", 40_000).await?;
    [("dc-a", 20_000), ("dc-b", 20_000), ("dc-a", 30_000)].into_iter().try_for_each(|(at, size)| damage(at, size))?;
    ensure!(
        scene.command(Some(&scene.node("dc-a")), "volume discard-damaged --all").await.is_err(),
        "dc-b may have an intact copy"
    );
    scene.heal_links(cut)?;
    ensure!(scene.command(Some(&scene.node("dc-b")), "volume verify --all").await.is_err());
    for key in ["mirrored", "new"] {
        scene.delete("dc-a", key).await?;
    }
    pass(300).await;
    ensure!(scene.json("dc-b", "replication parked list").await[0]["source"] == "dc-a", "nothing is parked");
    scene.run("dc-a", "volume discard-damaged --all").await?;
    scene.settle().await?;
    scene.kill("dc-a").await?;
    scene.expect("dc-b", "behind", Some(40_000)).await?;
    scene.start("dc-a");
    Ok(())
}

/// dc-a has not recorded the check yet, and does not count as unreachable at once. All is not well in between.
async fn checks_of_a_datacenter_that_falls_silent(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "key", SIZES).await?;
    run(scene, "repair pause").await?;
    scene.eventually("C17", "", async || scene.command(None, "dc add dc-b --nodes 1").await).await?;
    scene.adopt_new_nodes()?;
    let shown = async || checks_at(&scene, &scene.node("dc-b")).await;
    let is_filling = |checks: &[(String, String)]| checks.iter().any(|(id, _)| id == "mirrors-filling");
    scene.as_soon_as("dc-b shows what is missing", async || is_filling(&shown().await)).await?;
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    for _ in 0..10 {
        let checks = shown().await;
        ensure!(is_filling(&checks), "dc-b shows only {checks:?}");
    }
    scene.heal_links(cut)?;
    run(scene, "repair resume").await
}

async fn checks_of_damage(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put("dc-a", "key", 20_000).await?;
    scene.settle().await?;
    let (node, cut) = (scene.node("dc-a"), scene.cut_off(&scene.at("dc-a"))?);
    ensure!(scene.testbed.flip_bit(&node.machine, &Value(20_000).bytes()[..16])?, "the object was not found");
    let _ = scene.command(Some(&node), "volume verify --all").await;
    let repair = async {
        scene.heal_links(cut)?;
        run(scene, "volume verify --all").await
    };
    scene.raises("dc-a", &["data-damaged"], repair).await?;
    // The owner of a blob forgets its delete, and the mirror does not.
    let blob = scene.put_blobs("dc-a", 1).await?.remove(0);
    scene.settle().await?;
    let earlier = scene.simulator().disk(node.machine.number).duplicate();
    scene.insist("dc-a", Request::rest("DELETE", &blob)).await?;
    pass(10).await;
    scene.hold(&scene.at("dc-a"), Stop::Clean).await?;
    let (disk, directory) = (scene.simulator().disk(node.machine.number), node.machine.home.join("data/volumes"));
    for path in disk.list(&directory)?.into_iter().map(|name| directory.join(name)) {
        match earlier.content(&path) {
            Some(content) => disk.corrupt(&path, |bytes| *bytes = content),
            None if path.extension().is_some_and(|it| it == "deletes") => disk.remove(&path)?,
            None => {}
        }
    }
    scene.start("dc-a");
    let verify = async || scene.command(Some(&scene.node("dc-b")), "replication verify --now").await;
    let _ = scene.until(verify, |it| it.as_ref().is_err_and(|it| it.contains("needle"))).await?;
    let delete_again = async {
        scene.insist("dc-a", Request::rest("DELETE", &blob)).await?;
        scene.run("dc-b", "replication verify --now").await.map(drop)
    };
    scene.raises("dc-b", &["datacenters-differ"], delete_again).await
}

async fn checks_of_remotes(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.add_remote().await?;
    run(scene, "backup add bucket --to cloud/safe").await?;
    run(scene, "class set STANDARD --layout remote=cloud").await?;
    scene.cloud.set(Mode::Down);
    scene.put("dc-a", "late", 30_000).await?;
    let _ = scene.command(None, "volume compact --no-wait").await;
    pass(300).await;
    let restart = async {
        scene.cloud.set(Mode::Up);
        Ok(())
    };
    scene.raises("dc-a", &["remote-fails", "backup-fails", "conversion-fails"], restart).await?;
    run(scene, "volume compact").await?;
    let (key, bytes) =
        scene.cloud.objects("cloud").into_iter().find(|(key, _)| key.ends_with(".v1")).context("a segment")?;
    scene.cloud.remove("cloud", &key);
    let _ = scene.command(None, "volume verify --all").await;
    let put_back = async {
        scene.cloud.put("cloud", &key, bytes);
        run(scene, "volume verify --all").await
    };
    scene.raises("dc-a", &["tier-damaged"], put_back).await?;
    run(scene, "bucket set bucket --history 1h").await?;
    scene.raises("dc-a", &["new-tier"], run(scene, "class set STANDARD --layout none")).await
}
