//! Opens and accepts the streams of a node, and chooses the stream for a call.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use meridian_boxed::boxed;
use meridian_types::NodeId;
use meridian_wire::streams::streams_client::StreamsClient;
use meridian_wire::streams::streams_server::{Streams, StreamsServer};
use meridian_wire::streams::{Frames, Hello, Method};
use meridian_wire::{LocalNode, Members, Peer, PeerCertificates};
use meridian_workers::Workers;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::stream::{BODY_SIZE_MAX, Handler, Handlers, Stream};

/// The time limit for opening a stream, and the least time between two attempts.
const OPEN_MAX: Duration = Duration::from_secs(1);

/// Channels to the other nodes of the datacenter.
pub trait PeerChannels: Send + Sync + 'static {
    /// The channel to `node`, or `None` while its address is unknown. Called for each message: keep it cheap.
    fn channel(&self, node: NodeId) -> Option<Channel>;
}

/// The streams between this node and the others of its datacenter. Clones share them.
#[derive(Clone)]
pub struct PeerStreams(Arc<Shared>);

struct Shared {
    local: LocalNode,
    members: Option<Members>,
    channels: Arc<dyn PeerChannels>,
    handlers: Handlers,
    pairs: Mutex<BTreeMap<NodeId, Pair>>,
    workers: Workers,
    /// Has no workers. It is stopped by `close`.
    open: Workers,
}

#[derive(Default)]
struct Pair {
    /// The stream that the node with the smaller id has opened, and that of the other node. If both nodes have opened
    /// one at the same time, both use the first.
    streams: [Weak<Stream>; 2],
    attempted: Option<Instant>,
}

impl PeerStreams {
    /// With `members`, certificates are checked, and a stream ends when its peer is removed.
    pub fn new(local: LocalNode, members: Option<Members>, channels: Arc<dyn PeerChannels>, workers: &Workers) -> Self {
        let (handlers, pairs, open) = (Handlers::default(), Mutex::default(), workers.group());
        Self(Arc::new(Shared { local, members, channels, handlers, pairs, workers: workers.clone(), open }))
    }

    /// The gRPC service that accepts streams. Call `close` before a graceful shutdown of its server.
    pub fn service(&self) -> StreamsServer<Self> {
        StreamsServer::new(self.clone())
    }

    /// From now on, `handler` serves the calls of `method`.
    pub fn handle(&self, method: Method, handler: Handler) {
        self.0.handlers.write().insert(method.into(), handler);
    }

    /// Ends each stream once its calls have ended, and opens no more.
    pub fn close(&self) {
        self.0.open.stop();
    }

    /// The channel for ordinary calls to another node, if its address is known.
    pub fn channel(&self, node: NodeId) -> Option<Channel> {
        self.0.channels.channel(node).filter(|_| node != self.0.local.node)
    }

    /// Calls `node`. Returns `None` if the call was not performed, and must be made in its ordinary form: no stream is
    /// open, the stream is full, the body is above `BODY_SIZE_MAX`, or the peer does not serve the method.
    ///
    /// # Errors
    /// The handler's status. After DEADLINE_EXCEEDED and UNAVAILABLE, the call may have been performed.
    pub async fn call(
        &self,
        node: NodeId,
        method: Method,
        body: Bytes,
        deadline: Duration,
    ) -> Option<Result<Bytes, Status>> {
        let reply = self.stream(node)?.call(method, body, deadline).await;
        reply.filter(|reply| !matches!(reply, Err(status) if status.code() == Code::Unimplemented))
    }

    /// Like `call`, with protobuf messages as the bodies.
    pub async fn call_with<R: Message + Default>(
        &self,
        node: NodeId,
        method: Method,
        request: &impl Message,
        deadline: Duration,
    ) -> Option<Result<R, Status>> {
        let body = (request.encoded_len() <= BODY_SIZE_MAX).then(|| request.encode_to_vec())?;
        let reply = self.call(node, method, body.into(), deadline).await?;
        Some(reply.and_then(|reply| R::decode(reply).map_err(|error| Status::data_loss(error.to_string()))))
    }

    /// Sends a call that gets no reply, and may be lost. Returns false if it was not sent.
    pub fn notify(&self, node: NodeId, method: Method, request: &impl Message, deadline: Duration) -> bool {
        self.stream(node).is_some_and(|stream| stream.send(method, 0, request.encode_to_vec().into(), deadline))
    }

    /// If there is no stream, begins to open one for later calls.
    fn stream(&self, node: NodeId) -> Option<Arc<Stream>> {
        let mut pairs = self.0.pairs.lock();
        let pair = pairs.entry(node).or_default();
        let stream = pair.streams.iter().find_map(Weak::upgrade);
        if stream.is_none() && pair.attempted.is_none_or(|at| at.elapsed() >= OPEN_MAX) && !self.0.open.is_stopped() {
            let channel = self.channel(node)?;
            pair.attempted = Some(Instant::now());
            self.0.workers.task("opening of a stream", self.clone().open_to(node, channel));
        }
        stream
    }

    async fn open_to(self, node: NodeId, channel: Channel) {
        let (stream, outgoing) = Stream::new(node);
        let hello = Frames { hello: Some(Hello { caller: self.0.local.caller(), to: node.0 }), frames: Vec::new() };
        let outgoing = futures::stream::iter([hello]).chain(outgoing);
        match timeout(OPEN_MAX, StreamsClient::new(channel).open(outgoing)).await {
            Ok(Ok(incoming)) => self.start(node, self.0.local.node > node, stream, incoming.into_inner()),
            Ok(Err(status)) => tracing::debug!(%node, %status, "a stream was refused"),
            Err(_) => tracing::debug!(%node, "a stream was not accepted in time"),
        }
    }

    fn start(&self, node: NodeId, opened_by_greater: bool, stream: Arc<Stream>, incoming: Streaming<Frames>) {
        self.0.pairs.lock().entry(node).or_default().streams[usize::from(opened_by_greater)] = Arc::downgrade(&stream);
        let shared = Arc::clone(&self.0);
        self.0.workers.task("stream of a peer", async move {
            let removed = async {
                match &shared.members {
                    Some(members) => members.removal_of(Peer { datacenter: shared.local.datacenter, node }).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = removed => {}
                () = stream.run(incoming, &shared.handlers, shared.open.stopped()) => {}
            }
        });
    }
}

#[boxed]
impl Streams for PeerStreams {
    type OpenStream = BoxStream<'static, Result<Frames, Status>>;

    async fn open(&self, request: Request<Streaming<Frames>>) -> Result<Response<Self::OpenStream>, Status> {
        let (shown, mut incoming) = (PeerCertificates::of(&request), request.into_inner());
        let first = timeout(OPEN_MAX, incoming.message()).await.unwrap_or(Ok(None))?;
        let hello = first.and_then(|first| first.hello).ok_or_else(|| Status::invalid_argument("hello is missing"))?;
        let peer = self.0.local.check_raft(hello.caller.as_ref(), hello.to)?;
        if let Some(members) = &self.0.members {
            members.check(&shown, peer)?;
        }
        let (stream, outgoing) = Stream::new(peer.node);
        self.start(peer.node, peer.node > self.0.local.node, stream, incoming);
        Ok(Response::new(outgoing.map(Ok).boxed()))
    }
}
