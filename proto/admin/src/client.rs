//! What a client needs to make a call: its request and its error. No I/O.

use std::marker::PhantomData;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Response, StatusCode};
use meridian_sigv4::percent_encoded;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::status::ErrorBody;

pub(crate) const DEADLINE_SECONDS: u64 = 15;

/// The outcome of a call.
pub type Pending<'a, T> = Pin<Box<dyn Future<Output = Result<T, AdminError>> + Send + 'a>>;

/// A row of `calls`. `Input` is the body or the query, and `()` if there is neither.
pub struct Call<Input, Reply> {
    pub name: &'static str,
    pub summary: &'static str,
    pub method: Method,
    /// From the root of the port, with the names of its parameters in braces.
    pub path: String,
    deadline: Duration,
    documents: PhantomData<fn(Input) -> Reply>,
}

impl<Input, Reply> Call<Input, Reply> {
    pub(crate) fn new(name: &'static str, summary: &'static str, method: Method, path: &str, seconds: u64) -> Self {
        let (path, deadline) = (format!("/admin/v1/{path}"), Duration::from_secs(seconds));
        Self { name, summary: summary.trim(), method, path, deadline, documents: PhantomData }
    }

    /// `parts` are the values of the path's parameters, in their order and not encoded.
    pub fn request(self, parts: &[&str]) -> AdminRequest {
        let mut parts = parts.iter().map(|part| percent_encoded(part.as_bytes(), false));
        let fill = |step: &str| if step.starts_with('{') { parts.next().unwrap_or_default() } else { step.to_owned() };
        let target = self.path.split('/').map(fill).collect::<Vec<_>>().join("/");
        AdminRequest { method: self.method, target, body: Bytes::new(), deadline: self.deadline }
    }
}

/// A request before it is signed.
#[derive(Clone)]
pub struct AdminRequest {
    pub method: Method,
    /// The path and the query.
    pub target: String,
    pub body: Bytes,
    pub deadline: Duration,
}

impl AdminRequest {
    /// A body with `timeout_ms` makes the node wait, so it extends the deadline by that time.
    #[must_use]
    pub fn body(self, document: &impl Serialize) -> Self {
        let document = json!(document);
        let wait = Duration::from_millis(document["timeout_ms"].as_u64().unwrap_or(0));
        Self { body: document.to_string().into(), deadline: self.deadline + wait, ..self }
    }

    /// Adds the fields that are not `None` as the query.
    #[must_use]
    pub fn query(mut self, document: &impl Serialize) -> Self {
        let document = json!(document);
        let fields = document.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
        for (position, (name, value)) in fields.enumerate() {
            let text = value.as_str().map_or_else(|| Value::to_string(value), str::to_owned);
            let separator = if position == 0 { '?' } else { '&' };
            self.target += &format!("{separator}{name}={}", percent_encoded(text.as_bytes(), false));
        }
        self
    }
}

/// Reads the JSON of a response.
pub fn decoded<'a, T: DeserializeOwned + 'a>(response: Pending<'a, Response<Bytes>>) -> Pending<'a, T> {
    let invalid = |error| AdminError::unanswered(format!("the response is not valid: {error}"));
    Box::pin(async move { serde_json::from_slice(response.await?.body()).map_err(invalid) })
}

/// Why a call has failed. The message says what to do next.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct AdminError {
    /// The status with which a node has refused the call. Without one, and after 503, the call may have had its effect.
    pub status: Option<StatusCode>,
    /// The status of a response that is not from the admin API. The 404 of a proxy does not mean that a thing is gone.
    stranger: Option<StatusCode>,
    pub message: String,
}

impl AdminError {
    pub fn refused(status: StatusCode, message: String) -> Self {
        Self { status: Some(status), stranger: None, message }
    }

    /// There was no usable response.
    pub fn unanswered(message: String) -> Self {
        Self { status: None, stranger: None, message }
    }

    /// The error that a response without success stands for.
    pub fn of(response: &Response<Bytes>) -> Self {
        let status = response.status();
        let message = format!("the endpoint responded {status}; is it the REST port of a node?");
        let strange = |_| Self { status: None, stranger: Some(status), message };
        serde_json::from_slice(response.body()).map_or_else(strange, |ErrorBody { error }| Self::refused(status, error))
    }

    /// Whether the same call may succeed later.
    pub fn is_transient(&self) -> bool {
        let status = self.status.or(self.stranger.filter(|status| *status != StatusCode::NOT_FOUND));
        matches!(status, None | Some(StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS))
    }

    /// Whether the caller has to correct its input.
    pub fn is_bad_request(&self) -> bool {
        self.status.or(self.stranger) == Some(StatusCode::BAD_REQUEST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DiffQuery, WaitRequest, calls};

    #[test]
    fn no_value_can_change_the_path_or_add_to_the_query() {
        assert_eq!(calls::delete_key().request(&["a/b", "{key}?"]).target, "/admin/v1/users/a%2Fb/keys/%7Bkey%7D%3F");
        let query = DiffQuery { from: "a&to=b".to_owned(), ..DiffQuery::default() };
        let target = calls::diff_bucket().request(&["b"]).query(&query).target;
        assert_eq!(target, "/admin/v1/buckets/b/diff?from=a%26to%3Db");
    }

    #[test]
    fn a_client_waits_longer_than_it_asks_the_node_to_wait() {
        let wait = WaitRequest { until: "now".to_owned(), destinations: vec![], from: vec![], timeout_ms: 60_000 };
        assert_eq!(calls::replication_wait().request(&[]).body(&wait).deadline, Duration::from_secs(75));
    }

    #[test]
    fn only_a_node_can_say_that_something_is_gone() {
        let error = |body: &'static str| AdminError::of(&Response::builder().status(404).body(body.into()).unwrap());
        let (own, foreign) = (error(r#"{"error":"no such disk"}"#), error("Not Found"));
        assert_eq!((own.status, own.is_transient()), (Some(StatusCode::NOT_FOUND), false));
        assert_eq!((foreign.status, foreign.is_transient()), (None, true));
    }
}
