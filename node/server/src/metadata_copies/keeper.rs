//! Makes, probes and ends the second copy of a running node's metadata. Every step blocks on disk I/O.
//!
//! Invariants: a copy on a working disk ends only when a better one is complete, or when other nodes have the metadata.
//! A directory is emptied only if it has no write that the first copy is missing (`stale-copy-never-wins`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use meridian_env::{DiskError, Drives, HybridClock, local_disk, spawn_blocking};
use meridian_store::{Filling, SharedMemory, Store, StoreCopy};
use meridian_types::{DiskId, short_bytes};
use meridian_volume::{DiskStatus, VolumeSet};

use super::choice::Fitness;
use super::ledger::{self, MARK};
use super::{FOLDER, MetadataCopies, Report, Second, forget_probe, new_id};
use crate::data_files::{self, FOLDERS, IDENTITY};
use crate::identity::METADATA;

/// A disk on which a copy has failed is tried again after this time.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// A disk needs this much room besides the size of the store.
const SPARE_BYTES: u64 = 128 << 20;
/// One step copies this many parts of the store, of 256 KiB each.
const PARTS_PER_STEP: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    Settled,
    /// The next step has work.
    Copying,
    /// The node must start again, from the other copy.
    Restart,
}

pub(crate) struct Keeper {
    copies: Arc<MetadataCopies>,
    store: Store,
    clock: Arc<HybridClock>,
    volumes: Arc<VolumeSet>,
    memory: SharedMemory,
    /// The drives of the first copy.
    drives: Drives,
    filling: Option<(Second, Filling)>,
    /// The directories that this process has looked into.
    known: BTreeMap<PathBuf, Known>,
}

enum Known {
    /// It has the list of copies, and no copy other than a current one.
    Usable,
    Failed {
        at: Instant,
        reason: String,
    },
    /// It has a copy that was used without the first one.
    Rival,
}

/// A working disk, other than that of the first copy.
struct Place {
    directory: PathBuf,
    /// `None` for a data directory that takes no volumes any more.
    disk: Option<DiskId>,
    fitness: Fitness,
}

impl Keeper {
    pub(crate) fn new(
        copies: Arc<MetadataCopies>,
        store: Store,
        clock: Arc<HybridClock>,
        volumes: Arc<VolumeSet>,
        memory: SharedMemory,
    ) -> Self {
        let drives = local_disk().drives(&copies.first);
        Self { copies, store, clock, volumes, memory, drives, filling: None, known: BTreeMap::new() }
    }

    /// Whether the node has a second copy, or is making one.
    pub(crate) fn has_second(&self) -> bool {
        !self.copies.seconds.lock().is_empty()
    }

    /// `is_wanted` says that no other node has the metadata.
    pub(crate) fn step(&mut self, is_wanted: bool) -> Result<Progress> {
        let is_stored = self.copies.ledger.state().is_stored;
        if let Some(reason) = self.first_failure(is_stored) {
            if self.copies.give_up_first(&reason) {
                return Ok(Progress::Restart);
            }
            self.copies.report.lock().problem = is_stored.then(|| format!("its first copy has failed: {reason}"));
            return Ok(Progress::Settled);
        }
        let seen = self.volumes.data_disks().probed_disks();
        let stays = || self.copies.keeps_configured || !self.is_first_left(&self.volumes.data_disks().disks());
        if !is_wanted && !is_stored && stays() {
            *self.copies.report.lock() = Report { disks: seen, problem: None };
            return Ok(Progress::Settled);
        }
        let disks = self.volumes.data_disks().disks();
        let must_move = self.is_first_left(&disks);
        let mut places = self.places(&disks);
        self.drop_lost_copies(&places)?;
        self.look_into(&disks, &places)?;
        let seconds = self.copies.seconds();
        for place in &mut places {
            place.fitness.has_copy = seconds.iter().any(|second| second.directory == place.directory);
        }
        let progress = self.approach(places.iter().filter(|_| is_wanted || must_move), must_move)?;
        let problem = self.problem(&places, is_wanted);
        *self.copies.report.lock() = Report { disks: seen, problem };
        Ok(progress)
    }

