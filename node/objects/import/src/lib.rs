//! Imports buckets from other S3 stores. Clients can already use a bucket in this cluster while it is being imported.
//! In this crate, "the source" is the other store, and "here" is this cluster.
//!
//! ```text
//! link       what is stored about an import, in the rows of its buckets
//! reconcile  decides what to do for one key; a pure function
//! job        a pure state machine: makes passes over the source, retries, and ends the import
//! worker     performs what `job` decides, on one node of the importing datacenter
//! copier     one version: read, verify, store
//! parts      the sizes of parts, to verify ETags
//! source     the requests to the source
//! versions   the rows of imported versions
//! document   the setting that has the link and the sealed secret key
//! base       which side a read or a listing shows: the rows here, or the source
//! imports    asks the source for objects that are not imported yet, on every node
//! listing    pages of the source in byte order
//! report     the status of imports, and the changes that operators can request
//! minio      users, groups, policies and quotas from the files that MinIO exports
//! ```
//!
//! The only stored formats that this crate defines are the two documents in `link`. `meridian-index` defines how rows
//! with imported versions are stored and merged (import-yields).
//!
//! Invariants: an import never overrides a client's write or delete here; every imported object is verified against the
//! source's checksum, if the source has one; what protects an object or limits a user at the source does so here too,
//! or the import refuses or reports the difference (import-never-weakens).

mod archive;
pub mod base;
mod copier;
pub mod document;
mod imports;
mod job;
mod link;
mod listing;
mod minio;
mod object_head;
mod parts;
mod reconcile;
mod report;
mod source;
mod verified;
pub mod versions;
mod worker;

pub use imports::Imports;
pub use link::ImportLink;
pub use minio::{MinioError, MinioGroup, MinioIam, MinioKey, MinioUser, bucket_quotas, minio_bucket_policy};
pub use report::ImportJobs;
pub use source::{Source, SourceError, SourcePage};
