//! The options of `meridian replication verify` and `backlog`. `commands/comparison.rs` implements them.

use clap::Args;

use crate::arguments::parse_limit;

#[derive(Debug, Clone, Args)]
pub struct CompareArgs {
    /// Compare with this datacenter only.
    #[arg(long, value_name = "DC", requires = "now")]
    pub datacenter: Option<String>,
    /// Compare all rows and needles now, name the objects whose bytes can't be read, and wait for the result.
    #[arg(long)]
    pub now: bool,
    /// Also reread all bytes of the volumes. This can take hours.
    #[arg(long, requires = "now")]
    pub bytes: bool,
}

/// The number of writes that one call shows by default.
const WRITES_SHOWN_MAX: usize = 1000;

#[derive(Debug, Clone, Args)]
pub struct BacklogArgs {
    /// The datacenter in which the writes are missing.
    #[arg(long, value_name = "DC")]
    pub to: String,
    /// Continue after this token, which the previous call printed.
    #[arg(long, value_name = "TOKEN")]
    pub after: Option<String>,
    /// Maximum number of writes to show.
    #[arg(long, default_value_t = WRITES_SHOWN_MAX, value_parser = parse_limit)]
    pub limit: usize,
}
