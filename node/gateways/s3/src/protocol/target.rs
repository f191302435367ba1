//! The target of a request, from its host and path: a bucket, an object in it, or the service itself.
//!
//! Only subdomains of configured domains name a bucket. With any other host, the bucket is taken from the path (path
//! style), so that an IP address or an unknown alias is never mistaken for a bucket.

use std::borrow::Cow;
use std::sync::OnceLock;

use http::header::HOST;
use http::{HeaderMap, Uri};
use meridian_sigv4::percent_decoded;
use meridian_types::NameError;
use meridian_types::limits::OBJECT_KEY_LENGTH_MAX;
use s3s::path::check_bucket_name;
use s3s::{S3ErrorCode, S3Result};

use crate::protocol::errors::{error, name_error};
use crate::protocol::operation::Resource;

/// The domains of this gateway, lower case, without ports.
#[derive(Debug, Clone)]
pub(crate) struct Domains(Vec<String>);

/// The bucket and key that one request names. The names are not validated until `check` is called.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Target {
    bucket: Option<String>,
    /// The bucket that the request is served from instead.
    redirected: OnceLock<String>,
    /// The percent-decoded key. It is empty if the request names no object.
    key: String,
    /// The bucket is part of the host.
    pub is_virtual_host: bool,
    /// The path could not be percent-decoded to UTF-8, so it is kept undecoded.
    is_unreadable: bool,
}

impl Domains {
    pub fn new(domains: &[String]) -> Self {
        Self(domains.iter().map(|domain| domain.trim_matches('.').to_ascii_lowercase()).collect())
    }

    /// The bucket in `host`, in its original case. A domain names no bucket, even if it lies below another domain.
    pub fn bucket<'a>(&self, host: &'a str) -> Option<&'a str> {
        if self.0.is_empty() {
            return None;
        }
        let name = without_port(host);
        self.0.iter().find_map(|domain| below(name, domain)).filter(|_| !self.contains(name))
    }

    pub fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|domain| domain.eq_ignore_ascii_case(name))
    }
}

/// The part of a host name that precedes `.domain`.
pub(crate) fn below<'a>(name: &'a str, domain: &str) -> Option<&'a str> {
    let (first, rest) = name.split_at_checked(name.len().checked_sub(domain.len() + 1)?)?;
    (rest.strip_prefix('.')?.eq_ignore_ascii_case(domain) && !first.is_empty()).then_some(first)
}

/// The name in a `Host` header, without the port and without the final dot of an absolute name.
pub(crate) fn without_port(host: &str) -> &str {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    name.strip_suffix('.').unwrap_or(name)
}

impl Target {
    pub fn of(domains: &Domains, headers: &HeaderMap, uri: &Uri) -> Self {
        let decoded = match uri.path().contains('%') {
            true => percent_decoded(uri.path()).map(Cow::Owned),
            false => Some(Cow::Borrowed(uri.path())),
        };
        let is_unreadable = decoded.is_none();
        let path = decoded.unwrap_or(Cow::Borrowed(uri.path()));
        let path = path.strip_prefix('/').unwrap_or(&path);
        if let Some(bucket) = domains.bucket(host_of(headers, uri)) {
            let bucket = Some(bucket.to_ascii_lowercase()); // host names are case-insensitive
            return Self { bucket, key: path.to_owned(), is_virtual_host: true, is_unreadable, ..Self::default() };
        }
        let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
        let bucket = (!path.is_empty()).then(|| bucket.to_owned());
        Self { bucket, key: key.to_owned(), is_virtual_host: false, is_unreadable, ..Self::default() }
    }

    pub fn named(bucket: String, key: String) -> Self {
        Self { bucket: Some(bucket), key, ..Self::default() }
    }

    pub fn bucket(&self) -> Option<&str> {
        self.redirected.get().or(self.bucket.as_ref()).map(String::as_str)
    }

    /// Call this at most once, before the request is authorised.
    pub fn redirect(&self, bucket: String) {
        let _ = self.redirected.set(bucket);
    }

