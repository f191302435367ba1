//! Uploads from an HTML form in a browser (PostObject). This module parses the form, checks its policy and signature,
//! and stores its file in the same way as a PUT.
//!
//! The s3s library supports forms, but would hold the whole file in memory. So forms bypass that library.
//!
//! Invariants: policy, signature and permissions are checked before any byte of the file is stored; a file that is
//! larger or smaller than the policy allows is not stored; a form field has the same meaning as the corresponding
//! header of a PUT.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/API/RESTObjectPOST.html>

mod fields;
mod response;
mod signature;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{Extensions, HeaderMap, Method, Response, StatusCode, Uri};
use http_body::Frame;
use http_body_util::StreamBody;
use meridian_http_listener::{KeyLimits, Stall, UNAUTHENTICATED_BODY_TIMEOUT};
use meridian_object::{BodyFinish, Condition, ObjectError, PutRequest, RefusalCode};
use meridian_types::limits::PART_SIZE_MAX;
use meridian_upload_bodies::{FileStream, Form, FormError, PolicyError, PostPolicy};
use s3s::{Body, S3Error, S3ErrorCode, S3Result, StdError};

use crate::auth::credentials::CredentialsProvider;
use crate::auth::guard::Guard;
use crate::auth::key_holder::Signer;
use crate::auth::policy_request::PolicyRequest;
use crate::object::ObjectGateway;
use crate::object::form::fields::{attributes, check_own_headers, headers};
use crate::object::form::response::{Stored, form_response};
use crate::object::form::signature::signer;
use crate::protocol::checksums::{promised, verified, with_default};
use crate::protocol::context::{BodyFault, RequestContext};
use crate::protocol::error_details::with_details;
use crate::protocol::errors::{error, error_with_status, invalid_argument, key_is_busy, slow_down};
use crate::protocol::object_errors::{fault_error, object_error};
use crate::protocol::operation::Operation;
use crate::protocol::wire_values::{bucket_name, object_key};

/// Memory reserved for a form whose signature is not verified yet. It covers the fields and the current piece of the
/// body.
const UNSIGNED_SIZE_MAX: usize = 32 << 10;
/// A placeholder in the form's `key` field. It is replaced with the name of the uploaded file.
const FILE_NAME_VARIABLE: &str = "${filename}";

/// Handles the forms of one gateway.
pub(crate) struct Forms {
    pub gateway: ObjectGateway,
    pub guard: Guard,
    pub credentials: Arc<dyn CredentialsProvider>,
    /// Limits the number of concurrent requests per access key.
    pub keys: Arc<KeyLimits>,
    /// Whether Signature Version 2 is accepted.
    pub signature_v2: bool,
}

/// Whether a request is a form. A request with a query string is a different operation, whatever its content type.
pub(crate) fn is_form(method: &Method, uri: &Uri, headers: &HeaderMap) -> bool {
    method == Method::POST && names_form(headers) && uri.query().is_none_or(str::is_empty)
}

/// Whether the content type is that of a form.
fn names_form(headers: &HeaderMap) -> bool {
    const TYPE: &[u8] = b"multipart/form-data";
    let given = headers.get(CONTENT_TYPE).map(|value| value.as_bytes()).unwrap_or_default();
    given.len() >= TYPE.len() && given[..TYPE.len()].eq_ignore_ascii_case(TYPE)
}

