//! Names the row that a read wants, in the present or at a moment.

use meridian_types::{BucketId, ObjectKey};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::ids::VersionId;
use crate::kv::KvRead;
use crate::objects::row::ObjectVersion;
use crate::objects::versions;

/// Names a version of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Which {
    Current,
    Version(VersionId),
    /// By the id that the version had at the source of an import.
    Imported(String),
    /// Like `Imported`, but faster, because the time of the last modification is known, in milliseconds since 1970.
    ImportedAt(String, u64),
}

impl Which {
    pub(crate) fn row(
        &self,
        kv: &dyn KvRead,
        bucket: BucketId,
        key: &ObjectKey,
    ) -> Result<Option<ObjectVersion>, IndexError> {
        match self {
            Self::Current => versions::object_row(kv, bucket, key),
            Self::Version(version) => versions::version_row(kv, bucket, key, *version),
            Self::Imported(id) => versions::imported_row(kv, bucket, key, id),
            Self::ImportedAt(id, modified_ms) => {
                let named =
                    |row: &ObjectVersion| row.original.as_ref().is_some_and(|it| it.version_id.as_ref() == Some(id));
                Ok(versions::imported_at(kv, bucket, key, *modified_ms)?.into_iter().find(named))
            }
        }
    }
}
