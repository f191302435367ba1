//! `meridian volume verify`. This module also prints the damage report for the commands `status` and `repair status`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use indicatif::{ProgressBar, ProgressStyle};
use meridian_admin_api::{AdminApi, NodeVerification, VerificationListing, VerificationRun, VerifyRequest};
use meridian_types::{short_bytes, short_duration};

use crate::arguments::{ConnectionArgs, VerifyArgs};
use crate::output::{remark, say, say_json, table};

/// The time between two requests for the progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Starts a verification of the volumes immediately, and waits for the result. The exit code is 1 if data is still
/// damaged or missing afterwards. With `discard`, needles that no copy can repair are deleted.
pub async fn verify(connection: &ConnectionArgs, args: &VerifyArgs, discard: bool) -> Result<ExitCode> {
    let client = connection.client_of_first()?;
    let request = VerifyRequest { volume: args.volume, discard };
    let mut listing = client.verify_volumes(&request).await?;
    let bar = ProgressBar::new(0);
    bar.set_style(ProgressStyle::with_template("{bytes} of {total_bytes} verified, {eta} left {wide_bar}")?);
    while runs(&listing, args.volume).any(|run| !run.ended) {
        bar.set_length(runs(&listing, args.volume).map(|run| run.bytes_total).sum());
        bar.set_position(runs(&listing, args.volume).map(|run| run.bytes).sum());
        tokio::time::sleep(POLL_INTERVAL).await;
        listing = client.verification().await?;
    }
    bar.finish_and_clear();
    let nodes = listing.nodes.len();
    let is_complete = listing.silent.is_empty() && runs(&listing, args.volume).count() == nodes;
    if connection.json {
        say_json(&listing)?;
    } else {
        let sum = |field: fn(&VerificationRun) -> u64| runs(&listing, args.volume).map(field).sum::<u64>();
        let seconds = runs(&listing, args.volume).map(|run| run.seconds).max().unwrap_or(0);
        say(format!(
            "{}: {} verified on {nodes} nodes in {}; damaged ranges and files: {} found, {} repaired",
            listing.datacenter,
            short_bytes(sum(|run| run.bytes)),
            short_duration(seconds * 1000),
            sum(|run| run.damaged),
            sum(|run| run.repaired),
        ))?;
        if discard {
            let count = sum(|run| run.discarded.unwrap_or(0));
            say(format!("needles discarded: {count}; `meridian replication verify --now` lists their objects"))?;
        }
        say_damage(&listing)?;
        for problem in runs(&listing, args.volume).flat_map(|run| &run.remote_problems) {
            say(problem)?;
        }
    }
    for node in listing.nodes.iter().filter(|node| !node.runs.iter().any(|run| run.volume == args.volume)) {
        remark(format!("error: {} was restarted; run the command again", node.node));
    }
    for reason in runs(&listing, args.volume).filter_map(|run| run.discard_failure.as_ref()) {
        remark(format!("error: nothing was discarded in {reason}"));
    }
    let is_tier_intact = runs(&listing, args.volume).all(|run| run.remote_problems.is_empty());
    if !is_tier_intact {
        remark("`meridian replication verify --now` lists the objects that can't be read");
    }
    let is_intact = is_complete && is_tier_intact && !listing.nodes.iter().any(NodeVerification::has_damage);
    Ok(if is_intact { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

/// Returns each node's verification run for `volume`. `None` selects the runs that verify all volumes.
fn runs(listing: &VerificationListing, volume: Option<u32>) -> impl Iterator<Item = &VerificationRun> {
    listing.nodes.iter().flat_map(|node| &node.runs).filter(move |run| run.volume == volume)
}

/// Prints what is damaged or missing, and which nodes do not report. Prints nothing if all is well.
pub fn say_damage(listing: &VerificationListing) -> Result<()> {
    for (node, reason) in &listing.silent {
        say(format!("{node} did not send a damage report: {reason}"))?;
    }
    for node in &listing.nodes {
        for volume in &node.missing_volumes {
            say(format!("volume {volume} has no complete file on {}: it will be copied from another node", node.node))?;
        }
        for file in &node.unopened {
            say(format!("{} can't open a volume: {file}", node.node))?;
        }
    }
    if listing.nodes.iter().all(|node| node.damage.is_empty()) {
        return Ok(());
    }
    say("DAMAGED, and no copy could repair it yet:")?;
    let mut rows = table(&["NODE", "VOLUME", "COPY", "OFFSET", "LENGTH", "NEEDLE", "OBJECT"]);
    for node in &listing.nodes {
        for damage in &node.damage {
            let object = damage.bucket.as_ref().zip(damage.key.as_ref());
            rows.add_row(vec![
                node.node.clone(),
                damage.volume.to_string(),
                if damage.mirror { "mirror" } else { "replica" }.to_owned(),
                damage.offset.to_string(),
                damage.length.to_string(),
                damage.needle.clone().unwrap_or_else(|| "?".to_owned()),
                object.map_or_else(|| "?".to_owned(), |(bucket, key)| format!("{bucket}/{key}")),
            ]);
        }
    }
    say(rows).map(drop)
}

/// Describes the progress of the background verification. The text includes the longest time that any data has gone
/// without verification, and the limit for that time. Both values come from the node that stores this data.
pub fn progress(listing: &VerificationListing) -> Option<String> {
    let latest = listing.nodes.iter().max_by_key(|node| node.oldest_seconds)?;
    let sum = |field: fn(&NodeVerification) -> u64| listing.nodes.iter().map(field).sum::<u64>();
    let percent = (sum(|node| node.round_bytes) * 100).checked_div(sum(|node| node.round_bytes_total))?;
    let (age, period) = (in_days(latest.oldest_seconds), in_days(latest.period_seconds));
    let is_late = latest.oldest_seconds > latest.period_seconds;
    let late =
        if is_late { format!("; {} is late: its disk is too slow or too busy", latest.node) } else { String::new() };
    Some(format!(
        "verification: {percent} % of this round is done; all data was written or verified within the last {age} \
         (limit {period}){late}"
    ))
}

fn in_days(seconds: u64) -> String {
    const DAY_SECONDS: u64 = 24 * 3600;
    match seconds / DAY_SECONDS {
        0 | 1 => short_duration(seconds * 1000),
        days => format!("{days} days"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_names_a_late_node() {
        let node = |oldest_seconds, round_bytes| NodeVerification {
            node: format!("node-{round_bytes}"),
            period_seconds: 30 * 86_400,
            oldest_seconds,
            round_bytes,
            round_bytes_total: 100,
            ..NodeVerification::default()
        };
        let mut listing = VerificationListing { nodes: vec![node(3600, 10), node(60, 40)], ..Default::default() };
        let text = progress(&listing).unwrap();
        assert!(text.contains("25 %") && text.ends_with("within the last 1h00m (limit 30 days)"), "{text}");
        listing.nodes.push(node(31 * 86_400, 0));
        let text = progress(&listing).unwrap();
        assert!(text.contains("31 days") && text.contains("node-0 is late"), "{text}");
        assert_eq!(progress(&VerificationListing::default()), None);
    }
}
