//! What makes a bucket a fork, and when it needs its parent (docs/design/forks.md).
//!
//! Invariants: the row of a fork is stored under a name that no other bucket has, so it never merges with another one
//! and is never replaced. Only `state` ever changes, and only forwards.

pub(crate) mod names;
pub(crate) mod operations;

use std::borrow::Cow;

use meridian_types::{BucketId, BucketName, Planted, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

use crate::buckets::row::{BucketRow, DocumentKind};
use crate::ids::{HoldId, VersionId};
use crate::moment::{Moment, Protection};
use crate::objects::row::{ObjectVersion, VersionKind};
use crate::record::{Row, row};

/// The content of `DocumentKind::Fork`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// The name under which the row is stored. Clients see it only if another bucket has got `name`.
    pub own_name: BucketName,
    /// The name that was requested.
    pub name: BucketName,
    /// `apply` sets it.
    pub turn: NameTurn,
    pub parent: BucketId,
    /// At the time of the fork; only for messages.
    pub parent_name: BucketName,
    pub hold: HoldId,
    pub moment: Moment,
    /// The number of buckets that the fork inherited from when it was created, at least 1.
    pub depth: u8,
    pub state: ForkState,
}

/// The earlier uses of a name that a new fork has seen. Forks that are created concurrently have the same turn.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NameTurn {
    /// The number of deleted ordinary buckets.
    pub(crate) buckets: u32,
    /// The number of deleted forks.
    pub(crate) forks: u32,
}

/// Discriminants are on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ForkState {
    Inheriting,
    /// Since this time, each inherited key has an object or a delete marker in the fork, in every datacenter.
    Covered {
        since: Timestamp,
    },
    /// No readable moment of the fork inherits, and every datacenter knows that it is covered.
    Released,
    /// It is released, and has dropped its delete markers.
    Independent,
}

/// The fork that has the best claim to a name. Each catalog derives this row from the rows of its forks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NameClaim {
    pub(crate) turn: NameTurn,
    pub(crate) created: Stamp,
    pub(crate) own_name: BucketName,
}

row!(Fork, Fork);
row!(NameClaim, NameClaimRow);

impl Fork {
    /// `None` for an ordinary bucket. The catalog stores no row whose document is unreadable.
    pub fn of(bucket: &BucketRow) -> Option<Self> {
        Self::read(bucket.settings.document(DocumentKind::Fork)?)
    }

    pub(crate) fn read(document: &str) -> Option<Self> {
        Self::from_record(&hex::decode(document).ok()?).ok()
    }

    pub fn document(&self) -> String {
        hex::encode(self.to_record())
    }

    /// Whether a read must look at the parent, at a past moment or (`None`) now.
    pub fn inherits_at(&self, at: Option<&Moment>) -> bool {
        match self.state {
            ForkState::Inheriting => true,
            ForkState::Covered { since } => at.is_some_and(|at| at.earliest() < since),
            ForkState::Released | ForkState::Independent => false,
        }
    }

    /// Whether the hold on the parent must stay (`forks-keep-their-parents`). `ended` is when the fork was deleted or
    /// recorded as covered, and `protection` is that of the fork.
    pub fn needs_parent(&self, ended: Timestamp, protection: &Protection) -> bool {
        let is_held = protection.holds.values().any(|moment| self.inherits_at(Some(moment)));
        protection.floor <= ended || (is_held && !Planted::ParentReleasedEarly.is_enabled())
    }
}

impl ObjectVersion {
    /// This version as a fork shows it: as the null version, private to the fork's owner, and without locks. The result
    /// must not be stored, because its chunks belong to the parent.
    #[must_use]
    pub fn inherited(mut self) -> Self {
        self.version = VersionId::Null;
        if let VersionKind::Object(body) = &mut self.kind {
            let (now, transition) = (body.attributes_now(), body.annotations.take().and_then(|it| it.transition));
            let written = &mut body.attributes;
            (written.tags, written.user_metadata) = (now.tags, now.user_metadata);
            (written.owner, written.acl, written.retention, written.legal_hold) = (None, None, None, None);
            if transition.is_some() {
                body.annotations.get_or_insert_default().transition = transition;
            }
        }
        self
    }
}

impl BucketRow {
    /// Whether a catalog may store this row (bucket-id-from-name).
    pub(crate) fn is_valid(&self) -> bool {
        let has_own_name = || Fork::of(self).is_some_and(|fork| fork.own_name == self.name);
        self.derived_id() == Some(self.id)
            && (self.settings.document(DocumentKind::Fork).is_none() || has_own_name())
            && self.creation.as_ref().is_none_or(|creation| creation.name.parse::<BucketName>().is_ok())
    }

    /// The row as the catalog stores it: a fork gets its own name back.
    pub(crate) fn into_stored(self) -> Self {
        match Fork::of(&self) {
            Some(fork) => Self { name: fork.own_name, deletions: u32::from(!self.is_active()), ..self },
            None => self,
        }
    }

    /// The bucket and the moment, if this is the row of a bucket under its name `BUCKET--at-MOMENT`. `None` for a
    /// fork whose own name has that form.
    pub fn past_name(&self) -> Option<(&str, &str)> {
        self.name.split_past().filter(|_| self.derived_id() != Some(self.id))
    }

    /// The name without a moment. Policies and logs use it.
    pub fn present_name(&self) -> &str {
        self.past_name().map_or(self.name.as_str(), |(bucket, _)| bucket)
    }

    /// The bucket's policy. If the bucket has lost the name that was requested, the policy gets its present one. A
    /// resource that is spelled in another way makes the policy invalid, so that it allows nothing.
    pub fn policy(&self) -> Option<Cow<'_, str>> {
        let text = self.settings.document(DocumentKind::Policy)?;
        let requested = match &self.creation {
            Some(creation) => self.is_set_aside().then(|| creation.name.clone()),
            None if self.name.reserved_part() != Some("--fork-") => None,
            None => Fork::of(self).map(|fork| fork.name.into()),
        };
        let Some(old) = requested else { return Some(text.into()) };
        let new = self.present_name();
        let renamed = |text: String, end: &str| text.replace(&format!(":::{old}{end}"), &format!(":::{new}{end}"));
        Some(["/", "\\/", "\""].into_iter().fold(text.to_owned(), renamed).into())
    }
}
