//! Moves mirrors between the nodes of this datacenter, if the datacenter that wrote the volume has lost the bytes.
//!
//! A node that takes over a mirror normally fetches it from the datacenter that wrote the volume. If that datacenter is
//! lost, the node that held the mirror before (the former holder) may be the only one with all of the mirror's bytes.
//! The bytes are then copied from the former holder. The same holds if that datacenter has lost the end of the volume,
//! for example because its disk was restored from an older copy.
//!
//! Invariants: until the copy is complete, the former holder's file is kept and counts as this datacenter's mirror
//! (`old-mirror-counts`); at most one mirror is copied to a node at a time.

use std::sync::Arc;
use std::time::Duration;

use meridian_types::{NodeId, VolumeId};
use meridian_volume::VolumeHeader;
use meridian_workers::WorkError;

use crate::lanes::{Lanes, take_deletes};
use crate::peers::{NodeVolume, RANGE_BYTES_MAX, Sibling, range_path};

/// How often this node looks for mirrors to complete.
pub(super) const LOOK_INTERVAL: Duration = Duration::from_secs(5);
/// The deadline for fetching one range of bytes.
const RANGE_DEADLINE: Duration = Duration::from_secs(60);

/// A former holder of a mirror, and its file of that mirror.
type FormerFile = (Arc<Sibling>, NodeVolume);

impl Lanes {
    /// The files that former holders keep, because they have bytes that this node's mirrors can't get elsewhere.
    fn kept_files(&self) -> Vec<(VolumeId, FormerFile)> {
        // A mirror that was complete may have been lost with its disk, and then comes from its spare.
        let is_spare = |volume: VolumeId| {
            self.peers.is_forgotten(volume.datacenter()) && self.local.control.mirroring().is_whole_mirror(volume)
        };
        let replaced = self.local.control.repairs().replaced_files().into_iter();
        let kept = replaced.filter(|file| file.dropped || is_spare(file.volume));
        let mine =
            kept.filter(|file| self.local.control.mirroring().mirror_node(file.volume) == Some(self.local.node()));
        let kept = mine.filter_map(|replaced| {
            let sibling = self.peers.siblings().get(replaced.node)?;
            let file = sibling.volume(replaced.volume).filter(|file| file.mirror)?;
            self.peers
                .is_only_in_former_file(replaced.volume, file.committed)
                .then_some((replaced.volume, (sibling, file)))
        });
        kept.collect()
    }

    /// The spares on this node that are behind their mirrors, in bytes or in deletes (`last-mirror-has-a-spare`).
    fn outdated_spares(&self) -> Vec<(VolumeId, FormerFile)> {
        let replaced = self.local.control.repairs().replaced_files().into_iter();
        let mine = replaced.filter(|it| it.node == self.local.node() && !it.dropped).map(|it| it.volume);
        let outdated = |volume: VolumeId| {
            let holder = self.peers.siblings().get(self.local.control.mirroring().mirror_node(volume)?)?;
            let file = holder.volume(volume).filter(|file| file.mirror)?;
            let is_behind = self.local.volumes.state(volume).is_none_or(|spare| {
                spare.committed < file.committed || (spare.committed == file.committed && spare.needles > file.needles)
            });
            is_behind.then_some((volume, (holder, file)))
        };
        mine.filter(|volume| self.peers.is_forgotten(volume.datacenter())).filter_map(outdated).collect()
    }

