//! The files of a store that a node has begun by mistake (`one-store`). They are moved out of the way, so that the node
//! can rebuild the real one. They stay a data directory from which a node can be started, apart from the cluster.
//!
//! ```text
//! data/second-store-MS/pending   record(SecondStore, 1): the time through which the cluster has this datacenter's
//!                                writes, the paths of the data disks. The next start moves the files
//!                      verdict   the same file, once they are moved
//!                      keep      empty, and later what was copied back. The operator deletes it
//!                      identity, meta/, volumes/, ...
//! DISK/second-store-MS/volumes/  the files of a data disk, with a link to each in the folder above
//! ```
//!
//! Invariants: an interrupted move continues; a node that runs on these files reaches no node of the cluster.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use meridian_env::disk::check_responds;
use meridian_env::local_disk;
use meridian_types::{RecordKind, Timestamp, decode_record, encode_record};

use crate::config::address::Address;
use crate::config::{Exposure, Member, NodeConfig};
use crate::introduction::KNOWN_CLUSTER;
use crate::private_files::{create_directory, write_atomically};

pub(super) const ASSUMED_NEW: &str = "assumed-new";
const PREFIX: &str = "second-store-";
const PENDING: &str = "pending";
const VERDICT: &str = "verdict";
const KEEP: &str = "keep";
const VOLUMES: &str = "volumes";

/// What belongs to a store in a data directory or on a disk. The audit trail stays, and is still delivered.
const PARTS: [&str; 15] = [
    "identity",
    "meta",
    "metadata",
    VOLUMES,
    "stubs",
    "clock.bound",
    "secrets",
    "certificate",
    "verification",
    "comparison",
    "sweep",
    "traffic",
    "recovering",
    ASSUMED_NEW,
    KNOWN_CLUSTER,
];
/// They name the disks, which the real store gets back. The second one reads them through links.
const DISK_LISTS: [&str; 5] = ["disks.list-a", "disks.list-b", "disks.taken", "metadata.copy", "metadata.copies"];
/// A node has ten ports, and uses the first five.
const PORT_SHIFT: u16 = 5;
/// The other nodes of a second store are notified within this time. Until then, they would refuse this one.
const SIBLINGS_WAIT: Duration = Duration::from_secs(10);

/// Records that the store in `data` is a second one. The next start sets it aside.
pub(super) fn record(data: &Path, date: Timestamp, known_through: Timestamp, disks: Vec<PathBuf>) -> Result<()> {
    let directory = data.join(format!("{PREFIX}{}", date.unix_ms()));
    create_directory(&directory)?;
    let disks: Vec<PathBuf> = disks.into_iter().filter(|disk| disk != data).collect();
    write_atomically(&directory.join(PENDING), &encode_record(RecordKind::SecondStore, &(known_through, disks)))?;
    Ok(local_disk().sync_directory(data)?)
}

/// The directories in `data` that have `file`.
fn directories(data: &Path, file: &str) -> Vec<PathBuf> {
    let entries = check_responds(data).and_then(|()| std::fs::read_dir(data)).into_iter().flatten().flatten();
    let named = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(PREFIX));
    let mut found: Vec<PathBuf> = named.map(|entry| entry.path()).filter(|path| path.join(file).exists()).collect();
    found.sort();
    found
}

/// Sets aside a second store that the last run has recorded. Returns the configuration with which the node starts: that
/// for a second store, if the data directory is one.
pub(super) async fn prepare(config: NodeConfig) -> Result<NodeConfig> {
    for directory in directories(&config.data, PENDING) {
        let store = SecondStore::read(directory, PENDING)?;
        store.set_aside(&config.data).with_context(|| format!("move a second store to {}", store.path.display()))?;
        if config.datacenter.nodes.len() > 1 {
            tokio::time::sleep(SIBLINGS_WAIT).await;
        }
    }
    for directory in directories(&config.data, KEEP) {
        tracing::warn!(
            "{0} has what this node acknowledged as a second store. If the node can't rejoin its cluster, read that \
             with `meridian node --config node.toml --data {0}`",
            directory.display()
        );
    }
    if is_set_aside(&config.data) { apart(config) } else { Ok(config) }
}

/// Whether this data directory is that of a second store.
pub(super) fn is_set_aside(data: &Path) -> bool {
    check_responds(data).is_ok() && data.join(VERDICT).exists()
}

/// The same node without other datacenters, on other ports, and for clients of this machine only.
fn apart(mut config: NodeConfig) -> Result<NodeConfig> {
    let shift = |member: &mut Member| -> Result<()> {
        let at = |host: &str, address: &Address| -> Result<Address> {
            Ok(Address::new(host, address.port().checked_add(PORT_SHIFT).context("the ports end at 65535")?)?)
        };
        member.s3 = at("127.0.0.1", &member.s3)?;
        member.rest = at("127.0.0.1", &member.rest)?;
        for address in [&mut member.grpc, &mut member.bulk, &mut member.gossip] {
            *address = at(&address.host(), &*address)?;
        }
        Ok(())
    };
    shift(&mut config.member)?;
    config.datacenter.nodes.iter_mut().try_for_each(shift)?;
    tracing::warn!(address = %config.member.s3, "a second store is served apart from its cluster");
    Ok(NodeConfig {
        others: Vec::new(),
        bootstrap_mark: config.data.join(crate::config::BOOTSTRAP_MARK),
        disks: Vec::new(),
        server: None,
        earlier_disks: Vec::new(),
        client_tls: None,
        access_log: None,
        traces: None,
        webhooks: Vec::new(),
        buckets: Vec::new(),
        exposure: Exposure { proxies: None, website: None, monitoring_token: None, audit: None },
        ..config
    })
}

