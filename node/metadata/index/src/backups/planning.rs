//! Decides the next step of a backup in one partition, from its rows and from the attempts that have ended.

use std::collections::BTreeMap;

use meridian_replicator::OriginCursor;
use meridian_types::{BucketId, DatacenterId, ObjectKey, Planted};
use serde::{Deserialize, Serialize};

use crate::backups::row::{BackupComparison, BackupEntry, BackupProgress, BackupRemoval, BackupState, BackupStep};
use crate::backups::{Cause, PAGE_MAX, UNKNOWN_MISSES, entries, progress, size_of, unread};
use crate::buckets::kinds::is_bookkeeping;
use crate::error::IndexError;
use crate::kv::KvRead;
use crate::objects::derived::position_of;
use crate::objects::row::{ObjectVersion, VersionKind};
use crate::objects::versions;
use crate::record::{collect, read};
use crate::{keys, partition};

/// With this many waiting or failed keys in a partition, the cursors stop. No more missed keys are kept.
const BACKLOG_MAX: u64 = 1 << 20;
/// A request that was given up is assumed to take effect within this time, or never.
const LATE_MS_MAX: u64 = 60_000;
const RETRY_MS_MAX: u64 = 600_000;
const COMPARISON_INTERVAL_MS: u64 = 30 * 24 * 3_600_000;

/// What a partition needs to know about a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupScope {
    pub id: u64,
    pub own: DatacenterId,
    pub bucket: BucketId,
    /// Only keys that begin with this.
    pub prefix: String,
    /// The delete of a key leaves a marker, so a tombstone stands for the removal of a version.
    pub has_versions: bool,
    /// The bucket has lifecycle rules.
    pub has_rules: bool,
    pub is_write_back: bool,
    /// Another datacenter has run the backup before.
    pub is_inherited: bool,
    /// How many comparisons operators have requested.
    pub requests: u32,
    /// An operator has seen the keys that were missed up to this time.
    pub acknowledged_ms: u64,
}

/// An attempt to make the remote equal to the current row of a key.
#[derive(Debug, Clone)]
pub struct BackupAttempt {
    pub key: ObjectKey,
    /// The entry at the time `began_ms`.
    pub entry: BackupEntry,
    pub began_ms: u64,
    /// The state and the reason with which the key stays listed. `None`: it is confirmed.
    pub left: Option<(BackupState, String)>,
}

/// What has happened since the last step.
#[derive(Debug, Clone, Default)]
pub struct BackupNews {
    /// Since the Unix epoch.
    pub now_ms: u64,
    /// The revision at which this worker began. Its predecessor may have sent requests for the entries up to it.
    pub first_revision: u64,
    pub attempts: Vec<BackupAttempt>,
    pub problem: Option<String>,
    /// Whether to take a step that only moves the cursors a little.
    pub saves_cursors: bool,
}

impl BackupScope {
    /// Whether the backup is responsible for this row.
    pub fn covers(&self, key: &ObjectKey, row: &ObjectVersion) -> bool {
        // In a cloud drive, the delete of a client is a marker.
        let is_cache = row.remote_copy().is_some() || row.kind == VersionKind::Tombstone;
        key.as_str().starts_with(&self.prefix) && !if self.is_write_back { is_cache } else { is_bookkeeping(key) }
    }

    fn removal(&self, row: &ObjectVersion, cause: Cause) -> Option<BackupRemoval> {
        let removes_key = match row.kind {
            VersionKind::Object(_) => false,
            VersionKind::DeleteMarker => true,
            VersionKind::Tombstone => !self.has_versions,
        };
        let position = row.restored_at().unwrap_or_else(|| position_of(row));
        match cause {
            Cause::Client if removes_key => Some(BackupRemoval::Deleted(position)),
            Cause::Expiry if removes_key && Planted::BackupPassesExpiry.is_enabled() => {
                Some(BackupRemoval::Deleted(position))
            }
            Cause::Expiry if removes_key => Some(BackupRemoval::Expired(position)),
            _ => None,
        }
    }

