//! The replication driver of a node. It pulls the logs and volumes of the other datacenters, serves this datacenter's
//! logs and volumes to the other datacenters, and reports how far each datacenter is behind.
//!
//! Data travels on two channels, called lanes: metadata by gRPC (`metadata_lane`), and the bytes of volumes by HTTP/1.1
//! (`blob_lane`). On both lanes, the destination pulls. Crates without I/O, such as `meridian-replicator`, decide what
//! is applied, when to retry, and what counts as replicated. This crate performs the I/O.
//!
//! Invariants: every wait for a peer has a timeout; a link is no longer shown as down once its peer has recovered; all
//! displayed figures come from the destination's committed log positions (cursors), durable mirrors and committed
//! reports (status-from-destination).

mod booting;
mod comparison;
mod comparison_service;
mod comparison_worker;
mod config;
mod datacenters;
mod drill;
mod driver;
mod error;
mod full_copy;
mod human_format;
mod lanes;
mod log_cuts;
mod mirror_repair;
mod needle_comparison;
mod needle_objects;
mod nodes;
mod own_logs;
mod peers;
mod progress;
mod reclaim;
mod reclaim_pace;
mod renames;
mod repair;
mod requests;
mod service;
mod status;
mod unreadable_objects;
mod unused_needles;
mod verification;
mod verify_worker;

pub use booting::{PeerReports, query_peers};
pub use comparison::{CompareRequest, ComparisonListing, ComparisonRun, DifferenceListing, NodeComparison};
pub use comparison_worker::CompareConfig;
pub use config::{PeerDatacenter, PeerNode, ReplicationConfig, ReplicationLimits};
pub use datacenters::forgetting::{
    DepartureProgress, DepartureRequest, FallBackPage, LostWriteListing, LostWritePage, OlderVersion,
};
pub use datacenters::leaving::{LeaveRequest, LeavingDatacenter};
pub use datacenters::rebuild::{RebuildListing, RebuildProgress};
pub use datacenters::{AddedDatacenter, DatacenterEntry, DatacenterListing};
pub use drill::{
    DrillPlace, DrillPosition, DrillWrite, LINKS_CLOSED_MS_MAX, LinksReport, LinksRequest, WritesReport, WritesRequest,
};
pub use driver::Replication;
pub use error::ReplicationError;
pub use full_copy::FullCopyProgress;
pub use human_format::{short_bytes, short_count, short_duration};
pub use nodes::inventory::{CopyListing, NodeListing, VolumeListing};
pub use nodes::{AddedNode, NodeEntry, RemovedNode};
pub use own_logs::{KeptLog, KeptVolumes, OwnLogs};
pub use progress::stable::StableStatus;
pub use progress::wait::{OriginPoint, WaitFailure, WaitReport, WaitRequest};
pub use reclaim::ReclaimListing;
pub use repair::{CopyProgress, RepairListing};
pub use requests::forward::ForwardedClient;
pub use service::bulk_server::{ForwardHandler, serve_bulk};
pub use service::{BootKnowledge, BootMemory, ReplicationService};
pub use status::backlog::{BACKLOG_PAGE_MAX, BacklogPage, BacklogQuery, MissingWrite};
pub use status::conflicts::{CONFLICTS_PAGE_MAX, Conflict, ConflictPage, ConflictQuery, RestoreRequest};
pub use status::copies::{BudgetState, BudgetStatus};
pub use status::explain::{Explanation, VersionAt};
pub use status::figures::{Figures, LinkFigures};
pub use status::health::{Health, LagState};
pub use status::parked::{ParkedVolume, RetryRequest};
pub use status::report::LiveNodes;
pub use status::{DatacenterStatus, Exposure, LagCell, LinkStatus, MissingBytes, ReplicationStatus};
pub use unreadable_objects::{UNREADABLE_LISTED_MAX, UnreadableObject};
pub use verification::{DamageListing, NodeVerification, VerificationListing, VerificationRun, VerifyRequest};
pub use verify_worker::VerifyConfig;
