//! Runs `meridian replication status` and other operator commands against one datacenter, and parses the status.

use std::process::Output;

use anyhow::{Context, Result};
use meridian_types::Timestamp;
use serde_json::Value;

use crate::cluster::{Cluster, program};

/// The output of `meridian replication status --json`.
#[derive(Debug, Clone)]
pub struct ReplicationScreen(Value);

/// How far a destination datacenter (`to`) is behind a source datacenter (`from`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lag {
    /// `ok`, `warn`, `critical`, `down`, `clock`…
    pub state: String,
    /// The destination has the metadata of every change that the source made up to the time `meta`, and also the bytes
    /// of every change up to the time `data`. These times are called watermarks. See `Timestamp::from_raw` for their
    /// format.
    pub meta: u64,
    pub data: u64,
    pub visible_ms: u64,
    pub durable_ms: u64,
    /// The reason for a delay; empty if there is none.
    pub reason: String,
}

/// The data that would be lost if a datacenter were destroyed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exposure {
    pub writes_without_copy: u64,
    /// The bytes that each other datacenter does not have yet.
    pub missing_bytes: Vec<u64>,
    /// Whether this is the last known state of a datacenter that does not respond.
    pub stale: bool,
}

impl Lag {
    /// The metadata watermark in milliseconds since the Unix epoch; 0 if there is none yet.
    pub fn meta_unix_ms(&self) -> u64 {
        unix_ms(self.meta)
    }

    pub fn data_unix_ms(&self) -> u64 {
        unix_ms(self.data)
    }
}

fn unix_ms(raw: u64) -> u64 {
    if raw == 0 { 0 } else { Timestamp::from_raw(raw).unix_ms() }
}

impl ReplicationScreen {
    /// Requests the status from one datacenter.
    ///
    /// # Errors
    /// The datacenter does not respond.
    pub async fn of(cluster: &Cluster, via: &str) -> Result<Self> {
        let output = command_at(cluster, via, &["replication", "status", "--json"]).await?;
        let said = || format!("status of {via}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(Self(serde_json::from_slice(&output.stdout).with_context(said)?))
    }

    /// The whole status as JSON.
    pub fn value(&self) -> &Value {
        &self.0
    }

    /// "ok", "warn" or "critical".
    pub fn verdict(&self) -> &str {
        self.0["verdict"].as_str().unwrap_or_default()
    }

    pub fn lag(&self, from: &str, to: &str) -> Result<Lag> {
        let pair = |list: &str| {
            let mut rows = self.0[list].as_array().into_iter().flatten();
            let row = rows.rfind(|row| row["from"] == from && row["to"] == to).cloned();
            row.with_context(|| format!("{from}→{to} is missing in {list} of {self}"))
        };
        let (cell, link) = (pair("lag")?, pair("links")?);
        let number = |name: &str| cell[name].as_u64().unwrap_or(u64::MAX);
        Ok(Lag {
            state: cell["state"].as_str().unwrap_or_default().to_owned(),
            meta: number("meta"),
            data: number("data"),
            visible_ms: number("visible_ms"),
            durable_ms: number("durable_ms"),
            reason: link["reason"].as_str().unwrap_or_default().to_owned(),
        })
    }

    /// The data that would be lost if a datacenter were destroyed, according to this status.
    ///
    /// # Errors
    /// The status has no exposure row for this datacenter.
    pub fn exposure(&self, datacenter: &str) -> Result<Exposure> {
        let mut rows = self.0["exposure"].as_array().into_iter().flatten();
        let row = rows.rfind(|row| row["datacenter"] == datacenter);
        let row = row.with_context(|| format!("the status has no exposure row for {datacenter}: {self}"))?;
        let missing = row["missing"].as_array().into_iter().flatten();
        Ok(Exposure {
            writes_without_copy: row["writes_without_copy"].as_u64().context("a number of writes")?,
            missing_bytes: missing.filter_map(|to| to["bytes"].as_u64()).collect(),
            stale: row["stale"] == true,
        })
    }

    /// How far the clock of `datacenter` is ahead. The reference is the datacenter that returned this status.
    pub fn clock_offset_ms(&self, datacenter: &str) -> Option<i64> {
        let rows = self.0["datacenters"].as_array()?;
        rows.iter().find(|row| row["name"] == datacenter)?["clock_offset_ms"].as_i64()
    }
}

impl std::fmt::Display for ReplicationScreen {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{:#}", self.0)
    }
}

/// Runs `meridian` against the REST endpoint of one datacenter.
///
/// # Errors
/// The command can't be started. A command that starts and then fails is not an error: check its `Output`.
pub async fn command_at(cluster: &Cluster, via: &str, words: &[&str]) -> Result<Output> {
    let (access_key, secret_key) = cluster.keys();
    let mut command = tokio::process::Command::new(program());
    command.args(words).arg("--endpoint").arg(cluster.rest(via)).kill_on_drop(true);
    command.env("MERIDIAN_ACCESS_KEY", access_key).env("MERIDIAN_SECRET_KEY", secret_key);
    command.output().await.context("run meridian")
}

/// The id of a bucket, from which the partitions of its keys follow.
///
/// # Errors
/// The datacenter or node `via` does not show the bucket.
pub async fn bucket_id(cluster: &Cluster, via: &str, bucket: &str) -> Result<meridian_types::BucketId> {
    let output = command_at(cluster, via, &["bucket", "show", bucket, "--json"]).await?;
    let shown: serde_json::Value =
        serde_json::from_slice(&output.stdout).with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?;
    let id = u128::from_str_radix(shown["id"].as_str().context("the id of the bucket")?, 16)?;
    Ok(meridian_types::BucketId(id.to_be_bytes()))
}
