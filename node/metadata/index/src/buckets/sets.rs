//! The index of the catalog's buckets by owner and by setting, so that nothing has to read all of them.
//!
//! Invariant: the entries and their counts change in the write set of their bucket (`indexes-equal-rows`).

use std::collections::{BTreeMap, BTreeSet};

use meridian_types::BucketName;
use serde::{Deserialize, Serialize};

use crate::buckets::forks::names::named;
use crate::buckets::kinds::Having;
use crate::buckets::names::stored_bucket;
use crate::buckets::row::{BucketRow, StoredBucket};
use crate::error::IndexError;
use crate::keys::{self, KEY_END, join};
use crate::kv::{KvRead, Overlay, Step};
use crate::record::{collect, count, decode, scan};

/// The buckets of one account, or of all, that follow a name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketRange {
    /// The canonical id of the account.
    pub owner: Option<String>,
    pub prefix: String,
    pub after: Option<String>,
}

/// The numbers of the sets are on disk. A fork is stored under another name than clients see, so the two sets that are
/// read in order have no forks. The owner is empty in the sets of all accounts.
const COUNTS: u8 = 0;
const IN_ORDER: u8 = 1;
const FORKS: u8 = 2;
const HOMES: u8 = 3;
const LOCKS: u8 = 4;
const SET_ASIDE: u8 = 5;
const FIRST_DOCUMENT: u8 = 16;

fn set_of(setting: Having) -> u8 {
    match setting {
        Having::Document(kind) => FIRST_DOCUMENT + kind as u8,
        Having::Home => HOMES,
        Having::ObjectLock => LOCKS,
    }
}

/// The start of the entries of a set.
fn start_of(set: u8, owner: &str) -> Vec<u8> {
    join(keys::BUCKET_SETS, &[&[set], owner.as_bytes(), &[KEY_END]])
}

fn count_key(start: &[u8]) -> Vec<u8> {
    join(keys::BUCKET_SETS, &[&[COUNTS], &start[1..]])
}

/// The sets of a stored row, by their starts. A deleted drive stays in its set, because its rows are still evicted.
fn sets_of(row: &BucketRow) -> BTreeSet<Vec<u8>> {
    let settings = &row.settings;
    let documents = || settings.documents.keys().map(|kind| Having::Document(*kind));
    let kept = documents().filter(|setting| row.is_active() || *setting == Having::DRIVE);
    let mut sets: BTreeSet<_> = kept.map(|setting| start_of(set_of(setting), "")).collect();
    if row.is_active() {
        let listed = if documents().any(|setting| setting == Having::FORK) { FORKS } else { IN_ORDER };
        sets.extend([start_of(listed, ""), start_of(listed, &row.owner)]);
        sets.extend(settings.home.map(|_| start_of(HOMES, "")));
        sets.extend(settings.object_lock.map(|_| start_of(LOCKS, "")));
        sets.extend(row.is_set_aside().then(|| start_of(SET_ASIDE, "")));
    }
    sets
}

/// Updates the index when the stored row `row` replaces `before`.
pub(crate) fn index(view: &mut Overlay<'_>, before: Option<&BucketRow>, row: &BucketRow) -> Result<(), IndexError> {
    move_between(view, &row.name, &before.map(sets_of).unwrap_or_default(), &sets_of(row))
}

/// Updates the index when a stored row is removed.
pub(crate) fn unindex(view: &mut Overlay<'_>, row: &BucketRow) -> Result<(), IndexError> {
    move_between(view, &row.name, &sets_of(row), &BTreeSet::new())
}

fn move_between(
    view: &mut Overlay<'_>,
    name: &BucketName,
    left: &BTreeSet<Vec<u8>>,
    joined: &BTreeSet<Vec<u8>>,
) -> Result<(), IndexError> {
    for start in left.symmetric_difference(joined) {
        let (entry, is_member) = (join(start, &[name.as_str().as_bytes()]), joined.contains(start));
        // The correction of a damaged row finds its entries, but not the row that they were made from.
        if view.get(&entry)?.is_some() == is_member {
            continue;
        }
        let known = count(view, &count_key(start))?.unwrap_or(0);
        match if is_member { known + 1 } else { known.saturating_sub(1) } {
            0 => view.delete(count_key(start)),
            count => view.put(count_key(start), count.to_be_bytes().to_vec()),
        }
        if is_member { view.put(entry, Vec::new()) } else { view.delete(entry) }
    }
    Ok(())
}

