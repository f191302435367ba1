//! `kms.toml`: named keys of SSE-KMS that a node adds to the catalog. `meridian kms` writes the file only while no node
//! runs, or with `--file`.
//!
//! ```text
//! version = 1
//! [[key]]
//! id = "reports"      the key id in client requests
//! versions = 2        new objects are encrypted under the newest version
//! disabled = false    a disabled key neither encrypts nor decrypts
//! ```
//!
//! The file contains no secret. The secret of each key version is derived from the cluster key, a secret that all
//! datacenters share. So a node can decrypt an object even if the object's key id is not yet in the node's own list.
//!
//! Invariants: the number of versions only grows; a key is never removed, only disabled; the built-in key (`aws/s3`)
//! always exists; if a list can't be read, the previous one stays in force.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail};
use meridian_admin_api::KmsKey;
use meridian_index::is_kms_key_id;
use meridian_object::{KMS_KEYS_MAX, KmsKeys, MANAGED_KEY_ID, ObjectError};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::UsageError;
use crate::config::located;
use crate::private_files::write_atomically;

const LIST_VERSION: u32 = 1;
/// The maximum delay before a node notices that the file has changed.
const FRESH_FOR: Duration = Duration::from_secs(1);

/// The keys of one file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyList {
    version: u32,
    #[serde(default, rename = "key")]
    keys: Vec<KmsKey>,
}

impl Default for KeyList {
    fn default() -> Self {
        Self { version: LIST_VERSION, keys: Vec::new() }
    }
}

impl KeyList {
    /// Reads a list. Returns an empty list if the file does not exist.
    ///
    /// # Errors
    /// If the list can't be read, or has a newer format version.
    pub fn load(path: &Path) -> Result<Self> {
        let text = match std::fs::read_to_string(path) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(error).with_context(|| format!("read {}", path.display())),
        };
        let refused = |problem: String| {
            UsageError(format!("{}: {problem}; correct it, or copy the file of another node", path.display()))
        };
        let list: Self = toml::from_str(&text).map_err(|error| refused(located(&text, &error)))?;
        if list.version != LIST_VERSION {
            bail!(refused(format!("version is {}, but this program supports {LIST_VERSION}", list.version)));
        }
        if let Some(odd) = list.keys.iter().find(|key| key.versions == 0 || check_id(&key.id).is_err()) {
            bail!(refused(format!("key {:?} has no version or an invalid id", odd.id)));
        }
        Ok(list)
    }

    /// Changes a list under a lock, so that changes of other processes are not lost.
    ///
    /// # Errors
    /// The errors of `load`, of writing, and of `change`. After an error of `change`, nothing is written.
    pub fn update<T>(path: &Path, change: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let lock_path = path.with_extension("lock");
        let lock = meridian_env::disk::check_responds(path).and_then(|()| std::fs::File::create(&lock_path));
        let lock = lock.with_context(|| format!("create {}", lock_path.display()))?;
        lock.lock().with_context(|| format!("lock {}", lock_path.display()))?;
        let mut list = Self::load(path)?;
        let before = list.clone();
        let done = change(&mut list)?;
        if list != before {
            write_atomically(path, toml::to_string(&list)?.as_bytes())?;
        }
        Ok(done)
    }

    /// Returns all keys sorted by id, including the built-in key.
    pub fn entries(&self) -> Vec<KmsKey> {
        let mut entries = self.keys.clone();
        if self.find(MANAGED_KEY_ID).is_none() {
            entries.push(managed());
        }
        entries.sort_by(|a, b| a.id.cmp(&b.id));
        entries
    }

    pub fn find(&self, id: &str) -> Option<&KmsKey> {
        self.keys.iter().find(|key| key.id == id)
    }

    /// Mutable access to the key with this id. The built-in key is added to the list if it has no entry yet.
    pub fn entry(&mut self, id: &str) -> Option<&mut KmsKey> {
        if id == MANAGED_KEY_ID && self.find(id).is_none() {
            self.keys.push(managed());
        }
        self.keys.iter_mut().find(|key| key.id == id)
    }

    /// Adds a key with one version. Returns `false` if the key already exists.
    ///
    /// # Errors
    /// For an id that clients can't use.
    pub fn add(&mut self, id: &str) -> Result<bool> {
        check_id(id)?;
        if id == MANAGED_KEY_ID || self.find(id).is_some() {
            return Ok(false);
        }
        self.keys.push(KmsKey::new(id));
        Ok(true)
    }
}

fn managed() -> KmsKey {
    KmsKey::new(MANAGED_KEY_ID)
}

/// Accepts ids in AWS's form and plain names.
fn check_id(id: &str) -> Result<()> {
    if !is_kms_key_id(id) {
        let advice = "use up to 256 letters, digits and the characters - _ / : . (an ARN is not accepted)";
        bail!(UsageError(format!("{id:?} is not a key id: {advice}")));
    }
    Ok(())
}

/// The key list of a running node. The file is read when the node starts. A lookup reads the file again if it has
/// changed.
#[derive(Debug)]
pub struct KeyFile {
    path: PathBuf,
    /// A node of a development cluster creates a missing key on first use.
    make_keys: bool,
    known: Mutex<Known>,
}

