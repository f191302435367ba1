//! A bucket as a file system (FUSE), on top of the file layer. `meridian mount` runs it.

mod endpoints;
mod file_system;
mod inodes;
mod mounted;
mod renames;
mod session;

pub use endpoints::Endpoints;
pub use mounted::Mounted;
pub use session::{MountOptions, MountSession, Unmounted};
