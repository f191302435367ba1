//! A proposal: one operation, with the facts about its request that `apply` checks or writes into the log.

use meridian_replicator::Requester;
use meridian_types::encoding::FieldSince;
use meridian_types::{BucketId, RequestId, Stamp, Timestamp, TraceContext};
use serde::{Deserialize, Serialize};

use super::Operation;
use crate::{ChunkRef, Decided, ObjectOperation, VdiskPass, WriteFreezeAttempt};

/// An operation that a leader has stamped.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Proposal<Id = RequestId, At = Stamp> {
    /// Identifies the proposal, so that a retry is applied once (retry-under-request-id).
    pub request: Id,
    pub stamp: At,
    pub operation: Operation,
    /// Set if the request was sampled for tracing. The log entry carries the context to the other datacenters.
    pub trace: Option<TraceContext>,
    /// Names the request in the log entry, for events.
    pub requester: Option<Box<Requester>>,
    /// Set in a retry. Its first attempt, if it was applied, has a stamp above this time. The outcome is `TookTooLong`
    /// if the partition may have forgotten that attempt (retry-under-request-id).
    pub retry_above: Option<Timestamp>,
    /// The right to change an object of a virtual disk (`generations-fence-writes`).
    pub pass: Option<VdiskPass>,
    /// Catalog only: set for a change of a bucket that all members have agreed on. It is refused unless the attempt
    /// holds the bucket's write freeze in the catalog. The same raft entry lifts that freeze. So any freeze that
    /// remains in the catalog belongs to an undecided attempt (freeze-bucket-everywhere).
    pub write_freeze: Option<Box<(BucketId, WriteFreezeAttempt)>>,
    /// Set for a conditional write that needs its bucket's mandate (`one-winner`).
    #[serde(with = "FieldSince::<2>")]
    pub decided: Option<Box<Decided>>,
}

/// A proposal without its request id and stamp.
pub type Draft = Proposal<(), ()>;

impl Proposal {
    pub fn new(request: RequestId, stamp: Stamp, draft: impl Into<Draft>) -> Self {
        draft.into().identified(request, stamp)
    }

    pub fn into_draft(self) -> Draft {
        self.identified((), ())
    }

    pub(crate) fn is_for_catalog(&self) -> bool {
        self.write_freeze.is_some() || self.operation.is_for_catalog()
    }
}

impl<Id, At> Proposal<Id, At> {
    fn identified<NewId, NewAt>(self, request: NewId, stamp: NewAt) -> Proposal<NewId, NewAt> {
        let Self { operation, trace, requester, retry_above, pass, write_freeze, decided, .. } = self;
        Proposal { request, stamp, operation, trace, requester, retry_above, pass, write_freeze, decided }
    }
}

impl Draft {
    pub fn with_pass(operation: impl Into<Operation>, pass: Option<VdiskPass>) -> Self {
        Self { pass, ..Self::from(operation) }
    }

    /// `None` unless the operation is a PUT.
    pub fn chunks_of_put(&mut self) -> Option<&mut Vec<ChunkRef>> {
        match &mut self.operation {
            Operation::Object(ObjectOperation::Put { body, .. }) => Some(&mut body.chunks),
            _ => None,
        }
    }

    pub fn under_write_freeze(operation: impl Into<Operation>, bucket: BucketId, attempt: WriteFreezeAttempt) -> Self {
        Self { write_freeze: Some(Box::new((bucket, attempt))), ..Self::from(operation) }
    }
}

impl<Subject: Into<Operation>> From<Subject> for Draft {
    fn from(operation: Subject) -> Self {
        Self {
            request: (),
            stamp: (),
            operation: operation.into(),
            trace: None,
            requester: None,
            retry_above: None,
            pass: None,
            write_freeze: None,
            decided: None,
        }
    }
}
