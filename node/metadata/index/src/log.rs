//! Reads that decode the entries of the replication logs: events, unarrived writes, and the comparison of datacenters.

pub(crate) mod backlog;
pub(crate) mod comparison;
pub(crate) mod events;
pub(crate) mod logged;
