//! The admin API, below `/admin/v1/` on a node's REST port, as the nodes and their clients share it. The documents are
//! JSON, and their docstrings become the descriptions in `/openapi.json`.
//! `calls` lists the calls. The nodes take their routes from it, and `AdminApi` its methods.
//!
//! Invariant: the names of fields are part of the interface. A new field needs a default, because clients and nodes of
//! different versions meet during an upgrade.

mod backups;
mod buckets;
pub mod calls;
mod classes;
mod client;
mod comparison;
mod datacenters;
mod disks;
mod drills;
mod events;
mod history;
mod imports;
mod jobs;
mod layouts;
mod losses;
mod nodes;
mod overview;
mod replication;
mod secrets;
mod status;
mod users;
mod vdisks;
mod volumes;

pub use backups::*;
pub use buckets::*;
pub use calls::AdminApi;
pub use classes::*;
pub use client::{AdminError, AdminRequest, Call, Pending, decoded};
pub use comparison::*;
pub use datacenters::*;
pub use disks::*;
pub use drills::*;
pub use events::*;
pub use history::*;
pub use imports::*;
pub use jobs::*;
pub use layouts::*;
pub use losses::*;
pub use nodes::*;
pub use overview::*;
pub use replication::*;
pub use secrets::*;
pub use status::*;
pub use users::*;
pub use vdisks::*;
pub use volumes::*;
