//! The record that a version was moved to another storage class (`transition-is-a-write`, docs/design/transitions.md).
//!
//! A transition replaces the *list* of a version: its chunks, together with their class. `ObjectBody::chunks` always
//! holds the current list, so code that only looks for bytes need not know of transitions.
//!
//! Invariants: all lists of a version have the same stored bytes. Of two lists, the one with the later stamp wins.

use meridian_types::{BucketId, Fid, ObjectKey, Stamp};
use serde::{Deserialize, Serialize};

use crate::ids::VersionId;
use crate::objects::chunks::ChunkRef;
use crate::objects::row::{ObjectBody, ObjectVersion, VersionKind};

/// The annotation that belongs to the current list.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transition {
    pub stamp: Stamp,
    /// `None` is STANDARD.
    pub class: Option<String>,
    /// For each reference, the fid under which its first chunk was written at first. The keys of encrypted chunks
    /// derive from it. An unencrypted version keeps only the first one, which tells derived rows apart.
    pub first_fids: Vec<Fid>,
}

/// The chunks of a version, or a copy of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkList {
    pub chunks: Vec<ChunkRef>,
    /// As in `Transition`. Empty if the chunks are where they were written.
    pub first_fids: Vec<Fid>,
}

/// Gives a version another list, unless the version or its list has been replaced since it was read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListChange {
    pub bucket: BucketId,
    pub key: ObjectKey,
    pub version: VersionId,
    /// The stamps of the version and of its last transition, and its first fid: derived rows can share a stamp.
    pub read: (Stamp, Option<Stamp>, Option<Fid>),
    pub to: NewList,
}

/// Discriminants are on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewList {
    Copy {
        class: String,
        list: ChunkList,
    },
    /// The list that the last transition has put into the reclaim queue.
    Earlier,
}

impl ListChange {
    pub fn new(bucket: BucketId, key: ObjectKey, read: &ObjectVersion, to: NewList) -> Box<Self> {
        Box::new(Self { bucket, key, version: read.version, read: read.list_name(), to })
    }
}

impl ObjectBody {
    pub fn transition(&self) -> Option<&Transition> {
        self.annotations.as_ref()?.transition.as_ref()
    }

    /// The class that clients see. `None` is STANDARD.
    pub fn class_now(&self) -> Option<&str> {
        self.transition().map_or(&self.attributes.storage_class, |moved| &moved.class).as_deref()
    }

    pub fn list(&self) -> ChunkList {
        let first_fids = self.transition().map(|moved| moved.first_fids.clone()).unwrap_or_default();
        ChunkList { chunks: self.chunks.clone(), first_fids }
    }

    /// The fid under which the first chunk was written. No transition changes it.
    pub fn first_fid(&self) -> Option<Fid> {
        let now = self.chunks.first()?.fid;
        Some(self.transition().and_then(|moved| moved.first_fids.first().copied()).unwrap_or(now))
    }
}

impl ObjectVersion {
    /// The stamp of the last transition.
    pub fn transitioned(&self) -> Option<Stamp> {
        Some(self.body()?.transition()?.stamp)
    }

    /// The value for `ListChange::read`.
    pub(crate) fn list_name(&self) -> (Stamp, Option<Stamp>, Option<Fid>) {
        (self.stamp, self.transitioned(), self.body().and_then(ObjectBody::first_fid))
    }

    pub(crate) fn chunks(&self) -> &[ChunkRef] {
        self.body().map_or(&[], |body| &body.chunks)
    }

    pub(crate) fn set_list(&mut self, stamp: Stamp, class: Option<&str>, list: ChunkList) {
        let VersionKind::Object(body) = &mut self.kind else { return };
        let ChunkList { chunks, mut first_fids } = list;
        if body.attributes.encryption.is_none() {
            first_fids.truncate(1);
        }
        body.chunks = chunks;
        let class = class.map(str::to_owned);
        body.annotations.get_or_insert_default().transition = Some(Transition { stamp, class, first_fids });
    }

    /// Takes the list of `other`, a copy of the same version, if that list is later. Returns whether it was.
    pub(crate) fn adopt_list(&mut self, other: &ObjectVersion) -> bool {
        let Some((body, stamp)) = other.body().zip(other.transitioned()) else { return false };
        // The reclaim queue omits the chunks that the successor of a version uses.
        let is_later = Some(stamp) > self.transitioned() && (body.size == 0 || !body.chunks.is_empty());
        if is_later {
            self.set_list(stamp, body.class_now(), body.list());
        }
        is_later
    }
}
