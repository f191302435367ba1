//! The commands for the secrets that all nodes share. `commands/secrets.rs` implements them.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use crate::cli::parse_duration;
use crate::pki::VALID_DAYS;

#[derive(Debug, Clone, Subcommand)]
pub enum SecretsCommand {
    /// List the versions of the secrets and which nodes have them, and when certificates expire.
    List,
    /// Replace a secret on all nodes while they run. An interrupted rotation is continued by the same command.
    #[command(subcommand)]
    Rotate(RotateCommand),
}

#[derive(Debug, Clone, Subcommand)]
pub enum RotateCommand {
    /// Replace the key that encrypts secret keys of users, the keys of objects, and tokens. What was encrypted before
    /// stays readable, and blob ids stay valid.
    ClusterKey {
        #[command(flatten)]
        args: RotateArgs,
        /// Do not create a new key. Remove the oldest one instead, once nothing is encrypted under it.
        #[arg(long)]
        retire: bool,
        /// With `--retire`: do not wait until the temporary credentials of the old key expire. They become invalid.
        #[arg(long, requires = "retire")]
        end_sessions: bool,
    },
    /// Replace the key that encrypts the messages by which nodes find each other.
    Gossip {
        #[command(flatten)]
        args: RotateArgs,
        /// Stop accepting messages that are encrypted with older keys.
        #[arg(long)]
        retire: bool,
    },
    /// Replace the certificates that nodes identify themselves with. Run it where the CA key is.
    Certificates {
        #[command(flatten)]
        args: RotateArgs,
        /// The directory that `init` has written, with the CA key. Default: the one with the ready file, or the current
        /// one.
        #[arg(long, value_name = "D")]
        dir: Option<PathBuf>,
        /// Replace the CA too. Nodes trust both until `--retire`.
        #[arg(long, conflicts_with = "without")]
        new_ca: bool,
        /// Trust only the current CA from now on.
        #[arg(long, conflicts_with = "without")]
        retire: bool,
        /// How long the certificates are valid.
        #[arg(long, default_value_t = VALID_DAYS, value_parser = clap::value_parser!(u32).range(1..=36_500))]
        days: u32,
    },
    /// Replace the administrator's access key and secret key. The ready file gets the new ones.
    Admin {
        #[command(flatten)]
        args: RotateArgs,
        /// How long the old keys stay valid, such as 10m or 24h.
        #[arg(long, default_value = "1h", value_parser = parse_duration)]
        overlap: Duration,
    },
}

#[derive(Debug, Clone, Args)]
pub struct RotateArgs {
    /// Nodes that are stopped, and are not waited for. They get the new version when they start.
    #[arg(long, value_delimiter = ',', value_name = "NODE,NODE")]
    pub without: Vec<String>,
    /// How long to wait for nodes that do not respond.
    #[arg(long, default_value = "1m", value_parser = parse_duration)]
    pub wait: Duration,
    /// Change nothing, and show which nodes are missing.
    #[arg(long)]
    pub dry_run: bool,
}
