//! Which disks of one node fail together, and so which two of them may hold the copies of a volume. It does no I/O.

use std::collections::BTreeMap;
use std::path::PathBuf;

use meridian_types::DiskId;

/// The working disks of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskPlaces {
    pub places: BTreeMap<DiskId, DiskPlace>,
    /// The operator has named several directories, and expects to survive the removal of one even on a single drive.
    pub may_share_drives: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskPlace {
    /// Disks with the same value share a drive.
    pub domain: DiskId,
    pub path: PathBuf,
    /// It is meant to keep objects, even if it is draining because of a defect.
    pub is_for_objects: bool,
}

impl DiskPlaces {
    /// How easily one loss takes both disks: 0 on different drives, and otherwise more for a longer common path. `None`
    /// if copies on both would count as one.
    pub(crate) fn closeness(&self, one: DiskId, other: DiskId) -> Option<usize> {
        let one = self.places.get(&one)?;
        let other = self.places.get(&other)?;
        if one.domain != other.domain {
            return Some(0);
        }
        let common = one.path.components().zip(other.path.components()).take_while(|(own, theirs)| own == theirs);
        (self.may_share_drives && one.path != other.path).then(|| 1 + common.count())
    }

    /// The least closeness between two disks for objects.
    pub(crate) fn best(&self) -> Option<usize> {
        let beside = |one| self.for_objects().filter_map(move |other| self.closeness(one, other));
        self.for_objects().flat_map(beside).min()
    }

    fn for_objects(&self) -> impl Iterator<Item = DiskId> {
        self.places.iter().filter(|(_, place)| place.is_for_objects).map(|(id, _)| *id)
    }
}
