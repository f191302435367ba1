//! The versions of objects: their row, how two rows merge, the operations that change them, and their listings.

pub(crate) mod attributes;
pub(crate) mod chunks;
pub(crate) mod derived;
pub(crate) mod encryption;
pub(crate) mod etag;
pub(crate) mod imports;
pub(crate) mod layers;
pub(crate) mod list;
pub(crate) mod listed;
pub(crate) mod locks;
pub(crate) mod merge;
pub(crate) mod operations;
pub(crate) mod row;
pub(crate) mod transition;
pub(crate) mod version_list;
pub(crate) mod versions;
