//! Tests of two nodes over loopback. Only the second listens.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use meridian_types::{ClusterId, DatacenterId, NodeId};
use meridian_wire::streams::streams_client::StreamsClient;
use meridian_wire::streams::{Frames, Hello};
use meridian_wire::{LocalNode, Members, Peer};
use meridian_workers::Workers;
use tokio::net::TcpListener;
use tokio::sync::Barrier;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Code, Status};

use crate::{BODY_SIZE_MAX, Method, PeerChannels, PeerStreams};

const TIMEOUT: Duration = Duration::from_secs(60);

impl PeerChannels for Option<Channel> {
    fn channel(&self, _: NodeId) -> Option<Channel> {
        self.clone()
    }
}

fn local(node: u32) -> LocalNode {
    LocalNode { cluster: ClusterId([7; 16]), datacenter: DatacenterId::new(1).unwrap(), node: NodeId(node) }
}

fn only_member(node: u32) -> Members {
    Members::new([(Peer { datacenter: local(node).datacenter, node: NodeId(node) }, "peer".to_owned())])
}

/// A node that replies to `Exchange` with the caller's id and the body.
fn node(id: u32, members: Option<Members>, peer: Option<Channel>) -> PeerStreams {
    let streams = PeerStreams::new(local(id), members, Arc::new(peer), &Workers::for_tests());
    let echo = |from: NodeId, body: Bytes| async move { Ok([&[from.0 as u8], &body[..]].concat().into()) }.boxed();
    streams.handle(Method::Exchange, Arc::new(echo));
    streams
}

async fn listen(streams: &PeerStreams) -> Channel {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(
        Server::builder().add_service(streams.service()).serve_with_incoming(meridian_wire::incoming(listener)),
    );
    Endpoint::from_shared(address).unwrap().connect_lazy()
}

async fn echo(from: &PeerStreams, to: u32, body: Vec<u8>) -> Option<Result<Bytes, Code>> {
    Some(from.call(NodeId(to), Method::Exchange, body.into(), TIMEOUT).await?.map_err(|status| status.code()))
}

async fn until_open_is(is_open: bool, from: &PeerStreams, to: u32) {
    let reached = async {
        while echo(from, to, Vec::new()).await.is_some() != is_open {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, reached).await.unwrap();
}

async fn pair(members_of_first: Option<Members>) -> (PeerStreams, PeerStreams) {
    let second = node(2, None, None);
    let first = node(1, members_of_first, Some(listen(&second).await));
    until_open_is(true, &first, 2).await;
    (first, second)
}

#[tokio::test]
async fn both_nodes_call_over_one_stream_and_get_their_own_replies() {
    let (first, second) = &pair(None).await;
    let calls = (0..200).map(|number| async move {
        let (from, id) = if number % 2 == 0 { (first, 1) } else { (second, 2) };
        let body = vec![number; BODY_SIZE_MAX - 1];
        let reply = echo(from, 3 - id, body.clone()).await.unwrap().unwrap();
        assert!(reply[0] == id as u8 && reply[1..] == body);
    });
    futures::future::join_all(calls).await;
}

#[tokio::test]
async fn a_call_that_fails_or_does_not_fit_leaves_the_stream_open() {
    let (first, second) = pair(None).await;
    second.handle(Method::Forward, Arc::new(|_, _| std::future::pending().boxed()));
    second.handle(Method::Lookup, Arc::new(|_, _| async { Err(Status::not_found("no group")) }.boxed()));
    let call = |method, deadline| first.call(NodeId(2), method, Bytes::new(), deadline);
    assert_eq!(echo(&first, 2, vec![0; BODY_SIZE_MAX + 1]).await, None);
    assert_eq!(echo(&first, 2, vec![0; BODY_SIZE_MAX]).await, Some(Err(Code::OutOfRange)));
    assert!(call(Method::Volume, TIMEOUT).await.is_none());
    assert_eq!(call(Method::Lookup, TIMEOUT).await.unwrap().unwrap_err().message(), "no group");
    let late = call(Method::Forward, Duration::from_millis(20)).await;
    assert_eq!(late.unwrap().unwrap_err().code(), Code::DeadlineExceeded);
    assert!(echo(&first, 2, Vec::new()).await.unwrap().is_ok());
}

#[tokio::test]
async fn a_closing_stream_completes_its_calls_and_refuses_new_ones() {
    let (first, second) = pair(None).await;
    let barrier = Arc::new(Barrier::new(2));
    let in_handler = Arc::clone(&barrier);
    let slow = move |_, body| {
        let barrier = Arc::clone(&in_handler);
        async move { Ok((barrier.wait().await, barrier.wait().await, body).2) }.boxed()
    };
    second.handle(Method::Forward, Arc::new(slow));
    let (reply, ()) = tokio::join!(first.call(NodeId(2), Method::Forward, "slow".into(), TIMEOUT), async {
        barrier.wait().await;
        second.close();
        assert_eq!(echo(&first, 2, Vec::new()).await, Some(Err(Code::Unavailable)));
        barrier.wait().await;
    });
    assert_eq!(reply.unwrap().unwrap(), "slow");
    until_open_is(false, &first, 2).await;
}

#[tokio::test]
async fn a_removed_node_cannot_call_over_a_stream_that_its_peer_has_opened() {
    let members = only_member(2);
    let (_first, second) = pair(Some(members.clone())).await;
    assert!(echo(&second, 1, Vec::new()).await.unwrap().is_ok());
    members.replace([], Vec::new());
    assert!(!matches!(echo(&second, 1, Vec::new()).await, Some(Ok(_))));
}

#[tokio::test]
async fn a_stream_needs_the_certificate_of_a_node_of_this_datacenter() {
    let channel = listen(&node(2, Some(only_member(1)), None)).await;
    let foreign = LocalNode { datacenter: DatacenterId::new(2).unwrap(), ..local(1) };
    for (hello, code) in [
        (None, Code::InvalidArgument),
        (Some(Hello { caller: local(1).caller(), to: 3 }), Code::FailedPrecondition),
        (Some(Hello { caller: foreign.caller(), to: 2 }), Code::FailedPrecondition),
        (Some(Hello { caller: local(1).caller(), to: 2 }), Code::PermissionDenied),
    ] {
        let messages = futures::stream::iter([Frames { hello, frames: Vec::new() }]);
        assert_eq!(StreamsClient::new(channel.clone()).open(messages).await.unwrap_err().code(), code);
    }
}
