//! Requests that one node forwards to the leader of a group: the codec of their bodies, and their handler there.
//!
//! The bodies are opaque here. They belong to the group's owner, which is the crate that uses the group. This crate
//! can't propose a forwarded request itself, because the owner must first stamp it on the leader.

use async_trait::async_trait;
use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::network::{decode_body, encode_body};

/// Handles the requests of other nodes for one group of this node.
#[async_trait]
pub trait ForwardHandler: Send + Sync + 'static {
    /// Returns the encoded reply. If the owner refuses the request, the refusal is encoded in the reply too.
    ///
    /// # Errors
    /// Why a body can't be decoded.
    async fn handle(&self, body: Bytes) -> Result<Bytes, String>;
}

/// A body with its version in front.
pub fn encode_forwarded<T: Serialize>(message: &T) -> Bytes {
    encode_body(message)
}

/// # Errors
/// Why the bytes are invalid.
pub fn decode_forwarded<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
    decode_body(body).map_err(|error| error.to_string())
}
