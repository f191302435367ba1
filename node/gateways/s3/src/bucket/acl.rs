//! GetBucketAcl, PutBucketAcl, and the ACL and object ownership of new buckets.

use meridian_object::{BucketSettings, DocumentKind, SettingChange};
use meridian_policy::{Acl, Ownership};
use s3s::dto;
use s3s::{S3Request, S3Response, S3Result};

use crate::auth::acl_wire::{AclRequest, acls_off, check_acl, grants, owner_of};
use crate::auth::authorized::bucket_row;
use crate::auth::authorized::failed;
use crate::auth::row_access::{bucket_acl, ownership};
use crate::bucket::BucketGateway;
use crate::bucket::policy::acl_with_ownership;
use crate::protocol::errors::{error_with_status, invalid_argument};

impl BucketGateway {
    pub(crate) async fn on_get_bucket_acl(
        &self,
        request: S3Request<dto::GetBucketAclInput>,
    ) -> S3Result<S3Response<dto::GetBucketAclOutput>> {
        let expected = request.input.expected_bucket_owner.as_deref();
        let row = bucket_row(&self.objects, &request.extensions, &request.input.bucket, expected).await?;
        let acl = if ownership(&row)?.is_enforced() { Acl::private(&row.owner) } else { bucket_acl(&row)? };
        let owner = Some(owner_of(&self.objects, &row.owner));
        Ok(S3Response::new(dto::GetBucketAclOutput { grants: Some(grants(&self.objects, &acl)), owner }))
    }

    pub(crate) async fn on_put_bucket_acl(
        &self,
        request: S3Request<dto::PutBucketAclInput>,
    ) -> S3Result<S3Response<dto::PutBucketAclOutput>> {
        let S3Request { input, extensions, .. } = request;
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let requested = AclRequest {
            canned: input.acl.as_ref().map(|acl| acl.as_str()),
            headers: [
                input.grant_full_control.as_deref(),
                input.grant_read.as_deref(),
                input.grant_read_acp.as_deref(),
                input.grant_write.as_deref(),
                input.grant_write_acp.as_deref(),
            ],
            document: input.access_control_policy.as_ref(),
        };
        if ownership(&row)?.is_enforced() {
            return Err(acls_off());
        }
        let Some(acl) = requested.resolve(&self.objects, &row.owner, &row.owner)? else {
            let text = "Your request was missing a required header: x-amz-acl";
            return Err(error_with_status("MissingSecurityHeader", http::StatusCode::BAD_REQUEST, text));
        };
        check_acl(&row, &acl)?;
        self.set_document(&extensions, &row.name, DocumentKind::Acl, Some(acl.to_text())).await?;
        Ok(S3Response::new(dto::PutBucketAclOutput::default()))
    }

    /// Adds the access settings of CreateBucket to a new bucket's settings.
    ///
    /// # Errors
    /// `InvalidArgument`, `InvalidBucketAclWithObjectOwnership`.
    pub(crate) fn set_access(
        &self,
        input: &dto::CreateBucketInput,
        owner: &str,
        settings: &mut BucketSettings,
    ) -> S3Result<()> {
        let requested = AclRequest {
            canned: input.acl.as_ref().map(|acl| acl.as_str()),
            headers: [
                input.grant_full_control.as_deref(),
                input.grant_read.as_deref(),
                input.grant_read_acp.as_deref(),
                input.grant_write.as_deref(),
                input.grant_write_acp.as_deref(),
            ],
            document: None,
        };
        let acl = requested.resolve(&self.objects, owner, owner)?.filter(|acl| *acl != Acl::private(owner));
        if let Some(name) = input.object_ownership.as_ref().map(|ownership| ownership.as_str()) {
            let ownership = Ownership::from_name(name).ok_or_else(|| {
                invalid_argument("x-amz-object-ownership", &format!("Invalid x-amz-object-ownership header: {name}"))
            })?;
            if ownership.is_enforced() && acl.as_ref().is_some_and(|acl| acl.reaches_others(owner)) {
                return Err(acl_with_ownership());
            }
            settings.documents.insert(DocumentKind::OwnershipControls, ownership.name().to_owned());
        }
        if let Some(acl) = acl {
            settings.documents.insert(DocumentKind::Acl, acl.to_text());
        }
        Ok(())
    }

    /// Sets or removes one document of a bucket's configuration.
    pub(crate) async fn set_document(
        &self,
        extensions: &http::Extensions,
        bucket: &meridian_types::BucketName,
        kind: DocumentKind,
        text: Option<String>,
    ) -> S3Result<()> {
        let change = SettingChange::Document(kind, text);
        self.objects.buckets().change_bucket(bucket, change).await.map_err(failed(extensions))
    }
}
