//! The file layer presents the objects of a bucket as files in directories, with POSIX attributes, random writes and
//! locks. The mount, NFS and WebDAV use this layer.
//!
//! The file layer sends S3 requests that are signed with the user's credentials (`client`). So policies, quotas,
//! encryption and a bucket's home datacenter apply as for any other S3 client. A file is the same object that S3
//! clients see. Requests reach the S3 gateway through a `Transport`: HTTP from a mount, or an in-memory
//! connection inside a node. In the following diagram of the modules, "pure" means that a module does no I/O.
//!
//! ```text
//!   mount (FUSE) · NFS · WebDAV, which uses only `tree` and `client`
//!        │
//!   content      one open file: buffered parts over the stored version, committed as one new version
//!        ├── write_buffer ─ budget      memory for unstored bytes, one limit for the process; budget is pure
//!        ├── extents                    which bytes of a part were written; pure
//!        └── read_cache                 blocks of stored versions, and which to read ahead
//!   tree         lookups, listings, directories, rename, attributes
//!        └── attributes                 POSIX attributes as metadata of objects
//!   permissions                         what a user may do with a file; pure
//!   lock_file ─ lock_table              byte-range locks between mounts; the table is pure
//!   client       signed S3 requests with retries
//! ```
//!
//! Invariants: bytes are acknowledged as durable (`commit`) only after the store has acknowledged them; memory for
//! unstored bytes is reserved before it is allocated, and released exactly once.

mod attributes;
mod budget;
mod client;
mod content;
mod error;
mod extents;
mod lock_file;
mod lock_table;
mod media;
mod permissions;
mod read_cache;
pub mod testing;
mod text;
mod tree;
mod write_buffer;

pub use attributes::{FileAttributes, FileKind, Owner, SETGID};
pub use budget::{BudgetId, Grant, WriteBudget};
pub use client::{Client, LOCAL_CONDITIONS, ObjectHead, Transport};
pub use content::{ContentConfig, FileContent, HeldFile};
pub use error::FileError;
pub use extents::Extents;
pub use lock_file::{Lease, Locks};
pub use lock_table::{HeldLock, LockKind, LockOwner, LockRange, LockTable};
pub use media::{kept_header, media_type};
pub use permissions::{Caller, EXECUTE, NewAttributes, READ, WRITE};
pub use read_cache::ReadCache;
pub use text::percent_encoded;
pub use tree::{Entry, FileTree, Found, path_below};
pub use write_buffer::{Reservation, WriteBuffer};
