//! Chooses among the disks of one node: where a new file is created, and which file moves next. It does no I/O.
//!
//! Invariants: a file moves only to a disk that has room for it, and only a drain brings it closer to its twin. Without
//! new data, repeated planning terminates.

use std::cmp::Reverse;

use meridian_types::{DiskId, VolumeId};

use crate::disk_places::DiskPlaces;

/// A file that still grows counts as this many bytes more, so that new files, and their writes, spread over the disks.
const EXPECTED_GROWTH_BYTES: u64 = 1 << 30;
/// Two disks are balanced if their fill differs by at most this share of the higher fill.
const UNEVEN_SHARE: f64 = 0.1;
/// Balancing ignores smaller files, because moving them gains nothing.
const BALANCED_BYTES_MIN: u64 = 256 << 10;

/// A disk with less room may refuse a batch of appends, so its growing files leave it (room-is-per-disk).
pub const APPEND_ROOM_BYTES: u64 = 32 << 20;

/// A working disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedDisk {
    pub id: DiskId,
    /// `ssd`, `hdd` or another tag.
    pub disk_type: String,
    pub is_draining: bool,
    /// The space that files may still take.
    pub free_bytes: u64,
    pub files: Vec<PlannedFile>,
}

/// The files of one volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedFile {
    pub volume: VolumeId,
    pub occupied_bytes: u64,
    pub is_growing: bool,
    /// No seal here can end its growth.
    pub is_mirror: bool,
    /// False while a failed move waits for its next attempt.
    pub may_move: bool,
    /// The type of disks that its storage class names.
    pub disk_type: Option<String>,
    /// The disk with the other copy, if the volume has two.
    pub twin: Option<DiskId>,
}

/// One change of the disks that hold a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskStep {
    Move {
        volume: VolumeId,
        from: DiskId,
        to: DiskId,
    },
    /// Gives it a twin.
    Copy {
        volume: VolumeId,
        to: DiskId,
    },
    /// Removes one of its two copies.
    Drop {
        volume: VolumeId,
        from: DiskId,
    },
}

impl DiskStep {
    pub fn volume(self) -> VolumeId {
        let (Self::Move { volume, .. } | Self::Copy { volume, .. } | Self::Drop { volume, .. }) = self;
        volume
    }
}

impl PlannedFile {
    /// Whether it may go to `to`, as far as its twin is concerned.
    fn stays_apart(&self, places: &DiskPlaces, from: &PlannedDisk, to: &PlannedDisk) -> bool {
        let Some(twin) = self.twin else { return true };
        let is_no_closer =
            |after: usize| from.is_draining || places.closeness(twin, from.id).is_none_or(|now| after <= now);
        places.closeness(twin, to.id).is_some_and(is_no_closer)
    }

    fn moved(&self, from: &PlannedDisk, to: &PlannedDisk) -> DiskStep {
        DiskStep::Move { volume: self.volume, from: from.id, to: to.id }
    }
}

impl PlannedDisk {
    fn occupied(&self) -> f64 {
        // An empty sum of floats is negative zero, whose bits would sort last.
        self.files.iter().map(|file| file.occupied_bytes).sum::<u64>() as f64
    }

    /// Whether it can take `file`, and is then far from having to give up a mirror.
    fn stays_roomy(&self, file: &PlannedFile) -> bool {
        self.free_bytes > file.occupied_bytes + 2 * APPEND_ROOM_BYTES
    }

    pub(crate) fn capacity(&self) -> f64 {
        (self.occupied() + self.free_bytes as f64).max(1.0)
    }

    fn fill(&self) -> f64 {
        self.occupied() / self.capacity()
    }

    pub(crate) fn expected_fill(&self) -> f64 {
        let growing = self.files.iter().filter(|file| file.is_growing).count() as u64;
        (self.occupied() + ((growing + 1) * EXPECTED_GROWTH_BYTES) as f64) / self.capacity()
    }
}

