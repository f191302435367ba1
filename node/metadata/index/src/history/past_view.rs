//! A view that shows the object rows of one bucket as of a moment, so that the code for live reads can read the past.
//!
//! Invariant: a scan passes on the seeks of its visitor, so a listing reads nothing behind a delimiter.

use std::collections::VecDeque;

use bytes::Bytes;
use meridian_types::{BucketId, Stamp, decode_front};

use crate::error::IndexError;
use crate::history::fold::{Fold, counts, shown};
use crate::history::{has_changes, has_head, history_state, is_merging_rows, row_keys};
use crate::keys;
use crate::kv::{KvError, KvRead, Step, Visit};
use crate::moment::Moment;
use crate::objects::row::{ObjectVersion, VersionKind};
use crate::partition::stable;
use crate::record::{Row, scan};

/// A scan steps over this many changes of a row before it seeks, which costs about as much.
const STEPS_MAX: usize = 12;
/// The bounds for the bytes of live rows that a scan reads ahead. It doubles the amount while it uses them.
const AHEAD_BYTES_MIN: usize = 512;
const AHEAD_BYTES_MAX: usize = 64 << 10;

/// All rows other than the bucket's objects and tombstones are those of the present.
pub struct PastView<'v> {
    kv: &'v dyn KvRead,
    bucket: BucketId,
    moment: &'v Moment,
}

impl<'v> PastView<'v> {
    /// # Errors
    /// `IndexError::NoHistory` while a full copy merges rows, or while a provisional change of the copy's source may
    /// falsify the moment.
    pub fn new(kv: &'v dyn KvRead, bucket: BucketId, moment: &'v Moment) -> Result<Self, IndexError> {
        if is_merging_rows(kv)? {
            return Err(IndexError::NoHistory("it is being copied from another datacenter; try again later"));
        }
        let guessed = history_state(kv)?.guessed;
        if moment.earliest() < guessed && stable(kv)?.meta < guessed {
            return Err(IndexError::NoHistory("after its copy, it needs the logs of all datacenters; try again later"));
        }
        Ok(Self { kv, bucket, moment })
    }

    fn covers(&self, row: &[u8]) -> bool {
        matches!(row.get(..1), Some(keys::OBJECTS | keys::TOMBSTONES)) && keys::parse_bucket(row) == Some(self.bucket)
    }

    pub(crate) fn has_guarded_nulls(&self) -> Result<bool, KvError> {
        Ok(self.kv.get(&keys::guarded_nulls(self.bucket))?.is_some())
    }

    /// Whether the moment shows a live row that has no changes.
    fn shows(&self, row: &[u8], value: &[u8]) -> Result<bool, IndexError> {
        let stamp = decode_front::<Stamp>(ObjectVersion::KIND, value);
        stamp.map(|stamp| counts(self.moment, stamp, stamp)).map_err(|error| IndexError::row(row, error))
    }

    fn row(&self, row: &[u8]) -> Result<Option<Bytes>, IndexError> {
        if has_head(self.kv, row)? {
            let shown = shown(self.kv, row, self.moment, self.has_guarded_nulls()?)?;
            if shown.is_some() || has_changes(self.kv, row)? {
                return Ok(shown.and_then(|version| stored_at(row, &version)).map(Bytes::from));
            }
        }
        let Some(value) = self.kv.get(row)? else { return Ok(None) };
        Ok(self.shows(row, &value)?.then_some(value))
    }

