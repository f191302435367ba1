//! Refuses a request whose bucket is in the host name, if this node would take the bucket from the path. Otherwise
//! `PUT app.localhost/public/logo` would write to the bucket `public`.
//!
//! A request does not say which style it uses, and `files.example.com` may be a name of the server even if there is a
//! bucket `files`. So a request is refused only in the two cases in which there is more evidence.

use http::{HeaderMap, HeaderName, HeaderValue, Request};
use meridian_object::Objects;
use s3s::S3Result;

use crate::protocol::errors::invalid_request;
use crate::protocol::target::{Domains, Target, below, host_of, without_port};

/// Where the node that forwarded a request has found its bucket. The name is not one of `x-meridian-`, because the
/// client's signature must cover those.
const BUCKET_IN: HeaderName = HeaderName::from_static("meridian-bucket-in");

/// Marks a request that is forwarded to another datacenter, which may have other domains.
pub(crate) fn note_style(headers: &mut HeaderMap, target: &Target) {
    headers.insert(BUCKET_IN, HeaderValue::from_static(style(target)));
}

fn style(target: &Target) -> &'static str {
    if target.is_virtual_host { "host" } else { "path" }
}

/// # Errors
/// `InvalidRequest` if the datacenter that forwarded the request has read it in the other style, or if its host is
/// `BUCKET.localhost` for an existing bucket. Such names resolve without any setup, so SDKs use them by default.
pub(crate) fn check_style<B>(
    request: &Request<B>,
    is_forwarded: bool,
    target: &Target,
    domains: &Domains,
    objects: &Objects,
) -> S3Result<()> {
    let host = without_port(host_of(request.headers(), request.uri()));
    if is_forwarded {
        return match request.headers().get(BUCKET_IN) {
            Some(there) if there != style(target) => Err(invalid_request(format!(
                "This request belongs to datacenter {}, which has other s3.domains, and would find another bucket in \
                 a request for {host}. Give both datacenters that domain, or use path-style addresses.",
                objects.rows().region()
            ))),
            _ => Ok(()),
        };
    }
    let name = below(host, "localhost").filter(|_| !target.is_virtual_host && !domains.contains(host));
    match name.and_then(|name| objects.buckets().last_known_bucket(&name.to_ascii_lowercase().parse().ok()?)) {
        None => Ok(()),
        Some(row) => Err(invalid_request(format!(
            "The host {host} names the bucket {}, but this node takes the bucket from the path. Use path-style \
             addresses, or add localhost to s3.domains or MINIO_DOMAIN. If {host} is the name of the server, add that.",
            row.name
        ))),
    }
}
