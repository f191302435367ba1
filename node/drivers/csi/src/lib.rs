//! The CSI driver: virtual disks and buckets as volumes of Kubernetes (docs/csi.md).
//!
//! `Controller` manages volumes through the admin API. `Node` mounts them for pods. Neither keeps state. `Agent` runs
//! the processes that serve the volumes of one host (`mounts-outlive-the-plugin`).
//!
//! Invariants:
//! - Every call can be repeated, also after the plugin was killed in it.
//! - A disk is formatted only if the cluster confirms that it has no data.

mod agent;
mod buckets;
mod claims;
mod controller;
mod machine;
mod node;
mod requests;
mod server;
mod wire;

pub use agent::{Agent, AgentConfig};
pub use controller::Controller;
pub use machine::Socket;
pub use node::Node;
pub use server::serve;
