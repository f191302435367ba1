//! S3's sub-resources, which are query parameters that change the meaning of a request.
//!
//! The library s3s ignores a sub-resource that it does not know. Without the checks in this module,
//! `PUT /bucket/key?annotation` would replace the object. Likewise, a DELETE of an unknown bucket sub-resource would
//! delete the bucket.
//!
//! Invariants: a write is refused if one of its query parameters could be an unknown sub-resource.

use http::{Method, Uri};
use meridian_sigv4::SUBRESOURCES;
use s3s::S3Result;

use crate::protocol::errors::{invalid_argument, method_not_allowed, not_implemented};
use crate::protocol::operation::NOT_OFFERED;

/// Whether a query names a sub-resource.
pub(crate) fn names_subresource(uri: &Uri) -> bool {
    let pairs = uri.query().unwrap_or_default().split('&');
    pairs.map(|pair| pair.split('=').next().unwrap_or_default()).any(|name| SUBRESOURCES.contains(&name))
}

/// Checks that a request addresses the bucket or object itself, not a sub-resource. S3 ignores unknown parameters. But
/// an unknown parameter without a value may be a sub-resource that AWS has added recently. A write with such a
/// parameter is refused, so that it can't replace or delete the object by mistake.
///
/// # Errors
/// When the query names a sub-resource other than those in `allowed`: `NotImplemented` for an unsupported sub-resource,
/// `InvalidArgument` for a parameter that this operation does not accept, else `MethodNotAllowed`.
pub(crate) fn refuse_subresources(method: &Method, uri: &Uri, allowed: &[&str]) -> S3Result<()> {
    for pair in uri.query().unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        if allowed.contains(&name) {
            continue;
        }
        if !SUBRESOURCES.contains(&name) {
            let may_be_one = value.is_empty() && !name.to_ascii_lowercase().starts_with("x-");
            if may_be_one && method != Method::GET {
                return Err(not_implemented(&format!("The sub-resource {name}")));
            }
            continue;
        }
        return Err(match name {
            "versionId" => invalid_argument(name, "This operation does not accept a version-id."),
            "partNumber" => invalid_argument(name, "This operation does not accept partNumber without uploadId"),
            name if NOT_OFFERED.contains(&name) => not_implemented(&format!("The sub-resource {name}")),
            _ => method_not_allowed(),
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(method: Method, uri: &'static str, allowed: &[&str]) -> Option<u16> {
        let failure = refuse_subresources(&method, &Uri::from_static(uri), allowed).err()?;
        failure.status_code().map(|status| status.as_u16())
    }

    #[test]
    fn unexpected_subresources_are_refused() {
        for (uri, status) in [
            ("/b?replication", 405),
            ("/b?acl=", 405),
            ("/b?x-id=a&versionId=5", 400),
            ("/b/k?partNumber=5", 400),
            ("/b/k?uploadId=5", 405),
            ("/b?metadataConfiguration", 501),
            ("/b/k?annotation&annotationName=a", 501),
        ] {
            assert_eq!(refused(Method::DELETE, uri, &[]), Some(status), "{uri}");
            assert_eq!(refused(Method::GET, uri, &[]), Some(status), "{uri}");
        }
        assert_eq!(refused(Method::DELETE, "/b?x-id=DeleteBucket&X-Amz-Signature=1&X-Amz-Security-Token=", &[]), None);
        assert_eq!(refused(Method::DELETE, "/b/k?versionId=null", &["versionId"]), None);
        assert_eq!(refused(Method::PUT, "/b", &[]), None);
    }

    #[test]
    fn a_write_with_an_unknown_parameter_without_a_value_is_refused() {
        for uri in ["/b/k?brandNew", "/b/k?brandNew=&name=a"] {
            assert_eq!(refused(Method::PUT, uri, &[]), Some(501), "{uri}");
            assert_eq!(refused(Method::GET, uri, &[]), None, "{uri}");
        }
        assert_eq!(refused(Method::PUT, "/b/k?unknown=1", &[]), None);
    }
}
