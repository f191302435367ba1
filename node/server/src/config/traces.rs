//! The trace settings of `node.toml`: where spans are sent, and how many requests are traced.
//!
//! ```text
//! [traces]
//! endpoint = "http://127.0.0.1:4317"
//! sampled_percent = 1.0
//! ```

use std::path::{Path, PathBuf};

use http::Uri;
use serde::{Deserialize, Serialize};

use super::{ConfigError, field};

const SAMPLED_PERCENT: f64 = 1.0;

/// A receiver of OTLP over gRPC.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TracesSection {
    /// The URL of the receiver. It begins with `http://` or `https://` and has no path.
    pub endpoint: String,
    /// The percentage of requests that are traced, from 0 to 100. A request whose `traceparent` has the sampled flag is
    /// always traced.
    #[serde(default = "sampled_percent")]
    pub sampled_percent: f64,
    /// CA certificates that verify the receiver, in PEM form. The path is relative to `node.toml`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<PathBuf>,
}

fn sampled_percent() -> f64 {
    SAMPLED_PERCENT
}

/// Validates the section, and resolves its relative paths against `base`.
pub(super) fn check(section: TracesSection, base: &Path) -> Result<TracesSection, ConfigError> {
    let url = section.endpoint.parse::<Uri>().ok();
    let is_url = url.is_some_and(|url| matches!(url.scheme_str(), Some("http" | "https")) && url.host().is_some());
    if !is_url {
        let problem = format!("{:?} is not the address of a receiver", section.endpoint);
        return Err(field("traces.endpoint", problem, "use a URL such as http://127.0.0.1:4317"));
    }
    if !(0.0..=100.0).contains(&section.sampled_percent) {
        let problem = format!("{} is outside 0..=100", section.sampled_percent);
        return Err(field("traces.sampled_percent", problem, "give the share of requests in percent"));
    }
    Ok(TracesSection { ca: section.ca.map(|ca| base.join(ca)), ..section })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_trace_setting_is_named_in_the_error() {
        let of = |endpoint: &str, sampled_percent| {
            check(TracesSection { endpoint: endpoint.to_owned(), sampled_percent, ca: None }, Path::new("/"))
        };
        assert!(of("http://127.0.0.1:4317", 0.5).is_ok());
        assert!(of("127.0.0.1:4317", 0.5).unwrap_err().to_string().contains("traces.endpoint"));
        for percent in [-1.0, 101.0, f64::NAN] {
            assert!(of("http://a", percent).unwrap_err().to_string().contains("traces.sampled_percent"));
        }
    }
}
