//! What the loss of a datacenter does to the rows: the writes that were lost with it, and how they are reverted.

pub(crate) mod lost_renames;
pub(crate) mod lost_versions;
pub(crate) mod lost_writes;
pub(crate) mod operations;
