//! Ends what the clients have left running, removes all holds, and checks that the history goes with them (C13).

use std::time::Duration;

use anyhow::Result;
use meridian_s3_client::xml;
use tokio::time::sleep;

use super::holds::{holds_of, send};
use super::{BUCKET, KEYS, Moments, SUBJECT};
use crate::cluster::{Cluster, Node};
use crate::requests::{Request, Response};
use crate::snapshots::{self, admin, unix_ms};

const DAY_MS: u64 = 86_400_000;
/// How long the holds of an interrupted restore stay (docs/design/restores.md).
const LEFT_HOLDS_TIME: Duration = Duration::from_secs(600);

impl Moments {
    /// Ends all restores, schedules and windows, so that only holds keep the past. The cluster must have settled.
    pub async fn stop(&self, cluster: &Cluster) -> Result<()> {
        let (buckets, nodes) = (self.buckets.borrow().clone(), cluster.entrances());
        let attempt = async || {
            for bucket in &buckets {
                definite(cluster, &nodes[0], admin("DELETE", &bucket.name, "schedule")).await?;
                definite(cluster, &nodes[0], snapshots::set_window(&bucket.name, None)).await?;
                for node in &nodes {
                    let report = definite(cluster, node, admin("DELETE", &bucket.name, "restore")).await?.json();
                    if report["state"] == "ending" {
                        return Err(format!("the restore of {} does not end: {report}", bucket.name));
                    }
                }
            }
            Ok(())
        };
        cluster.eventually("C21", SUBJECT, attempt).await
    }

    /// Deletes all snapshots and forks, also those whose creation had an unknown outcome.
    pub async fn release(&self, cluster: &Cluster) -> Result<()> {
        let nodes = cluster.entrances();
        cluster.eventually("C13", SUBJECT, async || delete_all(cluster, &nodes[0]).await).await?;
        if self.restores.borrow().iter().any(|call| call.may_be_done() && !cluster.is_certain(call)) {
            let buckets = self.buckets.borrow().clone();
            for bucket in buckets {
                let holds = holds_of(cluster, &nodes[0], &bucket.name).await;
                if !holds.is_ok_and(|holds| holds.iter().all(|hold| hold["kind"] != "restore")) {
                    // Waiting multiplies the length of the run. It is needed only if the hold may keep a lost version.
                    if cluster.losses.borrow().is_empty() {
                        return Ok(());
                    }
                    sleep(LEFT_HOLDS_TIME).await;
                    break;
                }
            }
        }
        cluster.eventually("C13", SUBJECT, async || release_losers(cluster, &nodes[0]).await).await?;
        for node in &nodes {
            cluster.eventually("C13", SUBJECT, async || has_no_history(cluster, node).await).await?;
        }
        cluster.journal.count("moments: all history released");
        Ok(())
    }
}

async fn delete_all(cluster: &Cluster, node: &Node) -> Result<(), String> {
    let buckets = definite(cluster, node, Request::s3("GET", "/")).await?.text();
    for bucket in xml::texts(&buckets, "Name") {
        if !bucket.starts_with(BUCKET) {
            continue;
        }
        for hold in holds_of(cluster, node, &bucket).await? {
            if let Some(name) = hold["name"].as_str().filter(|_| hold["kind"] == "snapshot") {
                definite(cluster, node, snapshots::delete(&bucket, name)).await?;
            }
        }
        if bucket != BUCKET {
            for key in KEYS {
                definite(cluster, node, Request::s3("DELETE", format!("/{bucket}/{key}"))).await?;
            }
            definite(cluster, node, Request::s3("DELETE", format!("/{bucket}"))).await?;
        }
    }
    Ok(())
}

/// The loser of a conflict stays in the history for a week, unless its key is deleted afterwards.
async fn release_losers(cluster: &Cluster, node: &Node) -> Result<(), String> {
    let request = Request::rest("GET", format!("/admin/v1/replication/conflicts?bucket={BUCKET}"));
    let page = definite(cluster, node, request).await?.json();
    if !page["not_asked"][0].is_null() {
        return Err(format!("the conflicts of {} are unknown", page["not_asked"]));
    }
    for key in KEYS {
        if page["conflicts"].as_array().into_iter().flatten().any(|it| it["key"] == key && it["lost"] == "write") {
            definite(cluster, node, Request::s3("DELETE", format!("/{BUCKET}/{key}"))).await?;
        }
    }
    Ok(())
}

/// The activity of a bucket counts every write that still has a row, so it shows history that nothing protects.
async fn has_no_history(cluster: &Cluster, node: &Node) -> Result<(), String> {
    let (name, holds) = (&node.machine.name, holds_of(cluster, node, BUCKET).await?);
    if let Some(hold) = holds.first() {
        return Err(format!("{name} still has {hold}"));
    }
    let versions = definite(cluster, node, Request::s3("GET", format!("/{BUCKET}?versions"))).await?.xml();
    let live: u64 = versions.all("Version").filter_map(|version| version.text_of("Size").parse::<u64>().ok()).sum();
    // A step that is not whole minutes is counted from the rows and their history.
    let path = format!("activity?from_unix_ms={}&step_ms={}&steps=1", unix_ms() - DAY_MS, 2 * DAY_MS + 1);
    match definite(cluster, node, admin("GET", BUCKET, &path)).await?.json()[0]["bytes"].as_u64() {
        Some(kept) if kept <= live => Ok(()),
        kept => Err(format!("{name} keeps writes of {kept:?} bytes for versions of {live} bytes")),
    }
}

/// Fails unless the request succeeds or gets 404.
async fn definite(cluster: &Cluster, node: &Node, request: Request) -> Result<Response, String> {
    let response = send(cluster, node, request).await;
    if response.is_definite() { Ok(response) } else { Err(format!("{}: {}", response.subject, response.summary())) }
}
