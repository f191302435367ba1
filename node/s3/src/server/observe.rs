//! The report that the gateway gives to metrics about each request, once the headers of its response are ready.

use std::time::Duration;

/// Called once for each request, after the handler has returned and before the body is sent.
pub trait RequestObserver: Send + Sync + 'static {
    fn observe(&self, report: &RequestReport<'_>);
}

#[derive(Debug, Clone)]
pub struct RequestReport<'a> {
    /// S3's name of the operation; `"-"` if the request was not routed.
    pub operation: &'a str,
    /// HTTP status of the response.
    pub status: u16,
    /// From the end of the request's headers to the headers of the response.
    pub latency: Duration,
    /// Bytes announced by the request, if known.
    pub request_bytes: Option<u64>,
    /// Bytes announced by the response, if known.
    pub response_bytes: Option<u64>,
}
