//! Creates the tracer of a node from its configuration.

use anyhow::Result;
use meridian_traces::{Tracer, TracesConfig};

use crate::config::NodeConfig;

/// Starts the tracer. If no receiver of traces is configured, the tracer does nothing.
///
/// # Errors
/// The receiver's address or CA certificates can't be used.
pub fn tracer(config: &NodeConfig) -> Result<Tracer> {
    let Some(section) = &config.traces else { return Ok(Tracer::default()) };
    let traces = TracesConfig {
        endpoint: section.endpoint.clone(),
        ca: section.ca.clone(),
        sampled_percent: section.sampled_percent,
        datacenter: config.datacenter.name.to_string(),
        node: config.member.name.to_string(),
    };
    Ok(Tracer::start(&traces)?)
}
