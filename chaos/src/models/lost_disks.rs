//! Simulates a datacenter that restarts after all its disks were lost. There are two simulations. The first checks the
//! decision whether the datacenter starts over with new raft groups (`meridian_topology::judge_lost_disks`). The second
//! checks the exposure while the datacenter recovers (`meridian_replicator::exposed`). The exposure is the amount of
//! data that is reported as at risk.
//!
//! In the second model, every datacenter reports exactly which data it has. No loss may exceed the exposure that was
//! reported just before the loss (promise C12 in docs/rules.md).

use std::collections::{BTreeMap, BTreeSet};

use meridian_env::Random;
use meridian_replicator::{HeldCopies, HoldingReport, RebuildReport, exposed};
use meridian_topology::{Boot, DiskState, LostDisks, judge_lost_disks};
use meridian_types::{DatacenterId, NodeId, PartitionId};

use crate::tally::Tally;
use crate::{Checked, Violation};

/// Each seed boots `BOOTS` datacenters, and checks the exposure of `CLUSTERS` clusters for `STEPS` steps each.
const BOOTS: u32 = 40;
const CLUSTERS: u32 = 10;
const STEPS: u32 = 60;

pub fn run(seed: u64, tally: &mut Tally) -> Checked {
    let mut rng = crate::seeded(seed ^ u64::from(BOOTS) << 32);
    for _ in 0..BOOTS {
        boot(&mut rng, tally)?;
    }
    for _ in 0..CLUSTERS {
        let mut cluster = Cluster::new(&mut rng);
        for _ in 0..STEPS {
            cluster.step(&mut rng, tally);
            cluster.check(tally)?;
            cluster.check_old_report(&mut rng, tally)?;
        }
    }
    Ok(())
}

/// Some disks of a datacenter are lost. One of the affected nodes boots while some other nodes are down.
fn boot(rng: &mut Random, tally: &mut Tally) -> Checked {
    let nodes: BTreeSet<NodeId> = (1..=rng.between(1, 5) as u32).map(NodeId).collect();
    let voters: BTreeSet<NodeId> = nodes.iter().copied().take(3).collect();
    let disks: BTreeMap<NodeId, DiskState> =
        nodes.iter().map(|node| (*node, if rng.chance(800) { DiskState::Unused } else { DiskState::Intact })).collect();
    let Some(node) = disks.iter().find(|(_, disk)| **disk == DiskState::Unused).map(|(node, _)| *node) else {
        return Ok(());
    };
    let responded = disks.iter().filter(|(other, _)| **other != node && rng.chance(800));
    let responded = responded.map(|(other, disk)| (*other, *disk)).collect();
    let boot = Boot { node, disk: DiskState::Unused, voters: &voters, nodes: &nodes };
    if judge_lost_disks(boot, &responded) == LostDisks::All {
        tally.add("disk: a datacenter lost all disks", 1);
        tally.add("C2 a datacenter with a disk left is not initialised again", 1);
        if let Some((left, _)) = disks.iter().find(|(_, disk)| **disk == DiskState::Intact) {
            let what = format!("the datacenter is bootstrapped again, but node {left} still has its disk: {disks:?}");
            return Err(Violation::new("C2 (one-founding-again)", what));
        }
    }
    Ok(())
}

/// One simulated write. It consists of a metadata row and of one byte of data in a volume.
#[derive(Debug, Clone)]
struct Write {
    owner: usize,
    /// The position in the owner's log.
    sequence: u64,
    /// The datacenters that have to mirror the byte.
    mirrors: BTreeSet<usize>,
    /// The datacenters that have the row (`rows`) and the byte (`bytes`).
    rows: BTreeSet<usize>,
    bytes: BTreeSet<usize>,
}

impl Write {
    /// Whether a datacenter has all parts of the write that it must store.
    fn is_durable_in(&self, datacenter: usize) -> bool {
        self.rows.contains(&datacenter) && (!self.mirrors.contains(&datacenter) || self.bytes.contains(&datacenter))
    }

    fn is_complete_in(&self, datacenter: usize) -> bool {
        self.rows.contains(&datacenter) && self.bytes.contains(&datacenter)
    }
}

struct Cluster {
    count: usize,
    /// The number of mirrors of each volume.
    mirrors: usize,
    writes: Vec<Write>,
    /// The datacenters that have lost their disks and are recovering their data. The value is true once the datacenter
    /// has registered its volumes again.
    lost: BTreeMap<usize, bool>,
    /// An older report of each datacenter. `check_old_report` assumes that the datacenter has not reported since then.
    reported: BTreeMap<usize, HoldingReport>,
}

