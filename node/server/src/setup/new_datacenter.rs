//! Writes the node directories for a datacenter that is added to a running cluster. `meridian init` does the same for
//! the initial datacenters.
//!
//! The directories are written into the cluster directory, which contains the CA's key. Settings and secrets are copied
//! from another node of the cluster. The node lists of the other datacenters come from the running cluster.
//!
//! Invariants: the only existing file that changes is `ready.json`, the list of addresses and keys for clients. It gets
//! an entry for the new datacenter. The marks of new nodes are deleted. Every file is accessible only to its owner.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use meridian_admin_api::{AddedDatacenter, DatacenterEntry, NodeEntry};

use crate::UsageError;
use crate::config::address::Address;
use crate::config::{DatacenterSection, MemberSection, NodeFile, NodeSection};
use crate::private_files::write_atomically;
use crate::setup::new_node::{ModelNode, load_authority, member, write_identity};
use crate::setup::sites::{DATACENTER_PORTS, NODE_PORTS, NODES_MAX, datacenter_ports};
use crate::setup::{ReadyDatacenter, ReadyFile, ReadyNode, host_of, read_ready, remove_marks};

/// The name, size and addresses of a new datacenter. Missing values are derived from the other datacenters.
#[derive(Debug, Clone)]
pub struct DatacenterPlan {
    pub name: String,
    pub nodes: u16,
    pub racks: u16,
    /// The host at which the new nodes are reached. `{node}` and `{datacenter}` are replaced with the name of the node
    /// and of the datacenter.
    pub address: Option<String>,
    /// The host for connections from other datacenters, if it differs from `address`.
    pub wan_address: Option<String>,
    /// The first port.
    pub port_base: Option<u16>,
    /// All nodes use the same ports.
    pub same_ports: bool,
}

/// The directory of an existing cluster. The files of the new datacenter are written into it.
pub struct ClusterFiles {
    path: PathBuf,
    ready: ReadyFile,
    pub settings: ModelNode,
    /// The hosts at which the new datacenter reaches existing nodes, if these differ from their own.
    wan_hosts: BTreeMap<String, String>,
}

impl ClusterFiles {
    /// # Errors
    /// `UsageError` if `path` is not a cluster directory with a CA key.
    pub fn open(path: &Path) -> Result<Self> {
        let ready = read_ready(&path.join("ready.json"))?;
        let settings = ModelNode::find(path, &ready, None)?;
        Ok(Self { path: path.to_owned(), ready, settings, wan_hosts: BTreeMap::new() })
    }

    /// Lets the new datacenter reach an existing node at another host. `pair` is `NODE=HOST`.
    ///
    /// # Errors
    /// `UsageError` if there is no such node, or the host is not valid.
    pub fn reach_at(&mut self, pair: &str) -> Result<()> {
        let is_node = |name: &str| self.ready.datacenters.iter().flat_map(|dc| &dc.nodes).any(|node| node.name == name);
        let valid = pair.split_once('=').filter(|(node, host)| is_node(node) && Address::new(host, 1).is_ok());
        let advice = "write NODE=HOST, with an existing node and without a port";
        let (node, host) = valid.ok_or_else(|| UsageError(format!("--wan-address-of {pair}: {advice}")))?;
        self.wan_hosts.insert(node.to_owned(), host.to_owned());
        Ok(())
    }

    pub fn ready_file(&self) -> PathBuf {
        self.path.join("ready.json")
    }

    fn home(&self, datacenter: &str, node: &str) -> PathBuf {
        self.path.join(datacenter).join(node)
    }

