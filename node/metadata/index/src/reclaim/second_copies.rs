//! Holds back a row of the reclaim queue whose bytes are queued a second time, under a stamp that is not due yet.
//!
//! An expiry or an eviction queues a null version under the stamp of its log entry, to which no row leads. So `apply`
//! does not find that copy when it meets the version again:
//! - A concurrent change, such as a tag, queues the version under the old stamp of the derived row.
//! - A concurrent lock restores the version and leaves the copy queued. The version may be deleted again later.

use std::collections::BTreeSet;

use meridian_types::{NeedleKey, Timestamp, VolumeId};

use crate::error::IndexError;
use crate::ids::VersionId;
use crate::keys;
use crate::kv::KvRead;
use crate::objects::row::{ObjectVersion, is_derived};
use crate::reclaim::{ReclaimRow, Reclaimable};
use crate::record::{collect, decode};

/// The maximum number of rows that are searched. While more are not due, every row that may have a copy waits.
const ROWS_SEARCHED_MAX: usize = 50_000;

pub(crate) struct SecondCopies<'v> {
    kv: &'v dyn KvRead,
    /// Rows are due up to this time.
    through: Timestamp,
    /// Read on first use, because few rows can have a copy.
    waiting: Option<Waiting>,
}

/// The versions that are not due.
struct Waiting {
    first_needles: BTreeSet<(VolumeId, NeedleKey)>,
    is_complete: bool,
}

impl<'v> SecondCopies<'v> {
    pub(crate) fn new(kv: &'v dyn KvRead, through: Timestamp) -> Self {
        Self { kv, through, waiting: None }
    }

    /// Whether the due row `found` must wait for another row with the same bytes.
    pub(crate) fn hold(&mut self, found: &Reclaimable) -> Result<bool, IndexError> {
        let ReclaimRow::Version(ObjectVersion { version: VersionId::Null, stamp, .. }) = &found.row else {
            return Ok(false);
        };
        let Some(needle) = first_needle(&found.row) else { return Ok(false) };
        // An imported version is newer than the row that follows it, so it is queued under its own stamp.
        let has_old_stamp = is_derived(found.superseding) || found.superseding == *stamp;
        if !has_old_stamp && self.kv.get(&keys::guarded_nulls(found.bucket))?.is_none() {
            return Ok(false);
        }
        if self.waiting.is_none() {
            self.waiting = Some(self.read_waiting()?);
        }
        Ok(self.waiting.as_ref().is_some_and(|waiting| !waiting.is_complete || waiting.first_needles.contains(&needle)))
    }

    fn read_waiting(&self) -> Result<Waiting, IndexError> {
        let (start, end) = (keys::reclaim_behind(self.through), keys::successor(keys::RECLAIM.to_vec()));
        let rows = collect(self.kv, &start, &end, ROWS_SEARCHED_MAX + 1, |row, value| {
            Ok(Some(first_needle(&decode::<ReclaimRow>(row, value)?)))
        })?;
        let is_complete = rows.len() <= ROWS_SEARCHED_MAX;
        Ok(Waiting { first_needles: rows.into_iter().flatten().collect(), is_complete })
    }
}

fn first_needle(row: &ReclaimRow) -> Option<(VolumeId, NeedleKey)> {
    let ReclaimRow::Version(version) = row else { return None };
    version.chunks().first().map(|chunk| (chunk.fid.volume, chunk.fid.key))
}
