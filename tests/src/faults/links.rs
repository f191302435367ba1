//! A cluster whose datacenters are connected by links that a test can cut, slow down and break.
//!
//! In each node's configuration, the addresses of nodes in other datacenters are replaced by the addresses of proxies
//! in the test process. Every ordered pair of datacenters has its own proxies, so a test can make requests fail in one
//! direction only. A response travels on the link of its request. Clients and the command line connect directly.
//!
//! Invariants: all traffic between datacenters passes through a proxy, and no other traffic does.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::path::Path;

use anyhow::{Context, Result};
use meridian_chaos::link_proxy::{Direction, Flow, LinkControl, LinkProxy};

use crate::cluster::{Cluster, ClusterOptions};

/// The names of two address fields in a node's configuration entry. Other nodes connect to these addresses.
const CROSSING: [&str; 2] = ["grpc", "bulk"];

/// A running cluster and the links between its datacenters.
pub struct LinkedCluster {
    pub cluster: Cluster,
    /// The proxies for each pair of datacenters: (sender of the requests, receiver).
    links: BTreeMap<(String, String), Vec<LinkProxy>>,
}

impl LinkedCluster {
    /// Creates a cluster with one process per node and with proxies between its datacenters, starts it, and waits until
    /// every datacenter is ready.
    ///
    /// # Errors
    /// No port is available, or a node does not start.
    pub async fn start(options: ClusterOptions) -> Result<Self> {
        Self::start_prepared(options, |_| Ok(())).await
    }

    /// Like `start`, but calls `prepare` first, which can change the cluster's files.
    ///
    /// # Errors
    /// `prepare` fails, no port is available, or a node does not start.
    pub async fn start_prepared(options: ClusterOptions, prepare: impl FnOnce(&Cluster) -> Result<()>) -> Result<Self> {
        let mut cluster = Cluster::create(options)?;
        prepare(&cluster)?;
        let mut links = BTreeMap::new();
        for node in cluster.nodes() {
            let is_own = |datacenter: &String| node == *datacenter || node.starts_with(&format!("{datacenter}-"));
            let caller = cluster.datacenters().into_iter().find(is_own).context("the datacenter of a node")?;
            let path = cluster.node_directory(&node).join("node.toml");
            let mut file = read_node_file(&path)?;
            for datacenter in tables(&mut file, "datacenter")? {
                let callee = text(datacenter, "name")?;
                if callee == caller {
                    continue;
                }
                let proxies: &mut Vec<LinkProxy> = links.entry((caller.clone(), callee)).or_default();
                for node in tables(datacenter, "node")? {
                    for plane in CROSSING {
                        let proxy = LinkProxy::start(text(node, plane)?.parse()?).await?;
                        node.insert(plane.to_owned(), proxy.address().to_string().into());
                        proxies.push(proxy);
                    }
                }
            }
            std::fs::write(&path, toml::to_string(&file)?)?;
        }
        cluster.run().await?;
        Ok(Self { cluster, links })
    }

    /// The links for requests from `caller` to `callee`.
    pub fn request_links(&self, caller: &str, callee: &str) -> impl Iterator<Item = &LinkControl> {
        let proxies = self.links.get(&(caller.to_owned(), callee.to_owned()));
        proxies.expect("two datacenters of this cluster").iter().map(LinkProxy::control)
    }

    /// All links between two datacenters, in both directions.
    pub fn between(&self, one: &str, other: &str) -> impl Iterator<Item = &LinkControl> {
        self.request_links(one, other).chain(self.request_links(other, one))
    }

    /// All links that begin or end at a datacenter.
    pub fn around(&self, datacenter: &str) -> impl Iterator<Item = &LinkControl> {
        let touches = move |(caller, callee): &(String, String)| caller == datacenter || callee == datacenter;
        self.links
            .iter()
            .filter(move |(pair, _)| touches(pair))
            .flat_map(|(_, proxies)| proxies)
            .map(LinkProxy::control)
    }

    /// The links on which other datacenters fetch the bytes of objects from `source`. Log entries use other links.
    pub fn bulk_links_to(&self, source: &str) -> impl Iterator<Item = &LinkControl> {
        let proxies = self.links.iter().filter(move |((_, callee), _)| callee == source).flat_map(|(_, all)| all);
        // Each node has one proxy for each entry of `CROSSING`, in that order.
        proxies.zip(CROSSING.iter().cycle()).filter(|(_, plane)| **plane == "bulk").map(|(proxy, _)| proxy.control())
    }

    pub fn all_links(&self) -> impl Iterator<Item = &LinkControl> {
        self.links.values().flatten().map(LinkProxy::control)
    }