#[derive(Debug)]
struct Known {
    list: KeyList,
    /// The modification time and length of the file when `list` was read.
    seen: Option<(SystemTime, u64)>,
    looked: Instant,
}

impl KeyFile {
    /// # Errors
    /// When the list can't be read.
    pub fn open(path: PathBuf, make_keys: bool) -> Result<Self> {
        let seen = look(&path);
        let known = Known { list: KeyList::load(&path)?, seen, looked: Instant::now() };
        Ok(Self { path, make_keys, known: Mutex::new(known) })
    }

    fn read<T>(&self, read: impl FnOnce(&KeyList) -> T) -> T {
        let mut known = self.known.lock();
        if known.looked.elapsed() >= FRESH_FOR {
            self.refresh(&mut known);
        }
        read(&known.list)
    }

    fn refresh(&self, known: &mut Known) {
        known.looked = Instant::now();
        let seen = look(&self.path);
        if seen == known.seen {
            return;
        }
        match KeyList::load(&self.path) {
            Ok(list) => (known.list, known.seen) = (list, seen),
            Err(error) => tracing::warn!(%error, "the list of keys can't be read; the previous list stays in force"),
        }
    }

    fn add(&self, id: &str) -> Result<KmsKey> {
        let added = KeyList::update(&self.path, |list| {
            if list.keys.len() >= KMS_KEYS_MAX {
                bail!("there are {KMS_KEYS_MAX} keys already");
            }
            list.add(id)?;
            list.find(id).cloned().context("the key was just added")
        })?;
        self.refresh(&mut self.known.lock());
        Ok(added)
    }
}

fn look(path: &Path) -> Option<(SystemTime, u64)> {
    let metadata = std::fs::metadata(path).ok()?;
    Some((metadata.modified().ok()?, metadata.len()))
}

impl KmsKeys for KeyFile {
    fn find(&self, id: &str) -> Option<KmsKey> {
        self.read(|list| list.find(id).cloned())
    }

    fn all(&self) -> Vec<KmsKey> {
        self.read(|list| list.keys.clone())
    }

    fn make(&self, id: &str) -> Result<Option<KmsKey>, ObjectError> {
        let made = (self.make_keys && is_kms_key_id(id)).then(|| self.add(id)).transpose();
        made.map_err(|error| ObjectError::unavailable(format!("create key {id}: {error:#}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_comes_back_as_it_was_written() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kms.toml");
        assert_eq!(KeyList::load(&path).unwrap().entries(), [managed()]);
        assert!(KeyList::update(&path, |list| list.add("reports")).unwrap());
        assert!(!KeyList::update(&path, |list| list.add("reports")).unwrap());
        KeyList::update(&path, |list| {
            list.entry("reports").unwrap().versions += 1;
            list.entry(MANAGED_KEY_ID).unwrap().versions += 1;
            Ok(())
        })
        .unwrap();
        let versions = |list: KeyList| list.entries().iter().map(|key| key.versions).collect::<Vec<_>>();
        assert_eq!(versions(KeyList::load(&path).unwrap()), [2, 2]);
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(text.starts_with("version = 1\n\n[[key]]\nid = \"reports\"\nversions = 2\n"), "{text}");
    }

    #[test]
    fn a_failed_change_writes_nothing_and_invalid_files_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kms.toml");
        for id in ["", "a b", "arn:aws:kms:x", &"k".repeat(257)] {
            assert!(KeyList::update(&path, |list| list.add(id)).is_err());
        }
        assert!(!path.exists());
        for text in ["version = 2", "keys = []", "version = 1\n[[key]]\nid = \"a\"\nversions = 0\n"] {
            std::fs::write(&path, text).unwrap();
            let refusal = KeyList::load(&path).unwrap_err().to_string();
            assert!(refusal.lines().count() == 1 && refusal.contains("; correct it"), "{text}: {refusal}");
        }
    }

    #[test]
    fn a_node_reloads_the_key_list_when_the_file_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kms.toml");
        let file = KeyFile::open(path.clone(), false).unwrap();
        assert_eq!((file.find("reports"), file.make("reports").unwrap()), (None, None));
        KeyList::update(&path, |list| list.add("reports")).unwrap();
        file.refresh(&mut file.known.lock());
        assert_eq!(file.all(), [KmsKey::new("reports")]);
        KeyList::update(&path, |list| {
            list.entry("reports").unwrap().disabled = true;
            Ok(())
        })
        .unwrap();
        file.refresh(&mut file.known.lock());
        assert!(file.find("reports").unwrap().disabled);
        std::fs::write(&path, "no list").unwrap();
        file.refresh(&mut file.known.lock());
        assert!(file.find("reports").unwrap().disabled, "list was dropped");
    }

    #[test]
    fn a_development_cluster_creates_a_key_on_first_use() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kms.toml");
        let file = KeyFile::open(path.clone(), true).unwrap();
        assert_eq!(file.make("reports").unwrap(), Some(KmsKey::new("reports")));
        assert_eq!(KeyList::load(&path).unwrap().entries().len(), 2);
        assert_eq!(file.make("a b").unwrap(), None);
    }
}
