//! The commands for TLS at the ports for clients. `commands/tls.rs` implements them.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Clone, Subcommand)]
pub enum TlsCommand {
    /// Give all nodes certificates of the cluster's CA for their client ports, and switch their files to TLS. Repeat it
    /// to add names, or to renew the certificates. Run it on the machine that has the CA key.
    Issue(IssueArgs),
}

#[derive(Debug, Clone, Args)]
pub struct IssueArgs {
    /// A further name for the certificates, such as that of a load balancer, or *.DOMAIN for buckets in the host name.
    /// `{node}` and `{datacenter}` are replaced by their names. It is kept, also for later nodes. May be repeated.
    #[arg(long = "name", value_name = "HOST")]
    pub names: Vec<String>,
    /// Leave out a name that an earlier --name has added. May be repeated.
    #[arg(long = "remove-name", value_name = "HOST")]
    pub removed_names: Vec<String>,
    /// The host name or IP address that clients connect to. It is written to ready.json and the certificates. `{node}`
    /// and `{datacenter}` are replaced by their names.
    #[arg(long, value_name = "HOST")]
    pub public_address: Option<String>,
    /// The cluster directory, which contains the CA key. Default: the directory of the ready file, or else the current
    /// directory.
    #[arg(long, value_name = "D")]
    pub dir: Option<PathBuf>,
    /// Change nothing, and show the names that each node would get.
    #[arg(long)]
    pub dry_run: bool,
}
