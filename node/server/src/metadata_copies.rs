//! The only node of a datacenter keeps its data directory, without the volumes, on two disks
//! (docs/design/metadata-copies.md).
//!
//! The node reads only the *first* copy, and repeats each change in the *second*. If the second fails, the node records
//! that and goes on. If the first fails, the node starts again from the second. `choice` decides, `ledger` records
//! which copies are current, `keeper` makes and ends them while the node runs, and `hangs` is for silent disks.
//!
//! Invariant: while the first copy works, nothing is written before the node holds its lock.

mod choice;
mod hangs;
mod keeper;
mod ledger;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, TryLockError};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, bail};
use meridian_env::disk::check_responds;
use meridian_env::{DiskError, Follower, entropy, local_disk, says_no_space};
use meridian_store::{CopyPlace, is_marked_damaged};
use meridian_types::DiskId;
use meridian_volume::{VolumeSet, probe_file};
use parking_lot::Mutex;

use self::choice::{Choice, CopyList, Sighting, choose};
pub use self::hangs::{WatchedDisks, leave_out_silent_disks};
pub(crate) use self::keeper::{Keeper, Progress};
use self::ledger::{FORCE, Ledger, State, sight};
use crate::UsageError;
use crate::config::NodeConfig;
use crate::data_files::{IDENTITY, Mirror, Mirrors};
use crate::identity::{IdentityError, METADATA};

/// The folder of a data disk that has the list of copies, and maybe a copy.
const FOLDER: &str = "metadata";

/// The copies of a running node.
pub(crate) struct MetadataCopies {
    /// The data directory of the configuration. Its volumes stay there, whichever copy the node runs on.
    pub configured: PathBuf,
    /// It keeps its copy when it is drained or removed as a data disk.
    keeps_configured: bool,
    /// The copy that the node runs on.
    pub first: PathBuf,
    ledger: Arc<Ledger>,
    mirrors: Arc<Mirrors>,
    seconds: Mutex<Vec<Second>>,
    report: Mutex<Report>,
}

/// A copy that gets the changes. It may be incomplete.
#[derive(Clone)]
struct Second {
    id: u64,
    directory: PathBuf,
    follower: Arc<Follower>,
}

/// What the keeper has found last.
#[derive(Default)]
struct Report {
    /// The working disks that it has considered.
    disks: Vec<DiskId>,
    problem: Option<String>,
}

/// Names the cluster, the datacenter and the node. It is written to each disk, and must never change.
pub(crate) fn owner(config: &NodeConfig) -> String {
    format!("node {} in datacenter {} of cluster {}", config.member.id, config.datacenter.id, config.cluster)
}

/// Where a node can leave the list of its copies outside its disks. systemd provides the second directory, because a
/// service may not write to its configuration.
fn hints(config: &NodeConfig) -> Vec<PathBuf> {
    let of_service = std::env::var_os("CACHE_DIRECTORY").map(PathBuf::from);
    // A store that was set aside is its own home, and must not find the copies of the real one.
    let home = config.bootstrap_mark.parent().filter(|home| *home != config.data);
    home.into_iter().flat_map(|home| [Some(home.to_owned()), of_service.clone()]).flatten().collect()
}

/// Looks into the data directory, which comes first, and into all directories that any list or setting names.
fn sightings(config: &NodeConfig, further_disk: Option<&Path>) -> Vec<Sighting> {
    let owner = owner(config);
    let of_server = config.server.iter().flat_map(|server| server.disks.iter().map(|disk| disk.path.as_path()));
    let disks = config.disks.iter().map(|disk| Path::new(&disk.path)).chain(of_server).chain(further_disk);
    let disks = disks.chain(config.earlier_disks.iter().map(PathBuf::as_path));
    let mut left: Vec<PathBuf> = disks.map(|disk| disk.join(FOLDER)).chain(hints(config)).collect();
    let mut all = vec![sight(&config.data, &owner, true)];
    left.extend(all[0].list.iter().flat_map(|list| list.directories.clone()));
    while let Some(directory) = left.pop() {
        if all.iter().all(|seen| seen.directory != directory) {
            let seen = sight(&directory, &owner, false);
            left.extend(seen.list.iter().flat_map(|list| list.directories.clone()));
            all.push(seen);
        }
    }
    all
}

/// The directory from which the node would start. It is for commands that read a node's files.
pub(crate) fn first_directory(config: &NodeConfig) -> PathBuf {
    // The configuration of `meridian server` may lie on one of its data disks, three folders below it.
    let mut all = sightings(config, config.bootstrap_mark.ancestors().nth(3));
    let first = if let Choice::Use { first, .. } = choose(&all) { first } else { 0 };
    all.swap_remove(first).directory
}

