//! Membership inside a datacenter: which nodes are alive, where they are, and what each reports about itself. The
//! `chitchat` crate implements the protocol. This crate seals (encrypts and authenticates) its UDP datagrams with the
//! datacenter's gossip key.
//!
//! Gossip is advisory; only the control group (the raft group that manages the datacenter) makes decisions. This crate
//! stores nothing on disk, and no durable state may depend on gossip.
//!
//! Invariants:
//! - No part of a datagram is interpreted before it has been decrypted and authenticated with our key, and a datagram
//!   is accepted at most once (datagram-taken-once).
//! - A bad datagram is dropped and counted by the reason for dropping it. A bad datagram never ends the gossip task.
//! - The number and size of the values that a node may publish are limited. The memory for tracking senders and partly
//!   received messages is limited too.

mod counters;
mod key;
mod member;
mod membership;
mod replay;
mod seal;
mod transport;

pub use counters::{DropReason, GossipCounters};
pub use key::{GossipKey, GossipKeys};
pub use member::{KEY_LENGTH_MAX, KEYS_MAX, Member, Membership, VALUE_LENGTH_MAX, ValueError};
pub use membership::{ChitchatMembership, GossipConfig, GossipError};
pub use transport::WallClock;
