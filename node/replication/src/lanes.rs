//! The two lanes, on which this node pulls from other datacenters.

pub(crate) mod arrival_traces;
pub(crate) mod blob_lane;
pub(crate) mod committed_lengths;
pub(crate) mod delete_sets;
pub(crate) mod handed_over_mirrors;
pub(crate) mod metadata_lane;
pub(crate) mod mirror_fetch;
pub(crate) mod sealed_volumes;
