//! The trailers of a request's body. `checksums` verifies the one that `x-amz-trailer` declares. Any other would be
//! ignored while its sender relies on it, so it is refused here (`unknown-is-refused`).

use http::{HeaderMap, HeaderName};
use meridian_upload_bodies::Trailers;

pub(crate) const TRAILER: HeaderName = HeaderName::from_static("x-amz-trailer");

/// The names in `x-amz-trailer`, in lower case.
#[derive(Debug, Default)]
pub(crate) struct DeclaredTrailers(Vec<String>);

/// A trailer that is refused, with its name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TrailerFault {
    #[error("The request contained the trailer {0:?}, which it did not announce. Name it in x-amz-trailer.")]
    Undeclared(String),
    #[error("The request contained the trailer {0} more than once. Send it once.")]
    Repeated(String),
    #[error("The request contained the HTTP trailer {0}. Send it as a header, or inside an aws-chunked body.")]
    OfHttp(HeaderName),
}

impl DeclaredTrailers {
    pub fn of(headers: &HeaderMap) -> Self {
        let lists = headers.get_all(TRAILER).iter().map(|names| names.to_str().unwrap_or("?"));
        let names = lists.flat_map(|names| names.split(',')).map(str::trim).filter(|name| !name.is_empty());
        Self(names.map(str::to_ascii_lowercase).collect())
    }

    pub fn names(&self) -> &[String] {
        &self.0
    }

    /// Checks the trailers of an `aws-chunked` body.
    pub fn check(&self, trailers: &Trailers) -> Result<(), TrailerFault> {
        for (position, (name, _)) in trailers.iter().enumerate() {
            if !self.0.contains(name) {
                return Err(TrailerFault::Undeclared(name.clone()));
            }
            if trailers[..position].iter().any(|(earlier, _)| earlier == name) {
                return Err(TrailerFault::Repeated(name.clone()));
            }
        }
        Ok(())
    }
}

/// Checks the trailers of HTTP itself, which S3 does not use. Proxies may add some of their own.
pub(crate) fn check_http_trailers(trailers: &HeaderMap) -> Result<(), TrailerFault> {
    let is_instruction = |name: &&HeaderName| ["x-amz-", "content-"].iter().any(|it| name.as_str().starts_with(it));
    trailers.keys().find(is_instruction).map_or(Ok(()), |name| Err(TrailerFault::OfHttp(name.clone())))
}
