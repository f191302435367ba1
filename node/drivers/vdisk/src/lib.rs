//! Virtual disks: a log of objects in a bucket, served over NBD.

mod admin;
mod bucket;
mod engine;
mod host;
mod machine;
mod nbd;
mod store;

pub use admin::Admin;
pub use bucket::{BucketStore, Nodes};
pub use engine::{Disk, DiskConfig, DiskError, Extent, Figures, Tuning, testing};
pub use host::{Attached, Follower, Host, HostError};
pub use machine::{Device, DeviceChoice, Image, Listener};
pub use nbd::Export;
pub use store::{Page, Store, StoreError};
