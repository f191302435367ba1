//! `meridian init`: writes the files of a new cluster to a directory, which is called `D` below. Each node gets a
//! configuration, a TLS identity and secrets. The directory also contains the CA, and `ready.json` (the ready file),
//! which lists all addresses and keys for clients.
//!
//! ```text
//! D/ca/{ca.pem,ca.key}      the CA; its key is needed only to add nodes and to renew certificates
//! D/ready.json              endpoints and the first access key
//! D/<dc>/<node>/            node.toml, secrets.toml, tls/{ca.pem,node.pem,node.key}, data/
//!                           client-tls/{cert.pem,key.pem} (with --tls)
//!                           new-datacenter (a marker file, until the first start)
//! ```
//!
//! Invariants: nothing that exists is overwritten; every file and directory is accessible only to its owner.

pub mod new_datacenter;
pub mod new_node;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, bail};
use meridian_env::entropy;
use meridian_topology::{Node, Policy, Tree};
use meridian_types::{DatacenterId, NodeId, ReplicaCode};
use serde::{Deserialize, Serialize};

use crate::UsageError;
use crate::config::address::Address;
use crate::config::{
    CONFIG_VERSION, ClientTlsSection, ClusterSection, DatacenterSection, EncryptionSection, FOUNDING_MARK,
    LifecycleSection, LimitsSection, LogSection, MemberSection, NodeFile, NodeSection, ReplicationSection, RestSection,
    S3Section, Secrets, TimingSection,
};
use crate::private_files::{create_directory, write_atomically};
use crate::secrets::pki::{Authority, VALID_DAYS, Validity};

/// The number of ports reserved for one datacenter. The ports of node j of datacenter i start at
/// `port_base + 100 * i + 10 * j`.
pub const DATACENTER_PORTS: u16 = 100;
pub const NODE_PORTS: u16 = 10;
/// Maximum number of nodes whose ports fit into the 100 ports of a datacenter.
pub const NODES_MAX: u16 = DATACENTER_PORTS / NODE_PORTS;
pub const DATACENTERS_MAX: u16 = 26;

/// The content of the `FOUNDING_MARK` file: a note for operators.
const FOUNDING_TEXT: &[u8] = b"The node deletes this file when it has started. Do not restore it with a lost disk.\n";

/// The parameters of a new cluster.
#[derive(Debug, Clone)]
pub struct ClusterPlan {
    pub directory: PathBuf,
    pub name: String,
    pub datacenters: u16,
    pub nodes: u16,
    pub racks: u16,
    pub port_base: u16,
    /// All nodes use the same ports, starting at `port_base`. Each node needs its own host.
    pub same_ports: bool,
    pub partitions: u16,
    /// `None` selects the default for this number of datacenters, nodes and racks.
    pub code: Option<ReplicaCode>,
    /// The host at which nodes are reached. `{node}` and `{datacenter}` are replaced with the names of the node and of
    /// its datacenter.
    pub address: String,
    /// The host for connections from other datacenters, if it differs from `address`.
    pub wan_address: Option<String>,
    /// The host for clients in `ready.json`, if it differs from `address`.
    pub public_address: Option<String>,
    pub limits: LimitsSection,
    pub rest: RestSection,
    /// Clients use TLS.
    pub tls: bool,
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
        let advice = "`meridian init` and `meridian dev` write ready.json";
        UsageError(format!("{}: {problem}; {advice}", path.display()))
    };
    let text = std::fs::read_to_string(path).map_err(|error| refused(error.to_string()))?;
    Ok(serde_json::from_str(&text).map_err(|error| refused(format!("is not a ready file: {error}")))?)
}

