//! The canonical request and the string to sign.
//!
//! The canonical form of the path depends on the service, as documented by AWS. S3 decodes the path, encodes it once,
//! and keeps `//` and `..`. Every other service normalises the path and encodes it without decoding it first, so the
//! path is encoded twice.

use std::borrow::Cow;

use aws_lc_rs::{digest, hmac};
use http::{HeaderMap, HeaderValue, Method, Uri};

use crate::date::AmzDate;
use crate::key::{Scope, SigningKey};
use crate::percent::{form_decoded, form_decoded_bytes, percent_decoded_bytes, percent_encoded};

pub(crate) const S3: &str = "s3";

/// Builds the canonical request. `signed` has lower-case header names in ascending order.
///
/// Returns `None` when a signed header is missing, or the path or query has an invalid percent escape.
pub(crate) fn canonical_request(
    method: &Method,
    uri: &Uri,
    headers: &HeaderMap,
    signed: &[&str],
    scope: &Scope,
    payload: &str,
) -> Option<String> {
    let mut text = String::with_capacity(512);
    text.push_str(method.as_str());
    text.push('\n');
    text.push_str(&canonical_path(uri.path(), &scope.service)?);
    text.push('\n');
    text.push_str(&canonical_query(uri.query().unwrap_or_default())?);
    text.push('\n');
    for name in signed {
        let value = header_value(name, uri, headers)?;
        for part in [name, ":", &value, "\n"] {
            text.push_str(part);
        }
    }
    text.push('\n');
    for (position, name) in signed.iter().enumerate() {
        text.push_str(if position > 0 { ";" } else { "" });
        text.push_str(name);
    }
    text.push('\n');
    text.push_str(payload);
    Some(text)
}

/// Returns `canonical` with its path replaced by the path as the client sent it. Some clients sign the path without
/// escaping characters such as `=`, although S3 expects them to be escaped. Returns `None` if the canonical path
/// already equals the path that was sent.
pub(crate) fn with_path_as_sent(canonical: &str, uri: &Uri) -> Option<String> {
    let (method, rest) = canonical.split_once('\n')?;
    let (path, rest) = rest.split_once('\n')?;
    (path != uri.path()).then(|| [method, uri.path(), rest].join("\n"))
}

/// Signs a canonical request.
pub(crate) fn signature(key: &SigningKey, canonical: &str, date: &AmzDate, scope: &Scope) -> hmac::Tag {
    let hash = digest::digest(&digest::SHA256, canonical.as_bytes());
    let mut text = [0; 2 * digest::SHA256_OUTPUT_LEN];
    hex::encode_to_slice(hash, &mut text).expect("two hex digits for each byte");
    let hash = std::str::from_utf8(&text).expect("digits are text");
    let [a, b, c, d, e, f, g] = scope.pieces(date.day());
    key.sign(&[crate::ALGORITHM, "\n", date.as_str(), "\n", a, b, c, d, e, f, g, "\n", hash])
}

/// Decodes a header value as UTF-8, or as ISO-8859-1 if it is not valid UTF-8. Clients always sign the UTF-8 form, but
/// may send either encoding.
pub(crate) fn text_of(value: &HeaderValue) -> Cow<'_, str> {
    let bytes = value.as_bytes();
    match std::str::from_utf8(bytes) {
        Ok(text) => Cow::Borrowed(text),
        Err(_) => Cow::Owned(bytes.iter().copied().map(char::from).collect()),
    }
}

/// The canonical value of a header: values are trimmed, runs of spaces become one, several values are joined by commas.
/// In HTTP/2 the host is in the URI's authority.
fn header_value<'a>(name: &str, uri: &'a Uri, headers: &'a HeaderMap) -> Option<Cow<'a, str>> {
    let mut all = headers.get_all(name).iter();
    if let (Some(value), None) = (all.next(), all.next()) {
        let text = text_of(value);
        if trimmed(&text) == text && !text.contains("  ") {
            // In the usual case, a single value is already canonical and needs no copy.
            return Some(text);
        }
    }
    let mut values = Vec::new();
    for value in headers.get_all(name) {
        let text = text_of(value);
        values.push(text.split(' ').filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" "));
    }
    if values.is_empty() && name == "host" {
        return uri.authority().map(|authority| Cow::Borrowed(authority.as_str()));
    }
    if values.is_empty() { None } else { Some(Cow::Owned(values.join(","))) }
}

/// Removes the surrounding spaces and tabs that HTTP allows. Other whitespace is part of the value.
pub(crate) fn trimmed(text: &str) -> &str {
    text.trim_matches([' ', '\t'])
}

fn canonical_path<'a>(path: &'a str, service: &str) -> Option<Cow<'a, str>> {
    let path = if path.is_empty() { "/" } else { path };
    if service == S3 {
        if path.bytes().all(|byte| byte == b'/' || is_unreserved(byte)) {
            return Some(Cow::Borrowed(path));
        }
        return Some(Cow::Owned(percent_encoded(&percent_decoded_bytes(path)?, true)));
    }
    Some(Cow::Owned(percent_encoded(normalise(path).as_bytes(), true)))
}

fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'~')
}

/// Removes empty and dot segments; keeps a trailing slash.
fn normalise(path: &str) -> String {
    let mut segments: Vec<&str> = Vec::new();
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            segment => segments.push(segment),
        }
    }
    let mut normal = format!("/{}", segments.join("/"));
    if !segments.is_empty() && (path.ends_with('/') || path.ends_with("/.") || path.ends_with("/..")) {
        normal.push('/');
    }
    normal
}

/// The canonical query. It omits the signature parameter of a presigned URL, because a signature can't cover itself.
fn canonical_query(query: &str) -> Option<String> {
    joined_query(query, Ord::cmp)
}

/// Returns `canonical` with the values of a repeated parameter in the order in which they were sent. MinIO's libraries
/// sign them so. Returns `None` if that changes nothing.
pub(crate) fn with_values_as_sent(canonical: &str, uri: &Uri) -> Option<String> {
    let as_sent = joined_query(uri.query()?, |one, other| one.0.cmp(&other.0))?;
    let [method, path, query, rest] = canonical.splitn(4, '\n').collect::<Vec<_>>().try_into().ok()?;
    (query != as_sent).then(|| [method, path, &as_sent, rest].join("\n"))
}

fn joined_query(query: &str, order: fn(&(String, String), &(String, String)) -> std::cmp::Ordering) -> Option<String> {
    let mut pairs = Vec::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        if name == crate::SIGNATURE_PARAMETER {
            continue;
        }
        pairs.push((
            percent_encoded(&form_decoded_bytes(name)?, false),
            percent_encoded(&form_decoded_bytes(value)?, false),
        ));
    }
    pairs.sort_by(order);
    let joined: Vec<String> = pairs.into_iter().map(|(name, value)| format!("{name}={value}")).collect();
    Some(joined.join("&"))
}

/// The first value of a query parameter, decoded.
pub(crate) fn parameter(uri: &Uri, wanted: &str) -> Option<String> {
    let pairs = uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
    let value = pairs.into_iter().find(|(name, _)| *name == wanted)?.1;
    form_decoded(value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn path_encoding_depends_on_the_service() {
        for (path, s3, other) in [
            ("", "/", "/"),
            ("/", "/", "/"),
            ("/test$file.text", "/test%24file.text", "/test%24file.text"),
            ("/a%20b", "/a%20b", "/a%2520b"),
            ("/a//b/../c/", "/a//b/../c/", "/a/c/"),
            ("/./a/..", "/./a/..", "/"),
        ] {
            assert_eq!(canonical_path(path, S3).unwrap(), s3, "{path:?}");
            assert_eq!(canonical_path(path, "meridian").unwrap(), other, "{path:?}");
        }
        assert_eq!(canonical_path("/%2", S3), None);
        assert_eq!(canonical_path("/%zz", S3), None);
    }

    #[test]
    fn queries_are_sorted_by_encoded_name_then_value() {
        assert_eq!(canonical_query("b=2&a=%20&a=1&c&&a-b=%2F").unwrap(), "a=%20&a=1&a-b=%2F&b=2&c=");
        assert_eq!(canonical_query("a=%").map(|_| ()), None);
        assert_eq!(canonical_query("X-Amz-Signature=00&a=1").unwrap(), "a=1");
        assert_eq!(canonical_query("a=1+2&b=1%2B2").unwrap(), "a=1%202&b=1%2B2");
    }

    #[test]
    fn header_values_are_trimmed_and_inner_spaces_collapsed() {
        let mut headers = HeaderMap::new();
        headers.append("x-amz-a", "  a   b  ".parse().unwrap());
        headers.append("x-amz-a", "c".parse().unwrap());
        let uri: Uri = "http://example.com:9001/".parse().unwrap();
        assert_eq!(header_value("x-amz-a", &uri, &headers).unwrap(), "a b,c");
        assert_eq!(header_value("host", &uri, &headers).unwrap(), "example.com:9001");
        assert_eq!(header_value("x-amz-b", &uri, &headers), None);
        for sent in [b"\xc3\xbc.txt".as_slice(), b"\xfc.txt"] {
            headers.insert("x-amz-b", HeaderValue::from_bytes(sent).unwrap());
            assert_eq!(header_value("x-amz-b", &uri, &headers).unwrap(), "ü.txt");
        }
    }

    proptest! {
        #[test]
        fn encoding_round_trips(bytes: Vec<u8>, keep_slash: bool) {
            prop_assert_eq!(percent_decoded_bytes(&percent_encoded(&bytes, keep_slash)).unwrap(), bytes);
        }

        #[test]
        fn canonicalization_accepts_or_rejects_any_text(text in ".{0,60}") {
            let _ = (canonical_query(&text), canonical_path(&text, S3), canonical_path(&text, "iam"));
        }
    }
}
