//! The command line: commands, options and defaults. `commands/` implements them.
//!
//! docs/reference/commands.md is generated from the help texts (`make reference`).

pub mod backup;
pub mod bench;
pub mod classes;
pub mod comparison;
pub mod csi;
pub mod datacenters;
pub mod disks;
pub mod drill;
pub mod events;
pub mod import;
pub mod kms;
pub mod mount;
pub mod nfs;
pub mod operator;
mod overview;
pub mod plan;
pub mod remotes;
pub mod restore;
pub mod secrets;
pub mod server;
pub mod snapshots;
pub mod sso;
pub mod tls;
pub mod users;
pub mod vdisk;
mod workload;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use meridian_server::version;
use meridian_types::CodeChoice;
use mount::MountArgs;

use crate::arguments::classes::ClassCommand;
use crate::arguments::csi::{AgentArgs, CsiArgs};
use crate::arguments::disks::DiskCommand;
use crate::arguments::nfs::NfsArgs;
use crate::arguments::operator::OperatorArgs;
use crate::arguments::plan::PlanArgs;
use crate::arguments::remotes::RemoteCommand;
use crate::arguments::snapshots::SnapshotCommand;
use crate::arguments::vdisk::VdiskArgs;

pub use backup::BackupCommand;
pub use bench::BenchArgs;
pub use comparison::{BacklogArgs, CompareArgs};
pub use datacenters::DatacenterCommand;
pub use drill::DrillArgs;
pub use events::EventsCommand;
pub use import::ImportCommand;
pub use kms::{KeyLists, KmsCommand};
pub use secrets::SecretsCommand;
pub use sso::SsoCommand;
pub use users::{BucketCommand, GroupCommand, KeyCommand, Limit, PolicyCommand, UserCommand};
pub use workload::Workload;

/// Meridian: an object store that spans datacenters.
#[derive(Debug, Parser)]
#[command(name = "meridian", bin_name = "meridian", version = version::text(), propagate_version = true)]
#[command(help_template = overview::help_template())]
pub struct Cli {
    #[command(flatten)]
    pub connection: ConnectionArgs,
    #[command(subcommand)]
    pub command: Command,
}

/// The heading under which the help lists the global options, separately from the options of the command.
const EVERYWHERE: &str = "Options of every command";

