//! Every administrative change is in the audit trail (`audit-before-change`).

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Result, ensure};
use meridian_env::Random;
use serde_json::Value as Json;

use super::scene::{Scene, pass, rows};
use super::{Scenario, scenario, shape};
use crate::requests::Request;
use crate::testbed::Stop;

pub fn all() -> Vec<Scenario> {
    vec![scenario!(audit_under_power_cuts, shape(1, 3), AuditedAfterChange)]
}

/// A client creates buckets at a node that loses its power again and again.
async fn audit_under_power_cuts(scene: Scene<'_>) -> Result<()> {
    let section: toml::Table = toml::from_str("audit.file = 'audit.log'")?;
    scene.nodes().iter().try_for_each(|node| node.machine.configure(|file| file.extend(section.clone())))?;
    scene.settle().await?;
    scene.impair("dc-a", "dc-a", meridian_simulator::Link { delay_us: 20_000, ..Default::default() })?;
    let (node, is_done) = ([scene.node("dc-a-2")], Cell::new(false));
    let creations = async {
        for number in (0..).take_while(|_| !is_done.get()) {
            if scene.send("dc-a-2", Request::s3("PUT", format!("/bucket-{number}"))).await.status != 200 {
                pass(1).await;
            }
        }
    };
    let cuts = async {
        let mut random = Random::new(meridian_env::entropy::below(u64::MAX));
        for _ in 0..12 {
            tokio::time::sleep(Duration::from_millis(1500 + random.below(1000))).await;
            scene.hold(&node, Stop::PowerCut).await?;
            scene.release(&node);
            scene.settle().await?;
        }
        anyhow::Ok(())
    };
    tokio::join!(creations, async { (cuts.await, is_done.set(true)).0 }).1?;
    pass(10).await;
    let log = scene.simulator().disk(node[0].machine.number).content(&node[0].machine.home.join("audit.log"));
    let lines = log.unwrap_or_default();
    let records: Vec<Json> = lines.split(|it| *it == b'\n').filter_map(|it| serde_json::from_slice(it).ok()).collect();
    let buckets = scene.json("dc-a", "bucket list").await;
    ensure!(rows(&buckets).count() > 12, "only these buckets were made: {buckets}");
    for name in rows(&buckets).map(|bucket| &bucket["name"]) {
        ensure!(records.iter().any(|record| record["resource"] == *name), "no record names {name}");
    }
    Ok(())
}
