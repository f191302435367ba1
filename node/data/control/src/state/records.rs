//! The rows of the control group, their keys and their encoding. The control group is the raft group that stores a
//! datacenter's registries of nodes and volumes. See docs/formats/control.md.
//!
//! Below, a *source* is another datacenter whose changes are replicated to this one. A *watermark* is the time up to
//! which all changes of a source have arrived here. A *sealed* volume is closed for appends.
//!
//! ```text
//! s                     the counters of the group
//! n  node id (u32 BE)   a registered node
//! v  volume id (u32 BE) a registered volume
//! w  datacenter (u8)    the watermarks of a source
//! a  datacenter (u8)    how far each partition has applied a source's log
//! r  datacenter (u8), node id (u32 BE)   how far a node's mirrors of a source are complete
//! m  volume id (u32 BE) the node that holds the mirror of another datacenter's volume
//! p  datacenter (u8), node id (u32 BE)   a node of a peer datacenter
//! f                     the feature level in force
//! c  volume id (u32 BE) a copy of a volume that is being made
//! d  node id (u32 BE), volume id (u32 BE)   a file that was replaced by one on another node
//! l  node id (u32 BE)   a node that will never return
//! q                     the settings of repair
//! e  volume id (u32 BE) a sealed volume that is empty on some of its nodes
//! g  datacenter (u8)    the cluster map of a datacenter
//! x  volume id (u32 BE) when a volume of expiring blobs stops assigning fids, and when it expires
//! u                     the last loss of all disks of this datacenter, and the progress of its rebuild
//! y  volume id (u32 BE) the layouts of a volume of any datacenter
//! k  node id (u32 BE)   the number of a node's disks
//! o                     the last recovery of the raft groups
//! z                     the time of the last request for compaction
//! ```
//!
//! These are plain values; the code that changes them is in `machine`. Invariants: each row's value is one record of
//! kind `ControlState`; the row's key can be computed from that record, so a record that is stored under the wrong key
//! is refused; keys sort in the numeric order of the ids that they contain.

use std::collections::BTreeMap;

use meridian_index::kv::{KvError, KvRead, Step};
use meridian_types::encoding::FieldSince;
use meridian_types::{
    DatacenterId, Epoch, FeatureLevel, FileGeneration, Incarnation, LayoutRecord, NodeId, NodeName, PartitionId,
    RecordError, RecordKind, ReplicaCode, RequestId, Timestamp, VolumeId, WriteCode, decode_record, encode_record,
};
use serde::{Deserialize, Serialize};

use super::cluster_map::DatacenterMap;
use super::dropped_volumes::{DroppedRange, EmptyVolume};
use super::expiring_volumes::VolumeExpiry;
use super::layout_rows::NodeDisks;
use super::rebuild::RebuildRecord;
use super::repair_rows::{CopyRecord, RepairSettings, ReplacedFile, SealedMirror};

/// The stream of log entries from a source (the metadata stream) is *held* when it has stopped at an entry that can't
/// be applied. This is the maximum length of the stored reason, in bytes.
pub const HELD_REASON_LENGTH_MAX: usize = 512;

/// Where a node is and how it is reached; addresses are `host:port`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    pub name: NodeName,
    pub rack: String,
    pub s3: String,
    pub rest: String,
    pub grpc: String,
    pub bulk: String,
}

/// A registered node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    pub id: NodeId,
    pub info: NodeInfo,
    /// The greatest boot counter (number of starts) that the node has reported in a registration (rollback-detected).
    pub boot_counter: u64,
    /// Identifies the registration. A retry after an unknown outcome has the same session and boot counter, and is
    /// accepted. The same boot counter with another session means that the node's disk was copied or restored.
    pub session: RequestId,
    /// The node gets no new volumes.
    pub draining: bool,
}

/// What a node of another datacenter last reported about itself (rollback-detected).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerRecord {
    pub datacenter: DatacenterId,
    pub node: NodeId,
    /// How many times the node has started with its current disk.
    pub boot_counter: u64,
    /// A random id that the node generates each time it starts. A different session with the same `boot_counter` means
    /// that the disk was restored from an older copy.
    pub session: RequestId,
    /// The incarnation of the log of the node's datacenter. This counter increases when the datacenter starts a new
    /// log, after its disks were lost or restored.
    pub incarnation: Incarnation,
}

