//! Recomputes every index and count of a partition from its rows (`indexes-equal-rows`). This reads all rows, so it is
//! meant only for tests and the simulation.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::buckets::sets;
use crate::error::IndexError;
use crate::history::row_keys;
use crate::kv::{KvRead, Overlay, Step};
use crate::objects::row::ObjectVersion;
use crate::record::{collect, decode, scan};
use crate::tables::table::Table;
use crate::tables::users::UserRow;
use crate::usage::{Usage, miscounted, usage, usage_row};
use crate::{keys, partition};

const CATALOG_INDEXES: [&[u8]; 5] =
    [keys::BUCKET_SETS, keys::ACCESS_KEYS, keys::MEMBERS, keys::USER_FIELDS, keys::ACCOUNT_TOTALS];

/// Describes the first index or count that does not match the rows.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn wrong_index(kv: &dyn KvRead) -> Result<Option<String>, IndexError> {
    if let Some((bucket, counts, rows)) = miscounted(kv)? {
        return Ok(Some(format!("the usage of {bucket:?} is {counts:?}, but its rows have {rows:?}")));
    }
    let (total, sum) =
        (partition::state(kv)?.usage, usage(kv)?.into_values().fold(Usage::default(), |sum, it| sum + it));
    if total != sum {
        return Ok(Some(format!("the total usage is {total:?}, but the buckets have {sum:?}")));
    }
    Ok(row_above_its_bound(kv)?.or(wrong_catalog_index(kv)?))
}

fn row_above_its_bound(kv: &dyn KvRead) -> Result<Option<String>, IndexError> {
    let (start, end) = row_keys::under(keys::OBJECTS.to_vec());
    let mut found = collect(kv, &start, &end, 1, |row, value| {
        let (bucket, key) = keys::parse_object_name(row).ok_or_else(|| IndexError::key(row))?;
        let (stamp, known) = (decode::<ObjectVersion>(row, value)?.stamp, usage_row(kv, bucket)?.unwrap_or_default());
        let has_history = kv.get(&row_keys::head(bucket, key.as_str()))?.is_some();
        let bound = if has_history { known.newest } else { known.standing };
        Ok((stamp.timestamp > bound).then(|| format!("{key} is stamped {stamp:?}, after the bounds in {known:?}")))
    })?;
    Ok(found.pop())
}

fn wrong_catalog_index(kv: &dyn KvRead) -> Result<Option<String>, IndexError> {
    let mut rebuilt = Overlay::new(kv);
    let stored = entries(kv)?;
    stored.keys().for_each(|key| rebuilt.delete(key.clone()));
    sets::rebuild(kv, &mut rebuilt)?;
    UserRow::all(kv)?.iter().try_for_each(|row| row.index(None, &mut rebuilt))?;
    let expected = entries(&rebuilt)?;
    let wrong = stored.keys().chain(expected.keys()).find(|key| stored.get(*key) != expected.get(*key));
    Ok(wrong.map(|key| format!("{} is {:?} instead of {:?}", key.escape_ascii(), stored.get(key), expected.get(key))))
}

fn entries(kv: &dyn KvRead) -> Result<BTreeMap<Vec<u8>, Bytes>, IndexError> {
    let mut found = BTreeMap::new();
    for (start, end) in CATALOG_INDEXES.map(|prefix| row_keys::under(prefix.to_vec())) {
        scan(kv, &start, &end, |key, value| {
            found.insert(key.to_vec(), Bytes::copy_from_slice(value));
            Ok(Step::Next)
        })?;
    }
    Ok(found)
}
