//! The files of one volume, on whichever disk they are. They can move to another disk while they are read and written,
//! and they can have a twin: equal files on a second disk, which get every change too.
//!
//! A move, like the making of a twin, copies each file from its start to its end. A change of bytes that were already
//! copied sets the copy back to that offset. At the end, changes wait while the rest is copied and the open files are
//! switched. Reads never wait.
//!
//! Invariants: only the last component of a path counts. At every moment, one disk has all synced bytes in files
//! without a marker (move-keeps-one-file). Each of two copies is a valid volume by itself (twins-stay-equal).

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use meridian_env::disk::HOLE_ALIGNMENT;
use meridian_env::{DiskError, DiskFile, FileSystem, side_by_side};
use meridian_types::{DiskId, Planted};
use parking_lot::{Mutex, RwLock};

use super::copies::{Copies, DiskCopy, prefers_second};
use super::{DataDisk, STUBS};
use crate::error::invalid;

/// The bytes that one step of a move copies.
pub(crate) const STEP_BYTES: u64 = 4 << 20;
/// How long the switch waits for running changes.
const SWITCH_WAIT_MAX: Duration = Duration::from_secs(1);
/// A smaller write takes less time than starting a thread for the twin.
const SLOW_WRITE_BYTES_MIN: usize = 256 << 10;

#[derive(Debug)]
pub(crate) struct VolumeDisk {
    own: Weak<Self>,
    /// `VOLUME-GENERATION`.
    pub(crate) stem: String,
    /// The files are those of a stub, which never moves and has no twin.
    pub(crate) is_stub: bool,
    copies: Copies,
    /// Every change holds this lock as a reader. It is true if changes are refused.
    is_closed: RwLock<bool>,
    /// Held while a name is used on two disks, which must not seem to differ meanwhile.
    naming: Mutex<()>,
    /// During a move: for each name, the length up to which the copy is up to date.
    copied: Mutex<Option<BTreeMap<String, u64>>>,
    /// The open files that still have a name.
    files: Mutex<Vec<(String, Weak<MovableFile>)>>,
}

#[derive(Debug)]
struct MovableFile {
    volume: Arc<VolumeDisk>,
    /// One for each copy.
    handles: RwLock<Arc<[Handle]>>,
}

#[derive(Debug, Clone)]
struct Handle {
    copy: Arc<DiskCopy>,
    file: Arc<dyn DiskFile>,
}

/// A further copy, with its handle for each open file.
struct Joining {
    copy: Arc<DiskCopy>,
    files: Vec<(Arc<MovableFile>, Arc<dyn DiskFile>)>,
}

/// How an operation is done on two copies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Manner {
    InTurn,
    /// It waits for the devices, so both do it at the same time.
    SideBySide,
    /// The caller takes an error to mean that nothing has changed, so a copy that refuses it is always given up.
    Atomic,
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

impl VolumeDisk {
    pub(crate) fn new(disk: &Arc<DataDisk>, stem: &str) -> Arc<Self> {
        Self::with(Copies::new(disk, None), stem)
    }

    /// For a new volume with a twin.
    pub(crate) fn pair(first: &Arc<DataDisk>, second: &Arc<DataDisk>, stem: &str) -> Arc<Self> {
        Self::with(Copies::new(first, Some(second)), stem)
    }

    fn with(copies: Copies, stem: &str) -> Arc<Self> {
        Arc::new_cyclic(|own| Self {
            own: own.clone(),
            stem: stem.to_owned(),
            is_stub: copies.first().id == STUBS,
            copies,
            is_closed: RwLock::default(),
            naming: Mutex::default(),
            copied: Mutex::default(),
            files: Mutex::default(),
        })
    }

    /// The disk that serves reads. It has failed only if no copy works.
    pub(crate) fn current(&self) -> Arc<DataDisk> {
        self.copies.first()
    }

    /// The disk of each copy.
    pub(crate) fn disks(&self) -> Vec<Arc<DataDisk>> {
        self.copies.all().iter().map(|copy| Arc::clone(&copy.disk)).collect()
    }

    pub(crate) fn is_on(&self, disk: DiskId) -> bool {
        self.copy_on(disk).is_some()
    }

    fn copy_on(&self, disk: DiskId) -> Option<Arc<DiskCopy>> {
        self.copies.all().iter().find(|copy| copy.disk.id == disk).cloned()
    }

