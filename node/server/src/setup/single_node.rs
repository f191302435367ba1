//! The directory of `meridian server`: a cluster directory as `meridian init` writes it, with one node. So the node can
//! grow into a cluster without a migration.
//!
//! An option is stored in the node's files, and holds until a later start gives another value.
//!
//! Invariants: a directory with other content is never used; the secrets of a node that has data are never generated
//! again; what other nodes depend on can't be changed once there are any.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use crate::UsageError;
use crate::client_ports::ClientPorts;
use crate::config::address::Address;
use crate::config::{
    BOOTSTRAP_MARK, ClientTlsSection, LimitsSection, MemberSection, NodeConfig, NodeFile, RestSection,
};
use crate::introduction::Introduction;
use crate::private_files::{create_directory, write_atomically};
use crate::secrets::admin_key_in_files;
use crate::server_files::HOME;
use crate::setup::client_tls::write_client_certificate;
use crate::setup::new_node::load_authority;
use crate::setup::sites::EqualSites;
use crate::setup::{ClusterPlan, ReadyFile, read_ready, returning};

const S3_PORT: u16 = 9000;
/// As in `meridian init`.
const PARTITIONS: u16 = 16;
const EVERY_INTERFACE: &str = "0.0.0.0";
/// In bytes.
const ACCESS_KEY_LENGTHS: std::ops::RangeInclusive<usize> = 3..=128;
const SECRET_KEY_LENGTHS: std::ops::RangeInclusive<usize> = 8..=256;

/// `HOST:PORT`, `HOST` or `:PORT`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PartialAddress {
    pub host: Option<String>,
    pub port: Option<u16>,
}

impl std::str::FromStr for PartialAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = match (text.strip_prefix(':').map(str::parse), text.parse::<Address>()) {
            (Some(Ok(port @ 1..)), _) => Some((None, Some(port))),
            (_, Ok(whole)) => Some((Some(whole.host()), Some(whole.port()))),
            _ => Address::new(text.trim_matches(['[', ']']), 1).ok().map(|it| (Some(it.host()), None)),
        };
        let (host, port) = parts.ok_or("write HOST:PORT, HOST or :PORT")?;
        Ok(Self { host, port })
    }
}

impl PartialAddress {
    fn or(&self, host: &str, port: u16) -> Result<Address> {
        Ok(Address::new(self.host.as_deref().unwrap_or(host), self.port.unwrap_or(port))?)
    }
}

/// TLS at the ports for clients.
#[derive(Debug, Clone)]
pub enum ServerTls {
    Off,
    /// With a certificate of the cluster's own CA.
    Generated,
    Files {
        certificate: PathBuf,
        key: PathBuf,
        ca: Option<PathBuf>,
    },
}

/// What the command line and the environment say. A missing value stays as it is.
#[derive(Default)]
pub struct ServerOptions {
    pub s3: PartialAddress,
    pub rest: PartialAddress,
    /// The first of the three ports for other nodes.
    pub peers: PartialAddress,
    /// The host for `ready.json` and the certificate.
    pub public_host: Option<String>,
    /// The access key and the secret key of the administrator.
    pub keys: Option<(String, String)>,
    pub tls: Option<ServerTls>,
    pub partitions: Option<u16>,
}

/// A directory that is ready for the start of its node.
pub struct ServerDirectory {
    pub config: NodeConfig,
    pub ready: ReadyFile,
    /// The node has never run.
    pub is_new: bool,
    /// The directory was made again from its CA and its secrets. The node can start only after `adopt`.
    pub awaits_cluster: bool,
    /// Keeps a second server from changing the files.
    _lock: File,
}

