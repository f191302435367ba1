//! Watches the free space on this node's disk, and announces the amount to the other nodes by gossip. The announced
//! value is used to choose nodes for new volumes (placement).
//!
//! Gossip is only a hint. With a stale value, placement makes worse choices, and a write that does not fit fails (after
//! ENOSPC, the volume accepts no more appends).
//!
//! Invariant: the announced value is rounded down, so that it does not change with every write and cause constant
//! gossip traffic.

use std::sync::Arc;
use std::time::Duration;

use meridian_control::PLACEMENT_FREE_BYTES_MIN;
use meridian_env::{DiskRoom, Room};
use meridian_gossip::{ChitchatMembership, Membership};
use meridian_types::{NodeId, short_bytes};
use meridian_volume::{DISK_RESERVE_BYTES, VolumeSet};
use meridian_workers::Workers;

/// The gossip key; its value is in bytes, as decimal digits.
const KEY: &str = "free_bytes";
/// The gossip key of the number of data disks that take new files.
const DISKS_KEY: &str = "disks";
/// The gossip key that is 1 while the node takes over the disks of a former node, and otherwise 0.
const TAKEOVER_KEY: &str = "takeover";
const INTERVAL: Duration = Duration::from_secs(5);
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The announced value is rounded down to a multiple of this.
const STEP: u64 = 16 << 20;

/// The free space for new volumes, as if all disks were one. Placement subtracts its minimum only once, so the minimum
/// of every further disk is subtracted here.
pub fn for_volumes(volumes: &VolumeSet) -> u64 {
    let free: Vec<u64> = volumes.data_disks().active_directories().into_iter().map(|(_, free)| free).collect();
    let minimum = free.iter().max().map_or(0, |most| PLACEMENT_FREE_BYTES_MIN.min(*most));
    minimum + free.iter().map(|free| free.saturating_sub(PLACEMENT_FREE_BYTES_MIN)).sum::<u64>()
}

/// Fails if a disk that is in use does not report its free space, and so only appears to be full.
fn check_readable(volumes: &VolumeSet) -> Result<(), String> {
    for disk in
        volumes.data_disks().disks().into_iter().filter(|disk| disk.failure.is_none() && disk.free_bytes.is_none())
    {
        let directory = disk.path.join("volumes");
        meridian_env::free_bytes(&directory)
            .map_err(|error| format!("read the free space of {}: {error}", directory.display()))?;
    }
    Ok(())
}

/// Starts the worker that announces the free space for new volumes.
pub fn announce(workers: &Workers, gossip: &Arc<ChitchatMembership>, volumes: &Arc<VolumeSet>) {
    let (gossip, volumes) = (Arc::clone(gossip), Arc::clone(volumes));
    workers.now_and_every("announce free space", INTERVAL, move || {
        let (gossip, volumes) = (Arc::clone(&gossip), Arc::clone(&volumes));
        async move {
            gossip.set(DISKS_KEY, &volumes.data_disks().active_count().to_string())?;
            gossip.set(TAKEOVER_KEY, if volumes.inheritance().is_taking_over() { "1" } else { "0" })?;
            let read = move || match for_volumes(&volumes) {
                0 => (0, check_readable(&volumes)),
                free => (free, Ok(())),
            };
            let (free, readable) = meridian_env::spawn_blocking(read).await?;
            gossip.set(KEY, &(free / STEP * STEP).to_string())?;
            Ok(readable?)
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
    gossip.read_member(node, |member| member.values.get(KEY)?.parse().ok())
}

/// The data disks that a node has announced.
pub fn disks_of(gossip: &Arc<ChitchatMembership>, node: NodeId) -> Option<usize> {
    gossip.read_member(node, |member| member.values.get(DISKS_KEY)?.parse().ok())
}

/// Whether a node has announced that it takes over disks.
pub fn takes_over(gossip: &Arc<ChitchatMembership>, node: NodeId) -> bool {
    gossip.read_member(node, |member| Some(member.values.get(TAKEOVER_KEY)? == "1")) == Some(true)
}
