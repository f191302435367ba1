//! Creates a volume's files, and recovers them at startup.
//!
//! Recovery first reads the state file, which identifies the volume. Then it reads the index journal, which lists the
//! needles (the records in the data file) up to some offset. The journal also gives the length that is known to be
//! committed. Recovery scans the data that the journal does not cover, and truncates a torn write at the end of the
//! file. Then it syncs the remaining data. If the process was killed, that data may exist only in the page cache.
//! Readers and mirrors must not see it until it is durable (committed-bytes-only). The journals are synced last,
//! because they only repeat what the data contains.
//!
//! Invariants: acknowledged bytes are never truncated; apart from a torn write at the end of the file, bytes that fail
//! their checksum are kept and listed as damaged.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use meridian_env::disk::replace_file;
use meridian_env::{DiskError, DiskFile, FileSystem};
use meridian_types::limits::VOLUME_SIZE_MAX;
use meridian_types::{Epoch, Timestamp};
use parking_lot::{Mutex, RwLock};

use crate::disks::volume_disk::VolumeDisk;
use crate::format::ahead::{Ahead, is_ahead};
use crate::format::deletes::{DeleteJournal, LoadedDeletes};
use crate::format::file_header::{self, FileHeader, FileKind, VOLUME_HEADER_SIZE};
use crate::format::index::{Index, Total};
use crate::format::journal::{Entry, IndexJournal, JournalPoint, as_gap};
use crate::format::needle::{FileIdentity, span};
use crate::format::packed_file::{Packed, VolumeFile};
use crate::format::scan::{Evidence, Scan, cut_at, scan};
use crate::format::sorted_index::{Covered, SortedIndex};
use crate::format::state::{Phase, VolumeState};
use crate::volume::overview::Changes;
use crate::volume::replica_file::Pending;
use crate::volume::{Counters, Files, Journal, Locks, Tail, Volume};
use crate::{DamagedRange, ReplicaRole, VolumeError, VolumeHeader};

/// Creates the files of a new, empty volume; all are durable on return. Replaces the remains of an interrupted
/// creation.
pub(crate) fn create(
    disk: &Arc<VolumeDisk>,
    header: &VolumeHeader,
    role: ReplicaRole,
    phase: Phase,
    changes: &Arc<Changes>,
) -> Result<Volume, VolumeError> {
    let VolumeHeader { volume, generation, epoch, code } = *header;
    let files = Files::of_stem(&disk.current().directory, &disk.stem);
    let file_header = FileHeader { identity: FileIdentity { volume, generation }, code };
    disk.current().remove_marked(&disk.stem)?;
    refuse_leftovers(&**disk, &files)?;
    disk.remove(&files.data)?;
    disk.remove(&files.deletes)?;
    files.sorted.iter().try_for_each(|path| disk.remove(path))?;
    files.packed.iter().try_for_each(|names| names.remove(&**disk))?;
    let data = disk.create(&files.data)?;
    data.write_at(&[IoSlice::new(&file_header::encode(FileKind::Data, &file_header))], 0)?;
    data.sync_data()?;
    IndexJournal::create(&**disk, &files.index, &file_header)?;
    // The state file is written last, and its directory is synced. So a volume with a state file has all its files.
    let state = VolumeState { volume, generation, epoch, code, role, phase, committed: VOLUME_HEADER_SIZE };
    state.write(&**disk, &files.state)?;
    open(disk, &files, changes).inspect(|_| disk.forget_lost_twin())
}

/// Refuses to replace files that may hold needles.
fn refuse_leftovers(disk: &dyn FileSystem, files: &Files) -> Result<(), VolumeError> {
    let bad = |path: &Path, reason: &str| {
        Err(VolumeError::BadFile { file: path.display().to_string(), reason: reason.to_owned() })
    };
    match disk.open(&files.data) {
        Err(error) if error.is_not_found() => return Ok(()),
        opened => drop(opened?),
    }
    match disk.open(&files.state) {
        Err(error) if error.is_not_found() => {}
        Err(error) => return Err(error.into()),
        Ok(_) => return bad(&files.state, "it exists, but its volume could not be opened"),
    }
    if holds_needles(disk, files)? { bad(&files.data, "it holds needles, but has no state file") } else { Ok(()) }
}

