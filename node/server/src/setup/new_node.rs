//! Writes the directory of a node that is added to a running cluster, as `meridian init` does for the first nodes.
//!
//! The node's directory is created inside the *cluster directory*: the directory that `meridian init` wrote, which
//! contains the CA's key. Settings and secrets are copied from another node of the cluster. The list of the
//! datacenter's nodes comes from the running cluster.
//!
//! Invariants: nothing that exists is overwritten, except `ready.json` (the list of the cluster's endpoints), to which
//! the new node is added; the marks of new nodes are deleted; every file is accessible only to its owner.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use meridian_admin_api::{AddedNode, NodeEntry};

use crate::UsageError;
use crate::config::address::Address;
use crate::config::{ClientTlsSection, DatacenterSection, MemberSection, NodeFile, NodeSection, Secrets};
use crate::private_files::{create_directory, write_atomically};
use crate::secrets::pki::{Authority, VALID_DAYS, Validity};
use crate::setup::sites::NODE_PORTS;
use crate::setup::{ReadyDatacenter, ReadyFile, ReadyNode, host_of, read_ready, remove_marks};

/// The addresses of the new node. Missing values are derived from the existing nodes.
#[derive(Debug, Clone, Default)]
pub struct NewAddresses {
    /// The host at which other nodes reach the new node.
    pub address: Option<String>,
    /// The host for connections from other datacenters, if it differs from `address`.
    pub wan_address: Option<String>,
    /// The host that clients connect to, if it differs from `address`. It is written to `ready.json`.
    pub public_address: Option<String>,
    /// The first port of the new node.
    pub port: Option<u16>,
}

/// An existing node that serves as a template. New nodes copy its settings and secrets.
pub struct ModelNode {
    pub model: NodeFile,
    pub secrets: Secrets,
    /// The content of its `kms.toml`, and of the files that its `node.toml` names by a relative path.
    files: BTreeMap<PathBuf, Vec<u8>>,
}

impl ModelNode {
    /// Finds a node whose `node.toml` is still in the cluster directory, preferably in the datacenter at index
    /// `preferred`.
    ///
    /// # Errors
    /// `UsageError` if the directory contains no CA key, or no `node.toml` of any node.
    pub fn find(path: &Path, ready: &ReadyFile, preferred: Option<usize>) -> Result<Self> {
        if !path.join("ca/ca.key").exists() {
            let path = path.display();
            return Err(UsageError(format!("{path} has no ca/ca.key; use the directory from `meridian init`")).into());
        }
        let own = preferred.and_then(|place| ready.datacenters.get(place));
        let others = ready.datacenters.iter().filter(|dc| own.is_none_or(|own| dc.name != own.name));
        let mut homes = own
            .into_iter()
            .chain(others)
            .flat_map(|dc| dc.nodes.iter().map(|node| path.join(&dc.name).join(&node.name)));
        let home = homes.find(|home| home.join("node.toml").exists()).ok_or_else(|| {
            UsageError(format!("{} has no node.toml of any node to take the settings from", path.display()))
        })?;
        let read = |file: PathBuf| std::fs::read_to_string(&file).with_context(|| format!("read {}", file.display()));
        let model: NodeFile = toml::from_str(&read(home.join("node.toml"))?).context("read node.toml")?;
        let secrets = toml::from_str(&read(home.join(&model.node.secrets))?).context("read the secrets")?;
        let mut files = BTreeMap::new();
        for path in model.named_files().into_iter().chain([&model.encryption.keys]).filter(|path| path.is_relative()) {
            files.extend(read_if_present(&home.join(path))?.map(|content| (path.clone(), content)));
        }
        Ok(Self { model, secrets, files })
    }

    /// The named files that new nodes do not get: those with an absolute path, and those that are missing here.
    pub fn files_left_out(&self) -> Vec<&PathBuf> {
        self.model.named_files().into_iter().filter(|path| !self.files.contains_key(*path)).collect()
    }