fn id(datacenter: usize) -> DatacenterId {
    DatacenterId::new(datacenter as u8 + 1).expect("few datacenters")
}

impl Cluster {
    fn new(rng: &mut Random) -> Self {
        let count = rng.between(2, 4) as usize;
        let mirrors = if rng.chance(500) { count - 1 } else { 1 };
        Self { count, mirrors, writes: Vec::new(), lost: BTreeMap::new(), reported: BTreeMap::new() }
    }

    fn step(&mut self, rng: &mut Random, tally: &mut Tally) {
        let datacenter = rng.index(self.count);
        match rng.below(20) {
            0 if self.lost.is_empty() => self.lose_disks(datacenter, tally),
            1..=3 => {
                if let Some(is_registered) = self.lost.get_mut(&datacenter) {
                    *is_registered = true;
                }
            }
            4..=9 if !self.lost.contains_key(&datacenter) => self.write(datacenter, rng),
            10..=13 => self.copy_row(datacenter),
            _ => self.copy_byte(datacenter, rng),
        }
        let writes = &self.writes;
        self.lost.retain(|lost, is_registered| {
            let mut own = writes.iter().filter(|write| write.owner == *lost);
            !(*is_registered && own.all(|write| write.is_complete_in(*lost)))
        });
    }

    fn write(&mut self, owner: usize, rng: &mut Random) {
        let sequence = 1 + self.writes.iter().filter(|write| write.owner == owner).count() as u64;
        let others: Vec<usize> = (0..self.count).filter(|other| *other != owner).collect();
        let first = rng.index(others.len());
        let mirrors = others.iter().cycle().skip(first).take(self.mirrors).copied().collect();
        let (rows, bytes) = (BTreeSet::from([owner]), BTreeSet::from([owner]));
        self.writes.push(Write { owner, sequence, mirrors, rows, bytes });
    }

    /// Erases all data of a datacenter. A write survives only if another datacenter has both its row and its byte. Each
    /// log is truncated before its first lost write.
    fn lose_disks(&mut self, datacenter: usize, tally: &mut Tally) {
        for write in &mut self.writes {
            write.rows.remove(&datacenter);
            write.bytes.remove(&datacenter);
        }
        let gone = |write: &Write| !(0..self.count).any(|other| write.is_complete_in(other));
        let first_gone = |owner: usize, writes: &[Write]| {
            writes.iter().filter(|write| write.owner == owner && gone(write)).map(|write| write.sequence).min()
        };
        let ends: Vec<Option<u64>> = (0..self.count).map(|owner| first_gone(owner, &self.writes)).collect();
        self.writes.retain(|write| ends[write.owner].is_none_or(|end| write.sequence < end));
        self.lost.insert(datacenter, false);
        tally.add("disk: a datacenter lost all disks", 1);
    }

    /// Copies the next missing row of some log to a datacenter.
    fn copy_row(&mut self, datacenter: usize) {
        if let Some(write) = self.writes.iter_mut().find(|write| !write.rows.contains(&datacenter)) {
            write.rows.insert(datacenter);
        }
    }

    /// Copies one missing byte to a datacenter that must store it. A recovering datacenter receives the bytes of its
    /// own volumes only after it has registered these volumes again.
    fn copy_byte(&mut self, datacenter: usize, rng: &mut Random) {
        let knows_own = self.lost.get(&datacenter) != Some(&false);
        let is_due = |write: &&mut Write| {
            let has_volume = write.mirrors.contains(&datacenter) || (write.owner == datacenter && knows_own);
            has_volume && !write.bytes.contains(&datacenter)
        };
        let due: Vec<&mut Write> = self.writes.iter_mut().filter(is_due).collect();
        if !due.is_empty() {
            let chosen = rng.index(due.len());
            due.into_iter().nth(chosen).expect("one of them").bytes.insert(datacenter);
        }
    }

