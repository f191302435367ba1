//! Decides where the only node of a datacenter keeps the second copy of a volume, its *twin*, and when it gives the
//! twin up (docs/design/disks.md). It does no I/O.
//!
//! Invariant: a twin that is needed is given up only when the operator empties the last disk that could hold it.

use meridian_types::{DiskId, VolumeId};

use crate::disk_places::DiskPlaces;
use crate::disks::{APPEND_ROOM_BYTES, DiskStep, PlannedDisk};

/// The twin of an existing volume leaves this share of its disk free, so that new writes still find room for two
/// copies.
const FREE_SHARE_MIN: f64 = 0.1;

/// Whether a volume should have a twin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TwinNeed {
    Wanted,
    /// None is made, because another node will get a replica. One that exists stays until then.
    Kept,
    Unwanted,
}

/// The copies of one volume on a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedCopies {
    pub volume: VolumeId,
    pub need: TwinNeed,
    pub first: DiskId,
    pub second: Option<DiskId>,
    /// Of one copy.
    pub occupied_bytes: u64,
    pub is_growing: bool,
    /// The type of disks that its storage class names.
    pub disk_type: Option<String>,
}

/// The disk for the twin of a new file on `first`, which will get at least `size_bytes`.
pub fn choose_twin_disk(
    disks: &[PlannedDisk],
    places: &DiskPlaces,
    first: DiskId,
    size_bytes: u64,
    disk_type: Option<&str>,
) -> Option<DiskId> {
    // Disks that become full together keep two copies to the end.
    let first_bytes = disks.iter().find(|disk| disk.id == first).map_or(0, |disk| disk.free_bytes);
    let needed_bytes = size_bytes + APPEND_ROOM_BYTES.min(first_bytes / 2);
    safest(disks.iter().filter(|disk| disk.free_bytes >= needed_bytes), places, first, disk_type)
}

/// The next twin to give up, to make, or to move to another drive. Volumes on a draining disk get theirs first, and
/// then those that still grow.
pub fn plan_twin_step(disks: &[PlannedDisk], places: &DiskPlaces, volumes: &[PlannedCopies]) -> Option<DiskStep> {
    let planner = Planner { disks, places, roomy: disks.iter().map(Room::of).collect() };
    let is_known = |disk: &DiskId| places.places.contains_key(disk);
    let mut volumes: Vec<&PlannedCopies> = volumes.iter().collect();
    volumes.retain(|copies| is_known(&copies.first) && copies.second.iter().all(is_known));
    volumes.sort_by_key(|copies| (!planner.is_draining(copies.first), !copies.is_growing));
    let first_of = |step: &dyn Fn(&PlannedCopies) -> Option<DiskStep>| volumes.iter().copied().find_map(step);
    first_of(&|copies| planner.surplus(copies))
        .or_else(|| first_of(&|copies| planner.missing(copies)))
        .or_else(|| first_of(&|copies| planner.crowded(copies)))
}

/// The number of volumes that one loss would destroy, although the disks of the node could prevent that. A failed disk
/// counts among those.
pub fn count_on_one_drive(places: &DiskPlaces, volumes: &[PlannedCopies], has_failed_disk: bool) -> usize {
    let best = places.best();
    let is_exposed = |copies: &&PlannedCopies| match copies.second.and_then(|it| places.closeness(copies.first, it)) {
        None => best.is_some() || has_failed_disk,
        Some(present) => present > 0 && best == Some(0),
    };
    volumes.iter().filter(|copies| copies.need == TwinNeed::Wanted).filter(is_exposed).count()
}

/// The disk among `disks` that is least likely to fail together with `first`.
fn safest<'d>(
    disks: impl Iterator<Item = &'d PlannedDisk>,
    places: &DiskPlaces,
    first: DiskId,
    disk_type: Option<&str>,
) -> Option<DiskId> {
    let apart = disks.filter(|disk| !disk.is_draining && places.closeness(first, disk.id).is_some());
    let rank = |disk: &&PlannedDisk| {
        (places.closeness(first, disk.id), disk_type != Some(&disk.disk_type), disk.expected_fill().to_bits())
    };
    apart.min_by_key(rank).map(|disk| disk.id)
}

/// The bytes that the twins of existing volumes may take on a disk.
struct Room<'d> {
    disk: &'d PlannedDisk,
    bytes: u64,
}

impl<'d> Room<'d> {
    fn of(disk: &'d PlannedDisk) -> Self {
        let kept_bytes = ((disk.capacity() * FREE_SHARE_MIN) as u64).max(2 * APPEND_ROOM_BYTES);
        Self { disk, bytes: disk.free_bytes.saturating_sub(kept_bytes) }
    }
}

struct Planner<'p> {
    disks: &'p [PlannedDisk],
    places: &'p DiskPlaces,
    roomy: Vec<Room<'p>>,
}

