//! A datacenter is cut off for longer than the others retain their replication logs. Both sides continue to write, and
//! both truncate their logs. Each side must then copy all metadata of the other side (a full copy). The test restarts
//! the source and the destination during that copy. In the end all datacenters have the same content, and nothing that
//! was deleted has returned.
//!
//! The test uses real processes, and traffic between datacenters passes through proxies. `log.retain_bytes` is small,
//! so that a few thousand writes exceed the log retention.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::{StreamExt, TryStreamExt};
use meridian_chaos::link_proxy::{Direction, LinkControl};
use meridian_tests::{
    ALL, Cluster, ClusterOptions, LinkedCluster, ReplicationScreen, S3, Shape, set_number, sever, wait_until,
};

const BUCKET: &str = "absence";
/// The log retention in bytes. The two partitions and the catalog share it equally, so each keeps about a hundred
/// entries.
const RETAIN_BYTES: i64 = 96 << 10;
/// Number of concurrent writes.
const WRITERS: usize = 24;
/// How long to wait for the logs to be truncated. They are truncated only when a datacenter has been unresponsive for
/// 30 s. This condition is checked every 2 s.
const CUT: Duration = Duration::from_secs(180);
/// How long to wait until the full copy is done and all logs are applied. The value allows for a busy machine.
const MERGED: Duration = Duration::from_secs(240);
/// Bandwidth of the links during the full copy. At this rate, the copy takes several seconds, so the test can interrupt
/// the copy.
const SLOW_BYTES_PER_S: u64 = 40_000;
const WAS_COPIED: &str = "a partition was copied from another datacenter";
const IS_COPIED: &str = "starting a full copy";

fn names(prefix: &str, numbers: std::ops::Range<usize>) -> Vec<String> {
    numbers.map(|number| format!("{prefix}/{number:05}")).collect()
}

async fn put_all(s3: &S3, keys: &[String], round: &str) -> Result<()> {
    let puts = keys.iter().map(|key| async move { s3.put(BUCKET, key, format!("{key} {round}")).await.map(drop) });
    futures::stream::iter(puts).buffer_unordered(WRITERS).try_collect().await
}

async fn delete_all(s3: &S3, keys: &[String]) -> Result<()> {
    let deletes = keys.iter().map(|key| async move { s3.delete(BUCKET, key).await });
    futures::stream::iter(deletes).buffer_unordered(WRITERS).try_collect().await
}

async fn listed(s3: &S3) -> Result<BTreeSet<String>> {
    Ok(s3.list(BUCKET, "").await?.into_iter().map(|(key, _)| key).collect())
}

/// Waits until the log output of each of `nodes` contains `text`.
async fn logged(cluster: &Cluster, nodes: &[&str], text: &str, timeout: Duration) -> Result<()> {
    for node in nodes {
        wait_until(&format!("{node} to log {text:?}"), timeout, async || cluster.log(node).contains(text)).await?;
    }
    Ok(())
}

/// Waits until `datacenter` has truncated the log of its own writes. The message "a log is cut" does not show this,
/// because the logs received from other datacenters can be truncated in an earlier round.
async fn own_log_is_cut(cluster: &Cluster, datacenter: &str) -> Result<()> {
    let is_cut = async || {
        let Ok(screen) = ReplicationScreen::of(cluster, datacenter).await else { return false };
        let mut rows = screen.value()["datacenters"].as_array().into_iter().flatten();
        let bytes = rows.find(|row| row["name"] == datacenter).and_then(|row| row["log_bytes"].as_i64());
        bytes.is_some_and(|bytes| (1..=RETAIN_BYTES).contains(&bytes))
    };
    wait_until(&format!("{datacenter} to truncate its own log"), CUT, is_cut).await
}

