//! Membership inside a datacenter: which nodes are alive, where they are, and what each reports about itself. The
//! `chitchat` crate implements the protocol. This crate seals (encrypts and authenticates) its UDP datagrams with the
//! datacenter's gossip key.
//!
//! Gossip is advisory; only the control group makes decisions. This crate stores nothing on disk, and no durable state
//! may depend on it.
//!
//! Invariants:
//! - No part of a datagram is interpreted before it has been decrypted and authenticated with our key, and a datagram
//!   is accepted at most once (datagram-taken-once).
//! - A bad datagram is dropped and counted by its reason. It never ends the gossip task.
//! - The values that a node may publish are bounded, and so is the memory for senders and partly received messages.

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
pub use membership::{ChitchatMembership, GossipConfig, GossipError, WallClock};
