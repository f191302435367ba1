//! A snapshot shows the same bytes everywhere, whatever happens to its objects later (`history-keeps-its-needles`).

use std::cell::Cell;

use anyhow::{Result, ensure};
use meridian_simulator::Link;

use super::restores::restore_to;
use super::{
    Contents, NEW, OLD, await_reclaim, begin, contents_of, delete_all, expect, expect_at, expect_bytes, keys,
    live_bytes, overwritten, release_all, rename_all, snapshot, snapshot_names, write,
};
use crate::history::Value;
use crate::journal::check;
use crate::scenarios::layouts::{self, KEPT, SIZES};
use crate::scenarios::scene::{Scene, pass};
use crate::scenarios::transitions::move_all;
use crate::scenarios::{Scenario, scenario, shape};
use crate::snapshots::{delete, fork, lock, unix_ms};
use crate::testbed::{BULK_CUT, DiskChange};

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(snapshots_between_files_and_manifests, shape(1, 3).groups(3).code([0, 0, 0]), SnapshotWithoutPause),
        scenario!(snapshots_on_both_sides_of_a_cut, shape(2, 1).partitions(2), UnseenSnapshotLockIgnored),
        scenario!(space_returns_after_the_last_hold, shape(2, 1), HoldIgnoredByReclaim),
        scenario!(snapshots_around_a_transition, shape(2, 1)),
        scenario!(snapshots_in_an_erasure_code, layouts::coded(1, 3)),
        scenario!(snapshots_in_new_and_rebuilt_datacenters, shape(2, 1).auto().partitions(2), CopyWithoutHistory),
    ]
}

/// Each snapshot has the client's writes up to some point (`snapshots-keep-order`). While a snapshot waits for the slow
/// link, a file can get a stamp from the fast clock, and its manifest a lower one.
async fn snapshots_between_files_and_manifests(scene: Scene<'_>) -> Result<()> {
    let writes: Vec<(String, Value)> =
        (0..200_usize).map(|it| (format!("{:03}-{}", it / 2, ["file", "manifest"][it % 2]), Value(16 + it))).collect();
    begin(scene).await?;
    pass(12).await; // each node then leads a partition
    scene.jump("dc-a-2", 200);
    let slow = scene.impair("dc-a-1", "dc-a-3", Link { delay_us: 50_000, ..Link::default() })?;
    let acknowledged = Cell::new(0_usize);
    let client = async {
        for (key, value) in &writes {
            scene.put("dc-a-1", key, value.0).await?;
            acknowledged.update(|count| count + 1);
        }
        anyhow::Ok(())
    };
    let operator = async {
        let mut counts = Vec::new();
        while acknowledged.get() < writes.len() {
            let before = acknowledged.get();
            snapshot(scene, "dc-a-3", &format!("s{}", counts.len())).await?;
            counts.push(before..acknowledged.get() + 2);
        }
        anyhow::Ok(counts)
    };
    let ((), counts) = tokio::try_join!(client, operator)?;
    ensure!(counts.len() >= 8, "only {} snapshots were taken", counts.len());
    scene.heal_links(slow)?;
    delete_all(scene, "dc-a", "bucket").await?;
    await_reclaim(scene).await?;
    let mut read = 0;
    for (number, possible) in counts.iter().enumerate() {
        let name = format!("bucket--at-s{number}");
        let count = keys(scene, "dc-a", &name).await?.len();
        check!(scene, "C20", "", possible.contains(&count), "{name} has {count} writes, and not {possible:?}");
        // An object is read in the first snapshot that has it.
        let added: Contents = writes[..count].iter().skip(read).map(|(key, it)| (key.clone(), it.bytes())).collect();
        for node in scene.nodes() {
            let listed = keys(scene, &node.machine.name, &name).await?;
            let is_in_order = listed.iter().eq(writes[..count].iter().map(|(key, _)| key));
            check!(scene, "C20", "", is_in_order, "{name} has a write without an earlier one: {listed:?}");
            expect_bytes(scene, &node.machine.name, &name, &added).await?;
        }
        read = count;
    }
    Ok(())
}

/// Both sides write the same keys, and use the same name. One side deletes a snapshot that the other one locks.
async fn snapshots_on_both_sides_of_a_cut(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let old = write(scene, "dc-a", "bucket", OLD).await?;
    snapshot(scene, "dc-a", "locked").await?;
    scene.settle().await?;
    let (cut, mut sides) = (scene.cut_off(&scene.at("dc-b"))?, Vec::new());
    scene.call("dc-a", lock("bucket", "locked", unix_ms() + 86_400_000), 200).await?;
    scene.call("dc-b", delete("bucket", "locked"), 200).await?;
    for (place, sizes) in [("dc-a", NEW), ("dc-b", 40_000..40_006)] {
        pass(10).await;
        let seen = overwritten(&old, write(scene, place, "bucket", sizes).await?);
        snapshot(scene, place, "side").await?;
        delete_all(scene, place, "bucket").await?;
        expect_at(scene, place, "bucket--at-side", &seen).await?;
        sides.push(seen);
    }
    scene.heal_links(cut)?;
    await_reclaim(scene).await?;
    expect(scene, "bucket--at-locked", &old).await?;
    let names = snapshot_names(scene).await?;
    ensure!(names.len() == 3 && names[1] == "side", "the snapshots are {names:?}");
    for (name, seen) in names[1..].iter().zip(&sides) {
        expect(scene, &format!("bucket--at-{name}"), seen).await?;
    }
    expect(scene, "bucket", &Contents::new()).await
}

