//! WebDAV: buckets as folders for Windows, macOS, Nextcloud and rclone.
//!
//! ```text
//! /dav/                 the buckets of the user
//! /dav/BUCKET/PATH      files and folders                       Basic: access key and secret key, as user and password
//! ```
//!
//! Each request becomes S3 requests that are signed with the user's keys and handled by the S3 gateway of this node
//! (see `session`). Users and policies therefore apply exactly as in S3. Nothing that one user has read is
//! kept for another user.
//!
//! ```text
//! content      GET, HEAD, PUT          listing      PROPFIND       locking      LOCK, UNLOCK
//! folders      MKCOL, DELETE           properties   PROPPATCH      conditions   If, If-Match and the like
//! transfer     COPY, MOVE              xml          bounded parsing
//! ```
//!
//! Invariants: a secret key is only accepted over a connection that is safe from eavesdropping; no request body is read
//! before the keys are verified; a request that is refused has changed nothing, and a request that was carried out in
//! part gets status 207 (`refused-changes-nothing`, docs/design/files.md).

mod conditions;
mod content;
mod dates;
mod failure;
mod folders;
mod headers;
mod listing;
mod locking;
mod locks;
mod method;
mod properties;
mod server;
mod session;
mod target;
mod transfer;
mod transport;
mod xml;

pub use method::DavMethod;
pub use server::routes;
