//! Keeps space available for metadata when objects or other programs fill the disk (full-disk-keeps-metadata).
//!
//! The metadata store cannot continue after a write to its log has run out of space. It therefore checks the free space
//! before each sync, and waits while there is too little. During the wait the store acknowledges no writes, but it
//! still serves reads. A file beside the log, called the ballast, exists only to reserve space. It is deleted
//! shortly before the store would have to wait. The store can then delete objects and trim its log, which frees more
//! space.
//!
//! ```text
//! free space   what is still accepted
//!    512 MiB   object data, down to this (`meridian_volume::DISK_RESERVE_BYTES`)
//!    128 MiB   metadata of new objects
//!     32 MiB   here the ballast is deleted
//!     16 MiB   deletes, raft, cursors and trimming; below it the log waits
//! ```
//!
//! Invariants: the ballast is created only if it leaves room for objects; `look` never reports more room than the
//! measured free space allows.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use rustix::fs::FallocateFlags;

use crate::free_bytes;
use crate::simulation::is_simulated;

/// The file that is deleted to make room.
const BALLAST_NAME: &str = "ballast";
/// The size of the ballast: room for about 100,000 deletes.
pub const BALLAST_BYTES: u64 = 64 << 20;
/// The ballast is deleted when fewer bytes than this are free.
const BALLAST_KEPT_MIN: u64 = 32 << 20;
/// Only deletes are accepted when fewer bytes than this are free.
const NEW_OBJECTS_MIN: u64 = 128 << 20;
/// Log writes wait when fewer bytes than this are free. The margin is for the data written between two syncs, and for
/// the table files of the store.
const LOG_MIN: u64 = 16 << 20;
/// Hysteresis: this much extra space must be free before more kinds of writes are accepted again. Otherwise temporary
/// files would change the state all the time.
const MORE_MIN: u64 = 8 << 20;
/// How often the free space is checked while a log write waits.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);

/// What the disk has room for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Room {
    /// Nothing: writes and deletes wait.
    Nothing,
    DeletesOnly,
    Metadata,
}

impl Room {
    fn of(free: u64) -> Self {
        match free {
            ..LOG_MIN => Self::Nothing,
            LOG_MIN..NEW_OBJECTS_MIN => Self::DeletesOnly,
            _ => Self::Metadata,
        }
    }

    /// The state for `free` bytes of free space, if the previous state was `before`.
    fn after(before: Self, free: u64) -> Self {
        Self::of(free).min(before.max(Self::of(free.saturating_sub(MORE_MIN))))
    }
}

type FreeBytes = Box<dyn Fn(&Path) -> Option<u64> + Send + Sync>;

/// Tracks which writes the metadata store's disk has room for, and manages the ballast file.
pub struct DiskRoom {
    /// The directory of the store.
    directory: PathBuf,
    /// The ballast is created only if more than this many bytes are free.
    ballast_free_min: u64,
    free: FreeBytes,
    room: AtomicU8,
    has_no_ballast: AtomicBool,
    /// Set when the node stops. A log write that waits for space then fails.
    closed: Mutex<bool>,
    changed: Condvar,
}

impl DiskRoom {
    /// Watches the disk of `directory`. `reserve` is the amount of free space, in bytes, below which object data is
    /// refused.
    pub fn new(directory: PathBuf, reserve: u64) -> Self {
        Self::with_free(directory, reserve, Box::new(|path| free_bytes(path).ok()))
    }

    fn with_free(directory: PathBuf, reserve: u64, free: FreeBytes) -> Self {
        Self {
            directory,
            ballast_free_min: reserve + 2 * BALLAST_BYTES,
            free,
            room: AtomicU8::new(Room::Metadata as u8),
            has_no_ballast: AtomicBool::new(is_simulated()),
            closed: Mutex::new(false),
            changed: Condvar::new(),
        }
    }

    /// The result of the last check. Does not access the disk.
    pub fn room(&self) -> Room {
        decode(self.room.load(Ordering::Relaxed))
    }

    fn free(&self) -> u64 {
        // If the free space is unknown, assume that there is room.
        (self.free)(&self.directory).unwrap_or(u64::MAX)
    }

    /// Checks the free space, and deletes the ballast if the disk is almost full.
    pub fn look(&self) -> Room {
        let mut free = self.free();
        if free < BALLAST_KEPT_MIN && std::fs::remove_file(self.ballast()).is_ok() {
            tracing::warn!(free, "the disk is almost full; the ballast file is deleted to make room for deletes");
            free = self.free();
        }
        let before = self.room();
        let room = Room::after(before, free);
        if room != before {
            self.room.store(room as u8, Ordering::Relaxed);
            match room {
                Room::Metadata => tracing::info!(free, "the disk has room for metadata again"),
                Room::DeletesOnly => tracing::warn!(free, "the disk is full: only deletes are accepted"),
                Room::Nothing => {
                    tracing::error!(free, "the disk is full: writes and deletes wait until you free some space");
                }
            }
        }
        room
    }