    fn rows(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), IndexError> {
        let (prefix, has_guarded_nulls, latest) = (&start[..1], self.has_guarded_nulls()?, self.moment.latest());
        let (from, ahead) = (start.to_vec(), VecDeque::new());
        let mut out = Output { view: self, visit, from, end, ahead, ahead_bytes: AHEAD_BYTES_MIN, has_more: true };
        let as_change = |row: &[u8]| match row.starts_with(prefix) {
            true => row_keys::with_prefix(keys::CHANGES, row),
            false => keys::successor(keys::CHANGES.to_vec()),
        };
        let (mut current, mut steps, mut has_ended) = (None::<(Vec<u8>, Fold<'_>)>, 0, false);
        scan(self.kv, &as_change(start), &as_change(end), |row_key, value| {
            let (slot, logged) = row_keys::parse_change(row_key).ok_or_else(|| IndexError::key(row_key))?;
            if current.as_ref().is_some_and(|(row, _)| row[1..] != slot[1..])
                && let Some((row, fold)) = current.take()
            {
                out.changed(&row, fold);
            }
            let (row, fold) = match &mut current {
                Some(current) => current,
                None => {
                    let row = row_keys::with_prefix(prefix, slot);
                    out.live_before(&row)?;
                    if out.from.as_slice() >= end {
                        return Ok(Step::Stop);
                    }
                    if row < out.from {
                        return Ok(Step::Seek(as_change(&out.from).max(row_keys::changes(&row).1)));
                    }
                    (steps, has_ended) = (0, false);
                    current.insert((row, Fold::of_row(self.moment, slot, has_guarded_nulls)))
                }
            };
            steps += 1;
            has_ended = has_ended || fold.ends_before(logged);
            if has_ended {
                return Ok(if steps > STEPS_MAX { Step::Seek(row_keys::changes(row).1) } else { Step::Next });
            }
            if logged.timestamp > latest && steps > STEPS_MAX {
                return Ok(Step::Seek(row_keys::changes_through(row, latest)));
            }
            fold.add_stored(logged, row_key, value).map(|()| Step::Next)
        })?;
        if let Some((row, fold)) = current {
            out.changed(&row, fold);
        }
        out.live_before(end)
    }
}

/// The value under `row`. Tombstones have their own range.
fn stored_at(row: &[u8], version: &ObjectVersion) -> Option<Vec<u8>> {
    (row.starts_with(keys::OBJECTS) != (version.kind == VersionKind::Tombstone)).then(|| version.encode())
}

/// Merges the live rows into a scan of the changes.
struct Output<'s, 'f> {
    view: &'s PastView<'s>,
    visit: &'s mut Visit<'f>,
    /// The visitor wants the rows in `[from, end)`.
    from: Vec<u8>,
    end: &'s [u8],
    ahead: VecDeque<(Vec<u8>, Vec<u8>)>,
    ahead_bytes: usize,
    /// Whether live rows may follow those in `ahead`.
    has_more: bool,
}

impl Output<'_, '_> {
    fn pass(&mut self, row: &[u8], value: Option<&[u8]>) {
        self.from.clear();
        self.from.extend(row.iter().chain(&[0]));
        match value.map(|value| (self.visit)(row, value)) {
            Some(Step::Stop) => self.from = self.end.to_vec(),
            Some(Step::Seek(target)) if target > self.from => {
                let is_far = self.ahead.back().is_some_and(|(last, _)| *last < target);
                (self.from, self.ahead_bytes) = (target, if is_far { AHEAD_BYTES_MIN } else { self.ahead_bytes });
            }
            _ => {}
        }
    }

    fn changed(&mut self, row: &[u8], fold: Fold<'_>) {
        self.pass(row, fold.finish().and_then(|shown| stored_at(row, &shown.version)).as_deref());
    }

    /// Visits the live rows before `bound`. They have no changes.
    fn live_before(&mut self, bound: &[u8]) -> Result<(), IndexError> {
        while self.from.as_slice() < bound {
            if self.ahead.is_empty() && self.has_more {
                let mut bytes = 0;
                self.view.kv.scan(&self.from, self.end, &mut |row, value| {
                    self.ahead.push_back((row.to_vec(), value.to_vec()));
                    bytes += row.len() + value.len();
                    if bytes < self.ahead_bytes { Step::Next } else { Step::Stop }
                })?;
                self.has_more = bytes >= self.ahead_bytes;
                self.ahead_bytes = AHEAD_BYTES_MAX.min(self.ahead_bytes * 2);
            }
            let Some((row, value)) = self.ahead.pop_front_if(|(row, _)| row.as_slice() < bound) else { break };
            if row >= self.from {
                let is_shown = self.view.shows(&row, &value)?;
                self.pass(&row, is_shown.then_some(&value));
            }
        }
        Ok(())
    }
}

impl KvRead for PastView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        if self.covers(key) { self.row(key).map_err(|error| KvError(error.to_string())) } else { self.kv.get(key) }
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
        match self.covers(start) && start < end {
            true => self.rows(start, end, visit).map_err(|error| KvError(error.to_string())),
            false => self.kv.scan(start, end, visit),
        }
    }

    fn scan_reverse(&self, _: &[u8], _: &[u8], _: &mut Visit<'_>) -> Result<(), KvError> {
        Err(KvError("the past can only be read in ascending order".to_owned()))
    }
}