/// How client commands find a cluster. These options can be given before or after the command.
#[derive(Debug, Clone, Args)]
pub struct ConnectionArgs {
    /// The ready.json of the cluster, with its addresses and the administrator's keys. Default: the one in
    /// MERIDIAN_DATA, that of `meridian dev`, or the one in /etc/meridian.
    #[arg(long, global = true, env = "MERIDIAN_READY_FILE", value_name = "F", help_heading = EVERYWHERE)]
    pub ready_file: Option<PathBuf>,
    /// The REST address of one node, such as http://127.0.0.1:9001. The keys are read from MERIDIAN_ACCESS_KEY and
    /// MERIDIAN_SECRET_KEY, or from the ready file.
    #[arg(long, global = true, env = "MERIDIAN_ENDPOINT", value_name = "URL", help_heading = EVERYWHERE)]
    pub endpoint: Option<String>,
    /// The CA certificate for an https address, if the ready file contains none.
    #[arg(long, global = true, env = "MERIDIAN_CA_FILE", value_name = "F", help_heading = EVERYWHERE)]
    pub ca_file: Option<PathBuf>,
    /// Print JSON with stable field names instead of a table.
    #[arg(long, global = true, help_heading = EVERYWHERE)]
    pub json: bool,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run one node from one or more directories, which are set up at the first start.
    ///
    /// Options are stored there, and hold until they are given anew. `node add` and `dc add` grow the node into a
    /// cluster.
    Server(server::ServerArgs),
    /// Create a cluster directory with the configuration, certificates and keys of every node. It starts nothing.
    Init(InitArgs),
    /// Run or check a node, or list, add, replace and remove the nodes of a datacenter.
    Node(NodeArgs),
    /// List, add, drain and remove the data disks of nodes.
    #[command(subcommand)]
    Disk(DiskCommand),
    /// List, add, remove and forget the datacenters of a cluster.
    #[command(subcommand)]
    Dc(DatacenterCommand),
    /// Show the volumes of a datacenter and where their copies are, or verify them.
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Show the repair of missing copies, pause it, or continue it.
    #[command(subcommand)]
    Repair(RepairCommand),
    /// Run a whole cluster in one process, for evaluation and development.
    Dev(DevArgs),
    /// Show what is wrong in the cluster, and the nodes of a datacenter. The exit code is 0 only if no health check
    /// shows a warning or an error, except muted ones. Otherwise it is 1.
    Status {
        /// Also show the partitions, and the volumes of the responding node.
        #[arg(long)]
        details: bool,
    },
    /// Mute health checks, and list their changes.
    #[command(subcommand)]
    Health(HealthCommand),
    /// List the jobs on buckets: restores, imports, backups, forks, snapshot schedules and lifecycle rules.
    Jobs {
        #[command(subcommand)]
        command: Option<JobsCommand>,
    },
    /// List the background workers of a node, with their states and their last errors. The exit code is 1 if a worker
    /// keeps failing. Otherwise it is 0.
    Workers {
        /// The name of the node in the ready file. Default: the first node that responds.
        #[arg(long, value_name = "NAME")]
        node: Option<String>,
    },
    /// Check whether a node is ready, for health checks. If the node is not ready, the command prints the reason and
    /// exits with code 1. It needs no keys.
    Ready,
    /// Show how far each datacenter is behind, and wait for replication.
    #[command(subcommand)]
    Replication(ReplicationCommand),
    /// Cut a datacenter off for a while, measure what happens, and write a report. Exit code 0, or 1 if replication did
    /// not catch up.
    Drill(DrillArgs),
    /// Manage users, their access keys and their policies.
    #[command(subcommand)]
    User(UserCommand),
    /// Manage groups of users.
    #[command(subcommand)]
    Group(GroupCommand),
    /// Manage buckets as an administrator.
    #[command(subcommand)]
    Bucket(BucketCommand),
    /// Keep states of a bucket, as its owner or as an administrator.
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Manage storage classes: in which datacenters and on which disks objects are, and whether they are compressed.
    #[command(subcommand)]
    Class(ClassCommand),
    /// Register buckets in S3, Google Cloud Storage or Azure, for tiers, backups and cloud drives.
    #[command(subcommand)]
    Remote(RemoteCommand),
    /// Manage single sign-on with OpenID Connect providers.
    #[command(subcommand)]
    Sso(SsoCommand),
    /// Manage the named keys that encrypt objects (SSE-KMS).
    #[command(subcommand)]
    Kms(KmsCommand),
    /// List and replace the keys and certificates that the nodes of a cluster share.
    #[command(subcommand)]
    Secrets(SecretsCommand),
    /// Switch the ports for clients to TLS, and add names to their certificates.
    #[command(subcommand)]
    Tls(tls::TlsCommand),
    /// Import buckets from another S3 store, such as MinIO. Clients can use the buckets in this cluster during the
    /// import.
    #[command(subcommand)]
    Import(ImportCommand),
    /// Keep copies of buckets in a remote store, as plain objects.
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Mount a bucket as a directory (FUSE), until it is unmounted. The keys are read from MERIDIAN_ACCESS_KEY and
    /// MERIDIAN_SECRET_KEY, or from the ready file.
    Mount(MountArgs),
    /// Create, attach, snapshot, clone and fail over virtual disks.
    Vdisk(VdiskArgs),
    /// Export a bucket by NFS version 3, until the process is stopped. The keys are read as for `mount`.
    Nfs(NfsArgs),
    /// Show the disks that each way of storing data needs, and what it survives. It needs no cluster.
    Plan(PlanArgs),
    /// Run the Kubernetes operator, which turns Bucket and AccessKey resources into buckets, keys and Secrets.
    Operator(OperatorArgs),
    /// Run the updater of the Helm chart, which replaces each outdated pod when its node can be stopped.
    Updater(operator::UpdaterArgs),
    /// Run the CSI driver, which gives Kubernetes virtual disks and buckets as volumes.
    Csi(CsiArgs),
    /// Attach disks and mount buckets on this host for the CSI driver or Cinder. Stopping it ends these volumes.
    Agent(AgentArgs),
    /// Measure the speed of a cluster over S3 and the blob API. Everything that is read is verified.
    Bench(BenchArgs),
    /// Write the manual pages of all commands into a directory.
    Manual {
        /// The directory, such as /usr/local/share/man/man1.
        dir: PathBuf,
    },
    /// Print a completion script for a shell.
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, Clone, Args)]
pub struct InitArgs {
    /// The directory to create.
    #[arg(long)]
    pub dir: PathBuf,
    /// The name of the cluster.
    #[arg(long, default_value = "meridian")]
    pub name: String,
    /// Number of datacenters. They are named dc-a, dc-b, dc-c and so on.
    #[arg(long, default_value_t = 3)]
    pub datacenters: u16,
    /// The names of the datacenters, such as ams,fra,lon. Their nodes are named ams-1, ams-2 and so on.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', conflicts_with = "datacenters")]
    pub sites: Vec<String>,
    /// A file with one line for each node: its datacenter, its host, and optionally its rack. Datacenters may differ in
    /// size. All nodes use the ports from --port-base on, unless they share a host.
    #[arg(long, value_name = "F")]
    #[arg(conflicts_with_all = ["datacenters", "sites", "nodes", "racks", "same_ports", "address"])]
    pub hosts: Option<PathBuf>,
    /// Number of nodes in each datacenter, at most 128.
    #[arg(long, default_value_t = 1)]
    pub nodes: u16,
    /// Number of racks in each datacenter. The nodes are distributed over them.
    #[arg(long, default_value_t = 1)]
    pub racks: u16,
    /// The first port. The ports of consecutive nodes are 10 apart. Those of consecutive datacenters are 100 apart, or
    /// a multiple of 100 if they have more than ten nodes.
    #[arg(long, default_value_t = 9000)]
    pub port_base: u16,
    /// All nodes use the same five ports, starting at --port-base. Each node then needs its own host, so --address must
    /// contain `{node}`.
    #[arg(long)]
    pub same_ports: bool,
    /// Number of partitions of the object index. It cannot be changed later.
    #[arg(long, default_value_t = 16)]
    pub partitions: u16,
    /// The default replica code. With `auto`, every datacenter keeps a copy of every object, and the one that takes a
    /// write keeps two. That follows the cluster when it grows. Three digits stay as they are.
    #[arg(long, value_name = "XYZ", default_value = "auto")]
    pub replication: CodeChoice,
    /// The host name or IP address of the nodes. `{node}` and `{datacenter}` are replaced by their names. If HOST is an
    /// IP address, a node listens on that address. If HOST is a host name, the node listens on all interfaces.
    #[arg(long, default_value = "127.0.0.1", value_name = "HOST")]
    pub address: String,
    /// The host name or IP address that other datacenters connect to, if it differs from --address.
    #[arg(long, value_name = "HOST")]
    pub wan_address: Option<String>,
    /// A data disk of each node, as PATH or PATH=TYPE. May be repeated. `{node}` is replaced by the name of the node.
    /// The data directory then gets no objects.
    #[arg(long = "disk", value_name = "PATH")]
    pub disks: Vec<meridian_server::config::DeclaredDisk>,
    /// The host name or IP address that clients connect to, if it differs from --address. It is written to ready.json
    /// and the certificates. `{node}` and `{datacenter}` are replaced by their names.
    #[arg(long, value_name = "HOST")]
    pub public_address: Option<String>,
    /// Use TLS at the S3 and REST ports, with certificates of the cluster's own CA.
    #[arg(long)]
    pub tls: bool,
}