impl ServerDirectory {
    /// Creates the cluster if `directory` is missing or empty, and stores the options.
    ///
    /// # Errors
    /// `UsageError` or `ConfigError` names what can't be used. The stored options then stay as they were.
    pub fn open(directory: &Path, options: &ServerOptions) -> Result<Self> {
        options.keys.iter().try_for_each(|(access_key, secret_key)| check_keys(access_key, secret_key))?;
        create_directory(directory)?;
        let lock = File::open(directory).with_context(|| format!("open {}", directory.display()))?;
        if let Err(std::fs::TryLockError::WouldBlock) = lock.try_lock() {
            bail!(UsageError(format!("another server runs in {}; stop it first", directory.display())));
        }
        let (home, ready_path) = (directory.join(HOME), directory.join("ready.json"));
        let is_whole = ["node.toml", "secrets.toml", "tls"].iter().all(|name| home.join(name).exists());
        if !ready_path.exists() || !(is_whole || home.join("data/identity").exists()) {
            create(directory, options.partitions.unwrap_or(PARTITIONS))?;
        }
        let awaits_cluster = returning::awaits_cluster(&home);
        if !awaits_cluster {
            returning::forget(&home)?;
        }
        let (path, mut ready) = (home.join("node.toml"), read_ready(&ready_path)?);
        let stored = NodeConfig::load(&path)?;
        if options.partitions.is_some_and(|partitions| partitions != stored.partitions) {
            bail!(UsageError(format!("--partitions: the cluster has {}, which can't be changed", stored.partitions)));
        }
        let mut file: NodeFile = toml::from_str(&std::fs::read_to_string(&path)?)?;
        let before = (toml::to_string(&file)?, serde_json::to_vec_pretty(&ready)?);
        let (is_new, is_alone) = (stored.bootstrap_mark.exists(), is_alone(&ready) && !awaits_cluster);

        let mut members = file.datacenters.iter_mut().flat_map(|it| &mut it.nodes);
        let member = members.find(|it| it.name == file.node.name).context("node.toml omits its own node")?;
        // A host in ready.json that does not follow from the address was given as the public one.
        let own = ready.datacenters.iter_mut().flat_map(|it| &mut it.nodes).find(|it| it.name == member.name);
        let own = own.ok_or_else(|| UsageError(format!("{} was removed from its cluster", member.name)))?;
        let listed = own.s3.split_once("://").and_then(|(_, address)| address.parse::<Address>().ok());
        let listed = listed.filter(|it| *it != member.s3.reachable()).map(|it| it.host());
        let public = options.public_host.clone().or(listed);
        let is_made_up = awaits_cluster && member.s3 == Address::new("127.0.0.1", S3_PORT)?;
        set_addresses(member, options, is_new || is_made_up, is_alone || awaits_cluster)?;
        let member = member.clone();

        let scheme = match &options.tls {
            Some(ServerTls::Off) => "http",
            None if file.client_tls.is_none() => "http",
            _ => "https",
        };
        if !is_alone && !awaits_cluster && (scheme == "https") != file.client_tls.is_some() {
            tracing::warn!("--tls changes only this node; `meridian tls issue` gives certificates to all others");
        }
        let url = |address: &Address| -> Result<String> {
            let public = public.as_ref().map(|host| Address::new(host, address.port())).transpose();
            let public = public.map_err(|error| UsageError(format!("--public-address: {error}")))?;
            Ok(format!("{scheme}://{}", public.unwrap_or_else(|| address.reachable())))
        };
        (own.s3, own.rest) = (url(&member.s3)?, url(&member.rest)?);
        let first = &mut ready.datacenters[0];
        (first.s3, first.rest) = (first.nodes[0].s3.clone(), first.nodes[0].rest.clone());

        let mut secrets = stored.secrets.clone();
        let changed_keys = options.keys.as_ref().map(|keys| new_keys(&stored, keys, is_alone)).transpose()?.flatten();
        if let Some(keys) = &changed_keys {
            (secrets.access_key, secrets.secret_key) = keys.clone();
            (ready.access_key, ready.secret_key) = keys.clone();
        }
        NodeConfig::check(file.clone(), &home, secrets.clone())?;
        if let Some(tls) = &options.tls {
            let hosts = [member.s3.reachable().host(), member.rest.reachable().host(), member.grpc.host()];
            let trusted = set_tls(directory, &mut file, tls, hosts.into_iter().chain(public).collect())?;
            let is_needed = ready.datacenters.iter().flat_map(|it| &it.nodes).any(|it| it.rest.starts_with("https:"));
            ready.ca_pem = trusted.or(ready.ca_pem.take().filter(|_| is_needed));
        }

        // After a crash between these writes, the same options lead to the same files: keys count as new until
        // secrets.toml has them.
        let after = (toml::to_string(&file)?, serde_json::to_vec_pretty(&ready)?);
        if after.0 != before.0 {
            write_atomically(&path, after.0.as_bytes())?;
        }
        if after.1 != before.1 {
            write_atomically(&ready_path, &after.1)?;
        }
        if changed_keys.is_some() {
            write_atomically(&home.join(&file.node.secrets), toml::to_string(&secrets)?.as_bytes())?;
        }
        Ok(Self { config: NodeConfig::check(file, &home, secrets)?, ready, is_new, awaits_cluster, _lock: lock })
    }

