//! The report of a drill: JSON with stable field names, and Markdown for people. A drill disconnects one datacenter by
//! closing its replication links for a while. The other datacenters are called the survivors.
//!
//! Invariant: every number in the Markdown report is also in the JSON report.

use std::fmt::Write as _;

use meridian_types::{short_bytes, short_duration};
use serde::{Deserialize, Serialize};

use super::forecast::Forecast;
use super::losses::Losses;
use super::traffic::Refusals;

/// Maximum number of lost writes that the Markdown shows.
const LOST_SHOWN_MAX: usize = 100;

/// Field names are part of the API. Points in time are in milliseconds since the Unix epoch. They come from the clocks
/// of the datacenters.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DrillReport {
    /// The format version, currently 1. A later format has another number.
    pub form: u32,
    /// The version of the command.
    pub version: String,
    pub cluster: String,
    /// The datacenter that was cut off.
    pub lost: String,
    pub survivors: Vec<String>,
    pub planned_ms: u64,
    pub forecast: Forecast,
    /// `None` for a dry run.
    pub result: Option<DrillResult>,
}

/// The result of the drill.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct DrillResult {
    /// When the links were closed, by the clock of the disconnected datacenter. Only writes that were acknowledged
    /// before this time count as losses.
    pub cut_at_ms: u64,
    /// When the links were opened again, by the same clock.
    pub healed_at_ms: u64,
    /// The drill was ended early.
    pub is_interrupted: bool,
    /// What would have been lost if the datacenter had been destroyed when its links were closed.
    pub losses: Losses,
    /// One for each datacenter.
    pub datacenters: Vec<DatacenterResult>,
    /// The largest replication lag (`Sample::behind_ms`) during the drill. The lag is based on the last report of the
    /// disconnected datacenter.
    pub behind_ms_max: u64,
    /// The time from the opening of the links until every datacenter had every write. `None` if they did not catch up
    /// within an hour, or before the wait was interrupted.
    pub caught_up_after_ms: Option<u64>,
    /// The number of conflicts between writes in the disconnected datacenter and writes in the survivors. In each
    /// conflict, the newer write won.
    pub conflicts: u64,
    pub samples: Vec<Sample>,
}

/// The activity of one datacenter while the links were closed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct DatacenterResult {
    pub name: String,
    /// Mutations that the datacenter accepted itself.
    pub writes_accepted: u64,
    /// The number of client requests that were served. The next field counts the client requests that got a status of
    /// 500 or higher.
    pub requests_served: u64,
    pub requests_refused: u64,
    pub refusals: Vec<Refusals>,
}

/// One measurement while the links were closed. The request counts are totals since the drill began.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Sample {
    pub at_ms: u64,
    pub requests_served: u64,
    pub requests_refused: u64,
    /// The replication lag from the disconnected datacenter to the survivor that lagged least.
    pub behind_ms: Option<u64>,
}

/// Formats a time like `2026-12-24T04:30:00Z`.
pub fn time(unix_ms: u64) -> String {
    let at = i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    at.map_or_else(|| unix_ms.to_string(), |at| at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string())
}

/// The name of the report's files, without their extension.
pub fn file_name(report: &DrillReport) -> String {
    let at_ms = report.result.as_ref().map_or(report.forecast.at_ms, |result| result.cut_at_ms);
    format!("drill-{}-{}", report.lost, time(at_ms).replace([':', '-'], ""))
}

impl DrillReport {
    pub fn markdown(&self) -> String {
        let mut text = format!(
            "# Drill: the loss of {lost}\n\nCluster {}, meridian {}. {} remained: {}.\n\n## Expected\n\n",
            self.cluster,
            self.version,
            if self.survivors.len() == 1 { "One datacenter" } else { "These datacenters" },
            self.survivors.join(", "),
            lost = self.lost,
        );
        // Writing to a string never fails.
        let _ = writeln!(text, "At {}: {}\n", time(self.forecast.at_ms), self.forecast.state);
        for sentence in &self.forecast.expected {
            let _ = writeln!(text, "- {sentence}");
        }
        match &self.result {
            Some(result) => self.add_result(&mut text, result),
            None => text.push_str("\nThis was a dry run: no link was closed.\n"),
        }
        text
    }

