//! The operations of a multipart upload: CreateMultipartUpload, UploadPart, UploadPartCopy, CompleteMultipartUpload and
//! AbortMultipartUpload.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/userguide/mpuoverview.html>

use http::header::HOST;
use http::{Extensions, HeaderMap, Uri};
use meridian_object::{
    ChecksumAlgorithm, ChosenPart, CompleteRequest, CopyPartRequest, CreateUploadRequest, ListPartsRequest,
    ObjectError, PutPartRequest,
};
use meridian_types::limits::PART_NUMBER_MAX;
use s3s::dto;
use s3s::xml::{DeError, DeResult, Deserializer};
use s3s::{S3Error, S3ErrorCode, S3Request, S3Response, S3Result};

use crate::auth::authorized::checked_bucket;
use crate::auth::authorized::{failed, principal_of};
use crate::auth::kept::{EDIT_HEADER, with_kept};
use crate::object::ObjectGateway;
use crate::object::attributes::AttributeHeaders;
use crate::object::copy::source_failure;
use crate::object::lifecycle_rules::abort_of;
use crate::object::put::{body_length, type_of};
use crate::protocol::checksums::{
    ALGORITHMS, add_headers, is_composite, name, of_part, of_whole_object, promised, texts, type_name, upload_checksum,
    verified, write_elements,
};
use crate::protocol::conditions::{ReadConditions, copy_range, unquoted, write_condition};
use crate::protocol::context::{context_of, set_working};
use crate::protocol::document_xml::skip;
use crate::protocol::error_details::with_details;
use crate::protocol::errors::{
    error, invalid_argument, invalid_request, invalid_value, malformed_xml, not_implemented,
};
use crate::protocol::sse::with_encryption;
use crate::protocol::version_ids::{source_version, written_version};
use crate::protocol::wire_values::{etag, object_key, part_number, timestamp, upload_id, url_encode};
use crate::protocol::xml::Document;
use crate::protocol::xml_body::content_md5;