    /// The nodes of the new datacenter with their addresses. The plan may omit the host only if all existing nodes use
    /// `127.0.0.1`. If the new nodes share their host with existing nodes, their default ports begin above the ports of
    /// the existing nodes.
    ///
    /// # Errors
    /// `UsageError` if the plan is invalid or incomplete, or if the directory of a new node exists already.
    pub fn entry(&self, plan: &DatacenterPlan) -> Result<DatacenterEntry> {
        let refused = |problem: String| anyhow::Error::from(UsageError(problem));
        if plan.nodes == 0 || plan.nodes > NODES_MAX {
            return Err(refused(format!("--nodes {}: choose 1 to {NODES_MAX}", plan.nodes)));
        }
        if plan.racks == 0 || plan.racks > plan.nodes {
            return Err(refused(format!("--racks {}: choose 1 to the number of nodes ({})", plan.racks, plan.nodes)));
        }
        let known = self.settings.model.datacenters.iter().flat_map(|dc| &dc.nodes);
        let known: Vec<Address> = known.map(|node| node.s3.or_host_of(&node.grpc)).collect();
        let hosts: BTreeSet<String> = known.iter().map(Address::host).collect();
        let address = match (&plan.address, hosts.first()) {
            (Some(host), _) => host.clone(),
            (None, Some(host)) if hosts.len() == 1 && host == "127.0.0.1" => host.clone(),
            _ => return Err(refused("give the host of the new nodes with --address".to_owned())),
        };
        let ready = self.ready.datacenters.iter().flat_map(|dc| &dc.nodes);
        let ready = ready.filter_map(|node| node.s3.rsplit_once(':')?.1.parse::<u16>().ok());
        let ports: BTreeSet<u16> = known.iter().map(Address::port).chain(ready).collect();
        let (first, last) = (ports.first().copied().unwrap_or(9000), ports.last().copied().unwrap_or(9000));
        let behind = first.checked_add(((last - first) / DATACENTER_PORTS + 1).saturating_mul(DATACENTER_PORTS));
        let base = plan.port_base.or_else(|| if hosts.contains(&address) { behind } else { Some(first) });
        let base = base.filter(|base| *base <= u16::MAX - datacenter_ports(plan.nodes));
        let base = base.ok_or_else(|| refused("no ports are free; give the first one with --port-base".to_owned()))?;
        // If every node has its own host, all nodes may use the same ports (`init --same-ports`).
        if plan.same_ports && plan.nodes > 1 && !address.contains("{node}") {
            let advice = "each node needs a host of its own, such as --address '{node}.example.com'";
            return Err(refused(format!("--same-ports: {advice}")));
        }
        let step = if plan.same_ports || address.contains("{node}") && ports.len() == 1 { 0 } else { NODE_PORTS };
        let nodes = (0..plan.nodes).map(|index| node_entry(plan, &address, base + step * index, index));
        let nodes = nodes.collect::<Result<Vec<_>>>()?;
        for node in &nodes {
            self.settings.check_reach(node)?;
            let config = self.home(&plan.name, &node.name).join("node.toml");
            if config.exists() {
                return Err(refused(format!("{} exists already; choose another name", config.display())));
            }
        }
        Ok(DatacenterEntry { id: 0, name: plan.name.clone(), nodes, no_copies: false })
    }

    /// Writes the directories of the new nodes, and adds the datacenter to `ready.json`. Returns the path of each
    /// `node.toml`.
    ///
    /// # Errors
    /// When a file can't be written.
    pub fn write(
        mut self,
        added: &AddedDatacenter,
        entry: &DatacenterEntry,
        public: Option<&String>,
    ) -> Result<Vec<PathBuf>> {
        let ModelNode { model, secrets, .. } = &self.settings;
        let authority = load_authority(&self.path, &model.cluster.name)?;
        let own = DatacenterSection { id: added.id, name: entry.name.clone(), nodes: members(&entry.nodes, member)? };
        let other = |other: &DatacenterEntry| -> Result<DatacenterSection> {
            let mut nodes = members(&other.nodes, member_outside)?;
            for node in &mut nodes {
                if let Some(host) = self.wan_hosts.get(&node.name) {
                    node.grpc = Address::new(host, node.grpc.port())?;
                    node.bulk = Address::new(host, node.bulk.port())?;
                }
            }
            Ok(DatacenterSection { id: other.id, name: other.name.clone(), nodes })
        };
        let mut datacenters = added.others.iter().map(other).collect::<Result<Vec<_>>>()?;
        datacenters.push(own);
        remove_marks(&self.path)?;
        let public = |node: &NodeEntry| public.map(|host| host_of(host, &node.name, &entry.name));
        let mut configs = Vec::new();
        for node in &entry.nodes {
            let home = self.home(&entry.name, &node.name);
            write_identity(&authority, &home, &node.name, &entry.name, secrets)?;
            self.settings.copy_files(&home)?;
            let section = NodeSection {
                name: node.name.clone(),
                data: "data".into(),
                tls: "tls".into(),
                secrets: "secrets.toml".into(),
                feature_level_max: None,
                test_only_feature_level: None,
                smart_reports: None,
                disks: model.node.disks.clone(),
                joins: false,
                datacenter_joins: true,
            };
            let client_tls = self.settings.write_client_tls(&authority, &home, node, public(node).as_ref())?;
            let file = NodeFile { node: section, client_tls, datacenters: datacenters.clone(), ..model.clone() };
            let config = home.join("node.toml");
            write_atomically(&config, toml::to_string(&file)?.as_bytes())?;
            configs.push(config);
        }
        let scheme = if model.client_tls.is_some() { "https" } else { "http" };
        let nodes = entry
            .nodes
            .iter()
            .map(|node| ready_node(node, scheme, public(node).as_ref()))
            .collect::<Result<Vec<_>>>()?;
        let first = nodes.first().context("a datacenter has a node")?;
        let (name, s3, rest) = (entry.name.clone(), first.s3.clone(), first.rest.clone());
        self.ready.datacenters.retain(|known| known.name != name);
        self.ready.datacenters.push(ReadyDatacenter { region: name.clone(), name, s3, rest, nodes });
        write_atomically(&self.path.join("ready.json"), &serde_json::to_vec_pretty(&self.ready)?)?;
        Ok(configs)
    }
}

