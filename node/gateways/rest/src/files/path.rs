//! Maps a path to an object or a directory.
//!
//! Invariants: the key is the text after the bucket, unchanged: `..`, `//` and `.` have no special meaning.

use meridian_sigv4::percent_decoded;
use meridian_types::{BucketName, ObjectKey};

/// An object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FileName {
    pub(super) bucket: BucketName,
    pub(super) key: ObjectKey,
}

/// All keys below a prefix, which is empty or ends with a slash.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Directory {
    pub(super) bucket: BucketName,
    pub(super) prefix: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FilePath {
    /// `/buckets`
    Root,
    Directory(Directory),
    File(FileName),
}

impl FilePath {
    /// Parses the percent-encoded path of a request.
    ///
    /// # Errors
    /// A description of what is wrong with the path.
    pub(super) fn parse(path: &str) -> Result<Self, String> {
        let decoded = percent_decoded(path).ok_or_else(|| "the path is not percent-encoded UTF-8".to_owned())?;
        Self::of_text(&decoded)
    }

    /// Parses a decoded path.
    ///
    /// # Errors
    /// A description of what is wrong with the path.
    pub(super) fn of_text(path: &str) -> Result<Self, String> {
        let below = path.strip_prefix("/buckets").ok_or_else(|| "a path begins with /buckets/".to_owned())?;
        let below = match below.strip_prefix('/') {
            Some(below) => below,
            None if below.is_empty() => below,
            None => return Err("a path begins with /buckets/".to_owned()),
        };
        if below.is_empty() {
            return Ok(Self::Root);
        }
        let (bucket, key) = below.split_once('/').unwrap_or((below, ""));
        let bucket: BucketName = bucket.parse().map_err(|error| format!("{error}"))?;
        if key.is_empty() || key.ends_with('/') {
            return Ok(Self::Directory(Directory { bucket, prefix: key.to_owned() }));
        }
        let key: ObjectKey = key.parse().map_err(|error| format!("{error}"))?;
        Ok(Self::File(FileName { bucket, key }))
    }
}

impl FileName {
    /// The directory with the same name.
    pub(super) fn as_directory(&self) -> Directory {
        Directory { bucket: self.bucket.clone(), prefix: format!("{}/", self.key) }
    }

    /// The last segment of the key.
    pub(super) fn name(&self) -> &str {
        let key = self.key.as_str();
        key.rsplit_once('/').map_or(key, |(_, name)| name)
    }
}

impl Directory {
    /// The path of the directory in this API.
    pub(super) fn path(&self) -> String {
        format!("/buckets/{}/{}", self.bucket, self.prefix)
    }

    /// The file with this name in the directory.
    ///
    /// # Errors
    /// A description of what is wrong with the key.
    pub(super) fn file(&self, name: &str) -> Result<FileName, String> {
        let key = format!("{}{name}", self.prefix).parse().map_err(|error| format!("{error}"))?;
        Ok(FileName { bucket: self.bucket.clone(), key })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(path: &str) -> Option<String> {
        Some(match FilePath::parse(path).ok()? {
            FilePath::Root => "root".to_owned(),
            FilePath::Directory(directory) => format!("directory {} {:?}", directory.bucket, directory.prefix),
            FilePath::File(file) => format!("file {} {:?}", file.bucket, file.key.as_str()),
        })
    }

    #[test]
    fn paths_refer_to_buckets_directories_and_files() {
        for (path, expected) in [
            ("/buckets", "root"),
            ("/buckets/", "root"),
            ("/buckets/photos", "directory photos \"\""),
            ("/buckets/photos/", "directory photos \"\""),
            ("/buckets/photos/a/", "directory photos \"a/\""),
            ("/buckets/photos/a/b.jpg", "file photos \"a/b.jpg\""),
            ("/buckets/photos/..//a", "file photos \"..//a\""),
            ("/buckets/photos/a%20%C3%A9", "file photos \"a é\""),
        ] {
            assert_eq!(shown(path).as_deref(), Some(expected), "{path}");
        }
        for path in ["/bucketsx", "/buckets/A/b", "/buckets/photos/%ff", "/buckets/photos/%", "/x", ""] {
            assert_eq!(shown(path), None, "{path}");
        }
    }
}
