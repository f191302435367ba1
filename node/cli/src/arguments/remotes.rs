//! The arguments of `meridian remote`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum RemoteCommand {
    /// Check a bucket of another store, and register it in all datacenters.
    Add {
        /// Up to 32 letters, digits, `-` and `_`. The name stands for this location for good.
        name: String,
        /// s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX. The prefix is optional.
        location: String,
        /// The address of the store, such as https://minio.example.com:9000. Default: that of AWS, Google or Azure.
        #[arg(long)]
        url: Option<String>,
        #[command(flatten)]
        access: RemoteAccess,
    },
    /// List the remotes, and what uses them.
    List,
    /// Write, read, list and delete a test object, from one node. Exit code 1 if a step fails.
    Check {
        /// The name of the remote.
        name: String,
    },
    /// Replace the credentials or other settings of a remote, if the new ones work.
    Set {
        /// The name of the remote.
        name: String,
        #[command(flatten)]
        access: RemoteAccess,
    },
    /// Confirm that no removed or forgotten datacenter still runs. Until then, tiers keep the unused objects that such
    /// a datacenter could read.
    ConfirmDeletes,
    /// Remove a remote that nothing uses. The objects in it stay.
    Remove {
        /// The name of the remote.
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct RemoteAccess {
    /// The access key of S3, or the storage account of Azure.
    #[arg(long, env = "REMOTE_ACCESS_KEY", value_name = "KEY", hide_env_values = true)]
    pub access_key: Option<String>,
    /// The secret key. Prefer the environment variable or --secret-file, which other users of this machine can't see.
    #[arg(long, env = "REMOTE_SECRET_KEY", value_name = "KEY", hide_env_values = true)]
    pub secret_key: Option<String>,
    /// A file with the secret key. For Google, the JSON key of a service account.
    #[arg(long, value_name = "F", conflicts_with = "secret_key")]
    pub secret_file: Option<PathBuf>,
    /// The region of an S3 bucket. Default: us-east-1.
    #[arg(long)]
    pub region: Option<String>,
    /// The CA certificate of the store, if the nodes do not already trust that CA.
    #[arg(long, value_name = "F")]
    pub ca: Option<PathBuf>,
    /// The store's class for new objects, such as STANDARD_IA, NEARLINE or Cool. Classes that need a restore are
    /// refused.
    #[arg(long, value_name = "CLASS")]
    pub storage_class: Option<String>,
}
