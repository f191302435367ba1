//! Computes what would be lost if a datacenter were destroyed: all data whose only complete copy is in that datacenter.
//!
//! The figures are computed only from reports. A datacenter reports the writes that it has acknowledged. Each
//! destination reports the writes that it has received completely, with both the metadata row and the bytes
//! (status-from-destination). A datacenter that has lost its disks restores its data from the others, and counts as
//! having only the data that it reports as restored. Until the rest is restored, the only copy of a write may be in
//! another datacenter (`lost-disks-hold-nothing`).
//!
//! Invariants: all figures are upper bounds, but they cover only the writes that at least one report mentions; a
//! datacenter without a report counts as having nothing. A datacenter may have acknowledged more writes between its
//! last report and its destruction. So its writes are also counted from the reports of the other datacenters.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{DatacenterId, PartitionId, Planted};

/// For each partition, a sequence number in that partition's log.
pub type Sequences = BTreeMap<PartitionId, u64>;

/// A datacenter's own report.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HoldingReport {
    /// The sequence number of the last entry in each of this datacenter's own logs.
    pub heads: Sequences,
    /// `volume_bytes` counts the bytes of this datacenter's volumes that at least one other datacenter has to mirror.
    /// `mirrored_to` counts the bytes that each of the other datacenters has to mirror.
    pub volume_bytes: u64,
    pub mirrored_to: BTreeMap<DatacenterId, u64>,
    /// Bytes of this datacenter's volumes that no other datacenter has to mirror.
    pub unmirrored_bytes: u64,
    /// This datacenter's copies of data from other datacenters, by source.
    pub sources: BTreeMap<DatacenterId, HeldCopies>,
    /// Set after this datacenter has lost its disks, until it is fully rebuilt.
    pub rebuild: Option<RebuildReport>,
}

/// The copy that a datacenter holds of another datacenter's data.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HeldCopies {
    /// `applied` is the sequence number up to which the datacenter has the rows. `durable` is the sequence number up to
    /// which it also has all bytes that it must mirror for these rows.
    pub applied: Sequences,
    pub durable: Sequences,
    pub mirrored_bytes: u64,
}

/// How much of its own data a datacenter has restored after its disks were lost.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RebuildReport {
    /// All rows are restored, and so is the datacenter's log.
    pub has_rows: bool,
    /// The bytes of the datacenter's volumes that are not restored yet, grouped by the set of datacenters that mirror
    /// them. `None` until the volumes are registered again. Until then, the datacenter may be missing all bytes that
    /// the other datacenters mirror.
    pub missing: Option<BTreeMap<BTreeSet<DatacenterId>, u64>>,
}

/// The figures for one datacenter.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Exposed {
    /// Acknowledged writes that have no complete copy in another datacenter.
    pub writes_without_copy: u64,
    /// For each other datacenter, the bytes that it has to mirror from this datacenter and has not received yet.
    pub missing_bytes: Vec<(DatacenterId, u64)>,
    pub unmirrored_bytes: u64,
    /// The writes and bytes that came from datacenters whose disks were lost, and that now exist only in this
    /// datacenter.
    pub returning_writes: u64,
    pub returning_bytes: u64,
}