impl PeerRecord {
    /// Whether the later report `said` shows that the peer's disk was restored from an older copy (rollback-detected).
    /// Returns false if the report has a higher incarnation, because the peer has then handled the rollback.
    pub fn went_back(&self, said: &PeerRecord) -> bool {
        let is_twin = said.boot_counter == self.boot_counter && said.session != self.session;
        let is_earlier = said.boot_counter < self.boot_counter;
        said.incarnation < self.incarnation || (said.incarnation == self.incarnation && (is_earlier || is_twin))
    }
}

/// The lifecycle state of a volume. A volume accepts appends only while it is `Open`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum VolumeState {
    /// Registered; its files are being created. Only in this state may a missing file be created.
    Creating,
    Open,
    /// The volume's epoch was raised, so its replicas refuse appends of older epochs. The final length is not committed
    /// yet (seal-keeps-acknowledged).
    Sealing,
    Sealed,
    /// The volume had no live needles (stored blobs) left, so its files are deleted. Its id stays in the registry,
    /// later as part of a `DroppedRange`.
    Dropped,
}

/// A registered volume of this datacenter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    pub id: VolumeId,
    /// The code that it was created with, also if there are too few datacenters for it. The first digit rises with its
    /// mirrors. `Codes::wanted` says which copies it should have now.
    pub code: ReplicaCode,
    pub state: VolumeState,
    pub epoch: Epoch,
    pub generation: FileGeneration,
    pub primary: NodeId,
    /// The other replicas in this datacenter.
    pub secondaries: Vec<NodeId>,
    /// The datacenters that hold a mirror.
    pub mirrors: Vec<DatacenterId>,
    /// The final length of the volume. `None` until the volume is sealed.
    pub sealed_length: Option<u64>,
    /// When the volume was created. Every needle in the volume has a later timestamp (stamp). The registry refuses a
    /// new volume unless this time is later than `ControlState::registry_closed` (closed-before-watermark).
    pub created: Timestamp,
    /// The datacenters that are copying the sealed volume. They hold no copy yet, and are not in `mirrors`
    /// (filling-mirrors-count-for-nothing).
    pub filling: Vec<DatacenterId>,
    /// It was created with the default code of its class, and changes with that default.
    pub is_default: bool,
    /// What the buckets with bytes in it have asked for since. It is `None` only if the volume is from the first
    /// feature level, or was registered again from its files.
    #[serde(with = "FieldSince::<2>")]
    pub least_code: Option<ReplicaCode>,
}

impl VolumeRecord {
    /// The code of the writes that the volume was created for.
    pub fn write_code(&self) -> WriteCode {
        WriteCode { code: self.code, is_default: self.is_default }
    }

    /// Whether `node` has a replica of the volume. A dropped volume has no replicas.
    pub fn is_on(&self, node: NodeId) -> bool {
        self.state != VolumeState::Dropped && self.replicas().any(|holder| holder == node)
    }

    /// The nodes that hold the volume in this datacenter, the primary first.
    pub fn replicas(&self) -> impl Iterator<Item = NodeId> {
        std::iter::once(self.primary).chain(self.secondaries.iter().copied())
    }
}

/// The committed watermarks of this datacenter for one source (a datacenter whose changes are replicated here). They
/// only move forward (closed-before-watermark, status-from-destination).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatermarkReport {
    pub source: DatacenterId,
    /// W_meta: every change that the source stamped at or below this time is visible here.
    pub meta: Timestamp,
    /// W_data: up to this time, the changes are visible here, and their bytes are durable here too. Bytes count only if
    /// their replica code requires a copy in this datacenter.
    pub data: Timestamp,
    /// When the report was made, by this datacenter's clock.
    pub reported_at: Timestamp,
    /// The number of parked ranges in the mirrors of this source. A range is parked if its bytes could not be fetched.
    pub parked: u64,
    /// Why a metadata stream from this source is held, if one is; at most `HELD_REASON_LENGTH_MAX` bytes.
    pub held: Option<String>,
}

