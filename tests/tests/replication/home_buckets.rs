//! Tests of buckets with a home. The home is the only datacenter that accepts the bucket's writes (rule
//! `home-takes-all-writes`). This makes conditional writes atomic across the cluster. The tests use real processes,
//! connected by links that can be cut.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use futures::future::join_all;
use http::{Method, StatusCode};
use md5::{Digest, Md5};
use meridian_chaos::link_proxy::Direction;
use meridian_tests::{
    ALL, ClusterOptions, HttpResponse, LinkedCluster, Rest, S3, Shape, command_at, object_path, replicate, sever,
    wait_until,
};
use serde_json::Value;

const BUCKET: &str = "homely";
const PLAIN: &str = "everywhere";
const ABSENT: (&str, &str) = ("if-none-match", "*");

async fn start(home: &str) -> Result<LinkedCluster> {
    let linked = LinkedCluster::start(ClusterOptions::new(Shape::Nodes)).await?;
    let a = linked.cluster.s3("dc-a");
    a.call(Method::PUT, &format!("/{BUCKET}"), &[("x-meridian-home", home)], "").await?.ok()?;
    a.create_bucket(PLAIN).await?;
    replicate(&linked.cluster, "dc-a", &ALL, &ALL).await?;
    Ok(linked)
}

/// Sends a conditional PUT of the same key to every datacenter at the same time. Each request has a different body.
async fn race(all: &[S3], bucket: &str, key: &str, condition: (&str, &str)) -> Result<Vec<HttpResponse>> {
    // The If-Match race must use different bodies than the If-None-Match race before it. A write of the same bytes
    // would leave the ETag unchanged, so several writers could win.
    let word = if condition == ABSENT { "by" } else { "again by" };
    let path = object_path(bucket, key);
    let puts = all.iter().enumerate().map(|(place, s3)| {
        let (path, headers) = (&path, [condition]);
        async move { s3.call(Method::PUT, path, &headers, format!("{word} {place}")).await }
    });
    join_all(puts).await.into_iter().collect()
}

fn winners(responses: &[HttpResponse]) -> Vec<usize> {
    let won = responses.iter().enumerate().filter(|(_, response)| response.status.is_success());
    won.map(|(place, _)| place).collect()
}

async fn show(linked: &LinkedCluster, via: &str) -> Result<Value> {
    let shown = command_at(&linked.cluster, via, &["bucket", "show", BUCKET, "--json"]).await?;
    ensure!(shown.status.success(), "{shown:?}");
    Ok(serde_json::from_slice(&shown.stdout)?)
}

async fn set_home(linked: &LinkedCluster, via: &str, home: &str) -> Result<std::process::Output> {
    command_at(&linked.cluster, via, &["bucket", "set", BUCKET, "--home", home]).await
}

