//! Keeps the configuration of `meridian server` in each of its directories: `ready.json`, the CA, and the node's own
//! files. Any directory is then enough to start, and commands and editors may change the files in any of them.
//!
//! Each directory has a record of the files as they were after the last exchange (docs/formats/metadata-copies.md). A
//! file that differs from its record was edited, and replaces the others. Clocks are never compared.
//!
//! Invariants: a file that is missing or damaged in one directory is restored, never removed from the others. Edits
//! spread only from a directory whose configuration loads. Conflicting edits are left to the operator.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use meridian_env::disk::check_responds;
use meridian_types::{RecordKind, decode_record, encode_record};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::UsageError;
use crate::config::{BOOTSTRAP_MARK, NodeConfig, NodeFile};
use crate::private_files::{create_directory, remove_durably, write_atomically};

/// The node's directory within the cluster directory.
pub const HOME: &str = "dc-a/dc-a-1";
pub(crate) const READY: &str = "ready.json";
const RECORD: &str = "server.files";
/// The folders whose files are kept, without their subfolders.
const FOLDERS: [&str; 4] = ["ca", HOME, "dc-a/dc-a-1/tls", "dc-a/dc-a-1/client-tls"];
/// Drafts, locks, logs and the list of the metadata's copies are left out.
const SKIPPED_ENDINGS: [&str; 7] = [".partial", ".new", ".lock", ".log", ".swp", ".copies", BOOTSTRAP_MARK];
const FILE_BYTES_MAX: u64 = 1 << 20;
/// A rotation removes these files when it ends.
const TEMPORARY: &str = "ca/next.";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// Rises with each change of a file or of a directory.
    pub revision: u64,
    /// The directory with the node's data directory.
    pub first: String,
    /// All directories that the server has had, each with its place in its file system.
    pub mounts: BTreeMap<String, Mounted>,
    files: BTreeMap<String, Version>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mounted {
    /// The mount point of the file system.
    pub point: String,
    /// How many directories it is below the root of that file system. 0 if that is unknown.
    pub depth: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Version {
    sha256: [u8; 32],
    /// The `ctime` in this directory, in nanoseconds. An edit changes it, and damage does not.
    changed_ns: i64,
}

struct Listing {
    directory: PathBuf,
    record: Option<Record>,
    files: BTreeMap<String, Held>,
    /// Files that are too large for a configuration. They are not missing, so nothing may replace them.
    too_large: Vec<String>,
}

struct Held {
    version: Version,
    content: Vec<u8>,
}

/// Whether `ready.json` can be read in a directory.
pub(crate) fn has_configuration(directory: &Path) -> bool {
    check_responds(directory).and_then(|()| std::fs::read(directory.join(READY))).is_ok()
}

pub(crate) fn record_of(directory: &Path) -> Option<Record> {
    check_responds(directory).ok()?;
    decode_record(RecordKind::ServerFiles, &std::fs::read(directory.join(RECORD)).ok()?).ok()
}

/// Where the file system of a directory is mounted.
pub(crate) fn mount_of(directory: &Path) -> io::Result<Mounted> {
    check_responds(directory)?;
    let real = directory.canonicalize()?;
    let device = real.metadata()?.dev();
    let same = real.ancestors().take_while(|path| path.metadata().is_ok_and(|it| it.dev() == device));
    let point = same.last().unwrap_or(&real).to_string_lossy().into_owned();
    Ok(Mounted { point, depth: meridian_env::disk::depth_in_file_system(&real).unwrap_or(0) as u64 })
}

/// The names of the access log and the audit trail, if the node writes them beside its configuration.
fn logs_of(directory: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(directory.join(HOME).join("node.toml")).unwrap_or_default();
    let Ok(file) = toml::from_str::<NodeFile>(&text) else { return Vec::new() };
    let logs = file.access_log.map(|log| log.file).into_iter().chain(file.audit.and_then(|audit| audit.file));
    logs.filter_map(|log| Some(format!("{HOME}/{}", log.file_name()?.to_string_lossy()))).collect()
}

fn changed_ns(metadata: &std::fs::Metadata) -> i64 {
    metadata.ctime().wrapping_mul(1_000_000_000).wrapping_add(metadata.ctime_nsec())
}

impl Listing {
    fn read(directory: &Path) -> io::Result<Self> {
        check_responds(directory)?;
        let mut names = vec![READY.to_owned()];
        for folder in FOLDERS {
            match std::fs::read_dir(directory.join(folder)) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                entries => {
                    names.extend(entries?.flatten().map(|it| format!("{folder}/{}", it.file_name().to_string_lossy())));
                }
            }
        }
        let logs = logs_of(directory);
        names.retain(|name| !SKIPPED_ENDINGS.iter().any(|ending| name.ends_with(ending)));
        names.retain(|name| !logs.iter().any(|log| name.starts_with(log)));
        let mut files = BTreeMap::new();
        let mut too_large = Vec::new();
        for name in names {
            let path = directory.join(&name);
            let Some(metadata) = path.metadata().ok().filter(|it| it.is_file()) else { continue };
            if metadata.len() > FILE_BYTES_MAX {
                too_large.push(name);
                continue;
            }
            let content = std::fs::read(&path)?;
            let version = Version { sha256: Sha256::digest(&content).into(), changed_ns: changed_ns(&metadata) };
            files.insert(name, Held { version, content });
        }
        Ok(Self { directory: directory.to_owned(), record: record_of(directory), files, too_large })
    }

    fn recorded(&self, name: &str) -> Option<&Version> {
        self.record.as_ref()?.files.get(name)
    }

    /// The file, if it was edited or added. A directory without a record has no edits.
    fn edit(&self, name: &str) -> Option<&Held> {
        let file = self.files.get(name).filter(|_| self.record.is_some())?;
        let is_edited = |it: &Version| it.sha256 != file.version.sha256 && it.changed_ns != file.version.changed_ns;
        self.recorded(name).is_none_or(is_edited).then_some(file)
    }

    /// Gives the directory these files, and then the record.
    fn store(&self, wanted: &BTreeMap<&str, &Held>, record: &Record) -> Result<()> {
        let mut record = record.clone();
        for (name, file) in wanted.iter().filter(|(name, _)| !self.too_large.iter().any(|it| it == **name)) {
            let path = self.directory.join(name);
            let version = match self.files.get(*name).filter(|own| own.content == file.content) {
                Some(own) => own.version,
                None => {
                    create_directory(path.parent().unwrap_or(&self.directory))?;
                    write_atomically(&path, &file.content)?;
                    Version { changed_ns: changed_ns(&path.metadata()?), ..file.version }
                }
            };
            record.files.insert((*name).to_owned(), version);
        }
        for name in self.files.keys().filter(|name| !wanted.contains_key(name.as_str())) {
            remove_durably(&self.directory.join(name))?;
        }
        if self.record.as_ref() == Some(&record) {
            return Ok(());
        }
        write_atomically(&self.directory.join(RECORD), &encode_record(RecordKind::ServerFiles, &record))
    }
}

