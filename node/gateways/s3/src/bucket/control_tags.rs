//! Bucket tags through the S3 Control API: `/v20180820/tags/ARN`. Terraform reads and writes the tags of a bucket
//! there, and not through S3's own API.
//!
//! Clients prepend the account id to the endpoint's host name, so the account id looks like the bucket name of a
//! virtual-hosted request. An S3 Control request therefore can't be recognised by its host name. It is recognised by
//! the header `x-amz-account-id` instead. Only the tag operations of S3 Control are supported.
//!
//! Invariants: the signature is verified and the permissions are checked before anything is read or written.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/API_control_ListTagsForResource.html>

use std::sync::Arc;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderValue, Method, Response, StatusCode};
use meridian_http_listener::KeyLimits;
use meridian_object::{BucketRow, DocumentKind};
use meridian_sigv4::{Claim, PayloadHash, Verifier, form_decoded};
use s3s::{Body, S3ErrorCode, S3Result, dto};

use crate::auth::credentials::CredentialsProvider;
use crate::auth::guard::Guard;
use crate::auth::key_holder::{KeyHolder, Signer};
use crate::auth::policy_request::{PolicyRequest, RESOURCE_TAGS, removed_names};
use crate::bucket::BucketGateway;
use crate::bucket::documents::checked_tagging;
use crate::protocol::context::RequestContext;
use crate::protocol::document_xml::{from_text, tags_in, to_text};
use crate::protocol::errors::{access_denied, error, key_is_busy, malformed_xml, method_not_allowed};
use crate::protocol::object_errors::object_error;
use crate::protocol::operation::Operation;
use crate::protocol::signature_fields::session_token;
use crate::protocol::xml::Document;

const PATH: &str = "/v20180820/tags/";
pub(crate) const ACCOUNT_HEADER: &str = "x-amz-account-id";
const NAMESPACE: &str = "http://awss3control.amazonaws.com/doc/2018-08-20/";

/// Responds to S3 Control requests for tags.
pub(crate) struct ControlTags {
    pub gateway: BucketGateway,
    pub guard: Guard,
    pub credentials: Arc<dyn CredentialsProvider>,
    /// Limits the number of concurrent requests per access key.
    pub keys: Arc<KeyLimits>,
    pub verifier: Verifier,
}

/// If this is an S3 Control request for tags, returns the name of its bucket. Returns `None` for any other request.
pub(crate) fn tagged_bucket(parts: &Parts) -> Option<String> {
    let arn = parts.uri.path().strip_prefix(PATH).filter(|_| parts.headers.contains_key(ACCOUNT_HEADER))?;
    let arn = form_decoded(arn)?;
    let resource = arn.strip_prefix("arn:aws:s3:")?.splitn(3, ':').nth(2)?;
    Some(resource.strip_prefix("bucket/").unwrap_or(resource).to_owned())
}

impl ControlTags {
    /// ListTagsForResource, TagResource, UntagResource.
    ///
    /// # Errors
    /// The errors of the signature check and of `Guard::check`; `MethodNotAllowed`, `MalformedXML`,
    /// `InvalidTag`.
    pub async fn respond(
        &self,
        parts: &Parts,
        bucket: &str,
        body: &Bytes,
        context: &Arc<RequestContext>,
    ) -> S3Result<Response<Body>> {
        let operation = match parts.method {
            Method::GET => Operation::ListTagsForResource,
            Method::POST => Operation::TagResource,
            Method::DELETE => Operation::UntagResource,
            _ => return Err(method_not_allowed()),
        };
        let row = self.admitted(parts, operation, bucket, body, context).await?;
        if operation == Operation::ListTagsForResource {
            return Ok(listed(&known_tags(row.settings.document(DocumentKind::Tagging))?));
        }
        let (given, removed) = match operation {
            Operation::TagResource => (tags_in(RESOURCE_TAGS, body)?.ok_or_else(malformed_xml)?, Vec::new()),
            _ => (Vec::new(), removed_names(&parts.uri)),
        };
        let revise = |known: Option<&str>| {
            let mut tags = known_tags(known)?;
            tags.retain(|tag| !given.iter().any(|other| other.key == tag.key));
            tags.retain(|tag| !tag.key.as_ref().is_some_and(|key| removed.contains(key)));
            tags.extend(given.iter().cloned());
            match tags.is_empty() {
                true => Ok(None),
                false => to_text(&checked_tagging(dto::Tagging { tag_set: tags })?).map(Some),
            }
        };
        let gateway = self.gateway.for_request(context);
        let revised = gateway.objects.buckets().revise_document(&row.name, DocumentKind::Tagging, revise).await;
        revised.map_err(|failure| object_error(failure, Some(context)))??;
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NO_CONTENT;
        Ok(response)
    }

