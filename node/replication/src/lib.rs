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

mod ack;
mod all_conflicts;
mod arrival_traces;
mod backlog;
mod blob_lane;
mod booting;
mod bulk_client;
mod bulk_server;
mod catalog_gap;
mod causal_token;
mod closing;
mod committed_lengths;
mod comparison;
mod comparison_service;
mod comparison_worker;
mod config;
mod conflicts;
mod copies;
mod copy_source;
mod datacenters;
mod delete_sets;
mod departures;
mod drill;
mod driver;
mod error;
mod explain;
mod exposure;
mod figures;
mod file_reports;
mod forgetting;
mod forward;
mod full_copy;
mod handed_over_mirrors;
mod health;
mod human_format;
mod inventory;
mod leaving;
mod link_limits;
mod log_cuts;
mod loss_confirmation;
mod lost_bytes;
mod metadata_lane;
mod mirror_fetch;
mod mirror_repair;
mod needle_comparison;
mod needle_deletes;
mod needle_objects;
mod nodes;
mod own_logs;
mod parked;
mod port_body;
mod rates;
mod rebuild;
mod recent;
mod reclaim;
mod reclaim_pace;
mod relay;
mod remote;
mod renames;
mod repair;
mod report;
mod reported_members;
mod sealed_volumes;
mod service;
mod siblings;
mod source_map;
mod sources;
mod stable;
mod status;
mod unreadable_objects;
mod unused_needles;
mod verification;
mod verify_worker;
mod wait;
mod write_freezes;
mod written_places;

pub use backlog::{BACKLOG_PAGE_MAX, BacklogPage, BacklogQuery, MissingWrite};
pub use booting::{PeerReports, query_peers};
pub use bulk_client::{BulkClient, BulkError};
pub use bulk_server::{ForwardHandler, serve_bulk};
pub use comparison::{CompareRequest, ComparisonListing, ComparisonRun, DifferenceListing, NodeComparison};
pub use comparison_worker::CompareConfig;
pub use config::{PeerDatacenter, PeerNode, ReplicationConfig, ReplicationLimits};
pub use conflicts::{CONFLICTS_PAGE_MAX, Conflict, ConflictPage, ConflictQuery, RestoreRequest};
pub use copies::{BudgetState, BudgetStatus};
pub use datacenters::{AddedDatacenter, DatacenterEntry, DatacenterListing};
pub use drill::{
    DrillPlace, DrillPosition, DrillWrite, LINKS_CLOSED_MS_MAX, LinksReport, LinksRequest, WritesReport, WritesRequest,
};
pub use driver::Replication;
pub use error::ReplicationError;
pub use explain::{Explanation, VersionAt};
pub use figures::{Figures, LinkFigures};
pub use forgetting::{
    DepartureProgress, DepartureRequest, FallBackPage, LostWriteListing, LostWritePage, OlderVersion,
};
pub use forward::ForwardedClient;
pub use full_copy::FullCopyProgress;
pub use health::{Health, LagState};
pub use human_format::{short_bytes, short_count, short_duration};
pub use inventory::{CopyListing, NodeListing, VolumeListing};
pub use leaving::{LeaveRequest, LeavingDatacenter};
pub use nodes::{AddedNode, NodeEntry, RemovedNode};
pub use own_logs::{KeptLog, KeptVolumes, OwnLogs};
pub use parked::{ParkedVolume, RetryRequest};
pub use rebuild::{RebuildListing, RebuildProgress};
pub use reclaim::ReclaimListing;
pub use repair::{CopyProgress, RepairListing};
pub use report::LiveNodes;
pub use service::{BootKnowledge, BootMemory, ReplicationService};
pub use stable::StableStatus;
pub use status::{DatacenterStatus, Exposure, LagCell, LinkStatus, MissingBytes, ReplicationStatus};
pub use unreadable_objects::{UNREADABLE_LISTED_MAX, UnreadableObject};
pub use verification::{DamageListing, NodeVerification, VerificationListing, VerificationRun, VerifyRequest};
pub use verify_worker::VerifyConfig;
pub use wait::{OriginPoint, WaitFailure, WaitReport, WaitRequest};
