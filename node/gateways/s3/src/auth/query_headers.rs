//! Headers in the query of a presigned URL. Client libraries put headers such as the object's content type into the
//! query, so that the user of the URL does not have to send them.
//!
//! Invariants: only parameters that a verified signature covers are used. If a name occurs both as a query parameter
//! and as an HTTP header, the header is used only if the signature covers it. Otherwise the parameter is used.

use http::request::Parts;
use http::{HeaderName, HeaderValue};
use meridian_sigv4::form_decoded;
use s3s::S3Result;

use crate::protocol::checksums::SDK_ALGORITHM;
use crate::protocol::errors::invalid_argument;

/// Parameters of the signature itself.
const SIGNING: [&str; 7] = [
    "x-amz-algorithm",
    "x-amz-credential",
    "x-amz-date",
    "x-amz-expires",
    "x-amz-security-token",
    "x-amz-signature",
    "x-amz-signedheaders",
];
/// Prefix of checksum parameters. These parameters are ignored, as in S3. A URL is signed before the body exists, so
/// some libraries put the checksum of an empty body into the URL.
const CHECKSUMS: &str = "x-amz-checksum-";
/// Headers that change the effect of a request but do not begin with `x-amz-`. `Expires` is not among them, because a
/// query parameter of that name gives the expiry time of a URL that is signed with Signature Version 2.
const OTHERS: [&str; 11] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-md5",
    "content-type",
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-unmodified-since",
    "range",
];

/// Copies headers from the query of a presigned URL into the request. `is_signed` returns whether the signature covers
/// a header of the request.
///
/// # Errors
/// `InvalidArgument` for a parameter whose value is not a valid header value.
pub(crate) fn take_query_headers(parts: &mut Parts, is_signed: impl Fn(&str) -> bool) -> S3Result<()> {
    let mut taken: Vec<(HeaderName, HeaderValue)> = Vec::new();
    for pair in parts.uri.query().unwrap_or_default().split('&') {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let Some(name) = form_decoded(name).map(|name| name.to_ascii_lowercase()).filter(|name| is_header(name)) else {
            continue;
        };
        let odd = || invalid_argument(&name, "is not a valid header value");
        let value = form_decoded(value).and_then(|value| HeaderValue::from_bytes(value.as_bytes()).ok());
        let (value, header) = (value.ok_or_else(odd)?, HeaderName::try_from(&name).map_err(|_| odd())?);
        let counts = !parts.headers.contains_key(&header) || !is_signed(&name);
        if counts && !taken.iter().any(|(known, _)| *known == header) {
            taken.push((header, value));
        }
    }
    for (name, value) in taken {
        parts.headers.insert(name, value);
    }
    Ok(())
}

fn is_header(name: &str) -> bool {
    let is_s3s = name.starts_with("x-amz-") && !name.starts_with(CHECKSUMS);
    OTHERS.contains(&name) || (is_s3s && name != SDK_ALGORITHM && !SIGNING.contains(&name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Request;

    fn taken(query: &str, headers: &[(&str, &str)], signed: &[&str]) -> S3Result<Vec<(String, String)>> {
        let request = Request::put(format!("/b/k?{query}"));
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let mut parts = request.body(()).unwrap().into_parts().0;
        take_query_headers(&mut parts, |name| signed.contains(&name))?;
        let text = |value: &HeaderValue| String::from_utf8(value.as_bytes().to_vec()).unwrap();
        Ok(parts.headers.iter().map(|(name, value)| (name.to_string(), text(value))).collect())
    }

    const SIGNED: &str = "X-Amz-Algorithm=a&X-Amz-Date=b&X-Amz-SignedHeaders=host&X-Amz-Signature=c&Expires=1";

    fn pair(name: &str, value: &str) -> (String, String) {
        (name.to_owned(), value.to_owned())
    }

    #[test]
    fn the_query_can_contain_headers() {
        let query = format!(
            "{SIGNED}&x-amz-meta-colour=gr%C3%BCn%20%2B&X-Amz-Acl=private&If-None-Match=*&content-type=a%2Fb\
             &x-id=PutObject&versionId=1"
        );
        let expected = [
            pair("x-amz-meta-colour", "grün +"),
            pair("x-amz-acl", "private"),
            pair("if-none-match", "*"),
            pair("content-type", "a/b"),
        ];
        assert_eq!(taken(&query, &[], &[]).unwrap(), expected);
    }

    #[test]
    fn only_a_signed_header_overrides_a_query_parameter() {
        let query = format!("{SIGNED}&If-None-Match=*&If-None-Match=x");
        let sent = [("if-none-match", "\"other\"")];
        assert_eq!(taken(&query, &sent, &[]).unwrap(), [pair("if-none-match", "*")]);
        assert_eq!(taken(&query, &sent, &["if-none-match"]).unwrap(), [pair("if-none-match", "\"other\"")]);
    }

    #[test]
    fn checksum_parameters_in_the_query_are_ignored() {
        let query = format!("{SIGNED}&x-amz-checksum-crc32=AAAAAA%3D%3D&x-amz-sdk-checksum-algorithm=CRC32");
        assert!(taken(&query, &[], &[]).unwrap().is_empty());
    }

    #[test]
    fn invalid_header_values_in_the_query_are_refused() {
        let refused = taken(&format!("{SIGNED}&x-amz-meta-a=two%0D%0Alines"), &[], &[]).unwrap_err();
        assert_eq!(refused.code().as_str(), "InvalidArgument");
    }
}
