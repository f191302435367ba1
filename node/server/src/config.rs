//! A node's configuration: `node.toml` and the secrets file beside it. The node reads `node.toml` once, when it starts.
//!
//! Invariants: unknown keys are refused; every id, name and code is parsed into its type here, so that the rest of the
//! node only sees valid values; a secrets file that other users can read is refused. Each error is one line that names
//! the field and what to change, and the process exits with status 2.

pub mod address;
mod cluster;
mod disks;
mod exposure;
mod feature_level;
mod metadata;
mod named_files;
mod node_limits;
mod secrets;
mod services;
mod timing;
mod traces;
mod webhooks;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use meridian_events::WebhookConfig;
use meridian_types::{BucketName, ClusterId, DatacenterId, DatacenterName, FeatureLevel, NodeId, NodeName, limits};
use serde::{Deserialize, Serialize};

use crate::config::address::Address;
use crate::identity::METADATA;

pub use self::cluster::{ClusterSection, must_record_code};
pub use self::disks::{DeclaredDisk, ServerDisk, ServerDisks};

pub use exposure::{AuditSection, Exposure, MonitoringSection, ProxiesSection, WebsiteSection};
pub use metadata::MetadataSection;
pub use node_limits::LimitsSection;
pub use secrets::Secrets;
pub use services::{KmsSection, LdapSection, OidcSection, Services};
pub use timing::TimingSection;
pub use traces::TracesSection;
pub use webhooks::WebhookSection;

pub const CONFIG_VERSION: u32 = 1;
/// A marker file beside `node.toml`. It shows that the node belongs to a new datacenter. `init` writes the file, and
/// the node deletes the file after starting (`founders-bootstrap`).
pub const BOOTSTRAP_MARK: &str = "new-datacenter";
/// The length of a calendar day. Tests configure shorter days.
const DAY_SECONDS: u64 = 24 * 3600;
const BUCKET_LOGS_SECONDS: u64 = 300;
const LOG_RETAIN_BYTES: u64 = 64 << 30;
/// With this value, stamps would reach their last year, 2109. A date in milliseconds is greater.
const CLOCK_AHEAD_UNTIL_S_MAX: u64 = 250_000_000_000;
/// The values that `timing.read_grace_ms` and `timing.reclaim_retry_ms` may have.
const RECLAIM_WAITS_MS: std::ops::RangeInclusive<u64> = 1000..=DAY_SECONDS * 1000;
/// The default of `s3.keep_alive_ms`. It is well below the 30 s or more that clients and proxies wait for response
/// headers.
const KEEP_ALIVE_MS: u64 = 5000;
const KEEP_ALIVE_MS_MAX: u64 = 60_000;

#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    #[error("read {}: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{}: {message}", path.display())]
    Parse { path: PathBuf, message: String },
    #[error("{field}: {problem}; {advice}")]
    Field { field: String, problem: String, advice: String },
}

pub(crate) fn field(field: impl Into<String>, problem: impl Into<String>, advice: impl Into<String>) -> ConfigError {
    ConfigError::Field { field: field.into(), problem: problem.into(), advice: advice.into() }
}

