//! The commands that run where storage is used: virtual disks, NFS and Kubernetes.

pub mod csi;
pub mod nfs;
#[cfg(feature = "operator")]
pub mod operator;
pub mod vdisk;
