//! The small body of a PUT that travels with its proposal. The leader has it appended, and then proposes the row.
//!
//! Invariant (retry-under-request-id): the needle is deleted only if this attempt has certainly not created a row.

use async_trait::async_trait;
use bytes::Bytes;
use meridian_index::{ChunkRef, ObjectOutcome, Outcome};
use meridian_types::encoding::FieldSince;
use meridian_types::{ReplicaCode, Stamp};
use serde::{Deserialize, Serialize};

/// The only chunk of an object.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SentBody {
    pub code: ReplicaCode,
    pub data: Bytes,
    /// The length before compression.
    pub plain_length: u32,
    pub is_compressed: bool,
    /// The bucket has named the code. Otherwise the body goes into a volume that follows the default.
    #[serde(with = "FieldSince::<2>")]
    pub is_named: bool,
}

/// Call it with whether a row refers to a needle. If it is dropped instead, the search for unused needles decides.
pub type SettleNeedle = Box<dyn FnOnce(bool) + Send + Sync>;

/// Appends the bodies that other nodes send to this one.
#[async_trait]
pub trait BodyStore: Send + Sync + 'static {
    /// `None` if the other node has to store the body itself.
    async fn append(&self, body: SentBody) -> Option<(ChunkRef, SettleNeedle)>;
}

/// Whether the PUT that was proposed with `stamp` has created a row. The outcome may be that of another attempt of the
/// same request, with another needle.
pub(crate) fn has_created_row(stamp: Stamp, outcome: &Outcome) -> Option<bool> {
    match outcome {
        Outcome::Object(ObjectOutcome::Stored { stamp: stored, .. }) if *stored == stamp => Some(true),
        Outcome::Refused(_) => Some(false),
        _ => None,
    }
}
