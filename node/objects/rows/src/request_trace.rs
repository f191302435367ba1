//! Builds the causal token of a response. The token identifies the writes that the response reveals to the client: for
//! each datacenter, it contains the greatest stamp (timestamp) of these writes. If a request carries a token, this
//! module delays the request until this datacenter has the writes that the token identifies (session-waits-for-token).
//!
//! A gateway creates a `RequestTrace` for each request and carries out its operations with `Objects::traced`. When a
//! read or a raft proposal encounters a stamp, it records the stamp in the trace. A listing also reveals which keys do
//! not exist, so it records everything that the listed partitions have applied.
//!
//! Invariants: the token covers everything that a response reveals, including tombstones and the rows of buckets and
//! users. Recording a stamp never fails a request.

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use meridian_index::{Attributes, BucketRow, ChunkRef, Decided, DocumentKind, ObjectVersion};
use meridian_replicator::{LossBudget, Requester};
use meridian_traces::Parent;
use meridian_types::{BucketId, BucketName, CausalToken, DatacenterId, ObjectKey, PartitionId, Stamp, VolumeId};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::authorized_read::AuthorizedRead;
use crate::error::ObjectError;
use crate::version_name::VersionName;
use crate::written_positions::WrittenPositions;

/// The request header that contains a causal token. The request waits until this datacenter has the writes that the
/// token names.
pub const AFTER_HEADER: &str = "x-meridian-after";

/// The credentials that have signed a request.
#[async_trait]
pub trait RequestSender: std::fmt::Debug + Send + Sync {
    /// Whether they still work. The end of a session's lifetime does not count, so that a long upload can finish.
    ///
    /// # Errors
    /// `Unavailable`.
    async fn is_admitted(&self) -> Result<bool, ObjectError>;

    fn is_admin(&self) -> bool;
}

/// A record of the reads and writes of one request. Clones share the record. The default records nothing: it is for
/// work that belongs to no request.
#[derive(Debug, Clone, Default)]
pub struct RequestTrace(Option<Arc<Trace>>);

#[derive(Debug)]
struct Trace {
    ack: Ack,
    parent: Parent,
    began: Instant,
    record: Mutex<Record>,
}

#[derive(Debug, Default)]
struct Record {
    seen: CausalToken,
    written: Written,
    /// The partitions that the request has written or read. They are recorded only for requests that another datacenter
    /// has forwarded.
    positions: Option<WrittenPositions>,
    /// The objects on which the authorisation of the request depends: its target and its source.
    authorized: Vec<AuthorizedRead>,
    /// The bucket that the request has first found under each name.
    buckets: Vec<(BucketName, BucketId)>,
    requester: Option<Box<Requester>>,
    generation: Option<u64>,
    file: Option<String>,
    sender: Option<Arc<dyn RequestSender>>,
    /// Set if the request is conditional: the datacenter that its client has sent it to.
    asker: Option<DatacenterId>,
    mandates: Vec<MandateNeed>,
}

/// What a conditional request needs to write to a bucket.
#[derive(Debug, Clone)]
pub(crate) struct MandateNeed {
    pub name: BucketName,
    pub decided: Decided,
    pub decider: DatacenterId,
    /// `BucketRow::may_have_view`
    pub may_have_view: bool,
    /// Whether also its writes without a condition are decided: the bucket has a home with failover.
    pub is_for_all: bool,
}

impl RequestTrace {
    /// The trace of a request whose client waits for the acknowledgement `ack`.
    pub fn new(ack: Ack) -> Self {
        Self::below(ack, Parent::default())
    }

    /// Like `new`, for a request that was sampled for distributed tracing. Its spans are children of `parent`.
    pub fn below(ack: Ack, parent: Parent) -> Self {
        Self(Some(Arc::new(Trace { ack, parent, began: Instant::now(), record: Mutex::default() })))
    }

