//! A bucket's access log needs some fields from the URL and the headers of a request. This module keeps these fields
//! until the response is known. `bucket::access_log_lines` then writes the log line.
//!
//! Invariants: no secret is kept; texts from the client contain no quotes and no control characters.

use http::header::{HOST, REFERER, USER_AGENT};
use http::{HeaderMap, HeaderName, StatusCode, Uri};
use meridian_http_listener::redacted;
use meridian_object::{BucketRow, DocumentKind};

use crate::protocol::operation::query_value;
use crate::protocol::signature_fields::{SCHEME_V2, scheme_of};

/// The maximum length, in bytes, of a client-supplied text in a log line.
const TEXT_LENGTH_MAX: usize = 1024;

/// The fields of a request's head that the access log needs, kept until the response is known.
#[derive(Debug)]
pub(crate) struct LoggedHead {
    pub target: String,
    pub host: String,
    pub referer: String,
    pub agent: String,
    pub version: Option<String>,
    /// Length of an upload without its `aws-chunked` frames.
    pub length: Option<u64>,
    /// The signature's version and its location in the request.
    pub signature: Option<(&'static str, &'static str)>,
}

impl LoggedHead {
    /// `is_signed` is true if the request itself is signed. It is false if only a browser form in its body is signed.
    pub fn of(uri: &Uri, headers: &HeaderMap, is_signed: bool) -> Self {
        let header = |name: HeaderName| quotable(headers.get(name).and_then(|value| value.to_str().ok()));
        let referer = headers.get(REFERER).and_then(|value| value.to_str().ok()).map(without_secrets);
        let target = uri.path_and_query().map(|target| without_secrets(target.as_str()));
        let length = headers.get("x-amz-decoded-content-length");
        let signature = scheme_of(headers, uri).filter(|_| is_signed);
        Self {
            target: quotable(target.as_deref()),
            host: header(HOST),
            referer: quotable(referer.as_deref()),
            agent: header(USER_AGENT),
            version: query_value(uri, "versionId").filter(|version| !version.is_empty()),
            length: length.and_then(|value| value.to_str().ok()?.parse().ok()),
            signature: signature.map(|(scheme, in_query)| {
                let version = if scheme == SCHEME_V2 { "SigV2" } else { "SigV4" };
                (version, if in_query { "QueryString" } else { "AuthHeader" })
            }),
        }
    }
}

/// The result for one key of a DeleteObjects request. Each key gets its own log line.
#[derive(Debug)]
pub(crate) struct LoggedDeletion {
    pub key: String,
    pub version: Option<String>,
    pub refused: Option<(StatusCode, String)>,
}

/// Whether a bucket has an access log.
pub(crate) fn is_logged(row: &BucketRow) -> bool {
    row.settings.documents.contains_key(&DocumentKind::Logging)
}

/// Redacts the secrets in the query of a URL. The `Referer` header needs this too, because a page that was opened by a
/// presigned URL sends that URL as its referer.
fn without_secrets(url: &str) -> String {
    url.split_once('?').map_or_else(|| url.to_owned(), |(path, query)| format!("{path}?{}", redacted(query)))
}

/// Makes a client's text safe for a log line: truncates it, and replaces quotes and control characters. An absent or
/// empty text becomes `-`.
fn quotable(text: Option<&str>) -> String {
    let Some(text) = text.filter(|text| !text.is_empty()) else { return "-".to_owned() };
    let end = (0..=text.len().min(TEXT_LENGTH_MAX)).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
    text[..end].replace('"', "%22").replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_in_urls_are_not_logged() {
        assert_eq!(without_secrets("/b/k?versionId=1&X-Amz-Signature=00"), "/b/k?versionId=1&X-Amz-Signature=REDACTED");
        assert_eq!(without_secrets("https://h/b?X-Amz-Signature=00"), "https://h/b?X-Amz-Signature=REDACTED");
        assert_eq!(without_secrets("https://h/b"), "https://h/b");
    }

    #[test]
    fn client_texts_are_escaped_and_truncated_for_the_log() {
        assert_eq!(quotable(Some("a \"b\"\n")), "a %22b%22 ");
        assert_eq!((quotable(None).as_str(), quotable(Some("")).as_str()), ("-", "-"));
        assert_eq!(quotable(Some(&"é".repeat(TEXT_LENGTH_MAX))).len(), TEXT_LENGTH_MAX);
    }
}
