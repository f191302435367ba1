//! The rules that send events of buckets to webhooks.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The state of one event rule in this datacenter. Field names are part of the interface.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RuleReport {
    pub bucket: String,
    pub rule: String,
    pub webhook: String,
    /// Events that the webhook has not accepted yet.
    pub waiting: u64,
    /// True if counting stopped at a limit, so that the real backlog is longer than `waiting`.
    pub is_longer: bool,
    /// The time of the oldest pending event.
    pub oldest_unix_ms: Option<u64>,
    pub accepted: u64,
    /// Events that were skipped because the webhook refused them.
    pub refused: u64,
    /// Log entries that were removed before they were read, because the webhook was too far behind.
    pub missed: u64,
    /// Why the last request to the webhook failed. Set only if this node sent that request.
    pub problem: Option<String>,
}

/// Sends some events of a bucket to a webhook. Field names are part of the interface.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EventRule {
    /// Unique in its bucket. Delivery progress is stored under this id, so a changed rule continues from the same
    /// position.
    pub id: String,
    /// The name of a webhook in the configuration of the nodes.
    pub webhook: String,
    /// Event names or patterns, such as `s3:ObjectCreated:*`.
    pub events: Vec<String>,
    /// An object key must begin with `prefix` and end with `suffix`. An empty string matches every key.
    #[serde(default)]
    pub prefix: String,
    #[serde(default)]
    pub suffix: String,
    /// When the rule was added. Clients can't set it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub added_unix_ms: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}
