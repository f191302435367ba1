//! The commands for the secrets that all nodes share. `commands/secrets.rs` implements them.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use meridian_server::secrets::pki::VALID_DAYS;

use crate::arguments::parse_duration;

#[derive(Debug, Clone, Subcommand)]
pub enum SecretsCommand {
    /// List the versions of the secrets, the nodes that have each version, and the expiry dates of certificates.
    List,
    /// Print the administrator's present keys from the files of a node, for example after a thief has rotated them.
    ShowAdmin {
        /// The node's node.toml.
        #[arg(long, value_name = "FILE")]
        config: std::path::PathBuf,
    },
    /// Replace a secret on all nodes while they run. To continue an interrupted rotation, run the same command again.
    #[command(subcommand)]
    Rotate(RotateCommand),
}

#[derive(Debug, Clone, Subcommand)]
pub enum RotateCommand {
    /// Replace all three shared secrets, for example after a node has left with its disks. The administrator's old keys
    /// and the old gossip key end at once. The new keys are written to the ready file.
    All {
        #[command(flatten)]
        args: RotateArgs,
    },
    /// Replace the cluster key, which encrypts tokens, the secret keys of users, and the keys of objects. What was
    /// encrypted before stays readable, and blob ids stay valid.
    ClusterKey {
        #[command(flatten)]
        args: RotateArgs,
        /// Do not create a new key. Instead, remove the oldest key if nothing is encrypted under it any more.
        #[arg(long)]
        retire: bool,
        /// With `--retire`: do not wait for temporary credentials to expire. Credentials that were issued under the old
        /// key become invalid.
        #[arg(long, requires = "retire")]
        end_sessions: bool,
    },
    /// Replace the key that encrypts gossip messages. Nodes use these messages to find each other.
    Gossip {
        #[command(flatten)]
        args: RotateArgs,
        /// Stop accepting messages that are encrypted with older keys.
        #[arg(long)]
        retire: bool,
    },
    /// Replace the certificates that identify the nodes, and revoke the old ones. Run this command on the machine that
    /// has the CA key.
    Certificates {
        #[command(flatten)]
        args: RotateArgs,
        /// The directory that `init` created, which contains the CA key. Default: the directory of the ready file,
        /// or the current directory if only `--endpoint` is given.
        #[arg(long, value_name = "D")]
        dir: Option<PathBuf>,
        /// Replace the CA too. Nodes trust the old and the new CA until you run this command with `--retire`.
        #[arg(long, conflicts_with = "without")]
        new_ca: bool,
        /// Trust only the current CA from now on.
        #[arg(long, conflicts_with = "without")]
        retire: bool,
        /// How long the certificates are valid.
        #[arg(long, default_value_t = VALID_DAYS, value_parser = clap::value_parser!(u32).range(1..=36_500))]
        days: u32,
    },
    /// Replace the administrator's access key and secret key. The new keys are written to the ready file.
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
    /// Do not wait for these stopped nodes. They get the new version when they start.
    #[arg(long, value_delimiter = ',', value_name = "NODE,NODE")]
    pub without: Vec<String>,
    /// How long to wait for nodes that do not respond.
    #[arg(long, default_value = "1m", value_parser = parse_duration)]
    pub wait: Duration,
    /// Change nothing, and show which nodes are missing.
    #[arg(long)]
    pub dry_run: bool,
}
