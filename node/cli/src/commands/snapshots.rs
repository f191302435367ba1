//! `meridian snapshot`, and what other commands show of the history of a bucket.

use std::process::ExitCode;

use anyhow::Result;
use meridian_admin_api::{AdminApi, BucketHistory, HoldInfo, SnapshotLockRequest, SnapshotRequest, SnapshotSchedule};
use meridian_types::short_bytes;

use crate::arguments::ConnectionArgs;
use crate::arguments::snapshots::SnapshotCommand;
use crate::commands::inspect::time_of;
use crate::output::{say, show, table};

/// A datacenter that is further behind than this is worth a remark. Idle ones are a few seconds behind.
const BEHIND_MS_MIN: u64 = 10_000;
/// The status names this many holds of each bucket, those that keep the most.
const HOLDS_IN_STATUS_MAX: usize = 5;

pub async fn snapshot(connection: &ConnectionArgs, command: SnapshotCommand) -> Result<ExitCode> {
    let client = connection.client()?;
    match command {
        SnapshotCommand::Create { bucket, name, lock_until } => {
            let request = SnapshotRequest { name: name.clone(), locked_until_unix_ms: lock_until };
            let hold = client.create_snapshot(&bucket, &request).await?;
            let text = format!("Took a snapshot at {}. Read it as {bucket}--at-{name}.", time_of(hold.time_unix_ms));
            show(connection, &hold, || [vec![text], remarks(&hold)].concat().join("\n"))
        }
        SnapshotCommand::List { bucket } => {
            let history = client.show_bucket_history(&bucket).await?;
            let mut rows = table(&["NAME", "KIND", "TIME", "MADE IN", "DELETING FREES", "REMARKS"]);
            for hold in &history.holds {
                let HoldInfo { name, kind, datacenter, .. } = hold.clone();
                let (time, frees) = (time_of(hold.time_unix_ms), bytes(hold.frees_bytes));
                rows.add_row(vec![name.unwrap_or_default(), kind, time, datacenter, frees, remarks(hold).join(" ")]);
            }
            show(connection, &history, || format!("{rows}\n\n{}", summary(&history)))
        }
        SnapshotCommand::Delete { bucket, name } => {
            let done = client.delete_snapshot(&bucket, &name).await?;
            show(connection, &done, || format!("Deleted snapshot {name} of {bucket}."))
        }
        SnapshotCommand::Lock { bucket, name, until } => {
            let hold =
                client.lock_snapshot(&bucket, &name, &SnapshotLockRequest { locked_until_unix_ms: until }).await?;
            show(connection, &hold, || format!("Snapshot {name} of {bucket} is locked until {}.", time_of(until)))
        }
        SnapshotCommand::Schedule { bucket, every, keep, lock, off } => {
            let history: BucketHistory = match every.zip(keep).filter(|_| !off) {
                Some((every_ms, keep)) => {
                    client.set_snapshot_schedule(&bucket, &SnapshotSchedule { every_ms, keep, lock }).await?
                }
                None => client.delete_snapshot_schedule(&bucket).await?,
            };
            show(connection, &history, || summary(&history))
        }
    }
}

pub(crate) fn summary(history: &BucketHistory) -> String {
    let has_window = history.window_ms.is_some() || !history.ending_windows.is_empty();
    let since = history
        .since_unix_ms
        .filter(|_| has_window)
        .map(|since| format!(" Every moment since {} can still be read.", time_of(since)));
    let mut lines = vec![format!("History: {}.{}", window(history), since.unwrap_or_default())];
    lines.push(match history.schedule {
        Some(SnapshotSchedule { every_ms, keep, lock }) => {
            format!("Schedule: every {}, keep {keep}{}.", span(every_ms), if lock { ", locked" } else { "" })
        }
        None => "Schedule: none.".to_owned(),
    });
    lines.extend(history.space.map(|space| {
        let (total, window) = (short_bytes(space.total_bytes), short_bytes(space.window_bytes));
        format!("Held: {total}, of which the window keeps {window} (as of {}).", time_of(space.measured_unix_ms))
    }));
    lines.extend(history.earlier.iter().map(|name| format!("A deleted bucket still has a history: {name}")));
    lines.join("\n")
}

/// Prints the part of `meridian status` about held space.
pub fn say_held_space(histories: &[BucketHistory]) -> Result<()> {
    let mut rows = table(&["BUCKET", "HISTORY", "HELD", "BY WINDOW", "HOLDS", "DELETING FREES"]);
    for history in histories {
        let mut holds: Vec<&HoldInfo> = history.holds.iter().collect();
        holds.sort_by_key(|hold| std::cmp::Reverse(hold.frees_bytes));
        let frees =
            |hold: &HoldInfo| format!("{}: {}", hold.name.as_ref().unwrap_or(&hold.kind), bytes(hold.frees_bytes));
        let mut largest: Vec<String> = holds.into_iter().take(HOLDS_IN_STATUS_MAX).map(frees).collect();
        if history.holds.len() > largest.len() {
            largest.push("more in `meridian snapshot list`".to_owned());
        }
        rows.add_row(vec![
            history.bucket.clone(),
            window(history),
            bytes(history.space.map(|space| space.total_bytes)),
            bytes(history.space.map(|space| space.window_bytes)),
            history.holds.len().to_string(),
            largest.join(", "),
        ]);
    }
    if !histories.is_empty() {
        say(format!("{rows}\n"))?;
    }
    Ok(())
}

fn window(history: &BucketHistory) -> String {
    let set = history.window_ms.map_or_else(|| "off".to_owned(), span);
    match history.ending_windows.iter().max_by_key(|ending| ending.until_unix_ms) {
        Some(old) => format!("{set}, but {} stays in force until {}", span(old.window_ms), time_of(old.until_unix_ms)),
        None => set,
    }
}

fn remarks(hold: &HoldInfo) -> Vec<String> {
    let behind = hold.behind.iter().filter(|(_, ms)| hold.incomplete || **ms + BEHIND_MS_MIN < hold.time_unix_ms);
    let behind = behind.map(|(name, ms)| format!("Has the writes of {name} up to {}.", time_of(*ms)));
    let incomplete = hold.incomplete.then(|| "INCOMPLETE: it omits writes that were visible.".to_owned());
    let locked = hold.locked_until_unix_ms.map(|until| format!("Locked until {}.", time_of(until)));
    let lost = hold.lost_writes.then(|| "LOST WRITES: only --allow-incomplete forks or restores it.".to_owned());
    lost.or(incomplete).into_iter().chain(behind).chain(locked).collect()
}

fn bytes(measured: Option<u64>) -> String {
    measured.map_or_else(|| "not measured yet".to_owned(), short_bytes)
}

/// Formats a span as it is typed, such as `7d`.
fn span(ms: u64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")];
    let (length, unit) = units.into_iter().find(|(length, _)| ms.is_multiple_of(*length)).unwrap_or((1, "ms"));
    format!("{}{unit}", ms / length)
}
