//! The directories of `meridian server`. Each is a data disk, and has the whole configuration (module `server_files`).
//! One of them, the *first*, also has the node's data directory. Their order on the command line does not matter.
//!
//! Invariants: nothing is written before all directories are known to be empty or of one store. A new store is made
//! only if all are empty. An empty directory replaces a lost one only if a file system is still mounted for it.

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use meridian_env::disk::check_responds;
use meridian_volume::DISKS_MAX;

use crate::UsageError;
use crate::config::{NodeFile, ServerDisk, ServerDisks};
use crate::private_files::create_directory;
use crate::server_files::{HOME, READY, Record, exchange, mount_of, record_of};
use crate::setup::single_node::{ServerDirectory, ServerOptions};

#[derive(Debug, PartialEq, Eq)]
enum Content {
    Missing,
    Unreadable(String),
    Empty,
    /// It has the configuration, or volumes, or both.
    Store,
    Other,
}

struct Seen {
    path: PathBuf,
    content: Content,
    /// The id of its cluster, if it has a configuration.
    cluster: Option<String>,
    has_volumes: bool,
    has_data_directory: bool,
}

impl Seen {
    fn of(path: &Path) -> Self {
        if let Err(error) = check_responds(path) {
            let content = Content::Unreadable(error.to_string());
            return Self {
                path: path.to_owned(),
                content,
                cluster: None,
                has_volumes: false,
                has_data_directory: false,
            };
        }
        // The kernel may still know the names on a dead disk, so files are read.
        let has = |name: &str| match std::fs::read(path.join(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            read => read.map(|_| true),
        };
        let identity = has("volumes/disk.identity");
        let has_volumes = matches!(identity, Ok(true));
        let entries = identity.and(has(READY)).and_then(|_| std::fs::read_dir(path));
        let names = entries.and_then(|entries| entries.collect::<Result<Vec<_>, _>>());
        let content = match names {
            Err(error) if error.kind() == ErrorKind::NotFound => Content::Missing,
            Err(error) => Content::Unreadable(error.to_string()),
            Ok(_) if has_volumes || path.join(READY).exists() || record_of(path).is_some() => Content::Store,
            Ok(names) if names.iter().all(|entry| entry.file_name() == "lost+found") => Content::Empty,
            Ok(_) => Content::Other,
        };
        let text = std::fs::read_to_string(path.join(HOME).join("node.toml")).unwrap_or_default();
        Self {
            path: path.to_owned(),
            content,
            cluster: toml::from_str::<NodeFile>(&text).ok().map(|file| file.cluster.id),
            has_volumes,
            has_data_directory: !has_volumes && path.join(HOME).join("data").symlink_metadata().is_ok(),
        }
    }

    fn shown(&self) -> std::path::Display<'_> {
        self.path.display()
    }

    /// Whether it may get files as a new disk.
    fn is_new(&self, record: &Record) -> bool {
        match (&self.content, record.mounts.get(self.path.to_string_lossy().as_ref())) {
            (Content::Empty | Content::Missing, None) => true,
            // Without its disk, a mount point belongs to a file system that is mounted higher up. A container sees
            // only that its volume lies deeper in a file system than before.
            (Content::Empty, Some(before)) => mount_of(&self.path)
                .is_ok_and(|now| Path::new(&now.point).starts_with(&before.point) && now.depth <= before.depth),
            // A new drive does not have the subdirectory yet.
            (Content::Missing, Some(before)) => {
                let point = Path::new(&before.point);
                let is_mounted = mount_of(point).is_ok_and(|now| now.point == before.point && now.depth < before.depth);
                is_mounted && Self::of(point).content == Content::Empty
            }
            _ => false,
        }
    }
}

impl ServerDirectory {
    /// Like `open`, for one or more directories. The process had the disks `further` before it restarted.
    ///
    /// # Errors
    /// As `open`; `UsageError` if the directories are not those of one store.
    pub fn open_all(given: &[PathBuf], further: &[PathBuf], options: &ServerOptions) -> Result<Self> {
        let mut all: Vec<Seen> = checked_paths(given)?.iter().map(|path| Seen::of(path)).collect();
        let records = all.iter().map(|seen| &seen.path).chain(further).filter_map(|path| record_of(path));
        let record = records.max_by_key(|record| record.revision);
        if let ([only], None) = (given, &record) {
            return Self::open_root(only, &all[0].path, Vec::new(), false, options);
        }
        let record = record.unwrap_or_default();
        let given_count = all.len();
        let cluster = all.iter().find_map(|seen| seen.cluster.clone());
        // The other directories of the store are still its disks, and one of them may be the first.
        let mut others: Vec<Seen> = record.mounts.keys().map(|path| Seen::of(Path::new(path))).collect();
        others.retain(|seen| seen.cluster.is_some() && (cluster.is_none() || seen.cluster == cluster));
        others.retain(|seen| all.iter().all(|given| resolved(&given.path) != resolved(&seen.path)));
        // A copy leaves the directories of its original alone. `MetadataCopies::find` refuses it if it needs them.
        let has_data_directory = |seen: &Seen| seen.has_data_directory;
        if !(all.iter().any(has_data_directory) && others.iter().any(has_data_directory)) {
            for seen in others {
                if all.iter().all(|other| resolved(&other.path) != resolved(&seen.path)) {
                    all.push(seen);
                }
            }
        }
        let first = check(&all, &record)?;
        let new: Vec<&Path> = all.iter().filter(|seen| seen.is_new(&record)).map(|seen| seen.path.as_path()).collect();
        let is_new = |seen: &Seen| new.contains(&seen.path.as_path());
        for seen in &all {
            match &seen.content {
                _ if is_new(seen) => create_directory(&seen.path)?,
                Content::Store => {}
                // `open` decides about the directory of a store that is not complete.
                Content::Other if seen.path == first => {}
                content => tracing::error!(directory = %seen.shown(), ?content, "it is not used; is its disk mounted?"),
            }
        }

        let is_first_new = all.iter().any(|seen| seen.path == first && is_new(seen));
        let holders = all.iter().filter(|seen| seen.content == Content::Store || (seen.path == first && is_first_new));
        let holders: Vec<PathBuf> = holders.map(|seen| seen.path.clone()).collect();
        if record.revision > 0 {
            // A further disk gets the configuration only when the node has verified its identity.
            let is_verified = |path: &&PathBuf| **path == first || record_of(path).is_some();
            let _locks = holders.iter().map(|path| lock(path)).collect::<Result<Vec<_>>>()?;
            exchange(&holders.iter().filter(is_verified).cloned().collect::<Vec<_>>(), &first)?;
        }
        let configured = holders.iter().filter(|path| path.join(READY).exists());
        let root = configured.min_by_key(|path| **path != first).unwrap_or(&first);
        let has_lost_volumes = |seen: &Seen| {
            seen.content == Content::Store && !seen.has_data_directory && (seen.path == first || seen.path != *root)
        };
        let is_disk = |seen: &&Seen| seen.has_volumes || is_new(seen) || has_lost_volumes(seen);
        let disks = all[..given_count].iter().filter(is_disk).map(|seen| ServerDisk {
            path: seen.path.clone(),
            is_data_directory: seen.path == first && !seen.has_volumes,
        });
        Self::open_root(root, &first, disks.collect(), given_count > 1 || all[0].path != first, options)
    }