    /// The report of a datacenter.
    fn report(&self, datacenter: usize) -> HoldingReport {
        let of = |owner: usize| self.writes.iter().filter(move |write| write.owner == owner);
        let partition = PartitionId(0);
        let end = of(datacenter).take_while(|write| write.rows.contains(&datacenter)).count() as u64;
        let is_registered = self.lost.get(&datacenter) != Some(&false);
        let others = || (0..self.count).filter(|other| *other != datacenter);
        let due = |other| of(datacenter).filter(|write| is_registered && write.mirrors.contains(&other)).count() as u64;
        let through = |owner, is_here: fn(&Write, usize) -> bool| {
            let count = of(owner).take_while(|write| is_here(write, datacenter)).count() as u64;
            BTreeMap::from([(partition, count)])
        };
        let copies = |owner| HeldCopies {
            applied: through(owner, |write, here| write.rows.contains(&here)),
            durable: through(owner, Write::is_durable_in),
            mirrored_bytes: of(owner).filter(|write| write.bytes.contains(&datacenter)).count() as u64,
        };
        let mut missing: BTreeMap<BTreeSet<DatacenterId>, u64> = BTreeMap::new();
        for write in of(datacenter).filter(|write| !write.bytes.contains(&datacenter)) {
            *missing.entry(write.mirrors.iter().copied().map(id).collect()).or_default() += 1;
        }
        HoldingReport {
            heads: [(partition, end)].into(),
            volume_bytes: of(datacenter).filter(|_| is_registered).count() as u64,
            mirrored_to: others().map(|other| (id(other), due(other))).collect(),
            unmirrored_bytes: 0,
            sources: others().map(|owner| (id(owner), copies(owner))).collect(),
            rebuild: self.lost.get(&datacenter).map(|is_registered| RebuildReport {
                has_rows: self.writes.iter().all(|write| write.rows.contains(&datacenter)),
                missing: is_registered.then_some(missing),
            }),
        }
    }

    /// Assumes that a random datacenter has not reported for a while. It may have made a write after its last report,
    /// and other datacenters may have received the row of that write. If no other datacenter has both the row and the
    /// byte, the write is at risk. Checks that the exposure counts such writes too.
    fn check_old_report(&mut self, rng: &mut Random, tally: &mut Tally) -> Checked {
        let datacenter = rng.index(self.count);
        if !self.lost.is_empty() {
            self.reported.clear();
            return Ok(());
        }
        // Skip a report that was made before the datacenter had any bytes in its volumes. Such a report does not show
        // which datacenters mirror the later writes.
        if let Some(own) = self.reported.get(&datacenter).filter(|own| own.volume_bytes > 0) {
            let others = || (0..self.count).filter(|other| *other != datacenter);
            let own_writes = self.writes.iter().filter(|write| write.owner == datacenter);
            let known = own_writes.filter(|write| others().any(|other| write.rows.contains(&other)));
            let lost = known.filter(|write| !others().any(|other| write.is_complete_in(other))).count() as u64;
            let reports: Vec<(DatacenterId, HoldingReport)> =
                others().map(|other| (id(other), self.report(other))).collect();
            let reports = reports.iter().map(|(other, report)| (*other, report)).collect();
            let shown = exposed(id(datacenter), own, &reports);
            tally.add("C12 writes after the last report are shown", u64::from(lost > 0));
            if lost > shown.writes_without_copy {
                let what = format!(
                    "other datacenters have the rows of {lost} writes that are complete only in datacenter \
                     {datacenter}, but the status shows {shown:?}"
                );
                return Err(Violation::new("C12 (status-from-destination)", what));
            }
        }
        if rng.chance(200) || !self.reported.contains_key(&datacenter) {
            self.reported.insert(datacenter, self.report(datacenter));
        }
        Ok(())
    }

    /// For each datacenter, counts the writes that would be lost if that datacenter were destroyed now. Checks that the
    /// reported exposure is at least that large.
    fn check(&self, tally: &mut Tally) -> Checked {
        let reports: BTreeMap<DatacenterId, HoldingReport> =
            (0..self.count).map(|datacenter| (id(datacenter), self.report(datacenter))).collect();
        for datacenter in 0..self.count {
            let only_here = self.writes.iter().filter(|write| {
                write.is_complete_in(datacenter)
                    && (0..self.count).all(|other| other == datacenter || !write.is_complete_in(other))
            });
            let lost = only_here.count() as u64;
            let others = reports.iter().filter(|(other, _)| **other != id(datacenter));
            let others = others.map(|(other, report)| (*other, report)).collect();
            let shown = exposed(id(datacenter), &reports[&id(datacenter)], &others);
            if !self.lost.is_empty() {
                tally.add("C12 a lost disk is reported as lost", 1);
            }
            if lost > shown.writes_without_copy + shown.returning_writes {
                let what = format!("{lost} writes are only in datacenter {datacenter}, but status shows {shown:?}");
                return Err(Violation::new("C12 (lost-disks-hold-nothing)", what));
            }
        }
        Ok(())
    }
}
