//! Models the tree of datacenters, racks and nodes, and decides where to place the copies that a replica code requires.
//! The crate does no I/O.
//!
//! The same type, `Policy`, both selects and validates placements. The crate also has the planners for repair, for
//! moving raft groups and for verifying volumes, and computes what is unreadable without given nodes. It does not
//! track which nodes are alive. Its plans are only proposals. They are committed by the control group, the raft group
//! that stores a datacenter's topology.
//!
//! Invariants: a placement has exactly the copies that its replica code specifies, and is never silently degraded; a
//! refusal names what is missing; the same tree gives the same result everywhere.

mod census;
mod coding;
mod confirmation;
mod conversion;
mod disk_places;
mod disks;
mod error;
mod group_plan;
mod group_splits;
mod groups;
mod policy;
mod recovery;
mod removal;
mod repair;
mod shape;
mod shortage;
mod stopping;
mod survival;
mod tree;
mod twins;
mod verification;
mod voters;

pub use census::{FileCensus, FileHolder, REMOTE_NODE, ReportedFile, ReportedSegment, Shortfall, Tolerated};
pub use coding::{
    RepairLayout, SegmentMove, SegmentNode, SegmentNodes, Tolerance, decode_sources, default_ratio, plan_segment_moves,
    ratio_across, spread,
};
pub use confirmation::{Boot, DiskState, LostDisks, awaited_confirmations, judge_lost_disks};
pub use conversion::{Conversion, ConvertedVolume, place_inside, plan_conversion, rule_at};
pub use disk_places::{DiskPlace, DiskPlaces};
pub use disks::{
    APPEND_ROOM_BYTES, DiskStep, PlannedDisk, PlannedFile, PlannedSegment, append_disks, choose_disk,
    choose_segment_disk, next_segment_disk, plan_disk_move,
};
pub use error::PlacementError;
pub use group_plan::{GroupNode, GroupPlan, GroupStanding, PARTITIONS_CHANGED_MAX, plan_groups};
pub use group_splits::{CORES_PER_GROUP, GroupActivity, plan_splits};
pub use groups::{
    Group, Member, PARTITION_REPLICAS, PARTITION_REPLICAS_MAX, control_voters, control_voters_count, partition_groups,
    partition_replicas_count,
};
pub use policy::{LocalSet, Policy};
pub use recovery::{LogEnd, has_all_commits, has_majority, latest_replica, needs_restart};
pub use removal::{Site, SiteNode, datacenters_no_longer_survived};
pub use repair::{
    Heritage, MirrorStage, RepairBudget, RepairMirror, RepairNode, RepairStage, RepairState, RepairStep, RepairVolume,
    ReplacedFile, RunningCopy, Standing, plan_repair, plan_takeover,
};
pub use shape::{auto_code, check_fit, writes_without_any_node};
pub use shortage::{Missing, Shortage, WantedFiles};
pub use stopping::{SoleBytes, StopEffects, is_confirmed_down, stop_effects};
pub use survival::Survival;
pub use tree::{Datacenter, Node, Rack, Tree};
pub use twins::{PlannedCopies, TwinNeed, choose_twin_disk, count_on_one_drive, plan_twin_step};
pub use verification::{FileToVerify, VerifyRound, VerifyStep};
pub use voters::{GroupName, GroupReport, GroupVoters};
