//! Handles RenameObject. Also handles two variants of CopyObject that copy no bytes: one renames an object, and the
//! other changes an object's metadata in place (docs/design/files.md).
//!
//! A standard CopyObject must create a copy and a new version, so a client must select these two variants explicitly,
//! with the header `x-meridian-move` or `x-meridian-in-place`. Other S3 stores ignore these headers and make a normal
//! copy.
//!
//! Invariants: the request was already authorised as a copy. A rename was also authorised as a delete of its source.

use std::sync::Arc;

use http::header::{IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_UNMODIFIED_SINCE};
use http::request::Parts;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue, Response};
use meridian_object::{Change, ChangeRequest, Condition, CopyRequest, Directive, Preconditions, RenameRequest};
use s3s::dto;
use s3s::{Body, S3Response, S3Result};

use crate::auth::authorized::failed;
use crate::auth::guard::{Authorized, MOVE_HEADER};
use crate::object::ObjectGateway;
use crate::protocol::conditions::{ReadConditions, date_of, etag_of, write_condition};
use crate::protocol::context::{RequestContext, set_working};
use crate::protocol::errors::{header_not_implemented, invalid_request};
use crate::protocol::object_errors::object_error;
use crate::protocol::wire_values::{bucket_name, object_key, rename_source};
use crate::protocol::xml::Document;

const IN_PLACE_HEADER: &str = "x-meridian-in-place";
/// The response header that reports that the source was removed.
const MOVED_HEADER: &str = "x-meridian-moved";

/// The operation that a client requests instead of a copy.
pub(crate) enum WithoutCopy {
    /// With the conditions on the object.
    Metadata(ChangeRequest, Preconditions),
    Rename(RenameRequest),
}

impl WithoutCopy {
    /// The operation that replaces this copy; `None` if the request needs a normal copy.
    pub(crate) fn of(copy: &CopyRequest, headers: &HeaderMap) -> Option<Self> {
        let source = &copy.source;
        let other_conditions = Preconditions { if_match: None, ..source.preconditions.clone() };
        let is_whole = source.version.is_none() && other_conditions == Preconditions::default() && !copy.changes;
        if source.bucket != copy.bucket || !is_whole || attribute_header(headers).is_some() {
            return None;
        }
        let (bucket, condition) = (copy.bucket.clone(), copy.condition.clone());
        let is_same = source.key == copy.key;
        let changes_metadata = copy.metadata == Directive::Replace && condition == Condition::None;
        if headers.contains_key(IN_PLACE_HEADER) && is_same && changes_metadata {
            let (key, change) = (copy.key.clone(), Change::Metadata(copy.attributes.user_metadata.clone()));
            let change = ChangeRequest { bucket, key, version: None, change, bypass_governance: false };
            return Some(Self::Metadata(change, source.preconditions.clone()));
        }
        let is_move = headers.contains_key(MOVE_HEADER)
            && !is_same
            && source.preconditions.if_match.is_none()
            && copy.metadata == Directive::Copy;
        let (from, to, source) = (source.key.clone(), copy.key.clone(), Preconditions::default());
        is_move.then_some(Self::Rename(RenameRequest { bucket, from, to, condition, source }))
    }
}

impl ObjectGateway {
    /// Handles RenameObject. The request is parsed here, because s3s does not support this operation.
    ///
    /// Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/API_RenameObject.html>
    pub(crate) async fn rename_object(
        &self,
        _: &Authorized,
        parts: &Parts,
        context: &Arc<RequestContext>,
    ) -> S3Result<Response<Body>> {
        let headers = &parts.headers;
        if let Some(name) = [IF_MODIFIED_SINCE, IF_UNMODIFIED_SINCE].iter().find(|name| headers.contains_key(*name)) {
            return Err(header_not_implemented(name.as_str()));
        }
        if let Some(name) = attribute_header(headers) {
            return Err(invalid_request(format!("A renamed object keeps its attributes: {name} is not allowed.")));
        }
        let bucket = bucket_name(context.target.bucket().unwrap_or_default())?;
        let (from, to) = (rename_source(headers, &bucket)?, object_key(context.target.key())?);
        if from == to {
            return Err(invalid_request("The source and the destination of a rename must be different keys."));
        }
        let name = HeaderName::from_static;
        let source = ReadConditions {
            if_match: etag_of(headers, &name("x-amz-rename-source-if-match"))?,
            if_none_match: etag_of(headers, &name("x-amz-rename-source-if-none-match"))?,
            if_modified_since: date_of(headers, &name("x-amz-rename-source-if-modified-since"))?,
            if_unmodified_since: date_of(headers, &name("x-amz-rename-source-if-unmodified-since"))?,
        };
        let condition = write_condition(etag_of(headers, &IF_MATCH)?, etag_of(headers, &IF_NONE_MATCH)?)?;
        let request = RenameRequest { bucket, from, to, condition, source: source.at(self.objects.now_unix_ms()) };
        self.objects.renames().rename(request).await.map_err(|failure| object_error(failure, Some(context)))?;
        Ok(Response::new(Body::empty()))
    }

    pub(crate) async fn without_copy(
        &self,
        request: WithoutCopy,
        extensions: &Extensions,
    ) -> S3Result<S3Response<dto::CopyObjectOutput>> {
        match request {
            WithoutCopy::Metadata(change, preconditions) => {
                self.change_metadata(change, preconditions, extensions).await
            }
            WithoutCopy::Rename(rename) => {
                set_working(extensions);
                let renamed = self.objects.renames().rename(rename).await.map_err(failed(extensions))?;
                let result = Document::new("CopyObjectResult", |xml| {
                    xml.text("ETag", &format!("\"{}\"", renamed.etag));
                    xml.time("LastModified", renamed.stamp.timestamp.unix_ms());
                    // Report the move in the body as well as in a header. If the operation takes long, the response
                    // headers are sent before the result is known.
                    xml.text("Moved", "true");
                });
                let mut response = result.with(dto::CopyObjectOutput::default());
                response.headers.insert(MOVED_HEADER, HeaderValue::from_static("true"));
                Ok(response)
            }
        }
    }

    async fn change_metadata(
        &self,
        change: ChangeRequest,
        preconditions: Preconditions,
        extensions: &Extensions,
    ) -> S3Result<S3Response<dto::CopyObjectOutput>> {
        set_working(extensions); // in a bucket with object lock, the bytes are copied
        let changed = self.objects.edits().change_if(change, &preconditions).await.map_err(failed(extensions))?;
        let result = Document::new("CopyObjectResult", |xml| {
            xml.text("ETag", &format!("\"{}\"", changed.etag));
            xml.time("LastModified", changed.last_modified_unix_ms);
        });
        Ok(result.with(dto::CopyObjectOutput::default()))
    }
}

/// Finds a header that sets an attribute of the object. A request with such a header must not become a rename or a
/// change in place. A policy may have allowed the request only because the header is present, but both would ignore it.
fn attribute_header(headers: &HeaderMap) -> Option<&HeaderName> {
    const NAMES: [&str; 8] = [
        "acl",
        "copy-source-server-side-encryption",
        "grant-",
        "object-lock-",
        "server-side-encryption",
        "storage-class",
        "tagging",
        "website-redirect",
    ];
    let sets = |name: &str| NAMES.iter().any(|start| name.starts_with(start));
    headers.keys().find(|name| name.as_str().strip_prefix("x-amz-").is_some_and(sets))
}
