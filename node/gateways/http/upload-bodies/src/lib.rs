//! Parsers of the bodies in which S3 clients send objects: `aws-chunked` frames, and browser forms with their POST
//! policies.
//!
//! The crate depends neither on s3s nor on the storage code, so the fuzz targets in `tests/fuzz` build it without
//! RocksDB. The rest is left to the S3 gateway, which reads from the connection, looks up secrets, and maps the errors
//! of this crate to S3 errors.
//!
//! Invariants: object data is never buffered whole; every other part of a body has a size limit; malformed input is an
//! error and never a panic.

mod chunked;
mod form;
mod post_policy;

pub use chunked::{ChunkFrames, ChunkedError, Trailers};
pub use form::{FileStream, Form, FormError, StreamError, field_of};
pub use post_policy::{PolicyError, PostPolicy};
