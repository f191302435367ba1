//! Queries other datacenters for the data that they have received from this datacenter: its logs, and the mirrors of
//! its volumes. Every datacenter keeps the log entries as it received them. A datacenter that has permanently lost its
//! raft majority can be restarted from its remaining nodes. `meridian repair recover` uses these queries to fetch
//! what they are missing (`explicit-restart`).
//!
//! This module works without a running node. Invariant: every call has a deadline, and each node of a datacenter is
//! queried once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_control::KeptVolume;
use meridian_index::DatacenterRow;
use meridian_replicator::{Batch, LogHead};
use meridian_types::limits::LOG_BATCH_SIZE_MAX;
use meridian_types::{DatacenterId, DatacenterName, Epoch, FileGeneration, PartitionId, Timestamp};
use meridian_wire::replication::replication_client::ReplicationClient;
use meridian_wire::replication::{
    MirrorCopy, MirrorsRequest, PartitionCursor, PullLogsReply, PullLogsRequest, Refusal, StatusRequest,
};
use meridian_wire::tls::{Identity, server_name};
use meridian_wire::{LocalNode, call, fields, replication_client};
use tonic::transport::Channel;

use crate::config::ReplicationConfig;
use crate::error::{ReplicationError, reason_of};
use crate::peers::{open_batch, request_members, request_mirrors};

const CALL_DEADLINE: Duration = Duration::from_secs(10);

/// Clients for the nodes of all other datacenters.
pub struct OwnLogs {
    local: LocalNode,
    datacenters: BTreeMap<DatacenterId, (DatacenterName, Vec<ReplicationClient<Channel>>)>,
}

/// Log entries that another datacenter has and that are missing at the end of the local copy of the log.
#[derive(Debug)]
pub struct KeptLog {
    pub partition: PartitionId,
    /// The number of entries that the other datacenter has and that are missing here.
    pub missing: u64,
    /// Whether the other datacenter has already trimmed the next entries from its log.
    pub is_trimmed: bool,
    /// The next entries, or why the datacenter returns none.
    pub batch: Result<Batch, String>,
}

/// The mirrors that another datacenter keeps of this datacenter's volumes.
#[derive(Debug)]
pub struct KeptVolumes {
    pub mirrors: Vec<KeptVolume>,
    /// The other datacenter has all bytes that were written up to this time.
    pub complete_until: Timestamp,
}

impl OwnLogs {
    /// # Errors
    /// An address or a name in the configuration is not valid.
    pub fn new(config: &ReplicationConfig, identity: &Identity) -> Result<Self, ReplicationError> {
        let mut datacenters = BTreeMap::new();
        for peer in &config.peers {
            let clients = peer.nodes.iter().map(|node| {
                let name = server_name(&node.name, &peer.name);
                config.dialer.channel(&node.grpc, identity, &name, &config.timings).map(replication_client)
            });
            datacenters.insert(peer.id, (peer.name.clone(), clients.collect::<Result<Vec<_>, _>>()?));
        }
        Ok(Self { local: config.local, datacenters })
    }

    pub fn datacenters(&self) -> impl Iterator<Item = (DatacenterId, &DatacenterName)> {
        self.datacenters.iter().map(|(id, (name, _))| (*id, name))
    }

    /// Fetches from `datacenter` the log entries that are missing here. For each partition, `heads` gives the position
    /// at which the local copy of a log ends. If many entries follow that position, only the first ones are returned. A
    /// log is omitted from the result if `datacenter` has no further entries of it. All these logs must have been
    /// written by the same datacenter: either the local datacenter or `datacenter`.
    ///
    /// # Errors
    /// The reason for the failure, if there is a log that no node of `datacenter` served.
    pub async fn behind(
        &self,
        datacenter: DatacenterId,
        heads: &BTreeMap<PartitionId, LogHead>,
    ) -> Result<Vec<KeptLog>, String> {
        let (mut waiting, mut found) = (heads.clone(), Vec::new());
        let mut reason = "it has no nodes".to_owned();
        for client in self.clients(datacenter) {
            match self.pull(client.clone(), &waiting).await {
                Ok(reply) => {
                    reason = "a partition has no leader there".to_owned();
                    waiting = sort_out(datacenter, &waiting, reply, &mut found);
                }
                Err(failure) => reason = failure,
            }
            if waiting.is_empty() {
                return Ok(found);
            }
        }
        Err(reason)
    }

    async fn pull(
        &self,
        mut client: ReplicationClient<Channel>,
        heads: &BTreeMap<PartitionId, LogHead>,
    ) -> Result<PullLogsReply, String> {
        let cursors = heads.iter().map(|(partition, head)| PartitionCursor {
            partition: u32::from(partition.0),
            position: Some(head.position.into()),
            applied_through: head.closed.raw(),
        });
        let request = PullLogsRequest {
            is_recovery: true,
            caller: self.local.caller(),
            cursors: cursors.collect(),
            bytes_max: LOG_BATCH_SIZE_MAX as u32,
            wait_ms: 0,
            accept_zstd: true,
            durable_through: 0,
        };
        let reply = call(CALL_DEADLINE, request, |request| async move { client.pull_logs(request).await }).await;
        reply.map_err(|status| reason_of(&status))
    }

