//! The files of a volume: their layouts, and the code that reads and writes each of them. Nothing here knows an open
//! volume. The formats are in docs/formats/volume.md and docs/formats/volume-index.md.

pub(crate) mod ahead;
pub(crate) mod deletes;
pub(crate) mod encoder;
pub(crate) mod erasure;
pub(crate) mod file_header;
pub(crate) mod gap;
pub(crate) mod index;
pub(crate) mod journal;
pub(crate) mod needle;
pub(crate) mod packed_file;
pub(crate) mod scan;
pub(crate) mod segment;
pub(crate) mod sorted_index;
pub(crate) mod state;
pub(crate) mod window;
