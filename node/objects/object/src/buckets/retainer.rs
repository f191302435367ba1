//! What buckets and quotas need to know of the crate above them that keeps data beyond a bucket's present rows.

use std::any::Any;
use std::collections::BTreeSet;

use async_trait::async_trait;
use meridian_index::{BucketRow, ObjectVersion};
use meridian_rows::ObjectError;
use meridian_types::BucketId;

use super::Buckets;

/// A change of a bucket that its `Retainer` has to follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BucketEvent {
    /// A user has created it.
    Created,
    /// It is empty, and about to be deleted. An error prevents that.
    Deleting,
    OwnerChanged,
}

/// `buckets` is the handle of the request. Every method returns `Unavailable` if the catalog can't be reached.
#[async_trait]
pub trait Retainer: Any + Send + Sync {
    async fn follow(&self, buckets: &Buckets, bucket: &BucketRow, event: BucketEvent) -> Result<(), ObjectError>;

    /// Whether a bucket that may inherit objects shows none, neither its own nor an inherited one.
    async fn shows_nothing(&self, buckets: &Buckets, bucket: &BucketRow) -> Result<bool, ObjectError>;

    /// Whether anything is retained for an account.
    async fn retains_for(&self, buckets: &Buckets, owner: &str) -> Result<bool, ObjectError>;

    /// The bytes that are retained for `ids`, and for the deleted buckets of `owners`. They are from the last
    /// measurements, for whose renewal an exact reading waits longer.
    async fn retained_bytes(
        &self,
        buckets: &Buckets,
        ids: &[BucketId],
        owners: &BTreeSet<String>,
        is_exact: bool,
    ) -> Result<u64, ObjectError>;

    /// Whether the bytes of a version would be retained if it were replaced.
    async fn would_retain(&self, buckets: &Buckets, id: BucketId, version: &ObjectVersion)
    -> Result<bool, ObjectError>;
}
