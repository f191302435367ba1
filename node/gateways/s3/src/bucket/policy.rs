//! Bucket policies, their status, public access blocks and ownership controls.

use http::header::CONTENT_TYPE;
use http::{HeaderValue, StatusCode};
use meridian_object::DocumentKind as Setting;
use meridian_policy::{DocumentKind, Ownership, Policy, with_ids, with_names};
use s3s::dto;
use s3s::{S3Error, S3ErrorCode, S3Request, S3Response, S3Result};

use crate::auth::authorized::bucket_row;
use crate::auth::authorized::failed;
use crate::auth::policy_actions::check_actions;
use crate::auth::principals::known_principals;
use crate::auth::row_access::{access_block, bucket_acl};
use crate::bucket::BucketGateway;
use crate::protocol::document_xml::{from_text, to_text};
use crate::protocol::error_details::with_details;
use crate::protocol::errors::{access_denied, error, error_with_status};
use crate::protocol::xml::Document;

impl BucketGateway {
    pub(crate) async fn on_get_bucket_policy(
        &self,
        request: S3Request<dto::GetBucketPolicyInput>,
    ) -> S3Result<S3Response<dto::GetBucketPolicyOutput>> {
        let expected = request.input.expected_bucket_owner.as_deref();
        let row = bucket_row(&self.objects, &request.extensions, &request.input.bucket, expected).await?;
        let policy = &*row.policy().ok_or_else(no_policy)?;
        let known =
            known_principals(&self.objects, &[policy], &row.owner).await.map_err(failed(&request.extensions))?;
        let policy = with_names(policy, &known);
        let mut response = S3Response::new(dto::GetBucketPolicyOutput { policy: Some(policy) });
        response.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        Ok(response)
    }

    pub(crate) async fn on_put_bucket_policy(
        &self,
        request: S3Request<dto::PutBucketPolicyInput>,
    ) -> S3Result<S3Response<dto::PutBucketPolicyOutput>> {
        let S3Request { input, extensions, .. } = request;
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let parse = |text: &str| {
            let parsed = Policy::parse(text, DocumentKind::Bucket(row.name.as_str()));
            parsed.map_err(|failure| error(S3ErrorCode::MalformedPolicy, failure.to_string()))
        };
        parse(&input.policy)?;
        check_actions(&input.policy)?;
        let known = known_principals(&self.objects, &[&input.policy], &row.owner).await.map_err(failed(&extensions))?;
        let stored = with_ids(&input.policy, &known, &row.owner).map_err(|unknown| {
            let refused = error(S3ErrorCode::MalformedPolicy, "Invalid principal in policy");
            with_details(refused, [("Detail", &unknown)])
        })?;
        // Parse the policy again. The stored form has ids instead of names, so it can be longer and may exceed the size
        // limit.
        let policy = parse(&stored)?;
        if access_block(&row)?.block_public_policy && policy.is_public() {
            return Err(access_denied());
        }
        self.set_document(&extensions, &row.name, Setting::Policy, Some(stored)).await?;
        Ok(S3Response::new(dto::PutBucketPolicyOutput::default()))
    }

    pub(crate) async fn on_delete_bucket_policy(
        &self,
        request: S3Request<dto::DeleteBucketPolicyInput>,
    ) -> S3Result<S3Response<dto::DeleteBucketPolicyOutput>> {
        let S3Request { input, extensions, .. } = request;
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        self.set_document(&extensions, &row.name, Setting::Policy, None).await?;
        Ok(S3Response::new(dto::DeleteBucketPolicyOutput::default()))
    }

    /// Whether the policy is public and not blocked; ACLs are not considered.
    pub(crate) async fn on_get_bucket_policy_status(
        &self,
        request: S3Request<dto::GetBucketPolicyStatusInput>,
    ) -> S3Result<S3Response<dto::GetBucketPolicyStatusOutput>> {
        let expected = request.input.expected_bucket_owner.as_deref();
        let row = bucket_row(&self.objects, &request.extensions, &request.input.bucket, expected).await?;
        let text = &*row.policy().ok_or_else(no_policy)?;
        let policy = Policy::parse(text, DocumentKind::Bucket(row.name.as_str())).ok();
        let is_public = !access_block(&row)?.restrict_public_buckets && policy.is_some_and(|policy| policy.is_public());
        let status = dto::PolicyStatus { is_public: Some(is_public) };
        Ok(Document::of("PolicyStatus", &status).with(Default::default()))
    }