    /// Authenticates and authorises the request, and returns the bucket's row.
    async fn admitted(
        &self,
        parts: &Parts,
        operation: Operation,
        bucket: &str,
        body: &Bytes,
        context: &Arc<RequestContext>,
    ) -> S3Result<Arc<BucketRow>> {
        let claim = Claim::parse(parts).map_err(|_| access_denied())?;
        let holder = KeyHolder::of(&*self.credentials, claim.access_key()).await?;
        let (hash, now_unix_ms) = (PayloadHash::of(body), self.guard.now_unix_ms());
        self.verifier.verify(parts, &claim, holder.secret(), Some(&hash), now_unix_ms).map_err(|_| {
            let text = "The request signature we calculated does not match the signature you provided.";
            error(S3ErrorCode::SignatureDoesNotMatch, text)
        })?;
        let token = session_token(&parts.headers, &parts.uri);
        let principal = holder.principal(&*self.credentials, claim.access_key(), token.as_deref()).await?;
        if !context.take_permit(&self.keys, claim.access_key(), &principal) {
            return Err(key_is_busy());
        }
        context.set_operation(operation.name());
        Signer::note(context, &self.credentials, (claim.access_key(), token), Arc::new(principal));
        self.guard.audit_bucket(operation, bucket, context).await?;
        let request = PolicyRequest::new(operation, &parts.uri, &parts.headers, context, now_unix_ms);
        self.guard
            .for_request(context)
            .check(PolicyRequest { body: Some(body), ..request }, Some((bucket, None)), context)
            .await?;
        context.granted.bucket().cloned().ok_or_else(access_denied)
    }
}

fn known_tags(document: Option<&str>) -> S3Result<Vec<dto::Tag>> {
    let known = document.map(from_text::<dto::Tagging>).transpose()?;
    Ok(known.map(|tagging| tagging.tag_set).unwrap_or_default())
}

fn listed(tags: &[dto::Tag]) -> Response<Body> {
    let Document(document) = Document::in_namespace(NAMESPACE, "ListTagsForResourceResult", |xml| {
        xml.element("Tags", |xml| tags.iter().for_each(|tag| xml.part("Tag", tag)));
    });
    let mut response = Response::new(Body::from(document));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_is_named_by_either_form_of_its_arn() {
        let bucket = |path: &str, account: bool| {
            let request = http::Request::get(path);
            let request = if account { request.header(ACCOUNT_HEADER, "1") } else { request };
            tagged_bucket(&request.body(()).unwrap().into_parts().0)
        };
        assert_eq!(bucket("/v20180820/tags/arn%3Aaws%3As3%3A%3A%3Ab.c", true).as_deref(), Some("b.c"));
        assert_eq!(bucket("/v20180820/tags/arn:aws:s3:dc-a:1:bucket/b", true).as_deref(), Some("b"));
        assert_eq!(
            bucket("/v20180820/tags/arn%3Aaws%3As3%3A%3A%3Ab", false),
            None,
            "without the account header, this path names an object of the bucket v20180820"
        );
        assert_eq!(bucket("/v20180820/accesspoint/a", true), None);
    }
}
