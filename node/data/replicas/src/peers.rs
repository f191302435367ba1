//! The peers of this node: their addresses, their recent failures, and pools of connections to each.
//!
//! Invariants: large appends and reads have separate connections, so that reads do not delay an append; every call
//! names its sender and its destination node.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use meridian_streams::{BODY_SIZE_MAX, Method, PeerStreams};
use meridian_types::encoding::append_message;
use meridian_types::{Epoch, FileGeneration, NodeId, VolumeId};
use meridian_wire::tls::Identity;
use meridian_wire::{Dialer, LocalNode};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tonic::Code;

use crate::call::{Call, Verb};
use crate::client::PeerClient;
use crate::directory::{Placement, ReplicaDirectory};
use crate::error::PeerError;

/// Maximum size of a response that contains no object data, in bytes.
pub(crate) const SMALL_RESPONSE_SIZE_MAX: usize = 64 << 10;

/// Calls with more data go to the bulk port, where their bytes are copied less often.
const STREAMED_SIZE_MAX: usize = 32 << 10;
const _: () = assert!(STREAMED_SIZE_MAX < BODY_SIZE_MAX);

/// For this long after a failure, a node gets no new volumes, and reads try it last. This is long enough for gossip to
/// detect a lasting failure.
const SUSPECT_FOR: Duration = Duration::from_secs(10);
/// Limit for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Lane {
    Appends,
    Others,
}

type AddressAndClient = (String, Arc<PeerClient>);

/// The connection pools and the recent failures of all peer nodes.
pub(crate) struct Peers {
    pub(crate) local: LocalNode,
    identity: Option<Identity>,
    pub(crate) streams: OnceLock<PeerStreams>,
    directory: OnceLock<Arc<dyn ReplicaDirectory>>,
    clients: Mutex<HashMap<(NodeId, Lane), AddressAndClient>>,
    /// Nodes that recently did not respond or failed an append, with the time of the failure. There is at most one
    /// entry for each node of the datacenter.
    suspects: Mutex<HashMap<NodeId, Instant>>,
    /// Nodes that were recently too slow for an append.
    slow: Mutex<HashMap<NodeId, Instant>>,
}

impl Peers {
    pub(crate) fn new(local: LocalNode, identity: Option<Identity>) -> Self {
        Self {
            local,
            identity,
            streams: OnceLock::new(),
            directory: OnceLock::new(),
            clients: Mutex::default(),
            suspects: Mutex::default(),
            slow: Mutex::default(),
        }
    }

    pub(crate) fn attach(&self, directory: Arc<dyn ReplicaDirectory>) {
        if self.directory.set(directory).is_err() {
            tracing::error!("a replica directory is already attached");
        }
    }

    /// `None` before the control group has started.
    pub(crate) fn directory(&self) -> Option<&Arc<dyn ReplicaDirectory>> {
        self.directory.get()
    }

    pub(crate) fn placement(&self, volume: VolumeId) -> Option<Placement> {
        self.directory()?.volume(volume)
    }

    fn client(&self, node: NodeId, lane: Lane) -> Result<Arc<PeerClient>, PeerError> {
        let address = self.directory().and_then(|directory| directory.node(node));
        let address = address.ok_or(PeerError::UnknownNode(node))?;
        let identity = self.identity.as_ref().ok_or(PeerError::NoIdentity)?;
        let mut clients = self.clients.lock();
        if let Some((server_name, client)) = clients.get(&(node, lane))
            && *server_name == address.server_name
            && client.address() == address.bulk
        {
            return Ok(Arc::clone(client));
        }
        let dialing = (&Dialer::default(), identity);
        let client = Arc::new(PeerClient::new(address.bulk, address.server_name.clone(), dialing, CONNECT_TIMEOUT)?);
        clients.insert((node, lane), (address.server_name, Arc::clone(&client)));
        Ok(client)
    }

    /// Whether a node recently did not respond or failed an append. This shows a failure sooner than gossip does.
    pub(crate) fn is_suspect(&self, node: NodeId) -> bool {
        self.suspects.lock().get(&node).is_some_and(|at| at.elapsed() < SUSPECT_FOR)
    }

    /// Marks a node that could not append, or did not respond.
    pub(crate) fn suspect(&self, node: NodeId) {
        self.suspects.lock().insert(node, Instant::now());
    }

