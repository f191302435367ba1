//! Datacenters that are so large that a node follows only its neighbours. Among twelve nodes, dc-a-3 follows dc-a-9 to
//! dc-a-12. From the sixth node on, nodes are learners of the catalog.

use std::time::Duration;

use anyhow::{Result, ensure};
use meridian_simulator::Link;

use super::scene::{Scene, pass, put};
use super::{Scenario, scenario, shape};
use crate::journal::check;
use crate::requests::Request;
use crate::testbed::LOGS_CUT;

const NEIGHBOURS: &str = "dc-a-9,dc-a-10,dc-a-11,dc-a-12";
/// After this many seconds, the long polls of the start have ended.
const NARROWED_SECONDS: u64 = 15;

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(changes_of_nodes_that_are_not_followed, shape(1, 12)),
        scenario!(leases_of_a_learner, shape(1, 6)),
        scenario!(loss_of_a_node_that_is_not_followed, shape(1, 12).code([0, 0, 0])),
    ]
}

/// Changes arrive through the neighbours, and around them if they can't be reached. So do deletes.
async fn changes_of_nodes_that_are_not_followed(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    pass(NARROWED_SECONDS).await;
    let bytes = async |place| scene.volume_bytes(place, "primary", "live_bytes").await;
    let write = async |key| {
        let before = bytes("dc-a-3").await;
        scene.insist("dc-a-7", put(key, 100_000)).await?;
        scene.until(async || bytes("dc-a-3").await, |now| *now >= before + 100_000).await
    };
    write("through").await?;
    let cut = scene.impair("dc-a-3", NEIGHBOURS, LOGS_CUT)?;
    write("around").await?;
    scene.heal_links(cut)?;

    let blobs = scene.put_blobs("dc-a-7", 3).await?;
    for blob in &blobs {
        scene.insist("dc-a-3", Request::rest("DELETE", blob)).await?;
    }
    scene.delete("dc-a-3", "through").await?;
    scene.delete("dc-a-3", "around").await?;
    for role in ["primary", "secondary"] {
        scene.until(async || scene.volume_bytes("dc-a-3", role, "live_bytes").await, |bytes| *bytes == 0).await?;
    }
    Ok(())
}

/// The first status must show the loss, although neither a long poll nor gossip has noticed it.
async fn loss_of_a_node_that_is_not_followed(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put("dc-a-7", "key", 100_000).await?;
    pass(NARROWED_SECONDS).await;
    let unreadable = async || scene.json("dc-a-3", "replication status").await["unreadable_bytes"].as_u64();
    ensure!(unreadable().await == Some(0));
    scene.kill("dc-a-7").await?;
    let bytes = unreadable().await;
    ensure!(bytes >= Some(100_000), "the status shows {bytes:?} unreadable bytes");
    scene.start("dc-a-7");
    Ok(())
}

/// A learner that is read gets a lease. With or without one, it must not use a bucket row that is outdated.
async fn leases_of_a_learner(scene: Scene<'_>) -> Result<()> {
    const VOTERS: &str = "dc-a-1,dc-a-2,dc-a-3,dc-a-4,dc-a-5";
    scene.begin().await?;
    let slow = scene.impair("dc-a-6", VOTERS, Link { delay_us: 30_000, ..Link::default() })?;
    for (bucket, reads, has_lease) in [("/rarely-read", 1, false), ("/often-read", 100, true)] {
        scene.insist("dc-a-1", Request::s3("PUT", bucket)).await?;
        pass(NARROWED_SECONDS).await;
        let mut took = Duration::MAX;
        for _ in 0..reads {
            tokio::time::sleep(Duration::from_millis(50)).await;
            let began = scene.now();
            scene.call("dc-a-6", Request::s3("HEAD", bucket), 200).await?;
            took = took.min(scene.now() - began);
        }
        ensure!((took < Duration::from_millis(60)) == has_lease, "the fastest read of {bucket} took {took:?}");
        let cut = scene.impair("dc-a-6", VOTERS, Link::CUT)?;
        scene.insist("dc-a-1", Request::s3("DELETE", bucket)).await?;
        let response = scene.send("dc-a-6", Request::s3("HEAD", bucket)).await;
        check!(scene, "C2", &response.subject, response.status != 200, "dc-a-6 has served a stale read");
        scene.heal_links(cut)?;
        scene.settle().await?;
    }
    scene.heal_links(slow)
}
