//! Calls the nodes that do not respond, in case they have lost their disks and do not know this node (`one-store`).
//!
//! Invariant: while all nodes respond, nothing is sent.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::join_all;
use meridian_boxed::boxed;
use meridian_control::remembered_session;
use meridian_replication::{BootMemory, Replication};
use meridian_store::{GroupId, Store};
use meridian_wire::introduction::introductions_client::IntroductionsClient;
use meridian_wire::introduction::introductions_server::{Introductions, IntroductionsServer};
use meridian_wire::introduction::{IntroduceReply, IntroduceRequest};
use meridian_wire::tls::{Identity, server_name};
use meridian_wire::{Dialer, LinkGate, LinkTimings, Members, Peer, call};
use meridian_workers::{Next, WorkError, Worker};
use tokio::sync::mpsc;
use tonic::{Request, Response, Status};

use crate::cluster_map::ClusterMap;
use crate::config::{Datacenter, Member, NodeConfig};
use crate::introduction::Introduction;
use crate::node::listeners::{bind_one, unusable_identity};
use crate::node::replication::local_node;
use crate::secrets::NodeCertificate;

/// Well below the time for which a node with an empty disk listens.
const INTERVAL: Duration = Duration::from_secs(2);
const CALL_DEADLINE: Duration = Duration::from_secs(3);
/// If more nodes are silent, they take turns.
const CALLS_IN_ROUND_MAX: usize = 4;

#[derive(Clone)]
pub(super) struct Introducer {
    /// As `node.toml` has it.
    pub config: Arc<NodeConfig>,
    pub store: Store,
    pub tls: Identity,
    pub gate: LinkGate,
    pub memory: BootMemory,
}

impl Introducer {
    /// Calls some of the nodes that `is_silent` selects. Each `round` continues where the previous one has ended.
    pub async fn introduce(&self, round: usize, is_silent: impl Fn(Peer) -> bool) -> Result<()> {
        let map = ClusterMap::load(&self.config, &self.store)?;
        let own = local_node(&self.config);
        // Only a node that has the entry of its own addition knows enough to judge another one.
        if map.own().is_none_or(|map| map.node(own.node).is_none()) {
            return Ok(());
        }
        let datacenters = map.accepted();
        let mut silent = Vec::new();
        for datacenter in &datacenters {
            for node in &datacenter.nodes {
                let is_own = datacenter.id == own.datacenter && node.id == own.node;
                if !is_own && is_silent(Peer { datacenter: datacenter.id, node: node.id }) {
                    silent.push((datacenter, node));
                }
            }
        }
        let first = (round + own.node.0 as usize) * CALLS_IN_ROUND_MAX % silent.len().max(1);
        silent.rotate_left(first);
        let mut calls = Vec::new();
        for (datacenter, node) in silent.into_iter().take(CALLS_IN_ROUND_MAX) {
            calls.push(self.call_on(&map, datacenter, node));
        }
        join_all(calls).await.into_iter().collect()
    }

    async fn call_on(&self, map: &ClusterMap, datacenter: &Datacenter, node: &Member) -> Result<()> {
        let request = self.request(map, Peer { datacenter: datacenter.id, node: node.id })?;
        let dialer = match datacenter.id == self.config.datacenter.id {
            true => Dialer::default(),
            false => Dialer::default().gated(&self.gate),
        };
        let name = server_name(&node.name, &datacenter.name);
        let channel = dialer.channel(&node.grpc.to_string(), &self.tls, &name, &LinkTimings::default())?;
        let mut client = IntroductionsClient::new(channel);
        // Most such nodes are down or cut off, which the status shows already.
        if let Err(status) =
            call(CALL_DEADLINE, request, |request| async move { client.introduce(request).await }).await
        {
            tracing::debug!(node = %node.name, reason = status.message(), "a silent node has taken no introduction");
        }
        Ok(())
    }

    fn request(&self, map: &ClusterMap, to: Peer) -> Result<IntroduceRequest> {
        let config = &self.config;
        let known = map.known_cluster();
        let memory = (self.memory)(to);
        let session = match to.datacenter == config.datacenter.id {
            true => remembered_session(&self.store.view(GroupId::CONTROL), to.node)?,
            false => None,
        };
        Ok(IntroduceRequest {
            caller: local_node(config).caller(),
            cluster_name: config.cluster_name.clone(),
            partitions: config.partitions.into(),
            account: config.account.clone(),
            uses_tls: config.client_tls.is_some(),
            datacenters: known.rows.iter().map(|row| row.encode().into()).collect(),
            cluster_maps: known.maps.iter().map(|map| map.encode().into()).collect(),
            remembers_boot: memory.remembered.is_some(),
            remembered_session: session.map(|session| session.0.to_vec()).unwrap_or_default().into(),
            applied_through: memory.applied_through.raw(),
        })
    }
}

/// The worker of a running node.
pub(super) struct SilentNodes {
    pub introducer: Introducer,
    pub replication: Replication,
    pub round: usize,
}

impl Worker for SilentNodes {
    fn name(&self) -> String {
        "call silent nodes".to_owned()
    }

    fn first_pause(&self) -> Option<Duration> {
        Some(INTERVAL)
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let Replication { local, peers, .. } = &self.replication;
        let own = local.own();
        let siblings: Vec<_> = peers.siblings().iter().filter(|it| it.is_failing()).map(|it| it.node).collect();
        let others: Vec<_> = peers.sources().all().iter().filter(|it| !it.responds()).map(|it| it.id()).collect();
        if !(local.clock.is_given_up() || siblings.is_empty() && others.is_empty()) {
            let is_silent = move |peer: Peer| {
                others.contains(&peer.datacenter) || peer.datacenter == own && siblings.contains(&peer.node)
            };
            self.introducer.introduce(self.round, is_silent).await.map_err(|error| format!("{error:#}"))?;
            self.round += 1;
        }
        Ok(Next::After(INTERVAL))
    }
}

/// Serves only introductions, and returns the first. It is for a node that knows nothing but its CA.
///
/// # Errors
/// If the node's certificate or its port can't be used.
pub async fn await_introduction(config: &NodeConfig) -> Result<Introduction> {
    let name = server_name(&config.member.name, &config.datacenter.name);
    let certificate = NodeCertificate::load(&config.tls, &config.data, name).map_err(unusable_identity)?;
    let listener = bind_one("grpc", &config.member.grpc).await?;
    let (sender, mut receiver) = mpsc::channel(1);
    let routes = tonic::service::Routes::new(IntroductionsServer::new(FirstCaller(sender)));
    let nobody = Members::new([]);
    let timings = LinkTimings::default();
    let served = meridian_wire::serve(
        routes,
        listener,
        (certificate.identity(), &nobody, &timings),
        Box::pin(std::future::pending::<()>()),
    );
    let first = tokio::select! {
        first = receiver.recv() => first,
        ended = served => ended.map(|()| None)?,
    };
    first.context("the port for other nodes has closed")
}

struct FirstCaller(mpsc::Sender<Introduction>);

#[boxed]
impl Introductions for FirstCaller {
    async fn introduce(&self, request: Request<IntroduceRequest>) -> Result<Response<IntroduceReply>, Status> {
        let introduction = Introduction::decode(request.into_inner());
        let _ = self.0.try_send(introduction.map_err(|error| Status::invalid_argument(format!("{error:#}")))?);
        Ok(Response::new(IntroduceReply {}))
    }
}
