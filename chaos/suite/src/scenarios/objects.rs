//! Requests that meet in different datacenters: locks, expiry, sessions, homes and the deletion of buckets.

use std::time::Duration;

use anyhow::{Result, ensure};
use meridian_simulator::Link;
use tokio::time::sleep;

use super::scene::{Scene, pass, put, request, rows};
use super::{Scenario, scenario, shape};
use crate::history::Value;
use crate::plan::Settings;
use crate::requests::{Request, SESSION_WAIT};
use crate::testbed::{LOGS_CUT, Stop};

pub const LEGAL_HOLD: &str = "<LegalHold><Status>ON</Status></LegalHold>";

pub fn all() -> Vec<Scenario> {
    let far = |datacenters| Settings { distance_ms: 100, ..shape(datacenters, 1) };
    vec![
        scenario!(first_lock_during_a_cut, shape(2, 1)),
        scenario!(removal_of_the_first_version_in_transit, shape(2, 1)),
        scenario!(removal_of_a_version_from_a_faster_clock, shape(2, 1)),
        scenario!(lock_during_a_cut, shape(2, 1), UnseenLockIgnored),
        scenario!(expiry_during_a_cut, shape(2, 1), ExpiryIsOrdinaryDelete),
        scenario!(session_at_a_stopping_node, shape(2, 1)),
        scenario!(session_through_three_datacenters, far(3).partitions(2), SessionForgetsOrigin),
        scenario!(listing_in_pages, shape(1, 1).partitions(2), ListLosesRange),
        scenario!(write_during_the_deletion_of_its_bucket, far(2), WriteFreezeIgnored),
        scenario!(slow_write_during_the_move_of_a_home, shape(2, 1), HomeIgnored),
        scenario!(takeover_lists_late_writes, shape(3, 1).partitions(2), LateWriteNotListed),
        scenario!(old_home_steps_down, shape(2, 3), OldHomeStays),
        scenario!(takeover_needs_the_other_datacenters, shape(3, 1)),
        scenario!(comparison_during_writes, far(2), FlightIsDifference),
    ]
}

/// During a cut, one side locks a version and the other removes it.
async fn lock_and_remove(scene: Scene<'_>) -> Result<()> {
    scene.insist("dc-a", Request::s3("PUT", "/bucket").header("x-amz-bucket-object-lock-enabled", "true")).await?;
    let stored = scene.insist("dc-a", put("key", 1).header("x-meridian-ack", "remote")).await?;
    let version = format!("key?versionId={}", stored.header("x-amz-version-id"));
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    let hold = request("PUT", &format!("{version}&legal-hold")).document(LEGAL_HOLD);
    ensure!(scene.send("dc-a", hold).await.call.is_done(), "the lock was refused");
    scene.delete("dc-b", &version).await?;
    scene.heal_links(cut)?;
    scene.settle().await?;
    scene.expect("dc-a,dc-b", &version, Some(1)).await
}

/// A new cluster is cut at once. Its first lock must hold like any other.
async fn first_lock_during_a_cut(scene: Scene<'_>) -> Result<()> {
    sleep(Duration::from_millis(500)).await;
    lock_and_remove(scene).await
}

async fn lock_during_a_cut(scene: Scene<'_>) -> Result<()> {
    pass(30).await;
    lock_and_remove(scene).await
}

async fn begin_with_versioning(scene: Scene<'_>) -> Result<()> {
    scene.insist("dc-a", Request::s3("PUT", "/bucket").header("x-amz-bucket-object-lock-enabled", "true")).await?;
    pass(10).await;
    Ok(())
}

/// A client writes a version in dc-a, and removes it in dc-b before it has arrived there.
async fn remove_in_transit(scene: Scene<'_>) -> Result<()> {
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    let written = scene.put("dc-a", "key", 1).await?;
    scene.delete("dc-b", &format!("key?versionId={}", written.header("x-amz-version-id"))).await?;
    scene.heal_links(cut)?;
    scene.settle().await?;
    scene.expect("dc-a,dc-b", "key", None).await
}

async fn removal_of_the_first_version_in_transit(scene: Scene<'_>) -> Result<()> {
    begin_with_versioning(scene).await?;
    remove_in_transit(scene).await
}

async fn removal_of_a_version_from_a_faster_clock(scene: Scene<'_>) -> Result<()> {
    begin_with_versioning(scene).await?;
    scene.put("dc-b", "other", 1).await?;
    scene.jump("dc-a", 300);
    remove_in_transit(scene).await
}

