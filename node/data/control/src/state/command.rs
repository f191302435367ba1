//! The commands of the control group, and the responses that its state machine returns from `apply`. The control group
//! is the raft group that stores a datacenter's nodes and its list of volumes (the registry). See
//! docs/formats/control.md.
//!
//! An encoded command is the payload of a raft entry, so its encoding is stored on disk. Each command is safe to retry
//! after an unknown outcome. A repeated `RegisterNode` is recognized by its `session` id, and a repeated seal of a
//! volume by its epoch. A repeated key lease leaves an unused range of keys, and a repeated volume creation leaves an
//! unused volume. All other commands only move the state forward.
//!
//! Invariants: variants are only ever added at the end; a command contains everything that `apply` needs.

use bytes::Bytes;
use meridian_topology::GroupPlan;
use meridian_types::encoding::{AtLevel, VariantSince};
use meridian_types::{
    DatacenterId, Epoch, FeatureLevel, Incarnation, NeedleKey, NodeId, RecordError, RecordKind, ReplicaCode, RequestId,
    Timestamp, VolumeId, decode_record, encode_record,
};
use serde::{Deserialize, Serialize};

use super::cluster_map::{DatacenterMap, NodeAddresses, NodeState};
use super::layout_rows::{LayoutChange, NodeDisks};
use super::rebuild::RebuildStage;
use super::records::HealthRecord;
use super::records::{NodeInfo, NodeRecord, NodeReport, PeerRecord, VolumeRecord, VolumeState};
use super::repair_rows::{CopyRecord, RepairSettings};

