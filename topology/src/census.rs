//! Computes what is unreadable without given nodes or datacenters, from the volume files that nodes report
//! (`count-what-exists`). The status, the drill, the console, the removal of nodes and datacenters, the priority of
//! repair and the check of objects all use this one computation.
//!
//! Invariants: only a reported file counts as a copy, never a replica code, an assignment or a watermark. A file counts
//! only up to its first missing or damaged byte, so every amount of unreadable bytes is an upper bound.

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::{DatacenterId, LayoutId, NeedleKey, NodeId, Remnant, VolumeId};

/// The files of all volumes in the datacenters that have reported.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct FileCensus {
    volumes: BTreeMap<VolumeId, Vec<(FileHolder, ReportedFile)>>,
    reporters: BTreeSet<DatacenterId>,
}

/// The node of a segment in a remote. Each datacenter that has a stub of its volume reports it.
pub const REMOTE_NODE: NodeId = NodeId(u32::MAX);

/// The node that has a file, or should have it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileHolder {
    pub datacenter: DatacenterId,
    pub node: NodeId,
}

/// A replica, a mirror or a segment, as its datacenter reports it. A file that should exist and can't be read is
/// reported too. A stub has no intact bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReportedFile {
    pub volume: VolumeId,
    pub node: NodeId,
    /// The volume is known to have at least this length. It is 0 if the file is known to hold no live needle.
    pub length_bytes: u64,
    /// All bytes before this offset can be read. It is 0 if the node does not run or has no file. It is `u64::MAX` for
    /// an intact replica of an open volume, which has every byte that is committed, also after the report.
    pub intact_bytes: u64,
    /// The number of live needles.
    pub needles: u64,
    /// The number of entries in the file's delete journal. A needle may have several.
    pub deletes: u64,
    /// The file may lack bytes that its datacenter has counted as stored. Bytes that have not arrived yet don't count.
    pub has_lost_bytes: bool,
    /// For a segment, the lengths are those of its volume, and it is either intact or not.
    pub segment: Option<ReportedSegment>,
}

/// Which segment a file is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReportedSegment {
    pub layout: LayoutId,
    pub index: u8,
    /// The number of segments that a decode needs.
    pub needed: usize,
    /// It has the needles from the first key up to, but not including, the second.
    pub keys: (NeedleKey, NeedleKey),
}

/// The offset before which these files have all bytes of their volume. Too few segments count as nothing, although
/// the data segments among them can still be read.
fn readable<'a>(files: impl Iterator<Item = &'a ReportedFile>) -> u64 {
    let (mut found, mut bytes) = (BTreeMap::<LayoutId, BTreeSet<u8>>::new(), 0);
    for file in files.filter(|file| file.intact_bytes > 0) {
        let is_enough = file.segment.is_none_or(|ReportedSegment { layout, index, needed, .. }| {
            let found = found.entry(layout).or_default();
            found.insert(index);
            found.len() >= needed
        });
        bytes = bytes.max(if is_enough { file.intact_bytes } else { 0 });
    }
    bytes
}

/// The part of a volume that can't be read without some holders.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shortfall {
    pub volume: VolumeId,
    pub bytes: u64,
    /// The live needles of the whole volume. No more objects than that have bytes in it.
    pub needles: u64,
    /// One of the remaining holders has lost bytes of the volume. Otherwise the bytes are still being copied, or no
    /// further copy was ever required.
    pub has_lost_copy: bool,
}

/// Which losses leave a volume readable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tolerated {
    Unreadable,
    /// A remote has all of it.
    InRemote,
    /// Any so many nodes, or any so many datacenters.
    Losses {
        nodes: usize,
        datacenters: usize,
    },
}

/// A lower bound for the number of domains that must fail before these intact `files` can't deliver their volume.
pub(crate) fn failures_needed<D: Ord + Copy>(
    files: &[&(FileHolder, ReportedFile)],
    domain: impl Fn(FileHolder) -> D,
) -> usize {
    let wholes = files.iter().filter(|(_, file)| file.segment.is_none());
    let mut counted: BTreeSet<D> = wholes.map(|(holder, _)| domain(*holder)).collect();
    let mut failures = counted.len();
    let mut layouts: BTreeMap<_, Vec<(D, u8)>> = BTreeMap::new();
    for (holder, segment) in files.iter().filter_map(|(holder, file)| Some((*holder, file.segment?))) {
        layouts.entry((segment.layout, segment.needed)).or_default().push((domain(holder), segment.index));
    }
    for ((_, needed), segments) in layouts {
        // Domains that were counted already are taken as failed.
        let mut held: BTreeMap<D, BTreeSet<u8>> = BTreeMap::new();
        for (domain, index) in segments.into_iter().filter(|(domain, _)| !counted.contains(domain)) {
            held.entry(domain).or_default().insert(index);
        }
        let mut left = held.values().flatten().collect::<BTreeSet<_>>().len();
        let mut sizes: Vec<usize> = held.values().map(BTreeSet::len).collect();
        sizes.sort_unstable();
        while left >= needed.max(1) {
            (left, failures) = (left.saturating_sub(sizes.pop().unwrap_or(left)), failures + 1);
        }
        counted.extend(held.into_keys());
    }
    failures
}