    /// The parent of the request's spans. They are empty if the request is not sampled.
    pub fn parent(&self) -> Parent {
        self.0.as_ref().map(|trace| trace.parent.clone()).unwrap_or_default()
    }

    /// Makes the trace also record the partitions that the request writes or reads. This is for requests that another
    /// datacenter has forwarded.
    #[must_use]
    pub fn with_positions(self) -> Self {
        self.record(|record| record.positions = Some(WrittenPositions::default()));
        self
    }

    /// The partitions in which the request has written or read log entries. Only entries that originate in this
    /// datacenter count. `None` unless `with_positions` was called.
    pub fn positions(&self) -> Option<WrittenPositions> {
        self.0.as_ref()?.record.lock().positions.clone()
    }

    /// The acknowledgement that the request's client waits for.
    pub fn ack(&self) -> Ack {
        self.0.as_ref().map(|trace| trace.ack).unwrap_or_default()
    }

    /// The causal token that covers all writes that the response reveals.
    pub fn token(&self) -> CausalToken {
        self.0.as_ref().map(|trace| trace.record.lock().seen.clone()).unwrap_or_default()
    }

    /// The text of `token`; `None` when the response reveals nothing.
    pub fn token_text(&self) -> Option<String> {
        let record = self.0.as_ref()?.record.lock();
        (!record.seen.is_empty()).then(|| record.seen.to_text())
    }

    pub fn written(&self) -> Written {
        self.0.as_ref().map(|trace| trace.record.lock().written.clone()).unwrap_or_default()
    }

    fn record(&self, note: impl FnOnce(&mut Record)) {
        if let Some(trace) = &self.0 {
            note(&mut trace.record.lock());
        }
    }

    /// Makes the log entries of the request name it, for their events.
    pub fn note_requester(&self, requester: Requester) {
        self.record(|record| record.requester = Some(Box::new(requester)));
    }

    /// Makes the proposals of the request depend on its credentials.
    pub fn note_sender(&self, sender: Arc<dyn RequestSender>) {
        self.record(|record| record.sender = Some(sender));
    }

    /// Notes the failover datacenters of a virtual disk.
    pub fn note_sites(&self, bucket: &meridian_index::BucketRow) {
        if self.ack() == Ack::Remote
            && let Some(sites) = bucket.acknowledging_sites()
        {
            self.record(|record| record.written.sites = sites);
        }
    }

    /// Makes the conditions of the request hold across datacenters (`one-winner`). Its client has sent it to `asker`.
    pub fn note_conditional(&self, asker: DatacenterId) {
        self.record(|record| record.asker = Some(asker));
    }

    pub(crate) fn asker(&self) -> Option<DatacenterId> {
        self.0.as_ref()?.record.lock().asker
    }

    pub(crate) fn note_mandate(&self, need: MandateNeed) {
        self.record(|record| record.mandates.push(need));
    }

    pub(crate) fn mandate_for(&self, bucket: BucketId) -> Option<MandateNeed> {
        self.0.as_ref()?.record.lock().mandates.iter().rfind(|need| need.decided.succession.bucket == bucket).cloned()
    }

    /// Makes the request fail on an object that has another file id.
    pub fn note_file(&self, id: String) {
        self.record(|record| record.file = Some(id));
    }

    pub(crate) fn file(&self) -> Option<String> {
        self.0.as_ref()?.record.lock().file.clone()
    }

    /// Whether it is the request of a client who is anonymous or no administrator. That of a worker is not.
    pub fn is_of_user(&self) -> bool {
        self.0.as_ref().is_some_and(|trace| trace.record.lock().sender.as_ref().is_none_or(|sender| !sender.is_admin()))
    }

    /// The sender, if the request began at least `age` ago.
    pub(crate) fn sender_older_than(&self, age: std::time::Duration) -> Option<Arc<dyn RequestSender>> {
        self.0.as_ref().filter(|trace| trace.began.elapsed() >= age)?.record.lock().sender.clone()
    }

