//! The certificates that the cluster's CA issues for the client ports, and `meridian tls issue`, which gives them to
//! the nodes of an existing cluster.
//!
//! Further names are kept in `ca/client-names`, one on each line, so that every later certificate has them too.
//!
//! Invariant: `issue` never replaces a certificate that another CA has issued.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::Serialize;

use crate::UsageError;
use crate::config::address::Address;
use crate::config::{ClientTlsSection, NodeFile};
use crate::private_files::{create_directory, write_atomically};
use crate::secrets::pki::{Authority, CLIENT_PORTS_SUBJECT};
use crate::setup::new_node::{ModelNode, load_authority};
use crate::setup::{ReadyNode, host_of, node_files, read_ready};

const NAMES: &str = "ca/client-names";
pub(super) const CERTIFICATE: &str = "client-tls/cert.pem";
const KEY: &str = "client-tls/key.pem";

/// The lines of `node.toml` that make a node use its certificate.
pub fn section_text() -> String {
    format!("[client_tls]\ncertificate = \"{CERTIFICATE}\"\nkey = \"{KEY}\"\n")
}

/// Writes a certificate into `home`, the directory of a node within the cluster directory. It is valid for `hosts`,
/// for the cluster's further names, and for loopback.
pub(super) fn write_client_certificate(
    authority: &Authority,
    home: &Path,
    hosts: BTreeSet<String>,
) -> Result<ClientTlsSection> {
    let further = read_names(home.ancestors().nth(2).unwrap_or(Path::new(".")))?;
    let made = authority.issue_for_clients(all_names(home, hosts, &further))?;
    create_directory(&home.join("client-tls"))?;
    write_atomically(&home.join(CERTIFICATE), made.certificate_pem.as_bytes())?;
    write_atomically(&home.join(KEY), made.key_pem.as_bytes())?;
    Ok(ClientTlsSection { certificate: CERTIFICATE.into(), key: KEY.into(), further: Vec::new() })
}

fn all_names(home: &Path, mut hosts: BTreeSet<String>, further: &BTreeSet<String>) -> Vec<String> {
    let name = |level| home.ancestors().nth(level).and_then(Path::file_name).unwrap_or_default().to_string_lossy();
    hosts.extend(further.iter().map(|pattern| host_of(pattern, &name(0), &name(1))));
    hosts.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
    hosts.into_iter().collect()
}

fn read_names(directory: &Path) -> Result<BTreeSet<String>> {
    let path = directory.join(NAMES);
    match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeSet::new()),
        read => {
            let text = read.with_context(|| format!("read {}", path.display()))?;
            Ok(text.split_whitespace().map(str::to_owned).collect())
        }
    }
}

/// What `meridian tls issue` is asked for. `{node}` and `{datacenter}` in a name are replaced.
#[derive(Debug, Clone, Default)]
pub struct IssueOptions {
    pub names: Vec<String>,
    pub removed_names: Vec<String>,
    /// The host for clients in `ready.json`.
    pub public_address: Option<String>,
    pub dry_run: bool,
}

