//! The arguments of `meridian drill`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use crate::arguments::parse_duration;

/// A drill must be shorter than this.
const DRILL_MAX: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, Clone, Args)]
pub struct DrillArgs {
    /// The datacenter to cut off. Its own clients are still served.
    #[arg(long, value_name = "DC")]
    pub lose: String,
    /// How long it is cut off, such as 30s or 10m. Ctrl-C ends the drill earlier.
    #[arg(long = "for", value_name = "TIME", default_value = "10m", value_parser = parse_length)]
    pub length: Duration,
    /// Change nothing, and show what would happen.
    #[arg(long)]
    pub dry_run: bool,
    /// The directory for the report.
    #[arg(long, value_name = "D", default_value = ".")]
    pub dir: PathBuf,
    /// Start even if replication is behind or a datacenter can't be reached.
    #[arg(long)]
    pub force: bool,
}

fn parse_length(text: &str) -> Result<Duration, String> {
    let length = parse_duration(text)?;
    match length {
        Duration::ZERO => Err("must be a duration above 0".to_owned()),
        _ if length >= DRILL_MAX => Err("a drill must be shorter than 24h".to_owned()),
        _ => Ok(length),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drill_must_be_longer_than_zero_and_shorter_than_a_day() {
        assert_eq!(parse_length("90s"), Ok(Duration::from_secs(90)));
        assert!(parse_length("0s").is_err() && parse_length("24h").is_err());
    }
}
