//! Rebuilds a datacenter that has lost all of its disks and was started again with empty disks ("bootstrapped again").
//! The data comes from the other datacenters.
//!
//! `full_copy` restores the metadata: the rows and the last entries of the log. This module registers the datacenter's
//! volumes again. To find the volumes, it asks every other datacenter for a list of its mirrors. The nodes then fetch
//! the bytes of their volumes from the mirrors, as for any replica that is missing (`control`).
//!
//! The rebuild then takes the steps of `forgetting` for the lost disks: each key whose newest bytes no datacenter has
//! is reverted to its newest complete version, and is listed as a lost write (`rebuild-is-forget-then-join`).
//!
//! Invariants: until every other datacenter has reported its mirrors, this datacenter creates no volume and refuses
//! requests for its volume list (ids-issued-once, `one-adopter`). The rebuild ends only when every lost row and byte
//! that still exists in another datacenter has been recovered, and every datacenter has all fall-backs. Until
//! then the stable times do not advance (`stable`), so the older versions are not reclaimed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use meridian_control::{KeptVolume, RebuildStage, kept_by_all};
use meridian_index::CopyRow;
use meridian_types::{Epoch, PartitionId, Planted, VolumeId};
use meridian_volume::VolumeHeader;
use meridian_wire::replication::MirrorsRequest;
use meridian_workers::Health;
use tokio::time::Instant;

use crate::datacenters::Datacenters;
use crate::error::{ReplicationError, reason_of};
use crate::own_logs::kept_volumes;
use crate::peers::{Source, request_mirrors};

/// How often the rebuild is checked. The check runs on the leader of the control group.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// How often the rebuild looks whether the missing bytes still exist. It is far longer than a report of files takes.
const SOURCES_INTERVAL: Duration = Duration::from_secs(30);

/// What the leader of the control group knows about the stage `Copying`.
#[derive(Default)]
struct Copying {
    /// A search of all rows has reverted nothing.
    is_reverted: bool,
    /// When `give_up_lost_ends` last looked, and the lengths that were left of volumes then.
    last_look: Option<(Instant, BTreeMap<VolumeId, u64>)>,
}

impl Datacenters {
    /// Registers the volumes that the other datacenters mirror.
    async fn recover_volumes(&self) -> Result<(), String> {
        // Query the other datacenters for the member list first, because `node.toml` may be outdated.
        let members = self.peers.learn_members().await?;
        let lists = join_all(members.into_iter().map(|source| async move {
            // Once the volumes are sealed, the member's data watermark passes the lost writes. Together with a report
            // from before the loss, that would let the member reclaim the versions that these writes have replaced.
            self.full_copy.count_as_empty_at(&source).await?;
            self.mirrors_at(&source, true).await
        }));
        let lists = lists.await.into_iter().collect::<Result<Vec<_>, String>>()?;
        let mut kept = kept_by_all(lists.iter().flatten());
        // With their layouts, the replicas of coded volumes return as stubs. Otherwise they fetch all bytes first.
        self.layouts.catch_up(None).await?;
        // A volume in a remote returns without a mirror too, unless a member has dropped its mirror.
        for (volume, coding, mirrors) in self.layouts.tiered_of(self.local.own()) {
            if mirrors.iter().all(|id| !self.peers.sources().contains(*id) || self.peers.is_given_up(*id)) {
                let (code, generation, length, holders) = (coding.code, coding.generation, coding.length, [].into());
                kept.entry(volume).or_insert(KeptVolume { volume, code, generation, epoch: Epoch(1), length, holders });
            }
        }
        for inherited in self.inherited_volumes().await?.into_values() {
            kept.entry(inherited.volume).or_insert(inherited);
        }
        let kept: Vec<KeptVolume> = kept.into_values().collect();
        self.local.control.repairs().adopt_volumes(&kept).await.map_err(|error| error.to_string())?;
        tracing::warn!(volumes = kept.len(), "the volumes of this datacenter are known again");
        self.local.control.repairs().advance_rebuild(RebuildStage::Copying).await.map_err(|error| error.to_string())
    }

    /// The volumes without mirrors that the only node of this datacenter still has on its data disks.
    async fn inherited_volumes(&self) -> Result<BTreeMap<VolumeId, KeptVolume>, String> {
        if !self.peers.siblings().is_empty() {
            return Ok(BTreeMap::new());
        }
        let files = self.local.volumes.unmirrored_replicas().await.map_err(|error| error.to_string())?;
        let kept = files.into_iter().map(|file| {
            let VolumeHeader { volume, generation, epoch, code } = file.header;
            KeptVolume { volume, code, generation, epoch, length: file.durable, holders: [].into() }
        });
        let kept: Vec<KeptVolume> = kept.filter(|it| self.local.control.check_code(it.code).is_ok()).collect();
        Ok(kept_by_all(&kept))
    }

    /// Asks `source` which mirrors of this datacenter's volumes it stores. With `fence`, it first writes or discards
    /// the bytes in transit.
    async fn mirrors_at(&self, source: &Source, fence: bool) -> Result<Vec<KeptVolume>, String> {
        let (client, caller) = (source.client(), self.local.caller());
        let request = MirrorsRequest { caller, volume: 0, fence };
        let deadline = self.local.config.limits.call_deadline;
        let reply = request_mirrors(client, deadline, request).await;
        let name = &source.peer.name;
        let reply = reply.map_err(|status| {
            format!("{name} must list its mirrors of this datacenter's volumes: {}; start it", reason_of(&status))
        })?;
        if let Some(silent) = reply.mirrors.iter().find(|copy| !copy.live && !copy.absent) {
            return Err(format!(
                "node {} of {name} has volumes of this datacenter but is silent; start the node",
                silent.node
            ));
        }
        kept_volumes(source.id(), &reply.mirrors).map_err(|reason| format!("{name}: {reason}"))
    }

