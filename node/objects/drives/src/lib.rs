//! Cloud drives: buckets that show a bucket of a remote store, and cache its objects (docs/design/drives.md).
//!
//! `Drives` is the base of these buckets. It finds the state of a key, and has the workers that confirm and evict. A
//! backup writes the changes of clients back.

mod drives;

pub use drives::{DriveState, Drives};
