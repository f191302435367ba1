//! The directory of a `meridian server` that has lost all but the CA and `secrets.toml` (`one-store`). These two show
//! that a cluster has existed. The other files of the node are made again, and a node of that cluster supplies its id,
//! its partitions and its members.
//!
//! Invariants: no existing key or secret is replaced; the file `unknown-cluster` exists as long as `node.toml` and
//! `ready.json` have values that were made up.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use meridian_control::{DatacenterMap, MapNode};

use crate::UsageError;
use crate::config::{BOOTSTRAP_MARK, MemberSection, NodeConfig, NodeFile, Secrets};
use crate::introduction::Introduction;
use crate::private_files::{create_directory, write_atomically};
use crate::secrets::admin_key_in_files;
use crate::secrets::pki::Authority;
use crate::setup::client_tls::{CERTIFICATE, write_client_certificate};
use crate::setup::new_node::{load_authority, write_identity};
use crate::setup::{ClusterPlan, ReadyDatacenter, ReadyNode, read_ready};

const UNKNOWN_CLUSTER: &str = "unknown-cluster";
/// The missing files are made here first.
const STAGING: &str = "restored.partial";

/// Whether the node in `home` must hear from its cluster before it starts. The operator's mark ends that.
pub(super) fn awaits_cluster(home: &Path) -> bool {
    home.join(UNKNOWN_CLUSTER).exists() && !home.join(BOOTSTRAP_MARK).exists()
}

/// Writes the missing files of the only node of `plan`, whose directory is `home` below that of the plan. Returns false
/// if nothing was kept from which they could be made.
pub(super) fn restore(plan: &ClusterPlan, home: &Path) -> Result<bool> {
    let directory = &plan.directory;
    let has_authority = directory.join("ca/ca.key").exists() && directory.join("ca/ca.pem").exists();
    let is_new = directory.join(home).join(BOOTSTRAP_MARK).exists();
    let secrets = match kept_secrets(directory, home) {
        Some(secrets) if has_authority => secrets,
        None if !directory.join("ca").exists() => return Ok(false),
        _ if is_new => return Ok(false),
        _ => bail!(UsageError(format!(
            "{} has remains of a store, which needs ca/ca.pem, ca/ca.key and the secrets.toml of any of its nodes; put \
             them there, or use an empty directory for a new store",
            directory.display()
        ))),
    };
    let failed = || format!("read {}", secrets.display());
    let kept: Secrets =
        toml::from_str(&std::fs::read_to_string(&secrets).with_context(failed)?).with_context(failed)?;
    let staging = directory.join(STAGING);
    ClusterPlan { directory: staging.clone(), ..plan.clone() }
        .write_nodes(&load_authority(directory, &plan.name)?, &kept)?;

    create_directory(&directory.join(home))?;
    let describing = [home.join("node.toml"), PathBuf::from("ready.json")];
    if !is_new && describing.iter().any(|file| !directory.join(file).exists()) {
        write_atomically(&directory.join(home).join(UNKNOWN_CLUSTER), b"")?;
    }
    for file in [home.join("tls"), home.join("secrets.toml")].into_iter().chain(describing) {
        if !directory.join(&file).exists() {
            std::fs::rename(staging.join(&file), directory.join(&file))
                .with_context(|| format!("restore {}", file.display()))?;
        }
    }
    std::fs::remove_dir_all(&staging).with_context(|| format!("remove {}", staging.display()))?;
    Ok(true)
}

/// In the node's directory, in the cluster directory, or in the directory of another node.
fn kept_secrets(directory: &Path, home: &Path) -> Option<PathBuf> {
    let children = |path: &Path| -> Vec<PathBuf> {
        std::fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
    };
    let others = children(directory).into_iter().flat_map(|datacenter| children(&datacenter));
    let places = [directory.join(home), directory.to_owned()].into_iter().chain(others);
    places.map(|place| place.join("secrets.toml")).find(|file| file.exists())
}