    /// Completes the files in `directory` with what a node of the cluster has said. Open them again afterwards.
    ///
    /// # Errors
    /// If a file can't be read or written.
    pub fn adopt(self, directory: &Path, said: &Introduction) -> Result<()> {
        returning::adopt(directory, &directory.join(HOME), said)
    }

    /// Whether the cluster still has only this node.
    pub fn is_alone(&self) -> bool {
        is_alone(&self.ready)
    }
}

fn is_alone(ready: &ReadyFile) -> bool {
    ready.datacenters.iter().map(|it| it.nodes.len()).sum::<usize>() == 1
}

fn create(directory: &Path, partitions: u16) -> Result<()> {
    let shown = directory.display();
    let plan = ClusterPlan {
        directory: directory.to_owned(),
        name: "meridian".to_owned(),
        sites: EqualSites::numbered(1, 1, 1, "127.0.0.1")?.sites()?,
        port_base: S3_PORT,
        partitions,
        code: None,
        wan_address: None,
        public_address: None,
        limits: LimitsSection::default(),
        rest: RestSection::default(),
        tls: false,
        disks: Vec::new(),
    };
    // An operator may have put `data/secrets` back.
    let is_in_use = directory.join(HOME).join("data/identity").exists() || directory.join("node.toml").exists();
    if !is_in_use && returning::restore(&plan, Path::new(HOME))? {
        return Ok(());
    }
    if directory.join(HOME).join("data").exists() {
        bail!(UsageError(format!("{shown} has the data of a node, but no ready.json; restore that file")));
    }
    for entry in std::fs::read_dir(directory).with_context(|| format!("read {shown}"))? {
        let advice = match entry?.file_name().to_string_lossy().as_ref() {
            // The others remain of a first start that was interrupted.
            "lost+found" | "ca" | "dc-a" | "ready.partial" => continue,
            "ready.json" => "it has lost its `ca` and its secrets.toml; put them back",
            _ if directory.join("node.toml").exists() => "it is that of one node; name the one with ready.json",
            _ if directory.join(".minio.sys").exists() => "it is MinIO's; use another one, and then `meridian import`",
            _ => "use an empty directory, and --bucket to create buckets",
        };
        bail!(UsageError(format!("{shown} is not empty: {advice}")));
    }
    // The mark comes first, so that the keys of an interrupted first start are not taken for those of a cluster.
    create_directory(&directory.join(HOME))?;
    write_atomically(&directory.join(HOME).join(BOOTSTRAP_MARK), b"")?;
    plan.write().map(drop)
}