    /// Writes the files into the directory of a new node. One that nodes share, such as `../ca.pem`, stays as it is.
    pub(super) fn copy_files(&self, home: &Path) -> Result<()> {
        for (path, content) in &self.files {
            let path = home.join(path);
            if !path.exists() {
                create_directory(path.parent().unwrap_or(home))?;
                write_atomically(&path, content)?;
            }
        }
        Ok(())
    }

    /// Issues the certificate for the client ports of a new node, if the cluster uses TLS there.
    pub(super) fn write_client_tls(
        &self,
        authority: &Authority,
        home: &Path,
        node: &NodeEntry,
        public: Option<&String>,
    ) -> Result<Option<ClientTlsSection>> {
        let Some(model) = &self.model.client_tls else { return Ok(None) };
        let mut names: BTreeSet<String> = public.cloned().into_iter().collect();
        names.insert(node.s3.parse::<Address>()?.host());
        names.insert(node.grpc_outside.parse::<Address>()?.host());
        let own = crate::setup::client_tls::write_client_certificate(authority, home, names)?;
        Ok(Some(ClientTlsSection { further: model.further.clone(), ..own }))
    }

    /// Refuses a node on another machine while the only node of the cluster listens for nodes on loopback.
    pub(super) fn check_reach(&self, new: &NodeEntry) -> Result<()> {
        let known: Vec<&MemberSection> = self.model.datacenters.iter().flat_map(|dc| &dc.nodes).collect();
        match known[..] {
            [MemberSection { name, grpc, .. }] if grpc.is_loopback() && !new.grpc.parse::<Address>()?.is_loopback() => {
                let advice = "restart it with `meridian server --peer-address HOST`, or change its node.toml";
                Err(UsageError(format!("{} could not reach {name} at {grpc}; {advice}", new.name)).into())
            }
            _ => Ok(()),
        }
    }
}

fn read_if_present(path: &Path) -> Result<Option<Vec<u8>>> {
    match std::fs::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).with_context(|| format!("read {}", path.display())),
    }
}

/// Loads the certificate and the key of the cluster's CA from the cluster directory `path`.
///
/// # Errors
/// When the CA's files can't be read.
pub fn load_authority(path: &Path, cluster_name: &str) -> Result<Authority> {
    let read = |name: &str| {
        let path = path.join("ca").join(name);
        std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    };
    Authority::load(cluster_name, read("ca.pem")?, &read("ca.key")?)
}

/// Writes the certificate, the key and the secrets of a node into its directory.
pub fn write_identity(
    authority: &Authority,
    home: &Path,
    node: &str,
    datacenter: &str,
    secrets: &Secrets,
) -> Result<()> {
    write_certificate(authority, home, node, datacenter, Validity::from_now(VALID_DAYS))?;
    write_atomically(&home.join("secrets.toml"), toml::to_string(secrets)?.as_bytes())
}

/// Writes a new key, its certificate and the trusted CAs to `tls` in the directory of a node.
pub fn write_certificate(
    authority: &Authority,
    home: &Path,
    node: &str,
    datacenter: &str,
    validity: Validity,
) -> Result<()> {
    let tls = home.join("tls");
    create_directory(&tls)?;
    let identity = authority.issue(&node.parse()?, &datacenter.parse()?, validity)?;
    write_atomically(&tls.join("ca.pem"), authority.certificate_pem().as_bytes())?;
    write_atomically(&tls.join("node.pem"), identity.certificate_pem.as_bytes())?;
    write_atomically(&tls.join("node.key"), identity.key_pem.as_bytes())
}

/// A cluster directory that a node is added to.
pub struct ClusterDirectory {
    path: PathBuf,
    ready: ReadyFile,
    /// The index of the datacenter in `ready`.
    datacenter: usize,
    pub settings: ModelNode,
}

