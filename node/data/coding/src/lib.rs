//! Stores the bytes of sealed volumes as the segments of an erasure code, on disks or in a tier, and reads them again
//! (docs/design/erasure-codes.md, docs/design/tiers.md).
//!
//! The code itself and the files are in `meridian-volume`. `meridian-maintenance` decides what is built. This crate
//! reaches other nodes only through [`Nodes`], and other datacenters through [`LayoutContext`].

mod layouts;
mod nodes;

pub use layouts::{LayoutContext, Layouts, REMOTE_PART_SIZE, SEGMENT_CALL_SIZE_MAX};
pub use nodes::{Nodes, SegmentRefusal};
