//! Typed queries: reads that can run on this node's replica, or be sent to another node in one round trip.
//!
//! A tuple or a vector of queries is a query too. All its parts read the same state of the partition.
//!
//! A request is a version byte and a sequence of steps. A step is the number of a query and its fields, or `COUNT` and
//! the length of a vector. A reply is a `Result<(), QueryError>`, followed by the result of each step. So the replica
//! needs to know only the single queries. Each of these values is a message of `meridian_types::encoding`, with its own
//! feature level. Nothing here is stored.

mod kinds;
mod protected;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use meridian_types::encoding::{append_message, encode_message, take_message};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::IndexError;
use crate::kv::KvRead;
pub use kinds::{Account, BucketCount, BucketsWith, Candidates, CountWith, MembersOf, Named, Principals, Providers};
pub use kinds::{Activity, Differences, HeldSpace, ListAt, ListVersionsAt, RowAt, SharedOf};
pub use kinds::{
    AllApplied, Applied, Backlog, Bucket, BucketById, BucketIsEmpty, BucketUsage, Buckets, Changes, Classes, Conflicts,
    Contents, Datacenters, DriveRows, Entries, FreezeOutcome, FullCopy, Group, Groups, HasReached, Head, ImportedAt,
    IsPrepared, KeptLoser, KeyHolder, KmsKey, KmsKeys, LastStamps, List, ListLayer, ListVersions, LostVersions,
    MayHaveRenames, MayShareChunks, Object, ObjectAndOldNames, OpenRenames, Parts, Read, Remotes, RemovedAt,
    RemovedImports, RemovedNames, RevertedWrites, Rights, RightsOf, Row, RowAndRemovals, Sealed, StableMeta,
    UndecodableVersions, Upload, Uploads, UsedIn, UsedNeedles, UsedOf, User, UserChanges, Users, WholeThrough,
    WriteFreeze,
};
pub use kinds::{AskerRunOf, LostFiles, MandateChanges, MandateOf, MandatesConcerning, RelianceOf, ViewOf};
pub use kinds::{SetAside, TotalUsage, Unreviewed, UsageOf, UseOfName};

pub use crate::history::Which;
pub use kinds::{BackedUp, BacklogOfBackup, BackupEntries, MayFollowLoss};
pub use kinds::{ChangedSince, Editable, LastRestore, OpenRestores, Vdisk, Vdisks};
pub use kinds::{HeldBuckets, Holds, HoldsOf, LostHistory, OmitsWrite, Passed, Protections};
pub use kinds::{NeedlesIn, ProtectedBuckets, VolumesOfBucket};

const VERSION: u8 = 1;
/// The number of the step that begins a vector.
const COUNT: u8 = 0;

/// A read of one partition.
pub trait Query: Send + Sync + 'static {
    type Reply: Serialize + DeserializeOwned + Send + 'static;

    /// # Errors
    /// `IndexError` when the store fails or a row is damaged.
    fn run(&self, kv: &dyn KvRead) -> Result<Self::Reply, IndexError>;

    fn effort(&self) -> Effort;

    /// Appends the steps of this query to a request.
    fn append_to(&self, request: Vec<u8>) -> Vec<u8>;

    /// Decodes the results of its steps, and returns the rest of the reply.
    ///
    /// # Errors
    /// They can't be decoded.
    fn take_reply(reply: &[u8]) -> Result<(Self::Reply, &[u8]), QueryError> {
        taken(reply)
    }
}

/// How much a query may read. It decides on which thread the query runs, and how long its reply is awaited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effort {
    /// A few rows.
    Lookup,
    /// A page of rows, or a table of the catalog.
    Range,
    /// Every row of the partition.
    Partition,
}

impl<A: Query, B: Query> Query for (A, B) {
    type Reply = (A::Reply, B::Reply);

    fn run(&self, kv: &dyn KvRead) -> Result<Self::Reply, IndexError> {
        Ok((self.0.run(kv)?, self.1.run(kv)?))
    }

    fn effort(&self) -> Effort {
        self.0.effort().max(self.1.effort())
    }