impl FileCensus {
    /// The length of `volume`, and a lower bound for the losses that it survives. A mirror of an open volume counts
    /// unless it has lost bytes, although the newest may be on their way. `None` if the volume holds nothing.
    #[must_use]
    pub fn tolerated(&self, volume: VolumeId) -> Option<(u64, Tolerated)> {
        let length = Some(self.length_bytes(volume)).filter(|length| *length > 0)?;
        if self.readable_bytes(volume) < length {
            return Some((length, Tolerated::Unreadable));
        }
        let is_open = self.files(volume).any(|(_, file)| file.intact_bytes == u64::MAX);
        let is_intact = |file: &ReportedFile| {
            file.intact_bytes >= length || (is_open && file.intact_bytes > 0 && !file.has_lost_bytes)
        };
        let (remote, own): (Vec<&(FileHolder, ReportedFile)>, Vec<_>) =
            self.files(volume).filter(|(_, file)| is_intact(file)).partition(|(holder, _)| holder.node == REMOTE_NODE);
        if readable(remote.into_iter().map(|(_, file)| file)) >= length {
            return Some((length, Tolerated::InRemote));
        }
        let (nodes, datacenters) = (failures_needed(&own, |it| it), failures_needed(&own, |it| it.datacenter));
        Some((length, Tolerated::Losses { nodes: nodes.saturating_sub(1), datacenters: datacenters.saturating_sub(1) }))
    }

    #[must_use]
    pub fn has_reported(&self, datacenter: DatacenterId) -> bool {
        self.reporters.contains(&datacenter)
    }

    /// Adds the files of all nodes of `datacenter`. Call it once for each datacenter.
    pub fn add_report(&mut self, datacenter: DatacenterId, files: impl IntoIterator<Item = ReportedFile>) {
        self.reporters.insert(datacenter);
        for mut file in files {
            let known = self.volumes.entry(file.volume).or_default();
            // A remote segment is one file, so it is lost if any datacenter says so.
            for (_, other) in known.iter_mut() {
                if file.node == REMOTE_NODE && other.segment == file.segment {
                    file.intact_bytes = file.intact_bytes.min(other.intact_bytes);
                    other.intact_bytes = file.intact_bytes;
                }
            }
            known.push((FileHolder { datacenter, node: file.node }, file));
        }
    }

    /// What can't be read without the holders that `is_gone` selects, by volume id. The result includes what is
    /// unreadable already.
    #[must_use]
    pub fn unreadable_without(&self, is_gone: impl Fn(FileHolder) -> bool) -> Vec<Shortfall> {
        self.shortfalls(&is_gone, |volume| self.length_bytes(volume))
    }

    /// The volumes that `datacenter` can't read whole by itself, although they are sealed or it had their bytes. The
    /// value tells whether it had them. `None` if it has not reported.
    #[must_use]
    pub fn missing_in(&self, datacenter: DatacenterId) -> Option<BTreeMap<VolumeId, bool>> {
        let is_open = |volume| self.files(volume).any(|(_, file)| file.intact_bytes == u64::MAX);
        let short = self.unreadable_without(|holder| holder.datacenter != datacenter).into_iter();
        let missing =
            short.filter(|it| it.has_lost_copy || !is_open(it.volume)).map(|it| (it.volume, it.has_lost_copy));
        self.reporters.contains(&datacenter).then(|| missing.collect())
    }

