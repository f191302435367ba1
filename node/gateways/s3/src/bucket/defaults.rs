//! Meridian does not support some kinds of bucket configuration yet. This module handles the requests that read or
//! delete such a configuration. It responds as S3 does when the configuration was never set. Clients and infrastructure
//! tools read these settings routinely and treat a 501 as a failure.
//!
//! Invariants: these responses are sent only if the bucket exists and the request is authorised.

use http::{Extensions, StatusCode};
use meridian_types::BucketName;
use s3s::dto;
use s3s::{S3Error, S3Request, S3Response, S3Result};

use crate::auth::authorized::bucket_row;
use crate::bucket::BucketGateway;
use crate::protocol::errors::error_with_status;

macro_rules! responses {
    ($($method:ident, $input:ident, $output:ident => $response:expr;)*) => {
        impl BucketGateway {
            $(
                pub(crate) async fn $method(
                    &self,
                    request: S3Request<dto::$input>,
                ) -> S3Result<S3Response<dto::$output>> {
                    let expected = request.input.expected_bucket_owner.as_deref();
                    self.existing(&request.extensions, &request.input.bucket, expected).await?;
                    let response: S3Result<dto::$output> = $response;
                    response.map(S3Response::new)
                }
            )*
        }
    };
}

responses! {
    on_get_bucket_analytics_configuration, GetBucketAnalyticsConfigurationInput,
        GetBucketAnalyticsConfigurationOutput
        => Err(no_such_configuration());
    on_get_bucket_inventory_configuration, GetBucketInventoryConfigurationInput,
        GetBucketInventoryConfigurationOutput
        => Err(no_such_configuration());
    on_get_bucket_metrics_configuration, GetBucketMetricsConfigurationInput, GetBucketMetricsConfigurationOutput
        => Err(no_such_configuration());
    on_list_bucket_analytics_configurations, ListBucketAnalyticsConfigurationsInput,
        ListBucketAnalyticsConfigurationsOutput
        => Ok(dto::ListBucketAnalyticsConfigurationsOutput { is_truncated: Some(false), ..Default::default() });
    on_list_bucket_inventory_configurations, ListBucketInventoryConfigurationsInput,
        ListBucketInventoryConfigurationsOutput
        => Ok(dto::ListBucketInventoryConfigurationsOutput { is_truncated: Some(false), ..Default::default() });
    on_list_bucket_metrics_configurations, ListBucketMetricsConfigurationsInput, ListBucketMetricsConfigurationsOutput
        => Ok(dto::ListBucketMetricsConfigurationsOutput { is_truncated: Some(false), ..Default::default() });
}

macro_rules! absent_deletes {
    ($($method:ident, $input:ident, $output:ident;)*) => {
        impl BucketGateway {
            $(
                /// Always fails, because this configuration never exists here.
                pub(crate) async fn $method(
                    &self,
                    request: S3Request<dto::$input>,
                ) -> S3Result<S3Response<dto::$output>> {
                    self.existing(&request.extensions, &request.input.bucket, None).await?;
                    Err(no_such_configuration())
                }
            )*
        }
    };
}

absent_deletes! {
    on_delete_bucket_analytics_configuration, DeleteBucketAnalyticsConfigurationInput,
        DeleteBucketAnalyticsConfigurationOutput;
    on_delete_bucket_inventory_configuration, DeleteBucketInventoryConfigurationInput,
        DeleteBucketInventoryConfigurationOutput;
    on_delete_bucket_metrics_configuration, DeleteBucketMetricsConfigurationInput,
        DeleteBucketMetricsConfigurationOutput;
    on_delete_bucket_intelligent_tiering_configuration, DeleteBucketIntelligentTieringConfigurationInput,
        DeleteBucketIntelligentTieringConfigurationOutput;
}

fn no_such_configuration() -> S3Error {
    error_with_status("NoSuchConfiguration", StatusCode::NOT_FOUND, "The specified configuration does not exist.")
}

impl BucketGateway {
    /// Checks that the bucket exists and has the expected owner. Returns the name of the bucket.
    async fn existing(
        &self,
        extensions: &Extensions,
        name: &str,
        expected_owner: Option<&str>,
    ) -> S3Result<BucketName> {
        bucket_row(&self.objects, extensions, name, expected_owner).await.map(|row| row.name.clone())
    }

    pub(crate) async fn on_get_bucket_intelligent_tiering_configuration(
        &self,
        request: S3Request<dto::GetBucketIntelligentTieringConfigurationInput>,
    ) -> S3Result<S3Response<dto::GetBucketIntelligentTieringConfigurationOutput>> {
        self.existing(&request.extensions, &request.input.bucket, None).await?;
        Err(no_such_configuration())
    }

    /// Like the list operations above. This operation can't use the `responses!` macro, because its input type has no
    /// `expected_bucket_owner` field.
    pub(crate) async fn on_list_bucket_intelligent_tiering_configurations(
        &self,
        request: S3Request<dto::ListBucketIntelligentTieringConfigurationsInput>,
    ) -> S3Result<S3Response<dto::ListBucketIntelligentTieringConfigurationsOutput>> {
        self.existing(&request.extensions, &request.input.bucket, None).await?;
        let none = dto::ListBucketIntelligentTieringConfigurationsOutput::default();
        Ok(S3Response::new(dto::ListBucketIntelligentTieringConfigurationsOutput { is_truncated: Some(false), ..none }))
    }
}
