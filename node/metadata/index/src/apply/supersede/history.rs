//! Records the changes of object rows, and applies the results of garbage collections (docs/design/history.md).
//!
//! Invariants: if an object row has changes, they include the one that the row shows. A key that has changes or retired
//! chunks has a head, and every addition requests a garbage collection.

use meridian_types::{BucketId, FeatureLevel, ObjectKey, Planted, Stamp, Timestamp};

use crate::apply::Apply;
use crate::apply::machine::MachineError;
use crate::history::fold::{outranks_all_through, shown};
use crate::history::row::{ChangeRow, HistoryEdit, HistoryHead, HistoryState, HistoryStep, KeyEdits, Role, Trigger};
use crate::history::{self, history_state, row_keys};
use crate::ids::VersionId;
use crate::kv::KvRead;
use crate::moment::Moment;
use crate::objects::chunks::ChunkRef;
use crate::objects::merge::{Merge, merge, outranks};
use crate::objects::row::{ObjectVersion, VersionKind, is_derived};
use crate::objects::versions;
use crate::record::{Row, collect, decode, read};
use crate::{keys, partition};

type Name<'k> = (BucketId, &'k ObjectKey);

/// A history row of another datacenter.
pub(in crate::apply) enum CopiedHistory {
    Change(BucketId, ObjectKey, Stamp, Box<ChangeRow>),
    Retired(BucketId, ObjectKey, ChunkRef),
}

impl CopiedHistory {
    /// `None` if the row is invalid.
    pub(in crate::apply) fn parse(row_key: &[u8], value: &[u8]) -> Option<Self> {
        let (bucket, key) = keys::parse_object_name(row_key)?;
        if row_key.starts_with(keys::RETIRED) {
            let chunk = ChunkRef::from_record(value).ok()?;
            return (row_keys::retired(bucket, &key, &chunk) == row_key).then_some(Self::Retired(bucket, key, chunk));
        }
        let (change, (_, logged)) = (ChangeRow::from_record(value).ok()?, row_keys::parse_change(row_key)?);
        let is_there = row_keys::change(&keys::object_row(bucket, &key, change.version.version), logged) == row_key;
        is_there.then(|| Self::Change(bucket, key, logged, Box::new(change)))
    }
}

impl Apply<'_, '_> {
    /// Records `incoming`, which is about to be merged with the live row `existing`. Returns false if it has recorded
    /// nothing.
    pub(super) fn record(
        &mut self,
        (bucket, key): Name<'_>,
        incoming: &ObjectVersion,
        existing: Option<&ObjectVersion>,
    ) -> Result<bool, MachineError> {
        let row = keys::object_row(bucket, key, incoming.version);
        if self.logged.is_none()
            && let Some(live) = existing.filter(|_| merge(existing, incoming) == Merge::Same)
        {
            // An annotation can arrive before its version. Then only the copied row shows what came before it.
            let is_earlier = merge(Some(incoming), live) != Merge::Same;
            if !is_earlier || !self.has_changes(&row, existing)? {
                return Ok(false);
            }
        }
        let is_plain = !is_derived(incoming.stamp) && incoming.body().is_none_or(|body| body.annotations.is_none());
        let unlogged = if is_plain { Role::Base } else { Role::Provisional { until: self.state.greatest } };
        let (logged, mut role) = self.logged.unwrap_or((incoming.stamp, unlogged));
        let head: Option<HistoryHead> = read(self.view, &row_keys::head(bucket, key.as_str()))?;
        match (head.is_some() && self.has_changes(&row, existing)?, existing) {
            (false, None) if logged == incoming.stamp && matches!(role, Role::Logged | Role::Base) => return Ok(false),
            (false, Some(existing)) => self.put_change(&row, existing.stamp, Role::Base, existing.clone()),
            (true, None) if role == Role::Logged => role = self.role_after_release(&row, incoming)?,
            (false, None) | (true, _) => {}
        }
        if head.is_some() {
            self.drop_provisional(&row, logged, incoming)?;
        }
        if self.logged.is_some()
            || (self.view.get(&row_keys::change(&row, logged))?.is_none()
                && (is_plain || !self.is_dated(&row, incoming)?))
        {
            self.put_change(&row, logged, role, incoming.clone());
        }
        self.add_to_head((bucket, key), head.unwrap_or_default(), logged.timestamp);
        Ok(true)
    }

