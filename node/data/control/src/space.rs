//! Frees the space of deleted data on this node's disk.
//!
//! A worker looks for deleted needles (stored blobs) in mirrors and in sealed volumes, which accept no more appends. It
//! punches holes in place of these needles (`meridian_volume::HolePunch`). When a volume has no live needles left, the
//! worker reports the volume to the control group, which then drops the volume. Space is not freed in open volumes, so
//! an open volume with much deleted data is sealed early. The worker also moves the indexes of sealed volumes and
//! mirrors from memory to the disk.
//!
//! Invariants: the worker changes only this node's files, and punches holes without agreement from other nodes. It
//! frees no space while repair is paused. It throttles itself in favour of clients (see `pause_after`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use meridian_types::VolumeId;
use meridian_volume::{VolumeError, VolumeSet, VolumeStatus};
use meridian_workers::Health;
use tokio::time::Instant;

use crate::proposing::Proposing;
use crate::state::command::{Command, MIRRORS_IN_COMMAND_MAX};
use crate::state::error::ControlError;
use crate::state::records::VolumeState;

/// The pause between two searches for deleted data.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of bytes that one node frees per second.
const FREED_PER_SECOND_MAX: u64 = 512 << 20;
/// The number of bytes that one step of hole punching or packing (see `pack`) processes.
const STEP_SIZE: u64 = 4 << 20;
/// After each step, the worker sleeps for the step's duration multiplied by this factor. On a busy disk, the steps take
/// longer, and so do the pauses. Clients therefore always get at least four fifths of the disk's time.
const REST_FACTOR: u32 = 4;

/// The sorting of indexes makes no pauses while they take more memory than this.
const INDEX_BYTES_PACED_MAX: u64 = 256 << 20;
/// The index of a copy with fewer needles takes under 3 MB, and may wait for the worker.
const LARGE_INDEX_NEEDLES_MIN: u64 = 1 << 16;

/// A volume is searched again when more than 1/`SEARCH_SHARE` of its file has been deleted since the last search.
const SEARCH_SHARE: u64 = 32;
/// A volume with fewer new deletes is searched again after this time.
const SEARCH_AGAIN: Duration = Duration::from_secs(30);

/// An open volume is sealed early only if at least this many of its bytes are deleted.
const SEAL_DELETED_BYTES_MIN: u64 = 32 << 20;
/// The deleted bytes must also exceed 1/`SEAL_SHARE` of the volume.
const SEAL_SHARE: u64 = 4;

/// The worker, and what it has done.
pub(crate) struct Space {
    proposing: Arc<Proposing>,
    volumes: Arc<VolumeSet>,
    /// Bytes freed since the node started.
    freed_bytes: AtomicU64,
    /// The file system can't free a part of a file.
    has_no_holes: AtomicBool,
}

impl Space {
    pub(crate) fn new(proposing: Arc<Proposing>, volumes: Arc<VolumeSet>) -> Self {
        let (freed_bytes, has_no_holes) = Default::default();
        Self { proposing, volumes, freed_bytes, has_no_holes }
    }

