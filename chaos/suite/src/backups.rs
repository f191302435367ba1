//! Backups in the random plans, and their checker (C19).

use std::collections::BTreeMap;

use anyhow::Result;
use bytes::Bytes;
use meridian_env::Random;

use crate::cluster::{Cluster, Node};
use crate::journal::check;
use crate::plan::pick;
use crate::requests::Request;

/// Adds, changes, verifies or removes the backups of the clients' buckets, at `node`. Any command may fail.
pub async fn operate(cluster: &Cluster, node: &Node, random: &mut Random) {
    let buckets = Request::s3("GET", "/").send(cluster, node).await.text();
    for bucket in meridian_s3_client::xml::texts(&buckets, "Name") {
        let line = match *pick(
            random,
            &["add", "add --deletes", "add --deletes", "add --deletes", "verify", "acknowledge", "remove"],
        ) {
            word @ ("verify" | "acknowledge") => format!("backup {word} {bucket}"),
            // A bucket may have had a predecessor of the same name.
            add if add != "remove" => format!("backup {add} {bucket} --to cloud --overwrite"),
            _ => format!("backup remove {bucket} --to cloud"),
        };
        let is_done = cluster.command(Some(node), &line).await.is_ok();
        cluster.note(format!("`{line}` has {}", if is_done { "succeeded" } else { "failed" }));
        if line.starts_with("backup add") {
            cluster.note_new_backup();
        }
    }
}

/// The objects below `REMOTE/BUCKET/PREFIX`.
pub fn stored(cluster: &Cluster, to: &str) -> BTreeMap<String, Bytes> {
    let folder = format!("{}/", to.split_once('/').unwrap_or_default().1);
    let (bucket, prefix) = folder.split_once('/').unwrap_or_default();
    let all = cluster.cloud.objects(bucket).into_iter();
    all.filter_map(|(name, bytes)| Some((name.strip_prefix(prefix)?.to_owned(), bytes))).collect()
}

/// Reads all pages of a listing.
async fn all_keys(cluster: &Cluster, node: &Node, bucket: &str) -> Result<Vec<String>> {
    let mut keys: Vec<String> = Vec::new();
    loop {
        let query = keys.last().map(|last| format!("?marker={}", last.replace('/', "%2F"))).unwrap_or_default();
        let page = Request::s3("GET", format!("/{bucket}{query}")).insist(cluster, node).await?;
        let listed = page.listed();
        let is_last = listed.is_empty() || !page.text().contains("<IsTruncated>true");
        keys.extend(listed.into_keys());
        if is_last {
            return Ok(keys);
        }
    }
}

/// Each backup becomes complete, and has missed nothing. As soon as it says so, it has the bytes of every object, or
/// lists the key because it keeps a newer one. Only lifecycle rules may change the buckets meanwhile.
pub async fn verify(cluster: &Cluster) -> Result<()> {
    if !cluster.cloud.is_started() {
        return Ok(());
    }
    let node = &cluster.nodes()[0];
    let listed =
        cluster.eventually("C19", "", async || cluster.command(Some(node), "backup list --json").await).await?;
    for backup in serde_json::from_str::<Vec<serde_json::Value>>(&listed)? {
        let [bucket, to] = ["bucket", "to"].map(|field| backup[field].as_str().unwrap_or_default());
        let before = all_keys(cluster, node, bucket).await?;
        let wait = format!("backup wait {bucket} --timeout 20s");
        cluster.eventually("C19", bucket, async || cluster.command(Some(node), &wait).await).await?;
        let keys = format!("backup keys {bucket} --json");
        let runner = cluster.nodes().into_iter().find(|it| backup["datacenter"] == it.datacenter.name.as_str());
        let asked = runner.as_ref().unwrap_or(node);
        let listed = cluster.eventually("C19", bucket, async || cluster.command(Some(asked), &keys).await).await?;
        let mut newer: Vec<serde_json::Value> = serde_json::from_str(&listed)?;
        newer.retain(|it| it["reason"].as_str().is_some_and(|reason| reason.contains("newer")));
        let mut there = stored(cluster, to);
        for key in &before {
            let (path, copy) = (format!("/{bucket}/{key}"), there.remove(key));
            let here = Request::s3("GET", &path).insist(cluster, node).await?;
            let (is_equal, size) = (copy.as_ref() == Some(&here.body), copy.map(|copy| copy.len()));
            let is_newer = size.is_some() && newer.iter().any(|it| it["key"] == key.as_str());
            check!(cluster, "C19", &path, is_equal || is_newer || here.status == 404, "the backup has {size:?} bytes");
        }
    }
    Ok(())
}