    /// Whether a node was recently too slow for an append. New volumes avoid such a node if another node is available.
    pub(crate) fn is_slow(&self, node: NodeId) -> bool {
        self.slow.lock().get(&node).is_some_and(|at| at.elapsed() < SUSPECT_FOR)
    }

    pub(crate) fn found_slow(&self, node: NodeId) {
        self.slow.lock().insert(node, Instant::now());
    }

    fn note(&self, node: NodeId, response: &Result<Bytes, PeerError>) {
        match response {
            Err(
                PeerError::Connect { .. }
                | PeerError::Deadline { .. }
                | PeerError::Exchange { .. }
                | PeerError::Stream { .. },
            ) => {
                self.suspect(node);
            }
            Ok(_) => {
                self.suspects.lock().remove(&node);
            }
            Err(_) => {}
        }
    }

    /// Calls `node` about a volume; the response has at most `size_max` bytes.
    pub(crate) async fn request(
        &self,
        node: NodeId,
        placement: &Placement,
        verb: Verb,
        body: &[Bytes],
        (size_max, deadline): (usize, Duration),
    ) -> Result<Bytes, PeerError> {
        let Placement { volume, generation, epoch, .. } = *placement;
        self.send(node, volume, generation, epoch, verb, body, (size_max, deadline)).await
    }

    /// Like `request`, for a segment of a volume of any datacenter.
    pub(crate) async fn request_segment(
        &self,
        node: NodeId,
        volume: VolumeId,
        body: &[Bytes],
        limits: (usize, Duration),
    ) -> Result<Bytes, PeerError> {
        self.send(node, volume, FileGeneration(0), Epoch(0), Verb::Segment, body, limits).await
    }

    async fn send(
        &self,
        node: NodeId,
        volume: VolumeId,
        generation: FileGeneration,
        epoch: Epoch,
        verb: Verb,
        body: &[Bytes],
        (size_max, deadline): (usize, Duration),
    ) -> Result<Bytes, PeerError> {
        let lane = match verb {
            Verb::Begin { .. } | Verb::Write { .. } | Verb::Notify { .. } | Verb::Fence => Lane::Appends,
            _ => Lane::Others,
        };
        let call = Call {
            cluster: self.local.cluster,
            datacenter: self.local.datacenter,
            from: self.local.node,
            to: node,
            volume,
            generation,
            epoch,
            verb,
        };
        let response = match self.request_on_stream(&call, body, size_max, deadline).await {
            Some(response) => response,
            None => Box::pin(self.client(node, lane)?.post(&call.path(), body, size_max, deadline)).await,
        };
        self.note(node, &response);
        response
    }

    /// Returns `None` if the call has to go to the bulk port.
    async fn request_on_stream(
        &self,
        call: &Call,
        body: &[Bytes],
        size_max: usize,
        deadline: Duration,
    ) -> Option<Result<Bytes, PeerError>> {
        let size = match call.verb {
            Verb::Write { .. } | Verb::Append { .. } | Verb::Notify { .. } | Verb::Size { .. } => {
                body.iter().map(Bytes::len).sum()
            }
            Verb::Read { .. } => size_max,
            // Requests without a response are rare, and may take long.
            Verb::Segment if size_max > 0 => size_max,
            _ => return None,
        };
        let streams = self.streams.get().filter(|_| size <= STREAMED_SIZE_MAX)?;
        let mut message = append_message(Vec::with_capacity(128), call);
        body.iter().for_each(|piece| message.extend_from_slice(piece));
        let (node, response) = (call.to, streams.call(call.to, Method::Volume, message.into(), deadline).await?);
        Some(response.map_err(|status| match (status.code(), serde_json::from_str(status.message())) {
            (Code::Aborted, Ok(refusal)) => PeerError::Refused { address: format!("node {node}"), refusal },
            _ => PeerError::Stream { node, reason: status.message().to_owned() },
        }))
    }

    /// Like `request`, but decodes the response as JSON.
    pub(crate) async fn request_from<T: DeserializeOwned>(
        &self,
        node: NodeId,
        placement: &Placement,
        verb: Verb,
        body: &[Bytes],
        deadline: Duration,
    ) -> Result<T, PeerError> {
        let response = self.request(node, placement, verb, body, (SMALL_RESPONSE_SIZE_MAX, deadline)).await?;
        serde_json::from_slice(&response)
            .map_err(|error| PeerError::Response { address: format!("node {node}"), reason: error.to_string() })
    }
}
