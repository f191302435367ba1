//! Rebuilds a datacenter that has lost all of its disks and was started again with empty disks ("founded again"). The
//! data comes from the other datacenters.
//!
//! `full_copy` restores the metadata: the rows and the last entries of the log. This module registers the datacenter's
//! volumes again. To find the volumes, it asks every other datacenter for a list of its mirrors. The module also
//! reports what is missing until everything is restored. The nodes then fetch the bytes of their volumes from the
//! mirrors, as for any replica that is missing (`control`).
//!
//! The rebuild then takes the steps of `forgetting` for the lost disks: each key whose newest bytes no datacenter has
//! is reverted to its newest complete version, and is listed as a lost write (`rebuild-is-forget-then-join`).
//!
//! Invariants: until every other datacenter has reported its mirrors, this datacenter creates no volume and refuses
//! requests for its volume list (ids-issued-once, `one-adopter`). The rebuild ends only when every lost row and byte
//! that still exists in another datacenter has been recovered, and every datacenter has all fall-backs. Until
//! then the stable times do not advance (`stable`), so the older versions are not reclaimed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use meridian_control::{KeptVolume, RebuildRecord, RebuildStage, VolumeRecord, VolumeState, kept_by_all};
use meridian_index::{CopyReason, CopyRow};
use meridian_types::{DatacenterId, NodeId, PartitionId, Timestamp};
use meridian_wire::replication::{MirrorsRequest, MissingVolumes, RebuildStatus as RebuildMessage, StatusReply};
use meridian_wire::{Peer, call, fields};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::ReplicationError;
use crate::driver::{Inner, Replication};
use crate::error::reason_of;
use crate::human_format::{short_bytes, short_duration};
use crate::own_logs::kept_volumes;
use crate::peers::sources::Source;

/// How often the rebuild is checked. The check runs on the leader of the control group, which is the raft group that
/// stores the datacenter's nodes and volumes.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of a rebuild. Field names are part of the API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebuildProgress {
    /// When the datacenter was founded again, in milliseconds since the Unix epoch. The value is 0 if the datacenter
    /// has lost a disk and has sent no report since then. In that case it is not yet known whether a rebuild is needed.
    pub since_ms: u64,
    /// The datacenter has registered its volumes again. Until then, the amount of missing data is unknown.
    pub volumes_known: bool,
    /// All metadata is back.
    pub metadata_complete: bool,
    /// The number of bytes of the datacenter's own volumes that exist only in other datacenters.
    pub missing_bytes: u64,
    /// What the rebuild waits for, such as an unreachable datacenter. Empty while the rebuild makes progress.
    pub waits_for: String,
}

/// A datacenter that is being rebuilt. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebuildListing {
    pub datacenter: String,
    #[serde(flatten)]
    pub progress: RebuildProgress,
    /// What has happened, what is missing and what to do.
    pub text: String,
}

impl RebuildProgress {
    /// Reads the progress from a datacenter's own report.
    pub(crate) fn of(status: &RebuildMessage) -> Self {
        Self {
            since_ms: if status.began == 0 { 0 } else { Timestamp::from_raw(status.began).unix_ms() },
            volumes_known: status.volumes_known,
            metadata_complete: status.metadata_complete,
            missing_bytes: status.missing.iter().map(|volumes| volumes.bytes).sum(),
            waits_for: fields::detail(&status.waits_for),
        }
    }

    /// What has happened to `datacenter`, what is at risk and what to do, in one sentence.
    pub fn text(&self, datacenter: &str, now_ms: u64) -> String {
        if self.since_ms == 0 {
            return format!(
                "{datacenter} lost a disk, and has not yet reported which data remains: start all of its nodes; until \
                 then the other datacenters must keep their disks"
            );
        }
        let since = short_duration(now_ms.saturating_sub(self.since_ms));
        let state = match (self.volumes_known, self.metadata_complete) {
            (false, _) => "it is asking the other datacenters which volumes it had".to_owned(),
            (true, false) => {
                format!("copying metadata and {} of its volumes from the others", short_bytes(self.missing_bytes))
            }
            (true, true) => format!("copying {} of its volumes from the others", short_bytes(self.missing_bytes)),
        };
        let next = match self.waits_for.as_str() {
            "" => format!(
                "no action is needed except to keep the other datacenters running; afterwards \
                 `meridian dc lost-writes {datacenter}` lists the writes whose bytes were lost"
            ),
            reason => format!("waiting: {reason}"),
        };
        format!("{datacenter} lost all of its disks, and has been rebuilding for {since}: {state}; {next}")
    }
}

