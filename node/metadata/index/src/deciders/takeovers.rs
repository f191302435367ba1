//! Takes a mandate from a datacenter that does not respond (docs/design/conditions.md#takeover).
//!
//! The *deposed* datacenter may go on deciding until it learns of the takeover. Such a write is *late*, unless another
//! datacenter had applied it before it agreed.
//!
//! Invariants (`late-decisions-never-apply`): the heir decides nothing before all others have agreed. No other
//! datacenter merges a late write before the holder of the mandate has made it lose.

use std::collections::BTreeSet;

use meridian_replicator::{CursorVector, OriginCursor};
use meridian_types::{BucketId, DatacenterId, Incarnation, ObjectKey, Sequence, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::objects::row::{ObjectVersion, VersionKind};

/// The last takeover of a mandate. Every later handover carries it along.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    /// The last reign of the bucket's views, or 0. Of two takeovers, that of the later reign counts, and then the one
    /// with the greater stamp.
    pub reign: u64,
    /// The stamp and the position of the heir's log entry.
    pub began: Stamp,
    pub at: OriginCursor,
    pub deposed: BTreeSet<DatacenterId>,
    /// The datacenters that have not agreed yet. A deposed one agrees when it returns.
    pub awaited: BTreeSet<DatacenterId>,
    /// How far the logs of the deposed datacenters may be merged.
    pub passed: CursorVector,
}

impl Takeover {
    /// Merges what another datacenter knows of the same takeover.
    pub(crate) fn join(&mut self, other: &Self) {
        self.awaited.retain(|datacenter| other.awaited.contains(datacenter));
        self.passed = self.passed.iter().chain(other.passed.iter()).collect();
    }

    /// The datacenters whose agreement the heir still needs.
    pub fn missing<'t>(&'t self, forgotten: &'t [DatacenterId]) -> impl Iterator<Item = DatacenterId> + 't {
        self.awaited.difference(&self.deposed).copied().filter(|datacenter| !forgotten.contains(datacenter))
    }

    /// Whether this datacenter is deposed, and may still show its late writes.
    pub fn excludes(&self, datacenter: DatacenterId) -> bool {
        self.deposed.contains(&datacenter) && self.awaited.contains(&datacenter)
    }

    /// The steps that end the takeover for each deposed datacenter that has agreed. Only the holder of the mandate
    /// takes them. If it has got late writes by a full copy, it has not passed them.
    pub fn last_steps(&self, bucket: BucketId) -> impl Iterator<Item = TakeoverOperation> + '_ {
        let through = OriginCursor { incarnation: Incarnation(u32::MAX), sequence: Sequence(u64::MAX) };
        let open = self.deposed.difference(&self.awaited).filter(move |origin| self.passed.get(**origin) < through);
        open.map(move |origin| TakeoverOperation::Pass { bucket, origin: *origin, through })
    }

    /// Whether a decided write is late, and has not been made to lose yet.
    pub(crate) fn holds_back(&self, origin: DatacenterId, position: OriginCursor, seen: &CursorVector) -> bool {
        self.deposed.contains(&origin)
            && seen.get(self.began.datacenter) < self.at
            && position > self.passed.get(origin)
    }
}

/// A late write, without its object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LateWrite {
    pub bucket: BucketId,
    pub key: ObjectKey,
    /// Its kind is a delete marker, unless it is a tombstone.
    pub row: ObjectVersion,
    /// The time and the position of its log entry.
    pub logged: Timestamp,
    pub position: OriginCursor,
}

impl LateWrite {
    pub(crate) fn new(
        (bucket, key): (BucketId, ObjectKey),
        mut row: ObjectVersion,
        logged: Timestamp,
        position: OriginCursor,
    ) -> Self {
        if row.kind.is_visible() {
            row.kind = VersionKind::DeleteMarker;
        }
        Self { bucket, key, row, logged, position }
    }
}

/// The outcome of each operation is `HandedOver`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum TakeoverOperation {
    /// Makes this datacenter the holder. `awaited` has all others, including `deposed`. With a `reign`, it changes
    /// nothing if that or a later one has begun.
    Begin { bucket: BucketId, reign: Option<u64>, deposed: BTreeSet<DatacenterId>, awaited: BTreeSet<DatacenterId> },
    /// Tells the heir what this datacenter has applied.
    Agree { bucket: BucketId },
    /// Makes the row of a key win against a late write. Its proposal needs the mandate, and a stamp above the write.
    Void(Box<LateWrite>),
    /// Lets the log of `origin` be merged up to a position.
    Pass { bucket: BucketId, origin: DatacenterId, through: OriginCursor },
}

impl TakeoverOperation {
    pub(crate) fn bucket(&self) -> BucketId {
        match self {
            Self::Begin { bucket, .. } | Self::Agree { bucket } | Self::Pass { bucket, .. } => *bucket,
            Self::Void(late) => late.bucket,
        }
    }
}