    /// Waits until the log may be written. Blocks; not for async tasks.
    ///
    /// # Errors
    /// A message if the node stops during the wait.
    pub fn wait_for_log(&self) -> Result<(), String> {
        while self.look() == Room::Nothing {
            let mut closed = self.closed.lock();
            if *closed {
                return Err("the disk was full when the node stopped".to_owned());
            }
            self.changed.wait_for(&mut closed, LOOK_INTERVAL);
        }
        Ok(())
    }

    /// Called when the node stops. From then on no caller waits for space.
    pub fn close(&self) {
        *self.closed.lock() = true;
        self.changed.notify_all();
    }

    fn ballast(&self) -> PathBuf {
        self.directory.join(BALLAST_NAME)
    }

    /// Creates the ballast if it is missing and the disk has plenty of room. Does nothing on file systems that can't
    /// reserve space.
    pub fn keep_ballast(&self) {
        let path = self.ballast();
        let is_there = || path.metadata().is_ok_and(|found| found.len() >= BALLAST_BYTES);
        if self.has_no_ballast.load(Ordering::Relaxed) || is_there() || self.free() < self.ballast_free_min {
            return;
        }
        let made = File::create(&path).and_then(|file| {
            rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, BALLAST_BYTES).map_err(std::io::Error::from)
        });
        if let Err(error) = made {
            tracing::info!(%error, "could not create the ballast file");
            self.has_no_ballast.store(true, Ordering::Relaxed);
            // Ignoring an error is harmless, because an empty file takes no space.
            let _ = std::fs::remove_file(&path);
        }
    }
}

fn decode(room: u8) -> Room {
    [Room::Nothing, Room::DeletesOnly].into_iter().find(|known| *known as u8 == room).unwrap_or(Room::Metadata)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicU64;

    use super::*;

    /// A disk whose free space the test sets. The disk reports that value minus the size of the ballast file.
    fn disk(free: u64) -> (Arc<DiskRoom>, Arc<AtomicU64>, tempfile::TempDir) {
        let directory = tempfile::tempdir().unwrap();
        let set = Arc::new(AtomicU64::new(free));
        let measured = set.clone();
        let free = move |path: &Path| {
            let ballast = path.join(BALLAST_NAME).metadata().map_or(0, |found| found.len());
            Some(measured.load(Ordering::Relaxed).saturating_sub(ballast))
        };
        let room = DiskRoom::with_free(directory.path().to_owned(), 512 << 20, Box::new(free));
        (Arc::new(room), set, directory)
    }

    #[test]
    fn the_ballast_is_deleted_on_a_full_disk_and_recreated_when_space_is_free() {
        let (room, free, _directory) = disk(1 << 30);
        room.keep_ballast();
        assert_eq!(room.free(), (1 << 30) - BALLAST_BYTES);
        free.store(BALLAST_BYTES, Ordering::Relaxed); // another program has taken all the rest
        assert_eq!(room.look(), Room::DeletesOnly);
        assert_eq!(room.free(), BALLAST_BYTES);
        room.keep_ballast();
        assert_eq!(room.free(), BALLAST_BYTES, "a ballast was created on a full disk");
        free.store(1 << 30, Ordering::Relaxed);
        room.keep_ballast();
        assert_eq!((room.look(), room.free()), (Room::Metadata, (1 << 30) - BALLAST_BYTES));
    }

    #[test]
    fn writes_are_accepted_again_only_above_the_hysteresis_margin() {
        let (room, free, _directory) = disk(LOG_MIN);
        let at = |bytes: u64| {
            free.store(bytes, Ordering::Relaxed);
            room.look()
        };
        assert_eq!(at(LOG_MIN), Room::DeletesOnly);
        assert_eq!(at(LOG_MIN - 1), Room::Nothing);
        assert_eq!(at(LOG_MIN + MORE_MIN - 1), Room::Nothing);
        assert_eq!(at(LOG_MIN + MORE_MIN), Room::DeletesOnly);
        assert_eq!(at(NEW_OBJECTS_MIN), Room::DeletesOnly);
        assert_eq!(at(NEW_OBJECTS_MIN + MORE_MIN), Room::Metadata);
        assert_eq!(at(0), Room::Nothing);
        assert_eq!(at(1 << 30), Room::Metadata);
    }

    #[test]
    fn a_log_write_waits_until_space_is_free_or_the_node_stops() {
        let (room, free, _directory) = disk(0);
        let wait = || {
            let room = room.clone();
            std::thread::spawn(move || room.wait_for_log())
        };
        let waiting = wait();
        while room.room() != Room::Nothing {
            std::thread::yield_now();
        }
        assert!(!waiting.is_finished());
        free.store(1 << 30, Ordering::Relaxed);
        waiting.join().unwrap().unwrap();
        free.store(0, Ordering::Relaxed);
        let waiting = wait();
        room.close();
        assert!(waiting.join().unwrap().is_err());
        free.store(1 << 30, Ordering::Relaxed);
        wait().join().unwrap().unwrap();
    }
}
