//! The files of the data directory that a node needs besides its store, and their copies on other disks.
//!
//! Every change of such a file goes through `Mirrors`: either by `write` and `remove`, or through the handle of `disk`.
//! The progress of background work, the charts and the spool are left out, because a node starts without them.
//!
//! Invariant (`second-copy-is-whole-or-given-up`): a sync returns only when each mirror has it, or is given up.

mod handles;
mod target;

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use meridian_env::disk::{check_responds, read_file, replace_file};
use meridian_env::simulation::is_simulated;
use meridian_env::{DiskError, FileSystem, Follower, RealFileSystem, Ticket, local_disk};
use parking_lot::{Mutex, RwLock};

use self::target::{Change, Target};
use crate::private_files::{remove_durably, write_atomically};

pub(crate) const IDENTITY: &str = "identity";
pub(crate) const CLOCK_BOUND: &str = "clock.bound";
/// The files that are always replaced as a whole, by `Mirrors::write`.
const PLAIN_FILES: [&str; 8] = [
    IDENTITY,
    "bootstrap-again",
    "assumed-new",
    "known-cluster",
    "recovering",
    "secrets",
    "certificate",
    "disks.taken",
];
/// The files that are changed through `Mirrors::disk`, with their drafts. So are all files of `FOLDERS`.
const OTHER_FILES: [&str; 5] = [CLOCK_BOUND, "disks.list-a", "disks.list-b", "disks.list-a.new", "disks.list-b.new"];
pub(crate) const FOLDERS: [&str; 2] = ["stubs", "audit"];

/// The copies of a node's files. There is none unless `metadata_copies` adds one.
#[derive(Default)]
pub struct Mirrors {
    /// A change holds this lock as a reader until the mirrors have it in their queues.
    all: RwLock<Vec<Mirror>>,
    /// While a mirror is filled: the files that have changed meanwhile.
    changed: Mutex<Option<BTreeSet<PathBuf>>>,
}

#[derive(Clone)]
pub(crate) struct Mirror {
    follower: Arc<Follower>,
    target: Arc<Target>,
}

impl std::fmt::Debug for Mirrors {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Mirrors")
    }
}

/// The paths of the single files in a data directory.
pub(crate) fn files_in(directory: &Path) -> impl Iterator<Item = PathBuf> {
    PLAIN_FILES.into_iter().chain(OTHER_FILES).map(move |name| directory.join(name))
}

/// Whether a data directory exists for the operating system. A simulated node keeps the plain files of its configured
/// data directory there, beside its configuration. Its other disks exist only in the simulation.
pub(crate) fn is_real(directory: &Path) -> bool {
    !is_simulated() || directory.parent().is_some_and(Path::is_dir)
}

/// The file system of a file in a data directory.
pub(crate) fn disk_of(path: &Path) -> Arc<dyn FileSystem> {
    let is_plain = PLAIN_FILES.iter().any(|name| path.ends_with(name));
    if is_plain && path.parent().is_some_and(is_real) { RealFileSystem::new() } else { local_disk() }
}

/// Reads a plain file.
pub(crate) fn read(path: &Path) -> io::Result<Vec<u8>> {
    check_responds(path)?;
    if path.parent().is_some_and(is_real) {
        return std::fs::read(path);
    }
    read_file(&*local_disk(), path).map_err(|error| match error {
        DiskError::Io { source, .. } => source,
        failed => io::Error::other(failed),
    })
}

/// Whether a plain file exists.
pub(crate) fn exists(path: &Path) -> bool {
    read(path).is_ok()
}

impl Mirror {
    pub(crate) fn new(from: &Path, to: &Path, follower: &Arc<Follower>) -> Self {
        Self { follower: Arc::clone(follower), target: Arc::new(Target::new(from, to)) }
    }

    fn send(&self, path: &Path, change: Change) -> Ticket {
        let target = Arc::clone(&self.target);
        let path = path.to_owned();
        self.follower.send(change.size_bytes(), move || Ok(target.apply(&path, change)?))
    }

    /// Durably makes these files equal to their originals. A missing original is removed from the mirror.
    pub(crate) fn copy(&self, paths: impl IntoIterator<Item = PathBuf>) -> Result<(), DiskError> {
        paths.into_iter().try_for_each(|path| self.follower.wait(self.send(&path, Change::Copy)))
    }
}

impl Mirrors {
    /// Replaces a plain file atomically and durably.
    pub(crate) fn write(&self, path: &Path, content: &[u8]) -> Result<()> {
        match path.parent().is_some_and(is_real) {
            true => write_atomically(path, content)?,
            false => replace_file(&*local_disk(), path, content)?,
        }
        Ok(self.repeat_replacement(path)?)
    }