/// One side of a cut lets an object expire that the other side has overwritten.
async fn expiry_during_a_cut(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.insist("dc-a", Request::s3("PUT", "/bucket?lifecycle").document(crate::workloads::EXPIRY_RULE)).await?;
    pass(20).await;
    scene.insist("dc-a", put("key", 1).header("x-amz-tagging", "expires=yes")).await?;
    pass(4).await;
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    scene.put("dc-b", "key", 2).await?;
    scene.until(async || scene.send("dc-a", request("GET", "key")).await.status, |status| *status == 404).await?;
    scene.heal_links(cut)?;
    scene.settle().await?;
    scene.expect("dc-a,dc-b", "key", Some(2)).await
}

/// A read must not be forwarded before its time limit, because the other datacenter may not have the local writes.
async fn session_at_a_stopping_node(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let cut = scene.impair("dc-a", "dc-b", LOGS_CUT)?;
    scene.put("dc-a", "key", 1).await?;
    let elsewhere = scene.put("dc-b", "other", 2).await?;
    let stop = async {
        pass(1).await;
        scene.hold(&scene.at("dc-a"), Stop::Clean).await
    };
    let (read, stopped) = tokio::join!(scene.send("dc-a", request("GET", "key").after(&elsewhere)), stop);
    stopped?;
    ensure!(read.status != 404 || read.call.ended - read.call.began >= SESSION_WAIT, "the read is stale");
    scene.start("dc-a");
    scene.heal_links(cut)
}

/// The tokens of writes, reads, absences and listings each cover what the client has seen.
async fn session_through_three_datacenters(scene: Scene<'_>) -> Result<()> {
    scene.settle().await?;
    let mut last = scene.call("dc-a", Request::s3("PUT", "/bucket"), 200).await?;
    scene.call("dc-c", Request::s3("HEAD", "/bucket").after(&last), 200).await?;
    let (get, mut places) = (|| request("GET", "key"), ["dc-a", "dc-b", "dc-c"]);
    for size in 1..=6 {
        let [writer, reader, third] = places;
        last = scene.call(writer, put("key", size).after(&last), 200).await?;
        for place in [reader, third] {
            last = scene.call(place, get().after(&last), 200).await?;
            ensure!(last.body.len() == size, "{place} has an older value");
        }
        let deleted = scene.call(reader, request("DELETE", "key").after(&last), 204).await?;
        let missing = scene.call(third, get().after(&deleted), 404).await?;
        scene.call(writer, get().after(&missing), 404).await?;
        let listed = scene.call(third, Request::s3("GET", "/bucket?list-type=2").after(&deleted), 200).await?;
        ensure!(listed.listed().is_empty(), "{third} lists a deleted key");
        last = scene.call(writer, get().after(&listed), 404).await?;
        places.rotate_left(1);
    }
    // A write in dc-b passes on the token of dc-a, whose log dc-c can't read.
    let cut = scene.impair("dc-a", "dc-c", LOGS_CUT)?;
    last = scene.put("dc-a", "key", 7).await?;
    last = scene.call("dc-b", put("other", 8).after(&last), 200).await?;
    scene.call("dc-c", get(), 404).await?;
    scene.insist("dc-c", get().after(&last)).await?;
    scene.heal_links(cut)
}

/// Some keys begin with the last key of a page.
async fn listing_in_pages(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "keys", 0..30).await?;
    let mut keys = vec!["keys".to_owned()];
    for _ in 0..15 {
        let page = Request::s3("GET", format!("/bucket?max-keys=2&marker={}", keys[keys.len() - 1]));
        keys.extend(scene.call("dc-a", page, 200).await?.listed().into_keys());
    }
    ensure!(scene.list("dc-a", "").await?.keys().eq(&keys[1..]), "the pages have {keys:?}");
    Ok(())
}

/// At whatever stage of the deletion a write arrives in another datacenter, not both succeed.
async fn write_during_the_deletion_of_its_bucket(scene: Scene<'_>) -> Result<()> {
    for delay_ms in (0..1000).step_by(100) {
        let bucket = format!("/after-{delay_ms}");
        scene.insist("dc-a", Request::s3("PUT", &bucket)).await?;
        scene.settle().await?;
        let (deleted, written) = tokio::join!(scene.send("dc-a", Request::s3("DELETE", &bucket)), async {
            sleep(Duration::from_millis(delay_ms)).await;
            scene.send("dc-b", Request::put(&format!("{bucket}/key"), Value(1))).await
        });
        ensure!(!deleted.call.is_done() || !written.call.is_done(), "{bucket} was deleted with an object");
    }
    Ok(())
}

/// A conditional write begins at the old home and ends after the move. The new home has created its key meanwhile.
async fn slow_write_during_the_move_of_a_home(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.run("dc-a", "bucket set bucket --home dc-a").await?;
    let create = |size| put("key", size).header("if-none-match", "*");
    let slow = create(50_000).send_half(scene.0, &scene.node("dc-a")).await?;
    pass(1).await;
    scene.run("dc-b", "bucket set bucket --home dc-b").await?;
    pass(2).await;
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    scene.call("dc-b", create(1), 200).await?;
    ensure!(!slow.finish().await?, "two homes have created the key");
    scene.heal_links(cut)
}

