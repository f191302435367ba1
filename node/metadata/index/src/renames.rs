//! Renames of objects: the prepared moves of their chunks, and their old names.

pub(crate) mod moves;
pub(crate) mod old_names;
pub(crate) mod operations;