/// What this node has learned during the rebuild. None of this state is durable.
#[derive(Default)]
pub(crate) struct RebuildState {
    waits_for: Mutex<String>,
    /// For each other datacenter, the time up to which it had all logs of this one when the full copy began. Missing if
    /// this node has copied nothing since it started.
    known_through: Mutex<BTreeMap<DatacenterId, Timestamp>>,
    /// Set when a search of all rows has reverted nothing.
    is_reverted: AtomicBool,
}

impl Inner {
    /// The rebuild in progress.
    pub fn rebuild(&self) -> Option<RebuildRecord> {
        self.control.rebuild().filter(|record| record.stage != RebuildStage::Complete)
    }

    /// The reason to refuse a request for the volume list; `None` if the list is complete. An incomplete list must not
    /// be sent, because other datacenters would treat the missing volumes as deleted.
    pub fn unknown_volumes(&self) -> Option<String> {
        let record = self.rebuild().filter(|record| record.stage == RebuildStage::Volumes)?;
        let since = record.began;
        Some(format!("its disks were lost, and it has not recovered its list of volumes yet (since {since})"))
    }

    /// Called when a known node of another datacenter boots with an empty disk. The last report of that datacenter is
    /// then outdated, because the data on that node no longer exists. The report is discarded. If the datacenter does
    /// not respond, then until its next report it counts as having no data, not even its own writes.
    pub fn disk_lost(&self, peer: Peer) {
        let Some(source) = self.sources.get(peer.datacenter) else { return };
        let is_silent = !source.responds();
        let mut reports = self.observed.cached.lock();
        let known = reports.remove(&peer.datacenter);
        if is_silent {
            reports.insert(peer.datacenter, lost_report());
            self.known_copies.forget(peer.datacenter); // limits on data loss must not rely on its lost copies
        }
        if known.is_some_and(|report| report.datacenter != 0) {
            tracing::error!(datacenter = %peer.datacenter, node = %peer.node, "a disk of another datacenter was lost");
        }
    }

    /// What this node knows of the rebuild. A volume counts as missing until the volume's file is complete on the
    /// primary.
    pub fn rebuild_status(&self) -> Option<RebuildMessage> {
        let record = self.rebuild()?;
        let mut missing: BTreeMap<BTreeSet<DatacenterId>, u64> = BTreeMap::new();
        let registry = self.control.registry();
        for volume in registry.volumes().iter().filter(|volume| self.is_missing(volume)) {
            let bytes = volume.sealed_length.unwrap_or(0);
            *missing.entry(volume.mirrors.iter().copied().collect()).or_default() += bytes;
        }
        let message = |(mirrors, bytes): (BTreeSet<DatacenterId>, u64)| MissingVolumes {
            mirrors: mirrors.into_iter().map(|id| u32::from(id.get())).collect(),
            bytes,
        };
        Some(RebuildMessage {
            began: record.began.raw(),
            volumes_known: record.stage > RebuildStage::Volumes,
            metadata_complete: !self.is_incomplete(),
            missing: missing.into_iter().map(message).collect(),
            waits_for: fields::detail(&self.rebuilding.waits_for.lock()),
        })
    }

    /// Whether a sealed volume (one that is closed for appends) is still incomplete on its primary. The rebuild
    /// registers recovered volumes as sealed.
    fn is_missing(&self, volume: &VolumeRecord) -> bool {
        let Some(length) = volume.sealed_length.filter(|_| volume.state == VolumeState::Sealed) else { return false };
        !self.is_whole_at(volume.primary, volume, length)
    }

    fn is_whole_at(&self, node: NodeId, volume: &VolumeRecord, length: u64) -> bool {
        if node == self.config.local.node {
            return self.volumes.state(volume.id).is_some_and(|file| file.sealed && file.committed >= length);
        }
        let file = self.siblings.get(node).and_then(|sibling| sibling.volume(volume.id));
        file.is_some_and(|file| file.sealed && file.committed >= length)
    }

    /// Whether a volume has a complete replica in this datacenter. An open volume has one. While a volume is being
    /// sealed, its replicas may turn out to be lost.
    pub fn has_replica(&self, volume: &VolumeRecord) -> bool {
        match volume.sealed_length {
            Some(length) => volume.replicas().any(|node| self.is_whole_at(node, volume, length)),
            None => volume.state != VolumeState::Sealing,
        }
    }

    /// Records how far `source` had the logs of this datacenter when the disks were lost. Call this before any
    /// partition is copied, because a copied partition continues its log.
    pub async fn note_known_through(&self, source: &Source) {
        let through = match self.remains_at(source, self.own()).await {
            Ok(remains) => remains.through,
            Err(reason) => {
                // Do not delay the copy. A time that is too late is safe: it only limits which names are restored.
                tracing::warn!(datacenter = %source.peer.name, reason, "the old names of lost renames stay removed");
                Timestamp::MAX
            }
        };
        self.rebuilding.known_through.lock().entry(source.id()).or_insert(through);
    }

