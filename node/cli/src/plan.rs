//! `meridian plan`: the disks that each way of storing data needs, and what it survives. It needs no cluster.

use std::process::ExitCode;

use anyhow::Result;
use meridian_topology::Survival;
use meridian_topology::{default_ratio, ratio_across};
use serde::Serialize;

use crate::arguments::plan::PlanArgs;
use crate::output::{say, say_json, table};

/// The share of a disk that is planned to be used.
const FILLED_MAX: f64 = 0.9;
/// The first digit of a replica code counts the other datacenters with a copy.
const COPIES_MAX: usize = 10;
/// With so many disks in each node, only the number of nodes limits the default code.
const ENOUGH_DISKS: usize = 6;

/// Field names are part of the output with `--json`.
#[derive(Debug, Serialize)]
struct Choice {
    replication: String,
    layout: Option<String>,
    /// The stored bytes for each byte of data.
    factor: f64,
    stored_bytes: u64,
    disks_per_node: u64,
    survives: String,
    /// Whether a datacenter that is cut off reads all that it has received.
    reads_when_cut_off: bool,
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// What `parity` covers of `segments` in a datacenter of `nodes`.
fn covered(parity: usize, segments: usize, nodes: usize) -> String {
    Survival::of(segments, parity, &vec![segments; nodes]).expect("each node has a disk for each segment").to_string()
}

fn choices(args: &PlanArgs) -> Vec<Choice> {
    let (sites, nodes, mut choices) = (usize::from(args.sites), usize::from(args.nodes), Vec::new());
    let auto = meridian_topology::auto_code(sites.saturating_sub(1), vec![""; nodes]);
    let mut counts = vec![sites.min(COPIES_MAX), sites.min(2)];
    counts.dedup();
    for copies in counts {
        let mut add = |local: usize, layout: Option<String>, (factor, segments): (f64, usize), survives| {
            let stored = args.data as f64 * factor;
            let disks = (stored / FILLED_MAX / (sites * nodes) as f64 / args.disk_size as f64).ceil() as u64;
            choices.push(Choice {
                replication: format!("{}0{}", copies - 1, local - 1),
                reads_when_cut_off: copies == sites && layout.as_ref().is_none_or(|it| !it.ends_with("across")),
                layout,
                factor,
                stored_bytes: stored as u64,
                disks_per_node: disks.max(segments.div_ceil(nodes) as u64),
                survives,
            });
        };
        let (others, local, lost_sites) = ((copies - 1) as f64, auto.local_copies(), counted(copies - 1, "site"));
        let join = |word: &str, inside: &str| match copies {
            1 => inside.to_owned(),
            _ => format!("{lost_sites}, {word} {inside}"),
        };
        if nodes > 1 {
            add(2, None, (others + 2.0, 1), join("or", &counted(copies, "node")));
        }
        add(1, None, (others + 1.0, 1), if copies > 1 { lost_sites.clone() } else { "nothing".to_owned() });
        // On two nodes, no code survives the loss of one, as the replicas do (never-weaker).
        if let Some(ratio) = default_ratio(&vec![ENOUGH_DISKS; nodes], copies > 1).filter(|_| nodes != 2) {
            let survives = join("and then", &covered(ratio.parity(), ratio.segments(), nodes));
            add(
                local,
                Some(format!("{ratio},scope=each")),
                (ratio.overhead() * (others + 1.0), ratio.segments()),
                survives,
            );
        }
        if let Some(ratio) = ratio_across(copies, nodes) {
            let each = ratio.segments() / copies;
            let survives = format!("1 site, and then {}", covered(ratio.parity() - each, each, nodes));
            add(local, Some(format!("{ratio},scope=across")), (ratio.overhead(), each), survives);
        }
    }
    choices
}

pub fn plan(args: &PlanArgs, json: bool) -> Result<ExitCode> {
    let choices = choices(args);
    if json {
        return say_json(&choices).map(|_| ExitCode::SUCCESS);
    }
    let mut rows =
        table(&["CODE", "LAYOUT", "FACTOR", "STORED", "DISKS/NODE", "READS CUT OFF", "SURVIVES THE LOSS OF"]);
    for it in choices {
        rows.add_row(vec![
            it.replication,
            it.layout.unwrap_or_else(|| "none".to_owned()),
            format!("{:.2}", it.factor),
            format!("{:.1} TB", it.stored_bytes as f64 / 1e12),
            it.disks_per_node.to_string(),
            if it.reads_when_cut_off { "all" } else { "not all" }.to_owned(),
            it.survives,
        ]);
    }
    say(rows)?;
    say("\nUntil its volume is coded, an object survives only what the line with its code and without a layout says.")?;
    say("The disks leave 10 % free. Add one for the metadata, and room for the replicas of unconverted volumes.")?;
    say("The first line is what the default, `auto`, gives.")?;
    say("Choose with `meridian init --replication CODE` and `meridian class set STANDARD --layout LAYOUT`.")?;
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(sites: u8, nodes: u8) -> Vec<String> {
        let args = PlanArgs { data: 40_000_000_000_000, sites, nodes, disk_size: 8_000_000_000_000 };
        let line = |it: Choice| {
            let layout = it.layout.unwrap_or_default();
            format!("{} {layout} {:.1} {} {}", it.replication, it.factor, it.disks_per_node, it.survives)
        };
        choices(&args).into_iter().map(line).collect()
    }

    #[test]
    fn three_sites_need_less_than_two_copies() {
        let expected = [
            "201  4.0 3 2 sites, or 3 nodes",
            "200  3.0 2 2 sites",
            "201 4+2,scope=each 4.5 3 2 sites, and then 1 node or 2 disks",
            "201 5+4,scope=across 1.8 2 1 site, and then 1 node",
        ];
        assert_eq!(lines(3, 3)[..4], expected);
    }

    #[test]
    fn one_node_survives_only_the_loss_of_disks() {
        assert_eq!(lines(1, 1), ["000  1.0 6 nothing", "000 4+2,scope=each 1.5 9 2 disks"]);
    }

    #[test]
    fn no_code_promises_more_nodes_than_the_metadata_survives() {
        let survives = "10+4,scope=each 1.4 1 2 nodes or 4 disks; 4 nodes with `repair recover`";
        assert!(lines(1, 14)[2].ends_with(survives), "{:?}", lines(1, 14));
    }
}
