//! What is still missing in a datacenter that is being rebuilt, for its report and for the operator.

use std::collections::{BTreeMap, BTreeSet};

use meridian_admin_api::{RebuildListing, RebuildProgress};
use meridian_control::{RebuildStage, VolumeRecord, VolumeState};
use meridian_types::{DatacenterId, Timestamp};
use meridian_wire::fields;
use meridian_wire::replication::{MissingVolumes, RebuildStatus as RebuildMessage, StatusReply};

use crate::report::Reporter;

/// Reads the progress from a datacenter's own report.
pub(crate) fn rebuild_progress_of(status: &RebuildMessage) -> RebuildProgress {
    RebuildProgress {
        since_ms: if status.began == 0 { 0 } else { Timestamp::from_raw(status.began).unix_ms() },
        volumes_known: status.volumes_known,
        metadata_complete: status.metadata_complete,
        missing_bytes: status.missing.iter().map(|volumes| volumes.bytes).sum(),
        waits_for: fields::detail(&status.waits_for),
    }
}

impl Reporter {
    /// The rebuild of this datacenter after a loss of all disks, as far as this node knows; `None` when there is none.
    pub fn rebuild_progress(&self) -> Option<RebuildProgress> {
        self.rebuild_status().as_ref().map(rebuild_progress_of)
    }

    /// All datacenters that are being rebuilt, according to their last reports.
    pub fn rebuilds(&self) -> Vec<RebuildListing> {
        let reports = self.peers.reports().clone();
        // Skip the datacenters that were declared lost or forgotten.
        let others = reports.into_iter().filter(|(id, _)| self.peers.sources().contains(*id));
        let others = others.filter_map(|(id, reply)| Some((id, reply.rebuild?)));
        let all = self.rebuild_status().map(|status| (self.local.own(), status)).into_iter().chain(others);
        let now_ms = self.local.clock.wall().unix_ms();
        let listing = |(id, status): (DatacenterId, RebuildMessage)| {
            let (datacenter, progress) = (self.peers.name_of(id), rebuild_progress_of(&status));
            RebuildListing { text: progress.text(&datacenter, now_ms), datacenter, progress }
        };
        all.map(listing).collect()
    }

    /// What this node knows of the rebuild. A volume counts as missing until the volume's file is complete on the
    /// primary.
    pub(crate) fn rebuild_status(&self) -> Option<RebuildMessage> {
        let record = self.local.rebuild()?;
        let mut missing: BTreeMap<BTreeSet<DatacenterId>, u64> = BTreeMap::new();
        let registry = self.local.control.registry();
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
            metadata_complete: !self.full_copy.is_incomplete(),
            missing: missing.into_iter().map(message).collect(),
            waits_for: fields::detail(&self.rebuild_waits_for.lock()),
        })
    }

    /// Whether a sealed volume is still incomplete on its primary. The rebuild registers recovered volumes as sealed.
    pub(crate) fn is_missing(&self, volume: &VolumeRecord) -> bool {
        let Some(length) = volume.sealed_length.filter(|_| volume.state == VolumeState::Sealed) else { return false };
        !self.peers.is_whole_at(volume.primary, volume, length)
    }

    /// Records why the rebuild makes no progress, or that it does.
    pub(crate) fn note_rebuild(&self, outcome: &Result<(), String>) {
        let mut waits_for = self.rebuild_waits_for.lock();
        match outcome {
            Ok(()) => waits_for.clear(),
            Err(reason) => {
                if *waits_for != *reason {
                    tracing::warn!(reason, "the rebuild of this datacenter is waiting");
                }
                waits_for.clone_from(reason);
            }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::reports::lost_report;

    fn status(volumes_known: bool, metadata_complete: bool, missing: &[(&[u32], u64)]) -> RebuildMessage {
        let volumes = |(mirrors, bytes): &(&[u32], u64)| MissingVolumes { mirrors: mirrors.to_vec(), bytes: *bytes };
        let missing = missing.iter().map(volumes).collect();
        let began = Timestamp::from_unix_ms(1_800_000_000_000).raw();
        RebuildMessage { began, volumes_known, metadata_complete, missing, waits_for: String::new() }
    }

    #[test]
    fn the_progress_text_says_what_happened_and_what_to_do() {
        let now_ms = 1_800_000_060_000;
        let text = |status: &RebuildMessage| rebuild_progress_of(status).text("dc-a", now_ms);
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