    pub(crate) fn has_twin(&self) -> bool {
        self.copies.count() > 1
    }

    /// Whether one of two copies has failed since the volume was opened. Its files may return.
    pub(crate) fn has_lost_twin(&self) -> bool {
        self.copies.has_lost()
    }

    /// For a volume that has no needles yet.
    pub(crate) fn forget_lost_twin(&self) {
        self.copies.forget_loss();
    }

    /// Goes on without the copy on `disk`, and leaves its files. Returns false if no other copy works. Never blocks.
    pub(crate) fn lose(&self, disk: DiskId, reason: &dyn Display) -> bool {
        let is_lost = self.copy_on(disk).is_some_and(|copy| self.copies.lose(&copy, &self.stem, reason));
        self.close_unused();
        is_lost
    }

    /// Whether an operation hangs on a disk that has failed. It may hold locks of the volume for ever.
    pub(crate) fn is_stuck(&self) -> bool {
        self.copies.is_stuck()
    }

    /// The remaining files of a stuck volume, for opening it again. `self` can only read them from now on.
    pub(crate) fn pass_on(&self) -> Arc<Self> {
        Self::with(self.copies.pass_on(), &self.stem)
    }

    /// Waits for running changes. Further ones are refused while `is_closed`.
    pub(crate) fn set_closed(&self, is_closed: bool) {
        *self.is_closed.write() = is_closed;
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.try_read().is_none_or(|is_closed| *is_closed)
    }

    pub(crate) fn is_moving(&self) -> bool {
        self.copied.lock().is_some()
    }

    fn check_open(&self, is_closed: bool) -> Result<(), DiskError> {
        let source = || io::Error::new(io::ErrorKind::NotFound, "the volume was removed");
        if is_closed {
            Err(DiskError::Io { act: "change", path: self.current().directory.join(&self.stem), source: source() })
        } else {
            Ok(())
        }
    }

    /// Does `act` for each copy, and returns the results of those that remain.
    fn each<P: Sync, T: Send>(
        &self,
        parts: &[P],
        copy_of: fn(&P) -> &Arc<DiskCopy>,
        manner: Manner,
        act: impl Fn(&P) -> Result<T, DiskError> + Sync,
    ) -> Result<Vec<T>, DiskError> {
        let [one, other] = parts else { return act(&parts[0]).map(|value| vec![value]) };
        let outcomes = match manner {
            Manner::SideBySide => side_by_side([one, other], &act),
            Manner::InTurn | Manner::Atomic => [act(one), act(other)],
        };
        let is_complete = outcomes.iter().all(Result::is_ok);
        let settled =
            self.copies.settle([copy_of(one), copy_of(other)], outcomes, manner != Manner::Atomic, &self.stem);
        if !is_complete {
            self.close_unused();
        }
        settled
    }

    /// Does `act`, which uses the names of files, for each copy. The caller holds `is_closed`.
    fn each_disk<T: Send>(
        &self,
        manner: Manner,
        act: impl Fn(&Arc<DiskCopy>) -> Result<T, DiskError> + Sync,
    ) -> Result<Vec<T>, DiskError> {
        let copies = self.copies.all();
        let _naming = (copies.len() > 1).then(|| self.naming.lock());
        self.each(&copies[..], |copy| copy, manner, act)
    }

    fn change<T>(&self, change: impl FnOnce() -> Result<T, DiskError>) -> Result<T, DiskError> {
        let is_closed = self.is_closed.read();
        self.check_open(*is_closed)?;
        change()
    }

    /// Call this after the change, so that a step that has read the old bytes is repeated.
    fn changed(&self, name: &str, offset: u64) {
        if let Some(copied) = &mut *self.copied.lock() {
            let length = copied.entry(name.to_owned()).or_default();
            *length = offset.min(*length);
        }
    }

    fn track(&self, name: String, handles: Vec<Handle>) -> Arc<dyn DiskFile> {
        let volume = self.own.upgrade().expect("the caller has a reference");
        let file = Arc::new(MovableFile { volume, handles: RwLock::new(handles.into()) });
        let mut files = self.files.lock();
        files.retain(|(_, file)| file.strong_count() > 0);
        files.push((name, Arc::downgrade(&file)));
        file
    }

    fn open_files(&self) -> Vec<(String, Arc<MovableFile>)> {
        self.files.lock().iter().filter_map(|(name, file)| Some((name.clone(), file.upgrade()?))).collect()
    }

