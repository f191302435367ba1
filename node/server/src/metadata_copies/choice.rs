//! Decides from which copy of its metadata a node starts, and which disk gets the second one. No I/O.
//!
//! Invariant (`stale-copy-never-wins`): a node starts only from a copy that the newest list calls current. It does not
//! start at all if another copy may have writes that this one is missing.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The list remembers this many ended copies. An older one that returns stops the start.
const ENDED_MAX: usize = 256;

/// Which copies have all acknowledged writes. Every disk has this list, so that any of them reveals a stale copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CopyList {
    /// Rises whenever a copy ends.
    pub generation: u64,
    /// Rises whenever the list is written.
    pub revision: u64,
    pub current: BTreeSet<u64>,
    pub ended: Vec<EndedCopy>,
    /// Where the data disks have their lists and copies.
    pub directories: BTreeSet<PathBuf>,
    /// The configured data directory at the last start. It tells a copy of that directory from the original.
    pub data_directory: PathBuf,
}

/// Shows that a directory was a complete copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CopyMark {
    /// Random, and new each time that a directory is filled.
    pub id: u64,
    /// The last generation in which it was known to be current.
    pub generation: u64,
}

/// A copy that has a higher generation or boot counter than this was used after it had ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EndedCopy {
    pub mark: CopyMark,
    pub boot_counter: u64,
}

/// What a directory holds.
#[derive(Debug, Clone, Default)]
pub(super) struct Sighting {
    pub directory: PathBuf,
    pub list: Option<CopyList>,
    pub mark: Option<CopyMark>,
    /// From its identity, which every start changes, also one of release 0.1.0.
    pub boot_counter: Option<u64>,
    /// It has all files, and no known damage.
    pub is_intact: bool,
    /// The operator wants it to be used.
    pub is_forced: bool,
    /// Release 0.1.0, which keeps no second copy, has used its disk since the copy was made.
    pub is_left_behind: bool,
}

/// Positions of sightings.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Choice {
    /// No copy was found. The node uses its data directory.
    Nothing,
    Use {
        first: usize,
        followers: Vec<usize>,
    },
    /// This data disk knows of two copies, and neither was found.
    Missing(usize),
    Stale(usize),
    Diverged(usize, usize),
}

impl CopyList {
    pub(super) fn newest(all: &[Sighting]) -> Self {
        let lists = all.iter().filter_map(|it| it.list.as_ref());
        lists.max_by_key(|list| (list.generation, list.revision)).cloned().unwrap_or_default()
    }

    /// Records that these copies get no further write.
    pub(super) fn end(&mut self, ids: &BTreeSet<u64>, boot_counter: u64) {
        let generation = self.generation;
        self.ended.extend(ids.iter().map(|&id| EndedCopy { mark: CopyMark { id, generation }, boot_counter }));
        self.ended.drain(..self.ended.len().saturating_sub(ENDED_MAX));
        self.current.retain(|id| !ids.contains(id));
        self.generation += u64::from(!ids.is_empty());
    }

    /// Whether a directory has no write that the current copies are missing.
    pub(super) fn supersedes(&self, other: &Sighting) -> bool {
        // Without a mark and a list, an identity is that of a store which has never had a second copy.
        let Some(mark) = other.mark else { return other.list.is_some() || other.boot_counter.is_none() };
        self.ended.iter().any(|ended| {
            ended.mark.id == mark.id
                && mark.generation <= ended.mark.generation
                && other.boot_counter <= Some(ended.boot_counter)
        })
    }
}