/// The texts of the health check for the second stores in `data`.
pub(super) fn findings(data: &Path) -> Vec<String> {
    let text = |directory: PathBuf| {
        let keep = directory.join(KEEP);
        let outcome = std::fs::read_to_string(&keep).ok().filter(|outcome| !outcome.is_empty());
        let outcome = outcome.unwrap_or_else(|| "its objects are not copied back yet".to_owned());
        format!("it has served a second store, which {} keeps; {outcome}", keep.display())
    };
    directories(data, KEEP).into_iter().map(text).collect()
}

pub(super) struct SecondStore {
    pub path: PathBuf,
    /// The cluster has the writes up to this time already, if the second store began as an old copy of the real one.
    pub known_through: Timestamp,
    disks: Vec<PathBuf>,
}

impl SecondStore {
    pub fn all_in(data: &Path) -> Result<Vec<Self>> {
        directories(data, VERDICT).into_iter().map(|directory| Self::read(directory, VERDICT)).collect()
    }

    fn read(path: PathBuf, file: &str) -> Result<Self> {
        let file = path.join(file);
        let failed = || format!("read {}", file.display());
        let bytes = std::fs::read(&file).with_context(failed)?;
        let (known_through, disks) = decode_record(RecordKind::SecondStore, &bytes).with_context(failed)?;
        Ok(Self { path, known_through, disks })
    }

    fn on_disk(&self, disk: &Path) -> PathBuf {
        disk.join(self.path.file_name().unwrap_or_default())
    }

    fn set_aside(&self, data: &Path) -> Result<()> {
        move_parts(data, &self.path, &PARTS)?;
        move_parts(data, &self.path.join("unused"), &DISK_LISTS)?;
        let links = self.path.join(VOLUMES);
        create_directory(&links)?;
        for disk in self.disks.iter().filter(|disk| disk.is_dir()) {
            move_parts(disk, &self.on_disk(disk), &PARTS)?;
            let volumes = std::path::absolute(self.on_disk(disk).join(VOLUMES))?;
            for file in std::fs::read_dir(volumes).into_iter().flatten() {
                let file = file?;
                let link = links.join(file.file_name());
                // Of two copies of a volume, the first is used.
                if file.file_type()?.is_file()
                    && !link.exists()
                    && !file.file_name().as_encoded_bytes().starts_with(b"disk.")
                {
                    std::os::unix::fs::symlink(file.path(), link)?;
                }
            }
        }
        local_disk().sync_directory(&links)?;
        write_atomically(&self.path.join(KEEP), b"")?;
        std::fs::rename(self.path.join(PENDING), self.path.join(VERDICT))?;
        Ok(local_disk().sync_directory(&self.path)?)
    }

    /// False once the operator has given it up.
    pub fn is_kept(&self) -> bool {
        self.path.join(KEEP).try_exists().unwrap_or(true)
    }

    pub fn is_copied(&self) -> bool {
        std::fs::metadata(self.path.join(KEEP)).is_ok_and(|file| file.len() > 0)
    }

    pub fn note_copied(&self, outcome: &str) -> Result<()> {
        write_atomically(&self.path.join(KEEP), outcome.as_bytes())
    }

    pub fn erase(&self) -> Result<()> {
        for directory in self.disks.iter().map(|disk| self.on_disk(disk)).chain([self.path.clone()]) {
            if directory.exists() {
                std::fs::remove_dir_all(&directory).with_context(|| format!("remove {}", directory.display()))?;
            }
        }
        Ok(())
    }
}

fn move_parts(from: &Path, to: &Path, names: &[&str]) -> Result<()> {
    create_directory(to)?;
    for name in names {
        match std::fs::rename(from.join(name), to.join(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            moved => moved.with_context(|| format!("move {} there yourself", from.join(name).display()))?,
        }
    }
    local_disk().sync_directory(to)?;
    Ok(local_disk().sync_directory(from)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_on_two_disks_is_set_aside_whole_also_if_the_move_is_repeated() {
        let top = tempfile::tempdir().unwrap();
        let [data, disk] = ["data", "disk"].map(|name| top.path().join(name));
        for file in ["data/identity", "data/disks.list-a", "data/audit/1", "disk/volumes/7.data"] {
            create_directory(top.path().join(file).parent().unwrap()).unwrap();
            std::fs::write(top.path().join(file), file).unwrap();
        }
        record(&data, Timestamp::ZERO, Timestamp::from_raw(7), vec![data.clone(), disk.clone()]).unwrap();
        let store = SecondStore::read(directories(&data, PENDING).remove(0), PENDING).unwrap();
        assert_eq!(std::fs::read(store.path.join(PENDING)).unwrap()[..4], [211, 1, 7, 1]);
        store.set_aside(&data).unwrap();
        std::fs::rename(store.path.join(VERDICT), store.path.join(PENDING)).unwrap();
        store.set_aside(&data).unwrap();

        assert_eq!(std::fs::read_to_string(store.path.join("volumes/7.data")).unwrap(), "disk/volumes/7.data");
        assert!(store.path.join("identity").exists() && data.join("audit/1").exists());
        assert!(!data.join("identity").exists() && !data.join("disks.list-a").exists() && !disk.join(VOLUMES).exists());
        assert_eq!((findings(&data).len(), store.is_kept(), store.is_copied()), (1, true, false));
        store.erase().unwrap();
        assert!(findings(&data).is_empty() && std::fs::read_dir(&disk).unwrap().next().is_none());
    }
}