/// A node's report to the control group: how far the node has replicated the changes of one source datacenter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    pub source: DatacenterId,
    /// How far each partition that this node leads has applied the source's log.
    pub applied: Vec<(PartitionId, Timestamp)>,
    /// The time up to which this node's mirrors are complete. The node's list of the source's volumes is complete only
    /// up to a certain time. `data` never exceeds that time, because the node may not know of volumes that were created
    /// later.
    pub data: Timestamp,
    /// When the report was made, by this datacenter's clock.
    pub reported_at: Timestamp,
    /// The number of parked ranges in this node's mirrors of the source.
    pub parked: u64,
    /// Why a metadata stream from the source is held, if one is; at most `HELD_REASON_LENGTH_MAX` bytes.
    pub held: Option<String>,
    /// How many times mirrors of the source were moved to this node (`Mirroring::mirror_moves`). The node reads this
    /// count before it computes `data`.
    pub moves: u64,
}

/// The last report of a node that holds mirrors of a source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeProgress {
    pub(crate) source: DatacenterId,
    pub(crate) node: NodeId,
    pub(crate) data: Timestamp,
    pub(crate) parked: u64,
    pub(crate) held: Option<String>,
    /// How often mirrors were moved to the node. A report with a lower count predates the last move.
    pub(crate) moves: u64,
}

/// How far the partitions have applied a source's log; a missing partition counts as zero (closed-before-watermark).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Applied {
    pub(crate) source: DatacenterId,
    pub(crate) partitions: BTreeMap<PartitionId, Timestamp>,
}

/// Which node holds the mirror of another datacenter's volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorRecord {
    pub volume: VolumeId,
    pub node: NodeId,
}

/// The counters of the group. They never decrease, so no id is issued twice (ids-issued-once).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ControlState {
    /// The counter value from which the next volume id is built.
    pub next_volume: u32,
    /// The first needle key that has not been leased to a node yet. Nodes lease ranges of keys for their new needles.
    pub next_key: u64,
    /// The registry's closed timestamp: no further volume is created with a stamp at or below it
    /// (closed-before-watermark).
    pub registry_closed: Timestamp,
    /// The number of node registrations so far. This datacenter reports it to its peers as its boot counter
    /// (rollback-detected).
    pub boot_counter: u64,
    /// Incremented with every change of a volume row, a mirror row or `registry_closed`. Changes of the cluster map and
    /// of repair rows increment it too.
    pub registry_version: u64,
    /// The last log incarnation for which a rollback was handled. Handling a rollback means sealing volumes and
    /// skipping ids (rollback-detected).
    pub renewed: Incarnation,
}

impl Default for ControlState {
    /// The state of a datacenter that has registered nothing. Volume 0 and key 0 are never issued.
    fn default() -> Self {
        Self {
            next_volume: 1,
            next_key: 1,
            registry_closed: Timestamp::ZERO,
            boot_counter: 0,
            registry_version: 0,
            renewed: Incarnation(0),
        }
    }
}

/// Any row. Variants are only ever added at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Row {
    State(ControlState),
    Node(NodeRecord),
    Volume(VolumeRecord),
    Watermark(WatermarkReport),
    Peer(PeerRecord),
    Applied(Applied),
    Progress(NodeProgress),
    Mirror(MirrorRecord),
    /// Which versions of commands and rows may be used; never lowered.
    FeatureLevel(FeatureLevel),
    Copy(CopyRecord),
    ReplacedFile(ReplacedFile),
    SealedMirror(SealedMirror),
    LostNode(NodeId),
    Repair(RepairSettings),
    EmptyVolume(EmptyVolume),
    Map(DatacenterMap),
    Expiry(VolumeExpiry),
    Rebuild(RebuildRecord),
    Layouts(LayoutRecord),
    Disks(NodeDisks),
    Compaction(Timestamp),
    Health(HealthRecord),
    Recovery(super::group_restart::RecoveryRecord),
    DroppedRange(DroppedRange),
}

/// The health checks of the datacenter, as texts that `meridian-maintenance` writes and reads.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthRecord {
    pub revision: u64,
    /// What is wrong now, and what is muted. Other datacenters get it too.
    pub present: String,
    pub events: String,
}

