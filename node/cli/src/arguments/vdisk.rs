//! The arguments of `meridian vdisk`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::arguments::{Limit, parse_size};

#[derive(Debug, Args)]
pub struct VdiskArgs {
    /// Use this datacenter of the ready file. Default: the one that owns the disk, or the first for a new disk.
    #[arg(long, global = true, value_name = "DC")]
    pub datacenter: Option<String>,
    #[command(subcommand)]
    pub command: VdiskCommand,
}

#[derive(Debug, Subcommand)]
pub enum VdiskCommand {
    /// Create an empty disk.
    Create {
        /// The name of the new disk.
        name: String,
        /// A multiple of 4KiB, such as 10GiB.
        #[arg(long, value_parser = parse_size)]
        size: u64,
        #[command(flatten)]
        settings: SettingsArgs,
    },
    /// List the disks.
    List,
    /// Show the settings, the host and the recovery points of a disk.
    Show {
        /// The name or id of the disk.
        name: String,
    },
    /// Grow a disk, also while it is attached.
    Resize {
        /// The name or id of the disk.
        name: String,
        /// The new size, such as 20GiB.
        #[arg(long, value_parser = parse_size)]
        size: u64,
    },
    /// Give a disk a window, so that it can be restored to any moment, or cloned or read there.
    Set {
        /// The name or id of the disk.
        name: String,
        /// From now on, keep every write for this long, such as 1d. A shorter window takes effect only after the old
        /// one has passed.
        #[arg(long, value_name = "AGE|off", value_parser = super::snapshots::parse_window)]
        history: Limit,
    },
    /// Delete a detached disk. Its snapshots and clones remain.
    Delete {
        /// The name or id of the disk.
        name: String,
    },
    /// Serve a disk on this machine, over NBD or as a block device, until the command is stopped.
    Attach {
        #[command(flatten)]
        serve: ServeArgs,
        /// Take the disk from another host, which can't write from then on.
        #[arg(long, conflicts_with_all = ["read_only", "snapshot"])]
        force: bool,
        /// Only read. Several hosts can do so, until one attaches the disk to write.
        #[arg(long)]
        read_only: bool,
        /// Serve this snapshot, or this time in the disk's window, read-only.
        #[arg(long, value_name = "MOMENT")]
        snapshot: Option<String>,
    },
    /// Take a disk from its host, like pulling its cable. To detach in order, stop `vdisk attach`.
    Detach {
        /// The name or id of the disk.
        name: String,
        /// Do nothing if another host has the disk.
        #[arg(long)]
        host: Option<String>,
    },
    /// Like attach, but take the disk from its present host with a short pause. Run it on the new host.
    Migrate(ServeArgs),
    /// Create, list and delete snapshots of disks.
    #[command(subcommand)]
    Snapshot(VdiskSnapshotCommand),
    /// Set a detached disk back to a past moment, after a snapshot of the present with which that can be undone.
    Restore {
        /// The name or id of the disk.
        name: String,
        /// The name of a snapshot, or a time in the disk's window, such as 2026-12-31T06:37:00Z.
        #[arg(long, value_name = "MOMENT")]
        to: String,
        /// Take no snapshot first. Later writes are lost, unless another snapshot or the window has them.
        #[arg(long)]
        no_snapshot: bool,
    },
    /// Create a disk with the contents of another, without copying them.
    Clone {
        /// The name or id of the source.
        name: String,
        /// The name of the new disk.
        new: String,
        /// Clone this snapshot, or this time in the disk's window, instead of the present contents.
        #[arg(long, value_name = "MOMENT")]
        snapshot: Option<String>,
        /// The size of the new disk. Default: that of the source.
        #[arg(long, value_parser = parse_size)]
        size: Option<u64>,
    },
    /// Create a disk in --datacenter from what has arrived there of a disk whose datacenter is lost.
    Failover {
        /// The name or id of the disk. It does not change.
        name: String,
        /// The name of the new disk.
        new: String,
    },
    /// Transfer a detached disk to another datacenter, without loss.
    Move {
        /// The name or id of the disk.
        name: String,
        /// The new owner.
        #[arg(long, value_name = "DC")]
        to: String,
    },
    /// Create a disk from a raw image. Repeat the command if it was interrupted.
    Import {
        /// The name of the new disk.
        name: String,
        /// A file or a block device.
        file: PathBuf,
        /// The size of the disk. Default: that of the image.
        #[arg(long, value_parser = parse_size)]
        size: Option<u64>,
        #[command(flatten)]
        settings: SettingsArgs,
        #[command(flatten)]
        data: DataArgs,
    },
    /// Write one moment of a disk to a sparse raw image, also while it is attached.
    Export {
        /// The name or id of the disk.
        name: String,
        /// A file that does not exist yet.
        file: PathBuf,
        /// Export this snapshot, or this time in the disk's window, instead of the present contents.
        #[arg(long, value_name = "MOMENT")]
        snapshot: Option<String>,
        #[command(flatten)]
        data: DataArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum VdiskSnapshotCommand {
    /// Take a snapshot, also while the disk is attached.
    Create {
        /// The name or id of the disk.
        name: String,
        /// The name of the snapshot.
        snapshot: String,
    },
    /// List snapshots.
    List {
        /// The name or id of a disk. Default: all disks, also deleted ones.
        name: Option<String>,
    },
    /// Delete a snapshot. Its clones remain.
    Delete {
        /// The name or id of the disk.
        name: String,
        /// The name of the snapshot.
        snapshot: String,
    },
}

#[derive(Debug, Args)]
pub struct SettingsArgs {
    /// Reserve quota for the whole size.
    #[arg(long)]
    pub thick: bool,
    /// Compress the blocks on the host.
    #[arg(long)]
    pub compress: bool,
    /// Encrypt the blocks on the nodes.
    #[arg(long)]
    pub encrypt: bool,
    /// Encrypt with this KMS key.
    #[arg(long, value_name = "KEY")]
    pub kms_key: Option<String>,
    /// The storage class.
    #[arg(long)]
    pub class: Option<String>,
    /// The replica code, such as 101.
    #[arg(long, value_name = "XYZ")]
    pub replica_code: Option<String>,
    /// The other datacenters that keep a copy, separated by commas.
    #[arg(long, value_name = "DC", value_delimiter = ',')]
    pub failover: Vec<String>,
    /// Let each write wait for those datacenters, so that a failover loses nothing.
    #[arg(long, requires = "failover")]
    pub remote_ack: bool,
}

#[derive(Debug, Args)]
pub struct DataArgs {
    /// The S3 addresses of nodes in the disk's datacenter, separated by commas. Default: those in the ready file, or
    /// the node of --endpoint.
    #[arg(long, value_name = "URL", value_delimiter = ',')]
    pub s3: Vec<String>,
    /// Memory for the block map, the read cache and the requests in progress.
    #[arg(long, value_name = "N", default_value_t = 256, value_parser = clap::value_parser!(u32).range(32..))]
    pub memory_mib: u32,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("target").required(true))]
pub struct ServeArgs {
    /// The name or id of the disk.
    pub name: String,
    /// Serve NBD on this Unix socket, for this user only.
    #[arg(long, value_name = "PATH", group = "target")]
    pub socket: Option<PathBuf>,
    /// Serve NBD on this TCP address, such as 127.0.0.1:10809, without authentication.
    #[arg(long, value_name = "ADDR", group = "target")]
    pub listen: Option<SocketAddr>,
    /// Create a block device: /dev/nbdN, or `auto` for a free one. Needs root.
    #[arg(long, group = "target")]
    pub device: Option<String>,
    /// Allow --listen on an address that other machines can reach. They can then read and write the disk.
    #[arg(long, conflicts_with_all = ["socket", "device"])]
    pub allow_remote: bool,
    /// The name of this attachment. It replaces one of the same name. Default: the machine's name and id with the
    /// socket, address or device.
    #[arg(long)]
    pub host: Option<String>,
    #[command(flatten)]
    pub data: DataArgs,
}
