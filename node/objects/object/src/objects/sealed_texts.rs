//! Finds the keys that are sealed (encrypted) under a given version of the cluster key. These are secret keys of users,
//! and data keys of objects. A version of the cluster key can be retired when nothing is sealed under it any more.
//!
//! This module can reseal secret keys under the current version. It does not reseal data keys. To replace an object's
//! data key, copy the object onto itself.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use meridian_index::{SealedObjects, Secret, UserChange, UserRefusal, UserRow, present, queries, sealed_objects};
use meridian_sigv4::{NONCE_LENGTH, Purpose, key_version};
use meridian_types::{BucketId, PartitionId};

use crate::import::is_sealed_under;
use crate::list::on_blocking_thread;
use crate::propose::meta_error;
use crate::read_row::index_error;
use crate::user::{random, unsealed_text};
use crate::{ObjectError, Objects};

impl Objects {
    /// Reseals users' secret keys that are sealed under `version` of the cluster key. They are sealed again under the
    /// current version.
    ///
    /// # Errors
    /// `Unavailable`, `Busy`; `Storage` for a secret that was not sealed by this cluster. The call is safe to repeat.
    pub async fn reseal_access_keys(&self, version: u32) -> Result<(), ObjectError> {
        let keys = &self.inner.config.cluster_keys;
        for user in self.all_members().await? {
            for (access_key, from) in keys_under(&user, version) {
                let sealed = unsealed_text(&from).unwrap_or_default();
                let plain = keys
                    .open(Purpose::SecretKey, &access_key, &sealed)
                    .map_err(|error| ObjectError::Storage(format!("the secret of access key {access_key}: {error}")))?;
                let sealed = keys.seal(Purpose::SecretKey, &access_key, &plain, random::<NONCE_LENGTH>());
                let to = Secret(BASE64.encode(sealed));
                match self.change_user(&user.name, UserChange::ResealAccessKey { access_key, from, to }).await {
                    // The access key was changed or deleted meanwhile.
                    Ok(()) | Err(ObjectError::UserRefused { refusal: UserRefusal::NoSuchAccessKey, .. }) => {}
                    Err(ObjectError::UserRefused { refusal: UserRefusal::NotFound, .. }) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        self.reseal_imports(version).await
    }

    /// Counts the secret keys that are sealed under `version` of the cluster key. This covers the keys of users and the
    /// keys for the source stores of imports. The count comes from this node's copy of the catalog, which may be
    /// behind.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    pub fn access_keys_under(&self, version: u32) -> Result<u64, ObjectError> {
        let view = self.inner.meta.local_view(PartitionId::CATALOG).map_err(meta_error)?;
        let users = queries::all_members(&view).map_err(index_error)?;
        let buckets = queries::buckets(&view).map_err(index_error)?;
        let imports = buckets.iter().filter(|bucket| is_sealed_under(bucket, version)).count() as u64;
        Ok(imports + users.iter().map(|user| keys_under(user, version).len() as u64).sum::<u64>())
    }

    /// Finds the objects in `partition` that have a data key sealed under `version` of the cluster key. The search
    /// covers every write that was acknowledged before the call. Reads all rows of the partition.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    pub async fn objects_under(&self, version: u32, partition: PartitionId) -> Result<SealedObjects, ObjectError> {
        let view = self.inner.read(partition).await?;
        on_blocking_thread(move || {
            sealed_objects(&view, &|sealed| key_version(sealed) == Ok(version)).map_err(index_error)
        })
        .await
    }

    /// The number of partitions of the object index.
    pub fn partitions(&self) -> u16 {
        self.inner.config.partitions
    }

    /// The name of a bucket, for messages.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    pub fn bucket_name(&self, bucket: BucketId) -> Result<Option<String>, ObjectError> {
        let view = self.inner.meta.local_view(PartitionId::CATALOG).map_err(meta_error)?;
        let rows = queries::buckets(&view).map_err(index_error)?;
        Ok(rows.iter().find(|row| row.id == bucket).map(|row| row.name.to_string()))
    }
}

fn keys_under(user: &UserRow, version: u32) -> Vec<(String, Secret)> {
    let keys = present(&user.access_keys).map(|(access_key, key)| (access_key.to_owned(), key.secret_key.clone()));
    keys.filter(|(_, secret)| unsealed_text(secret).is_some_and(|sealed| key_version(&sealed) == Ok(version))).collect()
}