/// The disk for a new file. A disk that is draining, full or of another type is chosen only if there is no better one.
pub fn choose_disk(disks: &[PlannedDisk], disk_type: Option<&str>) -> Option<DiskId> {
    let rank = |disk: &&PlannedDisk| {
        (
            disk.is_draining,
            Reverse(disk.free_bytes.min(APPEND_ROOM_BYTES)),
            disk_type != Some(&disk.disk_type),
            disk.expected_fill().to_bits(),
        )
    };
    disks.iter().min_by_key(rank).map(|disk| disk.id)
}

/// The disks over which a busy node spreads the appends of a class. They have the type of the disk that `choose_disk`
/// chooses, and enough room for a volume to grow.
pub fn append_disks(disks: &[PlannedDisk], disk_type: Option<&str>) -> Vec<DiskId> {
    let chosen = choose_disk(disks, disk_type);
    let Some(best) = disks.iter().find(|disk| Some(disk.id) == chosen) else { return Vec::new() };
    let suits = |disk: &&PlannedDisk| disk.disk_type == best.disk_type && !disk.is_draining;
    disks.iter().filter(suits).filter(|disk| disk.free_bytes >= EXPECTED_GROWTH_BYTES).map(|disk| disk.id).collect()
}

/// The next file to move, and its new disk. Draining comes first, and prefers a disk of the same type. Next, mirrors
/// leave a full disk, and files move to the type of their class. Then the disks of each type are balanced by occupied
/// bytes, in proportion to their capacities.
pub fn plan_disk_move(disks: &[PlannedDisk], places: &DiskPlaces) -> Option<DiskStep> {
    let mut targets: Vec<&PlannedDisk> = disks.iter().filter(|disk| !disk.is_draining).collect();
    // The bits of non-negative numbers have the same order as the numbers.
    targets.sort_by_cached_key(|disk| disk.fill().to_bits());
    let drained = disks.iter().filter(|disk| disk.is_draining).find_map(|from| draining_move(from, &targets, places));
    let urgent = drained.or_else(|| targets.iter().find_map(|from| move_from_full(from, &targets, places)));
    urgent.or_else(|| targets.iter().find_map(|from| class_move(from, &targets, places))).or_else(|| {
        targets.iter().rev().find_map(|from| {
            let to = targets.iter().find(|to| to.disk_type == from.disk_type)?;
            balancing_move(from, to, places)
        })
    })
}

/// A segment that needs a disk, or a better one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedSegment {
    pub size_bytes: u64,
    pub disk_type: Option<String>,
    /// The disks that fail together with another segment of its layout.
    pub taken: Vec<DiskId>,
}

impl PlannedSegment {
    /// Less is better.
    fn rank(&self, disk: &PlannedDisk) -> (bool, usize, bool) {
        let has_other_type = self.disk_type.as_ref().is_some_and(|wanted| *wanted != disk.disk_type);
        (disk.is_draining, self.taken.iter().filter(|taken| **taken == disk.id).count(), has_other_type)
    }
}

/// The disk for a new segment: one that has no other segment of its layout, if possible. `None` if none has room.
pub fn choose_segment_disk<'a>(disks: &'a [PlannedDisk], segment: &PlannedSegment) -> Option<&'a PlannedDisk> {
    let roomy = disks.iter().filter(|disk| !disk.is_draining && disk.free_bytes >= segment.size_bytes);
    roomy.min_by_key(|disk| (segment.rank(disk), disk.fill().to_bits()))
}

/// The disk to which a segment should move from `from`, for the reasons of `plan_disk_move` or to leave the disk of
/// another segment.
pub fn next_segment_disk(disks: &[PlannedDisk], segment: &PlannedSegment, from: DiskId) -> Option<DiskId> {
    let (from, to) = (disks.iter().find(|disk| disk.id == from)?, choose_segment_disk(disks, segment)?);
    let evens = to.disk_type == from.disk_type && balancing_sizes(from, to).0.contains(&segment.size_bytes);
    let (present, better) = (segment.rank(from), segment.rank(to));
    (better < present || (better == present && evens)).then_some(to.id)
}

