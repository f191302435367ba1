//! Fault injection: a deterministic simulation of a cluster, and [`link_proxy`] for tests of real processes.
//!
//! The simulation (`run_seed`) has three datacenters, each of which runs the production ("shipped") code for the index,
//! for replication and its progress tracking (watermarks), and for the detection of wrong clocks. Raft, volumes, disks,
//! clocks and links are replaced by models that can fail. Every operation of the simulated clients is recorded and
//! checked against the oracle, an independent model of the expected state. The checks are numbered from C2 to C13, as
//! in docs/rules.md, and the output of `Tally` uses these numbers. In the diagram, a "group" is the raft group of a
//! partition, and a "lane" is a replication channel from one datacenter to another (its peer).
//!
//! ```text
//!   workload ─▶ proposer ─▶ group (meridian-index) ─▶ metadata lane (meridian-replicator) ─▶ group of a peer
//!         └───▶ volume ───────────────────────────▶ blob lane, DataWatermark ───────────▶ mirror of a peer
//!   faults ─▶ nodes, links, disks, clocks             oracle, checkers ◀─ every commit and every response
//! ```
//!
//! The I/O code around a state machine is called a shell. The simulation does not run the shells of `node/`. It has its
//! own shells, which are small enough to review against docs/rules.md. Unlike `link_proxy`, the simulation uses no real
//! clock, files or entropy. It processes one event at a time in one thread.
//!
//! Invariants: a seed determines everything, so a failure can be repeated; the oracle learns only from proposals and
//! responses, never from the rows that it checks.

mod group;
pub mod link_proxy;
mod node;
mod options;
mod oracle;
mod planted;
mod run;
mod scenarios;
mod tally;
mod world;

pub use options::Options;
pub use planted::{PlantedBug, ShellMistake};
pub use run::{Failure, Report, run_seed};
pub use tally::Tally;

/// Number of datacenters in the simulated cluster.
const DATACENTERS: usize = 3;
/// Number of nodes in each datacenter.
const NODES: usize = 2;

/// A failed check.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{checker}: {what}")]
struct Violation {
    checker: &'static str,
    what: String,
}

impl Violation {
    fn new(checker: &'static str, what: impl Into<String>) -> Self {
        Self { checker, what: what.into() }
    }
}

type Checked<T = ()> = Result<T, Violation>;

fn unreadable(error: meridian_index::IndexError) -> Violation {
    Violation::new("C2", format!("a row can't be read: {error}"))
}

/// The only source of randomness in a run. Mixing makes neighbouring seeds unrelated.
fn seeded(seed: u64) -> meridian_env::Random {
    meridian_env::Random::new(meridian_env::Random::mix(seed ^ 0x6d65_7269_6469_616e))
}