    fn append_to(&self, request: Vec<u8>) -> Vec<u8> {
        self.1.append_to(self.0.append_to(request))
    }

    fn take_reply(reply: &[u8]) -> Result<(Self::Reply, &[u8]), QueryError> {
        let (first, reply) = A::take_reply(reply)?;
        let (second, reply) = B::take_reply(reply)?;
        Ok(((first, second), reply))
    }
}

impl<Q: Query> Query for Vec<Q> {
    type Reply = Vec<Q::Reply>;

    fn run(&self, kv: &dyn KvRead) -> Result<Self::Reply, IndexError> {
        self.iter().map(|query| query.run(kv)).collect()
    }

    fn effort(&self) -> Effort {
        let least = if self.len() > 1 { Effort::Range } else { Effort::Lookup };
        self.iter().map(Query::effort).fold(least, Effort::max)
    }

    fn append_to(&self, request: Vec<u8>) -> Vec<u8> {
        self.iter().fold(append_step(request, COUNT, &self.len()), |request, query| query.append_to(request))
    }

    fn take_reply(reply: &[u8]) -> Result<(Self::Reply, &[u8]), QueryError> {
        let (count, mut reply) = taken::<usize>(reply)?;
        let mut results = Vec::new();
        for _ in 0..count {
            let (result, rest) = Q::take_reply(reply)?;
            results.push(result);
            reply = rest;
        }
        Ok((results, reply))
    }
}

/// Why a query has failed, in the form in which its reply carries it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, serde::Deserialize, thiserror::Error)]
pub enum QueryError {
    /// A row, the query or its reply can't be read.
    #[error("{0}")]
    Unreadable(String),
    /// The datacenter does not have the history that the query reads.
    #[error("{0}")]
    NoHistory(String),
}

impl From<IndexError> for QueryError {
    fn from(error: IndexError) -> Self {
        match error {
            IndexError::NoHistory(_) => Self::NoHistory(error.to_string()),
            _ => Self::Unreadable(error.to_string()),
        }
    }
}

/// The request that makes another node run `query`.
pub fn encode(query: &impl Query) -> Bytes {
    query.append_to(vec![VERSION]).into()
}

/// # Errors
/// The reason, if the query has failed on the other node or the reply can't be decoded.
pub fn decode_reply<Q: Query>(reply: &[u8]) -> Result<Q::Reply, QueryError> {
    let (outcome, reply): (Result<(), QueryError>, _) = taken(reply)?;
    outcome?;
    Ok(Q::take_reply(reply)?.0)
}

/// Runs an encoded query, and returns the encoded reply.
pub(crate) fn respond(kv: &dyn KvRead, request: &[u8]) -> Bytes {
    let unknown = || QueryError::Unreadable("the query has an unknown version".to_owned());
    let reply = || {
        let mut steps = request.strip_prefix(&[VERSION]).ok_or_else(unknown)?;
        let mut reply = encode_message(&Ok::<(), QueryError>(()));
        while let Some((&number, fields)) = steps.split_first() {
            (steps, reply) = match number {
                COUNT => taken::<usize>(fields).map(|(count, steps)| (steps, append_message(reply, &count)))?,
                _ => kinds::run_step(kv, number, fields, reply)?,
            };
        }
        Ok(reply)
    };
    reply().unwrap_or_else(|error: QueryError| encode_message(&Err::<(), QueryError>(error))).into()
}

/// Runs the query at the start of `fields`. Returns the remaining steps, and the extended reply.
fn run_as<'r, Q: Query + DeserializeOwned>(
    kv: &dyn KvRead,
    fields: &'r [u8],
    reply: Vec<u8>,
) -> Result<(&'r [u8], Vec<u8>), QueryError> {
    let (query, steps) = taken::<Q>(fields)?;
    Ok((steps, append_message(reply, &query.run(kv)?)))
}

fn append_step(mut request: Vec<u8>, number: u8, fields: &impl Serialize) -> Vec<u8> {
    request.push(number);
    append_message(request, fields)
}

fn taken<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), QueryError> {
    take_message(bytes)
        .map_err(|error| QueryError::Unreadable(format!("a query or its reply does not decode: {error}")))
}
