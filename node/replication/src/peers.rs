//! The other nodes and datacenters, as this node sees them.

pub(crate) mod link_limits;
pub(crate) mod relay;
pub(crate) mod reported_members;
pub(crate) mod siblings;
pub(crate) mod source_map;
pub(crate) mod sources;
