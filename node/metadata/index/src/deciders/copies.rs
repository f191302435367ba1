//! Finds the late writes among the rows of a full copy (`late-decisions-never-apply`).

use meridian_types::Planted;

use crate::deciders::mandate;
use crate::deciders::takeovers::LateWrite;
use crate::error::IndexError;
use crate::keys;
use crate::kv::KvRead;
use crate::objects::row::ObjectVersion;
use crate::partition::copy::CopiedRow;

/// The copied rows that must be made to lose before they are merged. Damaged ones are left to the merge.
///
/// # Errors
/// `IndexError` when the store fails or a local row is damaged.
pub fn late_rows(kv: &dyn KvRead, rows: &[CopiedRow]) -> Result<Vec<LateWrite>, IndexError> {
    let (mut late, mut last) = (Vec::new(), None);
    let is_version = |row: &&CopiedRow| row.key.starts_with(keys::OBJECTS) || row.key.starts_with(keys::TOMBSTONES);
    for copied in rows.iter().filter(is_version).filter(|_| !Planted::CopiedLateDecisionApplies.is_enabled()) {
        let Some((bucket, key)) = keys::parse_object_name(&keys::object_of_tombstone(&copied.key)) else { continue };
        if last.as_ref().is_none_or(|(known, _)| *known != bucket) {
            last = Some((bucket, mandate(kv, bucket)?.and_then(|mandate| mandate.takeover)));
        }
        if let Some((_, Some(takeover))) = &last
            && let Ok(row) = ObjectVersion::decode(&copied.value)
            && let Some(origin) = row.decided_in
            // A derived row has its position among its cursors.
            && let position = row.origin.max(row.cursors.get(origin))
            && takeover.holds_back(origin, position, &row.cursors)
        {
            let logged = row.stamp.timestamp;
            late.push(LateWrite::new((bucket, key), row, logged, position));
        }
    }
    Ok(late)
}
