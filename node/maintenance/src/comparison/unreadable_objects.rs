//! Checks that the bytes of every version in a partition can be read, for `meridian replication verify --now`.
//! That includes the past versions that a hold or a configured window keeps.
//!
//! A chunk passes if a running node reports an intact file that reaches to the chunk's end (`count-what-exists`). If
//! this node has such a file, the chunk's needles must also be in it. Only a doubtful chunk is read, from any copy.
//! A chunk in a remote is doubtful if its segment fails a check.
//!
//! Invariant: a version is listed only if the files were reported after its row was read, and the row still exists
//! afterwards. So concurrent writes and deletes cause no findings.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use meridian_admin_api::UnreadableObject;
use meridian_index::{ChunkRef, ObjectChunks, VersionId, object_chunks, query};
use meridian_object::ForeignChunks;
use meridian_replication::REPORT_DEADLINE;
use meridian_topology::FileCensus;
use meridian_types::{NeedleKey, PartitionId, VolumeId};
use meridian_volume::{NeedleLists, VolumeLayout, VolumeStates};
use tokio::time::Instant;

use crate::comparison::Comparisons;
use crate::layouts::check_remote;

/// The number of rows that are read from one view of the partition.
const PAGE_ROWS_MAX: usize = 1000;
const KEEPERS_LISTED_MAX: usize = 8;

/// For each volume in a remote, the keys of the segments that are missing or damaged.
pub(crate) struct CheckedTiers(BTreeMap<VolumeId, Vec<Range<NeedleKey>>>);

impl Comparisons {
    /// Checks all remote segments. Also returns why remotes could not be checked. The objects of these are not
    /// listed, because the operator is advised to delete what is listed.
    pub(crate) async fn check_tiers(&self) -> (Arc<CheckedTiers>, Vec<String>) {
        let (control, mut checked, mut silent) =
            (&self.local.control, BTreeMap::new(), BTreeMap::<String, String>::new());
        for (volume, record) in control.all_layouts() {
            let Some((placed, coding, place)) = record.tiered().next().filter(|it| it.0.layout.id == record.released)
            else {
                continue;
            };
            let failed: &mut Vec<_> = checked.entry(volume).or_default();
            for index in 0..coding.segments.len() {
                if !silent.contains_key(&place.name) {
                    match check_remote(control, &self.layout, placed, index as u8).await {
                        Ok(damage) => failed.extend(damage.map(|_| coding.keys_of(index))),
                        Err(reason) => _ = silent.insert(place.name.clone(), reason),
                    }
                }
            }
        }
        (Arc::new(CheckedTiers(checked)), silent.into_values().map(|reason| format!("a tier: {reason}")).collect())
    }

    /// Returns the unreadable versions in this node's replica of `partition`, at most `found_max`. After each page of
    /// rows, it pauses for as long as the page took.
    pub(crate) async fn unreadable_objects(
        &self,
        partition: PartitionId,
        tiers: &Arc<CheckedTiers>,
        found_max: usize,
    ) -> Result<Vec<UnreadableObject>, String> {
        let (mut census, mut found, mut next) = (self.current_files().await?, Vec::new(), Some(Vec::new()));
        while let Some(from) = next.take().filter(|_| found.len() < found_max) {
            let view = self.local.meta.local_view(partition).map_err(|error| error.to_string())?;
            let (volumes, needles) = (self.local.volumes.clone(), self.needles.clone());
            let (known, checked, began) = (Arc::clone(&census), Arc::clone(tiers), Instant::now());
            let read = move || {
                let (mut versions, next) = object_chunks(&view, &from, PAGE_ROWS_MAX).map_err(|it| it.to_string())?;
                versions.retain(|version| {
                    !version.chunks.iter().all(|chunk| is_intact(&known, &checked, &volumes, &needles, chunk))
                });
                Ok::<_, String>((versions, next))
            };
            let (doubtful, rest) = meridian_env::spawn_blocking(read).await.map_err(|error| error.to_string())??;
            next = rest;
            tokio::time::sleep(began.elapsed()).await;
            if !doubtful.is_empty() {
                census = self.current_files().await?;
            }
            for version in doubtful {
                if found.len() < found_max {
                    found.extend(self.examine(partition, (&census, tiers), version).await?);
                }
            }
        }
        Ok(found)
    }

    async fn current_files(&self) -> Result<Arc<FileCensus>, String> {
        let census = self.reporter.reachable_files(REPORT_DEADLINE).await;
        census.map(Arc::new).ok_or_else(|| "a datacenter has not listed its files".to_owned())
    }

