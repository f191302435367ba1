//! The options of `meridian plan`.

use clap::{Args, value_parser};

#[derive(Debug, Clone, Args)]
pub struct PlanArgs {
    /// The size of all objects after compression, such as 40TB or 500GiB.
    #[arg(long, value_name = "SIZE", value_parser = parse_capacity)]
    pub data: u64,
    /// The number of datacenters. Each is assumed to write an equal share.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..=26))]
    pub sites: u8,
    /// The number of nodes in each datacenter.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..=128))]
    pub nodes: u8,
    /// The size of one disk.
    #[arg(long, value_name = "SIZE", default_value = "16TB", value_parser = parse_capacity)]
    pub disk_size: u64,
}

/// Parses a size between 1 GB and 1,000 PB, in decimal or binary units.
fn parse_capacity(text: &str) -> Result<u64, String> {
    let bytes = |(prefix, power): (&str, i32)| {
        let with = |unit: &str, base: f64| {
            Some(text.strip_suffix(unit)?.strip_suffix(prefix)?.trim().parse::<f64>().ok()? * base.powi(power))
        };
        with("B", 1000.0).or_else(|| with("iB", 1024.0))
    };
    let bytes = [("G", 3), ("T", 4), ("P", 5)].into_iter().find_map(bytes).filter(|it| (1e9..=1e18).contains(it));
    bytes.map(|it| it as u64).ok_or_else(|| "expected a size from 1GB to 1000PB, such as 40TB or 1.5PiB".to_owned())
}
