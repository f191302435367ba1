//! Wrong clocks. They must destroy nothing, stop no other node, and leave no trace when they are right again.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use meridian_env::{Clock, SystemClock};
use meridian_simulator::{ClockFault, Link};

use super::scene::{SIZES, Scene, pass, put, request};
use super::{Scenario, scenario, shape};
use crate::requests::Request;

const DAY_MS: i64 = 86_400_000;
const YEAR_MS: i64 = 365 * DAY_MS;
/// Objects expire after 1000 of the short days of lifecycle rules, which is less than two hours.
const RULE: &str = "<LifecycleConfiguration><Rule><ID>a</ID><Status>Enabled</Status><Filter></Filter>\
    <Expiration><Days>1000</Days></Expiration></Rule></LifecycleConfiguration>";

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(clock_step_during_a_start, shape(1, 3)),
        scenario!(reclaim_after_a_clock_jump, shape(3, 1)),
        scenario!(expiry_during_a_clock_jump, shape(2, 1)),
        scenario!(forwarded_write_during_a_clock_jump, shape(2, 1).with("timing", "session_wait_ms", 10_000)),
        scenario!(start_decades_ahead, shape(2, 1), UnconfirmedTimeTrusted, WallClockStamped),
        scenario!(expiry_after_a_start_hours_ahead, shape(2, 1), UnconfirmedTimeTrusted),
        scenario!(retention_after_a_start_days_ahead, shape(2, 1), UnconfirmedTimeTrusted),
        scenario!(time_server_a_year_ahead, shape(2, 3), UnconfirmedTimeTrusted),
        scenario!(start_minutes_ahead_during_a_cut, shape(2, 1)),
        scenario!(writes_after_a_start_hours_ahead, shape(2, 3)),
        scenario!(start_of_the_only_node_a_year_ahead, shape(1, 1), UnconfirmedTimeTrusted),
        scenario!(start_of_the_only_site_a_year_ahead, shape(1, 3), UnconfirmedTimeTrusted),
        scenario!(start_of_the_only_node_a_year_behind, shape(1, 1)),
        scenario!(lifetimes_after_writes_a_year_behind, shape(1, 1)),
        scenario!(jump_of_the_only_node, shape(1, 1), UnconfirmedTimeTrusted),
        scenario!(jump_of_the_only_site, shape(1, 3), UnconfirmedTimeTrusted),
        scenario!(writes_after_a_start_of_the_only_node_a_year_ahead, shape(1, 1).auto(), UnconfirmedTimeTrusted),
        scenario!(writes_after_a_start_of_the_only_site_a_year_ahead, shape(1, 3), UnconfirmedTimeTrusted),
        scenario!(only_node_after_a_year, shape(1, 1).with("timing", "date_probation_ms_max", 120_000)),
        scenario!(only_site_after_a_year, shape(1, 3).with("timing", "date_probation_ms_max", 120_000)),
        scenario!(start_after_a_month, shape(2, 1)),
        scenario!(one_fast_clock_of_three, shape(1, 3).groups(4)),
        scenario!(write_after_a_read_from_a_fast_clock, shape(2, 1), RemoteStampNotMerged, WallClockWins),
    ]
}

/// Sets clocks ahead by a year, and back after some seconds.
async fn jump_for(scene: Scene<'_>, places: &str, seconds: u64) {
    scene.jump(places, YEAR_MS);
    pass(seconds).await;
    scene.jump(places, -YEAR_MS);
}

/// Moves the clocks of some nodes and that of the clients, whose signatures would otherwise be refused.
fn jump_with_clients(scene: Scene<'_>, places: &str, ms: i64) {
    scene.jump(places, ms);
    scene.simulator().change_clock(0, ClockFault::Jump(ms));
}

/// Stores an object and a blob that expire within two hours. Returns the requests that read them.
async fn begin_with_expiring_data(scene: Scene<'_>) -> Result<[Request; 2]> {
    scene.begin().await?;
    pass(10).await;
    scene.insist("dc-a", Request::s3("PUT", "/bucket?lifecycle").document(RULE)).await?;
    scene.put("dc-a", "key", 1).await?;
    let assigned = scene.insist("dc-a", Request::rest("GET", "/dir/assign?ttl=1h")).await?.json();
    let blob = format!("/{}", assigned["fid"].as_str().context("a fid")?);
    scene.call("dc-a", Request::rest("PUT", &blob).body("a blob"), 201).await?;
    scene.settle().await?;
    Ok([request("GET", "key"), Request::rest("GET", blob)])
}

