//! The arguments of `meridian bucket restore` and `meridian bucket diff`.

use clap::{ArgGroup, Args};

use super::snapshots::parse_moment;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("action").required(true).args(["to", "resume", "cancel"])))]
pub struct RestoreArgs {
    pub name: String,
    /// A snapshot, or a time such as 2026-12-31T06:37:00Z or "10m ago".
    #[arg(long, value_name = "MOMENT", value_parser = parse_moment)]
    pub to: Option<String>,
    /// Only keys that begin with this.
    #[arg(long, conflicts_with_all = ["resume", "cancel"])]
    pub prefix: Option<String>,
    /// A deleted bucket comes back under this name, instead of its own.
    #[arg(long, value_name = "NEW-NAME", conflicts_with_all = ["resume", "cancel"])]
    pub into: Option<String>,
    /// List what would change, and change nothing.
    #[arg(long, conflicts_with_all = ["resume", "cancel"])]
    pub dry_run: bool,
    /// Accept a snapshot that omits writes of a datacenter that was behind.
    #[arg(long, conflicts_with_all = ["resume", "cancel"])]
    pub allow_incomplete: bool,
    /// Take no snapshot of the present. The restore can then be undone only within the bucket's window.
    #[arg(long, conflicts_with_all = ["resume", "cancel"])]
    pub no_snapshot: bool,
    /// Follow the last restore, and retry the keys that have failed.
    #[arg(long)]
    pub resume: bool,
    /// Stop the last restore. The keys that it has restored stay.
    #[arg(long)]
    pub cancel: bool,
}

#[derive(Debug, Args)]
pub struct DiffArgs {
    pub name: String,
    /// A snapshot, or a time such as 2026-12-31T06:37:00Z or "10m ago".
    #[arg(long, value_name = "MOMENT", value_parser = parse_moment)]
    pub from: String,
    /// Default: the present.
    #[arg(long, value_name = "MOMENT", value_parser = parse_moment)]
    pub to: Option<String>,
    /// Only keys that begin with this.
    #[arg(long)]
    pub prefix: Option<String>,
}
