//! Fences mirrors, so that their owner can seal volumes that it has lost at the lengths of their mirrors.
//!
//! Bytes that a lost node has sent may still be in the network, or wait for a slow disk. If they were appended after
//! the seal, the mirror would be longer than its volume, and would stop the data watermark (rollback-detected).
//!
//! Invariant: after a fence, no mirror grows by a request that was sent to the owner before it (`one-adopter`).
//! Requests to a relay need no fence, because the relay's own mirror counts towards the length.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use futures::future::try_join_all;
use meridian_types::{DatacenterId, Planted, VolumeId};
use meridian_wire::replication::{MirrorFence, MirrorsReply, VolumesRequest};
use parking_lot::Mutex;
use tonic::Status;

use crate::error::reason_of;
use crate::peers::{Peers, request_node_volumes};

/// Whether the response to a request must be discarded. The lock is held while the response is appended.
type IsFenced = tokio::sync::Mutex<bool>;

/// The running requests for the bytes of this node's mirrors. The requests of a volume share one entry.
#[derive(Default)]
pub(crate) struct Transfers(Mutex<BTreeMap<VolumeId, Weak<IsFenced>>>);

impl Transfers {
    /// Call this before the request is sent.
    pub fn begin(&self, volume: VolumeId) -> Arc<IsFenced> {
        let (is_fenced, mut running) = (Arc::default(), self.0.lock());
        running.retain(|_, transfer| transfer.strong_count() > 0);
        running.insert(volume, Arc::downgrade(&is_fenced));
        is_fenced
    }

    /// Waits for the appends that have begun, and prevents those of the other running requests.
    pub async fn fence(&self, fence: MirrorFence) {
        let running = self.0.lock().clone();
        for (volume, transfer) in running {
            if u32::from(volume.datacenter().get()) == fence.owner
                && [0, volume.get()].contains(&fence.volume)
                && !Planted::MirrorsNotFenced.is_enabled()
                && let Some(is_fenced) = transfer.upgrade()
            {
                *is_fenced.lock().await = true;
            }
        }
    }
}

impl Peers {
    /// Like `mirrors_of`, but first fences the mirrors on all running nodes, and reads their current lengths.
    ///
    /// # Errors
    /// `Unavailable` if a running node does not respond in time.
    pub(crate) async fn fenced_mirrors_of(&self, owner: DatacenterId, volume: u32) -> Result<MirrorsReply, Status> {
        let fence = MirrorFence { owner: u32::from(owner.get()), volume };
        let running = self.siblings.iter().filter(|sibling| self.local.control.is_live(sibling.node));
        let requests = running.map(|sibling| async move {
            let request = VolumesRequest { caller: self.local.caller(), fence: Some(fence), ..Default::default() };
            let (client, deadline) = (sibling.client(), self.local.config.limits.sibling_deadline);
            let reply = request_node_volumes(client, deadline, request).await;
            reply.map_err(|status| Status::unavailable(format!("node {}: {}", sibling.name, reason_of(&status))))
        });
        let (replies, ()) = tokio::join!(try_join_all(requests), self.transfers.fence(fence));
        let mut lengths: BTreeMap<u32, u64> = BTreeMap::new();
        for file in replies?.into_iter().flat_map(|reply| reply.volumes) {
            let length = lengths.entry(file.volume).or_default();
            *length = file.committed_bytes.max(*length);
        }
        let mut reply = self.mirrors_of(owner, volume);
        for copy in &mut reply.mirrors {
            if let Some(length) = lengths.get(&copy.volume) {
                (copy.length_bytes, copy.absent) = (copy.length_bytes.max(*length), false);
            }
        }
        Ok(reply)
    }
}