    /// Registers the volumes that the other datacenters mirror.
    async fn recover_volumes(&self) -> Result<(), String> {
        // Query the other datacenters for the member list first, because `node.toml` may be outdated.
        let sources = self.sources.all();
        let learned = join_all(sources.iter().map(|source| self.learn_members_from(source))).await;
        let mut of_members = sources.iter().zip(learned).filter(|(source, _)| !self.is_given_up(source.id()));
        of_members.try_for_each(|(_, learned)| learned)?;
        let members = sources.into_iter().filter(|source| !self.is_given_up(source.id()));
        let lists = join_all(members.map(|source| async move {
            // Once the volumes are sealed, the member's data watermark passes the lost writes. Together with a report
            // from before the loss, that would let the member reclaim the versions that these writes have replaced.
            self.count_as_empty_at(&source).await?;
            self.mirrors_at(&source).await
        }));
        let lists = lists.await.into_iter().collect::<Result<Vec<_>, String>>()?;
        let kept: Vec<KeptVolume> = kept_by_all(lists.iter().flatten()).into_values().collect();
        self.control.adopt_volumes(&kept).await.map_err(|error| error.to_string())?;
        tracing::warn!(volumes = kept.len(), "the volumes of this datacenter are known again");
        self.control.advance_rebuild(RebuildStage::Copying).await.map_err(|error| error.to_string())
    }

    /// Asks `source` which mirrors of this datacenter's volumes it stores.
    async fn mirrors_at(&self, source: &Source) -> Result<Vec<KeptVolume>, String> {
        let (mut client, caller) = (source.client(), self.config.local.caller());
        let request = MirrorsRequest { caller, volume: 0 };
        let deadline = self.config.limits.call_deadline;
        let reply = call(deadline, request, |request| async move { client.list_mirrors(request).await }).await;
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
}

/// A placeholder report for a datacenter that has lost a disk and does not respond.
fn lost_report() -> StatusReply {
    StatusReply { rebuild: Some(RebuildMessage::default()), ..StatusReply::default() }
}

impl Replication {
    /// Drives the rebuild of this datacenter, if there is one; never returns.
    pub async fn rebuild(self) {
        let inner = &self.inner;
        loop {
            tokio::time::sleep(ROUND_INTERVAL).await;
            let done = match inner.rebuild().filter(|_| inner.control.is_leader()).map(|record| record.stage) {
                Some(RebuildStage::Volumes) => inner.recover_volumes().await,
                Some(RebuildStage::Copying) => self.finish_rebuild().await,
                Some(RebuildStage::Complete) | None => Ok(()),
            };
            let mut waits_for = inner.rebuilding.waits_for.lock();
            match done {
                Ok(()) => waits_for.clear(),
                Err(reason) => {
                    if *waits_for != reason {
                        tracing::warn!(reason, "the rebuild of this datacenter is waiting");
                    }
                    *waits_for = reason;
                }
            }
        }
    }

    /// Reverts the lost writes once all rows are back. Ends the rebuild once all bytes are back too.
    async fn finish_rebuild(&self) -> Result<(), String> {
        let inner = &self.inner;
        if !inner.copy_row(PartitionId::CATALOG).as_ref().is_some_and(CopyRow::is_done) {
            return Ok(());
        }
        if !inner.rebuilding.is_reverted.load(Ordering::Relaxed) {
            self.revert_own_writes().await.map_err(|error| format!("can't revert the lost writes yet: {error}"))?;
            inner.rebuilding.is_reverted.store(true, Ordering::Relaxed);
        }
        if inner.control.registry().volumes().iter().any(|volume| inner.is_missing(volume)) {
            return Ok(());
        }
        let behind = self.behind_logs(inner.own()).await.map_err(|error| error.to_string())?;
        if !behind.is_empty() {
            return Err(behind.join("; "));
        }
        inner.control.advance_rebuild(RebuildStage::Complete).await.map_err(|error| error.to_string())?;
        tracing::warn!("the rebuild of this datacenter is complete");
        Ok(())
    }

