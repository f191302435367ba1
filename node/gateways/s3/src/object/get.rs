//! GetObject and HeadObject. Both take the same parameters, but HeadObject returns no body.

use std::ops::Range;
use std::sync::Arc;

use futures::TryStreamExt;
use http::Extensions;
use http::header::{EXPIRES, IF_MODIFIED_SINCE, IF_RANGE, IF_UNMODIFIED_SINCE, RANGE};
use http::{HeaderMap, HeaderValue, Uri};
use http_body::Frame;
use http_body_util::StreamBody;
use meridian_object::CONTENT_TYPE_DEFAULT;
use meridian_object::{ByteStream, Checksum, CustomerKey, GetOutcome, GetRequest, ObjectError, ObjectInfo};
use meridian_sigv4::form_decoded;
use s3s::dto;
use s3s::{Body, S3Error, S3ErrorCode, S3Request, S3Response, S3Result};

use crate::auth::authorized::checked_bucket;
use crate::auth::authorized::{failed, principal_of};
use crate::auth::kept::EDIT_HEADER;
use crate::object::ObjectGateway;
use crate::object::attributes::{expires, metadata};
use crate::object::lifecycle_rules::expiration_header;
use crate::object::locks::{legal_hold_status, mode_name};
use crate::object::put::checksum_type;
use crate::object::replication_status::replication_status;
use crate::object::restore::restore_header;
use crate::protocol::checksums::{Texts, add_headers, texts};
use crate::protocol::conditions::{ReadConditions, date_of, range_of};
use crate::protocol::context::context_of;
use crate::protocol::error_details::with_details;
use crate::protocol::errors::{error, invalid_request};
use crate::protocol::sse;
use crate::protocol::version_ids::{version_id, version_text};
use crate::protocol::wire_values::{etag, http_date, object_key, part_number, timestamp};

/// The query parameters with which a read may override headers of its response.
const OVERRIDES: [&str; 6] = [
    "response-cache-control",
    "response-content-disposition",
    "response-content-encoding",
    "response-content-language",
    "response-content-type",
    "response-expires",
];

/// Validates the parameters of a read, before the object is looked up.
///
/// # Errors
/// `InvalidRequest` for `partNumber` together with `Range`, and for a `response-*` parameter that is sent anonymously
/// or has an invalid value; `InvalidArgument` for a `response-*` parameter that is not in `OVERRIDES`.
fn check_read(uri: &Uri, headers: &HeaderMap, extensions: &Extensions) -> S3Result<()> {
    let pairs = uri.query().unwrap_or_default().split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    if headers.contains_key(RANGE) && pairs.clone().any(|(name, _)| name == "partNumber") {
        return Err(invalid_request("Cannot specify both Range header and partNumber query parameter"));
    }
    for (name, value) in pairs.filter(|(name, _)| name.starts_with("response-")) {
        if principal_of(extensions).is_err() {
            return Err(invalid_request(
                "Request specific response headers cannot be used for anonymous GET requests.",
            ));
        }
        if !OVERRIDES.contains(&name) {
            let text = format!(
                "{name} is not in the set of overridable response headers. Please refer to the S3 API \
                 documentation for a complete list of overridable response headers."
            );
            let refused = with_details(error(S3ErrorCode::InvalidArgument, text), [("ArgumentName", name)]);
            return Err(with_details(refused, [("ArgumentValue", &form_decoded(value).unwrap_or_default())]));
        }
        // s3s would respond 500 to a value that is not valid in a header.
        if form_decoded(value).is_none_or(|value| HeaderValue::from_bytes(value.as_bytes()).is_err()) {
            return Err(invalid_request(format!("invalid overridden header: {name}")));
        }
    }
    Ok(())
}

