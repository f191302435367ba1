//! What an erasure code survives in a datacenter. `meridian plan` and `class show` print it, and a conversion is held
//! if it is less than the replica code survives (never-weaker). It does no I/O.

use std::fmt;

use meridian_types::{NodeId, Ratio, ReplicaCode};

use crate::coding::domains_survived;
use crate::{RepairNode, SegmentNode, Standing, Tolerance, partition_replicas_count};

/// The losses at one time that leave every object readable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Survival {
    pub disks: usize,
    /// Without any command. The metadata needs a majority of each raft group for that.
    pub nodes: usize,
    /// With `meridian repair recover`, which needs one replica of each group.
    pub nodes_with_recovery: usize,
}

impl Survival {
    /// For `segments` of which `parity` may be lost, placed as a conversion does on nodes with so many `disks`. `None`
    /// if there are too few disks.
    pub fn of(segments: usize, parity: usize, disks: &[usize]) -> Option<Self> {
        let node = |disks: &usize| {
            let node = RepairNode { standing: Standing::Live, free_bytes: u64::MAX, ..RepairNode::default() };
            SegmentNode { node, disks: *disks, roomy_disks: *disks, held_bytes: 0 }
        };
        let nodes = (1..).map(NodeId).zip(disks.iter().map(node)).collect();
        let tolerance = Tolerance::new(Ratio::without_parity(1), ReplicaCode::NONE);
        let (places, _) = tolerance.place(&nodes, segments, 0, 0).filter(|(_, shares_disk)| !shares_disk)?;
        let (of_data, replicas) =
            (domains_survived(places.iter(), parity), partition_replicas_count(disks.len(), parity >= 2));
        Some(Self {
            disks: parity,
            nodes: of_data.min((replicas - 1) / 2),
            nodes_with_recovery: of_data.min(replicas - 1),
        })
    }
}

impl fmt::Display for Survival {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counted = |count: usize, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        match (self.nodes, self.disks) {
            (0, disks) => f.write_str(&counted(disks, "disk"))?,
            (nodes, 1) => f.write_str(&counted(nodes, "node"))?,
            (nodes, disks) => write!(f, "{} or {disks} disks", counted(nodes, "node"))?,
        }
        if self.nodes_with_recovery > self.nodes {
            write!(f, "; {} with `repair recover`", counted(self.nodes_with_recovery, "node"))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_survives_what_both_its_segments_and_the_metadata_do() {
        let said = |segments, parity, disks: &[usize]| Survival::of(segments, parity, disks).map(|it| it.to_string());
        assert_eq!(said(14, 4, &[1; 14]).unwrap(), "2 nodes or 4 disks; 4 nodes with `repair recover`");
        assert_eq!(said(6, 2, &[2; 3]).unwrap(), "1 node or 2 disks");
        assert_eq!(said(6, 2, &[4, 1, 1]).unwrap(), "2 disks", "one node has four segments");
        assert_eq!(said(6, 2, &[1; 5]), None);
    }
}
