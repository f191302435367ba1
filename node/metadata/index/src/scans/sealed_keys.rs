//! Each encrypted object has a data key of its own. This module finds the objects whose data keys are sealed
//! (encrypted) under a given version of the cluster key. A key version can be retired only when no object needs it.
//!
//! No index maps a key version to its objects, so this reads every object of a partition. That cost is acceptable,
//! because keys are rarely retired.

use meridian_types::{BucketId, ObjectKey};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::kv::{KvRead, Step};
use crate::objects::encryption::{Encryption, EncryptionMethod};
use crate::objects::row::ObjectVersion;
use crate::objects::versions::version_row;
use crate::reclaim::ReclaimRow;
use crate::record::{decode, scan};
use crate::uploads::UploadRow;
use crate::{history, keys};

/// The objects of one partition that are sealed under the wanted key version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedObjects {
    /// Versions of objects, and uploads in progress.
    pub objects: u64,
    /// Object versions that were overwritten or deleted. Such a version is kept until all datacenters have received the
    /// overwrite or the delete, and while a window or a hold shows it. Roughly: history has a row for each change.
    pub superseded: u64,
    /// One of the objects.
    pub example: Option<(BucketId, ObjectKey)>,
}

/// Calls `wanted` with the sealed data key of each object, upload and superseded version, and counts the matches. SSE-C
/// objects are skipped, because their data keys are sealed under a key that the client provides.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn sealed_objects(kv: &dyn KvRead, wanted: &dyn Fn(&[u8]) -> bool) -> Result<SealedObjects, IndexError> {
    let is_wanted = |encryption: Option<&Encryption>| {
        encryption.is_some_and(|it| it.method != EncryptionMethod::Customer && wanted(&it.sealed_key))
    };
    let of_version =
        |version: &ObjectVersion| is_wanted(version.body().and_then(|body| body.attributes.encryption.as_deref()));
    let mut found = SealedObjects::default();
    let end = |letter: &[u8]| keys::successor(letter.to_vec());
    scan(kv, keys::OBJECTS, &end(keys::OBJECTS), |row, value| {
        if of_version(&decode(row, value)?) {
            found.objects += 1;
            found.example = found.example.take().or_else(|| keys::parse_object_name(row));
        }
        Ok(Step::Next)
    })?;
    scan(kv, keys::UPLOADS, &end(keys::UPLOADS), |row, value| {
        let upload: UploadRow = decode(row, value)?;
        found.objects += u64::from(is_wanted(upload.attributes.encryption.as_deref()));
        Ok(Step::Next)
    })?;
    scan(kv, keys::RECLAIM, &end(keys::RECLAIM), |row, value| {
        if let ReclaimRow::Version(version) = decode(row, value)? {
            found.superseded += u64::from(of_version(&version));
        }
        Ok(Step::Next)
    })?;
    let mut past = 0;
    history::scan_with_changes(kv, keys::CHANGES, |row, version| {
        let version = version?;
        if of_version(&version) {
            let (bucket, key) = keys::parse_object_name(row).ok_or_else(|| IndexError::key(row))?;
            let live = version_row(kv, bucket, &key, version.version)?;
            past += u64::from(live.is_none_or(|live| live.stamp != version.stamp || !of_version(&live)));
            found.example.get_or_insert((bucket, key));
        }
        Ok(Step::Next)
    })?;
    // The queued versions are usually in history too.
    found.superseded = found.superseded.max(past);
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Group, body, put};
    use crate::{Attributes, ObjectBody, ObjectOperation, Operation};

    #[test]
    fn objects_and_superseded_versions_are_found_by_their_sealed_key() {
        let mut group = Group::new(1);
        let mut write = |name: &str, number: u64, method: EncryptionMethod| {
            let Operation::Object(ObjectOperation::Put { bucket, key, mode, condition, .. }) = put(name, number) else {
                unreachable!()
            };
            let encryption =
                Some(Box::new(Encryption { method, sealed_key: vec![number as u8], positions: Vec::new() }));
            let body = ObjectBody { attributes: Attributes { encryption, ..Attributes::default() }, ..body(number) };
            group.propose(ObjectOperation::Put { bucket, key, mode, body, condition });
        };
        let managed = || EncryptionMethod::Managed { version: 1 };
        write("a", 1, managed());
        write("b", 1, EncryptionMethod::Customer);
        write("c", 1, managed());
        write("c", 2, managed());
        let found = sealed_objects(&group.kv, &|sealed| sealed == [1]).unwrap();
        assert_eq!((found.objects, found.superseded), (1, 1));
        assert_eq!(found.example.unwrap().1.as_str(), "a");
        assert_eq!(sealed_objects(&group.kv, &|sealed| sealed == [3]).unwrap(), SealedObjects::default());
    }
}
