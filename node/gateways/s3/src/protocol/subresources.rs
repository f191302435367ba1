//! S3's sub-resources, which are query parameters that change the meaning of a request, and the headers of Meridian and
//! MinIO.
//!
//! The library s3s ignores a sub-resource that it does not know. Without the checks in this module,
//! `PUT /bucket/key?annotation` would replace the object, and `GET /bucket?brand-new` would return a listing.
//!
//! Invariant: no operation runs if the request may mean another one (`unknown-is-refused`).

use http::{HeaderMap, Uri};
use meridian_sigv4::{OWN_HEADERS, SUBRESOURCES};
use s3s::{S3ErrorCode, S3Result};

use crate::protocol::error_details::with_details;
use crate::protocol::errors::{error, header_not_implemented, invalid_argument, method_not_allowed, not_implemented};
use crate::protocol::operation::{Operation, parameters};

/// Sub-resources that Meridian does not support.
const NOT_OFFERED: [&str; 8] = [
    "abac",
    "annotation",
    "lambdaArn",
    "metadataAnnotationTable",
    "metadataConfiguration",
    "metadataInventoryTable",
    "metadataJournalTable",
    "replication-metrics",
];
/// The parameters that select no operation. Clients send them also without a value.
const ORDINARY: [&str; 20] = [
    "bucket-region",
    "continuation-token",
    "delimiter",
    "encoding-type",
    "events",
    "fetch-owner",
    "id",
    "key-marker",
    "list-type",
    "marker",
    "max-buckets",
    "max-keys",
    "max-parts",
    "max-uploads",
    "part-number-marker",
    "prefix",
    "start-after",
    "suffix",
    "upload-id-marker",
    "version-id-marker",
];
/// The beginnings of the parameters that stand for headers, or belong to a signature.
const HEADER_PARAMETERS: [&str; 7] = ["cache-", "content-", "expires", "if-", "range", "response-", "x-"];
/// The headers of requests that begin with `OWN_HEADERS`.
const OWN_REQUEST_HEADERS: [&str; 12] = [
    "ack",
    "after",
    "edit",
    "generation",
    "home",
    "if-file",
    "in-place",
    "keep",
    "metadata",
    "move",
    "replication",
    "usage",
];
/// The beginning of the headers and form fields that only MinIO obeys.
pub(crate) const MINIO_HEADERS: &str = "x-minio-";
/// With this header, MinIO stores the files of an archive instead of the archive.
const UNPACK_HEADER: &str = "x-amz-meta-snowball-auto-extract";
const NAMESPACE_HEADER: &str = "x-amz-bucket-namespace";

/// Whether a query names a sub-resource.
pub(crate) fn names_subresource(uri: &Uri) -> bool {
    parameters(uri.query().unwrap_or_default()).any(|(name, _)| SUBRESOURCES.contains(&name))
}

/// Refuses the sub-resources that `operation` does not take. Other unknown parameters are ignored, as in S3, because
/// web pages add them to defeat caches. But a word without a value may be a sub-resource that AWS has added recently.
///
/// # Errors
/// `NotImplemented` for an unknown or unsupported sub-resource, `InvalidArgument` for a misplaced version or part,
/// else `MethodNotAllowed`.
pub(crate) fn check_query(operation: Operation, query: &str) -> S3Result<()> {
    refuse_unknown(query)?;
    match parameters(query).map(|(name, _)| name).find(|name| SUBRESOURCES.contains(name) && !operation.takes(name)) {
        None => Ok(()),
        Some(name @ "versionId") => Err(invalid_argument(name, "This operation does not accept a version-id.")),
        Some(name @ "partNumber") => {
            Err(invalid_argument(name, "This operation does not accept partNumber without uploadId"))
        }
        Some(_) => Err(method_not_allowed()),
    }
}

/// The part of `check_query` that needs no operation.
pub(crate) fn refuse_unknown(query: &str) -> S3Result<()> {
    let is_unknown =
        |(name, value): &(&str, &str)| NOT_OFFERED.contains(name) || (value.is_empty() && may_be_new_subresource(name));
    parameters(query)
        .find(is_unknown)
        .map_or(Ok(()), |(name, _)| Err(not_implemented(&format!("The sub-resource {name}"))))
}

