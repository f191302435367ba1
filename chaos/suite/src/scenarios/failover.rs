//! A standby takes over from a decider or a home without an operator (`standbys-have-decided-writes`).

use std::cell::{Cell, RefCell};
use std::time::Duration;

use anyhow::{Result, ensure};
use meridian_simulator::{FREE_BYTES, Link};
use serde_json::json;

use super::deciders::{create, decider, race};
use super::protection::add_datacenter;
use super::scene::{Scene, pass, put};
use super::{Scenario, scenario, shape};
use crate::plan::Settings;
use crate::requests::Request;
use crate::testbed::{BULK_CUT, DiskChange};

/// Writes continue within this time.
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// The size of the first write. Each is too large for its row.
const FIRST: usize = 20_000;

pub fn all() -> Vec<Scenario> {
    let spread = |datacenters| Settings { partitions: 4, distance_ms: 40, ..shape(datacenters, 1).auto() };
    vec![
        scenario!(standby_takes_over_from_a_decider_in_a_cut, spread(3), StandbyNotAwaited),
        scenario!(standby_takes_over_with_a_witness, spread(2)),
        scenario!(standby_takes_over_from_a_home, spread(3)),
        scenario!(standby_that_was_dropped_waits_for_an_operator, spread(2)),
        scenario!(standby_has_the_files_of_a_commit, spread(3)),
        scenario!(standby_is_dropped_if_only_it_is_cut_off, spread(3)),
        scenario!(standby_stays_on_a_congested_link, spread(2)),
        scenario!(standby_relieves_full_disks, spread(3)),
        scenario!(standby_is_rebuilt_before_it_counts, spread(2)),
        scenario!(standby_gives_a_home_back_without_conflicts, spread(3)),
        scenario!(standby_setting_is_obeyed_or_refused, spread(2)),
    ]
}

async fn standbys(scene: Scene<'_>, place: &str, names: &[&str]) -> Result<()> {
    scene.shown(place, "bucket show bucket", |it| it["standbys"] == json!(names)).await.map(drop)
}

async fn begin(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.run("dc-a", "bucket set bucket --failover on").await?;
    standbys(scene, "dc-c", &["dc-b", "dc-c"]).await
}

async fn begin_with_witness(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    add_datacenter(scene, "dc-c --nodes 1 --no-copies").await?;
    scene.settle().await?;
    scene.run("dc-b", "bucket set bucket --failover on").await?;
    standbys(scene, "dc-c", &["dc-b"]).await
}

/// Clients in dc-a and in `far` write new keys, and `fault` ends dc-a for the others. Returns the sizes of the
/// acknowledged writes, which are also their keys.
async fn write_across(
    scene: Scene<'_>,
    far: &str,
    write: fn(&str, usize) -> Request,
    fault: impl Future<Output = Result<()>>,
) -> Result<Vec<usize>> {
    let (next, acknowledged, failed_at) = (Cell::new(FIRST), RefCell::new(Vec::new()), Cell::new(None));
    let is_over = || failed_at.get().is_some_and(|at| scene.now() > at + 2 * PAUSE_MAX);
    let client = async |place: &str| {
        let (node, mut last, mut longest) = (scene.node(place), scene.now(), Duration::ZERO);
        while !is_over() {
            let size = next.replace(next.get() + 1);
            if write(&size.to_string(), size).send(&scene, &node).await.status == 200 {
                acknowledged.borrow_mut().push(size);
                longest = longest.max(scene.now() - std::mem::replace(&mut last, scene.now()));
            }
            tokio::time::sleep(Duration::from_millis(if place == far { 300 } else { 30 })).await;
        }
        (last, longest.max(scene.now() - last))
    };
    let failing = async {
        pass(3).await;
        fault.await.map(|()| failed_at.set(Some(scene.now())))
    };
    let ((last_in_old, _), (_, pause), failed) = tokio::join!(client("dc-a"), client(far), failing);
    failed?;
    scene.note(format!("the writes in {far} have paused for {} s", pause.as_secs()));
    ensure!(pause <= PAUSE_MAX, "the writes in {far} have paused for {pause:?}");
    ensure!(Some(last_in_old - Duration::from_secs(1)) <= failed_at.get(), "dc-a has acknowledged writes by itself");
    Ok(acknowledged.into_inner())
}

async fn expect_sizes(scene: Scene<'_>, places: &str, sizes: &[usize]) -> Result<()> {
    for size in sizes {
        scene.expect(places, &size.to_string(), Some(*size)).await?;
    }
    Ok(())
}

