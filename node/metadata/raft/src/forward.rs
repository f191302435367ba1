//! Defines how requests are encoded when a node forwards them to the leader of a group, and how the leader handles
//! them.
//!
//! The raft crate does not interpret the bodies of the requests. Their format is defined by the group's owner, which is
//! the crate that uses the group. Before a request is proposed, the owner must assign it a stamp (a timestamp) on the
//! leader. The raft crate therefore passes a forwarded request to the owner instead of proposing it.

use async_trait::async_trait;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::group::network::{decode_body, encode_body};

/// Handles the requests of other nodes for one group of this node.
#[async_trait]
pub trait ForwardHandler: Send + Sync + 'static {
    /// Returns the encoded reply. If the owner refuses the request, the refusal is encoded in the reply too.
    ///
    /// # Errors
    /// Returns the reason if the body can't be decoded.
    async fn handle(&self, body: Bytes) -> Result<Bytes, String>;
}

/// Encodes a message as a body that begins with a version byte.
pub fn encode_forwarded<T: Serialize>(message: &T) -> Bytes {
    encode_body(message)
}

/// # Errors
/// Returns the reason if the body can't be decoded.
pub fn decode_forwarded<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    decode_body(body).map_err(|error| error.to_string())
}
