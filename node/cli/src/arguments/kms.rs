//! The commands for encryption keys. `commands/kms.rs` implements them.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum KmsCommand {
    /// List the keys with their versions.
    List {
        #[command(flatten)]
        key_lists: KeyLists,
    },
    /// Create a key.
    Create {
        /// The name that clients use, alone or at the end of an ARN.
        id: String,
        #[command(flatten)]
        key_lists: KeyLists,
    },
    /// Create a new version of a key. New objects are encrypted with this version. Older objects stay readable.
    Rotate {
        id: String,
        #[command(flatten)]
        key_lists: KeyLists,
    },
    /// Disable a key. Objects that were encrypted with it cannot be read until the key is enabled again.
    Disable {
        id: String,
        #[command(flatten)]
        key_lists: KeyLists,
    },
    /// Enable a disabled key.
    Enable {
        id: String,
        #[command(flatten)]
        key_lists: KeyLists,
    },
}

/// Which cluster or key list (kms.toml) to change.
#[derive(Debug, Clone, Args)]
pub struct KeyLists {
    /// The cluster directory that `meridian init` or `meridian dev` created. If the cluster does not run, the kms.toml
    /// of every node in this directory is changed. Default: the directory of the ready file.
    #[arg(long, value_name = "D", conflicts_with = "file")]
    pub dir: Option<PathBuf>,
    /// Change only this kms.toml. A node adds the keys in its file to those of the cluster.
    #[arg(long, value_name = "F")]
    pub file: Option<PathBuf>,
}
