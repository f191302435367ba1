//! Commands of the control group and the responses of `apply`: docs/formats/control.md.
//!
//! A command's bytes are the raft entry's payload and so are durable. Each command is safe to retry after an unknown
//! outcome. A repeated registration is recognized by its session, and a repeated seal by its epoch. A repeated lease or
//! creation leaves an unused range or volume behind. All other commands only move the state forward.
//!
//! Invariants: variants are only ever added at the end; a command contains everything that `apply` needs.

use bytes::Bytes;
use meridian_types::{
    DatacenterId, Epoch, FeatureLevel, Incarnation, NeedleKey, NodeId, RecordError, RecordKind, ReplicaCode, RequestId,
    Timestamp, VolumeId, decode_record, encode_record,
};
use serde::{Deserialize, Serialize};

use crate::cluster_map::{DatacenterMap, GroupMap, NodeAddresses, NodeState};
use crate::rebuild::RebuildStage;
use crate::{CopyRecord, NodeInfo, NodeRecord, NodeReport, PeerRecord, RepairSettings, VolumeRecord, VolumeState};

const COMMAND_VERSION: u8 = 1;
const RESPONSE_VERSION: u8 = 1;

/// A change of the control group's state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Accepted if the boot counter is above the registered one, or as a retry with the same session and counter
    /// (rollback-detected).
    RegisterNode { node: NodeId, info: NodeInfo, boot_counter: u64, session: RequestId },
    /// Records the boot counter of a node of another datacenter. Refused if the counter has decreased within one
    /// incarnation (rollback-detected).
    RegisterPeer(PeerRecord),
    /// Reserves the next `count` needle keys for `node`. They are never issued again (ids-issued-once).
    LeaseKeys { node: NodeId, count: u64 },
    /// Registers a volume under the next id (ids-issued-once). `created` is the proposer's stamp; refused unless it is
    /// above the registry's closed timestamp (closed-before-watermark).
    CreateVolume {
        code: ReplicaCode,
        primary: NodeId,
        secondaries: Vec<NodeId>,
        mirrors: Vec<DatacenterId>,
        created: Timestamp,
    },
    /// The volume's files were created. From now on the volume may accept appends, and a missing file is a loss.
    OpenVolume { volume: VolumeId },
    /// Fences the volume: no append under `epoch` is acknowledged any more (seal-keeps-acknowledged). Repeating the
    /// command with the resulting epoch changes nothing.
    BeginSeal { volume: VolumeId, epoch: Epoch },
    /// Sets the final length of the volume. Every complete replica of `epoch` that replied has at least `length` bytes.
    FinishSeal { volume: VolumeId, epoch: Epoch, length: u64 },
    /// Promises that no further volume is created with a stamp at or below `at` (closed-before-watermark).
    CloseRegistry { at: Timestamp },
    /// One node's replication progress for all sources; `partitions` is the cluster's number of partitions. `close`
    /// closes the registry like `CloseRegistry`. A datacenter's watermark is the minimum over its nodes and partitions
    /// (closed-before-watermark).
    Report { node: NodeId, partitions: u16, reports: Vec<NodeReport>, close: Option<Timestamp> },
    /// Assigns mirrors of other datacenters' volumes to a node. A mirror that is already assigned stays on its node.
    AssignMirrors { volumes: Vec<VolumeId>, node: NodeId },
    /// Stops or resumes the placement of new volumes on a node.
    DrainNode { node: NodeId, draining: bool },
    /// The disks of this datacenter went back in time (ids-issued-once, rollback-detected). Every volume of `node` that
    /// could accept appends is fenced and will be sealed. Ids and keys continue far above any that may have been issued
    /// in the lost period. Takes effect once per incarnation.
    Renew { node: NodeId, incarnation: Incarnation },
    /// Moves the listed mirrors from the node `from`, which is gone, to `to`. Mirrors on other nodes are skipped. The
    /// replication progress of `to` is reset to zero, because it does not have these mirrors yet.
    MoveMirrors { volumes: Vec<VolumeId>, from: NodeId, to: NodeId },
    /// Seals a volume that is still `Creating` at the end of its header. Such a volume never accepted an append. Either
    /// not all of its nodes created their files, or the node that was to create them is gone.
    AbandonVolume { volume: VolumeId },
    /// Every node understands the versions of commands and rows up to `to`: from now on these versions may be used, and
    /// a node with an older release refuses to start.
    RaiseFeatureLevel { to: FeatureLevel },
    /// Begins a copy of a sealed volume; refused when it was planned on replicas that differ from the current ones.
    BeginCopy(CopyRecord),
    /// The copy is complete: it takes the place of the replica that it was made for.
    FinishCopy { volume: VolumeId, to: NodeId },
    /// Cancels a copy. The partial file is deleted.
    CancelCopy { volume: VolumeId, to: NodeId },
    /// Lets a node delete files that were replaced by files on other nodes.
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
    /// The datacenters of these volumes have dropped them, so `node` deletes its mirrors.
    DropMirrors { node: NodeId, volumes: Vec<VolumeId> },
    /// The first cluster map of this datacenter, or a newer one of another datacenter.
    LearnMap(DatacenterMap),
    /// Adds a node to the map, under an id that was never used.
    AddNode(NodeAddresses),
    /// Marks a node as leaving, cancels that, or removes a node that is no longer needed.
    SetNodeState { node: NodeId, state: NodeState },
    /// Sets the voters of the raft groups; refused unless the map still has the version that the change was planned on.
    SetGroups { version: u64, groups: GroupMap },
    /// As `CreateVolume`, for blobs with this time to live.
    CreateExpiringVolume {
        code: ReplicaCode,
        primary: NodeId,
        secondaries: Vec<NodeId>,
        mirrors: Vec<DatacenterId>,
        created: Timestamp,
        ttl_ms: u64,
    },
    /// Drops those of the volumes whose blobs have all expired at this time.
    DropExpired { volumes: Vec<VolumeId>, at: Timestamp },
    /// All disks of this datacenter were lost, and its groups are new. Ids and keys continue above any that an earlier
    /// incarnation can have issued. No volume is created until the volumes that other datacenters mirror are known.
    /// Takes effect once per incarnation.
    FoundAgain { incarnation: Incarnation, began: Timestamp },
    /// Registers volumes of which only other datacenters have copies, sealed at the length of these copies. Refused
    /// once all volumes are known.
    AdoptVolumes { volumes: Vec<VolumeRecord> },
    /// The rebuild that `FoundAgain` began has reached this stage. The stage never goes back.
    AdvanceRebuild { incarnation: Incarnation, to: RebuildStage },
    /// From now on these datacenters mirror the volumes.
    SetMirrors { volumes: Vec<(VolumeId, Vec<DatacenterId>)> },
}

