//! The ordered key-value store of a node. It uses one RocksDB database, and one sync makes the writes of all raft
//! groups durable (group commit).
//!
//! Each raft group of the node has a key range of its own in each of two column families. `State` contains the rows of
//! the group's state machine. `Log` contains the raft log, the vote, and the committed and purged positions of the log.
//! This crate knows nothing of raft or of rows: it keeps bytes in order, reports when they are durable, and refuses to
//! open a store whose write-ahead log is damaged (cut-torn-tail-only). The layout is in docs/formats/store.md.

mod database;
mod empty_ranges;
mod engine;
mod error;
mod flusher;
mod group;
mod memory;
mod options;
mod scan;
mod store;
mod view;
mod wal;

pub use database::store_exists;
pub use engine::SyncHook;
pub use engine::batch::{Batch, Column};
pub use engine::copies::{CopyPlace, Filling, StoreCopy};
pub use engine::damage::{DamagedRow, has_damaged_table, is_marked_damaged};
pub use error::StoreError;
pub use group::GroupId;
pub use memory::SharedMemory;
pub use meridian_env::Room;
pub use store::install::Installation;
pub use store::salvage::Salvage;
pub use store::{Store, StoreStats};
pub use view::{GroupView, LiveView};
