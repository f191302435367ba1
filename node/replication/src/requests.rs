//! Client requests that need another node or datacenter: they are forwarded, or they fetch, delete or freeze there.

mod counts;
pub(crate) mod deciders;
mod failover;
mod forward;
pub(crate) mod names;
mod remote;
pub(crate) mod write_freezes;

pub(crate) use counts::{RequestCounts, add_budget_events};
pub(crate) use forward::{BoxError, FORWARD_PREFIX, ForwardBody, RESPONDED_HEADER, patient, unwrapped};
pub use forward::{ForwardedClient, Forwarding};
pub use remote::Remote;
