//! Sessions and remote acknowledgement for the file API, as in the S3 gateway. A response carries a token in
//! `x-meridian-token`. The token covers the writes that the client has made or seen. A client can send this token back
//! in `x-meridian-after`. The request then waits until this datacenter has the writes that the token covers
//! (session-waits-for-token). With `x-meridian-ack`, a write waits until other datacenters have it
//! (remote-ack-needs-bytes).
//!
//! Invariants: only a request with a valid signature waits for the writes that its token covers; only a successful
//! write waits for other datacenters.

use std::future::Future;
use std::sync::Arc;

use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::Response;
use meridian_boxed::boxed;
use meridian_object::{ACK_HEADER, AFTER_HEADER, AckTurn, ObjectError, Objects, RequestSender, RequestTrace};
use meridian_sigv4::Claim;

use super::responses::refuse_object;
use crate::admin::AdminKeys;
use crate::blob::BlobState;

const TOKEN_HEADER: &str = "x-meridian-token";

/// The signer of a request, who is looked up again before a slow request changes something.
struct Administrator {
    keys: Arc<dyn AdminKeys>,
    access_key: String,
}

#[boxed]
impl RequestSender for Administrator {
    fn is_admin(&self) -> bool {
        true
    }

    async fn is_admitted(&self) -> Result<bool, ObjectError> {
        Ok(self.keys.secret_of(&self.access_key).await.map_err(ObjectError::unavailable)?.is_some())
    }
}

impl std::fmt::Debug for Administrator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Administrator({})", self.access_key)
    }
}

/// Carries out an authenticated request in its session. The closure `request` receives an `Objects` handle. This handle
/// records the request's reads and writes, and the token of the response is computed from them.
pub(super) async fn in_session<F: Future<Output = Result<Response, ObjectError>>>(
    state: &BlobState,
    parts: &Parts,
    request: impl FnOnce(Objects) -> F,
) -> Response {
    let (objects, Parts { method, uri, headers, .. }) = (&state.objects, parts);
    let turn = match requested_ack(objects, method, headers) {
        Ok(turn) => turn,
        Err(error) => return refuse_object(uri, &error),
    };
    if !method.is_safe() {
        objects.rows().vouch_for_date();
    }
    let trace = RequestTrace::new(turn.ack());
    let access_key = Claim::parse(parts).map(|claim| claim.access_key().to_owned()).unwrap_or_default();
    trace.note_sender(Arc::new(Administrator { keys: Arc::clone(&state.keys), access_key }));
    let objects = objects.traced(&trace);
    let running = async {
        if let Some(token) = headers.get(AFTER_HEADER) {
            objects.await_seen(token.to_str().unwrap_or_default()).await?;
        }
        request(objects.clone()).await
    };
    let outcome = match running.await {
        Ok(response) if trace.awaits_others() && response.status().is_success() => {
            objects.acks().await_ack(&trace).await.map(|()| response)
        }
        outcome => outcome,
    };
    let mut response = outcome.unwrap_or_else(|error| refuse_object(uri, &error));
    // A 403 response carries no token. The token would reveal information about the data that was read before the
    // request was refused.
    if let Some(token) = trace.token_text().filter(|_| response.status() != StatusCode::FORBIDDEN) {
        let token = HeaderValue::from_str(&token).expect("a token is hex digits");
        response.headers_mut().insert(TOKEN_HEADER, token);
    }
    response
}

fn requested_ack(objects: &Objects, method: &Method, headers: &HeaderMap) -> Result<AckTurn, ObjectError> {
    match *method {
        Method::GET | Method::HEAD => Ok(AckTurn::default()),
        _ => objects.acks().ack(headers.get(ACK_HEADER).map(HeaderValue::as_bytes)),
    }
}
