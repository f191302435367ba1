//! Decides which of two rows wins. Each row has a stamp, which consists of a timestamp and the id of the datacenter
//! that wrote the row. Every datacenter compares the same stamps, and therefore gets the same rows, in whatever order
//! the logs arrive.
//!
//! This module reads and writes nothing; `apply` stores the losing row. Invariants: `merge`, `merge_bucket` and
//! `merge_user` are commutative, associative and idempotent (property tests). Whether two writes are concurrent is
//! never decided by their stamps, but by their cursors, which record how far the writing datacenter had applied the
//! other logs (concurrency-without-clocks).

use std::cmp::Ordering;

use meridian_replicator::{CursorVector, OriginCursor, Precedence, is_concurrent, precedence};
use meridian_types::{Planted, Stamp};

use crate::buckets::row::{BucketRow, SettingName, StoredBucket};
use crate::objects::row::{ObjectVersion, VersionKind, is_derived};
use crate::tables::users::{GroupRow, UserRow, join};

/// The result of merging two rows with the same key. `concurrent` is true if the winner's datacenter had not seen the
/// losing write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Merge {
    Incoming {
        concurrent: bool,
    },
    Existing {
        concurrent: bool,
    },
    /// Both rows come from the same write, and the incoming row adds nothing.
    Same,
    /// Both rows come from the same write. The value combines the annotations of both rows. Annotations are changes
    /// that were made after the write, such as tags.
    Joined(Box<ObjectVersion>),
}

/// Merges a row with the existing one: the greater stamp wins. If the timestamps are equal, the greater datacenter id
/// wins. Rows with the same stamp come from the same write, and their annotations are joined. Two deletes never count
/// as a conflict, because nothing was lost.
///
/// An import from another store can't see concurrent writes in other datacenters. So a client's write or delete always
/// wins over an imported row, regardless of stamps (import-yields). If an imported row loses, this is never a conflict:
/// the import's source still has that version, and two datacenters may have imported the same version.
///
/// A restored row competes with its position instead of its stamp, and its loss is no conflict (restores-yield).
///
/// A row also loses against a version with a lock that it had not seen (locks-outlive-unseen-removals). For such rows,
/// the result of several merges depends on their order. So `apply` considers all rows of such a version at once.
pub fn merge(existing: Option<&ObjectVersion>, incoming: &ObjectVersion) -> Merge {
    let Some(existing) = existing else { return Merge::Incoming { concurrent: false } };
    let lost = |winner: &ObjectVersion, loser: &ObjectVersion| {
        let deletes = !winner.kind.is_visible() && !loser.kind.is_visible();
        !deletes
            && winner.stamp != loser.stamp
            && !loser.is_imported()
            && loser.restored_at().is_none()
            && were_concurrent((winner.stamp, &winner.cursors), (loser.stamp, loser.origin))
    };
    match rank(existing, incoming) {
        Precedence::Incoming if existing.outlives(incoming) => Merge::Existing { concurrent: true },
        Precedence::Existing if incoming.outlives(existing) => Merge::Incoming { concurrent: true },
        Precedence::Incoming => Merge::Incoming { concurrent: lost(incoming, existing) },
        Precedence::Existing => Merge::Existing { concurrent: lost(existing, incoming) },
        Precedence::Same => join_annotations(existing, incoming),
    }
}

/// Whether `row` wins against `other` if no lock is involved.
pub(crate) fn outranks(row: &ObjectVersion, other: &ObjectVersion) -> bool {
    matches!(rank(other, row), Precedence::Incoming)
}

fn rank(existing: &ObjectVersion, incoming: &ObjectVersion) -> Precedence {
    let by_stamp = match precedence(existing.order(), incoming.order()) {
        // A restore wins against the earlier rows at its position.
        Precedence::Same if existing.stamp != incoming.stamp => precedence(existing.stamp, incoming.stamp),
        // Two datacenters may derive different rows from one version, and these rows have the same stamp.
        Precedence::Same if is_derived(incoming.stamp) => match derived_rank(incoming).cmp(&derived_rank(existing)) {
            Ordering::Greater => Precedence::Incoming,
            Ordering::Less => Precedence::Existing,
            Ordering::Equal => Precedence::Same,
        },
        other => other,
    };
    match (existing.is_imported(), incoming.is_imported()) {
        _ if Planted::ImportOverwritesWrites.is_enabled() => by_stamp,
        (true, false) => Precedence::Incoming,
        (false, true) => Precedence::Existing,
        (true, true) | (false, false) => by_stamp,
    }
}

/// Orders derived rows with the same stamp (see the module `derived`). An object wins against a delete.
fn derived_rank(row: &ObjectVersion) -> impl Ord {
    let object = row.body().map(|body| (body.first_fid().map(|fid| (fid.volume, fid.key)), body.etag.clone()));
    (object, row.kind == VersionKind::DeleteMarker, row.modified_ms())
}

fn join_annotations(existing: &ObjectVersion, incoming: &ObjectVersion) -> Merge {
    let annotations = |version: &ObjectVersion| version.body().and_then(|body| body.annotations.clone());
    let Some(new) = annotations(incoming) else { return Merge::Same };
    let known = annotations(existing);
    let mut joined = known.clone().unwrap_or_default();
    joined.join(&new);
    if known.as_ref() == Some(&joined) && incoming.transitioned() <= existing.transitioned() {
        return Merge::Same;
    }
    let mut row = existing.clone();
    if let VersionKind::Object(body) = &mut row.kind {
        body.annotations = Some(joined);
        body.adopt_sealed_key();
    }
    row.adopt_list(incoming);
    Merge::Joined(Box::new(row))
}

