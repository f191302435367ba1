//! Applies the `Deny` statements of policies to the file API. Only administrators can use it, so no `Allow` is needed.

use axum::http::request::Parts;
use meridian_object::{ObjectError, RefusalCode};
use meridian_sigv4::Claim;

use super::path::FilePath;
use crate::blob::BlobState;
use crate::operations::FileOperation;

const LIST: &str = "s3:ListBucket";
const GET: &str = "s3:GetObject";
const PUT: &str = "s3:PutObject";
const DELETE: &str = "s3:DeleteObject";

/// The actions of an operation on its path, and on the source of a copy or a move.
fn actions_of(operation: FileOperation) -> [&'static [&'static str]; 2] {
    match operation {
        FileOperation::ListBuckets => [&[], &[]],
        FileOperation::List => [&[LIST], &[]],
        FileOperation::Read => [&[GET], &[]],
        FileOperation::Write => [&[PUT], &[]],
        FileOperation::Copy => [&[PUT], &[GET]],
        FileOperation::Move => [&[PUT], &[GET, DELETE]],
        FileOperation::Delete => [&[DELETE], &[]],
        FileOperation::GetTags => [&["s3:GetObjectTagging"], &[]],
        FileOperation::PutTags => [&["s3:PutObjectTagging"], &[]],
        FileOperation::DeleteTags => [&["s3:DeleteObjectTagging"], &[]],
    }
}

/// Checks an operation on `paths`: its own path and its source. An operation on a directory, other than a listing, is
/// refused if it is denied for any object of the bucket. A missing bucket is left for the operation to report.
///
/// # Errors
/// `Refused` with `AccessDenied`; `Unavailable`.
pub(super) async fn check(
    state: &BlobState,
    parts: &Parts,
    operation: FileOperation,
    paths: [Option<&FilePath>; 2],
) -> Result<(), ObjectError> {
    let access_key = Claim::parse(parts).map(|claim| claim.access_key().to_owned()).unwrap_or_default();
    for (path, actions) in paths.into_iter().zip(actions_of(operation)) {
        let (bucket, key) = match path {
            None | Some(FilePath::Root) => continue,
            Some(FilePath::File(file)) => (&file.bucket, Some(file.key.as_str())),
            Some(FilePath::Directory(directory)) => {
                (&directory.bucket, (operation == FileOperation::List).then_some(directory.prefix.as_str()))
            }
        };
        let row = match state.objects.buckets().bucket_or_past(bucket).await {
            Err(ObjectError::NoSuchBucket(_)) => continue,
            row => row?,
        };
        for &action in actions {
            if !state.view.allows_administrator((&access_key, parts), (&row, key), action).await? {
                let message = format!("a policy denies {action} in {bucket}: see `meridian user may`");
                return Err(ObjectError::Refused { code: RefusalCode::AccessDenied, message });
            }
        }
    }
    Ok(())
}
