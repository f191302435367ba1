//! Reads of all rows that have chunks, also those of history.

pub(crate) mod needle_owners;
pub(crate) mod object_chunks;
pub(crate) mod sealed_keys;