    /// Drops the provisional change that has stood in for the log entry `logged`, which has brought `version`.
    fn drop_provisional(&mut self, row: &[u8], logged: Stamp, version: &ObjectVersion) -> Result<(), MachineError> {
        if logged != version.stamp {
            let row_key = row_keys::change(row, version.stamp);
            if let Some(ChangeRow { role: Role::Provisional { .. }, version: known }) = read(self.view, &row_key)?
                && merge(Some(&known), version) == Merge::Same
            {
                self.view.delete(row_key);
            }
        }
        Ok(())
    }

    /// Whether a later log entry that has contributed to `version` is recorded, so that it needs no provisional change.
    fn is_dated(&self, row: &[u8], version: &ObjectVersion) -> Result<bool, MachineError> {
        let (start, end) = (row_keys::changes(row).0, row_keys::change(row, version.stamp));
        let found = collect(self.view, &start, &end, 1, |row_key, value| {
            Ok((merge(Some(version), &decode::<ChangeRow>(row_key, value)?.version) == Merge::Same).then_some(()))
        })?;
        Ok(!found.is_empty())
    }

    /// Gives a role to the change of the log entry that is being applied.
    pub(in crate::apply) fn record_as(&mut self, role: Role) {
        self.logged = self.logged.map(|(stamp, _)| (stamp, role));
    }

    /// A partition without the prepared move of a rename may have retired the chunks under the old name.
    pub(in crate::apply) fn give_away(&mut self, name: Name<'_>, chunks: &[ChunkRef]) -> Result<(), MachineError> {
        if self.view.get(&row_keys::head(name.0, name.1.as_str()))?.is_some() {
            chunks.iter().for_each(|chunk| self.view.delete(row_keys::retired(name.0, name.1, chunk)));
        }
        Ok(())
    }

    /// The time up to which the tombstones of `row`, which has no live version, were released. A full copy does not
    /// bring the settled time of its source, so only the history shows the releases before it.
    pub(in crate::apply) fn released_through(&self, row: &[u8]) -> Result<Timestamp, MachineError> {
        let settled = partition::stable(self.view)?.settled;
        if self.level() == FeatureLevel::FIRST {
            return Ok(settled);
        }
        let last = shown(self.view, row, &Moment::at(Timestamp::MAX), false)?;
        Ok(last.filter(|it| it.kind == VersionKind::Tombstone).map_or(settled, |it| settled.max(it.stamp.timestamp)))
    }

    fn role_after_release(&self, row: &[u8], incoming: &ObjectVersion) -> Result<Role, MachineError> {
        let released = self.released_through(row)?;
        let would_lose = !outranks_all_through(incoming, released)
            && shown(self.view, row, &Moment::at(released), false)?.is_some_and(|last| outranks(&last, incoming));
        Ok(if would_lose { Role::Afresh { released } } else { Role::Logged })
    }

    fn has_changes(&self, row: &[u8], live: Option<&ObjectVersion>) -> Result<bool, MachineError> {
        // A look-up is much cheaper than a scan, and usually enough.
        if let Some(live) = live
            && self.view.get(&row_keys::change(row, live.stamp))?.is_some()
        {
            return Ok(true);
        }
        Ok(history::has_changes(self.view, row)?)
    }

    fn put_change(&mut self, row: &[u8], logged: Stamp, role: Role, version: ObjectVersion) {
        let row_key = row_keys::change(row, logged);
        if role == (Role::NewName { ended: None }) {
            self.view.put(row_keys::open_rename(logged), row_key.clone());
        }
        self.view.put(row_key, ChangeRow { role, version }.to_record());
    }

    fn head_of(&self, (bucket, key): Name<'_>) -> Result<HistoryHead, MachineError> {
        Ok(read(self.view, &row_keys::head(bucket, key.as_str()))?.unwrap_or_default())
    }

