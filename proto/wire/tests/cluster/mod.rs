//! The fixtures of the link tests: a certificate authority, a server node, and a proxy that can drop all traffic.

// Each test file uses only some of these fixtures, so the rest would be reported as dead code.
#![allow(dead_code)]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use meridian_boxed::boxed;
use meridian_types::{ClusterId, DatacenterId, NodeId};
use meridian_wire::raft::raft_server::{Raft, RaftServer};
use meridian_wire::raft::{
    ForwardReply, ForwardRequest, GroupRequest, OpenReplicaReply, QueryReply, RaftMessage, RaftReply, ReadIndexReply,
    ReadViewReply, ReadViewRequest, StatePart, StateReply,
};
use meridian_wire::tls::Identity;
use meridian_wire::{LinkTimings, LocalNode, Members, Peer, PeerCertificates, incoming, raft_server, secured, server};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Request, Response, Status};

/// The certificate name of the server node.
pub const NAME: &str = "n1.dc-a.meridian";
/// The certificate name of the clients in the tests.
pub const CALLER_NAME: &str = "n2.dc-a.meridian";
/// A message body that the server node accepts only from a client with the certificate of `CALLER_NAME`.
pub const CERTIFIED: &[u8] = b"certified";
/// A message body that the server node never responds to.
pub const WITHOUT_RESPONSE: &[u8] = b"never responded";

/// The cluster, datacenter and node id that both the clients and the server node use in the tests.
pub fn local() -> LocalNode {
    LocalNode { cluster: ClusterId([1; 16]), datacenter: DatacenterId::new(2).unwrap(), node: NodeId(7) }
}

/// The time limit for anything that a test expects to succeed.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// The members of the test cluster. The gRPC port and the bulk port accept only these nodes.
pub fn members() -> Members {
    let names = [NAME, CALLER_NAME, "n3.dc-a.meridian", "n2.dc-b.meridian"];
    let peer = |node: usize| Peer { datacenter: local().datacenter, node: NodeId(node as u32) };
    Members::new(names.iter().enumerate().map(|(node, name)| (peer(node), (*name).to_owned())))
}

/// Link timeouts that don't expire during a test, even on a busy machine. A test of a timeout sets a shorter one.
pub fn timings() -> LinkTimings {
    LinkTimings { connect_timeout: DEADLINE, keep_alive_timeout: DEADLINE, ..LinkTimings::default() }
}

/// A separate certificate authority.
pub struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    pub fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    pub fn ca_pem(&self) -> String {
        self.0.pem()
    }

    /// Certificate and key of a node with this name, as PEM.
    pub fn issue(&self, name: &str) -> (String, String) {
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(vec![name.to_owned()]).unwrap().signed_by(&key, &self.0).unwrap();
        (certificate.pem(), key.serialize_pem())
    }

    /// A node whose certificate states when it was issued.
    pub fn node_issued_at(&self, name: &str, issued_unix_ms: u64) -> Identity {
        let (key, mut params) = (KeyPair::generate().unwrap(), CertificateParams::new(vec![name.to_owned()]).unwrap());
        params.serial_number = Some(meridian_wire::serial_number(issued_unix_ms, [0; 8]).into());
        let certificate = params.signed_by(&key, &self.0).unwrap();
        Identity::from_pem(&self.ca_pem(), &certificate.pem(), &key.serialize_pem()).unwrap()
    }

    pub fn node(&self, name: &str) -> Identity {
        self.node_trusting(name, &self.ca_pem())
    }

    /// A node that has a certificate from this authority, but trusts `ca_pem`.
    pub fn node_trusting(&self, name: &str, ca_pem: &str) -> Identity {
        let (certificate, key) = self.issue(name);
        Identity::from_pem(ca_pem, &certificate, &key).unwrap()
    }
}

/// A node that echoes raft messages.
pub struct Served {
    pub address: String,
    /// The number of calls that reached the service.
    pub calls: Arc<AtomicU64>,
    task: JoinHandle<()>,
}