impl Forms {
    /// Stores the file of a form that was sent to `bucket`.
    ///
    /// # Errors
    /// S3's error for a form that is malformed, not allowed, or can't be stored.
    pub async fn post<S>(
        &self,
        parts: &Parts,
        bucket: &str,
        body: S,
        context: &Arc<RequestContext>,
    ) -> S3Result<Response<Body>>
    where
        S: Stream<Item = Result<Bytes, StdError>> + Send + Unpin + 'static,
    {
        context.set_operation(Operation::PostObject.name());
        let (gateway, guard) = (self.gateway.for_request(context), self.guard.for_request(context));
        let content_type = parts.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        if !context.hold(UNSIGNED_SIZE_MAX) {
            return Err(slow_down("Please reduce your request rate: too many forms are being read."));
        }
        let read = Stall::limit(UNAUTHENTICATED_BODY_TIMEOUT, Form::read(body, content_type)).await;
        let read = read.ok_or_else(|| fault_error(&BodyFault::Idle))?;
        let mut form = read.map_err(|failure| form_error(&failure, context))?;
        let key = key_of(&mut form)?;
        let objects = &gateway.objects;
        if let Some((access_key, principal)) = signer(&form.fields, &*self.credentials, self.signature_v2).await? {
            if !context.take_permit(&self.keys, access_key, &principal) {
                return Err(key_is_busy());
            }
            check_own_headers(&form, &parts.headers)?;
            let token = form.field("x-amz-security-token").map(str::to_owned);
            Signer::note(context, &self.credentials, (access_key, token), Arc::new(principal));
        }
        let (min, max) = match form.field("policy") {
            Some(policy) => {
                let policy = PostPolicy::parse(policy).map_err(|refused| policy_error(&refused))?;
                let checked = policy.check(&form.fields, bucket, objects.now_unix_ms());
                checked.map_err(|refused| policy_error(&refused))?;
                policy.length_range()
            }
            None => (0, u64::MAX),
        };
        let headers = headers(&form, &parts.headers)?;
        let policy_request =
            PolicyRequest::new(Operation::PostObject, &parts.uri, &headers, context, objects.now_unix_ms());
        guard.check(policy_request, Some((bucket, Some(&key))), context).await?;
        objects.rows().vouch_for_date();
        let mut extensions = Extensions::new();
        extensions.insert(Arc::clone(context));
        let encryption = gateway.sse.over(context.secure).requested_encryption(&headers)?;
        let attributes = gateway.with_access(&extensions, &headers, attributes(&form)?).await?;
        let (file, size) = counted(form.file, max);
        let proposed = Arc::clone(&size);
        let blob = Body::http_body_unsync(StreamBody::new(file)).into();
        let body = with_default(verified(Some(blob), promised(&headers)?, Some(Arc::clone(context))));
        let put = PutRequest {
            bucket: bucket_name(bucket)?,
            key: object_key(&key)?,
            attributes,
            body: body.stream,
            length: None,
            content_md5: None,
            condition: Condition::None,
            finish: Some(within(min, max, size, body.finish)),
        };
        let stored = objects.put_with_key(put, encryption).await;
        let outcome = stored.map_err(|failure| {
            let refused = object_error(failure, Some(context));
            with_sizes(refused, proposed.load(Ordering::Relaxed), min, max)
        })?;
        let stored = Stored { outcome: &outcome, bucket, key: &key, is_secure: context.secure };
        form_response(&stored, &form.fields, &headers, &parts.headers, &parts.uri)
    }
}

/// S3's error for a form that could not be read. If the transfer of the body failed, that failure is reported, because
/// the parse error is only its consequence.
fn form_error(failure: &FormError, context: &RequestContext) -> S3Error {
    if let Some(fault) = context.body.fault() {
        return fault_error(fault);
    }
    match failure {
        FormError::Malformed(cause) => {
            tracing::debug!(?cause, "a form could not be read");
            let text = "The body of your POST request is not well-formed multipart/form-data.";
            error(S3ErrorCode::MalformedPOSTRequest, text)
        }
        FormError::FieldsTooLarge => {
            let text = "Your POST request fields preceding the upload file were too large.";
            error_with_status("MaxPostPreDataLengthExceededError", StatusCode::BAD_REQUEST, text)
        }
        FormError::NoFile => error(S3ErrorCode::InvalidArgument, "POST requires exactly one file upload per request."),
    }
}

fn policy_error(refused: &PolicyError) -> S3Error {
    let code = match refused {
        PolicyError::Invalid(_) => S3ErrorCode::InvalidPolicyDocument,
        PolicyError::Denied(_) => S3ErrorCode::AccessDenied,
    };
    error(code, refused.to_string())
}

/// Replaces `${filename}` in the form's key and returns the key. The policy is checked against this final key.
fn key_of(form: &mut Form) -> S3Result<String> {
    let Some((_, key)) = form.fields.iter_mut().find(|(name, _)| name == "key") else {
        let text =
            "Bucket POST must contain a field named 'key'.  If it is specified, please check the order of the fields.";
        return Err(error(S3ErrorCode::InvalidArgument, text));
    };
    if form.has_file_name {
        *key = key.replace(FILE_NAME_VARIABLE, &form.file_name);
    }
    if key.is_empty() {
        return Err(invalid_argument("key", "User key must have a length greater than 0."));
    }
    Ok(key.clone())
}

/// Counts the bytes of the file, and ends its stream once the count exceeds `max`. `within` then refuses the file.
fn counted(
    file: FileStream,
    max: u64,
) -> (impl Stream<Item = Result<Frame<Bytes>, StdError>> + Send + 'static, Arc<AtomicU64>) {
    let size = Arc::new(AtomicU64::new(0));
    let counting = Arc::clone(&size);
    let pieces = stream::unfold(file, move |mut file| {
        let size = Arc::clone(&counting);
        async move {
            if size.load(Ordering::Relaxed) > max {
                return None;
            }
            let piece = file.next().await?;
            if let Ok(bytes) = &piece {
                size.fetch_add(bytes.len() as u64, Ordering::Relaxed);
            }
            Some((piece.map(Frame::data), file))
        }
    });
    (pieces, size)
}