/// The old decider returns, forwards its writes, and becomes a standby.
async fn standby_takes_over_from_a_decider_in_a_cut(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let cut = Cell::new(0);
    let cutting = async { scene.impair("dc-a", "dc-b,dc-c", Link::CUT).map(|number| cut.set(number)) };
    let sizes = write_across(scene, "dc-c", create, cutting).await?;
    ensure!(decider(scene, "dc-c").await != "dc-a");
    expect_sizes(scene, "dc-b", &sizes).await?;
    scene.heal_links(cut.get())?;
    let taken = create(&sizes[sizes.len() - 1].to_string(), 1);
    let again = scene.until(async || taken.send(&scene, &scene.node("dc-a")).await.status, |it| *it != 503).await?;
    ensure!(again == 412, "the old decider has responded with {again}");
    scene.settle().await?;
    expect_sizes(scene, "dc-a", &sizes).await?;
    scene.shown("dc-b", "bucket show bucket", |it| it["standbys"][0] == "dc-a").await?;
    race(scene, &["dc-a", "dc-b", "dc-c"]).await
}

/// The old decider returns with empty disks.
async fn standby_takes_over_with_a_witness(scene: Scene<'_>) -> Result<()> {
    begin_with_witness(scene).await?;
    let sizes = write_across(scene, "dc-b", create, scene.change_disks("dc-a", DiskChange::Wipe)).await?;
    expect_sizes(scene, "dc-b,dc-c", &sizes).await?;
    let returning = async {
        scene.start("dc-a");
        standbys(scene, "dc-b", &["dc-a"]).await
    };
    scene.raises("dc-b", &["no-standby"], returning).await?;
    scene.call("dc-a", create(&FIRST.to_string(), 1), 412).await?;
    expect_sizes(scene, "dc-a", &sizes).await
}

async fn standby_takes_over_from_a_home(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.run("dc-a", "bucket set bucket --home dc-a").await?;
    let cut = Cell::new(0);
    let cutting = async { scene.impair("dc-a", "dc-b,dc-c", Link::CUT).map(|number| cut.set(number)) };
    let sizes = write_across(scene, "dc-c", put, cutting).await?;
    expect_sizes(scene, "dc-b", &sizes).await?;
    scene.put("dc-b", "both", 1).await?;
    scene.call("dc-a", put("both", 2), 503).await?;
    scene.heal_links(cut.get())?;
    scene.shown("dc-a", "bucket show bucket", |it| it["home"] == "dc-b").await?;
    scene.settle().await?;
    scene.expect("dc-a,dc-b,dc-c", "both", Some(1)).await?;
    scene.put("dc-a", "both", 3).await?;
    scene.run("dc-a", "bucket set bucket --home dc-a").await?;
    scene.put("dc-c", "both", 4).await.map(drop)
}

/// It misses an acknowledged write, and so must not take over although it has a majority.
async fn standby_that_was_dropped_waits_for_an_operator(scene: Scene<'_>) -> Result<()> {
    begin_with_witness(scene).await?;
    scene.kill("dc-b").await?;
    scene.call("dc-a", create("alone", FIRST), 200).await?;
    scene.kill("dc-a").await?;
    scene.start("dc-b");
    pass(40).await;
    scene.call("dc-b", create("other", 1), 503).await?;
    scene.run("dc-b", "dc takeover dc-a").await?;
    scene.call("dc-b", create("other", 1), 200).await?;
    scene.start("dc-a");
    standbys(scene, "dc-b", &["dc-a"]).await
}

/// The bytes of a plain write reach no other datacenter, so the commit that follows it must not exist.
async fn standby_has_the_files_of_a_commit(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let slow = scene.impair("dc-a", "dc-b,dc-c", BULK_CUT)?;
    scene.put("dc-a", "file", FIRST).await?;
    let healing = async {
        pass(3).await;
        scene.expect("dc-a", "commit", None).await?;
        scene.heal_links(slow)
    };
    tokio::try_join!(scene.insist("dc-a", create("commit", 1)), healing)?;
    scene.kill("dc-a").await?;
    scene.until(async || scene.send("dc-c", create("commit", 2)).await.status, |status| *status == 412).await?;
    scene.expect("dc-b,dc-c", "file", Some(FIRST)).await.map(|()| scene.start("dc-a"))
}

async fn standby_is_dropped_if_only_it_is_cut_off(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    for size in 1..20 {
        scene.call("dc-a", create(&size.to_string(), size), 200).await?;
        pass(1).await;
    }
    ensure!(decider(scene, "dc-c").await == "dc-a");
    standbys(scene, "dc-c", &["dc-c"]).await?;
    scene.heal_links(cut)?;
    standbys(scene, "dc-c", &["dc-b", "dc-c"]).await
}