async fn check_unharmed(scene: Scene<'_>, reads: [Request; 2]) -> Result<()> {
    scene.settle().await?;
    for read in reads {
        scene.insist("dc-a", read).await?;
    }
    Ok(())
}

/// Reclaim must not wait until the time that a wrong clock has once shown.
async fn reclaim_after_a_clock_jump(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    for place in ["dc-a", "dc-b", "dc-c"] {
        jump_for(scene, place, 8).await;
        pass(5).await;
    }
    scene.insist("dc-a", put("key", 1)).await?;
    scene.put("dc-a", "key", 2).await.map(drop)
}

/// An expiry that was decided by a wrong clock must not be committed when the clock is right again.
async fn expiry_during_a_clock_jump(scene: Scene<'_>) -> Result<()> {
    let reads = begin_with_expiring_data(scene).await?;
    for seconds in [2, 3, 5, 8, 11] {
        pass(5).await;
        jump_for(scene, "dc-a", seconds).await;
    }
    check_unharmed(scene, reads).await
}

/// Seventy years ahead, all certificates look expired, so no peer can contradict the node. One year ahead, its only
/// peer is no majority.
async fn start_decades_ahead(scene: Scene<'_>) -> Result<()> {
    let reads = begin_with_expiring_data(scene).await?;
    for ms in [70 * YEAR_MS, YEAR_MS] {
        scene.kill("dc-a").await?;
        scene.jump("dc-a", ms);
        scene.start("dc-a");
        pass(20).await;
        scene.put("dc-b", "beside", 2).await?;
        scene.jump("dc-a", -ms);
        check_unharmed(scene, reads.clone()).await?;
    }
    Ok(())
}

/// The write gets a stamp in the future. When that time has come, all must be well without an operator.
async fn start_minutes_ahead_during_a_cut(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.kill("dc-a").await?;
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    scene.jump("dc-a", 120_000);
    scene.start("dc-a");
    scene.insist("dc-a", put("ahead", 1)).await?;
    scene.jump("dc-a", -120_000);
    scene.heal_links(cut)?;
    pass(130).await;
    scene.expect("dc-a,dc-b", "ahead", Some(1)).await?;
    scene.put("dc-a", "later", 2).await.map(drop)
}

/// dc-a starts with a clock that is `ms` ahead, and writes. Then its clock is corrected.
async fn write_ahead(scene: Scene<'_>, ms: i64) -> Result<()> {
    scene.kill("dc-a").await?;
    jump_with_clients(scene, "dc-a", ms);
    scene.start("dc-a");
    for size in SIZES {
        scene.insist("dc-a", put(&format!("ahead/{size}"), size)).await?;
    }
    jump_with_clients(scene, "dc-a", -ms);
    Ok(())
}

/// Does what the error says. Everything must work then, long before the time of the stamps has come.
async fn follow_the_advice(scene: Scene<'_>, places: &str) -> Result<()> {
    const SETTING: &str = "timing.clock_ahead_until_s = ";
    scene.not_ready("dc-a", SETTING).await?;
    let refusal = scene.command(Some(&scene.node("dc-a")), "ready").await.err().unwrap_or_default();
    let value = refusal.split_once(SETTING).and_then(|(_, rest)| rest.split(' ').next()).context("a value")?.parse()?;
    scene.expect_all("dc-a", "ahead", SIZES).await?;
    scene.at(places).iter().try_for_each(|node| node.machine.set(("timing", "clock_ahead_until_s", value)))?;
    scene.restart(places).await?;
    scene.settle().await?;
    scene.expect_all(places, "ahead", SIZES).await?;
    for (place, size) in places.split(',').zip(1..) {
        scene.put(place, &format!("ahead/{}", SIZES.start), size).await?;
        scene.settle().await?;
        scene.expect(places, &format!("ahead/{}", SIZES.start), Some(size)).await?;
    }
    Ok(())
}

