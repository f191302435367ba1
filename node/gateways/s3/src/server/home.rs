//! If a bucket has its home in another datacenter, writes to the bucket are forwarded there (home-takes-all-writes).
//! The same mechanism forwards the requests of a multipart upload to the datacenter where the upload was begun.
//!
//! A write is recognised by its method: every change of a bucket, its objects or its configuration is a PUT, POST or
//! DELETE. Three kinds of writes are not forwarded to the home. Browser forms and requests that create a bucket are
//! handled in the local datacenter. Requests about an existing upload go to the datacenter where the upload was begun
//! (upload-has-one-datacenter).
//!
//! Invariants: a request from another datacenter is never forwarded again. This node's copy of the bucket settings only
//! decides where a request goes. The index partition that applies the write decides whether it is accepted.

use http::{Method, Request};
use meridian_object::Objects;
use meridian_types::DatacenterId;

use crate::object::form::is_form;
use crate::protocol::subresources::names_subresource;
use crate::server::forward::{Forward, Forwarded, names_upload};

/// Returns the bucket's home if the request is a write that must be forwarded there.
pub(crate) fn home_elsewhere<B>(
    forward: &dyn Forward,
    objects: &Objects,
    request: &Request<B>,
    bucket: Option<&str>,
    key: &str,
) -> Option<DatacenterId> {
    if request.extensions().get::<Forwarded>().is_some() || !is_write(request, key) {
        return None;
    }
    let home = objects.buckets().home_elsewhere(&bucket?.parse().ok()?)?;
    forward.is_other_member(home).then_some(home)
}

fn is_write<B>(request: &Request<B>, key: &str) -> bool {
    let creates = request.method() == Method::PUT && key.is_empty() && !names_subresource(request.uri());
    let changes = matches!(*request.method(), Method::PUT | Method::POST | Method::DELETE);
    // A browser form is not forwarded. Its signature is in its body, so the sender can't be authenticated before
    // forwarding. The form is refused here, with an error that names the home.
    let is_form = is_form(request.method(), request.uri(), request.headers());
    changes && !creates && !is_form && !names_upload(request.uri())
}

#[cfg(test)]
mod tests {
    use http::header::CONTENT_TYPE;

    use super::*;

    #[test]
    fn changes_to_a_bucket_or_its_objects_count_as_writes_but_bucket_creation_does_not() {
        let is_write = |method: Method, uri: &str, key: &str| {
            is_write(&Request::builder().method(method).uri(uri).body(()).unwrap(), key)
        };
        let writes = [
            (Method::PUT, "/b/k", "k"),
            (Method::PUT, "/b/k?tagging", "k"),
            (Method::PUT, "/b?versioning", ""),
            (Method::POST, "/b?delete", ""),
            (Method::POST, "/b", ""),
            (Method::POST, "/b/k?uploads", "k"),
            (Method::DELETE, "/b/k?versionId=1", "k"),
            (Method::DELETE, "/b", ""),
        ];
        for (method, uri, key) in writes {
            assert!(is_write(method.clone(), uri, key), "{method} {uri}");
        }
        let others = [
            (Method::PUT, "/b", ""),
            (Method::PUT, "/b?x-id=CreateBucket", ""),
            (Method::GET, "/b/k", "k"),
            (Method::HEAD, "/b", ""),
            (Method::PUT, "/b/k?partNumber=1&uploadId=x", "k"),
            (Method::DELETE, "/b/k?uploadId=x", "k"),
        ];
        for (method, uri, key) in others {
            assert!(!is_write(method.clone(), uri, key), "{method} {uri}");
        }
        let form = Request::post("/b").header(CONTENT_TYPE, "multipart/form-data; boundary=x").body(()).unwrap();
        assert!(!super::is_write(&form, ""), "a form must not be forwarded");
    }
}
