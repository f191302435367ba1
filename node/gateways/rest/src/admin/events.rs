//! Event rules of buckets, for the commands `meridian bucket events`.

use axum::Json;
use axum::extract::{Path, State};
use meridian_admin_api::{EventRule, RuleReport};
use meridian_object::event_rules;

use super::AdminState;
use super::buckets::bucket_named;
use super::handlers::{AdminRoutes, Refusal, Reply, Sent};

pub(super) fn routes(routes: AdminRoutes) -> AdminRoutes {
    routes
        .get("events", report, "events", "Show all event rules, and what this datacenter has not delivered")
        .get("buckets/{bucket}/events", list, "listEventRules", "List the event rules of a bucket")
        .post("buckets/{bucket}/events", add, "addEventRule", "Send events of a bucket to a webhook")
        .delete("buckets/{bucket}/events/{rule}", remove, "removeEventRule", "Remove an event rule")
}

async fn report(State(state): State<AdminState>) -> Reply<Vec<RuleReport>> {
    let unreadable = |reason| Refusal::unavailable(format!("events can't be read now: {reason}; retry"));
    state.view.events().await.map(Json).map_err(unreadable)
}

async fn list(State(state): State<AdminState>, Path(bucket): Path<String>) -> Reply<Vec<EventRule>> {
    let row = state.objects.buckets().head_bucket(&bucket_named(&bucket)?).await?;
    Ok(Json(event_rules(&row)))
}

async fn add(
    State(state): State<AdminState>,
    Path(bucket): Path<String>,
    rule: Sent<EventRule>,
) -> Reply<Vec<EventRule>> {
    let rule = rule.read_as("request")?;
    let row = state.objects.buckets().add_event_rule(&bucket_named(&bucket)?, rule).await?;
    Ok(Json(event_rules(&row)))
}

async fn remove(
    State(state): State<AdminState>,
    Path((bucket, rule)): Path<(String, String)>,
) -> Reply<Vec<EventRule>> {
    let row = state.objects.buckets().remove_event_rule(&bucket_named(&bucket)?, &rule).await?;
    Ok(Json(event_rules(&row)))
}
