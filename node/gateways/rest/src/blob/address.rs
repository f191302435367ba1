//! Parses the URL forms of a fid, the id of a blob.
//!
//! ```text
//! /3,01637037d6   /3,01637037d6_2   /3,01637037d6.jpg   /3/01637037d6   /3/01637037d6.jpg   /3/01637037d6/name.jpg
//! ```
//!
//! Invariants: a path that has none of these forms does not name a blob; a file name contains no slashes.

use std::borrow::Cow;

use meridian_blobs::BlobAddress;
use meridian_sigv4::percent_decoded;
use meridian_types::Fid;

/// The blob that a path names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct NamedBlob {
    pub(super) address: BlobAddress,
    /// What follows the fid: a file name (`name.jpg`), or an extension with its dot (`.jpg`). This field
    /// does not select the blob. It determines only the media type and the file name in the response.
    pub(super) name: Option<String>,
}

impl NamedBlob {
    /// Parses `path` as it is in the request, with its leading slash.
    pub(super) fn parse(path: &str) -> Option<Self> {
        let decoded = if path.contains('%') { Cow::Owned(percent_decoded(path)?) } else { Cow::Borrowed(path) };
        let mut segments = decoded.strip_prefix('/')?.split('/');
        let (first, second, third) = (segments.next()?, segments.next(), segments.next());
        if segments.next().is_some() {
            return None;
        }
        let (volume, rest) = match second {
            None => first.split_once(',')?,
            Some(second) => (first, second),
        };
        // The fid may have an extension only if the path has no file name segment.
        let (rest, extension) = match (rest.split_once('.'), third) {
            (Some((rest, extension)), None) => (rest, Some(extension)),
            (None, _) => (rest, None),
            (Some(_), Some(_)) => return None,
        };
        let (rest, delta) = match rest.split_once('_') {
            Some((rest, delta)) if delta.bytes().all(|byte| byte.is_ascii_digit()) => (rest, delta.parse().ok()?),
            Some(_) => return None,
            None => (rest, 0),
        };
        let first = Fid::from_parts(volume, rest).ok()?;
        let name = match (third, extension) {
            (Some(""), _) => None,
            (Some(name), _) => Some(name.to_owned()),
            (None, extension) => extension.map(|extension| format!(".{extension}")),
        };
        Some(Self { address: BlobAddress { first, delta }, name })
    }

    /// The file name in the URL, unless the URL has only an extension.
    pub(super) fn file_name(&self) -> Option<&str> {
        self.name.as_deref().filter(|name| !name.starts_with('.'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(path: &str) -> Option<(String, u32, Option<String>)> {
        let blob = NamedBlob::parse(path)?;
        Some((blob.address.first.to_string(), blob.address.delta, blob.name))
    }

    #[test]
    fn every_url_form_refers_to_the_same_fid() {
        let fid = || "3,01637037d6".to_owned();
        for (path, delta, name) in [
            ("/3,01637037d6", 0, None),
            ("/3%2C01637037d6", 0, None),
            ("/3,01637037d6.jpg", 0, Some(".jpg")),
            ("/3/01637037d6", 0, None),
            ("/3/01637037d6.jpg", 0, Some(".jpg")),
            ("/3/01637037d6/", 0, None),
            ("/3/01637037d6/name.jpg", 0, Some("name.jpg")),
            ("/3/01637037d6/a%20b", 0, Some("a b")),
            ("/3,01637037d6_2", 2, None),
            ("/3/01637037d6_12/x", 12, Some("x")),
        ] {
            assert_eq!(parsed(path), Some((fid(), delta, name.map(str::to_owned))), "{path}");
        }
    }

    #[test]
    fn other_paths_are_not_blobs() {
        for path in [
            "",
            "/",
            "/favicon.ico",
            "/3",
            "/3,",
            "/3,zz",
            "/0,01637037d6",
            "/3,01637037d6_",
            "/3,01637037d6_x",
            "/3,01637037d6_-1",
            "/3,01637037d6_99999999999",
            "/3/01637037d6/a/b",
            "/3/01637037d6.jpg/a",
            "/3,01637037d6/a/b",
            "/admin/v1/nothing",
            "/3,01637037d%",
            "/3,01637037d6%ff",
        ] {
            assert_eq!(parsed(path), None, "{path}");
        }
    }
}
