//! The named encryption keys of SSE-KMS: which keys exist, their versions, and which are disabled.
//!
//! This state is in the catalog (`key-state-in-the-catalog`). A node may also have a list in a file (`kms.toml`).
//! The list counts from the node's start on, and the node adds it to the catalog.
//! Neither contains key material: a key's versions are derived from the cluster key (see the module `encryption`), so a
//! node can read an object before the row of its key has arrived.
//!
//! Invariants: an unknown key can't be used to encrypt (seal) new data. Such a key can still decrypt existing data.
//! Decryption is refused only if the key is disabled.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use meridian_admin_api::KmsKey;
use meridian_boxed::boxed;
use meridian_env::Backoff;
use meridian_index::{
    CatalogOperation, KmsKeyChange, KmsKeyRefusal, KmsKeyRow, Outcome, is_kms_key_id, kms_key_row, query,
};
use meridian_rows::{ObjectError, RefusalCode, RequestTrace, Rows, index_error, unexpected};
use meridian_types::{PartitionId, Timestamp};
use meridian_workers::{Next, WorkError, Worker};

use super::MANAGED_KEY_ID;

/// No key is created while the cluster has this many.
pub const KMS_KEYS_MAX: usize = 10_000;
/// How often a node looks for entries of its list that the catalog does not have yet.
const ADOPTION_INTERVAL: Duration = Duration::from_secs(1);

fn key_of(row: KmsKeyRow) -> KmsKey {
    KmsKey { id: row.id, versions: row.versions, disabled: row.disabled }
}

/// A node's own list of keys.
pub trait KmsKeys: fmt::Debug + Send + Sync + 'static {
    fn find(&self, id: &str) -> Option<KmsKey>;

    fn all(&self) -> Vec<KmsKey>;

    /// Called when a client names an unknown key. Returns `None` unless this node creates keys on first use.
    ///
    /// # Errors
    /// `Unavailable` if the key can't be stored.
    fn make(&self, id: &str) -> Result<Option<KmsKey>, ObjectError>;
}

/// The implementation for stores without a key list. It accepts every key name.
#[derive(Debug, Clone, Copy, Default)]
pub struct EveryKey;

impl KmsKeys for EveryKey {
    fn find(&self, _id: &str) -> Option<KmsKey> {
        None
    }

    fn all(&self) -> Vec<KmsKey> {
        Vec::new()
    }

    fn make(&self, id: &str) -> Result<Option<KmsKey>, ObjectError> {
        Ok(Some(KmsKey::new(id)))
    }
}

/// The KMS keys of the cluster. Each handle belongs to the request of its `rows`.
#[derive(Clone)]
pub struct Kms {
    rows: Rows,
    listed: Arc<dyn KmsKeys>,
}

impl Kms {
    pub(crate) fn new(rows: Rows, listed: Arc<dyn KmsKeys>) -> Self {
        Self { rows, listed }
    }

    pub(crate) fn traced(&self, trace: &RequestTrace) -> Self {
        Self::new(self.rows.traced(trace), Arc::clone(&self.listed))
    }

    /// The key with this name (see `key_name`), if it exists.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    #[boxed]
    pub async fn kms_key(&self, id: &str) -> Result<Option<KmsKey>, ObjectError> {
        let row = self.newest_kms_row(id).await?;
        Ok(self.with_listed(id, row))
    }

    /// All keys sorted by id, including the built-in key.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    #[boxed]
    pub async fn kms_keys(&self) -> Result<Vec<KmsKey>, ObjectError> {
        let rows = self.rows.query(PartitionId::CATALOG, query::KmsKeys {}).await?;
        let mut rows: BTreeMap<String, KmsKeyRow> = rows.into_iter().map(|row| (row.id.clone(), row)).collect();
        let listed = self.listed.all().into_iter().map(|key| key.id);
        let ids: BTreeSet<String> = rows.keys().cloned().chain(listed).chain([MANAGED_KEY_ID.to_owned()]).collect();
        Ok(ids.iter().filter_map(|id| self.with_listed(id, rows.remove(id))).collect())
    }

