//! The supported operations, by their names in the s3s library. Each one is implemented by a method of `Gateway` in
//! `object` or `bucket`. s3s responds to all other operations with 501 NotImplemented.

use async_trait::async_trait;
use s3s::dto;
use s3s::{S3, S3Request, S3Response, S3Result};

use crate::auth::gateway::Gateway;
use crate::protocol::context::context_of;
use crate::protocol::operation::Operation;
use crate::server::codec::carry_out;

macro_rules! operations {
    ($($method:ident $handler:ident $operation:ident $input:ident $output:ident;)*) => {
        #[async_trait]
        impl S3 for Gateway {
            $(
                async fn $method(&self, request: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                    let context = context_of(&request.extensions);
                    let gateway = context.map_or_else(|| self.clone(), |context| self.for_request(context));
                    carry_out(request, Operation::$operation, |request| gateway.$handler(request)).await
                }
            )*
        }
    };
}

operations! {
    abort_multipart_upload on_abort_multipart_upload AbortMultipartUpload AbortMultipartUploadInput
        AbortMultipartUploadOutput;
    complete_multipart_upload on_complete_multipart_upload CompleteMultipartUpload CompleteMultipartUploadInput
        CompleteMultipartUploadOutput;
    copy_object on_copy_object CopyObject CopyObjectInput CopyObjectOutput;
    create_bucket on_create_bucket CreateBucket CreateBucketInput CreateBucketOutput;
    create_multipart_upload on_create_multipart_upload CreateMultipartUpload CreateMultipartUploadInput
        CreateMultipartUploadOutput;
    delete_bucket on_delete_bucket DeleteBucket DeleteBucketInput DeleteBucketOutput;
    delete_bucket_analytics_configuration on_delete_bucket_analytics_configuration
        DeleteBucketAnalyticsConfiguration DeleteBucketAnalyticsConfigurationInput
        DeleteBucketAnalyticsConfigurationOutput;
    delete_bucket_cors on_delete_bucket_cors DeleteBucketCors DeleteBucketCorsInput DeleteBucketCorsOutput;
    delete_bucket_encryption on_delete_bucket_encryption DeleteBucketEncryption DeleteBucketEncryptionInput
        DeleteBucketEncryptionOutput;
    delete_bucket_intelligent_tiering_configuration on_delete_bucket_intelligent_tiering_configuration
        DeleteBucketIntelligentTieringConfiguration DeleteBucketIntelligentTieringConfigurationInput
        DeleteBucketIntelligentTieringConfigurationOutput;
    delete_bucket_inventory_configuration on_delete_bucket_inventory_configuration
        DeleteBucketInventoryConfiguration DeleteBucketInventoryConfigurationInput
        DeleteBucketInventoryConfigurationOutput;
    delete_bucket_lifecycle on_delete_bucket_lifecycle DeleteBucketLifecycle DeleteBucketLifecycleInput
        DeleteBucketLifecycleOutput;
    delete_bucket_metrics_configuration on_delete_bucket_metrics_configuration DeleteBucketMetricsConfiguration
        DeleteBucketMetricsConfigurationInput DeleteBucketMetricsConfigurationOutput;
    delete_bucket_ownership_controls on_delete_bucket_ownership_controls DeleteBucketOwnershipControls
        DeleteBucketOwnershipControlsInput DeleteBucketOwnershipControlsOutput;
    delete_bucket_policy on_delete_bucket_policy DeleteBucketPolicy DeleteBucketPolicyInput
        DeleteBucketPolicyOutput;
    delete_bucket_replication on_delete_bucket_replication DeleteBucketReplication DeleteBucketReplicationInput
        DeleteBucketReplicationOutput;
    delete_bucket_tagging on_delete_bucket_tagging DeleteBucketTagging DeleteBucketTaggingInput
        DeleteBucketTaggingOutput;
    delete_bucket_website on_delete_bucket_website DeleteBucketWebsite DeleteBucketWebsiteInput
        DeleteBucketWebsiteOutput;
    delete_object on_delete_object DeleteObject DeleteObjectInput DeleteObjectOutput;
    delete_object_tagging on_delete_object_tagging DeleteObjectTagging DeleteObjectTaggingInput
        DeleteObjectTaggingOutput;
    delete_objects on_delete_objects DeleteObjects DeleteObjectsInput DeleteObjectsOutput;
    delete_public_access_block on_delete_public_access_block DeletePublicAccessBlock DeletePublicAccessBlockInput
        DeletePublicAccessBlockOutput;
    get_bucket_accelerate_configuration on_get_bucket_accelerate_configuration GetBucketAccelerateConfiguration
        GetBucketAccelerateConfigurationInput GetBucketAccelerateConfigurationOutput;
    get_bucket_acl on_get_bucket_acl GetBucketAcl GetBucketAclInput GetBucketAclOutput;
    get_bucket_analytics_configuration on_get_bucket_analytics_configuration GetBucketAnalyticsConfiguration
        GetBucketAnalyticsConfigurationInput GetBucketAnalyticsConfigurationOutput;
    get_bucket_cors on_get_bucket_cors GetBucketCors GetBucketCorsInput GetBucketCorsOutput;
    get_bucket_encryption on_get_bucket_encryption GetBucketEncryption GetBucketEncryptionInput
        GetBucketEncryptionOutput;
    get_bucket_intelligent_tiering_configuration on_get_bucket_intelligent_tiering_configuration
        GetBucketIntelligentTieringConfiguration GetBucketIntelligentTieringConfigurationInput
        GetBucketIntelligentTieringConfigurationOutput;
    get_bucket_inventory_configuration on_get_bucket_inventory_configuration GetBucketInventoryConfiguration
        GetBucketInventoryConfigurationInput GetBucketInventoryConfigurationOutput;
    get_bucket_lifecycle_configuration on_get_bucket_lifecycle_configuration GetBucketLifecycleConfiguration
        GetBucketLifecycleConfigurationInput GetBucketLifecycleConfigurationOutput;
    get_bucket_location on_get_bucket_location GetBucketLocation GetBucketLocationInput GetBucketLocationOutput;
    get_bucket_logging on_get_bucket_logging GetBucketLogging GetBucketLoggingInput GetBucketLoggingOutput;
    get_bucket_metrics_configuration on_get_bucket_metrics_configuration GetBucketMetricsConfiguration
        GetBucketMetricsConfigurationInput GetBucketMetricsConfigurationOutput;
    get_bucket_notification_configuration on_get_bucket_notification_configuration
        GetBucketNotificationConfiguration GetBucketNotificationConfigurationInput
        GetBucketNotificationConfigurationOutput;
    get_bucket_ownership_controls on_get_bucket_ownership_controls GetBucketOwnershipControls
        GetBucketOwnershipControlsInput GetBucketOwnershipControlsOutput;
    get_bucket_policy on_get_bucket_policy GetBucketPolicy GetBucketPolicyInput GetBucketPolicyOutput;
    get_bucket_policy_status on_get_bucket_policy_status GetBucketPolicyStatus GetBucketPolicyStatusInput
        GetBucketPolicyStatusOutput;
    get_bucket_replication on_get_bucket_replication GetBucketReplication GetBucketReplicationInput
        GetBucketReplicationOutput;
    get_bucket_request_payment on_get_bucket_request_payment GetBucketRequestPayment GetBucketRequestPaymentInput
        GetBucketRequestPaymentOutput;
    get_bucket_tagging on_get_bucket_tagging GetBucketTagging GetBucketTaggingInput GetBucketTaggingOutput;
    get_bucket_versioning on_get_bucket_versioning GetBucketVersioning GetBucketVersioningInput
        GetBucketVersioningOutput;
    get_bucket_website on_get_bucket_website GetBucketWebsite GetBucketWebsiteInput GetBucketWebsiteOutput;
    get_object on_get_object GetObject GetObjectInput GetObjectOutput;
    get_object_acl on_get_object_acl GetObjectAcl GetObjectAclInput GetObjectAclOutput;
    get_object_attributes on_get_object_attributes GetObjectAttributes GetObjectAttributesInput
        GetObjectAttributesOutput;
    get_object_legal_hold on_get_object_legal_hold GetObjectLegalHold GetObjectLegalHoldInput
        GetObjectLegalHoldOutput;
    get_object_lock_configuration on_get_object_lock_configuration GetObjectLockConfiguration
        GetObjectLockConfigurationInput GetObjectLockConfigurationOutput;
    get_object_retention on_get_object_retention GetObjectRetention GetObjectRetentionInput
        GetObjectRetentionOutput;
    get_object_tagging on_get_object_tagging GetObjectTagging GetObjectTaggingInput GetObjectTaggingOutput;
    get_public_access_block on_get_public_access_block GetPublicAccessBlock GetPublicAccessBlockInput
        GetPublicAccessBlockOutput;
    head_bucket on_head_bucket HeadBucket HeadBucketInput HeadBucketOutput;
    head_object on_head_object HeadObject HeadObjectInput HeadObjectOutput;
    list_bucket_analytics_configurations on_list_bucket_analytics_configurations ListBucketAnalyticsConfigurations
        ListBucketAnalyticsConfigurationsInput ListBucketAnalyticsConfigurationsOutput;
    list_bucket_intelligent_tiering_configurations on_list_bucket_intelligent_tiering_configurations
        ListBucketIntelligentTieringConfigurations ListBucketIntelligentTieringConfigurationsInput
        ListBucketIntelligentTieringConfigurationsOutput;
    list_bucket_inventory_configurations on_list_bucket_inventory_configurations ListBucketInventoryConfigurations
        ListBucketInventoryConfigurationsInput ListBucketInventoryConfigurationsOutput;
    list_bucket_metrics_configurations on_list_bucket_metrics_configurations ListBucketMetricsConfigurations
        ListBucketMetricsConfigurationsInput ListBucketMetricsConfigurationsOutput;
    list_buckets on_list_buckets ListBuckets ListBucketsInput ListBucketsOutput;
    list_multipart_uploads on_list_multipart_uploads ListMultipartUploads ListMultipartUploadsInput
        ListMultipartUploadsOutput;
    list_object_versions on_list_object_versions ListObjectVersions ListObjectVersionsInput
        ListObjectVersionsOutput;
    list_objects on_list_objects ListObjects ListObjectsInput ListObjectsOutput;
    list_objects_v2 on_list_objects_v2 ListObjectsV2 ListObjectsV2Input ListObjectsV2Output;
    list_parts on_list_parts ListParts ListPartsInput ListPartsOutput;
    put_bucket_accelerate_configuration on_put_bucket_accelerate_configuration PutBucketAccelerateConfiguration
        PutBucketAccelerateConfigurationInput PutBucketAccelerateConfigurationOutput;
    put_bucket_acl on_put_bucket_acl PutBucketAcl PutBucketAclInput PutBucketAclOutput;
    put_bucket_cors on_put_bucket_cors PutBucketCors PutBucketCorsInput PutBucketCorsOutput;
    put_bucket_encryption on_put_bucket_encryption PutBucketEncryption PutBucketEncryptionInput
        PutBucketEncryptionOutput;
    put_bucket_lifecycle_configuration on_put_bucket_lifecycle_configuration PutBucketLifecycleConfiguration
        PutBucketLifecycleConfigurationInput PutBucketLifecycleConfigurationOutput;
    put_bucket_logging on_put_bucket_logging PutBucketLogging PutBucketLoggingInput PutBucketLoggingOutput;
    put_bucket_notification_configuration on_put_bucket_notification_configuration
        PutBucketNotificationConfiguration PutBucketNotificationConfigurationInput
        PutBucketNotificationConfigurationOutput;
    put_bucket_ownership_controls on_put_bucket_ownership_controls PutBucketOwnershipControls
        PutBucketOwnershipControlsInput PutBucketOwnershipControlsOutput;
    put_bucket_policy on_put_bucket_policy PutBucketPolicy PutBucketPolicyInput PutBucketPolicyOutput;
    put_bucket_replication on_put_bucket_replication PutBucketReplication PutBucketReplicationInput
        PutBucketReplicationOutput;
    put_bucket_request_payment on_put_bucket_request_payment PutBucketRequestPayment PutBucketRequestPaymentInput
        PutBucketRequestPaymentOutput;
    put_bucket_tagging on_put_bucket_tagging PutBucketTagging PutBucketTaggingInput PutBucketTaggingOutput;
    put_bucket_versioning on_put_bucket_versioning PutBucketVersioning PutBucketVersioningInput
        PutBucketVersioningOutput;
    put_bucket_website on_put_bucket_website PutBucketWebsite PutBucketWebsiteInput PutBucketWebsiteOutput;
    put_object on_put_object PutObject PutObjectInput PutObjectOutput;
    put_object_acl on_put_object_acl PutObjectAcl PutObjectAclInput PutObjectAclOutput;
    put_object_legal_hold on_put_object_legal_hold PutObjectLegalHold PutObjectLegalHoldInput
        PutObjectLegalHoldOutput;
    put_object_lock_configuration on_put_object_lock_configuration PutObjectLockConfiguration
        PutObjectLockConfigurationInput PutObjectLockConfigurationOutput;
    put_object_retention on_put_object_retention PutObjectRetention PutObjectRetentionInput
        PutObjectRetentionOutput;
    put_object_tagging on_put_object_tagging PutObjectTagging PutObjectTaggingInput PutObjectTaggingOutput;
    put_public_access_block on_put_public_access_block PutPublicAccessBlock PutPublicAccessBlockInput
        PutPublicAccessBlockOutput;
    restore_object on_restore_object RestoreObject RestoreObjectInput RestoreObjectOutput;
    upload_part on_upload_part UploadPart UploadPartInput UploadPartOutput;
    upload_part_copy on_upload_part_copy UploadPartCopy UploadPartCopyInput UploadPartCopyOutput;
}
