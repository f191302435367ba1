//! Client requests that need another node or datacenter.

pub(crate) mod forward;
pub(crate) mod needle_deletes;
pub(crate) mod remote;
pub(crate) mod write_freezes;