/// The first sighting is that of the configured data directory.
pub(super) fn choose(all: &[Sighting]) -> Choice {
    if let Some(first) = all.iter().position(|it| it.is_forced && it.boot_counter.is_some()) {
        return Choice::Use { first, followers: Vec::new() };
    }
    let list = CopyList::newest(all);
    let is_current = |it: &Sighting| it.mark.is_some_and(|mark| list.current.contains(&mark.id));
    let current = || all.iter().enumerate().filter(|(_, it)| is_current(it));
    let Some((first, best)) = current().max_by_key(|(at, it)| (it.boot_counter, it.is_intact, Reverse(*at))) else {
        return match all.iter().position(|it| it.mark.is_some() && it.boot_counter.is_some()) {
            None if list.current.len() < 2 || all[0].boot_counter.is_some() => Choice::Nothing,
            None => {
                let is_of_disk = |it: &Sighting| it.list.is_some() && list.directories.contains(&it.directory);
                all.iter().position(is_of_disk).map_or(Choice::Nothing, Choice::Missing)
            }
            Some(other) if other > 0 && !list.supersedes(&all[0]) => Choice::Diverged(0, other),
            Some(stale) => Choice::Stale(stale),
        };
    };
    if let Some(other) = all.iter().position(|it| !is_current(it) && !list.supersedes(it)) {
        return Choice::Diverged(first, other);
    }
    if best.is_left_behind {
        return Choice::Stale(first);
    }
    // Two paths may lead to the same copy.
    let mut seen = BTreeSet::from([best.mark.map(|mark| mark.id)]);
    let in_step = current().filter(|(_, it)| best.is_intact && it.is_intact && it.boot_counter == best.boot_counter);
    let followers = in_step.filter(|(_, it)| seen.insert(it.mark.map(|mark| mark.id))).map(|(at, _)| at).collect();
    Choice::Use { first, followers }
}

/// How well a disk suits the second copy. The greatest wins, and the fields are in the order of their weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Fitness {
    /// It shares no drive with the copy that the node runs on.
    pub is_apart: bool,
    /// It is not being drained.
    pub stays: bool,
    /// The operator has chosen that disk for the metadata, and release 0.1.0 knows no other.
    pub is_data_directory: bool,
    pub has_copy: bool,
    pub free_bytes: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(id: u64, boot_counter: u64, list: &CopyList) -> Sighting {
        let mark = Some(CopyMark { id, generation: list.generation });
        Sighting { mark, boot_counter: Some(boot_counter), is_intact: true, ..witness(list) }
    }

    fn witness(list: &CopyList) -> Sighting {
        Sighting { list: Some(list.clone()), ..Sighting::default() }
    }

    fn both() -> CopyList {
        CopyList { current: [1, 2].into(), ..CopyList::default() }
    }

    fn without(id: u64) -> CopyList {
        let mut list = both();
        list.end(&[id].into(), 5);
        list
    }

    fn alone(first: usize) -> Choice {
        Choice::Use { first, followers: Vec::new() }
    }

    #[test]
    fn either_current_copy_is_enough() {
        let second = copy(2, 5, &both());
        assert_eq!(choose(&[copy(1, 5, &both()), second.clone()]), Choice::Use { first: 0, followers: vec![1] });
        assert_eq!(choose(&[Sighting::default(), second.clone()]), alone(1));
        assert_eq!(choose(&[Sighting { is_intact: false, ..copy(1, 5, &both()) }, second]), alone(1));
        assert_eq!(choose(&[copy(1, 5, &both())]), alone(0));
        assert_eq!(choose(&[Sighting::default(), witness(&both())]), Choice::Nothing);
        let on_disk = witness(&CopyList { directories: [PathBuf::new()].into(), ..both() });
        assert_eq!(choose(&[Sighting::default(), on_disk]), Choice::Missing(1));
    }

    #[test]
    fn a_copy_that_was_away_or_has_missed_a_boot_does_not_win() {
        assert_eq!(choose(&[copy(1, 5, &both()), copy(2, 6, &without(1))]), alone(1));
        assert_eq!(choose(&[copy(1, 6, &both()), copy(2, 5, &both())]), alone(0));
        assert_eq!(choose(&[copy(1, 4, &both()), copy(2, 5, &both())]), alone(1));
        assert_eq!(choose(&[Sighting::default(), copy(2, 5, &both()), witness(&without(2))]), Choice::Stale(1));
        let left_behind = Sighting { is_left_behind: true, ..copy(2, 5, &both()) };
        assert_eq!(choose(&[Sighting::default(), left_behind]), Choice::Stale(1));
    }

    #[test]
    fn copies_that_were_used_separately_need_the_operator() {
        let second = copy(2, 6, &without(1));
        let unknown = Sighting { boot_counter: Some(1), ..Sighting::default() };
        for first in [copy(1, 5, &without(2)), copy(1, 6, &both()), unknown] {
            assert!(matches!(choose(&[first.clone(), second.clone()]), Choice::Diverged(..)), "{first:?}");
            assert_eq!(choose(&[Sighting { is_forced: true, ..first }, second.clone()]), alone(0));
        }
    }
}
