//! A node as a library: its configuration, its secrets, and the wiring of its parts. The binary and the tests start a
//! node with `node::RunningNode::start`. `setup` writes the directories that nodes start from.

mod client_ports;
mod cluster_map;
pub mod config;
mod data_files;
mod feature_level;
mod figures;
mod free_space;
pub mod identity;
pub mod introduction;
mod lifetime;
mod links;
mod metadata_copies;
pub mod node;
pub mod private_files;
pub mod secrets;
mod server_files;
pub mod setup;
pub mod version;

pub use server_files::HOME as SERVER_HOME;

/// A mistake that the operator must correct, such as an invalid option. The command line reports it with exit code 2.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct UsageError(pub String);
