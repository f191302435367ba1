//! Builds the response to a successful browser form upload. The response is empty, contains an XML document, or
//! redirects to another page.

use bytes::Bytes;
use http::header::{CONTENT_TYPE, ETAG, LOCATION};
use http::{HeaderMap, HeaderValue, Response, StatusCode, Uri};
use meridian_object::PutOutcome;
use s3s::{Body, S3Response, S3Result};

use crate::object::multipart::location;
use crate::protocol::checksums::{add_headers, texts};
use crate::protocol::errors::invalid_argument;
use crate::protocol::sse::with_encryption;
use crate::protocol::version_ids::written_version;
use crate::protocol::wire_values::url_encode;
use crate::protocol::xml::Document;

/// The stored object and its location.
pub(super) struct Stored<'a> {
    pub outcome: &'a PutOutcome,
    pub bucket: &'a str,
    pub key: &'a str,
    /// Whether the form came over TLS.
    pub is_secure: bool,
}

/// Builds the response that the form's fields select. `fields_as_headers` is the form converted to headers, and
/// `request` has the headers of the HTTP request.
///
/// # Errors
/// `InvalidArgument` if the URL for `Location` is not a valid header value.
pub(super) fn form_response(
    stored: &Stored<'_>,
    fields: &[(String, String)],
    fields_as_headers: &HeaderMap,
    request: &HeaderMap,
    uri: &Uri,
) -> S3Result<Response<Body>> {
    let field = |wanted: &str| fields.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str());
    let etag = format!("\"{}\"", stored.outcome.etag);
    let address = location(stored.is_secure, request, uri, stored.bucket, stored.key);
    let redirect = field("success_action_redirect").or(field("redirect")).filter(|url| is_url(url));
    let (status, address, body) = match (redirect, field("success_action_status")) {
        (Some(url), _) => (StatusCode::SEE_OTHER, with_query(url, stored, &etag), None),
        (None, Some("200")) => (StatusCode::OK, address, None),
        (None, Some("201")) => {
            let document = document(stored, &address, &etag);
            (StatusCode::CREATED, address, Some(document))
        }
        (None, _) => (StatusCode::NO_CONTENT, address, None),
    };
    let odd = |_| invalid_argument("success_action_redirect", "is not a valid header value");
    let mut encrypted = with_encryption(S3Response::new(()), stored.outcome.encryption.as_deref(), fields_as_headers);
    let headers = &mut encrypted.headers;
    headers.insert(LOCATION, HeaderValue::try_from(address).map_err(odd)?);
    headers.insert(ETAG, HeaderValue::try_from(etag).map_err(odd)?);
    if let Some(version) = written_version(stored.outcome.version) {
        headers.insert("x-amz-version-id", HeaderValue::try_from(version).map_err(odd)?);
    }
    add_headers(headers, texts(&stored.outcome.checksums, 0));
    if let Some(kind) = crate::protocol::checksums::type_name(&stored.outcome.checksums) {
        headers.insert("x-amz-checksum-type", HeaderValue::from_static(kind));
    }
    if body.is_some() {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/xml"));
    }
    let mut response = Response::new(body.map_or_else(Body::empty, Body::from));
    *response.status_mut() = status;
    *response.headers_mut() = encrypted.headers;
    Ok(response)
}

/// S3 ignores a redirect target that is not a URL.
fn is_url(text: &str) -> bool {
    let uri = text.parse::<Uri>().ok();
    uri.is_some_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.authority().is_some())
}

fn with_query(url: &str, stored: &Stored<'_>, etag: &str) -> String {
    let (url, fragment) = url.split_once('#').map_or((url, None), |(url, fragment)| (url, Some(fragment)));
    let joint = if url.contains('?') { '&' } else { '?' };
    let encode = |text: &str| url_encode(text).replace('/', "%2F");
    let fragment = fragment.map_or_else(String::new, |fragment| format!("#{fragment}"));
    format!("{url}{joint}bucket={}&key={}&etag={}{fragment}", stored.bucket, encode(stored.key), encode(etag))
}

fn document(stored: &Stored<'_>, location: &str, etag: &str) -> Bytes {
    let Document(document) = Document::bare("PostResponse", |xml| {
        xml.text("Location", location);
        xml.text("Bucket", stored.bucket);
        xml.text("Key", stored.key);
        xml.text("ETag", etag);
    });
    document
}

#[cfg(test)]
mod tests {
    use http::header::HOST;
    use meridian_types::{DatacenterId, Stamp, Timestamp};

    use super::*;

    fn response_to(fields: &[(&str, &str)]) -> Response<Body> {
        let outcome = PutOutcome {
            etag: "e".to_owned(),
            stamp: Stamp::new(Timestamp::ZERO, DatacenterId::new(1).unwrap()),
            version: None,
            size: 1,
            checksums: Vec::new(),
            replaced: false,
            encryption: None,
        };
        let stored = Stored { outcome: &outcome, bucket: "photos", key: "a/b&c", is_secure: false };
        let fields: Vec<_> = fields.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let request: HeaderMap = [(HOST, HeaderValue::from_static("h:9000"))].into_iter().collect();
        form_response(&stored, &fields, &HeaderMap::new(), &request, &Uri::from_static("/photos")).unwrap()
    }

    fn destination(response: &Response<Body>) -> (u16, &str) {
        (response.status().as_u16(), response.headers()[LOCATION].to_str().unwrap())
    }

    #[test]
    fn success_action_status_selects_the_response() {
        let here = "http://h:9000/photos/a/b%26c";
        assert_eq!(destination(&response_to(&[])), (204, here));
        assert_eq!(destination(&response_to(&[("success_action_status", "200")])), (200, here));
        assert_eq!(destination(&response_to(&[("success_action_status", "404")])), (204, here));
        let created = response_to(&[("success_action_status", "201")]);
        assert_eq!((destination(&created), created.headers()[ETAG].to_str().unwrap()), ((201, here), "\"e\""));
        let text = String::from_utf8(created.body().bytes().unwrap().to_vec()).unwrap();
        assert!(text.contains("<Bucket>photos</Bucket><Key>a/b&amp;c</Key><ETag>\"e\"</ETag>"), "{text}");
    }

    #[test]
    fn a_redirect_adds_bucket_key_and_etag_and_requires_a_valid_url() {
        let query = "bucket=photos&key=a%2Fb%26c&etag=%22e%22";
        let to = |url: &str| destination(&response_to(&[("success_action_redirect", url)])).1.to_owned();
        assert_eq!(to("http://x/done"), format!("http://x/done?{query}"));
        assert_eq!(to("https://x/done?a=b#part"), format!("https://x/done?a=b&{query}#part"));
        assert_eq!(destination(&response_to(&[("redirect", "http://x/"), ("success_action_status", "201")])).0, 303);
        for odd in ["nowhere", "/done", "javascript:alert(1)", "http:///"] {
            assert_eq!(destination(&response_to(&[("success_action_redirect", odd)])).0, 204, "{odd}");
        }
    }
}