    /// Reads the configuration in `root`.
    fn open_root(
        root: &Path,
        first: &Path,
        disks: Vec<ServerDisk>,
        can_leave_first: bool,
        options: &ServerOptions,
    ) -> Result<Self> {
        let mut opened = Self::open(root, options)?;
        let absolute: PathBuf = std::path::absolute(root)?.components().collect();
        if let Some(data) = opened.config.data.strip_prefix(root).ok().filter(|_| absolute != first) {
            opened.config.data = first.join(data);
        }
        opened.config.server = Some(ServerDisks { root: absolute, first: first.to_owned(), disks, can_leave_first });
        Ok(opened)
    }
}

/// The path without links, as far as its disk can be asked.
fn resolved(path: &Path) -> PathBuf {
    check_responds(path).and_then(|()| path.canonicalize()).unwrap_or_else(|_| path.to_owned())
}

/// Makes the paths absolute.
fn checked_paths(given: &[PathBuf]) -> Result<Vec<PathBuf>> {
    if !(1..=DISKS_MAX).contains(&given.len()) {
        bail!(UsageError(format!("give 1 to {DISKS_MAX} directories, as arguments or in MERIDIAN_DATA")));
    }
    let mut paths = Vec::new();
    let mut real = BTreeSet::<PathBuf>::new();
    for path in given {
        let absolute: PathBuf = std::path::absolute(path)?.components().collect();
        let resolved = resolved(&absolute);
        if let Some(other) = real.iter().find(|other| other.starts_with(&resolved) || resolved.starts_with(other)) {
            let advice = "give each directory once, and none inside another";
            bail!(UsageError(format!("{} and {} overlap; {advice}", other.display(), path.display())));
        }
        if given.len() > 1 && absolute.to_str().is_none_or(|text| text.split('/').any(|part| part == "..")) {
            bail!(UsageError(format!("{}: write it in UTF-8, and without `..`", path.display())));
        }
        real.insert(resolved);
        paths.push(absolute);
    }
    Ok(paths)
}

/// Refuses directories that do not belong together. Returns the first one, which may be lost. No I/O.
fn check(all: &[Seen], record: &Record) -> Result<PathBuf> {
    let refuse = |text: String| Err(UsageError(text).into());
    let mut configured = all.iter().filter(|seen| seen.cluster.is_some());
    if let Some(one) = configured.next()
        && let Some(other) = configured.find(|other| other.cluster != one.cluster)
    {
        return refuse(format!("{} and {} belong to different stores; leave one out", one.shown(), other.shown()));
    }
    let mut with_data = all.iter().filter(|seen| seen.has_data_directory);
    let first = match (with_data.next(), with_data.next()) {
        (Some(one), Some(other)) => {
            return refuse(format!("{} and {} both have a data directory; leave one out", one.shown(), other.shown()));
        }
        (Some(only), None) => only.path.clone(),
        _ if record.revision > 0 => PathBuf::from(&record.first),
        _ => all.iter().find(|seen| !seen.is_new(record)).unwrap_or(&all[0]).path.clone(),
    };
    let is_started = all.iter().any(|seen| seen.cluster.is_some());
    for seen in all {
        let is_known = record.mounts.contains_key(seen.path.to_string_lossy().as_ref());
        match &seen.content {
            Content::Unreadable(reason) if !is_known => return refuse(format!("read {}: {reason}", seen.shown())),
            Content::Other if !is_known && (seen.path != first || record.revision > 0) => {
                return refuse(format!("{} is not empty, and is not of this store; use an empty one", seen.shown()));
            }
            Content::Store if !is_started && seen.has_volumes && record.revision == 0 => {
                return refuse(format!("{} is a disk of a store; also name its other directories", seen.shown()));
            }
            _ => {}
        }
    }
    Ok(first)
}

fn lock(directory: &Path) -> Result<Option<File>> {
    let file = File::open(directory).ok();
    if let Some(Err(TryLockError::WouldBlock)) = file.as_ref().map(File::try_lock) {
        bail!(UsageError(format!("another server runs in {}; stop it first", directory.display())));
    }
    Ok(file)
}