impl ClusterPlan {
    fn check(&self) -> Result<ReplicaCode> {
        if self.datacenters == 0 || self.datacenters > DATACENTERS_MAX {
            bail!("--datacenters {}: choose 1 to {DATACENTERS_MAX}", self.datacenters);
        }
        if self.nodes == 0 || self.nodes > NODES_MAX {
            bail!("--nodes {}: choose 1 to {NODES_MAX}", self.nodes);
        }
        if self.racks == 0 || self.racks > self.nodes {
            bail!("--racks {}: choose 1 to the number of nodes ({})", self.racks, self.nodes);
        }
        if self.same_ports && [self.address.as_str(), self.wan_address()].iter().any(|host| !host.contains("{node}")) {
            bail!("--same-ports: each node needs a host of its own, such as --address '{{node}}.example.com'");
        }
        if u32::from(self.port_base) + u32::from(DATACENTER_PORTS) * u32::from(self.datacenters) > 65_536 {
            bail!("--port-base {}: the ports of {} datacenters do not fit above it", self.port_base, self.datacenters);
        }
        for datacenter in 0..self.datacenters {
            self.members(datacenter, &self.address)?;
            self.members(datacenter, self.wan_address())?;
        }
        let code = self.code();
        let members: BTreeSet<DatacenterId> =
            (1..=self.datacenters).map(|id| DatacenterId::new(id as u8)).collect::<Result<_, _>>()?;
        for (index, datacenter) in members.iter().enumerate() {
            let tree = self.tree(index as u16, *datacenter, None)?;
            let policy = Policy::new(code, 0);
            let local = policy.select_local(&tree, *datacenter, None).map(drop);
            local
                .and_then(|()| policy.select_mirrors(&members, *datacenter, 0).map(drop))
                .map_err(|error| anyhow!("--replication {error}"))?;
        }
        Ok(code)
    }

    /// The default replica code of the cluster: a copy in every datacenter, and a second copy in the datacenter that
    /// accepts the write. There is one exception. In a datacenter of three nodes in two racks, one rack has a single
    /// node. If each rack had to store a copy, the loss of that node would stop all writes. So such a datacenter gets
    /// the second copy only if it is the only datacenter of the cluster.
    pub fn code(&self) -> ReplicaCode {
        self.code.unwrap_or_else(|| {
            let with_second = ReplicaCode::for_shape(self.datacenters as u8, self.nodes, self.racks);
            let is_safe = self.datacenters == 1 || self.nodes < 3 || self.writes_without_any_node(with_second);
            if is_safe { with_second } else { ReplicaCode::for_shape(self.datacenters as u8, 1, 1) }
        })
    }

    /// Whether a datacenter accepts writes after the loss of any one of its nodes.
    fn writes_without_any_node(&self, code: ReplicaCode) -> bool {
        let Ok(first) = DatacenterId::new(1) else { return false };
        let is_met = |lost| {
            let tree = self.tree(0, first, Some(lost));
            tree.is_ok_and(|tree| Policy::new(code, 0).select_local(&tree, first, None).is_ok())
        };
        // With fewer than three nodes, the raft groups lose their majority when one node fails.
        self.nodes >= 3 && (1..=u32::from(self.nodes)).all(is_met)
    }

    /// The racks and nodes of a datacenter, as the tree that is used to choose nodes for copies. The node `lost`, if
    /// given, is marked as not live.
    fn tree(&self, index: u16, datacenter: DatacenterId, lost: Option<u32>) -> Result<Tree> {
        let mut tree = Tree::default();
        tree.add_datacenter(datacenter, Self::datacenter_name(index).parse()?);
        for node in self.members(index, &self.address)? {
            let live = lost != Some(node.id);
            tree.add_node(datacenter, &node.rack, NodeId(node.id), Node { live, free_bytes: 0 })?;
        }
        Ok(tree)
    }

    /// Describes in one line which losses the cluster survives with its default replica code.
    pub fn survives(&self) -> String {
        let code = self.code();
        let writes_go_on = self.writes_without_any_node(code);
        let node = match (self.nodes, code.other_racks() + code.same_rack()) {
            (1, _) => None,
            (_, 0) if code.other_datacenters() > 0 => {
                Some("any one node may fail, and its objects come from elsewhere")
            }
            (_, 0) => Some("no node may fail without objects being unreadable until it is back"),
            _ if writes_go_on => Some("any one node of a datacenter may fail, and reads and writes go on"),
            _ => Some("any one node of a datacenter may fail, and reads go on; writes may wait for it"),
        };
        let datacenter = match (self.datacenters, code.other_datacenters()) {
            (1, _) if self.nodes == 1 => Some("nothing: with one node there is one copy of each object"),
            (1, _) => None,
            (_, 0) => Some("no datacenter may fail without its objects being unreadable until it is back"),
            (_, 1) => Some("any one datacenter may fail, and the others go on"),
            (_, 2) => Some("any two datacenters may fail, and the others go on"),
            _ => Some("any three datacenters may fail, and the others go on"),
        };
        let all: Vec<&str> = node.into_iter().chain(datacenter).collect();
        format!("Replica code {code} survives: {}.", all.join("; "))
    }

