//! The background work that keeps a node's data small and intact:
//!
//! - `reclaim` deletes the bytes of overwritten and deleted objects, and trims the logs.
//! - `unused_needles` deletes the bytes of failed writes and of expired blobs.
//! - `scrub` reads all volumes again to find damage, and repairs it.
//! - `comparison` compares rows and needles with their copies in other datacenters.
//! - `disks` watches, drains and balances the data disks, and takes over those of former nodes.
//! - `layouts` converts volumes to erasure codes and back, and rebuilds segments.
//! - `bucket_codes` finds the volumes that a changed replica code of a bucket applies to.
//! - `repair` shows the operator all of this work, and the copying of lost replicas.
//!
//! Invariant: replication does not depend on this crate. This crate asks replication what every datacenter has before
//! it deletes anything (reclaim-after-all-members).

mod bucket_codes;
mod comparison;
mod disks;
mod driver;
mod health;
mod layouts;
mod lost_volumes;
mod needle_objects;
mod reclaim;
mod repair;
mod scrub;
mod unused_needles;

pub use comparison::{CompareConfig, ComparisonService, Comparisons};
pub use disks::takeover::take_over_disk;
pub use disks::{DiskRefusal, Disks, check_disk_tag, is_disk_full};
pub use driver::{Maintenance, MaintenanceConfig};
pub use health::{CheckKind, HealthLog, Survey, Surveys};
pub use layouts::{Conversions, tier_estimate};
pub use reclaim::ReclaimFigures;
pub use repair::Repair;
pub use scrub::{Scrub, VerifyConfig};