impl Planner<'_> {
    fn is_draining(&self, id: DiskId) -> bool {
        self.disks.iter().any(|disk| disk.id == id && disk.is_draining)
    }

    /// The disks of a volume with a twin. The copy on the first of them is the one to keep.
    fn by_merit(&self, copies: &PlannedCopies) -> Option<[DiskId; 2]> {
        let has_type = |id: DiskId| {
            self.disks.iter().any(|disk| disk.id == id && copies.disk_type.as_ref() == Some(&disk.disk_type))
        };
        let mut pair = [copies.first, copies.second?];
        pair.sort_by_key(|id| (self.is_draining(*id), !has_type(*id)));
        Some(pair)
    }

    fn disk_beside(&self, first: DiskId, copies: &PlannedCopies) -> Option<DiskId> {
        let roomy = self.roomy.iter().filter(|room| room.bytes > copies.occupied_bytes);
        safest(roomy.map(|room| room.disk), self.places, first, copies.disk_type.as_deref())
    }

    fn surplus(&self, copies: &PlannedCopies) -> Option<DiskStep> {
        let [kept, from] = self.by_merit(copies)?;
        let is_emptied = !self.places.places[&from].is_for_objects;
        let could_take = |disk: &PlannedDisk| !disk.is_draining && self.places.closeness(kept, disk.id).is_some();
        let is_surplus = copies.need == TwinNeed::Unwanted
            || self.places.closeness(kept, from).is_none()
            || (is_emptied && !self.disks.iter().any(could_take));
        is_surplus.then_some(DiskStep::Drop { volume: copies.volume, from })
    }

    fn missing(&self, copies: &PlannedCopies) -> Option<DiskStep> {
        if copies.second.is_some() || copies.need != TwinNeed::Wanted {
            return None;
        }
        Some(DiskStep::Copy { volume: copies.volume, to: self.disk_beside(copies.first, copies)? })
    }

    fn crowded(&self, copies: &PlannedCopies) -> Option<DiskStep> {
        let [kept, from] = self.by_merit(copies)?;
        let present = self.places.closeness(kept, from).filter(|closeness| *closeness > 0)?;
        let to = self.disk_beside(kept, copies)?;
        (self.places.closeness(kept, to)? < present).then_some(DiskStep::Move { volume: copies.volume, from, to })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk_places::DiskPlace;

    const GIB: u64 = 1 << 30;

    struct Node {
        disks: Vec<PlannedDisk>,
        places: DiskPlaces,
    }

    impl Node {
        /// One empty disk of 100 GiB on each of these drives.
        fn on(drives: &[u64]) -> Self {
            let mut node = Self { disks: Vec::new(), places: DiskPlaces::default() };
            for (id, drive) in (0..).map(DiskId).zip(drives) {
                let disk_type = "hdd".to_owned();
                let files = Vec::new();
                node.disks.push(PlannedDisk { id, disk_type, is_draining: false, free_bytes: 100 * GIB, files });
                let path = format!("/disks/{}", id.0).into();
                node.places.places.insert(id, DiskPlace { domain: DiskId(*drive), path, is_for_objects: true });
            }
            node
        }

        fn step(&self, copies: PlannedCopies) -> Option<DiskStep> {
            plan_twin_step(&self.disks, &self.places, &[copies])
        }

        fn exposed(&self, copies: PlannedCopies) -> usize {
            count_on_one_drive(&self.places, &[copies], false)
        }
    }

    fn volume() -> VolumeId {
        VolumeId::from_raw(257).unwrap()
    }

    /// A volume of 1 GiB on disk 0.
    fn copies(second: Option<u64>) -> PlannedCopies {
        PlannedCopies {
            volume: volume(),
            need: TwinNeed::Wanted,
            first: DiskId(0),
            second: second.map(DiskId),
            occupied_bytes: GIB,
            is_growing: false,
            disk_type: None,
        }
    }

    #[test]
    fn a_twin_goes_to_another_drive_that_has_room() {
        let mut node = Node::on(&[0, 0, 2]);
        assert_eq!(node.step(copies(None)), Some(DiskStep::Copy { volume: volume(), to: DiskId(2) }));
        assert_eq!(node.exposed(copies(Some(2))), 0);
        node.disks[2].free_bytes = GIB;
        assert_eq!(node.step(copies(None)), None);
        assert_eq!(node.exposed(copies(None)), 1);
        assert_eq!(choose_twin_disk(&node.disks, &node.places, DiskId(0), 0, None), Some(DiskId(2)));
    }

    #[test]
    fn directories_of_one_drive_get_twins_only_if_they_were_named_and_nothing_is_better() {
        let mut node = Node::on(&[0, 0]);
        assert_eq!(node.step(copies(None)), None);
        assert_eq!(node.exposed(copies(None)), 0);
        node.places.may_share_drives = true;
        assert_eq!(node.step(copies(None)), Some(DiskStep::Copy { volume: volume(), to: DiskId(1) }));
        assert_eq!(node.step(copies(Some(1))), None);
        let mut node = Node::on(&[0, 0, 2]);
        node.places.may_share_drives = true;
        assert_eq!(node.exposed(copies(Some(1))), 1);
        let step = DiskStep::Move { volume: volume(), from: DiskId(1), to: DiskId(2) };
        assert_eq!(node.step(copies(Some(1))), Some(step));
    }

    #[test]
    fn only_the_operator_or_another_replica_ends_a_twin() {
        let mut node = Node::on(&[0, 1]);
        let with_need = |need, second| PlannedCopies { need, ..copies(second) };
        assert_eq!(node.step(with_need(TwinNeed::Kept, None)), None);
        assert_eq!(node.step(with_need(TwinNeed::Kept, Some(1))), None);
        let dropped = |from| Some(DiskStep::Drop { volume: volume(), from: DiskId(from) });
        assert_eq!(node.step(with_need(TwinNeed::Unwanted, Some(1))), dropped(1));
        node.disks[0].is_draining = true;
        assert_eq!(node.step(copies(Some(1))), None, "a failing disk keeps what no other can take");
        node.places.places.get_mut(&DiskId(0)).unwrap().is_for_objects = false;
        assert_eq!(node.step(copies(Some(1))), dropped(0));
    }
}