    /// # Errors
    /// `InvalidArgument` for an id that clients can't use. `Refused` with the code `KMS.AlreadyExistsException` if the
    /// key exists, or `KMS.LimitExceededException` at `KMS_KEYS_MAX` keys. `Unavailable`.
    #[boxed]
    pub async fn create_kms_key(&self, id: &str) -> Result<KmsKey, ObjectError> {
        if !is_kms_key_id(id) {
            let reason = "use up to 256 letters, digits and the characters - _ / : . (an ARN is not accepted)";
            return Err(ObjectError::InvalidArgument { argument: "id", reason: reason.to_owned() });
        }
        let keys = self.kms_keys().await?;
        if keys.iter().any(|key| key.id == id) {
            return Err(refused(id, KmsKeyRefusal::Exists));
        }
        if keys.len() >= KMS_KEYS_MAX {
            return Err(refused(id, KmsKeyRefusal::TooMany));
        }
        self.propose_kms(id, KmsKeyChange::Create).await?;
        Ok(KmsKey::new(id))
    }

    /// Adds a version to a key.
    ///
    /// # Errors
    /// `Refused` with the code `KMS.NotFoundException`; `Unavailable`.
    pub async fn rotate_kms_key(&self, id: &str) -> Result<KmsKey, ObjectError> {
        self.change_kms_key(id, KmsKeyChange::Rotate).await
    }

    /// # Errors
    /// As `rotate_kms_key`.
    pub async fn set_kms_key_disabled(&self, id: &str, disabled: bool) -> Result<KmsKey, ObjectError> {
        self.change_kms_key(id, KmsKeyChange::SetDisabled(disabled)).await
    }

    #[boxed]
    async fn change_kms_key(&self, id: &str, change: KmsKeyChange) -> Result<KmsKey, ObjectError> {
        let missing = || refused(id, KmsKeyRefusal::NotFound);
        self.adopt_kms_key(id).await?.ok_or_else(missing)?;
        self.propose_kms(id, change).await?;
        self.kms_key(id).await?.ok_or_else(missing)
    }

    async fn adopt_listed(&self, listed: &KmsKey, is_disabling: bool) -> Result<(), ObjectError> {
        let key = self.adopt_kms_key(&listed.id).await?;
        match key.filter(|key| key.disabled != listed.disabled) {
            Some(_) if is_disabling => self.propose_kms(&listed.id, KmsKeyChange::SetDisabled(true)).await?,
            Some(key) => tracing::warn!(
                key = key.id,
                disabled = key.disabled,
                "kms.toml differs from the catalog, which decides; change the key with `meridian kms enable` or \
                 `meridian kms disable`, or remove its entry from the file"
            ),
            None => {}
        }
        Ok(())
    }

    /// The newest version of a key.
    ///
    /// # Errors
    /// `Refused` for a missing or disabled key; `Unavailable`, `Storage`.
    pub(super) fn version_to_seal(&self, id: &str) -> Result<u32, ObjectError> {
        let key = match self.enabled_kms_key(id)? {
            None => self.listed.make(id)?,
            known => known,
        };
        let missing =
            || ObjectError::Refused { code: RefusalCode::KmsNotFound, message: format!("Invalid keyId {id}") };
        key.map(|key| key.versions).ok_or_else(missing)
    }

    /// Looks up a key in this node's replica of the catalog. The request has read its bucket before, so the replica is
    /// current unless another node had to serve that read.
    ///
    /// # Errors
    /// `Refused` if the key is disabled; `Unavailable`, `Storage`.
    pub(super) fn enabled_kms_key(&self, id: &str) -> Result<Option<KmsKey>, ObjectError> {
        if self.rows.meta().lags(PartitionId::CATALOG) {
            return Err(ObjectError::unavailable("this node may have missed changes of KMS keys; try another node"));
        }
        let view = self.rows.local_view(PartitionId::CATALOG)?;
        match self.with_listed(id, kms_key_row(&view, id).map_err(index_error)?) {
            Some(key) if key.disabled => {
                Err(ObjectError::Refused { code: RefusalCode::KmsDisabled, message: format!("{id} is disabled.") })
            }
            key => Ok(key),
        }
    }

