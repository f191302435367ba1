//! The clients of the registered remotes on this node, and the sealing of their settings.
//!
//! Invariant: `open` returns a kept client only while the row has the settings from which it was built.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_boxed::boxed;
use meridian_env::{Cache, block_in_place, entropy};
use meridian_index::{RemoteRow, query, remote_row};
use meridian_outside::{Dependency, DependencyKind, Watched};
use meridian_remote::object_store::ObjectStore;
use meridian_remote::object_store::list::PaginatedListStore;
use meridian_remote::{Client, RemoteError, RemoteSettings, Remotes, Traffic, probe_reads};
use meridian_rows::{ObjectError, Rows};
use meridian_sigv4::{ClusterKeys, NONCE_LENGTH, Purpose};
use meridian_types::PartitionId;
use parking_lot::Mutex;
use zeroize::Zeroizing;

/// The most buckets of one remote for which clients are kept.
const CLIENTS_MAX: usize = 256;

pub(super) struct RemoteClients {
    rows: Rows,
    keys: ClusterKeys,
    /// The id of this cluster.
    pub sender: String,
    kept: Mutex<BTreeMap<String, Kept>>,
}

#[derive(Default)]
struct Kept {
    traffic: Arc<Traffic>,
    sealed: Vec<u8>,
    by_bucket: Cache<Option<String>, Client, CLIENTS_MAX>,
    /// By bucket, because a key may have lost its rights for only one. They outlive the clients.
    dependencies: BTreeMap<Option<String>, Dependency>,
}

/// A new record of the calls to a bucket of a remote. `None` stands for the bucket that it was registered with.
pub(super) fn new_dependency(remote: &str, bucket: Option<&str>) -> Dependency {
    let of_bucket = bucket.map(|bucket| format!("the bucket {bucket} of ")).unwrap_or_default();
    Dependency::new(DependencyKind::Remote, format!("{of_bucket}the remote {remote}"))
}

/// No access key contains a slash, so these texts can't be opened as the secrets of users.
fn sealing_context(name: &str) -> String {
    format!("remote/{name}")
}

impl RemoteClients {
    pub fn new(rows: Rows, keys: ClusterKeys, sender: String) -> Self {
        Self { rows, keys, sender, kept: Mutex::default() }
    }

    pub fn seal(&self, name: &str, settings: &RemoteSettings) -> Vec<u8> {
        let plain = Zeroizing::new(serde_json::to_vec(settings).expect("texts can be encoded"));
        self.keys.seal(Purpose::SecretKey, &sealing_context(name), &plain, entropy::secret::<NONCE_LENGTH>())
    }

    pub fn settings(&self, row: &RemoteRow) -> Result<RemoteSettings, ObjectError> {
        let failed = |why: String| ObjectError::unavailable(format!("the settings of remote {}: {why}", row.name));
        let plain = self.keys.open(Purpose::SecretKey, &sealing_context(&row.name), &row.sealed);
        serde_json::from_slice(&plain.map_err(|it| failed(it.to_string()))?).map_err(|_| failed("malformed".into()))
    }

    pub fn traffic(&self) -> Vec<(String, Arc<Traffic>)> {
        self.kept.lock().iter().map(|(name, kept)| (name.clone(), Arc::clone(&kept.traffic))).collect()
    }

    fn dependency(&self, remote: &str, bucket: Option<&str>) -> Dependency {
        let mut all = self.kept.lock();
        let known = all.entry(remote.to_owned()).or_default().dependencies.entry(bucket.map(str::to_owned));
        known.or_insert_with(|| new_dependency(remote, bucket)).clone()
    }

    pub fn watched(self: &Arc<Self>, remote: &str, bucket: Option<&str>, prefix: &str) -> Watched {
        let target = ProbeTarget {
            clients: Arc::clone(self),
            remote: remote.to_owned(),
            bucket: bucket.map(str::to_owned),
            prefix: prefix.to_owned(),
        };
        self.dependency(remote, bucket).probed_by(target, ProbeTarget::probe)
    }

    async fn row(&self, name: &str) -> Result<Option<RemoteRow>, ObjectError> {
        let local = self.rows.local_view(PartitionId::CATALOG).ok().and_then(|view| remote_row(&view, name).ok()?);
        if local.is_some() {
            return Ok(local);
        }
        Ok(self.rows.look_up(query::Remotes {}, |_| true).await?.into_iter().find(|row| row.name == name))
    }

    pub fn client(&self, row: &RemoteRow, bucket: Option<&str>) -> Result<Client, String> {
        let key = bucket.map(str::to_owned);
        let traffic = {
            let mut all = self.kept.lock();
            let kept = all.entry(row.name.clone()).or_default();
            match kept.by_bucket.get(&key).filter(|_| kept.sealed == row.sealed) {
                Some(client) => return Ok(client),
                None => Arc::clone(&kept.traffic),
            }
        };
        let settings = self.settings(row).map_err(|error| error.to_string())?;
        let dependency = self.dependency(&row.name, bucket);
        let client = block_in_place(|| settings.client(bucket, &self.sender, traffic, dependency))?;
        let mut all = self.kept.lock();
        let kept = all.entry(row.name.clone()).or_default();
        if kept.sealed != row.sealed {
            kept.sealed.clone_from(&row.sealed);
            kept.by_bucket.clear();
        }
        kept.by_bucket.insert(key, client.clone());
        Ok(client)
    }
}

/// It has no client of its own, so that it follows a change of the remote's settings at once.
#[derive(Clone)]
struct ProbeTarget {
    clients: Arc<RemoteClients>,
    remote: String,
    bucket: Option<String>,
    prefix: String,
}

impl ProbeTarget {
    async fn probe(self) -> Result<(), String> {
        let in_words = |error: RemoteError| format!("it {}", error.cause);
        let store = self.clients.open(&self.remote, self.bucket.as_deref()).await.map_err(in_words)?;
        probe_reads(&self.remote, &*store, &self.prefix).await.map_err(in_words)
    }
}

#[boxed]
impl Remotes for RemoteClients {
    async fn open(&self, remote: &str, bucket: Option<&str>) -> Result<Arc<dyn ObjectStore>, RemoteError> {
        Ok(self.open_client(remote, bucket).await?.store)
    }

    async fn open_pages(&self, remote: &str, bucket: &str) -> Result<Arc<dyn PaginatedListStore>, RemoteError> {
        Ok(self.open_client(remote, Some(bucket)).await?.pages)
    }

    async fn open_client(&self, remote: &str, bucket: Option<&str>) -> Result<Client, RemoteError> {
        let client = match self.row(remote).await {
            Ok(Some(row)) => self.client(&row, bucket),
            Ok(None) => Err("this datacenter does not know it".to_owned()),
            Err(error) => Err(error.to_string()),
        };
        client.map_err(|reason| RemoteError { remote: remote.to_owned(), cause: format!("can't be used: {reason}") })
    }
}
