//! `meridian replication status` and `wait`.

use std::cell::Cell;
use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use indicatif::{ProgressBar, ProgressStyle};
use meridian_admin_api::{AdminApi, Health, WaitRequest};
use meridian_admin_client::AdminClient;
use meridian_server::UsageError;
use meridian_types::short_duration;

use super::import::import_lines;
use super::screen::screen;
use crate::arguments::{ConnectionArgs, WaitArgs};
use crate::output::{in_words, remark, say, say_json};
use crate::signals::StopSignals;

/// Prints the status once. If `watch` is set, prints it repeatedly at that interval until Ctrl-C.
pub async fn replication_status(connection: &ConnectionArgs, watch: Option<Duration>) -> Result<ExitCode> {
    let client = connection.client()?;
    let last = Cell::new(None);
    let mut stop = StopSignals::listen()?;
    let drawn = tokio::select! {
        ended = draw(&client, connection.json, watch, &last) => ended,
        () = stop.received() => Ok(()),
    };
    if let Err(error) = drawn {
        // Exit with 2, not 1. Scripts treat 1 as a warning, and an unreachable cluster is critical.
        remark(format!("error: {}", in_words(&error)));
        return Ok(exit_code(Health::Critical));
    }
    Ok(exit_code(last.get().unwrap_or(Health::Critical)))
}

/// Prints the status once. With `watch`, prints it repeatedly until standard output is closed. Stores the latest
/// verdict in `last`.
async fn draw(client: &AdminClient, json: bool, watch: Option<Duration>, last: &Cell<Option<Health>>) -> Result<()> {
    // These escape codes move the cursor to the top left and clear the terminal.
    let clear = if watch.is_some() && std::io::stdout().is_terminal() { "\x1b[H\x1b[2J" } else { "" };
    loop {
        let response = client.replication_status().await;
        let (text, verdict) = match response {
            Ok(status) if json => (serde_json::to_string_pretty(&status)?, status.verdict),
            Ok(status) => (screen(&status) + &import_lines(client).await, status.verdict),
            // An earlier request got a status, so show the error and keep watching.
            Err(error) if last.get().is_some() && !json => (format!("{error}; still trying ..."), Health::Critical),
            Err(error) => return Err(error.into()),
        };
        last.set(Some(verdict));
        let is_read = say(format!("{clear}{text}"))?;
        match watch {
            Some(interval) if is_read => tokio::time::sleep(interval).await,
            _ => return Ok(()),
        }
    }
}

fn exit_code(verdict: Health) -> ExitCode {
    ExitCode::from(match verdict {
        Health::Ok => 0,
        Health::Warn => 1,
        Health::Critical => 2,
    })
}

/// Waits until the datacenters named with `--in` have the requested writes. The exit code is 2 on a timeout.
pub async fn replication_wait(connection: &ConnectionArgs, args: &WaitArgs) -> Result<ExitCode> {
    if args.destinations.is_empty() {
        return Err(UsageError("--in names no datacenter".to_owned()).into());
    }
    let client = connection.client()?;
    let request = WaitRequest {
        until: args.until.clone(),
        destinations: args.destinations.clone(),
        from: args.from.clone(),
        timeout_ms: args.timeout.as_millis() as u64,
    };
    let spinner = ProgressBar::new_spinner().with_message(format!("waiting for {}", args.destinations.join(", ")));
    spinner.set_style(ProgressStyle::with_template("{spinner} {msg} ({elapsed})")?);
    if !spinner.is_hidden() {
        spinner.enable_steady_tick(Duration::from_millis(100));
    }
    let report = client.replication_wait(&request).await;
    spinner.finish_and_clear();
    let report = report?;
    if connection.json {
        say_json(&report)?;
    } else if report.met {
        let what = if args.until == "now" { "Everything until now" } else { "Every write in the token" };
        say(format!("{what} is in {} ({}).", args.destinations.join(", "), short_duration(report.waited_ms)))?;
    }
    for failure in &report.failures {
        remark(format!(
            "error: {}→{} did not catch up within {}: {}",
            failure.from,
            failure.to,
            short_duration(report.waited_ms),
            failure.reason
        ));
    }
    Ok(ExitCode::from(if report.met { 0 } else { 2 }))
}
