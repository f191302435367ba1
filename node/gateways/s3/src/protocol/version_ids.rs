//! Parses and formats version ids, and builds the request for an unconditional read of one version.

use meridian_object::{BucketSettings, Versioning};
use std::fmt::Display;

use meridian_object::{GetRequest, VersionId, VersionName};
use meridian_types::BucketName;
use s3s::S3Result;

use crate::protocol::errors::{invalid_argument, invalid_value};
use crate::protocol::wire_values::object_key;

/// The version that a request names.
///
/// # Errors
/// `InvalidArgument` for an invalid version id.
pub(crate) fn version_id(text: Option<&str>) -> S3Result<Option<VersionName>> {
    let Some(text) = text else { return Ok(None) };
    if text.is_empty() {
        return Err(invalid_argument("versionId", "Version id cannot be the empty string"));
    }
    text.parse().map(Some).map_err(|_| invalid_value("versionId", text, "Invalid version id specified"))
}

/// A version id in responses.
pub(crate) fn version_text(version: Option<impl Display>) -> Option<String> {
    version.map(|version| version.to_string())
}

/// The version id in the response to PutObject or CompleteMultipartUpload. As in S3, it is omitted for the null
/// version, which is written while versioning is suspended.
pub(crate) fn written_version(version: Option<VersionId>) -> Option<String> {
    version_text(version.filter(|version| *version != VersionId::Null))
}

/// The version of a copy's source in the response. As in S3, the null version is omitted.
pub(crate) fn source_version(version: Option<&VersionName>) -> Option<String> {
    version_text(version.filter(|version| **version != VersionName::Own(VersionId::Null)))
}

/// Whether a bucket can't have a version of this name: only buckets with versions, or with an import, get the ids of
/// other stores.
pub(crate) fn is_foreign(version: &VersionName, settings: &BucketSettings) -> bool {
    let has_versions = settings.versioning != Versioning::Off || settings.object_lock.is_some();
    matches!(version, VersionName::Original(_)) && !has_versions && !settings.kind().traits().has_source
}

/// Builds the request for a read of a whole object or its metadata, without conditions.
pub(crate) fn plain_read(bucket: BucketName, key: &str, version: Option<&str>) -> S3Result<GetRequest> {
    let (key, version) = (object_key(key)?, version_id(version)?);
    Ok(GetRequest { bucket, key, version, range: None, part_number: None, preconditions: Default::default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_is_a_valid_version_id_and_malformed_ids_are_refused() {
        assert_eq!(version_id(None).unwrap(), None);
        assert_eq!(version_id(Some("null")).unwrap(), Some(VersionId::Null.into()));
        for text in ["", "x", "Null"] {
            assert_eq!(version_id(Some(text)).unwrap_err().code().as_str(), "InvalidArgument", "{text:?}");
        }
    }
}
