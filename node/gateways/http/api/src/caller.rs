//! Tracks which access key signed a request to the REST port. The access key is known once the signature is verified.
//! Each access key has a limited number of slots for concurrent requests, and the request then takes one slot. The
//! access key is stored in the request's extensions, and written to the access log.
//!
//! Invariant: a request acquires one slot after its signature was verified, and releases it when the response body
//! ends.

use std::any::Any;
use std::sync::{Arc, OnceLock};

use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::Response;
use meridian_http_listener::{AccessNote, Connection, KeyLimits, KeyPermit};

use crate::refusal::refuse;

const REQUEST_ID_HEADER: HeaderName = HeaderName::from_static("x-request-id");
/// `Retry-After` of a `TooMany` response, in seconds.
const SLOW_DOWN_S: u32 = 1;

/// The access key of one request, once it is known.
#[derive(Clone)]
pub struct Caller(Arc<Known>);

struct Known {
    request_id: String,
    limits: Arc<KeyLimits>,
    permit: OnceLock<Arc<KeyPermit>>,
}

/// Too many requests are running, either for this access key or in total.
#[derive(Debug, thiserror::Error)]
#[error("too many requests are running, for this access key or in total; slow down and retry")]
pub struct TooMany;

impl TooMany {
    pub fn response(&self) -> Response {
        let mut response = refuse(StatusCode::SERVICE_UNAVAILABLE, &self.to_string());
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(SLOW_DOWN_S));
        response
    }
}

impl Caller {
    pub fn new(limits: &Arc<KeyLimits>, request_id: String) -> Self {
        Self(Arc::new(Known { request_id, limits: Arc::clone(limits), permit: OnceLock::new() }))
    }

    pub fn request_id(&self) -> &str {
        &self.0.request_id
    }

    /// Records the access key of an administrator's verified request, and acquires a slot for the request.
    ///
    /// # Errors
    /// `TooMany`.
    pub fn take_permit(parts: &Parts, access_key: &str) -> Result<(), TooMany> {
        Self::take_permit_as(parts, access_key, None)
    }

    /// Like `take_permit`, for any user. An administrator has no `account`.
    ///
    /// # Errors
    /// `TooMany`.
    pub fn take_permit_as(parts: &Parts, access_key: &str, account: Option<&str>) -> Result<(), TooMany> {
        // Only tests that run without a listener have no `Caller`.
        let Some(Self(known)) = parts.extensions.get::<Self>() else { return Ok(()) };
        Self::authenticated(parts, account)?;
        let permit = known.limits.acquire(access_key, account).ok_or(TooMany)?;
        let _ = known.permit.set(Arc::new(permit));
        Ok(())
    }

    /// Records that the signature or token of a request was verified. From then on, the listener does not evict the
    /// request's connection when it needs room for new connections.
    ///
    /// # Errors
    /// `TooMany`.
    pub fn authenticated(parts: &Parts, account: Option<&str>) -> Result<(), TooMany> {
        let has_room = |connection: &Connection| connection.authenticated(account);
        if parts.extensions.get::<Connection>().is_none_or(has_room) { Ok(()) } else { Err(TooMany) }
    }

    /// Sets the request id of the response, and attaches what the access log needs.
    pub fn note(&self, is_logged: bool, response: &mut Response) {
        let header = HeaderValue::from_str(self.request_id()).expect("an id is hex digits");
        response.headers_mut().insert(REQUEST_ID_HEADER, header);
        let permit = self.0.permit.get();
        if !is_logged && permit.is_none() {
            return;
        }
        response.extensions_mut().insert(AccessNote {
            request_id: self.0.request_id.clone(),
            access_key: permit.map(|permit| permit.access_key().to_owned()),
            held: permit.map(|permit| Arc::clone(permit) as Arc<dyn Any + Send + Sync>),
            ..AccessNote::default()
        });
    }
}