#[derive(Debug, Clone, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct NodeArgs {
    /// The node.toml of the node to run.
    #[arg(long, required = true)]
    pub config: Option<PathBuf>,
    /// The data directory, if it differs from the one in node.toml. The directory of `meridian server` does not count.
    #[arg(long, env = "MERIDIAN_DATA", value_name = "D")]
    pub data: Option<PathBuf>,
    #[command(subcommand)]
    pub command: Option<NodeCommand>,
}

#[derive(Debug, Clone, Subcommand)]
pub enum NodeCommand {
    /// List the nodes of a datacenter: rack, state, and what they store.
    List,
    /// Check a node.toml and the files that it names, without starting the node or contacting anything.
    Check {
        /// The node.toml.
        #[arg(long)]
        config: PathBuf,
        /// The data directory, if it differs from the one in node.toml.
        #[arg(long, env = "MERIDIAN_DATA", value_name = "D")]
        data: Option<PathBuf>,
    },
    /// Say whether a node can be stopped now, for a restart or an upgrade. The exit code is 1 while its datacenter
    /// needs it only because another node is down or behind, or a copy is missing. It needs no keys.
    ///
    /// If the datacenter can never spare the node, the exit code is 0, and the command says what will be interrupted.
    CanStop {
        /// The name of the node. Default: the node of --endpoint, or the only one in the ready file.
        node: Option<String>,
        /// Wait up to this long until it can be stopped, such as 10m.
        #[arg(long, value_name = "TIME", default_value = "0s", value_parser = parse_duration)]
        wait: Duration,
    },
    /// Stop placing new data on a node, and move its volumes and mirrors to other nodes.
    Drain {
        /// The name or number of the node.
        node: String,
        /// Place new data on the node again.
        #[arg(long)]
        undo: bool,
    },
    /// Add a node to a datacenter: write the node's directory and register the node. The node joins when it is started.
    Add(NewNodeArgs),
    /// Remove a node. Its data moves to other nodes first; the command ends when nothing is left on the node.
    Remove(RemoveNodeArgs),
    /// Replace a node with a new one. If the old node is up, its data moves first. If it is down, it is given up for
    /// good, and its data is copied from other nodes and datacenters. That is refused while it may have a last copy.
    Replace(ReplaceNodeArgs),
}