/// A change of the control group's state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Registers a node that has started. `boot_counter` is the number of times that the node has started. It must be
    /// greater than at the node's previous registration, unless the command is a retry with the same session and
    /// counter (rollback-detected).
    RegisterNode { node: NodeId, info: NodeInfo, gossip: String, boot_counter: u64, session: RequestId },
    /// Records the boot counter of a node of another datacenter. Refused if the counter has decreased within one
    /// incarnation (rollback-detected). A datacenter begins a new incarnation after its disks were lost or restored
    /// from an older copy.
    RegisterPeer(PeerRecord),
    /// Reserves the next `count` needle keys for `node`. A needle is one record in a volume. Its key is never issued
    /// again (ids-issued-once).
    LeaseKeys { node: NodeId, count: u64 },
    /// Registers a volume under the next id (ids-issued-once). `created` is the proposer's timestamp. The command is
    /// refused unless `created` is above the registry's closed timestamp, which is explained at `CloseRegistry`
    /// (closed-before-watermark).
    CreateVolume {
        code: ReplicaCode,
        primary: NodeId,
        secondaries: Vec<NodeId>,
        mirrors: Vec<DatacenterId>,
        created: Timestamp,
        /// The time to live of the volume's blobs, if they expire.
        ttl_ms: Option<u64>,
        /// See `VolumeRecord::is_default`.
        is_default: bool,
    },
    /// The volume's files were created. From now on the volume may accept appends, and a missing file means that a
    /// replica was lost.
    OpenVolume { volume: VolumeId },
    /// Begins to seal the volume, which closes it for appends. The volume is fenced: its epoch is incremented, and no
    /// append with the old `epoch` is acknowledged any more (seal-keeps-acknowledged). Repeating the same command
    /// changes nothing.
    BeginSeal { volume: VolumeId, epoch: Epoch },
    /// Sets the final length of the volume. A replica is complete if it has lost no acknowledged bytes. Every complete
    /// replica that replied to the seal in `epoch` has at least `length` bytes.
    FinishSeal { volume: VolumeId, epoch: Epoch, length: u64 },
    /// Raises the registry's closed timestamp to `at`. This is a promise that no further volume is created with a
    /// timestamp at or below `at` (closed-before-watermark).
    CloseRegistry { at: Timestamp },
    /// Reports one node's replication progress for all source datacenters. `partitions` is the cluster's number of
    /// partitions. `close` closes the registry like `CloseRegistry`. The progress is a watermark: the time up to which
    /// all writes of a source have arrived. The watermark of this datacenter is the minimum over its nodes and
    /// partitions (closed-before-watermark).
    Report { node: NodeId, partitions: u16, reports: Vec<NodeReport>, close: Option<Timestamp> },
    /// Assigns mirrors of other datacenters' volumes to a node. A mirror that is already assigned stays on its node.
    AssignMirrors { volumes: Vec<VolumeId>, node: NodeId },
    /// Stops or resumes the placement of new volumes on a node.
    DrainNode { node: NodeId, draining: bool },
    /// The disks of this datacenter were restored from an older copy (ids-issued-once, rollback-detected). The volumes
    /// of `node` that could still accept appends are fenced and will be sealed. The counters for volume ids and needle
    /// keys jump far ahead, past any value that may have been issued after the copy was made. Takes effect once per
    /// incarnation.
    Renew { node: NodeId, incarnation: Incarnation },
    /// Reassigns the listed mirrors to the node `to`, because their node `from` is gone. Mirrors on other nodes are
    /// skipped. The replication progress of `to` is reset to zero, because it does not have these mirrors yet.
    MoveMirrors { volumes: Vec<VolumeId>, from: NodeId, to: NodeId },
    /// Seals a volume that is still `Creating`. The volume never accepted an append, so its final length is the size of
    /// its header. The command is needed if some replicas failed to create their files, or if the node that was
    /// creating the volume is gone.
    AbandonVolume { volume: VolumeId },
    /// Records that every node supports the feature level `to`. From now on, the command and row formats of that level
    /// may be used, and a node with a lower level refuses to start.
    RaiseFeatureLevel { to: FeatureLevel },
    /// Begins to copy a sealed volume to another node. Refused if the volume's replicas have changed since the copy was
    /// planned.
    BeginCopy(CopyRecord),
    /// The copy on node `to` is complete. It replaces the replica that `BeginCopy` named in `replaces`.
    FinishCopy { volume: VolumeId, to: NodeId },
    /// Cancels a copy. The partial file is deleted.
    CancelCopy { volume: VolumeId, to: NodeId },
    /// Allows a node to delete its volume files that were replaced by copies on other nodes.
    DropFiles { node: NodeId, volumes: Vec<VolumeId> },
    /// The node has deleted the files that `DropFiles` named.
    FilesDropped { node: NodeId, volumes: Vec<VolumeId> },
    /// These mirrors of sealed volumes are complete on the node.
    CompleteMirrors { node: NodeId, volumes: Vec<VolumeId> },
    /// The node will never return. Its data is repaired from other copies.
    LoseNode { node: NodeId },
    /// Pauses repair, or lets it continue.
    SetRepair(RepairSettings),
    /// The node has no live needle in these sealed volumes. A volume is dropped when all of its replicas have reported
    /// this.
    ReportEmpty { node: NodeId, volumes: Vec<VolumeId> },
    /// These volumes were dropped by the datacenters that own them, so `node` deletes its mirrors.
    DropMirrors { node: NodeId, volumes: Vec<VolumeId> },
    /// Stores the first cluster map (the nodes and the members of the raft groups) of this datacenter, or a newer map
    /// of another datacenter.
    LearnMap(DatacenterMap),
    /// Adds a node to the map, under an id that was never used.
    AddNode(NodeAddresses),
    /// Marks a node as leaving, marks it as no longer leaving, or removes a node that is no longer needed.
    SetNodeState { node: NodeId, state: NodeState },
    /// Sets the voters of the raft groups. `version` is the version of the cluster map when the change was planned. The
    /// command is refused if the map has changed since.
    SetGroups { version: u64, groups: GroupPlan },
    /// Drops each listed volume whose blobs have all expired by the time `at`.
    DropExpired { volumes: Vec<VolumeId>, at: Timestamp },
    /// All disks of this datacenter were lost, and its raft groups were created again. The counters for volume ids and
    /// needle keys jump past any value that an earlier incarnation can have issued. No volume is created until this
    /// datacenter knows which of its old volumes have mirrors in other datacenters. Takes effect once per incarnation.
    BootstrapAgain { incarnation: Incarnation, began: Timestamp },
    /// Registers volumes that survive only as mirrors in other datacenters. Each is sealed at the length of its longest
    /// mirror. Refused once the rebuild has passed `RebuildStage::Volumes`.
    AdoptVolumes { volumes: Vec<VolumeRecord> },
    /// The rebuild that `BootstrapAgain` began has reached this stage. The stage never goes back.
    AdvanceRebuild { incarnation: Incarnation, to: RebuildStage },
    /// Sets, for each listed volume, the datacenters that mirror it.
    SetMirrors { volumes: Vec<MirrorSet> },
    /// Changes the layouts of up to `MIRRORS_IN_COMMAND_MAX` volumes of any datacenter.
    Layouts(Vec<(VolumeId, LayoutChange)>),
    /// Records how many segments of one layout a node can put on different disks.
    ReportDisks(NodeDisks),
    /// An operator wants the space of all data back that was deleted before `at`.
    Compact { at: Timestamp },
    /// Replaces the record of health checks, if the stored one has the previous revision.
    SetHealth(HealthRecord),
    /// The renames and chunks were checked after the recovery with this incarnation. See `RecoveryRecord`.
    EndRecovery { incarnation: Incarnation, shared_volumes: std::collections::BTreeSet<VolumeId> },
    /// No other datacenter has a file of these dropped volumes any more, so their records become ranges of ids.
    MergeDropped { volumes: Vec<VolumeId> },
    /// The mirror that an adopted volume was being copied from is lost. It now ends at `length`, where its longest
    /// remaining file does.
    ShortenVolume { volume: VolumeId, length: u64 },
    /// Buckets with bytes in these volumes have got other replica codes.
    RaiseCodes(#[serde(serialize_with = "VariantSince::<2>::serialize")] Vec<RaisedCode>),
    /// A volume was sealed without its lost replicas. It now ends at `length`, where a file that `node` has inherited
    /// does. Refused if the volume has any other copy.
    ExtendVolume {
        #[serde(serialize_with = "VariantSince::<2>::serialize")]
        volume: VolumeId,
        node: NodeId,
        length: u64,
    },
}