    /// Removes a plain file durably.
    pub(crate) fn remove(&self, path: &Path) -> Result<()> {
        match path.parent().filter(|directory| !is_real(directory)) {
            None => remove_durably(path)?,
            Some(directory) => local_disk().remove(path).and_then(|()| local_disk().sync_directory(directory))?,
        }
        Ok(self.repeat_replacement(path)?)
    }

    fn repeat_replacement(&self, path: &Path) -> Result<(), DiskError> {
        self.change(path, || Change::Copy, || Ok(()))?;
        self.sync(path, Change::Sync, || Ok(()))
    }

    /// Wraps a handle, so that its changes reach the mirrors. It must be used only inside the data directory.
    pub(crate) fn disk(self: &Arc<Self>, inner: Arc<dyn FileSystem>) -> Arc<dyn FileSystem> {
        Arc::new(handles::MirroredDisk { mirrors: Arc::clone(self), inner })
    }

    /// Brings a mirror up to date while the files are in use, and then passes all changes on to it. Blocks.
    pub(crate) fn add(&self, mirror: Mirror) -> Result<(), DiskError> {
        *self.changed.lock() = Some(BTreeSet::new());
        let copied = mirror.target.all_files().and_then(|paths| mirror.copy(paths));
        let mut all = self.all.write();
        let changed = self.changed.lock().take().unwrap_or_default();
        copied.and_then(|()| mirror.copy(changed))?;
        all.push(mirror);
        Ok(())
    }

    /// Stops writing to a mirror, which must have been given up.
    pub(crate) fn forget(&self, follower: &Arc<Follower>) {
        self.all.write().retain(|mirror| !Arc::ptr_eq(&mirror.follower, follower));
    }

    /// Performs `own` on the original, and then queues the same change for the mirrors.
    fn change<T>(
        &self,
        path: &Path,
        change: impl Fn() -> Change,
        own: impl FnOnce() -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        let all = self.all.read();
        let outcome = own()?;
        if let Some(changed) = &mut *self.changed.lock() {
            changed.insert(path.to_owned());
            if let Change::Rename(to) = change() {
                changed.insert(to);
            }
        }
        for mirror in all.iter() {
            mirror.send(path, change());
        }
        Ok(outcome)
    }

    /// Performs `own` while the mirrors perform their syncs.
    fn sync(&self, path: &Path, sync: Change, own: impl FnOnce() -> Result<(), DiskError>) -> Result<(), DiskError> {
        let all = self.all.read().clone();
        let tickets: Vec<Ticket> = all.iter().map(|mirror| mirror.send(path, sync.clone())).collect();
        own()?;
        all.iter().zip(tickets).try_for_each(|(mirror, ticket)| mirror.follower.wait(ticket))
    }

    /// Fails if the original has vanished, so that no file is created in an empty mount point.
    fn check_mounted(&self) -> Result<(), DiskError> {
        let bound = self.all.read().first().map(|mirror| mirror.target.from.join(CLOCK_BOUND));
        bound.map_or(Ok(()), |path| local_disk().open(&path).map(drop))
    }
}

#[cfg(test)]
mod tests {
    use std::io::IoSlice;

    use super::*;

    #[test]
    fn a_mirror_gets_the_old_files_and_all_later_changes() {
        let [from, to] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        for folder in [&from, &to].map(|directory| directory.path().join("stubs")) {
            std::fs::create_dir(folder).unwrap();
        }
        std::fs::write(to.path().join("stubs/left-over"), b"x").unwrap();
        let mirrors = Arc::new(Mirrors::default());
        let disk = mirrors.disk(local_disk());
        let bound = disk.create(&from.path().join(CLOCK_BOUND)).unwrap();
        bound.write_at(&[IoSlice::new(b"old")], 0).unwrap();
        mirrors.write(&from.path().join("recovering"), b"").unwrap();
        let follower = Follower::start(|| Ok(())).unwrap();
        mirrors.add(Mirror::new(from.path(), to.path(), &follower)).unwrap();

        bound.write_at(&[IoSlice::new(b"er")], 3).unwrap();
        bound.sync_data().unwrap();
        replace_file(&*disk, &from.path().join("stubs/1-0.state"), b"sealed").unwrap();
        mirrors.write(&from.path().join("secrets"), b"rotated").unwrap();
        mirrors.remove(&from.path().join("recovering")).unwrap();
        let copied = |name| std::fs::read_to_string(to.path().join(name)).ok();
        assert_eq!(follower.failure(), None);
        assert_eq!(
            [CLOCK_BOUND, "stubs/1-0.state", "secrets"].map(|name| copied(name).unwrap()),
            ["older", "sealed", "rotated"]
        );
        assert_eq!(["recovering", "stubs/left-over"].map(copied), [None, None]);
    }
}