/// The first of the current copies, with the others.
fn chosen(all: &[Sighting]) -> Result<Option<(&Sighting, Vec<&Sighting>)>> {
    let force = |at: usize| all[at].directory.join(FORCE).display().to_string();
    match choose(all) {
        Choice::Nothing => Ok(None),
        Choice::Use { first, followers } => Ok(Some((&all[first], followers.into_iter().map(|at| &all[at]).collect()))),
        Choice::Missing(witness) => bail!(
            "this node's metadata was on two disks, and neither is there; mount one of them. If both are lost for \
             good, move {} and the same folder of the other disks aside",
            all[witness].directory.display()
        ),
        Choice::Stale(stale) => bail!(
            "the copy of this node's metadata in {} is stale, and no newer one is in {} or on a data disk; mount the \
             disk that has it. If that is lost for good, accept the loss of the later writes with `touch {}`",
            all[stale].directory.display(),
            all[0].directory.display(),
            force(stale)
        ),
        Choice::Diverged(one, other) => bail!(
            "two copies of this node's metadata were used without each other, so each may have writes that the other \
             is missing; nothing was changed. Choose the one to keep with `touch {}` or `touch {}`",
            force(one),
            force(other)
        ),
    }
}

/// A copy of a data directory names the disks of the original, and would overwrite them.
fn check_is_original(config: &NodeConfig, own: &Sighting) -> Result<()> {
    let Some(list) = own.list.as_ref().filter(|it| !it.directories.is_empty() && !hints(config).is_empty()) else {
        return Ok(());
    };
    let (original, copy) = (&list.data_directory, absolute(&config.data));
    let file_id = |path: &Path| check_responds(path).and_then(|()| path.metadata()).ok().map(|it| (it.dev(), it.ino()));
    let is_another = *original != copy && file_id(original) != file_id(&copy);
    if is_another && ledger::read_list(original, &owner(config)).is_some() {
        bail!(UsageError(format!(
            "{} is a copy of {}, and would write to the other disks of that store; nothing was changed. Start the copy \
             on another machine. If it replaces the original, unmount that or move it aside",
            copy.display(),
            original.display()
        )));
    }
    Ok(())
}

/// A simulated machine has no working directory.
fn absolute(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).ok().filter(|_| !meridian_env::simulation::is_simulated());
    absolute.unwrap_or_else(|| path.to_owned())
}

impl MetadataCopies {
    /// Chooses the copy to start from, and makes it the data directory of `config`. It writes nothing.
    ///
    /// # Errors
    /// If that copy may be missing acknowledged writes, or if another process runs on another copy.
    pub(crate) fn find(config: &mut NodeConfig) -> Result<Arc<Self>> {
        let all = sightings(config, config.server.as_ref().map(|server| server.root.as_path()));
        check_is_original(config, &all[0])?;
        for seen in all.iter().filter(|it| it.mark.is_some()) {
            let lock = File::open(seen.directory.join("lock"));
            if lock.is_ok_and(|lock| matches!(lock.try_lock(), Err(TryLockError::WouldBlock))) {
                bail!(IdentityError::InUse { path: seen.directory.clone() });
            }
        }
        let chosen = chosen(&all)?;
        let is_stored = chosen.is_some();
        if let Some(server) = config.server.as_ref().filter(|it| !is_stored && it.root != it.first) {
            bail!("{} had this node's metadata, and no other directory has a copy; mount it", server.first.display());
        }
        let (first, mut followers) = chosen.unwrap_or((&all[0], Vec::new()));
        // The repair builds a new store, which no copy can follow.
        followers.retain(|_| !is_marked_damaged(&first.directory.join(METADATA)));
        if first.directory != config.data {
            let copy = first.directory.display();
            tracing::error!(%copy, "the data directory has no current metadata; the node starts from another copy");
        }

        let id_of = |it: &Sighting| it.mark.map(|mark| mark.id);
        let first_id = id_of(first).filter(|_| is_stored).unwrap_or_else(new_id);
        let mut copies = BTreeMap::from([(first_id, first.directory.clone())]);
        copies.extend(followers.iter().filter_map(|it| Some((id_of(it)?, it.directory.clone()))));
        let mut list = CopyList::newest(&all);
        let mut boot_counter = first.boot_counter.unwrap_or(0);
        let mut ended = BTreeSet::new();
        if first.is_forced {
            boot_counter = all.iter().filter_map(|it| it.boot_counter).fold(boot_counter, u64::max);
            ended.extend(all.iter().filter_map(id_of));
        }
        if is_stored {
            ended.extend(&list.current);
        } else {
            // The copies that the list names belong to another history than a store that is made now.
            list.generation += 1;
        }
        ended.retain(|id| !copies.contains_key(id));
        list.end(&ended, boot_counter);
        list.current = copies.keys().copied().collect();
        list.data_directory = absolute(&config.data);

        let hints = hints(config);
        let witnesses = all.iter().filter(|it| it.list.is_some() && !hints.contains(&it.directory));
        let state = State {
            list,
            first: first_id,
            copies: copies.clone(),
            witnesses: witnesses.map(|it| it.directory.clone()).collect(),
            boot_counter: boot_counter + 1,
            is_stored,
            is_over: false,
        };
        config.mirrors = Arc::default();
        let found = Self {
            configured: std::mem::replace(&mut config.data, first.directory.clone()),
            keeps_configured: !config.server.as_ref().is_some_and(|server| server.can_leave_first),
            first: first.directory.clone(),
            ledger: Arc::new(Ledger::new(owner(config), hints, state)),
            mirrors: Arc::clone(&config.mirrors),
            seconds: Mutex::default(),
            report: Mutex::default(),
        };
        for (id, directory) in copies.iter().filter(|(id, _)| **id != first_id) {
            found.add_second(*id, directory)?;
        }
        Ok(Arc::new(found))
    }

