//! Stores the cluster's secrets in this node's data directory, and passes them to the components that need them. The
//! secrets are the cluster key (which encrypts stored keys), the gossip key and the administrator's access keys. Each
//! rotation of a secret adds a version of it. The first version of each secret is in `secrets.toml`, which only the
//! operator changes.
//!
//! Invariant: a new version is durable before it is used, and before this node reports having that version.

use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use meridian_admin_api::SecretKind;
use meridian_gossip::{GossipKey, GossipKeys};
use meridian_sigv4::{BlobIdKey, ClusterKey, ClusterKeys, KeyVersion, RetiredKey, SecretKey};
use meridian_types::{ClusterId, DatacenterId};
use meridian_wire::Revocation;
use meridian_wire::tls::Identity;
use parking_lot::{Mutex, RwLock};

use crate::config::{NodeConfig, Secrets};
use crate::data_files::{self, Mirrors};
use crate::metadata_copies::first_directory;
use crate::secrets::versions::{BLOB_IDS, RotatedSecret, VERSIONS_MAX, Versions};

/// The file is in the data directory, because the configuration may be read-only for the node.
const FILE: &str = "secrets";

/// An access key of the administrator.
#[derive(Clone)]
pub struct AdminKey {
    pub access_key: String,
    pub secret_key: SecretKey,
    pub ends_unix_ms: Option<u64>,
}

/// The access key and the secret key of the administrator, from the files of a node. The node may be running.
///
/// # Errors
/// A file can't be read.
pub fn admin_key_in_files(config: &NodeConfig) -> Result<(String, String)> {
    let current = NodeConfig { data: first_directory(config), ..config.clone() };
    let versions = SecretKeeper::new(&current, &Identity::load(&config.tls)?)?.versions();
    let rotated =
        versions.get(SecretKind::Admin, versions.in_use(SecretKind::Admin)).and_then(|it| it.value.split_once(':'));
    let (access_key, secret_key) = rotated.unwrap_or((&config.secrets.access_key, &config.secrets.secret_key));
    Ok((access_key.to_owned(), secret_key.to_owned()))
}

/// Stores the versions of secrets and passes them to the node's components. Clones share their state.
#[derive(Clone)]
pub struct SecretKeeper(Arc<Inner>);

struct Inner {
    file: PathBuf,
    mirrors: Arc<Mirrors>,
    cluster: ClusterId,
    datacenter: DatacenterId,
    first: Secrets,
    /// The content of the file.
    versions: Mutex<Versions>,
    cluster_keys: ClusterKeys,
    gossip_keys: GossipKeys,
    admin_keys: RwLock<Arc<[AdminKey]>>,
    identity: Identity,
}

impl SecretKeeper {
    /// `identity` receives the revocations of certificates, now and whenever the versions change.
    ///
    /// # Errors
    /// If a secret is not valid, or the file of versions in the data directory is damaged.
    pub fn new(config: &NodeConfig, identity: &Identity) -> Result<Self> {
        let (first, file) = (config.secrets.clone(), config.data.join(FILE));
        let versions = match data_files::read(&file) {
            Ok(bytes) => Versions::decode(&bytes).with_context(|| {
                format!("{}; delete this file, and the node will restore it from the other nodes", file.display())
            })?,
            Err(error) if error.kind() == ErrorKind::NotFound => Versions::default(),
            Err(error) => return Err(error).with_context(|| format!("read {}", file.display())),
        };
        let gossip_key = GossipKey::derive(&first.gossip_key_bytes()?, config.cluster, config.datacenter.id);
        let inner = Inner {
            file,
            mirrors: Arc::clone(&config.mirrors),
            cluster: config.cluster,
            datacenter: config.datacenter.id,
            cluster_keys: first.cluster_key_sealer()?.into(),
            gossip_keys: gossip_key.into(),
            admin_keys: RwLock::default(),
            identity: identity.clone(),
            first,
            versions: Mutex::default(),
        };
        inner.give(inner.parts(&versions)?);
        *inner.versions.lock() = versions;
        Ok(Self(Arc::new(inner)))
    }

    pub fn cluster_keys(&self) -> ClusterKeys {
        self.0.cluster_keys.clone()
    }

    pub fn gossip_keys(&self) -> GossipKeys {
        self.0.gossip_keys.clone()
    }

    /// The access keys of the administrator, including those that have expired.
    pub fn admin_keys(&self) -> Arc<[AdminKey]> {
        Arc::clone(&self.0.admin_keys.read())
    }

    pub fn versions(&self) -> Versions {
        self.0.versions.lock().clone()
    }

    /// Merges versions from other nodes, and returns all versions. Writes a file, so do not call it from an
    /// asynchronous task.
    ///
    /// # Errors
    /// If the versions can't be stored, or a version is not valid. Nothing changes in that case.
    pub fn merge(&self, news: impl IntoIterator<Item = RotatedSecret>) -> Result<Versions> {
        self.change(|versions| {
            versions.merge(news);
        })
    }