/// `node.toml` as it is written in the file.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeFile {
    /// The format version of this file.
    pub version: u32,
    pub cluster: ClusterSection,
    pub node: NodeSection,
    #[serde(default)]
    pub limits: LimitsSection,
    #[serde(default)]
    pub timing: TimingSection,
    #[serde(default)]
    pub replication: ReplicationSection,
    #[serde(default, skip_serializing_if = "LogSection::is_default")]
    pub log: LogSection,
    #[serde(default, skip_serializing_if = "MetadataSection::is_default")]
    pub metadata: MetadataSection,
    #[serde(default)]
    pub lifecycle: LifecycleSection,
    #[serde(default)]
    pub rest: RestSection,
    #[serde(default)]
    pub encryption: EncryptionSection,
    #[serde(default)]
    pub s3: S3Section,
    /// TLS at the ports for clients (S3 and REST); without it they use plain HTTP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_tls: Option<ClientTlsSection>,
    /// The access log, with one line per client request. Disabled if this section is absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_log: Option<AccessLogSection>,
    /// Where request traces are sent. Tracing is disabled if this section is absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traces: Option<TracesSection>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxies: Option<ProxiesSection>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub website: Option<WebsiteSection>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub monitoring: Option<MonitoringSection>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audit: Option<AuditSection>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kms: Option<KmsSection>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oidc: Option<OidcSection>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ldap: Option<LdapSection>,
    /// Addresses that receive events of buckets.
    #[serde(rename = "webhook", default, skip_serializing_if = "Vec::is_empty")]
    pub webhooks: Vec<WebhookSection>,
    /// All datacenters with their nodes, including the local datacenter. For a node in another datacenter, the
    /// addresses may point to a proxy.
    #[serde(rename = "datacenter")]
    pub datacenters: Vec<DatacenterSection>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeSection {
    pub name: String,
    /// The directory of the volumes and the metadata store. The path is relative to `node.toml`.
    pub data: PathBuf,
    /// A directory with `ca.pem`, `node.pem` and `node.key`. The path is relative to `node.toml`.
    pub tls: PathBuf,
    /// The file with the administrator's keys, the gossip key and the cluster key. It must be readable by its owner
    /// only. The path is relative to `node.toml`.
    pub secrets: PathBuf,
    /// The highest feature level that the node announces. A feature level is a number that says which data formats a
    /// release understands. Set this field to the current level before an upgrade, so that the datacenter can still be
    /// rolled back to the older release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub feature_level_max: Option<u16>,
    /// Only for tests of upgrades: the node pretends to be of a release with this feature level.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test_only_feature_level: Option<u16>,
    /// The directory with the output of `smartctl --json`, as `DEVICE.json`. Default: `/run/meridian-smart`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub smart_reports: Option<PathBuf>,
    /// The data disks that the node takes at its first start. The data directory then gets no objects, unless it is
    /// one of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<DeclaredDisk>,
    /// The node was added to a running datacenter (`meridian node add`). It never creates the raft groups of a new
    /// datacenter.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub joins: bool,
    /// The node's datacenter was added to a running cluster (`meridian dc add`): it copies the other datacenters' data
    /// before it serves clients.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub datacenter_joins: bool,
}

/// The default is not written to the file.
fn is_default<const DEFAULT: u64>(value: &u64) -> bool {
    *value == DEFAULT
}

/// Limits on the data that this node receives from each other datacenter.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ReplicationSection {
    /// Maximum bytes per second from each other datacenter, for metadata and object data together. `None` means no
    /// limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_bytes_per_second_max: Option<u64>,
}

/// The replication log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogSection {
    /// Maximum size of the log that is kept while another datacenter is unreachable. Beyond this size the log is
    /// trimmed.
    pub retain_bytes: u64,
}

impl Default for LogSection {
    fn default() -> Self {
        Self { retain_bytes: LOG_RETAIN_BYTES }
    }
}

impl LogSection {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// How lifecycle rules are carried out.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LifecycleSection {
    /// The length of a day in lifecycle rules. Tests use shorter days.
    pub day_seconds: u64,
}

impl Default for LifecycleSection {
    fn default() -> Self {
        Self { day_seconds: DAY_SECONDS }
    }
}

/// The S3 port.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct S3Section {
    /// Domains whose subdomains are bucket names (virtual-host style), without ports.
    pub domains: Vec<String>,
    /// How long the lines of a bucket's access log are buffered. They are then written to the target bucket of the
    /// logging configuration.
    pub bucket_logs_seconds: u64,
    /// Accepts requests, presigned URLs and forms that are signed with Signature Version 2.
    pub signature_v2: bool,
    /// How long a copy request or a CompleteMultipartUpload may run before the node starts the response. After that,
    /// the node sends a space at this interval to keep the connection open.
    pub keep_alive_ms: u64,
    /// The address at which clients reach the S3 port, for the links that the console shares.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_url: Option<String>,
}

impl Default for S3Section {
    fn default() -> Self {
        Self {
            domains: Vec::new(),
            bucket_logs_seconds: BUCKET_LOGS_SECONDS,
            signature_v2: true,
            keep_alive_ms: KEEP_ALIVE_MS,
            public_url: None,
        }
    }
}