    /// Drives the rebuild of this datacenter, if there is one; never returns.
    pub(super) async fn drive_rebuild(self: Arc<Self>, health: Health) {
        let mut copying = Copying::default();
        loop {
            tokio::time::sleep(ROUND_INTERVAL).await;
            let done = match self.local.rebuild().filter(|_| self.local.control.is_leader()).map(|record| record.stage)
            {
                Some(RebuildStage::Volumes) => self.recover_volumes().await,
                Some(RebuildStage::Copying) => self.finish_rebuild(&mut copying).await,
                Some(RebuildStage::Complete) | None => {
                    copying = Copying::default(); // another leader may shorten a volume meanwhile
                    Ok(())
                }
            };
            self.reporter.note_rebuild(&done);
            health.note(&done);
        }
    }

    /// Reverts the lost writes once all rows are back. Ends the rebuild once all bytes are back too.
    async fn finish_rebuild(&self, copying: &mut Copying) -> Result<(), String> {
        if !self.local.copy_row(PartitionId::CATALOG).as_ref().is_some_and(CopyRow::is_done) {
            return Ok(());
        }
        self.peers.check_members(&self.peers.sources().all())?;
        if !copying.is_reverted && !Planted::LostWritesNotReverted.is_enabled() {
            self.revert_own_writes().await.map_err(|error| format!("can't revert the lost writes yet: {error}"))?;
            copying.is_reverted = true;
        }
        if self.local.control.registry().volumes().iter().any(|volume| self.reporter.is_missing(volume)) {
            return self.give_up_lost_ends(copying).await;
        }
        let behind = self.behind_logs(self.local.own()).await.map_err(|error| error.to_string())?;
        if !behind.is_empty() {
            return Err(behind.join("; "));
        }
        self.local
            .control
            .repairs()
            .advance_rebuild(RebuildStage::Complete)
            .await
            .map_err(|error| error.to_string())?;
        tracing::warn!("the rebuild of this datacenter is complete");
        Ok(())
    }

    /// Shortens the volumes whose longest mirror was lost before it was copied. Their writes are then reverted too.
    /// A length counts only if all nodes that could have more respond, and two looks in a row have found it.
    async fn give_up_lost_ends(&self, copying: &mut Copying) -> Result<(), String> {
        let (looked, before) = copying.last_look.get_or_insert_with(|| (Instant::now(), BTreeMap::new()));
        if looked.elapsed() < SOURCES_INTERVAL {
            return Ok(());
        }
        let (control, earlier) = (&self.local.control, std::mem::take(before));
        *looked = Instant::now();
        let members = self.peers.sources().all().into_iter().filter(|source| !self.peers.is_given_up(source.id()));
        let lists = join_all(members.map(|source| async move { self.mirrors_at(&source, false).await })).await;
        let kept = kept_by_all(lists.into_iter().collect::<Result<Vec<_>, String>>()?.iter().flatten());
        for volume in
            control.volumes().iter().filter(|it| self.reporter.is_missing(it) && control.layouts(it.id).is_none())
        {
            let mirrored = kept.get(&volume.id).map_or(0, |kept| kept.length);
            let copied = volume.replicas().filter_map(|node| self.peers.length_at(node, volume.id));
            let length = copied.fold(mirrored, u64::max);
            let may_grow = control.takeovers().awaits(volume.id) || !volume.replicas().all(|it| control.is_live(it));
            if Some(length) >= volume.sealed_length || may_grow {
                continue;
            }
            if earlier.get(&volume.id) == Some(&length) {
                tracing::error!(volume = %volume.id, length, "the mirror of a volume was lost before it was copied");
                copying.is_reverted = false;
                control.repairs().shorten_volume(volume.id, length).await.map_err(|error| error.to_string())?;
            } else {
                before.insert(volume.id, length);
            }
        }
        Ok(())
    }

    /// Reverts the keys whose newest bytes were lost with the disks of this datacenter.
    async fn revert_own_writes(&self) -> Result<(), ReplicationError> {
        let (own, name) = (self.local.own(), self.local.config.datacenter_name.as_str());
        loop {
            self.await_others(name, own).await?;
            // Clients rename objects here again, so leave out the renames that may still be running.
            let now = self.closing.close_now().await?;
            let known_through = self.full_copy.known_through();
            self.complete_renames_of(name, own, Some((known_through.unwrap_or(now).min(now), now))).await?;
            let lost = self.lost_with_disks(name).await?;
            let (mut after, mut count) = (None::<String>, 0_u64);
            loop {
                let (found, next) = self.search_page(&lost, after.as_ref()).await?;
                count += self.replace_all(own, found).await?;
                after = next;
                if after.is_none() {
                    break;
                }
            }
            if count == 0 {
                return Ok(());
            }
            tracing::error!(count, "writes were lost with the disks; see `meridian dc lost-writes {name}`");
        }
    }
}
