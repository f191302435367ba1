//! `meridian workers`, and the lines about failing workers in `meridian status`.

use std::process::ExitCode;

use anyhow::Result;
use meridian_admin_api::AdminApi;
use meridian_server::UsageError;
use meridian_workers::{WorkerReport, WorkerState};

use crate::arguments::ConnectionArgs;
use crate::output::{show, table};

/// Prints the workers of a node.
pub async fn workers(connection: &ConnectionArgs, node: Option<&str>) -> Result<ExitCode> {
    let client = match node {
        Some(node) => connection.client_of_node(node)?,
        None => connection.client()?,
    };
    let listing = client.workers().await?;
    if let Some(node) = node.filter(|node| *node != listing.node) {
        return Err(UsageError(format!("the endpoint belongs to {}, not to {node}", listing.node)).into());
    }

    let mut rows = table(&["WORKER", "STATE", "FAILURES", "PROGRESS", "LAST ERROR"]);
    listing.workers.iter().for_each(|worker| rows.add_row(cells(worker)));
    show(connection, &listing, || format!("node {}\n\n{}", listing.node, rows.fitted()))?;
    Ok(ExitCode::from(u8::from(listing.workers.iter().any(WorkerReport::keeps_failing))))
}

fn cells(worker: &WorkerReport) -> Vec<String> {
    let state = match worker.state {
        _ if worker.keeps_failing() => "FAILING",
        WorkerState::Busy => "busy",
        WorkerState::Idle => "idle",
        WorkerState::Retrying => "retrying",
    };
    let error = worker.last_error.as_ref().zip(worker.last_error_age_ms);
    vec![
        worker.name.clone(),
        state.to_owned(),
        worker.failures.to_string(),
        worker.status.clone().unwrap_or_default(),
        error.map(|(error, age_ms)| format!("{} s ago: {error}", age_ms / 1000)).unwrap_or_default(),
    ]
}