    /// The keys to attempt now: up to `limit` of each state.
    ///
    /// # Errors
    /// `IndexError` when the store fails or a row is damaged.
    pub fn due(&self, kv: &dyn KvRead, now_ms: u64, limit: usize) -> Result<Vec<(ObjectKey, BackupEntry)>, IndexError> {
        let mut due = Vec::new();
        for state in [BackupState::Doubtful, BackupState::Failed] {
            // Retries leave room for new changes.
            due.extend(entries(kv, self.id, state, None, limit.div_ceil(4))?);
        }
        // A later time than any retry can have comes from a wrong clock.
        due.retain(|(_, entry)| !(now_ms + 1..=now_ms + RETRY_MS_MAX).contains(&entry.at_ms));
        due.extend(entries(kv, self.id, BackupState::Waiting, None, limit)?);
        Ok(due)
    }

    /// The next step; `None` if nothing has to change.
    ///
    /// # Errors
    /// `IndexError` when the store fails or a row is damaged.
    pub fn plan(&self, kv: &dyn KvRead, news: BackupNews) -> Result<Option<BackupStep>, IndexError> {
        let known = progress(kv, self.id)?.unwrap_or_default();
        let revision = known.revision.saturating_add(1);
        let progress = BackupProgress { revision, problem: news.problem.clone(), ..known.clone() };
        let mut plan = Plan { kv, scope: self, news: &news, progress, entries: BTreeMap::new() };
        plan.drop_missed()?;
        news.attempts.iter().try_for_each(|attempt| plan.end_attempt(attempt))?;
        plan.continue_comparison()?;
        plan.begin_due_comparison()?;
        let has_more = plan.has_room() && plan.follow_logs()?;
        let Plan { progress, entries, .. } = plan;
        let cursors = if has_more || news.saves_cursors { &known.cursors } else { &progress.cursors }.clone();
        let is_same = entries.is_empty() && progress == BackupProgress { revision, cursors, ..known };
        Ok((!is_same).then(|| BackupStep { progress, entries: entries.into_iter().collect() }))
    }
}

struct Plan<'p> {
    kv: &'p dyn KvRead,
    scope: &'p BackupScope,
    news: &'p BackupNews,
    progress: BackupProgress,
    entries: BTreeMap<ObjectKey, Option<BackupEntry>>,
}

