//! Whether a partition has received the writes that a moment includes.

use std::collections::BTreeMap;

use meridian_replicator::LogEntry;
use meridian_types::{BucketId, DatacenterId, Timestamp};

use crate::error::IndexError;
use crate::kv::KvRead;
use crate::log::logged::version_in;
use crate::moment::Moment;
use crate::partition;

/// `omits_write` reads at most this many entries and bytes of each log.
const ENTRIES_SEARCHED_MAX: usize = 4096;

const BYTES_SEARCHED_MAX: usize = 4 << 20;

pub(crate) fn passed(kv: &dyn KvRead, own: DatacenterId) -> Result<BTreeMap<DatacenterId, Timestamp>, IndexError> {
    let others = partition::cursors(kv)?.into_iter().map(|cursor| (cursor.position.origin, cursor.applied_through));
    Ok(others.chain([(own, partition::state(kv)?.closed)]).collect())
}

/// Whether the partition has applied a write of the bucket that is stamped at or below the time of `moment`, and that
/// the moment does not include. In doubt, it has.
pub(crate) fn omits_write(kv: &dyn KvRead, bucket: BucketId, moment: &Moment) -> Result<bool, IndexError> {
    for (origin, included) in &moment.others {
        let last = partition::cursor(kv, *origin)?.position;
        let whole = partition::whole_through(kv, &last, *included)?;
        let count = partition::whole_through(kv, &last, moment.time)?.0.saturating_sub(whole.0) as usize;
        let limit = count.min(ENTRIES_SEARCHED_MAX);
        let entries = partition::log_entries(kv, *origin, last.incarnation, whole.next(), limit, BYTES_SEARCHED_MAX)?;
        let mut written = entries.iter().map(|entry| LogEntry::decode(entry).ok().and_then(version_in));
        if entries.len() < count || written.any(|version| version.is_none_or(|(of, ..)| of == bucket)) {
            return Ok(true);
        }
    }
    Ok(false)
}