    async fn newest_kms_row(&self, id: &str) -> Result<Option<KmsKeyRow>, ObjectError> {
        self.rows.query(PartitionId::CATALOG, query::KmsKey { id: id.to_owned() }).await
    }

    /// The state that a key has once this node's list is in the catalog. The built-in key always exists.
    fn with_listed(&self, id: &str, row: Option<KmsKeyRow>) -> Option<KmsKey> {
        match (row, self.listed.find(id)) {
            (Some(row), Some(listed)) => Some(KmsKey {
                versions: row.versions.max(listed.versions),
                disabled: row.disabled || (listed.disabled && row.decided.is_none()),
                id: row.id,
            }),
            (Some(row), None) => Some(key_of(row)),
            (None, listed) => listed.or_else(|| (id == MANAGED_KEY_ID).then(|| KmsKey::new(id))),
        }
    }

    /// Stores in the catalog what only this node knows about a key. Returns the key, or `None` if it does not exist.
    async fn adopt_kms_key(&self, id: &str) -> Result<Option<KmsKey>, ObjectError> {
        let row = self.newest_kms_row(id).await?;
        let key = self.with_listed(id, row.clone());
        let stored = row.map(key_of);
        if let Some(key) = key.as_ref().filter(|key| stored.as_ref() != Some(*key)) {
            self.propose_kms(id, KmsKeyChange::Adopt { versions: key.versions, disabled: key.disabled }).await?;
        }
        Ok(key)
    }

    async fn propose_kms(&self, id: &str, change: KmsKeyChange) -> Result<(), ObjectError> {
        let operation = CatalogOperation::ChangeKmsKey { id: id.to_owned(), change };
        match self.rows.propose(PartitionId::CATALOG, operation, Timestamp::ZERO).await.outcome? {
            Outcome::KmsKey(Ok(())) => Ok(()),
            Outcome::KmsKey(Err(refusal)) => Err(refused(id, refusal)),
            outcome => Err(unexpected("a change of a KMS key", &outcome)),
        }
    }
}

/// The worker that adds the entries of this node's list to the catalog, at the start and whenever the list changes.
pub(crate) struct ListedKeys {
    kms: Kms,
    at_start: BTreeMap<String, KmsKey>,
    adopted: BTreeMap<String, KmsKey>,
}

impl ListedKeys {
    pub(crate) fn new(kms: Kms) -> Self {
        let at_start = kms.listed.all().into_iter().map(|key| (key.id.clone(), key)).collect();
        Self { kms, at_start, adopted: BTreeMap::new() }
    }
}

impl Worker for ListedKeys {
    fn name(&self) -> String {
        "keys of kms.toml".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        for key in self.kms.listed.all() {
            if self.adopted.get(&key.id) == Some(&key) {
                continue;
            }
            // An entry that was there at the start may be older than the catalog. An edit since then is an order.
            let before = self.adopted.get(&key.id).or_else(|| self.at_start.get(&key.id));
            let is_disabling = key.disabled && !before.is_some_and(|before| before.disabled);
            let adopted = self.kms.adopt_listed(&key, is_disabling).await;
            adopted.map_err(|error| format!("key {} is not in the catalog yet: {error}", key.id))?;
            self.adopted.insert(key.id.clone(), key);
        }
        Ok(Next::After(ADOPTION_INTERVAL))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(ADOPTION_INTERVAL, ADOPTION_INTERVAL)
    }
}

fn refused(id: &str, refusal: KmsKeyRefusal) -> ObjectError {
    let (code, message) = match refusal {
        KmsKeyRefusal::Exists => (
            RefusalCode::KmsAlreadyExists,
            format!("key {id} already exists; give it a new version with `meridian kms rotate`"),
        ),
        KmsKeyRefusal::TooMany => (RefusalCode::KmsLimitExceeded, format!("key {id}: too many keys or versions")),
        _ => (RefusalCode::KmsNotFound, format!("there is no key {id}; see `meridian kms list`")),
    };
    ObjectError::Refused { code, message }
}
