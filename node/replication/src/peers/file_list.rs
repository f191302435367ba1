//! The files of one node, and the changes that bring another node's copy of that list up to date. Pure.
//!
//! A node numbers the changes of its own list. Each file keeps the number of its last change in every copy, so any node
//! that has a copy can pass the changes on (van Renesse and others: "Efficient reconciliation and flow control for
//! anti-entropy protocols", 2008).
//!
//! Invariant (`reports-arrive-whole`): a copy always equals the node's own list at the copy's version, and its version
//! only rises, whichever ways the changes take and however late they arrive.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{Epoch, FileGeneration, ReplicaCode, Timestamp, VolumeId};

/// The most removed files that a list remembers. A copy that has missed an earlier removal gets the whole list.
const REMOVED_MAX: usize = if cfg!(test) { 3 } else { 256 };

/// A volume's file on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeVolume {
    pub generation: FileGeneration,
    pub epoch: Epoch,
    pub code: ReplicaCode,
    pub committed: u64,
    pub closed: Timestamp,
    pub mirror: bool,
    pub sealed: bool,
    pub live_bytes: u64,
    pub occupied_bytes: u64,
    pub needles: u64,
    pub deletes: u64,
}

impl NodeVolume {
    /// The state with the space figures set to zero. Other datacenters need not be notified when only those figures
    /// change.
    fn without_space(self) -> Self {
        Self { live_bytes: 0, occupied_bytes: 0, needles: 0, deletes: 0, ..self }
    }
}

/// The files on a node.
pub(crate) type Volumes = BTreeMap<VolumeId, NodeVolume>;

/// A state of a node's list. Later states are greater, because the boot counter only rises (rollback-detected).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version {
    pub boot_counter: u64,
    pub sequence: u64,
}

/// What a node reports besides its files.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct NodeFacts {
    /// A data disk is out of use, and may return with further or longer files.
    pub has_failed_disk: bool,
    /// The token of the node's counts of deletes (`lanes::delete_sets`); 0 if it is not known.
    pub deletes_token: u64,
}

/// The difference between two versions of a list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Changes {
    pub version: Version,
    /// The sequence that these changes follow; 0 if they are the whole list.
    pub after: u64,
    /// Removals up to this sequence may be missing from a whole list.
    pub forgotten: u64,
    pub facts: NodeFacts,
    /// Each file with the sequence of its last change. `None` if it was removed.
    pub files: Vec<(VolumeId, u64, Option<NodeVolume>)>,
}

/// What an update of a list has changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Change {
    /// Anything that other datacenters must learn.
    pub is_any: bool,
    /// The node's committed bytes have changed.
    pub has_grown: bool,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct FileList {
    version: Version,
    forgotten: u64,
    facts: NodeFacts,
    files: BTreeMap<VolumeId, (u64, Option<NodeVolume>)>,
    /// The keys of `files` in the order of their changes: all, and the removed ones.
    by_sequence: BTreeSet<(u64, VolumeId)>,
    removed: BTreeSet<(u64, VolumeId)>,
}

impl FileList {
    pub fn new(boot_counter: u64) -> Self {
        Self { version: Version { boot_counter, sequence: 1 }, ..Self::default() }
    }

    /// `None` for a copy that has not received any changes.
    pub fn version(&self) -> Option<Version> {
        Some(self.version).filter(|version| version.boot_counter > 0)
    }

    pub fn facts(&self) -> NodeFacts {
        self.facts
    }

    pub fn file(&self, volume: VolumeId) -> Option<NodeVolume> {
        self.files.get(&volume)?.1
    }

    pub fn files(&self) -> impl Iterator<Item = (VolumeId, NodeVolume)> {
        self.files.iter().filter_map(|(volume, (_, file))| Some((*volume, (*file)?)))
    }

    /// Begins a new version without a change, so that the list is sent again.
    pub fn advance(&mut self) {
        self.version.sequence += 1;
    }

    /// Records the present files. Unless `is_whole`, sealed files that are not listed stay as they are.
    pub fn record(&mut self, listed: &Volumes, is_whole: bool, facts: NodeFacts) -> Change {
        let is_gone = |(volume, file): &(_, NodeVolume)| (is_whole || !file.sealed) && !listed.contains_key(volume);
        let gone = self.files().filter(is_gone).map(|(volume, _)| (volume, None));
        let differing = listed.iter().filter(|(volume, file)| self.file(**volume) != Some(**file));
        let sequence = self.version.sequence + 1;
        let files = gone.chain(differing.map(|(volume, file)| (*volume, Some(*file))));
        let files: Vec<_> = files.map(|(volume, file)| (volume, sequence, file)).collect();
        if files.is_empty() && facts == self.facts {
            return Change::default();
        }
        self.update(Version { sequence, ..self.version }, facts, files)
    }

    /// The changes for a copy that has the version `known`. `None` if that copy is not older than this list.
    pub fn changes_after(&self, known: Version) -> Option<Changes> {
        let version = self.version().filter(|version| *version > known)?;
        let continues = known.boot_counter == version.boot_counter && known.sequence >= self.forgotten;
        let after = if continues { known.sequence } else { 0 };
        let newer = self.by_sequence.iter().rev().take_while(|(sequence, _)| *sequence > after);
        let files = newer.map(|(sequence, volume)| (*volume, *sequence, self.files[volume].1)).collect();
        Some(Changes { version, after, forgotten: self.forgotten, facts: self.facts, files })
    }