    pub(crate) async fn on_get_public_access_block(
        &self,
        request: S3Request<dto::GetPublicAccessBlockInput>,
    ) -> S3Result<S3Response<dto::GetPublicAccessBlockOutput>> {
        let expected = request.input.expected_bucket_owner.as_deref();
        let row = bucket_row(&self.objects, &request.extensions, &request.input.bucket, expected).await?;
        let Some(text) = row.settings.document(Setting::PublicAccessBlock) else {
            return Err(error_with_status(
                "NoSuchPublicAccessBlockConfiguration",
                StatusCode::NOT_FOUND,
                "The public access block configuration was not found",
            ));
        };
        let block: dto::PublicAccessBlockConfiguration = from_text(text)?;
        Ok(Document::of("PublicAccessBlockConfiguration", &block).with(Default::default()))
    }

    pub(crate) async fn on_put_public_access_block(
        &self,
        request: S3Request<dto::PutPublicAccessBlockInput>,
    ) -> S3Result<S3Response<dto::PutPublicAccessBlockOutput>> {
        let S3Request { input, extensions, .. } = request;
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let requested = input.public_access_block_configuration;
        let set = |switch: Option<bool>| Some(switch == Some(true)); // an omitted switch is stored and returned as off
        let block = dto::PublicAccessBlockConfiguration {
            block_public_acls: set(requested.block_public_acls),
            block_public_policy: set(requested.block_public_policy),
            ignore_public_acls: set(requested.ignore_public_acls),
            restrict_public_buckets: set(requested.restrict_public_buckets),
        };
        self.set_document(&extensions, &row.name, Setting::PublicAccessBlock, Some(to_text(&block)?)).await?;
        Ok(S3Response::new(dto::PutPublicAccessBlockOutput::default()))
    }

    pub(crate) async fn on_delete_public_access_block(
        &self,
        request: S3Request<dto::DeletePublicAccessBlockInput>,
    ) -> S3Result<S3Response<dto::DeletePublicAccessBlockOutput>> {
        let S3Request { input, extensions, .. } = request;
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        self.set_document(&extensions, &row.name, Setting::PublicAccessBlock, None).await?;
        Ok(S3Response::new(dto::DeletePublicAccessBlockOutput::default()))
    }

    pub(crate) async fn on_get_bucket_ownership_controls(
        &self,
        request: S3Request<dto::GetBucketOwnershipControlsInput>,
    ) -> S3Result<S3Response<dto::GetBucketOwnershipControlsOutput>> {
        let expected = request.input.expected_bucket_owner.as_deref();
        let row = bucket_row(&self.objects, &request.extensions, &request.input.bucket, expected).await?;
        let Some(name) = row.settings.document(Setting::OwnershipControls) else {
            return Err(error_with_status(
                "OwnershipControlsNotFoundError",
                StatusCode::NOT_FOUND,
                "The bucket ownership controls were not found",
            ));
        };
        let rule = dto::OwnershipControlsRule { object_ownership: name.to_owned().into() };
        let controls = dto::OwnershipControls { rules: vec![rule] };
        Ok(Document::of("OwnershipControls", &controls).with(Default::default()))
    }

    pub(crate) async fn on_put_bucket_ownership_controls(
        &self,
        request: S3Request<dto::PutBucketOwnershipControlsInput>,
    ) -> S3Result<S3Response<dto::PutBucketOwnershipControlsOutput>> {
        let S3Request { input, extensions, .. } = request;
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let malformed = || {
            let text = "The XML you provided was not well-formed or did not validate against our published schema";
            error(S3ErrorCode::MalformedXML, text)
        };
        let [rule] = &input.ownership_controls.rules[..] else { return Err(malformed()) };
        let ownership = Ownership::from_name(rule.object_ownership.as_str()).ok_or_else(malformed)?;
        if ownership.is_enforced() && bucket_acl(&row)?.reaches_others(&row.owner) {
            return Err(acl_with_ownership());
        }
        let text = Some(ownership.name().to_owned());
        self.set_document(&extensions, &row.name, Setting::OwnershipControls, text).await?;
        Ok(S3Response::new(dto::PutBucketOwnershipControlsOutput::default()))
    }

    pub(crate) async fn on_delete_bucket_ownership_controls(
        &self,
        request: S3Request<dto::DeleteBucketOwnershipControlsInput>,
    ) -> S3Result<S3Response<dto::DeleteBucketOwnershipControlsOutput>> {
        let S3Request { input, extensions, .. } = request;
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        self.set_document(&extensions, &row.name, Setting::OwnershipControls, None).await?;
        Ok(S3Response::new(dto::DeleteBucketOwnershipControlsOutput::default()))
    }
}

fn no_policy() -> S3Error {
    error(S3ErrorCode::NoSuchBucketPolicy, "The bucket policy does not exist")
}

pub(crate) fn acl_with_ownership() -> S3Error {
    error_with_status(
        "InvalidBucketAclWithObjectOwnership",
        StatusCode::BAD_REQUEST,
        "Bucket cannot have ACLs set with ObjectOwnership's BucketOwnerEnforced setting",
    )
}
