//! Keeps protected bytes out of a remote that their class has named only recently (`protected-bytes-wait`). The
//! remote may belong to a thief.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_index::query;
use meridian_types::{PartitionId, Planted, ReplicaCode, VolumeId};
use meridian_workers::WorkError;
use tokio::time::Instant;

use super::Conversions;

/// The result of a search is used for this long, or for `REUSE_FACTOR` times as long as the search took.
const REUSE_MIN: Duration = Duration::from_secs(60);
const REUSE_FACTOR: u32 = 50;

/// For the sealed volumes that were due at the last search, whether they have protected bytes.
#[derive(Default)]
pub(super) struct Searched {
    volumes: BTreeMap<VolumeId, bool>,
    used_until: Option<Instant>,
}

/// Whether a volume may move to a remote.
#[derive(PartialEq, Eq)]
pub(super) enum Clearance {
    Given,
    Refused,
    Unknown,
}

impl Conversions {
    pub(super) fn clearance(&self, volume: VolumeId, code: ReplicaCode, remote: &str) -> Clearance {
        let (classes, now_ms) = (self.local.meta.classes().unwrap_or_default(), self.local.clock.confirmed().unix_ms());
        let is_old = classes.of(code).is_some_and(|class| {
            class.settings.new_remotes(now_ms, self.protected_move_ms).all(|(name, _)| name != remote)
        });
        let searched = self.searched.lock();
        match searched.volumes.get(&volume).filter(|_| searched.used_until > Some(Instant::now())) {
            _ if is_old || Planted::ProtectedBytesMoveAtOnce.is_enabled() => Clearance::Given,
            Some(false) => Clearance::Given,
            Some(true) => Clearance::Refused,
            None => Clearance::Unknown,
        }
    }

    /// Reads the rows of all protected buckets.
    pub(super) async fn search_protected(&self, due: Vec<VolumeId>) -> Result<(), WorkError> {
        let (meta, began, mut found) = (&self.local.meta, Instant::now(), BTreeSet::new());
        let now_ms = self.local.clock.confirmed().unix_ms();
        for bucket in meta.query(PartitionId::CATALOG, query::ProtectedBuckets { now_ms }).await? {
            for partition in (0..meta.partition_count()).map(PartitionId) {
                let mut from = None;
                loop {
                    let (volumes, next) = meta.query(partition, query::VolumesOfBucket { bucket, from }).await?;
                    found.extend(volumes);
                    from = next;
                    if from.is_none() {
                        break;
                    }
                }
            }
        }
        let mut searched = self.searched.lock();
        let is_used = searched.used_until > Some(began);
        searched.volumes.retain(|_, is_protected| *is_protected && is_used);
        searched.volumes.extend(due.into_iter().map(|volume| (volume, found.contains(&volume))));
        searched.used_until = Some(Instant::now() + REUSE_MIN.max(began.elapsed() * REUSE_FACTOR));
        Ok(())
    }

    /// A line for each remote that will soon get protected bytes, if the cluster has any.
    pub async fn tier_warnings(&self) -> Vec<String> {
        let (meta, now_ms) = (&self.local.meta, self.local.clock.confirmed().unix_ms());
        let mut lines = Vec::new();
        for class in &meta.classes().unwrap_or_default().0 {
            lines.extend(class.settings.new_remotes(now_ms, self.protected_move_ms).map(|(remote, end_ms)| {
                let (name, left) = (&class.name, meridian_replication::short_duration(end_ms - now_ms));
                format!(
                    "NEW TIER: in {left}, class {name} may move locked objects and history to the remote {remote}, \
                     and keep no other copy. If you did not set that: meridian class set {name} --layout none"
                )
            }));
        }
        if lines.is_empty() {
            return lines;
        }
        let protected = meta.query_applied(PartitionId::CATALOG, query::ProtectedBuckets { now_ms }).await;
        if protected.is_ok_and(|buckets| buckets.is_empty()) { Vec::new() } else { lines }
    }
}
