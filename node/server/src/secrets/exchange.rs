//! Exchanges versions of secrets between nodes. In an exchange, two nodes send each other all versions that they know.
//!
//! The node that performs a step of a rotation calls all other nodes. In addition, every node calls all others when it
//! starts, and then periodically calls them one at a time. These calls bring a node up to date after it was down or cut
//! off.
//!
//! Invariants: a node reports a version to other nodes only after it has stored that version; when a node calls all
//! others, the calls run concurrently, so a slow node does not delay the other calls.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Result;
use futures::future::join_all;
use meridian_admin_api::{NodeRef, SealedTexts};
use meridian_boxed::boxed;
use meridian_types::NodeId;
use meridian_wire::common::Caller;
use meridian_wire::secrets::secrets_client::SecretsClient;
use meridian_wire::secrets::secrets_server::{Secrets, SecretsServer};
use meridian_wire::secrets::{
    ExchangeReply, ExchangeRequest, InstallRequest, NextKeyReply, NextKeyRequest, SealedTextsReply, SealedTextsRequest,
};
use meridian_wire::tls::server_name;
use meridian_wire::{Dialer, LinkTimings, LocalNode, Members, PeerCertificates, Untrusted, call};
use meridian_workers::Health;
use parking_lot::RwLock;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

use crate::config::{Datacenter, Member};
use crate::secrets::certificates::NodeCertificate;
use crate::secrets::keeper::SecretKeeper;
use crate::secrets::sealed_search::SealedSearch;
use crate::secrets::versions::Versions;

/// How long a node may take to respond. The time is short because the node only has to write a small file.
const CALL_DEADLINE: Duration = Duration::from_secs(5);
/// How long a starting node waits for others that do not respond.
const START_WAIT_MAX: Duration = Duration::from_secs(2);
/// How often a node calls another node when nothing has changed.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(5);
/// Replaces `EXCHANGE_INTERVAL` while this node can't reach any other node. The interval is shorter because this node
/// may have missed a version that is already in use.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The state of a node's secrets.
#[derive(Debug, Clone)]
pub struct NodeState {
    pub versions: Versions,
    pub certificate_expires_unix_ms: Option<u64>,
    /// 0 if the certificate does not state when it was issued.
    pub certificate_issued_unix_ms: u64,
}

/// The response of each node, or why it did not respond.
pub type Responses<T> = BTreeMap<NodeRef, Result<T, String>>;

/// Calls other nodes to exchange secrets, and serves their calls. Clones share their state.
#[derive(Clone)]
pub struct SecretExchange(Arc<Inner>);

struct Inner {
    local: LocalNode,
    members: Members,
    timings: LinkTimings,
    keeper: SecretKeeper,
    certificate: NodeCertificate,
    /// All current nodes, grouped by datacenter. The local datacenter comes first.
    nodes: RwLock<Vec<Datacenter>>,
    /// Set once this node serves objects.
    search: OnceLock<SealedSearch>,
}

impl SecretExchange {
    pub fn new(
        (local, members, timings): (LocalNode, Members, LinkTimings),
        keeper: SecretKeeper,
        certificate: NodeCertificate,
    ) -> Self {
        let (nodes, search) = (RwLock::default(), OnceLock::new());
        Self(Arc::new(Inner { local, members, timings, keeper, certificate, nodes, search }))
    }

    /// The service that other nodes call.
    pub fn service(&self) -> SecretsServer<Self> {
        SecretsServer::new(self.clone())
    }

    pub fn keeper(&self) -> &SecretKeeper {
        &self.0.keeper
    }

    /// See `check_endorsed` of this node's certificate.
    ///
    /// # Errors
    /// The text says how to proceed.
    pub fn check_endorsed(&self, authorities_pem: &str, endorsement: Option<&(String, String)>) -> anyhow::Result<()> {
        self.0.certificate.check_endorsed(authorities_pem, endorsement)
    }

    /// Sets the nodes of the cluster, grouped by datacenter. The local datacenter must come first.
    pub fn set_nodes(&self, datacenters: Vec<Datacenter>) {
        *self.0.nodes.write() = datacenters;
    }

    /// Enables this node to search its datacenter for data that is sealed (encrypted) under a given version of the
    /// cluster key. Only the first call has an effect.
    pub fn attach(&self, search: SealedSearch) {
        let _ = self.0.search.set(search);
    }