impl ClusterDirectory {
    /// Opens the cluster directory in order to add the node `name` to `datacenter`. By default, the datacenter is taken
    /// from the prefix of `name`.
    ///
    /// # Errors
    /// `UsageError` if `path` is not a cluster directory with a CA key, or the datacenter can't be determined.
    pub fn open(path: &Path, name: &str, datacenter: Option<&str>) -> Result<Self> {
        let ready = read_ready(&path.join("ready.json"))?;
        let is_meant = |dc: &ReadyDatacenter| match datacenter {
            Some(wanted) => dc.name == wanted,
            None => ready.datacenters.len() == 1 || name.starts_with(&format!("{}-", dc.name)),
        };
        // The node eu-west-4 belongs to eu-west, and not to eu.
        let meant = ready.datacenters.iter().enumerate().filter(|(_, dc)| is_meant(dc));
        let found = meant.max_by_key(|(_, dc)| dc.name.len()).map(|(index, _)| index).ok_or_else(|| {
            let names: Vec<&str> = ready.datacenters.iter().map(|dc| dc.name.as_str()).collect();
            UsageError(format!("name the datacenter of {name} with --datacenter: {}", names.join(", ")))
        })?;
        let settings = ModelNode::find(path, &ready, Some(found))?;
        Ok(Self { path: path.to_owned(), ready, datacenter: found, settings })
    }

    pub fn datacenter(&self) -> &str {
        &self.ready.datacenters[self.datacenter].name
    }

    /// Whether `ready.json` lists `node` in this datacenter.
    pub fn names(&self, node: &str) -> bool {
        self.ready.datacenters[self.datacenter].nodes.iter().any(|known| known.name == node)
    }

    pub fn ready_file(&self) -> PathBuf {
        self.path.join("ready.json")
    }

    /// Where the node's directory will be.
    pub fn home(&self, name: &str) -> PathBuf {
        self.path.join(self.datacenter()).join(name)
    }

    /// The new node's addresses. By default, the new node gets the same host as the datacenter's existing nodes, and
    /// the next free ports.
    ///
    /// # Errors
    /// `UsageError` if each node has its own host, and no host is given for the new node.
    pub fn entry(&self, name: &str, rack: &str, given: &NewAddresses) -> Result<NodeEntry> {
        let datacenter = self.datacenter();
        let all = || self.settings.model.datacenters.iter().flat_map(|dc| &dc.nodes);
        let named = self.settings.model.datacenters.iter().filter(|dc| dc.name == datacenter).flat_map(|dc| &dc.nodes);
        let named: Vec<&MemberSection> = named.collect();
        let hosts: BTreeSet<String> = named.iter().map(|node| node.s3.or_host_of(&node.grpc).host()).collect();
        let host = match (&given.address, hosts.first()) {
            (Some(host), _) => host_of(host, name, datacenter),
            (None, Some(host)) if hosts.len() == 1 && (named.len() > 1 || host == "127.0.0.1") => host.clone(),
            _ => return Err(UsageError("give the new node's host with --address".to_owned()).into()),
        };
        let known = self.ready.datacenters.iter().flat_map(|dc| &dc.nodes);
        let known = known.filter_map(|node| node.s3.rsplit_once(':')?.1.parse::<u16>().ok());
        let taken: BTreeSet<u16> = all().map(|node| node.s3.port()).chain(known).collect();
        let is_shared = hosts.contains(&host);
        let first = named.iter().map(|node| node.s3.port()).min().unwrap_or(9000);
        let behind = (1..).map(|place: u16| first.saturating_add(place.saturating_mul(NODE_PORTS)));
        let mut free = behind.take(usize::from(u16::MAX / NODE_PORTS)).filter(|port| !taken.contains(port));
        let base = given.port.or_else(|| if is_shared { free.next() } else { Some(first) });
        let base = base.ok_or_else(|| UsageError("no ports are free; give the first one with --port".to_owned()))?;
        let outside = given.wan_address.as_ref().map_or_else(|| host.clone(), |host| host_of(host, name, datacenter));
        let address = |host: &str, offset: u16| -> Result<String> {
            let port = base.checked_add(offset).context("the ports end at 65535")?;
            Ok(Address::new(host, port).map_err(|error| UsageError(error.to_string()))?.to_string())
        };
        let entry = NodeEntry {
            id: 0,
            name: name.to_owned(),
            rack: rack.to_owned(),
            s3: address(&host, 0)?,
            rest: address(&host, 1)?,
            grpc: address(&host, 2)?,
            bulk: address(&host, 3)?,
            gossip: address(&host, 4)?,
            grpc_outside: address(&outside, 2)?,
            bulk_outside: address(&outside, 3)?,
        };
        self.settings.check_reach(&entry)?;
        Ok(entry)
    }

