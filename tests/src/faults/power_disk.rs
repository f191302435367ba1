//! A disk whose power can be cut: an XFS file system on a loop device.
//!
//! A power cut is simulated by shutting down the file system without flushing its log. After that, nothing reaches the
//! device, and unsynced data is lost, including file names and lengths. The loss of a device's own write cache is not
//! simulated.
//!
//! Invariants: dropping a `PowerDisk` unmounts and detaches the disk, even during a panic. The exception is a disk on
//! which a process still has an open file.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow};
use tempfile::TempDir;

use crate::cluster::wait_until;
use crate::machine::{Lacking, run};

/// The image is sparse; XFS needs at least 300 MB.
const IMAGE_BYTES: u64 = 2 << 30;
/// How long to retry an unmount, because the kernel may keep the files of a dead process open for a moment.
const UNMOUNT_DEADLINE: Duration = Duration::from_secs(20);

/// An XFS file system on a loop device, whose power a test can cut and restore.
#[derive(Debug)]
pub struct PowerDisk {
    device: String,
    mount_point: PathBuf,
    mounted: bool,
    directory: TempDir,
}

impl PowerDisk {
    /// Creates and mounts an empty disk.
    ///
    /// # Errors
    /// This machine can't provide the disk: the test does not run as root, or a tool is missing. The error says which.
    pub fn create() -> Result<Self, Lacking> {
        if !rustix::process::geteuid().is_root() {
            return Err(Lacking("mounting needs root".to_owned()));
        }
        run("xfs_io", &["-V"])?;
        let lacking = |error: std::io::Error| Lacking(error.to_string());
        let directory = tempfile::tempdir().map_err(lacking)?;
        let (image, mount_point) = (directory.path().join("image"), directory.path().join("mount"));
        std::fs::create_dir(&mount_point).map_err(lacking)?;
        std::fs::File::create(&image).and_then(|file| file.set_len(IMAGE_BYTES)).map_err(lacking)?;
        run("mkfs.xfs", &["-q", text(&image)])?;
        let device = run("losetup", &["--find", "--show", text(&image)])?;
        let mut disk = Self { device, mount_point, mounted: false, directory };
        disk.mount()?;
        Ok(disk)
    }

    pub fn path(&self) -> &Path {
        &self.mount_point
    }

    /// A directory for logs. It is not on the disk, so its files survive a power cut.
    pub fn outside(&self) -> PathBuf {
        self.directory.path().join("outside")
    }

    fn mount(&mut self) -> Result<(), Lacking> {
        run("mount", &["-t", "xfs", &self.device, text(&self.mount_point)])?;
        self.mounted = true;
        Ok(())
    }

    /// Cuts the power: from now on every write and sync fails.
    pub fn cut(&self) -> Result<()> {
        run("xfs_io", &["-x", "-c", "shutdown", text(&self.mount_point)]).map_err(|error| anyhow!("{error}"))?;
        Ok(())
    }

    /// Restores the power: mounts what is on the device. The processes that used the disk must have ended.
    pub async fn restore(&mut self) -> Result<()> {
        wait_until("unmounting", UNMOUNT_DEADLINE, async || run("umount", &[text(&self.mount_point)]).is_ok()).await?;
        self.mounted = false;
        self.mount().map_err(|error| anyhow!("{error}"))
    }
}

impl Drop for PowerDisk {
    fn drop(&mut self) {
        let mount_point = text(&self.mount_point);
        let unmounted =
            !self.mounted || run("umount", &[mount_point]).is_ok() || run("umount", &["--lazy", mount_point]).is_ok();
        let detached = run("losetup", &["--detach", &self.device]);
        if !unmounted || detached.is_err() {
            eprintln!("could not clean up {} at {mount_point}: {detached:?}", self.device);
        }
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("temporary paths are text")
}