    fn wan_address(&self) -> &str {
        self.wan_address.as_deref().unwrap_or(&self.address)
    }

    fn datacenter_name(index: u16) -> String {
        format!("dc-{}", char::from(b'a' + index as u8))
    }

    fn datacenter(&self, index: u16, host: &str) -> Result<DatacenterSection> {
        let (name, nodes) = (Self::datacenter_name(index), self.members(index, host)?);
        Ok(DatacenterSection { id: index as u8 + 1, name, nodes })
    }

    /// The nodes of a datacenter, as seen by peers that reach them at `host`.
    fn members(&self, datacenter: u16, host: &str) -> Result<Vec<MemberSection>> {
        (0..self.nodes)
            .map(|node| {
                let offset = if self.same_ports { 0 } else { DATACENTER_PORTS * datacenter + NODE_PORTS * node };
                let base = self.port_base + offset;
                let name = format!("{}-{}", Self::datacenter_name(datacenter), node + 1);
                let host = host.replace("{node}", &name);
                let host = host.replace("{datacenter}", &Self::datacenter_name(datacenter));
                let address = |offset: u16| Address::new(&host, base + offset);
                Ok(MemberSection {
                    id: u32::from(node) + 1,
                    name,
                    rack: format!("rack-{}", node % self.racks + 1),
                    s3: address(0)?,
                    rest: address(1)?,
                    grpc: address(2)?,
                    bulk: address(3)?,
                    gossip: address(4)?,
                })
            })
            .collect()
    }

