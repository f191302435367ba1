//! Truncates ("cuts") the replication logs once they exceed `log.retain_bytes`, even though an unreachable datacenter
//! still needs them.
//!
//! When that datacenter returns, it makes a full copy of the partitions (`full_copy`). Tombstones are kept until that
//! datacenter has received them (trim-the-released). A cut never removes entries that a responding member still needs,
//! even if that member is slow. Otherwise the member would have to make a full copy, which would leave it even further
//! behind. Also, a member that is copying a partition needs the log entries that follow the copied rows. Without these
//! entries, the member would have to repeat the copy again and again.
//!
//! Invariant: a log is cut only while a member does not respond, and only up to what all responding members have
//! applied; each partition may keep an equal share of `log.retain_bytes`, for all its logs together.

use meridian_index::queries;
use meridian_replication::{in_words, kept_log};
use meridian_replicator::OriginCursor;
use meridian_types::{LogPosition, PartitionId, Sequence};

use crate::reclaim::Reclaim;

/// A cut shrinks a log to this percentage of the partition's share of `log.retain_bytes`. The margin prevents another
/// cut immediately afterwards.
const LEFT_PERCENT: u64 = 85;
/// The maximum number of cut commands for one log in one round.
const CUTS_IN_ROUND_MAX: usize = 16;

/// The size to which the largest logs of a partition must shrink, so that all its logs together fit `share`. The room
/// that small logs leave goes to the large ones. `u64::MAX` if the logs fit as they are.
fn log_size_max(mut sizes: Vec<u64>, mut share: u64) -> u64 {
    sizes.sort_unstable();
    for (position, size) in sizes.iter().enumerate() {
        let even = share / (sizes.len() - position) as u64;
        if *size > even {
            return even;
        }
        share -= size;
    }
    u64::MAX
}

/// The last entry to cut from a log that has `count` entries and a size of `bytes`; `None` if the log is no larger than
/// `share`.
fn cut_through(head: &LogPosition, count: u64, bytes: u64, share: u64) -> Option<OriginCursor> {
    if bytes <= share || count < 2 {
        return None;
    }
    let left = u128::from(count) * u128::from(share) * u128::from(LEFT_PERCENT) / 100 / u128::from(bytes);
    let left = u64::try_from(left).unwrap_or(u64::MAX).clamp(1, count - 1);
    Some(OriginCursor { incarnation: head.incarnation, sequence: Sequence(head.sequence.0.saturating_sub(left)) })
}

/// Cuts the logs of a partition that this node leads, if the logs are too large and a member is away.
pub(crate) async fn cut(reclaim: &Reclaim, partition: PartitionId) -> Result<(), String> {
    let members = reclaim.peers.sources().ids();
    let present = reclaim.stable.present(&members);
    if present.len() == members.len() {
        return Ok(());
    }
    let share = reclaim.local.config.limits.log_retain_bytes / (u64::from(reclaim.local.meta.partition_count()) + 1);
    let mut due = Vec::new();
    {
        let view = reclaim.local.meta.local_view(partition).map_err(in_words)?;
        let own = queries::log_head(&view, reclaim.local.own()).map_err(in_words)?.position;
        let others = queries::cursors(&view).map_err(in_words)?.into_iter().map(|cursor| cursor.position);
        let heads = others.filter(|head| head.origin != own.origin).chain([own]);
        let logs = heads.map(|head| kept_log(&view, &head).map(|(bytes, _)| (head, bytes)));
        let logs: Vec<(LogPosition, u64)> = logs.collect::<Result<_, _>>().map_err(in_words)?;
        let size_max = log_size_max(logs.iter().map(|(_, bytes)| *bytes).collect(), share);
        for (head, bytes) in logs {
            let oldest = queries::oldest_kept(&view, head.origin).map_err(in_words)?;
            let count = (head.sequence.0 + 1).saturating_sub(oldest.0);
            let Some(through) = cut_through(&head, count, bytes, size_max) else { continue };
            // The entry at `through` is not found if it belongs to an earlier incarnation of the log. (A datacenter
            // starts a new incarnation after its disks were lost or restored.) In that case, use the stamp of the log's
            // last entry as an upper bound for the stamp of the entry at `through`.
            let stamp_at = |at| queries::entry_stamp_at(&view, head.origin, at).map_err(in_words);
            let stamp = match stamp_at(through)? {
                None => stamp_at(OriginCursor::from(head))?,
                found => found,
            };
            let applied = reclaim.stable.applied_by(&present, head.origin);
            if stamp.is_some_and(|stamp| stamp.timestamp <= applied) {
                due.push((head.origin, through, bytes));
            }
        }
    }
    for (origin, through, bytes) in due {
        tracing::warn!(%partition, %origin, bytes, share, "a log is cut; absent members will need a full copy");
        for _ in 0..CUTS_IN_ROUND_MAX {
            if !reclaim.local.meta.cut_log(partition, origin, through).await.map_err(in_words)? {
                break;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use meridian_types::DatacenterId;
    use meridian_types::{EntryHash, Incarnation};

    use super::*;

    fn dc(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    #[test]
    fn a_cut_shrinks_a_log_below_its_share_but_keeps_at_least_one_entry() {
        let head = LogPosition {
            origin: dc(1),
            incarnation: Incarnation(2),
            sequence: Sequence(1000),
            hash: EntryHash::START,
        };
        let through = |count, bytes, share| cut_through(&head, count, bytes, share).map(|through| through.sequence.0);
        assert_eq!(through(1000, 100, 100), None);
        assert_eq!(through(1000, 1000, 100), Some(1000 - 85));
        assert_eq!(through(1000, 1 << 40, 1), Some(999));
        assert_eq!(through(1, 1 << 40, 1), None);
    }

    #[test]
    fn the_logs_of_a_partition_share_one_limit() {
        assert_eq!(log_size_max(vec![30, 30, 40], 100), u64::MAX);
        assert_eq!(log_size_max(vec![90, 90, 90], 100), 33, "each log fits alone, but their sum does not");
        assert_eq!(log_size_max(vec![500, 0, 10], 100), 90);
        assert_eq!(log_size_max(vec![60, 20, 45], 100), 40);
    }
}
