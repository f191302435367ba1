//! The most frequent requests: assigning a fid (blob id), and writing or reading one blob. These requests bypass the
//! router.
//!
//! Invariant: this module calls the same handlers as the router.

use axum::extract::{Request, State};
use axum::http::Method;
use axum::response::Response;
use futures::FutureExt;
use futures::future::BoxFuture;

use super::BlobState;
use crate::blob::{assign, read, write};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FrequentCall {
    Assign,
    Read,
    Write,
}

impl FrequentCall {
    /// Classifies a request. Returns `None` if it must go through the router.
    pub(crate) fn of(method: &Method, path: &str) -> Option<Self> {
        // If the path has one segment and begins with a digit, it is a fid. No other route has this form.
        let segment = path.strip_prefix('/').unwrap_or_default();
        let is_fid = || segment.starts_with(|first: char| first.is_ascii_digit()) && !segment.contains('/');
        match *method {
            Method::GET if path == "/dir/assign" => Some(Self::Assign),
            Method::GET if is_fid() => Some(Self::Read),
            Method::POST | Method::PUT if is_fid() => Some(Self::Write),
            _ => None,
        }
    }

    /// The name of the operation in the metrics.
    pub(crate) fn operation(self) -> &'static str {
        match self {
            Self::Assign => "blob-assign",
            Self::Read => "blob-read",
            Self::Write => "blob-write",
        }
    }

    pub(crate) fn respond(self, state: BlobState, request: Request) -> BoxFuture<'static, Response> {
        match self {
            Self::Assign => assign::assign(State(state), request).boxed(),
            Self::Read => read::read(State(state), request).boxed(),
            Self::Write => write::write(State(state), request).boxed(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_blob_requests_bypass_the_router() {
        let call = |method: Method, path: &str| FrequentCall::of(&method, path);
        assert_eq!(call(Method::GET, "/dir/assign"), Some(FrequentCall::Assign));
        assert_eq!(call(Method::GET, "/3,01637037d6"), Some(FrequentCall::Read));
        for method in [Method::POST, Method::PUT] {
            assert_eq!(call(method, "/3,01637037d6_1.jpg"), Some(FrequentCall::Write));
        }
        for path in ["/", "*", "", "/healthz", "/dir/lookup", "/3/01637037d6", "/buckets/3", "/é"] {
            assert_eq!(call(Method::GET, path), None, "{path}");
        }
        for method in [Method::HEAD, Method::DELETE, Method::OPTIONS] {
            assert_eq!(call(method, "/3,01637037d6"), None);
        }
    }
}
