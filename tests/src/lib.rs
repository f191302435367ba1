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
mod checks;
mod cluster;
mod converging;
mod departures;
mod faults;
mod load;
mod machine;
mod open_loop;
mod ports;
mod random;
mod replication;
mod rest;
mod s3;
mod slow_clients;
mod tls;
mod traffic;

pub use body::{BODY_SIZE_MIN, describing_body, number_of_body};
pub use checks::ledger::{Ledger, Moment, Outcome, Reader, Ticket};
pub use checks::linearizable::{Action, Operation, Value, check_linearizable};
pub use checks::reading::{Found, Scope, read_back};
pub use checks::replicas::{data_file, replicas_become_equal, volumes};
pub use checks::rivals::{Loss, Mutation, Rivalry, Rivals};
pub use cluster::{Cluster, ClusterOptions, Shape, plain_get, program, wait_until};
pub use converging::{
    ALL, CONVERGE_DEADLINE, NOTICE_DEADLINE, contented, converge, is_down, is_ok, is_relayed, replicate, served, shown,
};
pub use departures::forget;
pub use faults::links::{LinkedCluster, NodeLinks, set_number, set_timing, sever};
pub use faults::own_network::{Parting, in_own_network, parting_wrapper};
pub use faults::power_disk::PowerDisk;
pub use faults::row_fault::{RowFault, spoil_row};
pub use faults::stepped_clock::SteppedClock;
pub use faults::sync_fault::{SyncFault, SyncResponse, files_ending};
pub use load::{Load, LoadClient, found_in, outcome_of};
pub use machine::{Lacking, skipped};
pub use open_loop::{OpenLoop, Served};
pub use ports::PortRange;
pub use random::Random;
pub use replication::{Exposure, Lag, ReplicationScreen, bucket_id, command_at};
pub use rest::Rest;
pub use s3::{HttpResponse, S3, object_path};
pub use slow_clients::{SlowClients, SlowRequest};
pub use traffic::{Journal, Traffic, TrafficPlan};
