//! The REST gateway of a node: health checks, metrics, blobs, files, and the admin interface that the `meridian`
//! commands use.
//!
//! ```text
//! /healthz, /readyz, /metrics     the state of the node
//! /openapi.json                   all operations, generated from the routes: see `openapi`
//! /admin/v1/...                   see `admin`                                                signed
//! /ui                             the web console: see `console`
//! /dir, /vol, /col, /cluster, /FID
//!                                 the blob API: see `blob`
//! /buckets/BUCKET/PATH            the file API: see `files`                                  signed
//! /dav/BUCKET/PATH                see `meridian-webdav`                                      Basic
//! ```
//!
//! The gateway makes no decisions. It reports figures from `meridian-replication`, `meridian-partitions` and
//! `meridian-control`. It gets the figures of the last two crates through a `NodeView`, which the `meridian` binary
//! provides. An error response is JSON of the form `{"error": "..."}`, and its message says what to do next.

mod admin;
mod blob;
mod console;
mod failures;
mod files;
mod metrics;
mod openapi;
mod operations;
mod server;

pub use admin::status::disk_checks;
pub use admin::{AdminKeys, NodeView};
pub use blob::{Assigned, BlobAuth};
pub use console::{ConsoleFiles, PublicAddresses, install_console};
pub use failures::RequestFailures;
pub use meridian_http_api::{S3Body, S3Handler};
pub use meridian_webdav::DavMethod;
pub use metrics::{NodeMetrics, RequestKind};
pub use operations::{BlobOperation, FileOperation};
pub use server::{RestConfig, serve};
