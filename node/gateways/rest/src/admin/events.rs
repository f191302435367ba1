//! Event rules of buckets, for the commands `meridian bucket events`.

use axum::Json;
use axum::extract::Path;
use meridian_admin_api::{EventRule, RuleReport};
use meridian_object::event_rules;

use super::AdminState;
use super::buckets::bucket_named;
use super::handlers::{Refusal, Reply, Sent, routes};

routes! {
    events list_event_rules add_event_rule remove_event_rule
}

async fn events(state: AdminState) -> Reply<Vec<RuleReport>> {
    let unreadable = |reason| Refusal::unavailable(format!("events can't be read now: {reason}; retry"));
    state.view.events().await.map(Json).map_err(unreadable)
}

async fn list_event_rules(state: AdminState, Path(bucket): Path<String>) -> Reply<Vec<EventRule>> {
    let row = state.objects.buckets().head_bucket(&bucket_named(&bucket)?).await?;
    Ok(Json(event_rules(&row)))
}

async fn add_event_rule(state: AdminState, Path(bucket): Path<String>, rule: Sent<EventRule>) -> Reply<Vec<EventRule>> {
    let rule = rule.read_as("request")?;
    let row = state.objects.buckets().add_event_rule(&bucket_named(&bucket)?, rule).await?;
    Ok(Json(event_rules(&row)))
}

async fn remove_event_rule(state: AdminState, Path((bucket, rule)): Path<(String, String)>) -> Reply<Vec<EventRule>> {
    let row = state.objects.buckets().remove_event_rule(&bucket_named(&bucket)?, &rule).await?;
    Ok(Json(event_rules(&row)))
}