    /// Reverts the keys whose newest bytes were lost with the disks of this datacenter.
    async fn revert_own_writes(&self) -> Result<(), ReplicationError> {
        let (own, name) = (self.inner.own(), self.inner.config.datacenter_name.as_str());
        loop {
            self.await_others(name, own).await?;
            // Clients rename objects here again, so leave out the renames that may still be running.
            let now = self.inner.close_now().await?;
            let known_through = self.inner.rebuilding.known_through.lock().values().copied().max();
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

/// Combines the reports of two nodes of a datacenter. Data counts as missing if either node reports it as missing.
pub(crate) fn add_rebuild_status(report: &mut StatusReply, theirs: Option<RebuildMessage>) {
    let Some(theirs) = theirs else { return };
    let Some(ours) = &mut report.rebuild else {
        report.rebuild = Some(theirs);
        return;
    };
    ours.volumes_known &= theirs.volumes_known;
    ours.metadata_complete &= theirs.metadata_complete;
    if ours.waits_for.is_empty() {
        ours.waits_for = theirs.waits_for;
    }
    for volumes in theirs.missing {
        match ours.missing.iter_mut().find(|known| known.mirrors == volumes.mirrors) {
            Some(known) => known.bytes = known.bytes.max(volumes.bytes),
            None => ours.missing.push(volumes),
        }
    }
}

impl Replication {
    /// The rebuild of this datacenter after a loss of all disks, as far as this node knows; `None` when there is none.
    pub fn rebuild_progress(&self) -> Option<RebuildProgress> {
        self.inner.rebuild_status().as_ref().map(RebuildProgress::of)
    }

    /// All datacenters that are being rebuilt, according to their last reports.
    pub fn rebuilds(&self) -> Vec<RebuildListing> {
        let inner = &self.inner;
        let reports = inner.observed.cached.lock().clone();
        // Skip the datacenters that were declared lost or forgotten.
        let others = reports.into_iter().filter(|(id, _)| inner.sources.contains(*id));
        let others = others.filter_map(|(id, reply)| Some((id, reply.rebuild?)));
        let all = inner.rebuild_status().map(|status| (inner.own(), status)).into_iter().chain(others);
        let now_ms = inner.clock.wall().unix_ms();
        let listing = |(id, status): (DatacenterId, RebuildMessage)| {
            let (datacenter, progress) = (self.name_of(id), RebuildProgress::of(&status));
            RebuildListing { text: progress.text(&datacenter, now_ms), datacenter, progress }
        };
        all.map(listing).collect()
    }

    /// The reason why this datacenter must make a full copy of all partitions before it serves clients. `None` if no
    /// copy is needed, or if the partitions have already committed the decision to copy.
    pub fn copy_to_begin(&self) -> Option<CopyReason> {
        self.inner.reason_to_copy().filter(|_| !self.is_copy_decided())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(volumes_known: bool, metadata_complete: bool, missing: &[(&[u32], u64)]) -> RebuildMessage {
        let volumes = |(mirrors, bytes): &(&[u32], u64)| MissingVolumes { mirrors: mirrors.to_vec(), bytes: *bytes };
        let missing = missing.iter().map(volumes).collect();
        let began = Timestamp::from_unix_ms(1_800_000_000_000).raw();
        RebuildMessage { began, volumes_known, metadata_complete, missing, waits_for: String::new() }
    }

    #[test]
    fn the_progress_text_says_what_happened_and_what_to_do() {
        let now_ms = 1_800_000_060_000;
        let text = |status: &RebuildMessage| RebuildProgress::of(status).text("dc-a", now_ms);
        let first = text(&status(false, false, &[]));
        assert!(first.starts_with("dc-a lost all of its disks") && first.contains("which volumes it had"), "{first}");
        let copying = text(&status(true, true, &[(&[2], 1 << 30), (&[2, 3], 1 << 30)]));
        assert!(copying.contains("2.0 GiB of its volumes") && copying.contains("keep the other"), "{copying}");
        let waiting = RebuildMessage { waits_for: "dc-b is silent; start it".to_owned(), ..status(false, false, &[]) };
        assert!(text(&waiting).ends_with("waiting: dc-b is silent; start it"));
        let unreported = text(&lost_report().rebuild.unwrap());
        assert!(unreported.starts_with("dc-a lost a disk") && unreported.contains("start all"), "{unreported}");
    }

    #[test]
    fn data_counts_as_missing_if_any_node_reports_it_missing() {
        let mut report = StatusReply::default();
        add_rebuild_status(&mut report, None);
        assert_eq!(report.rebuild, None);
        add_rebuild_status(&mut report, Some(status(true, true, &[(&[2], 5)])));
        add_rebuild_status(&mut report, Some(status(true, false, &[(&[2], 2), (&[3], 1)])));
        let combined = report.rebuild.unwrap();
        assert_eq!(combined, status(true, false, &[(&[2], 5), (&[3], 1)]));
    }
}
