//! `meridian replication explain`, `conflicts`, `restore`, `parked list` and `parked retry`.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::Result;
use meridian_admin_api::{
    AdminApi, CONFLICTS_PAGE_MAX, Conflict, ConflictsParameters, ExplainParameters, ParkedVolume, ReinstateRequest,
    RetryRequest, ReviewRequest,
};
use meridian_env::{Clock, SystemClock};
use meridian_server::UsageError;
use meridian_types::short_bytes;

use crate::arguments::{ConflictsArgs, ConnectionArgs};
use crate::output::{remark, say, say_json, show, table};

fn bucket_and_key(object: &str) -> Result<(&str, &str), UsageError> {
    let names = object.split_once('/').filter(|(bucket, key)| !bucket.is_empty() && !key.is_empty());
    names.ok_or_else(|| UsageError(format!("{object:?} is not BUCKET/KEY")))
}

pub(super) fn decided_in(decider: Option<&str>) -> String {
    format!("decided in {}", decider.unwrap_or("each datacenter, so two writers can both win"))
}

/// Prints the version of BUCKET/KEY that each datacenter has.
pub async fn replication_explain(connection: &ConnectionArgs, object: &str) -> Result<ExitCode> {
    let (bucket, key) = bucket_and_key(object)?;
    let query = ExplainParameters { bucket: bucket.to_owned(), key: key.to_owned() };
    let explanation = connection.client()?.explain(&query).await?;
    if connection.json {
        say_json(&explanation)?;
        return Ok(ExitCode::SUCCESS);
    }
    say(format!(
        "{}/{}   partition {}   {}\nConditional writes: {}.\n",
        explanation.bucket,
        explanation.key,
        explanation.partition,
        explanation.verdict,
        decided_in(explanation.decider.as_deref())
    ))?;
    let mut rows = table(&["DC", "STATE", "WRITTEN IN", "AT", "SIZE", "ETAG", "BYTES HERE", "WINS", "REASON"]);
    for version in explanation.versions {
        let bytes_here = match version.state.as_str() {
            "object" => format!("{}/{} chunks", version.chunks_here, version.chunks),
            "unreachable" => "?".to_owned(),
            _ => String::new(),
        };
        rows.add_row(vec![
            version.datacenter,
            version.state,
            version.written_in.unwrap_or_default(),
            version.written_ms.map_or_else(String::new, time_of),
            version.size.map_or_else(String::new, short_bytes),
            version.etag.unwrap_or_default(),
            bytes_here,
            if version.wins { "*" } else { "" }.to_owned(),
            version.reason,
        ]);
    }
    say(rows)?;
    Ok(ExitCode::SUCCESS)
}

/// Lists the writes that lost a conflict, up to the limit. If there are more, a note goes to standard error.
pub async fn replication_conflicts(connection: &ConnectionArgs, args: &ConflictsArgs) -> Result<ExitCode> {
    let client = connection.client()?;
    let since_ms = args.since.map(|age| SystemClock::new().wall().unix_ms().saturating_sub(age.as_millis() as u64));
    // The mark comes first, so a conflict that is missing from the list is not marked.
    let mut not_marked = BTreeMap::new();
    if args.review {
        not_marked = client.review_conflicts(&ReviewRequest { bucket: args.bucket.clone() }).await?.not_marked;
    }
    let mut after = args.after.clone();
    let (mut conflicts, mut not_asked): (Vec<Conflict>, BTreeSet<String>) = (Vec::new(), BTreeSet::new());
    loop {
        let limit = Some((args.limit - conflicts.len()).min(CONFLICTS_PAGE_MAX));
        let page =
            client.conflicts(&ConflictsParameters { bucket: args.bucket.clone(), since_ms, after, limit }).await?;
        conflicts.extend(page.conflicts);
        not_asked.extend(page.not_asked);
        after = page.next;
        if after.is_none() || conflicts.len() >= args.limit {
            break;
        }
    }
    for datacenter in not_asked {
        remark(format!("{datacenter} could not be reached: conflicts recorded only there are not shown"));
    }
    if let Some(next) = &after {
        remark(format!("{} conflicts are shown; continue with --after {next}", conflicts.len()));
    }

    let mut rows = table(&["BUCKET", "KEY", "LOST", "LOSER", "AT", "WINNER", "AT", "RESTORE ID"]);
    for conflict in conflicts.iter().cloned() {
        rows.add_row(vec![
            conflict.bucket,
            conflict.key,
            conflict.lost,
            conflict.loser.datacenter,
            time_of(conflict.loser.at_ms),
            conflict.winner.datacenter,
            time_of(conflict.winner.at_ms),
            conflict.restore_id.unwrap_or_default(),
        ]);
    }
    let code = show(connection, &conflicts, || rows)?;
    for (datacenter, reason) in &not_marked {
        remark(format!("the conflicts of {datacenter} are not marked as seen: {reason}; repeat this later"));
    }
    Ok(if not_marked.is_empty() { code } else { ExitCode::FAILURE })
}

/// Makes the losing write of a conflict the current object of BUCKET/KEY.
pub async fn replication_restore(connection: &ConnectionArgs, object: &str, id: String) -> Result<ExitCode> {
    let (bucket, key) = bucket_and_key(object)?;
    let request = ReinstateRequest { bucket: bucket.to_owned(), key: key.to_owned(), id };
    let client = connection.client()?;
    let restored = client.restore_lost_write(&request).await?;
    let size = short_bytes(restored.size);
    show(connection, &restored, || format!("Restored {object}, {size}."))
}

/// Lists the parked mirrors. A mirror is parked when its replication has stalled because some bytes of the volume could
/// not be fetched. The exit code is 1 if any mirror is parked.
pub async fn replication_parked(connection: &ConnectionArgs) -> Result<ExitCode> {
    let parked = connection.client()?.parked().await?;
    show_parked(connection, &parked)?;
    Ok(ExitCode::from(u8::from(!parked.is_empty())))
}

/// Lets the parked mirrors retry at once, and lists them.
pub async fn replication_retry(connection: &ConnectionArgs, source: Option<&str>) -> Result<ExitCode> {
    let request = RetryRequest { source: source.map(str::to_owned) };
    let client = connection.client()?;
    let retried = client.retry_parked(&request).await?;
    if !connection.json {
        let text = match retried.len() {
            0 => "No mirror is parked.".to_owned(),
            1 => "1 parked mirror is being retried.".to_owned(),
            count => format!("{count} parked mirrors are being retried."),
        };
        say(text)?;
        if retried.is_empty() {
            return Ok(ExitCode::SUCCESS);
        }
    }
    show_parked(connection, &retried)
}

fn show_parked(connection: &ConnectionArgs, parked: &[ParkedVolume]) -> Result<ExitCode> {
    let mut rows = table(&["SOURCE", "VOLUME", "OFFSET", "REASON"]);
    for volume in parked.iter().cloned() {
        rows.add_row(vec![volume.source, volume.volume.to_string(), volume.offset.to_string(), volume.reason]);
    }
    show(connection, &parked, || rows)
}

pub fn time_of(unix_ms: u64) -> String {
    let at = i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    at.map_or_else(String::new, |at| at.strftime("%Y-%m-%dT%H:%M:%S%.3fZ").to_string())
}