fn node_entry(plan: &DatacenterPlan, address: &str, base: u16, index: u16) -> Result<NodeEntry> {
    let name = format!("{}-{}", plan.name, index + 1);
    let named = |host: &str| host_of(host, &name, &plan.name);
    let (host, outside) = (named(address), named(plan.wan_address.as_deref().unwrap_or(address)));
    let at = |host: &str, offset: u16| -> Result<String> {
        let port = base.checked_add(offset).context("the ports end at 65535")?;
        Ok(Address::new(host, port).map_err(|error| UsageError(error.to_string()))?.to_string())
    };
    Ok(NodeEntry {
        id: u32::from(index) + 1,
        rack: format!("rack-{}", index % plan.racks + 1),
        s3: at(&host, 0)?,
        rest: at(&host, 1)?,
        grpc: at(&host, 2)?,
        bulk: at(&host, 3)?,
        gossip: at(&host, 4)?,
        grpc_outside: at(&outside, 2)?,
        bulk_outside: at(&outside, 3)?,
        name,
    })
}

fn members(nodes: &[NodeEntry], section: fn(&NodeEntry) -> Result<MemberSection>) -> Result<Vec<MemberSection>> {
    nodes.iter().map(section).collect()
}

/// A node with the addresses at which other datacenters reach it.
fn member_outside(node: &NodeEntry) -> Result<MemberSection> {
    Ok(MemberSection { grpc: node.grpc_outside.parse()?, bulk: node.bulk_outside.parse()?, ..member(node)? })
}