    /// This node's search for data that is sealed under an old cluster key.
    ///
    /// # Errors
    /// The node is still starting.
    pub fn search(&self) -> Result<&SealedSearch, String> {
        self.0.search.get().ok_or_else(|| "it is still starting".to_owned())
    }

    /// Reports which data in each datacenter is sealed under a version of the cluster key. This node searches its own
    /// datacenter. In each other datacenter, the first node that responds runs the search. Repeat the call until the
    /// search is complete.
    pub async fn sealed_texts(&self, version: u32) -> BTreeMap<String, Result<SealedTexts, String>> {
        let datacenters = self.0.nodes.read().clone();
        let searches = datacenters.into_iter().map(|datacenter| async move {
            let name = datacenter.name.to_string();
            if datacenter.id == self.0.local.datacenter {
                return (name, self.search().and_then(|search| search.progress(version)));
            }
            let mut found = Err("it has no nodes".to_owned());
            for node in &datacenter.nodes {
                found = self.sealed_texts_at(&datacenter, node, version).await;
                if found.is_ok() {
                    break;
                }
            }
            (name, found)
        });
        join_all(searches).await.into_iter().collect()
    }

    async fn sealed_texts_at(
        &self,
        datacenter: &Datacenter,
        node: &Member,
        version: u32,
    ) -> Result<SealedTexts, String> {
        let request = SealedTextsRequest { caller: self.0.local.caller(), version };
        let mut client = self.client(datacenter, node)?;
        let reply = call(CALL_DEADLINE, request, async move |request| client.sealed_texts(request).await).await;
        let reply = reply.map_err(|status| in_words(&status))?;
        Ok(SealedTexts {
            partitions: u16::try_from(reply.partitions).map_err(|error| error.to_string())?,
            partitions_searched: u16::try_from(reply.partitions_searched).map_err(|error| error.to_string())?,
            objects: reply.objects,
            superseded: reply.superseded,
            access_keys: reply.access_keys,
            example: Some(reply.example).filter(|example| !example.is_empty()),
        })
    }

    /// Fetches the versions that changed while this node was down. Waits at most `START_WAIT_MAX` for the other nodes.
    pub async fn catch_up(&self) {
        self.0.keeper.cluster_keys().set_may_be_outdated(self.nodes().len() > 1);
        let _ = tokio::time::timeout(START_WAIT_MAX, self.exchange_all()).await;
    }

    /// Exchanges versions with the other nodes in turn. Runs until the future is dropped. It counts as a failure only
    /// if no other node responds.
    pub async fn follow(self, health: Health) {
        let (keys, mut failures) = (self.0.keeper.cluster_keys(), 0);
        for turn in 0_usize.. {
            tokio::time::sleep(if keys.may_be_outdated() { RETRY_INTERVAL } else { EXCHANGE_INTERVAL }).await;
            let others: Vec<_> = self.nodes().into_iter().filter(|(_, _, is_own)| !is_own).collect();
            if others.is_empty() {
                keys.set_may_be_outdated(false);
                health.succeeded();
                continue;
            }
            let (datacenter, node, _) = &others[turn % others.len()];
            match self.exchange(datacenter, node).await {
                Ok(_) => {
                    failures = 0;
                    health.succeeded();
                }
                Err(reason) => {
                    tracing::debug!(node = %node.name, reason, "the exchange of secrets failed");
                    failures += 1;
                    if failures >= others.len() {
                        keys.set_may_be_outdated(true);
                        health.failed(format_args!("{}: {reason}", node.name));
                    }
                }
            }
        }
    }

    /// Exchanges versions with all nodes. If this node learns of a new version, a second round sends that version to
    /// all nodes.
    pub async fn exchange_all(&self) -> Responses<NodeState> {
        let before = self.0.keeper.versions();
        let responses = self.query_all().await;
        if self.0.keeper.versions() == before { responses } else { self.query_all().await }
    }

    async fn query_all(&self) -> Responses<NodeState> {
        self.each(self.places(), |exchange, datacenter, node, is_own| async move {
            match is_own {
                true => Ok(exchange.own_state()),
                false => exchange.exchange(&datacenter, &node).await,
            }
        })
        .await
    }

    /// Asks each of the given nodes to generate a key pair for its next certificate. Returns the public keys.
    pub async fn next_keys(&self, targets: Vec<NodeRef>) -> Responses<Vec<u8>> {
        self.each(targets, |exchange, datacenter, node, is_own| async move {
            if is_own {
                return exchange.0.certificate.make_key().map_err(|error| format!("{error:#}"));
            }
            let request = NextKeyRequest { caller: exchange.0.local.caller() };
            let mut client = exchange.client(&datacenter, &node)?;
            let reply = call(CALL_DEADLINE, request, async move |request| client.next_key(request).await).await;
            Ok(reply.map_err(|status| in_words(&status))?.public_key.to_vec())
        })
        .await
    }