/// Ports that directly follow the S3 port move with it, except those that other nodes use.
fn set_addresses(member: &mut MemberSection, options: &ServerOptions, is_new: bool, is_alone: bool) -> Result<()> {
    let old = member.clone();
    let behind = |port: u16, offset| {
        port.checked_add(offset).ok_or_else(|| UsageError(format!("a node needs the ports above {port} too")))
    };
    let follows = |address: &Address, offset| old.s3.port().checked_add(offset) == Some(address.port());
    member.s3 =
        options.s3.or(&if is_new && is_alone { EVERY_INTERFACE.to_owned() } else { old.s3.host() }, old.s3.port())?;
    let host = if old.rest.host() == old.s3.host() { member.s3.host() } else { old.rest.host() };
    let port = if follows(&old.rest, 1) { behind(member.s3.port(), 1)? } else { old.rest.port() };
    member.rest = options.rest.or(&host, port)?;

    let port = if is_alone && follows(&old.grpc, 2) { behind(member.s3.port(), 2)? } else { old.grpc.port() };
    let grpc = options.peers.or(&old.grpc.host(), port)?;
    if grpc != old.grpc {
        if !is_alone {
            bail!(UsageError(format!("--peer-address: the other nodes know this one as {}; keep that", old.grpc)));
        }
        if grpc.reachable() != grpc {
            bail!(UsageError("--peer-address: give the host at which other nodes reach this one".to_owned()));
        }
        member.bulk = Address::new(&grpc.host(), behind(grpc.port(), 1)?)?;
        member.gossip = Address::new(&grpc.host(), behind(grpc.port(), 2)?)?;
        member.grpc = grpc;
    }
    Ok(())
}

/// Returns the certificates that commands have to trust.
fn set_tls(directory: &Path, file: &mut NodeFile, tls: &ServerTls, hosts: BTreeSet<String>) -> Result<Option<String>> {
    let read = |path: &Path| std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()));
    // Nodes that are added later have certificates of the cluster's CA.
    let mut trusted = vec![read(&directory.join("ca/ca.pem"))?];
    let further = file.client_tls.take().map(|it| it.further).unwrap_or_default();
    let own = match tls {
        ServerTls::Off => return Ok(None),
        ServerTls::Generated => {
            write_client_certificate(&load_authority(directory, &file.cluster.name)?, &directory.join(HOME), hosts)?
        }
        ServerTls::Files { certificate, key, ca } => {
            let (certificate, key) = (std::path::absolute(certificate)?, std::path::absolute(key)?);
            let section = ClientTlsSection { certificate, key, further: Vec::new() };
            ClientPorts::with_tls(Some(&section))?;
            // The file may also contain the key.
            let chain = read(ca.as_ref().unwrap_or(&section.certificate))?;
            let blocks = chain.split_inclusive("-----END CERTIFICATE-----");
            let blocks = blocks.filter_map(|text| Some(&text[text.find("-----BEGIN CERTIFICATE-----")?..]));
            trusted.extend(blocks.map(|block| format!("{block}\n")));
            section
        }
    };
    file.client_tls = Some(ClientTlsSection { further, ..own });
    Ok(Some(trusted.concat()))
}

fn check_keys(access_key: &str, secret_key: &str) -> Result<()> {
    let is_plain = access_key.bytes().all(|byte| byte.is_ascii_graphic() && !b"/,:".contains(&byte));
    if !ACCESS_KEY_LENGTHS.contains(&access_key.len()) || !is_plain {
        bail!(UsageError("the access key must be 3 to 128 ASCII characters, without spaces and / , :".to_owned()));
    }
    if !SECRET_KEY_LENGTHS.contains(&secret_key.len()) || secret_key.contains(char::is_control) {
        bail!(UsageError("the secret key must be one line of 8 to 256 bytes".to_owned()));
    }
    Ok(())
}