fn draining_move(from: &PlannedDisk, emptiest_first: &[&PlannedDisk], places: &DiskPlaces) -> Option<DiskStep> {
    let moves = from.files.iter().filter(|file| file.may_move).filter_map(|file| {
        let roomy = emptiest_first.iter().filter(|to| to.free_bytes > file.occupied_bytes);
        let rank = |to: &&&PlannedDisk| {
            let closeness = file.twin.and_then(|twin| places.closeness(twin, to.id));
            (closeness, to.disk_type != *file.disk_type.as_ref().unwrap_or(&from.disk_type))
        };
        Some((file, roomy.filter(|to| file.stays_apart(places, from, to)).min_by_key(rank)?))
    });
    // Growing files go first, so that the disk gets no more writes.
    moves.min_by_key(|(file, _)| !file.is_growing).map(|(file, to)| file.moved(from, to))
}

fn move_from_full(from: &PlannedDisk, emptiest_first: &[&PlannedDisk], places: &DiskPlaces) -> Option<DiskStep> {
    let mut mirrors = from.files.iter().filter(|it| it.may_move && it.is_mirror && from.free_bytes < APPEND_ROOM_BYTES);
    mirrors.find_map(|file| {
        let to = emptiest_first.iter().find(|to| to.stays_roomy(file) && file.stays_apart(places, from, to))?;
        Some(file.moved(from, to))
    })
}

fn class_move(from: &PlannedDisk, emptiest_first: &[&PlannedDisk], places: &DiskPlaces) -> Option<DiskStep> {
    from.files.iter().filter(|file| file.may_move).find_map(|file| {
        let wanted = file.disk_type.as_ref().filter(|wanted| **wanted != from.disk_type)?;
        let mut suited = emptiest_first.iter().filter(|to| to.disk_type == *wanted && to.stays_roomy(file));
        Some(file.moved(from, suited.find(|to| file.stays_apart(places, from, to))?))
    })
}

/// The sizes of the files whose move would reduce the difference between two disks, and the best size.
fn balancing_sizes(from: &PlannedDisk, to: &PlannedDisk) -> (std::ops::Range<u64>, u64) {
    let difference = from.fill() - to.fill();
    if difference <= from.fill() * UNEVEN_SHARE {
        return (0..0, 0);
    }
    // Moving `even` bytes makes the fills equal. Twice as many would only reverse them.
    let even = (difference / (1.0 / from.capacity() + 1.0 / to.capacity())) as u64;
    (BALANCED_BYTES_MIN..(even + even / 2).min(to.free_bytes), even)
}

fn balancing_move(from: &PlannedDisk, to: &PlannedDisk, places: &DiskPlaces) -> Option<DiskStep> {
    let (sizes, even) = balancing_sizes(from, to);
    let files = from.files.iter().filter(|file| file.may_move && sizes.contains(&file.occupied_bytes));
    let files = files.filter(|file| (!file.is_mirror || to.stays_roomy(file)) && file.stays_apart(places, from, to));
    files.min_by_key(|file| (file.is_growing, file.occupied_bytes.abs_diff(even))).map(|file| file.moved(from, to))
}

#[cfg(test)]
mod tests {
    use meridian_types::DatacenterId;
    use proptest::prelude::*;

    use super::*;
    use crate::disk_places::DiskPlace;

    fn disk(id: u32, disk_type: &str, capacity_mib: u64, files_mib: &[u64]) -> PlannedDisk {
        let file = |(number, size): (u32, &u64)| PlannedFile {
            volume: VolumeId::new(id * 1000 + number, DatacenterId::new(1).unwrap()).unwrap(),
            occupied_bytes: size << 20,
            is_growing: false,
            is_mirror: false,
            may_move: true,
            disk_type: None,
            twin: None,
        };
        PlannedDisk {
            id: DiskId(id.into()),
            disk_type: disk_type.to_owned(),
            is_draining: false,
            free_bytes: capacity_mib.saturating_sub(files_mib.iter().sum()) << 20,
            files: (1..).zip(files_mib).map(file).collect(),
        }
    }