    /// Lets the request's puts and deletes change a virtual disk in this generation.
    pub fn note_generation(&self, generation: u64) {
        self.record(|record| record.generation = Some(generation));
    }

    pub fn generation(&self) -> Option<u64> {
        self.0.as_ref()?.record.lock().generation
    }

    pub(crate) fn requester(&self) -> Option<Box<Requester>> {
        self.0.as_ref()?.record.lock().requester.clone()
    }

    pub fn note_authorized(&self, read: AuthorizedRead) {
        self.record(|record| record.authorized.push(read));
    }

    /// Binds the request to the bucket that it has found under a name (`served-as-authorised`).
    ///
    /// # Errors
    /// `Busy` if it has found another bucket under that name before, for which it may have been authorised.
    pub fn bind_bucket(&self, row: &BucketRow) -> Result<(), ObjectError> {
        let Some(trace) = &self.0 else { return Ok(()) };
        let buckets = &mut trace.record.lock().buckets;
        match buckets.iter().find(|(name, _)| *name == row.name) {
            Some((_, id)) if *id != row.id => return Err(ObjectError::Busy("another bucket has got this name")),
            Some(_) => {}
            None => buckets.push((row.name.clone(), row.id)),
        }
        Ok(())
    }

    /// Whether the authorisation of the request depends on an object.
    pub fn has_authorized_reads(&self) -> bool {
        self.0.as_ref().is_some_and(|trace| !trace.record.lock().authorized.is_empty())
    }

    /// Checks that the request was authorised for the object that it has found under a name.
    ///
    /// # Errors
    /// Those of `AuthorizedRead::check`.
    pub fn check_authorized(
        &self,
        name: (&BucketName, &ObjectKey, Option<&VersionName>),
        attributes: &Attributes,
    ) -> Result<(), ObjectError> {
        let Some(trace) = &self.0 else { return Ok(()) };
        trace.record.lock().authorized.iter().try_for_each(|read| read.check(name, attributes))
    }

    /// Adds the stamp of a log entry to the token. If the stamp belongs to datacenter `own`, the entry's partition and
    /// timestamp are also recorded in `positions`.
    pub fn note_entry(&self, partition: PartitionId, stamp: Stamp, own: DatacenterId) {
        self.record(|record| {
            record.seen.note(stamp);
            if let Some(positions) = record.positions.as_mut().filter(|_| stamp.datacenter == own) {
                positions.note(partition, stamp.timestamp);
            }
        });
    }

    /// Notes the number of other datacenters that keep a copy of the data of the request's bucket.
    pub fn note_copies(&self, copies: u8) {
        self.record(|record| record.written.copies = record.written.copies.max(copies));
    }

    /// Notes the loss budget of the bucket that the request writes to: the time span of writes that may be lost with a
    /// datacenter.
    pub fn note_budget(&self, budget: BudgetOf) {
        self.record(|record| record.written.budget = Some(budget));
    }

    /// Whether the response has to wait for other datacenters, or may have to.
    pub fn awaits_others(&self) -> bool {
        self.ack() == Ack::Remote || self.0.as_ref().is_some_and(|trace| trace.record.lock().written.budget.is_some())
    }