    /// The volumes that have segments, and that neither a decode nor a file can deliver without the holders that
    /// `is_gone` selects (forget-reads-layouts).
    #[must_use]
    pub fn undecodable_without(&self, is_gone: impl Fn(FileHolder) -> bool) -> BTreeMap<VolumeId, Remnant> {
        let remnant = |volume: VolumeId| {
            let files = || self.files(volume).filter(|(holder, _)| !is_gone(*holder)).map(|(_, file)| file);
            let intact = files().filter(|file| file.intact_bytes > 0).filter_map(|file| file.segment);
            let keys = intact.map(|it| it.keys.0..it.keys.1).filter(|keys| !keys.is_empty()).collect();
            files().any(|file| file.segment.is_some()).then(|| (volume, Remnant { length: readable(files()), keys }))
        };
        self.unreadable_without(&is_gone).into_iter().filter_map(|shortfall| remnant(shortfall.volume)).collect()
    }

    /// What can be read now, and can't be read without the holders that `is_gone` selects, by volume id.
    #[must_use]
    pub fn only_on(&self, is_gone: impl Fn(FileHolder) -> bool) -> Vec<Shortfall> {
        self.shortfalls(&is_gone, |volume| self.length_bytes(volume).min(self.readable_bytes(volume)))
    }

    /// The number of needles that `owner` has deleted in its volumes, and that every mirror still has. Those of them
    /// that are blobs would exist again if `owner` were lost.
    #[must_use]
    pub fn deletes_only_in(&self, owner: DatacenterId) -> u64 {
        // Either difference alone may be too large: a journal can name a needle twice, and a mirror's report can be
        // newer than the replica's.
        let missed = |replica: &ReportedFile, mirror: &ReportedFile| {
            let entries = replica.deletes.saturating_sub(mirror.deletes);
            let has_all_bytes = mirror.length_bytes.max(mirror.intact_bytes) >= replica.length_bytes;
            if has_all_bytes { entries.min(mirror.needles.saturating_sub(replica.needles)) } else { entries }
        };
        let of_volume = |volume: &VolumeId| {
            let existing = self.wholes(*volume).filter(|(_, file)| file.length_bytes.max(file.intact_bytes) > 0);
            let mirrors = existing.filter(|(holder, _)| holder.datacenter != owner);
            let replicas = || self.wholes(*volume).filter(|(holder, _)| holder.datacenter == owner);
            mirrors.filter_map(|(_, mirror)| replicas().map(|(_, replica)| missed(replica, mirror)).max()).min()
        };
        self.volumes.keys().filter(|volume| volume.datacenter() == owner).filter_map(of_volume).sum()
    }

    /// The offset before which one file or one layout has all bytes of `volume`. It is 0 if there is none.
    #[must_use]
    pub fn readable_bytes(&self, volume: VolumeId) -> u64 {
        readable(self.files(volume).map(|(_, file)| file))
    }

    /// `readable_bytes` of each reported volume of `owner`.
    pub fn readable_of(&self, owner: DatacenterId) -> impl Iterator<Item = (VolumeId, u64)> {
        let volumes = self.volumes.keys().filter(move |volume| volume.datacenter() == owner);
        volumes.map(|volume| (*volume, self.readable_bytes(*volume)))
    }

    /// Whether a readable file of `volume` may have the bytes just before `end_offset`, although it is damaged or
    /// incomplete. Only a read can tell.
    #[must_use]
    pub fn may_hold(&self, volume: VolumeId, end_offset: u64) -> bool {
        self.files(volume).any(|(_, file)| file.intact_bytes > 0 && file.length_bytes >= end_offset)
    }

    /// The number of files that have all of the first `length_bytes` bytes of `volume`. The segments of one
    /// datacenter count as one file if they are enough to decode it.
    #[must_use]
    pub fn complete_copies(&self, volume: VolumeId, length_bytes: u64) -> usize {
        let whole = self.wholes(volume).filter(|(_, file)| file.intact_bytes >= length_bytes.max(1));
        let is_coded_in = |datacenter: &&DatacenterId| {
            let is_here = |holder: &FileHolder| holder.datacenter == **datacenter && holder.node != REMOTE_NODE;
            let here = || self.files(volume).filter(|(holder, _)| is_here(holder)).map(|it| &it.1);
            let has =
                |is_segment| readable(here().filter(|it| it.segment.is_some() == is_segment)) >= length_bytes.max(1);
            has(true) && !has(false)
        };
        whole.count() + self.reporters.iter().filter(is_coded_in).count()
    }

    /// The replicas and mirrors, which may be stubs.
    fn wholes(&self, volume: VolumeId) -> impl Iterator<Item = &(FileHolder, ReportedFile)> {
        self.files(volume).filter(|(_, file)| file.segment.is_none())
    }

    pub(crate) fn files(&self, volume: VolumeId) -> impl Iterator<Item = &(FileHolder, ReportedFile)> {
        self.volumes.get(&volume).into_iter().flatten()
    }

