//! Reads the contents of the "other store", which is the source of an import. The `meridian import` commands use this
//! module.

use std::fmt::Write as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use futures::{StreamExt, stream};
use meridian_admin_api::Amount;
use meridian_import::{ImportLink, Source};
use meridian_types::{DatacenterId, short_bytes, short_duration};
use serde::Serialize;

use super::settings::Settings;
use super::users::UsersReport;
use crate::arguments::import::SourceArgs;
use crate::client::read_ca;
use crate::output::table;

/// Limits of the speed measurement: objects in total, concurrent reads, and duration.
const SAMPLES_MAX: usize = 64;
const SAMPLES_AT_ONCE: usize = 16;
const SAMPLE_TIME: Duration = Duration::from_secs(5);

/// Another S3 store.
pub struct Store {
    link: ImportLink,
    secret_key: String,
    pub ca_pem: Option<String>,
}

/// The contents of a bucket of the other store.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Count {
    pub bucket: String,
    #[serde(flatten)]
    pub amount: Amount,
    pub delete_markers: u64,
    /// Settings that can't be imported.
    pub left_out: Vec<String>,
    /// Settings that have another effect here.
    pub changes: Vec<String>,
    /// Keys and version ids of some objects. These objects are read to measure the speed of the other store.
    #[serde(skip)]
    samples: Vec<(String, Option<String>)>,
}

/// What an import would do.
#[derive(Debug, Clone, Serialize)]
pub struct Plan {
    pub buckets: Vec<Count>,
    pub versions: u64,
    pub bytes: u64,
    /// Estimated from the speed of reading some objects; `None` if there are no objects.
    pub estimate_ms: Option<u64>,
    /// What `meridian import users` would do; `None` without an export of the users.
    pub users: Option<UsersReport>,
}

impl Store {
    pub fn open(args: &SourceArgs) -> Result<Self> {
        let ca_pem = args.source_ca_file.as_deref().map(read_ca).transpose()?;
        let nowhere = DatacenterId::new(1)?;
        let link = ImportLink {
            ca_pem: ca_pem.clone(),
            ..ImportLink::new(&args.from, &args.region, &args.access_key, "", nowhere)
        };
        Ok(Self { link, secret_key: args.secret_key.clone(), ca_pem })
    }

    /// Returns a client for one bucket, or for the whole store if `name` is empty. `name` is as in `--bucket`.
    pub fn bucket(&self, name: &str) -> Result<Arc<Source>> {
        let name = name.split_once('=').map_or(name, |(_, there)| there);
        let link = ImportLink { bucket: name.to_owned(), ..self.link.clone() };
        Ok(Arc::new(Source::new(&link, &self.secret_key)?))
    }

    /// Returns the buckets in `named`. If `named` is empty, returns all buckets of the store.
    pub async fn buckets(&self, named: &[String]) -> Result<Vec<String>> {
        if named.is_empty() { Ok(self.bucket("")?.buckets().await?) } else { Ok(named.to_vec()) }
    }

    /// Lists a whole bucket to count its versions and bytes.
    pub async fn count(&self, name: &str) -> Result<Count> {
        let source = self.bucket(name)?;
        let mut count = Count { bucket: name.to_owned(), ..Count::default() };
        let mut after: Option<String> = None;
        loop {
            let page = source.list(after.as_deref()).await?;
            for (key, versions) in &page.keys {
                for version in versions {
                    count.amount.add(version.size);
                    count.delete_markers += u64::from(version.etag.is_none());
                    if version.etag.is_some() && count.samples.len() < SAMPLES_MAX {
                        count.samples.push((key.clone(), version.id.clone()));
                    }
                }
            }
            match page.next {
                Some(next) => after = Some(next),
                None => return Ok(count),
            }
        }
    }

    pub async fn plan(&self, named: &[String], users: Option<UsersReport>) -> Result<Plan> {
        let mut buckets = Vec::new();
        for name in self.buckets(named).await? {
            let mut count = self.count(&name).await?;
            let settings = Settings::read(&*self.bucket(&name)?, &name).await?;
            (count.left_out, count.changes) = (settings.left_out, settings.changes);
            buckets.push(count);
        }
        let versions = buckets.iter().map(|count| count.amount.versions).sum();
        let bytes = buckets.iter().map(|count| count.amount.bytes).sum();
        let estimate_ms = self.estimate(&buckets, versions, bytes).await?;
        Ok(Plan { buckets, versions, bytes, estimate_ms, users })
    }

