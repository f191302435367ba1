//! `meridian init`: writes the files of a new cluster to a directory, which is called `D` below. Each node gets a
//! configuration, a TLS identity and secrets. The directory also contains the CA, and `ready.json` (the ready file),
//! which lists all addresses and keys for clients.
//!
//! ```text
//! D/ca/{ca.pem,ca.key}      the CA; its key is needed only to add nodes and to renew certificates
//! D/ca/client-names         further names for the certificates of the client ports; may be absent
//! D/ready.json              endpoints and the first access key
//! D/<dc>/<node>/            node.toml, secrets.toml, tls/{ca.pem,node.pem,node.key}, data/
//!                           client-tls/{cert.pem,key.pem} (with --tls)
//!                           new-datacenter (a marker file, until the first start)
//! ```
//!
//! Invariants: nothing that exists is overwritten; every file and directory is accessible only to its owner.

pub mod client_tls;
mod directories;
pub mod new_datacenter;
pub mod new_node;
pub mod returning;
pub mod single_node;
pub mod sites;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, bail};
use meridian_env::entropy;
use meridian_topology::{Policy, auto_code, check_fit, writes_without_any_node};
use meridian_types::{CodeChoice, DatacenterId, ReplicaCode};
use serde::{Deserialize, Serialize};

use crate::UsageError;
use crate::config::address::Address;
use crate::config::{
    BOOTSTRAP_MARK, CONFIG_VERSION, ClientTlsSection, ClusterSection, DatacenterSection, EncryptionSection,
    LifecycleSection, LimitsSection, LogSection, MemberSection, NodeFile, NodeSection, ReplicationSection, RestSection,
    S3Section, Secrets, TimingSection,
};
use crate::private_files::{create_directory, write_atomically};
use crate::secrets::pki::{Authority, VALID_DAYS, Validity};
use crate::setup::client_tls::write_client_certificate;
use crate::setup::sites::{NODE_PORTS, Site};

/// The content of the `BOOTSTRAP_MARK` file: a note for operators.
const BOOTSTRAP_TEXT: &[u8] = b"The node deletes this file when it has started. Do not restore it with a lost disk.\n";

/// The parameters of a new cluster.
#[derive(Debug, Clone)]
pub struct ClusterPlan {
    pub directory: PathBuf,
    pub name: String,
    pub sites: Vec<Site>,
    pub port_base: u16,
    pub partitions: u16,
    /// `None` is `auto`.
    pub code: Option<ReplicaCode>,
    /// The host for connections from other datacenters, if it differs from a node's own. `{node}` and `{datacenter}`
    /// are replaced with the names of the node and of its datacenter.
    pub wan_address: Option<String>,
    /// The host for clients in `ready.json`, if it differs from a node's own.
    pub public_address: Option<String>,
    pub limits: LimitsSection,
    pub rest: RestSection,
    /// Clients use TLS.
    pub tls: bool,
    /// The data disks of each node.
    pub disks: Vec<crate::config::DeclaredDisk>,
}

/// `ready.json`: where a cluster's endpoints are. Field names are part of the API.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReadyFile {
    pub datacenters: Vec<ReadyDatacenter>,
    pub access_key: String,
    pub secret_key: String,
    /// The CA certificate with which clients verify the endpoints. It is set only if the endpoints use `https`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_pem: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReadyDatacenter {
    pub name: String,
    pub region: String,
    pub s3: String,
    pub rest: String,
    pub nodes: Vec<ReadyNode>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ReadyNode {
    pub name: String,
    pub s3: String,
    pub rest: String,
}

/// The `node.toml` of every node of a cluster directory, in order of datacenter and node.
pub fn node_files(directory: &Path) -> Result<Vec<PathBuf>> {
    let ready = read_ready(&directory.join("ready.json"))?;
    Ok(ready
        .datacenters
        .iter()
        .flat_map(|dc| dc.nodes.iter().map(|node| directory.join(&dc.name).join(&node.name).join("node.toml")))
        .collect())
}

