//! Watches the free space on this node's disk, and announces the amount to the other nodes by gossip. The announced
//! value is used to choose nodes for new volumes (placement).
//!
//! Gossip is only a hint. With a stale value, placement makes worse choices, and a write that does not fit fails (after
//! ENOSPC, the volume accepts no more appends).
//!
//! Invariant: the announced value is rounded down, so that it does not change with every write and cause constant
//! gossip traffic.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use meridian_env::{DiskRoom, Room};
use meridian_gossip::{ChitchatMembership, Membership};
use meridian_replication::short_bytes;
use meridian_types::NodeId;
use meridian_volume::DISK_RESERVE_BYTES;

/// The gossip key; its value is in bytes, as decimal digits.
const KEY: &str = "free_bytes";
const INTERVAL: Duration = Duration::from_secs(5);
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The announced value is rounded down to a multiple of this.
const STEP: u64 = 16 << 20;

/// Periodically announces the free space of the file system that contains `directory`. Returns when the gossip
/// membership is dropped.
pub async fn announce(gossip: Weak<ChitchatMembership>, directory: PathBuf) {
    loop {
        let path = directory.clone();
        let free = tokio::task::spawn_blocking(move || meridian_env::free_bytes(&path)).await;
        let Some(gossip) = gossip.upgrade() else { return };
        match free {
            Ok(Ok(free)) => {
                if let Err(error) = gossip.set(KEY, &(free / STEP * STEP).to_string()) {
                    tracing::warn!(%error, "can't announce the free space of this node");
                }
            }
            Ok(Err(error)) => tracing::warn!(%error, "can't determine the free space of this node's disk"),
            // The blocking task fails when the runtime shuts down.
            Err(_) => return,
        }
        drop(gossip);
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Checks the free space periodically, to detect when a full disk has room for metadata again. Also maintains the
/// ballast file, which reserves space that can be freed when the disk is full.
pub async fn watch(room: Arc<DiskRoom>) {
    loop {
        let looked = Arc::clone(&room);
        let look = move || {
            looked.look();
            looked.keep_ballast();
        };
        if tokio::task::spawn_blocking(look).await.is_err() {
            // The blocking task fails when the runtime shuts down.
            return;
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// The message for operators when a node's disk is too full to write metadata. `None` if the disk has room for
/// metadata.
pub fn missing_for_metadata(room: Room) -> Option<&'static str> {
    match room {
        Room::Metadata => None,
        Room::DeletesOnly => Some("its disk is full: it accepts only deletes; delete objects or make room"),
        Room::Nothing => Some("its disk is full: even deletes wait until there is room; free some space"),
    }
}

/// The message for a node whose disk has no room for object data.
pub fn too_little(free: u64) -> String {
    let [free, reserve] = [free, DISK_RESERVE_BYTES].map(short_bytes);
    format!("its disk is full ({free} are free, and the last {reserve} are kept for metadata)")
}

/// The free space that a node has announced. `None` if it has not announced a value yet.
pub fn of(gossip: &Arc<ChitchatMembership>, node: NodeId) -> Option<u64> {
    let members = gossip.members();
    members.iter().find(|member| member.node == node)?.values.get(KEY)?.parse().ok()
}
