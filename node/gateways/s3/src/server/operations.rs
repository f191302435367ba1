//! The supported operations, by their names in the s3s library. Each one is implemented by a method of
//! `ObjectGateway` or `BucketGateway`. s3s responds to all other operations with 501 NotImplemented.

use meridian_boxed::boxed;
use s3s::dto;
use s3s::{S3, S3Request, S3Response, S3Result};

use crate::bucket::BucketGateway;
use crate::object::ObjectGateway;
use crate::protocol::context::context_of;
use crate::protocol::operation::Operation;
use crate::server::codec::carry_out;

pub(super) struct Operations {
    pub object: ObjectGateway,
    pub bucket: BucketGateway,
}

macro_rules! operations {
    ($($method:ident $part:ident.$handler:ident $operation:ident $input:ident $output:ident;)*) => {
        #[boxed]
        impl S3 for Operations {
            $(
                async fn $method(&self, request: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                    let context = context_of(&request.extensions);
                    let gateway = context.map_or_else(|| self.$part.clone(), |context| self.$part.for_request(context));
                    carry_out(request, Operation::$operation, |request| gateway.$handler(request)).await
                }
            )*
        }
    };
}

operations! {
    abort_multipart_upload object.on_abort_multipart_upload AbortMultipartUpload AbortMultipartUploadInput
        AbortMultipartUploadOutput;
    complete_multipart_upload object.on_complete_multipart_upload CompleteMultipartUpload CompleteMultipartUploadInput
        CompleteMultipartUploadOutput;
    copy_object object.on_copy_object CopyObject CopyObjectInput CopyObjectOutput;
    create_bucket bucket.on_create_bucket CreateBucket CreateBucketInput CreateBucketOutput;
    create_multipart_upload object.on_create_multipart_upload CreateMultipartUpload CreateMultipartUploadInput
        CreateMultipartUploadOutput;
    delete_bucket bucket.on_delete_bucket DeleteBucket DeleteBucketInput DeleteBucketOutput;
    delete_bucket_analytics_configuration bucket.on_delete_bucket_analytics_configuration
        DeleteBucketAnalyticsConfiguration DeleteBucketAnalyticsConfigurationInput
        DeleteBucketAnalyticsConfigurationOutput;
    delete_bucket_cors bucket.on_delete_bucket_cors DeleteBucketCors DeleteBucketCorsInput DeleteBucketCorsOutput;
    delete_bucket_encryption bucket.on_delete_bucket_encryption DeleteBucketEncryption DeleteBucketEncryptionInput
        DeleteBucketEncryptionOutput;
    delete_bucket_intelligent_tiering_configuration bucket.on_delete_bucket_intelligent_tiering_configuration
        DeleteBucketIntelligentTieringConfiguration DeleteBucketIntelligentTieringConfigurationInput
        DeleteBucketIntelligentTieringConfigurationOutput;
    delete_bucket_inventory_configuration bucket.on_delete_bucket_inventory_configuration
        DeleteBucketInventoryConfiguration DeleteBucketInventoryConfigurationInput
        DeleteBucketInventoryConfigurationOutput;
    delete_bucket_lifecycle bucket.on_delete_bucket_lifecycle DeleteBucketLifecycle DeleteBucketLifecycleInput
        DeleteBucketLifecycleOutput;
    delete_bucket_metrics_configuration bucket.on_delete_bucket_metrics_configuration DeleteBucketMetricsConfiguration
        DeleteBucketMetricsConfigurationInput DeleteBucketMetricsConfigurationOutput;
    delete_bucket_ownership_controls bucket.on_delete_bucket_ownership_controls DeleteBucketOwnershipControls
        DeleteBucketOwnershipControlsInput DeleteBucketOwnershipControlsOutput;
    delete_bucket_policy bucket.on_delete_bucket_policy DeleteBucketPolicy DeleteBucketPolicyInput
        DeleteBucketPolicyOutput;
    delete_bucket_replication bucket.on_delete_bucket_replication DeleteBucketReplication DeleteBucketReplicationInput
        DeleteBucketReplicationOutput;
    delete_bucket_tagging bucket.on_delete_bucket_tagging DeleteBucketTagging DeleteBucketTaggingInput
        DeleteBucketTaggingOutput;
    delete_bucket_website bucket.on_delete_bucket_website DeleteBucketWebsite DeleteBucketWebsiteInput
        DeleteBucketWebsiteOutput;
    delete_object object.on_delete_object DeleteObject DeleteObjectInput DeleteObjectOutput;
    delete_object_tagging object.on_delete_object_tagging DeleteObjectTagging DeleteObjectTaggingInput
        DeleteObjectTaggingOutput;
    delete_objects object.on_delete_objects DeleteObjects DeleteObjectsInput DeleteObjectsOutput;
    delete_public_access_block bucket.on_delete_public_access_block DeletePublicAccessBlock DeletePublicAccessBlockInput
        DeletePublicAccessBlockOutput;
    get_bucket_accelerate_configuration bucket.on_get_bucket_accelerate_configuration GetBucketAccelerateConfiguration
        GetBucketAccelerateConfigurationInput GetBucketAccelerateConfigurationOutput;
    get_bucket_acl bucket.on_get_bucket_acl GetBucketAcl GetBucketAclInput GetBucketAclOutput;
    get_bucket_analytics_configuration bucket.on_get_bucket_analytics_configuration GetBucketAnalyticsConfiguration
        GetBucketAnalyticsConfigurationInput GetBucketAnalyticsConfigurationOutput;
    get_bucket_cors bucket.on_get_bucket_cors GetBucketCors GetBucketCorsInput GetBucketCorsOutput;
    get_bucket_encryption bucket.on_get_bucket_encryption GetBucketEncryption GetBucketEncryptionInput
        GetBucketEncryptionOutput;
    get_bucket_intelligent_tiering_configuration bucket.on_get_bucket_intelligent_tiering_configuration
        GetBucketIntelligentTieringConfiguration GetBucketIntelligentTieringConfigurationInput
        GetBucketIntelligentTieringConfigurationOutput;
    get_bucket_inventory_configuration bucket.on_get_bucket_inventory_configuration GetBucketInventoryConfiguration
        GetBucketInventoryConfigurationInput GetBucketInventoryConfigurationOutput;
    get_bucket_lifecycle_configuration bucket.on_get_bucket_lifecycle_configuration GetBucketLifecycleConfiguration
        GetBucketLifecycleConfigurationInput GetBucketLifecycleConfigurationOutput;
    get_bucket_location bucket.on_get_bucket_location GetBucketLocation GetBucketLocationInput GetBucketLocationOutput;
    get_bucket_logging bucket.on_get_bucket_logging GetBucketLogging GetBucketLoggingInput GetBucketLoggingOutput;
    get_bucket_metrics_configuration bucket.on_get_bucket_metrics_configuration GetBucketMetricsConfiguration
        GetBucketMetricsConfigurationInput GetBucketMetricsConfigurationOutput;
    get_bucket_notification_configuration bucket.on_get_bucket_notification_configuration
        GetBucketNotificationConfiguration GetBucketNotificationConfigurationInput
        GetBucketNotificationConfigurationOutput;
    get_bucket_ownership_controls bucket.on_get_bucket_ownership_controls GetBucketOwnershipControls
        GetBucketOwnershipControlsInput GetBucketOwnershipControlsOutput;
    get_bucket_policy bucket.on_get_bucket_policy GetBucketPolicy GetBucketPolicyInput GetBucketPolicyOutput;
    get_bucket_policy_status bucket.on_get_bucket_policy_status GetBucketPolicyStatus GetBucketPolicyStatusInput
        GetBucketPolicyStatusOutput;
    get_bucket_replication bucket.on_get_bucket_replication GetBucketReplication GetBucketReplicationInput
        GetBucketReplicationOutput;
    get_bucket_request_payment bucket.on_get_bucket_request_payment GetBucketRequestPayment GetBucketRequestPaymentInput
        GetBucketRequestPaymentOutput;
    get_bucket_tagging bucket.on_get_bucket_tagging GetBucketTagging GetBucketTaggingInput GetBucketTaggingOutput;
    get_bucket_versioning bucket.on_get_bucket_versioning GetBucketVersioning GetBucketVersioningInput
        GetBucketVersioningOutput;
    get_bucket_website bucket.on_get_bucket_website GetBucketWebsite GetBucketWebsiteInput GetBucketWebsiteOutput;
    get_object object.on_get_object GetObject GetObjectInput GetObjectOutput;
    get_object_acl object.on_get_object_acl GetObjectAcl GetObjectAclInput GetObjectAclOutput;
    get_object_attributes object.on_get_object_attributes GetObjectAttributes GetObjectAttributesInput
        GetObjectAttributesOutput;
    get_object_legal_hold object.on_get_object_legal_hold GetObjectLegalHold GetObjectLegalHoldInput
        GetObjectLegalHoldOutput;
    get_object_lock_configuration object.on_get_object_lock_configuration GetObjectLockConfiguration
        GetObjectLockConfigurationInput GetObjectLockConfigurationOutput;
    get_object_retention object.on_get_object_retention GetObjectRetention GetObjectRetentionInput
        GetObjectRetentionOutput;
    get_object_tagging object.on_get_object_tagging GetObjectTagging GetObjectTaggingInput GetObjectTaggingOutput;
    get_public_access_block bucket.on_get_public_access_block GetPublicAccessBlock GetPublicAccessBlockInput
        GetPublicAccessBlockOutput;
    head_bucket bucket.on_head_bucket HeadBucket HeadBucketInput HeadBucketOutput;
    head_object object.on_head_object HeadObject HeadObjectInput HeadObjectOutput;
    list_bucket_analytics_configurations bucket.on_list_bucket_analytics_configurations
        ListBucketAnalyticsConfigurations ListBucketAnalyticsConfigurationsInput
        ListBucketAnalyticsConfigurationsOutput;
    list_bucket_intelligent_tiering_configurations bucket.on_list_bucket_intelligent_tiering_configurations
        ListBucketIntelligentTieringConfigurations ListBucketIntelligentTieringConfigurationsInput
        ListBucketIntelligentTieringConfigurationsOutput;
    list_bucket_inventory_configurations bucket.on_list_bucket_inventory_configurations
        ListBucketInventoryConfigurations ListBucketInventoryConfigurationsInput
        ListBucketInventoryConfigurationsOutput;
    list_bucket_metrics_configurations bucket.on_list_bucket_metrics_configurations ListBucketMetricsConfigurations
        ListBucketMetricsConfigurationsInput ListBucketMetricsConfigurationsOutput;
    list_buckets bucket.on_list_buckets ListBuckets ListBucketsInput ListBucketsOutput;
    list_multipart_uploads object.on_list_multipart_uploads ListMultipartUploads ListMultipartUploadsInput
        ListMultipartUploadsOutput;
    list_object_versions object.on_list_object_versions ListObjectVersions ListObjectVersionsInput
        ListObjectVersionsOutput;
    list_objects object.on_list_objects ListObjects ListObjectsInput ListObjectsOutput;
    list_objects_v2 object.on_list_objects_v2 ListObjectsV2 ListObjectsV2Input ListObjectsV2Output;
    list_parts object.on_list_parts ListParts ListPartsInput ListPartsOutput;
    put_bucket_accelerate_configuration bucket.on_put_bucket_accelerate_configuration PutBucketAccelerateConfiguration
        PutBucketAccelerateConfigurationInput PutBucketAccelerateConfigurationOutput;
    put_bucket_acl bucket.on_put_bucket_acl PutBucketAcl PutBucketAclInput PutBucketAclOutput;
    put_bucket_cors bucket.on_put_bucket_cors PutBucketCors PutBucketCorsInput PutBucketCorsOutput;
    put_bucket_encryption bucket.on_put_bucket_encryption PutBucketEncryption PutBucketEncryptionInput
        PutBucketEncryptionOutput;
    put_bucket_lifecycle_configuration bucket.on_put_bucket_lifecycle_configuration PutBucketLifecycleConfiguration
        PutBucketLifecycleConfigurationInput PutBucketLifecycleConfigurationOutput;
    put_bucket_logging bucket.on_put_bucket_logging PutBucketLogging PutBucketLoggingInput PutBucketLoggingOutput;
    put_bucket_notification_configuration bucket.on_put_bucket_notification_configuration
        PutBucketNotificationConfiguration PutBucketNotificationConfigurationInput
        PutBucketNotificationConfigurationOutput;
    put_bucket_ownership_controls bucket.on_put_bucket_ownership_controls PutBucketOwnershipControls
        PutBucketOwnershipControlsInput PutBucketOwnershipControlsOutput;
    put_bucket_policy bucket.on_put_bucket_policy PutBucketPolicy PutBucketPolicyInput PutBucketPolicyOutput;
    put_bucket_replication bucket.on_put_bucket_replication PutBucketReplication PutBucketReplicationInput
        PutBucketReplicationOutput;
    put_bucket_request_payment bucket.on_put_bucket_request_payment PutBucketRequestPayment PutBucketRequestPaymentInput
        PutBucketRequestPaymentOutput;
    put_bucket_tagging bucket.on_put_bucket_tagging PutBucketTagging PutBucketTaggingInput PutBucketTaggingOutput;
    put_bucket_versioning bucket.on_put_bucket_versioning PutBucketVersioning PutBucketVersioningInput
        PutBucketVersioningOutput;
    put_bucket_website bucket.on_put_bucket_website PutBucketWebsite PutBucketWebsiteInput PutBucketWebsiteOutput;
    put_object object.on_put_object PutObject PutObjectInput PutObjectOutput;
    put_object_acl object.on_put_object_acl PutObjectAcl PutObjectAclInput PutObjectAclOutput;
    put_object_legal_hold object.on_put_object_legal_hold PutObjectLegalHold PutObjectLegalHoldInput
        PutObjectLegalHoldOutput;
    put_object_lock_configuration object.on_put_object_lock_configuration PutObjectLockConfiguration
        PutObjectLockConfigurationInput PutObjectLockConfigurationOutput;
    put_object_retention object.on_put_object_retention PutObjectRetention PutObjectRetentionInput
        PutObjectRetentionOutput;
    put_object_tagging object.on_put_object_tagging PutObjectTagging PutObjectTaggingInput PutObjectTaggingOutput;
    put_public_access_block bucket.on_put_public_access_block PutPublicAccessBlock PutPublicAccessBlockInput
        PutPublicAccessBlockOutput;
    restore_object object.on_restore_object RestoreObject RestoreObjectInput RestoreObjectOutput;
    upload_part object.on_upload_part UploadPart UploadPartInput UploadPartOutput;
    upload_part_copy object.on_upload_part_copy UploadPartCopy UploadPartCopyInput UploadPartCopyOutput;
}
