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

use crate::objects::row::{ObjectVersion, VersionKind, is_derived};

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
pub(crate) fn were_concurrent(winner: (Stamp, &CursorVector), loser: (Stamp, OriginCursor)) -> bool {
    winner.0.datacenter != loser.0.datacenter && is_concurrent(winner.1, loser.0.datacenter, loser.1)
}

#[cfg(test)]
mod tests;
