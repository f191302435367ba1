//! Replication on one node. It pulls the logs and volumes of the other datacenters, serves this datacenter's logs and
//! volumes to them, and reports how far each datacenter is behind. Crates without I/O, such as `meridian-replicator`,
//! decide what is applied, when to retry, and what counts as replicated. This crate performs the I/O.
//!
//! Each part owns its state, and uses only parts that are listed before it:
//!
//! | part | what it does |
//! |---|---|
//! | `local` | the layers of this node below replication |
//! | `peers` | the other nodes and datacenters: links, files, last reports, departures |
//! | `progress` | closed timestamps, watermarks, stable times, delays of writes, waits |
//! | `full_copy` | copies all rows of partitions from and to other datacenters |
//! | `lanes` | pulls logs, bytes and deletes |
//! | `requests` | forwards client requests; reads, deletes and freezes elsewhere |
//! | `report`, `status` | this datacenter's report; the operator's view of all reports |
//! | `nodes`, `drill`, `renames`, `datacenters` | changes of nodes; drills; renames; join, rebuild, leave, forget |
//! | `driver` | creates the parts and starts their workers |
//! | `service` | the two ports that other nodes call |
//!
//! Invariants: every wait for a peer has a timeout; a link is no longer shown as down once its peer has recovered; all
//! displayed figures come from the destination's committed cursors, durable mirrors and committed reports
//! (status-from-destination).

mod admin_relay;
mod booting;
mod config;
mod datacenters;
mod drill;
mod driver;
mod error;
mod full_copy;
mod lanes;
mod layouts;
mod local;
mod nodes;
mod own_logs;
mod peers;
mod progress;
mod renames;
mod report;
mod requests;
mod service;
mod status;
mod voiding;

pub use admin_relay::{AdminHandler, AdminRelay};
pub use booting::{PeerReports, query_peers};
pub use config::{PeerDatacenter, PeerNode, ReplicationConfig, ReplicationLimits};
pub use datacenters::Datacenters;
pub use datacenters::loss_marks::LossMarks;
pub use drill::{Drill, LINKS_CLOSED_MS_MAX};
pub use driver::Replication;
pub use error::{ReplicationError, in_words, reason_of};
pub use full_copy::FullCopy;
pub use lanes::{Lanes, take_deletes};
pub use layouts::{NodeReports, SharedLayouts, last_forgotten, tier_status};
pub use local::Local;
pub use nodes::Nodes;
pub use own_logs::{KeptLog, KeptVolumes, OwnLogs};
pub use peers::{Link, Peers, RANGE_BYTES_MAX, REPORT_DEADLINE, Sibling, Source, range_path};
pub use progress::{AllVoters, Lags, Progress, Stable, Waits};
pub use report::{LiveNodes, MaintenanceReport, Reporter, kept_log, reclaim_listing};
pub use requests::{ForwardedClient, Forwarding, Remote};
pub use service::{BootKnowledge, BootMemory, ForwardHandler, ReplicationService, serve_bulk, starting};
pub use status::{BacklogQuery, ConflictQuery, Figures, Inspection, LedBacklog, LinkFigures, stamp_of_id};