/// Writes what a node of the cluster has said into `node.toml` and `ready.json`.
pub(super) fn adopt(directory: &Path, home: &Path, said: &Introduction) -> Result<()> {
    let path = home.join("node.toml");
    let mut file: NodeFile = toml::from_str(&std::fs::read_to_string(&path)?)?;
    file.cluster.id = said.cluster.to_string();
    file.cluster.name = said.cluster_name.clone();
    file.cluster.partitions = said.partitions;
    file.cluster.account = Some(said.account.clone()).filter(|account| account != meridian_object::ADMINISTRATOR);

    let mut ready = read_ready(&directory.join("ready.json"))?;
    let scheme = if said.uses_tls { "https" } else { "http" };
    let own = file.datacenters.first().context("node.toml names no datacenter")?;
    let own_map = said.known.maps.iter().find(|map| map.datacenter.get() == own.id);
    let mut hosts = std::collections::BTreeSet::new();
    for map in &said.known.maps {
        let name = match said.known.rows.iter().find(|row| row.id == map.datacenter) {
            Some(row) if row.state.takes_part() => row.name.to_string(),
            None if map.datacenter.get() == own.id => own.name.clone(),
            _ => continue,
        };
        for info in map.present().map(|node| &node.addresses.info) {
            let node = ReadyNode {
                name: info.name.to_string(),
                s3: format!("{scheme}://{}", info.s3),
                rest: format!("{scheme}://{}", info.rest),
            };
            if node.name == file.node.name {
                hosts.insert(info.s3.parse::<crate::config::address::Address>()?.host());
            }
            match ready.datacenters.iter_mut().find(|datacenter| datacenter.name == name) {
                Some(listed) if listed.nodes.iter().any(|known| known.name == node.name) => {}
                Some(listed) => listed.nodes.push(node),
                None => ready.datacenters.push(ReadyDatacenter {
                    name: name.clone(),
                    region: name.clone(),
                    s3: node.s3.clone(),
                    rest: node.rest.clone(),
                    nodes: vec![node],
                }),
            }
        }
    }
    let needs_certificate = file.client_tls.as_ref().map_or(said.uses_tls, |section| {
        section.certificate == Path::new(CERTIFICATE) && !home.join(CERTIFICATE).exists()
    });
    let authority = load_authority(directory, &file.cluster.name)?;
    if needs_certificate {
        let made = write_client_certificate(&authority, home, hosts)?;
        file.client_tls.get_or_insert(made);
    }
    if said.uses_tls || file.client_tls.is_some() {
        ready.ca_pem.get_or_insert_with(|| authority.certificate_pem().to_owned());
    }
    if let Some(map) = own_map {
        restore_siblings(&authority, home, &file, map)?;
    }
    write_atomically(&path, toml::to_string(&file)?.as_bytes())?;
    write_atomically(&directory.join("ready.json"), &serde_json::to_vec_pretty(&ready)?)?;
    forget(home)
}

/// Writes the missing directories of the other nodes of the datacenter, which is rebuilt only when all of them run.
fn restore_siblings(authority: &Authority, home: &Path, model: &NodeFile, map: &DatacenterMap) -> Result<()> {
    let secrets: Secrets = toml::from_str(&std::fs::read_to_string(home.join(&model.node.secrets))?)?;
    let members = map.present().map(member_of).collect::<Result<Vec<MemberSection>>>()?;
    for member in members.iter().filter(|member| member.name != model.node.name) {
        let sibling = home.with_file_name(&member.name);
        let mut file = model.clone();
        if !sibling.join("tls").exists() {
            write_identity(authority, &sibling, &member.name, &file.datacenters[0].name, &secrets)?;
        }
        if sibling.join("node.toml").exists() {
            continue;
        }
        file.node.name = member.name.clone();
        file.node.joins = true;
        file.datacenters[0].nodes = members.clone();
        if file.client_tls.is_some() {
            let hosts = [member.s3.host(), member.grpc.host()];
            file.client_tls = Some(write_client_certificate(authority, &sibling, hosts.into_iter().collect())?);
        }
        write_atomically(&sibling.join("node.toml"), toml::to_string(&file)?.as_bytes())?;
        tracing::warn!("if {} is lost too, start it from {}", member.name, sibling.display());
    }
    Ok(())
}

fn member_of(node: &MapNode) -> Result<MemberSection> {
    let info = &node.addresses.info;
    Ok(MemberSection {
        id: node.id.0,
        name: info.name.to_string(),
        rack: info.rack.clone(),
        s3: info.s3.parse()?,
        rest: info.rest.parse()?,
        grpc: info.grpc.parse()?,
        bulk: info.bulk.parse()?,
        gossip: node.addresses.gossip.parse()?,
    })
}

/// Gives `ready.json` the administrator's keys that are in use, if it still has those of `secrets.toml`. A restored
/// file has these, although a rotation may have revoked them.
///
/// # Errors
/// A file can't be read or written.
pub fn renew_ready_keys(directory: &Path, config: &NodeConfig) -> Result<()> {
    let path = directory.join("ready.json");
    let mut ready = read_ready(&path)?;
    let (access_key, secret_key) = admin_key_in_files(config)?;
    if ready.secret_key != config.secrets.secret_key || ready.secret_key == secret_key {
        return Ok(());
    }
    ready.access_key = access_key;
    ready.secret_key = secret_key;
    write_atomically(&path, &serde_json::to_vec_pretty(&ready)?)
}

/// Records that the files of the node in `home` describe its cluster.
pub(super) fn forget(home: &Path) -> Result<()> {
    let marker = home.join(UNKNOWN_CLUSTER);
    if marker.exists() {
        std::fs::remove_file(&marker).with_context(|| format!("remove {}", marker.display()))?;
    }
    Ok(())
}
