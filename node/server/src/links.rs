//! Channels to the other nodes of the local datacenter, for raft. Channels to other datacenters are managed by the
//! crate `meridian-replication`.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use meridian_raft::PeerChannels;
use meridian_types::NodeId;
use meridian_wire::LinkTimings;
use meridian_wire::tls::{Identity, server_name};
use parking_lot::RwLock;
use tonic::transport::Channel;

use crate::config::Datacenter;

/// Where a node is reached, and the name in its certificate.
type Target = (String, String);

/// One channel for each other node. A channel connects when it is first used.
pub struct DatacenterLinks {
    own: NodeId,
    identity: Identity,
    timings: LinkTimings,
    channels: RwLock<BTreeMap<NodeId, (Target, Channel)>>,
}

impl DatacenterLinks {
    pub fn new(own: NodeId, identity: Identity, timings: LinkTimings) -> Self {
        Self { own, identity, timings, channels: RwLock::default() }
    }

    /// Sets the nodes of the datacenter. Channels to nodes that remain are kept.
    ///
    /// # Errors
    /// If an address or a name is not valid. Nothing changes in that case.
    pub fn set(&self, datacenter: &Datacenter) -> Result<()> {
        let mut known = self.channels.read().clone();
        let others = datacenter.nodes.iter().filter(|node| node.id != self.own);
        let channels = others
            .map(|node| {
                let target = (node.grpc.to_string(), server_name(&node.name, &datacenter.name));
                if let Some(kept) = known.remove(&node.id).filter(|(known, _)| *known == target) {
                    return Ok((node.id, kept));
                }
                let channel = meridian_wire::channel(&target.0, &self.identity, &target.1, &self.timings)
                    .with_context(|| format!("set up the link to node {}", node.name))?;
                Ok((node.id, (target, channel)))
            })
            .collect::<Result<_>>()?;
        *self.channels.write() = channels;
        Ok(())
    }
}

impl PeerChannels for DatacenterLinks {
    fn channel(&self, node: NodeId) -> Option<Channel> {
        self.channels.read().get(&node).map(|(_, channel)| channel.clone())
    }
}
