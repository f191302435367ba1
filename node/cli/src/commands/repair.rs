//! `meridian repair status`, `repair pause`, `repair resume`, `repair recover`.

use std::process::ExitCode;

use anyhow::Result;
use meridian_admin_api::{AdminApi, RepairListing, RepairRequest};
use meridian_server::config::NodeConfig;
use meridian_server::node::{RecoveryReport, RecoveryRequest};
use meridian_types::{short_bytes, short_count, short_duration};

use crate::arguments::{ConnectionArgs, RecoverArgs, RepairCommand};
use crate::commands::verify;
use crate::output::{remark, say, say_json, table};

/// A small amount of deleted data on disk is normal. The summary does not show amounts below this size.
const DELETED_BYTES_SHOWN_MIN: u64 = 1 << 20;

/// Shows or controls repair in the datacenter. `repair status` exits with 1 while copies in it are missing.
pub async fn repair(connection: &ConnectionArgs, command: &RepairCommand) -> Result<ExitCode> {
    let set = async |paused| anyhow::Ok(connection.client_of_first()?.pause_repair(&RepairRequest { paused }).await?);
    let (listing, is_status) = match command {
        RepairCommand::Status => (connection.client()?.repair().await?, true),
        RepairCommand::Pause => (set(true).await?, false),
        RepairCommand::Resume => (set(false).await?, false),
        RepairCommand::Recover(args) => return recover(args, connection.json).await,
    };
    if connection.json { say_json(&listing) } else { say(summary(&listing)) }?;
    for node in listing.leaving.iter().filter(|_| !connection.json) {
        let (replicas, mirrors, bytes) = (node.replicas, node.mirrors, short_bytes(node.bytes + node.mirror_bytes));
        say(format!("{} is leaving: {replicas} replicas and {mirrors} mirrors ({bytes}) are left on it", node.name))?;
    }
    if !connection.json && is_status {
        if let Some(progress) = verify::progress(&listing.verification) {
            say(progress)?;
        }
        verify::say_damage(&listing.verification)?;
    }
    let is_short = is_status && (listing.short_volumes > 0 || listing.mirrors_missing > 0);
    if !connection.json && !listing.copies.is_empty() {
        let mut rows = table(&["VOLUME", "TO", "REPLACES", "COPIED", "OF"]);
        for copy in listing.copies {
            let (bytes, total) = (short_bytes(copy.bytes), short_bytes(copy.bytes_total));
            rows.add_row(vec![copy.volume.to_string(), copy.to, copy.replaces, bytes, total]);
        }
        say(rows)?;
    }
    Ok(ExitCode::from(u8::from(is_short)))
}

/// A dry run only reports what would be lost.
async fn recover(args: &RecoverArgs, json: bool) -> Result<ExitCode> {
    let config = NodeConfig::load_with_data(&args.config, args.data.as_deref())?;
    if args.cancel {
        meridian_server::node::cancel_recovery(&config).await?;
        let name = config.member.name.to_string();
        if json { say_json(&serde_json::json!({ "resumed": name })) } else { say(format!("{name} runs again.")) }?;
        return Ok(ExitCode::SUCCESS);
    }
    let request = RecoveryRequest {
        lost: &args.lost,
        without: &args.without,
        accepts_empty: args.empty_partitions,
        is_trial: args.dry_run,
        progress: &|step| remark(step),
    };
    let report = meridian_server::node::recover(&config, request).await?;
    if json {
        say_json(&report)?;
        return Ok(ExitCode::SUCCESS);
    }
    let RecoveryReport { datacenter, dry_run, is_needed, partitions, volumes, bytes_until_ms, problems } = report;
    if !is_needed {
        say("Every raft group has a majority, so nothing was changed. Use: meridian node remove --lost NODE")?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut rows = table(&["PARTITION", "RESTARTS FROM", "RETURNED BY OTHERS", "COMPLETE UNTIL"]);
    for row in partitions {
        rows.add_row(vec![row.partition, row.node, row.returned.to_string(), time(row.complete_until_ms)]);
    }
    say(format!("{rows}\n"))?;
    say("The other partitions lose nothing. In these, a later change may be undone, also a delete, a lock or a\n\
         revoked key: repeat those.")?;
    if !volumes.is_empty() {
        let kept = bytes_until_ms.map_or_else(
            || "Not all of them have a copy in another datacenter".to_owned(),
            |until| format!("Other datacenters have the data of these volumes up to {}", time(until)),
        );
        say(format!("{} volumes have no copy in {datacenter}. {kept}.", volumes.len()))?;
    }
    for volume in volumes.iter().filter(|volume| volume.length.is_some_and(|length| volume.kept < length)) {
        let (length, kept) = (short_bytes(volume.length.unwrap_or(0)), short_bytes(volume.kept));
        say(format!("Volume {} had {length}; other datacenters still have {kept} of it.", volume.volume))?;
    }
    problems.iter().try_for_each(|problem| say(format!("WARNING: {problem}")).map(drop))?;
    say(match dry_run {
        true => "\nNothing was changed.".to_owned(),
        false => format!(
            "\nThe nodes of {datacenter} are starting, and repair follows by itself. List the objects that can't be\n\
             read with: meridian replication verify --now"
        ),
    })?;
    Ok(ExitCode::SUCCESS)
}

fn time(unix_ms: u64) -> String {
    let known = i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    known.map_or_else(|| "?".to_owned(), |time| time.to_string())
}

fn summary(listing: &RepairListing) -> String {
    let RepairListing { datacenter, short_volumes, missing_bytes, mirrors_fetched, .. } = listing;
    let RepairListing { mirrors_missing, volumes_short_of_mirrors, .. } = listing;
    let mut text = match short_volumes {
        0 if *mirrors_missing > 0 || *volumes_short_of_mirrors > 0 => format!("{datacenter}: no replica is missing"),
        0 => format!("{datacenter}: every volume has all of its copies"),
        count => format!("{datacenter}: {count} volumes are short of copies, {}", short_bytes(*missing_bytes)),
    };
    if let Some(seconds) = listing.seconds_left.filter(|_| *short_volumes > 0) {
        text += &format!("; about {} left", short_duration(seconds * 1000));
    }
    if *mirrors_missing > 0 {
        text += &format!("; {mirrors_missing} mirrors of other datacenters are on nodes that are down");
    }
    if *volumes_short_of_mirrors > 0 {
        text += &format!("; {volumes_short_of_mirrors} volumes have a mirror that is incomplete or can't be reached");
    }
    if *mirrors_fetched > 0 {
        text += &format!("; {mirrors_fetched} mirrors of other datacenters are being fetched again");
    }
    let waiting = &listing.reclaim;
    if waiting.rows > 0 {
        let (bytes, rows, reason) = (short_bytes(waiting.bytes), short_count(waiting.rows), &waiting.reason);
        text += &format!("; {rows} deleted or overwritten objects ({bytes}) are waiting to be reclaimed: {reason}");
    }
    if listing.deleted_bytes >= DELETED_BYTES_SHOWN_MIN {
        text += &format!("; {} of deleted data is waiting to be freed on disk", short_bytes(listing.deleted_bytes));
    }
    if listing.paused {
        text += "; paused, continue with `meridian repair resume`";
    }
    text
}