    /// Notes the location of the bytes being written.
    pub fn note_chunks<'a>(&self, chunks: impl IntoIterator<Item = &'a ChunkRef>) {
        self.record(|record| record.written.volumes.extend(chunks.into_iter().map(|chunk| chunk.fid.volume)));
    }

    pub(crate) fn note_volume(&self, volume: VolumeId) {
        self.record(|record| record.written.volumes.extend([volume]));
    }

    /// Notes that the location of the written bytes is unknown.
    pub fn note_bytes_anywhere(&self) {
        self.record(|record| record.written.everywhere = true);
    }

    /// Notes that something was committed under an unknown stamp.
    pub(crate) fn note_unstamped(&self) {
        self.record(|record| record.written.unstamped = true);
    }

    /// Notes the stamp of a version, and the stamps of later changes to its tags and locks.
    pub fn note_row(&self, partition: PartitionId, row: &ObjectVersion, own: DatacenterId) {
        self.note_entry(partition, row.stamp, own);
        if let Some(annotations) = row.body().and_then(|body| body.annotations.as_deref()) {
            annotations.stamps().for_each(|stamp| self.note_entry(partition, stamp, own));
        }
    }

    /// Notes everything that a partition has applied. This is for responses that reveal that a key does not exist. Such
    /// a key has no stamp that could be noted.
    pub fn note_stamps(&self, partition: PartitionId, last_stamps: &[Stamp], own: DatacenterId) {
        last_stamps.iter().for_each(|stamp| self.note_entry(partition, *stamp, own));
    }

    /// Refuses the write if the client waits for a remote copy but the replica code keeps no copy in another
    /// datacenter.
    ///
    /// # Errors
    /// `InvalidArgument`.
    pub fn check_copies(&self, copies: u8) -> Result<(), ObjectError> {
        if self.ack() == Ack::Remote && copies == 0 {
            let reason = "the bucket's replica code keeps no copy in another datacenter".to_owned();
            return Err(ObjectError::InvalidArgument { argument: ACK_HEADER, reason });
        }
        Ok(())
    }

    /// Adds the token of a request, so that a client needs to keep only its latest token.
    pub(crate) fn note_token(&self, token: &CausalToken) {
        self.record(|record| record.seen.merge(token));
    }
}

/// The request header that selects whose acknowledgement the response waits for: `local` (default) or `remote`.
pub const ACK_HEADER: &str = "x-meridian-ack";

/// The acknowledgement that a response waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Ack {
    #[default]
    Local,
    Remote,
}

/// The writes of one request. The response may have to wait until they are replicated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Written {
    /// The volumes that contain the written chunks.
    pub volumes: BTreeSet<VolumeId>,
    /// The number of copies in other datacenters (the first digit of the replica code). If the request accessed several
    /// buckets, this is the greatest such number.
    pub copies: u8,
    /// True if the location of the bytes is unknown. The response then waits for all datacenters.
    pub everywhere: bool,
    /// True if the request committed a mutation whose stamp (its timestamp in the log) is unknown.
    pub unstamped: bool,
    /// The loss budget of the bucket that was written to: the longest time span of writes that may be lost with a
    /// datacenter.
    pub budget: Option<BudgetOf>,
    /// `VdiskLabel::sites`, if the bucket is a virtual disk.
    pub sites: BTreeSet<meridian_types::DatacenterId>,
}

/// The budget of a write's bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BudgetOf {
    pub bucket: BucketId,
    pub budget: LossBudget,
}

impl BudgetOf {
    pub fn bucket(row: &BucketRow) -> Option<Self> {
        let budget = row.settings.document(DocumentKind::LossBudget)?.parse().ok()?;
        Some(Self { bucket: row.id, budget })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_share_one_record_and_the_default_trace_records_nothing() {
        let trace = RequestTrace::new(Ack::Remote);
        trace.clone().note_unstamped();
        assert!(trace.written().unstamped && trace.token_text().is_none());
        assert_eq!(trace.positions(), None);
        let (own, other) = (DatacenterId::new(1).unwrap(), DatacenterId::new(2).unwrap());
        let forwarded = RequestTrace::new(Ack::Local).with_positions();
        let stamp = |raw, datacenter| Stamp::new(meridian_types::Timestamp::from_raw(raw), datacenter);
        forwarded.note_entry(PartitionId(3), stamp(5, own), own);
        forwarded.note_entry(PartitionId(4), stamp(6, other), own);
        assert_eq!(forwarded.positions().map(|positions| positions.to_string()).as_deref(), Some("3:5"));
        let none = RequestTrace::default();
        none.note_unstamped();
        assert_eq!((none.written(), none.ack()), (Written::default(), Ack::Local));
    }
}