/// Computes what would be lost if the datacenter `id` were destroyed. `own` is the report of that datacenter, and
/// `others` are the reports of all other members.
pub fn exposed(id: DatacenterId, own: &HoldingReport, others: &BTreeMap<DatacenterId, &HoldingReport>) -> Exposed {
    let nothing = HeldCopies::default();
    let copies: Vec<(DatacenterId, &HeldCopies)> =
        others.iter().map(|(other, report)| (*other, report.sources.get(&id).unwrap_or(&nothing))).collect();
    let shall_have = |other: &DatacenterId| own.mirrored_to.get(other).copied().unwrap_or(0);
    // A destination's `durable` position covers only the bytes that this destination has to mirror. If every
    // destination mirrors every volume, a write is complete elsewhere once any of these positions has reached it.
    // Otherwise it is unknown which destination mirrors the write's bytes, so all of the positions must have reached
    // the write.
    let is_uniform = copies.iter().all(|(other, _)| shall_have(other) == own.volume_bytes);
    let whole = |partition: &PartitionId| {
        let sequences = copies.iter().map(|(_, copies)| copies.durable.get(partition).copied().unwrap_or(0));
        if is_uniform { sequences.max() } else { sequences.min() }.unwrap_or(0)
    };
    let mut heads = own.heads.clone();
    // A destination may have applied writes that are newer than the report in `own`. The destination may not have the
    // bytes of these writes yet. Raise `heads` so that these writes are counted too.
    let applied = copies.iter().flat_map(|(_, copies)| &copies.applied);
    for (partition, applied) in
        applied.filter(|_| own.rebuild.is_none() && !Planted::RowsAfterReportIgnored.is_enabled())
    {
        let head = heads.entry(*partition).or_default();
        *head = (*head).max(*applied);
    }
    let without_copy = heads.iter().map(|(partition, head)| head.saturating_sub(whole(partition)));
    let mut exposed = Exposed {
        writes_without_copy: without_copy.fold(0, u64::saturating_add),
        missing_bytes: copies
            .iter()
            .map(|(other, copies)| (*other, shall_have(other).saturating_sub(copies.mirrored_bytes)))
            .collect(),
        unmirrored_bytes: own.unmirrored_bytes,
        ..Exposed::default()
    };
    if Planted::LostDisksCounted.is_enabled() {
        return exposed;
    }
    for (lost, report) in others {
        if let (Some(rebuild), Some(here)) = (&report.rebuild, own.sources.get(lost)) {
            let third = others.iter().filter(|(other, _)| *other != lost);
            let third = third.filter_map(|(other, third)| Some((*other, third.sources.get(lost)?))).collect();
            let returning = Returning { here: (id, here), report, rebuild, third };
            exposed.returning_bytes += returning.bytes();
            exposed.returning_writes += returning.writes();
        }
    }
    exposed
}