/// # Errors
/// `UsageError` if the file does not exist or is not a ready file.
pub fn read_ready(path: &Path) -> Result<ReadyFile> {
    let refused = |problem: String| {
        let advice = "`meridian server`, `meridian init` and `meridian dev` write ready.json";
        UsageError(format!("{}: {problem}; {advice}", path.display()))
    };
    let text = std::fs::read_to_string(path).map_err(|error| refused(error.to_string()))?;
    Ok(serde_json::from_str(&text).map_err(|error| refused(format!("is not a ready file: {error}")))?)
}

impl ClusterPlan {
    fn check(&self) -> Result<()> {
        Site::check_all(&self.sites)?;
        self.datacenters(None)?;
        let mut outside = BTreeSet::new();
        for node in self.datacenters(self.wan_address.as_deref())?.into_iter().flat_map(|it| it.nodes) {
            if !outside.insert(node.grpc) {
                bail!("--wan-address: each node needs a host of its own, such as '{{node}}.example.com'");
            }
        }
        let Some(code) = self.code else { return Ok(()) };
        let members: BTreeSet<DatacenterId> =
            (1..=self.sites.len()).map(|id| DatacenterId::new(id as u8)).collect::<Result<_, _>>()?;
        for (site, datacenter) in self.sites.iter().zip(&members) {
            let name: meridian_types::DatacenterName = site.name.parse()?;
            check_fit(code, (*datacenter, &name), racks(site))
                .and_then(|()| Policy::new(code, 0).select_mirrors(&members, *datacenter, 0).map(drop))
                .map_err(|error| anyhow!("--replication {error}"))?;
        }
        Ok(())
    }

    /// The default replica code of the cluster. If `auto` differs between the datacenters, this is the weakest.
    pub fn code(&self) -> ReplicaCode {
        let auto = self.sites.iter().map(|site| auto_code(self.sites.len() - 1, racks(site))).min();
        self.code.or(auto).unwrap_or_default()
    }

    /// Describes in one line which losses the cluster survives with its default replica code.
    pub fn survives(&self) -> String {
        let code = self.code();
        // Under `auto`, any two nodes can take a write.
        let needed = self.code.unwrap_or_default();
        let writes_go_on = self.sites.iter().all(|site| writes_without_any_node(needed, &racks(site)));
        let nodes_max = self.sites.iter().map(|site| site.nodes.len()).max().unwrap_or(1);
        let node = match (nodes_max, code.other_racks() + code.same_rack()) {
            (1, _) => None,
            (_, 0) if code.other_datacenters() > 0 => {
                Some("any one node may fail, and its objects come from elsewhere")
            }
            (_, 0) => Some("no node may fail without objects being unreadable until it is back"),
            _ if writes_go_on => Some("any one node of a datacenter may fail, and reads and writes go on"),
            _ => Some("any one node of a datacenter may fail, and reads go on; writes may wait for it"),
        };
        let datacenter = match (self.sites.len(), code.other_datacenters()) {
            (1, _) if nodes_max == 1 => Some("nothing: with one node there is one copy of each object"),
            (1, _) => None,
            (_, 0) => Some("no datacenter may fail without its objects being unreadable until it is back"),
            (_, 1) => Some("any one datacenter may fail, and the others go on"),
            (_, 2) => Some("any two datacenters may fail, and the others go on"),
            _ => Some("any three datacenters may fail, and the others go on"),
        };
        let all: Vec<&str> = node.into_iter().chain(datacenter).collect();
        let follows = if self.code.is_none() { " The code is `auto`, so it follows the cluster." } else { "" };
        format!("Replica code {code} survives: {}.{follows}", all.join("; "))
    }

    /// The datacenters, as seen by peers that reach the nodes at `host`, or else at their own hosts.
    fn datacenters(&self, host: Option<&str>) -> Result<Vec<DatacenterSection>> {
        let section = |(site, id): (&Site, u8)| {
            let nodes = (0..site.nodes.len()).map(|index| self.member(site, index, host)).collect::<Result<_>>()?;
            Ok(DatacenterSection { id, name: site.name.clone(), nodes })
        };
        self.sites.iter().zip(1..).map(section).collect()
    }

