//! `meridian replication verify` and `backlog`: they show whether the datacenters have the same data, and which writes
//! a datacenter has not received.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use indicatif::{ProgressBar, ProgressStyle};
use meridian_admin_api::{
    AdminApi, BACKLOG_PAGE_MAX, BacklogPage, BacklogParameters, CompareRequest, ComparisonListing, ComparisonRun,
    DifferenceListing, NodeComparison, NodeVerification, UNREADABLE_LISTED_MAX, UnreadableObject, VerificationListing,
    VerifyRequest,
};
use meridian_types::{short_bytes, short_count};
use serde::Serialize;

use super::inspect::time_of;
use super::verify::say_damage;
use crate::arguments::{BacklogArgs, CompareArgs, ConnectionArgs};
use crate::output::{remark, say, say_json, table};

/// The time between two requests for the progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The JSON output of `meridian replication verify`. Field names are part of the API.
#[derive(Serialize)]
struct Verified {
    #[serde(flatten)]
    comparison: ComparisonListing,
    /// The versions whose bytes could not be read in the last comparison that was requested.
    unreadable: Vec<UnreadableObject>,
    /// The result of reading all volumes again. It is present only with `--bytes`.
    #[serde(skip_serializing_if = "Option::is_none")]
    verification: Option<VerificationListing>,
}

