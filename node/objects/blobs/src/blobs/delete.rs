//! Deletes a blob durably in the datacenter that owns its volume. Datacenters that mirror the volume fetch the delete
//! within about a second. A disconnected datacenter fetches the delete when it reconnects.
//!
//! Invariant: success means that every replica in the owning datacenter has recorded the blob in the volume's delete
//! journal, the file that lists deleted needles. A needle is a record in a volume; each blob is one needle.

use meridian_boxed::boxed;
use meridian_chunks::ForeignError;

use super::Blobs;
use super::capability::BlobAddress;
use super::error::BlobError;

impl Blobs {
    /// Deletes a blob and returns its size in bytes.
    ///
    /// # Errors
    /// `NotFound`; `Unavailable` when a replica could not be reached, or when this datacenter or the owner accepts no
    /// writes. Some replicas may have deleted the blob, so repeat the delete.
    pub async fn delete_blob(&self, address: BlobAddress) -> Result<u64, BlobError> {
        self.while_writable(self.delete_everywhere(address)).await
    }

    #[boxed]
    async fn delete_everywhere(&self, address: BlobAddress) -> Result<u64, BlobError> {
        let opened = match self.open_blob(address).await {
            Ok(opened) => opened,
            Err(error) => {
                self.delete_remains(address, &error).await;
                return Err(error);
            }
        };
        let (size, fid) = (opened.info.size, opened.fid());
        drop(opened);
        if fid.volume.datacenter() == self.rows.datacenter() {
            self.replicas.delete_in_all_files(fid).await.map_err(|error| match error {
                error if error.is_no_such_needle() => BlobError::NotFound,
                error => {
                    tracing::warn!(?fid, %error, "a blob was not deleted on every replica");
                    BlobError::Unavailable("not every replica could be reached; repeat the delete".to_owned())
                }
            })?;
        } else {
            self.remote.delete_at_owner(fid).await.map_err(|error| match error {
                // The mirror here still has a blob that the owner has already deleted.
                ForeignError::NotFound { .. } => BlobError::NotFound,
                ForeignError::Unreachable { datacenter, .. } => BlobError::Unavailable(format!(
                    "the blob's volume belongs to datacenter {datacenter}, which is leaving the cluster or has a \
                     node that can't be reached; repeat the delete later"
                )),
            })?;
        }
        Ok(size)
    }

    /// Repeats the delete of a blob that was not found. An earlier delete may have missed a replica in this datacenter,
    /// and that replica would still serve the blob. If the address refers to a needle that is not a blob, such as a
    /// part of an object's data, nothing is deleted.
    async fn delete_remains(&self, address: BlobAddress, error: &BlobError) {
        if let (BlobError::NotFound, Ok(fid)) = (error, self.assigned(address))
            && fid.volume.datacenter() == self.rows.datacenter()
            && matches!(self.read_first(fid).await, Err(BlobError::NotFound))
        {
            let outcome = self.replicas.delete_in_all_files(fid).await;
            tracing::debug!(?fid, ?outcome, "repeated the delete of a blob that was not found");
        }
    }
}
