//! Refuses the parameters and headers that a request for a blob or a file relies on, but that its operation would
//! ignore (`unknown-is-refused`). Clients of SeaweedFS and of S3 send many such instructions.
//!
//! Each operation that changes something lists what it obeys in an `Understood`. Every other parameter is refused.
//! Proxies and libraries add headers of their own, so only the headers in `INSTRUCTIONS` must be listed. A read may
//! have unknown parameters, because web pages add them to defeat caches.
//!
//! The lists consist of patterns: `name` matches any value, `name=value` only that value, and `name*` every name with
//! that beginning.

use axum::http::{HeaderMap, HeaderName, StatusCode, header};

/// The headers that say what to store, or under which condition.
const INSTRUCTIONS: &[&str] = &[
    "cache-control",
    "content-*",
    "digest",
    "expires",
    "if-*",
    "repr-digest",
    "seaweed-*",
    "trailer",
    "x-amz-*",
    "x-meridian-*",
    "x-minio-*",
    "x-seaweedfs-*",
];

/// The headers that every operation obeys, or that mean nothing unless the operation stores them.
const HEADERS_OF_ALL: &[&str] = &[
    "cache-control",
    "content-encoding=identity",
    "content-id",
    "content-language",
    "content-length",
    "content-transfer-encoding=7bit",
    "content-transfer-encoding=8bit",
    "content-transfer-encoding=binary",
    "content-type",
    "expires",
    "if-modified-since", // applies only to reads (RFC 9110, section 13.1.3)
    "if-range",
    "x-amz-cf-*", // added by CloudFront
    "x-amz-content-sha256",
    "x-amz-date",
    "x-amz-security-token",
    "x-amz-user-agent",
    "x-meridian-ack=local",
];

/// The parameters that change nothing, in any operation.
const PARAMETERS_OF_ALL: &[&str] = &[
    "_", // defeats caches
    "pretty",
    // The parts of a presigned URL.
    "X-Amz-Algorithm",
    "X-Amz-Credential",
    "X-Amz-Date",
    "X-Amz-Expires",
    "X-Amz-Security-Token",
    "X-Amz-Signature",
    "X-Amz-SignedHeaders",
    // Every write is synced, no directory needs a parent, and no error is hidden.
    "fsync",
    "ignoreRecursiveError",
    "skipCheckParentDir",
    // These tune how SeaweedFS divides files and reserves space.
    "dataSize",
    "maxMB",
    "memoryMapMaxSizeMb",
    "preallocate",
    "writableVolumeCount",
    // Libraries also send the options that their user has not set.
    "cm=",
    "cm=false",
    "collection=",
    "dataCenter=",
    "dataNode=",
    "disk=",
    "rack=",
    "replication=",
    "saveInside=false",
    "skipChunkDeletion=false",
    "ttl=",
];

/// What to do instead of sending a parameter or a header. The first match applies.
const ADVICE: &[(&[&str], &str)] = &[
    (&["offset", "content-range"], "send the whole file, or add to the end of a file below /buckets/ with ?op=append"),
    (&["cm"], "there are no chunk manifests, so store a large file below /buckets/ or through S3"),
    (&["collection"], "there are no collections, so leave it out, and use buckets to keep data apart"),
    (&["tagging"], "?tagging takes no value, and applies to all tags of one file: to change some, PUT the whole set"),
    (&["recursive"], "write recursive=true to delete a directory with its files"),
    (&["content-encoding", "content-transfer-encoding"], "send the bytes unencoded"),
    (&["content-disposition"], "send the name of a blob in a form, or in the path as /VOLUME/FID/NAME"),
    (&["seaweed-*"], "store such values as x-amz-meta- headers of a file below /buckets/"),
    (&["digest", "repr-digest", "content-digest", "trailer", "x-amz-checksum-*"], "send the header Content-MD5"),
    (&["x-meridian-ack"], "only the writes of S3 and those below /buckets/ can wait for other datacenters"),
    (&["if-*", "x-amz-*", "versionId"], "send this request through S3"),
];

/// What one operation obeys.
#[derive(Debug, Clone, Copy)]
pub struct Understood {
    pub parameters: &'static [&'static str],
    /// In lower case.
    pub headers: &'static [&'static str],
}

