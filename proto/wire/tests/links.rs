//! Tests of the link between two nodes over real loopback sockets. They check which requests are served, which are
//! refused, and that no call waits forever.

mod cluster;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use meridian_types::ClusterId;
use meridian_wire::limits::RAFT_MESSAGE_SIZE_MAX;
use meridian_wire::raft::raft_client::RaftClient;
use meridian_wire::raft::{RaftMessage, RaftReply};
use meridian_wire::tls::Identity;
use meridian_wire::{LinkTimings, LocalNode, call, channel, raft_client};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic::{Code, Request, Status};

use cluster::{Authority, CALLER_NAME, CERTIFIED, DEADLINE, NAME, Proxy, Served, local, members, serve, timings};

fn message(body: &'static [u8]) -> RaftMessage {
    RaftMessage { caller: local().caller(), group: 16, kind: 1, to: local().node.0, body: Bytes::from_static(body) }
}

fn client(served: &Served, identity: &Identity, name: &str) -> RaftClient<Channel> {
    raft_client(channel(&served.address, identity, name, &timings()).unwrap())
}

async fn exchange(client: &RaftClient<Channel>, message: RaftMessage) -> Result<RaftReply, Status> {
    let mut client = client.clone();
    call(DEADLINE, message, async move |request| client.exchange(request).await).await
}