async fn writes_after_a_start_hours_ahead(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    write_ahead(scene, DAY_MS / 12).await?;
    scene.heal_links(cut)?;
    follow_the_advice(scene, "dc-a,dc-b").await?;
    scene.run("dc-b", "bucket set bucket --history 1d").await?;
    pass(10).await;
    expect_ambiguous(scene, "dc-b", "bucket", present_date()?).await
}

/// The date of the clients.
fn present_date() -> Result<jiff::Timestamp> {
    Ok(jiff::Timestamp::from_millisecond(SystemClock::new().wall().unix_ms() as i64)?)
}

/// A restore to this date would return an earlier state, because the writes of that date have later stamps.
async fn expect_ambiguous(scene: Scene<'_>, place: &str, bucket: &str, date: jiff::Timestamp) -> Result<()> {
    let line = format!("bucket restore {bucket} --dry-run --to {date:.0}");
    let restore = scene.command(Some(&scene.node(place)), &line).await;
    ensure!(restore.as_ref().is_err_and(|error| error.contains("ahead of the clock")), "{place}: {restore:?}");
    Ok(())
}

/// What a date can take from a cluster of one datacenter.
struct Dated {
    /// They read an object, a blob, the past in a window, a scheduled snapshot, an upload and a locked version.
    reads: Vec<Request>,
    /// It deletes the locked version.
    delete: Request,
}

impl Dated {
    async fn write(scene: Scene<'_>) -> Result<Self> {
        let mut reads = Vec::from(begin_with_expiring_data(scene).await?);

        scene.insist("dc-a", Request::s3("PUT", "/past")).await?;
        scene.run("dc-a", "bucket set past --history 30d").await?;
        scene.insist("dc-a", Request::s3("PUT", "/past/key").body(vec![7; SIZES.start])).await?;
        pass(2).await;
        reads.push(Request::s3("GET", format!("/past--at-{}/key", present_date()?.strftime("%Y%m%dt%H%M%Sz"))));
        pass(2).await;
        scene.insist("dc-a", Request::s3("DELETE", "/past/key")).await?;

        scene.run("dc-a", "snapshot schedule bucket --every 1d --keep 7").await?;
        let listed = scene.shown("dc-a", "snapshot list bucket", |it| it["holds"][0]["name"].is_string()).await?;
        let name = listed["holds"][0]["name"].as_str().context("a name")?;
        reads.push(Request::s3("GET", format!("/bucket--at-{name}/key")));

        let abort = "<AbortIncompleteMultipartUpload><DaysAfterInitiation>1000</DaysAfterInitiation>\
            </AbortIncompleteMultipartUpload>";
        let rule = RULE.replace("<Expiration><Days>1000</Days></Expiration>", abort);
        scene.insist("dc-a", Request::s3("PUT", "/locked").header("x-amz-bucket-object-lock-enabled", "true")).await?;
        scene.insist("dc-a", Request::s3("PUT", "/locked?lifecycle").document(&rule)).await?;
        let begun = scene.insist("dc-a", Request::s3("POST", "/locked/upload?uploads")).await?;
        let text = String::from_utf8_lossy(&begun.body).into_owned();
        let upload = text.split("UploadId>").nth(1).context("an upload")?.trim_end_matches("</");
        reads.push(Request::s3("GET", format!("/locked/upload?uploadId={upload}")));

        let stored = scene.insist("dc-a", Request::s3("PUT", "/locked/key").body("locked")).await?;
        let version = format!("/locked/key?versionId={}", stored.header("x-amz-version-id"));
        let until = present_date()? + jiff::SignedDuration::from_hours(48);
        let text =
            format!("<Retention><Mode>COMPLIANCE</Mode><RetainUntilDate>{until:.0}</RetainUntilDate></Retention>");
        scene.insist("dc-a", Request::s3("PUT", format!("{version}&retention")).document(&text)).await?;
        reads.push(Request::s3("GET", version.clone()));
        Ok(Self { reads, delete: Request::s3("DELETE", version) })
    }

    /// Nothing is gone, also after reclaim has had its time, and writes work without an operator.
    async fn check(self, scene: Scene<'_>) -> Result<()> {
        scene.insist("dc-a", put("afterwards", 3)).await?;
        pass(60).await;
        for read in self.reads {
            scene.insist("dc-a", read).await?;
        }
        scene.call("dc-a", self.delete, 403).await.map(drop)
    }
}