    pub(crate) fn freed_bytes(&self) -> u64 {
        self.freed_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn has_no_holes(&self) -> bool {
        self.has_no_holes.load(Ordering::Relaxed)
    }

    pub(crate) async fn run(self: Arc<Self>, health: Health) {
        let mut searched = Searched::new();
        loop {
            tokio::time::sleep(SEARCH_INTERVAL).await;
            sort_indexes(&self.volumes).await;
            if !self.proposing.registry().repair.paused {
                self.round(&mut searched).await.map_or_else(|error| health.failed(error), |()| health.succeeded());
            }
        }
    }

    /// Returns the last failure. A failure does not hold up the other volumes.
    async fn round(&self, searched: &mut Searched) -> Result<(), ControlError> {
        let states = self.volumes.states();
        let mut result = self.report_empty(&states).await;
        searched.retain(|volume, _| states.binary_search_by_key(volume, |state| state.header.volume).is_ok());
        let now = Instant::now();
        let is_due =
            |state: &&VolumeStatus| is_due(state, searched, now) || self.volumes.wants_packing(state.header.volume);
        let due: Vec<&VolumeStatus> = states.iter().filter(is_due).collect();
        for state in due {
            if self.proposing.registry().repair.paused {
                break;
            }
            let volume = state.header.volume;
            searched.insert(volume, (state.space.deleted_bytes, Instant::now()));
            match self.free(volume).await {
                Ok(()) => {}
                Err(VolumeError::Moving(_)) => _ = searched.remove(&volume),
                Err(VolumeError::NoSuchVolume(_) | VolumeError::ShuttingDown) => {} // it was dropped meanwhile
                Err(error) => {
                    tracing::warn!(%volume, %error, "could not free the space of deleted data yet");
                    result = Err(error.into());
                }
            }
        }
        result
    }

    async fn free(&self, volume: VolumeId) -> Result<(), VolumeError> {
        if !self.has_no_holes() {
            match self.punch(volume).await {
                Err(VolumeError::NoHoles(_)) => {
                    self.has_no_holes.store(true, Ordering::Relaxed);
                    tracing::warn!(
                        "the file system can't free a part of a file: half-deleted volumes are packed instead"
                    );
                }
                punched => punched?,
            }
        }
        if self.volumes.wants_packing(volume) { self.pack(volume).await } else { Ok(()) }
    }

    /// Compacts the live needles of a volume. This is done when punching holes did not free enough space.
    async fn pack(&self, volume: VolumeId) -> Result<(), VolumeError> {
        let occupied = || self.volumes.space(volume).unwrap_or_default().occupied_bytes;
        let before = occupied();
        let mut packing = self.volumes.pack(volume).await?;
        loop {
            let began = Instant::now();
            let Some((next, size)) = packing.step(STEP_SIZE).await? else { break };
            packing = next;
            tokio::time::sleep(pause_after(size, began.elapsed())).await;
        }
        self.freed_bytes.fetch_add(before.saturating_sub(occupied()), Ordering::Relaxed);
        Ok(())
    }

    async fn punch(&self, volume: VolumeId) -> Result<(), VolumeError> {
        let mut holes = self.volumes.punch_holes(volume).await?;
        loop {
            let began = Instant::now();
            let Some(size) = holes.step(STEP_SIZE).await? else { return Ok(()) };
            self.freed_bytes.fetch_add(size, Ordering::Relaxed);
            tokio::time::sleep(pause_after(size, began.elapsed())).await;
        }
    }

    /// Reports the sealed volumes of this datacenter whose replica on this node has no live needles.
    async fn report_empty(&self, states: &[VolumeStatus]) -> Result<(), ControlError> {
        let (registry, node) = (self.proposing.registry(), self.proposing.node());
        let is_empty = |state: &&VolumeStatus| {
            state.sealed && !state.mirror && state.needles == 0 && state.damaged.is_empty() && state.failed.is_none()
        };
        let is_news = |volume: &VolumeId| {
            let is_known = registry.empty_volumes.get(volume).is_some_and(|nodes| nodes.contains(&node));
            let record = registry.volume(*volume).filter(|record| record.state == VolumeState::Sealed);
            !is_known && record.is_some_and(|record| record.replicas().any(|replica| replica == node))
        };
        let empty = states.iter().filter(is_empty).map(|state| state.header.volume);
        let volumes: Vec<VolumeId> = empty.filter(is_news).take(MIRRORS_IN_COMMAND_MAX).collect();
        if volumes.is_empty() {
            return Ok(());
        }
        tracing::info!(volumes = volumes.len(), "nothing is live in these volumes any more");
        self.proposing.commit_repair(Command::ReportEmpty { node, volumes }).await
    }
}

/// For each volume: the number of deleted bytes at the last search, and the time of that search.
type Searched = BTreeMap<VolumeId, (u64, Instant)>;

/// Moves the indexes of volumes that do not grow any more from memory to the disk.
async fn sort_indexes(volumes: &VolumeSet) {
    for volume in volumes.unsorted_indexes() {
        let began = Instant::now();
        sort_index(volumes, volume).await;
        if volumes.index_memory() <= INDEX_BYTES_PACED_MAX {
            tokio::time::sleep(began.elapsed() * REST_FACTOR).await;
        }
    }
}

/// Call it before the next copy takes the place of this one. Copies of small needles are faster than the worker's
/// sorting, so their indexes would otherwise fill the memory.
pub(crate) async fn sort_large_index(volumes: &VolumeSet, volume: VolumeId) {
    if volumes.state(volume).is_some_and(|file| file.needles >= LARGE_INDEX_NEEDLES_MIN) {
        sort_index(volumes, volume).await;
    }
}

async fn sort_index(volumes: &VolumeSet, volume: VolumeId) {
    if let Err(error) = volumes.sort_index(volume).await {
        tracing::debug!(%volume, %error, "could not move a volume's index to disk; it stays in memory");
    }
}

/// Whether enough has been deleted since the last search to look at the whole volume again.
fn is_due(state: &VolumeStatus, searched: &Searched, now: Instant) -> bool {
    let deleted = state.space.deleted_bytes;
    // Volumes without live needles are searched too. Such a volume is not dropped until its other replicas are empty as
    // well, so until then its space must be freed like that of any other volume.
    if !(state.sealed || state.mirror) || state.failed.is_some() || state.space.is_stub || deleted == 0 {
        return false;
    }
    match searched.get(&state.header.volume) {
        None => true,
        Some((before, at)) => {
            let new = deleted.saturating_sub(*before);
            new > state.committed / SEARCH_SHARE || (new > 0 && now.duration_since(*at) >= SEARCH_AGAIN)
        }
    }
}

/// The pause after a step that freed `size` bytes.
fn pause_after(size: u64, took: Duration) -> Duration {
    let budget = Duration::from_secs_f64(size as f64 / FREED_PER_SECOND_MAX as f64);
    budget.saturating_sub(took).max(took * REST_FACTOR)
}

/// Whether an open volume holds so much garbage that it is sealed early.
pub(crate) fn is_worth_sealing(state: &VolumeStatus) -> bool {
    let deleted = state.space.deleted_bytes;
    deleted >= SEAL_DELETED_BYTES_MIN && deleted > state.committed / SEAL_SHARE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worker_keeps_to_its_budget_and_leaves_a_busy_disk_to_clients() {
        let (second, ms) = (Duration::from_secs(1), Duration::from_millis);
        assert_eq!(pause_after(FREED_PER_SECOND_MAX, ms(0)), second);
        assert_eq!(pause_after(FREED_PER_SECOND_MAX, ms(100)), ms(900));
        assert_eq!(pause_after(STEP_SIZE, ms(500)), ms(2000), "a slow disk");
    }
}
