//! Volumes and needle keys for writers, and the registry of volumes for replication.

use std::sync::Arc;
use std::time::Duration;

use meridian_env::entropy;
use meridian_types::{Fid, NeedleKey, Timestamp, VolumeId, WriteCode};
use tokio::sync::watch;

use super::Control;
use crate::state::command::{Command, KEYS_IN_LEASE_MAX, Response};
use crate::state::error::{ControlError, unexpected_response};
use crate::state::expiring_volumes::{VolumeClass, VolumeExpiry};
use crate::state::rebuild::RebuildStage;
use crate::state::records::{VolumeRecord, VolumeState};
use crate::state::registry::VolumeRegistry;
use crate::writable::committed_lengths::CommittedLengths;

/// The maximum `count` of `next_keys`. The rest of a leased range of keys is discarded if it has fewer than `count`
/// keys, so this limit is small compared with a range.
pub const KEYS_IN_ROW_MAX: u64 = KEYS_IN_LEASE_MAX / 16;

/// A minute for 300,000 volumes.
const SEARCH_PAUSE_PER_VOLUME: Duration = Duration::from_micros(200);

impl Control {
    /// Whether only full disks prevent a new volume with the default replica code.
    pub fn is_too_full_for_volumes(&self) -> bool {
        self.inner.placement.is_too_full(&self.inner.proposing.registry(), self.codes().for_write(None, None))
    }

    /// Sets where the storage classes are looked up. Until then, volumes with a class get no new mirrors.
    pub fn attach_classes(&self, classes: impl Fn() -> Option<Arc<meridian_index::ClassList>> + Send + Sync + 'static) {
        self.inner.placement.attach_classes(Box::new(classes));
    }

    /// Returns an open volume with this replica code that this node can write to. Normally needs no round trip.
    ///
    /// # Errors
    /// `Placement` says what is missing for the code; `Volume` means that no file can be created.
    pub async fn lease_volume(&self, code: WriteCode) -> Result<VolumeId, ControlError> {
        if let Some(volume) = self.inner.writable.next(code) {
            return Ok(volume);
        }
        // The default may have changed since the write began.
        let class = VolumeClass::from(self.codes().renewed(code));
        if let Some(volume) = self.inner.writable.first(class) {
            return Ok(volume);
        }
        let volume = self.inner.writable.make_first(class).await?;
        self.inner.wake.notify_one(); // the next volumes are created ahead of need
        Ok(volume)
    }

    /// Whether this node has an open volume with this replica code, and is its primary.
    pub fn is_primary_for(&self, code: WriteCode) -> bool {
        let (volume, registry) = (self.inner.writable.first(code), self.inner.proposing.registry());
        volume.and_then(|volume| registry.volume(volume)).is_some_and(|record| record.primary == self.node())
    }

    /// Like `lease_volume`, but keeps to the volume `last` if a busy node still writes to it, among others.
    ///
    /// # Errors
    /// As `lease_volume`.
    pub async fn lease_again(&self, code: WriteCode, last: Option<VolumeId>) -> Result<VolumeId, ControlError> {
        match last.filter(|last| self.inner.writable.takes_turns(code, *last)) {
            Some(last) => Ok(last),
            None => self.lease_volume(code).await,
        }
    }

    /// Returns a fid (the full id of a needle) that was never issued before, with a new random cookie. Waits only if
    /// the current range of keys is used up before the next range has been leased.
    ///
    /// # Errors
    /// The error that prevented leasing keys.
    pub async fn next_fid(&self, volume: VolumeId) -> Result<Fid, ControlError> {
        Ok(Fid { volume, key: self.inner.keys.next_keys(1).await?, cookie: entropy::cookie() })
    }

    /// Reserves `count` consecutive needle keys that were never issued before, and returns the first. Used by callers
    /// that need several keys for one volume at once. `count` is at most `KEYS_IN_ROW_MAX`.
    ///
    /// # Errors
    /// As `next_fid`.
    pub async fn next_keys(&self, count: u64) -> Result<NeedleKey, ControlError> {
        assert!(count <= KEYS_IN_ROW_MAX, "too many consecutive needle keys were requested");
        self.inner.keys.next_keys(count).await
    }

    /// Reports that an append failed or that the volume is full. `lease_volume` no longer returns the volume, and it is
    /// sealed (closed for appends) in the background. A volume that is not in use here is left as it is.
    pub async fn report_failed(&self, volume: VolumeId) {
        self.inner.writable.report_failed(volume);
    }

    /// Reports that the disk of a volume has refused an append. Returns whether another disk or node takes the writes.
    pub fn report_full(&self, volume: VolumeId, code: WriteCode) -> bool {
        self.inner.writable.leave_full_disk();
        self.inner.writable.retire_unusable();
        self.inner.writable.first(code) != Some(volume)
    }