#[derive(Debug, Clone, Args)]
pub struct NewNodeArgs {
    /// The name of the new node. The name must never have been used in this datacenter.
    pub name: String,
    /// The cluster directory that `init` wrote. It contains the CA key. Default: the directory of the ready file, or
    /// else the current directory.
    #[arg(long, value_name = "D")]
    pub dir: Option<PathBuf>,
    /// The datacenter. By default, it is taken from the prefix of the node's name.
    #[arg(long, value_name = "DC")]
    pub datacenter: Option<String>,
    /// The rack. Default: the rack of the replaced node, or else the rack with the fewest nodes.
    #[arg(long)]
    pub rack: Option<String>,
    /// The host name or IP address of the node. Default: the host of the other nodes, if they all use the same host.
    #[arg(long, value_name = "HOST")]
    pub address: Option<String>,
    /// The host name or IP address that other datacenters connect to, if it differs from --address.
    #[arg(long, value_name = "HOST")]
    pub wan_address: Option<String>,
    /// The host name or IP address that clients connect to, if it differs from --address. It is written to ready.json.
    #[arg(long, value_name = "HOST")]
    pub public_address: Option<String>,
    /// The first of the node's five ports. Default: after the ports of the other nodes on the same host.
    #[arg(long)]
    pub port: Option<u16>,
    /// Change nothing, and show what would move.
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Clone, Args)]
pub struct RemoveNodeArgs {
    /// The name of the node.
    pub node: String,
    /// The node will never return, for example because its disk is lost. Its data is copied from other nodes and
    /// datacenters. What was stored only there is lost. The node is never accepted again.
    #[arg(long, conflicts_with = "cancel")]
    pub lost: bool,
    /// Cancel a removal that is in progress, and keep the node.
    #[arg(long)]
    pub cancel: bool,
    /// Change nothing, and show what would move or be lost, and what the cluster would no longer survive.
    #[arg(long, conflicts_with = "cancel")]
    pub dry_run: bool,
}