fn ready_node(node: &NodeEntry, scheme: &str, public: Option<&String>) -> Result<ReadyNode> {
    let endpoint = |address: &str| -> Result<String> {
        let address: Address = address.parse()?;
        let reached = match public {
            Some(host) => Address::new(host, address.port())?,
            None => address.reachable(),
        };
        Ok(format!("{scheme}://{reached}"))
    };
    Ok(ReadyNode { name: node.name.clone(), s3: endpoint(&node.s3)?, rest: endpoint(&node.rest)? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{LimitsSection, NodeConfig, RestSection};
    use crate::setup::ClusterPlan;
    use crate::setup::sites::EqualSites;

    fn cluster(directory: &Path, address: &str) -> ClusterFiles {
        let plan = ClusterPlan {
            disks: Vec::new(),
            directory: directory.to_owned(),
            name: "test".into(),
            sites: EqualSites::numbered(3, 2, 1, address).unwrap().sites().unwrap(),
            port_base: 9000,
            partitions: 4,
            code: None,
            wan_address: None,
            public_address: None,
            limits: LimitsSection::default(),
            rest: RestSection::default(),
            tls: true,
        };
        plan.write().unwrap();
        ClusterFiles::open(directory).unwrap()
    }

    fn plan() -> DatacenterPlan {
        DatacenterPlan {
            name: "dc-d".into(),
            nodes: 2,
            racks: 1,
            address: None,
            wan_address: None,
            port_base: None,
            same_ports: false,
        }
    }

    #[test]
    fn a_new_datacenter_gets_valid_configurations_and_ports_above_the_existing_ports() {
        let dir = tempfile::tempdir().unwrap();
        let files = cluster(dir.path(), "127.0.0.1");
        let entry = files.entry(&plan()).unwrap();
        assert_eq!((entry.nodes[0].s3.as_str(), entry.nodes[1].gossip.as_str()), ("127.0.0.1:9300", "127.0.0.1:9314"));
        let others = files.settings.model.datacenters.iter().map(|dc| DatacenterEntry {
            no_copies: false,
            id: dc.id,
            name: dc.name.clone(),
            nodes: dc.nodes.iter().map(entry_of).collect(),
        });
        let added = AddedDatacenter { id: 4, changed: 1, others: others.collect() };
        let configs = files.write(&added, &entry, None).unwrap();
        let config = NodeConfig::load(&configs[1]).unwrap();
        assert_eq!((config.datacenter.id.get(), config.member.name.as_str()), (4, "dc-d-2"));
        assert!(config.datacenter_joins && !config.joins && config.others.len() == 3 && config.client_tls.is_some());
        let ready = read_ready(&dir.path().join("ready.json")).unwrap();
        assert_eq!((ready.datacenters.len(), ready.datacenters[3].s3.as_str()), (4, "https://127.0.0.1:9300"));
        let again = ClusterFiles::open(dir.path()).unwrap().entry(&plan()).unwrap_err();
        assert!(again.to_string().contains("exists already"), "{again}");
    }

    #[test]
    fn nodes_on_hosts_of_their_own_need_an_address() {
        let dir = tempfile::tempdir().unwrap();
        let files = cluster(dir.path(), "{node}.example");
        assert!(files.entry(&plan()).unwrap_err().to_string().contains("--address"));
        let named = DatacenterPlan { address: Some("{node}.example".into()), ..plan() };
        let entry = files.entry(&named).unwrap();
        assert_eq!(entry.nodes[0].grpc, "dc-d-1.example:9002");
        for (nodes, racks) in [(0, 1), (NODES_MAX + 1, 1), (2, 3)] {
            assert!(files.entry(&DatacenterPlan { nodes, racks, ..named.clone() }).is_err());
        }
        assert!(files.entry(&DatacenterPlan { nodes: 2, racks: 2, ..named }).is_ok(), "auto suits every shape");
    }

    #[test]
    fn a_new_datacenter_can_have_the_addresses_that_init_offers() {
        let dir = tempfile::tempdir().unwrap();
        let mut files = cluster(dir.path(), "{node}.example");
        let shared = DatacenterPlan { address: Some("one.example".into()), same_ports: true, ..plan() };
        assert!(files.entry(&shared).unwrap_err().to_string().contains("a host of its own"));
        let entry = files.entry(&DatacenterPlan { address: Some("{node}.example".into()), ..shared }).unwrap();
        assert_eq!(entry.nodes[1].s3, "dc-d-2.example:9000");
        for pair in ["dc-x-1=far.example", "dc-a-1=far.example:1", "dc-a-1"] {
            assert!(files.reach_at(pair).is_err(), "{pair}");
        }
        files.reach_at("dc-a-1=far.example").unwrap();
        let nodes = files.settings.model.datacenters[0].nodes.iter().map(entry_of).collect();
        let others = vec![DatacenterEntry { id: 1, name: "dc-a".into(), nodes, no_copies: false }];
        let public = "s3.{datacenter}.example".to_owned();
        let configs = files.write(&AddedDatacenter { id: 4, changed: 1, others }, &entry, Some(&public)).unwrap();
        assert_eq!(NodeConfig::load(&configs[0]).unwrap().others[0].nodes[0].bulk.to_string(), "far.example:9003");
        assert_eq!(
            read_ready(&dir.path().join("ready.json")).unwrap().datacenters[3].s3,
            "https://s3.dc-d.example:9000"
        );
        assert!(!dir.path().join("dc-a/dc-a-1").join(crate::config::BOOTSTRAP_MARK).exists());
    }

    fn entry_of(node: &MemberSection) -> NodeEntry {
        let address = |address: &Address| address.to_string();
        NodeEntry {
            id: node.id,
            name: node.name.clone(),
            rack: node.rack.clone(),
            s3: address(&node.s3),
            rest: address(&node.rest),
            grpc: address(&node.grpc),
            bulk: address(&node.bulk),
            gossip: address(&node.gossip),
            grpc_outside: address(&node.grpc),
            bulk_outside: address(&node.bulk),
        }
    }
}