    /// Decides about a doubtful version. `None` if it can be read or no longer exists.
    async fn examine(
        &self,
        partition: PartitionId,
        known: (&FileCensus, &CheckedTiers),
        version: ObjectChunks,
    ) -> Result<Option<UnreadableObject>, String> {
        if version.is_past && self.kept_by(partition, &version, version.chunks.clone()).await?.is_empty() {
            return Ok(None);
        }
        for chunk in &version.chunks {
            let Err(reason) = self.read_chunk(known, chunk).await else { continue };
            let mut kept_by = Vec::new();
            if version.is_past {
                kept_by = self.kept_by(partition, &version, vec![*chunk]).await?;
                if kept_by.is_empty() {
                    continue;
                }
            }
            let view = self.local.meta.local_view(partition).map_err(|error| error.to_string())?;
            let (now, _) = object_chunks(&view, &version.position, 1).map_err(|error| error.to_string())?;
            return Ok((now.first() == Some(&version)).then(|| UnreadableObject {
                bucket: self.local.bucket_name(version.bucket),
                key: version.key.to_string(),
                version_id: (version.version != VersionId::Null).then(|| version.version.to_string()),
                volume: chunk.fid.volume.get(),
                reason,
                kept_by,
            }));
        }
        Ok(None)
    }

    /// The names of the holds that keep one of these chunks of a past version.
    async fn kept_by(
        &self,
        partition: PartitionId,
        version: &ObjectChunks,
        chunks: Vec<ChunkRef>,
    ) -> Result<Vec<String>, String> {
        let holds = self.local.meta.query(PartitionId::CATALOG, query::HoldsOf { bucket: version.bucket }).await;
        let holds = holds.map_err(|error| error.to_string())?;
        let view = self.local.meta.local_view(partition).map_err(|error| error.to_string())?;
        let (local, key, id) = (Arc::clone(&self.local), version.key.clone(), version.version);
        let search = move || {
            let mut names = Vec::new();
            for (hold, keeper) in holds.keepers() {
                if names.len() < KEEPERS_LISTED_MAX
                    && keeper.keeps(&view, &key, id, &|it| chunks.contains(it)).map_err(|it| it.to_string())?
                {
                    names.push(local.hold_name(hold));
                }
            }
            Ok::<_, String>(names)
        };
        meridian_env::spawn_blocking(search).await.map_err(|error| error.to_string())?
    }

    /// Reads a chunk from any copy. Fails without a request if no running node has a file that is long enough.
    async fn read_chunk(&self, (census, tiers): (&FileCensus, &CheckedTiers), chunk: &ChunkRef) -> Result<(), String> {
        let (volume, end_offset) = (chunk.fid.volume, chunk.end_offset);
        if let Some(failed) = tiers.0.get(&volume).filter(|_| self.layout.remote_of(volume).is_some())
            && is_live(&self.local.volumes, &self.needles, chunk)
        {
            for fid in chunk.fids() {
                if failed.iter().any(|keys| keys.contains(&fid.key)) {
                    self.layout.read_head(volume, fid.key, u32::MAX).await.map_err(|it| it.to_string())?;
                }
            }
            return Ok(());
        }
        if census.readable_bytes(volume) < end_offset && !census.may_hold(volume, end_offset) {
            return Err("no node that can be reached has these bytes".to_owned());
        }
        for fid in chunk.fids() {
            if self.layout.read_prefix(fid, u32::MAX).await.is_err() {
                let (_, length) = self.remote.fetch_prefix(fid, 1).await.map_err(|error| error.to_string())?;
                self.remote.fetch(fid, 0..length).await.map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    }
}

/// Whether a chunk passes without being read. May wait for the disk.
fn is_intact(
    census: &FileCensus,
    tiers: &CheckedTiers,
    volumes: &VolumeStates,
    needles: &NeedleLists,
    chunk: &ChunkRef,
) -> bool {
    let is_in_files = || census.readable_bytes(chunk.fid.volume) >= chunk.end_offset;
    tiers.0.get(&chunk.fid.volume).map_or_else(is_in_files, Vec::is_empty) && is_live(volumes, needles, chunk)
}

/// False if the local file has deleted or lost a needle of the chunk.
fn is_live(volumes: &VolumeStates, needles: &NeedleLists, chunk: &ChunkRef) -> bool {
    let is_here = volumes.state(chunk.fid.volume).is_some_and(|state| state.committed >= chunk.end_offset);
    let is_live = |fid| matches!(needles.needle_size(fid), Ok(_) | Err(meridian_volume::VolumeError::Stub(_)));
    !is_here || chunk.fids().all(is_live)
}