/// The copy that the datacenter `here` holds of the data of a lost datacenter. A datacenter is called lost if its disks
/// were lost.
struct Returning<'a> {
    here: (DatacenterId, &'a HeldCopies),
    report: &'a HoldingReport,
    rebuild: &'a RebuildReport,
    /// The copies of the same data in all third datacenters, which are neither `here` nor the lost datacenter.
    third: Vec<(DatacenterId, &'a HeldCopies)>,
}

impl Returning<'_> {
    /// Whether `datacenter`, one of `third`, has all bytes that it has to mirror from the lost datacenter.
    fn is_whole_in(&self, datacenter: DatacenterId) -> bool {
        let due = self.report.mirrored_to.get(&datacenter).copied().unwrap_or(0);
        self.third.iter().any(|(other, copies)| *other == datacenter && copies.mirrored_bytes >= due)
    }

    fn bytes(&self) -> u64 {
        let (id, here) = self.here;
        let Some(missing) = &self.rebuild.missing else { return here.mirrored_bytes };
        let only_here = missing.iter().filter(|(mirrors, _)| {
            mirrors.contains(&id) && !mirrors.iter().any(|other| *other != id && self.is_whole_in(*other))
        });
        only_here.map(|(_, bytes)| *bytes).fold(0, u64::saturating_add)
    }

    /// Counts the writes of the lost datacenter that are complete only here. A write is complete elsewhere only if a
    /// single datacenter has both its row and its bytes. There are two such cases: a third datacenter mirrors all
    /// volumes and has the write, or `through_lost` covers the write.
    fn writes(&self) -> u64 {
        let Self { here, report, rebuild, third } = self;
        let due = |other: &DatacenterId| report.mirrored_to.get(other).copied().unwrap_or(0);
        let mirrors_all = |other: &DatacenterId| rebuild.missing.is_some() && due(other) == report.volume_bytes;
        let elsewhere = |partition: &PartitionId| {
            let copies = third.iter().filter(|(other, _)| mirrors_all(other));
            let copies = copies.filter_map(|(_, copies)| copies.durable.get(partition).copied());
            copies.chain([self.through_lost(partition)]).max().unwrap_or(0)
        };
        // Count up to `applied`, not `durable`: `durable` stops at the first incomplete write, but later writes may be
        // complete here.
        let only_here = here.1.applied.iter().map(|(partition, last)| last.saturating_sub(elsewhere(partition)));
        only_here.fold(0, u64::saturating_add)
    }

    /// Returns the sequence number up to which every write that is complete here also has a complete copy
    /// elsewhere. If the lost datacenter has restored the bytes of the write, that copy is in the lost datacenter.
    /// Otherwise the copy must be in a third datacenter that mirrors these bytes. A third datacenter may receive bytes
    /// before their rows, so its copy counts only up to the last log entry that it has applied.
    fn through_lost(&self, partition: &PartitionId) -> u64 {
        let (Some(missing), true) = (&self.rebuild.missing, self.rebuild.has_rows) else { return 0 };
        let id = self.here.0;
        let applied_in = |mirrors: &BTreeSet<DatacenterId>| {
            let whole = self.third.iter().filter(|(other, _)| mirrors.contains(other) && self.is_whole_in(*other));
            whole.filter_map(|(_, copies)| copies.applied.get(partition).copied()).max().unwrap_or(0)
        };
        let missing = missing.iter().filter(|(mirrors, bytes)| **bytes > 0 && mirrors.contains(&id));
        let head = self.report.heads.get(partition).copied().unwrap_or(0);
        missing.map(|(mirrors, _)| applied_in(mirrors)).fold(head, u64::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dc(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    fn at(sequences: [u64; 2]) -> Sequences {
        (0..).map(PartitionId).zip(sequences).collect()
    }

    fn own(mirrored: [u64; 2]) -> HoldingReport {
        let mirrored_to = [2, 3].map(dc).into_iter().zip(mirrored).collect();
        let heads = at([10, 20]);
        HoldingReport { heads, volume_bytes: 1000, mirrored_to, unmirrored_bytes: 5, ..HoldingReport::default() }
    }

    /// The report of a datacenter that holds a copy of the data of `source`.
    fn holder(source: u8, durable: [u64; 2], mirrored_bytes: u64) -> HoldingReport {
        let copies = HeldCopies { applied: at(durable), durable: at(durable), mirrored_bytes };
        HoldingReport { sources: [(dc(source), copies)].into(), ..HoldingReport::default() }
    }

    #[test]
    fn with_full_mirrors_the_most_advanced_destination_determines_exposure() {
        let (b, c) = (holder(1, [7, 20], 600), holder(1, [9, 3], 1000));
        let exposed = exposed(dc(1), &own([1000, 1000]), &[(dc(2), &b), (dc(3), &c)].into());
        assert_eq!(exposed.writes_without_copy, 1);
        assert_eq!(exposed.missing_bytes, [(dc(2), 400), (dc(3), 0)]);
        assert_eq!((exposed.unmirrored_bytes, exposed.returning_writes, exposed.returning_bytes), (5, 0, 0));
    }

    #[test]
    fn with_partial_mirrors_a_write_is_exposed_until_all_destinations_have_it() {
        let (b, c) = (holder(1, [7, 20], 600), holder(1, [9, 3], 0));
        let exposed = exposed(dc(1), &own([1000, 0]), &[(dc(2), &b), (dc(3), &c)].into());
        assert_eq!(exposed.writes_without_copy, 3 + 17);
    }

    #[test]
    fn partial_mirrors_of_equal_size_do_not_count_as_full_mirrors() {
        let (b, c) = (holder(1, [7, 20], 500), holder(1, [9, 3], 500));
        let exposed = exposed(dc(1), &own([500, 500]), &[(dc(2), &b), (dc(3), &c)].into());
        assert_eq!(exposed.writes_without_copy, 3 + 17);
    }

    #[test]
    fn destinations_without_a_report_count_as_empty() {
        let silent = HoldingReport::default();
        let exposed = exposed(dc(1), &own([1000, 1000]), &[(dc(2), &silent), (dc(3), &silent)].into());
        assert_eq!((exposed.writes_without_copy, exposed.missing_bytes[0].1), (30, 1000));
    }

    #[test]
    fn data_from_a_datacenter_with_lost_disks_is_exposed_until_it_is_restored() {
        let (b, c) = (holder(1, [10, 20], 900), holder(1, [10, 15], 700));
        let returning = |lost: &HoldingReport| {
            let exposed = exposed(dc(2), &b, &[(dc(1), lost), (dc(3), &c)].into());
            (exposed.returning_writes, exposed.returning_bytes)
        };
        let mut lost = HoldingReport { rebuild: Some(RebuildReport::default()), ..HoldingReport::default() };
        assert_eq!(returning(&lost), (30, 900), "its volumes are not known yet");

        // The log is restored, but rows and bytes are missing.
        lost.heads = at([10, 20]);
        lost.volume_bytes = 900;
        lost.mirrored_to = [(dc(2), 900), (dc(3), 900)].into();
        let (both, only_b) = (BTreeSet::from([dc(2), dc(3)]), BTreeSet::from([dc(2)]));
        let missing = |has_rows, missing: &[(&BTreeSet<DatacenterId>, u64)]| {
            let missing = missing.iter().map(|(mirrors, bytes)| ((*mirrors).clone(), *bytes)).collect();
            Some(RebuildReport { has_rows, missing: Some(missing) })
        };
        lost.rebuild = missing(false, &[(&both, 900)]);
        assert_eq!(returning(&lost), (5, 900), "dc-c has only a part of the bytes");
        lost.rebuild = missing(true, &[(&both, 0)]);
        assert_eq!(returning(&lost), (0, 0));

        // Each volume has one mirror: a write whose bytes are in dc-b alone is not safe in dc-c.
        lost.mirrored_to = [(dc(2), 900), (dc(3), 700)].into();
        lost.rebuild = missing(true, &[(&only_b, 40)]);
        assert_eq!(returning(&lost), (30, 40));
        lost.rebuild = missing(true, &[]);
        assert_eq!(returning(&lost), (0, 0));
    }

    #[test]
    fn a_row_and_its_bytes_in_different_datacenters_are_not_a_complete_copy() {
        // The lost datacenter has all rows and no bytes; dc-c has all bytes, and its rows lag behind.
        let (b, mut c) = (holder(1, [10, 20], 900), holder(1, [10, 15], 900));
        let mirrors = BTreeSet::from([dc(2), dc(3)]);
        let lost = HoldingReport {
            heads: at([10, 20]),
            volume_bytes: 900,
            mirrored_to: [(dc(2), 900), (dc(3), 900)].into(),
            rebuild: Some(RebuildReport { has_rows: true, missing: Some([(mirrors, 900)].into()) }),
            ..HoldingReport::default()
        };
        let returning = |lost: &HoldingReport, c: &HoldingReport| {
            let exposed = exposed(dc(2), &b, &[(dc(1), lost), (dc(3), c)].into());
            (exposed.returning_writes, exposed.returning_bytes)
        };
        assert_eq!(returning(&lost, &c), (5, 0));
        // The result is the same if the other datacenters mirror only some of the volumes.
        let partial = HoldingReport { volume_bytes: 1000, ..lost.clone() };
        assert_eq!(returning(&partial, &c), (5, 0));
        c = holder(1, [10, 20], 900);
        assert_eq!((returning(&lost, &c), returning(&partial, &c)), ((0, 0), (0, 0)));
    }
}