    fn add_second(&self, id: u64, directory: &Path) -> std::io::Result<Second> {
        let ledger = Arc::clone(&self.ledger);
        let second = Second { id, directory: directory.to_owned(), follower: Follower::start(move || ledger.end(id))? };
        self.seconds.lock().push(second.clone());
        Ok(second)
    }

    fn seconds(&self) -> Vec<Second> {
        self.seconds.lock().clone()
    }

    fn mirror(&self, second: &Second) -> Mirror {
        Mirror::new(&self.first, &second.directory, &second.follower)
    }

    /// Records which copies take part in this start, and gives them its boot counter. Call it once the node has taken
    /// its identity.
    pub(crate) fn begin(&self) -> Result<(), DiskError> {
        self.ledger.begin()?;
        let force = self.first.join(FORCE);
        if local_disk().open(&force).is_ok() {
            if self.first != self.configured {
                forget_probe(&self.first)?;
                // A store in the data directory that has never had a list would count as a rival again.
                if sight(&self.configured, &self.ledger.owner, true).boot_counter.is_some() {
                    self.ledger.introduce(&self.configured)?;
                }
            }
            local_disk().remove(&force)?;
            local_disk().sync_directory(&self.first)?;
        }
        self.seconds().iter().try_for_each(|second| self.mirror(second).copy([self.first.join(IDENTITY)]))
    }

    /// The copies of the store that it has to be opened with.
    pub(crate) fn stores(&self) -> Vec<CopyPlace> {
        self.seconds().iter().filter(|second| second.follower.failure().is_none()).map(Second::store).collect()
    }

    /// Lets the other files follow too. Call it when the clock and the store are open, so that no damaged file replaces
    /// an intact one. Blocks.
    pub(crate) fn resume_files(&self) -> Result<(), DiskError> {
        self.seconds().iter().try_for_each(|second| self.mirrors.add(self.mirror(second)))
    }

    /// Gives up the first copy, if another one is current and responds. Returns whether the node must start again.
    pub(crate) fn give_up_first(&self, reason: &str) -> bool {
        let takes_over =
            |second: &Second| self.responds(second) && self.ledger.replace_first(second.id).unwrap_or(false);
        // A full disk has its own restart.
        let is_given_up = !says_no_space(reason) && self.seconds().iter().any(takes_over);
        if is_given_up {
            let copy = self.first.display();
            tracing::error!(%copy, reason, "the node gives up this copy of its metadata, and restarts from the other");
        }
        is_given_up
    }

    /// Whether a copy is current, and can be read. One that can't is given up.
    fn responds(&self, second: &Second) -> bool {
        if !self.ledger.state().copies.contains_key(&second.id) {
            return false;
        }
        let directory = second.directory.clone();
        let owner = self.ledger.owner.clone();
        let ticket = second.follower.send(0, move || Ok(ledger::probe(&directory, &owner)?));
        second.follower.wait(ticket).is_ok() && second.follower.failure().is_none()
    }

    /// The added disks, as the list of copies names them.
    pub(crate) fn disk_paths(&self) -> Vec<PathBuf> {
        self.ledger.state().list.directories.iter().filter_map(|it| Some(it.parent()?.to_owned())).collect()
    }

    /// Why the metadata is on one disk only, although it should be on two. It does not block.
    pub(crate) fn problem(&self, volumes: &VolumeSet, has_siblings: bool) -> Option<String> {
        let failure = |it: &Second| Some(format!("the copy in {}: {}", it.directory.display(), it.follower.failure()?));
        let failed = self.seconds.lock().iter().find_map(failure);
        let disks = volumes.data_disks().probed_disks();
        let report = self.report.lock();
        let has_new_disk = disks.iter().any(|disk| *disk != DiskId(0) && !report.disks.contains(disk));
        let unseen = has_new_disk.then(|| "it has a new disk, which may get the copy".to_owned());
        report.problem.clone().or(failed.or(unseen).filter(|_| !has_siblings))
    }
}

impl Second {
    fn store(&self) -> CopyPlace {
        CopyPlace { path: self.directory.join(METADATA), follower: Arc::clone(&self.follower) }
    }
}

fn new_id() -> u64 {
    entropy::below(u64::MAX)
}

/// Removes the trace of release 0.1.0 from the disk of a copy, so that such a trace means a later use.
fn forget_probe(directory: &Path) -> Result<(), DiskError> {
    let probe = probe_file(directory.parent().unwrap_or(directory));
    local_disk().remove(&probe)?;
    local_disk().sync_directory(probe.parent().unwrap_or(directory))
}