    /// Replaces the trusted CAs of each node in `certificates`. Also replaces the node's certificate, unless its value
    /// in `certificates` is empty.
    pub async fn install(&self, authorities_pem: &str, certificates: &BTreeMap<NodeRef, String>) -> Responses<()> {
        self.each(certificates.keys().cloned().collect(), |exchange, datacenter, node, is_own| {
            let authorities_pem = authorities_pem.to_owned();
            let certificate_pem = certificates.get(&node_ref(&datacenter, &node)).cloned().unwrap_or_default();
            async move {
                if is_own {
                    let installed = exchange.install_here(authorities_pem, certificate_pem).await;
                    return installed.map_err(|error| format!("{error:#}"));
                }
                let request = InstallRequest { caller: exchange.0.local.caller(), authorities_pem, certificate_pem };
                let mut client = exchange.client(&datacenter, &node)?;
                let reply = call(CALL_DEADLINE, request, async move |request| client.install(request).await).await;
                reply.map(drop).map_err(|status| in_words(&status))
            }
        })
        .await
    }

    /// All nodes of the cluster. The flag is true for the local node.
    fn nodes(&self) -> Vec<(Arc<Datacenter>, Member, bool)> {
        let local = &self.0.local;
        let is_own = |datacenter: &Datacenter, node: NodeId| (datacenter.id, node) == (local.datacenter, local.node);
        let datacenters = self.0.nodes.read();
        let nodes = datacenters.iter().flat_map(|datacenter| {
            let shared = Arc::new(datacenter.clone());
            datacenter.nodes.iter().map(move |node| (Arc::clone(&shared), node.clone(), is_own(datacenter, node.id)))
        });
        nodes.collect()
    }

    fn places(&self) -> Vec<NodeRef> {
        self.nodes().iter().map(|(datacenter, node, _)| node_ref(datacenter, node)).collect()
    }

    /// Sends a request to each of these nodes concurrently.
    async fn each<T, F: Future<Output = Result<T, String>>>(
        &self,
        targets: Vec<NodeRef>,
        send: impl Fn(Self, Arc<Datacenter>, Member, bool) -> F,
    ) -> Responses<T> {
        let mut nodes: BTreeMap<NodeRef, _> =
            self.nodes().into_iter().map(|node| (node_ref(&node.0, &node.1), node)).collect();
        let requests = targets.into_iter().map(|target| {
            let found = nodes.remove(&target);
            let response = found.map(|(datacenter, node, is_own)| send(self.clone(), datacenter, node, is_own));
            async move {
                match response {
                    Some(response) => (target, response.await),
                    None => (target, Err("there is no such node".to_owned())),
                }
            }
        });
        let requests: Vec<_> = requests.collect();
        join_all(requests).await.into_iter().collect()
    }

    fn client(&self, datacenter: &Datacenter, node: &Member) -> Result<SecretsClient<Channel>, String> {
        let name = server_name(&node.name, &datacenter.name);
        let (address, identity) = (node.grpc.to_string(), self.0.certificate.identity());
        let dialer = match datacenter.id == self.0.local.datacenter {
            true => Dialer::default(),
            false => Dialer::default().gated(self.0.members.gate()),
        };
        let channel = dialer.channel(&address, identity, &name, &self.0.timings);
        Ok(SecretsClient::new(channel.map_err(|error| error.to_string())?))
    }

    async fn exchange(&self, datacenter: &Datacenter, node: &Member) -> Result<NodeState, String> {
        let versions = self.0.keeper.versions().encode().into();
        let request = ExchangeRequest { caller: self.0.local.caller(), versions };
        let mut client = self.client(datacenter, node)?;
        let reply = call(CALL_DEADLINE, request, async move |request| client.exchange(request).await).await;
        let reply = reply.map_err(|status| in_words(&status))?;
        let versions = Versions::decode(&reply.versions).map_err(|error| error.to_string())?;
        self.merge(versions.clone()).await.map_err(|error| format!("{error:#}"))?;
        let certificate_expires_unix_ms = Some(reply.certificate_expires_ms).filter(|expires| *expires > 0);
        Ok(NodeState { versions, certificate_expires_unix_ms, certificate_issued_unix_ms: reply.certificate_issued_ms })
    }

