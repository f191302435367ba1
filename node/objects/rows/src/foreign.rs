//! The interface through which object operations reach other datacenters. `meridian-replication` implements it. In a
//! cluster of one datacenter, calls return `Unreachable`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use async_trait::async_trait;
use meridian_chunks::{ForeignChunks, ForeignError};
use meridian_index::{
    BucketHome, ChunkRef, NameHolder, UniqueName, ViewCall, ViewReply, WriteFreezeAttempt, WriteFreezeOutcome,
};
use meridian_replicator::{KnownCopy, OriginCursor};
use meridian_types::{
    BucketId, CausalToken, DatacenterId, DatacenterName, EntryHash, Fid, Incarnation, LogPosition, PartitionId,
    Sequence, Timestamp,
};

/// What reads and writes need from the other datacenters.
#[async_trait]
pub trait ForeignBytes: ForeignChunks {
    /// Deletes a needle on every replica in the datacenter that owns its volume. The owner must be another datacenter.
    /// The deletion is durable when the call returns.
    ///
    /// # Errors
    /// `NotFound`: the owner has no such needle. `Unreachable`: not all of the owner's nodes could be reached.
    async fn delete_at_owner(&self, fid: Fid) -> Result<(), ForeignError> {
        Err(ForeignError::NotFound { reason: format!("no other datacenter owns {fid:?}") })
    }

    /// Returns a reason if this datacenter must not serve reads, because it is still copying its metadata from another
    /// datacenter.
    fn missing_metadata(&self) -> Option<String> {
        None
    }

    /// Returns a reason if this datacenter accepts no writes: it is leaving the cluster, or the other datacenters have
    /// declared it lost (`meridian dc forget`).
    fn write_refusal(&self) -> Option<String> {
        None
    }

    /// A causal token contains, for each datacenter, the timestamp of the newest write that a client has seen. Waits
    /// until this datacenter has received the other datacenters' writes up to these timestamps
    /// (session-waits-for-token). The wait has a time limit.
    ///
    /// # Errors
    /// `ForeignError`: the token names a datacenter that is not a member of the cluster (`NotFound`), or a datacenter's
    /// writes did not arrive in time.
    async fn await_seen(&self, _wanted: &CausalToken) -> Result<(), ForeignError> {
        Ok(())
    }

    /// Waits until other datacenters have all writes of this datacenter up to `through`. A datacenter has a write when
    /// it has the log entry and, if it mirrors the volume, the bytes. Every datacenter in `holders` must have the
    /// writes. In total, at least `needed` datacenters must have them. The wait has a time limit
    /// (remote-ack-needs-bytes).
    ///
    /// # Errors
    /// `Unreachable` with the names of the datacenters that do not have the writes, and the reasons.
    async fn await_copies(
        &self,
        _through: Timestamp,
        _holders: &BTreeSet<DatacenterId>,
        _needed: usize,
    ) -> Result<(), ForeignError> {
        Ok(())
    }

    /// For each other datacenter, returns which local writes it had received at the time of its last report
    /// (loss-within-budget).
    fn known_copies(&self) -> Vec<KnownCopy> {
        Vec::new()
    }

    /// Waits until one other datacenter has all writes of this datacenter up to `through`. If `among` is given, only
    /// those datacenters count. The wait has a time limit.
    ///
    /// # Errors
    /// `Unreachable` with the names of the datacenters that do not have the writes, and the reasons.
    async fn await_any_copy(
        &self,
        _through: Timestamp,
        _among: Option<&BTreeSet<DatacenterId>>,
    ) -> Result<(), ForeignError> {
        Ok(())
    }

    /// Records, for the replication status, how a write was affected by its bucket's loss budget. The loss budget
    /// limits the writes that may be lost with a datacenter.
    fn count_budget(&self, _bucket: BucketId, _event: BudgetEvent) {}
}

/// Deleting a bucket or moving its home requires these calls to the other member datacenters. Each attempt at such an
/// operation first blocks writes to the bucket in every member. This block is called a write freeze
/// (freeze-bucket-everywhere).
#[async_trait]
pub trait OtherDatacenters: Send + Sync {
    /// Makes every other member except those in `without` take one step of the write freeze. On success there is one
    /// report from each of these members.
    ///
    /// # Errors
    /// `ForeignError::Unreachable` naming the first unreachable member. Other members may already be frozen.
    async fn write_freeze(
        &self,
        bucket: BucketId,
        attempt: WriteFreezeAttempt,
        step: WriteFreezeStep,
        without: &BTreeSet<DatacenterId>,
    ) -> Result<Vec<WriteFreezeReport>, ForeignError>;

    /// Returns the outcome of an attempt that another datacenter coordinated. The outcome is read from that
    /// datacenter's catalog, the partition that holds buckets and users.
    ///
    /// # Errors
    /// `ForeignError::Unreachable`. The outcome is then unknown, so the attempt's write freezes must stay.
    async fn write_freeze_outcome(
        &self,
        bucket: BucketId,
        attempt: WriteFreezeAttempt,
    ) -> Result<WriteFreezeOutcome, ForeignError>;