    /// Estimates the duration of the import in milliseconds. Reads some objects concurrently, as an import does, and
    /// extrapolates from the measured throughput.
    async fn estimate(&self, buckets: &[Count], versions: u64, bytes: u64) -> Result<Option<u64>> {
        let started = Instant::now();
        let mut reads = Vec::new();
        for count in buckets {
            let source = self.bucket(&count.bucket)?;
            let share = SAMPLES_MAX / buckets.len().min(SAMPLES_MAX);
            for (key, version) in count.samples.iter().take(share) {
                let (source, key, version) = (Arc::clone(&source), key.clone(), version.clone());
                reads.push(async move {
                    let (_, mut body) = source.get(&key, version.as_deref(), None, None).await.ok()?;
                    let mut size = 0;
                    while started.elapsed() < SAMPLE_TIME {
                        let Some(piece) = body.next().await else { break };
                        size += piece.ok()?.len() as u64;
                    }
                    Some(size)
                });
            }
        }
        let sizes = stream::iter(reads).buffer_unordered(SAMPLES_AT_ONCE).filter_map(futures::future::ready);
        let sizes: Vec<u64> = sizes.collect().await;
        let elapsed_ms = (started.elapsed().as_millis() as u64).max(1);
        Ok(match (sizes.len() as u64, sizes.iter().sum::<u64>()) {
            (0, _) => None,
            (count, 0) => Some(versions.saturating_mul(elapsed_ms) / count),
            (_, size) => Some(bytes.saturating_mul(elapsed_ms) / size),
        })
    }
}

impl Plan {
    pub fn text(&self) -> String {
        let mut rows = table(&["BUCKET", "VERSIONS", "DELETE MARKERS", "SIZE"]);
        for count in &self.buckets {
            let Amount { versions, bytes } = count.amount;
            let numbers = [versions.to_string(), count.delete_markers.to_string(), short_bytes(bytes)];
            rows.add_row([vec![count.bucket.clone()], numbers.to_vec()].concat());
        }
        let mut text = format!("{rows}\n\n{} versions with {}", self.versions, short_bytes(self.bytes));
        if let Some(estimate_ms) = self.estimate_ms {
            let _ = write!(text, ", about {} from this machine", short_duration(estimate_ms));
        }
        text.push_str(
            ".\n\nNot imported: objects that were encrypted with a client's own key (SSE-C); access control lists; \
             uploads in progress",
        );
        for what in self.buckets.iter().flat_map(|count| &count.left_out) {
            let _ = write!(text, "; {what}");
        }
        text.push_str(
            ".\nEncrypted objects are encrypted here too, with SSE-S3 or under a KMS key of the same name. Unsigned \
             requests can't read objects with SSE-KMS.",
        );
        for what in self.buckets.iter().flat_map(|count| &count.changes) {
            let _ = write!(text, "\nchanges: {what}");
        }
        text.push_str("\nUsers and quotas of MinIO need `meridian import users` and `meridian import quotas`.\n");
        match &self.users {
            Some(users) => text.push_str(&users.text(true)),
            None => text.push_str("To see which access keys lose rights, repeat this command with --users FILE."),
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_shows_the_totals_and_what_is_not_imported() {
        let amount = Amount { versions: 3, bytes: 4096 };
        let left_out = vec!["photos: its notifications".to_owned()];
        let count = Count { bucket: "photos".to_owned(), amount, delete_markers: 1, left_out, ..Count::default() };
        let plan = Plan { buckets: vec![count], versions: 3, bytes: 4096, estimate_ms: Some(90_000), users: None };
        let text = plan.text();
        assert!(text.contains("3 versions with 4.0 KiB, about 1m30s"), "{text}");
        assert!(text.contains("uploads in progress; photos: its notifications."), "{text}");
        let json = serde_json::to_value(&plan).unwrap();
        assert_eq!((&json["buckets"][0]["versions"], &json["estimate_ms"]), (&3.into(), &90_000.into()));
    }
}