    /// The length up to which a volume is needed. The last known length of an unreadable mirror counts only if the
    /// owner has not reported, because the owner may have deleted everything in the volume since.
    fn length_bytes(&self, volume: VolumeId) -> u64 {
        let (owner, files) = (volume.datacenter(), self.files(volume));
        let has_owner = self.reporters.contains(&owner);
        let known = files.filter(|(holder, file)| !has_owner || holder.datacenter == owner || file.intact_bytes > 0);
        known.map(|(_, file)| file.length_bytes).max().unwrap_or(0)
    }

    fn shortfalls(&self, is_gone: &dyn Fn(FileHolder) -> bool, needed: impl Fn(VolumeId) -> u64) -> Vec<Shortfall> {
        let shortfall = |volume: VolumeId| {
            let remaining = || self.files(volume).filter(|(holder, _)| !is_gone(*holder)).map(|(_, file)| file);
            let bytes = needed(volume).saturating_sub(readable(remaining()));
            let needles = self.files(volume).map(|(_, file)| file.needles).max().unwrap_or(0);
            let has_lost_copy = remaining().any(|file| file.has_lost_bytes);
            (bytes > 0).then_some(Shortfall { volume, bytes, needles, has_lost_copy })
        };
        self.volumes.keys().copied().filter_map(shortfall).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dc(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    fn volume() -> VolumeId {
        VolumeId::new(7, dc(1)).unwrap()
    }

    fn file(node: u32, length_bytes: u64, intact_bytes: u64) -> ReportedFile {
        let has_lost_bytes = intact_bytes < length_bytes;
        ReportedFile {
            volume: volume(),
            node: NodeId(node),
            length_bytes,
            intact_bytes,
            needles: 3,
            segment: None,
            deletes: 0,
            has_lost_bytes,
        }
    }

    fn census(reports: &[(u8, &[ReportedFile])]) -> FileCensus {
        let mut census = FileCensus::default();
        for (datacenter, files) in reports {
            census.add_report(dc(*datacenter), files.iter().copied());
        }
        census
    }

    fn only_in(census: &FileCensus, datacenter: u8) -> Vec<(u64, bool)> {
        let found = census.only_on(|holder| holder.datacenter == dc(datacenter));
        found.iter().map(|shortfall| (shortfall.bytes, shortfall.has_lost_copy)).collect()
    }

    /// Compares with every set of losses, for every way to spread a 2+2 code and a mirror over three nodes.
    #[test]
    fn a_volume_survives_the_losses_that_it_is_said_to_tolerate() {
        for case in 0..4_u32.pow(5) {
            let place = |at: u32| case / 4_u32.pow(at) % 4;
            let segment = |index: u8| {
                let keys = (NeedleKey(0), NeedleKey(0));
                let segment = Some(ReportedSegment { layout: LayoutId::default(), index, needed: 2, keys });
                let node = place(index.into());
                ReportedFile { segment, ..file(node, 100, if node == 3 { 0 } else { 100 }) }
            };
            let mirror = file(place(4), 100, if place(4) == 3 { 0 } else { 100 });
            let census = census(&[(1, &[segment(0), segment(1), segment(2), segment(3), mirror])]);
            let is_fatal = |lost: &u32| !census.unreadable_without(|it| lost >> it.node.0 & 1 == 1).is_empty();
            let expected = match (0..8).filter(is_fatal).map(u32::count_ones).min().unwrap() {
                0 => Tolerated::Unreadable,
                least => Tolerated::Losses { nodes: least as usize - 1, datacenters: 0 },
            };
            assert_eq!(census.tolerated(volume()), Some((100, expected)), "{case}");
        }
        let keys = (NeedleKey(0), NeedleKey(0));
        let coded = |random| {
            [0, 1, 2].map(|index| {
                let segment =
                    Some(ReportedSegment { layout: LayoutId { shared: 0, local: 1, random }, index, needed: 2, keys });
                ReportedFile { segment, ..file(index.into(), 100, 100) }
            })
        };
        let in_each = census(&[(1, &coded(1)), (2, &coded(2))]).tolerated(volume());
        assert_eq!(in_each, Some((100, Tolerated::Losses { nodes: 3, datacenters: 1 })));
    }

    #[test]
    fn a_delete_is_only_in_its_datacenter_until_one_mirror_has_it() {
        let counted = |length, needles, deletes| [ReportedFile { needles, deletes, ..file(1, length, length) }];
        let only = |mirror: &[ReportedFile]| {
            let census = census(&[(1, &counted(100, 3, 3)), (2, &counted(100, 5, 0)), (3, mirror)]);
            assert_eq!(census.deletes_only_in(dc(3)), 0);
            census.deletes_only_in(dc(1))
        };
        assert_eq!((only(&[]), only(&counted(0, 0, 0)), only(&counted(100, 4, 1))), (2, 2, 1));
        assert_eq!(only(&counted(100, 3, 2)), 0, "the owner has recorded one delete twice");
        assert_eq!(only(&counted(200, 9, 3)), 0, "the mirror has reported later");
        assert_eq!(only(&counted(50, 2, 0)), 2, "a short mirror has fewer needles without any delete");
    }

    #[test]
    fn a_mirror_on_a_node_that_does_not_run_is_no_copy() {
        let replicas = [file(1, 100, 100), file(2, 100, 100)];
        assert_eq!(only_in(&census(&[(1, &replicas), (2, &[file(1, 100, 100)])]), 1), []);
        let lost = census(&[(1, &replicas), (2, &[file(1, 100, 0)])]);
        assert_eq!((only_in(&lost, 1), only_in(&lost, 2)), (vec![(100, true)], vec![]));
        assert_eq!((lost.complete_copies(volume(), 100), lost.unreadable_without(|_| false)), (2, vec![]));
        assert_eq!(lost.unreadable_without(|holder| holder.node == NodeId(1)), []);
        let third = census(&[(1, &replicas), (2, &[file(1, 100, 0)]), (3, &[file(1, 100, 100)])]);
        assert_eq!(only_in(&third, 1), []);
    }

    #[test]
    fn a_mirror_is_the_last_copy_if_the_owner_has_lost_its_replica_or_is_forgotten() {
        assert_eq!(only_in(&census(&[(1, &[file(1, 100, 0)]), (2, &[file(1, 100, 100)])]), 2), [(100, true)]);
        assert_eq!(only_in(&census(&[(2, &[file(1, 100, 100)]), (3, &[file(1, 60, 60)])]), 2), [(40, false)]);
    }

    #[test]
    fn bytes_in_transit_are_only_at_the_owner_whichever_report_is_newer() {
        let open = [file(1, 100, u64::MAX)];
        assert_eq!(only_in(&census(&[(1, &open), (2, &[file(1, 70, 70)])]), 1), [(30, false)]);
        let ahead = census(&[(1, &open), (2, &[file(1, 130, 130)])]);
        assert_eq!((only_in(&ahead, 1), only_in(&ahead, 2)), (vec![], vec![]));
    }

    #[test]
    fn bytes_without_an_intact_file_are_unreadable_unless_the_owner_has_dropped_them() {
        let unreadable = |census: &FileCensus| census.unreadable_without(|_| false).first().map(|found| found.bytes);
        let damaged = census(&[(1, &[file(1, 100, 40)]), (2, &[file(1, 100, 0)])]);
        assert_eq!((unreadable(&damaged), only_in(&damaged, 1)), (Some(60), vec![(40, true)]));
        assert!(damaged.may_hold(volume(), 100) && !damaged.may_hold(volume(), 101));
        assert_eq!(unreadable(&census(&[(2, &[file(1, 100, 0)])])), Some(100));
        assert_eq!(unreadable(&census(&[(1, &[]), (2, &[file(1, 100, 0)])])), None);
    }

    #[test]
    fn too_few_segments_leave_the_keys_of_their_data_segments() {
        let segment = |index: u8, first, end| {
            let (layout, keys) = (LayoutId::default(), (NeedleKey(first), NeedleKey(end)));
            ReportedFile { segment: Some(ReportedSegment { layout, index, needed: 2, keys }), ..file(1, 100, 100) }
        };
        let coded = census(&[(1, &[segment(0, 0, 5)]), (2, &[segment(1, 5, 9)]), (3, &[segment(2, 9, 9)])]);
        let left = |ids: &[u8]| coded.undecodable_without(|it| !ids.contains(&it.datacenter.get())).remove(&volume());
        assert_eq!((left(&[2, 3]), left(&[3])), (None, Some(Remnant::default())));
        let remnant = left(&[2]).unwrap();
        assert_eq!([4, 5, 8, 9].map(|key| remnant.has(NeedleKey(key), 50)), [false, true, true, false]);
        assert!(census(&[(1, &[file(1, 100, 0)])]).undecodable_without(|_| false).is_empty(), "it is not coded");
    }
}