    fn add_to_head(&mut self, name: Name<'_>, head: HistoryHead, at: Timestamp) {
        let due = head.due.unwrap_or(Timestamp::MAX).min(at.max(head.pause));
        self.put_head(name, head.due, Some(HistoryHead { additions: head.additions + 1, due: Some(due), ..head }));
    }

    fn put_head(&mut self, (bucket, key): Name<'_>, was_due: Option<Timestamp>, head: Option<HistoryHead>) {
        let (due, collection) =
            (head.and_then(|it| it.due), |at| row_keys::collection(bucket, Trigger::Floor(at), key.as_str()));
        if due != was_due {
            was_due.into_iter().for_each(|at| self.view.delete(collection(at)));
            due.into_iter().for_each(|at| self.view.put(collection(at), Vec::new()));
        }
        match head {
            Some(head) => self.view.put(row_keys::head(bucket, key.as_str()), head.to_record()),
            None => self.view.delete(row_keys::head(bucket, key.as_str())),
        }
    }

    /// Also invalidates the running garbage collections.
    pub(in crate::apply) fn change_history(
        &mut self,
        change: impl FnOnce(&mut HistoryState),
    ) -> Result<(), MachineError> {
        let mut row = history_state(self.view)?;
        change(&mut row);
        row.epoch += 1;
        self.view.put(keys::HISTORY_STATE.to_vec(), row.to_record());
        Ok(())
    }

    /// Returns false if the step is refused.
    pub(in crate::apply) fn history_step(&mut self, step: HistoryStep) -> Result<bool, MachineError> {
        match step {
            HistoryStep::EndRenames { stamps, ended } => {
                for stamp in stamps {
                    self.view.delete(keys::rename(stamp));
                    self.end_rename(stamp, ended)?;
                }
            }
            HistoryStep::Edit { epoch, keys } => {
                let current = history_state(self.view)?.epoch;
                if epoch.is_some_and(|epoch| epoch != current) {
                    return Ok(false);
                }
                self.change_history(|_| ())?;
                for KeyEdits { bucket, key, edits } in keys {
                    edits.into_iter().try_for_each(|edit| self.edit_history((bucket, &key), edit))?;
                }
            }
        }
        Ok(true)
    }

    fn end_rename(&mut self, stamp: Stamp, ended: Timestamp) -> Result<(), MachineError> {
        let Some(row_key) = self.view.get(&row_keys::open_rename(stamp))? else { return Ok(()) };
        self.view.delete(row_keys::open_rename(stamp));
        if let Some(ChangeRow { version, .. }) = read(self.view, &row_key)? {
            let role = Role::NewName { ended: Some(ended) };
            self.view.put(row_key.to_vec(), ChangeRow { role, version }.to_record());
        }
        Ok(())
    }