impl Drop for Served {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Echo(Arc<AtomicU64>);

#[boxed]
impl Raft for Echo {
    async fn exchange(&self, request: Request<RaftMessage>) -> Result<Response<RaftReply>, Status> {
        self.0.fetch_add(1, Ordering::Relaxed);
        let (shown, message) = (PeerCertificates::of(&request), request.into_inner());
        let peer = local().check_raft(message.caller.as_ref(), message.to).map_err(Status::from)?;
        if message.body == CERTIFIED {
            Members::new([(peer, CALLER_NAME.to_owned())]).check(&shown, peer).map_err(Status::from)?;
        }
        if message.body == WITHOUT_RESPONSE {
            std::future::pending::<()>().await;
        }
        Ok(Response::new(RaftReply { body: message.body }))
    }

    async fn copy_state(&self, _: Request<StatePart>) -> Result<Response<StateReply>, Status> {
        Err(no_group())
    }

    async fn read_index(&self, _: Request<GroupRequest>) -> Result<Response<ReadIndexReply>, Status> {
        Err(no_group())
    }

    async fn forward(&self, request: Request<ForwardRequest>) -> Result<Response<ForwardReply>, Status> {
        Ok(Response::new(ForwardReply { body: request.into_inner().body, index: 0 }))
    }

    type QueryStream = tonic::Streaming<QueryReply>;

    async fn query(&self, _: Request<ForwardRequest>) -> Result<Response<Self::QueryStream>, Status> {
        Err(no_group())
    }

    async fn open_replica(&self, _: Request<GroupRequest>) -> Result<Response<OpenReplicaReply>, Status> {
        Err(no_group())
    }

    async fn read_view(&self, _: Request<ReadViewRequest>) -> Result<Response<ReadViewReply>, Status> {
        Err(no_group())
    }
}

fn no_group() -> Status {
    Status::not_found("the echo service has no raft groups")
}

/// A raft service that echoes.
pub fn echo() -> RaftServer<impl Raft> {
    raft_server(Echo(Arc::default()))
}

pub async fn serve(identity: &Identity) -> Served {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let calls = Arc::new(AtomicU64::new(0));
    let router = server(members(), &timings()).add_service(raft_server(Echo(Arc::clone(&calls))));
    let secured = secured(incoming(listener), identity);
    let task = tokio::spawn(async move { router.serve_with_incoming(secured).await.unwrap() });
    Served { address, calls, task }
}

/// Forwards connections to a target. While `swallow` is on, the proxy drops the bytes of every connection. A connection
/// that has lost bytes stays dead afterwards. This simulates a network partition in which a router lost its state.
pub struct Proxy {
    pub address: String,
    swallow: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Proxy {
    pub async fn start(target: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (swallow, swallowing) = watch::channel(false);
        let target = target.to_owned();
        let task = tokio::spawn(async move {
            loop {
                let (near, _) = listener.accept().await.unwrap();
                let far = TcpStream::connect(&target).await.unwrap();
                let (near_read, near_write) = near.into_split();
                let (far_read, far_write) = far.into_split();
                tokio::spawn(pump(near_read, far_write, swallowing.clone()));
                tokio::spawn(pump(far_read, near_write, swallowing.clone()));
            }
        });
        Self { address, swallow, task }
    }

    pub fn swallow(&self, on: bool) {
        self.swallow.send_replace(on);
    }
}

async fn pump(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    swallowing: watch::Receiver<bool>,
) {
    let mut buffer = vec![0; 16 << 10];
    let mut lost = false;
    while let Ok(length) = from.read(&mut buffer).await {
        if length == 0 {
            break;
        }
        lost |= *swallowing.borrow();
        if !lost && to.write_all(&buffer[..length]).await.is_err() {
            break;
        }
    }
}

/// A codec that sends bytes unchanged, so that a test can send malformed messages.
pub struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, target: &mut EncodeBuf<'_>) -> Result<(), Status> {
        target.put(item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, source: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(source.copy_to_bytes(source.remaining())))
    }
}
