//! The report about each request, from which metrics are computed. The gateway creates the report when the response
//! headers are ready.

use std::time::Duration;

/// Called once for each request, after the handler has returned and before the body is sent.
pub trait RequestObserver: Send + Sync + 'static {
    fn observe(&self, report: &RequestReport<'_>);

    /// Called in addition if the request has failed, and neither its client nor overload is to blame. `request` names
    /// the operation and its object.
    fn observe_outage(&self, request: &str, cause: &str);
}

#[derive(Debug, Clone)]
pub struct RequestReport<'a> {
    /// S3's name of the operation; `"-"` if the request was not matched to an operation.
    pub operation: &'a str,
    /// HTTP status of the response.
    pub status: u16,
    /// The time from receiving the request headers until the response headers are ready.
    pub latency: Duration,
    /// The `Content-Length` of the request, if it has one.
    pub request_bytes: Option<u64>,
    /// The `Content-Length` of the response, if it has one.
    pub response_bytes: Option<u64>,
}