    /// Registers `known` as an additional source of committed lengths, which is queried whenever a volume is sealed
    /// (seal-keeps-acknowledged). Only the first call has an effect.
    pub fn attach_known_lengths(&self, known: Arc<dyn CommittedLengths>) {
        self.inner.writable.attach(known);
    }

    /// Every volume of this datacenter that was not dropped, by id.
    pub fn volumes(&self) -> Vec<VolumeRecord> {
        let registry = self.inner.proposing.registry();
        registry.volumes.iter().filter(|record| record.state != VolumeState::Dropped).cloned().collect()
    }

    /// A volume of this datacenter, even a dropped one.
    pub fn volume(&self, volume: VolumeId) -> Option<VolumeRecord> {
        self.inner.proposing.registry().record(volume, self.node())
    }

    /// Makes the lookups of this node reflect every change that was committed before the call.
    ///
    /// # Errors
    /// `Unavailable` if this node has neither a lease nor a quorum.
    pub async fn catch_up(&self) -> Result<(), ControlError> {
        self.inner.proposing.current_registry().await.map(drop)
    }

    /// Whether this datacenter has ever created the volume. If so, `volume` returns it after the call.
    ///
    /// # Errors
    /// `Unavailable` if the volume is unknown here, and this node can't confirm that it knows all volumes.
    pub async fn has_volume(&self, volume: VolumeId) -> Result<bool, ControlError> {
        if self.volume(volume).is_some() {
            return Ok(true);
        }
        let registry = self.inner.proposing.current_registry().await?;
        let is_known = registry.record(volume, self.node()).is_some();
        if !is_known && registry.rebuild.is_some_and(|rebuild| rebuild.stage == RebuildStage::Volumes) {
            return Err(ControlError::Unavailable { reason: "this datacenter is being rebuilt".to_owned() });
        }
        Ok(is_known)
    }

    /// Closes the registry at `t`: every later volume gets a creation time above `t` (closed-before-watermark). Returns
    /// the time up to which the registry is now closed (its closed timestamp), which is at least `t`. Needs no round
    /// trip if the registry is already closed that far. The replication driver decides when to close.
    ///
    /// # Errors
    /// The errors that any command can return. A retry is always safe.
    pub async fn close_registry(&self, t: Timestamp) -> Result<Timestamp, ControlError> {
        let closed = self.registry_closed();
        if closed >= t {
            return Ok(closed);
        }
        self.inner.proposing.clock().observe(t);
        match self.inner.proposing.propose(Command::CloseRegistry { at: t }).await? {
            Response::Closed(closed) => Ok(closed),
            other => Err(unexpected_response(other)),
        }
    }

    /// The registry's closed timestamp. A later call of `volumes()` includes every volume that can ever hold data
    /// stamped at or below this timestamp. `registry` returns the timestamp and the volumes as one snapshot.
    pub fn registry_closed(&self) -> Timestamp {
        self.inner.proposing.registry().state.registry_closed
    }

    /// A snapshot of the volumes, including dropped ones, and of the registry's closed timestamp, as sent to peers
    /// (closed-before-watermark).
    pub fn registry(&self) -> VolumeRegistry {
        VolumeRegistry(self.inner.proposing.registry())
    }

    /// The pause after a periodic search of all volumes: `least`, or longer with so many volumes that the search would
    /// take more than about a hundredth of the time.
    pub fn search_pause(&self, least: Duration) -> Duration {
        least.max(SEARCH_PAUSE_PER_VOLUME * self.inner.proposing.registry().size())
    }

    /// A counter that increases only when a volume's record or the registry's closed timestamp changes.
    pub fn registry_changed(&self) -> watch::Receiver<u64> {
        self.inner.registry_changed.subscribe()
    }

    /// A writable open volume for blobs with this time to live.
    ///
    /// # Errors
    /// The errors of `lease_volume`, and `Refused` with `TooManyTtls`.
    pub async fn lease_expiring_volume(&self, code: WriteCode, ttl_ms: u64) -> Result<VolumeId, ControlError> {
        let class = VolumeClass { code, ttl_ms: Some(ttl_ms) };
        match self.inner.writable.first(class) {
            Some(volume) => Ok(volume),
            None => self.inner.writable.make_first(class).await,
        }
    }

    /// The expiry of a volume of this datacenter; `None` if the volume was dropped or its blobs do not expire.
    pub fn volume_expiry(&self, volume: VolumeId) -> Option<VolumeExpiry> {
        self.inner.proposing.registry().expiries.get(&volume).copied()
    }
}
