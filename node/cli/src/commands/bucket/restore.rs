//! `meridian bucket restore` and `meridian bucket diff`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use indicatif::ProgressBar;
use meridian_admin_api::{AdminApi, DiffQuery, RestoreReport, RestoreRequest, RestoreState};
use meridian_admin_client::AdminClient;
use meridian_types::{short_bytes, short_duration};
use tokio::time::{Instant, sleep};

use crate::arguments::ConnectionArgs;
use crate::arguments::restore::{DiffArgs, RestoreArgs};
use crate::commands::inspect::time_of;
use crate::output::{remark, say, show};

/// The pause between two requests for the progress is a twentieth of the time so far, within these limits.
const POLL_MIN: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_secs(1);
/// How long the datacenter may fail to report the progress.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Without a terminal, the progress is printed this often.
const PRINT_INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn restore(
    connection: &ConnectionArgs,
    any: &AdminClient,
    arguments: RestoreArgs,
) -> Result<ExitCode> {
    let RestoreArgs { name, to, prefix, into, dry_run, allow_incomplete, no_snapshot, cancel, resume: _ } = arguments;
    if let Some(from) = to.clone().filter(|_| dry_run) {
        return diff(connection, any, &DiffArgs { name, from, to: None, prefix }, Some(allow_incomplete)).await;
    }
    // Only administrators can look up the home. For others, the refusal of the restore names it.
    let home = any.show_bucket(&name).await.ok().and_then(|bucket| bucket.home);
    let at_home = home.and_then(|home| connection.client_in(&home).ok());
    let client = at_home.as_ref().unwrap_or(any);
    let request =
        |to, prefix| RestoreRequest { to, prefix, allow_incomplete, no_snapshot, resume: true, into: into.clone() };
    let names_moment = to.is_some();
    let first: RestoreReport = match to {
        Some(to) => client.start_restore(&name, &request(to, prefix.unwrap_or_default())).await?,
        None if cancel => client.cancel_restore(&name).await?,
        None => match client.show_restore(&name).await? {
            last if last.state == RestoreState::Failed => {
                client.start_restore(&name, &request(last.to, last.prefix)).await?
            }
            last => last,
        },
    };
    let mut name = name;
    if first.is_of_deleted {
        name = into.unwrap_or_else(|| name.split('~').next().unwrap_or_default().to_owned());

        remark(format!(
            "The deleted bucket comes back as {name}, with its settings and its window. Set its policy, ACL, lifecycle \
             and event rules, website, home, schedule and backups again: an attacker may have changed them."
        ));
    }
    first.locks.iter().for_each(|locks| remark(locks.clone()));
    let started = time_of(first.started_unix_ms);
    let is_earlier = names_moment && !first.is_running();
    if !first.is_running() {
        remark(format!("The restore of {started} had already ended. Repeat it with --to to revert later changes too."));
    } else if !cancel {
        remark(format!("{} restores {name} to {}, also if you interrupt this command.", first.datacenter, first.to));
    }
    let there = connection.client_in(&first.datacenter).ok();
    let client = there.as_ref().unwrap_or(client);
    let advice = || format!("the restore's result is unknown; see `meridian bucket restore {name} --resume`");
    let last = follow(client, &name, first).await.with_context(advice)?;
    show(connection, &last, || summary(&name, &last))?;
    if let Err(error) = client.acknowledge_restore(&name).await {
        remark(format!("warning: the same command will show this result once more: {error}"));
    }
    let is_complete = last.state == RestoreState::Done && !last.omits_writes;
    if is_complete && is_earlier && !last.is_of_deleted && has_changed(client, &name, &last).await? {
        remark(format!("Nothing was restored now, and {name} differs from {}. Run this command again.", last.to));
        return Ok(ExitCode::FAILURE);
    }
    Ok(if is_complete || cancel { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Whether a key differs now from the moment of a restore.
async fn has_changed(client: &AdminClient, bucket: &str, restore: &RestoreReport) -> Result<bool> {
    let (from, prefix) = (restore.to.clone(), Some(restore.prefix.clone()));
    let mut query = DiffQuery { from, prefix, ..DiffQuery::default() };
    loop {
        let page = client.diff_bucket(bucket, &query).await?;
        match page.next {
            Some(next) if page.keys.is_empty() => query.after = Some(next),
            _ => return Ok(!page.keys.is_empty()),
        }
    }
}

async fn follow(client: &AdminClient, name: &str, mut report: RestoreReport) -> Result<RestoreReport> {
    let (began, spinner) = (Instant::now(), ProgressBar::new_spinner());
    let (mut heard, mut printed) = (began, began);
    while report.is_running() {
        spinner.set_message(progress(&report));
        if spinner.is_hidden() && printed.elapsed() >= PRINT_INTERVAL {
            remark(progress(&report));
            printed = Instant::now();
        }
        sleep((began.elapsed() / 20).clamp(POLL_MIN, POLL_MAX)).await;
        match client.show_restore(name).await {
            Ok(next) => {
                ensure!(next.started_unix_ms == report.started_unix_ms, "another restore has followed it");
                (report, heard) = (next, Instant::now());
            }
            Err(error) if heard.elapsed() < SILENCE_MAX => report.problem = Some(error.message),
            Err(error) => return Err(error.into()),
        }
    }
    spinner.finish_and_clear();
    Ok(report)
}

fn progress(report: &RestoreReport) -> String {
    let RestoreReport { total, restored, deleted, kept, failed, .. } = report;
    let problem = report.problem.as_ref().map(|problem| format!("; waiting: {problem}")).unwrap_or_default();
    if report.state == RestoreState::Counting {
        return format!("comparing: {total} keys differ so far{problem}");
    }
    let left = report.left_ms.map(|ms| format!(", about {} left", short_duration(ms))).unwrap_or_default();
    let (done, copied) = (restored + deleted + kept + failed, short_bytes(report.copied_bytes));
    format!("{done} of {total} keys, {copied} copied{left}{problem}")
}

fn summary(name: &str, report: &RestoreReport) -> String {
    let RestoreReport { to, restored, deleted, kept, failed, .. } = report;
    let (command, copied) = (format!("meridian bucket restore {name}"), short_bytes(report.copied_bytes));
    let state = match report.state {
        RestoreState::Done => "is done",
        RestoreState::Cancelled => "is cancelled",
        _ => "has failed",
    };
    let mut lines = vec![format!(
        "The restore of {name} to {to} {state}: {restored} restored, {deleted} deleted, {copied} copied."
    )];
    if *kept > 0 {
        lines.push(format!("{kept} keys were changed meanwhile and are left alone, among them:"));
        lines.extend(report.kept_keys.iter().map(|key| format!("  {}", key.escape_debug())));
    }
    if *failed > 0 {
        lines.push(format!("{failed} keys can't be restored (--dry-run lists all that still differ), among them:"));
        lines.extend(report.failures.iter().map(|it| format!("  {}: {}", it.key.escape_debug(), it.reason)));
    }
    lines.extend(report.problem.clone());
    if report.state == RestoreState::Failed {
        lines.push(format!("Retry with `{command} --resume`, or end it with `{command} --cancel`."));
    }
    if report.omits_writes {
        lines.push(
            "Writes of a datacenter that is behind are not reverted. Restore again when it has caught up.".into(),
        );
    }
    if let Some(undo) = &report.undo {
        let prefix = match report.prefix.as_str() {
            "" => String::new(),
            prefix => format!(" --prefix='{}'", prefix.replace('\'', r"'\''")),
        };
        let incomplete = if report.omits_writes { " --allow-incomplete" } else { "" };
        lines.push(format!("To undo it: {command} --to {undo}{prefix}{incomplete}"));
        lines.push(format!("To free the space of the replaced objects: meridian snapshot delete {name} {undo}"));
    }
    lines.join("\n")
}

/// With `dry_run`, the differences are worded as the actions of a restore. Its value is `--allow-incomplete`.
pub(super) async fn diff(
    connection: &ConnectionArgs,
    client: &AdminClient,
    arguments: &DiffArgs,
    dry_run: Option<bool>,
) -> Result<ExitCode> {
    let DiffArgs { name, from, to, prefix } = arguments;
    let query = |after| DiffQuery { from: from.clone(), to: to.clone(), prefix: prefix.clone(), after };
    let words = if dry_run.is_some() { ["delete", "revert", "undelete"] } else { ["added", "changed", "deleted"] };
    let (mut after, mut counts, mut all) = (None, [0_u64; 3], Vec::new());
    loop {
        let page = client.diff_bucket(name, &query(after.clone())).await?;
        if let Some(locks) = page.locks.clone().filter(|_| after.is_none() && dry_run.is_some()) {
            remark(locks);
        }
        if page.is_incomplete && after.is_none() {
            let omits = "the snapshot omits writes of a datacenter that was behind or lost";
            ensure!(dry_run != Some(false), "{omits}; add --allow-incomplete");
            remark(format!("warning: {omits}"));
        }
        for entry in page.keys {
            let (kind, object) = match (&entry.from, &entry.to) {
                (None, to) => (0, to),
                (from, None) => (2, from),
                (from, to) => (1, if dry_run.is_some() { from } else { to }),
            };
            counts[kind] += 1;
            let size = short_bytes(object.as_ref().map_or(0, |object| object.size_bytes));
            if connection.json {
                all.push(entry);
            } else if !say(format!("{:<8} {size:>10}  {}", words[kind], entry.key.escape_debug()))? {
                return Ok(ExitCode::SUCCESS);
            }
        }
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    let [added, changed, deleted] = counts;
    show(connection, &all, || match dry_run {
        Some(_) => format!("A restore would delete {added}, revert {changed} and undelete {deleted} keys."),
        None => format!("{added} added, {changed} changed, {deleted} deleted."),
    })
}
