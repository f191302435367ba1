//! The fast path for ordinary ("plain") GETs and PUTs of objects. It bypasses the library s3s. The generic code in s3s
//! that parses requests and writes responses costs more than the transfer of a small object.
//!
//! A request is left to s3s if it has a header or parameter that changes the meaning of the request, such as `Range` or
//! `versionId`. This is decided before any data is read or written.
//!
//! Invariants: the response is the one that s3s would write, with the same status, headers and bytes. For GETs, a test
//! in `tests/tests/s3/s3_objects.rs` compares the two paths.

use http::request::Parts;

/// Whether a request can bypass s3s. The query string must be absent or equal to `query`. `query` is the `x-id`
/// parameter that the AWS SDKs add for this operation. No header may be repeated. Each header must be common to all
/// clients (`is_common`) or allowed for this operation (`is_allowed`).
pub(super) fn is_plain(parts: &Parts, query: &str, is_allowed: impl Fn(&str) -> bool) -> bool {
    let headers = &parts.headers;
    parts.uri.query().is_none_or(|it| it == query)
        && headers.len() == headers.keys_len()
        && headers.keys().map(|name| name.as_str()).all(|name| is_common(name) || is_allowed(name))
}

/// Headers that every client sends, and that do not change the response.
fn is_common(name: &str) -> bool {
    matches!(
        name,
        "host"
            | "authorization"
            | "x-amz-date"
            | "x-amz-content-sha256"
            | "x-amz-security-token"
            | "user-agent"
            | "accept"
            | "accept-encoding"
            | "connection"
            | "amz-sdk-invocation-id"
            | "amz-sdk-request"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Request;

    #[test]
    fn only_requests_without_special_headers_or_parameters_are_plain() {
        let plain = |uri: &str, headers: &[(&'static str, &'static str)]| {
            let request =
                headers.iter().fold(Request::get(uri), |request, (name, value)| request.header(*name, *value));
            let parts = request.body(()).unwrap().into_parts().0;
            is_plain(&parts, "x-id=GetObject", |name| name == "x-known")
        };
        assert!(plain("/b/a/k.txt", &[("host", "h"), ("accept", "*/*"), ("x-known", "1")]));
        assert!(plain("/b/k?x-id=GetObject", &[]));
        for uri in ["/b/k?versionId=null", "/b/k?acl", "/b/k?", "/b/k?X-Amz-Signature=0"] {
            assert!(!plain(uri, &[]), "{uri}");
        }
        for header in ["range", "if-match", "x-meridian-after", "origin", "date", "expect"] {
            assert!(!plain("/b/k", &[(header, "x")]), "{header}");
        }
        assert!(!plain("/b/k", &[("accept", "a"), ("accept", "b")]), "a repeated header must not count as plain");
    }
}