    /// The part of the URI's `path` after the bucket, if that path does not begin with `bucket()`.
    pub fn path_without_bucket<'p>(&self, path: &'p str) -> Option<&'p str> {
        match self.redirected.get() {
            _ if self.is_virtual_host => Some(path),
            Some(_) => Some(path.match_indices('/').nth(1).map_or("", |(slash, _)| &path[slash..])),
            None => None,
        }
    }

    /// Empty if no object is named.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// The bucket, and the key if there is one.
    pub fn path(&self) -> Option<(&str, Option<&str>)> {
        self.bucket().map(|bucket| (bucket, Some(self.key()).filter(|key| !key.is_empty())))
    }

    pub fn resource(&self) -> Resource {
        match (&self.bucket, self.key.is_empty()) {
            (None, _) => Resource::Service,
            (Some(_), true) => Resource::Bucket,
            (Some(_), false) => Resource::Object,
        }
    }

    /// Checks that the bucket name and the object key are valid.
    ///
    /// # Errors
    /// `InvalidURI`, `InvalidBucketName`, `KeyTooLongError`.
    pub fn check(&self) -> S3Result<()> {
        if self.is_unreadable {
            return Err(error(S3ErrorCode::InvalidURI, "Couldn't parse the specified URI."));
        }
        if self.bucket().is_some_and(|bucket| !check_bucket_name(bucket)) {
            return Err(error(S3ErrorCode::InvalidBucketName, "The specified bucket is not valid."));
        }
        match self.key.len() {
            length if length > OBJECT_KEY_LENGTH_MAX => Err(name_error(&NameError::KeyTooLong(length))),
            _ => Ok(()),
        }
    }
}

/// The host of a request: from the `Host` header or, for HTTP/2, from the URI.
pub(crate) fn host_of<'a>(headers: &'a HeaderMap, uri: &'a Uri) -> &'a str {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok());
    host.or_else(|| uri.authority().map(|authority| authority.as_str())).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_subdomains_of_configured_domains_name_buckets() {
        let domains = Domains::new(&["s3.example.com".to_owned(), "Other.org.".to_owned()]);
        for (host, bucket) in [
            ("photos.s3.example.com", Some("photos")),
            ("photos.s3.example.com:9000", Some("photos")),
            ("a.b.S3.Example.com", Some("a.b")),
            ("x.other.org", Some("x")),
            ("s3.example.com", None),
            (".s3.example.com", None),
            ("photoss3.example.com", None),
            ("example.com", None),
            ("localhost:9000", None),
            ("127.0.0.1:9000", None),
            ("é.other.org", Some("é")),
            ("", None),
        ] {
            assert_eq!(domains.bucket(host), bucket, "{host:?}");
        }
    }

    #[test]
    fn bucket_and_key_are_parsed_from_host_and_path() {
        let domains = Domains::new(&["s3.example.com".to_owned()]);
        for (host, path, bucket, key, resource) in [
            ("h", "/", None, "", Resource::Service),
            ("h", "/photos", Some("photos"), "", Resource::Bucket),
            ("h", "/photos/", Some("photos"), "", Resource::Bucket),
            ("h", "/photos//a%20b+c%2F", Some("photos"), "/a b+c/", Resource::Object),
            ("h", "/photos%2Fa", Some("photos"), "a", Resource::Object),
            ("Photos.s3.example.com", "/", Some("photos"), "", Resource::Bucket),
            ("photos.s3.example.com", "/photos/a", Some("photos"), "photos/a", Resource::Object),
        ] {
            let headers = HeaderMap::from_iter([(HOST, host.parse().unwrap())]);
            let target = Target::of(&domains, &headers, &path.parse().unwrap());
            assert_eq!((target.bucket(), target.key(), target.resource()), (bucket, key, resource), "{host}{path}");
        }
        let target = |path: &str| Target::of(&domains, &HeaderMap::new(), &path.parse().unwrap());
        assert_eq!(target("/photos/%ff").check().unwrap_err().code().as_str(), "InvalidURI");
        assert_eq!(target("/A_b").check().unwrap_err().code().as_str(), "InvalidBucketName");
        assert_eq!(
            target(&format!("/photos/{}", "k".repeat(1025))).check().unwrap_err().code().as_str(),
            "KeyTooLongError"
        );
    }
}
