//! Finds the keys that are sealed (encrypted) under a given version of the cluster key. These are secret keys of users,
//! and data keys of objects. A version of the cluster key can be retired when nothing is sealed under it any more.
//!
//! This module can reseal secret keys under the current version. It does not reseal data keys. To replace an object's
//! data key, copy the object onto itself.

use meridian_accounts::keys_under;
use meridian_boxed::boxed;
use meridian_index::{SealedObjects, queries, query};
use meridian_rows::{ObjectError, index_error};
use meridian_types::{PartitionId, Planted};

use super::Objects;
use crate::buckets::import_document::is_sealed_under;

impl Objects {
    /// Finds the objects in `partition` that have a data key sealed under `version` of the cluster key. The search
    /// covers every write that was acknowledged before the call. Reads all rows of the partition.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    #[boxed]
    pub async fn objects_under(&self, version: u32, partition: PartitionId) -> Result<SealedObjects, ObjectError> {
        self.rows.query(partition, query::Sealed { prefix: meridian_sigv4::sealed_prefix(version).into() }).await
    }

    /// Reseals the secret keys of users, remotes and imports that are sealed under `version` of the cluster key.
    ///
    /// # Errors
    /// `Unavailable`, `Busy`; `Storage` for a secret that was not sealed by this cluster. The call is safe to repeat.
    #[boxed]
    pub async fn reseal_access_keys(&self, version: u32) -> Result<(), ObjectError> {
        self.accounts().reseal_access_keys(version).await?;
        self.buckets.reseal_remotes(version).await?;
        self.buckets.reseal_imports(version).await
    }

    /// Counts the secret keys that are sealed under `version` of the cluster key. This covers the keys of users and the
    /// keys for remotes and for the source stores of imports. The count comes from this node's copy of the catalog,
    /// which may be behind.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    pub fn access_keys_under(&self, version: u32) -> Result<u64, ObjectError> {
        let view = self.rows.local_view(PartitionId::CATALOG)?;
        let users = queries::all_members(&view).map_err(index_error)?;
        let buckets = queries::buckets(&view).map_err(index_error)?;
        let imports = buckets.iter().filter(|bucket| is_sealed_under(bucket, version)).count() as u64;
        let remotes = meridian_index::remote_rows(&view).map_err(index_error)?;
        let remotes =
            remotes.iter().filter(|row| meridian_sigv4::key_version(&row.sealed) == Ok(version)).count() as u64;
        // Each datacenter reseals these by itself, soon after a rotation.
        let layouts = self.parts.control.all_layouts();
        let places = layouts.values().flat_map(|record| record.remote_places());
        let tiered = places.filter(|(_, place)| meridian_sigv4::key_version(&place.sealed_key) == Ok(version));
        let tiered = if Planted::LayoutKeyNotResealed.is_enabled() { 0 } else { tiered.count() as u64 };
        Ok(imports + remotes + tiered + users.iter().map(|user| keys_under(user, version).len() as u64).sum::<u64>())
    }
}
