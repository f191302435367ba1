//! The section `[cluster]`, and what its replica code means.

use meridian_control::ConfiguredCode;
use meridian_topology::writes_without_any_node;
use meridian_types::{CodeChoice, ReplicaCode};
use serde::{Deserialize, Serialize};

use super::{ConfigError, DatacenterSection, NodeFile, field};

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterSection {
    pub name: String,
    pub id: String,
    /// The number of partitions. It is fixed for the life of the cluster, and the same in every datacenter.
    pub partitions: u16,
    /// The least number of raft groups for the partitions. Splits reach it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups: Option<u16>,
    /// `auto` or digits: the default replica code, until the standard class gets one.
    pub replication: String,
    /// An operator has chosen the digits. Otherwise they mean `auto` if `init` of release 0.1.0 would have chosen them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replication_is_named: bool,
    /// The id of the administrator's account. A cluster from before this setting has `admin`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<String>,
}

/// The default replica code of a file. `init` of release 0.1.0 has written digits also if it chose them itself.
pub(super) fn check_code(file: &NodeFile) -> Result<ConfiguredCode, ConfigError> {
    let refused = |problem: String, advice| field("cluster.replication", problem, advice);
    let choice = file.cluster.replication.parse::<CodeChoice>();
    let choice = choice.map_err(|error| refused(error.to_string(), "use auto, or a code such as 000, 100 or 200"))?;
    let Some(code) = choice.named() else { return Ok(ConfiguredCode::Auto) };
    let (needed, others) = (usize::from(code.other_datacenters()), file.datacenters.len().saturating_sub(1));
    let is_founder = !file.node.joins && !file.node.datacenter_joins;
    if needed > others {
        let problem = format!("{code} needs {needed} other datacenters; there are {others}");
        return Err(refused(problem, "lower its first digit or add datacenters"));
    }
    if file.cluster.replication_is_named {
        return Ok(ConfiguredCode::Named(code));
    }
    let mut sites: Vec<&DatacenterSection> = file.datacenters.iter().collect();
    sites.sort_by_key(|site| site.id);
    // Only the file of a founder has the shape with which the cluster began. See `must_record_code`.
    let are_chosen =
        if is_founder { first_choice(&sites[..=needed]) == code.local() } else { code.local_copies() <= 2 };
    Ok(ConfiguredCode::Unmarked { code, are_chosen })
}

/// Whether this node knows that an operator has named the code, while nodes that joined later take it for `auto`. It
/// then stores the code in the standard class, before the feature level allows them to act on that.
pub fn must_record_code(configured: ConfiguredCode) -> bool {
    matches!(configured, ConfiguredCode::Unmarked { code, are_chosen: false } if code.local_copies() <= 2)
}

/// The local digits that `init` of release 0.1.0 chose for these datacenters.
fn first_choice(sites: &[&DatacenterSection]) -> ReplicaCode {
    let racks: Vec<Vec<&str>> =
        sites.iter().map(|site| site.nodes.iter().map(|node| node.rack.as_str()).collect()).collect();
    let nodes_min = racks.iter().map(Vec::len).min().unwrap_or(1);
    let has_two_racks = racks.iter().all(|site| site.iter().any(|rack| *rack != site[0]));
    let second = if has_two_racks { ReplicaCode::TWO_RACKS } else { ReplicaCode::TWO_NODES };
    let is_safe = sites.len() == 1 || nodes_min < 3 || racks.iter().all(|site| writes_without_any_node(second, site));
    if nodes_min > 1 && is_safe { second } else { ReplicaCode::NONE }
}
