//! The header `x-meridian-keep`: a write keeps the attributes of the object that it replaces (docs/design/files.md).
//!
//! The new version gets the encryption, tags, ACL, owner, storage class and HTTP headers of the current version. User
//! metadata comes from the request, and so does each HTTP header that the request has. Object locks are not kept,
//! because they protect one version. Appends and edits keep attributes without this header.
//!
//! Invariants: policies and KMS permissions are evaluated as if the request had sent the kept attributes; the write
//! uses the same attributes that were authorised.

use http::{Extensions, HeaderMap, HeaderName, HeaderValue};
use meridian_object::{Attributes, BucketRow, EncryptionMethod, ObjectError, Objects, RequestedEncryption};
use meridian_policy::{Acl, Context};
use s3s::S3Result;

use crate::auth::acl_wire::check_acl;
use crate::auth::guard::MOVE_HEADER;
use crate::auth::policy_request::PolicyRequest;
use crate::auth::row_access::ownership;
use crate::auth::upload_keys::add_keys_of_upload;
use crate::protocol::context::{RequestContext, context_of};
use crate::protocol::errors::{access_denied, invalid_request};
use crate::protocol::object_errors::object_error;
use crate::protocol::operation::Operation;
use crate::protocol::version_ids::plain_read;

const KEEP_HEADER: &str = "x-meridian-keep";
pub(crate) const EDIT_HEADER: &str = "x-meridian-edit";
pub(crate) const OFFSET_HEADER: &str = "x-amz-write-offset-bytes";
/// The beginnings of the headers that set an attribute which is kept.
const SETTING_HEADERS: [&str; 6] = [
    "x-amz-acl",
    "x-amz-grant-",
    "x-amz-server-side-encryption",
    "x-amz-storage-class",
    "x-amz-tagging",
    "x-amz-website-redirect",
];

/// Whether a request keeps attributes.
pub(crate) fn keeps(request: PolicyRequest<'_>) -> bool {
    let has = |name: &str| request.headers.contains_key(name);
    match request.operation {
        Operation::PutObject => has(KEEP_HEADER) || has(EDIT_HEADER) || has(OFFSET_HEADER),
        Operation::CreateMultipartUpload => has(KEEP_HEADER) || has(EDIT_HEADER),
        Operation::CopyObject => has(KEEP_HEADER),
        _ => false,
    }
}

pub(crate) fn is_setting(name: &HeaderName) -> bool {
    SETTING_HEADERS.iter().any(|start| name.as_str().starts_with(start))
}

/// Whether a request sets one of the attributes that a write can keep.
pub(crate) fn sets_attributes(headers: &HeaderMap) -> bool {
    headers.keys().any(is_setting)
}

/// Reads the attributes that a request keeps, and stores them in `context`. Stores nothing if there is no object.
///
/// # Errors
/// `InvalidRequest` if the request also sets one of these attributes; the errors of the read.
pub(crate) async fn read_kept(
    objects: &Objects,
    headers: &HeaderMap,
    row: &BucketRow,
    key: &str,
    context: &RequestContext,
) -> S3Result<()> {
    // An append may set attributes if it creates the object. Only an authorised caller may learn whether it does.
    if let Some(keeping) = [KEEP_HEADER, EDIT_HEADER].into_iter().find(|name| headers.contains_key(*name))
        && let Some(name) = headers.keys().find(|name| *name == MOVE_HEADER || is_setting(name))
    {
        return Err(invalid_request(format!("{name} can't be combined with {keeping}.")));
    }
    match objects.head(plain_read(row.name.clone(), key, None)?).await {
        Ok(found) => context.granted.set_kept(found.info.attributes_to_keep()),
        Err(ObjectError::NoSuchKey { .. } | ObjectError::DeleteMarker { .. }) => {}
        Err(failure) => return Err(object_error(failure, Some(context))),
    }
    Ok(())
}

/// The headers of the request, with those that would request the kept encryption and storage class.
///
/// # Errors
/// `AccessDenied` for a value that can't be a header, because no policy could be evaluated for it.
pub(crate) fn headers_with_kept(headers: &HeaderMap, kept: &Attributes) -> S3Result<Box<HeaderMap>> {
    let (method, key_id) = match kept.encryption.as_ref().map(|encryption| &encryption.method) {
        Some(EncryptionMethod::Managed { .. }) => (Some("AES256"), None),
        Some(EncryptionMethod::Kms { key_id, .. }) => (Some("aws:kms"), Some(key_id.as_str())),
        Some(EncryptionMethod::Customer) | None => (None, None),
    };
    let mut headers = Box::new(headers.clone());
    for (name, value) in [
        ("x-amz-server-side-encryption", method),
        ("x-amz-server-side-encryption-aws-kms-key-id", key_id),
        ("x-amz-storage-class", kept.storage_class.as_deref()),
    ] {
        if let Some(value) = value {
            headers.insert(HeaderName::from_static(name), HeaderValue::from_str(value).map_err(|_| access_denied())?);
        }
    }
    Ok(headers)
}

/// Adds the condition keys of the kept tags and ACL. They do not become headers, because `guard::effects` decides
/// which permissions they need.
pub(crate) fn add_keys_of_kept(kept: &Attributes, bucket_owner: &str, keys: &mut Context) {
    for (name, value) in &kept.tags {
        keys.add(&format!("s3:RequestObjectTag/{name}"), value.clone());
        keys.add("s3:RequestObjectTagKeys", name.clone());
        keys.add(&format!("aws:RequestTag/{name}"), value.clone());
        keys.add("aws:TagKeys", name.clone());
    }
    if kept.acl.is_some() {
        let access = Attributes { owner: kept.owner.clone(), acl: kept.acl.clone(), ..Attributes::default() };
        add_keys_of_upload(&access, bucket_owner, keys);
    }
}

/// The attributes and the encryption of a new version: those of the request, unless it keeps attributes.
///
/// # Errors
/// `AccessDenied` for a public ACL that the bucket no longer accepts; `InvalidRequest` for SSE-C.
pub(crate) fn with_kept(
    extensions: &Extensions,
    sent: Attributes,
    requested: RequestedEncryption,
) -> S3Result<(Attributes, RequestedEncryption)> {
    let context = context_of(extensions);
    let Some((row, kept)) = context.and_then(|context| context.granted.bucket().zip(context.granted.kept())) else {
        return Ok((sent, requested));
    };
    if let Some(text) = &kept.acl
        && !ownership(row)?.is_enforced()
    {
        check_acl(row, &Acl::from_text(text).map_err(|_| access_denied())?)?;
    }
    let encryption =
        RequestedEncryption::like(kept.encryption.as_deref()).map_err(|failure| object_error(failure, None))?;
    let kept = kept.clone();
    let attributes = Attributes {
        content_type: sent.content_type.or(kept.content_type),
        cache_control: sent.cache_control.or(kept.cache_control),
        content_disposition: sent.content_disposition.or(kept.content_disposition),
        content_encoding: sent.content_encoding.or(kept.content_encoding),
        content_language: sent.content_language.or(kept.content_language),
        expires: sent.expires.or(kept.expires),
        user_metadata: sent.user_metadata,
        retention: sent.retention,
        legal_hold: sent.legal_hold,
        encryption: None,
        ..kept
    };
    Ok((attributes, encryption))
}