    fn edit_history(&mut self, name: Name<'_>, edit: HistoryEdit) -> Result<(), MachineError> {
        let (bucket, key) = name;
        let release = |hold| row_keys::collection(bucket, Trigger::Release(hold), key.as_str());
        match edit {
            HistoryEdit::Retire(chunk) => {
                self.view.put(row_keys::retired(bucket, key, &chunk), chunk.to_record());
                let head = self.head_of(name)?;
                if !head.has_retired {
                    self.put_head(name, head.due, Some(HistoryHead { has_retired: true, ..head }));
                }
            }
            HistoryEdit::Forget(chunk) => self.view.delete(row_keys::retired(bucket, key, &chunk)),
            HistoryEdit::Request(at) => self.add_to_head(name, self.head_of(name)?, at),
            HistoryEdit::Drop { version, logged } => {
                self.view.delete(row_keys::change(&keys::object_row(bucket, key, version), logged));
            }
            HistoryEdit::Clear { version, through, only, additions } => {
                // The head may end in a later garbage collection, whose floor is lower if it is that of a new leader.
                if self.level() != FeatureLevel::FIRST {
                    self.note_history_ended(bucket, through)?;
                }
                let row = keys::object_row(bucket, key, version);
                if let Some(logged) = only
                    && self.head_of(name)?.additions == additions
                {
                    self.view.delete(row_keys::change(&row, logged));
                    return Ok(());
                }
                let (start, end) = row_keys::changes(&row);
                let stored_keys =
                    collect(self.view, &start, &end, usize::MAX, |row_key, _| Ok(Some(row_key.to_vec())))?;
                if stored_keys.first() >= Some(&row_keys::changes_through(&row, through)) {
                    stored_keys.into_iter().for_each(|row_key| self.view.delete(row_key));
                }
            }
            HistoryEdit::EndRename { stamp, ended } => self.end_rename(stamp, ended)?,
            HistoryEdit::Await(hold) => self.view.put(release(hold), Vec::new()),
            HistoryEdit::StopAwaiting(hold) => self.view.delete(release(hold)),
            HistoryEdit::Collected { head, floor, is_empty } => {
                let stored = self.head_of(name)?;
                let next = if stored.additions == head.additions {
                    (!is_empty).then_some(head)
                } else {
                    let due = head.due.unwrap_or(Timestamp::MAX).min(head.pause.max(floor.next()));
                    Some(HistoryHead { due: Some(due), additions: stored.additions, ..head })
                };
                if next.is_none() {
                    self.note_history_ended(bucket, floor)?;
                }
                self.put_head(name, stored.due, next);
            }
        }
        Ok(())
    }

    pub(in crate::apply) fn merge_copied_history(&mut self, copied: CopiedHistory) -> Result<(), MachineError> {
        match copied {
            CopiedHistory::Change(bucket, key, logged, change) => self.merge_change((bucket, &key), logged, *change),
            // A partition that has not lost its rows has queued these chunks itself.
            CopiedHistory::Retired(..) if !self.state.is_incomplete => Ok(()),
            CopiedHistory::Retired(bucket, key, chunk) => {
                self.edit_history((bucket, &key), HistoryEdit::Retire(chunk))?;
                self.edit_history((bucket, &key), HistoryEdit::Request(Timestamp::ZERO))
            }
        }
    }

    fn merge_change(&mut self, (bucket, key): Name<'_>, logged: Stamp, change: ChangeRow) -> Result<(), MachineError> {
        if Planted::CopyWithoutHistory.is_enabled() {
            return Ok(());
        }
        let ChangeRow { role, version } = change;
        let row = keys::object_row(bucket, key, version.version);
        let live = versions::version_row(self.view, bucket, key, version.version)?;
        // The live row was counted when it was copied.
        let is_counted = live.as_ref().is_some_and(|live| live.stamp == version.stamp);
        if let Some(live) = live
            && !self.has_changes(&row, Some(&live))?
        {
            self.put_change(&row, live.stamp, Role::Base, live);
        }
        self.drop_provisional(&row, logged, &version)?;
        if version.version != VersionId::Null {
            self.mark_versioned(bucket, version.original.as_ref().is_some_and(|it| it.version_id.is_some()))?;
        }
        self.mark_guarded(bucket, &version)?;
        // The source may be merging a copy itself. What it has only guessed must not replace what is known here.
        let known: Option<ChangeRow> = read(self.view, &row_keys::change(&row, logged))?;
        if known.is_none() && !is_counted {
            self.count_change(bucket, logged, &version)?;
        }
        let role = match (known.map(|known| known.role), role) {
            (None, Role::Provisional { .. }) if self.is_dated(&row, &version)? => None,
            (Some(Role::Provisional { until: ours }), Role::Provisional { until }) => {
                Some(Role::Provisional { until: until.max(ours) })
            }
            (Some(Role::Base), Role::Base | Role::Provisional { .. }) => None,
            (None | Some(Role::Base | Role::Provisional { .. }), role) => Some(role),
            (Some(_), _) => None,
        };
        if let Some(Role::Provisional { until }) = role {
            self.change_history(|row| row.guessed = row.guessed.max(until))?;
        }
        if let Some(role) = role {
            self.put_change(&row, logged, role, version);
        }
        self.edit_history((bucket, key), HistoryEdit::Request(logged.timestamp))
    }
}
