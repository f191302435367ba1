//! ListParts and ListMultipartUploads.

use http::Extensions;
use meridian_object::{Attributes, ListPartsRequest, ListUploadsRequest, PartInfo, UploadChecksum, UploadInfo};
use s3s::dto;
use s3s::{S3Request, S3Response, S3Result};

use crate::auth::acl_wire::owner_of;
use crate::auth::authorized::checked_bucket;
use crate::auth::authorized::{failed, requester};
use crate::object::ObjectGateway;
use crate::object::attributes::storage_class;
use crate::object::lifecycle_rules::abort_of;
use crate::object::listing::Encoding;
use crate::object::put::type_of;
use crate::protocol::checksums::{kind_name, name, write_elements};
use crate::protocol::context::context_of;
use crate::protocol::errors::{invalid_argument, invalid_value};
use crate::protocol::wire_values::{PAGE_MAX, event_time, object_key, page_size, timestamp, upload_id};
use crate::protocol::xml::{Document, Xml};

impl ObjectGateway {
    pub(crate) async fn on_list_parts(
        &self,
        request: S3Request<dto::ListPartsInput>,
    ) -> S3Result<S3Response<dto::ListPartsOutput>> {
        let S3Request { input, extensions, .. } = request;
        let limit = page_size("max-parts", input.max_parts, PAGE_MAX)?;
        let marker = input.part_number_marker.unwrap_or_default();
        let after = part_marker(marker)?;
        let bucket =
            checked_bucket(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let (key, upload) = (object_key(&input.key)?, upload_id(&input.upload_id)?);
        let list = ListPartsRequest { bucket, key, upload, after, limit };
        let page = self.objects.uploads().list_parts(list).await.map_err(failed(&extensions))?;
        let owner = self.owner_of_upload(&extensions, &page.attributes);
        let row = context_of(&extensions).and_then(|context| context.granted.bucket());
        let abort = row.and_then(|row| abort_of(row, &input.key, page.initiated.unix_ms()));
        let document = Document::new("ListPartsResult", |xml| {
            xml.text("Bucket", &input.bucket);
            xml.text("Key", &input.key);
            xml.text("UploadId", &input.upload_id);
            xml.part("Initiator", &owner);
            xml.part("Owner", &owner);
            xml.text("StorageClass", storage_class(&page.attributes));
            xml.value("PartNumberMarker", marker);
            // Like S3, send the next marker with the last page too. For an empty page, S3 sends the marker 0. Some
            // libraries check only the marker, and 0 would make them restart the listing from the first part. So,
            // unlike S3, omit the marker from an empty page.
            if let Some(last) = page.parts.last() {
                xml.value("NextPartNumberMarker", last.number);
            }
            xml.value("MaxParts", limit);
            xml.value("IsTruncated", page.truncated);
            if let Some(checksum) = page.checksum {
                xml.text("ChecksumAlgorithm", name(checksum.algorithm));
                xml.text("ChecksumType", kind_name(checksum.composite));
            }
            page.parts
                .iter()
                .for_each(|part| xml.element("Part", |xml| write_part(xml, part, page.checksum.is_some())));
        });
        Ok(document.with(dto::ListPartsOutput {
            abort_date: abort.as_ref().map(|(at, _)| timestamp(*at)),
            abort_rule_id: abort.map(|(_, id)| id),
            ..Default::default()
        }))
    }

    pub(crate) async fn on_list_multipart_uploads(
        &self,
        request: S3Request<dto::ListMultipartUploadsInput>,
    ) -> S3Result<S3Response<dto::ListMultipartUploadsOutput>> {
        let S3Request { input, extensions, .. } = request;
        let encoding = Encoding::of(input.encoding_type.as_ref())?;
        let limit = page_size("max-uploads", input.max_uploads, PAGE_MAX)?;
        let bucket =
            checked_bucket(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let prefix = input.prefix.unwrap_or_default();
        let delimiter = input.delimiter.filter(|delimiter| !delimiter.is_empty());
        let key_marker = input.key_marker.filter(|marker| !marker.is_empty());
        // S3 ignores `upload-id-marker` if the request has no `key-marker`.
        let upload_marker = input.upload_id_marker.filter(|marker| !marker.is_empty() && key_marker.is_some());
        let after_upload = upload_marker.as_deref().map(|marker| {
            marker.parse().map_err(|_| invalid_value("upload-id-marker", marker, "Invalid uploadId marker"))
        });
        let list = ListUploadsRequest {
            bucket,
            prefix: prefix.clone(),
            delimiter: delimiter.clone(),
            after_key: key_marker.clone(),
            after_upload: after_upload.transpose()?,
            limit,
        };
        let page = self.objects.uploads().list_uploads(list).await.map_err(failed(&extensions))?;
        // Like S3, send the markers with the last page too.
        let (next_key, next_upload) = match page.uploads.last().filter(|_| !page.truncated) {
            Some(last) => (Some(last.key.as_str()), Some(last.upload)),
            None => (page.next_key.as_deref(), page.next_upload),
        };
        let upload = |info: &UploadInfo| {
            let owner = self.owner_of_upload(&extensions, &info.attributes);
            dto::MultipartUpload {
                key: Some(encoding.text(info.key.as_str())),
                upload_id: Some(info.upload.to_string()),
                initiated: Some(event_time(info.initiated.unix_ms())),
                initiator: Some(initiator(owner.clone())),
                owner: Some(owner),
                storage_class: Some(storage_class(&info.attributes).to_owned().into()),
                checksum_algorithm: info.checksum.map(algorithm_of),
                checksum_type: info.checksum.map(|checksum| type_of(checksum.composite)),
            }
        };
        let output = dto::ListMultipartUploadsOutput {
            bucket: Some(input.bucket),
            prefix: (!prefix.is_empty()).then(|| encoding.text(&prefix)),
            delimiter: delimiter.map(|delimiter| encoding.text(&delimiter)),
            key_marker: Some(key_marker.map(|marker| encoding.text(&marker)).unwrap_or_default()),
            upload_id_marker: Some(upload_marker.unwrap_or_default()),
            next_key_marker: Some(encoding.text(next_key.unwrap_or_default())),
            next_upload_id_marker: Some(next_upload.map(|next| next.to_string()).unwrap_or_default()),
            max_uploads: Some(limit as i32),
            is_truncated: Some(page.truncated),
            uploads: Some(page.uploads.iter().map(upload).collect()),
            common_prefixes: Some(encoding.prefixes(&page.common_prefixes)),
            encoding_type: input.encoding_type,
            ..Default::default()
        };
        Ok(Document::of("ListMultipartUploadsResult", &output).with(Default::default()))
    }
}

impl ObjectGateway {
    /// The owner of the object that an upload creates: the bucket's owner, unless the upload records a different owner.
    fn owner_of_upload(&self, extensions: &Extensions, attributes: &Attributes) -> dto::Owner {
        let row = context_of(extensions).and_then(|context| context.granted.bucket());
        let owner = attributes.owner.as_deref().or(row.map(|row| row.owner.as_str()));
        owner.map_or_else(|| requester(extensions), |id| owner_of(&self.objects, id))
    }
}

/// Parses `part-number-marker`. A value that is too large is clamped, so it selects no part.
pub(crate) fn part_marker(marker: i32) -> S3Result<u16> {
    let negative = || invalid_argument("part-number-marker", "must not be negative");
    let marker = u32::try_from(marker).map_err(|_| negative())?;
    Ok(u16::try_from(marker).unwrap_or(u16::MAX))
}

fn write_part(xml: &mut Xml, part: &PartInfo, has_checksum: bool) {
    xml.value("PartNumber", part.number);
    xml.time("LastModified", part.stored.unix_ms());
    xml.text("ETag", &format!("\"{}\"", part.etag));
    xml.value("Size", part.size);
    // Only the part's first checksum is listed, and only if the upload has asked for one.
    write_elements(xml, part.checksums.get(..usize::from(has_checksum)).unwrap_or_default(), 0);
}

fn algorithm_of(checksum: UploadChecksum) -> dto::ChecksumAlgorithm {
    dto::ChecksumAlgorithm::from_static(name(checksum.algorithm))
}

fn initiator(owner: dto::Owner) -> dto::Initiator {
    dto::Initiator { id: owner.id, display_name: owner.display_name }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_markers_are_not_negative() {
        assert_eq!((part_marker(0).unwrap(), part_marker(7).unwrap()), (0, 7));
        assert_eq!(part_marker(i32::MAX).unwrap(), u16::MAX);
        assert!(part_marker(-1).is_err());
    }
}