impl ObjectGateway {
    pub(crate) async fn on_create_multipart_upload(
        &self,
        request: S3Request<dto::CreateMultipartUploadInput>,
    ) -> S3Result<S3Response<dto::CreateMultipartUploadOutput>> {
        let S3Request { input, headers, extensions, .. } = request;
        if principal_of(&extensions).is_err() {
            let text = "Anonymous users cannot initiate multipart uploads.  Please authenticate.";
            return Err(error(S3ErrorCode::AccessDenied, text));
        }
        let encryption = self.sse.of(&extensions).requested_encryption(&headers)?;
        let algorithm = input.checksum_algorithm.as_ref().map(|algorithm| algorithm.as_str());
        let checksum = upload_checksum(algorithm, input.checksum_type.as_ref().map(|kind| kind.as_str()))?;
        let bucket =
            checked_bucket(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let attributes = AttributeHeaders::of(&headers, input.metadata)?;
        let key = object_key(&input.key)?;
        let attributes = self.with_access(&extensions, &headers, attributes.into_attributes()?).await?;
        let (attributes, encryption) = with_kept(&extensions, attributes, encryption)?;
        let create = CreateUploadRequest { bucket, key, attributes, checksum };
        let may_read = context_of(&extensions).is_some_and(|context| context.granted.kept().is_some());
        let is_for_edit = may_read && headers.contains_key(EDIT_HEADER);
        let outcome = self
            .objects
            .uploads()
            .create_upload_for(create, encryption, is_for_edit)
            .await
            .map_err(failed(&extensions))?;
        let row = context_of(&extensions).and_then(|context| context.granted.bucket());
        let abort = row.and_then(|row| abort_of(row, &input.key, outcome.initiated.unix_ms()));
        let output = dto::CreateMultipartUploadOutput {
            abort_date: abort.as_ref().map(|(at, _)| timestamp(*at)),
            abort_rule_id: abort.map(|(_, id)| id),
            bucket: Some(input.bucket),
            key: Some(input.key),
            upload_id: Some(outcome.upload.to_string()),
            checksum_algorithm: checksum.map(|it| dto::ChecksumAlgorithm::from_static(name(it.algorithm))),
            checksum_type: checksum.map(|checksum| type_of(checksum.composite)),
            ..Default::default()
        };
        let response = Document::of("InitiateMultipartUploadResult", &output).with(output);
        Ok(with_encryption(response, outcome.encryption.as_deref(), &headers))
    }

    pub(crate) async fn on_upload_part(
        &self,
        request: S3Request<dto::UploadPartInput>,
    ) -> S3Result<S3Response<dto::UploadPartOutput>> {
        let S3Request { input, headers, extensions, .. } = request;
        // The only encryption parameter of UploadPart is the customer's key (SSE-C). CreateMultipartUpload has set all
        // other encryption parameters.
        let customer = self.sse.of(&extensions).key_alone(&headers)?;
        let bucket =
            checked_bucket(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let length = body_length(input.content_length, &headers, input.body.as_ref())?;
        let body = verified(input.body, promised(&headers)?, context_of(&extensions).cloned());
        let put = PutPartRequest {
            bucket,
            key: object_key(&input.key)?,
            number: part_number(input.part_number)?,
            upload: upload_id(&input.upload_id)?,
            body: body.stream,
            length,
            content_md5: input.content_md5.as_deref().map(content_md5).transpose()?,
            finish: body.finish,
        };
        let outcome =
            self.objects.uploads().put_part_with_key(put, customer.as_ref()).await.map_err(failed(&extensions))?;
        let e_tag = Some(etag(&outcome.etag));
        let mut response = S3Response::new(dto::UploadPartOutput { e_tag, ..Default::default() });
        add_headers(&mut response.headers, texts(&outcome.checksums, 0));
        Ok(with_encryption(response, outcome.encryption.as_deref(), &headers))
    }

    pub(crate) async fn on_upload_part_copy(
        &self,
        request: S3Request<dto::UploadPartCopyInput>,
    ) -> S3Result<S3Response<dto::UploadPartCopyOutput>> {
        let S3Request { input, headers, extensions, .. } = request;
        let (source_key, customer) =
            (self.sse.of(&extensions).source_key(&headers)?, self.sse.of(&extensions).key_alone(&headers)?);
        let bucket =
            checked_bucket(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let conditions = ReadConditions {
            if_match: input.copy_source_if_match,
            if_none_match: input.copy_source_if_none_match,
            if_modified_since: input.copy_source_if_modified_since,
            if_unmodified_since: input.copy_source_if_unmodified_since,
        };
        let expected_owner = input.expected_source_bucket_owner.as_deref();
        let copy = CopyPartRequest {
            source: self.copy_source(&extensions, &input.copy_source, conditions, expected_owner).await?,
            range: input.copy_source_range.as_deref().map(copy_range).transpose()?,
            bucket,
            key: object_key(&input.key)?,
            number: part_number(input.part_number)?,
            upload: upload_id(&input.upload_id)?,
        };
        let first = if let Some(meridian_object::RangeSpec::FromTo(first, _)) = copy.range { first } else { 0 };
        set_working(&extensions);
        let copied = self.objects.uploads().copy_part_with_keys(copy, source_key.as_ref(), customer.as_ref()).await;
        let (outcome, source) = copied.map_err(|failure| match failure {
            ObjectError::InvalidRange { size } if first > size => {
                invalid_request("The specified copy range is invalid for the source object size")
            }
            ObjectError::InvalidRange { size } => {
                let text = format!("Range specified is not valid for source object of size: {size}");
                invalid_argument("x-amz-copy-source-range", &text)
            }
            failure => source_failure(&extensions)(failure),
        })?;
        let result = Document::new("CopyPartResult", |xml| {
            xml.text("ETag", &format!("\"{}\"", outcome.etag));
            xml.time("LastModified", outcome.stored.unix_ms());
            write_elements(xml, &outcome.checksums, 0);
        });
        let copy_source_version_id = source_version(source.shown_version.as_ref());
        let response = result.with(dto::UploadPartCopyOutput { copy_source_version_id, ..Default::default() });
        Ok(with_encryption(response, outcome.encryption.as_deref(), &headers))
    }

    pub(crate) async fn on_complete_multipart_upload(
        &self,
        request: S3Request<dto::CompleteMultipartUploadInput>,
    ) -> S3Result<S3Response<dto::CompleteMultipartUploadOutput>> {
        let S3Request { input, headers, extensions, uri, .. } = request;
        let document = context_of(&extensions).and_then(|context| context.body.xml());
        let parts = document.map(|document| listed_parts(document)).transpose().map_err(|_| malformed_xml())?;
        let bucket =
            checked_bucket(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let complete = CompleteRequest {
            bucket,
            key: object_key(&input.key)?,
            upload: upload_id(&input.upload_id)?,
            parts: choices(parts.ok_or_else(|| invalid_request("You must specify at least one part"))?)?,
            condition: write_condition(input.if_match, input.if_none_match)?,
            checksums: of_whole_object(&headers)?,
            composite: input.checksum_type.as_ref().map(|kind| is_composite(kind.as_str())).transpose()?,
            size: input.mpu_object_size.map(announced_size).transpose()?,
        };
        let count = complete.parts.len();
        let is_secure = context_of(&extensions).is_some_and(|context| context.secure);
        let sent = complete.clone();
        set_working(&extensions);
        let outcome = match self.objects.uploads().complete_upload(complete).await {
            Ok(outcome) => outcome,
            Err(failure) => return Err(self.refused_parts(failure, sent, &extensions).await),
        };
        let document = Document::new("CompleteMultipartUploadResult", |xml| {
            xml.text("Location", &location(is_secure, &headers, &uri, &input.bucket, &input.key));
            xml.text("Bucket", &input.bucket);
            xml.text("Key", &input.key);
            xml.text("ETag", &format!("\"{}\"", outcome.etag));
            xml.optional("ChecksumType", type_name(&outcome.checksums));
            write_elements(xml, &outcome.checksums, count);
        });
        let response = document.with(dto::CompleteMultipartUploadOutput {
            expiration: self.expiration_of_new(&extensions, &input.key).await,
            version_id: written_version(outcome.version),
            ..Default::default()
        });
        Ok(with_encryption(response, outcome.encryption.as_deref(), &headers))
    }

    pub(crate) async fn on_abort_multipart_upload(
        &self,
        request: S3Request<dto::AbortMultipartUploadInput>,
    ) -> S3Result<S3Response<dto::AbortMultipartUploadOutput>> {
        let S3Request { input, extensions, .. } = request;
        if input.if_match_initiated_time.is_some() {
            return Err(not_implemented("An abort that depends on time"));
        }
        let bucket =
            checked_bucket(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let (key, upload) = (object_key(&input.key)?, upload_id(&input.upload_id)?);
        self.objects.uploads().abort_upload(&bucket, &key, upload).await.map_err(failed(&extensions))?;
        Ok(S3Response::new(dto::AbortMultipartUploadOutput::default()))
    }

    /// The error of a failed CompleteMultipartUpload, with S3's details about the part that caused it.
    async fn refused_parts(&self, failure: ObjectError, sent: CompleteRequest, extensions: &Extensions) -> S3Error {
        let CompleteRequest { bucket, key, upload, parts, .. } = sent;
        let upload_id = upload.to_string();
        let etag = |number| parts.iter().find(|part| part.number == number).map_or("", |part| part.etag.as_str());
        match failure {
            ObjectError::InvalidPartOrder => with_details(failed(extensions)(failure), [("UploadId", &upload_id)]),
            ObjectError::InvalidPart(number) => {
                with_details(failed(extensions)(failure), [("UploadId", &upload_id), ("ETag", etag(number))])
            }
            ObjectError::EntityTooSmall(number) => {
                let list = ListPartsRequest { bucket, key, upload, after: number.saturating_sub(1), limit: 1 };
                let size =
                    self.objects.uploads().list_parts(list).await.ok().and_then(|page| Some(page.parts.first()?.size));
                let size = size.map_or_else(String::new, |size| size.to_string());
                with_details(failed(extensions)(failure), [("ProposedSize", &size), ("ETag", etag(number))])
            }
            failure => failed(extensions)(failure),
        }
    }
}

/// A part that is listed in the body of a CompleteMultipartUpload request.
#[derive(Debug, Clone, Default)]
struct ListedPart {
    number: Option<i32>,
    etag: Option<dto::ETag>,
    checksums: Vec<(ChecksumAlgorithm, String)>,
}

/// Parses the list of parts in the body of a CompleteMultipartUpload request. The body is parsed here, because s3s
/// fails on checksum algorithms that it does not know.
fn listed_parts(document: &[u8]) -> DeResult<Vec<ListedPart>> {
    let mut parts = Vec::new();
    let mut xml = Deserializer::new(document);
    xml.named_element("CompleteMultipartUpload", |xml| {
        xml.for_each_element(|xml, element| {
            if element != b"Part" {
                return skip(xml);
            }
            let mut part = ListedPart::default();
            xml.for_each_element(|xml, element| {
                let is_repeated = match element {
                    b"PartNumber" => part.number.replace(xml.content()?).is_some(),
                    b"ETag" => part.etag.replace(xml.content()?).is_some(),
                    element => {
                        let is_named = |algorithm: &ChecksumAlgorithm| {
                            element.strip_prefix(b"Checksum") == Some(name(*algorithm).as_bytes())
                        };
                        let algorithm = ALGORITHMS.into_iter().find(is_named).ok_or(DeError::UnexpectedTagName)?;
                        part.checksums.push((algorithm, xml.content()?));
                        false
                    }
                };
                if is_repeated { Err(DeError::DuplicateField) } else { Ok(()) }
            })?;
            parts.push(part);
            Ok(())
        })
    })?;
    xml.expect_eof()?;
    Ok(parts)
}

/// Validates the listed parts, and converts them to the parts from which the object is assembled.
///
/// # Errors
/// `MalformedXML` for no parts or too many, and for a part without a number or ETag.
fn choices(parts: Vec<ListedPart>) -> S3Result<Vec<ChosenPart>> {
    if parts.is_empty() || parts.len() > usize::from(PART_NUMBER_MAX) {
        let text = "You must specify between 1 and 10000 parts.";
        return Err(error(S3ErrorCode::MalformedXML, text));
    }
    let mut choices = Vec::with_capacity(parts.len());
    for part in parts {
        let number = part.number.ok_or_else(malformed_xml)?;
        if number < 1 {
            return Err(invalid_value("PartNumber", &number.to_string(), "PartNumber must be >= 1"));
        }
        let number = part_number(number)?;
        let checksum = of_part(&part.checksums)?;
        choices.push(ChosenPart { number, etag: unquoted(&part.etag.ok_or_else(malformed_xml)?), checksum });
    }
    Ok(choices)
}

/// Validates `x-amz-mp-object-size`, the size that the client expects the completed object to have.
fn announced_size(size: i64) -> S3Result<u64> {
    let negative = |_| invalid_request(format!("Value for x-amz-mp-object-size header is less than zero: '{size}'"));
    u64::try_from(size).map_err(negative)
}

/// The object's URL, with the same scheme, host and addressing style (path or virtual host) as the client's request.
pub(crate) fn location(is_secure: bool, headers: &HeaderMap, uri: &Uri, bucket: &str, key: &str) -> String {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    let host = host.or_else(|| uri.authority().map(|authority| authority.as_str())).unwrap_or_default();
    let in_host = host.strip_prefix(bucket).is_some_and(|rest| rest.starts_with('.'));
    let bucket = if in_host { String::new() } else { format!("{bucket}/") };
    let scheme = if is_secure { "https" } else { "http" };
    format!("{scheme}://{host}/{bucket}{}", url_encode(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(number: Option<i32>, tag: Option<&str>) -> ListedPart {
        let etag = tag.map(|tag| dto::ETag::Strong(tag.to_owned()));
        ListedPart { number, etag, checksums: Vec::new() }
    }

    #[test]
    fn every_checksum_of_a_part_is_read() {
        let document = |part: &str| {
            format!(
                "<?xml version=\"1.0\"?>\n<CompleteMultipartUpload xmlns=\"x\">\n <Part>{part}</Part>\n\
                 </CompleteMultipartUpload>"
            )
        };
        let part =
            "<ETag>&quot;a&quot;</ETag> <PartNumber>1</PartNumber> <ChecksumXXHASH3>ctyxi2ehff8=</ChecksumXXHASH3>";
        let chosen = choices(listed_parts(document(part).as_bytes()).unwrap()).unwrap();
        let checksum = chosen[0].checksum.clone().unwrap();
        assert_eq!((chosen[0].number, chosen[0].etag.as_str()), (1, "a"));
        assert_eq!((checksum.algorithm, checksum.value.len()), (ChecksumAlgorithm::Xxhash3, 8));
        for bad in ["<ChecksumMD4>a</ChecksumMD4>", "<PartNumber>1</PartNumber><PartNumber>2</PartNumber>", "<ETag>a"] {
            assert!(listed_parts(document(bad).as_bytes()).is_err(), "{bad}");
        }
        assert!(listed_parts(b"<Other/>").is_err() && listed_parts(b"").is_err());
    }

    #[test]
    fn parts_need_number_and_etag() {
        let good = choices(vec![part(Some(1), Some("a")), part(Some(10_000), Some("b"))]).unwrap();
        assert_eq!(good[1], ChosenPart { number: 10_000, etag: "b".to_owned(), checksum: None });
        for (parts, code) in [
            (vec![], "MalformedXML"),
            (vec![part(Some(1), Some("a")); 10_001], "MalformedXML"),
            (vec![part(None, Some("a"))], "MalformedXML"),
            (vec![part(Some(1), None)], "MalformedXML"),
            (vec![part(Some(0), Some("a"))], "InvalidArgument"),
        ] {
            assert_eq!(choices(parts).unwrap_err().code().as_str(), code);
        }
    }

    #[test]
    fn a_location_is_a_url() {
        let headers: HeaderMap = [(HOST, "localhost:9000".parse().unwrap())].into_iter().collect();
        let location = |is_secure| location(is_secure, &headers, &Uri::from_static("/b/k"), "b", "a b/é");
        assert_eq!(location(false), "http://localhost:9000/b/a%20b/%C3%A9");
        assert!(location(true).starts_with("https://localhost:9000/"));
    }
}