/// Restarts dc-a with a clock that is `ms` ahead of the one before.
async fn start_with_a_step(scene: Scene<'_>, ms: i64) -> Result<()> {
    scene.kill("dc-a").await?;
    scene.jump("dc-a", ms);
    scene.start("dc-a");
    Ok(())
}

/// A write of now has the date as its time.
async fn check_stamped_now(scene: Scene<'_>, key: &str) -> Result<()> {
    let response = scene.insist("dc-a", request("HEAD", key)).await?;
    let modified = jiff::fmt::rfc2822::parse(response.header("last-modified"))?.timestamp().as_millisecond();
    let off_ms = SystemClock::new().wall().unix_ms().abs_diff(modified as u64);
    ensure!(off_ms < 300_000, "{key} has a time that is {off_ms} ms from the date");
    Ok(())
}

async fn one_wrong_start(scene: Scene<'_>, ms: i64) -> Result<()> {
    let dated = Dated::write(scene).await?;
    start_with_a_step(scene, ms).await?;
    pass(200).await;
    start_with_a_step(scene, -ms).await?;
    dated.check(scene).await?;
    check_stamped_now(scene, "afterwards").await
}

async fn start_of_the_only_node_a_year_ahead(scene: Scene<'_>) -> Result<()> {
    one_wrong_start(scene, YEAR_MS).await
}

async fn start_of_the_only_site_a_year_ahead(scene: Scene<'_>) -> Result<()> {
    one_wrong_start(scene, YEAR_MS).await
}

async fn start_of_the_only_node_a_year_behind(scene: Scene<'_>) -> Result<()> {
    one_wrong_start(scene, -YEAR_MS).await
}

/// The clients have the wrong date too.
async fn lifetimes_after_writes_a_year_behind(scene: Scene<'_>) -> Result<()> {
    let lock = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>\
        <Mode>COMPLIANCE</Mode><Days>30</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    let restart = async |ms: i64| {
        scene.kill("dc-a").await?;
        jump_with_clients(scene, "dc-a", ms);
        scene.start("dc-a");
        anyhow::Ok(())
    };
    scene.insist("dc-a", Request::s3("PUT", "/bucket").header("x-amz-bucket-object-lock-enabled", "true")).await?;
    scene.insist("dc-a", Request::s3("PUT", "/bucket?object-lock").document(lock)).await?;
    restart(-YEAR_MS).await?;
    let stored = scene.insist("dc-a", put("key", 1).with_checksum()).await?;
    let version = format!("key?versionId={}", stored.header("x-amz-version-id"));
    let assigned = scene.insist("dc-a", Request::rest("GET", "/dir/assign?ttl=1h")).await?.json();
    let blob = format!("/{}", assigned["fid"].as_str().context("a fid")?);
    scene.call("dc-a", Request::rest("PUT", &blob).body("a blob"), 201).await?;
    restart(YEAR_MS).await?;
    scene.settle().await?;
    scene.call("dc-a", request("DELETE", &version), 403).await?;
    scene.call("dc-a", Request::rest("GET", blob), 200).await.map(drop)
}

async fn jump_of_the_only_node(scene: Scene<'_>) -> Result<()> {
    let dated = Dated::write(scene).await?;
    jump_for(scene, "dc-a", 200).await;
    dated.check(scene).await?;
    check_stamped_now(scene, "afterwards").await
}

async fn jump_of_the_only_site(scene: Scene<'_>) -> Result<()> {
    jump_of_the_only_node(scene).await
}

/// The clients have the wrong date too, and write.
async fn writes_after_a_start_of_the_only_node_a_year_ahead(scene: Scene<'_>) -> Result<()> {
    let dated = Dated::write(scene).await?;
    write_ahead(scene, YEAR_MS).await?;
    jump_with_clients(scene, "dc-a", YEAR_MS);
    pass(100).await;
    scene.call("dc-a", dated.delete.clone(), 403).await?;
    jump_with_clients(scene, "dc-a", -YEAR_MS);
    scene.restart("dc-a").await?;
    dated.check(scene).await?;
    scene.expect_all("dc-a", "ahead", SIZES).await?;
    pass(10).await;
    let now = present_date()?;
    expect_ambiguous(scene, "dc-a", "past", now).await?;
    scene.run("dc-a", &format!("bucket restore past --dry-run --to modified-{now:.0}")).await?;
    let refusal = scene.command(None, "dc add dc-b --nodes 2").await.err().unwrap_or_default();
    ensure!(refusal.contains("timing.clock_ahead_until_s"), "{refusal}");

    pass(10).await;
    scene.run("dc-a", "node add dc-a-4").await?;
    scene.adopt_new_nodes()?;
    scene.insist("dc-a-4", put("added", 3)).await?;
    expect_ambiguous(scene, "dc-a-4", "past", now).await
}

