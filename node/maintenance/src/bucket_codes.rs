//! Applies the changed replica code of a bucket to the volumes that have its bytes. Repair then makes the copies.
//!
//! The leader of the control group reads the rows of such a bucket. It stores no progress, so a new leader reads them
//! again, and so does a datacenter that was rebuilt.
//!
//! Invariant: a volume has the bytes of many buckets, so this never takes a copy away.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_control::{Codes, RaisedCode, VolumeRecord};
use meridian_index::{BucketRange, BucketRow, SettingName, query};
use meridian_replication::Local;
use meridian_types::{BucketId, FeatureLevel, PartitionId, ReplicaCode, VolumeId};
use meridian_workers::{Next, WorkError, Worker};
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(5);
/// Each round lists all buckets, so the next one waits so many times as long as that took.
const REST_FACTOR: u32 = 200;
const BUCKETS_IN_PAGE: usize = 1000;
/// Writes that began before a change, and rows that a rebuild copies, arrive later. So the rows are read again, after
/// pauses that grow by this factor, for as long as a write may take.
const PAUSE_FACTOR: u32 = 8;

pub(crate) struct BucketCodes {
    local: Arc<Local>,
    searches: BTreeMap<BucketId, Search>,
}

/// When the rows of a bucket are read next.
#[derive(Clone, Copy)]
struct Search {
    code: Option<ReplicaCode>,
    began: Instant,
    due: Option<Instant>,
}

impl BucketCodes {
    pub(crate) fn new(local: &Arc<Local>) -> Self {
        Self { local: Arc::clone(local), searches: BTreeMap::new() }
    }

    async fn changed_buckets(&self) -> Result<Vec<BucketRow>, WorkError> {
        let (mut range, mut found) = (BucketRange::default(), Vec::new());
        loop {
            let asked = query::Buckets { range: range.clone(), limit: BUCKETS_IN_PAGE };
            let page = self.local.meta.query_applied(PartitionId::CATALOG, asked).await?;
            let is_last = page.len() < BUCKETS_IN_PAGE;
            range.after = page.last().map(|row| row.name.to_string());
            found.extend(page.into_iter().filter(|row| row.changes.contains_key(&SettingName::Code)));
            if is_last {
                return Ok(found);
            }
        }
    }

    async fn apply(&self, bucket: &BucketRow) -> Result<(), WorkError> {
        let (control, codes) = (&self.local.control, self.local.control.codes());
        let classes = self.local.meta.classes()?;
        let has_own_code = |record: &VolumeRecord| {
            classes.of(record.code).is_some_and(|row| row.id().is_some() && row.settings.choice().is_some())
        };
        let volumes = control.volumes().into_iter().filter(|record| !has_own_code(record));
        let mut short: Vec<_> = volumes.filter_map(|record| raised(&codes, &record, bucket.settings.code)).collect();
        if short.is_empty() {
            return Ok(());
        }
        let used = volumes_of_bucket(&self.local, bucket.id).await?;
        short.retain(|it| used.contains(&it.volume));
        if !short.is_empty() {
            tracing::info!(bucket = %bucket.name, volumes = short.len(), "volumes get the replica code of a bucket");
        }
        Ok(control.raise_codes(&short).await?)
    }
}

impl Worker for BucketCodes {
    fn name(&self) -> String {
        "replica codes of buckets".to_owned()
    }

    fn first_pause(&self) -> Option<Duration> {
        Some(INTERVAL)
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let (control, now) = (&self.local.control, Instant::now());
        if !control.is_leader() || control.feature_level() == FeatureLevel::FIRST {
            return Ok(Next::After(INTERVAL));
        }
        let buckets = self.changed_buckets().await?;
        let pause = INTERVAL.max(now.elapsed() * REST_FACTOR);
        let present: BTreeSet<BucketId> = buckets.iter().map(|bucket| bucket.id).collect();
        self.searches.retain(|id, _| present.contains(id));
        for bucket in buckets {
            let code = bucket.settings.code;
            let known = self.searches.get(&bucket.id).copied().filter(|search| search.code == code);
            let Search { began, due, .. } = known.unwrap_or(Search { code, began: now, due: Some(now) });
            if due.is_some_and(|due| due <= now) {
                self.apply(&bucket).await?;
                let is_last = now - began > self.local.config.limits.write_max;
                let due = (!is_last).then(|| began + began.elapsed().max(INTERVAL) * PAUSE_FACTOR);
                self.searches.insert(bucket.id, Search { code, began, due });
            }
        }
        Ok(Next::After(pause))
    }
}

/// What a volume needs if it has bytes of a bucket with `code`. `None` if it has that.
fn raised(codes: &Codes, record: &VolumeRecord, code: Option<ReplicaCode>) -> Option<RaisedCode> {
    let is_default = codes.follows_default(record);
    let own = if is_default { ReplicaCode::NONE } else { record.code.with_class(None) };
    let kept = own.at_least(record.least_code.unwrap_or_default());
    let least = kept.at_least(code.unwrap_or_default());
    let is_changed = least != kept || (code.is_none() && !is_default);
    is_changed.then_some(RaisedCode { volume: record.id, least, is_default: is_default || code.is_none() })
}

/// The volumes with bytes of the versions, the uploads and the history of a bucket.
pub(crate) async fn volumes_of_bucket(local: &Local, bucket: BucketId) -> Result<BTreeSet<VolumeId>, WorkError> {
    let mut found = BTreeSet::new();
    for partition in (0..local.meta.partition_count()).map(PartitionId) {
        let mut from = None;
        loop {
            let (volumes, next) = local.meta.query(partition, query::VolumesOfBucket { bucket, from }).await?;
            found.extend(volumes);
            from = next;
            if from.is_none() {
                break;
            }
        }
    }
    Ok(found)
}