/// The REST port.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RestSection {
    /// Who may write blobs.
    pub blob_auth: BlobAuthSetting,
    /// Whether `/metrics` names buckets and their owners. Every client that reaches the port can read `/metrics`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub bucket_metrics: bool,
    /// Whether WebDAV is served. It is served unless this is `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub webdav: Option<bool>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BlobAuthSetting {
    /// Clients that sign the request, or send the token that `/dir/assign` returned.
    #[default]
    Token,
    /// Every client that reaches the port.
    Open,
}

/// TLS at the ports for clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientTlsSection {
    /// The server's certificate and the intermediate certificates, in PEM form. The path is relative to `node.toml`.
    pub certificate: PathBuf,
    /// The certificate's private key, in PEM form. The file must be readable by its owner only. The path is relative to
    /// `node.toml`.
    pub key: PathBuf,
    /// Additional certificates. A client that requests a host name (SNI) gets the first of these certificates that is
    /// valid for that name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub further: Vec<ClientIdentitySection>,
}

/// An additional certificate, for other host names.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientIdentitySection {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl ClientTlsSection {
    /// Resolves all paths against `base`.
    fn below(self, base: &Path) -> Self {
        let further = self
            .further
            .into_iter()
            .map(|one| ClientIdentitySection { certificate: base.join(one.certificate), key: base.join(one.key) });
        let further = further.collect();
        Self { certificate: base.join(self.certificate), key: base.join(self.key), further }
    }
}

/// The access log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AccessLogSection {
    /// The log file. The path is relative to `node.toml`. The node appends to the file, and creates it again if it was
    /// renamed.
    pub file: PathBuf,
}

/// Server-side encryption of objects.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct EncryptionSection {
    /// A list of named keys that the node adds to the catalog. The path is relative to `node.toml`. The file need not
    /// exist.
    pub keys: PathBuf,
    /// Accept customer keys (SSE-C) over plain HTTP. Use only if traffic between clients and this node can't be
    /// intercepted.
    pub customer_keys_over_http: bool,
    /// If a client names a key that is not in the list, create the key and add it to the list. `meridian dev` sets
    /// this.
    #[serde(skip)]
    pub make_keys: bool,
}