/// Two snapshots share objects. The second is taken long after their overwrite, whose bytes have not arrived.
async fn space_returns_after_the_last_hold(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let old = write(scene, "dc-b", "bucket", OLD).await?;
    snapshot(scene, "dc-b", "first").await?;
    await_reclaim(scene).await?;
    let (held, cut) = (live_bytes(scene).await, scene.impair("dc-a", "dc-b", BULK_CUT)?);
    write(scene, "dc-b", "bucket", NEW).await?;
    scene.insist("dc-b", delete("bucket", "first")).await?;
    pass(20).await;
    let second = snapshot(scene, "dc-a", "second").await?;
    ensure!(second["incomplete"] == true, "{second}");
    scene.heal_links(cut)?;
    delete_all(scene, "dc-b", "bucket").await?;
    await_reclaim(scene).await?;
    expect(scene, "bucket--at-second", &old).await?;
    scene.until(async || live_bytes(scene).await, |bytes| *bytes == held).await?;
    release_all(scene).await
}

/// A transition skips held objects. But here, the datacenter that moves them has not received the snapshot.
async fn snapshots_around_a_transition(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.run("dc-a", "class create COLD --datacenters dc-b").await?;
    let old = write(scene, "dc-a", "bucket", OLD).await?;
    pass(15).await;
    scene.settle().await?;
    let cut = scene.cut_off(&scene.at("dc-b"))?;
    snapshot(scene, "dc-a", "before").await?;
    let new = overwritten(&old, write(scene, "dc-a", "bucket", NEW).await?);
    move_all(scene, "dc-b", "COLD").await?;
    scene.heal_links(cut)?;
    await_reclaim(scene).await?;
    expect(scene, "bucket--at-before", &old).await?;
    snapshot(scene, "dc-a", "after").await?;
    delete_all(scene, "dc-a", "bucket").await?;
    restore_to(scene, "before").await?;
    await_reclaim(scene).await?;
    for (bucket, contents) in [("bucket--at-before", &old), ("bucket--at-after", &new), ("bucket", &old)] {
        expect(scene, bucket, contents).await?;
    }
    release_all(scene).await
}

/// A volume with only held bytes is converted, and is compacted when half of them are released.
async fn snapshots_in_an_erasure_code(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.put_all("dc-a", "key", KEPT).await?;
    snapshot(scene, "dc-a", "half").await?;
    scene.put_all("dc-a", "key", SIZES.start..KEPT.start).await?;
    snapshot(scene, "dc-a", "all").await?;
    delete_all(scene, "dc-a", "bucket").await?;
    await_reclaim(scene).await?;
    layouts::convert(scene, "2+1").await?;
    layouts::expect_stored(scene, "dc-a", (3, 0)).await?;
    expect(scene, "bucket--at-all", &contents_of(SIZES)).await?;
    scene.insist("dc-a", delete("bucket", "all")).await?;
    layouts::compact_half(scene).await?;
    expect(scene, "bucket--at-half", &contents_of(KEPT)).await
}

/// A datacenter joins, and then the writer loses its disks. Both must copy the history, also that of renamed objects.
async fn snapshots_in_new_and_rebuilt_datacenters(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let old = write(scene, "dc-a", "bucket", OLD).await?;
    snapshot(scene, "dc-a", "old").await?;
    let new = overwritten(&old, write(scene, "dc-a", "bucket", NEW).await?);
    scene.insist("dc-a", fork("bucket", "fork", None)).await?;
    rename_all(scene, &new).await?;
    delete_all(scene, "dc-a", "bucket").await?;
    await_reclaim(scene).await?;
    scene.eventually("C17", "", async || scene.command(None, "dc add dc-c --nodes 1").await).await?;
    scene.adopt_new_nodes()?;
    scene.settle().await?;
    expect_at(scene, "dc-c", "bucket--at-old", &old).await?;
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    scene.start("dc-a");
    await_reclaim(scene).await?;
    for (bucket, contents) in [("bucket--at-old", &old), ("fork", &new), ("bucket", &Contents::new())] {
        expect(scene, bucket, contents).await?;
    }
    delete_all(scene, "dc-a", "fork").await?;
    release_all(scene).await
}
