//! Uses the library s3s as a codec. s3s parses the parameters of an authorised operation, and writes the response's
//! headers.
//!
//! The signature is removed from the request that s3s receives, because s3s would try to verify it. The operations
//! parse some headers without s3s, because s3s refuses some values that S3 accepts. These headers are removed too. The
//! operation receives the original headers and URI. If s3s can't write the body of a response, the operation returns
//! the body as a `Document`. Errors bypass s3s, because s3s would write only the code and the message of an error.
//!
//! Invariants: an operation can be called only with an `Authorized` value. If s3s routes the request to another
//! operation than the authorised one, the request is refused.

use crate::protocol::conditions::lenient_etag;
use crate::protocol::encoded_words;
use std::future::Future;
use std::sync::Arc;

use http::header::{
    AUTHORIZATION, CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_ENCODING, CONTENT_LANGUAGE, CONTENT_RANGE, CONTENT_TYPE,
    EXPIRES, HOST, IF_MODIFIED_SINCE, IF_UNMODIFIED_SINCE, RANGE,
};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};
use meridian_sigv4::{SIGNATURE_PARAMETER, SIGNATURE_PARAMETER_V2};
use s3s::config::StaticConfigProvider;
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::xml::{DeError, Deserializer};
use s3s::{Body, S3, S3Error, S3ErrorCode, S3Request, S3Response, S3Result};

use crate::auth::guard::Authorized;
use crate::object::attributes::REDIRECT;
use crate::protocol::context::RequestContext;
use crate::protocol::error_details::in_words_of_s3;
use crate::protocol::errors::{error, internal_error};
use crate::protocol::operation::{Operation, parameters};
use crate::protocol::wire_values::header_text;
use crate::protocol::xml::Document;

/// Headers that are hidden from s3s: either the operations parse them, or only the gateway needs them.
const NOT_FOR_S3S: [HeaderName; 12] = [
    AUTHORIZATION,
    HOST,
    CACHE_CONTROL,
    CONTENT_DISPOSITION,
    CONTENT_ENCODING,
    CONTENT_LANGUAGE,
    CONTENT_TYPE,
    EXPIRES,
    REDIRECT,
    RANGE,
    IF_MODIFIED_SINCE,
    IF_UNMODIFIED_SINCE,
];
const METADATA: &str = "x-amz-meta-";

/// s3s, configured to call the operations of one gateway.
pub(crate) struct Codec(S3Service);

/// The original head of a request, for the operation.
#[derive(Clone)]
struct Head {
    operation: Operation,
    headers: HeaderMap,
    uri: Uri,
}

impl Codec {
    pub fn new(operations: impl S3, document_size_max: usize) -> Self {
        let mut config = s3s::config::S3Config::default();
        config.xml_max_body_size = document_size_max;
        let mut builder = S3ServiceBuilder::new(operations);
        builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        Self(builder.build())
    }

