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
        /// Also pass on the deletes of keys. Expiries and the deletes of versions are never passed on.
        #[arg(long)]
        deletes: bool,
        /// Replace older objects at the destination that no backup of this bucket has written.
        #[arg(long)]
        overwrite: bool,
    },
    /// Show the backups with their lag and backlog. The exit code is 1 if one has a problem.
    List { bucket: Option<String> },
    /// List the keys that were missed, have failed, were skipped, or are stored under an escaped name.
    Keys { bucket: String },
    /// Clear the list of the keys that have expired before they were copied, and its warning.
    Acknowledge { bucket: String },
    /// Copy every object of a backup into a bucket, which is created if it is missing. Keys that the bucket has are
    /// left alone, so the command can be repeated. The exit code is 1 if an object fails.
    Restore {
        bucket: String,
        /// As `--to` of `backup add`.
        #[arg(long, value_name = "REMOTE[/BUCKET[/PREFIX]]")]
        from: String,
        /// The bucket that was backed up, if it had another name and `--from` names only a remote.
        #[arg(long, value_name = "BUCKET")]
        of: Option<String>,
    },
    /// Wait until the remote has every change until now. The exit code is 2 on a timeout, and 1 if keys were missed.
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
