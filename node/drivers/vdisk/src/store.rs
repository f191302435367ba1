//! What a disk needs from its bucket.

use std::ops::Range;

use bytes::Bytes;
use futures::future::BoxFuture;

/// After any error, a put or delete may have had its effect. After `Unavailable`, it may still have it later.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    #[error("the disk was detached, or attached elsewhere")]
    Fenced,
    #[error("the object does not exist")]
    NotFound,
    /// The request should be repeated. This includes a full quota.
    #[error("{0}")]
    Unavailable(String),
    /// Repeating the request will not help.
    #[error("{0}")]
    Refused(String),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Page {
    /// Keys in ascending order, with the sizes of their objects in bytes.
    pub objects: Vec<(String, u64)>,
    pub has_more: bool,
}

/// The objects of one disk. Each call is one attempt with a deadline.
///
/// A put or delete is stamped above all that had succeeded when it began. So a snapshot or a failover shows a state
/// that a crash could have left.
pub trait Store: Send + Sync + 'static {
    /// The object is durable when this succeeds.
    fn put<'s>(&'s self, key: &'s str, body: Bytes) -> BoxFuture<'s, Result<(), StoreError>>;

    /// Reads an object, or the part of `range` that it has. The result must not exceed 16 MiB.
    fn get<'s>(&'s self, key: &'s str, range: Option<Range<u64>>) -> BoxFuture<'s, Result<Bytes, StoreError>>;

    /// Deletes at most 1,000 objects, in any order. A missing object is no error.
    fn delete<'s>(&'s self, keys: &'s [String]) -> BoxFuture<'s, Result<(), StoreError>>;

    /// Lists at most 1,000 of the keys that begin with `prefix` and are greater than `after`.
    fn list<'s>(&'s self, prefix: &'s str, after: &'s str) -> BoxFuture<'s, Result<Page, StoreError>>;
}
