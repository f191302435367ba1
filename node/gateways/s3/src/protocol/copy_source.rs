//! The spellings of `x-amz-copy-source`. They are reduced to one, so that policies and the copy see the same object.

use http::header::{Entry, HOST};
use http::request::Parts;
use http::{HeaderValue, Uri};

pub(crate) const COPY_SOURCE: &str = "x-amz-copy-source";

/// Turns a URL of this endpoint into `/bucket/key`, and `+` into a space. `host_bucket` is the bucket that the request
/// names in its host. Call this before anything reads the header, but after the signature is verified.
pub(crate) fn normalize(parts: &mut Parts, host_bucket: Option<&str>) {
    if !parts.headers.contains_key(COPY_SOURCE) {
        return;
    }
    let host = parts.headers.get(HOST).and_then(|host| host.to_str().ok());
    let host = host.or(parts.uri.authority().map(|it| it.as_str())).unwrap_or_default().to_ascii_lowercase();
    let endpoint = host_bucket.and_then(|bucket| host.strip_prefix(bucket)?.strip_prefix('.')).unwrap_or(&host);
    let Entry::Occupied(mut sources) = parts.headers.entry(COPY_SOURCE) else { return };
    for source in sources.iter_mut() {
        let path = path_of_url(source.as_bytes(), endpoint);
        let plain = path.as_ref().map_or(source.as_bytes(), String::as_bytes);
        let pieces: Vec<&[u8]> = plain.split(|byte| *byte == b'+').collect();
        *source = HeaderValue::from_bytes(&pieces.join(&b"%20"[..])).expect("it has only gained plain letters");
    }
}

/// `None` if `source` is no URL, or names another store. It is then refused as the name of a bucket.
fn path_of_url(source: &[u8], endpoint: &str) -> Option<String> {
    let url = Uri::try_from(source).ok().filter(|url| matches!(url.scheme_str(), Some("http" | "https")))?;
    let (host, path) = (url.authority()?.as_str().to_ascii_lowercase(), url.path_and_query()?);
    match host.strip_suffix(endpoint)? {
        _ if source.contains(&b'#') => None,
        "" => Some(path.to_string()),
        bucket => Some(format!("/{}{path}", bucket.strip_suffix('.')?)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_urls_of_this_endpoint_become_paths() {
        for (host, host_bucket) in [("s3.example:9000", None), ("to.s3.example:9000", Some("to"))] {
            for (sent, expected) in [
                ("from/a+b", "from/a%20b"),
                ("https://S3.example:9000/from/a+b?versionId=1", "/from/a%20b?versionId=1"),
                ("http://from.s3.example:9000/a/b", "/from/a/b"),
                ("http://others3.example:9000/from/a", "http://others3.example:9000/from/a"),
                ("http://s3.example:9000/from/a#b", "http://s3.example:9000/from/a#b"),
            ] {
                let request = http::Request::put("/").header(HOST, host).header(COPY_SOURCE, sent);
                let mut parts = request.body(()).unwrap().into_parts().0;
                normalize(&mut parts, host_bucket);
                assert_eq!(parts.headers[COPY_SOURCE], expected);
            }
        }
    }
}