/// Why a row can't be read: the store failed, or the row is damaged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RowError {
    #[error(transparent)]
    Kv(#[from] KvError),
    #[error("control row {key}: {source}")]
    Record { key: String, source: RecordError },
    #[error("control row {key} holds a record that belongs under another key")]
    Misplaced { key: String },
}

pub(crate) const STATE_KEY: &[u8] = b"s";
pub(crate) const FEATURE_LEVEL_KEY: &[u8] = b"f";
pub(crate) const NODES: u8 = b'n';
pub(crate) const VOLUMES: u8 = b'v';
pub(crate) const WATERMARKS: u8 = b'w';
pub(crate) const PEERS: u8 = b'p';
pub(crate) const MIRRORS: u8 = b'm';
pub(crate) const PROGRESS: u8 = b'r';
pub(crate) const COPIES: u8 = b'c';
pub(crate) const REPLACED_FILES: u8 = b'd';
pub(crate) const LOST_NODES: u8 = b'l';
pub(crate) const REPAIR_KEY: &[u8] = b"q";
pub(crate) const EMPTY_VOLUMES: u8 = b'e';
pub(crate) const MAPS: u8 = b'g';
pub(crate) const EXPIRIES: u8 = b'x';
pub(crate) const REBUILD_KEY: &[u8] = b"u";
pub(crate) const LAYOUTS: u8 = b'y';
pub(crate) const DISKS: u8 = b'k';
pub(crate) const DROPPED_RANGES: u8 = b'j';
pub(crate) const HEALTH_KEY: &[u8] = b"h";
pub(crate) const RECOVERY_KEY: &[u8] = b"o";
pub(crate) const COMPACTION_KEY: &[u8] = b"z";

pub(crate) fn node_key(node: NodeId) -> Vec<u8> {
    [&[NODES], node.0.to_be_bytes().as_slice()].concat()
}

pub(crate) fn volume_key(volume: VolumeId) -> Vec<u8> {
    [&[VOLUMES], volume.get().to_be_bytes().as_slice()].concat()
}

pub(crate) fn watermark_key(source: DatacenterId) -> Vec<u8> {
    vec![WATERMARKS, source.get()]
}

pub(crate) fn applied_key(source: DatacenterId) -> Vec<u8> {
    vec![b'a', source.get()]
}

/// The key prefix of all nodes' progress rows for a source.
pub(crate) fn progress_prefix(source: DatacenterId) -> [u8; 2] {
    [PROGRESS, source.get()]
}

pub(crate) fn progress_key(source: DatacenterId, node: NodeId) -> Vec<u8> {
    [progress_prefix(source).as_slice(), node.0.to_be_bytes().as_slice()].concat()
}

pub(crate) fn mirror_key(volume: VolumeId) -> Vec<u8> {
    [&[MIRRORS], volume.get().to_be_bytes().as_slice()].concat()
}

pub(crate) fn empty_volume_key(volume: VolumeId) -> Vec<u8> {
    [&[EMPTY_VOLUMES], volume.get().to_be_bytes().as_slice()].concat()
}

pub(crate) fn dropped_range_key(first: VolumeId) -> Vec<u8> {
    [&[DROPPED_RANGES], first.get().to_be_bytes().as_slice()].concat()
}

pub(crate) fn expiry_key(volume: VolumeId) -> Vec<u8> {
    [&[EXPIRIES], volume.get().to_be_bytes().as_slice()].concat()
}

pub(crate) fn layouts_key(volume: VolumeId) -> Vec<u8> {
    [&[LAYOUTS], volume.get().to_be_bytes().as_slice()].concat()
}

pub(crate) fn copy_key(volume: VolumeId) -> Vec<u8> {
    [&[COPIES], volume.get().to_be_bytes().as_slice()].concat()
}

pub(crate) fn replaced_file_key(node: NodeId, volume: VolumeId) -> Vec<u8> {
    [&replaced_files_of(node).0, volume.get().to_be_bytes().as_slice()].concat()
}

/// The key range of the `ReplacedFile` rows of one node.
pub(crate) fn replaced_files_of(node: NodeId) -> (Vec<u8>, Vec<u8>) {
    let first = [&[REPLACED_FILES], node.0.to_be_bytes().as_slice()].concat();
    let end = [&first, [0xff; 5].as_slice()].concat(); // after every volume id
    (first, end)
}

