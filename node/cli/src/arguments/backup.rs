//! The arguments of `meridian backup`.

use std::time::Duration;

use clap::Subcommand;

use crate::arguments::parse_duration;

#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Copy the present and future objects of a bucket to a remote, as plain, unencrypted objects. The datacenter that
    /// receives this command does the work. Repeat the command to change the options.
    Add {
        bucket: String,
        /// With only a remote, the objects are stored below its prefix, in backups/BUCKET.
        #[arg(long, value_name = "REMOTE[/BUCKET[/PREFIX]]")]
        to: String,
        /// Only keys that begin with this.
        #[arg(long)]
        prefix: Option<String>,
        /// Also remove objects from the backup that are, or were, deleted here.
        #[arg(long)]
        deletes: bool,
        /// Replace objects at the destination that no backup of this bucket has written.
        #[arg(long)]
        overwrite: bool,
    },
    /// Show the backups with their lag and backlog. The exit code is 1 if one has a problem.
    List { bucket: Option<String> },
    /// List the keys that have failed, were skipped, or are stored under an escaped name.
    Keys { bucket: String },
    /// Wait until the remote has every change until now. The exit code is 2 on a timeout.
    Wait {
        bucket: String,
        /// How long to wait.
        #[arg(long, default_value = "1h", value_parser = parse_duration)]
        timeout: Duration,
    },
    /// Begin to compare every key with the remote, and upload what is missing or outdated there.
    Verify { bucket: String },
    /// Let the owner of a bucket name a destination in PutBucketReplication.
    Allow {
        bucket: String,
        /// As in `backup add`.
        #[arg(long, value_name = "REMOTE[/BUCKET[/PREFIX]]")]
        to: String,
    },
    /// End a backup, and withdraw the permission for its destination. The remote keeps its objects.
    Remove {
        bucket: String,
        /// A destination, or a remote for all its destinations.
        #[arg(long, value_name = "REMOTE[/BUCKET[/PREFIX]]")]
        to: String,
    },
}