    /// The incomplete mirrors that this node has taken over. Only volumes of lost and forgotten datacenters are
    /// included. Each mirror is returned with the longest file that a former holder has. A mirror is omitted until all
    /// its former holders have reported, because any of them may have the longest file.
    fn handed_over(&self) -> Vec<(VolumeId, Option<FormerFile>)> {
        let own = self.local.node();
        let is_mine = |volume: &VolumeId| {
            self.local.control.mirroring().mirror_node(*volume) == Some(own)
                && !self.local.control.mirroring().is_whole_mirror(*volume)
                && self.peers.is_given_up(volume.datacenter())
        };
        let mut former = self.peers.former_holders();
        // A mirror may return to its spare after the loss of its node. Nothing longer exists in the last datacenter.
        for volume in self.local.control.mirroring().last_mirrors() {
            if self.local.volumes.state(volume).is_some() {
                former.entry(volume).or_default();
            }
        }
        let mine = former.into_iter().filter(|(volume, _)| is_mine(volume));
        let longest = |(volume, nodes): (VolumeId, Vec<NodeId>)| {
            self.peers.longest_mirror(volume, nodes.iter().copied()).ok()?;
            let files = nodes.into_iter().filter_map(|node| {
                let sibling = self.peers.siblings().get(node)?;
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
        self.peers.check_disks()?;
        self.local.control.mirroring().complete_mirrors(&[volume]).await.map_err(|error| error.to_string())
    }

    async fn copy_mirror(&self, from: &Sibling, file: NodeVolume, volume: VolumeId) -> Result<(), String> {
        let generation = file.generation;
        if self.local.volumes.state(volume).is_none() {
            let code = file.code;
            let (files, header) = (self.files.clone(), VolumeHeader { volume, generation, epoch: file.epoch, code });
            let is_stub = self.layout.wants_stub(volume) && self.layout.remote_of(volume).is_some();
            let create = move || if is_stub { files.create_stub(header, true) } else { files.create_mirror(header) };
            let created = meridian_env::spawn_blocking(create).await;
            created.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        }
        // Fetch the deletes before the bytes. A deleted needle may read as zeros, and would otherwise look damaged
        // (deletes-travel-first).
        let taken = take_deletes(&*self.layout, &from.bulk, volume, generation, 0).await?;
        if self.local.volumes.state(volume).is_some_and(|it| it.space.is_stub && it.committed < file.committed) {
            self.layout.fill_stub(volume).await?;
        }
        loop {
            let have = self.local.volumes.state(volume).map_or(0, |state| state.committed);
            if have >= file.committed {
                // A delete during the copy has missed this file if its needle was not here yet.
                return take_deletes(&*self.layout, &from.bulk, volume, generation, taken).await.map(drop);
            }
            let path = range_path(volume, generation, have, RANGE_BYTES_MAX, Duration::ZERO);
            let bytes =
                from.bulk.get(&path, RANGE_BYTES_MAX, RANGE_DEADLINE).await.map_err(|error| error.to_string())?;
            let reached = self.files.mirror_append(volume, generation, have, bytes).await;
            if reached.map_err(|error| error.to_string())? <= have {
                return Err(format!("the former holder sent no whole needle after offset {have}"));
            }
        }
    }

    /// Completes the mirrors that this node has taken over.
    pub(super) async fn complete_mirrors(self: Arc<Self>) -> Result<(), WorkError> {
        if self.peers.siblings().is_empty() {
            return Ok(());
        }
        // A mirror may have been created just before the second node was added.
        self.local.control.mirroring().claim_mirrors().await?;
        for (volume, former) in self.handed_over() {
            match self.complete_mirror(volume, former.as_ref()).await {
                Ok(()) => tracing::info!(%volume, "took over a mirror of a lost or forgotten datacenter"),
                Err(reason) => tracing::warn!(%volume, reason, "can't take over a lost datacenter's mirror yet"),
            }
        }
        for (volume, (from, file)) in self.kept_files() {
            match self.copy_mirror(&from, file, volume).await {
                Ok(()) => tracing::warn!(%volume, "took over a mirror that is longer than its volume"),
                Err(reason) => {
                    tracing::warn!(%volume, reason, "can't take over a mirror that is longer than its volume")
                }
            }
        }
        for (volume, (from, file)) in self.outdated_spares() {
            if let Err(reason) = self.copy_mirror(&from, file, volume).await {
                tracing::warn!(%volume, reason, "can't update the spare of a mirror yet");
            }
        }
        Ok(())
    }
}
