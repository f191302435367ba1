//! The buckets in the catalog: their row, their names, their kinds, and the write freezes that block their writes.

pub(crate) mod forks;
pub(crate) mod kinds;
pub(crate) mod merge;
pub(crate) mod names;
pub(crate) mod operations;
pub(crate) mod owned;
pub(crate) mod row;
pub(crate) mod sets;
pub(crate) mod vdisks;
pub(crate) mod write_freezes;
