//! The datacenters of a new cluster and the places of their nodes: counted, named by `--sites`, or listed in the file
//! of `--hosts`.
//!
//! ```text
//! # DATACENTER  HOST                [RACK]
//! ams           store1.example.com  east
//! ams           10.0.0.7            west
//! ```

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use meridian_index::DATACENTER_NODES_MAX;
use meridian_types::{DatacenterName, NodeName};

use crate::config::address::Address;

/// The ports of a node begin at a multiple of `NODE_PORTS` above the first port of the cluster. If nodes are counted,
/// those of a datacenter begin at a multiple of `DATACENTER_PORTS`.
pub const DATACENTER_PORTS: u16 = 100;
pub const NODE_PORTS: u16 = 10;
/// The catalog's row of a datacenter lists no more nodes.
pub const NODES_MAX: u16 = DATACENTER_NODES_MAX as u16;
pub const DATACENTERS_MAX: u16 = 26;

/// A datacenter of a new cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Site {
    pub name: String,
    pub nodes: Vec<SiteNode>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SiteNode {
    /// It may contain `{node}` and `{datacenter}`.
    pub host: String,
    pub rack: String,
    /// The distance of its first port from the first port of the cluster.
    pub port_offset: u32,
}

/// Datacenters that all have the same number of nodes and racks.
#[derive(Debug, Clone)]
pub struct EqualSites {
    pub names: Vec<String>,
    pub nodes: u16,
    pub racks: u16,
    /// The host at which nodes are reached. `{node}` and `{datacenter}` are replaced with the names of the node and of
    /// its datacenter.
    pub address: String,
    /// All nodes use the same ports. Each node needs its own host.
    pub same_ports: bool,
}

impl EqualSites {
    /// The datacenters dc-a, dc-b and so on, with all nodes on the host `address`.
    ///
    /// # Errors
    /// If the number of datacenters is out of range.
    pub fn numbered(datacenters: u16, nodes: u16, racks: u16, address: &str) -> Result<Self> {
        ensure!(
            (1..=DATACENTERS_MAX).contains(&datacenters),
            "--datacenters {datacenters}: choose 1 to {DATACENTERS_MAX}"
        );
        let names = ('a'..='z').take(datacenters.into()).map(|letter| format!("dc-{letter}")).collect();
        Ok(Self { names, nodes, racks, address: address.to_owned(), same_ports: false })
    }

    /// # Errors
    /// If the number of nodes or racks is out of range, or nodes would share their host and their ports.
    pub fn sites(&self) -> Result<Vec<Site>> {
        let Self { nodes, racks, .. } = *self;
        ensure!((1..=NODES_MAX).contains(&nodes), "--nodes {nodes}: choose 1 to {NODES_MAX}");
        ensure!((1..=nodes).contains(&racks), "--racks {racks}: choose 1 to the number of nodes ({nodes})");
        if self.same_ports && !self.address.contains("{node}") {
            bail!("--same-ports: each node needs a host of its own, such as --address '{{node}}.example.com'");
        }
        let site = |(name, index): (&String, u32)| {
            let node = |node: u16| {
                let offset = u32::from(datacenter_ports(nodes)) * index + u32::from(NODE_PORTS * node);
                let (rack, port_offset) =
                    (format!("rack-{}", node % racks + 1), if self.same_ports { 0 } else { offset });
                SiteNode { host: self.address.clone(), rack, port_offset }
            };
            Site { name: name.clone(), nodes: (0..nodes).map(node).collect() }
        };
        Ok(self.names.iter().zip(0..).map(site).collect())
    }
}

/// The number of ports that are reserved for a datacenter of at most `NODES_MAX` nodes.
pub fn datacenter_ports(nodes: u16) -> u16 {
    (NODE_PORTS * nodes).next_multiple_of(DATACENTER_PORTS)
}

impl Site {
    /// Parses a list of hosts. Datacenters and nodes are numbered in the order of their lines. Nodes on the same host
    /// get different ports.
    ///
    /// # Errors
    /// The first line that is not valid.
    pub fn parse_hosts(text: &str) -> Result<Vec<Self>> {
        let (mut sites, mut next_offsets) = (Vec::<Self>::new(), BTreeMap::<String, u32>::new());
        for (line, number) in text.lines().zip(1..) {
            let words: Vec<&str> = line.split('#').next().unwrap_or_default().split_whitespace().collect();
            let (name, host, rack) = match words[..] {
                [] => continue,
                [name, host] => (name, host, "rack-1"),
                [name, host, rack] => (name, host, rack),
                _ => bail!("line {number}: write the datacenter, the host, and optionally the rack"),
            };
            let address = Address::new(host, 1).ok();
            let host =
                address.with_context(|| format!("line {number}: {host:?} is no host name or IP address"))?.host();
            let next = next_offsets.entry(host.to_ascii_lowercase()).or_default();
            let node = SiteNode { host, rack: rack.to_owned(), port_offset: *next };
            *next = next.saturating_add(NODE_PORTS.into());
            match sites.iter_mut().find(|site| site.name == name) {
                Some(site) => site.nodes.push(node),
                None => sites.push(Self { name: name.to_owned(), nodes: vec![node] }),
            }
        }
        Ok(sites)
    }

    /// Checks the names and the sizes of the datacenters of one cluster.
    pub(super) fn check_all(sites: &[Self]) -> Result<()> {
        let count = sites.len();
        ensure!((1..=DATACENTERS_MAX.into()).contains(&count), "{count} datacenters: name 1 to {DATACENTERS_MAX}");
        let mut names = BTreeSet::new();
        for site @ Self { name, nodes } in sites {
            name.parse::<DatacenterName>()?;
            ensure!(name != "ca", "a datacenter can't be named ca, because that directory holds the CA");
            ensure!(names.insert(name), "the datacenter {name} is named twice");
            let count = nodes.len();
            ensure!((1..=NODES_MAX.into()).contains(&count), "{name} has {count} nodes: list 1 to {NODES_MAX}");
            site.node_name(count - 1).parse::<NodeName>()?;
        }
        Ok(())
    }

    /// The name of the node at `index` in `nodes`.
    pub(super) fn node_name(&self, index: usize) -> String {
        format!("{}-{}", self.name, index + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_hosts_may_have_comments_racks_and_several_nodes_on_one_host() {
        let sites = Site::parse_hosts("# hosts\nams a.example east # new\n\nfra ::1\nams A.example west\n").unwrap();
        let places =
            |site: &Site| -> Vec<_> { site.nodes.iter().map(|it| (it.rack.clone(), it.port_offset)).collect() };
        assert_eq!((sites[0].name.as_str(), sites[1].nodes[0].host.as_str()), ("ams", "::1"));
        assert_eq!(places(&sites[0]), [("east".to_owned(), 0), ("west".to_owned(), 10)]);
        assert_eq!(places(&sites[1]), [("rack-1".to_owned(), 0)]);
    }

    #[test]
    fn a_bad_list_of_hosts_is_refused_with_its_reason() {
        for (text, reason) in [
            ("ams a\nams", "line 2: write"),
            ("ams a east more", "line 1: write"),
            ("ams a:9000", "no host name"),
            ("# nothing", "0 datacenters"),
            ("AMS a", "must have 1 to 63"),
            ("ca a", "holds the CA"),
            (&format!("{} a", "x".repeat(63)), "must have 1 to 63"),
            (&"ams a\n".repeat(129), "129 nodes"),
        ] {
            let error = Site::parse_hosts(text).and_then(|sites| Site::check_all(&sites)).unwrap_err();
            assert!(error.to_string().contains(reason), "{error}");
        }
    }
}
