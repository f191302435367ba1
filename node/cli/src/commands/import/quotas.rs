//! `meridian import quotas`: imports the quotas of MinIO's buckets from an export file. The quotas are not available
//! through the S3 API.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};
use meridian_admin_api::{AdminApi, QuotaInfo};
use meridian_import::bucket_quotas;
use meridian_types::short_bytes;
use serde::Serialize;

use crate::arguments::ConnectionArgs;
use crate::output::show;

#[derive(Debug, Default, Serialize)]
struct QuotasReport {
    /// The quotas that were set, in bytes, by bucket name.
    quotas: BTreeMap<String, u64>,
    /// Buckets that have a quota in the export but do not exist in this cluster.
    missing_buckets: Vec<String>,
}

/// Sets the quotas that are in the export. It is safe to run the command again.
pub async fn import_quotas(connection: &ConnectionArgs, export: &Path) -> Result<ExitCode> {
    let archive = std::fs::read(export).with_context(|| format!("read {}", export.display()))?;
    let quotas = bucket_quotas(&archive).with_context(|| format!("read {}", export.display()))?;
    let client = connection.client()?;
    let buckets = client.all_buckets().await?;
    let mut report = QuotasReport::default();
    for (name, bytes) in quotas {
        let Some(bucket) = buckets.iter().find(|bucket| bucket.name == name) else {
            report.missing_buckets.push(name);
            continue;
        };
        client.set_bucket_quota(&name, &QuotaInfo { bytes: Some(bytes), ..bucket.quota }).await?;
        report.quotas.insert(name, bytes);
    }
    show(connection, &report, || {
        let set = report.quotas.iter().map(|(name, bytes)| format!("{name}: at most {}", short_bytes(*bytes)));
        let missing = report.missing_buckets.iter();
        let missing = missing.map(|name| format!("not imported: there is no bucket {name} here; import it first"));
        let lines: Vec<String> = set.chain(missing).collect();
        if lines.is_empty() { "No bucket has a quota.".to_owned() } else { lines.join("\n") }
    })
}
