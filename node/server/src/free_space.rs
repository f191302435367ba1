//! Watches the free space on this node's disk, and announces the amount to the other nodes by gossip. The announced
//! value is used to choose nodes for new volumes (placement).
//!
//! Gossip is only a hint. With a stale value, placement makes worse choices, and a write that does not fit fails (after
//! ENOSPC, the volume accepts no more appends).
//!
//! Invariant: the announced value is rounded down, so that it does not change with every write and cause constant
//! gossip traffic.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use meridian_env::{DiskRoom, Room};
use meridian_gossip::{ChitchatMembership, Membership};
use meridian_replication::short_bytes;
use meridian_types::NodeId;
use meridian_volume::DISK_RESERVE_BYTES;
use meridian_workers::Workers;

/// The gossip key; its value is in bytes, as decimal digits.
const KEY: &str = "free_bytes";
const INTERVAL: Duration = Duration::from_secs(5);
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The announced value is rounded down to a multiple of this.
const STEP: u64 = 16 << 20;

/// Starts the worker that announces the free space of the file system that contains `directory`.
pub fn announce(workers: &Workers, gossip: &Arc<ChitchatMembership>, directory: PathBuf) {
    let gossip = Arc::clone(gossip);
    workers.now_and_every("announce free space", INTERVAL, move || {
        let (gossip, directory) = (Arc::clone(&gossip), directory.clone());
        let read = move || {
            meridian_env::free_bytes(&directory)
                .map_err(|error| format!("read the free space of {}: {error}", directory.display()))
        };
        async move {
            let free = meridian_env::spawn_blocking(read).await??;
            Ok(gossip.set(KEY, &(free / STEP * STEP).to_string())?)
        }
    });
}

/// Starts the worker that detects when a full disk has room for metadata again. It also maintains the ballast file,
/// which reserves space that can be freed when the disk is full.
pub fn watch(workers: &Workers, room: &Arc<DiskRoom>) {
    let room = Arc::clone(room);
    workers.now_and_every("watch free space", WATCH_INTERVAL, move || {
        let room = Arc::clone(&room);
        let look = move || {
            room.look();
            room.keep_ballast();
        };
        async move { Ok(meridian_env::spawn_blocking(look).await?) }
    });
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
