//! The setting that makes a bucket a cloud drive (docs/cloud-drive.md).

use std::sync::Arc;

use meridian_index::{BucketRow, DocumentKind};
use meridian_rows::{ObjectError, RefusalCode};
use meridian_types::{BucketName, DatacenterId};
use serde::{Deserialize, Serialize};

use super::Buckets;
use super::backups::{Backup, Destination};

/// The content of `DocumentKind::Drive`, as JSON (docs/formats/object-rows.md).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drive {
    pub remote: String,
    /// The name of the bucket at the remote.
    pub bucket: String,
    /// The limit for the sum of the sizes of the cached objects.
    pub cache_size_bytes: u64,
    /// Whether an ETag of the remote that looks like an MD5 may be something else.
    pub opaque_etags: bool,
    /// The id of the backup that writes back, and its datacenter.
    pub(crate) backup: u64,
    pub(crate) datacenter: DatacenterId,
}

impl Drive {
    /// `None` for an ordinary bucket.
    pub fn of(bucket: &BucketRow) -> Option<Self> {
        serde_json::from_str(bucket.settings.document(DocumentKind::Drive)?).ok()
    }

    pub(crate) fn document(&self) -> String {
        serde_json::to_string(self).expect("it consists of strings and numbers")
    }
}

impl Buckets {
    /// Changes the given settings of a cloud drive.
    ///
    /// # Errors
    /// `InvalidArgument` for an ordinary bucket; `NoSuchBucket`, `Busy`, `Unavailable`.
    pub async fn change_drive(
        &self,
        name: &BucketName,
        cache_size_bytes: Option<u64>,
        opaque_etags: Option<bool>,
    ) -> Result<Arc<BucketRow>, ObjectError> {
        let revised = self.revise_document(name, DocumentKind::Drive, |text| {
            let Some(mut drive) = text.and_then(|text| serde_json::from_str::<Drive>(text).ok()) else {
                let reason = format!("{name} is no cloud drive: create one with `meridian bucket create --remote`");
                return Err(ObjectError::InvalidArgument { argument: "bucket", reason });
            };
            drive.cache_size_bytes = cache_size_bytes.unwrap_or(drive.cache_size_bytes);
            drive.opaque_etags = opaque_etags.unwrap_or(drive.opaque_etags);
            Ok(Some(drive.document()))
        });
        revised.await??;
        self.bucket_row_linearizable(name).await
    }
}

/// The backup that writes the changes of a cloud drive to its remote.
pub(super) fn write_back(bucket: &BucketRow) -> Option<Backup> {
    let drive = Drive::of(bucket)?;
    let to = Destination { remote: drive.remote, bucket: Some(drive.bucket), prefix: String::new() };
    Some(Backup::write_back(drive.backup, to, drive.datacenter))
}

/// Replaces `BucketNotEmpty`. Clients react to that by deleting all objects, which would empty the remote bucket.
pub(super) fn not_written_back(name: &BucketName) -> ObjectError {
    let message = format!(
        "the cloud drive {name} has changes that its remote has not confirmed: wait until `meridian bucket show \
         {name}` shows none, and try again"
    );
    ObjectError::Refused { code: RefusalCode::InvalidBucketState, message }
}