    /// Writes the node's directory, adds the node to `ready.json`, and removes `replaced` from that file.
    ///
    /// # Errors
    /// If the node's directory already contains a `node.toml`, or can't be written.
    pub fn write(mut self, added: &AddedNode, given: &NewAddresses, replaced: Option<&str>) -> Result<PathBuf> {
        let node = added.nodes.iter().find(|node| node.id == added.id).context("the response omits the new node")?;
        let (datacenter, home) = (self.datacenter().to_owned(), self.home(&node.name));
        let config = home.join("node.toml");
        if config.exists() {
            return Err(UsageError(format!("{} exists already", config.display())).into());
        }
        let authority = load_authority(&self.path, &self.settings.model.cluster.name)?;
        write_identity(&authority, &home, &node.name, &datacenter, &self.settings.secrets)?;
        self.settings.copy_files(&home)?;
        let mut file = self.settings.model.clone();
        file.node = NodeSection {
            name: node.name.clone(),
            data: "data".into(),
            tls: "tls".into(),
            secrets: "secrets.toml".into(),
            feature_level_max: None,
            test_only_feature_level: None,
            smart_reports: None,
            disks: self.settings.model.node.disks.clone(),
            joins: true,
            // The new node gets the catalog (buckets and users) from the existing nodes of its datacenter, not from
            // other datacenters.
            datacenter_joins: false,
        };
        let members = added.nodes.iter().map(member).collect::<Result<Vec<_>>>()?;
        for section in file.datacenters.iter_mut().filter(|section| section.name == datacenter) {
            *section = DatacenterSection { nodes: members.clone(), ..section.clone() };
        }
        let public = given.public_address.as_ref().map(|host| host_of(host, &node.name, &datacenter));
        let public = public.as_ref();
        remove_marks(&self.path)?;
        file.client_tls = self.settings.write_client_tls(&authority, &home, node, public)?;
        write_atomically(&config, toml::to_string(&file)?.as_bytes())?;

        let scheme = if self.settings.model.client_tls.is_some() { "https" } else { "http" };
        let endpoint = |address: &str| -> Result<String> {
            let address: Address = address.parse()?;
            let reached = match public {
                Some(host) => Address::new(host, address.port())?,
                None => address.reachable(),
            };
            Ok(format!("{scheme}://{reached}"))
        };
        let ready = ReadyNode { name: node.name.clone(), s3: endpoint(&node.s3)?, rest: endpoint(&node.rest)? };
        let section = &mut self.ready.datacenters[self.datacenter];
        section.nodes.retain(|known| Some(known.name.as_str()) != replaced && known.name != ready.name);
        section.nodes.push(ready);
        (section.s3, section.rest) = (section.nodes[0].s3.clone(), section.nodes[0].rest.clone());
        write_atomically(&self.path.join("ready.json"), &serde_json::to_vec_pretty(&self.ready)?)?;
        Ok(config)
    }
}

pub fn member(node: &NodeEntry) -> Result<MemberSection> {
    Ok(MemberSection {
        id: node.id,
        name: node.name.clone(),
        rack: node.rack.clone(),
        s3: node.s3.parse()?,
        rest: node.rest.parse()?,
        grpc: node.grpc.parse()?,
        bulk: node.bulk.parse()?,
        gossip: node.gossip.parse()?,
    })
}
