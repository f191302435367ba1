//! Combines the changes of one object row into the row that a moment shows.
//!
//! Invariant: the result is the one that `apply` reaches with these changes, in whatever order they arrive.

use std::collections::BTreeMap;

use meridian_replicator::{CursorVector, OriginCursor};
use meridian_types::{Stamp, Timestamp};

use crate::error::IndexError;
use crate::history::row::{ChangeRow, Role};
use crate::history::row_keys;
use crate::ids::VersionId;
use crate::keys;
use crate::kv::{KvRead, Step};
use crate::moment::Moment;
use crate::objects::derived::derived_at;
use crate::objects::merge::{Merge, merge, outranks};
use crate::objects::row::{ObjectVersion, VersionKind, is_derived};
use crate::record::{decode, scan};

/// Takes the changes of a row in descending order.
pub(crate) struct Fold<'m> {
    moment: &'m Moment,
    /// With locks, a write can win against a higher one. Without them, only the highest matters.
    may_have_locks: bool,
    highest: Option<Shown>,
    /// With locks: all writes by their stamps, which derived rows can share.
    writes: BTreeMap<Stamp, Vec<Shown>>,
    /// The newest change with `Role::Afresh`, and its time.
    afresh: Option<(Stamp, Timestamp)>,
}

pub(crate) struct Shown {
    pub version: ObjectVersion,
    /// The changes that are enough for this result, unless the row has locks.
    pub sources: Vec<Stamp>,
}

impl Shown {
    /// Adds an earlier change of the same write.
    fn join(&mut self, logged: Stamp, version: ObjectVersion) {
        if let Merge::Joined(joined) = merge(Some(&self.version), &version) {
            self.version = *joined;
            self.sources.push(logged);
        }
        // A later copy may have been released. Only the cursors show which locks the write had seen.
        if !version.cursors.is_empty() {
            self.version.cursors = version.cursors;
        }
    }
}

impl<'m> Fold<'m> {
    pub fn new(moment: &'m Moment, may_have_locks: bool) -> Self {
        Self { moment, may_have_locks, highest: None, writes: BTreeMap::new(), afresh: None }
    }

    /// For the changes under `row`. `has_guarded_nulls` is the bucket's marker.
    pub fn of_row(moment: &'m Moment, row: &[u8], has_guarded_nulls: bool) -> Self {
        Self::new(moment, has_guarded_nulls || keys::parse_object(row).is_none_or(|(_, is_null)| !is_null))
    }

    /// Whether neither the change with this stamp nor an older one can matter.
    pub fn ends_before(&self, logged: Stamp) -> bool {
        self.afresh.is_some_and(|(_, released)| logged.timestamp <= released)
            || self.highest.as_ref().is_some_and(|highest| outranks_all_through(&highest.version, logged.timestamp))
    }

    /// Like `add`, but decodes the change only if that is needed.
    pub fn add_stored(&mut self, logged: Stamp, row_key: &[u8], value: &[u8]) -> Result<(), IndexError> {
        if counts(self.moment, logged, logged) {
            self.add(logged, decode(row_key, value)?);
        }
        Ok(())
    }

    pub fn add(&mut self, logged: Stamp, ChangeRow { role, version }: ChangeRow) {
        if !counts(self.moment, logged, version.stamp) {
            return;
        }
        if let Role::Afresh { released } = role {
            self.afresh.get_or_insert((logged, released));
        }
        if !self.may_have_locks {
            match &mut self.highest {
                Some(known) if outranks(&known.version, &version) => {}
                Some(known) if !outranks(&version, &known.version) => known.join(logged, version),
                highest => *highest = Some(Shown { version, sources: vec![logged] }),
            }
            return;
        }
        let writes = self.writes.entry(version.stamp).or_insert_with(|| Vec::with_capacity(1));
        let is_same = |known: &&mut Shown| !outranks(&known.version, &version) && !outranks(&version, &known.version);
        match writes.iter_mut().find(is_same) {
            Some(known) => known.join(logged, version),
            None => writes.push(Shown { version, sources: vec![logged] }),
        }
    }

    pub fn finish(self) -> Option<Shown> {
        let mut winner = if self.may_have_locks { winner_under_locks(self.writes)? } else { self.highest? };
        let afresh = self.afresh.filter(|(_, released)| !outranks_all_through(&winner.version, *released));
        winner.sources.extend(afresh.map(|(logged, _)| logged));
        Some(winner)
    }
}

fn winner_under_locks(writes: BTreeMap<Stamp, Vec<Shown>>) -> Option<Shown> {
    let versions = writes.values().flatten().map(|write| &write.version);
    let locked: Vec<ObjectVersion> = versions.filter(|version| version.has_guards()).cloned().collect();
    let stands = |it: &Shown| !locked.iter().any(|lock| lock.outlives(&it.version) && outranks(&it.version, lock));
    let standing = writes.into_values().flatten().filter(stands);
    standing.reduce(|best, it| if outranks(&it.version, &best.version) { it } else { best })
}

/// Whether a moment includes a change. An annotation also needs its version, whose bytes might otherwise be missing.
pub(crate) fn counts(moment: &Moment, logged: Stamp, version: Stamp) -> bool {
    let has = |it: Stamp| if is_derived(it) { it.timestamp <= moment.latest() } else { moment.includes(it) };
    has(logged) && has(version)
}

/// Whether `version` outranks every row that can have been logged at or before `time`.
pub(crate) fn outranks_all_through(version: &ObjectVersion, time: Timestamp) -> bool {
    let highest = ObjectVersion {
        stamp: derived_at(time.next()),
        version: VersionId::Null,
        original: None,
        kind: VersionKind::Tombstone,
        origin: OriginCursor::ZERO,
        cursors: CursorVector::default(),
        decided_in: None,
    };
    outranks(version, &highest)
}

/// What the stored changes of an object row show at a moment.
pub(crate) fn shown(
    kv: &dyn KvRead,
    row: &[u8],
    moment: &Moment,
    has_guarded_nulls: bool,
) -> Result<Option<ObjectVersion>, IndexError> {
    let mut fold = Fold::of_row(moment, row, has_guarded_nulls);
    scan(kv, &row_keys::changes_through(row, moment.latest()), &row_keys::changes(row).1, |row_key, value| {
        let (_, logged) = row_keys::parse_change(row_key).ok_or_else(|| IndexError::key(row_key))?;
        if fold.ends_before(logged) {
            return Ok(Step::Stop);
        }
        fold.add_stored(logged, row_key, value).map(|()| Step::Next)
    })?;
    Ok(fold.finish().map(|shown| shown.version))
}
