//! The chaos suite: random clients, faults and operators against a whole cluster, and the checkers of what they saw
//! (chaos/README.md). A seed determines a `Plan`. The plan runs on a testbed, which is either the simulator or real
//! processes.
//!
//! Invariant: the suite sees the cluster only as clients and operators do, through S3, REST and the commands.

mod attackers;
mod backups;
mod campaign;
mod cloud;
mod cluster;
mod console;
mod copies;
mod data_disks;
mod faults;
mod history;
mod journal;
mod large_settings;
mod operators;
mod order;
mod plan;
mod protection;
mod requests;
mod run;
mod scenarios;
mod served;
mod snapshots;
mod testbed;
mod transitions;
mod vdisks;
mod workloads;

pub use campaign::main;
