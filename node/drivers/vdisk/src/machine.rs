//! Connects a disk to the real machine: sockets, block devices and image files. The simulation runs none of this.

mod device;
mod disk_file;
mod image;
mod listener;
mod netlink;

pub use device::{Device, DeviceChoice};
pub use image::Image;
pub use listener::Listener;