    /// Whether the disk of the first copy is drained or removed.
    fn is_first_left(&self, disks: &[DiskStatus]) -> bool {
        let MetadataCopies { first, configured, keeps_configured, .. } = &*self.copies;
        if first == configured {
            return !keeps_configured && disks.iter().all(|disk| disk.path != *first || disk.drain.is_some());
        }
        disks.iter().any(|disk| disk.drain.is_some() && disk.path.join(FOLDER) == *first)
    }

    fn first_failure(&self, is_stored: bool) -> Option<String> {
        let unreadable =
            is_stored.then(|| ledger::probe(&self.copies.first, &self.copies.ledger.owner).err()).flatten();
        let of_store = self.store.check().err().map(|error| error.to_string());
        unreadable.map(|error| error.to_string()).or(of_store).or(self.clock.failed().map(str::to_owned))
    }

    fn places(&self, disks: &[DiskStatus]) -> Vec<Place> {
        let configured = &self.copies.configured;
        let fitness = |drives: &Drives, free_bytes: Option<u64>, is_data_directory: bool, is_draining: bool| Fitness {
            is_apart: !drives.shares_with(&self.drives),
            // A data directory is drained to keep objects off it.
            stays: (is_data_directory && self.copies.keeps_configured) || !is_draining,
            is_data_directory,
            has_copy: false,
            free_bytes: free_bytes.unwrap_or(u64::MAX),
        };
        let mut places = Vec::new();
        for disk in disks.iter().filter(|disk| disk.failure.is_none()) {
            let is_data_directory = disk.path == *configured;
            places.push(Place {
                directory: if is_data_directory { configured.clone() } else { disk.path.join(FOLDER) },
                disk: Some(disk.id),
                fitness: fitness(&disk.drives, disk.free_bytes, is_data_directory, disk.drain.is_some()),
            });
        }
        let is_unlisted = *configured != self.copies.first && disks.iter().all(|disk| disk.path != *configured);
        if is_unlisted
            && self.copies.keeps_configured
            && ledger::read_list(configured, &self.copies.ledger.owner).is_some()
        {
            let fitness = fitness(&local_disk().drives(configured), local_disk().free_bytes(configured), true, false);
            places.push(Place { directory: configured.clone(), disk: None, fitness });
        }
        places.retain(|place| place.directory != self.copies.first);
        places
    }

    /// Ends the copies that have failed, and those whose disks are out of use.
    fn drop_lost_copies(&mut self, places: &[Place]) -> Result<(), DiskError> {
        for second in self.copies.seconds() {
            let is_placed = places.iter().any(|place| place.directory == second.directory);
            if is_placed && (self.copies.responds(&second) || second.follower.failure().is_none()) {
                continue;
            }
            let problem = format!("the copy in {} has just ended", second.directory.display());
            self.copies.report.lock().problem = Some(problem);
            let closing = self.detach(&second, "its disk is out of use")?;
            let reason = second.follower.failure().unwrap_or_default();
            tracing::error!(copy = %second.directory.display(), reason, "a copy of the metadata is given up");
            if is_placed {
                self.known.insert(second.directory.clone(), Known::Failed { at: Instant::now(), reason });
            }
            // The disk may hang. If it works, it should know that its copy is stale.
            let ledger = Arc::clone(&self.copies.ledger);
            spawn_blocking(move || {
                if is_placed {
                    ledger.inform(&second.directory, &ledger.state().list);
                }
                drop(closing);
            });
        }
        Ok(())
    }

    /// Durably ends a copy. Dropping the result closes its store.
    fn detach(&mut self, second: &Second, reason: &str) -> Result<Option<Arc<StoreCopy>>, DiskError> {
        second.follower.give_up(reason.to_owned())?;
        self.copies.mirrors.forget(&second.follower);
        self.copies.seconds.lock().retain(|other| other.id != second.id);
        self.filling.take_if(|(filled, _)| filled.id == second.id);
        Ok(self.store.remove_copy(&second.follower))
    }

