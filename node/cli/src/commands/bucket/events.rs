//! `meridian bucket events`: which changes of objects are sent to webhooks, and which events are pending.

use std::process::ExitCode;

use anyhow::Result;
use meridian_admin_api::{AdminApi, EventRule, RuleReport};

use crate::arguments::{ConnectionArgs, EventsCommand};
use crate::commands::inspect::time_of;
use crate::output::{Table, show, table};

/// The default events of a rule.
const EVENTS: [&str; 2] = ["s3:ObjectCreated:*", "s3:ObjectRemoved:*"];

pub async fn events(connection: &ConnectionArgs, command: EventsCommand) -> Result<ExitCode> {
    let client = connection.client()?;
    let rules: Vec<EventRule> = match command {
        EventsCommand::Status => {
            let reports = client.events().await?;
            show(connection, &reports, || status_rows(&reports))?;
            return Ok(ExitCode::from(u8::from(reports.iter().any(|report| report.problem.is_some()))));
        }
        EventsCommand::List { bucket } => client.list_event_rules(&bucket).await?,
        EventsCommand::Add { bucket, webhook, events, prefix, suffix, id } => {
            let events = if events.is_empty() { EVENTS.map(str::to_owned).to_vec() } else { events };
            let (prefix, suffix) = (prefix.unwrap_or_default(), suffix.unwrap_or_default());
            let id = id.unwrap_or_else(|| webhook.clone());
            let rule = EventRule { id, webhook, events, prefix, suffix, ..EventRule::default() };
            client.add_event_rule(&bucket, &rule).await?
        }
        EventsCommand::Remove { bucket, id } => client.remove_event_rule(&bucket, &id).await?,
    };
    show(connection, &rules, || rule_rows(&rules))
}

fn rule_rows(rules: &[EventRule]) -> Table {
    let mut rows = table(&["ID", "WEBHOOK", "EVENTS", "PREFIX", "SUFFIX"]);
    for EventRule { id, webhook, events, prefix, suffix, .. } in rules {
        rows.add_row(vec![id.clone(), webhook.clone(), events.join(", "), prefix.clone(), suffix.clone()]);
    }
    rows
}

fn status_rows(reports: &[RuleReport]) -> Table {
    let mut rows = table(&["BUCKET", "ID", "WEBHOOK", "WAITING", "OLDEST", "ACCEPTED", "REFUSED", "MISSED", "PROBLEM"]);
    for report in reports {
        let more = if report.is_longer { "+" } else { "" };
        rows.add_row(vec![
            report.bucket.clone(),
            report.rule.clone(),
            report.webhook.clone(),
            format!("{}{more}", report.waiting),
            report.oldest_unix_ms.map(time_of).unwrap_or_default(),
            report.accepted.to_string(),
            report.refused.to_string(),
            report.missed.to_string(),
            report.problem.clone().unwrap_or_default(),
        ]);
    }
    rows
}
