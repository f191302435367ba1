//! The commands for data disks. `commands/disks.rs` implements them.

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum DiskCommand {
    /// List the disks of a datacenter. The exit code is 1 if a disk has failed or predicts its failure, or if a node
    /// does not report. Otherwise it is 0.
    List,
    /// Add an empty directory as a disk, use a failed disk again, or change the type or the device of a disk.
    Add {
        #[command(flatten)]
        disk: DiskName,
        /// `ssd`, `hdd` or any other tag. Disks of the same type are balanced. A new disk has the type `default`.
        #[arg(long = "type", value_name = "TAG")]
        disk_type: Option<String>,
        /// The drive whose SMART report applies, such as `sdb`. Default: the drive below the directory.
        #[arg(long, value_name = "NAME")]
        device: Option<String>,
    },
    /// Stop placing data on a disk, and move its volumes to the other disks of its node in the background.
    Drain {
        #[command(flatten)]
        disk: DiskName,
        /// Place data on the disk again.
        #[arg(long)]
        undo: bool,
    },
    /// Drain a disk, and remove it when it is empty.
    Remove {
        #[command(flatten)]
        disk: DiskName,
        /// Give up a failed disk. Its files can never be used again.
        #[arg(long)]
        lost: bool,
        /// Give it up although its volumes are not all rebuilt. What only this disk had is lost.
        #[arg(long, requires = "lost")]
        force: bool,
        /// Change nothing, and show what would be lost, and what the cluster would no longer survive.
        #[arg(long)]
        dry_run: bool,
    },
}

#[derive(Debug, Args)]
pub struct DiskName {
    /// The name of the node.
    pub node: String,
    /// The absolute path of the directory on that node.
    pub path: String,
}
