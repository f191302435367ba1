//! Layouts: how the bytes of a sealed volume are stored (docs/design/erasure-codes.md).
//!
//! These values are parts of rows, so the order of their fields and variants is on disk (docs/formats/control.md).

mod remote;

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub use self::remote::{RemoteDamage, RemoteObjects, RemotePlace, RetiredLayout};
use crate::{DatacenterId, FileGeneration, NeedleKey, NodeId, ReplicaCode, Timestamp, VolumeId};

/// The maximum number of segments of one layout.
pub const SEGMENTS_MAX: usize = 32;

/// The numbers of data and parity segments. Any `data` segments are enough to compute the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "(u8, u8)", into = "(u8, u8)")]
pub struct Ratio {
    data: u8,
    parity: u8,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("an erasure code is DATA+PARITY such as 4+2, with at least 2+1 and at most 32 segments, got {0:?}")]
pub struct ParseRatioError(String);

impl Ratio {
    /// `None` unless there are two data segments, one parity segment, and at most `SEGMENTS_MAX` in all.
    pub const fn new(data: u8, parity: u8) -> Option<Self> {
        if data >= 2 && parity >= 1 && data as usize + parity as usize <= SEGMENTS_MAX {
            Some(Self { data, parity })
        } else {
            None
        }
    }

    /// The segments of a remote layout, which have no parity. `count` is limited to 1 to `SEGMENTS_MAX`.
    pub fn without_parity(count: u64) -> Self {
        Self { data: count.clamp(1, SEGMENTS_MAX as u64) as u8, parity: 0 }
    }

    pub const fn data(self) -> usize {
        self.data as usize
    }

    pub const fn parity(self) -> usize {
        self.parity as usize
    }

    pub const fn segments(self) -> usize {
        self.data() + self.parity()
    }

    /// The stored bytes for each byte of data.
    pub fn overhead(self) -> f64 {
        self.segments() as f64 / self.data() as f64
    }
}

impl fmt::Display for Ratio {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

impl FromStr for Ratio {
    type Err = ParseRatioError;

    fn from_str(text: &str) -> Result<Self, ParseRatioError> {
        let ratio = text.split_once('+').and_then(|(data, parity)| Self::new(data.parse().ok()?, parity.parse().ok()?));
        ratio.ok_or_else(|| ParseRatioError(text.chars().take(16).collect()))
    }
}

impl TryFrom<(u8, u8)> for Ratio {
    type Error = ParseRatioError;

    fn try_from((data, parity): (u8, u8)) -> Result<Self, ParseRatioError> {
        let plain = Some(Self::without_parity(data.into())).filter(|it| *it == Self { data, parity });
        Self::new(data, parity).or(plain).ok_or_else(|| ParseRatioError(format!("{data}+{parity}")))
    }
}

impl From<Ratio> for (u8, u8) {
    fn from(ratio: Ratio) -> Self {
        (ratio.data, ratio.parity)
    }
}

/// Which copies of a volume a rule replaces by segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Scope {
    /// The replicas in the datacenter that owns the volume. Mirrors stay files.
    #[default]
    Owner,
    /// The replicas and each mirror, in separate layouts.
    Each,
    /// The replicas and all mirrors, in one layout across their datacenters.
    Across,
}

/// The layout of a storage class for volumes of some age.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LayoutRule {
    /// The age of the volume's newest needle from which the rule applies.
    pub after_ms: u64,
    /// `None`: the default for the number of nodes.
    pub ratio: Option<Ratio>,
    pub scope: Scope,
    /// The type of the disks of the segments. `None`: that of the class.
    pub disk_type: Option<String>,
    /// The remote that replaces all copies. Such a rule has only an age.
    pub remote: Option<String>,
}

/// Identifies a layout of one volume. A later layout has a greater id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct LayoutId {
    /// Counts the layouts that several datacenters share. The volume's owner issues these numbers.
    pub shared: u32,
    /// Counts the layouts of one datacenter since the last shared one, which has 0.
    pub local: u32,
    /// Distinguishes two attempts (segments-name-their-layout). It is 0 for whole files.
    pub random: u64,
}

impl LayoutId {
    pub const fn is_shared(self) -> bool {
        self.local == 0
    }
}