async fn writes_after_a_start_of_the_only_site_a_year_ahead(scene: Scene<'_>) -> Result<()> {
    writes_after_a_start_of_the_only_node_a_year_ahead(scene).await
}

/// The date is right. Writes have it at once, and objects expire by it after the probation.
async fn only_node_after_a_year(scene: Scene<'_>) -> Result<()> {
    begin_with_expiring_data(scene).await?;
    scene.kill("dc-a").await?;
    jump_with_clients(scene, "dc-a", YEAR_MS);
    scene.start("dc-a");
    scene.insist("dc-a", put("empty", 0)).await?;
    check_stamped_now(scene, "empty").await?;
    scene.expect("dc-a", "key", Some(1)).await?;
    let status = async || scene.send("dc-a", request("GET", "key")).await.status;
    scene.until(status, |status| *status == 404).await?;
    scene.expect("dc-a", "empty", Some(0)).await
}

async fn only_site_after_a_year(scene: Scene<'_>) -> Result<()> {
    only_node_after_a_year(scene).await
}

/// A node can't distinguish a wrong time zone from a long stop. It serves, but lets nothing expire until another
/// datacenter has the same time.
async fn expiry_after_a_start_hours_ahead(scene: Scene<'_>) -> Result<()> {
    begin_with_expiring_data(scene).await?;
    scene.kill("dc-a").await?;
    jump_with_clients(scene, "dc-a", DAY_MS / 4);
    scene.start("dc-a");
    scene.insist("dc-a", put("later", 2)).await?;
    pass(90).await;
    scene.expect("dc-a", "key", Some(1)).await?;
    scene.jump("dc-b", DAY_MS / 4);
    let status = async || scene.send("dc-a", request("GET", "key")).await.status;
    scene.until(status, |status| *status == 404).await.map(drop)
}

/// Neither a client nor a lifecycle rule can end a retention by a clock that no other datacenter confirms. When the
/// clock is set back, the node must say why it can't write.
async fn retention_after_a_start_days_ahead(scene: Scene<'_>) -> Result<()> {
    let rule = RULE.replace("Expiration>", "NoncurrentVersionExpiration>").replace("Days>", "NoncurrentDays>");
    scene.insist("dc-a", Request::s3("PUT", "/bucket").header("x-amz-bucket-object-lock-enabled", "true")).await?;
    scene.insist("dc-a", Request::s3("PUT", "/bucket?lifecycle").document(&rule.replace("1000", "5"))).await?;
    let version = format!("key?versionId={}", scene.put("dc-a", "key", 1).await?.header("x-amz-version-id"));
    let retain = |mode: &str, days: i64| {
        let until_ms = SystemClock::new().wall().unix_ms() as i64 + days * DAY_MS;
        let until = jiff::Timestamp::from_millisecond(until_ms).expect("a date of this century");
        let text = format!("<Retention><Mode>{mode}</Mode><RetainUntilDate>{until:.0}</RetainUntilDate></Retention>");
        request("PUT", &format!("{version}&retention")).document(&text)
    };
    let restart = async |days: i64| {
        scene.kill("dc-a").await?;
        jump_with_clients(scene, "dc-a", days * DAY_MS);
        scene.start("dc-a");
        pass(90).await;
        anyhow::Ok(())
    };
    scene.insist("dc-a", retain("COMPLIANCE", 2)).await?;
    scene.put("dc-a", "key", 2).await?;
    scene.settle().await?;
    restart(3).await?;
    scene.call("dc-a", retain("GOVERNANCE", 1), 403).await?;
    scene.call("dc-a", request("DELETE", &version), 403).await?;
    restart(-3).await?;
    scene.not_ready("dc-a", "stamped up to").await?;
    scene.expect("dc-a,dc-b", &version, Some(1)).await?;
    scene.jump("dc-b", 3 * DAY_MS);
    restart(3).await?;
    let status = async || scene.send("dc-a", request("GET", &version)).await.status;
    scene.until(status, |status| *status == 404).await.map(drop)
}

