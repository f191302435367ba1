//! A volume's committed length as known outside its replicas (seal-keeps-acknowledged).
//!
//! The replication driver provides this length, because it knows the primaries in this datacenter and the mirrors in
//! others. The driver starts after control, so it is attached later.
//!
//! Invariant: the length was committed at some time, so a shorter replica has lost bytes that were acknowledged.

use async_trait::async_trait;
use meridian_types::VolumeId;

/// See the module.
#[async_trait]
pub trait CommittedLengths: Send + Sync {
    /// The greatest committed length of a volume that is known outside of this node's replica, in bytes; 0 when no node
    /// knows of any. It waits a second at most: a mirror that can't be reached does not delay a seal.
    async fn committed(&self, volume: VolumeId) -> u64;

    /// The length of a volume's longest mirror, in bytes; 0 for a volume without mirrors. Fails with the reason unless
    /// every datacenter that should have a mirror responds. A silent datacenter may have the longest mirror, and
    /// sealing below that length would lose bytes.
    async fn mirrored(&self, volume: VolumeId) -> Result<u64, String>;
}