impl fmt::Display for LayoutId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{:016x}", self.shared, self.local, self.random)
    }
}

/// One way in which a volume is stored. It is the same in all of its datacenters, and never changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    pub volume: VolumeId,
    pub id: LayoutId,
    /// Each of them must confirm the layout before an earlier one is released (holder-checks-replacement).
    pub datacenters: Vec<DatacenterId>,
    /// `None`: the replicas and mirrors are whole files again.
    pub coding: Option<Coding>,
}

/// The segments of a layout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coding {
    /// The code is Reed-Solomon over GF(2^8), with the matrix of docs/formats/segments.md.
    pub ratio: Ratio,
    pub generation: FileGeneration,
    pub code: ReplicaCode,
    /// The sealed length of the volume.
    pub length: u64,
    /// The stamp of the volume's last needle.
    pub newest: Timestamp,
    /// When the conversion began.
    pub built: Timestamp,
    /// The data segments, followed by the parity segments.
    pub segments: Vec<Segment>,
    /// With a remote, no datacenter stores a segment.
    pub remote: Option<RemotePlace>,
}

/// A segment. Until it is written, `length` is an upper bound and `hash` is zero.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    pub datacenter: DatacenterId,
    /// A data segment has the needles from this key up to the first key of the next one.
    pub first_key: NeedleKey,
    pub needles: u64,
    /// The bytes of its needles in the volume. The index begins here, or earlier if some are stored as references.
    pub index_position: u64,
    pub length: u64,
    /// BLAKE3 of its `length` bytes.
    pub hash: [u8; 32],
}

impl Coding {
    /// The data segment that has the needle with this key, if any has.
    pub fn segment_of(&self, key: NeedleKey) -> usize {
        self.data_segments().partition_point(|segment| segment.first_key <= key).saturating_sub(1)
    }

    /// The keys for which `segment_of` returns `index`. Empty for a parity segment.
    pub fn keys_of(&self, index: usize) -> Range<NeedleKey> {
        let first = |index: usize| self.data_segments().get(index).map_or(NeedleKey(u64::MAX), |it| it.first_key);
        (if index == 0 { NeedleKey(0) } else { first(index) })..first(index + 1)
    }

    pub fn data_segments(&self) -> &[Segment] {
        &self.segments[..self.ratio.data().min(self.segments.len())]
    }

    /// The bytes of all segments.
    pub fn stored_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.length).sum()
    }

    /// The bytes of all needles, with their headers.
    pub fn needle_bytes(&self) -> u64 {
        self.data_segments().iter().map(|segment| segment.index_position).sum()
    }
}

impl Layout {
    /// The segments that `datacenter` stores, with their numbers.
    pub fn segments_in(&self, datacenter: DatacenterId) -> impl Iterator<Item = (u8, &Segment)> {
        let all = (0..).zip(self.coding.iter().flat_map(|coding| &coding.segments));
        all.filter(move |(_, segment)| segment.datacenter == datacenter && self.remote().is_none())
    }

    /// Whether the parts fit together. Call it for a layout that another node has sent.
    pub fn is_well_formed(&self) -> bool {
        let fits = |coding: &Coding| {
            coding.segments.len() == coding.ratio.segments()
                && coding.remote.is_some() == (coding.ratio.parity() == 0)
                && coding.segments.iter().all(|it| self.datacenters.contains(&it.datacenter))
                && coding.segments.iter().all(|it| it.index_position <= coding.length && it.needles <= it.length)
        };
        !self.datacenters.is_empty() && self.coding.as_ref().is_none_or(fits)
    }
}

/// What can still be read of a volume that has too few segments for a decode.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Remnant {
    /// An incomplete file has all bytes before this offset.
    pub length: u64,
    /// The keys of the data segments that remain.
    pub keys: Vec<Range<NeedleKey>>,
}

impl Remnant {
    /// Whether the needle with this key can be read. It ends at or before `end_offset`.
    pub fn has(&self, key: NeedleKey, end_offset: u64) -> bool {
        end_offset <= self.length || self.keys.iter().any(|keys| keys.contains(&key))
    }
}

/// Where a segment of this datacenter is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentPlace {
    pub index: u8,
    pub node: NodeId,
    /// Another node that has the segment, and keeps it while it is needed (old-segments-stay-usable).
    pub former: Option<NodeId>,
    /// What `node` has last reported.
    pub is_complete: bool,
}

