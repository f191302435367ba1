//! Reports how many bytes of a volume were committed. A node that seals the volume (closes it for appends at a final
//! length) uses this length, and so does not have to rely on its local replica (seal-keeps-acknowledged).
//!
//! The replication driver, which runs replication on this node, provides this length, because it knows the primary
//! replicas in this datacenter and the mirrors in other datacenters. The driver starts after `Control`, so the driver
//! is attached to `Control` later (`Control::attach_known_lengths`). Until then, no volume that has other copies is
//! sealed, and no mirror is deleted.
//!
//! Invariant: the length was committed at some time, so a shorter replica has lost bytes that were acknowledged.

use async_trait::async_trait;
use meridian_topology::FileCensus;
use meridian_types::{NodeId, VolumeId};

/// Reports how many bytes of a volume are known to be committed. A seal uses this to avoid losing acknowledged bytes.
#[async_trait]
pub trait CommittedLengths: Send + Sync {
    /// The greatest committed length of a volume, in bytes, as known to other nodes. This node's replica is not
    /// consulted. Returns 0 if no node knows a length. The call waits at most one second, so that an unreachable mirror
    /// does not delay a seal.
    async fn committed(&self, volume: VolumeId) -> u64;

    /// The length of a volume's longest mirror, in bytes; 0 for a volume without mirrors. Every datacenter that should
    /// have a mirror must respond. Otherwise the call fails, and the error gives the reason. The call must fail because
    /// the unreachable datacenter may have the longest mirror, and sealing below that length would lose bytes.
    async fn mirrored(&self, volume: VolumeId) -> Result<u64, String>;

    /// The mirrors of this datacenter's volumes that the reachable datacenters last reported. Repair counts only these
    /// as copies (`count-what-exists`). The call sends no request.
    fn reported_mirrors(&self) -> FileCensus;

    /// The volumes and mirrors that `node` should have, and of which it last reported no file or an incomplete one.
    fn incomplete_files(&self, node: NodeId) -> Vec<VolumeId>;

    /// Whether this node's mirror of a volume may have bytes that neither the volume's datacenter nor the new holder of
    /// the mirror has. Such a file is not deleted.
    fn has_last_bytes(&self, volume: VolumeId) -> bool;
}
