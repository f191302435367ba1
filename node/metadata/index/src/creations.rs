//! Keeps the buckets and users apart that different owners have created under one name (docs/design/names.md).
//!
//! Invariant (`no-shared-name`): rows merge only if they have the same creation. The one with the highest rank has the
//! name, and each other one is *set aside*: it is stored under a name that follows from its creation. A rank only
//! rises, so the result does not depend on the order in which rows arrive.

use std::cmp::Reverse;

use meridian_types::{BucketId, Stamp, aside_name};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::kv::{KvRead, Overlay};

/// Who has created a row, and under which name. Rows of feature level 1 have none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Creation {
    /// The name that was requested.
    pub name: String,
    /// The number of rows of that name that were deleted before.
    pub turn: u32,
    /// Of a bucket: the account that has created it. Of a user: its account and its id.
    pub owner: String,
    /// The earliest, if the owner has created the row in several datacenters.
    pub stamp: Stamp,
    /// While the row is set aside: when a row that outranks it was created. Datacenters may name different ones.
    pub lost_to: Option<Stamp>,
}

impl Creation {
    pub(crate) fn new(name: &str, turn: u32, owner: String, stamp: Stamp) -> Self {
        Self { name: name.to_owned(), turn, owner, stamp, lost_to: None }
    }

    pub(crate) fn id(&self) -> BucketId {
        BucketId::of_creation(&self.name, self.turn, &self.owner)
    }

    /// The name while the row is set aside. It begins with up to `stem_length_max` bytes of the requested name.
    pub(crate) fn aside_name(&self, stem_length_max: usize) -> String {
        let stem = match self.name.get(..stem_length_max) {
            Some(stem) => stem.trim_end_matches(['.', '-']),
            None => &self.name,
        };
        aside_name(stem, &self.id().0)
    }

    /// Merges the creations of two rows for which `is_same` holds.
    pub(crate) fn joined(one: Option<&Self>, other: Option<&Self>) -> Option<Self> {
        one.into_iter().chain(other).min_by_key(|it| (it.stamp, it.lost_to)).cloned()
    }

    /// The part that is equal in all datacenters.
    pub(crate) fn compared(&self) -> Self {
        Self { lost_to: None, ..self.clone() }
    }
}

/// A kind of row that is stored under its name, and that has an owner.
pub(crate) trait Owned: Clone {
    const STEM_LENGTH_MAX: usize;

    fn stored_name(&self) -> &str;

    fn creation(&self) -> Option<&Creation>;

    /// The turn and the stamp of a row without a creation.
    fn first_level_turn(&self) -> (u32, Stamp);

    fn renamed(self, name: &str, creation: Creation) -> Self;

    fn read(kv: &dyn KvRead, name: &str) -> Result<Option<Self>, IndexError>;

    /// Stores the row with its indexes, in place of `before`.
    fn write(&self, view: &mut Overlay<'_>, before: Option<&Self>) -> Result<(), IndexError>;

    fn remove(&self, view: &mut Overlay<'_>) -> Result<(), IndexError>;

    /// Whether the two rows of one name merge. All rows without a creation do.
    fn is_same(&self, other: &Self) -> bool {
        self.creation().map(|it| (it.turn, &it.owner)) == other.creation().map(|it| (it.turn, &it.owner))
    }

    /// A later turn comes first, and then an earlier creation. A row without a creation can't be set aside, so it
    /// outranks the others of its turn. In a later turn it is dropped, because it has been deleted.
    fn rank(&self) -> (u32, bool, Reverse<Stamp>) {
        let (turn, stamp) = self.creation().map_or_else(|| self.first_level_turn(), |it| (it.turn, it.stamp));
        (turn, self.creation().is_none(), Reverse(stamp))
    }

    /// Whether the row is stored under one of the two names that its creation allows.
    fn has_name_of_creation(&self) -> bool {
        let name = self.stored_name();
        self.creation().is_none_or(|it| it.name == name || it.aside_name(Self::STEM_LENGTH_MAX) == name)
    }
}

/// The row under the requested name, or else set aside for the row that was created at `lost_to`.
fn placed<R: Owned>(row: R, lost_to: Option<Stamp>) -> R {
    let Some(creation) = row.creation().map(|it| Creation { lost_to, ..it.clone() }) else { return row };
    let name = if lost_to.is_some() { creation.aside_name(R::STEM_LENGTH_MAX) } else { creation.name.clone() };
    row.renamed(&name, creation)
}

/// Stores a row of any datacenter. `merge` joins it with the stored row of the same creation, if there is one.
pub(crate) fn place<R: Owned>(
    view: &mut Overlay<'_>,
    incoming: R,
    merge: impl FnOnce(Option<&R>, R) -> R,
) -> Result<(), IndexError> {
    let incoming = placed(incoming, None);
    let holder = match R::read(view, incoming.stored_name())? {
        Some(holder) if !holder.is_same(&incoming) => holder,
        same => return merge(same.as_ref(), incoming).write(view, same.as_ref()),
    };
    let read_aside = |view: &Overlay<'_>, row: &R| match row.creation() {
        Some(creation) => R::read(view, &creation.aside_name(R::STEM_LENGTH_MAX)),
        None => Ok(None),
    };
    let aside = read_aside(view, &incoming)?;
    let merged = merge(aside.clone().map(|row| placed(row, None)).as_ref(), incoming);
    let (winner, loser, before) = if merged.rank() > holder.rank() {
        aside.iter().try_for_each(|row| row.remove(view))?;
        merged.write(view, Some(&holder))?;
        let before = read_aside(view, &holder)?;
        (merged, holder, before)
    } else {
        (holder, merged, aside)
    };
    let (.., Reverse(created)) = winner.rank();
    if loser.creation().is_some() { placed(loser, Some(created)).write(view, before.as_ref()) } else { Ok(()) }
}