#[derive(Debug, Clone, Args)]
pub struct ReplaceNodeArgs {
    /// The name of the node to replace.
    pub old: String,
    /// The old node will never return. Give it up, although what was stored only there is lost.
    #[arg(long)]
    pub lost: bool,
    #[command(flatten)]
    pub new: NewNodeArgs,
}

#[derive(Debug, Clone, Subcommand)]
pub enum RepairCommand {
    /// Show what is missing, what is being copied, and how long it takes.
    Status,
    /// Stop starting new copies. Copies in progress run to completion.
    Pause,
    /// Continue after a pause.
    Resume,
    /// Restart the raft groups that have lost most of their nodes for good. Start all surviving nodes, and run this
    /// command on the machine of one. They restart once. The command recovers the writes that other datacenters have,
    /// and prints the times after which writes may be lost. If it is interrupted, repeat it.
    Recover(RecoverArgs),
}

#[derive(Debug, Clone, Args)]
pub struct RecoverArgs {
    /// The node.toml of a node that is left.
    #[arg(long)]
    pub config: PathBuf,
    /// The data directory, if it differs from the one in node.toml.
    #[arg(long, env = "MERIDIAN_DATA", value_name = "D")]
    pub data: Option<PathBuf>,
    /// The names of the lost nodes. They are never accepted again.
    #[arg(long, value_delimiter = ',', value_name = "NODE,NODE", required_unless_present = "cancel")]
    pub lost: Vec<String>,
    /// Other datacenters that can't be reached. Writes that only they have received are not recovered here.
    #[arg(long, value_delimiter = ',', value_name = "DC,DC")]
    pub without: Vec<String>,
    /// Confirm that the lost nodes are switched off. One that is only cut off may still acknowledge writes.
    #[arg(long, required_unless_present_any = ["dry_run", "cancel"])]
    pub confirm_off: bool,
    /// Let the partitions begin empty of which no surviving node has a replica. Their objects are lost.
    #[arg(long)]
    pub empty_partitions: bool,
    /// Change nothing, and show what may be lost.
    #[arg(long)]
    pub dry_run: bool,
    /// Let this node run again after an interrupted recovery, unless the recovery has changed it already.
    #[arg(long, conflicts_with_all = ["lost", "without", "confirm_off", "empty_partitions", "dry_run"])]
    pub cancel: bool,
}

#[derive(Debug, Clone, Subcommand)]
pub enum VolumeCommand {
    /// List the volumes of a datacenter with their copies.
    List,
    /// Show one volume.
    Show {
        /// The number of the volume.
        volume: u32,
    },
    /// Read volumes again now, on all nodes of a datacenter, and repair what is damaged. Exit code 0, or 1 if something
    /// remains damaged.
    Verify(VerifyArgs),
    /// Verify, and delete the needles that are damaged in every copy, so that replication and reclaim continue.
    ///
    /// Their objects stay unreadable until they are written again. Send it to the datacenter that owns the volume. All
    /// nodes of all datacenters must respond.
    DiscardDamaged(VerifyArgs),
    /// Show the stored bytes of each class, the erasure codes, and the progress of conversions in all datacenters. Exit
    /// code 0, or 1 if segments are missing or share disks, or a node does not respond.
    Status,
    /// Free the space of all deleted data in all datacenters, and convert open volumes without waiting for them to
    /// fill. Waits until that is done.
    Compact {
        /// Return at once. `meridian volume status` shows the progress.
        #[arg(long)]
        no_wait: bool,
    },
}

#[derive(Debug, Clone, Args)]
#[group(required = true, multiple = false)]
pub struct VerifyArgs {
    /// The number of a volume.
    pub volume: Option<u32>,
    /// All volumes, including the mirrors of other datacenters' volumes.
    #[arg(long)]
    pub all: bool,
}

