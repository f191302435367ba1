//! `meridian import`: copies buckets, users and objects from another S3 store.
//!
//! The commands connect directly to the other store, in order to count the objects and copy the bucket settings. The
//! objects themselves are copied by the nodes.

mod quotas;
mod settings;
mod source;
mod users;

use std::fmt::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use meridian_admin_api::{
    AdminApi, ChangeRequest, ImportFailure, ImportReport, ImportState, StartBucket, StartRequest,
};
use meridian_admin_client::AdminClient;
use meridian_server::UsageError;
use meridian_types::{short_bytes, short_duration};

use self::settings::Settings;
use self::source::Store;
use crate::arguments::import::StartArgs;
use crate::arguments::{ConnectionArgs, ImportCommand};
use crate::output::{Table, remark, say, say_json, show, table};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub async fn import(connection: &ConnectionArgs, command: ImportCommand) -> Result<ExitCode> {
    match command {
        ImportCommand::Plan { source, users } => {
            let users = users.as_deref().map(users::plan_users).transpose()?;
            let plan = Store::open(&source)?.plan(&source.buckets, users).await?;
            show(connection, &plan, || plan.text())
        }
        ImportCommand::Start(args) => start(connection, &args).await,
        ImportCommand::Status { name } => {
            let client = connection.client()?;
            match name {
                None => {
                    let reports = client.list_imports().await?;
                    show(connection, &reports, || screen(&reports))
                }
                Some(name) => {
                    let report = one(&client, &name).await?;
                    show(connection, &report, || screen(std::slice::from_ref(&report)))
                }
            }
        }
        ImportCommand::Pause { name } => {
            change(connection, &name, ChangeRequest { paused: Some(true), ..ChangeRequest::default() }).await
        }
        ImportCommand::Resume { name, accept_deletes, bandwidth } => {
            let (paused, bytes_per_second) = (Some(false), bandwidth);
            let request = ChangeRequest { paused, accept_deletes, bytes_per_second, ..ChangeRequest::default() };
            change(connection, &name, request).await
        }
        ImportCommand::Verify { name } => verify(connection, &name).await,
        ImportCommand::CutOver { name, no_wait, without_source } => {
            cut_over(connection, &name, no_wait, without_source).await
        }
        ImportCommand::Users { export, dry_run } => users::import_users(connection, &export, dry_run).await,
        ImportCommand::Quotas { export } => quotas::import_quotas(connection, &export).await,
    }
}

