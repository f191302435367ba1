//! Moves mirrors between the nodes of this datacenter, if the datacenter that wrote the volume has lost the bytes.
//!
//! A node that takes over a mirror normally fetches it from the datacenter that wrote the volume. If that datacenter is
//! lost, the node that held the mirror before (the former holder) may be the only one with all of the mirror's bytes.
//! The bytes are then copied from the former holder. The same holds if that datacenter has lost the end of the volume,
//! for example because its disk was restored from an older copy.
//!
//! Invariants: until the copy is complete, the former holder's file is kept and counts as this datacenter's mirror
//! (`old-mirror-counts`); at most one mirror is copied to a node at a time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_types::{NodeId, VolumeId};
use meridian_volume::VolumeHeader;

use crate::driver::Inner;
use crate::lanes::delete_sets;
use crate::peers::siblings::{NodeVolume, Sibling};
use crate::service::bulk_server::{RANGE_BYTES_MAX, range_path};

/// How often this node looks for mirrors to complete.
const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// The deadline for fetching one range of bytes.
const RANGE_DEADLINE: Duration = Duration::from_secs(60);

/// A former holder of a mirror, and its file of that mirror.
type FormerFile = (Arc<Sibling>, NodeVolume);

impl Inner {
    /// The former holders of each mirror that has moved. They keep their files until the new holder has all bytes.
    pub(crate) fn former_holders(&self) -> BTreeMap<VolumeId, Vec<NodeId>> {
        let mut holders: BTreeMap<VolumeId, Vec<NodeId>> = BTreeMap::new();
        for file in self.control.replaced_files() {
            // A dropped file still counts while it exists, because its node keeps it if it has the last copy of bytes.
            if !file.dropped || self.length_at(file.node, file.volume).is_some() {
                holders.entry(file.volume).or_default().push(file.node);
            }
        }
        holders
    }

    /// Whether this node's mirror, which has moved or was dropped, may have the last copy of some bytes.
    pub(crate) fn has_last_bytes(&self, volume: VolumeId) -> bool {
        let Some(file) = self.volumes.state(volume).filter(|file| file.needles > 0) else { return false };
        self.is_only_in_former_file(volume, file.committed)
    }

    /// Whether a former holder's file of `length` bytes may be longer than both the volume and its current mirror.
    fn is_only_in_former_file(&self, volume: VolumeId, length: u64) -> bool {
        let holder = self.control.mirror_node(volume);
        let at_source = match self.sources.get(volume.datacenter()) {
            Some(source) => source.known_volumes.lock().length_of(volume),
            None if holder.is_none() => return false, // it was dropped before its datacenter was forgotten
            None => None,
        };
        is_longest(length, at_source, holder.and_then(|node| self.length_at(node, volume)))
    }

    /// The files that former holders keep, because they have bytes that this node's mirrors can't get elsewhere.
    fn kept_files(&self) -> Vec<(VolumeId, FormerFile)> {
        let dropped = self.control.replaced_files().into_iter().filter(|file| file.dropped);
        let mine = dropped.filter(|file| self.control.mirror_node(file.volume) == Some(self.config.local.node));
        let kept = mine.filter_map(|replaced| {
            let sibling = self.siblings.get(replaced.node)?;
            let file = sibling.volume(replaced.volume).filter(|file| file.mirror)?;
            self.is_only_in_former_file(replaced.volume, file.committed).then_some((replaced.volume, (sibling, file)))
        });
        kept.collect()
    }

    /// Returns the greatest length that a mirror has on any of `nodes`, which are its current and former holders. If
    /// one of these nodes has not reported yet, returns that node as the error.
    pub(crate) fn longest_mirror(&self, volume: VolumeId, nodes: impl Iterator<Item = NodeId>) -> Result<u64, NodeId> {
        let length = |node| self.length_at(node, volume).or_else(|| self.is_absent_at(node, volume).then_some(0));
        nodes.map(|node| length(node).ok_or(node)).try_fold(0, |longest, length| Ok(length?.max(longest)))
    }