impl ObjectGateway {
    pub(crate) async fn on_get_object(
        &self,
        request: S3Request<dto::GetObjectInput>,
    ) -> S3Result<S3Response<dto::GetObjectOutput>> {
        check_read(&request.uri, &request.headers, &request.extensions)?;
        let S3Request { input, headers, extensions, .. } = request;
        let overridden = input.response_expires.is_some();
        let key = self.sse.of(&extensions).key_alone(&headers)?;
        let bucket =
            checked_bucket(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let version_named = input.version_id.is_some();
        let conditions = read_conditions(&headers, input.if_match, input.if_none_match)?;
        let get = GetRequest {
            bucket,
            key: object_key(&input.key)?,
            version: version_id(input.version_id.as_deref())?,
            range: range_of(&headers)?,
            part_number: input.part_number.map(part_number).transpose()?,
            preconditions: conditions.at(self.objects.now_unix_ms()),
        };
        let partial = get.range.is_some() || get.part_number.is_some();
        let outcome = self.get_in_range(get, key.as_ref(), headers.get(IF_RANGE)).await;
        let (outcome, in_range) =
            outcome.map_err(failed(&extensions)).map_err(|failure| naming_range(failure, &headers))?;
        let (mut info, range) = (outcome.info, outcome.range);
        let expiration = expiration(&extensions, version_named, &info);
        let replication_status = self.replication_status(&extensions, &info);
        conceal(&extensions, &mut info);
        let shown = requested_checksums(&info, &range, input.part_number, input.checksum_mode.as_ref());
        let mut response = S3Response::new(dto::GetObjectOutput {
            body: Some(outgoing(outcome.body)),
            expiration,
            replication_status,
            accept_ranges: Some("bytes".to_owned()),
            content_length: Some(length(&range)),
            content_range: content_range(partial && in_range, &range, info.size),
            content_type: Some(content_type(&info)),
            cache_control: info.attributes.cache_control.clone(),
            content_disposition: info.attributes.content_disposition.clone(),
            content_encoding: info.attributes.content_encoding.clone(),
            content_language: info.attributes.content_language.clone(),
            metadata: metadata(&info.attributes),
            e_tag: Some(etag(&info.etag)),
            last_modified: Some(timestamp(info.last_modified_unix_ms)),
            parts_count: parts_count(&info, input.part_number),
            tag_count: tag_count(&info),
            version_id: version_text(info.shown_version.as_ref()),
            website_redirect_location: info.attributes.website_redirect.clone(),
            restore: restore_header(info.attributes.storage_class.as_deref()),
            storage_class: info.attributes.storage_class.clone().map(dto::StorageClass::from),
            object_lock_mode: lock_mode(&info),
            object_lock_retain_until_date: info.attributes.retention.map(|it| timestamp(it.until_unix_ms)),
            object_lock_legal_hold_status: legal_hold_status(&info.attributes),
            checksum_type: checksum_type(&info.checksums).filter(|_| !shown.is_empty()),
            ..Default::default()
        });
        add_headers(&mut response.headers, shown);
        if let Some(expires) = expires(&info.attributes).filter(|_| !overridden) {
            response.headers.insert(EXPIRES, expires);
        }
        Ok(sse::with_encryption(response, info.attributes.encryption.as_deref(), &headers))
    }

    pub(crate) async fn on_head_object(
        &self,
        request: S3Request<dto::HeadObjectInput>,
    ) -> S3Result<S3Response<dto::HeadObjectOutput>> {
        check_read(&request.uri, &request.headers, &request.extensions)?;
        let S3Request { input, headers, extensions, .. } = request;
        let overridden = input.response_expires.is_some();
        let key = self.sse.of(&extensions).key_alone(&headers)?;
        let bucket =
            checked_bucket(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let version_named = input.version_id.is_some();
        let conditions = read_conditions(&headers, input.if_match, input.if_none_match)?;
        let head = GetRequest {
            bucket,
            key: object_key(&input.key)?,
            version: version_id(input.version_id.as_deref())?,
            range: range_of(&headers)?,
            part_number: input.part_number.map(part_number).transpose()?,
            preconditions: conditions.at(self.objects.now_unix_ms()),
        };
        let partial = head.range.is_some() || head.part_number.is_some();
        let edited = (headers.contains_key(EDIT_HEADER) && !version_named).then(|| head.bucket.clone());
        let outcome = self.objects.head_with_key(head, key.as_ref()).await.map_err(failed(&extensions))?;
        let keeps_chunks = match edited {
            Some(bucket) => self.objects.edits().keeps_chunks(&bucket, &outcome.info).await,
            None => false,
        };
        let (mut info, range) = (outcome.info, outcome.range);
        let expiration = expiration(&extensions, version_named, &info);
        let replication_status = self.replication_status(&extensions, &info);
        conceal(&extensions, &mut info);
        let shown = requested_checksums(&info, &range, input.part_number, input.checksum_mode.as_ref());
        let mut response = S3Response::new(dto::HeadObjectOutput {
            expiration,
            replication_status,
            accept_ranges: Some("bytes".to_owned()),
            content_length: Some(length(&range)),
            content_range: content_range(partial, &range, info.size),
            content_type: input.response_content_type.or_else(|| Some(content_type(&info))),
            cache_control: input.response_cache_control.or_else(|| info.attributes.cache_control.clone()),
            content_disposition: input
                .response_content_disposition
                .or_else(|| info.attributes.content_disposition.clone()),
            content_encoding: input.response_content_encoding.or_else(|| info.attributes.content_encoding.clone()),
            content_language: input.response_content_language.or_else(|| info.attributes.content_language.clone()),
            expires: input.response_expires,
            metadata: metadata(&info.attributes),
            e_tag: Some(etag(&info.etag)),
            last_modified: Some(timestamp(info.last_modified_unix_ms)),
            parts_count: parts_count(&info, input.part_number),
            version_id: version_text(info.shown_version.as_ref()),
            website_redirect_location: info.attributes.website_redirect.clone(),
            restore: restore_header(info.attributes.storage_class.as_deref()),
            storage_class: info.attributes.storage_class.clone().map(dto::StorageClass::from),
            object_lock_mode: lock_mode(&info),
            object_lock_retain_until_date: info.attributes.retention.map(|it| timestamp(it.until_unix_ms)),
            object_lock_legal_hold_status: legal_hold_status(&info.attributes),
            checksum_type: checksum_type(&info.checksums).filter(|_| !shown.is_empty()),
            ..Default::default()
        });
        add_headers(&mut response.headers, shown);
        if keeps_chunks {
            response.headers.insert(EDIT_HEADER, HeaderValue::from_static("keeps"));
        }
        if info.written_class != info.attributes.storage_class
            && let Ok(class) = info.written_class.as_deref().unwrap_or(meridian_object::STANDARD_CLASS).parse()
        {
            response.headers.insert("x-meridian-written-class", class);
        }
        if let Some(count) = tag_count(&info) {
            // The HEAD output of s3s has no field for the tag count, so the header is set directly.
            response.headers.insert("x-amz-tagging-count", HeaderValue::from(count));
        }
        if let Some(expires) = expires(&info.attributes).filter(|_| !overridden) {
            response.headers.insert(EXPIRES, expires);
        }
        Ok(sse::with_encryption(response, info.attributes.encryption.as_deref(), &headers))
    }
}

impl ObjectGateway {
    /// Reads the requested range, or the whole object if `If-Range` does not match (RFC 9110 §13.1.5). Also returns
    /// whether the range was applied.
    async fn get_in_range(
        &self,
        get: GetRequest,
        key: Option<&CustomerKey>,
        if_range: Option<&HeaderValue>,
    ) -> Result<(GetOutcome, bool), ObjectError> {
        let Some(if_range) = if_range.filter(|_| get.range.is_some()) else {
            return Ok((self.objects.get_with_key(get, key).await?, true));
        };
        let whole = GetRequest { range: None, ..get.clone() };
        let past_its_end = match self.objects.get_with_key(get, key).await {
            Ok(found) if is_same(&found.info, if_range) => return Ok((found, true)),
            Ok(other) => {
                // Free the memory of this range before reading the whole object.
                drop(other);
                None
            }
            Err(failure @ ObjectError::InvalidRange { .. }) => Some(failure),
            Err(failure) => return Err(failure),
        };
        let found = self.objects.get_with_key(whole, key).await?;
        match past_its_end {
            Some(failure) if is_same(&found.info, if_range) => Err(failure),
            _ => Ok((found, false)),
        }
    }
}

fn read_conditions(
    headers: &HeaderMap,
    if_match: Option<dto::ETagCondition>,
    if_none_match: Option<dto::ETagCondition>,
) -> S3Result<ReadConditions> {
    let (if_modified_since, if_unmodified_since) =
        (date_of(headers, &IF_MODIFIED_SINCE)?, date_of(headers, &IF_UNMODIFIED_SINCE)?);
    Ok(ReadConditions { if_match, if_none_match, if_modified_since, if_unmodified_since })
}

/// Whether an `If-Range`, which is an ETag or a date, matches this object.
fn is_same(info: &ObjectInfo, if_range: &HeaderValue) -> bool {
    let text = if_range.to_str().unwrap_or_default();
    text == format!("\"{}\"", info.etag) || text == http_date(info.last_modified_unix_ms)
}

/// Adds the requested range to an `InvalidRange` error.
fn naming_range(failure: S3Error, headers: &HeaderMap) -> S3Error {
    match headers.get(RANGE).and_then(|range| range.to_str().ok()) {
        Some(range) if *failure.code() == S3ErrorCode::InvalidRange => {
            with_details(failure, [("RangeRequested", range)])
        }
        _ => failure,
    }
}

impl ObjectGateway {
    fn replication_status(&self, extensions: &Extensions, info: &ObjectInfo) -> Option<dto::ReplicationStatus> {
        let bucket = context_of(extensions).and_then(|context| context.granted.bucket());
        replication_status(&self.objects, self.durable_everywhere.as_ref(), bucket.map(Arc::as_ref), info)
    }
}

/// The `x-amz-expiration` header. It is omitted if the request names a version, because such a read does not determine
/// whether that version is the current one.
fn expiration(extensions: &Extensions, version_named: bool, info: &ObjectInfo) -> Option<String> {
    let bucket = context_of(extensions).and_then(|context| context.granted.bucket()).filter(|_| !version_named);
    expiration_header(bucket.map(Arc::as_ref), info)
}

fn conceal(extensions: &Extensions, info: &mut ObjectInfo) {
    if let Some(context) = context_of(extensions) {
        context.granted.conceal(&mut info.attributes);
    }
}

fn lock_mode(info: &ObjectInfo) -> Option<dto::ObjectLockMode> {
    info.attributes.retention.map(|retention| dto::ObjectLockMode::from_static(mode_name(retention.mode)))
}

/// Wraps a stream as a body for s3s. s3s requires `Sync`, so the wrapper contains a mutex, which is never contended.
pub(crate) fn outgoing(body: ByteStream) -> dto::StreamingBlob {
    Body::http_body_unsync(StreamBody::new(body.map_ok(Frame::data))).into()
}

fn length(range: &Range<u64>) -> i64 {
    i64::try_from(range.end - range.start).unwrap_or(i64::MAX)
}

/// The `Content-Range` header for a read of a range or a part. The header is omitted if the part is empty.
fn content_range(partial: bool, range: &Range<u64>, size: u64) -> Option<String> {
    (partial && range.start < range.end).then(|| format!("bytes {}-{}/{size}", range.start, range.end - 1))
}

fn content_type(info: &ObjectInfo) -> String {
    info.attributes.content_type.clone().unwrap_or_else(|| CONTENT_TYPE_DEFAULT.to_owned())
}

fn parts_count(info: &ObjectInfo, part_number: Option<i32>) -> Option<i32> {
    let count = i32::try_from(info.parts.len()).unwrap_or(i32::MAX);
    (part_number.is_some() && count > 0).then_some(count)
}

fn tag_count(info: &ObjectInfo) -> Option<i32> {
    i32::try_from(info.attributes.tags.len()).ok().filter(|count| *count > 0)
}

/// Returns the checksum for the response, if the client requests a checksum. A read of the whole object gets the
/// object's checksum, and a read of one part gets that part's checksum. As in S3, a part's checksum is returned only if
/// the object's checksum is composite, or if the object has only one part.
pub(crate) fn requested_checksums(
    info: &ObjectInfo,
    range: &Range<u64>,
    part_number: Option<i32>,
    mode: Option<&dto::ChecksumMode>,
) -> Texts {
    let is_requested = mode.is_some_and(|mode| mode.as_str().eq_ignore_ascii_case(dto::ChecksumMode::ENABLED));
    if !is_requested {
        return Texts::new();
    }
    let part = info.parts.iter().find(|part| part_number == Some(i32::from(part.number)));
    if let Some((part, whole)) = part.zip(info.checksums.first()) {
        let value = part.checksum.clone().filter(|_| whole.composite || info.parts.len() == 1);
        let checksum = value.map(|value| Checksum { algorithm: whole.algorithm, value, composite: false });
        return texts(checksum.as_slice(), 0);
    }
    if *range != (0..info.size) {
        return Texts::new();
    }
    texts(&info.checksums, info.parts.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_object::{Attributes, ChecksumAlgorithm, PartSize, VersionId};
    use meridian_types::{DatacenterId, Stamp, Timestamp};

    fn info(size: u64, parts: usize, composite: bool) -> ObjectInfo {
        ObjectInfo {
            written_class: None,
            key: "k".parse().unwrap(),
            size,
            etag: "e".to_owned(),
            attributes: Attributes::default(),
            stamp: Stamp::new(Timestamp::ZERO, DatacenterId::new(1).unwrap()),
            version: VersionId::Null,
            shown_version: None,
            last_modified_unix_ms: 0,
            parts: (0..parts)
                .map(|part| PartSize { number: part as u16 + 1, size: 1, checksum: Some(vec![1; 4]) })
                .collect(),
            checksums: vec![Checksum { algorithm: ChecksumAlgorithm::Crc32, value: vec![0; 4], composite }],
        }
    }

    #[test]
    fn content_range_is_set_only_for_a_non_empty_partial_read() {
        assert_eq!(content_range(true, &(2..5), 10).as_deref(), Some("bytes 2-4/10"));
        assert_eq!(content_range(false, &(0..10), 10), None);
        assert_eq!(content_range(true, &(0..0), 0), None);
        assert_eq!(length(&(2..5)), 3);
    }

    #[test]
    fn requested_checksums_of_whole_objects_are_in_the_response() {
        let enabled = dto::ChecksumMode::from_static(dto::ChecksumMode::ENABLED);
        let first = |shown: Texts| shown.into_iter().next().map(|(_, text)| text);
        let shown = |info: &ObjectInfo, range, mode| first(requested_checksums(info, &range, None, mode));
        let of_part = |info: &ObjectInfo, part| first(requested_checksums(info, &(0..1), Some(part), Some(&enabled)));
        assert_eq!(of_part(&info(3, 3, true), 1).as_deref(), Some("AQEBAQ=="));
        assert_eq!(of_part(&info(1, 1, false), 1).as_deref(), Some("AQEBAQ=="));
        assert_eq!(of_part(&info(3, 3, false), 1), None);
        assert_eq!(shown(&info(3, 0, false), 0..3, Some(&enabled)).as_deref(), Some("AAAAAA=="));
        assert_eq!(shown(&info(3, 3, true), 0..3, Some(&enabled)).as_deref(), Some("AAAAAA==-3"));
        assert_eq!(shown(&info(3, 0, false), 0..2, Some(&enabled)), None);
        assert_eq!(shown(&info(3, 0, false), 0..3, None), None);
    }

    #[test]
    fn the_number_of_parts_is_returned_only_when_a_part_is_requested() {
        assert_eq!(parts_count(&info(3, 3, true), Some(1)), Some(3));
        assert_eq!(parts_count(&info(3, 3, true), None), None);
        assert_eq!(parts_count(&info(3, 0, true), Some(1)), None);
    }
}