    fn add_result(&self, text: &mut String, result: &DrillResult) {
        let (lost, losses) = (&self.lost, &result.losses);
        let lasted_ms = result.healed_at_ms.saturating_sub(result.cut_at_ms);
        let early = if result.is_interrupted { ", ended early" } else { "" };
        let _ = write!(
            text,
            "\n## Measured\n\n| | |\n|---|---|\n| links closed | {} |\n| links opened | {} (after {}{early}) |\n",
            time(result.cut_at_ms),
            time(result.healed_at_ms),
            short_duration(lasted_ms),
        );
        let caught_up =
            result.caught_up_after_ms.map_or_else(|| "not while the command waited".to_owned(), short_duration);
        let _ = write!(
            text,
            "| all datacenters had caught up after | {caught_up} |\n| survivors behind {lost}, at most | {} |\n\
             | writes that lost a conflict across the cut | {} |\n\
             | acknowledged writes that would have been lost | {} |\n",
            short_duration(result.behind_ms_max),
            result.conflicts,
            losses.writes,
        );
        text.push_str("\n| datacenter | writes accepted | requests served | requests refused |\n|---|---|---|---|\n");
        for row in &result.datacenters {
            let DatacenterResult { name, writes_accepted, requests_served, requests_refused, .. } = row;
            let _ = writeln!(text, "| {name} | {writes_accepted} | {requests_served} | {requests_refused} |");
        }
        let refusals = result.datacenters.iter().flat_map(|row| row.refusals.iter().map(move |refusal| (row, refusal)));
        for (row, Refusals { gateway, operation, status, count }) in refusals {
            let _ = writeln!(text, "\n- {}: {count} × {status} to {operation} ({gateway})", row.name);
        }
        let _ = writeln!(text, "\n## What would have been lost\n");
        let (Some(oldest_ms), Some(newest_ms)) = (losses.oldest_ms, losses.newest_ms) else {
            let _ = writeln!(text, "Nothing: the other datacenters had every acknowledged write of {lost}.");
            return;
        };
        let _ = writeln!(
            text,
            "If {lost} had been destroyed at {}: {} writes to {} objects with {}, acknowledged from {} to {}.\n\n\
             | time | what | bucket | key | size |\n|---|---|---|---|---|",
            time(result.cut_at_ms),
            losses.writes,
            losses.objects,
            short_bytes(losses.bytes),
            time(oldest_ms),
            time(newest_ms),
        );
        for write in losses.listed.iter().take(LOST_SHOWN_MAX) {
            let key = write.key.replace('|', "\\|").replace(['\n', '\r'], " ");
            let _ = writeln!(
                text,
                "| {} | {} | {} | {key} | {} |",
                time(write.at_ms),
                write.what,
                write.bucket,
                write.size
            );
        }
        if losses.writes > LOST_SHOWN_MAX as u64 {
            let _ = writeln!(text, "\nThe first {LOST_SHOWN_MAX} are shown; the JSON report lists more.");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::drill::losses::LostWrite;

    fn report(result: Option<DrillResult>) -> DrillReport {
        let forecast = Forecast {
            at_ms: 1_795_170_475_000,
            state: "OK: no datacenter is behind".to_owned(),
            is_degraded: false,
            writes_without_copy: 1,
            unmirrored_bytes: 0,
            only_here_bytes: 0,
            homes: Vec::new(),
            expected: vec!["Clients go on.".to_owned()],
        };
        DrillReport {
            form: 1,
            version: "1.0.0".to_owned(),
            cluster: "meridian".to_owned(),
            lost: "dc-a".to_owned(),
            survivors: vec!["dc-b".to_owned(), "dc-c".to_owned()],
            planned_ms: 60_000,
            forecast,
            result,
        }
    }

    #[test]
    fn a_report_names_each_lost_write() {
        let lost = LostWrite {
            at_ms: 1_795_170_474_000,
            what: "write".to_owned(),
            bucket: "photos".to_owned(),
            key: "a|b".to_owned(),
            size: 7,
        };
        let losses = Losses {
            writes: 1,
            objects: 1,
            bytes: 7,
            oldest_ms: Some(lost.at_ms),
            newest_ms: Some(lost.at_ms),
            listed: vec![lost],
            ..Losses::default()
        };
        let (cut_at_ms, healed_at_ms) = (1_795_170_475_000, 1_795_170_535_000);
        let report = report(Some(DrillResult { cut_at_ms, healed_at_ms, losses, ..DrillResult::default() }));
        let text = report.markdown();
        for part in ["2026-11-20T10:27:55Z", "after 1m00s", "1 writes to 1 objects", "| photos | a\\|b | 7 |"] {
            assert!(text.contains(part), "{part}: {text}");
        }
        assert_eq!(file_name(&report), "drill-dc-a-20261120T102755Z");
        let again: DrillReport = serde_json::from_str(&serde_json::to_string(&report).unwrap()).unwrap();
        assert_eq!(again.markdown(), text);
    }

    #[test]
    fn a_dry_run_says_that_nothing_was_closed() {
        assert!(report(None).markdown().ends_with("no link was closed.\n"));
    }
}
