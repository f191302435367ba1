//! The registry of remote stores (docs/design/remotes.md).
//!
//! Invariants: settings are stored only after a probe has succeeded with them. A remote gets its first use only when no
//! datacenter can still bring an earlier row of its name (remote-keeps-its-location).

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use meridian_boxed::boxed;
use meridian_env::block_in_place;
use meridian_index::{
    CatalogOperation, Outcome, RemoteChange, RemoteLocation, RemoteRow, is_remote_name, queries, query,
};
use meridian_outside::Watched;
use meridian_remote::{Quirks, RemoteError, RemoteSettings, Remotes, Traffic, learn, probe, refuses_checksums};
use meridian_rows::{ObjectError, RefusalCode, index_error, unexpected};
use meridian_sigv4::key_version;
use meridian_types::{PartitionId, Planted, Timestamp};
use tokio::time::{Instant, sleep};

use super::Buckets;
use super::remote_clients::new_dependency;

/// The maximum number of remotes, including the removed ones.
const REMOTES_MAX: usize = 256;
/// How long the first use of a new remote waits for the other datacenters.
const CONFIRMATION_WAIT_MAX: Duration = Duration::from_secs(10);
const CONFIRMATION_PAUSE: Duration = Duration::from_millis(100);

fn refused(message: impl ToString) -> ObjectError {
    ObjectError::Refused { code: RefusalCode::InvalidRequest, message: message.to_string() }
}

fn unknown(name: &str) -> ObjectError {
    refused(format!("there is no remote {name}; see `meridian remote list`"))
}

/// What writes to remotes, apart from the tiers of storage classes.
#[async_trait]
pub trait RemoteUsers: Sync {
    /// The uses of a remote, in words.
    async fn uses(&self, remote: &str) -> Result<Vec<String>, ObjectError>;

    /// Refuses a new remote whose folder for tiers is in use.
    async fn check_tier_folder(&self, remote: &str, location: &RemoteLocation) -> Result<(), ObjectError>;
}

/// The registry of remote stores.
pub struct RemoteStores<'b> {
    buckets: &'b Buckets,
}

impl Buckets {
    pub fn remote_stores(&self) -> RemoteStores<'_> {
        RemoteStores { buckets: self }
    }
}