/// Moves the home, with retries. A move fails if the logs of the other datacenters are not applied in time.
async fn moved_home(linked: &LinkedCluster, via: &str, home: &str) -> Result<()> {
    let mut last = None;
    let moved = async || {
        last = set_home(linked, via, home).await.ok();
        last.as_ref().is_some_and(|output| output.status.success())
    };
    let waited = wait_until("a move", Duration::from_secs(60), moved).await;
    waited.with_context(|| format!("to {home}, requested in {via}: {last:?}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn conditional_writes_are_atomic_across_datacenters() -> Result<()> {
    let linked = start("dc-b").await?;
    let all = ALL.map(|datacenter| linked.cluster.s3(datacenter));
    let [a, b, c] = &all;
    let wrong = a.call(Method::PUT, "/nowhere", &[("x-meridian-home", "dc-z")], "").await?;
    ensure!(wrong.elements("Code") == ["InvalidArgument"] && wrong.text().contains("dc-c"), "{}", wrong.text());
    let again = c.call(Method::PUT, &format!("/{BUCKET}"), &[("x-meridian-home", "dc-a")], "").await?;
    ensure!(again.elements("Code") == ["BucketAlreadyExists"], "{}", again.text());
    ensure!(show(&linked, "dc-c").await?["home"] == "dc-b");
    let listed = command_at(&linked.cluster, "dc-a", &["bucket", "list", "--json"]).await?;
    let listed: Vec<Value> = serde_json::from_slice(&listed.stdout)?;
    let homes: BTreeMap<_, _> =
        listed.iter().filter_map(|row| Some((row["name"].as_str()?, row["home"].as_str()))).collect();
    ensure!(homes == [(BUCKET, Some("dc-b")), (PLAIN, None)].into(), "{homes:?}");

    let local = command_at(&linked.cluster, "dc-a", &["bucket", "set", PLAIN, "--conditions", "local"]).await?;
    ensure!(local.status.success(), "{local:?}");
    // Slow down the links. A datacenter that evaluated the condition locally would then not yet know of the competing
    // writes, and the race would have several winners.
    linked.all_links().for_each(|link| link.set_delay(Direction::Backward, Duration::from_millis(60)));
    let mut doubles = 0;
    for round in 0..12 {
        let key = format!("race {round}");
        let responses = race(&all, BUCKET, &key, ABSENT).await?;
        let [winner] = winners(&responses)[..] else {
            anyhow::bail!("round {round}: {:?}", responses.iter().map(|response| response.status).collect::<Vec<_>>())
        };
        let lost = responses.iter().filter(|response| response.status == StatusCode::PRECONDITION_FAILED);
        ensure!(lost.count() == 2, "round {round}: {responses:?}");
        // The home accepted the write itself, so it has the object without any wait for replication.
        ensure!(b.get(BUCKET, &key).await? == Some(format!("by {winner}").into()), "round {round}");
        let etag = responses[winner].header("etag").context("an ETag")?.to_owned();
        let swapped = winners(&race(&all, BUCKET, &key, ("if-match", &etag)).await?);
        ensure!(swapped.len() == 1, "round {round}: expected one winner, got {swapped:?}");
        doubles += usize::from(winners(&race(&all, PLAIN, &key, ABSENT).await?).len() > 1);
    }
    ensure!(doubles > 0, "a bucket with local conditions had one winner each time: this test shows nothing");

    // Other changes of the bucket are forwarded to the home too.
    let tags = "<Tagging><TagSet><Tag><Key>k</Key><Value>v</Value></Tag></TagSet></Tagging>";
    a.call(Method::PUT, &format!("{}?tagging", object_path(BUCKET, "race 0")), &[], tags).await?.ok()?;
    let source = format!("/{PLAIN}/race 0");
    c.call(Method::PUT, &object_path(BUCKET, "copy"), &[("x-amz-copy-source", &source.replace(' ', "%20"))], "")
        .await?
        .ok()?;
    let versions = "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>";
    a.call(Method::PUT, &format!("/{BUCKET}?versioning"), &[], versions).await?.ok()?;
    ensure!(
        b.call(Method::GET, &format!("/{BUCKET}?versioning"), &[], "").await?.ok()?.elements("Status") == ["Enabled"]
    );
    let delete = "<Delete><Object><Key>copy</Key></Object><Object><Key>race 1</Key></Object></Delete>";
    let md5 = base64::engine::general_purpose::STANDARD.encode(Md5::digest(delete));
    let deleted = c.call(Method::POST, &format!("/{BUCKET}?delete"), &[("content-md5", &md5)], delete).await?.ok()?;
    ensure!(deleted.elements("DeleteMarker").len() == 2, "{}", deleted.text());
    ensure!(b.get(BUCKET, "race 1").await?.is_none());
    // A client can begin a multipart upload in any datacenter, but the upload belongs to the home. The home evaluates
    // the conditions of CompleteMultipartUpload, as it does for any other write.
    let path = object_path(BUCKET, "parts");
    let began = a.call(Method::POST, &format!("{path}?uploads"), &[], "").await?.ok()?;
    let upload = began.elements("UploadId").pop().context("an upload")?;
    let stored = c.call(Method::PUT, &format!("{path}?partNumber=1&uploadId={upload}"), &[], "part").await?.ok()?;
    let etag = stored.header("etag").context("an ETag")?;
    let complete = format!(
        "<CompleteMultipartUpload><Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part></CompleteMultipartUpload>"
    );
    b.put(BUCKET, "parts", "first").await?;
    let late = a.call(Method::POST, &format!("{path}?uploadId={upload}"), &[ABSENT], complete.clone()).await?;
    ensure!(late.status == StatusCode::PRECONDITION_FAILED, "{} {}", late.status, late.text());
    let done = a.call(Method::POST, &format!("{path}?uploadId={upload}"), &[], complete).await?.ok()?;
    // The write was forwarded to the home. The response has a token that identifies the write. A read with this token
    // waits for the write, so the client can read the object in its own datacenter.
    let token = done.header("x-meridian-token").context("a token")?;
    let read = a.call(Method::GET, &path, &[("x-meridian-after", token)], "").await?.ok()?;
    ensure!(read.text() == "part", "{}", read.text());

    // The REST file API does not forward writes. Outside the home it refuses them, with an error that names the home.
    let file = format!("/buckets/{BUCKET}/file");
    let rest = |datacenter| Rest::new(&linked.cluster.rest(datacenter)).signed(linked.cluster.keys());
    let refused = rest("dc-a").call(Method::PUT, &file, &[], "file").await?;
    ensure!(refused.status == StatusCode::SERVICE_UNAVAILABLE && refused.text().contains("dc-b"), "{}", refused.text());
    rest("dc-b").call(Method::PUT, &file, &[], "file").await?.ok()?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn while_the_home_is_unreachable_other_datacenters_can_read_but_not_write_or_move_the_home() -> Result<()> {
    let linked = start("dc-b").await?;
    let all = ALL.map(|datacenter| linked.cluster.s3(datacenter));
    let [a, b, c] = &all;
    a.put(BUCKET, "before", "1").await?;
    replicate(&linked.cluster, "dc-b", &ALL, &ALL).await?;

    sever(linked.around("dc-b"));
    for s3 in [a, c] {
        let refused = s3.call(Method::PUT, &object_path(BUCKET, "cut"), &[ABSENT], "elsewhere").await?;
        ensure!(refused.status == StatusCode::SERVICE_UNAVAILABLE, "{} {}", refused.status, refused.text());
        ensure!(refused.header("retry-after").is_some() && refused.text().contains("datacenter dc-b"), "{refused:?}");
        ensure!(s3.get(BUCKET, "before").await?.as_deref() == Some(&b"1"[..]), "reads must continue");
        s3.put(PLAIN, "cut", "taken").await?;
    }
    let refused = set_home(&linked, "dc-a", "dc-a").await?;
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(!refused.status.success() && said.contains("dc-b"), "{refused:?}");
    ensure!(show(&linked, "dc-a").await?["home"] == "dc-b");
    let new = a.call(Method::PUT, "/made-in-a-cut", &[("x-meridian-home", "dc-a")], "").await?;
    ensure!(new.status == StatusCode::SERVICE_UNAVAILABLE, "{} {}", new.status, new.text());
    ensure!(a.call(Method::HEAD, "/made-in-a-cut", &[], "").await?.status == StatusCode::NOT_FOUND);
    b.put(BUCKET, "cut", "at home").await?;

    linked.heal();
    // The failed move blocked writes to the bucket (a write freeze). Now that the links work again, every datacenter
    // must lift the freeze.
    let path = object_path(BUCKET, "healed");
    wait_until("a forwarded write", Duration::from_secs(60), async || {
        let put = a.call(Method::PUT, &path, &[], "x").await;
        put.is_ok_and(|response| response.status.is_success())
    })
    .await?;
    let raced = race(&all, BUCKET, "cut", ABSENT).await?;
    ensure!(winners(&raced).is_empty(), "the home's write during the cut was ignored: {raced:?}");
    Ok(())
}

/// Clients in all datacenters race to create new keys while the home moves repeatedly. No key may be created by two
/// clients.
#[tokio::test(flavor = "multi_thread")]
async fn a_moving_home_is_never_in_two_datacenters() -> Result<()> {
    let linked = start("dc-b").await?;
    linked.all_links().for_each(|link| link.set_delay(Direction::Backward, Duration::from_millis(15)));
    let all = ALL.map(|datacenter| linked.cluster.s3(datacenter));
    let (stop, races, taken) = (AtomicBool::new(false), AtomicU64::new(0), AtomicU64::new(0));
    let moves = async {
        let mut moved = 0;
        for round in 0..9 {
            let (via, home) = (ALL[round % 3], ALL[(round / 2 + round) % 3]);
            moved_home(&linked, via, home).await.with_context(|| format!("move {round}"))?;
            ensure!(show(&linked, via).await?["home"] == home);
            // Wait until some writes have succeeded before the home moves again.
            let seen = taken.load(Ordering::Relaxed);
            let more = async || taken.load(Ordering::Relaxed) >= seen + 3;
            wait_until("writes are taken", Duration::from_secs(60), more).await?;
            moved += 1;
        }
        stop.store(true, Ordering::Relaxed);
        anyhow::Ok(moved)
    };
    let racing = async {
        let mut won = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            let number = races.fetch_add(1, Ordering::Relaxed);
            let key = format!("key {number}");
            let responses = race(&all, BUCKET, &key, ABSENT).await?;
            let winners = winners(&responses);
            let statuses: Vec<u16> = responses.iter().map(|response| response.status.as_u16()).collect();
            ensure!(winners.len() <= 1, "{key} has several winners {winners:?}: {statuses:?}");
            ensure!(statuses.iter().all(|status| [200, 409, 412, 503].contains(status)), "{key}: {responses:?}");
            if let Some(winner) = winners.first() {
                taken.fetch_add(1, Ordering::Relaxed);
                won.push((key, format!("by {winner}")));
            }
        }
        anyhow::Ok(won)
    };
    let (moved, won) =
        tokio::try_join!(async { moves.await.inspect_err(|_| stop.store(true, Ordering::Relaxed)) }, racing)?;
    println!("{moved} moves, {} races, {} won", races.load(Ordering::Relaxed), won.len());
    replicate(&linked.cluster, "dc-a", &ALL, &ALL).await?;
    for (key, body) in &won {
        for (datacenter, s3) in ALL.iter().zip(&all) {
            let found = s3.get(BUCKET, key).await?;
            ensure!(
                found.as_deref() == Some(body.as_bytes()),
                "{datacenter} returns {found:?} for {key}, expected {body}"
            );
        }
    }
    // Without a home, every datacenter accepts writes by itself.
    moved_home(&linked, "dc-c", "none").await?;
    ensure!(show(&linked, "dc-c").await?["home"].is_null());
    replicate(&linked.cluster, "dc-c", &ALL, &ALL).await?;
    sever(linked.all_links());
    for s3 in &all {
        s3.put(BUCKET, "alone", "x").await?;
    }
    Ok(())
}

/// Appends a word to an object with compare-and-swap: reads the object, and replaces it only if it is still unchanged.
/// Returns the number of attempts that lost to another client.
async fn append(s3: &S3, key: &str, word: &str) -> Result<usize> {
    let path = object_path(BUCKET, key);
    let mut lost_to: Option<String> = None;
    for attempt in 0..200 {
        let read = s3.call(Method::GET, &path, &[], "").await?;
        let (condition, text) = match read.status {
            StatusCode::NOT_FOUND => (ABSENT, String::new()),
            _ => (("if-match", read.header("etag").context("an ETag")?), read.text()),
        };
        // A failed precondition proved that a newer version exists, so a read must not return the older one again.
        ensure!(lost_to.as_deref() != Some(condition.1), "{word}: a read after a 412 returned the old version");
        let put = s3.call(Method::PUT, &path, &[condition], format!("{text}{word} ")).await?;
        match put.status {
            StatusCode::OK => return Ok(attempt),
            StatusCode::PRECONDITION_FAILED => lost_to = Some(condition.1.to_owned()),
            StatusCode::CONFLICT => {}
            _ => anyhow::bail!("{word}: {} {}", put.status, put.text()),
        }
    }
    anyhow::bail!("{word} was never appended")
}

/// A client reads its own writes in whichever datacenter it uses (read-your-write-anywhere). The links are so slow that
/// the read would always miss the write if the response did not wait for replication.
#[tokio::test(flavor = "multi_thread")]
async fn clients_read_their_own_writes_through_every_datacenter() -> Result<()> {
    let linked = start("dc-b").await?;
    linked.all_links().for_each(|link| link.set_delay(Direction::Backward, Duration::from_millis(40)));
    let all = ALL.map(|datacenter| linked.cluster.s3(datacenter));
    for (s3, datacenter) in all.iter().zip(ALL) {
        for round in 0..25 {
            let (key, body) = (format!("own {datacenter} {round}"), format!("{datacenter} {round}"));
            s3.put(BUCKET, &key, body.clone()).await?;
            let found = s3.get(BUCKET, &key).await?;
            ensure!(found.as_deref() == Some(body.as_bytes()), "{datacenter} shows {found:?} of {key}");
            let listed =
                s3.call(Method::GET, &format!("/{BUCKET}?list-type=2&prefix=own%20{datacenter}"), &[], "").await?;
            ensure!(listed.ok()?.elements("Key").len() == 1, "{datacenter} does not list {key}");
            s3.call(Method::DELETE, &object_path(BUCKET, &key), &[], "").await?.ok()?;
            ensure!(s3.get(BUCKET, &key).await?.is_none(), "{datacenter} still shows {key}");
        }
        // A client also reads its own changes of bucket settings, which are stored in the catalog, and the objects that
        // it has copied.
        let tagging = "<Tagging><TagSet><Tag><Key>by</Key><Value>VALUE</Value></Tag></TagSet></Tagging>";
        let path = format!("/{BUCKET}?tagging");
        s3.call(Method::PUT, &path, &[], tagging.replace("VALUE", datacenter)).await?.ok()?;
        ensure!(s3.call(Method::GET, &path, &[], "").await?.ok()?.elements("Value") == [datacenter]);
        let source = format!("/{BUCKET}/copied");
        s3.put(BUCKET, "copied", datacenter).await?;
        s3.call(Method::PUT, &object_path(BUCKET, "copy"), &[("x-amz-copy-source", &source)], "").await?.ok()?;
        ensure!(s3.get(BUCKET, "copy").await?.as_deref() == Some(datacenter.as_bytes()));
    }

    // Each acknowledged append appears exactly once, and no refused append appears.
    let appends = all.iter().zip(ALL).map(|(s3, datacenter)| async move {
        let mut refused = 0;
        for round in 0..6 {
            let word = format!("{datacenter}/{round}");
            refused += append(s3, "journal", &word).await?;
            let text = s3.get(BUCKET, "journal").await?.context("the journal")?;
            ensure!(String::from_utf8_lossy(&text).contains(&word), "{datacenter} does not show {word}: {text:?}");
        }
        anyhow::Ok(refused)
    });
    let refused: Result<Vec<usize>> = join_all(appends).await.into_iter().collect();
    println!("refused appends: {:?}", refused?);
    let text = all[1].get(BUCKET, "journal").await?.context("the journal")?;
    let text = String::from_utf8_lossy(&text).into_owned();
    let mut words: Vec<&str> = text.split_whitespace().collect();
    words.sort_unstable();
    let wanted: Vec<String> = ALL.iter().flat_map(|at| (0..6).map(move |round| format!("{at}/{round}"))).collect();
    ensure!(words == wanted, "the journal has {text}");

    // Cut only the link over which dc-a pulls the log of the home. A forwarded write must still succeed, because the
    // wait for replication has a time limit.
    let log = linked.request_links("dc-a", "dc-b").next().context("a link for calls")?;
    log.cut();
    log.reset();
    let path = object_path(BUCKET, "late");
    all[0].call(Method::PUT, &path, &[], "late").await?.ok()?;
    ensure!(all[1].get(BUCKET, "late").await?.as_deref() == Some(&b"late"[..]));
    linked.heal();
    let arrived = async || all[0].get(BUCKET, "late").await.is_ok_and(|found| found.is_some());
    wait_until("the log arrives", Duration::from_secs(60), arrived).await
}
