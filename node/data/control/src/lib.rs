//! The control group is the raft group that manages a datacenter. It stores the registries of nodes and volumes, the
//! leases of needle keys, and the watermarks: the few facts that need consensus before any node acts on them. Gossip
//! tracks which nodes are live, but only this group makes decisions.
//!
//! From the bottom up: `state` defines the rows and commands, `proposing` reaches the raft group, and `placement`
//! chooses nodes. `keys`, `space`, `writable` and `repair` each own one kind of work, and `maintenance` runs it.
//! `control` connects them all.
//!
//! Invariants: a volume accepts no append before its registration is committed (closed-before-watermark); volume ids
//! and needle keys are never issued twice (ids-issued-once); watermarks only move forward; a node is refused if its
//! boot counter (the number of its starts) has decreased, because a decrease means that its disk was restored from an
//! older copy (rollback-detected).

mod config;
mod control;
mod keys;
mod maintenance;
mod placement;
mod proposing;
mod repair;
mod space;
mod state;
mod writable;

pub use config::ControlConfig;
pub use control::Control;
pub use control::membership::{GroupInput, GroupWork};
pub use control::mirrors::Mirroring;
pub use control::recovery::Repairs;
pub use control::recovery::{RepairView, SpaceView};
pub use control::takeovers::Takeovers;
pub use control::volumes::KEYS_IN_ROW_MAX;
pub use placement::PLACEMENT_FREE_BYTES_MIN;
pub use placement::codes::{Codes, ConfiguredCode, WantedCopies};
pub use placement::datacenters::{KnownDatacenters, MirrorPlan};
pub use placement::liveness::Liveness;
pub use repair::MissingLimits;
pub use repair::round::RepairRound;
pub use repair::takeover::{MirroredVolume, Verdict};
pub use state::changes::RegistryCursor;
pub use state::cluster_map::{DatacenterMap, MapNode, NodeAddresses, NodeState, cluster_maps};
pub use state::command::{
    Command, KEYS_IN_LEASE_MAX, MIRRORS_IN_COMMAND_MAX, MirrorSet, RaisedCode, Refusal, Response,
};
pub use state::dropped_volumes::EmptyVolume;
pub use state::error::ControlError;
pub use state::expiring_volumes::{TTL_MS_MAX, TTLS_MAX, VolumeExpiry};
pub use state::group_restart::{
    GroupRestart, MAP_VERSIONS_SKIPPED, RecoveryRecord, RestartedControl, SurvivingFile, renewed_incarnation,
    take_restarted_map,
};
pub use state::kept_volumes::{KeptVolume, kept_by_all};
pub use state::layout_rows::{LayoutChange, NodeDisks};
pub use state::machine::ControlMachine;
pub use state::rebuild::{RebuildRecord, RebuildStage, Renewal, rebuild_record};
pub use state::records::{
    ControlState, HELD_REASON_LENGTH_MAX, HealthRecord, MirrorRecord, NodeInfo, NodeRecord, NodeReport, PeerRecord,
    VolumeRecord, VolumeState, WatermarkReport,
};
pub use state::registry::VolumeRegistry;
pub use state::renewal::{RememberedBoot, feature_level, remembered_boot, remembered_incarnation, remembered_session};
pub use state::repair_rows::{CopyRecord, RepairSettings, ReplacedFile, SealedMirror};
pub use writable::VOLUMES_OPEN_TARGET;
pub use writable::committed_lengths::CommittedLengths;