/// The content that a file should have everywhere, or `None` if it should not exist. No I/O.
fn merge<'l>(all: &'l [Listing], newest: &Listing, name: &str) -> Result<Option<&'l Held>> {
    let base = newest.recorded(name).map(|it| it.sha256);
    let edits = all.iter().filter_map(|listing| Some((listing, listing.edit(name)?)));
    let edits: Vec<_> = edits.filter(|(_, file)| Some(file.version.sha256) != base).collect();
    if let Some(&(editor, edit)) = edits.first() {
        let other = edits.iter().find(|(_, file)| file.content != edit.content).map(|(listing, _)| *listing);
        let is_stale = editor.recorded(name).map(|it| it.sha256) != base;
        let is_known = newest.files.get(name).is_some_and(|file| file.content == edit.content);
        if let Some(other) = other.or((is_stale && !is_known).then_some(newest)) {
            bail!(UsageError(format!(
                "{} and {} were both changed; copy the right one over the other",
                editor.directory.join(name).display(),
                other.directory.join(name).display()
            )));
        }
        return Ok(Some(edit));
    }
    let is_removed = |listing: &Listing| listing.recorded(name).is_some() && !listing.files.contains_key(name);
    if base.is_none() || (name.starts_with(TEMPORARY) && all.iter().any(is_removed)) {
        return Ok(None);
    }
    let files = all.iter().filter_map(|listing| listing.files.get(name));
    Ok(files.max_by_key(|file| Some(file.version.sha256) == base))
}

