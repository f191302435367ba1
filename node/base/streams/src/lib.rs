//! One bidirectional gRPC stream for each pair of nodes in a datacenter. It carries the small calls of both nodes, so
//! that many calls share one write to the socket (docs/design/metadata.md#messages-between-nodes).
//!
//! The stream is only a shortcut. Each call also has an ordinary form, which the caller uses while no stream is open,
//! or when the call is too large. So calls may overtake each other, and a peer need not know of streams.
//!
//! Invariants: a call is sent at most once. Calls are accepted only from members of this datacenter, identified by
//! their certificates (identity-by-certificate). A stream is always read, so a slow call delays no other.

mod peers;
mod stream;
#[cfg(test)]
mod tests;

pub use meridian_wire::streams::Method;
pub use peers::{PeerChannels, PeerStreams};
pub use stream::{BODY_SIZE_MAX, Handler};
