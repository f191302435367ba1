//! Computes what would be lost if a datacenter were destroyed. The result has two figures: the number of the
//! datacenter's acknowledged writes that no other datacenter has received completely, and the number of the
//! datacenter's bytes that are not stored elsewhere.
//!
//! The log positions in the reports never move back, so they don't show that a copy has been lost again. `sole_copies`
//! adds what the reported files show (`count-what-exists`).
//!
//! Both figures are computed from status reports alone. The datacenter's own report says what it has acknowledged. The
//! report of each destination says what has arrived there completely (status-from-destination). This module does no
//! I/O. Invariants: both figures are upper bounds, but cover only writes acknowledged before the datacenter made its
//! report; a destination without a report is assumed to have nothing.

use std::collections::BTreeMap;

use meridian_replicator::{Exposed, HeldCopies, HoldingReport, RebuildReport, Sequences};
use meridian_topology::FileCensus;
use meridian_types::{DatacenterId, PartitionId, Planted};
use meridian_wire::replication::{DatacenterBytes, PartitionSequence, RebuildStatus, SourceStatus, StatusReply};

/// Counts the entries and bytes of `source` that `destination` is missing. The counts are computed from the reports of
/// the two datacenters. Used when the destination is unreachable.
pub(crate) fn backlog_of(destination: &StatusReply, source: &StatusReply, to: DatacenterId) -> (u64, u64) {
    let known = destination.sources.iter().find(|known| known.source == source.datacenter).cloned().unwrap_or_default();
    let entries = source.heads.iter().map(|head| {
        let whole = known.durable.iter().find(|at| at.partition == head.partition).map_or(0, |at| at.sequence);
        head.sequence.saturating_sub(whole)
    });
    let shall_have = source.mirrored_to.iter().find(|known| known.datacenter == u32::from(to.get()));
    let bytes = shall_have.map_or(0, |known| known.bytes).saturating_sub(known.mirrored_bytes);
    (entries.fold(0, u64::saturating_add), bytes)
}

/// Computes what would be lost if the datacenter `id` were destroyed. `own` is the report of that datacenter, and
/// `others` are the reports of the other members.
pub(crate) fn exposed(id: DatacenterId, own: &StatusReply, others: &BTreeMap<DatacenterId, &StatusReply>) -> Exposed {
    let reports: BTreeMap<DatacenterId, HoldingReport> =
        others.iter().map(|(other, reply)| (*other, holding(reply))).collect();
    meridian_replicator::exposed(id, &holding(own), &reports.iter().map(|(other, report)| (*other, report)).collect())
}

/// What can be read only in one datacenter, according to the reported files.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct SoleCopies {
    pub bytes: u64,
    /// The part of `bytes` that is in volumes of which another datacenter has lost its copy.
    pub lost_copy_bytes: u64,
    /// An upper bound for the writes with such bytes that `exposed` does not count.
    pub further_writes: u64,
}

/// Computes what can be read only in the datacenter `id`. `reports` are those of all members.
pub(crate) fn sole_copies(
    id: DatacenterId,
    census: &FileCensus,
    reports: &BTreeMap<DatacenterId, &StatusReply>,
) -> SoleCopies {
    let mut sole = SoleCopies::default();
    for shortfall in census.only_on(|holder| holder.datacenter == id) {
        let owner = reports.get(&shortfall.volume.datacenter());
        if Planted::LostCopyCounted.is_enabled() || (owner.is_none() && Planted::InheritedMirrorsIgnored.is_enabled()) {
            continue;
        }
        sole.bytes = sole.bytes.saturating_add(shortfall.bytes);
        if owner.is_some_and(|owner| owner.rebuild.is_some()) {
            continue; // counted as returning
        }
        // A forgotten owner has lost all of its copies, and its writes are in no member's log.
        if shortfall.has_lost_copy || owner.is_none() {
            sole.lost_copy_bytes = sole.lost_copy_bytes.saturating_add(shortfall.bytes);
            sole.further_writes = sole.further_writes.saturating_add(shortfall.needles);
        }
    }
    sole
}

/// Extracts from a report what the reporting datacenter stores: its own data, and its copies of other datacenters'
/// data.
fn holding(reply: &StatusReply) -> HoldingReport {
    let bytes = |to: &DatacenterBytes| Some((id_of(to.datacenter)?, to.bytes));
    let mirrored_to: BTreeMap<DatacenterId, u64> = reply.mirrored_to.iter().filter_map(bytes).collect();
    let copies = |source: &SourceStatus| {
        let (applied, durable) = (sequences(&source.applied), sequences(&source.durable));
        Some((id_of(source.source)?, HeldCopies { applied, durable, mirrored_bytes: source.mirrored_bytes }))
    };
    HoldingReport {
        heads: sequences(&reply.heads),
        volume_bytes: reply.volume_bytes,
        mirrored_to,
        unmirrored_bytes: reply.unmirrored_bytes,
        sources: reply.sources.iter().filter_map(copies).collect(),
        rebuild: reply.rebuild.as_ref().map(rebuild_of),
    }
}

fn rebuild_of(status: &RebuildStatus) -> RebuildReport {
    let missing = status.missing.iter();
    let missing =
        missing.map(|volumes| (volumes.mirrors.iter().copied().filter_map(id_of).collect(), volumes.bytes)).collect();
    RebuildReport { has_rows: status.metadata_complete, missing: status.volumes_known.then_some(missing) }
}

fn id_of(datacenter: u32) -> Option<DatacenterId> {
    u8::try_from(datacenter).ok().and_then(|id| DatacenterId::new(id).ok())
}

