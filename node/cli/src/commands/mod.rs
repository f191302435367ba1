//! The implementation of the `meridian` commands. Commands that act on a running cluster reach it only through its REST
//! or S3 endpoints.

pub(crate) mod backup;
mod bucket;
mod classes;
mod cluster;
mod comparison;
mod datacenters;
mod disks;
mod drill;
pub(crate) mod health;
mod import;
mod inspect;
mod inventory;
mod jobs;
mod kms;
mod layouts;
mod leaving_datacenters;
mod losses;
mod membership;
mod mount;
mod remotes;
mod repair;
mod replication;
mod screen;
mod secrets;
pub(crate) mod snapshots;
pub(crate) mod sso;
mod stopping;
mod takeover;
mod tls;
mod usage;
mod user;
mod verify;
mod workers;

pub use crate::commands::backup::backup;
pub use crate::commands::snapshots::snapshot;
pub use bucket::bucket;
pub use classes::class;
pub use cluster::{init, ready, status};

pub use crate::commands::health::health;
pub use crate::commands::sso::sso;
pub use comparison::{replication_backlog, replication_verify};
pub use datacenters::datacenter;
pub use disks::disk;
pub use drill::drill;
pub use import::import;
pub use inspect::{
    replication_conflicts, replication_explain, replication_parked, replication_restore, replication_retry, time_of,
};
pub use inventory::{node_command, volumes};
pub use jobs::jobs;
pub use kms::kms;
pub use layouts::{compact, volume_status};
pub use mount::{Reach, file_layer, file_store, mount};
pub use remotes::remote;
pub use repair::repair;
pub use replication::{replication_status, replication_wait};
pub use secrets::secrets;
pub use tls::tls;
pub use user::{group, user};
pub use verify::verify;
pub use workers::workers;