    /// Closes the files of a copy that was given up, so that its disk can be unmounted.
    fn close_unused(&self) {
        self.open_files().iter().for_each(|(_, file)| file.keep_used(None));
    }

    /// Replaces any files of the volume on `to` by a marker. `end_move` must follow, also after an error.
    pub(crate) fn begin_move(&self, from: &DataDisk, to: &DataDisk) -> Result<(), DiskError> {
        *self.copied.lock() = Some(BTreeMap::new());
        let prefix = format!("{}.", self.stem);
        let names = from.device.list(&from.directory)?;
        names.iter().filter(|name| name.starts_with(&prefix)).for_each(|name| self.changed(name, 0));
        to.remove_files(&prefix)?;
        to.change(|| to.device.create(&to.marker(&self.stem)).and_then(|_| to.device.sync_directory(&to.directory)))
    }

    pub(crate) fn end_move(&self) {
        *self.copied.lock() = None;
    }

    /// Copies up to `STEP_BYTES`, and returns how many. Fewer mean that the copy has caught up.
    pub(crate) fn step(&self, from: &DataDisk, to: &DataDisk) -> Result<u64, DiskError> {
        self.change(|| self.source(from.id).and_then(|_| self.copy(from, to)))
    }

    /// The copy on `disk`, unless it may have missed a change.
    fn source(&self, disk: DiskId) -> Result<Arc<DiskCopy>, DiskError> {
        let failed = |reason| DiskError::Failed { act: "copy", path: self.stem.clone().into(), reason };
        let copy = self.copy_on(disk).ok_or_else(|| failed("its copy there was given up".to_owned()))?;
        copy.disk.failure().map_or(Ok(copy), |reason| Err(failed(reason)))
    }

    /// Like `source`, for a copy on which everything will depend.
    fn sound_source(&self, disk: DiskId) -> Result<Arc<DiskCopy>, DiskError> {
        let copy = self.source(disk)?;
        let state = copy.disk.directory.join(format!("{}.state", self.stem));
        if let Some(reason) = copy.disk.device_error() {
            return Err(DiskError::Failed { act: "move", path: state, reason });
        }
        // Files that have vanished, as on an unmounted disk, were taken for removed ones.
        copy.disk.device.open(&state)?;
        Ok(copy)
    }

    fn copy(&self, from: &DataDisk, to: &DataDisk) -> Result<u64, DiskError> {
        let mut total = 0;
        let names: Vec<String> = self.copied.lock().iter().flat_map(BTreeMap::keys).cloned().collect();
        for name in names {
            let open = || match from.device.open(&from.directory.join(&name)) {
                Err(error) if error.is_not_found() => Ok(None),
                opened => opened.map(Some),
            };
            let range = self.claim(&name, open()?.map_or(Ok(0), |file| file.length())?, STEP_BYTES - total);
            total += range.end - range.start;
            let path = to.directory.join(&name);
            // Opened again, because the name may have got another file before the claim.
            let Some(file) = open()? else {
                to.change(|| to.device.remove(&path))?;
                continue;
            };
            let mut bytes = vec![0; (range.end - range.start) as usize];
            file.read_at(&mut bytes, range.start)?;
            to.change(|| write_end(&*to.device, &path, range.start, &bytes))?;
        }
        Ok(total)
    }

    /// The next range to copy of a file of `length` bytes.
    fn claim(&self, name: &str, length: u64, size_max: u64) -> Range<u64> {
        let mut copied = self.copied.lock();
        let copied = copied.as_mut().and_then(|copied| copied.get_mut(name)).expect("the move is running");
        let start = length.min(*copied);
        *copied = length.min(start + size_max);
        start..*copied
    }

    /// Copies the rest, and continues on `to`, and with `keeps_source` on `from` too. Otherwise the files on `from`
    /// have a marker then. Returns false if there are too many changes now.
    pub(crate) fn switch(&self, from: &DataDisk, to: &Arc<DataDisk>, keeps_source: bool) -> Result<bool, DiskError> {
        let Some(is_closed) = self.is_closed.try_write_for(SWITCH_WAIT_MAX) else { return Ok(false) };
        self.check_open(*is_closed)?;
        if !Planted::MoveMissesWrites.is_enabled() && self.copy(from, to)? == STEP_BYTES {
            return Ok(false);
        }
        let joining = self.open_on(to)?;
        let source = self.sound_source(from.id)?;
        to.change(|| to.device.sync_directory(&to.directory))?;
        // A crash between the next two steps leaves two equal copies. After an error, it is not known whether the
        // files on that disk count, so the disk is taken out of use.
        let unmark = || to.device.remove(&to.marker(&self.stem)).and_then(|()| to.device.sync_directory(&to.directory));
        to.change(unmark).inspect_err(|error| to.fail(error.to_string()))?;
        self.join(joining, Some(&source).filter(|_| !keeps_source));
        if !keeps_source {
            from.mark(&self.stem).unwrap_or_else(|error| from.fail(error.to_string()));
        }
        Ok(true)
    }

