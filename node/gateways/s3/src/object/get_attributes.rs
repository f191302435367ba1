//! GetObjectAttributes: returns only the requested attributes. The list of parts is paginated.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/API_GetObjectAttributes.html>

use meridian_object::{Checksum, ObjectInfo};
use s3s::dto;
use s3s::{S3Request, S3Response, S3Result};

use crate::auth::authorized::checked_bucket;
use crate::auth::authorized::failed;
use crate::object::ObjectGateway;
use crate::object::attributes::storage_class;
use crate::object::multipart_lists::part_marker;
use crate::protocol::checksums::{type_name, write_elements};
use crate::protocol::errors::{invalid_request, invalid_value};
use crate::protocol::sse::with_encryption;
use crate::protocol::version_ids::{plain_read, version_text};
use crate::protocol::wire_values::{PAGE_MAX, page_size, timestamp};
use crate::protocol::xml::{Document, Xml};

const KNOWN: [&str; 5] = ["ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"];

impl ObjectGateway {
    pub(crate) async fn on_get_object_attributes(
        &self,
        request: S3Request<dto::GetObjectAttributesInput>,
    ) -> S3Result<S3Response<dto::GetObjectAttributesOutput>> {
        let S3Request { input, headers, extensions, .. } = request;
        let key = self.sse.of(&extensions).key_alone(&headers)?;
        let wanted = wanted(input.object_attributes.iter().map(|attribute| attribute.as_str()))?;
        let wants = |name: &str| wanted.iter().any(|wanted| wanted == name);
        let limit = page_size("max-parts", input.max_parts, PAGE_MAX)?;
        let marker = i32::from(part_marker(input.part_number_marker.unwrap_or_default())?);
        let bucket =
            checked_bucket(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let read = plain_read(bucket, &input.key, input.version_id.as_deref())?;
        let info = self.objects.head_with_key(read, key.as_ref()).await.map_err(failed(&extensions))?.info;
        let document = Document::new("GetObjectAttributesResponse", |xml| {
            if wants("ETag") {
                xml.text("ETag", &info.etag); // without quotes (S3)
            }
            if wants("Checksum") && !info.checksums.is_empty() {
                xml.element("Checksum", |xml| {
                    // Like S3, omit the `-N` suffix (the number of parts) that HEAD appends to a composite checksum.
                    let bare = info.checksums.iter().map(|it| Checksum { composite: false, ..it.clone() });
                    write_elements(xml, &bare.collect::<Vec<_>>(), 0);
                    xml.optional("ChecksumType", type_name(&info.checksums));
                });
            }
            if wants("ObjectParts") && !info.parts.is_empty() {
                xml.element("ObjectParts", |xml| write_parts(xml, &info, marker, limit));
            }
            if wants("StorageClass") {
                xml.text("StorageClass", storage_class(&info.attributes));
            }
            if wants("ObjectSize") {
                xml.value("ObjectSize", info.size);
            }
        });
        let response = document.with(dto::GetObjectAttributesOutput {
            last_modified: Some(timestamp(info.last_modified_unix_ms)),
            version_id: version_text(info.shown_version.as_ref()),
            ..Default::default()
        });
        Ok(with_encryption(response, info.attributes.encryption.as_deref(), &headers))
    }
}

/// The names in `x-amz-object-attributes`, in one header or several.
fn wanted<'h>(given: impl Iterator<Item = &'h str>) -> S3Result<Vec<String>> {
    let names: Vec<String> = given.flat_map(|value| value.split(',')).map(|name| name.trim().to_owned()).collect();
    if names.iter().all(String::is_empty) {
        let text =
            "The x-amz-object-attributes header specifying the attributes to be retrieved is either missing or empty";
        return Err(invalid_request(text));
    }
    match names.iter().find(|name| !KNOWN.contains(&name.as_str())) {
        Some(odd) => Err(invalid_value("x-amz-object-attributes", odd, "Invalid attribute name specified.")),
        None => Ok(names),
    }
}

/// Writes the number of parts of a multipart object. If the object's checksum is composite, also writes one page of the
/// list of parts.
fn write_parts(xml: &mut Xml, info: &ObjectInfo, marker: i32, limit: usize) {
    xml.value("PartsCount", info.parts.len());
    let Some(whole) = info.checksums.first().filter(|whole| whole.composite) else { return };
    let behind: Vec<_> = info.parts.iter().filter(|part| i32::from(part.number) > marker).collect();
    let page = &behind[..behind.len().min(limit)];
    xml.value("IsTruncated", behind.len() > page.len());
    xml.value("MaxParts", limit);
    xml.value("PartNumberMarker", marker);
    xml.value("NextPartNumberMarker", page.last().map_or(0, |part| part.number));
    for part in page {
        let of_part = |value| Checksum { algorithm: whole.algorithm, value, composite: false };
        xml.element("Part", |xml| {
            xml.value("PartNumber", part.number);
            xml.value("Size", part.size);
            write_elements(xml, part.checksum.clone().map(of_part).as_slice(), 0);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_named_in_one_header_or_in_many() {
        assert_eq!(wanted(["ETag, Checksum", "ObjectSize"].into_iter()).unwrap(), ["ETag", "Checksum", "ObjectSize"]);
        for (bad, code) in [
            (vec![], "InvalidRequest"),
            (vec![""], "InvalidRequest"),
            (vec!["ETag,Size"], "InvalidArgument"),
            (vec!["etag"], "InvalidArgument"),
        ] {
            assert_eq!(wanted(bad.into_iter()).unwrap_err().code().as_str(), code);
        }
    }
}
