//! Reads that decode the entries of the replication logs: logged versions, events, backups and unarrived writes.

pub(crate) mod backlog;
pub(crate) mod logged;
pub(crate) mod mutations;