    /// The incomplete mirrors that this node has taken over. Only volumes of lost and forgotten datacenters are
    /// included. Each mirror is returned with the longest file that a former holder has. A mirror is omitted until all
    /// its former holders have reported, because any of them may have the longest file.
    fn handed_over(&self) -> Vec<(VolumeId, Option<FormerFile>)> {
        let own = self.config.local.node;
        let is_mine = |volume: &VolumeId| {
            self.control.mirror_node(*volume) == Some(own)
                && !self.control.is_whole_mirror(*volume)
                && self.is_given_up(volume.datacenter())
        };
        let mine = self.former_holders().into_iter().filter(|(volume, _)| is_mine(volume));
        let longest = |(volume, nodes): (VolumeId, Vec<NodeId>)| {
            self.longest_mirror(volume, nodes.iter().copied()).ok()?;
            let files = nodes.into_iter().filter_map(|node| {
                let sibling = self.siblings.get(node)?;
                let file = sibling.volume(volume).filter(|file| file.mirror)?;
                Some((sibling, file))
            });
            Some((volume, files.max_by_key(|(_, file)| file.committed)))
        };
        mine.filter_map(longest).collect()
    }

    /// Copies the missing bytes from a former holder's file. Then records in the control group that this node's mirror
    /// is complete.
    async fn complete_mirror(&self, volume: VolumeId, former: Option<&FormerFile>) -> Result<(), String> {
        if let Some((from, file)) = former {
            self.copy_mirror(from, *file, volume).await?;
        }
        self.control.complete_mirrors(&[volume]).await.map_err(|error| error.to_string())
    }

    async fn copy_mirror(&self, from: &Sibling, file: NodeVolume, volume: VolumeId) -> Result<(), String> {
        let generation = file.generation;
        if self.volumes.state(volume).is_none() {
            let code = file.code.ok_or("its replica code is not known")?;
            let (set, header) =
                (Arc::clone(&self.volumes), VolumeHeader { volume, generation, epoch: file.epoch, code });
            let created = tokio::task::spawn_blocking(move || set.create_mirror(header)).await;
            created.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        }
        // Fetch the deletes before the bytes. A deleted needle may read as zeros, and would otherwise look damaged
        // (deletes-travel-first).
        delete_sets::take_deletes(self, &from.bulk, volume, generation, 0).await?;
        loop {
            let have = self.volumes.state(volume).map_or(0, |state| state.committed);
            if have >= file.committed {
                return Ok(());
            }
            let path = range_path(volume, generation, have, RANGE_BYTES_MAX, Duration::ZERO);
            let bytes =
                from.bulk.get(&path, RANGE_BYTES_MAX, RANGE_DEADLINE).await.map_err(|error| error.to_string())?;
            let reached = self.volumes.mirror_append(volume, generation, have, bytes).await;
            if reached.map_err(|error| error.to_string())? <= have {
                return Err(format!("the former holder sent no whole needle after offset {have}"));
            }
        }
    }
}

/// Whether a file of `length` bytes is longer than the volume at its source and than the volume's current mirror. A
/// length that is not known counts as zero.
fn is_longest(length: u64, at_source: Option<u64>, at_holder: Option<u64>) -> bool {
    length > at_source.max(at_holder).unwrap_or(0)
}

/// Completes the mirrors that this node has taken over, until the driver stops.
pub(crate) async fn run(inner: Arc<Inner>) {
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        if inner.siblings.is_empty() {
            continue;
        }
        for (volume, former) in inner.handed_over() {
            match inner.complete_mirror(volume, former.as_ref()).await {
                Ok(()) => tracing::info!(%volume, "took over a mirror of a lost or forgotten datacenter"),
                Err(reason) => tracing::warn!(%volume, reason, "can't take over a lost datacenter's mirror yet"),
            }
        }
        for (volume, (from, file)) in inner.kept_files() {
            match inner.copy_mirror(&from, file, volume).await {
                Ok(()) => tracing::warn!(%volume, "took over a mirror that is longer than its volume"),
                Err(reason) => {
                    tracing::warn!(%volume, reason, "can't take over a mirror that is longer than its volume")
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_former_file_is_kept_until_the_source_or_the_new_holder_has_all_its_bytes() {
        assert!(is_longest(900, Some(64), Some(64)), "the source went back in time");
        assert!(is_longest(900, None, None));
        assert!(!is_longest(900, Some(64), Some(900)));
        assert!(!is_longest(900, Some(900), None));
    }
}