    /// Queries `datacenter` for the datacenters in its catalog.
    ///
    /// # Errors
    /// The reason why none of its nodes returned the list.
    pub async fn members(&self, datacenter: DatacenterId) -> Result<Vec<DatacenterRow>, String> {
        let mut members = Err("it has no nodes".to_owned());
        for client in self.clients(datacenter) {
            members = request_members(client.clone(), CALL_DEADLINE, self.local.caller()).await;
            if members.is_ok() {
                break;
            }
        }
        members
    }

    /// Queries `datacenter` for its mirrors of this datacenter's volumes.
    ///
    /// # Errors
    /// The reason why none of its nodes returned the list.
    pub async fn volumes(&self, datacenter: DatacenterId) -> Result<KeptVolumes, String> {
        let mut reason = "it has no nodes".to_owned();
        for client in self.clients(datacenter) {
            match self.volumes_at(datacenter, client.clone()).await {
                Ok(kept) => return Ok(kept),
                Err(failure) => reason = failure,
            }
        }
        Err(reason)
    }

    async fn volumes_at(
        &self,
        datacenter: DatacenterId,
        client: ReplicationClient<Channel>,
    ) -> Result<KeptVolumes, String> {
        let (caller, mut second) = (self.local.caller(), client.clone());
        let request = MirrorsRequest { caller: caller.clone(), volume: 0, fence: true };
        let mirrors = request_mirrors(client, CALL_DEADLINE, request).await;
        let mirrors = mirrors.map_err(|status| reason_of(&status))?;
        let request = StatusRequest { caller, ..StatusRequest::default() };
        let status = call(CALL_DEADLINE, request, |request| async move { second.status(request).await }).await;
        let status = status.map_err(|status| reason_of(&status))?;
        let own = u32::from(self.local.datacenter.get());
        let data = status.sources.iter().find(|source| source.source == own).map_or(0, |source| source.data);
        let mirrors = kept_volumes(datacenter, &mirrors.mirrors)?;
        Ok(KeptVolumes { mirrors, complete_until: Timestamp::from_raw(data) })
    }

    fn clients(&self, datacenter: DatacenterId) -> &[ReplicationClient<Channel>] {
        match self.datacenters.get(&datacenter) {
            Some((_, clients)) => clients,
            None => &[],
        }
    }
}

/// Converts the list of mirrors that `datacenter` has sent into `KeptVolume`s. Two kinds of mirrors are left out: those
/// that were not created yet, and those whose volume header is unknown because their node is down.
///
/// # Errors
/// A running node of `datacenter` has not yet reported the headers of its mirrors.
pub(crate) fn kept_volumes(datacenter: DatacenterId, mirrors: &[MirrorCopy]) -> Result<Vec<KeptVolume>, String> {
    let mut kept = Vec::new();
    for copy in mirrors.iter().filter(|copy| !copy.absent && (copy.live || !copy.code.is_empty())) {
        if copy.code.is_empty() {
            return Err(format!("node {} there has not reported its mirrors, or has an older version", copy.node));
        }
        kept.push(KeptVolume {
            volume: fields::volume("volume", copy.volume).map_err(|error| error.to_string())?,
            code: fields::code("code", &copy.code).map_err(|error| error.to_string())?,
            generation: FileGeneration(copy.generation),
            epoch: Epoch(copy.epoch),
            length: copy.length_bytes,
            holders: BTreeSet::from([datacenter]),
        });
    }
    Ok(kept)
}

/// Adds a node's response to `found`; returns the logs that are to be requested from another node.
fn sort_out(
    datacenter: DatacenterId,
    requested: &BTreeMap<PartitionId, LogHead>,
    reply: PullLogsReply,
    found: &mut Vec<KeptLog>,
) -> BTreeMap<PartitionId, LogHead> {
    let mut unserved = BTreeMap::new();
    for batch in reply.batches {
        let known = fields::partition("partition", batch.partition).ok();
        let Some((partition, head)) = known.and_then(|partition| Some((partition, requested.get(&partition)?))) else {
            continue;
        };
        let missing = batch.head_sequence.saturating_sub(head.position.sequence.0);
        let is_trimmed = batch.refusal == Refusal::NeedsFullSync as i32;
        let opened = match Refusal::try_from(batch.refusal) {
            Ok(Refusal::None) => open_batch(datacenter, &batch),
            Ok(Refusal::AheadOfSource) => continue, // the local copy of the log is longer
            Ok(Refusal::NotServing) => {
                unserved.insert(partition, *head);
                continue;
            }
            _ => Err(fields::detail(&batch.refusal_detail)),
        };
        found.push(KeptLog { partition, missing, is_trimmed, batch: opened });
    }
    unserved
}
