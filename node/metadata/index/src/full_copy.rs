//! Which rows a full copy brings to another datacenter. `partition::copy` has its progress.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::error::IndexError;
use crate::kv::{KvRead, Step};
use crate::partition::copy::{COPY_END, CopiedRow};
use crate::reclaim::ReclaimRow;
use crate::record::{decode, scan};
use crate::{TableRow, keys};

/// Which raft groups have a kind of row.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kept {
    Catalog,
    Partitions,
    Both,
}

/// The prefixes of the rows that are copied besides those of tables. All other rows are local to a datacenter, or are
/// derived from the copied rows.
const COPIED: &[(&[u8], Kept)] = &[
    (keys::MANDATES, Kept::Partitions),
    (keys::MOVED, Kept::Partitions),
    (keys::RENAMES, Kept::Partitions),
    (keys::BUCKETS, Kept::Catalog),
    (keys::BUCKET_NAMES, Kept::Catalog),
    (keys::WRITE_FREEZES, Kept::Both),
    (keys::HOLDS, Kept::Catalog),
    (keys::CONFLICTS, Kept::Both),
    (keys::OBJECTS, Kept::Partitions),
    (keys::RECLAIM, Kept::Partitions),
    (keys::TOMBSTONES, Kept::Partitions),
    (keys::CHANGES, Kept::Partitions),
    (keys::RETIRED, Kept::Partitions),
];

/// The prefixes of the rows that a copy of the catalog, or of another partition, may bring.
pub(crate) fn copied_prefixes(is_catalog: bool) -> impl Iterator<Item = &'static [u8]> {
    let other = if is_catalog { Kept::Partitions } else { Kept::Catalog };
    COPIED
        .iter()
        .filter(move |(_, kept)| *kept != other)
        .map(|(prefix, _)| *prefix)
        .chain(TableRow::PREFIXES.iter().copied().filter(move |_| is_catalog))
}

/// Returns the next rows to copy to another datacenter, starting after the key `after`. The result has as many rows as
/// fit into `size_max` bytes, but at least one row. The second value is the key of the last returned row, or `COPY_END`
/// if no more rows follow.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn copied_rows(kv: &dyn KvRead, after: &[u8], size_max: usize) -> Result<(Vec<CopiedRow>, Bytes), IndexError> {
    let (mut rows, mut size, mut is_full) = (Vec::new(), 0, false);
    let prefixes: BTreeSet<&[u8]> = copied_prefixes(true).chain(copied_prefixes(false)).collect();
    for prefix in prefixes.into_iter().filter(|prefix| after.get(..1) <= Some(*prefix)) {
        let end = keys::successor(prefix.to_vec());
        let start = if after.starts_with(prefix) { [after, &[0]].concat() } else { prefix.to_vec() };
        scan(kv, &start, &end, |key, value| {
            // Parts of uploads belong to one datacenter (upload-has-one-datacenter).
            if prefix == keys::RECLAIM && matches!(decode(key, value)?, ReclaimRow::Part { .. }) {
                return Ok(Step::Next);
            }
            if !rows.is_empty() && size + key.len() + value.len() > size_max {
                is_full = true;
                return Ok(Step::Stop);
            }
            size += key.len() + value.len();
            rows.push(CopiedRow { key: Bytes::copy_from_slice(key), value: Bytes::copy_from_slice(value) });
            Ok(Step::Next)
        })?;
        if is_full {
            break;
        }
    }
    let last = rows.last().map(|row| row.key.clone()).filter(|_| is_full);
    Ok((rows, last.unwrap_or_else(|| Bytes::from_static(COPY_END))))
}
