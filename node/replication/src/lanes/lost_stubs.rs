//! Restores the stub of a coded mirror from its segments, if the volume's owner is lost too.
//!
//! Normally the owner sends the deletes for a new stub. If it is forgotten or being rebuilt, only other mirrors can
//! have them. A blob whose delete is in none of these exists again.
//!
//! Invariants: no stub is restored in this way while its owner may return with its disks. A stub gets its needles only
//! after the deletes of all other mirrors (deletes-travel-first).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_types::{DatacenterId, Epoch, VolumeId};
use meridian_volume::VolumeHeader;
use meridian_workers::WorkError;

use crate::lanes::{Lanes, delete_sets};
use crate::peers::{FileRequest, REPORT_DEADLINE};

/// How often this node looks for stubs to restore.
pub(super) const LOOK_INTERVAL: Duration = Duration::from_secs(5);

impl Lanes {
    /// The mirrors of this node whose bytes are in segments, and of which no node here has a complete file. By owner.
    fn missing_stubs(&self) -> BTreeMap<DatacenterId, Vec<VolumeHeader>> {
        let (control, node, mut missing) = (&self.local.control, self.local.node(), BTreeMap::<_, Vec<_>>::new());
        let records = control.all_layouts();
        let coded =
            records.values().filter(|it| it.is_released_to_segments() && it.volume.datacenter() != self.local.own());
        for (volume, (_, coding)) in coded.filter_map(|record| Some((record.volume, record.coded().next()?))) {
            let is_here = self.peers.siblings().is_empty() || control.mirroring().mirror_node(volume) == Some(node);
            if !is_here || !self.local.has_copy(volume) || self.peers.length_at(node, volume) >= Some(coding.length) {
                continue;
            }
            let former = self.peers.former_holders().remove(&volume).unwrap_or_default();
            if self.peers.longest_mirror(volume, former.into_iter()).is_ok_and(|length| length < coding.length) {
                // The volume is sealed, so its epoch no longer matters.
                let header = VolumeHeader { volume, generation: coding.generation, epoch: Epoch(1), code: coding.code };
                missing.entry(volume.datacenter()).or_default().push(header);
            }
        }
        missing
    }

    /// Whether `owner` is given up, or reports that it has lost its disks and does not know its volumes again yet.
    async fn has_lost_volumes(&self, owner: DatacenterId) -> bool {
        if self.peers.is_given_up(owner) {
            return true;
        }
        let Some(source) = self.peers.sources().get(owner).filter(|source| !source.is_silent()) else { return false };
        self.peers.request_report(&source, REPORT_DEADLINE, FileRequest::None).await
            && self.peers.reports().get(&owner).and_then(|it| it.rebuild.as_ref()).is_some_and(|it| !it.volumes_known)
    }

    pub(super) async fn restore_stubs(self: Arc<Self>) -> Result<(), WorkError> {
        tokio::time::sleep(self.local.control.search_pause(Duration::ZERO)).await;
        for (owner, headers) in self.missing_stubs() {
            if self.has_lost_volumes(owner).await
                && let Err(reason) = self.restore_stubs_of(owner, headers).await
            {
                tracing::warn!(%owner, reason, "can't restore the stubs of a lost datacenter's volumes yet");
            }
        }
        Ok(())
    }

    /// A volume that fails does not hold up the others.
    async fn restore_stubs_of(&self, owner: DatacenterId, headers: Vec<VolumeHeader>) -> Result<(), String> {
        let (files, volumes): (_, BTreeSet<VolumeId>) =
            (self.files.clone(), headers.iter().map(|header| header.volume).collect());
        let create = move || headers.into_iter().try_for_each(|header| files.create_stub(header, true));
        let created = meridian_env::spawn_blocking(create).await.map_err(|error| error.to_string())?;
        created.map_err(|error| error.to_string())?;
        delete_sets::take_from_all(self, owner).await?;
        let mut outcome = Ok(());
        for volume in volumes {
            match self.layout.fill_stub(volume).await {
                Ok(()) => tracing::warn!(%volume, "restored a stub from its segments; deleted blobs may exist again"),
                Err(reason) => outcome = Err(format!("volume {volume}: {reason}")),
            }
        }
        outcome
    }
}