/// The result of applying a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// The datacenter's boot counter, raised by the registration.
    NodeRegistered {
        boot_counter: u64,
    },
    PeerRegistered(PeerRecord),
    /// `count` keys from `first` on.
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
    /// The replicas or mirrors contain a duplicate or the volume's own node or datacenter, or their number does not
    /// match the code.
    WrongCopies,
    IdsExhausted,
    /// A lease of no keys or of more than `KEYS_IN_LEASE_MAX`.
    LeaseSize,
    /// The command names this datacenter as the source of a watermark or a mirror.
    OwnWatermark,
    /// More volumes in one command than `MIRRORS_IN_COMMAND_MAX`.
    TooManyMirrors,
    /// The command was planned on replicas or a cluster map that have since changed, or it copies to a node that
    /// accepts no copies.
    StalePlan,
    /// The node was given up permanently.
    NodeRemoved,
    /// This datacenter has no cluster map yet.
    NoMap,
    /// Another node has or had this name.
    NameTaken,
    /// Volumes already exist for too many different TTLs, or the requested TTL is too long.
    TooManyTtls,
    /// All disks of this datacenter were lost, and it does not know yet which volumes existed.
    Rebuilding,
}

/// Most volumes that one command names.
pub const MIRRORS_IN_COMMAND_MAX: usize = 1024;
/// Most needle keys in one lease.
pub const KEYS_IN_LEASE_MAX: u64 = 1 << 20;

impl Command {
    pub fn encode(&self) -> Bytes {
        encode_record(RecordKind::ControlCommand, COMMAND_VERSION, self).into()
    }

    /// # Errors
    /// `RecordError` when the bytes are damaged or of a newer version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        decode_record(RecordKind::ControlCommand, COMMAND_VERSION, bytes)
    }
}

impl Response {
    pub fn encode(&self) -> Bytes {
        encode_record(RecordKind::Response, RESPONSE_VERSION, self).into()
    }

    /// # Errors
    /// `RecordError` when the bytes are damaged or of a newer version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        decode_record(RecordKind::Response, RESPONSE_VERSION, bytes)
    }
}
