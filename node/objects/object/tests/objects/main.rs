//! Tests object operations on the real raft groups, volumes and partitions of one node. All tests share one binary,
//! because each test binary takes a minute to compile.

mod blob;
mod buckets;
mod encryption;
mod homes;
mod imports;
mod left_write_freezes;
mod list;
mod loss_budgets;
mod multipart;
mod put_get;
mod quotas;
mod renames;
mod slow;
mod stack;
mod versions;