    fn open_on(&self, disk: &Arc<DataDisk>) -> Result<Joining, DiskError> {
        let mut files = Vec::new();
        for (name, file) in self.open_files() {
            files.push((file, disk.device.open(&disk.directory.join(name))?));
        }
        Ok(Joining { copy: DiskCopy::new(disk), files })
    }

    /// The caller holds `is_closed` as a writer.
    fn join(&self, Joining { copy, files }: Joining, leaving: Option<&Arc<DiskCopy>>) {
        self.copies.replace(leaving, Some(&copy));
        for (movable, file) in files {
            movable.keep_used(Some(Handle { copy: Arc::clone(&copy), file }));
        }
    }

    /// Takes the files on `to` as the twin, or opens them again if they are. Changes wait while `align` makes them
    /// equal to those on the disk that it is given. Returns false if `align` does, or if the volume can't take them.
    pub(crate) fn pair_with(
        &self,
        to: &Arc<DataDisk>,
        align: impl FnOnce(&DataDisk) -> Result<bool, DiskError>,
    ) -> Result<bool, DiskError> {
        let Some(is_closed) = self.is_closed.try_write_for(SWITCH_WAIT_MAX) else { return Ok(false) };
        let mut others = self.disks();
        others.retain(|disk| disk.id != to.id);
        let [from] = &others[..] else { return Ok(false) };
        if *is_closed || self.is_moving() {
            return Ok(false);
        }
        let joining = align(from).and_then(|is_equal| is_equal.then(|| self.open_on(to)).transpose());
        // A twin whose files were replaced in part must miss no further change.
        let Some(joining) = joining.inspect_err(|error| _ = self.lose(to.id, error))? else { return Ok(false) };
        self.join(joining, self.copy_on(to.id).as_ref());
        Ok(true)
    }

    /// Removes all files of a volume that is closed. If this fails, the next start removes or merges them.
    pub(crate) fn discard(&self) -> Result<(), DiskError> {
        let disks = self.disks();
        let marked: Vec<_> = disks.iter().map(|disk| disk.mark(&self.stem)).collect();
        let removed: Vec<_> = disks.iter().map(|disk| disk.remove_marked(&self.stem)).collect();
        marked.into_iter().chain(removed).collect()
    }

    /// Removes the copy on `from`, if the other one works. Returns false if there are too many changes now.
    pub(crate) fn drop_copy(&self, from: DiskId) -> Result<bool, DiskError> {
        let Some(is_closed) = self.is_closed.try_write_for(SWITCH_WAIT_MAX) else { return Ok(false) };
        self.check_open(*is_closed)?;
        let Some(kept) = self.disks().into_iter().find(|disk| disk.id != from) else { return Ok(true) };
        self.sound_source(kept.id)?;
        let Some(leaving) = self.copy_on(from).filter(|copy| self.copies.replace(Some(copy), None)) else {
            return Ok(true);
        };
        self.close_unused();
        leaving.disk.mark(&self.stem).inspect_err(|error| leaving.disk.fail(error.to_string()))?;
        drop(is_closed);
        leaving.disk.remove_marked(&self.stem).map(|()| true)
    }
}