/// Both homes accept writes during the cut. No write is lost without a trace.
async fn takeover_lists_late_writes(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.run("dc-a", "bucket set bucket --home dc-a").await?;
    scene.put("dc-a", "early", 1).await?;
    scene.settle().await?;
    pass(10).await;
    let cut = scene.cut_off(&scene.at("dc-a"))?;
    scene.put("dc-a", "before", 2).await?;
    scene.put("dc-a", "both", 3).await?;
    scene.restart("dc-b").await?;
    let taken = scene.shown("dc-b", "bucket set bucket --home dc-b --force", |it| it["home"] == "dc-b").await?;
    ensure!(taken["at_risk"]["old_home"] == "dc-a", "{taken}");
    scene.insist("dc-c", put("both", 4).header("if-none-match", "*")).await?;
    scene.call("dc-b", put("both", 5).header("if-none-match", "*"), 412).await?;
    scene.put("dc-a", "after", 6).await?;
    scene.delete("dc-a", "early").await?;
    scene.heal_links(cut)?;
    scene.settle().await?;
    let listed = scene.json("dc-c", "replication conflicts --bucket bucket").await;
    let mut found: Vec<String> = rows(&listed).map(|it| format!("{} {}", it["key"], it["lost"])).collect();
    found.sort();
    let wanted = r#""after" "late write", "before" "late write", "both" "write", "early" "late delete""#;
    ensure!(found.join(", ") == wanted, "{found:?}");
    scene.expect("dc-a,dc-b,dc-c", "both", Some(4)).await?;
    scene.expect("dc-a,dc-b,dc-c", "after", Some(6)).await?;
    // After an ordinary move back, the writes of dc-a are not late.
    scene.run("dc-a", "bucket set bucket --home dc-a --force").await?;
    scene.put("dc-a", "again", 7).await?;
    scene.settle().await?;
    let again = scene.json("dc-c", "replication conflicts --bucket bucket").await;
    ensure!(rows(&again).count() == found.len(), "{again}");
    Ok(())
}

/// A request that has passed the gateway of the old home must not commit after that datacenter has returned.
async fn old_home_steps_down(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.run("dc-a", "bucket set bucket --home dc-a").await?;
    scene.settle().await?;
    let create = |size| put("key", size).header("if-none-match", "*");
    let slow = create(50_000).send_half(scene.0, &scene.node("dc-a-2")).await?;
    pass(1).await;
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    scene.run("dc-b", "bucket set bucket --home dc-b --force").await?;
    scene.heal_links(cut)?;
    scene.shown("dc-a", "bucket show bucket", |it| it["home"] == "dc-b").await?;
    pass(3).await;
    ensure!(!slow.finish().await?, "the old home has accepted a write");
    scene.call("dc-a", create(1), 200).await.map(drop)
}

/// Otherwise dc-b and dc-c could both take over.
async fn takeover_needs_the_other_datacenters(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.run("dc-a", "bucket set bucket --home dc-a").await?;
    scene.settle().await?;
    let cut = scene.cut_off(&scene.at("dc-b"))?;
    let outcome = scene.command(Some(&scene.node("dc-b")), "bucket set bucket --home dc-b --force").await;
    ensure!(outcome.as_ref().is_err_and(|error| error.contains("dc-c")), "{outcome:?}");
    scene.heal_links(cut)?;
    scene.put("dc-b", "key", 1).await?;
    scene.shown("dc-b", "bucket show bucket", |it| it["home"] == "dc-a").await.map(drop)
}

/// Writes in transit are no differences. dc-b responds to the comparison, but can't pull the log.
async fn comparison_during_writes(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.put_all("dc-a", "key", 1..4).await?;
    pass(15).await;
    let cut = scene.impair_links(&scene.at("dc-b"), &scene.at("dc-a"), false, LOGS_CUT)?;
    scene.put("dc-a", "key/1", 5).await?;
    scene.delete("dc-a", "key/2").await?;
    let tags = "<Tagging><TagSet><Tag><Key>a</Key><Value>b</Value></Tag></TagSet></Tagging>";
    for path in ["/bucket?tagging", "/bucket/key/3?tagging"] {
        scene.insist("dc-a", Request::s3("PUT", path).document(tags)).await?;
    }
    let verified = scene.json("dc-a", "replication verify --now").await;
    ensure!(verified["nodes"][0]["run"]["found"] == 0, "{verified}");
    scene.heal_links(cut)
}