impl SegmentPlace {
    /// The nodes that have the segment, according to their reports.
    pub fn holders(&self) -> impl Iterator<Item = NodeId> {
        self.is_complete.then_some(self.node).into_iter().chain(self.former)
    }
}

/// A layout, with what this datacenter has done for it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacedLayout {
    pub layout: Layout,
    pub places: Vec<SegmentPlace>,
    /// The nodes that have found all live needles of their replica or mirror in this layout.
    pub checked: Vec<NodeId>,
    /// All places were complete, and all files were checked. This datacenter keeps the layout until a later one is
    /// released.
    pub is_confirmed: bool,
}

impl PlacedLayout {
    pub fn place(&self, index: u8) -> Option<&SegmentPlace> {
        self.places.iter().find(|place| place.index == index)
    }
}

/// What one datacenter knows of the layouts of a volume. A volume without a record consists of whole files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutRecord {
    pub volume: VolumeId,
    /// The released layout, if there is one, and all later ones that were written completely. The oldest is first.
    pub layouts: Vec<PlacedLayout>,
    /// All earlier layouts are given up. It is zero while the first files count.
    pub released: LayoutId,
    /// The layout that is being written. It may still be cancelled.
    pub pending: Option<PlacedLayout>,
    /// The node that writes `pending`, if it is in this datacenter.
    pub converter: Option<NodeId>,
    /// The latest layouts that were cancelled.
    pub cancelled: Vec<LayoutId>,
    /// The volume has no live needle.
    pub is_dropped: bool,
    pub objects: RemoteObjects,
}

impl LayoutRecord {
    pub fn new(volume: VolumeId) -> Self {
        let (layouts, released, pending, converter, cancelled, is_dropped, objects) = Default::default();
        Self { volume, layouts, released, pending, converter, cancelled, is_dropped, objects }
    }

    pub fn newest(&self) -> Option<&PlacedLayout> {
        self.layouts.last()
    }

    pub fn newest_id(&self) -> LayoutId {
        self.newest().map_or(self.released, |placed| placed.layout.id)
    }

    /// Whether no conversion is in progress.
    pub fn is_settled(&self) -> bool {
        self.pending.is_none() && self.newest_id() == self.released
    }

    /// A complete or the pending layout.
    pub fn layout(&self, id: LayoutId) -> Option<&PlacedLayout> {
        self.layouts.iter().chain(&self.pending).find(|placed| placed.layout.id == id)
    }

    /// The complete layouts that have segments, the oldest first.
    pub fn coded(&self) -> impl DoubleEndedIterator<Item = (&PlacedLayout, &Coding)> {
        self.layouts.iter().filter_map(|placed| Some((placed, placed.layout.coding.as_ref()?)))
    }

    /// Whether the files may have given up their bytes.
    pub fn is_released_to_segments(&self) -> bool {
        self.coded().any(|(placed, _)| placed.layout.id == self.released)
    }

    /// Whether the replicas or the mirror in this datacenter should be stubs, which keep only the index and the
    /// deletes.
    pub fn wants_stubs(&self) -> bool {
        self.is_released_to_segments() && self.newest().is_some_and(|placed| placed.layout.coding.is_some())
    }

    /// Whether `node` may delete its file of a segment (rows-delete-files). A file that the record does not explain
    /// stays, because the record may be from a restored disk.
    pub fn gives_up(&self, id: LayoutId, index: u8, node: NodeId) -> bool {
        match self.layout(id) {
            Some(placed) => placed.place(index).is_some_and(|it| it.is_complete && !it.holders().any(|it| it == node)),
            None => self.is_dropped || id < self.released || self.cancelled.contains(&id),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_is_parsed_within_its_limits() {
        assert_eq!(
            "10+4".parse::<Ratio>().map(|it| (it.data(), it.parity(), it.to_string())),
            Ok((10, 4, "10+4".into()))
        );
        for text in ["", "4", "4+", "1+1", "4+0", "30+3", "255+255", "4+2+1", "-4+2"] {
            assert!(text.parse::<Ratio>().is_err(), "{text}");
        }
        assert!(postcard::from_bytes::<Ratio>(&[0, 2]).is_err());
    }
}