    /// Gives the list of copies to new disks, and takes everything from removed ones.
    fn look_into(&mut self, disks: &[DiskStatus], places: &[Place]) -> Result<(), DiskError> {
        let added = disks.iter().filter(|disk| disk.path != self.copies.configured);
        let directories = added.map(|disk| disk.path.join(FOLDER)).collect();
        let is_placed = |directory: &Path| places.iter().any(|place| place.directory == directory);
        let has_failed = |directory: &Path| matches!(self.known.get(directory), Some(Known::Failed { .. }));
        self.copies.ledger.set_disks(directories, |directory| is_placed(directory) && !has_failed(directory))?;
        let listed = self.copies.ledger.state().list.directories;
        for (directory, known) in self.known.extract_if(.., |directory, _| !is_placed(directory)) {
            if matches!(known, Known::Usable) && !listed.contains(&directory) && directory != self.copies.configured {
                // The disk may be gone already.
                let _ = empty(&directory);
                let _ = std::fs::remove_dir_all(&directory);
            }
        }
        self.known.retain(|_, known| !matches!(known, Known::Failed { at, .. } if at.elapsed() >= RETRY_AFTER));
        for place in places {
            if !self.known.contains_key(&place.directory) {
                let failed = |error: DiskError| Known::Failed { at: Instant::now(), reason: error.to_string() };
                let known = self.take(place).unwrap_or_else(failed);
                self.known.insert(place.directory.clone(), known);
            }
        }
        Ok(())
    }

    fn take(&self, place: &Place) -> Result<Known, DiskError> {
        let Place { directory, disk, fitness } = place;
        disk.iter().try_for_each(|id| self.volumes.data_disks().probe_disk(*id))?;
        let state = self.copies.ledger.state();
        let is_current = state.copies.values().any(|copy| copy == directory);
        let seen = ledger::sight(directory, &self.copies.ledger.owner, fitness.is_data_directory);
        if !is_current && !state.list.supersedes(&seen) {
            return Ok(Known::Rival);
        }
        if !fitness.is_data_directory {
            local_disk().create_directory(directory)?;
            local_disk().sync_directory(directory.parent().unwrap_or(directory))?;
        }
        self.copies.ledger.introduce(directory)?;
        if !is_current {
            empty(directory)?;
        }
        Ok(Known::Usable)
    }

    fn has_room(&self, place: &Place) -> bool {
        let stats = self.store.stats();
        let needed_bytes = stats.state_bytes_on_disk + stats.log_bytes_on_disk + stats.buffered_bytes + SPARE_BYTES;
        place.fitness.has_copy || place.fitness.free_bytes >= needed_bytes
    }