/// Makes the files of all `directories` equal. The caller has verified that they are mounted, and of this server. Those
/// that can't be read or written are left out. `first` has the node's data directory, or had it.
///
/// # Errors
/// Edits conflict, or an edited configuration does not load.
pub(crate) fn exchange(directories: &[PathBuf], first: &Path) -> Result<()> {
    let mut all: Vec<Listing> = directories.iter().filter_map(|directory| Listing::read(directory).ok()).collect();
    if all.iter().all(|listing| listing.record.is_none()) {
        // Until now, the server has had one directory, whose files all count as added.
        let Some(only) = all.iter_mut().find(|listing| listing.directory == first) else { return Ok(()) };
        only.record = Some(Record::default());
    }
    // An interrupted exchange must leave a record in a directory that has all files.
    all.sort_by_key(|listing| std::cmp::Reverse(listing.record.as_ref().map(|record| record.revision)));
    let newest = &all[0];
    let names: BTreeSet<&str> = all.iter().flat_map(|listing| listing.files.keys()).map(String::as_str).collect();
    for editor in all.iter().filter(|listing| names.iter().any(|name| listing.edit(name).is_some())) {
        NodeConfig::load(&editor.directory.join(HOME).join("node.toml"))?;
        let ready = editor.directory.join(READY);
        let parsed = editor.files.get(READY).map(|file| serde_json::from_slice::<serde_json::Value>(&file.content));
        parsed.transpose().with_context(|| format!("read {}", ready.display()))?;
    }
    let mut wanted = BTreeMap::new();
    for name in names {
        wanted.extend(merge(&all, newest, name)?.map(|file| (name, file)));
    }

    let before = newest.record.clone().unwrap_or_default();
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let mut record = Record { first: text(first), files: BTreeMap::new(), ..before.clone() };
    let mounts = all.iter().filter_map(|it| Some((text(&it.directory), mount_of(&it.directory).ok()?)));
    record.mounts.extend(mounts);
    let hashes = wanted.iter().map(|(name, file)| (*name, file.version.sha256));
    let is_same = hashes.eq(before.files.iter().map(|(name, version)| (name.as_str(), version.sha256)));
    record.revision += u64::from(!is_same || record.mounts != before.mounts || record.first != before.first);
    for listing in &all {
        if let Err(error) = listing.store(&wanted, &record) {
            tracing::warn!(error = format!("{error:#}"), "a directory can't get the configuration of the server");
        }
    }
    Ok(())
}

/// Takes the configuration and its secrets from a directory that the server no longer uses.
pub(crate) fn erase(directory: &Path) -> Result<()> {
    let files = Listing::read(directory)?.files;
    // Without its record, a directory that has lost files is not taken for one that was edited.
    [RECORD]
        .into_iter()
        .chain(files.keys().map(String::as_str))
        .try_for_each(|it| remove_durably(&directory.join(it)))?;
    // What is left is not the server's, and stays.
    let _ = std::fs::remove_file(directory.join(HOME).join("metadata.copies"));
    for folder in FOLDERS.into_iter().rev().chain(["dc-a"]) {
        let _ = std::fs::remove_dir(directory.join(folder));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(content: &str, changed_ns: i64) -> Version {
        Version { sha256: Sha256::digest(content).into(), changed_ns }
    }

    /// A directory whose file `name` was `recorded`, and is now `found`, with this time of change.
    fn listing(name: &str, recorded: &str, found: Option<&str>, changed_ns: i64) -> Listing {
        let record = Record { files: [(name.to_owned(), version(recorded, 0))].into(), ..Record::default() };
        let held = |text: &str| (name.to_owned(), Held { version: version(text, changed_ns), content: text.into() });
        let files = found.map(held).into_iter().collect();
        Listing { directory: PathBuf::new(), record: Some(record), files, too_large: Vec::new() }
    }

    #[test]
    fn edits_spread_and_missing_damaged_or_old_files_are_restored() {
        let merged = |name: &str, other: Listing| {
            let all = [listing(name, "new", Some("new"), 0), other];
            let file = merge(&all, &all[0], name).map_err(drop)?;
            Ok::<_, ()>(file.map_or(String::new(), |file| String::from_utf8_lossy(&file.content).into_owned()))
        };
        assert_eq!(merged("f", listing("f", "new", Some("edit"), 1)).unwrap(), "edit");
        assert_eq!(merged("f", listing("f", "new", Some("damage"), 0)).unwrap(), "new");
        assert_eq!(merged("f", listing("f", "old", Some("old"), 1)).unwrap(), "new");
        assert_eq!(merged("f", listing("f", "new", None, 0)).unwrap(), "new");
        assert_eq!(merged("ca/next.key", listing("ca/next.key", "new", None, 0)).unwrap(), "");
        assert!(merged("f", listing("f", "old", Some("edit"), 1)).is_err());
    }

    #[test]
    fn golden_bytes() {
        let files = [("f".to_owned(), Version { sha256: [9; 32], changed_ns: 1 })].into();
        let mounts = [("/a".into(), Mounted { point: "/".into(), depth: 1 })].into();
        let record = Record { revision: 2, first: "/a".into(), mounts, files };
        let bytes = encode_record(RecordKind::ServerFiles, &record);
        let expected = format!("9f0102022f6101022f61012f01010166{}02", "09".repeat(32));
        assert_eq!(hex::encode(&bytes[..bytes.len() - 4]), expected);
        assert_eq!(decode_record::<Record>(RecordKind::ServerFiles, &bytes).unwrap(), record);
    }
}