pub(crate) fn lost_node_key(node: NodeId) -> Vec<u8> {
    [&[LOST_NODES], node.0.to_be_bytes().as_slice()].concat()
}

pub(crate) fn map_key(datacenter: DatacenterId) -> Vec<u8> {
    vec![MAPS, datacenter.get()]
}

pub(crate) fn peer_key(datacenter: DatacenterId, node: NodeId) -> Vec<u8> {
    [[PEERS, datacenter.get()].as_slice(), node.0.to_be_bytes().as_slice()].concat()
}

impl Row {
    /// The key of the row.
    pub(crate) fn key(&self) -> Vec<u8> {
        match self {
            Row::State(_) => STATE_KEY.to_vec(),
            Row::Node(node) => node_key(node.id),
            Row::Volume(volume) => volume_key(volume.id),
            Row::Watermark(report) => watermark_key(report.source),
            Row::Peer(peer) => peer_key(peer.datacenter, peer.node),
            Row::Applied(applied) => applied_key(applied.source),
            Row::Progress(progress) => progress_key(progress.source, progress.node),
            Row::Mirror(mirror) => mirror_key(mirror.volume),
            Row::FeatureLevel(_) => FEATURE_LEVEL_KEY.to_vec(),
            Row::Copy(copy) => copy_key(copy.volume),
            Row::ReplacedFile(file) => replaced_file_key(file.node, file.volume),
            Row::SealedMirror(mirror) => mirror_key(mirror.volume),
            Row::LostNode(node) => lost_node_key(*node),
            Row::Repair(_) => REPAIR_KEY.to_vec(),
            Row::EmptyVolume(empty) => empty_volume_key(empty.volume),
            Row::Map(map) => map_key(map.datacenter),
            Row::Expiry(expiry) => expiry_key(expiry.volume),
            Row::Rebuild(_) => REBUILD_KEY.to_vec(),
            Row::Layouts(record) => layouts_key(record.volume),
            Row::Disks(disks) => [&[DISKS], disks.node.0.to_be_bytes().as_slice()].concat(),
            Row::Compaction(_) => COMPACTION_KEY.to_vec(),
            Row::Health(_) => HEALTH_KEY.to_vec(),
            Row::Recovery(_) => RECOVERY_KEY.to_vec(),
            Row::DroppedRange(range) => dropped_range_key(range.first),
        }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        encode_record(RecordKind::ControlState, self)
    }

    /// Decodes the row that was read at `key`, and checks that it belongs there.
    pub(crate) fn decode(key: &[u8], bytes: &[u8]) -> Result<Self, RowError> {
        let shown = || key.escape_ascii().to_string();
        let row = Self::decode_any(bytes).map_err(|source| RowError::Record { key: shown(), source })?;
        if row.key() == key { Ok(row) } else { Err(RowError::Misplaced { key: shown() }) }
    }

    /// Decodes a row without checking its key, for example a row that another node has sent.
    pub(crate) fn decode_any(bytes: &[u8]) -> Result<Self, RecordError> {
        decode_record(RecordKind::ControlState, bytes)
    }

    pub(crate) fn read(kv: &dyn KvRead, key: &[u8]) -> Result<Option<Self>, RowError> {
        kv.get(key)?.map(|bytes| Self::decode(key, &bytes)).transpose()
    }

    /// All rows whose keys start with `prefix`, in the order of their keys.
    pub(crate) fn read_all(kv: &dyn KvRead, prefix: u8) -> Result<Vec<Self>, RowError> {
        Self::read_between(kv, &[prefix], &[prefix + 1])
    }

    /// All rows whose keys lie in `[start, end)`, in order.
    pub(crate) fn read_between(kv: &dyn KvRead, start: &[u8], end: &[u8]) -> Result<Vec<Self>, RowError> {
        let mut rows = Vec::new();
        let mut failed = None;
        kv.scan(start, end, &mut |key, value| match Self::decode(key, value) {
            Ok(row) => {
                rows.push(row);
                Step::Next
            }
            Err(error) => {
                failed = Some(error);
                Step::Stop
            }
        })?;
        failed.map_or(Ok(rows), Err)
    }
}

#[cfg(test)]
mod tests;
