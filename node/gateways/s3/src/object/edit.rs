//! A PutObject that changes a part of an object: S3's append (`x-amz-write-offset-bytes`), and `x-meridian-edit`.
//!
//! Invariant: old bytes are used only if the guard has found the object, and so has checked that the caller may read it
//! (`kept`).
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/userguide/directory-buckets-objects-append.html>

use std::ops::RangeInclusive;

use http::{Extensions, HeaderMap};
use meridian_object::{
    Attributes, Condition, ContentChange, EditRequest, EncryptionMethod, MANAGED_KEY_ID, ObjectError, PutOutcome,
    PutRequest, RequestedEncryption, invalid_write_offset, key_name,
};
use s3s::S3Result;

use crate::auth::authorized::failed;
use crate::auth::kept::{EDIT_HEADER, OFFSET_HEADER, is_setting};
use crate::object::ObjectGateway;
use crate::object::attributes::storage_class;
use crate::protocol::context::context_of;
use crate::protocol::errors::{error_with_status, invalid_argument, invalid_request};

/// The change that a PutObject requests. `None` if it replaces the whole object.
///
/// # Errors
/// `InvalidArgument`.
pub(crate) fn requested_change(headers: &HeaderMap) -> S3Result<Option<ContentChange>> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    match (text(OFFSET_HEADER), text(EDIT_HEADER)) {
        (None, None) => Ok(None),
        (Some(offset), None) => match offset.parse() {
            Ok(offset) => Ok(Some(ContentChange::Append { offset })),
            Err(_) => Err(invalid_argument(OFFSET_HEADER, "must be a number of bytes")),
        },
        (None, Some(edit)) => parse_edit(edit).map(Some).ok_or_else(|| {
            invalid_argument(EDIT_HEADER, "must be size=N;offset=N or size=N;upload=ID;parts=FIRST-LAST@OFFSET,...")
        }),
        (Some(_), Some(_)) => Err(invalid_argument(EDIT_HEADER, "can't be combined with a write offset")),
    }
}

fn parse_edit(text: &str) -> Option<ContentChange> {
    fn series(text: &str) -> Option<(RangeInclusive<u16>, u64)> {
        let (numbers, offset) = text.split_once('@')?;
        let (first, last) = numbers.split_once('-')?;
        let (first, last): (u16, u16) = (first.parse().ok()?, last.parse().ok()?);
        (first <= last).then_some((first..=last, offset.parse().ok()?))
    }
    let (size, rest) = text.strip_prefix("size=")?.split_once(';')?;
    let size: u64 = size.parse().ok()?;
    if let Some(offset) = rest.strip_prefix("offset=") {
        return Some(ContentChange::Write { offset: offset.parse().ok()?, size });
    }
    let (upload, parts) = rest.strip_prefix("upload=")?.split_once(";parts=")?;
    Some(ContentChange::Parts {
        upload: upload.parse().ok()?,
        series: parts.split(',').map(series).collect::<Option<_>>()?,
        size,
    })
}

impl ObjectGateway {
    /// Applies `change` to the object. `put` has the kept attributes already.
    pub(crate) async fn edit_object(
        &self,
        mut put: PutRequest,
        change: ContentChange,
        headers: &HeaderMap,
        extensions: &Extensions,
    ) -> S3Result<PutOutcome> {
        let is_append = matches!(change, ContentChange::Append { .. });
        if is_append && put.length == Some(0) {
            return Err(invalid_request("Request body cannot be empty when 'write offset' is specified."));
        }
        if !is_append && !matches!(put.condition, Condition::Etag(_)) {
            return Err(invalid_request(format!("{EDIT_HEADER} needs If-Match, which names the version to change.")));
        }
        let requested = self.sse.of(extensions).requested_encryption(headers)?;
        let Some(read) = context_of(extensions).and_then(|context| context.granted.kept()).cloned() else {
            return self.first_append(put, change, requested).await.map_err(failed(extensions));
        };
        if is_append {
            check_append(headers, &put.attributes, &requested, &read)?;
            put.attributes.user_metadata.clone_from(&read.user_metadata);
            // Many libraries send a default content type with every body.
            put.attributes.content_type.clone_from(&read.content_type);
        }
        self.objects.edits().edit(EditRequest { put, read, change }).await.map_err(failed(extensions))
    }

    /// An append at offset 0 creates a missing object.
    async fn first_append(
        &self,
        put: PutRequest,
        change: ContentChange,
        requested: RequestedEncryption,
    ) -> Result<PutOutcome, ObjectError> {
        if !matches!(change, ContentChange::Append { offset: 0 }) || matches!(put.condition, Condition::Etag(_)) {
            return Err(ObjectError::NoSuchKey { bucket: put.bucket, key: put.key });
        }
        let is_unconditional = put.condition == Condition::None;
        match self.objects.put_with_key(PutRequest { condition: Condition::Absent, ..put }, requested).await {
            Err(ObjectError::PreconditionFailed(_)) if is_unconditional => Err(invalid_write_offset()),
            outcome => outcome,
        }
    }
}

/// An append to an existing object may repeat its encryption and its class, but can't change what it keeps.
fn check_append(
    headers: &HeaderMap,
    sent: &Attributes,
    requested: &RequestedEncryption,
    kept: &Attributes,
) -> S3Result<()> {
    if !sent.user_metadata.is_empty() {
        return Err(invalid_request(
            "Cannot specify both a write offset value and user-defined object metadata for existing objects.",
        ));
    }
    let is_same = match (requested, kept.encryption.as_ref().map(|encryption| &encryption.method)) {
        (RequestedEncryption::BucketDefault, _)
        | (RequestedEncryption::Managed, Some(EncryptionMethod::Managed { .. })) => true,
        (
            RequestedEncryption::Kms { key_id, context, .. },
            Some(EncryptionMethod::Kms { key_id: id, context: stored, .. }),
        ) => {
            key_name(key_id.as_deref().unwrap_or(MANAGED_KEY_ID)) == key_name(id)
                && (context.is_none() || context == stored)
        }
        _ => false,
    };
    if !is_same {
        let text = "The existing object was created with a different encryption type.";
        return Err(error_with_status("EncryptionTypeMismatch", http::StatusCode::BAD_REQUEST, text));
    }
    for (name, value) in headers {
        let is_repeated = name.as_str().starts_with("x-amz-server-side-encryption")
            || (name.as_str() == "x-amz-storage-class" && value.as_bytes() == storage_class(kept).as_bytes());
        if is_setting(name) && !is_repeated {
            return Err(invalid_request(format!("An append to an existing object can't set {name}.")));
        }
    }
    Ok(())
}
