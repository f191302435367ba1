//! Asks whether a node can be stopped now. The request needs no keys.

use std::time::Duration;

use anyhow::{Result, bail};
use bytes::Bytes;
use http::{Request, StatusCode};
use meridian_admin_api::{AdminError, StopVerdict};
use meridian_s3_client::HttpClient;
use meridian_sigv4::percent_encoded;

/// A node may first have to finish gathering the facts for an earlier request.
const DEADLINE: Duration = Duration::from_secs(15);

/// A question to one node.
#[derive(Debug, Clone)]
pub struct Question {
    /// Its REST address.
    pub endpoint: String,
    /// The node of its datacenter that is to be stopped. `None` for itself.
    pub node: Option<String>,
}

/// The verdict of the first node that gives one. A node that is down or has release 0.1.0 gives none.
///
/// # Errors
/// None does. The message has the reason of each.
pub async fn stop_verdict(http: &HttpClient, questions: &[Question]) -> Result<StopVerdict> {
    let mut failures = Vec::new();
    for question in questions {
        match ask(http, question).await {
            Ok(verdict) => return Ok(verdict),
            Err(error) => failures.push(format!("{}: {error:#}", question.endpoint)),
        }
    }
    bail!(
        "no node can tell ({}). Release 0.1.0 can't: check `meridian status` instead, until one node of the \
         datacenter is upgraded",
        failures.join("; ")
    )
}

async fn ask(http: &HttpClient, Question { endpoint, node }: &Question) -> Result<StopVerdict> {
    let query = node.as_ref().map(|node| format!("?node={}", percent_encoded(node.as_bytes(), false)));
    let uri = format!("{}/stopz{}", endpoint.trim_end_matches('/'), query.unwrap_or_default());
    let response = http.call(Request::get(uri).body(Bytes::new())?, DEADLINE).await?;
    let has_verdict = matches!(response.status(), StatusCode::OK | StatusCode::SERVICE_UNAVAILABLE);
    let verdict = serde_json::from_slice::<StopVerdict>(response.body()).ok().filter(|_| has_verdict);
    Ok(verdict.ok_or_else(|| AdminError::of(&response))?)
}
