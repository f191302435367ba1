//! Small PUTs: they send their bodies to the leader of their partition, and travel to other datacenters together.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use meridian_simulator::Link;

use super::scene::{Scene, pass, put, request, rows};
use super::{Scenario, scenario, shape};
use crate::testbed::Stop;

pub fn all() -> Vec<Scenario> {
    let short_writes = shape(1, 3).partitions(2).with("timing", "write_ms_max", 20_000);
    vec![
        scenario!(concurrent_small_writes_share_a_volume, shape(2, 3).partitions(2)),
        scenario!(small_bodies_are_stored_once_through_faults, short_writes),
        scenario!(
            pulls_are_held_only_under_load_and_while_nothing_waits,
            shape(2, 3).partitions(2).with("timing", "batch_delay_ms", 1000)
        ),
    ]
}

/// Eight clients of `place` write the keys `key/SIZE`, and repeat what fails.
async fn write(scene: Scene<'_>, place: &str, sizes: Range<usize>, ack: &str) -> Result<()> {
    let client = async |first: usize| {
        for size in (sizes.start + first..sizes.end).step_by(8) {
            scene.insist(place, put(&format!("key/{size}"), size).header("x-meridian-ack", ack)).await?;
        }
        anyhow::Ok(())
    };
    try_join_all((0..8).map(client)).await.map(drop)
}

/// The live bytes in the volumes that `node` is the primary of, or in all of its datacenter.
async fn live_bytes(scene: Scene<'_>, node: Option<&str>) -> u64 {
    let volumes = scene.json("dc-a", "volume list").await;
    let copies = rows(&volumes).flat_map(|volume| rows(&volume["copies"]));
    let primaries = copies.filter(|copy| copy["role"] == "primary" && node.is_none_or(|node| copy["node"] == node));
    primaries.filter_map(|copy| copy["live_bytes"].as_u64()).sum()
}

/// dc-a-1 leads. A remote acknowledgement covers the bytes, although they are not on the node of the request.
async fn concurrent_small_writes_share_a_volume(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    pass(15).await;
    write(scene, "dc-a-2", 100..180, "local").await?;
    pass(5).await;
    let (at_leader, all) = (live_bytes(scene, Some("dc-a-1")).await, live_bytes(scene, None).await);
    ensure!(all > 0 && at_leader * 10 >= all * 8, "the leader has {at_leader} of {all} bytes");
    scene.impair("dc-a-1", "dc-b", Link { delay_us: 400_000, ..Link::default() })?;
    write(scene, "dc-a-3", 180..220, "remote").await?;
    scene.kill("dc-a").await?;
    scene.expect_all("dc-b-1", "key", 180..220).await?;
    scene.start("dc-a");
    Ok(())
}

/// Replies and requests are lost or late, so that both nodes append some bodies. No needle stays without its row.
async fn small_bodies_are_stored_once_through_faults(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let (leader, gateway) = (scene.at("dc-a-1"), scene.at("dc-a-2"));
    for round in 0..8 {
        pass(15).await;
        let fault = async {
            tokio::time::sleep(Duration::from_millis(10 + round as u64)).await;
            let late = Link { delay_us: 2_000_000, ..Link::default() };
            let fault = match round % 4 {
                0 => scene.impair_links(&leader, &gateway, false, Link::CUT)?,
                1 => scene.impair_links(&gateway, &leader, false, late)?,
                2 => scene.impair_links(&leader, &gateway, false, late)?,
                _ => return scene.hold(&leader, Stop::PowerCut).await.map(|()| scene.release(&leader)),
            };
            pass(3).await;
            scene.heal_links(fault)
        };
        tokio::try_join!(write(scene, "dc-a-2", 100 + round * 80..180 + round * 80, "local"), fault)?;
    }
    scene.settle().await?;
    pass(200).await;
    scene.expect_all("dc-a-3", "key", 100..740).await?;
    for size in 100..740 {
        scene.insist("dc-a-2", request("DELETE", &format!("key/{size}"))).await?;
    }
    scene.until(async || scene.volume_bytes("dc-a", "primary", "live_bytes").await, |bytes| *bytes == 0).await.map(drop)
}

/// The milliseconds that the slowest of eight calls of `write` takes.
async fn slowest(scene: Scene<'_>, pause: Duration, write: impl AsyncFn(usize) -> Result<()>) -> Result<u128> {
    let mut slowest = Duration::ZERO;
    for size in 1..=8 {
        tokio::time::sleep(pause).await;
        let began = scene.now();
        write(size).await?;
        slowest = slowest.max(scene.now() - began);
    }
    Ok(slowest.as_millis())
}

/// The delay is a second, so that a held pull is much slower than any other.
async fn pulls_are_held_only_under_load_and_while_nothing_waits(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    pass(15).await;
    let arrives = async |folder: &str, size: usize| {
        let key = format!("{folder}/{size}");
        scene.put("dc-a-2", &key, size).await?;
        while scene.send("dc-b-1", request("HEAD", &key)).await.status != 200 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    };
    let pause = Duration::from_millis(3100);
    let alone = slowest(scene, pause, async |size| arrives("alone", size).await).await?;
    let load = async {
        loop {
            scene.put("dc-a-1", "load", 100).await?;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let measure = async {
        let held = slowest(scene, pause, async |size| arrives("held", size).await).await?;
        let acknowledged = async |size| {
            scene.call("dc-a-3", put("acked", size).header("x-meridian-ack", "remote"), 200).await.map(drop)
        };
        let acknowledged = slowest(scene, pause, acknowledged).await?;
        scene.run("dc-a", "bucket set bucket --home dc-a").await?;
        let forwarded =
            slowest(scene, pause, async |size| scene.put("dc-b-2", "forwarded", size).await.map(drop)).await?;
        let times = [alone, acknowledged, forwarded];
        ensure!(held > 700 && times.iter().all(|ms| *ms < 600), "{held} ms under load, and otherwise {times:?}");
        Ok(())
    };
    tokio::select! {
        biased;
        result = measure => result,
        result = load => result,
    }
}
