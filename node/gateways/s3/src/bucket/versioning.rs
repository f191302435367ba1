//! GetBucketVersioning and PutBucketVersioning.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/API_PutBucketVersioning.html>

use meridian_object::{DocumentKind, SettingChange, Versioning};
use s3s::dto;
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result};

use crate::auth::authorized::bucket_row;
use crate::auth::authorized::failed;
use crate::bucket::BucketGateway;
use crate::protocol::errors::{access_denied, error, malformed_xml};

impl BucketGateway {
    pub(crate) async fn on_get_bucket_versioning(
        &self,
        request: S3Request<dto::GetBucketVersioningInput>,
    ) -> S3Result<S3Response<dto::GetBucketVersioningOutput>> {
        let expected = request.input.expected_bucket_owner.as_deref();
        let row = bucket_row(&self.objects, &request.extensions, &request.input.bucket, expected).await?;
        let status = match row.settings.versioning {
            Versioning::Off => None,
            Versioning::Enabled => Some(dto::BucketVersioningStatus::ENABLED),
            Versioning::Suspended => Some(dto::BucketVersioningStatus::SUSPENDED),
        };
        let status = status.map(dto::BucketVersioningStatus::from_static);
        Ok(S3Response::new(dto::GetBucketVersioningOutput { status, mfa_delete: None }))
    }

    pub(crate) async fn on_put_bucket_versioning(
        &self,
        request: S3Request<dto::PutBucketVersioningInput>,
    ) -> S3Result<S3Response<dto::PutBucketVersioningOutput>> {
        let S3Request { input, extensions, .. } = request;
        let row = bucket_row(&self.objects, &extensions, &input.bucket, input.expected_bucket_owner.as_deref()).await?;
        let configuration = input.versioning_configuration;
        match configuration.mfa_delete.as_ref().map(|mfa| mfa.as_str()) {
            None | Some(dto::MFADelete::DISABLED) => {}
            Some(dto::MFADelete::ENABLED) => return Err(access_denied()), // there are no MFA devices
            Some(_) => return Err(malformed_xml()),
        }
        let status = configuration.status.as_ref().map(|status| status.as_str());
        let versioning = versioning(status, row.settings.object_lock.is_some())?;
        if versioning == Versioning::Suspended && row.settings.document(DocumentKind::Replication).is_some() {
            let text =
                "A replication configuration is present on this bucket, so the versioning state cannot be changed.";
            return Err(error(S3ErrorCode::InvalidBucketState, text));
        }
        let change = SettingChange::Versioning(versioning);
        self.objects.buckets().change_bucket(&row.name, change).await.map_err(failed(&extensions))?;
        Ok(S3Response::new(dto::PutBucketVersioningOutput {}))
    }
}

fn versioning(status: Option<&str>, has_lock: bool) -> S3Result<Versioning> {
    match status {
        Some(dto::BucketVersioningStatus::ENABLED) => Ok(Versioning::Enabled),
        Some(dto::BucketVersioningStatus::SUSPENDED) if has_lock => Err(error(
            S3ErrorCode::InvalidBucketState,
            "An Object Lock configuration is present on this bucket, so the versioning state cannot be changed.",
        )),
        Some(dto::BucketVersioningStatus::SUSPENDED) => Ok(Versioning::Suspended),
        Some(_) => Err(malformed_xml()),
        None => {
            Err(error(S3ErrorCode::IllegalVersioningConfigurationException, "The Versioning element must be specified"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versioning_is_enabled_or_suspended() {
        assert_eq!(versioning(Some("Enabled"), true).unwrap(), Versioning::Enabled);
        assert_eq!(versioning(Some("Suspended"), false).unwrap(), Versioning::Suspended);
        for (status, has_lock, code) in [
            (Some("Suspended"), true, "InvalidBucketState"),
            (Some("enabled"), false, "MalformedXML"),
            (None, false, "IllegalVersioningConfigurationException"),
        ] {
            assert_eq!(versioning(status, has_lock).unwrap_err().code().as_str(), code);
        }
    }
}