/// Adds the actual and the allowed size to an `EntityTooLarge` or `EntityTooSmall` error.
fn with_sizes(refused: S3Error, size: u64, min: u64, max: u64) -> S3Error {
    let (name, allowed) = match refused.code().as_str() {
        "EntityTooLarge" => ("MaxSizeAllowed", max.min(PART_SIZE_MAX)),
        "EntityTooSmall" => ("MinSizeAllowed", min),
        _ => return refused,
    };
    with_details(refused, [("ProposedSize", &size.to_string()), (name, &allowed.to_string())])
}

/// Accepts the file if its size is within the policy's limits and its content matches the form's checksum.
fn within(min: u64, max: u64, size: Arc<AtomicU64>, checksum: Option<BodyFinish>) -> BodyFinish {
    Box::new(move || {
        let size = size.load(Ordering::Relaxed);
        let refused = |code, message: &str| Err(ObjectError::Refused { code, message: message.to_owned() });
        if size > max {
            return refused(RefusalCode::EntityTooLarge, "Your proposed upload exceeds the maximum allowed size");
        }
        if size < min {
            return refused(
                RefusalCode::EntityTooSmall,
                "Your proposed upload is smaller than the minimum allowed size",
            );
        }
        checksum.map_or(Ok(Vec::new()), |checksum| checksum())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn form(fields: &[(&str, &str)], file_name: &str) -> Form {
        let fields = fields.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Form { fields, file_name: file_name.to_owned(), has_file_name: true, file: stream::empty().boxed() }
    }

    #[test]
    fn only_a_multipart_post_without_a_query_is_a_form() {
        let is_form = |method: Method, uri: &str, content_type: &str| {
            is_form(
                &method,
                &uri.parse().unwrap(),
                &[(CONTENT_TYPE, content_type.parse().unwrap())].into_iter().collect(),
            )
        };
        let typed = "Multipart/Form-Data; boundary=x";
        assert!(is_form(Method::POST, "/b", typed) && is_form(Method::POST, "/b/?", typed));
        assert!(!is_form(Method::PUT, "/b", typed));
        assert!(!is_form(Method::POST, "/b?delete", typed));
        assert!(!is_form(Method::POST, "/b/k?uploads", typed));
        assert!(!is_form(Method::POST, "/b", "application/xml"));
    }

    #[test]
    fn a_failed_body_transfer_is_reported_instead_of_the_parse_error() {
        let context = RequestContext::new("1".to_owned(), None);
        let code = |failure: FormError| form_error(&failure, &context).code().as_str().to_owned();
        assert_eq!(code(FormError::Malformed(None)), "MalformedPOSTRequest");
        assert_eq!(code(FormError::FieldsTooLarge), "MaxPostPreDataLengthExceededError");
        assert_eq!(code(FormError::NoFile), "InvalidArgument");
        context.body.set_fault(BodyFault::Idle);
        assert_eq!(code(FormError::Malformed(None)), "RequestTimeout");
    }

    #[test]
    fn a_key_may_hold_the_name_of_the_file() {
        let mut named = form(&[("key", "a/${filename}.${filename}")], "f.txt");
        assert_eq!(key_of(&mut named).unwrap(), "a/f.txt.f.txt");
        assert_eq!(named.field("key"), Some("a/f.txt.f.txt"));
        assert_eq!(key_of(&mut form(&[], "f")).unwrap_err().code().as_str(), "InvalidArgument");
        assert_eq!(key_of(&mut form(&[("key", "${filename}")], "")).unwrap_err().code().as_str(), "InvalidArgument");
    }

    #[tokio::test]
    async fn a_file_outside_of_its_limits_is_cut_off_and_not_stored() {
        for (min, max, refused) in
            [(0, 6, None), (6, 6, None), (7, 9, Some("EntityTooSmall")), (0, 5, Some("EntityTooLarge"))]
        {
            let pieces: [Result<Bytes, StdError>; 4] =
                ["ab", "cd", "ef", ""].map(|piece| Ok(Bytes::from_static(piece.as_bytes())));
            let (file, size) = counted(stream::iter(pieces).boxed(), max);
            let taken: Vec<_> = file.collect().await;
            assert!(taken.iter().all(Result::is_ok));
            let code = match within(min, max, size, None)() {
                Err(ObjectError::Refused { code, .. }) => Some(code.as_str()),
                other => other.map(|_| None).unwrap(),
            };
            assert_eq!(code, refused);
        }
        let pieces = (0..100).map(|_| Ok(Bytes::from_static(b"abc")));
        let (file, _) = counted(stream::iter(pieces).boxed(), 10);
        assert_eq!(file.count().await, 4, "reading did not stop right after the limit");
    }
}