/// Up to `limit` stored rows of a set whose names begin with `prefix`, and follow `after`.
fn members(
    kv: &dyn KvRead,
    start: &[u8],
    (prefix, after): (&str, Option<&str>),
    limit: usize,
) -> Result<Vec<BucketRow>, IndexError> {
    let first = join(start, &[prefix.as_bytes()]);
    let behind = after.map(|after| join(start, &[after.as_bytes(), &[0]])).unwrap_or_default();
    let (from, end) = (behind.max(first.clone()), keys::successor(first));
    if from >= end {
        return Ok(Vec::new());
    }
    collect(kv, &from, &end, limit, |entry, _| {
        let name = std::str::from_utf8(&entry[start.len()..]).ok().and_then(|name| name.parse::<BucketName>().ok());
        let stored = stored_bucket(kv, &name.ok_or_else(|| IndexError::key(entry))?)?;
        Ok(stored.map(|stored| stored.row).filter(|row| sets_of(row).contains(start)))
    })
}

/// The stored rows with a setting. Only those of drives may be deleted.
pub(crate) fn stored_with(kv: &dyn KvRead, setting: Having) -> Result<Vec<BucketRow>, IndexError> {
    members(kv, &start_of(set_of(setting), ""), ("", None), usize::MAX)
}

/// The first `limit` active buckets that are set aside.
pub(crate) fn set_aside(kv: &dyn KvRead, limit: usize) -> Result<Vec<BucketRow>, IndexError> {
    members(kv, &start_of(SET_ASIDE, ""), ("", None), limit)
}

/// The active buckets that have any of these settings, sorted by name.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn buckets_with(kv: &dyn KvRead, settings: &[Having]) -> Result<Vec<BucketRow>, IndexError> {
    let mut found = BTreeMap::new();
    for setting in settings {
        for row in stored_with(kv, *setting)?.into_iter().filter(BucketRow::is_active) {
            let row = named(kv, row)?;
            found.insert(row.name.clone(), row);
        }
    }
    Ok(found.into_values().collect())
}

/// The first `limit` active buckets of a range, sorted by name. Reads these, and all forks of the range's owner.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn buckets_in(kv: &dyn KvRead, range: &BucketRange, limit: usize) -> Result<Vec<BucketRow>, IndexError> {
    let BucketRange { owner, prefix, after } = range;
    if owner.as_ref().is_some_and(|owner| owner.is_empty() || owner.contains('\0')) {
        return Ok(Vec::new());
    }
    let (owner, after) = (owner.as_deref().unwrap_or_default(), after.as_deref());
    let mut rows = members(kv, &start_of(IN_ORDER, owner), (prefix, after), limit)?;
    for fork in members(kv, &start_of(FORKS, owner), ("", None), usize::MAX)? {
        let fork = named(kv, fork)?;
        let name = fork.name.as_str();
        if name.starts_with(prefix) && after < Some(name) {
            rows.push(fork);
        }
    }
    rows.sort_by(|one, other| one.name.cmp(&other.name));
    rows.truncate(limit);
    Ok(rows)
}

/// The number of active buckets, forks and disks of an account, or of all.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn bucket_count(kv: &dyn KvRead, owner: Option<&str>) -> Result<u64, IndexError> {
    Ok(size_of(kv, IN_ORDER, owner.unwrap_or_default())? + size_of(kv, FORKS, owner.unwrap_or_default())?)
}

pub(crate) fn count_with(kv: &dyn KvRead, setting: Having) -> Result<u64, IndexError> {
    size_of(kv, set_of(setting), "")
}

fn size_of(kv: &dyn KvRead, set: u8, owner: &str) -> Result<u64, IndexError> {
    Ok(count(kv, &count_key(&start_of(set, owner)))?.unwrap_or(0))
}

/// Writes the index of all buckets in `kv` to `view`.
pub(crate) fn rebuild(kv: &dyn KvRead, view: &mut Overlay<'_>) -> Result<(), IndexError> {
    scan(kv, keys::BUCKETS, &keys::successor(keys::BUCKETS.to_vec()), |key, value| {
        index(view, None, &decode::<StoredBucket>(key, value)?.row).map(|()| Step::Next)
    })
}
