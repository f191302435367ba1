//! PutObject.

use std::sync::Arc;

use http::{Extensions, HeaderMap, HeaderName};
use meridian_object::{Attributes, BucketRow, PutRequest, RequestedEncryption};
use s3s::dto;
use s3s::stream::ByteStream;
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result};

use crate::auth::authorized::checked_bucket;
use crate::auth::authorized::failed;
use crate::auth::kept::{EDIT_HEADER, with_kept};
use crate::object::ObjectGateway;
use crate::object::attributes::AttributeHeaders;
use crate::object::edit::requested_change;
use crate::object::lifecycle_rules::expiration_of;
use crate::protocol::checksums::{add_headers, kind_name, promised, texts, verified, with_default};
use crate::protocol::conditions::write_condition;
use crate::protocol::context::context_of;
use crate::protocol::errors::{error, invalid_argument, invalid_request};
use crate::protocol::sse::with_encryption;
use crate::protocol::version_ids::written_version;
use crate::protocol::wire_values::{etag, object_key};
use crate::protocol::xml_body::content_md5;

/// The length of an `aws-chunked` body without its frames.
pub(crate) const DECODED_LENGTH: HeaderName = HeaderName::from_static("x-amz-decoded-content-length");

/// The generation in which a virtual disk is written.
pub(crate) const GENERATION_HEADER: &str = "x-meridian-generation";

/// The parameters of a PutObject, parsed from the request's URI and headers.
struct PutParameters {
    put: PutRequest,
    encryption: RequestedEncryption,
    headers: HeaderMap,
    extensions: Extensions,
}

impl ObjectGateway {
    pub(crate) async fn on_put_object(
        &self,
        request: S3Request<dto::PutObjectInput>,
    ) -> S3Result<S3Response<dto::PutObjectOutput>> {
        let PutParameters { put, encryption, headers, extensions } = self.put_parameters(request).await?;
        let (key, tags) = (put.key.clone(), put.attributes.tags.clone());
        let change = requested_change(&headers)?;
        let is_edit = change.is_some();
        let outcome = match change {
            None => self.objects.put_with_key(put, encryption).await.map_err(failed(&extensions))?,
            Some(change) => Box::pin(self.edit_object(put, change, &headers, &extensions)).await?,
        };
        let expiration = context_of(&extensions)
            .and_then(|context| context.granted.bucket())
            .and_then(|row| expiration_of(row, key.as_str(), outcome.size, &tags, outcome.stamp.timestamp.unix_ms()));
        let mut response = S3Response::new(dto::PutObjectOutput {
            expiration,
            e_tag: Some(etag(&outcome.etag)),
            version_id: written_version(outcome.version),
            checksum_type: checksum_type(&outcome.checksums).filter(|_| !is_edit),
            size: i64::try_from(outcome.size).ok().filter(|_| is_edit),
            ..Default::default()
        });
        add_headers(&mut response.headers, texts(&outcome.checksums, 0));
        Ok(with_encryption(response, outcome.encryption.as_deref(), &headers))
    }

