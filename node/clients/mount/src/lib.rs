//! A bucket as a file system (FUSE), on top of the file layer. `meridian mount` runs it.

mod file_system;
mod inodes;
mod mounted;
mod renames;

pub use file_system::FileSystem;
pub use mounted::Mounted;