fn sequences(sequences: &[PartitionSequence]) -> Sequences {
    sequences.iter().map(|at| (PartitionId(at.partition as u16), at.sequence)).collect()
}

#[cfg(test)]
mod tests {
    use meridian_types::VolumeId;
    use meridian_wire::replication::{MissingVolumes, VolumeFile, VolumeFiles};

    use super::*;
    use crate::peers::numbered_list::encoded;
    use crate::peers::{ReportedFiles, census_of};

    fn dc(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    fn at(sequences: [u64; 2]) -> Vec<PartitionSequence> {
        (0..).zip(sequences).map(|(partition, sequence)| PartitionSequence { partition, sequence }).collect()
    }

    fn own(mirrored: [u64; 2]) -> StatusReply {
        let bytes = |(datacenter, bytes)| DatacenterBytes { datacenter, bytes };
        let mirrored_to = [2, 3].into_iter().zip(mirrored).map(bytes).collect();
        let volume_bytes = mirrored[0].max(mirrored[1]);
        StatusReply {
            datacenter: 1,
            heads: at([10, 20]),
            volume_bytes,
            mirrored_to,
            unmirrored_bytes: 5,
            ..StatusReply::default()
        }
    }

    fn destination(durable: [u64; 2], mirrored_bytes: u64) -> StatusReply {
        let source = SourceStatus {
            source: 1,
            applied: at(durable),
            durable: at(durable),
            mirrored_bytes,
            ..SourceStatus::default()
        };
        StatusReply { sources: vec![source], ..StatusReply::default() }
    }

    #[test]
    fn writes_are_at_risk_again_when_their_mirror_is_lost_or_their_datacenter_is_forgotten() {
        let report = |datacenter, intact_bytes, has_lost_bytes| {
            let volume = VolumeId::new(5, dc(1)).unwrap().get();
            let file = VolumeFile {
                volume,
                node: 1,
                length_bytes: 900,
                intact_bytes,
                needles: 4,
                deletes: 0,
                has_lost_bytes,
                segment: None,
            };
            let files = [(volume, encoded(&VolumeFiles { files: vec![file] }))];
            (StatusReply { datacenter, ..StatusReply::default() }, ReportedFiles::new(files.into()))
        };
        let sole = |id, reports: &[&(StatusReply, ReportedFiles)]| {
            let census =
                census_of(reports.iter().map(|(it, files)| (dc(it.datacenter as u8), it, Some(files)))).unwrap();
            let reports: BTreeMap<_, _> = reports.iter().map(|(it, _)| (dc(it.datacenter as u8), it)).collect();
            let sole = sole_copies(dc(id), &census, &reports);
            (sole.bytes, sole.lost_copy_bytes, sole.further_writes)
        };
        let (owner, whole) = (report(1, 900, false), report(2, 900, false));
        assert_eq!(sole(1, &[&owner, &whole]), (0, 0, 0));
        assert_eq!(sole(1, &[&owner, &report(2, 600, false)]), (300, 0, 0), "the logs count writes in transit");
        assert_eq!(sole(1, &[&owner, &report(2, 0, true)]), (900, 900, 4));
        assert_eq!(sole(2, &[&report(1, 0, true), &whole]), (900, 900, 4));
        assert_eq!(sole(2, &[&whole]), (900, 900, 4));
        assert_eq!(census_of([(dc(1), &own([0, 0]), None)].into_iter()), None, "the report lists no files");
    }

    #[test]
    fn the_exposure_follows_from_the_reports() {
        let (b, c) = (destination([7, 20], 600), destination([9, 3], 1000));
        let exposed = exposed(dc(1), &own([1000, 1000]), &[(dc(2), &b), (dc(3), &c)].into());
        assert_eq!((exposed.writes_without_copy, exposed.unmirrored_bytes), (1, 5));
        assert_eq!(exposed.missing_bytes, [(dc(2), 400), (dc(3), 0)]);
    }

    #[test]
    fn rows_that_arrived_after_the_last_report_are_at_risk() {
        let mut b = destination([10, 20], 1000);
        b.sources[0].applied = at([12, 20]);
        let exposed = exposed(dc(1), &own([1000, 1000]), &[(dc(2), &b), (dc(3), &destination([10, 20], 1000))].into());
        assert_eq!(exposed.writes_without_copy, 2);
    }

    #[test]
    fn the_backlog_of_a_silent_destination_follows_from_its_last_report() {
        assert_eq!(backlog_of(&destination([7, 20], 600), &own([1000, 0]), dc(2)), (3, 400));
        assert_eq!(backlog_of(&StatusReply::default(), &own([1000, 0]), dc(2)), (30, 1000));
    }

    #[test]
    fn data_not_yet_returned_to_a_rebuilt_datacenter_is_at_risk() {
        let (b, mut lost) = (destination([10, 20], 700), StatusReply { datacenter: 1, ..StatusReply::default() });
        let at_risk = |lost: &StatusReply| {
            let exposed = exposed(dc(2), &b, &[(dc(1), lost)].into());
            (exposed.returning_writes, exposed.returning_bytes)
        };
        lost.rebuild = Some(RebuildStatus::default());
        assert_eq!(at_risk(&lost), (30, 700));
        let missing = vec![MissingVolumes { mirrors: vec![2], bytes: 40 }];
        lost.rebuild = Some(RebuildStatus { volumes_known: true, missing, ..RebuildStatus::default() });
        assert_eq!(at_risk(&lost), (30, 40));
        (lost.rebuild, lost.heads) = (None, at([10, 20]));
        assert_eq!(at_risk(&lost), (0, 0));
    }
}
