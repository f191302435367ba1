//! RestoreObject. Objects of every storage class can be read at any time. So an archived object looks like one in S3
//! whose restore is complete and does not expire. Clients such as `aws s3 cp` would otherwise refuse to read it.
//!
//! Invariants: the request changes nothing. For a class that S3 never restores, the error is `InvalidObjectState`.
//! Tools that restore whole folders rely on it to skip objects.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/API_RestoreObject.html>

use http::HeaderMap;
use s3s::dto;
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result};

use crate::auth::authorized::checked_bucket;
use crate::auth::authorized::failed;
use crate::object::ObjectGateway;
use crate::object::attributes::storage_class;
use crate::protocol::error_details::with_details;
use crate::protocol::errors::{error, invalid_argument, not_implemented};
use crate::protocol::version_ids::plain_read;
use crate::protocol::wire_values::{event_time, http_date};

/// The classes that S3 reads without a restore.
const INSTANT: [&str; 6] =
    ["STANDARD", "REDUCED_REDUNDANCY", "STANDARD_IA", "ONEZONE_IA", "INTELLIGENT_TIERING", "GLACIER_IR"];
/// Clients expect a date. This is the beginning of the year 2100.
const RESTORED_UNTIL_UNIX_MS: u64 = 4_102_444_800_000;

/// Whether clients may take a class for an archive.
pub(crate) fn is_restorable(class: &str) -> bool {
    !INSTANT.contains(&class)
}

/// The `x-amz-restore` header of an object of this class.
pub(crate) fn restore_header(class: Option<&str>) -> Option<String> {
    is_restorable(class?)
        .then(|| format!(r#"ongoing-request="false", expiry-date="{}""#, http_date(RESTORED_UNTIL_UNIX_MS)))
}

/// The same for a listing with these request headers.
pub(crate) fn restore_status(headers: &HeaderMap, class: Option<&str>) -> Option<dto::RestoreStatus> {
    (is_restorable(class?) && headers.contains_key("x-amz-optional-object-attributes")).then(|| dto::RestoreStatus {
        is_restore_in_progress: Some(false),
        restore_expiry_date: Some(event_time(RESTORED_UNTIL_UNIX_MS)),
    })
}

impl ObjectGateway {
    pub(crate) async fn on_restore_object(
        &self,
        request: S3Request<dto::RestoreObjectInput>,
    ) -> S3Result<S3Response<dto::RestoreObjectOutput>> {
        let S3Request { input, extensions, .. } = request;
        let bucket =
            checked_bucket(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let read = plain_read(bucket, &input.key, input.version_id.as_deref())?;
        let info = self.objects.head(read).await.map_err(failed(&extensions))?.info;
        let class = storage_class(&info.attributes);
        if is_restorable(class) {
            return match input.restore_request {
                Some(it) if it.type_.is_some() || it.select_parameters.is_some() || it.output_location.is_some() => {
                    Err(not_implemented("RestoreObject with a query or an output location"))
                }
                Some(it) if it.days.is_some_and(|days| days < 1) => {
                    Err(invalid_argument("Days", "Days must be at least 1"))
                }
                _ => Ok(S3Response::new(dto::RestoreObjectOutput::default())),
            };
        }
        let text = "Restore is not allowed for the object's current storage class";
        Err(with_details(error(S3ErrorCode::InvalidObjectState, text), [("StorageClass", class)]))
    }
}