    /// Drops every byte that one datacenter sends to another, in requests and responses.
    pub fn lose(&self, from: &str, to: &str) {
        self.request_links(from, to).for_each(|link| link.set_flow(Direction::Forward, Flow::Lost));
        self.request_links(to, from).for_each(|link| link.set_flow(Direction::Backward, Flow::Lost));
    }

    pub fn heal(&self) {
        self.all_links().for_each(LinkControl::heal);
    }
}

/// The links between one node and the other nodes of its datacenter, in both directions. Gossip is not affected.
pub struct NodeLinks(Vec<LinkProxy>);

impl NodeLinks {
    /// Routes the traffic between `node` and its peers through proxies. This edits the nodes' configurations, so call
    /// it after `Cluster::create` and before `Cluster::run`.
    ///
    /// # Errors
    /// No port is available, or a configuration can't be changed.
    pub async fn around(cluster: &Cluster, node: &str) -> Result<Self> {
        let mut proxies = Vec::new();
        for caller in cluster.nodes() {
            let path = cluster.node_directory(&caller).join("node.toml");
            let mut file = read_node_file(&path)?;
            for datacenter in tables(&mut file, "datacenter")? {
                let nodes: Vec<&mut toml::Table> = tables(datacenter, "node")?.collect();
                let names = nodes.iter().map(|entry| text(entry, "name")).collect::<Result<Vec<_>>>()?;
                if !names.iter().any(|name| name == node) || !names.contains(&caller) {
                    continue;
                }
                // A node's own entry is left unchanged, because the node listens on those addresses.
                let crosses = |name: &str| name != caller && (name == node || caller == node);
                for (entry, _) in nodes.into_iter().zip(names).filter(|(_, name)| crosses(name)) {
                    for plane in CROSSING {
                        let proxy = LinkProxy::start(text(entry, plane)?.parse()?).await?;
                        entry.insert(plane.to_owned(), proxy.address().to_string().into());
                        proxies.push(proxy);
                    }
                }
            }
            std::fs::write(&path, toml::to_string(&file)?)?;
        }
        Ok(Self(proxies))
    }

    /// Limits the bandwidth of each link in both directions; `None` removes the limit.
    pub fn set_rate(&self, bytes_per_s_max: Option<NonZeroU64>) {
        for proxy in &self.0 {
            Direction::BOTH.into_iter().for_each(|direction| proxy.control().set_rate(direction, bytes_per_s_max));
        }
    }

    /// Bytes that were delivered so far, in both directions.
    pub fn delivered_bytes(&self) -> u64 {
        let counters = self.0.iter().map(|proxy| proxy.control().counters());
        counters.map(|link| link.forward.delivered_bytes + link.backward.delivered_bytes).sum()
    }
}

/// Cuts links so that both sides notice immediately: open connections are reset, and no new ones are established.
pub fn sever<'a>(links: impl Iterator<Item = &'a LinkControl>) {
    for link in links {
        link.cut();
        link.reset();
    }
}

/// Changes a `[timing]` value in the configuration of a datacenter's node; it takes effect at the next start.
///
/// # Errors
/// The file can't be read or written.
pub fn set_timing(cluster: &Cluster, datacenter: &str, name: &str, value: i64) -> Result<()> {
    set_number(cluster, datacenter, "timing", name, value)
}

/// Changes a number in a section of a node's configuration. It takes effect at the next start.
pub fn set_number(cluster: &Cluster, datacenter: &str, section: &str, name: &str, value: i64) -> Result<()> {
    let path = cluster.node_directory(datacenter).join("node.toml");
    let mut file = read_node_file(&path)?;
    let table = file.entry(section).or_insert_with(|| toml::Table::new().into());
    let table = table.as_table_mut().with_context(|| format!("[{section}] is a table"))?;
    table.insert(name.to_owned(), value.into());
    Ok(std::fs::write(&path, toml::to_string(&file)?)?)
}

pub(crate) fn read_node_file(path: &Path) -> Result<toml::Table> {
    toml::from_str(&std::fs::read_to_string(path)?).with_context(|| path.display().to_string())
}

/// The tables of the array `[[name]]`.
fn tables<'a>(table: &'a mut toml::Table, name: &str) -> Result<impl Iterator<Item = &'a mut toml::Table> + use<'a>> {
    let array = table.get_mut(name).and_then(toml::Value::as_array_mut).with_context(|| format!("no [[{name}]]"))?;
    Ok(array.iter_mut().filter_map(toml::Value::as_table_mut))
}

fn text(table: &toml::Table, name: &str) -> Result<String> {
    Ok(table.get(name).and_then(toml::Value::as_str).with_context(|| format!("{name} is not a string"))?.to_owned())
}