    /// Works towards one second copy, on the best of `places`.
    fn approach<'p>(&mut self, places: impl Iterator<Item = &'p Place>, must_move: bool) -> Result<Progress> {
        let is_usable = |place: &&Place| matches!(self.known.get(&place.directory), Some(Known::Usable));
        let best = places.filter(is_usable).filter(|place| self.has_room(place)).max_by_key(|place| place.fitness);
        let is_best = |second: &Second| best.is_some_and(|place| place.directory == second.directory);
        if let Some(other) = self.filling.as_ref().map(|(second, _)| second.clone()).filter(|it| !is_best(it)) {
            self.end(&other)?;
        }
        if let Some(place) = best.filter(|place| !place.fitness.has_copy) {
            let second = self.copies.add_second(new_id(), &place.directory)?;
            tracing::info!(copy = %place.directory.display(), "making a second copy of the metadata");
            match self.begin(place, &second) {
                Ok(filling) => self.filling = Some((second, filling)),
                Err(error) => {
                    second.follower.give_up(format!("{error:#}"))?;
                    return Ok(Progress::Copying);
                }
            }
        }
        if self.filling.is_some() {
            return self.fill().map(|()| Progress::Copying);
        }
        for other in self.copies.seconds().iter().filter(|second| !is_best(second)) {
            self.end(other)?;
        }
        let can_move = must_move && best.is_some_and(|place| place.fitness.stays);
        let restarts = can_move && self.copies.give_up_first("its disk is being drained");
        Ok(if restarts { Progress::Restart } else { Progress::Settled })
    }

    fn end(&mut self, second: &Second) -> Result<(), DiskError> {
        drop(self.detach(second, "it is no longer needed")?);
        tracing::info!(copy = %second.directory.display(), "a copy of the metadata is no longer needed");
        // The next step looks into the directory again, and empties it.
        self.known.remove(&second.directory);
        Ok(())
    }

    fn begin(&self, place: &Place, second: &Second) -> Result<Filling> {
        let directory = &place.directory;
        ensure!(ledger::read_list(directory, &self.copies.ledger.owner).is_some(), "its disk is not mounted");
        if !place.fitness.is_data_directory {
            forget_probe(directory)?;
        }
        data_files::disk_of(&directory.join(IDENTITY)).create_directory(directory)?;
        FOLDERS.iter().try_for_each(|folder| local_disk().create_directory(&directory.join(folder)))?;
        self.copies.mirrors.add(self.copies.mirror(second))?;
        Ok(self.store.add_copy(&second.store(), &self.memory)?)
    }

    fn fill(&mut self) -> Result<()> {
        let Some((second, filling)) = &mut self.filling else { return Ok(()) };
        for _ in 0..PARTS_PER_STEP {
            if self.store.fill_copy(filling)? {
                self.copies.ledger.complete(second.id, &second.directory, || second.follower.failure().is_none())?;
                tracing::info!(copy = %second.directory.display(), "all metadata is copied");
                self.filling = None;
                break;
            }
        }
        Ok(())
    }

    fn problem(&self, places: &[Place], is_wanted: bool) -> Option<String> {
        if let Some((rival, _)) = self.known.iter().find(|(_, known)| matches!(known, Known::Rival)) {
            return Some(format!("{} has a copy that was used separately; the next start asks", rival.display()));
        }
        let current = self.copies.ledger.state().copies;
        let any_is_apart = places.iter().any(|place| place.fitness.is_apart);
        let mut suitable = places.iter().filter(|place| place.fitness.is_apart == any_is_apart);
        if !is_wanted || suitable.clone().any(|place| current.values().any(|copy| *copy == place.directory)) {
            return None;
        }
        if let Some((second, filling)) = &self.filling {
            let copied = short_bytes(filling.copied_bytes);
            return Some(format!(
                "a second copy is being made in {}, with {copied} so far",
                second.directory.display()
            ));
        }
        let Some(Place { directory, .. }) = suitable.next() else {
            return self.volumes.data_disks().has_failed_disk().then(|| "no other disk works".to_owned());
        };
        Some(match self.known.get(directory) {
            Some(Known::Failed { reason, .. }) => format!("the copy in {}: {reason}", directory.display()),
            _ => format!("{} has no room for a copy, or has just lost it", directory.display()),
        })
    }
}

/// Removes a copy, its mark first. The list of copies and the volumes stay.
fn empty(directory: &Path) -> Result<(), DiskError> {
    let disk = local_disk();
    disk.remove(&directory.join(MARK))?;
    disk.sync_directory(directory)?;
    data_files::files_in(directory).try_for_each(|path| data_files::disk_of(&path).remove(&path))?;
    for folder in FOLDERS.into_iter().chain([METADATA]).map(|name| directory.join(name)) {
        match disk.list(&folder) {
            Err(error) if error.is_not_found() => continue,
            names => names?.iter().try_for_each(|name| disk.remove(&folder.join(name)))?,
        }
        // What is left are the folders of an interrupted repair. The folder itself may be a link or a mount point.
        for entry in std::fs::read_dir(&folder).into_iter().flatten().flatten() {
            let _ = std::fs::remove_dir_all(entry.path());
        }
        disk.sync_directory(&folder)?;
    }
    Ok(())
}