/// More copies for a volume. See `VolumeRecord`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaisedCode {
    pub volume: VolumeId,
    /// Raises `least_code`.
    pub least: ReplicaCode,
    pub is_default: bool,
}

/// The other datacenters of a volume. See `VolumeRecord`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorSet {
    pub volume: VolumeId,
    /// Raises the first digit of its replica code, if it is sealed.
    pub asked: u8,
    pub mirrors: Vec<DatacenterId>,
    pub filling: Vec<DatacenterId>,
}

/// The result of applying a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The datacenter's boot counter, raised by the registration.
    NodeRegistered {
        boot_counter: u64,
    },
    PeerRegistered(PeerRecord),
    /// A lease of `count` consecutive needle keys, starting at `first`.
    Keys {
        first: NeedleKey,
        count: u64,
    },
    /// The volume's record after the command.
    Volume(VolumeRecord),
    /// The registry's closed timestamp, at least the requested one.
    Closed(Timestamp),
    Reported,
    Refused(Refusal),
    MirrorsAssigned,
    /// The node's record after the command.
    Node(NodeRecord),
    Renewed,
    FeatureLevelRaised,
    /// A repair command took effect, now or earlier.
    RepairCommitted,
    /// The id of a node that was added.
    NodeAdded(NodeId),
}

/// Why `apply` refused a command; nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    BootCounterWentBack {
        registered: u64,
    },
    PeerWentBack {
        registered: u64,
    },
    /// The proposer must retry with a stamp above this (closed-before-watermark).
    Restamp {
        above: Timestamp,
    },
    NoSuchNode(NodeId),
    NoSuchVolume,
    StaleEpoch {
        current: Epoch,
    },
    WrongState(VolumeState),
    /// The copies of the volume are invalid: a node or datacenter is listed twice, the primary is also a secondary,
    /// this datacenter is listed as a mirror, or the number of copies does not match the replica code.
    WrongCopies,
    IdsExhausted,
    /// The lease requests zero keys, or more than `KEYS_IN_LEASE_MAX`.
    LeaseSize,
    /// The command names this datacenter as the source of a watermark or a mirror.
    OwnWatermark,
    /// More volumes in one command than `MIRRORS_IN_COMMAND_MAX`.
    TooManyMirrors,
    /// The replicas or the cluster map have changed since the command was planned, or the target node of a copy accepts
    /// no copies.
    StalePlan,
    /// The node was removed permanently.
    NodeRemoved,
    /// This datacenter has no cluster map yet.
    NoMap,
    /// Another node has or had this name.
    NameTaken,
    /// Volumes already exist for too many different TTLs, or the requested TTL is too long.
    TooManyTtls,
    /// All disks of this datacenter were lost, and the control group does not know yet which volumes existed.
    Rebuilding,
}

/// Maximum number of volumes in one command.
pub const MIRRORS_IN_COMMAND_MAX: usize = 1024;
/// Maximum number of needle keys in one lease.
pub const KEYS_IN_LEASE_MAX: u64 = 1 << 20;

impl Command {
    /// The encoding that every node understands.
    pub fn encode(&self) -> Bytes {
        self.encode_at(FeatureLevel::FIRST)
    }

    /// The encoding for a datacenter in which this feature level is in force.
    pub fn encode_at(&self, in_force: FeatureLevel) -> Bytes {
        encode_record(RecordKind::ControlCommand, &(AtLevel(in_force), self)).into()
    }

    /// # Errors
    /// `RecordError` when the bytes are damaged, or belong to a higher feature level than `understood`.
    pub fn decode(bytes: &[u8], understood: FeatureLevel) -> Result<Self, RecordError> {
        let kind = RecordKind::ControlCommand;
        let (AtLevel(level), command) = decode_record(kind, bytes)?;
        if level > understood {
            return Err(RecordError::Version { kind, found: level.as_byte(), known: understood });
        }
        Ok(command)
    }
}

impl Response {
    pub fn encode(&self) -> Bytes {
        encode_record(RecordKind::Response, self).into()
    }

    /// # Errors
    /// `RecordError` when the bytes are damaged or of a newer version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        decode_record(RecordKind::Response, bytes)
    }
}