    /// Parses and validates the parameters of a request. No byte of the body is read yet.
    async fn put_parameters(
        &self,
        S3Request { input, headers, extensions, .. }: S3Request<dto::PutObjectInput>,
    ) -> S3Result<PutParameters> {
        note_generation(&headers, &extensions)?;
        let encryption = self.sse.of(&extensions).requested_encryption(&headers)?;
        let bucket =
            checked_bucket(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let key = object_key(&input.key)?;
        let attributes = AttributeHeaders::of(&headers, input.metadata)?;
        let attributes = self.with_access(&extensions, &headers, attributes.into_attributes()?).await?;
        let (attributes, encryption) = with_kept(&extensions, attributes, encryption)?;
        let promised = promised(&headers)?;
        // An edit takes the place of a multipart upload, which needs no digest either.
        let has_digest = promised.is_some() || input.content_md5.is_some() || headers.contains_key(EDIT_HEADER);
        if !has_digest && is_locked(&attributes, context_of(&extensions).and_then(|context| context.granted.bucket())) {
            let text = "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with \
                        Object Lock parameters";
            // A locked object can't be replaced later, so a digest is required to detect corruption in transit.
            return Err(invalid_request(text));
        }
        let length = body_length(input.content_length, &headers, input.body.as_ref())?;
        let body = with_default(verified(input.body, promised, context_of(&extensions).cloned()));
        let put = PutRequest {
            bucket,
            key,
            attributes,
            body: body.stream,
            length,
            content_md5: input.content_md5.as_deref().map(content_md5).transpose()?,
            condition: write_condition(input.if_match, input.if_none_match)?,
            finish: body.finish,
        };
        Ok(PutParameters { put, encryption, headers, extensions })
    }
}

/// Passes the generation of a request to the object layer. An operation that does not call this can't change a disk.
pub(crate) fn note_generation(headers: &HeaderMap, extensions: &Extensions) -> S3Result<()> {
    if let Some(value) = headers.get(GENERATION_HEADER)
        && let Some(context) = context_of(extensions)
    {
        let generation = value.to_str().ok().and_then(|text| text.parse::<u64>().ok());
        context
            .trace()
            .note_generation(generation.ok_or_else(|| invalid_argument(GENERATION_HEADER, "must be a number"))?);
    }
    Ok(())
}

/// Whether the new object gets an object lock, either from the request's headers or from the bucket's default
/// retention.
fn is_locked(attributes: &Attributes, bucket: Option<&Arc<BucketRow>>) -> bool {
    let by_default = bucket.and_then(|row| row.settings.object_lock).is_some_and(|lock| lock.default.is_some());
    by_default || attributes.retention.is_some() || attributes.legal_hold.is_some()
}

/// The announced length of an upload, not counting `aws-chunked` frames. `None` if the length is unknown, which is
/// possible with HTTP chunked transfer and with HTTP/2.
///
/// # Errors
/// `MissingContentLength` (411) if there is neither a length nor a body.
pub(crate) fn body_length(
    content_length: Option<i64>,
    headers: &HeaderMap,
    body: Option<&dto::StreamingBlob>,
) -> S3Result<Option<u64>> {
    if let Some(decoded) = headers.get(DECODED_LENGTH) {
        let length = decoded.to_str().ok().and_then(|text| text.parse().ok());
        let length = length.ok_or_else(|| invalid_argument(DECODED_LENGTH.as_str(), "must be a number of bytes"));
        return length.map(Some);
    }
    let negative = |_| invalid_argument("Content-Length", "must not be negative");
    match content_length {
        Some(length) => u64::try_from(length).map(Some).map_err(negative),
        None if body.is_some_and(|body| body.remaining_length().exact() != Some(0)) => Ok(None),
        None => Err(error(S3ErrorCode::MissingContentLength, "You must provide the Content-Length HTTP header.")),
    }
}

pub(crate) fn checksum_type(checksums: &[meridian_object::Checksum]) -> Option<dto::ChecksumType> {
    checksums.first().map(|first| type_of(first.composite))
}

/// The checksum type: composite (computed from the parts' checksums) or full object.
pub(crate) fn type_of(composite: bool) -> dto::ChecksumType {
    dto::ChecksumType::from_static(kind_name(composite))
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderValue;
    use meridian_object::{Checksum, ChecksumAlgorithm};

    #[test]
    fn the_length_is_that_of_the_decoded_body() {
        let mut headers = HeaderMap::new();
        let nothing = dto::StreamingBlob::from(s3s::Body::empty());
        let unknown = dto::StreamingBlob::wrap(futures::stream::pending::<Result<bytes::Bytes, std::io::Error>>());
        assert_eq!(body_length(Some(5), &headers, None).unwrap(), Some(5));
        assert_eq!(body_length(None, &headers, Some(&unknown)).unwrap(), None);
        for body in [None, Some(&nothing)] {
            assert_eq!(body_length(None, &headers, body).unwrap_err().status_code().unwrap().as_u16(), 411);
        }
        assert!(body_length(Some(-1), &headers, None).is_err());
        headers.insert("x-amz-decoded-content-length", HeaderValue::from_static("7"));
        assert_eq!(body_length(None, &headers, None).unwrap(), Some(7));
        headers.insert("x-amz-decoded-content-length", HeaderValue::from_static("-7"));
        assert!(body_length(Some(5), &headers, None).is_err());
    }

    #[test]
    fn the_checksum_type_is_full_object_or_composite() {
        let checksum = Checksum { algorithm: ChecksumAlgorithm::Crc64Nvme, value: vec![0; 8], composite: false };
        assert_eq!(checksum_type(std::slice::from_ref(&checksum)).unwrap().as_str(), "FULL_OBJECT");
        let composite = Checksum { composite: true, ..checksum };
        assert_eq!(checksum_type(&[composite]).unwrap().as_str(), "COMPOSITE");
        assert_eq!(checksum_type(&[]), None);
    }
}
