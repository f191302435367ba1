//! RestoreObject. In Meridian, objects of every storage class can be read at any time, so there is nothing to restore.
//!
//! Invariants: the request always fails. For an object in an archive class, the response is 501. For any other object,
//! the error is `InvalidObjectState`, as in S3. Tools that restore whole folders rely on `InvalidObjectState` to skip
//! objects.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/API_RestoreObject.html>

use s3s::dto;
use s3s::{S3ErrorCode, S3Request, S3Response, S3Result};

use crate::auth::authorized::checked_bucket;
use crate::auth::authorized::failed;
use crate::object::ObjectGateway;
use crate::object::attributes::storage_class;
use crate::protocol::error_details::with_details;
use crate::protocol::errors::{error, not_implemented};
use crate::protocol::version_ids::plain_read;

/// The archive storage classes. In S3, an object in one of these classes must be restored before it can be read.
const ARCHIVES: [&str; 2] = ["GLACIER", "DEEP_ARCHIVE"];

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
        if ARCHIVES.contains(&class) {
            return Err(not_implemented("RestoreObject"));
        }
        let text = "Restore is not allowed for the object's current storage class";
        Err(with_details(error(S3ErrorCode::InvalidObjectState, text), [("StorageClass", class)]))
    }
}