    /// Carries out all moves, and returns the number of files on each disk.
    fn settled(mut disks: Vec<PlannedDisk>) -> Vec<usize> {
        for _ in 0..1000 {
            let Some(DiskStep::Move { volume, to, .. }) = plan_disk_move(&disks, &DiskPlaces::default()) else {
                return disks.iter().map(|disk| disk.files.len()).collect();
            };
            let from = disks.iter_mut().find(|disk| disk.files.iter().any(|file| file.volume == volume)).unwrap();
            let file = from.files.extract_if(.., |file| file.volume == volume).next().unwrap();
            from.free_bytes += file.occupied_bytes;
            let to = disks.iter_mut().find(|disk| disk.id == to && !disk.is_draining).unwrap();
            to.free_bytes = to.free_bytes.checked_sub(file.occupied_bytes).expect("the file fits");
            to.files.push(file);
        }
        panic!("the moves do not end");
    }

    #[test]
    fn disks_of_one_type_fill_in_proportion_to_their_capacities() {
        let disks = vec![disk(0, "hdd", 1000, &[10; 12]), disk(1, "hdd", 2000, &[]), disk(2, "ssd", 1000, &[])];
        assert_eq!(settled(disks), [4, 8, 0]);
    }

    #[test]
    fn a_draining_disk_uses_other_types_only_for_what_does_not_fit() {
        let draining = PlannedDisk { is_draining: true, ..disk(0, "hdd", 1000, &[10, 10, 10, 900]) };
        assert_eq!(settled(vec![draining, disk(1, "ssd", 500, &[]), disk(2, "hdd", 25, &[])]), [1, 1, 2]);
    }

    #[test]
    fn a_new_file_avoids_draining_full_and_busy_disks() {
        let mut disks = vec![disk(0, "hdd", 9000, &[]), disk(1, "hdd", 9000, &[1]), disk(2, "hdd", 9000, &[100])];
        disks[0].is_draining = true;
        disks[1].files[0].is_growing = true;
        assert_eq!(choose_disk(&disks, None), Some(DiskId(2)));
        disks[2].free_bytes = 0;
        assert_eq!(choose_disk(&disks, None), Some(DiskId(1)));
    }

    #[test]
    fn a_file_never_moves_to_the_drive_of_its_twin() {
        let place = |(id, domain): (u64, u64)| {
            (DiskId(id), DiskPlace { domain: DiskId(domain), path: id.to_string().into(), is_for_objects: true })
        };
        let places = DiskPlaces { places: [(0, 0), (1, 1), (2, 1), (3, 3)].map(place).into(), may_share_drives: false };
        let mut disks = vec![disk(0, "hdd", 1000, &[10, 10]), disk(1, "hdd", 1000, &[]), disk(2, "hdd", 1000, &[])];
        disks[0].files.iter_mut().for_each(|file| file.twin = Some(DiskId(1)));
        assert_eq!(plan_disk_move(&disks, &places), None);
        disks[0].is_draining = true;
        assert_eq!(plan_disk_move(&disks, &places), None);
        disks.push(disk(3, "ssd", 1000, &[500]));
        assert!(matches!(plan_disk_move(&disks, &places), Some(DiskStep::Move { to: DiskId(3), .. })));
    }

    proptest! {
        #[test]
        fn moves_fit_and_end(
            drawn in prop::collection::vec((1..3000u64, prop::collection::vec(0..300u64, 0..12), 0..4), 1..7)
        ) {
            let disks = (0..).zip(drawn).map(|(id, (capacity, files, state))| {
                PlannedDisk { is_draining: state == 0, ..disk(id, "hdd", capacity, &files) }
            });
            settled(disks.collect());
        }
    }
}