    /// Merges the versions that another node knows.
    async fn merge(&self, versions: Versions) -> Result<Versions> {
        let keeper = self.0.keeper.clone();
        let merged = meridian_env::spawn_blocking(move || keeper.merge(versions)).await??;
        self.0.keeper.cluster_keys().set_may_be_outdated(false);
        Ok(merged)
    }

    async fn install_here(&self, authorities_pem: String, certificate_pem: String) -> Result<()> {
        let inner = Arc::clone(&self.0);
        meridian_env::spawn_blocking(move || inner.certificate.install(&authorities_pem, &certificate_pem)).await??;
        tracing::info!("installed a new node certificate or new CA certificates");
        Ok(())
    }

    fn own_state(&self) -> NodeState {
        let certificate_expires_unix_ms = self.certificate_expires_unix_ms();
        let certificate_issued_unix_ms = self.0.certificate.identity().issued_unix_ms();
        NodeState { versions: self.0.keeper.versions(), certificate_expires_unix_ms, certificate_issued_unix_ms }
    }

    /// When this node's certificate expires.
    pub fn certificate_expires_unix_ms(&self) -> Option<u64> {
        self.0.certificate.expires_unix_ms()
    }

    /// Checks that the node named in the request matches the TLS certificate of the connection.
    #[allow(clippy::result_large_err, reason = "tonic determines the size of `Status`")]
    fn check(&self, shown: &PeerCertificates, caller: Option<&Caller>) -> Result<(), Status> {
        let peer = self.0.local.check(caller)?;
        Ok(self.0.members.check(shown, peer)?)
    }

    fn reply(&self, versions: &Versions) -> ExchangeReply {
        let certificate_expires_ms = self.certificate_expires_unix_ms().unwrap_or(0);
        let certificate_issued_ms = self.0.certificate.identity().issued_unix_ms();
        ExchangeReply { versions: versions.encode().into(), certificate_expires_ms, certificate_issued_ms }
    }
}

#[boxed]
impl Secrets for SecretExchange {
    async fn exchange(&self, request: Request<ExchangeRequest>) -> Result<Response<ExchangeReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.check(&shown, request.caller.as_ref())?;
        let versions =
            Versions::decode(&request.versions).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let versions = self.merge(versions).await.map_err(|error| Status::internal(format!("{error:#}")))?;
        Ok(Response::new(self.reply(&versions)))
    }

    async fn next_key(&self, request: Request<NextKeyRequest>) -> Result<Response<NextKeyReply>, Status> {
        self.check(&PeerCertificates::of(&request), request.get_ref().caller.as_ref())?;
        let public_key = self.0.certificate.make_key().map_err(|error| Status::internal(format!("{error:#}")))?;
        Ok(Response::new(NextKeyReply { public_key: public_key.into() }))
    }

    async fn install(&self, request: Request<InstallRequest>) -> Result<Response<ExchangeReply>, Status> {
        let (shown, request) = (PeerCertificates::of(&request), request.into_inner());
        self.check(&shown, request.caller.as_ref())?;
        let installed = self.install_here(request.authorities_pem, request.certificate_pem).await;
        installed.map_err(|error| Status::failed_precondition(format!("{error:#}")))?;
        Ok(Response::new(self.reply(&self.0.keeper.versions())))
    }

    async fn sealed_texts(&self, request: Request<SealedTextsRequest>) -> Result<Response<SealedTextsReply>, Status> {
        self.check(&PeerCertificates::of(&request), request.get_ref().caller.as_ref())?;
        let found = self.search().and_then(|search| search.progress(request.get_ref().version));
        let found = found.map_err(Status::failed_precondition)?;
        Ok(Response::new(SealedTextsReply {
            partitions: found.partitions.into(),
            partitions_searched: found.partitions_searched.into(),
            objects: found.objects,
            superseded: found.superseded,
            access_keys: found.access_keys,
            example: found.example.unwrap_or_default(),
        }))
    }
}

fn node_ref(datacenter: &Datacenter, node: &Member) -> NodeRef {
    NodeRef { datacenter: datacenter.name.to_string(), node: node.name.to_string() }
}

fn in_words(status: &Status) -> String {
    match status.code() {
        _ if Untrusted::has_caused(status) => {
            format!("{Untrusted}; copy its `tls` from the cluster directory, and restart it")
        }
        Code::Unavailable | Code::DeadlineExceeded => "does not respond".to_owned(),
        _ => status.message().to_owned(),
    }
}
