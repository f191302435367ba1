//! Permissions for the keys of SSE-KMS objects: a caller needs `kms:GenerateDataKey` to write such an object, and
//! `kms:Decrypt` to read the object or to continue its upload. These permissions are needed in addition to the S3
//! permission for the object.
//!
//! KMS keys have no policies of their own, so the caller's policies decide. The resource is
//! `arn:aws:kms:REGION:ACCOUNT:key/NAME`, where `ACCOUNT` is the bucket's owner. Invariants: policies always see the
//! same ARN for a KMS key, whether the client names the key by its ARN or by its name alone.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/userguide/UsingKMSEncryption.html>

use http::HeaderMap;
use meridian_object::{
    BucketRow, DefaultEncryption, DefaultMethod, Encryption, EncryptionMethod, MANAGED_KEY_ID, RequestedEncryption,
    key_name,
};
use meridian_policy::{Caller, Context, UserCaller, decide_key};
use meridian_types::DatacenterName;
use s3s::{S3ErrorCode, S3Result};

use crate::protocol::error_details::with_details;
use crate::protocol::errors::{access_denied, error};
use crate::protocol::object_errors::object_error;
use crate::protocol::sse::Sse;

pub(crate) const DECRYPT: &str = "kms:Decrypt";
pub(crate) const GENERATE: &str = "kms:GenerateDataKey";

/// Checks the permission to use a KMS key for an object. The parameter `keys` holds the request's policy condition
/// keys, not KMS keys.
///
/// # Errors
/// `AccessDenied`; `InvalidArgument` for an anonymous request.
pub(crate) fn check_key(
    caller: Caller<'_>,
    action: &str,
    key_id: &str,
    row: &BucketRow,
    object: &str,
    region: &DatacenterName,
    keys: &Context,
) -> S3Result<()> {
    let Caller::User(user) = caller else {
        let text =
            "Requests specifying Server Side Encryption with AWS KMS managed keys require AWS Signature Version 4.";
        let refused = error(S3ErrorCode::InvalidArgument, text);
        return Err(with_details(refused, [("ArgumentName", "Authorization"), ("ArgumentValue", "null")]));
    };
    let (resource, keys) = key_question(user, key_id, row, object, region, keys);
    let is_managed = key_name(key_id).trim_start_matches("alias/") == MANAGED_KEY_ID;
    match decide_key(user, action, &resource, is_managed, &keys) {
        true => Ok(()),
        false => Err(access_denied()),
    }
}

/// The ARN of a KMS key, and the condition keys with which policies decide about its use for an object.
pub(crate) fn key_question(
    user: &UserCaller,
    key_id: &str,
    row: &BucketRow,
    object: &str,
    region: &DatacenterName,
    keys: &Context,
) -> (String, Context) {
    let mut keys = keys.clone();
    keys.add("kms:ViaService", format!("s3.{region}.amazonaws.com"));
    keys.add("kms:CallerAccount", user.account.clone());
    keys.add("kms:EncryptionContext:aws:s3:arn", format!("arn:aws:s3:::{}/{object}", row.present_name()));
    (key_arn(key_id, region, row), keys)
}

pub(crate) fn key_arn(key_id: &str, region: &DatacenterName, row: &BucketRow) -> String {
    let name = key_name(key_id);
    let kind = if name.starts_with("alias/") { "" } else { "key/" };
    format!("arn:aws:kms:{region}:{}:{kind}{name}", row.owner)
}

/// The KMS key that stored bytes are encrypted under.
pub(crate) fn key_of(encryption: Option<&Encryption>) -> Option<&str> {
    match encryption.map(|encryption| &encryption.method) {
        Some(EncryptionMethod::Kms { key_id, .. }) => Some(key_id),
        _ => None,
    }
}

/// The KMS key of a new object, taken from the request headers or from the bucket's default encryption.
///
/// # Errors
/// `InternalError` if the bucket's default encryption can't be read.
pub(crate) fn key_of_new(headers: &HeaderMap, row: &BucketRow) -> S3Result<Option<String>> {
    let requested = Sse { takes_customer_keys: true }.requested_encryption(headers);
    let key_id = match requested.ok() {
        Some(RequestedEncryption::Kms { key_id, .. }) => key_id,
        Some(RequestedEncryption::BucketDefault) => {
            let default = DefaultEncryption::of(row).map_err(|failure| object_error(failure, None))?;
            match default.map(|default| default.method) {
                Some(DefaultMethod::Kms { key_id }) => key_id,
                _ => return Ok(None),
            }
        }
        _ => return Ok(None), // also for headers that the operation refuses later
    };
    Ok(Some(key_id.unwrap_or_else(|| MANAGED_KEY_ID.to_owned())))
}
