//! `meridian health`, and the checks in `meridian status`.

use std::process::ExitCode;

use anyhow::Result;
use meridian_admin_api::{AdminApi, Check, HealthEvent, MuteRequest, Severity};
use meridian_admin_client::drill::time;
use meridian_types::short_duration;

use crate::arguments::{ConnectionArgs, HealthCommand};
use crate::output::{show, table};

pub async fn health(connection: &ConnectionArgs, command: &HealthCommand) -> Result<ExitCode> {
    let client = connection.client()?;
    match command {
        HealthCommand::Events => {
            let events = client.health_events().await?;

            let mut rows = table(&["TIME", "CHANGE", "CHECK", "TEXT"]);
            for HealthEvent { unix_ms, change, id, text, .. } in events.iter().cloned() {
                rows.add_row(vec![time(unix_ms), change, id, text]);
            }
            show(connection, &events, || rows)
        }
        HealthCommand::Mute { id, lasts } => {
            let request = MuteRequest { id: id.clone(), for_ms: u64::try_from(lasts.as_millis()).unwrap_or(u64::MAX) };
            let muted = client.mute_check(&request).await?;
            show(connection, &muted, || match muted.for_ms {
                0 => format!("{id} is not muted in this datacenter"),
                ms => format!("{id} is muted in this datacenter for {}", short_duration(ms)),
            })
        }
    }
}

/// A check in two lines: what is wrong, and the next step.
pub(crate) fn lines(check: &Check, now_unix_ms: u64) -> String {
    let Check { id, datacenter, text, next_step, .. } = check;
    let severity = match check.severity {
        _ if check.is_muted() => "muted",
        Severity::Error => "error",
        Severity::Warning => "warning",
    };
    let since = check.since_unix_ms.map(|ms| format!(", for {}", short_duration(now_unix_ms.saturating_sub(ms))));
    let age = check.age_ms.map(|ms| format!(", as reported {} ago", short_duration(ms)));
    let times = since.unwrap_or_default() + &age.unwrap_or_default();
    format!("{severity:<8}{id} ({datacenter}{times}): {text}\n        next: {next_step}")
}
