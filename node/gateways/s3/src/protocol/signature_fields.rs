//! Reads three things from the headers and the query of a request: the signature scheme, the location of the signature
//! (header or query), and the session token of temporary credentials.
//!
//! This module verifies nothing: see `auth::authentication`.

use http::header::AUTHORIZATION;
use http::{HeaderMap, Uri};
use meridian_sigv4::{ALGORITHM, form_decoded};

/// The name of Signature Version 2 in policies, and the prefix of its `Authorization` header.
pub(crate) const SCHEME_V2: &str = "AWS";
const ACCESS_KEY_PARAMETER_V2: &str = "AWSAccessKeyId";
/// Carries the token of a session, in a header or in the query of a presigned URL.
pub(crate) const TOKEN_HEADER: &str = "x-amz-security-token";

/// Returns the request's signature scheme, under the name that policies use. The flag is true if the signature is in
/// the query.
pub(crate) fn scheme_of<'a>(headers: &'a HeaderMap, uri: &Uri) -> Option<(&'a str, bool)> {
    if let Some(value) = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()) {
        return value.split([' ', '\t']).next().map(|scheme| (scheme, false));
    }
    let mut names = uri.query()?.split('&').filter_map(|pair| pair.split('=').next());
    names.find_map(|name| match name {
        "X-Amz-Credential" => Some((ALGORITHM, true)),
        ACCESS_KEY_PARAMETER_V2 => Some((SCHEME_V2, true)),
        _ => None,
    })
}

/// The session token of a request; an empty one counts as none.
pub(crate) fn session_token(headers: &HeaderMap, uri: &Uri) -> Option<String> {
    let header = headers.get(TOKEN_HEADER).and_then(|value| value.to_str().ok()).map(str::to_owned);
    let from_query = || {
        let pairs = uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
        let mut values = pairs.filter(|(name, _)| name.eq_ignore_ascii_case(TOKEN_HEADER)).map(|(_, value)| value);
        values.next().and_then(form_decoded)
    };
    header.or_else(from_query).filter(|token| !token.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Request;
    use http::request::Parts;

    fn parts(uri: &str, authorization: Option<&str>) -> Parts {
        let mut request = Request::get(uri);
        if let Some(value) = authorization {
            request = request.header(AUTHORIZATION, value);
        }
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn signature_schemes_have_the_names_that_policies_use() {
        let scheme = |uri: &str, authorization| {
            let parts = parts(uri, authorization);
            scheme_of(&parts.headers, &parts.uri).map(|(scheme, in_query)| (scheme.to_owned(), in_query))
        };
        let named = |scheme: &str, in_query| Some((scheme.to_owned(), in_query));
        assert_eq!(scheme("/b", Some("AWS4-HMAC-SHA256 Credential=a")), named(ALGORITHM, false));
        assert_eq!(scheme("/b", Some("AWS a:b")), named("AWS", false));
        assert_eq!(scheme("/b?X-Amz-Credential=a", None), named(ALGORITHM, true));
        assert_eq!(scheme("/b?AWSAccessKeyId=a", None), named("AWS", true));
        assert_eq!(scheme("/b?versions", None), None);
    }

    #[test]
    fn tokens_come_in_headers_and_queries() {
        let token = |header: Option<&'static str>, uri: &'static str| {
            let headers = header.map(|value| (http::HeaderName::from_static(TOKEN_HEADER), value.parse().unwrap()));
            session_token(&headers.into_iter().collect(), &Uri::from_static(uri))
        };
        assert_eq!(token(Some("a+/="), "/b"), Some("a+/=".to_owned()));
        assert_eq!(token(None, "/b?X-Amz-Security-Token=a%2B%2F%3D&x=1"), Some("a+/=".to_owned()));
        assert_eq!((token(None, "/b?x=1"), token(Some(""), "/b")), (None, None));
    }
}
