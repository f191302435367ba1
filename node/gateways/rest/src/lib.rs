//! The REST gateway of a node: health checks, metrics, blobs, files, and the admin interface that the `meridian`
//! commands use.
//!
//! ```text
//! GET  /healthz                        200 while the process runs
//! GET  /readyz                         200 if leaders are known and volumes writable, else 503 with the reason
//! GET  /metrics                        Prometheus text
//! GET  /openapi.json                   all paths, as OpenAPI 3
//! GET  /admin/v1/status                nodes, partitions, volumes of this datacenter       signed (service `meridian`)
//! .../admin/v1/datacenters             what `meridian dc` does                              signed
//! GET  /admin/v1/replication/status    how far each datacenter is behind                   signed
//! GET  /admin/v1/replication/conflicts concurrent writes that lost                         signed
//! POST /admin/v1/replication/restore   restores a write that lost a conflict               signed
//! GET  /admin/v1/replication/parked    mirrors that are stalled                            signed
//! GET  /admin/v1/replication/comparison  what differs between datacenters; POST compares now  signed
//! GET  /admin/v1/replication/backlog?to=DC
//!                                      writes that datacenter DC has not received yet      signed
//! GET  /admin/v1/replication/explain?bucket=B&key=K
//!                                      each datacenter's version of object K in bucket B   signed
//! POST /admin/v1/replication/wait      waits until other datacenters have caught up        signed
//! GET  /admin/v1/events                what webhooks have not received yet              signed
//! .../admin/v1/users, /groups, /buckets  what `meridian user`, `group` and `bucket` do     signed
//! GET  /admin/v1/replication/history   the last hour and week of each link                  signed
//! .../admin/v1/imports                 what `meridian import` does                          signed
//! GET  /ui                             the web console: see `console`
//! /dir, /vol, /col, /cluster, /FID     the blob API: see `blob`
//! /buckets/B/PATH                      the file API: see `files`                          signed
//! /dav/BUCKET/PATH                      WebDAV: see `meridian-webdav`                     Basic
//! ```
//!
//! The gateway makes no decisions. It reports figures from `meridian-replication`, `meridian-partitions` and
//! `meridian-control`. It gets the figures of the last two crates through a `NodeView`, which the `meridian` binary
//! provides. An error response is JSON of the form `{"error": "..."}`, and its message says what to do next.

mod admin;
mod blob;
mod console;
mod files;
mod metrics;
mod openapi;
mod operations;
mod server;

pub use admin::buckets::{BucketChangeRequest, BucketHomeRequest, BucketInfo, BucketRequest, LossBudgetInfo};
pub use admin::kms::{KmsKeyAction, KmsKeyRequest};
pub use admin::secrets::{
    NewCertificate, NodePlace, NodeSecrets, SealedReport, SealedTexts, SecretKind, SecretsListing, SecretsStep,
    StepReport, VersionListing,
};
pub use admin::usage::{QuotaInfo, UsageInfo};
pub use admin::users::{Created, GroupInfo, KeyInfo, KeyRequest, UserInfo, UserRequest};
pub use admin::{AdminKeys, DrainRequest, NodeView, Readiness, Removal, RemoveRequest, RepairRequest, WorkerListing};
pub use blob::BlobAuth;
pub use meridian_http_api::{S3Body, S3Handler};
pub use meridian_webdav::DavMethod;
pub use metrics::{NodeMetrics, RequestKind};
pub use operations::{BlobOperation, FileOperation};
pub use server::{RestConfig, serve};
