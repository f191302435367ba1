//! The commands for the datacenters of a cluster. `commands/datacenters.rs` and `commands/leaving_datacenters.rs`
//! implement them.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use crate::arguments::parse_duration;

#[derive(Debug, Clone, Subcommand)]
pub enum DatacenterCommand {
    /// List the datacenters with their states, and the progress of those that are joining.
    List,
    /// Add a datacenter to a running cluster: write the directories of its nodes and register the datacenter. The
    /// datacenter joins when its nodes are started.
    Add(AddDatacenterArgs),
    /// Remove a datacenter. The command ends when all data of this datacenter is stored in other datacenters.
    Remove(RemoveDatacenterArgs),
    /// Let another datacenter decide the conditional writes of a datacenter, and be the home of its buckets. If it does
    /// not respond, the conditional writes that only it has decided are reverted when it returns. All other datacenters
    /// must be reachable.
    Takeover(TakeoverArgs),
    /// Give up a datacenter that will never return. Writes that reached any other datacenter are kept, and the command
    /// lists the writes that were lost. Every other datacenter must confirm that it can't reach the lost one.
    Forget(ForgetDatacenterArgs),
    /// List the writes whose bytes were lost when a datacenter was rebuilt or forgotten, and what their keys were
    /// reverted to.
    LostWrites {
        /// The name of the datacenter that was rebuilt or forgotten.
        name: String,
    },
}

#[derive(Debug, Clone, Args)]
pub struct AddDatacenterArgs {
    /// The name of the new datacenter, such as dc-d. It must be unique in the cluster.
    pub name: String,
    /// Number of nodes. They are named NAME-1, NAME-2 and so on.
    #[arg(long, default_value_t = 1)]
    pub nodes: u16,
    /// Number of racks. The nodes are distributed over them.
    #[arg(long, default_value_t = 1)]
    pub racks: u16,
    /// The cluster directory that `init` wrote. It contains the CA key. Default: the directory of the ready file, or
    /// else the current directory.
    #[arg(long, value_name = "D")]
    pub dir: Option<PathBuf>,
    /// The host name or IP address of the nodes. `{node}` and `{datacenter}` are replaced by their names. Default:
    /// 127.0.0.1 if all existing nodes use that address.
    #[arg(long, value_name = "HOST")]
    pub address: Option<String>,
    /// The host name or IP address that other datacenters connect to, if it differs from --address.
    #[arg(long, value_name = "HOST")]
    pub wan_address: Option<String>,
    /// The host at which the new datacenter reaches an existing node, if that differs from the node's own address. May
    /// be repeated.
    #[arg(long, value_name = "NODE=HOST")]
    pub wan_address_of: Vec<String>,
    /// All nodes use the same five ports. Each node then needs its own host, so --address must contain `{node}`.
    #[arg(long)]
    pub same_ports: bool,
    /// The host name or IP address that clients connect to, if it differs from --address. It is written to ready.json.
    #[arg(long, value_name = "HOST")]
    pub public_address: Option<String>,
    /// The first port. The ports of consecutive nodes are 10 apart. Default: after the ports of all other datacenters.
    #[arg(long)]
    pub port_base: Option<u16>,
    /// Give it mirrors only where a replica code can't be met without it. By default, if every datacenter keeps a copy,
    /// the new one does too, also of the existing data.
    #[arg(long)]
    pub no_copies: bool,
    /// How long to wait until every other datacenter knows the new one.
    #[arg(long, default_value = "1m", value_parser = parse_duration)]
    pub wait: Duration,
    /// Change nothing, and show what would be written and copied.
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Clone, Args)]
pub struct RemoveDatacenterArgs {
    /// The name of the datacenter.
    pub name: String,
    /// Cancel the removal and keep the datacenter.
    #[arg(long)]
    pub cancel: bool,
    /// Change nothing, and show what is not stored elsewhere yet, and what the cluster would no longer survive.
    #[arg(long, conflicts_with = "cancel")]
    pub dry_run: bool,
}

#[derive(Debug, Clone, Args)]
pub struct TakeoverArgs {
    /// The name of the present decider or home.
    pub name: String,
    /// The datacenter that takes over. Default: the one whose node the command reaches.
    #[arg(long, value_name = "DATACENTER")]
    pub by: Option<String>,
    /// Take over only this bucket.
    #[arg(long)]
    pub bucket: Option<String>,
    /// Change nothing, and list the buckets.
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Clone, Args)]
pub struct ForgetDatacenterArgs {
    /// The names of all lost datacenters. If you omit a lost datacenter, the remaining datacenters keep waiting for its
    /// agreement.
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Confirm that the datacenter will never return. Its identity is never accepted again. Without this option,
    /// the command only shows what would be lost, and fails.
    #[arg(long)]
    pub lost: bool,
    /// The file for the list of lost writes, as JSON Lines. If several datacenters are named, F is a directory that
    /// receives one file for each datacenter. Default: NAME-lost.jsonl.
    #[arg(long, value_name = "F")]
    pub report: Option<PathBuf>,
    /// Change nothing, and show what would be lost.
    #[arg(long)]
    pub dry_run: bool,
}
