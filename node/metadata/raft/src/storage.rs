//! What a replica stores: its log, its state machine and their snapshots, behind the traits that openraft requires.

pub(crate) mod copies;
pub(crate) mod extent;
pub(crate) mod log_size;
pub(crate) mod log_store;
pub(crate) mod recent;
pub(crate) mod record;
pub(crate) mod snapshot;
pub(crate) mod state;
pub(crate) mod states;
pub(crate) mod stopped_replica;
#[cfg(test)]
mod suite_tests;
pub(crate) mod types;
