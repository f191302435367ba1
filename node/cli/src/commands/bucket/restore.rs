//! `meridian bucket restore` and `meridian bucket diff`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http::Method;
use indicatif::ProgressBar;
use meridian_admin_api::{BucketInfo, DiffPage, RestoreReport, RestoreRequest, RestoreState};
use meridian_types::{short_bytes, short_duration};
use tokio::time::{Instant, sleep};

use crate::arguments::ConnectionArgs;
use crate::arguments::restore::{DiffArgs, RestoreArgs};
use crate::client::AdminClient;
use crate::commands::inspect::{encode, time_of};
use crate::commands::user::show;
use crate::output::{in_words, remark, say};

/// The start includes a snapshot, which may wait for other datacenters.
const START_DEADLINE: Duration = Duration::from_secs(60);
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
    let bucket = format!("/admin/v1/buckets/{}", encode(&name));
    // Only administrators can look up the home. For others, the refusal of the restore names it.
    let home = any.get::<BucketInfo>(&bucket).await.ok().and_then(|bucket| bucket.home);
    let at_home = home.and_then(|home| AdminClient::connect_to(connection, &home).ok());
    let (client, path) = (at_home.as_ref().unwrap_or(any), format!("{bucket}/restore"));
    let request =
        |to, prefix| RestoreRequest { to, prefix, allow_incomplete, no_snapshot, resume: true, into: into.clone() };
    let names_moment = to.is_some();
    let first: RestoreReport = match to {
        Some(to) => client.post(&path, &request(to, prefix.unwrap_or_default()), START_DEADLINE).await?,
        None if cancel => client.send(Method::DELETE, &path, None::<&()>).await?,
        None => match client.get::<RestoreReport>(&path).await? {
            last if last.state == RestoreState::Failed => {
                client.post(&path, &request(last.to, last.prefix), START_DEADLINE).await?
            }
            last => last,
        },
    };
    let (mut name, mut path) = (name, path);
    if first.is_of_deleted {
        name = into.unwrap_or_else(|| name.split('~').next().unwrap_or_default().to_owned());
        path = format!("/admin/v1/buckets/{}/restore", encode(&name));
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
    let there = AdminClient::connect_to(connection, &first.datacenter).ok();
    let client = there.as_ref().unwrap_or(client);
    let advice = || format!("the restore's result is unknown; see `meridian bucket restore {name} --resume`");
    let last = follow(client, &path, first).await.with_context(advice)?;
    show(connection, &last, || summary(&name, &last))?;
    if let Err(error) = client.send::<RestoreReport>(Method::POST, &format!("{path}/seen"), None::<&()>).await {
        remark(format!("warning: the same command will show this result once more: {}", in_words(&error)));
    }
    let is_complete = last.state == RestoreState::Done && !last.omits_writes;
    if is_complete && is_earlier && !last.is_of_deleted && has_changed(client, &bucket, &last).await? {
        remark(format!("Nothing was restored now, and {name} differs from {}. Run this command again.", last.to));
        return Ok(ExitCode::FAILURE);
    }
    Ok(if is_complete || cancel { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Whether a key differs now from the moment of a restore. `bucket` is the path of the bucket in the admin interface.
async fn has_changed(client: &AdminClient, bucket: &str, restore: &RestoreReport) -> Result<bool> {
    let path = format!("{bucket}/diff?from={}&prefix={}", encode(&restore.to), encode(&restore.prefix));
    let mut after = String::new();
    loop {
        let page: DiffPage = client.get(&format!("{path}{after}")).await?;
        match page.next {
            Some(next) if page.keys.is_empty() => after = format!("&after={}", encode(&next)),
            _ => return Ok(!page.keys.is_empty()),
        }
    }
}

async fn follow(client: &AdminClient, path: &str, mut report: RestoreReport) -> Result<RestoreReport> {
    let (began, spinner) = (Instant::now(), ProgressBar::new_spinner());
    let (mut heard, mut printed) = (began, began);
    while report.is_running() {
        spinner.set_message(progress(&report));
        if spinner.is_hidden() && printed.elapsed() >= PRINT_INTERVAL {
            remark(progress(&report));
            printed = Instant::now();
        }
        sleep((began.elapsed() / 20).clamp(POLL_MIN, POLL_MAX)).await;
        match client.get::<RestoreReport>(path).await {
            Ok(next) => {
                ensure!(next.started_unix_ms == report.started_unix_ms, "another restore has followed it");
                (report, heard) = (next, Instant::now());
            }
            Err(error) if heard.elapsed() < SILENCE_MAX => report.problem = Some(in_words(&error)),
            Err(error) => return Err(error),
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
    let parameter = |name: &str, value: &Option<String>| {
        value.as_ref().map(|value| format!("&{name}={}", encode(value))).unwrap_or_default()
    };
    let (to, prefix) = (parameter("to", to), parameter("prefix", prefix));
    let path = format!("/admin/v1/buckets/{}/diff?from={}{to}{prefix}", encode(name), encode(from));
    let words = if dry_run.is_some() { ["delete", "revert", "undelete"] } else { ["added", "changed", "deleted"] };
    let (mut after, mut counts, mut all) = (None, [0_u64; 3], Vec::new());
    loop {
        let page: DiffPage = client.get(&format!("{path}{}", parameter("after", &after))).await?;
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