/// Makes `bytes` the durable end of a file from `offset` on, and reads them back. Blocks of zeros become holes.
pub(crate) fn write_end(disk: &dyn FileSystem, path: &Path, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
    let file = match disk.open(path) {
        Err(error) if error.is_not_found() => disk.create(path)?,
        opened => opened?,
    };
    if bytes.is_empty() && file.length()? == offset {
        return Ok(());
    }
    file.truncate(offset)?;
    let (head, rest) = bytes.split_at(bytes.len().min((offset.next_multiple_of(HOLE_ALIGNMENT) - offset) as usize));
    let blocks = std::iter::once(head).chain(rest.chunks(HOLE_ALIGNMENT as usize));
    let blocks: Vec<(bool, usize)> = blocks.map(|block| (block.iter().any(|byte| *byte != 0), block.len())).collect();
    let mut start = 0;
    for run in blocks.chunk_by(|one, next| one.0 == next.0) {
        let end = start + run.iter().map(|(_, length)| length).sum::<usize>();
        if run[0].0 {
            file.write_at(&[IoSlice::new(&bytes[start..end])], offset + start as u64)?;
        }
        start = end;
    }
    file.truncate(offset + bytes.len() as u64)?;
    file.sync_data()?;
    file.drop_cached(offset, bytes.len() as u64);
    let mut seen = Vec::new();
    file.append_at(&mut seen, bytes.len(), offset)?;
    if seen == bytes { Ok(()) } else { Err(invalid(path, "it differs from what was just written")) }
}

impl FileSystem for VolumeDisk {
    fn create(&self, path: &Path) -> Result<Arc<dyn DiskFile>, DiskError> {
        let name = name_of(path);
        self.change(|| {
            let create = |copy: &Arc<DiskCopy>| {
                let file = copy.change(|| copy.disk.device.create(&copy.disk.beside(path)))?;
                Ok(Handle { copy: Arc::clone(copy), file })
            };
            let handles = self.each_disk(Manner::InTurn, create).inspect_err(|error| {
                if self.has_twin() && (error.is_no_space() || error.is_of_process()) {
                    // One of the two disks may have got the file.
                    let _ = self.each_disk(Manner::Atomic, |copy| remove_on(copy, path));
                }
            })?;
            self.changed(&name, 0);
            Ok(self.track(name, handles))
        })
    }

    fn open(&self, path: &Path) -> Result<Arc<dyn DiskFile>, DiskError> {
        let _no_switch = self.is_closed.read();
        let open = |copy: &Arc<DiskCopy>| {
            let file = copy.run(|| copy.disk.device.open(&copy.disk.beside(path)))?;
            Ok(Handle { copy: Arc::clone(copy), file })
        };
        Ok(self.track(name_of(path), self.each_disk(Manner::InTurn, open)?))
    }

    fn create_directory(&self, path: &Path) -> Result<(), DiskError> {
        Err(invalid(path, "a volume has no directories"))
    }

    fn list(&self, _: &Path) -> Result<Vec<String>, DiskError> {
        let disk = self.current();
        disk.device.list(&disk.directory)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), DiskError> {
        self.change(|| {
            self.each_disk(Manner::Atomic, |copy| {
                copy.change(|| copy.disk.device.rename(&copy.disk.beside(from), &copy.disk.beside(to)))
            })?;
            let [from, to] = [from, to].map(name_of);
            [&from, &to].into_iter().for_each(|name| self.changed(name, 0));
            let mut files = self.files.lock();
            files.retain(|(name, _)| *name != to);
            files.iter_mut().filter(|(name, _)| *name == from).for_each(|(name, _)| name.clone_from(&to));
            Ok(())
        })
    }

    fn remove(&self, path: &Path) -> Result<(), DiskError> {
        let name = name_of(path);
        self.change(|| {
            self.each_disk(Manner::Atomic, |copy| remove_on(copy, path))?;
            self.changed(&name, 0);
            self.files.lock().retain(|(other, _)| *other != name);
            Ok(())
        })
    }

    fn sync_directory(&self, _: &Path) -> Result<(), DiskError> {
        let sync = |copy: &Arc<DiskCopy>| copy.change(|| copy.disk.device.sync_directory(&copy.disk.directory));
        self.change(|| self.each_disk(Manner::SideBySide, sync).map(drop))
    }

    fn free_bytes(&self, _: &Path) -> Option<u64> {
        let copies = self.copies.all();
        copies.iter().filter(|copy| copies.len() == 1 || copy.works()).filter_map(|copy| copy.disk.free_bytes()).min()
    }

    fn failed(&self) -> Option<String> {
        let disk = self.current();
        disk.failure().or_else(|| disk.device.failed())
    }
}

fn remove_on(copy: &DiskCopy, path: &Path) -> Result<(), DiskError> {
    copy.change(|| copy.disk.device.remove(&copy.disk.beside(path)))
}

impl MovableFile {
    fn handles(&self) -> Arc<[Handle]> {
        Arc::clone(&self.handles.read())
    }

