//! The reads that other crates make of a partition on this node. Each takes a view that must not change during the
//! call; the caller uses raft's read index to ensure that the view is recent enough. `query` has those that can be sent
//! to another node.

pub use crate::apply::stable::is_stable_due;
pub use crate::buckets::names::{bucket, bucket_by_id};
pub use crate::buckets::sets::{bucket_count, buckets_in, buckets_with};
pub use crate::buckets::write_freezes::{is_deleted, is_frozen, open_write_freezes};
pub use crate::conflicts::{conflicts, kept_loser};
pub use crate::deciders::copies::late_rows;
pub use crate::events::progress::event_progress;
pub use crate::full_copy::copied_rows;
pub use crate::history::garbage::{Collections, GarbageCollector, retirement, waiting_buckets};
pub use crate::objects::list::list;
pub use crate::objects::version_list::list_versions;
pub use crate::objects::versions::{object, object_row, version_row};
pub use crate::partition::copy::{copied_logs, copy_row};
pub use crate::partition::{
    cursor, cursors, entry_hash_at, entry_stamp_at, horizon, log_entries, log_head, oldest_kept, stable, state,
    whole_through,
};
pub use crate::reclaim::{reclaimable_after, released, removed_ranges, superseded_after, trimmable, trimmed_count};
pub use crate::recount::wrong_index;
pub use crate::renames::moves::prepared_moves;
pub use crate::renames::old_names::{old_names, open_renames, removed_at, removed_names};
pub use crate::scans::visit_chunks;
pub use crate::tables::datacenters::{datacenter, datacenters};
pub use crate::tables::members::{all_members, user, user_changes};
pub use crate::tables::user_fields::{user_by_email, user_by_id, users_in};
pub use crate::tables::views::view_of;
pub use crate::uploads::{buckets_with_uploads, uploads};
pub use crate::usage::lifecycle::lifecycle_mark;
pub use crate::usage::{UsageRow, bucket_usage, usage, usage_row};