    /// Applies changes to a copy. Returns `None` if they are not newer, or do not follow what the copy has.
    pub fn apply(&mut self, changes: Changes) -> Option<Change> {
        let Changes { version, after, forgotten, facts, files } = changes;
        let continues = version.boot_counter == self.version.boot_counter && after <= self.version.sequence;
        if version <= self.version || after > 0 && !continues {
            return None;
        }
        if after > 0 {
            return Some(self.update(version, facts, files));
        }
        let before = std::mem::replace(self, Self { forgotten, ..Self::default() });
        self.update(version, facts, files);
        let without_space = |(volume, file): (VolumeId, NodeVolume)| (volume, file.without_space());
        let committed = |list: &Self| list.files().map(|(_, file)| u128::from(file.committed)).sum::<u128>();
        let is_same = before.files().map(without_space).eq(self.files().map(without_space));
        Some(Change { is_any: !is_same || before.facts != facts, has_grown: committed(&before) != committed(self) })
    }

    fn update(
        &mut self,
        version: Version,
        facts: NodeFacts,
        files: Vec<(VolumeId, u64, Option<NodeVolume>)>,
    ) -> Change {
        let mut change = Change { is_any: facts != self.facts, has_grown: false };
        (self.version, self.facts) = (version, facts);
        for (volume, sequence, file) in files {
            let (earlier, before) = self.files.insert(volume, (sequence, file)).unwrap_or_default();
            self.by_sequence.remove(&(earlier, volume));
            self.by_sequence.insert((sequence, volume));
            self.removed.remove(&(earlier, volume));
            self.removed.extend(file.is_none().then_some((sequence, volume)));
            change.is_any |= before.map(NodeVolume::without_space) != file.map(NodeVolume::without_space);
            change.has_grown |= file.is_some_and(|file| file.committed != before.map_or(0, |it| it.committed));
        }
        while self.removed.len() > REMOVED_MAX
            && let Some((sequence, volume)) = self.removed.pop_first()
        {
            self.files.remove(&volume);
            self.by_sequence.remove(&(sequence, volume));
            self.forgotten = self.forgotten.max(sequence);
        }
        change
    }
}

#[cfg(test)]
mod tests {
    use meridian_env::Random;

    use super::*;

    fn volume(number: u64) -> VolumeId {
        VolumeId::from_raw((number as u32 + 1) << 8 | 1).unwrap()
    }

    fn file(committed: u64, sealed: bool) -> NodeVolume {
        NodeVolume {
            generation: FileGeneration(1),
            epoch: Epoch(1),
            code: "000".parse().unwrap(),
            committed,
            closed: Timestamp::ZERO,
            mirror: false,
            sealed,
            live_bytes: 0,
            occupied_bytes: 0,
            needles: 0,
            deletes: 0,
        }
    }

    #[test]
    fn only_the_files_that_have_changed_are_sent() {
        let (mut own, mut copy, facts) = (FileList::new(1), FileList::default(), NodeFacts::default());
        let mut files: Volumes = (0..1000).map(|number| (volume(number), file(9, true))).collect();
        own.record(&files, true, facts);
        copy.apply(own.changes_after(Version::default()).unwrap()).unwrap();
        own.record(&files, true, facts);
        own.record(&Volumes::new(), false, facts);
        assert_eq!(own.changes_after(copy.version), None);
        files.insert(volume(7), NodeVolume { deletes: 1, ..file(9, true) });
        own.record(&files, true, facts);
        let changes = own.changes_after(copy.version).unwrap();
        assert_eq!(changes.files.len(), 1);
        assert_eq!(copy.apply(changes), Some(Change::default()), "other datacenters need no figures of space");
        own.record(&[(volume(1000), file(5, false))].into(), false, facts);
        let change = copy.apply(own.changes_after(copy.version).unwrap());
        assert_eq!((change, copy.files().count()), (Some(Change { is_any: true, has_grown: true }), 1001));
    }

    /// List 0 is the node's own. Changes are requested from any list, and arrive late, twice or never.
    #[test]
    fn a_copy_always_equals_the_own_list_at_its_version() {
        for seed in 0..300 {
            let random = &mut Random::new(seed);
            let mut lists = [FileList::new(1), FileList::default(), FileList::default(), FileList::default()];
            let (mut files, mut in_transit) = (Volumes::new(), Vec::new());
            let mut history = BTreeMap::from([(Version::default(), Volumes::new())]);
            for _ in 0..400 {
                match random.below(100) {
                    0 => lists[0] = FileList::new(lists[0].version.boot_counter + 1),
                    1..15 => drop(files.remove(&volume(random.below(10)))),
                    15..30 => drop(files.insert(volume(random.below(10)), file(random.below(2), random.chance(500)))),
                    30..60 => {
                        let (from, to) = (random.index(4), 1 + random.index(3));
                        in_transit.extend(lists[from].changes_after(lists[to].version).map(|changes| (to, changes)));
                    }
                    _ if in_transit.is_empty() => {}
                    _ => {
                        let (to, changes) =
                            in_transit[in_transit.len() - 1 - random.index(in_transit.len().min(9))].clone();
                        let before = lists[to].version;
                        lists[to].apply(changes);
                        assert!(lists[to].version >= before, "seed {seed}");
                    }
                }
                lists[0].record(&files, true, NodeFacts::default());
                history.entry(lists[0].version).or_insert_with(|| files.clone());
                for list in &lists {
                    assert_eq!(list.files().collect::<Volumes>(), history[&list.version], "seed {seed}");
                    assert!(list.files.len() <= list.files().count() + REMOVED_MAX);
                }
            }
            for to in 1..4 {
                lists[to - 1].changes_after(lists[to].version).and_then(|changes| lists[to].apply(changes));
                assert_eq!(lists[to].files().collect::<Volumes>(), files, "seed {seed}");
            }
        }
    }
}
