//! The parameters and headers that each operation on files obeys. `Understood` refuses the others, and describes the
//! patterns.
//!
//! Invariant: a name is listed for an operation only if its handler reads it, or if the result is the same without it.

use axum::http::request::Parts;
use meridian_http_api::{NotUnderstood, Understood, check_read};

use crate::blob::{argument, arguments, is_form};
use crate::operations::FileOperation;

const NOT_IN_READ_OF_FILE: &[&str] = &[
    "crop_*",
    "dl",
    "height",
    "metadata",
    "namePatternExclude",
    "partNumber",
    "proxyChunkId",
    "resolveManifest",
    "response-*",
    "tagging",
    "versionId",
    "width",
];

/// The headers of `session`.
const SESSION: &[&str] = &["x-meridian-ack", "x-meridian-after"];
const WRITE_FILE: Understood = Understood {
    parameters: &["op", "ttl"],
    headers: &[
        "content-disposition",
        "content-encoding",
        "content-md5",
        "if-match",
        "if-none-match",
        "if-unmodified-since",
        "x-amz-meta-*",
        "x-meridian-ack",
        "x-meridian-after",
    ],
};
const MAKE_DIRECTORY: Understood =
    Understood { parameters: &[], headers: &["content-md5", "x-meridian-ack", "x-meridian-after"] };

/// Checks a request of the file API. `is_directory` says whether its path ends with a slash.
///
/// # Errors
/// The first parameter or header that the operation would ignore.
pub(super) fn check_file_request(
    operation: FileOperation,
    is_directory: bool,
    parts: &Parts,
) -> Result<(), NotUnderstood> {
    let given = arguments(&parts.uri);
    let only = |parameters| Understood { parameters, headers: SESSION };
    let understood = match operation {
        FileOperation::ListBuckets | FileOperation::List if argument(&parts.uri, "tagging").is_some() => {
            return Err(NotUnderstood::Parameter("tagging".to_owned()));
        }
        FileOperation::ListBuckets | FileOperation::List | FileOperation::Read | FileOperation::GetTags => {
            return check_read(&given, NOT_IN_READ_OF_FILE);
        }
        FileOperation::Write if is_directory && !is_form(&parts.headers) => MAKE_DIRECTORY,
        FileOperation::Write => WRITE_FILE,
        FileOperation::Copy => only(&["cp.from"]),
        FileOperation::Move => only(&["mv.from"]),
        FileOperation::Delete => only(&["recursive=true", "recursive=false", "recursive="]),
        FileOperation::PutTags | FileOperation::DeleteTags => only(&["tagging="]),
    };
    understood.check(&given, &parts.headers)
}
