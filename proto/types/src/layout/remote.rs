//! What the rows of layouts say about segments in a remote store (docs/design/tiers.md).

use serde::{Deserialize, Serialize};

use super::{Coding, Layout, LayoutId, LayoutRecord, PlacedLayout};
use crate::Timestamp;

/// The remote that stores all segments of a layout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemotePlace {
    pub name: String,
    /// The key of the segments, sealed under the cluster key. Each datacenter reseals its own copy.
    pub sealed_key: Vec<u8>,
}

/// What one datacenter knows of the remote objects of a volume, beyond its layouts.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RemoteObjects {
    pub retired: Vec<RetiredLayout>,
    /// At most one entry for each segment.
    pub damage: Vec<RemoteDamage>,
    /// An operator has confirmed that the datacenters that were forgotten up to this time no longer run.
    pub confirmed: Timestamp,
}

/// A remote layout that this datacenter has given up, and whose objects may still exist (remote-deletes-wait).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetiredLayout {
    pub id: LayoutId,
    pub remote: String,
    pub segments: u8,
    pub bytes: u64,
    pub built: Timestamp,
    /// When all datacenters had given it up.
    pub unused_since: Option<Timestamp>,
}

/// A remote segment that is missing, or has other bytes at `position` of its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteDamage {
    pub id: LayoutId,
    pub index: u8,
    pub position: u64,
}

impl RemoteObjects {
    /// The position at which a segment is known to be unreadable.
    pub fn damage_of(&self, id: LayoutId, index: u8) -> Option<u64> {
        self.damage.iter().find(|it| (it.id, it.index) == (id, index)).map(|it| it.position)
    }

    /// Whether a datacenter that was forgotten at this time may still run, and read the layout.
    pub fn awaits_operator(&self, retired: &RetiredLayout, last_forgotten: Timestamp) -> bool {
        last_forgotten > retired.built.max(self.confirmed)
    }
}

impl Layout {
    pub fn remote(&self) -> Option<&RemotePlace> {
        self.coding.as_ref()?.remote.as_ref()
    }
}

impl LayoutRecord {
    /// The complete layouts whose segments are in a remote, the oldest first.
    pub fn tiered(&self) -> impl DoubleEndedIterator<Item = (&PlacedLayout, &Coding, &RemotePlace)> {
        self.coded().filter_map(|(placed, coding)| Some((placed, coding, coding.remote.as_ref()?)))
    }

    /// The remotes of the complete layouts and of the pending one.
    pub fn remote_places(&self) -> impl Iterator<Item = (LayoutId, &RemotePlace)> {
        self.layouts.iter().chain(&self.pending).filter_map(|it| Some((it.layout.id, it.layout.remote()?)))
    }

    /// The remote that has replaced the files.
    pub fn released_remote(&self) -> Option<&RemotePlace> {
        self.layout(self.released)?.layout.remote()
    }
}