fn may_be_new_subresource(name: &str) -> bool {
    let is_header = |start: &&str| name.get(..start.len()).is_some_and(|it| it.eq_ignore_ascii_case(start));
    name.starts_with(|letter: char| letter.is_ascii_alphabetic())
        && name.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'-')
        && !SUBRESOURCES.contains(&name)
        && !ORDINARY.contains(&name)
        && !HEADER_PARAMETERS.iter().any(is_header)
}

/// Refuses the headers that would be ignored although the client relies on them, such as a misspelt `x-meridian-ack`.
///
/// # Errors
/// `NotImplemented`.
pub(crate) fn check_headers(headers: &HeaderMap) -> S3Result<()> {
    let is_unknown = |name: &str| name.strip_prefix(OWN_HEADERS).is_some_and(|own| !OWN_REQUEST_HEADERS.contains(&own));
    let unknown = headers
        .iter()
        .find(|(name, value)| is_unknown(name.as_str()) || (*name == NAMESPACE_HEADER && *value != "global"));
    unknown.map_or(Ok(()), |(name, _)| Err(header_not_implemented(name.as_str())))
}

/// Refuses the headers with which MinIO would store, delete or return something else than S3 does.
///
/// # Errors
/// `NotImplemented`.
pub(crate) fn check_minio_headers(operation: Operation, headers: &HeaderMap) -> S3Result<()> {
    for (name, _) in headers.iter().filter(|(_, value)| *value != "false") {
        let advice = match (name.as_str(), operation) {
            // If the force is needed, these fail with the error that says why.
            ("x-minio-force-delete", Operation::DeleteBucket) | ("x-minio-force-create", Operation::CreateBucket) => {
                continue;
            }
            ("x-minio-force-delete", _) => "List the objects and their versions, and delete each one.",
            (UNPACK_HEADER, Operation::PutObject) | ("x-minio-extract", _) => "Unpack the archive at the client.",
            (name, _) if name.starts_with(MINIO_HEADERS) => {
                "Leave it out. To keep the dates and versions of MinIO's objects, use `meridian import`."
            }
            _ => continue,
        };
        let text = format!("MinIO's header {name} is not implemented here. {advice}");
        return Err(with_details(error(S3ErrorCode::NotImplemented, text), [("Header", name.as_str())]));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(operation: Operation, query: &str) -> Option<u16> {
        check_query(operation, query).err()?.status_code().map(|status| status.as_u16())
    }

    #[test]
    fn unexpected_subresources_are_refused() {
        for (query, status) in [
            ("replication", 405),
            ("acl=", 405),
            ("x-id=a&versionId=5", 400),
            ("partNumber=5", 400),
            ("uploadId=5", 405),
            ("metadataConfiguration", 501),
            ("annotation&annotationName=a", 501),
        ] {
            for operation in [Operation::DeleteBucket, Operation::PutObject, Operation::ListObjects] {
                assert_eq!(refused(operation, query), Some(status), "{query}");
            }
        }
        assert_eq!(refused(Operation::DeleteBucket, "x-id=DeleteBucket&X-Amz-Signature=1&X-Amz-Security-Token="), None);
        assert_eq!(refused(Operation::DeleteObject, "versionId=null"), None);
        assert_eq!(refused(Operation::UploadPartCopy, "partNumber=1&uploadId=a"), None);
    }

    #[test]
    fn every_operation_refuses_an_unknown_word_without_a_value() {
        for &operation in Operation::ALL {
            for query in ["brandNew", "brand-new=&name=a"] {
                assert_eq!(refused(operation, query), Some(501), "{operation:?} {query}");
            }
            for query in ["", "unknown=1", "1700000000", "v2", "prefix=&marker"] {
                assert_eq!(refused(operation, query), None, "{operation:?} {query}");
            }
        }
    }
}
