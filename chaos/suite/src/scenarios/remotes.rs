//! The registry of remote stores.

use anyhow::{Result, ensure};

use super::scene::{Scene, mentions, pass};
use super::{Scenario, scenario, shape};
use crate::cloud::{Mode, OPTIONS};
use crate::testbed::DiskChange;

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(one_remote_name_on_both_sides_of_a_cut, shape(2, 1), RemoteUsedUnconfirmed),
        scenario!(remote_through_new_keys_and_a_rebuild, shape(2, 1).with("timing", "write_ms_max", 20_000)),
        scenario!(check_of_a_failing_remote, shape(1, 1)),
    ]
}

async fn one_remote_name_on_both_sides_of_a_cut(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.cloud.start().await?;
    pass(5).await;
    let cut = scene.cut_off(&scene.at("dc-b"))?;
    for place in ["dc-b", "dc-a"] {
        let added = scene.json(place, &format!("remote add cloud s3://{place} {OPTIONS}")).await;
        ensure!(added["state"] == "unconfirmed", "{added}");
    }
    scene.heal_links(cut)?;
    for place in ["dc-a", "dc-b"] {
        let list = scene.shown(place, "remote list", |list| list[0]["state"] == "active").await?;
        ensure!(list[0]["location"] == "s3://dc-b", "{list}");
    }
    scene.run("dc-a", "remote remove cloud").await?;
    let refusal = scene.json("dc-a", &format!("remote add cloud s3://dc-a {OPTIONS}")).await;
    ensure!(mentions(&refusal, "another location"), "{refusal}");
    Ok(())
}

async fn remote_through_new_keys_and_a_rebuild(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.add_remote().await?;
    scene.run("dc-b", "remote check cloud").await?;
    scene.cloud.revoke("first");
    ensure!(mentions(&scene.json("dc-b", "remote check cloud").await, "403 InvalidAccessKeyId"));
    scene.run("dc-a", "remote set cloud --access-key second").await?;
    scene.run("dc-b", "remote check cloud").await?;
    scene.run("dc-a", "secrets rotate cluster-key").await?;
    scene.run("dc-a", "secrets rotate cluster-key --retire --end-sessions").await?;
    scene.change_disks("dc-b", DiskChange::Wipe).await?;
    scene.start("dc-b");
    scene.settle().await?;
    scene.shown("dc-b", "remote list", |list| list[0]["state"] == "active").await?;
    scene.run("dc-b", "remote check cloud").await.map(drop)
}

async fn check_of_a_failing_remote(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.cloud.put("cloud", "meridian/other", "bytes".into());
    scene.add_remote().await?;
    for (mode, cause, puts) in
        [(Mode::Down, "is unavailable", 3), (Mode::WrongBytes, "wrong", 1), (Mode::Slow, "10 s", 1)]
    {
        ensure!(scene.cloud.objects("cloud").len() == 1, "a probe is left, or another object is gone");
        scene.cloud.set(mode);
        let (began, before) = (scene.now(), scene.cloud.requests("PUT"));
        let failure = scene.json("dc-a", "remote check cloud").await;
        ensure!(mentions(&failure, "the remote cloud") && mentions(&failure, cause), "{failure}");
        ensure!((scene.now() - began).as_secs() < 12 && scene.cloud.requests("PUT") - before == puts, "{mode:?}");
    }
    scene.cloud.set(Mode::Up);
    scene.cloud.remove("cloud", "meridian/other");
    ensure!(scene.metric("dc-a", "meridian_remote_failures_total{remote=\"cloud\"}").await == Some(4.0));
    scene.run("dc-a", "remote check cloud").await.map(drop)
}