/// The keys to store, or `None` if `given` changes nothing.
fn new_keys(stored: &NodeConfig, given: &(String, String), is_alone: bool) -> Result<Option<(String, String)>> {
    let (first, in_use) =
        ((stored.secrets.access_key.clone(), stored.secrets.secret_key.clone()), admin_key_in_files(stored)?);
    if *given == in_use {
        return Ok(None);
    }
    if *given == first {
        // A container keeps its environment, and has to start again after a rotation.
        tracing::warn!("the given keys were replaced by `meridian secrets rotate`; ready.json has those in use");
        return Ok(None);
    }
    if !is_alone || in_use != first {
        let advice = "leave them out, and change them with `meridian secrets rotate admin`";
        bail!(UsageError(format!("the given keys are not those of this cluster's administrator; {advice}")));
    }
    Ok(Some(given.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(s3: &str, peers: Option<&str>) -> ServerOptions {
        let peers = peers.map(|text| text.parse().unwrap()).unwrap_or_default();
        ServerOptions { s3: s3.parse().unwrap(), peers, ..ServerOptions::default() }
    }

    #[test]
    fn an_address_may_lack_its_host_or_its_port() {
        let parts =
            |text: &str| text.parse().ok().map(|PartialAddress { host, port }| (host.unwrap_or_default(), port));
        for (text, host, port) in [
            (":90", "", Some(90)),
            ("a:90", "a", Some(90)),
            ("a", "a", None),
            ("::1", "::1", None),
            ("[::]:90", "::", Some(90)),
        ] {
            assert_eq!(parts(text), Some((host.to_owned(), port)), "{text}");
        }
        assert_eq!(["", ":", ":0", "9000", "a:b", ":70000"].map(parts), [const { None }; 6]);
    }

    #[test]
    fn options_are_kept_and_a_refused_one_changes_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let addresses = |options: &ServerOptions| {
            let it = ServerDirectory::open(directory.path(), options).ok()?.config.member;
            Some(format!("{} {} {} {}", it.s3, it.rest, it.grpc, it.gossip))
        };
        let first = addresses(&options(":7000", None));
        assert_eq!(first.as_deref(), Some("0.0.0.0:7000 0.0.0.0:7001 127.0.0.1:7002 127.0.0.1:7004"));
        std::fs::remove_file(directory.path().join(HOME).join(BOOTSTRAP_MARK)).unwrap();
        for refused in [options(":65534", None), options(":8000", Some("0.0.0.0")), options("h:8000", Some("h:8000"))] {
            assert_eq!(addresses(&refused), None);
        }
        assert_eq!(addresses(&ServerOptions::default()), first);
        assert_eq!(addresses(&options("a:8000", Some("b"))).as_deref(), Some("a:8000 a:8001 b:8002 b:8004"));
    }

    #[test]
    fn kept_keys_are_never_replaced_and_begin_no_store() {
        let [old, new] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let secrets = ServerDirectory::open(old.path(), &ServerOptions::default()).unwrap().config.secrets;
        std::fs::rename(old.path().join("ca"), new.path().join("ca")).unwrap();
        let key = std::fs::read(new.path().join("ca/ca.key")).unwrap();
        let refusal = ServerDirectory::open(new.path(), &ServerOptions::default()).err().unwrap();
        assert!(refusal.to_string().contains("secrets.toml of any of its nodes"), "{refusal}");
        std::fs::rename(old.path().join(HOME).join("secrets.toml"), new.path().join("secrets.toml")).unwrap();
        for _ in 0..2 {
            let opened = ServerDirectory::open(new.path(), &options(":7000", None)).unwrap();
            assert!(opened.awaits_cluster && !opened.is_new && opened.config.member.grpc.port() == 7002);
            assert_eq!(opened.config.secrets.cluster_key, secrets.cluster_key);
        }
        assert_eq!(std::fs::read(new.path().join("ca/ca.key")).unwrap(), key);
    }

    #[test]
    fn other_content_and_data_without_its_ready_file_are_left_alone() {
        for (content, advice) in [(".minio.sys", "import"), ("photos", "--bucket"), ("dc-a/dc-a-1/data", "restore")] {
            let directory = tempfile::tempdir().unwrap();
            std::fs::create_dir_all(directory.path().join(content)).unwrap();
            let refusal = ServerDirectory::open(directory.path(), &ServerOptions::default()).err().unwrap();
            assert!(refusal.to_string().contains(advice), "{refusal}");
            assert!(!directory.path().join("ca").exists());
        }
    }
}