#[tokio::test(flavor = "multi_thread")]
async fn full_copies_merge_both_sides_after_a_long_outage_and_deleted_objects_stay_deleted() -> Result<()> {
    let options = ClusterOptions { partitions: 2, ..ClusterOptions::new(Shape::Nodes) };
    let retain = |cluster: &Cluster| {
        ALL.iter().try_for_each(|datacenter| set_number(cluster, datacenter, "log", "retain_bytes", RETAIN_BYTES))
    };
    let mut linked = LinkedCluster::start_prepared(options, retain).await?;
    let (a, c) = (linked.cluster.s3("dc-a"), linked.cluster.s3("dc-c"));
    a.create_bucket(BUCKET).await?;
    let old = names("old", 0..1200);
    put_all(&a, &old, "first").await?;
    linked.cluster.wait_replicated("dc-b,dc-c", &[])?;

    // Cut dc-c off. Both sides of the cut then delete, overwrite and add objects.
    sever(linked.around("dc-c"));
    let (new_a, new_c) = (names("a", 0..1800), names("c", 0..1800));
    let (gone_a, gone_c) = (&old[..300], &old[300..600]);
    let (changed_a, changed_c) = (&old[600..700], &old[700..800]);
    futures::try_join!(
        async {
            delete_all(&a, gone_a).await?;
            put_all(&a, changed_a, "by dc-a").await?;
            put_all(&a, &new_a, "first").await
        },
        async {
            delete_all(&c, gone_c).await?;
            put_all(&c, changed_c, "by dc-c").await?;
            put_all(&c, &new_c, "first").await
        },
    )?;
    logged(&linked.cluster, &ALL, "a log is cut", CUT).await?;
    for datacenter in ["dc-a", "dc-c"] {
        own_log_is_cut(&linked.cluster, datacenter).await?;
    }

    // Start the full copy over slow links. While it runs, restart dc-c and then dc-a.
    for link in linked.around("dc-c") {
        link.heal();
        Direction::BOTH.into_iter().for_each(|way| link.set_rate(way, NonZeroU64::new(SLOW_BYTES_PER_S)));
    }
    logged(&linked.cluster, &["dc-c"], IS_COPIED, MERGED).await?;
    ensure!(listed(&c).await?.len() > 1000, "dc-c must list its objects during the copy");
    for datacenter in ["dc-c", "dc-a"] {
        linked.cluster.kill(datacenter)?;
        linked.cluster.spawn(datacenter)?;
        linked.cluster.wait_ready().await?;
    }
    for link in linked.all_links() {
        Direction::BOTH.into_iter().for_each(|way| link.set_rate(way, None));
    }
    linked.all_links().for_each(LinkControl::heal);
    logged(&linked.cluster, &["dc-a", "dc-c"], WAS_COPIED, MERGED).await?;

    let expected: BTreeSet<String> = old[600..].iter().chain(&new_a).chain(&new_c).cloned().collect();
    for datacenter in ALL {
        let s3 = linked.cluster.s3(datacenter);
        let is_equal = async || listed(&s3).await.is_ok_and(|found| found == expected);
        let waited = wait_until(&format!("the objects of both sides in {datacenter}"), MERGED, is_equal).await;
        if waited.is_err() {
            let found = listed(&s3).await?;
            let (missing, returned) = (expected.difference(&found).count(), found.difference(&expected).count());
            let example = found.difference(&expected).next();
            ensure!(
                false,
                "{datacenter}: {missing} objects are missing, {returned} have returned, such as {example:?}"
            );
        }
        for (key, round) in [(&changed_a[0], "by dc-a"), (&changed_c[0], "by dc-c"), (&new_c[0], "first")] {
            let body = s3.get(BUCKET, key).await?.with_context(|| format!("{key} in {datacenter}"))?;
            ensure!(body == format!("{key} {round}"), "{key} in {datacenter}: {body:?}");
        }
    }

    // Normal log replication must work again: a delete in dc-c reaches all datacenters, and the status shows no
    // problem.
    let last = &old[900];
    c.delete(BUCKET, last).await?;
    for datacenter in ALL {
        let s3 = linked.cluster.s3(datacenter);
        let is_gone = async || s3.get(BUCKET, last).await.is_ok_and(|found| found.is_none());
        wait_until(&format!("the last delete in {datacenter}"), MERGED, is_gone).await?;
        let is_well = async || {
            let screen = ReplicationScreen::of(&linked.cluster, datacenter).await;
            screen.is_ok_and(|screen| screen.verdict() == "ok")
        };
        wait_until(&format!("a status without problems in {datacenter}"), MERGED, is_well).await?;
    }
    Ok(())
}