impl Plan<'_> {
    fn has_room(&self) -> bool {
        let counts = self.progress.counts;
        counts[BackupState::Waiting as usize] + counts[BackupState::Failed as usize] < BACKLOG_MAX
    }

    fn entry(&self, key: &ObjectKey) -> Result<Option<BackupEntry>, IndexError> {
        if let Some(planned) = self.entries.get(key) {
            return Ok(planned.clone());
        }
        let mut stored: Option<BackupEntry> = read(self.kv, &keys::backup_entry(self.scope.id, key.as_str()))?;
        stored.iter_mut().for_each(|it| it.has_open_request |= it.revision <= self.news.first_revision);
        Ok(stored)
    }

    fn drop_missed(&mut self) -> Result<(), IndexError> {
        let count = self.progress.counts[BackupState::Missed as usize];
        let oldest = entries(self.kv, self.scope.id, BackupState::Missed, None, 1)?;
        if count > BACKLOG_MAX || oldest.iter().any(|(_, entry)| entry.at_ms <= self.scope.acknowledged_ms) {
            let mut page = entries(self.kv, self.scope.id, BackupState::Missed, None, PAGE_MAX)?;
            page.retain(|(_, entry)| count > BACKLOG_MAX || entry.at_ms <= self.scope.acknowledged_ms);
            self.entries.extend(page.into_iter().map(|(key, _)| (key, None)));
        }
        Ok(())
    }

    fn enqueue(
        &mut self,
        key: ObjectKey,
        row: &ObjectVersion,
        at_ms: u64,
        cause: Cause,
        follows_loss: bool,
    ) -> Result<(), IndexError> {
        let (removal, size) = (self.scope.removal(row, cause), size_of(row));
        let mut entry = self.entry(&key)?.unwrap_or(BackupEntry { at_ms, ..BackupEntry::default() });
        match entry.state {
            BackupState::Waiting => entry.at_ms = entry.at_ms.min(at_ms),
            BackupState::Failed => entry.at_ms = entry.at_ms.min(self.news.now_ms),
            _ => (entry.state, entry.at_ms) = (BackupState::Waiting, at_ms),
        }
        entry.follows_loss |= follows_loss;
        entry.removal = entry.removal.into_iter().chain(removal).max_by_key(|removal| removal.position());
        self.entries.insert(key, Some(BackupEntry { revision: self.progress.revision, size, ..entry }));
        Ok(())
    }

    fn end_attempt(&mut self, attempt: &BackupAttempt) -> Result<(), IndexError> {
        let Some(mut entry) = self.entry(&attempt.key)? else { return Ok(()) };
        let was_slow = matches!(attempt.left, Some((BackupState::Doubtful, _)));
        entry.has_open_request |= was_slow;
        let is_changed = entry.revision != attempt.entry.revision && !Planted::BackupMissesOverwrite.is_enabled();
        let is_doubtful = was_slow || (entry.has_open_request && entry.state != BackupState::Doubtful);
        let next = match attempt.left.clone().filter(|_| !was_slow) {
            Some((BackupState::Waiting | BackupState::Failed, _)) if Planted::BackupPassesFailure.is_enabled() => None,
            Some((BackupState::Waiting, _)) if entry.state == BackupState::Doubtful => {
                Some(BackupEntry { at_ms: self.news.now_ms + LATE_MS_MAX, ..entry })
            }
            Some((BackupState::Waiting, _)) => Some(BackupEntry { has_open_request: true, ..entry }),
            Some((state @ BackupState::Failed, reason)) => {
                let at_ms = self.news.now_ms + (1000 << entry.failures.min(16)).min(RETRY_MS_MAX);
                let failures = entry.failures.saturating_add(1);
                Some(BackupEntry { state, at_ms, failures, has_open_request: true, reason, ..entry })
            }
            _ if is_changed => Some(BackupEntry { state: BackupState::Waiting, at_ms: attempt.began_ms, ..entry }),
            None | Some((BackupState::Escaped, _)) if is_doubtful && !Planted::BackupTrustsTimeouts.is_enabled() => {
                let at_ms = self.news.now_ms + LATE_MS_MAX;
                Some(BackupEntry { state: BackupState::Doubtful, at_ms, failures: 0, follows_loss: false, ..entry })
            }
            Some((state @ BackupState::Missed, reason)) => {
                let at_ms = self.news.now_ms.max(self.scope.acknowledged_ms + 1);
                Some(BackupEntry { state, reason, at_ms, ..entry })
            }
            left => left.map(|(state, reason)| BackupEntry { state, reason, at_ms: 0, follows_loss: false, ..entry }),
        };
        self.entries.insert(attempt.key.clone(), next);
        Ok(())
    }

    /// Returns whether more entries follow.
    fn follow_logs(&mut self) -> Result<bool, IndexError> {
        let log = unread(self.kv, self.scope.own, self.scope.bucket, &self.progress.cursors)?;
        if log.has_gap && !Planted::BackupIgnoresGap.is_enabled() {
            self.compare(false, true); // the gap may hide fall-backs
            self.list_unknown_misses();
        }
        for change in log.changes.into_iter().filter(|change| self.scope.covers(&change.key, &change.row)) {
            self.enqueue(change.key, &change.row, change.at_ms, change.cause, change.follows_loss)?;
        }
        self.progress.cursors = log.through;
        Ok(log.more_from_ms.is_some())
    }

    /// A comparison can't find the objects that have expired, so one entry stands for all of them.
    fn list_unknown_misses(&mut self) {
        let Some(key) = UNKNOWN_MISSES.parse().ok().filter(|_| self.scope.has_rules) else { return };
        let reason = "the backup has lost its place in the log, so objects may have expired before they were copied";
        let at_ms = self.news.now_ms.max(self.scope.acknowledged_ms + 1);
        let entry = BackupEntry { state: BackupState::Missed, at_ms, reason: reason.to_owned(), ..Default::default() };
        self.entries.insert(key, Some(entry));
    }

    fn compare(&mut self, is_routine: bool, follows_loss: bool) {
        let follows_loss = follows_loss || self.progress.comparison.as_ref().is_some_and(|it| it.follows_loss);
        self.progress.comparison = Some(BackupComparison { is_routine, follows_loss, ..BackupComparison::default() });
    }

    fn begin_due_comparison(&mut self) -> Result<(), IndexError> {
        let (state, is_first) = (partition::state(self.kv)?, self.progress.revision == 1);
        let has_predecessor = self.scope.is_inherited || state.incarnation.0 > 0;
        if is_first && self.scope.is_inherited {
            // Only the logs show the deletes that the predecessor has not passed on.
            for origin in state.cursors.iter().map(|(origin, _)| origin).chain([self.scope.own]) {
                if let Some(last) = partition::trimmed(self.kv, origin)? {
                    self.progress.cursors.advance(origin, OriginCursor::from(last.position));
                }
            }
        } else if is_first {
            self.progress.cursors = state.cursors;
            let head = partition::log_head(self.kv, self.scope.own)?.position;
            self.progress.cursors.advance(self.scope.own, OriginCursor::from(head));
        }
        let is_routine_due = self.progress.comparison.is_none() && self.progress.next_comparison_ms <= self.news.now_ms;
        if is_first || self.progress.incarnation != state.incarnation {
            // The list of an earlier worker is gone, and some of its requests may still arrive.
            let pause_ms = if has_predecessor { LATE_MS_MAX } else { COMPARISON_INTERVAL_MS };
            self.progress.next_comparison_ms = self.news.now_ms + pause_ms;
            self.compare(false, has_predecessor);
            if !is_first || self.scope.is_inherited {
                self.list_unknown_misses();
            }
        } else if self.progress.requests != self.scope.requests {
            self.compare(false, false);
        } else if is_routine_due && !self.scope.is_write_back {
            self.progress.next_comparison_ms = self.news.now_ms + COMPARISON_INTERVAL_MS;
            self.compare(true, false);
        }
        (self.progress.incarnation, self.progress.requests) = (state.incarnation, self.scope.requests);
        Ok(())
    }

    fn continue_comparison(&mut self) -> Result<(), IndexError> {
        let Some(mut pass) = self.progress.comparison.clone() else { return Ok(()) };
        let (BackupScope { bucket, prefix, .. }, news) = (self.scope, self.news);
        let at_ms = if pass.is_routine { news.now_ms } else { 0 };
        if !self.has_room() || self.progress.counts[BackupState::Waiting as usize] >= PAGE_MAX as u64 {
            return Ok(());
        }
        let first = keys::objects_from(*bucket, prefix);
        let start = pass.after.as_ref().map_or(first.clone(), |key| keys::objects_after(*bucket, key.as_str()));
        let mut names = collect(self.kv, &start, &keys::successor(first), PAGE_MAX, |row, _| {
            keys::parse_object_name(row).map(|(_, key)| Some(key)).ok_or_else(|| IndexError::key(row))
        })?;
        let has_ended = names.len() < PAGE_MAX;
        names.dedup();
        for key in names {
            let row = versions::object_row(self.kv, *bucket, &key)?;
            if let Some(row) = row.filter(|row| self.scope.covers(&key, row)) {
                pass.passed = (pass.passed.0 + u64::from(row.kind.is_visible()), pass.passed.1 + size_of(&row));
                self.enqueue(key.clone(), &row, at_ms, Cause::of_row(&row), pass.follows_loss)?;
            }
            pass.after = Some(key);
        }
        self.progress.comparison = (!has_ended).then_some(pass);
        Ok(())
    }
}