/// Each large write occupies the link for 25 s.
async fn standby_stays_on_a_congested_link(scene: Scene<'_>) -> Result<()> {
    begin_with_witness(scene).await?;
    scene.impair("dc-a", "dc-b", Link { us_per_byte: 2, ..Link::default() })?;
    scene.call("dc-a", create("large", 12_000_000).patient(), 200).await?;
    scene.call("dc-a", put("file", 12_000_001).patient(), 200).await?;
    scene.call("dc-a", create("commit", FIRST).patient(), 200).await?;
    scene.kill("dc-a").await?;
    scene.until(async || scene.send("dc-b", create("commit", 1)).await.status, |status| *status == 412).await?;
    for (key, size) in [("large", 12_000_000), ("file", 12_000_001), ("commit", FIRST)] {
        scene.expect("dc-b", key, Some(size)).await?;
    }
    scene.start("dc-a");
    Ok(())
}

async fn standby_relieves_full_disks(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    let set_free = |place, bytes| scene.simulator().disk_faults(scene.node(place).machine.number).set_free(Some(bytes));
    for (full, rest, size) in [("dc-a", "dc-c", FIRST), ("dc-b", "dc-c", FIRST + 1)] {
        set_free(full, 300 << 20);
        standbys(scene, "dc-c", &[rest]).await?;
        scene.call("dc-c", create(full, size), 200).await?;
        set_free(full, FREE_BYTES);
        scene.shown("dc-c", "bucket show bucket", |it| it["standbys"][0] == full).await?;
        scene.run("dc-c", "bucket set bucket --home dc-b").await?;
    }
    Ok(())
}

/// Its own old bytes take half a minute to return.
async fn standby_is_rebuilt_before_it_counts(scene: Scene<'_>) -> Result<()> {
    begin_with_witness(scene).await?;
    let sizes = [1_000_000, 1_000_001, 1_000_002];
    for size in sizes {
        scene.call("dc-a", create(&size.to_string(), size), 200).await?;
    }
    scene.change_disks("dc-a", DiskChange::Wipe).await?;
    standbys(scene, "dc-b", &[]).await?;
    scene.impair("dc-a", "dc-b", Link { us_per_byte: 10, ..Link::default() })?;
    scene.start("dc-a");
    standbys(scene, "dc-b", &["dc-a"]).await?;
    scene.kill("dc-b").await?;
    expect_sizes(scene, "dc-a", &sizes).await.map(|()| scene.start("dc-b"))
}

async fn standby_gives_a_home_back_without_conflicts(scene: Scene<'_>) -> Result<()> {
    begin(scene).await?;
    scene.run("dc-a", "bucket set bucket --home dc-a").await?;
    for (home, heir) in [("dc-a", "dc-b"), ("dc-b", "dc-a")] {
        scene.settle().await?;
        scene.kill(home).await?;
        scene.shown(heir, "bucket show bucket", |it| it["home"] == heir).await?;
        scene.insist(heir, put(heir, 1)).await?;
        scene.start(home);
        standbys(scene, heir, &[home, "dc-c"]).await?;
    }
    scene.settle().await?;
    let conflicts = scene.json("dc-b", "replication conflicts").await;
    ensure!(conflicts == json!([]), "{conflicts}");
    Ok(())
}

async fn standby_setting_is_obeyed_or_refused(scene: Scene<'_>) -> Result<()> {
    let refused = async |options: &str, reason: &str| {
        let outcome = scene.command(Some(&scene.node("dc-a")), &format!("bucket set bucket {options}")).await;
        ensure!(outcome.as_ref().is_err_and(|text| text.contains(reason)), "{options}: {outcome:?}");
        Ok(())
    };
    scene.begin().await?;
    refused("--failover on", "three datacenters").await?;
    begin_with_witness(scene).await?;
    refused("--conditions local", "--failover off").await?;
    let restoring = async { scene.run("dc-a", "bucket set bucket --default-replication").await.map(drop) };
    scene.run("dc-a", "bucket set bucket --replication 000").await?;
    scene.raises("dc-a", &["no-standby"], restoring).await?;
    scene.run("dc-b", "bucket set bucket --failover off").await?;
    scene.settle().await?;
    let cut = scene.impair("dc-a", "dc-b,dc-c", Link::CUT)?;
    scene.call("dc-a", create("alone", 1), 200).await?;
    pass(20).await;
    scene.call("dc-b", create("alone", 2), 503).await?;
    scene.heal_links(cut)?;
    scene.run("dc-a", "bucket set bucket --failover on").await?;
    scene.forget("dc-a", "dc-c").await?;
    standbys(scene, "dc-a", &[]).await?;
    scene.run("dc-a", "bucket set bucket --failover off").await?;
    scene.call("dc-b", create("alone", 2), 412).await.map(drop)
}
