//! GetBucketLogging, PutBucketLogging, and the object keys under which access logs are stored.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/API_PutBucketLogging.html>

use http::StatusCode;
use meridian_object::{BucketRow, DocumentKind, ObjectError};
use s3s::dto;
use s3s::dto::TimestampFormat;
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result};

use crate::auth::acl_wire::{grants, log_acl};
use crate::auth::authorized::bucket_row;
use crate::auth::row_access::ownership;
use crate::bucket::BucketGateway;
use crate::protocol::document_xml::{from_text, to_text};
use crate::protocol::error_details::with_details;
use crate::protocol::errors::{error, error_with_status, malformed_xml};
use crate::protocol::object_errors::object_error;
use crate::protocol::wire_values::{bucket_name, format_timestamp, object_key, timestamp};

impl BucketGateway {
    pub(crate) async fn on_get_bucket_logging(
        &self,
        request: S3Request<dto::GetBucketLoggingInput>,
    ) -> S3Result<S3Response<dto::GetBucketLoggingOutput>> {
        let expected = request.input.expected_bucket_owner.as_deref();
        let row = bucket_row(&self.objects, &request.extensions, &request.input.bucket, expected).await?;
        let logging_enabled = row.settings.document(DocumentKind::Logging).and_then(logging_enabled);
        Ok(S3Response::new(dto::GetBucketLoggingOutput { logging_enabled }))
    }

    /// As in S3, the target bucket must exist and have the same owner as the logged bucket.
    pub(crate) async fn on_put_bucket_logging(
        &self,
        request: S3Request<dto::PutBucketLoggingInput>,
    ) -> S3Result<S3Response<dto::PutBucketLoggingOutput>> {
        let S3Request { input, extensions, .. } = request;
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let text = match input.bucket_logging_status.logging_enabled {
            None => None,
            Some(enabled) => {
                let logging_enabled = Some(self.checked_logging(&row, enabled).await?);
                Some(to_text(&dto::BucketLoggingStatus { logging_enabled })?)
            }
        };
        self.set_document(&extensions, &row.name, DocumentKind::Logging, text).await?;
        Ok(S3Response::new(dto::PutBucketLoggingOutput::default()))
    }

    async fn checked_logging(
        &self,
        row: &BucketRow,
        mut enabled: dto::LoggingEnabled,
    ) -> S3Result<dto::LoggingEnabled> {
        let bad_target = |text: &str| {
            let refused = error(S3ErrorCode::InvalidTargetBucketForLogging, text);
            with_details(refused, [("TargetBucket", &enabled.target_bucket)])
        };
        let absent = "The target bucket for logging does not exist";
        let target = bucket_name(&enabled.target_bucket).map_err(|_| bad_target(absent))?;
        let target = self.objects.buckets().head_bucket(&target).await.map_err(|failure| match failure {
            ObjectError::NoSuchBucket(_) => bad_target(absent),
            failure => object_error(failure, None),
        })?;
        if target.owner != row.owner {
            return Err(bad_target("The owner for the bucket to be logged and the target bucket must be the same."));
        }
        if ownership(&target)?.is_enforced() && enabled.target_grants.as_ref().is_some_and(|given| !given.is_empty()) {
            let text = "Target grants not allowed for bucket owner enforced buckets";
            return Err(error_with_status("AccessControlListNotSupported", StatusCode::BAD_REQUEST, text));
        }
        object_key(&key_of_log(&enabled, row, "region", 0, "0123456789abcdef"))?;
        // Look up the account of each grantee before the grants are stored, so that a grantee named by e-mail address
        // is later shown with its account id.
        if let Some(acl) = log_acl(&self.objects, &enabled, &target.owner)? {
            // Skip the first grant, which is the owner's.
            let grants_of_others = grants(&self.objects, &acl).into_iter().skip(1);
            let grants_of_others = grants_of_others.map(|grant| dto::TargetGrant {
                grantee: grant.grantee,
                permission: grant.permission.map(|permission| permission.as_str().to_owned().into()),
            });
            enabled.target_grants = Some(grants_of_others.collect());
        }
        if let Some(source) = partition_date_source(&enabled)
            && !matches!(source, "EventTime" | "DeliveryTime")
        {
            return Err(malformed_xml());
        }
        Ok(enabled)
    }
}

fn partition_date_source(enabled: &dto::LoggingEnabled) -> Option<&str> {
    let partitioned = enabled.target_object_key_format.as_ref()?.partitioned_prefix.as_ref()?;
    Some(partitioned.partition_date_source.as_ref().map_or("DeliveryTime", |source| source.as_str()))
}

/// The key of a log object: `PREFIX2015-08-30-12-36-00-ID`. With a partitioned prefix,
/// `ACCOUNT/REGION/BUCKET/YYYY/MM/DD/` follows `PREFIX`.
pub(super) fn key_of_log(
    enabled: &dto::LoggingEnabled,
    row: &BucketRow,
    region: &str,
    now_unix_ms: u64,
    id: &str,
) -> String {
    let time = format_timestamp(&timestamp(now_unix_ms), TimestampFormat::DateTime).unwrap_or_default();
    let seconds = time.split(['.', 'Z']).next().unwrap_or_default().replace(['T', ':'], "-");
    let (prefix, id) = (&enabled.target_prefix, id.to_uppercase());
    match partition_date_source(enabled) {
        None => format!("{prefix}{seconds}-{id}"),
        Some(source) => {
            let day = seconds.get(..10).unwrap_or_default();
            // With `EventTime`, the key contains only the day; the time of day is zero.
            let time = if source == "EventTime" { format!("{day}-00-00-00") } else { seconds.clone() };
            let (owner, bucket, folders) = (&row.owner, &row.name, day.replace('-', "/"));
            format!("{prefix}{owner}/{region}/{bucket}/{folders}/{time}-{id}")
        }
    }
}

pub(super) fn logging_enabled(text: &str) -> Option<dto::LoggingEnabled> {
    from_text::<dto::BucketLoggingStatus>(text).ok()?.logging_enabled
}
