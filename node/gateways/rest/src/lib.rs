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
mod files;
mod metrics;
mod openapi;
mod operations;
mod server;

pub use admin::backups::{BackupDestinations, BackupRestoreRequest};
pub use admin::buckets::forks::{ForkInfo, ForkRequest};
pub use admin::buckets::{
    BucketChangeRequest, BucketClassRequest, BucketHomeRequest, BucketInfo, BucketOwnerRequest, BucketRequest,
    LossBudgetInfo, TakenOver, WritesAtRisk,
};
pub use admin::classes::{ClassInfo, ClassRequest};
pub use admin::drives::{DriveInfo, DriveSettings};
pub use admin::handlers::Done;
pub use admin::kms::{KmsKeyAction, KmsKeyChanged, KmsKeyRequest};
pub use admin::nodes::{DrainRequest, Removal, RemoveRequest};
pub use admin::remotes::{RemoteCheck, RemoteInfo, RemoteName, RemoteRequest};
pub use admin::replication::Restored;
pub use admin::secrets::{
    NewCertificate, NodePlace, NodeSecrets, SealedReport, SealedTexts, SecretKind, SecretsListing, SecretsStep,
    StepReport, VersionListing,
};
pub use admin::snapshots::{SnapshotLockRequest, SnapshotRequest, WindowRequest};
pub use admin::sso::{ProviderInfo, ProviderRequest};
pub use admin::status::{
    FailingWorker, LocalVolume, MuteRequest, NodeSummary, PartitionSummary, ShortVolume, Status, WorkerListing,
    disk_checks,
};
pub use admin::usage::{QuotaInfo, UsageInfo};
pub use admin::users::{
    ActiveRequest, Created, GroupInfo, GroupRequest, KeyInfo, KeyRequest, PolicyRequest, RightsChanged, UserInfo,
    UserRequest,
};
pub use admin::volumes::RepairRequest;
pub use admin::{AdminKeys, NodeView, Readiness};
pub use blob::{Assigned, BlobAuth};
pub use console::PublicAddresses;
pub use meridian_backup::RestoredPage;
pub use meridian_http_api::{AccessExplanation, AccessQuestion, AccessStatement, ErrorBody, S3Body, S3Handler};
pub use meridian_webdav::DavMethod;
pub use metrics::{NodeMetrics, RequestKind};
pub use operations::{BlobOperation, FileOperation};
pub use server::{RestConfig, serve};