/// What a node has got. Field names are part of the API.
#[derive(Debug, Clone, Serialize)]
pub struct Issued {
    pub node: String,
    pub directory: PathBuf,
    pub outcome: IssueOutcome,
    /// Empty if it keeps its certificate.
    pub names: Vec<String>,
    /// The REST endpoint that `ready.json` had before. A node that has no TLS yet responds there until it restarts.
    pub former_endpoint: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum IssueOutcome {
    /// It uses TLS from its next start on.
    Enabled,
    /// It loads the new certificate by itself.
    Renewed,
    /// Its `node.toml` is not in the cluster directory, and may lack `section_text`.
    ConfiguredElsewhere,
    /// It has a certificate of another CA.
    Kept,
}

/// Issues certificates for all nodes of the cluster directory, and switches their files and `ready.json` to TLS.
///
/// # Errors
/// `UsageError` if the directory has no CA, or a name is not valid. Nothing is changed then.
pub fn issue(directory: &Path, options: &IssueOptions) -> Result<Vec<Issued>> {
    let mut ready = read_ready(&directory.join("ready.json"))?;
    let authority = load_authority(directory, &ModelNode::find(directory, &ready, None)?.model.cluster.name)?;
    let further = changed_names(directory, options)?;
    let mut files = Vec::new();
    for path in node_files(directory)?.into_iter().filter(|path| path.exists()) {
        let text = std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        files.push(toml::from_str::<NodeFile>(&text).with_context(|| format!("read {}", path.display()))?);
    }
    let mut all = Vec::new();
    for datacenter in &mut ready.datacenters {
        for node in &mut datacenter.nodes {
            let home = directory.join(&datacenter.name).join(&node.name);
            let public = options.public_address.as_ref().map(|host| host_of(host, &node.name, &datacenter.name));
            let outcome = outcome_for(&home, files.iter().find(|file| file.node.name == node.name));
            let mut hosts = hosts_in(&files, &node.name);
            let former_endpoint = node.rest.clone();
            hosts.insert(secure(node, public.as_deref())?);
            let names = if outcome == IssueOutcome::Kept { Vec::new() } else { all_names(&home, hosts, &further) };
            all.push(Issued { node: node.name.clone(), directory: home, outcome, names, former_endpoint });
        }
        if let Some(first) = datacenter.nodes.first() {
            datacenter.s3 = first.s3.clone();
            datacenter.rest = first.rest.clone();
        }
    }
    if options.dry_run {
        return Ok(all);
    }
    let lines: String = further.iter().flat_map(|name| [name.as_str(), "\n"]).collect();
    write_atomically(&directory.join(NAMES), lines.as_bytes())?;
    for issued in all.iter().filter(|issued| issued.outcome != IssueOutcome::Kept) {
        write_client_certificate(&authority, &issued.directory, issued.names.iter().cloned().collect())?;
        if issued.outcome == IssueOutcome::Enabled {
            // Appending keeps the comments of the file.
            let path = issued.directory.join("node.toml");
            let text = std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
            write_atomically(&path, format!("{text}\n{}", section_text()).as_bytes())?;
        }
    }
    let trusted = ready.ca_pem.take().unwrap_or_default();
    let own = authority.certificate_pem();
    ready.ca_pem = Some(if trusted.contains(own.trim()) { trusted } else { format!("{own}{trusted}") });
    write_atomically(&directory.join("ready.json"), &serde_json::to_vec_pretty(&ready)?)?;
    Ok(all)
}

fn changed_names(directory: &Path, options: &IssueOptions) -> Result<BTreeSet<String>> {
    let mut names = read_names(directory)?;
    for name in &options.removed_names {
        if !names.remove(name) {
            let known = names.into_iter().collect::<Vec<_>>().join(", ");
            return Err(UsageError(format!("--remove-name {name}: it is not among the further names [{known}]")).into());
        }
    }
    for name in &options.names {
        let host = host_of(name.strip_prefix("*.").unwrap_or(name), "node", "datacenter");
        Address::new(&host, 1).map_err(|_| {
            UsageError(format!("--name {name:?}: write a host name, *.DOMAIN or an IP address, without a port"))
        })?;
        names.insert(name.clone());
    }
    Ok(names)
}

fn outcome_for(home: &Path, file: Option<&NodeFile>) -> IssueOutcome {
    let subject = CLIENT_PORTS_SUBJECT.as_bytes();
    let present = CertificateDer::from_pem_file(home.join(CERTIFICATE));
    let is_foreign = present.is_ok_and(|der| !der.windows(subject.len()).any(|part| part == subject));
    match file.map(|file| &file.client_tls) {
        Some(Some(section)) if is_foreign || section.certificate != Path::new(CERTIFICATE) => IssueOutcome::Kept,
        Some(Some(_)) => IssueOutcome::Renewed,
        Some(None) => IssueOutcome::Enabled,
        None if is_foreign => IssueOutcome::Kept,
        None => IssueOutcome::ConfiguredElsewhere,
    }
}

/// The hosts under which any node knows `node`.
fn hosts_in(files: &[NodeFile], node: &str) -> BTreeSet<String> {
    let members = files.iter().flat_map(|file| &file.datacenters).flat_map(|datacenter| &datacenter.nodes);
    let addresses = members.filter(|member| member.name == node).flat_map(|it| [&it.s3, &it.rest, &it.grpc]);
    addresses.map(|address| address.reachable().host()).collect()
}

/// Changes the endpoints of a node to `https`, at `public` if that is given. Returns their host.
fn secure(node: &mut ReadyNode, public: Option<&str>) -> Result<String> {
    let mut host = String::new();
    for url in [&mut node.rest, &mut node.s3] {
        let listed: Address = url.split_once("://").map_or(url.as_str(), |(_, address)| address).parse()?;
        host = public.map_or_else(|| listed.host(), str::to_owned);
        let address = Address::new(&host, listed.port());
        *url = format!("https://{}", address.map_err(|error| UsageError(format!("--public-address: {error}")))?);
    }
    Ok(host)
}