impl Default for EncryptionSection {
    fn default() -> Self {
        Self { keys: "kms.toml".into(), customer_keys_over_http: false, make_keys: false }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DatacenterSection {
    pub id: u8,
    pub name: String,
    #[serde(rename = "node")]
    pub nodes: Vec<MemberSection>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberSection {
    pub id: u32,
    pub name: String,
    pub rack: String,
    pub s3: Address,
    pub rest: Address,
    pub grpc: Address,
    pub bulk: Address,
    pub gossip: Address,
}

/// The validated configuration of one node of the cluster.
#[derive(Debug, Clone)]
pub struct Member {
    pub id: NodeId,
    pub name: NodeName,
    pub rack: String,
    pub s3: Address,
    pub rest: Address,
    pub grpc: Address,
    pub bulk: Address,
    pub gossip: Address,
}

/// The validated configuration of one datacenter.
#[derive(Debug, Clone)]
pub struct Datacenter {
    pub id: DatacenterId,
    pub name: DatacenterName,
    pub nodes: Vec<Member>,
}

impl Datacenter {
    /// The datacenter's nodes with their racks, as input for replica placement.
    pub fn members(&self) -> Vec<meridian_topology::Member> {
        let member = |node: &Member| meridian_topology::Member { node: node.id, rack: node.rack.clone() };
        self.nodes.iter().map(member).collect()
    }
}

/// A checked configuration.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    pub cluster: ClusterId,
    pub cluster_name: String,
    pub account: String,
    pub partitions: u16,
    pub groups_min: u16,
    pub metadata: MetadataSection,
    pub code: meridian_control::ConfiguredCode,
    pub datacenter: Datacenter,
    pub member: Member,
    pub others: Vec<Datacenter>,
    pub data: PathBuf,
    /// See `BOOTSTRAP_MARK`.
    pub bootstrap_mark: PathBuf,
    pub smart_reports: PathBuf,
    /// With absolute paths.
    pub disks: Vec<DeclaredDisk>,
    pub tls: PathBuf,
    pub feature_level: FeatureLevel,
    pub joins: bool,
    pub datacenter_joins: bool,
    pub limits: LimitsSection,
    pub timing: TimingSection,
    pub replication: ReplicationSection,
    pub log: LogSection,
    pub lifecycle: LifecycleSection,
    pub rest: RestSection,
    pub encryption: EncryptionSection,
    pub s3: S3Section,
    pub client_tls: Option<ClientTlsSection>,
    pub access_log: Option<AccessLogSection>,
    pub traces: Option<TracesSection>,
    pub webhooks: Vec<WebhookConfig>,
    pub exposure: Exposure,
    pub services: Services,
    pub secrets: Secrets,
    /// Created before clients are served, unless they exist. `meridian server` sets them.
    pub buckets: Vec<BucketName>,
    /// Set by `meridian server`.
    pub server: Option<ServerDisks>,
    /// The disks that the process had before it started again. Nothing else may name them after the loss of one.
    pub earlier_disks: Vec<PathBuf>,
    /// Every change of a file in `data` goes through it. A starting node sets it, and may change `data`.
    pub mirrors: std::sync::Arc<crate::data_files::Mirrors>,
}

impl NodeConfig {
    /// Reads and checks `node.toml` and its secrets.
    ///
    /// # Errors
    /// One line that names the field and what to change.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = read(path)?;
        let file: NodeFile = parse(path, &text)?;
        let base = path.parent().unwrap_or(Path::new("."));
        let secrets_path = base.join(&file.node.secrets);
        check_private("node.secrets", &secrets_path)?;
        let secrets: Secrets = parse(&secrets_path, &read(&secrets_path)?)?;
        Self::check(file, base, secrets)
    }

    /// Like `load`, with the data directory of `--data` or `MERIDIAN_DATA`. That variable also names the directory of
    /// `meridian server`. It holds a whole cluster, whose nodes each keep their own data directory.
    pub fn load_with_data(path: &Path, data: Option<&Path>) -> Result<Self, ConfigError> {
        let config = Self::load(path)?;
        let is_of_cluster = |data: &Path| data.join("ready.json").exists() && !data.join(METADATA).exists();
        Ok(Self { data: data.filter(|data| !is_of_cluster(data)).map_or(config.data, Path::to_owned), ..config })
    }

    /// Checks a configuration whose paths are relative to `base`.
    pub fn check(file: NodeFile, base: &Path, secrets: Secrets) -> Result<Self, ConfigError> {
        if file.version != CONFIG_VERSION {
            return Err(field(
                "version",
                format!("is {}, but this program supports {CONFIG_VERSION}", file.version),
                "run the version of meridian that wrote it, or recreate it with `meridian init`",
            ));
        }
        let cluster =
            file.cluster.id.parse().map_err(|e| field("cluster.id", format!("{e}"), "copy it from another node"))?;
        let timing = &file.timing;
        for (name, ms) in
            [("timing.read_grace_ms", timing.read_grace_ms), ("timing.reclaim_retry_ms", timing.reclaim_retry_ms)]
        {
            if !RECLAIM_WAITS_MS.contains(&ms) {
                return Err(field(name, format!("is {ms}"), "set it to between 1000 and 86400000"));
            }
        }
        if file.timing.clock_ahead_until_s >= CLOCK_AHEAD_UNTIL_S_MAX {
            return Err(field("timing.clock_ahead_until_s", "is too large", "use the value from `meridian ready`"));
        }
        if file.timing.unconfirmed_days_max == 0 {
            return Err(field("timing.unconfirmed_days_max", "is 0", "set it to at least 1"));
        }
        if timing.batch_delay_ms > 1000 {
            return Err(field(
                "timing.batch_delay_ms",
                format!("is {}", timing.batch_delay_ms),
                "set it to at most 1000",
            ));
        }
        if file.timing.verify_days == 0 {
            return Err(field("timing.verify_days", "is 0", "set it to at least 1"));
        }
        if file.replication.rate_bytes_per_second_max == Some(0) {
            return Err(field(
                "replication.rate_bytes_per_second_max",
                "is 0, so nothing would be replicated",
                "set it to at least 1, or leave it out for no limit",
            ));
        }
        if file.s3.bucket_logs_seconds == 0 || file.s3.bucket_logs_seconds > DAY_SECONDS {
            return Err(field(
                "s3.bucket_logs_seconds",
                format!("{} is outside 1..={DAY_SECONDS}", file.s3.bucket_logs_seconds),
                "give a number of seconds up to a day",
            ));
        }
        if file.s3.keep_alive_ms == 0 || file.s3.keep_alive_ms > KEEP_ALIVE_MS_MAX {
            return Err(field(
                "s3.keep_alive_ms",
                format!("{} is outside 1..={KEEP_ALIVE_MS_MAX}", file.s3.keep_alive_ms),
                "give a number of milliseconds up to a minute",
            ));
        }
        node_limits::check(&file.limits)?;
        if file.timing.raft_heartbeat_ms >= file.timing.raft_election_ms_min
            || file.timing.raft_election_ms_min >= file.timing.raft_election_ms_max
        {
            return Err(field(
                "timing.raft_heartbeat_ms",
                "and raft_election_ms_min, raft_election_ms_max must increase in this order",
                "leave them out, or set the election timeouts to more than two heartbeat intervals",
            ));
        }
        if file.lifecycle.day_seconds == 0 || file.lifecycle.day_seconds > DAY_SECONDS {
            return Err(field(
                "lifecycle.day_seconds",
                format!("{} is outside 1..={DAY_SECONDS}", file.lifecycle.day_seconds),
                "leave it out for days of 24 hours",
            ));
        }
        if file.cluster.partitions == 0 || file.cluster.partitions > limits::PARTITIONS_MAX {
            return Err(field(
                "cluster.partitions",
                format!("{} is outside 1..={}", file.cluster.partitions, limits::PARTITIONS_MAX),
                "use the number the cluster was created with",
            ));
        }
        if file.timing.lag_warn_ms > file.timing.lag_critical_ms {
            return Err(field(
                "timing.lag_warn_ms",
                format!("{} is above timing.lag_critical_ms", file.timing.lag_warn_ms),
                "set it to at most that value",
            ));
        }
        let datacenters = check_datacenters(&file.datacenters)?;
        let (datacenter, member) = datacenters
            .iter()
            .find_map(|dc| dc.nodes.iter().find(|n| n.name.as_str() == file.node.name).map(|n| (dc.clone(), n.clone())))
            .ok_or_else(|| {
                field(
                    "node.name",
                    format!("{:?} is in no [[datacenter.node]]", file.node.name),
                    "add the node to its datacenter",
                )
            })?;
        let code = cluster::check_code(&file)?;
        let others = datacenters.into_iter().filter(|dc| dc.id != datacenter.id).collect();
        secrets.gossip_key_bytes()?;
        secrets.cluster_key_sealer()?;
        if file.cluster.account.as_ref().is_some_and(|id| id.len() != 12 || !id.bytes().all(|it| it.is_ascii_digit())) {
            return Err(field("cluster.account", "is not 12 digits", "copy it from another node"));
        }
        let feature_level = feature_level::check(&file.node)?;
        let webhooks = webhooks::check(&file.webhooks, base)?;
        Ok(Self {
            exposure: exposure::check(&file, &webhooks, base)?,
            services: services::check(&file, base)?,
            account: file.cluster.account.unwrap_or_else(|| meridian_object::ADMINISTRATOR.to_owned()),
            cluster,
            cluster_name: file.cluster.name,
            partitions: file.cluster.partitions,
            groups_min: metadata::groups_min(file.cluster.groups, file.cluster.partitions)?,
            metadata: file.metadata.checked()?,
            code,
            datacenter,
            member,
            others,
            data: base.join(&file.node.data),
            bootstrap_mark: base.join(BOOTSTRAP_MARK),
            disks: file.node.disks.iter().map(|disk| disk.resolved(base, &file.node.name)).collect(),
            smart_reports: base.join(file.node.smart_reports.as_deref().unwrap_or(Path::new("/run/meridian-smart"))),
            tls: base.join(&file.node.tls),
            feature_level,
            joins: file.node.joins,
            datacenter_joins: file.node.datacenter_joins,
            limits: file.limits,
            replication: file.replication,
            log: file.log,
            lifecycle: file.lifecycle,
            rest: file.rest,
            s3: file.s3,
            encryption: EncryptionSection { keys: base.join(&file.encryption.keys), ..file.encryption },
            client_tls: file.client_tls.map(|tls| tls.below(base)),
            access_log: file.access_log.map(|log| AccessLogSection { file: base.join(log.file) }),
            traces: file.traces.map(|section| traces::check(section, base)).transpose()?,
            webhooks,
            timing: file.timing,
            secrets,
            buckets: Vec::new(),
            server: None,
            earlier_disks: Vec::new(),
            mirrors: Default::default(),
        })
    }
}

fn check_datacenters(sections: &[DatacenterSection]) -> Result<Vec<Datacenter>, ConfigError> {
    let mut ids = BTreeSet::new();
    let mut names = BTreeSet::new();
    let mut sockets: BTreeMap<Address, String> = BTreeMap::new();
    let mut datacenters = Vec::new();
    for section in sections {
        let at = format!("datacenter {:?}", section.name);
        let id = DatacenterId::new(section.id).map_err(|e| field(&at, format!("{e}"), "give it an id in 1..=254"))?;
        let name: DatacenterName = section.name.parse().map_err(|e| field(&at, format!("{e}"), "rename it"))?;
        if !ids.insert(id) || !names.insert(section.name.clone()) {
            return Err(field(&at, "its id or name is used twice", "give each datacenter a unique id and name"));
        }
        if section.nodes.is_empty() {
            return Err(field(&at, "has no node", "add a [[datacenter.node]]"));
        }
        let mut node_ids = BTreeSet::new();
        let mut nodes = Vec::new();
        for node in &section.nodes {
            let at = format!("node {:?}", node.name);
            let name: NodeName = node.name.parse().map_err(|e| field(&at, format!("{e}"), "rename it"))?;
            if node.id == 0 || !node_ids.insert(node.id) || !names.insert(node.name.clone()) {
                return Err(field(&at, "its id or name is used twice, or its id is 0", "use a unique id and name"));
            }
            for address in [&node.s3, &node.rest, &node.grpc, &node.bulk] {
                if let Some(other) = sockets.insert(address.clone(), node.name.clone()) {
                    return Err(field(&at, format!("{address} is also used by node {other:?}"), "choose a free port"));
                }
            }
            nodes.push(Member {
                id: NodeId(node.id),
                name,
                rack: node.rack.clone(),
                s3: node.s3.clone(),
                rest: node.rest.clone(),
                grpc: node.grpc.clone(),
                bulk: node.bulk.clone(),
                gossip: node.gossip.clone(),
            });
        }
        datacenters.push(Datacenter { id, name, nodes });
    }
    Ok(datacenters)
}

fn read(path: &Path) -> Result<String, ConfigError> {
    std::fs::read_to_string(path).map_err(|source| ConfigError::Read { path: path.to_owned(), source })
}

fn parse<T: serde::de::DeserializeOwned>(path: &Path, text: &str) -> Result<T, ConfigError> {
    toml::from_str(text).map_err(|error| {
        let message = format!("{}; correct it, and try `meridian node check`", located(text, &error));
        ConfigError::Parse { path: path.to_owned(), message }
    })
}

/// What is wrong with a TOML text and where, on one line.
pub(crate) fn located(text: &str, error: &toml::de::Error) -> String {
    let line = error.span().map_or(1, |span| text[..span.start].matches('\n').count() + 1);
    format!("line {line}: {}", error.message().replace('\n', " "))
}

fn check_private(name: &str, path: &Path) -> Result<(), ConfigError> {
    check_mode(name, path, 0o600)
}

/// Refuses a file that gives its group or others more permissions than `mode_max` does.
fn check_mode(name: &str, path: &Path, mode_max: u32) -> Result<(), ConfigError> {
    let metadata = std::fs::metadata(path).map_err(|source| ConfigError::Read { path: path.to_owned(), source })?;
    if metadata.permissions().mode() & 0o077 & !mode_max != 0 {
        return Err(field(name, format!("{} can be read by others", path.display()), format!("chmod {mode_max:o} it")));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