async fn start(connection: &ConnectionArgs, args: &StartArgs) -> Result<ExitCode> {
    let client = connection.client()?;
    let store = Store::open(&args.source)?;
    let buckets = store.buckets(&args.source.buckets).await?;
    if buckets.is_empty() {
        bail!("{} has no buckets that this key can list; specify buckets with --bucket", args.source.from);
    }
    let mut request = StartRequest {
        name: args.name.clone(),
        endpoint: args.source.from.clone(),
        region: args.source.region.clone(),
        access_key: args.source.access_key.clone(),
        secret_key: args.source.secret_key.clone(),
        ca_pem: store.ca_pem.clone(),
        buckets: Vec::new(),
        bytes_per_second: args.bandwidth,
        write_back: args.write_back,
    };
    let (mut left_out, mut changes) = (Vec::new(), Vec::new());
    // If an unfinished import is started again, do not copy the bucket settings a second time. Clients may have changed
    // these settings in Meridian since the first start.
    let reports = client.list_imports().await?;
    let known = reports.iter().filter(|report| report.name == args.name && report.state != ImportState::Finished);
    let known: Vec<&str> = known.flat_map(|report| &report.buckets).map(|bucket| bucket.bucket.as_str()).collect();
    for given in buckets {
        let (name, source) = given.split_once('=').map_or((&*given, None), |(name, it)| (name, Some(it.to_owned())));
        let name = name.to_owned();
        if known.contains(&name.as_str()) {
            request.buckets.push(StartBucket { name, source, expected: Default::default() });
            continue;
        }
        let expected = if args.no_count { Default::default() } else { store.count(&given).await?.amount };
        let mut settings = Settings::read(&*store.bucket(&given)?, &given).await?;
        settings.apply(&client, &name).await?;
        left_out.append(&mut settings.left_out);
        changes.append(&mut settings.changes);
        request.buckets.push(StartBucket { name, source, expected });
    }
    client.start_import(&request).await?;
    left_out.iter().for_each(|what| remark(format!("not imported: {what}")));
    changes.iter().for_each(|what| remark(format!("changes: {what}")));
    if connection.json {
        say_json(&one(&client, &args.name).await?)?;
    } else {
        say(format!(
            "Importing {} buckets. Clients can use them here now. See `meridian import status {}`.",
            request.buckets.len(),
            args.name
        ))?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn one(client: &AdminClient, name: &str) -> Result<ImportReport> {
    let reports = client.list_imports().await?;
    let found = reports.into_iter().find(|report| report.name == name);
    found.with_context(|| format!("there is no import {name}; see `meridian import status`"))
}

async fn change(connection: &ConnectionArgs, name: &str, request: ChangeRequest) -> Result<ExitCode> {
    let client = connection.client()?;
    client.change_import(name, &request).await?;
    let report = one(&client, name).await?;
    show(connection, &report, || screen(std::slice::from_ref(&report)))
}

/// Requests a new pass (a scan of all versions in the other store), waits for it, and prints the result.
async fn verify(connection: &ConnectionArgs, name: &str) -> Result<ExitCode> {
    let client = connection.client()?;
    let request = ChangeRequest { verify: true, ..ChangeRequest::default() };
    client.change_import(name, &request).await?;
    let mut problem = String::new();
    let report = loop {
        let report = one(&client, name).await?;
        report_problem(&mut problem, &report);
        if report.state == ImportState::Paused {
            return Err(UsageError(format!("the import is paused; run `meridian import resume {name}`")).into());
        }
        if report.buckets.iter().all(|bucket| bucket.passes >= bucket.pass_wanted) {
            break report;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let missing: u64 = report.buckets.iter().map(|bucket| bucket.last_changes + bucket.last_errors).sum();
    let (skipped, screen) = (report.skipped, || screen(std::slice::from_ref(&report)));
    show(connection, &report, || match (missing, skipped) {
        (0, 0) => format!("All {} versions of {} are here.", report.objects, report.source),
        (0, _) => format!("All versions are here, except {skipped} that can't be imported:\n\n{}", screen()),
        _ => format!("{missing} versions were missing or different, or could not be read.\n\n{}", screen()),
    })?;
    Ok(ExitCode::from(u8::from(missing + skipped > 0)))
}

async fn cut_over(connection: &ConnectionArgs, name: &str, no_wait: bool, without_source: bool) -> Result<ExitCode> {
    let (cut_over, paused) = (Some(true), Some(false));
    let request = ChangeRequest { cut_over, paused, without_source, ..ChangeRequest::default() };
    let client = connection.client()?;
    let given_up = if without_source { one(&client, name).await?.objects_left } else { 0 };
    if given_up > 0 {
        super::losses::announce(&[format!("{given_up} versions that are not imported yet")]);
    }
    if no_wait {
        return change(connection, name, request).await;
    }
    client.change_import(name, &request).await?;
    let mut problem = String::new();
    loop {
        let report = one(&client, name).await?;
        if report.state == ImportState::Finished {
            return show(connection, &report, || match report.skipped {
                _ if without_source => {
                    format!("The other store is no longer used. {given_up} of its versions had not arrived.")
                }
                0 => "Everything is here. The other store is no longer used.".to_owned(),
                skipped => format!(
                    "The other store is no longer used, but keep it: {skipped} versions can't be imported.\n\n{}",
                    screen(std::slice::from_ref(&report))
                ),
            });
        }
        report_problem(&mut problem, &report);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Prints why an import is blocked. `known` holds the previous reason, so that an unchanged reason is not printed
/// again. The command keeps waiting, because the nodes retry the import.
fn report_problem(known: &mut String, report: &ImportReport) {
    let new = problem_of(report);
    if new != *known && !new.is_empty() {
        remark(format!("still trying: {new}"));
    }
    *known = new;
}

/// Returns the first problem that blocks the import or keeps it from finishing. Empty if there is none.
fn problem_of(report: &ImportReport) -> String {
    let problem = report.buckets.iter().find(|bucket| !bucket.problem.is_empty());
    let failed = report.buckets.iter().find(|bucket| bucket.last_errors > 0 && !bucket.failures.is_empty());
    match (problem, failed) {
        (Some(bucket), _) => format!("{}: {}", bucket.bucket, bucket.problem),
        (None, Some(bucket)) => {
            let ImportFailure { key, reason } = &bucket.failures[0];
            format!("{} versions of {} failed, such as {key}: {reason}", bucket.last_errors, bucket.bucket)
        }
        (None, None) => String::new(),
    }
}

fn state_text(state: ImportState) -> &'static str {
    match state {
        ImportState::Blocked => "blocked",
        ImportState::Paused => "paused",
        ImportState::Copying => "copying",
        ImportState::Following => "following",
        ImportState::Ending => "ending",
        ImportState::Finished => "finished",
    }
}

fn imports_table(reports: &[ImportReport]) -> Table {
    let mut rows = table(&["IMPORT", "STATE", "BEHIND", "LEFT", "RATE", "TIME LEFT", "ERRORS", "SOURCE"]);
    let span = |ms: Option<u64>| ms.map_or_else(|| "unknown".to_owned(), short_duration);
    for report in reports {
        rows.add_row(vec![
            report.name.clone(),
            state_text(report.state).to_owned(),
            span(report.behind_ms),
            format!("{} versions, {}", report.objects_left, short_bytes(report.bytes_left)),
            format!("{}/s", short_bytes(report.rate)),
            span(report.left_ms),
            report.errors.to_string(),
            report.source.clone(),
        ]);
    }
    rows
}

fn screen(reports: &[ImportReport]) -> String {
    if reports.is_empty() {
        return "There are no imports. Start one with `meridian import start`.".to_owned();
    }
    let mut text = imports_table(reports).to_string();
    for report in reports {
        for bucket in &report.buckets {
            if !bucket.problem.is_empty() {
                let _ = write!(text, "\n\n{}: {}", bucket.bucket, bucket.problem);
            }
            for failure in &bucket.failures {
                let _ = write!(text, "\n{}/{}: {}", bucket.bucket, failure.key, failure.reason);
            }
        }
        if report.unverified > 0 {
            let _ = write!(
                text,
                "\n\n{} objects of {} were compared by length only: the source reports no checksum for them.",
                report.unverified, report.name
            );
        }
    }
    text
}

/// The table of running imports. `replication status` appends this table to its output. Empty if no import runs, or if
/// the request fails.
pub(super) async fn import_lines(client: &AdminClient) -> String {
    let reports = client.list_imports().await.unwrap_or_default();
    let running: Vec<ImportReport> =
        reports.into_iter().filter(|report| report.state != ImportState::Finished).collect();
    if running.is_empty() { String::new() } else { format!("\n\n{}", imports_table(&running)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_shows_one_line_per_import_followed_by_its_problems() {
        let bucket = serde_json::json!({
            "bucket": "photos", "state": "blocked", "passes": 0, "pass_wanted": 0, "last_changes": 0, "last_errors": 1,
            "imported": 5, "removed": 0, "written_back": 0, "problem": "the source can't be reached",
            "failures": [{ "key": "a", "reason": "no" }],
        });
        let report = ImportReport {
            name: "old".to_owned(),
            source: "http://minio:9000".to_owned(),
            state: ImportState::Blocked,
            objects_left: 7,
            bytes_left: 2048,
            errors: 1,
            buckets: vec![serde_json::from_value(bucket).unwrap()],
            ..ImportReport::default()
        };
        let text = screen(&[report]);
        assert!(text.contains("old") && text.contains("7 versions, 2.0 KiB") && text.contains("unknown"), "{text}");
        assert!(text.ends_with("photos: the source can't be reached\nphotos/a: no"), "{text}");
        assert!(screen(&[]).contains("import start"));
    }
}