    /// Writes the cluster.
    ///
    /// # Errors
    /// If the plan is invalid, or the directory already holds a cluster.
    pub fn write(&self) -> Result<ReadyFile> {
        let code = self.check().map_err(|error| UsageError(format!("{error:#}")))?;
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

        let cluster = ClusterSection {
            name: self.name.clone(),
            id: hex::encode(entropy::secret::<16>()),
            partitions: self.partitions,
            replication: code.to_string(),
        };
        let secrets = Secrets {
            access_key: format!("MRDN{}", hex::encode_upper(entropy::secret::<8>())),
            secret_key: hex::encode(entropy::secret::<20>()),
            gossip_key: hex::encode(entropy::secret::<32>()),
            cluster_key: hex::encode(entropy::secret::<32>()),
        };
        let inside = (0..self.datacenters).map(|index| self.datacenter(index, &self.address));
        let inside: Vec<DatacenterSection> = inside.collect::<Result<_>>()?;
        let outside = (0..self.datacenters).map(|index| self.datacenter(index, self.wan_address()));
        let outside: Vec<DatacenterSection> = outside.collect::<Result<_>>()?;
        for (index, datacenter) in inside.iter().enumerate() {
            // A node uses internal addresses for the nodes of its own datacenter, and WAN addresses for the nodes of
            // other datacenters.
            let mut seen = outside.clone();
            seen[index] = datacenter.clone();
            for node in &datacenter.nodes {
                self.write_node(&authority, &cluster, &secrets, &seen, datacenter, node)?;
            }
        }
        let ready = self.ready_file(&inside, &secrets, authority.certificate_pem())?;
        // Written last: its presence shows that the cluster directory is complete.
        write_atomically(&directory.join("ready.json"), &serde_json::to_vec_pretty(&ready)?)?;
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
        write_atomically(&home.join(FOUNDING_MARK), FOUNDING_TEXT)?;
        let file = NodeFile {
            version: CONFIG_VERSION,
            cluster: cluster.clone(),
            node: NodeSection {
                name: node.name.clone(),
                data: "data".into(),
                tls: "tls".into(),
                secrets: "secrets.toml".into(),
                feature_level_max: None,
                smart_reports: None,
                joins: false,
                datacenter_joins: false,
            },
            limits: self.limits,
            timing: TimingSection::default(),
            replication: ReplicationSection::default(),
            log: LogSection::default(),
            lifecycle: LifecycleSection::default(),
            rest: self.rest,
            encryption: EncryptionSection::default(),
            s3: S3Section::default(),
            client_tls: self.tls.then(|| self.write_client_tls(authority, &home, node, datacenter)).transpose()?,
            access_log: None,
            traces: None,
            webhooks: Vec::new(),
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
        let named = |host: &str| host.replace("{node}", &node.name).replace("{datacenter}", &datacenter.name);
        let hosts = [Some(self.address.as_str()), self.wan_address.as_deref(), self.public_address.as_deref()];
        let mut names: BTreeSet<String> = hosts.into_iter().flatten().map(named).collect();
        names.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
        write_client_certificate(authority, home, names)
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

/// Writes a certificate for the client ports into the node directory `home`. The certificate is valid for the host
/// names in `names`.
pub fn write_client_certificate(
    authority: &Authority,
    home: &Path,
    names: BTreeSet<String>,
) -> Result<ClientTlsSection> {
    let made = authority.issue_for_clients(names.into_iter().collect())?;
    let (certificate, key) = ("client-tls/cert.pem".into(), "client-tls/key.pem".into());
    let section = ClientTlsSection { certificate, key, further: Vec::new() };
    create_directory(&home.join("client-tls"))?;
    write_atomically(&home.join(&section.certificate), made.certificate_pem.as_bytes())?;
    write_atomically(&home.join(&section.key), made.key_pem.as_bytes())?;
    Ok(section)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::NodeConfig;

    fn plan(directory: &Path) -> ClusterPlan {
        ClusterPlan {
            directory: directory.to_owned(),
            name: "test".into(),
            datacenters: 3,
            nodes: 1,
            racks: 1,
            port_base: 9000,
            same_ports: false,
            partitions: 4,
            code: None,
            address: "127.0.0.1".into(),
            wan_address: None,
            public_address: None,
            limits: LimitsSection::default(),
            rest: RestSection::default(),
            tls: false,
        }
    }

    #[test]
    fn internal_wan_and_public_addresses_may_differ() {
        let dir = tempfile::tempdir().unwrap();
        let named = |address: &str| ClusterPlan {
            address: address.into(),
            wan_address: Some("{node}.wan.example".into()),
            public_address: Some("127.0.0.1".into()),
            ..plan(dir.path())
        };
        assert!(named("no host").write().unwrap_err().to_string().contains("write host:port"));
        let ready = named("{node}.{datacenter}.example").write().unwrap();
        assert_eq!(ready.datacenters[1].s3, "http://127.0.0.1:9100");
        let config = NodeConfig::load(&node_files(dir.path()).unwrap()[1]).unwrap();
        assert_eq!(config.member.grpc.to_string(), "dc-b-1.dc-b.example:9102");
        assert_eq!(config.others[0].nodes[0].bulk.to_string(), "dc-a-1.wan.example:9003");
    }

    #[test]
    fn nodes_with_hosts_of_their_own_may_share_the_ports() {
        let dir = tempfile::tempdir().unwrap();
        let same = ClusterPlan { same_ports: true, nodes: 3, ..plan(dir.path()) };
        assert!(same.clone().write().unwrap_err().to_string().contains("a host of its own"));
        let same = ClusterPlan { address: "{node}.example".into(), ..same };
        let published = ClusterPlan {
            directory: dir.path().join("other"),
            public_address: Some("{datacenter}.s3".into()),
            ..same.clone()
        };
        assert_eq!(published.write().unwrap().datacenters[1].nodes[2].rest, "http://dc-b.s3:9001");
        let ready = same.write().unwrap();
        let all: Vec<&str> = ready.datacenters.iter().flat_map(|dc| dc.nodes.iter().map(|it| it.s3.as_str())).collect();
        assert_eq!((all.len(), all[0], all[8]), (9, "http://dc-a-1.example:9000", "http://dc-c-3.example:9000"));
    }

    #[test]
    fn a_written_cluster_loads_and_has_the_documented_ports() {
        let dir = tempfile::tempdir().unwrap();
        let ready = plan(dir.path()).write().unwrap();
        assert_eq!(ready.datacenters[1].s3, "http://127.0.0.1:9100");
        assert_eq!(ready.datacenters[2].nodes[0].rest, "http://127.0.0.1:9201");
        let files = node_files(dir.path()).unwrap();
        assert_eq!(files.len(), 3);
        let config = NodeConfig::load(&files[2]).unwrap();
        assert_eq!((config.datacenter.name.as_str(), config.code.to_string().as_str()), ("dc-c", "200"));
        assert_eq!(config.secrets.access_key, ready.access_key);
        assert!(plan(dir.path()).write().unwrap_err().to_string().contains("already holds"));
    }

    #[test]
    fn the_client_ports_get_certificates_if_tls_is_requested() {
        let dir = tempfile::tempdir().unwrap();
        let ready = ClusterPlan { tls: true, ..plan(dir.path()) }.write().unwrap();
        assert_eq!(ready.datacenters[1].nodes[0].rest, "https://127.0.0.1:9101");
        assert!(ready.ca_pem.unwrap().starts_with("-----BEGIN CERTIFICATE-----"));
        for path in node_files(dir.path()).unwrap() {
            let config = NodeConfig::load(&path).unwrap();
            assert!(config.client_tls.as_ref().unwrap().certificate.starts_with(dir.path()));
            crate::client_ports::ClientPorts::open(&config).unwrap().tls.unwrap();
        }
    }

    #[test]
    fn the_error_for_an_unsatisfiable_replica_code_names_what_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let refusal = |code: &str| {
            let plan = ClusterPlan { code: Some(code.parse().unwrap()), ..plan(dir.path()) };
            plan.write().unwrap_err().to_string()
        };
        assert!(refusal("300").contains("300 needs three copies in other datacenters; the cluster has two"));
        assert!(refusal("010").contains("010 needs a second rack in dc-a; it has one"));
        assert!(refusal("001").contains("001 needs a second node in any one rack of dc-a; it has one"));
    }

    #[test]
    fn a_plan_describes_which_losses_the_cluster_survives() {
        let dir = tempfile::tempdir().unwrap();
        let survives = |datacenters, nodes, racks, code: Option<&str>| {
            let code = code.map(|code| code.parse().unwrap());
            ClusterPlan { datacenters, nodes, racks, code, ..plan(dir.path()) }.survives()
        };
        for (datacenters, nodes, racks, code, expected) in [
            (1, 1, 1, None, "nothing"),
            (1, 3, 1, None, "001 survives: any one node of a datacenter may fail, and reads and writes go on."),
            (1, 3, 1, Some("000"), "no node may fail"),
            (1, 2, 1, None, "writes may wait"),
            (1, 3, 2, None, "writes may wait"), // the second rack has one node
            (3, 3, 3, None, "210 survives: any one node of a datacenter may fail, and reads and writes go on; any two"),
            (
                3,
                3,
                2,
                None,
                "200 survives: any one node may fail, and its objects come from elsewhere; any two datacenters",
            ),
            (2, 1, 1, None, "100 survives: any one datacenter may fail"),
        ] {
            let line = survives(datacenters, nodes, racks, code);
            assert!(line.contains(expected), "{line}");
        }
    }

    #[test]
    fn nodes_get_racks_round_robin_and_ports_by_node_number() {
        let dir = tempfile::tempdir().unwrap();
        let plan = ClusterPlan { nodes: 5, racks: 2, code: Some("111".parse().unwrap()), ..plan(dir.path()) };
        let ready = plan.write().unwrap();
        assert_eq!(ready.datacenters[1].nodes[4].s3, "http://127.0.0.1:9140");
        let files = node_files(dir.path()).unwrap();
        assert_eq!(files.len(), 15);
        let config = NodeConfig::load(&files[9]).unwrap();
        assert_eq!((config.member.name.as_str(), config.member.id), ("dc-b-5", NodeId(5)));
        let racks: Vec<_> = config.datacenter.nodes.iter().map(|node| node.rack.as_str()).collect();
        assert_eq!(racks, ["rack-1", "rack-2", "rack-1", "rack-2", "rack-1"]);
    }
}