/// Why a request is refused. A value is never repeated, because it may be a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotUnderstood {
    #[error("the parameter {0:?} is not supported in this request: {advice}", advice = advice(.0))]
    Parameter(String),
    #[error("the parameter {0:?} has several values: send one")]
    Ambiguous(String),
    #[error("the header {0} is not supported in this request: {advice}", advice = advice(.0.as_str()))]
    Header(HeaderName),
    #[error("the header {0} is not ASCII text: encode its value")]
    NotText(HeaderName),
    #[error("the trailer {0} is not supported: send it as a header")]
    Trailer(HeaderName),
}

impl NotUnderstood {
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Header(name) if *name == header::CONTENT_ENCODING => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            _ => StatusCode::BAD_REQUEST,
        }
    }
}

impl Understood {
    /// Checks a request that changes something. `parameters` are its decoded names and values.
    ///
    /// # Errors
    /// The first parameter or header that would be ignored.
    pub fn check(&self, parameters: &[(String, String)], headers: &HeaderMap) -> Result<(), NotUnderstood> {
        for (name, value) in parameters {
            if is_listed(self.parameters, name, value) {
                // SeaweedFS obeys the first of several values, and Meridian the last.
                if parameters.iter().any(|(other, its_value)| other == name && its_value != value) {
                    return Err(NotUnderstood::Ambiguous(name.clone()));
                }
            } else if !is_listed(PARAMETERS_OF_ALL, name, value) {
                return Err(NotUnderstood::Parameter(name.clone()));
            }
        }
        for (name, value) in headers.iter().filter(|(name, _)| is_instruction(name)) {
            let Ok(value) = value.to_str() else { return Err(NotUnderstood::NotText(name.clone())) };
            if !is_listed(HEADERS_OF_ALL, name.as_str(), value) && !is_listed(self.headers, name.as_str(), value) {
                return Err(NotUnderstood::Header(name.clone()));
            }
        }
        Ok(())
    }
}

/// Checks the parameters of a read. `unsupported` lists those that ask for another response than it would get.
///
/// # Errors
/// The first such parameter that has a value other than `false`.
pub fn check_read(parameters: &[(String, String)], unsupported: &[&str]) -> Result<(), NotUnderstood> {
    let is_set = |value: &str| !matches!(value, "" | "false");
    let found = parameters.iter().find(|(name, value)| is_set(value) && is_listed(unsupported, name, value));
    found.map_or(Ok(()), |(name, _)| Err(NotUnderstood::Parameter(name.clone())))
}

/// Checks the HTTP trailers of a body. No operation obeys any.
///
/// # Errors
/// The first trailer that is an instruction, such as a checksum.
pub fn check_trailers(trailers: &HeaderMap) -> Result<(), NotUnderstood> {
    trailers.keys().find(|name| is_instruction(name)).map_or(Ok(()), |name| Err(NotUnderstood::Trailer(name.clone())))
}

fn is_instruction(name: &HeaderName) -> bool {
    is_listed(INSTRUCTIONS, name.as_str(), "")
}

fn is_listed(patterns: &[&str], name: &str, value: &str) -> bool {
    patterns.iter().any(|pattern| match (pattern.strip_suffix('*'), pattern.strip_prefix(name)) {
        (Some(beginning), _) => name.starts_with(beginning),
        (None, Some(rest)) => {
            rest.is_empty() || rest.strip_prefix('=').is_some_and(|it| it.eq_ignore_ascii_case(value))
        }
        (None, None) => false,
    })
}

fn advice(name: &str) -> &'static str {
    let found = ADVICE.iter().find(|(patterns, _)| is_listed(patterns, name, ""));
    found.map_or("leave it out (docs/reference/rest.md lists what each request takes)", |(_, advice)| advice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_a_name_a_value_or_a_beginning() {
        let patterns = ["ttl", "op=append", "tagging=", "x-amz-meta-*"];
        for (name, value) in [("ttl", ""), ("ttl", "3d"), ("op", "append"), ("tagging", ""), ("x-amz-meta-a", "b")] {
            assert!(is_listed(&patterns, name, value), "{name}={value}");
        }
        for (name, value) in [("tt", "l"), ("ttls", ""), ("op", ""), ("tagging", "a"), ("x-amz-", ""), ("", "")] {
            assert!(!is_listed(&patterns, name, value), "{name}={value}");
        }
    }
}
