//! Serialises the creation, replacement and removal of the files of each volume.
//!
//! Invariant: a call that hangs on one disk holds up no other volume (files-are-checked).

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_types::VolumeId;
use parking_lot::{Condvar, Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// How long `lock_all` waits. No other call begins meanwhile.
const ALL_WAIT_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Creating {
    all: RwLock<()>,
    locked: Mutex<BTreeSet<VolumeId>>,
    released: Condvar,
}

pub(super) struct Locked<'c> {
    creating: &'c Creating,
    volume: VolumeId,
    _all: RwLockReadGuard<'c, ()>,
}

impl Creating {
    pub fn lock(&self, volume: VolumeId) -> Locked<'_> {
        let (all, mut locked) = (self.all.read(), self.locked.lock());
        while !locked.insert(volume) {
            self.released.wait(&mut locked);
        }
        Locked { creating: self, volume, _all: all }
    }

    pub fn is_locked(&self, volume: VolumeId) -> bool {
        self.locked.lock().contains(&volume)
    }

    /// `None` if another call does not end in time.
    pub fn lock_all(&self) -> Option<RwLockWriteGuard<'_, ()>> {
        self.all.try_write_for(ALL_WAIT_MAX)
    }
}

impl Drop for Locked<'_> {
    fn drop(&mut self) {
        self.creating.locked.lock().remove(&self.volume);
        self.creating.released.notify_all();
    }
}