impl RemoteStores<'_> {
    /// What uses a remote, as far as this datacenter knows, in words such as "class COLD".
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    #[boxed]
    pub async fn uses_of_remote(&self, name: &str, users: &dyn RemoteUsers) -> Result<Vec<String>, ObjectError> {
        Ok([self.buckets.tiers_in(name).await?, users.uses(name).await?].concat())
    }

    /// The remotes with the same provider and address as `store`.
    pub async fn remotes_of_store(&self, store: &RemoteLocation) -> Result<Vec<RemoteRow>, ObjectError> {
        let (mut rows, scheme) = (self.remote_rows().await?, store.url.split(':').next());
        rows.retain(|it| it.location.endpoint == store.endpoint && it.location.url.split(':').next() == scheme);
        Ok(rows)
    }

    /// The value of `SENDER_HEADER` in this cluster's requests to remotes.
    pub fn cluster_id(&self) -> &str {
        &self.buckets.node.remotes.sender
    }

    /// The clients of all remotes, also of removed ones.
    pub fn remotes(&self) -> Arc<dyn Remotes> {
        self.buckets.node.remotes.clone()
    }

    /// The counters of each remote that this node has used.
    pub fn remote_traffic(&self) -> Vec<(String, Arc<Traffic>)> {
        self.buckets.node.remotes.traffic()
    }

    /// The remotes that are not removed, sorted by name.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    pub async fn remote_rows(&self) -> Result<Vec<RemoteRow>, ObjectError> {
        Ok(self.all_remote_rows().await?.into_iter().filter(|row| !row.is_removed).collect())
    }

    /// Like `remote_rows`, with the removed ones.
    #[boxed]
    pub async fn all_remote_rows(&self) -> Result<Vec<RemoteRow>, ObjectError> {
        self.buckets.rows.query(PartitionId::CATALOG, query::Remotes {}).await
    }

    /// The row of a remote, also of a removed one.
    ///
    /// # Errors
    /// `Refused` if there is none; `Unavailable`.
    pub async fn remote_row(&self, name: &str) -> Result<RemoteRow, ObjectError> {
        self.all_remote_rows().await?.into_iter().find(|row| row.name == name).ok_or_else(|| unknown(name))
    }

    /// Call this before a new use of a remote is stored.
    ///
    /// # Errors
    /// `Refused` if it is unknown or removed; `Unavailable` if a datacenter has not confirmed it within ten seconds.
    #[boxed]
    pub async fn usable_remote(&self, name: &str) -> Result<RemoteRow, ObjectError> {
        let began = Instant::now();
        while began.elapsed() < CONFIRMATION_WAIT_MAX {
            match self.remote_row(name).await? {
                row if row.is_removed => return Err(unknown(name)),
                row if self.is_remote_confirmed(&row)? => return Ok(row),
                _ => sleep(CONFIRMATION_PAUSE).await,
            }
        }
        Err(ObjectError::unavailable(format!(
            "the remote {name} can be used once every datacenter has received it; see `meridian replication status`"
        )))
    }

    /// Whether every datacenter has this row, and none has an earlier one of the same name.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    pub fn is_remote_confirmed(&self, row: &RemoteRow) -> Result<bool, ObjectError> {
        if self.buckets.rows.others().others_count() == 0 || Planted::RemoteUsedUnconfirmed.is_enabled() {
            return Ok(true);
        }
        let view = self.buckets.rows.local_view(PartitionId::CATALOG)?;
        let present = meridian_index::remote_row(&view, &row.name).map_err(index_error)?;
        let is_stable = queries::stable(&view).map_err(index_error)?.meta >= row.added.timestamp;
        Ok(is_stable && present.is_some_and(|present| present.added == row.added))
    }

    /// # Errors
    /// `Unavailable` if this node can't unseal them.
    pub fn remote_settings(&self, row: &RemoteRow) -> Result<RemoteSettings, ObjectError> {
        self.buckets.node.remotes.settings(row)
    }

    /// Registers a remote, and waits up to ten seconds until it can be used. Repeating the call succeeds.
    ///
    /// # Errors
    /// `Refused` says what is wrong with the settings or the store; `Busy`; `Unavailable`.
    #[boxed]
    pub async fn add_remote(
        &self,
        name: &str,
        settings: RemoteSettings,
        users: &dyn RemoteUsers,
    ) -> Result<RemoteRow, ObjectError> {
        if !is_remote_name(name) {
            return Err(refused("the name of a remote has up to 32 letters, digits, `-` and `_`"));
        }
        let settings = settings.checked().map_err(refused)?;
        let location = RemoteLocation { url: settings.url.clone(), endpoint: settings.endpoint.clone() };
        let taken = || refused(format!("the name {name} stands for another location for good; choose another name"));
        let rows = self.all_remote_rows().await?;
        match rows.iter().find(|row| row.name == name) {
            Some(row) if row.location != location => return Err(taken()),
            Some(row)
                if !row.is_removed
                    && (RemoteSettings { quirks: settings.quirks, ..self.remote_settings(row)? }) == settings => {}
            Some(row) if !row.is_removed => return Err(refused(format!("{name} exists; use `meridian remote set`"))),
            None if rows.len() >= REMOTES_MAX => return Err(refused(format!("{REMOTES_MAX} remotes are the limit"))),
            known => {
                users.check_tier_folder(name, &location).await?;
                let sealed = self.probe_and_seal(name, &location, settings).await?;
                self.put_remote(name, known, RemoteChange::Add { location: location.clone(), sealed }).await?;
            }
        }
        let row = match self.usable_remote(name).await {
            Ok(row) => row,
            Err(_) => self.remote_row(name).await?,
        };
        if row.location == location { Ok(row) } else { Err(taken()) }
    }

    /// Replaces the settings of the remote of `row`, except for its location.
    ///
    /// # Errors
    /// As `add_remote`.
    #[boxed]
    pub async fn set_remote(&self, row: &RemoteRow, settings: RemoteSettings) -> Result<(), ObjectError> {
        let settings = settings.checked().map_err(refused)?;
        if (&settings.url, &settings.endpoint) != (&row.location.url, &row.location.endpoint) {
            return Err(refused("the location of a remote can't change; add another remote"));
        }
        let sealed = self.probe_and_seal(&row.name, &row.location, settings).await?;
        self.put_remote(&row.name, Some(row), RemoteChange::Set(sealed)).await
    }

    /// Probes a remote from this node. Returns the times of a write, a read, a listing and a delete.
    ///
    /// # Errors
    /// `Refused` if it is unknown; `Unavailable` names the step that has failed.
    #[boxed]
    pub async fn check_remote(&self, name: &str) -> Result<[Duration; 4], ObjectError> {
        let client =
            self.buckets.node.remotes.client(&self.remote_row(name).await?, None).map_err(ObjectError::unavailable)?;
        probe(name, &*client.store).await.map_err(|error| ObjectError::unavailable(error.to_string()))
    }

    /// A bucket of a remote, with a probe below `prefix`. `bucket` is as in `Remotes::open`.
    pub fn watched(&self, remote: &str, bucket: Option<&str>, prefix: &str) -> Watched {
        self.buckets.node.remotes.watched(remote, bucket, prefix)
    }

    /// Marks a remote as removed. Its objects stay. Repeating the call succeeds.
    ///
    /// # Errors
    /// `Refused` if it is unknown or in use; `Busy`, `Unavailable`.
    #[boxed]
    pub async fn remove_remote(&self, name: &str, users: &dyn RemoteUsers) -> Result<(), ObjectError> {
        let (row, uses) = (self.remote_row(name).await?, self.uses_of_remote(name, users).await?);
        if !uses.is_empty() {
            return Err(refused(format!("the remote {name} is in use; first end these uses: {}", uses.join(", "))));
        }
        self.put_remote(name, Some(&row), RemoteChange::Remove).await
    }

    /// Reseals the settings that are sealed under this version of the cluster key.
    pub(crate) async fn reseal_remotes(&self, version: u32) -> Result<(), ObjectError> {
        for row in self.all_remote_rows().await? {
            if key_version(&row.sealed) == Ok(version) {
                let sealed = self.buckets.node.remotes.seal(&row.name, &self.remote_settings(&row)?);
                self.put_remote(&row.name, Some(&row), RemoteChange::Reseal(sealed)).await?;
            }
        }
        Ok(())
    }

    async fn probe_and_seal(
        &self,
        name: &str,
        location: &RemoteLocation,
        mut settings: RemoteSettings,
    ) -> Result<Vec<u8>, ObjectError> {
        let store = |settings: &RemoteSettings, bucket| {
            // Nothing depends on these settings yet, so their failures raise no check.
            let unwatched = new_dependency(name, bucket);
            let client = block_in_place(|| settings.client(bucket, self.cluster_id(), Arc::default(), unwatched));
            client.map(|client| client.store).map_err(refused)
        };
        let advice = "nothing was changed; check the address, the bucket and the rights of the key";
        let failed = |error: RemoteError| refused(format!("{error}; {advice}"));
        let is_s3 = settings.url.starts_with("s3:");
        settings.quirks = Quirks::default();
        if is_s3 {
            let refuses = refuses_checksums(name, &*store(&settings, None)?).await;
            settings.quirks.refuses_checksums = refuses.map_err(failed)?;
        }
        probe(name, &*store(&settings, None)?).await.map_err(failed)?;
        if is_s3 {
            let root = store(&settings, Some(location.bucket()))?;
            settings.quirks = learn(name, &*root, location.prefix(), settings.quirks).await.map_err(failed)?;
        }
        Ok(self.buckets.node.remotes.seal(name, &settings))
    }

    async fn put_remote(&self, name: &str, seen: Option<&RemoteRow>, change: RemoteChange) -> Result<(), ObjectError> {
        let operation =
            CatalogOperation::PutRemote { name: name.to_owned(), change, seen: seen.map(RemoteRow::updated) };
        match self.buckets.rows.propose(PartitionId::CATALOG, operation, Timestamp::ZERO).await.outcome? {
            Outcome::Row(Ok(())) => Ok(()),
            Outcome::Row(Err(_)) => Err(ObjectError::Busy("the remote was changed at the same time")),
            outcome => Err(unexpected("a change of a remote", &outcome)),
        }
    }
}