    /// Changes the versions, stores them and passes them to the components of this node.
    ///
    /// # Errors
    /// As `merge`.
    pub fn change(&self, change: impl FnOnce(&mut Versions)) -> Result<Versions> {
        let mut known = self.0.versions.lock();
        let mut versions = known.clone();
        change(&mut versions);
        if versions == *known {
            return Ok(versions);
        }
        if versions.len() > VERSIONS_MAX {
            bail!("the limit of {VERSIONS_MAX} versions of secrets has been reached");
        }
        let parts = self.0.parts(&versions)?;
        self.0.mirrors.write(&self.0.file, &versions.encode()).context("store the cluster's secrets")?;
        known.clone_from(&versions);
        // Do this under the lock, so that the components receive concurrent changes in order.
        self.0.give(parts);
        Ok(versions)
    }
}

/// The secrets for the components of a node. Each list of current keys begins with the version that is in use.
struct Parts {
    cluster_keys: Vec<KeyVersion>,
    retired_keys: Vec<RetiredKey>,
    gossip_keys: Vec<GossipKey>,
    admin_keys: Arc<[AdminKey]>,
    revocations: Vec<Revocation>,
}

impl Inner {
    fn parts(&self, versions: &Versions) -> Result<Parts> {
        let first = &self.first;
        let of = |kind| {
            let in_use = versions.in_use(kind);
            let mut all: Vec<(u32, &str)> = vec![(0, "")];
            all.extend(versions.later(kind).map(|secret| (secret.version, secret.value.as_str())));
            all.sort_by_key(|(version, _)| *version != in_use);
            all
        };
        let value = |value: &str, first: &String| if value.is_empty() { first.clone() } else { value.to_owned() };
        let cluster_key = |(version, text): (u32, &str)| -> Result<KeyVersion> {
            let key = ClusterKey::from_hex(&value(text, &first.cluster_key)).context("a cluster key")?;
            let replaced_unix_ms = versions.replaced_unix_ms(SecretKind::ClusterKey, version);
            Ok(KeyVersion { version, key, replaced_unix_ms })
        };
        let retired_key = |(version, text): (u32, &str)| -> Result<RetiredKey> {
            let blob_ids = match text.strip_prefix(BLOB_IDS) {
                Some(rest) => BlobIdKey::from_hex(rest),
                None => ClusterKey::from_hex(&value(text, &first.cluster_key)).map(|key| key.blob_id_key()),
            };
            Ok(RetiredKey { version, blob_ids: blob_ids.context("a retired cluster key")? })
        };
        let is_retired = |(version, _): &(u32, &str)| versions.ends_unix_ms(SecretKind::ClusterKey, *version).is_some();
        let (retired, kept): (Vec<_>, Vec<_>) = of(SecretKind::ClusterKey).into_iter().partition(is_retired);
        let gossip_key = |(_, text): (u32, &str)| -> Result<GossipKey> {
            let mut key = [0; 32];
            hex::decode_to_slice(value(text, &first.gossip_key), &mut key).context("a gossip key")?;
            Ok(GossipKey::derive(&key, self.cluster, self.datacenter))
        };
        let admin_key = |(version, text): (u32, &str)| -> Result<AdminKey> {
            let text = value(text, &format!("{}:{}", first.access_key, first.secret_key));
            let (access_key, secret_key) = text.split_once(':').context("a key of the administrator")?;
            let ends_unix_ms = versions.ends_unix_ms(SecretKind::Admin, version);
            Ok(AdminKey { access_key: access_key.to_owned(), secret_key: SecretKey::new(secret_key), ends_unix_ms })
        };
        // When a gossip key or a key of the administrator is rotated, the old version gets an end time. A gossip key is
        // dropped as soon as it has an end time. Only a key of the administrator stays valid until its end time,
        // because clients need time to switch to the new key.
        let has_ended = |(version, _): &(u32, &str)| versions.ends_unix_ms(SecretKind::Gossip, *version).is_some();
        let gossip = of(SecretKind::Gossip).into_iter().filter(|version| !has_ended(version));
        Ok(Parts {
            cluster_keys: kept.into_iter().map(cluster_key).collect::<Result<_>>()?,
            retired_keys: retired.into_iter().map(retired_key).collect::<Result<_>>()?,
            gossip_keys: gossip.map(gossip_key).collect::<Result<_>>()?,
            admin_keys: of(SecretKind::Admin).into_iter().map(admin_key).collect::<Result<_>>()?,
            revocations: versions.revocations(),
        })
    }

    fn give(&self, parts: Parts) {
        self.identity.set_revocations(parts.revocations);
        let (mut cluster_keys, mut gossip_keys) = (parts.cluster_keys.into_iter(), parts.gossip_keys.into_iter());
        if let Some(in_use) = cluster_keys.next() {
            self.cluster_keys.replace(in_use, cluster_keys, parts.retired_keys);
        }
        if let Some(in_use) = gossip_keys.next() {
            self.gossip_keys.replace(in_use, gossip_keys);
        }
        *self.admin_keys.write() = parts.admin_keys;
    }
}