    fn keep_used(&self, joining: Option<Handle>) {
        let mut handles = self.handles.write();
        let used: Arc<[Handle]> = handles.iter().filter(|it| it.copy.is_used()).cloned().chain(joining).collect();
        if !used.is_empty() {
            *handles = used;
        }
    }

    /// Repeats a read that has failed: in the twin, and if the file has moved meanwhile.
    fn read<T>(&self, mut read: impl FnMut(&dyn DiskFile) -> Result<T, DiskError>) -> Result<T, DiskError> {
        let mut attempt = |handles: &[Handle]| {
            let [one, other] = handles else { return read(&*handles[0].file) };
            let [one, other] = if prefers_second(&one.copy, &other.copy) { [other, one] } else { [one, other] };
            one.copy.run(|| read(&*one.file)).or_else(|_| other.copy.run(|| read(&*other.file)))
        };
        let handles = self.handles();
        attempt(&handles[..]).or_else(|error| match self.handles() {
            current if Arc::ptr_eq(&current, &handles) => Err(error),
            current => attempt(&current[..]),
        })
    }

    /// `change` may alter the bytes from `offset` on, even if it fails.
    fn change<T: Send>(
        &self,
        offset: Option<u64>,
        manner: Manner,
        change: impl Fn(&dyn DiskFile) -> Result<T, DiskError> + Sync,
    ) -> Result<Vec<T>, DiskError> {
        self.volume.change(|| {
            let act = |handle: &Handle| handle.copy.change(|| change(&*handle.file));
            let outcome = self.volume.each(&self.handles()[..], |handle| &handle.copy, manner, act);
            if let Some(offset) = offset.filter(|_| self.volume.is_moving()) {
                let files = self.volume.files.lock();
                let own = files.iter().filter(|(_, file)| std::ptr::eq(file.as_ptr(), self));
                own.for_each(|(name, _)| self.volume.changed(name, offset));
            }
            outcome
        })
    }

    fn manner_of(&self, pieces: &[IoSlice<'_>]) -> Manner {
        let size = || pieces.iter().map(|piece| piece.len()).sum::<usize>();
        if self.volume.has_twin() && size() >= SLOW_WRITE_BYTES_MIN { Manner::SideBySide } else { Manner::InTurn }
    }
}

impl DiskFile for MovableFile {
    fn length(&self) -> Result<u64, DiskError> {
        self.read(|file| file.length())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<usize, DiskError> {
        self.read(|file| file.read_at(buffer, offset))
    }

    fn append_at(&self, buffer: &mut Vec<u8>, size: usize, offset: u64) -> Result<usize, DiskError> {
        let start = buffer.len();
        self.read(|file| {
            buffer.truncate(start);
            file.append_at(buffer, size, offset)
        })
    }

    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> Result<bool, DiskError> {
        self.read(|file| file.read_cached_at(buffer, offset))
    }

    fn write_at(&self, pieces: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        self.change(Some(offset), self.manner_of(pieces), |file| file.write_at(pieces, offset)).map(drop)
    }

    fn write_uncached_at(&self, pieces: &[IoSlice<'_>], offset: u64) -> Result<(), DiskError> {
        self.change(Some(offset), self.manner_of(pieces), |file| file.write_uncached_at(pieces, offset)).map(drop)
    }

    fn sync_data(&self) -> Result<(), DiskError> {
        self.change(None, Manner::SideBySide, |file| file.sync_data()).map(drop)
    }

    fn truncate(&self, length: u64) -> Result<(), DiskError> {
        self.change(Some(length), Manner::InTurn, |file| file.truncate(length)).map(drop)
    }

    fn punch_hole(&self, offset: u64, length: u64) -> Result<bool, DiskError> {
        let made = self.change(Some(offset), Manner::InTurn, |file| file.punch_hole(offset, length))?;
        Ok(!made.contains(&false))
    }

    /// Of the larger copy, so that holes are made again if a twin has missed them.
    fn occupied(&self) -> Result<u64, DiskError> {
        let most = self.handles().iter().filter_map(|it| it.copy.run(|| it.file.occupied()).ok()).max();
        most.map_or_else(|| self.read(|file| file.occupied()), Ok)
    }

    fn drop_cached(&self, offset: u64, length: u64) {
        self.handles().iter().for_each(|handle| handle.file.drop_cached(offset, length));
    }
}
