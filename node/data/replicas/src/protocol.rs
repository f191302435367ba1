//! The protocol between the replicas of a volume. It consists of pure state machines that take events and return
//! effects. They use no clock, no randomness and no I/O.
//!
//! One replica is the primary, and the others are secondaries. Appends are written in batches. The primary determines
//! the order of the batches and sends each batch to every secondary. All replicas write the batch at the same offset. A
//! batch is committed when it is durable on all replicas. The protocol uses no majority quorums: if one replica fails,
//! the volume accepts no more appends and is sealed (its length becomes final), and the writer switches to another
//! volume. Any complete replica therefore has everything that was ever acknowledged.
//!
//! There are two fencing tokens. The first is the epoch, which is durable on every replica. Raising it stops all
//! appends to the volume permanently (seal-keeps-acknowledged). The second is the session, which is the number of times
//! that the primary's node has booted. The session distinguishes the current process of the primary from earlier ones,
//! so that delayed messages of an earlier process are refused. Within an epoch, no offset is therefore written with two
//! different contents.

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
/// Maximum number of times that a primary starts its session on one secondary. A secondary loses the session when it
/// restarts. The primary then starts the session again. If the session is lost after the last allowed start, the
/// secondary counts as failed.
pub const BEGIN_ATTEMPTS_MAX: u32 = 4;

/// Identifies one process of a primary. The value is the boot counter of its node, so a later process has a greater
/// value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Session(pub u64);