#[derive(Debug, Subcommand)]
pub enum HealthCommand {
    /// List when the checks of a datacenter have appeared and ended, for the last 30 days.
    Events,
    /// Keep a check of a datacenter out of the exit code of `meridian status`, and out of the alerts.
    Mute {
        /// The id that `meridian status` shows, such as node-down.
        id: String,
        /// How long, at most 30 days. 0s ends the mute.
        #[arg(long = "for", value_name = "TIME", value_parser = parse_duration)]
        lasts: Duration,
    },
}

#[derive(Debug, Subcommand)]
pub enum JobsCommand {
    /// Cancel a job. For one that follows from a setting, the error says how to end it.
    Cancel {
        /// As `meridian jobs` shows it.
        kind: String,
        bucket: String,
    },
}

#[derive(Debug, Clone, Args)]
pub struct DevArgs {
    /// The directory of the cluster. It is created at the first start and used again later. Default:
    /// ~/.local/share/meridian/dev
    #[arg(long, value_name = "D")]
    pub dir: Option<PathBuf>,
    /// Number of datacenters. They are named dc-a, dc-b, dc-c and so on.
    #[arg(long, default_value_t = 3)]
    pub datacenters: u16,
    /// Number of nodes in each datacenter.
    #[arg(long, default_value_t = 1)]
    pub nodes: u16,
    /// Number of racks in each datacenter. The nodes are distributed over them.
    #[arg(long, default_value_t = 1)]
    pub racks: u16,
    /// The first port. The ports of consecutive datacenters are 100 apart, and the ports of consecutive nodes are 10
    /// apart.
    #[arg(long, default_value_t = 9000)]
    pub port_base: u16,
    /// Number of partitions of the object index. It cannot be changed later.
    #[arg(long, default_value_t = 16)]
    pub partitions: u16,
    /// Length of a day in lifecycle rules, in seconds, for tests.
    #[arg(long, value_name = "S", value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub lifecycle_day_seconds: Option<u64>,
    /// Use TLS at the S3 and REST ports, with certificates of the cluster's own CA. It cannot be changed later.
    #[arg(long)]
    pub tls: bool,
    /// A file to write when every datacenter is ready.
    #[arg(long, value_name = "F")]
    pub ready_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum ReplicationCommand {
    /// Show how far each datacenter is behind, and which writes would be lost if a datacenter were destroyed. Exit
    /// codes: 0 ok, 1 warning, 2 critical or no response.
    Status {
        /// Repeat until Ctrl-C, every second or at the given interval, such as 5s.
        #[arg(
            long,
            value_name = "INTERVAL",
            num_args = 0..=1,
            default_missing_value = "1s",
            value_parser = parse_interval
        )]
        watch: Option<Duration>,
    },
    /// Wait until other datacenters have received the writes made so far. Exit code 2 on a timeout.
    Wait(WaitArgs),
    /// Show the progress of the comparison between datacenters, and the keys that differ. Exit code 1 while something
    /// differs or can't be read.
    Verify(CompareArgs),
    /// List the writes that have not arrived in a datacenter, by key. The oldest are listed first.
    Backlog(BacklogArgs),
    /// Show each datacenter's version of an object, where its bytes are, and which version wins.
    Explain {
        /// The object.
        #[arg(value_name = "BUCKET/KEY")]
        object: String,
    },
    /// List concurrent writes that were replaced by a newer one from another datacenter.
    Conflicts(ConflictsArgs),
    /// Restore a write that lost a conflict. The restored write replaces the current object.
    Restore {
        /// The object.
        #[arg(value_name = "BUCKET/KEY")]
        object: String,
        /// The restore id, as `meridian replication conflicts` shows it.
        id: String,
    },
    /// Show and retry transfers between datacenters that are stalled because some bytes cannot be read from any copy.
    Parked {
        #[command(subcommand)]
        command: ParkedCommand,
    },
}