/// Repeats a call until it succeeds. Panics after [`DEADLINE`].
async fn exchange_with_retries(client: &RaftClient<Channel>, body: &'static [u8]) -> RaftReply {
    let served = async {
        loop {
            match exchange(client, message(body)).await {
                Ok(reply) => return reply,
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    tokio::time::timeout(DEADLINE, served).await.expect("no call succeeded")
}

#[tokio::test]
async fn nodes_of_the_cluster_are_served() {
    let authority = Authority::new();
    let served = serve(&authority.node(NAME)).await;
    let client = client(&served, &authority.node("n2.dc-a.meridian"), NAME);
    let reply = exchange(&client, message(b"append")).await.unwrap();
    assert_eq!(&reply.body[..], b"append");
}

#[tokio::test]
async fn callers_are_identified_by_their_certificate() {
    let authority = Authority::new();
    let served = serve(&authority.node(NAME)).await;
    let own = client(&served, &authority.node(CALLER_NAME), NAME);
    assert!(exchange(&own, message(CERTIFIED)).await.is_ok());
    for other in ["n3.dc-a.meridian", "n2.dc-b.meridian", NAME] {
        let other = client(&served, &authority.node(other), NAME);
        let refused = exchange(&other, message(CERTIFIED)).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
        assert!(refused.message().contains("node 7 of datacenter 2"), "{refused}");
    }
}

#[tokio::test]
async fn certificates_of_non_members_are_refused_by_every_service() {
    let authority = Authority::new();
    let served = serve(&authority.node(NAME)).await;
    for name in ["localhost", "n9.dc-a.meridian"] {
        let refused = exchange(&client(&served, &authority.node(name), NAME), message(b"append")).await.unwrap_err();
        assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
        // An undecodable message gets the same status, because the certificate is checked before the message is read.
        assert_eq!(send_raw(&served, &authority.node(name), Bytes::from_static(&[0xff])).await.code(), refused.code());
    }
    assert_eq!(served.calls.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_peer_without_a_certificate_is_refused() {
    let authority = Authority::new();
    let served = serve(&authority.node(NAME)).await;
    let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(authority.ca_pem())).domain_name(NAME);
    let anonymous = Endpoint::from_shared(format!("https://{}", served.address)).unwrap().tls_config(tls).unwrap();
    let client = raft_client(anonymous.connect_lazy());
    assert!(exchange(&client, message(b"append")).await.is_err());
    assert_eq!(served.calls.load(Ordering::Relaxed), 0, "the request reached the service");
}

#[tokio::test]
async fn a_peer_without_tls_is_refused() {
    let authority = Authority::new();
    let served = serve(&authority.node(NAME)).await;
    let plain = Endpoint::from_shared(format!("http://{}", served.address)).unwrap();
    assert!(exchange(&raft_client(plain.connect_lazy()), message(b"append")).await.is_err());
    assert_eq!(served.calls.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_client_of_another_authority_is_refused() {
    let (authority, foreign) = (Authority::new(), Authority::new());
    let served = serve(&authority.node(NAME)).await;
    // The client trusts the server's authority, but the client's certificate was issued by another authority.
    let stranger = foreign.node_trusting("n2.dc-a.meridian", &authority.ca_pem());
    assert!(exchange(&client(&served, &stranger, NAME), message(b"append")).await.is_err());
    assert_eq!(served.calls.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_server_of_another_authority_is_refused() {
    let (authority, foreign) = (Authority::new(), Authority::new());
    // The server accepts our client's certificate, but the server's certificate was issued by another authority.
    let served = serve(&foreign.node_trusting(NAME, &authority.ca_pem())).await;
    let client = client(&served, &authority.node("n2.dc-a.meridian"), NAME);
    assert!(exchange(&client, message(b"append")).await.is_err());
    assert_eq!(served.calls.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn connections_to_an_unexpected_node_are_refused() {
    let authority = Authority::new();
    let served = serve(&authority.node("n3.dc-a.meridian")).await;
    let client = client(&served, &authority.node("n2.dc-a.meridian"), NAME);
    assert!(exchange(&client, message(b"append")).await.is_err());
    assert_eq!(served.calls.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_wrong_cluster_or_protocol_version_or_target_node_is_refused() {
    let authority = Authority::new();
    let served = serve(&authority.node(NAME)).await;
    let client = client(&served, &authority.node("n2.dc-a.meridian"), NAME);

    let elsewhere = LocalNode { cluster: ClusterId([9; 16]), ..local() };
    let other_cluster = RaftMessage { caller: elsewhere.caller(), ..message(b"") };
    let mut newer = local().caller();
    newer.as_mut().unwrap().protocol_version += 1;
    let other_protocol = RaftMessage { caller: newer, ..message(b"") };
    let other_node = RaftMessage { to: local().node.0 + 1, ..message(b"") };
    for refused in [other_cluster, other_protocol, other_node] {
        assert_eq!(exchange(&client, refused).await.unwrap_err().code(), Code::FailedPrecondition);
    }
    let without_caller = RaftMessage { caller: None, ..message(b"") };
    assert_eq!(exchange(&client, without_caller).await.unwrap_err().code(), Code::InvalidArgument);
}

/// Sends bytes that are not a valid message.
async fn send_raw(served: &Served, identity: &Identity, body: Bytes) -> Status {
    let channel = channel(&served.address, identity, NAME, &timings()).unwrap();
    let mut raw = tonic::client::Grpc::new(channel).max_encoding_message_size(usize::MAX);
    raw.ready().await.unwrap();
    let path = "/meridian.raft.v1.Raft/Exchange".parse().unwrap();
    raw.unary(Request::new(body), path, cluster::RawCodec).await.unwrap_err()
}

#[tokio::test]
async fn garbage_is_an_invalid_argument() {
    let authority = Authority::new();
    let served = serve(&authority.node(NAME)).await;
    let status = send_raw(&served, &authority.node("n2.dc-a.meridian"), Bytes::from_static(&[0xff; 64])).await;
    assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
    assert_eq!(served.calls.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_message_above_the_limit_is_refused() {
    let authority = Authority::new();
    let served = serve(&authority.node(NAME)).await;
    let identity = authority.node("n2.dc-a.meridian");
    let oversize = RaftMessage { body: vec![0; RAFT_MESSAGE_SIZE_MAX].into(), ..message(b"") };

    let too_large = [Code::ResourceExhausted];
    let client = client(&served, &identity, NAME);
    let status = exchange(&client, oversize).await.unwrap_err();
    assert!(too_large.contains(&status.code()), "{status:?}");
    let status = send_raw(&served, &identity, vec![0; RAFT_MESSAGE_SIZE_MAX + 1].into()).await;
    assert!(too_large.contains(&status.code()), "{status:?}");
    assert_eq!(served.calls.load(Ordering::Relaxed), 0);
    exchange(&client, message(b"still served")).await.unwrap();
}

#[tokio::test]
async fn messages_above_the_default_limit_of_tonic_are_accepted() {
    let authority = Authority::new();
    let served = serve(&authority.node(NAME)).await;
    let client = client(&served, &authority.node("n2.dc-a.meridian"), NAME);
    let large = RaftMessage { body: vec![7; 20 << 20].into(), ..message(b"") };
    assert_eq!(exchange(&client, large).await.unwrap().body.len(), 20 << 20);
}

#[tokio::test]
async fn calls_time_out_at_their_deadline() {
    let authority = Authority::new();
    let served = serve(&authority.node(NAME)).await;
    let mut client = client(&served, &authority.node("n2.dc-a.meridian"), NAME);
    let endless = message(cluster::WITHOUT_RESPONSE);
    let deadline = Duration::from_millis(200);
    let status = call(deadline, endless, async move |request| client.exchange(request).await).await.unwrap_err();
    assert!([Code::DeadlineExceeded, Code::Cancelled].contains(&status.code()), "{status:?}");
}

#[tokio::test]
async fn calls_to_an_unresponsive_peer_time_out() {
    let authority = Authority::new();
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let accepted = tokio::spawn(async move { silent.accept().await.unwrap() });
    let short = LinkTimings { connect_timeout: Duration::from_millis(200), ..timings() };
    let client = raft_client(channel(&address, &authority.node(NAME), NAME, &short).unwrap());
    let status = exchange(&client, message(b"append")).await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    drop(accepted.await.unwrap());
}

#[tokio::test]
async fn a_channel_recovers_from_a_black_holed_connection() {
    let authority = Authority::new();
    let served = serve(&authority.node(NAME)).await;
    // The client connects to the proxy, but expects the node's own name in the certificate.
    let proxy = Proxy::start(&served.address).await;
    let identity = authority.node("n2.dc-a.meridian");
    let short = Duration::from_millis(500);
    let short_timings =
        LinkTimings { connect_timeout: 4 * short, keep_alive_interval: short, keep_alive_timeout: short, ..timings() };
    let client = raft_client(channel(&proxy.address, &identity, NAME, &short_timings).unwrap());
    // On a busy machine, these timeouts can also close a working connection.
    exchange_with_retries(&client, b"before").await;

    proxy.swallow(true);
    let mut cut = client.clone();
    let lost = call(short, message(b"lost"), async move |request| cut.exchange(request).await).await;
    assert!(lost.is_err());

    // Connections that were opened while the proxy dropped all traffic stay unusable. The channel replaces them only
    // when a keep-alive fails.
    proxy.swallow(false);
    assert_eq!(&exchange_with_retries(&client, b"after").await.body[..], b"after");
}

#[tokio::test]
async fn new_connections_use_a_replaced_certificate_and_open_ones_continue() {
    let (old, new) = (Authority::new(), Authority::new());
    let (called, caller) = (old.node(NAME), old.node(CALLER_NAME));
    let served = serve(&called).await;
    let open = client(&served, &caller, NAME);
    exchange(&open, message(b"before")).await.unwrap();
    called.replace(&new.node(NAME));
    exchange(&open, message(b"still open")).await.unwrap();
    let later = client(&served, &caller, NAME);
    exchange(&later, message(b"refused")).await.unwrap_err();
    caller.replace(&new.node(CALLER_NAME));
    exchange(&later, message(b"after")).await.unwrap();
}

#[tokio::test]
async fn one_identity_serves_many_channels_at_once() {
    let authority = Authority::new();
    let served = serve(&authority.node(NAME)).await;
    let identity = Arc::new(authority.node("n2.dc-a.meridian"));
    let calls = (0..8).map(|_| {
        let client = client(&served, &identity, NAME);
        tokio::spawn(async move { exchange(&client, message(b"x")).await })
    });
    for response in calls.collect::<Vec<_>>() {
        response.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn connections_over_the_limit_are_closed_until_a_slot_is_free() {
    let authority = Authority::new();
    let identity = authority.node(NAME);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let router = meridian_wire::server(members(), &timings()).add_service(cluster::echo());
    let secured = meridian_wire::secured(meridian_wire::incoming_limited(listener, 2), &identity);
    let task = tokio::spawn(router.serve_with_incoming(secured));
    // Two clients that send nothing occupy both connection slots, so the server closes the third connection.
    let strangers = [TcpStream::connect(address).await.unwrap(), TcpStream::connect(address).await.unwrap()];
    let mut third = TcpStream::connect(address).await.unwrap();
    let closed = tokio::time::timeout(Duration::from_secs(5), third.read(&mut [0; 1])).await.unwrap();
    assert!(matches!(closed, Ok(0) | Err(_)), "{closed:?}");
    drop(strangers);
    let client = raft_client(channel(&address.to_string(), &identity, NAME, &timings()).unwrap());
    exchange_with_retries(&client, b"room").await;
    task.abort();
}