/// Whether there may be needles in the files of a volume.
pub(crate) fn holds_needles(disk: &dyn FileSystem, files: &Files) -> Result<bool, DiskError> {
    for path in [&files.data, &files.packed[0].data, &files.packed[1].data] {
        let length = match disk.open(path) {
            Err(error) if error.is_not_found() => continue,
            opened => opened?.length()?,
        };
        if length > VOLUME_HEADER_SIZE {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Switches to the volume's packed file, if there is one. Packing frees the space of deleted needles by copying the
/// other needles into such a file. A crash may have left a second packed file. That second file is not removed here,
/// because it may hold the only intact copy of the needles. The next packing removes it.
fn use_packed(disk: &dyn FileSystem, files: &Files, file: &VolumeFile, header: &FileHeader) -> Result<(), DiskError> {
    let mut best: Option<Packed> = None;
    for names in &files.packed {
        if let Some(found) = Packed::open(disk, names, header)?
            && best.as_ref().is_none_or(|best| best.through() < found.through())
        {
            best = Some(found);
        }
    }
    best.map_or(Ok(()), |packed| file.use_packed(packed).map(drop))
}

/// Opens the volume's data file. A packed volume keeps its needles in a separate packed file, and its data file
/// contains only a header. Such a data file is recreated if it was deleted. Without a data file, the volume would count
/// as missing, and a new copy of the volume would replace the packed needles.
fn open_data(disk: &VolumeDisk, files: &Files) -> Result<Arc<dyn DiskFile>, DiskError> {
    let missing = match disk.open(&files.data) {
        Err(error) if error.is_not_found() => error,
        opened => return opened,
    };
    let Ok(state) = VolumeState::read(disk, &files.state)? else { return Err(missing) };
    let identity = FileIdentity { volume: state.volume, generation: state.generation };
    let header = FileHeader { identity, code: state.code };
    for names in &files.packed {
        if disk.is_stub || Packed::open(disk, names, &header)?.is_some() {
            tracing::error!(file = %files.data.display(), "the file of a packed volume was deleted: writing it again");
            replace_file(disk, &files.data, &file_header::encode(FileKind::Data, &header))?;
            return disk.open(&files.data);
        }
    }
    Err(missing)
}

/// Opens a volume, and truncates a torn write at the end of its data file.
///
/// # Errors
/// `BadFile` when the volume cannot be identified; `FileSystem`.
pub(crate) fn open(disk: &Arc<VolumeDisk>, files: &Files, changes: &Arc<Changes>) -> Result<Volume, VolumeError> {
    let file = VolumeFile::new(open_data(disk, files)?);
    let data: Arc<dyn DiskFile> = file.clone();
    let mut first = [0; VOLUME_HEADER_SIZE as usize];
    let read = data.read_at(&mut first, 0)?;
    let found = file_header::decode(FileKind::Data, &first[..read]);
    let mut damaged = Vec::new();
    let mut failed = None;
    let mut state = match (VolumeState::read(&**disk, &files.state)?, &found) {
        (Ok(state), Ok(found))
            if (state.volume, state.generation) != (found.identity.volume, found.identity.generation) =>
        {
            return Err(bad_file(files, format!("it belongs to volume {}", found.identity.volume)));
        }
        (Ok(state), Ok(_)) => state,
        (Ok(state), Err(_)) if disk.is_stub => state,
        (Err(error), _) if disk.is_stub => return Err(bad_file(files, format!("its state file is damaged: {error}"))),
        (Ok(state), Err(reason)) => {
            tracing::error!(file = %files.data.display(), reason, "volume file header damaged");
            damaged.push(DamagedRange { offset: 0, length: VOLUME_HEADER_SIZE, key: None });
            state
        }
        (Err(error), Ok(found)) => {
            failed = Some(format!("its state file is damaged: {error}"));
            VolumeState {
                volume: found.identity.volume,
                generation: found.identity.generation,
                epoch: Epoch::default(),
                code: found.code,
                role: ReplicaRole::Sole,
                phase: Phase::Open,
                committed: VOLUME_HEADER_SIZE,
            }
        }
        (Err(error), Err(reason)) => return Err(bad_file(files, format!("{reason}; state file: {error}"))),
    };
    let identity = FileIdentity { volume: state.volume, generation: state.generation };
    let header = FileHeader { identity, code: state.code };

    use_packed(&**disk, files, &file, &header)?;
    let recovery = Recovery { disk, files, data: &data, header, state: &state };
    let (mut recovered, deletes) = match recovery.sorted_index()? {
        Some(sorted) => recovery.run(Some(sorted)).or_else(|error| {
            tracing::warn!(volume = %state.volume, %error, "sorted index not used: reading the index journal");
            files.sorted.iter().try_for_each(|path| disk.remove(path))?;
            recovery.run(None)
        })?,
        None => recovery.run(None)?,
    };
    if disk.is_stub && matches!(state.phase, Phase::Sealed { length } if recovered.committed < length) {
        state.phase = Phase::Filling; // its index journal is damaged, and is completed from the segments
    }
    recovered.damaged.extend(damaged);
    let failed = failed.or(recovered.failed);
    recovered.damaged.sort_unstable_by_key(|range| range.offset);
    recovered.damaged.dedup(); // the journal may list a range several times
    if let Some(reason) = &failed {
        tracing::error!(volume = %state.volume, reason, "volume failed at startup");
    }
    // `closed` is the timestamp up to which the volume is complete. If acknowledged bytes are lost, `closed` stays
    // zero, because a higher value would claim that the missing needles are present (closed-before-watermark).
    let closed = if recovered.acknowledged > recovered.committed { Timestamp::ZERO } else { recovered.last };
    let volume = Volume {
        identity,
        code: state.code,
        role: state.role,
        files: files.clone(),
        disk: disk.clone(),
        data: file,
        ahead: Ahead::default(),
        index: RwLock::new(recovered.index),
        deletes: deletes.journal,
        tail: Mutex::new(Tail {
            committed: recovered.committed,
            durable: recovered.durable,
            closed,
            close_wanted: closed,
            acknowledged: recovered.acknowledged,
            found: recovered.durable,
            in_flight: recovered.durable > recovered.committed,
            phase: state.phase,
            epoch: state.epoch,
            failed,
            failure_ends_with_epoch: false,
            stopping: false,
            damaged: recovered.damaged,
        }),
        journal: Mutex::new(Journal { synced_through: recovered.journal.through(), blocks: recovered.journal }),
        pending: Mutex::new(recovered.pending),
        changes: changes.clone(),
        locks: Locks::default(),
        counters: Counters { committed_before: AtomicU64::new(recovered.committed), holes: AtomicU64::new(0) },
    };
    volume.measure()?;
    Ok(volume)
}

fn bad_file(files: &Files, reason: String) -> VolumeError {
    VolumeError::BadFile { file: files.data.display().to_string(), reason }
}

struct Recovery<'a> {
    disk: &'a Arc<VolumeDisk>,
    files: &'a Files,
    data: &'a Arc<dyn DiskFile>,
    header: FileHeader,
    state: &'a VolumeState,
}

struct Recovered {
    index: Index,
    journal: IndexJournal,
    committed: u64,
    durable: u64,
    /// Needles between `committed` and `durable`.
    pending: Pending,
    /// The greatest committed length that was recorded. It exceeds `committed` when acknowledged bytes are missing.
    acknowledged: u64,
    last: Timestamp,
    damaged: Vec<DamagedRange>,
    failed: Option<String>,
}

impl Recovery<'_> {
    /// A sorted index is a file that lists needles by key. Returns the usable sorted index that covers the most
    /// needles, if there is one. Removes any other sorted index file that a crash left behind.
    fn sorted_index(&self) -> Result<Option<SortedIndex>, DiskError> {
        let present = if self.disk.is_stub { u64::MAX } else { self.data.length()? };
        let end = self.sealed().unwrap_or(u64::MAX).min(present);
        let mut best: Option<SortedIndex> = None;
        for path in &self.files.sorted {
            let found = SortedIndex::open(&**self.disk, path, &self.header)?;
            let through = |sorted: &SortedIndex| sorted.covered().journal.through;
            let is_better = |sorted: &SortedIndex| best.as_ref().is_none_or(|best| through(best) < through(sorted));
            if let Some(found) = found.filter(|found| through(found) <= end && is_better(found)) {
                best = Some(found);
            }
        }
        let mut unused = self.files.sorted.iter().filter(|path| best.as_ref().is_none_or(|best| best.path() != *path));
        unused.try_for_each(|path| self.disk.remove(path))?;
        Ok(best)
    }

    fn sealed(&self) -> Option<u64> {
        match self.state.phase {
            Phase::Sealed { length } => Some(length),
            Phase::Open | Phase::Fenced | Phase::Filling => None,
        }
    }

    /// Reads what `sorted` does not cover: the rest of the index journal and of the delete journal, and the needles
    /// that the index journal does not list yet.
    fn run(&self, sorted: Option<SortedIndex>) -> Result<(Recovered, LoadedDeletes), VolumeError> {
        let covered = sorted.as_ref().map_or(Covered::NOTHING, SortedIndex::covered);
        let mut recovered = self.needles(sorted.map_or_else(Index::default, Index::with_sorted), covered.journal)?;
        let (disk, path) = (Arc::clone(self.disk), self.files.deletes.clone());
        let deletes = DeleteJournal::load(disk, path, self.header, covered.deletes)?;
        let in_file = recovered.index.sorted().map_or(Ok(Total::default()), |it| it.delete(&deletes.deletes))?;
        let arrived = if self.sealed().is_some() && !self.disk.is_stub { u64::MAX } else { recovered.committed };
        recovered.index.delete(&deletes.deletes, in_file, arrived);
        // Remove deleted needles from the damaged ranges, because they need no repair.
        let is_deleted = |range: &DamagedRange| range.key.is_some_and(|key| !recovered.index.is_at(key, range.offset));
        recovered.damaged.retain(|range| !is_deleted(range));
        Ok((recovered, deletes))
    }

    /// Adds the needles after `from` to the index.
    fn needles(&self, mut index: Index, from: JournalPoint) -> Result<Recovered, VolumeError> {
        let sealed = self.sealed();
        let (mut newest, mut missing) = (0, Vec::new());
        let present = self.data.length()?;
        let mut loaded =
            IndexJournal::load(&**self.disk, &self.files.index, &self.header, from, &mut |entry: Entry| {
                if as_gap(&entry).is_some() {
                    return;
                }
                let (key, location) = entry;
                newest = newest.max(location.offset());
                let end = location.offset() + span(location.length);
                if sealed.is_none_or(|sealed| end <= sealed) {
                    index.insert(key, location);
                    if end > present && !self.disk.is_stub {
                        missing.push(DamagedRange {
                            offset: location.offset(),
                            length: end - location.offset(),
                            key: Some(key),
                        });
                    }
                }
            })?;
        let mut journal = loaded.journal;
        if self.disk.is_stub {
            let (end, last, pending, damaged) = (journal.through(), journal.stamp(), Pending::default(), Vec::new());
            let (committed, durable, acknowledged, failed) = (end, end, end, None);
            return Ok(Recovered { index, journal, committed, durable, pending, acknowledged, last, damaged, failed });
        }
        let mut length = self.cut_to_sealed(sealed)?.min(VOLUME_SIZE_MAX);
        let copied = self.state.role == ReplicaRole::Mirror || self.state.phase == Phase::Filling;
        let has_ahead = sealed.is_none() && !copied;
        if has_ahead && (1..length).contains(&newest) && is_ahead(&**self.data, newest, length)? {
            length = newest; // zeros where the journal lists a needle: the data file is an older copy than the journal
        }
        let recorded = sealed.unwrap_or(loaded.recorded.max(self.state.committed));
        let lists_missing = sealed.is_some() || self.state.role == ReplicaRole::Mirror;
        if length < recorded && lists_missing && journal.through() >= recorded {
            // The journal shows which needles are missing. They are repaired like other damage.
            tracing::error!(volume = %self.state.volume, length, recorded, "a volume's file is truncated");
            journal.append_damaged(&missing)?;
            // Sync the journal before the data file is extended. Afterwards, the length of the data file no longer
            // shows that needles are missing.
            journal.sync()?;
            self.data.truncate(recorded)?;
            self.data.sync_data()?;
            loaded.damaged.append(&mut missing);
            length = recorded;
        }
        if length < recorded {
            // seal-keeps-acknowledged: acknowledged bytes are missing. The volume is marked as failed, but still serves
            // the remaining bytes, so that they can be compared and copied.
            let failed = Some(format!("its file has {length} of {recorded} committed bytes"));
            let scan = scan(self.data.clone(), self.header.identity, journal.through().min(length), length)?;
            let last = journal.stamp().max(last_stamp(&scan));
            insert(&mut index, &scan);
            let damaged = [loaded.damaged, scan.damaged].concat();
            let (committed, durable, pending) = (length, length, Pending::default());
            let acknowledged = recorded;
            return Ok(Recovered { index, journal, committed, durable, pending, acknowledged, last, damaged, failed });
        }

        let journaled = journal.through().min(length);
        let mut scanned = scan(self.data.clone(), self.header.identity, journaled, recorded.max(journaled))?;
        let mut behind = scan(self.data.clone(), self.header.identity, recorded.max(journaled), length)?;
        let mut end = length;
        let mut must_sync = length > journaled; // committed-bytes-only: only durable bytes are visible
        let evidence = match (loaded.intact, copied) {
            (false, _) => Evidence::None,
            (true, true) => Evidence::Mirror,
            (true, false) => Evidence::Own,
        };
        if let Some(cut) = cut_at(&behind, length, evidence) {
            if is_ahead(&**self.data, cut, length)? {
                // Truncating preallocated zeros needs no sync. If the zeros reappear after a power failure, the next
                // recovery truncates them again.
                must_sync = cut > journaled;
            } else {
                tracing::warn!(
                    volume = %self.state.volume, at = cut, bytes = length - cut, ?evidence,
                    "truncating the torn end of a volume"
                );
            }
            self.data.truncate(cut)?;
            behind.needles.retain(|found| found.offset < cut);
            behind.gaps.retain(|gap| gap.start < cut);
            behind.damaged.retain(|range| range.offset < cut);
            end = cut;
        }
        if must_sync {
            self.data.sync_data()?;
        }
        // In a replicated volume, bytes that are not known to be committed stay pending. They become readable only when
        // the other replicas confirm them, or when the volume is sealed (closed for appends) at a length that includes
        // them (committed-bytes-only).
        let waits = self.state.role.is_replicated() && sealed.is_none() && !copied;
        let mut pending = Pending::default();
        let mut committed = end;
        if waits {
            committed = recorded.max(journaled);
            behind.needles.drain(..).for_each(|found| pending.push(found));
        }
        scanned.needles.append(&mut behind.needles);
        scanned.gaps.append(&mut behind.gaps);
        let mut later = std::mem::take(&mut behind.damaged);
        if !waits {
            scanned.damaged.append(&mut later);
        }

        let last = journal.stamp().max(last_stamp(&scanned));
        let entries = insert(&mut index, &scanned);
        if committed > journal.through() {
            journal.append(&entries, committed, last)?;
            journal.append_damaged(&scanned.damaged)?;
            journal.sync()?;
        }
        let damaged = [loaded.damaged, scanned.damaged, later].concat();
        let (durable, acknowledged, failed) = (end, committed, None);
        Ok(Recovered { index, journal, committed, durable, pending, acknowledged, last, damaged, failed })
    }

    /// committed-bytes-only: a file that is longer than the sealed length is truncated before it serves reads. Returns
    /// the file's length.
    fn cut_to_sealed(&self, sealed: Option<u64>) -> Result<u64, VolumeError> {
        let length = self.data.length()?;
        match sealed {
            Some(sealed) if length > sealed => {
                self.data.truncate(sealed)?;
                self.data.sync_data()?;
                Ok(sealed)
            }
            _ => Ok(length),
        }
    }
}

/// Adds the needles to the index. Returns the entries for the index journal, ordered by offset.
fn insert(index: &mut Index, scan: &Scan) -> Vec<Entry> {
    let entries = scan.entries();
    for (key, location) in entries.iter().filter(|entry| as_gap(entry).is_none()) {
        index.insert(*key, *location);
    }
    entries
}

pub(crate) fn last_stamp(scan: &Scan) -> Timestamp {
    scan.needles.iter().filter(|found| found.whole).map(|found| found.stamp).max().unwrap_or_default()
}