    /// Runs the operation of an authorised request.
    ///
    /// # Errors
    /// The error of the operation, or the error for a parameter that s3s can't parse.
    pub async fn call(
        &self,
        authorized: &Authorized,
        parts: Parts,
        body: Body,
        context: &Arc<RequestContext>,
    ) -> S3Result<Response<Body>> {
        let operation = authorized.operation();
        let is_head = parts.method == Method::HEAD;
        let mut request = Request::new(body);
        *request.method_mut() = parts.method;
        *request.uri_mut() = uri_for_s3s(&parts.uri, context)?;
        *request.headers_mut() = headers_for_s3s(&parts.headers);
        request.extensions_mut().insert(Arc::clone(context));
        request.extensions_mut().insert(Head { operation, headers: parts.headers, uri: parts.uri });
        let mut response = self.0.call(request).await.map_err(|failure| {
            tracing::error!(request = context.id, ?failure, "s3s could not write a response");
            internal_error()
        })?;
        if let Some(failure) = context.outcome.take_failure() {
            return Err(failure);
        }
        let status = response.status();
        if status.is_client_error() || status.is_server_error() {
            return Err(failure_of(&response));
        }
        if let Some(Document(document)) = response.extensions_mut().remove() {
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
            *response.body_mut() = Body::from(document);
        }
        let metadata = response.headers_mut().iter_mut().filter(|(name, _)| name.as_str().starts_with(METADATA));
        metadata.for_each(|(_, value)| one_word(value).into_iter().for_each(|word| *value = word));
        // s3s uses one fixed status per operation, but S3 responds with a different status in these two cases.
        if is_head && response.headers().contains_key(CONTENT_RANGE) {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        if operation == Operation::PutBucketTagging {
            *response.status_mut() = StatusCode::NO_CONTENT;
        }
        Ok(response)
    }
}

/// Runs the authorised operation with the original headers and URI. An error is stored in the request's context, from
/// which `Codec::call` returns it.
pub(crate) async fn carry_out<I, O, F>(
    mut request: S3Request<I>,
    operation: Operation,
    run: impl FnOnce(S3Request<I>) -> F,
) -> S3Result<S3Response<O>>
where
    F: Future<Output = S3Result<S3Response<O>>>,
{
    let context = request.extensions.get::<Arc<RequestContext>>().cloned();
    let outcome = match request.extensions.remove::<Head>().filter(|head| head.operation == operation) {
        Some(head) => {
            (request.headers, request.uri) = (head.headers, head.uri);
            run(request).await
        }
        None => Err(error(S3ErrorCode::InvalidArgument, "Conflicting query string parameters")),
    };
    outcome.map_err(|failure| {
        let shown = S3Error::new(S3ErrorCode::InternalError);
        match context {
            Some(context) => context.outcome.set_failure(failure),
            None => return failure,
        }
        shown
    })
}

/// Returns the URI for s3s, with the bucket at the beginning of the path. The signature is removed from the query,
/// because s3s would try to verify the signature. So are empty numbers, which S3 ignores.
fn uri_for_s3s(uri: &Uri, context: &RequestContext) -> S3Result<Uri> {
    let is_hidden = |(name, value): (&str, &str)| {
        let is_number = name.starts_with("max-") || name == "part-number-marker";
        name == SIGNATURE_PARAMETER || name == SIGNATURE_PARAMETER_V2 || (is_number && value.is_empty())
    };
    let query = uri.query().unwrap_or_default();
    let bucket = context.target.bucket().zip(context.target.path_without_bucket(uri.path()));
    if bucket.is_none() && !parameters(query).any(is_hidden) {
        return Ok(uri.clone());
    }
    let path = bucket.map_or_else(|| uri.path().to_owned(), |(bucket, rest)| format!("/{bucket}{rest}"));
    let pairs = query.split('&').filter(|pair| !parameters(pair).any(is_hidden));
    let query = pairs.collect::<Vec<_>>().join("&");
    let target = format!("{path}?{query}");
    target.parse().map_err(|_| error(S3ErrorCode::InvalidURI, "Couldn't parse the specified URI."))
}

/// The headers for s3s. S3 joins the values of metadata headers with the same name into a list. s3s expects this list
/// in one header, in UTF-8.
fn headers_for_s3s(headers: &HeaderMap) -> HeaderMap {
    let mut read = HeaderMap::with_capacity(headers.len());
    for name in headers.keys().filter(|name| !NOT_FOR_S3S.contains(name)) {
        let values = headers.get_all(name);
        if name.as_str().starts_with(METADATA) {
            let mut joined = values.iter().map(header_text).collect::<Vec<_>>().join(",");
            // s3s refuses invalid words, and drops plain text between words. Such a value is stored as it was sent.
            if encoded_words::looks_encoded(&joined) {
                joined = encoded_words::base64_word(&encoded_words::decoded(&joined).unwrap_or(joined));
            }
            if let Ok(value) = HeaderValue::from_bytes(joined.as_bytes()) {
                read.insert(name.clone(), value);
                continue;
            }
        }
        for value in values {
            let is_etag = name.as_str().ends_with("if-match") || name.as_str().ends_with("if-none-match");
            read.append(name.clone(), if is_etag { lenient_etag(value) } else { value.clone() });
        }
    }
    read
}

/// s3s encodes metadata that is not ASCII in several words of Base64. S3 sends one word.
fn one_word(value: &HeaderValue) -> Option<HeaderValue> {
    let text = encoded_words::decoded(value.to_str().ok().filter(|value| value.starts_with("=?UTF-8?B?"))?)?;
    encoded_words::word(&text).try_into().ok()
}

/// If s3s can't parse a request, it writes an error response. This function converts that response to an `S3Error`.
fn failure_of(response: &Response<Body>) -> S3Error {
    let document = response.body().bytes().unwrap_or_default();
    let (mut code, mut message) = (String::new(), None);
    let read = Deserializer::new(&document).named_element("Error", |xml| {
        xml.for_each_element(|xml, name| {
            match name {
                b"Code" => code = xml.content()?,
                b"Message" => message = Some(xml.content::<String>()?),
                _ => return Err(DeError::UnexpectedTagName),
            }
            Ok(())
        })
    });
    if read.is_err() {
        return internal_error();
    }
    let mut failure = S3Error::new(S3ErrorCode::from_bytes(code.as_bytes()).unwrap_or(S3ErrorCode::InternalError));
    failure.set_status_code(response.status());
    failure.set_headers(response.headers().clone());
    match message {
        Some(message) => in_words_of_s3(failure, message),
        None => failure,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::target::{Domains, Target};

    #[test]
    fn s3s_gets_the_bucket_in_the_path_and_no_signature() {
        let uri = |host: &'static str, uri: &'static str| {
            let (headers, uri) =
                (HeaderMap::from_iter([(HOST, HeaderValue::from_static(host))]), Uri::from_static(uri));
            let target = Target::of(&Domains::new(&["s3.example.com".to_owned()]), &headers, &uri);
            let context = RequestContext::on(Default::default(), "1".to_owned(), None, target);
            uri_for_s3s(&uri, &context).unwrap().to_string()
        };
        assert_eq!(uri("h", "/b/k?X-Amz-Date=a&X-Amz-Signature=00&versionId=1"), "/b/k?X-Amz-Date=a&versionId=1");
        assert_eq!(uri("h", "/b/k?AWSAccessKeyId=a&Signature=b%3D"), "/b/k?AWSAccessKeyId=a");
        assert_eq!(uri("h", "/b/k?versionId=1"), "/b/k?versionId=1");
        assert_eq!(uri("photos.s3.example.com", "/a%20b?acl"), "/photos/a%20b?acl");
    }

    #[test]
    fn repeated_metadata_headers_are_joined_and_some_headers_are_hidden_from_s3s() {
        let pairs: [(&'static str, &[u8]); 7] = [
            ("x-amz-meta-a", b"1"),
            ("x-amz-meta-b", b"\xfc"),
            ("x-amz-meta-a", b"3"),
            ("accept", b"4"),
            ("accept", b"5"),
            ("authorization", b"AWS a:b"),
            ("range", b"lines=1-2"),
        ];
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(HeaderName::from_static(name), HeaderValue::from_bytes(value).unwrap());
        }
        let read = headers_for_s3s(&headers);
        assert_eq!((&read["x-amz-meta-a"], read["x-amz-meta-b"].as_bytes()), (&"1,3".parse().unwrap(), "ü".as_bytes()));
        assert_eq!((read.len(), read.get_all("accept").iter().count()), (4, 2));
    }
}
