//! The control group is the raft group that manages a datacenter. It stores the registries of nodes and volumes, the
//! leases of needle keys, and the watermarks. A needle is one blob in a volume, and a lease reserves a range of needle
//! keys for one node. A watermark is the time up to which this datacenter has all changes of another datacenter.
//!
//! The group stores the few facts of a datacenter that need consensus before any node acts on them. It does not store
//! object metadata (see `meta`) or object bytes (see `volume`). Gossip tracks which nodes are live, but only this group
//! makes decisions.
//!
//! Invariants: a volume accepts no append before its registration is committed (closed-before-watermark); volume ids
//! and needle keys are never issued twice (ids-issued-once); watermarks only move forward; a node is refused if its
//! boot counter (the number of its starts) has decreased, because a decrease means that its disk was restored from an
//! older copy (rollback-detected).

mod changes;
mod cluster_map;
mod command;
mod committed_lengths;
mod datacenters;
mod directory;
mod dropped_volumes;
mod error;
mod expiring_volumes;
mod group_restart;
mod kept_volumes;
mod keys;
mod liveness;
mod local_repair;
mod machine;
mod membership;
mod mirror_sets;
mod mirrors;
mod missing_nodes;
mod placement_view;
mod proposing;
mod rebuild;
mod records;
mod registry;
mod renewal;
mod repair;
mod repair_round;
mod repair_rows;
mod shell;
mod space;
mod watermarks;
mod writable;

pub use cluster_map::{DatacenterMap, GroupMap, MapNode, NodeAddresses, NodeState, PartitionMembers, cluster_maps};
pub use command::{Command, KEYS_IN_LEASE_MAX, MIRRORS_IN_COMMAND_MAX, Refusal, Response};
pub use committed_lengths::CommittedLengths;
pub use datacenters::KnownDatacenters;
pub use dropped_volumes::EmptyVolume;
pub use error::ControlError;
pub use expiring_volumes::{TTL_MS_MAX, TTLS_MAX, VolumeExpiry};
pub use group_restart::{GroupRestart, MAP_VERSIONS_SKIPPED, RestartedControl};
pub use kept_volumes::{KeptVolume, kept_by_all};
pub use liveness::Liveness;
pub use machine::{ControlMachine, PlantedControl};
pub use membership::GroupWork;
pub use placement_view::PLACEMENT_FREE_BYTES_MIN;
pub use rebuild::{RebuildRecord, RebuildStage, Renewal, rebuild_record};
pub use records::{
    ControlState, HELD_REASON_LENGTH_MAX, MirrorRecord, NodeInfo, NodeRecord, NodeReport, PeerRecord, VolumeRecord,
    VolumeState, WatermarkReport,
};
pub use registry::VolumeRegistry;
pub use renewal::{RememberedBoot, feature_level, remembered_boot, remembered_incarnation};
pub use repair::MissingLimits;
pub use repair_round::RepairRound;
pub use repair_rows::{CopyRecord, RepairSettings, ReplacedFile, SealedMirror};
pub use shell::{Control, ControlConfig, KEYS_IN_ROW_MAX, RepairView, SpaceView, WAIT_MS_MAX_DEFAULT};
pub use writable::VOLUMES_OPEN_TARGET;
