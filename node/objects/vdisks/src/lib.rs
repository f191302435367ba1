//! The administration of virtual disks (docs/design/virtual-disks.md). `descriptor` has the format and the decisions,
//! and is pure. `buckets` has the fences and the rows, and `vdisks` the operations. None checks permissions, and there
//! is no background work.
//!
//! Invariants: only the owning datacenter changes a descriptor, and only the one that it has read. Every operation can
//! be dropped at any point, and repeated at another node.

mod buckets;
mod descriptor;
mod vdisks;

pub use buckets::{VdiskBuckets, VdiskDescriptor};
pub use vdisks::Vdisks;