#[derive(Debug, Subcommand)]
pub enum ParkedCommand {
    /// List the stalled copies and why each is stalled. The copies are retried automatically.
    List,
    /// Retry now.
    Retry {
        /// Only copies of data from this datacenter.
        #[arg(long, value_name = "DC")]
        from: Option<String>,
    },
}

#[derive(Debug, Clone, Args)]
pub struct ConflictsArgs {
    /// Only conflicts in this bucket.
    #[arg(long)]
    pub bucket: Option<String>,
    /// Only writes that are newer than this age, such as 30m or 24h.
    #[arg(long, value_name = "AGE", value_parser = parse_duration)]
    pub since: Option<Duration>,
    /// Continue after this token, which the previous call printed.
    #[arg(long, value_name = "TOKEN")]
    pub after: Option<String>,
    /// Maximum number of conflicts. The oldest are listed first.
    #[arg(long, default_value_t = CONFLICTS_SHOWN_MAX, value_parser = parse_limit)]
    pub limit: usize,
    /// Also mark the conflicts so far as seen, which ends the health check `conflicts-unreviewed`.
    #[arg(long, conflicts_with_all = ["since", "after"])]
    pub review: bool,
}

/// The number of conflicts that one call shows by default.
const CONFLICTS_SHOWN_MAX: usize = 10_000;
/// The shortest interval of `--watch`: each update queries every datacenter.
const WATCH_INTERVAL_MIN: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Args)]
pub struct WaitArgs {
    /// The writes to wait for. `now` means all writes that were acknowledged before this command. Or pass the
    /// `x-meridian-token` header of a response, to wait for the writes that the request made or saw.
    #[arg(long, default_value = "now")]
    pub until: String,
    /// The datacenters that must have received the writes.
    #[arg(long = "in", value_delimiter = ',', value_name = "DC,DC", required = true)]
    pub destinations: Vec<String>,
    /// Only writes made in these datacenters. Default: all.
    #[arg(long, value_delimiter = ',', value_name = "DC,DC")]
    pub from: Vec<String>,
    /// Maximum time to wait, such as 500ms, 30s or 2m.
    #[arg(long, default_value = "30s", value_parser = parse_duration)]
    pub timeout: Duration,
}

/// Parses a duration such as `500ms`, `30s`, `2m` or `1h`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let number: u64 =
        text[..digits].parse().map_err(|_| format!("{text:?}: expected a number with ms, s, m, h or d"))?;
    match &text[digits..] {
        "ms" => Ok(Duration::from_millis(number)),
        "s" | "" => Ok(Duration::from_secs(number)),
        "m" => Ok(Duration::from_secs(number.saturating_mul(60))),
        "h" => Ok(Duration::from_secs(number.saturating_mul(3600))),
        "d" => Ok(Duration::from_secs(number.saturating_mul(86_400))),
        unit => Err(format!("unknown unit {unit:?}: use ms, s, m, h or d")),
    }
}

/// Parses the interval of `--watch`, which must be at least `WATCH_INTERVAL_MIN`.
fn parse_interval(text: &str) -> Result<Duration, String> {
    let interval = parse_duration(text)?;
    let too_short = format!("{text:?} is too short: at least {} ms", WATCH_INTERVAL_MIN.as_millis());
    if interval < WATCH_INTERVAL_MIN { Err(too_short) } else { Ok(interval) }
}

pub fn parse_limit(text: &str) -> Result<usize, String> {
    text.parse().ok().filter(|limit| *limit > 0).ok_or_else(|| "must be a number above 0".to_owned())
}

