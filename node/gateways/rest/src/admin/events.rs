//! Event rules of buckets, for the commands `meridian bucket events`.
//!
//! ```text
//! GET    /admin/v1/events                        all rules, with this datacenter's undelivered events
//! GET    /admin/v1/buckets/{bucket}/events       the rules of a bucket
//! POST   /admin/v1/buckets/{bucket}/events       {"id": "a", "webhook": "orders", "events": ["s3:ObjectCreated:*"]}
//! DELETE /admin/v1/buckets/{bucket}/events/{id}
//! ```

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get};
use axum::{Json, Router};
use meridian_http_api::refuse;
use meridian_object::{BucketRow, EventRule, event_rules};
use meridian_types::BucketName;

use super::AdminState;
use super::buckets::no_bucket;
use super::users::{json_outcome, parse};

pub(crate) fn routes() -> Router<AdminState> {
    Router::new()
        .route("/admin/v1/events", get(report))
        .route("/admin/v1/buckets/{bucket}/events", get(list).post(add))
        .route("/admin/v1/buckets/{bucket}/events/{rule}", delete(remove))
}

async fn report(State(state): State<AdminState>) -> Response {
    match state.view.events().await {
        Ok(report) => Json(report).into_response(),
        Err(reason) => refuse(StatusCode::SERVICE_UNAVAILABLE, &format!("events can't be read now: {reason}; retry")),
    }
}

fn rules_of(row: Arc<BucketRow>) -> Vec<EventRule> {
    event_rules(&row)
}

async fn list(State(state): State<AdminState>, Path(bucket): Path<String>) -> Response {
    let Ok(name) = bucket.parse::<BucketName>() else { return no_bucket(&bucket) };
    json_outcome(state.objects.buckets().head_bucket(&name).await.map(rules_of))
}

async fn add(State(state): State<AdminState>, Path(bucket): Path<String>, body: Bytes) -> Response {
    let rule: EventRule = match parse(&body) {
        Ok(rule) => rule,
        Err(refusal) => return *refusal,
    };
    let Ok(name) = bucket.parse::<BucketName>() else { return no_bucket(&bucket) };
    json_outcome(state.objects.buckets().add_event_rule(&name, rule).await.map(rules_of))
}

async fn remove(State(state): State<AdminState>, Path((bucket, rule)): Path<(String, String)>) -> Response {
    let Ok(name) = bucket.parse::<BucketName>() else { return no_bucket(&bucket) };
    json_outcome(state.objects.buckets().remove_event_rule(&name, &rule).await.map(rules_of))
}