/// Whether the winning write was made before its datacenter had applied the losing write (concurrency-without-clocks).
/// Two writes of one datacenter are never concurrent, because its log orders them.
fn were_concurrent(winner: (Stamp, &CursorVector), loser: (Stamp, OriginCursor)) -> bool {
    winner.0.datacenter != loser.0.datacenter && is_concurrent(winner.1, loser.0.datacenter, loser.1)
}

/// A merged bucket row, and the discarded values of a concurrent creation or change (bucket-id-from-name).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BucketMerge {
    pub merged: StoredBucket,
    /// Set if two owners created the bucket concurrently. Contains the stamp of the creation that won, and the row of
    /// the creation that lost.
    pub lost: Option<(Stamp, BucketRow)>,
    /// The discarded changes of settings, ordered by the name of the setting.
    pub lost_settings: Vec<LostSetting>,
}

/// A concurrent change of a setting that was discarded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LostSetting {
    pub setting: SettingName,
    pub winner: Stamp,
    pub loser: Stamp,
}

/// Merges two rows of one bucket name (bucket-id-from-name). Each row counts how often a bucket of this name has been
/// deleted, and the row with the higher count wins. If the counts are equal, an active row wins over a deleted row. The
/// reason is that the active row's count already includes the deletion that produced the deleted row, so the active
/// bucket was created after it. Buckets that were created concurrently and have equal counts become one bucket. The
/// owner of that bucket is the first creator, and each setting has the value with the greatest stamp.
pub fn merge_bucket(existing: Option<&StoredBucket>, incoming: &StoredBucket) -> BucketMerge {
    let whole = |stored: &StoredBucket| BucketMerge { merged: stored.clone(), lost: None, lost_settings: Vec::new() };
    let Some(existing) = existing else { return whole(incoming) };
    let phase = |stored: &StoredBucket| (stored.row.deletions, stored.row.state);
    if phase(existing) != phase(incoming) {
        return whole(if phase(existing) > phase(incoming) { existing } else { incoming });
    }
    let (last, before) =
        if incoming.row.updated > existing.row.updated { (incoming, existing) } else { (existing, incoming) };
    let (first, second) =
        if incoming.row.created < existing.row.created { (incoming, existing) } else { (existing, incoming) };
    let mut merged = last.clone();
    merged.row.created = first.row.created;
    merged.row.owner.clone_from(&first.row.owner);
    let lost_settings = merge_settings(&mut merged.row, &before.row);
    merged.row.take_owner_from_settings();

    let concurrent = were_concurrent((last.row.updated, &last.cursors), (before.row.updated, before.origin));
    let has_two_creators = first.row.created != second.row.created && first.row.owner != second.row.owner;
    let lost =
        (last.row.is_active() && concurrent && has_two_creators).then(|| (first.row.created, second.row.clone()));
    BucketMerge { merged, lost, lost_settings }
}

/// Copies a setting from `other` to `row` if `other` has the newer change of that setting, or if `row` never set it.
fn merge_settings(row: &mut BucketRow, other: &BucketRow) -> Vec<LostSetting> {
    let mut lost = Vec::new();
    for (&setting, theirs) in &other.changes {
        let Some(ours) = row.changes.get(&setting) else {
            row.settings.take(&other.settings, setting);
            row.changes.insert(setting, theirs.clone());
            continue;
        };
        let theirs_wins = ours.stamp < theirs.stamp;
        let (winner, loser) = if theirs_wins { (theirs, ours) } else { (ours, theirs) };
        let differs = !row.settings.agrees(&other.settings, setting);
        if differs && row.is_active() && were_concurrent((winner.stamp, &winner.cursors), (loser.stamp, loser.origin)) {
            lost.push(LostSetting { setting, winner: winner.stamp, loser: loser.stamp });
        }
        if theirs_wins {
            row.settings.take(&other.settings, setting);
            row.changes.insert(setting, theirs.clone());
        }
    }
    lost
}

/// Merges two rows of one user. The profile and each access key, inline policy, attached policy and group membership
/// have a stamp of their own. For each of them, the value with the greater stamp wins.
pub fn merge_user(existing: Option<&UserRow>, incoming: &UserRow) -> UserRow {
    let mut merged = incoming.clone();
    let Some(existing) = existing else { return merged };
    if existing.profile_changed > incoming.profile_changed {
        merged.profile = existing.profile.clone();
        merged.profile_changed = existing.profile_changed;
    }
    if existing.standing.changed > incoming.standing.changed {
        merged.standing = existing.standing.clone();
    }
    join(&mut merged.access_keys, &existing.access_keys);
    join(&mut merged.policies, &existing.policies);
    join(&mut merged.attached, &existing.attached);
    join(&mut merged.groups, &existing.groups);
    merged.updated = merged.updated.max(existing.updated);
    merged
}

/// Merges two rows of one group. For the group's state and for each policy, the value with the greater stamp wins.
pub fn merge_group(existing: Option<&GroupRow>, incoming: &GroupRow) -> GroupRow {
    let mut merged = incoming.clone();
    let Some(existing) = existing else { return merged };
    if existing.state_changed > incoming.state_changed {
        (merged.state, merged.state_changed) = (existing.state, existing.state_changed);
    }
    join(&mut merged.policies, &existing.policies);
    merged.updated = merged.updated.max(existing.updated);
    merged
}

#[cfg(test)]
mod tests;
