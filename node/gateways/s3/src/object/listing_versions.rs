//! ListObjectVersions: versions and delete markers of a bucket, sorted by key, then newest first.
//!
//! Invariants: versions and delete markers are written interleaved, in the order of the page, because clients read them
//! as one list. The `s3s` crate would group them by kind, so the XML is written here.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/API_ListObjectVersions.html>

use meridian_object::{ListVersionsRequest, ObjectInfo, VersionInfo};
use s3s::dto;
use s3s::{S3Request, S3Response, S3Result};

use crate::auth::acl_wire::owner_of;
use crate::auth::authorized::bucket_row;
use crate::auth::authorized::failed;
use crate::object::ObjectGateway;
use crate::object::attributes::storage_class;
use crate::object::listing::{Encoding, checksum_algorithms};
use crate::object::put::checksum_type;
use crate::object::restore::restore_status;
use crate::protocol::errors::invalid_argument;
use crate::protocol::version_ids::{version_id, version_text};
use crate::protocol::wire_values::{PAGE_MAX, etag, event_time, page_size};
use crate::protocol::xml::Document;

impl ObjectGateway {
    pub(crate) async fn on_list_object_versions(
        &self,
        request: S3Request<dto::ListObjectVersionsInput>,
    ) -> S3Result<S3Response<dto::ListObjectVersionsOutput>> {
        let S3Request { input, extensions, headers, .. } = request;
        let encoding = Encoding::of(input.encoding_type.as_ref())?;
        let limit = page_size("max-keys", input.max_keys, PAGE_MAX)?;
        let key_marker = input.key_marker.unwrap_or_default();
        let version_marker = input.version_id_marker.filter(|marker| !marker.is_empty());
        if version_marker.is_some() && key_marker.is_empty() {
            let text = "A version-id marker cannot be specified without a key marker.";
            return Err(invalid_argument("version-id-marker", text));
        }
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let marker_owner = owner_of(&self.objects, &row.owner);
        let prefix = input.prefix.unwrap_or_default();
        let delimiter = input.delimiter.filter(|delimiter| !delimiter.is_empty());
        let list = ListVersionsRequest {
            bucket: row.name.clone(),
            prefix: prefix.clone(),
            delimiter: delimiter.clone(),
            after_key: Some(key_marker.clone()),
            after_version: version_id(version_marker.as_deref())?,
            limit,
        };
        let page = self.objects.list_versions(list).await.map_err(failed(&extensions))?;
        let document = Document::new("ListVersionsResult", |xml| {
            xml.text("Name", &input.bucket);
            xml.text("Prefix", &encoding.text(&prefix));
            xml.text("KeyMarker", &encoding.text(&key_marker));
            xml.text("VersionIdMarker", version_marker.as_deref().unwrap_or_default());
            xml.optional("NextKeyMarker", page.next_key.as_deref().map(|next| encoding.text(next)).as_deref());
            xml.optional("NextVersionIdMarker", version_text(page.next_version).as_deref());
            xml.value("MaxKeys", limit);
            xml.optional("Delimiter", delimiter.map(|delimiter| encoding.text(&delimiter)).as_deref());
            xml.optional("EncodingType", input.encoding_type.as_ref().map(|encoding| encoding.as_str()));
            xml.value("IsTruncated", page.truncated);
            for info in &page.versions {
                match &info.object {
                    Some(object) => {
                        let mut entry = version(encoding, info, object, self.object_owner(&row, object));
                        entry.restore_status = restore_status(&headers, object.attributes.storage_class.as_deref());
                        xml.part("Version", &entry)
                    }
                    None => xml.part("DeleteMarker", &delete_marker(encoding, info, &marker_owner)),
                }
            }
            encoding.prefixes(&page.common_prefixes).iter().for_each(|prefix| xml.part("CommonPrefixes", prefix));
        });
        Ok(document.with(dto::ListObjectVersionsOutput::default()))
    }
}

fn version(encoding: Encoding, info: &VersionInfo, object: &ObjectInfo, owner: dto::Owner) -> dto::ObjectVersion {
    dto::ObjectVersion {
        key: Some(encoding.text(info.key.as_str())),
        version_id: Some(info.shown_version.to_string()),
        is_latest: Some(info.is_latest),
        last_modified: Some(event_time(info.last_modified_unix_ms)),
        e_tag: Some(etag(&object.etag)),
        size: i64::try_from(object.size).ok(),
        storage_class: Some(storage_class(&object.attributes).to_owned().into()),
        owner: Some(owner),
        checksum_algorithm: checksum_algorithms(object),
        checksum_type: checksum_type(&object.checksums),
        restore_status: None,
    }
}

fn delete_marker(encoding: Encoding, info: &VersionInfo, owner: &dto::Owner) -> dto::DeleteMarkerEntry {
    dto::DeleteMarkerEntry {
        key: Some(encoding.text(info.key.as_str())),
        version_id: Some(info.shown_version.to_string()),
        is_latest: Some(info.is_latest),
        last_modified: Some(event_time(info.last_modified_unix_ms)),
        owner: Some(owner.clone()),
    }
}
