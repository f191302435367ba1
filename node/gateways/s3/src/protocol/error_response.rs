//! Builds the response to a failed request. The body is S3's XML error document, which contains the error code, the
//! message, further details, the resource and the request's ids.

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Response, StatusCode};
use s3s::{Body, S3Error};

use crate::protocol::context::RequestContext;
use crate::protocol::error_details::{details_of, outage_of};
use crate::protocol::xml::Document;

/// The error code, attached to a response for the access log. The access log can't read the code from the body, because
/// some error responses have no body.
#[derive(Clone)]
pub(crate) struct ErrorCode(pub String);

/// The cause of an error response that counts for the check `requests-fail`.
#[derive(Clone)]
pub(crate) struct Outage(pub String);

/// Attaches to an error response what `Responder` logs and counts.
pub(crate) fn note_error(response: &mut Response<Body>, code: &str, outage: Option<String>) {
    response.extensions_mut().insert(ErrorCode(code.to_owned()));
    if let Some(cause) = outage {
        response.extensions_mut().insert(Outage(cause));
    }
}

/// Builds the response for an error. Responses to HEAD, and 304 responses, have no body.
pub(crate) fn error_response(
    failure: &S3Error,
    method: &Method,
    path: &str,
    context: &RequestContext,
) -> Response<Body> {
    let is_acl = matches!(context.operation(), "PutBucketAcl" | "PutObjectAcl");
    let code = match failure.code().as_str() {
        "MalformedXML" if is_acl => "MalformedACLError",
        code => code,
    };
    let status = failure.status_code().unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    *response.headers_mut() = failure.headers().cloned().unwrap_or_default();
    response.headers_mut().remove(CONTENT_TYPE);
    note_error(&mut response, code, outage_of(failure));
    if status == StatusCode::NOT_MODIFIED || method == Method::HEAD {
        return response;
    }
    let Document(document) = Document::bare("Error", |xml| {
        xml.text("Code", code);
        xml.text("Message", failure.message().unwrap_or_else(|| message(code)));
        let (details, target) = (details_of(failure), &context.target);
        match code {
            "NoSuchBucket" | "NoSuchKey" | "NoSuchVersion" if !details.is_empty() => {}
            "NoSuchBucket" => xml.optional("BucketName", target.bucket()),
            "NoSuchKey" | "NoSuchVersion" => xml.text("Key", target.key()),
            "PreconditionFailed" => xml.optional("Condition", context.outcome.condition()),
            "MethodNotAllowed" => xml.text("Method", method.as_str()),
            _ => {}
        }
        for (name, value) in details {
            xml.text(name, value);
        }
        xml.text("Resource", path);
        xml.text("RequestId", &context.id);
        xml.text("HostId", &context.id);
        xml.optional("TraceId", context.trace_id().as_deref());
    });
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    *response.body_mut() = Body::from(document);
    response
}

/// Default messages for errors that s3s reports without a message.
fn message(code: &str) -> &str {
    match code {
        "SignatureDoesNotMatch" => {
            "The request signature we calculated does not match the signature you provided. Check your key and signing \
             method."
        }
        "InvalidBucketName" => "The specified bucket is not valid.",
        "KeyTooLongError" => "Your key is too long: at most 1024 bytes.",
        "InvalidURI" => "Couldn't parse the specified URI.",
        "MalformedXML" | "MalformedACLError" => {
            "The XML you provided was not well-formed or did not validate against our published schema."
        }
        "MissingRequestBodyError" => "Request body is empty.",
        "MethodNotAllowed" => "The specified method is not allowed against this resource.",
        "MissingContentLength" => "You must provide the Content-Length HTTP header.",
        "IncompleteBody" => "You did not provide the number of bytes specified by the Content-Length HTTP header.",
        "NotImplemented" => "A header or query you provided implies functionality that is not implemented.",
        "AccessDenied" => "Access Denied",
        code => code,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::errors::error;
    use crate::protocol::target::{Domains, Target};
    use http::{HeaderMap, Uri};
    use s3s::S3ErrorCode;

    fn response_to(method: &Method, path: &str, failure: S3Error) -> (Response<Body>, String) {
        let uri: Uri = path.parse().unwrap();
        let target = Target::of(&Domains::new(&[]), &HeaderMap::new(), &uri);
        let context = RequestContext::on(Default::default(), "00000000000000AB".to_owned(), None, target);
        context.outcome.set_condition("If-Match");
        let response = error_response(&failure, method, path, &context);
        let document = String::from_utf8(response.body().bytes().unwrap().to_vec()).unwrap();
        (response, document)
    }

    #[test]
    fn an_error_names_code_message_resource_and_request() {
        let (response, document) = response_to(&Method::GET, "/photos/a&c", error(S3ErrorCode::InvalidRange, "none"));
        assert_eq!(response.status().as_u16(), 416);
        let expected = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<Error><Code>InvalidRange</Code>\
             <Message>none</Message>\
             <Resource>/photos/a&amp;c</Resource><RequestId>00000000000000AB</RequestId>\
             <HostId>00000000000000AB</HostId></Error>";
        assert_eq!(document, expected);
    }

    #[test]
    fn an_error_includes_the_details_for_its_code() {
        for (path, code, element) in [
            ("/photos/a%20b%3C/c", S3ErrorCode::NoSuchKey, "<Key>a b&lt;/c</Key>"),
            ("/photos/a", S3ErrorCode::NoSuchBucket, "<BucketName>photos</BucketName>"),
            ("/photos/a", S3ErrorCode::PreconditionFailed, "<Condition>If-Match</Condition>"),
            ("/photos/a", S3ErrorCode::SignatureDoesNotMatch, "<Message>The request signature we calculated"),
        ] {
            let (_, document) = response_to(&Method::GET, path, S3Error::new(code));
            assert!(document.contains(element), "{document}");
        }
    }

    #[test]
    fn responses_to_head_and_not_modified_have_no_document() {
        let (head, document) = response_to(&Method::HEAD, "/b/k", error(S3ErrorCode::NoSuchKey, "none"));
        assert_eq!((head.status().as_u16(), document.as_str()), (404, ""));
        let (same, document) = response_to(&Method::GET, "/b/k", S3Error::new(S3ErrorCode::NotModified));
        assert_eq!((same.status().as_u16(), document.as_str()), (304, ""));
    }
}