    fn member(&self, site: &Site, index: usize, host: Option<&str>) -> Result<MemberSection> {
        let (node, name) = (&site.nodes[index], site.node_name(index));
        let host = host.unwrap_or(&node.host).replace("{node}", &name).replace("{datacenter}", &site.name);
        let base = u16::try_from(node.port_offset).ok().and_then(|offset| self.port_base.checked_add(offset));
        let Some(base) = base.filter(|base| base.checked_add(NODE_PORTS - 1).is_some()) else {
            bail!("--port-base {}: the ports of node {name} do not fit above it", self.port_base);
        };
        let address = |offset: u16| Address::new(&host, base + offset);
        Ok(MemberSection {
            id: index as u32 + 1,
            rack: node.rack.clone(),
            s3: address(0)?,
            rest: address(1)?,
            grpc: address(2)?,
            bulk: address(3)?,
            gossip: address(4)?,
            name,
        })
    }

    /// Writes the cluster.
    ///
    /// # Errors
    /// If the plan is invalid, or the directory already holds a cluster.
    pub fn write(&self) -> Result<ReadyFile> {
        self.check().map_err(|error| UsageError(format!("{error:#}")))?;
        let directory = &self.directory;
        if directory.join("ready.json").exists() {
            let directory = directory.display();
            bail!(UsageError(format!("{directory} already holds a cluster; choose another directory or remove it")));
        }
        create_directory(directory)?;
        let authority = Authority::create(&self.name)?;
        create_directory(&directory.join("ca"))?;
        write_atomically(&directory.join("ca/ca.pem"), authority.certificate_pem().as_bytes())?;
        write_atomically(&directory.join("ca/ca.key"), authority.key_pem().as_bytes())?;
        let secrets = Secrets {
            access_key: format!("MRDN{}", hex::encode_upper(entropy::secret::<8>())),
            secret_key: hex::encode(entropy::secret::<20>()),
            gossip_key: hex::encode(entropy::secret::<32>()),
            cluster_key: hex::encode(entropy::secret::<32>()),
        };
        self.write_nodes(&authority, &secrets)
    }

    /// Writes the directories of the nodes, and the ready file.
    fn write_nodes(&self, authority: &Authority, secrets: &Secrets) -> Result<ReadyFile> {
        let cluster = ClusterSection {
            name: self.name.clone(),
            id: hex::encode(entropy::secret::<16>()),
            partitions: self.partitions,
            groups: None,
            replication: self.code.map_or(CodeChoice::Auto, CodeChoice::Named).to_string(),
            replication_is_named: self.code.is_some(),
            account: Some(meridian_object::new_account_id()),
        };
        let (inside, outside) = (self.datacenters(None)?, self.datacenters(self.wan_address.as_deref())?);
        for (index, datacenter) in inside.iter().enumerate() {
            // A node uses internal addresses for the nodes of its own datacenter, and WAN addresses for the nodes of
            // other datacenters.
            let mut seen = outside.clone();
            seen[index] = datacenter.clone();
            for node in &datacenter.nodes {
                self.write_node(authority, &cluster, secrets, &seen, datacenter, node)?;
            }
        }
        let ready = self.ready_file(&inside, secrets, authority.certificate_pem())?;
        // Written last: its presence shows that the cluster directory is complete.
        write_atomically(&self.directory.join("ready.json"), &serde_json::to_vec_pretty(&ready)?)?;
        Ok(ready)
    }

    fn write_node(
        &self,
        authority: &Authority,
        cluster: &ClusterSection,
        secrets: &Secrets,
        datacenters: &[DatacenterSection],
        datacenter: &DatacenterSection,
        node: &MemberSection,
    ) -> Result<()> {
        let home = self.directory.join(&datacenter.name).join(&node.name);
        let tls = home.join("tls");
        create_directory(&tls)?;
        let identity =
            authority.issue(&node.name.parse()?, &datacenter.name.parse()?, Validity::from_now(VALID_DAYS))?;
        write_atomically(&tls.join("ca.pem"), authority.certificate_pem().as_bytes())?;
        write_atomically(&tls.join("node.pem"), identity.certificate_pem.as_bytes())?;
        write_atomically(&tls.join("node.key"), identity.key_pem.as_bytes())?;
        write_atomically(&home.join("secrets.toml"), toml::to_string(secrets)?.as_bytes())?;
        write_atomically(&home.join(BOOTSTRAP_MARK), BOOTSTRAP_TEXT)?;
        let file = NodeFile {
            version: CONFIG_VERSION,
            cluster: cluster.clone(),
            node: NodeSection {
                name: node.name.clone(),
                data: "data".into(),
                tls: "tls".into(),
                secrets: "secrets.toml".into(),
                feature_level_max: None,
                test_only_feature_level: None,
                smart_reports: None,
                disks: self.disks.clone(),
                joins: false,
                datacenter_joins: false,
            },
            limits: self.limits,
            timing: TimingSection::default(),
            replication: ReplicationSection::default(),
            log: LogSection::default(),
            metadata: Default::default(),
            lifecycle: LifecycleSection::default(),
            rest: self.rest,
            encryption: EncryptionSection::default(),
            s3: S3Section::default(),
            client_tls: self.tls.then(|| self.write_client_tls(authority, &home, node, datacenter)).transpose()?,
            access_log: None,
            traces: None,
            webhooks: Vec::new(),
            proxies: None,
            website: None,
            monitoring: None,
            audit: None,
            kms: None,
            oidc: None,
            ldap: None,
            datacenters: datacenters.to_vec(),
        };
        write_atomically(&home.join("node.toml"), toml::to_string(&file)?.as_bytes())
    }