/// Parses a size such as `1024`, `1KiB`, `4MiB`, `1.5GiB` or `2TB`. MB and the like are powers of 1000. A
/// fraction of a byte is dropped.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.').len();
    let (whole, fraction) = text[..digits].split_once('.').unwrap_or((&text[..digits], ""));
    let number = format!("{whole}{fraction}").parse::<u64>().ok().zip(10_u128.checked_pow(fraction.len() as u32));
    let (number, scale) = number.ok_or_else(|| format!("{text:?}: expected a number with KiB, MiB, GiB or TiB"))?;
    let factor: u128 = match text[digits..].trim_start() {
        "" | "B" if scale > 1 => return Err(format!("{text:?}: a fraction needs a unit, such as GiB")),
        "" | "B" => 1,
        "KiB" | "K" | "k" => 1 << 10,
        "MiB" | "M" => 1 << 20,
        "GiB" | "G" => 1 << 30,
        "TiB" | "T" => 1 << 40,
        "kB" | "KB" => 1000,
        "MB" => 1000_u128.pow(2),
        "GB" => 1000_u128.pow(3),
        "TB" => 1000_u128.pow(4),
        unit => return Err(format!("unknown unit {unit:?}: use KiB, MiB, GiB or TiB")),
    };
    u64::try_from(u128::from(number) * factor / scale).map_err(|_| format!("{text:?} is too large"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    /// Positional arguments need no description, because their names explain them.
    #[test]
    fn every_command_and_flag_has_a_description() {
        fn look(command: &clap::Command, silent: &mut Vec<String>) {
            let name = command.get_name();
            let flags = command.get_arguments().filter(|flag| !flag.is_positional() && flag.get_help().is_none());
            silent.extend(flags.map(|flag| format!("{name} --{}", flag.get_id())));
            for word in command.get_subcommands() {
                if word.get_about().is_none() {
                    silent.push(format!("{name} {}", word.get_name()));
                }
                look(word, silent);
            }
        }
        let mut silent = Vec::new();
        look(&Cli::command(), &mut silent);
        assert!(silent.is_empty(), "no help for {silent:?}");
    }

    #[test]
    fn connection_flags_are_accepted_before_or_after_the_subcommand() {
        for line in [
            ["meridian", "--json", "--ready-file", "r", "replication", "status"],
            ["meridian", "replication", "status", "--json", "--ready-file", "r"],
        ] {
            let cli = Cli::try_parse_from(line).unwrap();
            assert!(cli.connection.json && cli.connection.ready_file.is_some());
        }
        let line = ["meridian", "replication", "wait", "--until", "now", "--in", "dc-b,dc-c", "--timeout", "5s"];
        let Command::Replication(ReplicationCommand::Wait(wait)) = Cli::try_parse_from(line).unwrap().command else {
            panic!("another command");
        };
        assert_eq!((wait.destinations.len(), wait.timeout), (2, Duration::from_secs(5)));
    }

    #[test]
    fn watch_takes_an_interval_or_none() {
        let watch = |words: &[&str]| {
            let line = ["meridian", "replication", "status"].iter().chain(words);
            match Cli::try_parse_from(line)?.command {
                Command::Replication(ReplicationCommand::Status { watch }) => Ok(watch),
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(watch(&[]).map_err(|error: clap::Error| error.kind()), Ok(None));
        assert_eq!(watch(&["--watch"]).unwrap(), Some(Duration::from_secs(1)));
        assert_eq!(watch(&["--watch", "5s"]).unwrap(), Some(Duration::from_secs(5)));
        assert_eq!(watch(&["--watch", "--json"]).unwrap(), Some(Duration::from_secs(1)));
        assert!(watch(&["--watch", "1ms"]).is_err());
    }

    #[test]
    fn durations_and_sizes_parse_with_units() {
        assert_eq!(parse_duration("500ms").unwrap(), Duration::from_millis(500));
        assert_eq!(parse_duration("2m").unwrap(), Duration::from_secs(120));
        assert!(parse_duration("soon").is_err() && parse_duration("5 days").is_err());
        assert_eq!(["4MiB", "1.5MB"].map(parse_size), [Ok(4 << 20), Ok(1_500_000)]);
        assert_eq!(["1.5GiB", "0.25 TiB", "0.001K"].map(parse_size), [Ok(3 << 29), Ok(1 << 38), Ok(1)]);
        assert!(["99999999999GiB", "x", "1.5", "1.2.3GiB", ".GiB"].iter().all(|text| parse_size(text).is_err()));
    }
}