    /// Calls `reserve_name` in the other members that can be reached, and returns the replies that come within
    /// `NAME_WAIT`.
    async fn reserve_name(&self, _name: &UniqueName, _turn: u32) -> BTreeMap<DatacenterId, NameReply> {
        BTreeMap::new()
    }

    /// Asks `holder` to hand over a bucket's mandate in a partition (`one-winner`). Returns whether it has. The mandate
    /// arrives through the log.
    ///
    /// # Errors
    /// `ForeignError`; it may have been handed over.
    async fn borrow_mandate(
        &self,
        holder: DatacenterId,
        _partition: PartitionId,
        _bucket: BucketId,
    ) -> Result<bool, ForeignError> {
        Err(ForeignError::no_member(holder))
    }

    /// Calls `move_decider` in the datacenter `decider`. Returns false also if that is not the decider any more.
    ///
    /// # Errors
    /// `ForeignError`; it may have been moved.
    async fn move_decider(
        &self,
        decider: DatacenterId,
        _bucket: BucketId,
        _to: DatacenterId,
        _if_only_writer: bool,
    ) -> Result<bool, ForeignError> {
        Err(ForeignError::no_member(decider))
    }

    /// Sends a call about failover to a member, which may be this datacenter. It ends within a few seconds.
    ///
    /// # Errors
    /// `ForeignError`; a vote may have been stored.
    async fn call_about_view(&self, member: DatacenterId, _call: ViewCall) -> Result<ViewReply, ForeignError> {
        Err(ForeignError::no_member(member))
    }

    /// A time at or above the stamps of all rows and bytes that a member, which may be this datacenter, has stored.
    ///
    /// # Errors
    /// `ForeignError`.
    async fn now_in(&self, member: DatacenterId) -> Result<Timestamp, ForeignError> {
        Err(ForeignError::no_member(member))
    }

    /// The time against which reclaim measures windows (`holds-arrive-first`), or an earlier one.
    fn holds_arrived(&self) -> Timestamp;

    /// For each other member, the time up to which this datacenter has its writes and their bytes.
    fn data_watermarks(&self) -> Vec<(DatacenterId, Timestamp)>;

    /// The data watermark for `source` that `destination` has last reported to this node, or zero.
    fn reported_watermark(&self, _source: DatacenterId, _destination: DatacenterId) -> Timestamp {
        Timestamp::ZERO
    }

    /// Whether a chunk was lost with the end of its volume. `None` if this node does not know the volume, and false
    /// for a volume of a forgotten datacenter.
    fn is_beyond_end(&self, _chunk: &ChunkRef) -> Option<bool> {
        Some(false)
    }

    /// The other members.
    fn members(&self) -> Vec<(DatacenterId, DatacenterName)>;

    /// How many other datacenters the cluster has now.
    fn others_count(&self) -> usize {
        self.members().len()
    }
}

/// How long a creator waits for a datacenter to reserve a name.
pub const NAME_WAIT: Duration = Duration::from_secs(2);

/// What a datacenter says about a name that is to be created (`creators-ask-first`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NameReply {
    pub holder: Option<NameHolder>,
    /// It has reserved the name for another datacenter.
    pub is_blocked: bool,
}

/// A step of an attempt's write freeze.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteFreezeStep {
    Raise,
    Lift,
    /// Lifts the write freeze and sets the bucket's home, both in one log entry (home-takes-all-writes).
    Settle(BucketHome),
}

/// A datacenter's report after it committed a write freeze in all its partitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WriteFreezeReport {
    pub datacenter: DatacenterId,
    /// No object of the bucket is visible there.
    pub empty: bool,
    /// The positions of the reporting datacenter's own logs, one per partition, after the write freeze was committed.
    pub positions: Vec<WriteFreezePosition>,
    /// How far the reporting datacenter has applied the logs of the other datacenters.
    pub applied: Vec<(DatacenterId, WriteFreezePosition)>,
}

/// The last entry of one partition's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteFreezePosition {
    pub partition: PartitionId,
    pub incarnation: Incarnation,
    pub sequence: Sequence,
    /// The hash chained over the whole log up to this entry.
    pub hash: EntryHash,
}

impl WriteFreezePosition {
    pub fn new(partition: PartitionId, position: LogPosition) -> Self {
        let LogPosition { incarnation, sequence, hash, .. } = position;
        Self { partition, incarnation, sequence, hash }
    }

    pub fn cursor(&self) -> OriginCursor {
        OriginCursor { incarnation: self.incarnation, sequence: self.sequence }
    }
}

/// The effect of a loss budget on a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BudgetEvent {
    /// The write was acknowledged once another datacenter had it.
    Waited,
    /// The write was refused, or its response was an error.
    Refused,
    /// The lag exceeded the budget, and no other datacenter had the write. The write was still acknowledged, because
    /// the budget's `when_unreachable` is `Accept`.
    Uncovered,
}