/// Shows the results of earlier comparisons. With `--now`, compares everything and waits for the result. The exit code
/// is 1 if something differs, could not be compared, or can't be read.
pub async fn replication_verify(connection: &ConnectionArgs, args: &CompareArgs) -> Result<ExitCode> {
    let client = connection.client_of_first()?;
    let (mut comparison, mut verification): (ComparisonListing, _) = match args.now {
        false => (client.comparison().await?, None),
        true => {
            let request = CompareRequest { datacenter: args.datacenter.clone() };
            (client.compare_datacenters(&request).await?, None)
        }
    };
    if args.bytes {
        let request = VerifyRequest::default();
        verification = Some(client.verify_volumes(&request).await?);
    }
    let bar = ProgressBar::new(0);
    bar.set_style(ProgressStyle::with_template("{pos} of {len} partitions and mirrors compared {wide_bar}")?);
    while args.now && (runs(&comparison).any(|run| !run.ended) || verification.as_ref().is_some_and(is_reading)) {
        bar.set_length(runs(&comparison).map(|run| run.total).sum());
        bar.set_position(runs(&comparison).map(|run| run.done).sum());
        tokio::time::sleep(POLL_INTERVAL).await;
        comparison = client.comparison().await?;
        if verification.is_some() {
            verification = Some(client.verification().await?);
        }
    }
    bar.finish_and_clear();
    let is_intact = verification.as_ref().is_none_or(|listing| !listing.nodes.iter().any(NodeVerification::has_damage));
    let is_whole = !args.now || (comparison.silent.is_empty() && runs(&comparison).all(|run| run.failed.is_empty()));
    let is_equal = comparison.nodes.iter().all(|node| node.left().next().is_none());
    let unreadable = unreadable(&comparison);
    let is_readable = unreadable.is_empty();
    if connection.json {
        say_json(&Verified { comparison, unreadable, verification })?;
    } else {
        say_comparison(&comparison, args.now)?;
        say_unreadable(&comparison, &unreadable)?;
        if let Some(verification) = &verification {
            say_repaired(verification)?;
            say_damage(verification)?;
        }
    }
    Ok(if is_equal && is_whole && is_intact && is_readable { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

fn runs(listing: &ComparisonListing) -> impl Iterator<Item = &ComparisonRun> {
    listing.nodes.iter().filter_map(|node| node.run.as_ref())
}

/// The versions whose bytes can't be read, by name. Each is listed once, although several nodes find it.
fn unreadable(listing: &ComparisonListing) -> Vec<UnreadableObject> {
    let found = runs(listing).flat_map(|run| &run.unreadable);
    let by_name: BTreeMap<_, _> = found.map(|it| ((&it.bucket, &it.key, &it.version_id, &it.kept_by), it)).collect();
    by_name.into_values().cloned().collect()
}

fn say_unreadable(listing: &ComparisonListing, unreadable: &[UnreadableObject]) -> Result<()> {
    if unreadable.is_empty() {
        return Ok(());
    }
    let is_cut = runs(listing).any(|run| run.unreadable.len() >= UNREADABLE_LISTED_MAX);
    say(format!(
        "UNREADABLE in the last run with --now: {}{} versions. Start the nodes that are down, and run it again. If no \
         node is down, write these objects again or delete them:",
        if is_cut { "at least " } else { "" },
        unreadable.len()
    ))?;
    // A table would wrap long keys.
    for UnreadableObject { bucket, key, version_id, volume, reason, kept_by } in unreadable {
        let version = version_id.as_ref().map_or_else(String::new, |id| format!(" (version {id})"));
        let past = if kept_by.is_empty() { String::new() } else { format!(" (only in {})", kept_by.join(", ")) };
        say(format!("  {bucket}/{key}{version}{past}: volume {volume}: {reason}"))?;
    }
    Ok(())
}

/// Whether the requested verification of all volumes is still running.
fn is_reading(listing: &VerificationListing) -> bool {
    listing.nodes.iter().flat_map(|node| &node.runs).any(|run| run.volume.is_none() && !run.ended)
}

fn say_comparison(listing: &ComparisonListing, now: bool) -> Result<()> {
    let sum = |figure: fn(&NodeComparison) -> u64| listing.nodes.iter().map(figure).sum::<u64>();
    if now {
        let of_runs = |figure: fn(&ComparisonRun) -> u64| runs(listing).map(figure).sum::<u64>();
        say(format!(
            "{}: {} partitions and mirrors compared on {} nodes; {} differences found, {} repaired",
            listing.datacenter,
            of_runs(|run| run.done),
            listing.nodes.len(),
            of_runs(|run| run.found),
            of_runs(|run| run.repaired),
        ))?;
    } else {
        let last = listing.nodes.iter().map(|node| node.last_ended_ms).min().flatten();
        say(format!(
            "{}: {} of {} partitions and mirrors compared in this cycle; last complete cycle: {}",
            listing.datacenter,
            sum(|node| node.cycle_done),
            sum(|node| node.cycle_total),
            last.map_or_else(|| "none yet".to_owned(), |at| format!("until {}", time_of(at))),
        ))?;
        say(format!(
            "Since the start: {} rows and {} needles compared; {} differences found, {} repaired",
            short_count(sum(|node| node.rows)),
            short_count(sum(|node| node.needles)),
            sum(|node| node.found),
            sum(|node| node.repaired),
        ))?;
    }
    for node in &listing.nodes {
        for reason in node.run.iter().filter(|_| now).flat_map(|run| &run.failed) {
            remark(format!("error: {} could not compare {reason}", node.node));
        }
        if !node.waits_for.is_empty() {
            remark(format!("{} waits: {}", node.node, node.waits_for));
        }
    }
    for (node, reason) in &listing.silent {
        remark(format!("error: {node} does not respond: {reason}"));
    }
    say_differences(listing)
}

fn say_differences(listing: &ComparisonListing) -> Result<()> {
    let mut differences: Vec<&DifferenceListing> = listing.nodes.iter().flat_map(|node| &node.differences).collect();
    if differences.is_empty() {
        return Ok(());
    }
    differences.sort_by_key(|difference| difference.found_ms);
    let mut rows = table(&["FOUND", "WITH", "OBJECT", "WRONG IN", "STATE"]);
    for difference in differences {
        let object = match (&difference.bucket, &difference.needle) {
            (Some(bucket), None) => format!("{bucket}/{}", difference.key),
            (Some(bucket), Some(needle)) => format!("{bucket}/{} (needle {needle})", difference.key),
            (None, Some(needle)) => format!("needle {needle}"),
            (None, None) => format!("catalog: {}", difference.key),
        };
        rows.add_row(vec![
            time_of(difference.found_ms),
            difference.with.clone(),
            object,
            if difference.wrong_in.is_empty() { "?".to_owned() } else { difference.wrong_in.join(", ") },
            if difference.repaired { "repaired".to_owned() } else { format!("NOT REPAIRED: {}", difference.reason) },
        ]);
    }
    say(rows).map(drop)
}

/// Prints the damage that was found in volumes and repaired.
fn say_repaired(listing: &VerificationListing) -> Result<()> {
    for node in &listing.nodes {
        for damage in &node.repaired_damage {
            let object = damage.bucket.as_ref().zip(damage.key.as_ref());
            let object = object.map_or_else(|| "?".to_owned(), |(bucket, key)| format!("{bucket}/{key}"));
            say(format!("{}: damaged bytes of {object} in volume {} were repaired", node.node, damage.volume))?;
        }
    }
    Ok(())
}

/// Lists the writes that a datacenter has not received, up to the limit. If there are more writes, prints a note on
/// standard error. The exit code is 0 even if writes are missing, and 1 if some partitions could not be read.
pub async fn replication_backlog(connection: &ConnectionArgs, args: &BacklogArgs) -> Result<ExitCode> {
    let client = connection.client()?;
    let mut all = BacklogPage { to: args.to.clone(), next: args.after.clone(), ..BacklogPage::default() };
    loop {
        let limit = (args.limit - all.writes.len()).min(BACKLOG_PAGE_MAX);
        let query = BacklogParameters { to: args.to.clone(), after: all.next.clone(), limit: Some(limit) };
        let page = client.backlog(&query).await?;
        let is_empty = page.writes.is_empty();
        all.writes.extend(page.writes);
        all.bytes += page.bytes;
        (all.next, all.stale) = (page.next, page.stale);
        if all.silent.is_empty() {
            all.silent = page.silent;
        }
        if all.next.is_none() || is_empty || all.writes.len() >= args.limit {
            break;
        }
    }
    for node in &all.silent {
        remark(format!("error: the list is incomplete; some partitions could not be read: {node}"));
    }
    if all.stale {
        remark(format!("{} does not respond: this is what it was missing when it last reported", args.to));
    }
    let code = ExitCode::from(u8::from(!all.silent.is_empty()));
    if connection.json {
        say_json(&all)?;
        return Ok(code);
    }
    if all.writes.is_empty() {
        if all.silent.is_empty() {
            say(format!("{} has everything.", args.to))?;
        }
        return Ok(code);
    }
    let mut rows = table(&["WRITTEN", "IN", "WHAT", "OBJECT", "SIZE", "MISSING"]);
    for write in &all.writes {
        rows.add_row(vec![
            time_of(write.written_ms),
            write.written_in.clone(),
            write.what.clone(),
            write.bucket.as_ref().map_or_else(|| format!("catalog: {}", write.key), |it| format!("{it}/{}", write.key)),
            if write.what == "write" { short_bytes(write.bytes) } else { String::new() },
            if write.only_bytes { "bytes" } else { "everything" }.to_owned(),
        ]);
    }
    say(rows)?;
    say(format!("{} writes with {}", all.writes.len(), short_bytes(all.bytes)))?;
    if let Some(next) = &all.next {
        remark(format!("there are more; continue with --after {next}"));
    }
    Ok(code)
}
