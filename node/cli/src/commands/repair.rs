//! `meridian repair status`, `repair pause`, `repair resume`, `repair restart-groups`.

use std::process::ExitCode;

use anyhow::Result;
use meridian_maintenance::RepairListing;
use meridian_replication::{short_count, short_duration};
use meridian_rest::RepairRequest;
use meridian_server::config::NodeConfig;
use meridian_server::node::{RestartReport, RestartRequest};

use super::{short_bytes, verify};
use crate::arguments::{ConnectionArgs, RepairCommand, RestartGroupsArgs};
use crate::client::{AdminClient, CALL_DEADLINE};
use crate::output::{say, say_json, table};

/// A small amount of deleted data on disk is normal. The summary does not show amounts below this size.
const DELETED_BYTES_SHOWN_MIN: u64 = 1 << 20;

/// Shows or controls repair in the datacenter. `repair status` exits with 1 while copies in it are missing.
pub async fn repair(connection: &ConnectionArgs, command: &RepairCommand) -> Result<ExitCode> {
    let set = async |paused| -> Result<RepairListing> {
        let client = AdminClient::connect_to_first(connection)?;
        client.post("/admin/v1/repair", &RepairRequest { paused }, CALL_DEADLINE).await
    };
    let (listing, is_status) = match command {
        RepairCommand::Status => (AdminClient::connect(connection)?.get("/admin/v1/repair").await?, true),
        RepairCommand::Pause => (set(true).await?, false),
        RepairCommand::Resume => (set(false).await?, false),
        RepairCommand::RestartGroups(args) => return restart_groups(args, connection.json).await,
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

/// Restarts the raft groups of a datacenter from the data of one node. `args.config` is the configuration file of that
/// node. A dry run only reports what would be lost.
async fn restart_groups(args: &RestartGroupsArgs, json: bool) -> Result<ExitCode> {
    let mut config = NodeConfig::load(&args.config)?;
    config.data = args.data.clone().unwrap_or(config.data);
    let request = RestartRequest { lost: &args.lost, without: &args.without, is_trial: args.dry_run };
    let report = meridian_server::node::restart_groups(&config, request).await?;
    if json {
        say_json(&report)?;
        return Ok(ExitCode::SUCCESS);
    }
    let RestartReport { datacenter, node, dry_run, partitions, volumes, bytes_until_ms, problems } = report;
    let mut rows = table(&["PARTITION", "RETURNED BY OTHERS", "COMPLETE UNTIL"]);
    for row in partitions {
        rows.add_row(vec![row.partition, row.returned.to_string(), time(row.complete_until_ms)]);
    }
    say(format!("{rows}\n"))?;
    say("A change made after these times is lost unless this node or another datacenter has received it.")?;
    if let Some(until) = bytes_until_ms {
        let count = volumes.len();
        say(format!(
            "{count} volumes have no copy in {datacenter}. Other datacenters have the data of these volumes up to {}.",
            time(until)
        ))?;
    }
    for volume in volumes.iter().filter(|volume| volume.length.is_some_and(|length| volume.kept < length)) {
        let (length, kept) = (short_bytes(volume.length.unwrap_or(0)), short_bytes(volume.kept));
        say(format!("Volume {} had {length}; other datacenters still have {kept} of it.", volume.volume))?;
    }
    problems.iter().try_for_each(|problem| say(format!("WARNING: {problem}")).map(drop))?;
    say(match dry_run {
        true => "\nNothing was changed.".to_owned(),
        false => format!(
            "\n{datacenter} restarts from {node}. Start this node:\n\n  meridian node --config {}\n\n\
             Then add nodes again: meridian node replace OLD NEW",
            args.config.display()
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
