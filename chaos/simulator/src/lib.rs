//! Simulates machines, their disks and the network between them, on one thread and in virtual time
//! (docs/design/testing.md). It knows nothing about Meridian: a process is any future that reaches its machine through
//! `meridian_env`.
//!
//! Invariant: a run depends only on its seed, if it is the first run of its operating-system process. Libraries keep
//! global counters that a second run would inherit.

mod host;
mod interposition;
mod network;
mod scheduler;
mod sockets;

pub use host::{ClockFault, Ending, FREE_BYTES};
pub use network::Link;
pub use scheduler::{Simulator, Timing};

/// The number of a machine. Machine 0 runs the future that controls the simulation.
pub type HostId = usize;
