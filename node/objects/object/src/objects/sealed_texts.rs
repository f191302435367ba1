//! Finds the keys that are sealed (encrypted) under a given version of the cluster key. These are secret keys of users,
//! and data keys of objects. A version of the cluster key can be retired when nothing is sealed under it any more.
//!
//! This module can reseal secret keys under the current version. A client replaces the data key of an object by copying
//! the object onto itself. In a bucket that takes no such writes, this module reseals the data keys instead.

use futures::future::try_join_all;
use meridian_accounts::keys_under;
use meridian_boxed::boxed;
use meridian_index::{
    BucketRange, BucketRow, Capability, Change, ListedVersion, ObjectOperation, SealedObjects, VersionListQuery,
    queries, query,
};
use meridian_rows::{ObjectError, index_error};
use meridian_types::{BucketId, PartitionId, Planted, Timestamp};

use super::Objects;

/// The objects whose data keys are resealed at once.
const RESEALED_MAX: usize = 128;

/// Finds and seals again what an old cluster key has sealed.
pub struct SealedTexts<'o> {
    objects: &'o Objects,
}

impl Objects {
    pub fn sealed_texts(&self) -> SealedTexts<'_> {
        SealedTexts { objects: self }
    }
}

impl SealedTexts<'_> {
    /// Reseals the data keys in `partition` that are sealed under `version` of the cluster key, in the buckets whose
    /// objects no client can copy onto themselves. The past of these buckets keeps the old sealing.
    ///
    /// # Errors
    /// `Unavailable`, `Busy`; `Refused` if a KMS key is disabled. The call is safe to repeat.
    #[boxed]
    pub async fn reseal_data_keys(&self, version: u32, partition: PartitionId) -> Result<(), ObjectError> {
        let is_read_only = |bucket: &BucketRow| !bucket.kind().supports(Capability::Write);
        for bucket in &self.objects.buckets.list_buckets(BucketRange::default(), usize::MAX, &is_read_only).await? {
            let mut query = VersionListQuery { limit: RESEALED_MAX, ..VersionListQuery::default() };
            loop {
                let page = self
                    .objects
                    .rows
                    .query(partition, query::ListVersions { bucket: bucket.id, query: query.clone() })
                    .await?;
                let mut changes = Vec::new();
                for listed in &page.versions {
                    changes.push(self.reseal_data_key(bucket.id, listed, version));
                }
                try_join_all(changes).await?;
                let Some(last) = page.versions.last().filter(|_| page.truncated) else { break };
                query.after = Some((last.key.to_string(), Some(last.row.position())));
            }
        }
        Ok(())
    }

    async fn reseal_data_key(&self, bucket: BucketId, listed: &ListedVersion, old: u32) -> Result<(), ObjectError> {
        let (ListedVersion { key, row, .. }, prefix) = (listed, meridian_sigv4::sealed_prefix(old));
        let Some(attributes) = row.body().map(|body| &body.attributes) else { return Ok(()) };
        let Some(encryption) = attributes.encryption.as_ref().filter(|it| it.sealed_key.starts_with(&prefix)) else {
            return Ok(());
        };
        let sealed =
            self.objects.parts.data_keys.sealed_again(bucket, bucket, key, key, attributes, encryption).await?;
        let Some(sealed) = sealed.filter(|it| !it.sealed_key.starts_with(&prefix)) else { return Ok(()) };
        let (change, version, read) = (Change::SealedKey(sealed.sealed_key), Some(row.version), Some(row.stamp));
        let annotate =
            ObjectOperation::Annotate { bucket, key: key.clone(), version, change, bypass_governance: false, read };
        // A refusal means that the object was replaced. The search counts what is left.
        self.objects
            .rows
            .propose(self.objects.rows.partition(bucket, key), annotate, Timestamp::ZERO)
            .await
            .outcome
            .map(drop)
    }

    /// Finds the objects in `partition` that have a data key sealed under `version` of the cluster key. The search
    /// covers every write that was acknowledged before the call. Reads all rows of the partition.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    #[boxed]
    pub async fn objects_under(&self, version: u32, partition: PartitionId) -> Result<SealedObjects, ObjectError> {
        self.objects
            .rows
            .query(partition, query::Sealed { prefix: meridian_sigv4::sealed_prefix(version).into() })
            .await
    }

    /// Reseals the secret keys of users and remotes that are sealed under `version` of the cluster key.
    ///
    /// # Errors
    /// `Unavailable`, `Busy`; `Storage` for a secret that was not sealed by this cluster. The call is safe to repeat.
    #[boxed]
    pub async fn reseal_access_keys(&self, version: u32) -> Result<(), ObjectError> {
        self.objects.accounts().reseal_access_keys(version).await?;
        self.objects.buckets.remote_stores().reseal_remotes(version).await
    }

    /// Counts the secret keys that are sealed under `version` of the cluster key. This covers the keys of users and the
    /// keys for remotes. The count comes from this node's copy of the catalog, which may be behind.
    ///
    /// # Errors
    /// `Unavailable`, `Storage`.
    pub fn access_keys_under(&self, version: u32) -> Result<u64, ObjectError> {
        let view = self.objects.rows.local_view(PartitionId::CATALOG)?;
        let users = queries::all_members(&view).map_err(index_error)?;
        let remotes = meridian_index::remote_rows(&view).map_err(index_error)?;
        let remotes =
            remotes.iter().filter(|row| meridian_sigv4::key_version(&row.sealed) == Ok(version)).count() as u64;
        // Each datacenter reseals these by itself, soon after a rotation.
        let layouts = self.objects.parts.control.all_layouts();
        let places = layouts.values().flat_map(|record| record.remote_places());
        let tiered = places.filter(|(_, place)| meridian_sigv4::key_version(&place.sealed_key) == Ok(version));
        let tiered = if Planted::LayoutKeyNotResealed.is_enabled() { 0 } else { tiered.count() as u64 };
        Ok(remotes + tiered + users.iter().map(|user| keys_under(user, version).len() as u64).sum::<u64>())
    }
}
