//! Keeps protected bytes out of a remote that their class has named only recently (`protected-bytes-wait`). The
//! remote may belong to a thief.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_blobs::{BLOB_START_SIZE, blob_expiry};
use meridian_index::query;
use meridian_types::{PartitionId, Planted, ReplicaCode, VolumeId};
use meridian_workers::WorkError;
use tokio::time::Instant;

use super::Conversions;
use crate::bucket_codes::volumes_of_bucket;

/// The result of a search is used for this long, or for `REUSE_FACTOR` times as long as the search took.
const REUSE_MIN: Duration = Duration::from_secs(60);
const REUSE_FACTOR: u32 = 50;
/// The volumes whose needles are in memory at once.
const VOLUMES_IN_PASS_MAX: usize = 32;

/// For each searched volume, whether it may have protected bytes, and until when that is used.
pub(super) type Searched = BTreeMap<VolumeId, (bool, Instant)>;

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
        match searched.get(&volume).filter(|(_, until)| *until > Instant::now()).map(|(is_protected, _)| is_protected) {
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
        let buckets = meta.query(PartitionId::CATALOG, query::ProtectedBuckets { now_ms }).await?;
        // A needle that gets its row after this step is found by it, and any other by the next.
        let oldest_ms = now_ms.saturating_sub(2 * self.local.config.limits.write_max.as_millis() as u64);
        let is_recent =
            |volume: &VolumeId| self.volumes.stubs().newest_stamp(*volume).is_some_and(|it| it.unix_ms() >= oldest_ms);
        let recent: Vec<_> = due.iter().copied().filter(|volume| !buckets.is_empty() && is_recent(volume)).collect();
        for volumes in recent.chunks(VOLUMES_IN_PASS_MAX) {
            found.extend(self.with_unfinished_writes(volumes).await?);
        }
        for bucket in buckets {
            found.extend(volumes_of_bucket(&self.local, bucket).await?);
        }
        let (mut searched, until) =
            (self.searched.lock(), Instant::now() + REUSE_MIN.max(began.elapsed() * REUSE_FACTOR));
        searched.retain(|_, (_, until)| *until > began);
        searched.extend(due.into_iter().map(|volume| (volume, (found.contains(&volume), until))));
        Ok(())
    }

    /// The volumes with a needle that no row refers to yet. Its write, or its row from another datacenter, may be on
    /// the way to a protected bucket.
    async fn with_unfinished_writes(&self, volumes: &[VolumeId]) -> Result<BTreeSet<VolumeId>, WorkError> {
        let (meta, mut known, mut found) = (&self.local.meta, BTreeMap::<_, Vec<_>>::new(), BTreeSet::new());
        for partition in (0..meta.partition_count()).map(PartitionId) {
            for (volume, keys) in meta.query(partition, query::NeedlesIn { volumes: volumes.to_vec() }).await? {
                known.entry(volume).or_default().extend(keys);
            }
        }
        for (volume, mut keys) in known {
            keys.sort_unstable();
            let mut unknown = self.volumes.unknown_needles(volume, 0, keys, BLOB_START_SIZE).await?;
            let mut is_found = unknown.step_in_stub().is_some_and(|places| !places.is_empty());
            while !is_found && let Some(needles) = unknown.step().await? {
                is_found = needles.iter().any(|needle| blob_expiry(&needle.first).is_none());
            }
            found.extend(is_found.then_some(volume));
        }
        Ok(found)
    }

    /// A line for each remote that will soon get protected bytes, if the cluster has any.
    pub async fn tier_warnings(&self) -> Vec<String> {
        let (meta, now_ms) = (&self.local.meta, self.local.clock.confirmed().unix_ms());
        let mut lines = Vec::new();
        for class in &meta.classes().unwrap_or_default().0 {
            lines.extend(class.settings.new_remotes(now_ms, self.protected_move_ms).map(|(remote, end_ms)| {
                let (name, left) = (&class.name, meridian_types::short_duration(end_ms - now_ms));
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
