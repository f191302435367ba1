//! The end-to-end harness: starts real clusters of real processes on free loopback ports, sends requests as clients do,
//! kills processes, and cleans up. All end-to-end tests use it.
//!
//! The harness uses only the external interfaces of the binary: the command line, the configuration files and the
//! ports. The exceptions are `row_fault`, which writes into the store of a stopped node, and `replicas`, which reads
//! volume files.
//!
//! Invariants: ports come from a locked range below the kernel's ephemeral ports, so that tests in several processes
//! never conflict; every wait has a timeout and polls a condition; processes end with the test.

mod body;
mod cluster;
mod converging;
mod departures;
mod ledger;
mod linearizable;
mod links;
mod load;
mod machine;
mod open_loop;
mod own_network;
mod ports;
mod power_disk;
mod previous_release;
mod random;
mod reading;
mod replicas;
mod replication;
mod rest;
mod rivals;
mod row_fault;
mod s3;
mod slow_clients;
mod stepped_clock;
mod sync_fault;
mod tls;
mod traffic;

pub use body::{BODY_SIZE_MIN, describing_body, number_of_body};
pub use cluster::{Cluster, ClusterOptions, Shape, plain_get, program, wait_until};
pub use converging::{
    ALL, CONVERGE_DEADLINE, NOTICE_DEADLINE, contented, converge, is_down, is_ok, is_relayed, replicate, served, shown,
};
pub use departures::forget;
pub use ledger::{Ledger, Moment, Outcome, Reader, Ticket};
pub use linearizable::{Action, Operation, Value, check_linearizable};
pub use links::{LinkedCluster, NodeLinks, set_number, set_timing, sever};
pub use load::{Load, LoadClient, found_in, outcome_of};
pub use machine::{Lacking, skipped};
pub use open_loop::{OpenLoop, Served};
pub use own_network::{Parting, in_own_network, parting_wrapper};
pub use ports::PortRange;
pub use power_disk::PowerDisk;
pub use previous_release::previous_release;
pub use random::Random;
pub use reading::{Found, Scope, read_back};
pub use replicas::{data_file, replicas_become_equal, volumes};
pub use replication::{Exposure, Lag, ReplicationScreen, command_at};
pub use rest::Rest;
pub use rivals::{Loss, Mutation, Rivalry, Rivals};
pub use row_fault::{RowFault, spoil_row};
pub use s3::{HttpResponse, S3, object_path};
pub use slow_clients::{SlowClients, SlowRequest};
pub use stepped_clock::SteppedClock;
pub use sync_fault::{SyncFault, SyncResponse, files_ending};
pub use traffic::{Journal, Traffic, TrafficPlan};
