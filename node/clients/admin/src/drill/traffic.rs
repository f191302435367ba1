//! Counts how many client requests a datacenter served and how many it refused. The counts come from the `/metrics`
//! endpoints of its nodes.
//!
//! Invariants: health checks and operator requests are not counted. If a node restarts, its counters begin at zero.
//! Only the requests that it handled between the last sample and the restart are missing from the counts.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

const METRIC: &str = "meridian_requests_total{";
/// The REST operations that clients use for files and blobs.
const CLIENT_OPERATIONS: [&str; 6] = ["files", "blob-read", "blob-write", "blob-delete", "blob-assign", "blob-lookup"];
/// This HTTP status and higher ones mean that the cluster could not serve the request.
const REFUSED_FROM: u16 = 500;

/// Requests by gateway, operation and status.
type Counts = BTreeMap<(String, String, u16), u64>;

/// The requests of one datacenter since the first sample.
#[derive(Debug, Clone, Default)]
pub struct Traffic {
    /// The counter values of each node at the last sample.
    nodes: BTreeMap<String, Counts>,
    since: Counts,
}

/// Requests that were refused in the same way. Field names are part of the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusals {
    /// `s3` or `rest`.
    pub gateway: String,
    pub operation: String,
    pub status: u16,
    pub count: u64,
}

impl Traffic {
    /// Records the metrics of the nodes. The first values of a node are the baseline for its counts.
    pub fn look(&mut self, texts: Vec<(String, Option<String>)>) {
        for (node, text) in texts {
            let Some(text) = text else { continue };
            let now = requests(&text);
            if let Some(before) = self.nodes.get(&node) {
                for (kind, count) in &now {
                    let known = before.get(kind).copied().unwrap_or_default();
                    *self.since.entry(kind.clone()).or_default() += count.checked_sub(known).unwrap_or(*count);
                }
            }
            self.nodes.insert(node, now);
        }
    }

    pub fn served(&self) -> u64 {
        self.since.iter().filter(|((_, _, status), _)| *status < REFUSED_FROM).map(|(_, count)| count).sum()
    }

    pub fn refused(&self) -> u64 {
        self.refusals().iter().map(|refusals| refusals.count).sum()
    }

    pub fn refusals(&self) -> Vec<Refusals> {
        let refused = self.since.iter().filter(|((_, _, status), count)| *status >= REFUSED_FROM && **count > 0);
        let refusals = refused.map(|((gateway, operation, status), count)| Refusals {
            gateway: gateway.clone(),
            operation: operation.clone(),
            status: *status,
            count: *count,
        });
        refusals.collect()
    }
}

/// Parses the counters of client requests from a `/metrics` response.
fn requests(text: &str) -> Counts {
    let counted = text.lines().filter_map(|line| {
        let (labels, value) = line.strip_prefix(METRIC)?.split_once("} ")?;
        let label = |name: &str| {
            let mut pairs = labels.split(',').filter_map(|pair| pair.split_once('='));
            pairs.find(|(of, _)| *of == name).map(|(_, value)| value.trim_matches('"').to_owned())
        };
        let kind = (label("gateway")?, label("operation")?, label("status")?.parse().ok()?);
        let is_client = kind.0 == "s3" || CLIENT_OPERATIONS.contains(&kind.1.as_str());
        is_client.then_some((kind, value.trim().parse().ok()?))
    });
    counted.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metrics(puts: u64, refused: u64) -> Vec<(String, Option<String>)> {
        let line = |gateway: &str, operation: &str, status: u16, count: u64| {
            format!("{METRIC}gateway=\"{gateway}\",operation=\"{operation}\",status=\"{status}\"}} {count}\n")
        };
        let text = line("s3", "PutObject", 200, puts)
            + &line("s3", "Forwarded", 503, refused)
            + &line("rest", "metrics", 200, 7)
            + "meridian_volumes 3\n";
        vec![("node".to_owned(), Some(text)), ("gone".to_owned(), None)]
    }

    #[test]
    fn requests_are_counted_from_the_first_sample_and_across_a_restart() {
        let mut traffic = Traffic::default();
        traffic.look(metrics(100, 5));
        assert_eq!((traffic.served(), traffic.refused()), (0, 0));
        traffic.look(metrics(130, 7));
        assert_eq!((traffic.served(), traffic.refused()), (30, 2));
        // Lower counts mean that the node has restarted.
        traffic.look(metrics(4, 1));
        assert_eq!((traffic.served(), traffic.refused()), (34, 3));
        let refusals = Refusals { gateway: "s3".into(), operation: "Forwarded".into(), status: 503, count: 3 };
        assert_eq!(traffic.refusals(), [refusals]);
    }
}
