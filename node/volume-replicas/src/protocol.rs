//! The protocol between the replicas of a volume, pure: events in, effects out. No clock, no randomness, no I/O.
//!
//! The primary orders batches and sends each to every secondary at the same offset; a batch is committed when it is
//! durable on all of them. There are no majorities: if one replica fails, the volume accepts no more appends and is
//! sealed, and the writer switches to another volume. Any complete replica therefore has everything that was ever
//! acknowledged.
//!
//! There are two fencing tokens. The epoch, durable on every replica, ends a volume's appends permanently
//! (seal-keeps-acknowledged). The session, which is the boot counter of the primary's node, distinguishes the current
//! process of the primary from earlier ones, so that their delayed messages are refused. Within an epoch every offset
//! is therefore written with one content only.

pub mod primary;
pub mod sealing;
pub mod secondary;

#[cfg(test)]
mod simulation;

use serde::{Deserialize, Serialize};

/// Maximum number of batches that are in flight to the secondaries.
pub const WINDOW_BATCHES_MAX: usize = 4;
/// A primary starts no further batch while this many bytes wait for their acknowledgement.
pub const WINDOW_BYTES_MAX: u64 = 32 << 20;
/// How often a secondary may lose one session before it counts as failed.
pub const BEGIN_ATTEMPTS_MAX: u32 = 4;

/// Identifies one process of a primary: its node's boot counter. A later process has a greater one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Session(pub u64);
