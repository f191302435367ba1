//! The durable list of a node's disks, and the identity file on each of them (docs/formats/disks.md).
//!
//! Invariant: the list is stored twice, and the first copy is written first.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use meridian_env::disk::{read_file, replace_file};
use meridian_env::{DiskError, FileSystem};
use meridian_types::{DiskId, RecordKind, VolumeId, decode_record, encode_record};
use serde::{Deserialize, Serialize};

use crate::error::invalid;

const COPIES: [&str; 2] = ["disks.list-a", "disks.list-b"];
/// The name of the identity file, beside the volume files.
pub(crate) const IDENTITY: &str = "disk.identity";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskList {
    pub(crate) disks: Vec<DiskRecord>,
    /// An operator has given up a disk with its files.
    pub(crate) has_lost: bool,
    /// The committed lengths that the open volumes had some seconds ago, in bytes.
    pub(crate) lengths: BTreeMap<VolumeId, u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskRecord {
    pub(crate) id: DiskId,
    /// `None` for the node's data directory, which may be at another path at each start.
    pub(crate) path: Option<PathBuf>,
    pub(crate) disk_type: String,
    /// The name of the block device, if the operator has given it.
    pub(crate) device: Option<String>,
    /// Why the disk is draining, if it is.
    pub(crate) drain: Option<String>,
    /// Volumes that were removed, or were written on another disk, while this one was out of use. Any files that it
    /// has of them are removed when it returns.
    pub(crate) obsolete: BTreeSet<VolumeId>,
}

impl DiskList {
    /// Reads the list in a node's data directory. `None` if the node has never had one.
    pub(crate) fn read(disk: &dyn FileSystem, data: &Path) -> Result<Option<Self>, DiskError> {
        let mut outcome = Ok(None);
        for path in COPIES.map(|name| data.join(name)) {
            match read_file(disk, &path).map(|bytes| decode_record(RecordKind::DiskList, &bytes)) {
                Ok(Ok(list)) => return Ok(Some(list)),
                Ok(Err(error)) => outcome = Err(invalid(&path, &error.to_string())),
                Err(error) if error.is_not_found() => {}
                Err(error) => outcome = Err(error),
            }
        }
        outcome
    }

    pub(crate) fn write(&self, disk: &dyn FileSystem, data: &Path) -> Result<(), DiskError> {
        let bytes = encode_record(RecordKind::DiskList, self);
        COPIES.iter().try_for_each(|name| replace_file(disk, &data.join(name), &bytes))
    }

    pub(crate) fn change(&mut self, id: DiskId, change: impl FnOnce(&mut DiskRecord)) {
        self.disks.iter_mut().find(|record| record.id == id).map(change);
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DiskIdentity {
    pub(crate) id: DiskId,
    /// Names the cluster, the datacenter and the node.
    pub(crate) owner: String,
}

impl DiskIdentity {
    /// Reads the file from the device, not from the page cache.
    pub(crate) fn read(disk: &dyn FileSystem, directory: &Path) -> Result<Self, DiskError> {
        let path = directory.join(IDENTITY);
        disk.open(&path)?.drop_cached(0, meridian_env::disk::HOLE_ALIGNMENT);
        decode_record(RecordKind::DiskIdentity, &read_file(disk, &path)?)
            .map_err(|error| invalid(&path, &error.to_string()))
    }

    pub(crate) fn write(&self, disk: &dyn FileSystem, directory: &Path) -> Result<(), DiskError> {
        replace_file(disk, &directory.join(IDENTITY), &encode_record(RecordKind::DiskIdentity, self))
    }

    /// Fails unless `directory` has this identity (no-identity-no-writes).
    pub(crate) fn check(&self, disk: &dyn FileSystem, directory: &Path) -> Result<(), DiskError> {
        match Self::read(disk, directory)? {
            found if found == *self => Ok(()),
            Self { id, owner } => Err(invalid(directory, &format!("it is another disk: {:016x} of {owner}", id.0))),
        }
    }
}

#[cfg(test)]
mod tests {
    use meridian_env::disk::SimulatedFileSystem;

    use super::*;

    fn list() -> DiskList {
        let record = DiskRecord {
            id: DiskId(7),
            path: Some("/d".into()),
            disk_type: "hdd".to_owned(),
            device: None,
            drain: Some("x".to_owned()),
            obsolete: [VolumeId::from_raw(257).unwrap()].into(),
        };
        DiskList { disks: vec![record], has_lost: true, lengths: [(VolumeId::from_raw(513).unwrap(), 64)].into() }
    }

    #[test]
    fn golden_bytes() {
        let (disk, root) = (SimulatedFileSystem::new(), Path::new("/"));
        list().write(&*disk, root).unwrap();
        DiskIdentity { id: DiskId(7), owner: "n".to_owned() }.write(&*disk, root).unwrap();
        let unchecked = |name| disk.content(&root.join(name)).unwrap().split_last_chunk::<4>().unwrap().0.to_vec();
        assert_eq!(
            unchecked(COPIES[0]),
            b"\x96\x01\x01\x07\x01\x02/d\x03hdd\x00\x01\x01x\x01\x81\x02\x01\x01\x81\x04\x40"
        );
        assert_eq!(unchecked(IDENTITY), b"\x97\x01\x07\x01n");
    }

    #[test]
    fn the_list_survives_one_damaged_copy_and_is_never_taken_for_absent() {
        let (disk, root) = (SimulatedFileSystem::new(), Path::new("/"));
        assert_eq!(DiskList::read(&*disk, root).unwrap(), None);
        list().write(&*disk, root).unwrap();
        disk.corrupt(&root.join(COPIES[0]), |bytes| bytes[3] ^= 1);
        assert_eq!(DiskList::read(&*disk, root).unwrap(), Some(list()));
        disk.remove(&root.join(COPIES[1])).unwrap();
        assert!(DiskList::read(&*disk, root).is_err());
    }
}
