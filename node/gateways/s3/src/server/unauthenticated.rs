//! Requests whose sender is not known yet: how they are recognised, and the limited slots that they share.
//!
//! Most requests have a signature in the request head. The server verifies this signature before it waits for the body.
//! That is not possible for anonymous requests, which have no signature. It is also not possible for browser forms and
//! for calls to IAM, STS and S3 Control, because their signature is in the body or covers the body. Each of these
//! requests acquires one of a limited number of slots (`ClientSlots`). The slots also limit the memory for the request
//! bodies. When all slots are in use, a new request takes the slot of the oldest request.
//!
//! Invariant: the server waits for the body of such a request only if the request has a slot.

use http::header::AUTHORIZATION;
use http::{Method, Request};

use crate::bucket::control_tags::ACCOUNT_HEADER;

/// Whether a request is signed and its signature can be verified from the head alone.
pub(crate) fn is_proven_by_head<B>(request: &Request<B>) -> bool {
    let query = request.uri().query().unwrap_or_default();
    let is_signature = |pair: &str| pair.starts_with("X-Amz-Signature=") || pair.starts_with("Signature=");
    let is_signed = request.headers().contains_key(AUTHORIZATION) || query.split('&').any(is_signature);
    // A POST without a query, or to the path `/`, is a browser form or a call to IAM or STS. S3 Control requests can't
    // be verified without their body either. They are recognised by `ACCOUNT_HEADER` below.
    let is_form = request.method() == Method::POST && (query.is_empty() || request.uri().path() == "/");
    is_signed && !is_form && !request.headers().contains_key(ACCOUNT_HEADER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognises_signatures_that_can_be_verified_without_the_body() {
        let proven = |method: Method, uri: &str, headers: &[&'static str]| {
            let request = Request::builder().method(method).uri(uri);
            is_proven_by_head(
                &headers.iter().fold(request, |request, name| request.header(*name, "x")).body(()).unwrap(),
            )
        };
        assert!(proven(Method::GET, "/b/k", &["authorization"]) && proven(Method::PUT, "/b/k?X-Amz-Signature=x", &[]));
        assert!(proven(Method::POST, "/b?delete", &["authorization"]));
        for (method, uri, headers) in [
            (Method::GET, "/b/k", &[][..]),
            (Method::PUT, "/b/k?partNumber=1&x-Signature=x", &[]),
            (Method::POST, "/b", &["authorization"]),
            (Method::POST, "/", &["authorization"]),
            (Method::POST, "/?Signature=x", &["authorization"]),
            (Method::DELETE, "/v20180820/tags/arn?tagKeys=a", &["authorization", ACCOUNT_HEADER]),
        ] {
            assert!(!proven(method, uri, headers), "{uri} {headers:?}");
        }
    }
}