/// The clock of the forwarding node is behind for a moment. Its client must still read its own write.
/// The wait for that write is set to outlast the pause before a held stream is tried again.
async fn forwarded_write_during_a_clock_jump(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.run("dc-a", "bucket set bucket --home dc-a").await?;
    scene.settle().await?;
    scene.jump("dc-b", -60_000);
    let correction = async {
        pass(1).await;
        scene.jump("dc-b", 60_000);
    };
    let client = async {
        scene.put("dc-b", "key", 1).await?;
        scene.call("dc-b", request("GET", "key"), 200).await.map(drop)
    };
    futures::join!(correction, client).1
}

/// All nodes of a datacenter follow the same wrong time server, and so agree with each other.
async fn time_server_a_year_ahead(scene: Scene<'_>) -> Result<()> {
    let reads = begin_with_expiring_data(scene).await?;
    jump_for(scene, "dc-a", 20).await;
    check_unharmed(scene, reads).await
}

/// After a long stop, the date is confirmed by another datacenter or by the operator. The last datacenter needs
/// neither.
async fn start_after_a_month(scene: Scene<'_>) -> Result<()> {
    let stop_for_a_month = async |places| {
        scene.kill(places).await?;
        jump_with_clients(scene, places, 30 * DAY_MS);
        scene.start(places);
        anyhow::Ok(())
    };
    scene.begin().await?;
    scene.put("dc-a", "key", 1).await?;
    let cut = scene.impair("dc-a", "dc-b", Link::CUT)?;
    scene.node("dc-b").machine.set(("timing", "unconfirmed_days_max", 31))?;
    stop_for_a_month("dc-a,dc-b").await?;
    scene.insist("dc-b", put("other", 2)).await?;
    scene.not_ready("dc-a", "timing.unconfirmed_days_max").await?;
    scene.expect("dc-a", "key", Some(1)).await?;
    scene.heal_links(cut)?;
    scene.settle().await?;
    scene.forget("dc-a", "dc-b").await?;
    stop_for_a_month("dc-a").await
}

async fn one_fast_clock_of_three(scene: Scene<'_>) -> Result<()> {
    let write_beside = async || {
        for (size, place) in SIZES.zip(["dc-a-2", "dc-a-3"].into_iter().cycle()) {
            scene.insist(place, put(&size.to_string(), size)).await?;
        }
        anyhow::Ok(())
    };
    scene.begin().await?;
    scene.kill("dc-a-1").await?;
    scene.jump("dc-a-1", 600_000);
    scene.start("dc-a-1");
    scene.not_ready("dc-a-1", "clock").await?;
    write_beside().await?;
    scene.kill("dc-a-1").await?;
    write_beside().await?;
    scene.jump("dc-a-1", -600_000);
    scene.start("dc-a-1");
    scene.settle().await?;
    scene.put_all("dc-a-1", "again", SIZES).await
}

/// A write wins against what its client has read, although that has a later time by the wall clocks.
async fn write_after_a_read_from_a_fast_clock(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.jump("dc-a", 400);
    for key in ["a", "b", "c", "d"] {
        scene.put("dc-a", key, 1).await?;
        // A read with a causal token could take longer than the difference of the clocks.
        tokio::time::sleep(Duration::from_millis(50)).await;
        scene.call("dc-b", request("GET", key), 200).await?;
        scene.put("dc-b", key, 2).await?;
        pass(2).await;
        scene.expect("dc-a,dc-b", key, Some(2)).await?;
    }
    Ok(())
}

/// The clock steps after one peer has confirmed it, while the start still waits for the other one.
async fn clock_step_during_a_start(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    let cut = scene.cut_off(&scene.at("dc-a-2"))?;
    scene.restart("dc-a").await?;
    pass(2).await;
    scene.jump("dc-a-1", 600_000);
    pass(20).await;
    scene.jump("dc-a-1", -600_000);
    scene.heal_links(cut)?;
    scene.insist("dc-a-3", put("key", 1)).await.map(drop)
}
