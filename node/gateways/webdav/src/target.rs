//! The path that a WebDAV request names.
//!
//! Invariants: a path has no empty segment, and no segment `.` or `..`; its first segment is a valid bucket name, so it
//! can be put into an S3 request without escaping.

use axum::http::Uri;
use meridian_files::percent_encoded;
use meridian_types::BucketName;
use percent_encoding::percent_decode_str;

use crate::failure::Failure;

const PREFIX: &str = "/dav";

/// `BUCKET/NAME`, `BUCKET`, or the empty string for the list of buckets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Target(String);

impl Target {
    /// Parses the percent-encoded path of a URL.
    pub fn of(encoded: &str) -> Result<Self, Failure> {
        let invalid = || Failure::bad_request("the path is not a percent-encoded UTF-8 path below /dav/");
        let path = normalized(encoded).ok_or_else(invalid)?;
        let below = path.strip_prefix(PREFIX).filter(|below| below.is_empty() || below.starts_with('/'));
        let target = Self(below.ok_or_else(invalid)?.trim_matches('/').to_owned());
        if target.is_root() || target.bucket().parse::<BucketName>().is_ok() {
            Ok(target)
        } else {
            Err(Failure::not_found())
        }
    }

    /// Parses a URL or an absolute path in a header. The host is not compared, because a proxy may have replaced it.
    pub fn of_url(url: &str) -> Result<Self, Failure> {
        // `Uri` drops a fragment, and the rest would name another file.
        let uri = url.parse::<Uri>().ok().filter(|uri| uri.query().is_none() && !url.contains('#'));
        Self::of(uri.ok_or_else(|| Failure::bad_request("a header names an invalid URL"))?.path())
    }

    pub fn is_root(&self) -> bool {
        self.0.is_empty()
    }

    pub fn bucket(&self) -> &str {
        self.0.split_once('/').map_or(self.0.as_str(), |(bucket, _)| bucket)
    }

    /// The path within the bucket; empty for the bucket itself.
    pub fn name(&self) -> &str {
        self.0.split_once('/').map_or("", |(_, name)| name)
    }

    /// # Errors
    /// 403 unless the target is below a bucket. Every method that changes something calls this first.
    pub fn check_changeable(&self) -> Result<(), Failure> {
        if self.name().is_empty() {
            return Err(Failure::forbidden("WebDAV changes only the files and folders within a bucket; use S3"));
        }
        Ok(())
    }

    pub fn parent(&self) -> Self {
        Self(self.0.rsplit_once('/').map_or("", |(parent, _)| parent).to_owned())
    }

    pub fn child(&self, name: &str) -> Self {
        Self(if self.is_root() { name.to_owned() } else { format!("{}/{name}", self.0) })
    }

    /// Whether `other` is this target, or lies below it.
    pub fn contains(&self, other: &Self) -> bool {
        self.is_root() || other.0.strip_prefix(&self.0).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// The path for a response. It contains no character that XML must escape.
    pub fn href(&self, is_folder: bool) -> String {
        let end = if is_folder && !self.is_root() { "/" } else { "" };
        format!("{PREFIX}/{}{end}", percent_encoded(&self.0, "/"))
    }

    /// The path for a response, of any key in the same bucket.
    pub fn href_of_key(&self, key: &str) -> String {
        format!("{PREFIX}/{}/{}", self.bucket(), percent_encoded(key, "/"))
    }
}

/// Decodes an absolute path, drops its empty segments, and resolves `.` and `..`. A `%` that begins no escape stands
/// for itself. `None` if the path leads above its root, or a segment hides a slash or a zero byte.
fn normalized(encoded: &str) -> Option<String> {
    if !encoded.bytes().all(|byte| matches!(byte, b' '..=b'~') && !matches!(byte, b'?' | b'#')) {
        return None;
    }
    let mut segments = Vec::new();
    for segment in encoded.strip_prefix('/')?.split('/') {
        let segment: Vec<u8> = percent_decode_str(segment).collect();
        match segment.as_slice() {
            b"" | b"." => {}
            b".." => drop(segments.pop()?),
            name if name.contains(&b'/') || name.contains(&0) => return None,
            _ => segments.push(segment),
        }
    }
    Some(format!("/{}", String::from_utf8(segments.join(&b'/')).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_bucket_or_the_root_is_protected() {
        for path in ["/dav", "/dav/", "/dav//", "/dav/box", "/dav/box/.", "/dav/box/a/..", "/dav/box/a/%2e%2e/"] {
            assert!(Target::of(path).unwrap().check_changeable().is_err(), "{path}");
        }
        for path in ["/davbox/a", "/dav/../a", "/dav/box%3Facl/a", "/dav/box/a%2Fb", "/dav/box/%ff", "/dav/box/%00"] {
            assert!(Target::of(path).is_err(), "{path}");
        }
        assert!(Target::of_url("http://host/dav/box/a#b").is_err());
    }

    #[test]
    fn a_path_is_normalized_after_it_is_decoded() {
        assert_eq!(normalized("/a//b/./c/%2E%2e/%25%20+%zz/").as_deref(), Some("/a/b/% +%zz"));
        for path in ["", "a", "/..", "/a/../..", "/é", "/a\tb", "/a#b", "/a%2f/.."] {
            assert_eq!(normalized(path), None, "{path}");
        }
    }

    #[test]
    fn a_folder_contains_itself_and_what_is_below_it() {
        let of = |path: &str| Target::of_url(path).unwrap();
        let folder = of("https://host/dav/box/a%20b/");
        assert_eq!((folder.bucket(), folder.name(), &*folder.href(true)), ("box", "a b", "/dav/box/a%20b/"));
        assert!(folder.contains(&of("/dav/box/a%20b")) && folder.contains(&folder.child("c")));
        assert!(!folder.contains(&of("/dav/box/a%20bc")) && !folder.contains(&folder.parent()));
    }
}