    /// Writes a certificate for the client ports. The certificate is valid for every host name that clients may use for
    /// the node.
    fn write_client_tls(
        &self,
        authority: &Authority,
        home: &Path,
        node: &MemberSection,
        datacenter: &DatacenterSection,
    ) -> Result<ClientTlsSection> {
        let named = |host: &str| host_of(host, &node.name, &datacenter.name);
        let own = node.s3.host();
        let hosts = [Some(own.as_str()), self.wan_address.as_deref(), self.public_address.as_deref()];
        write_client_certificate(authority, home, hosts.into_iter().flatten().map(named).collect())
    }

    fn ready_file(&self, datacenters: &[DatacenterSection], secrets: &Secrets, ca_pem: &str) -> Result<ReadyFile> {
        let scheme = if self.tls { "https" } else { "http" };
        let endpoint = |dc: &str, node: &str, address: &Address| -> Result<String> {
            let public = self.public_address.as_ref();
            let public = public.map(|host| host.replace("{node}", node).replace("{datacenter}", dc));
            Ok(match public {
                Some(host) => format!("{scheme}://{}", Address::new(&host, address.port())?),
                None => format!("{scheme}://{}", address.reachable()),
            })
        };
        let datacenter = |dc: &DatacenterSection| -> Result<ReadyDatacenter> {
            let node = |node: &MemberSection| -> Result<ReadyNode> {
                let endpoint = |address| endpoint(&dc.name, &node.name, address);
                Ok(ReadyNode { name: node.name.clone(), s3: endpoint(&node.s3)?, rest: endpoint(&node.rest)? })
            };
            let nodes: Vec<ReadyNode> = dc.nodes.iter().map(node).collect::<Result<_>>()?;
            let (s3, rest) = (nodes[0].s3.clone(), nodes[0].rest.clone());
            Ok(ReadyDatacenter { name: dc.name.clone(), region: dc.name.clone(), s3, rest, nodes })
        };
        let datacenters = datacenters.iter().map(datacenter).collect::<Result<_>>()?;
        Ok(ReadyFile {
            datacenters,
            access_key: secrets.access_key.clone(),
            secret_key: secrets.secret_key.clone(),
            ca_pem: self.tls.then(|| ca_pem.to_owned()),
        })
    }
}

/// The rack of each node.
fn racks(site: &Site) -> Vec<&str> {
    site.nodes.iter().map(|node| node.rack.as_str()).collect()
}

/// Replaces `{node}` and `{datacenter}` in a host name.
fn host_of(pattern: &str, node: &str, datacenter: &str) -> String {
    pattern.replace("{node}", node).replace("{datacenter}", datacenter)
}

/// Deletes the marks of new nodes in a cluster directory, because its cluster runs. The nodes may run from copies, and
/// a machine that is installed from here again must not take the cluster for new (`one-store`).
fn remove_marks(directory: &Path) -> Result<()> {
    for mark in node_files(directory)?.iter().map(|file| file.with_file_name(BOOTSTRAP_MARK)).filter(|it| it.exists()) {
        std::fs::remove_file(&mark).map_err(|error| anyhow!("remove {}: {error}", mark.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
