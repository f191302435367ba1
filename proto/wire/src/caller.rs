//! The identity of a request's sender: each request carries a `Caller`, which the server checks before it reads any
//! other field.
//!
//! A peer's TLS certificate is issued by this cluster's certificate authority, and names the peer's node. The `Caller`
//! states a node and a protocol version. `Members` requires that the certificate and the `Caller` name the same node
//! (identity-by-certificate). This module makes no further authorisation checks.
//!
//! A node has two internal ports: the gRPC port, and the bulk port for object bytes. Both refuse a certificate that
//! does not name a node of the cluster (a member). They do so before any route or service sees a request. `MembersOnly`
//! makes this check at the gRPC port, and `tls::Identity::rustls_server` makes it at the bulk port. Neither port can be
//! constructed without a `Members` value.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use meridian_types::{ClusterId, DatacenterId, FORMAT_NUMBER, NodeId};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use tokio::sync::watch;
use tonic::service::Interceptor;

use crate::common::Caller;
use crate::fields::{self, FieldError};
use crate::link_gate::LinkGate;

/// The newest protocol version that this program supports, and the version that it sends.
pub const PROTOCOL_VERSION: u32 = FORMAT_NUMBER;
/// The oldest protocol version that this program supports.
pub const PROTOCOL_VERSION_MIN: u32 = FORMAT_NUMBER;

/// The key in the metadata of the refusal that a node of a forgotten datacenter gets (`forgotten-gets-notice`).
const FORGOTTEN_KEY: &str = "meridian-forgotten";

/// Whether a call was refused because the caller's datacenter was forgotten.
pub fn is_forgotten(status: &tonic::Status) -> bool {
    status.code() == tonic::Code::Unauthenticated && status.metadata().contains_key(FORGOTTEN_KEY)
}

/// Why a request is refused because of its sender. As a `tonic::Status`, a wrong cluster, protocol, datacenter or
/// target node is FAILED_PRECONDITION. A caller that does not decode is INVALID_ARGUMENT. A certificate that names
/// another node, or that names no member at all, is PERMISSION_DENIED. UNAUTHENTICATED is used only for a removed node
/// and for a node of a forgotten datacenter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallerError {
    #[error("the request comes from cluster {theirs}, but this node belongs to cluster {ours}")]
    OtherCluster { ours: ClusterId, theirs: ClusterId },
    #[error(
        "the request speaks protocol {theirs}, but this node supports {PROTOCOL_VERSION_MIN} to {PROTOCOL_VERSION}: \
         upgrade the older of the two"
    )]
    Protocol { theirs: u32 },
    #[error("the request is for node {wanted}, this is node {ours}")]
    OtherNode { ours: NodeId, wanted: u32 },
    #[error("the request comes from datacenter {theirs}, but only nodes of datacenter {ours} may call this")]
    OtherDatacenter { ours: DatacenterId, theirs: DatacenterId },
    #[error(
        "the request says that it comes from node {node} of datacenter {datacenter}; its certificate names another node"
    )]
    OtherCertificate { datacenter: DatacenterId, node: NodeId },
    #[error("the certificate names no node of this cluster")]
    NoMember,
    #[error("the certificate names a node that was removed from its datacenter")]
    RemovedNode,
    #[error("the datacenter of the certificate was given up: it takes no writes any more")]
    ForgottenDatacenter,
    #[error(transparent)]
    Field(#[from] FieldError),
}

impl From<CallerError> for tonic::Status {
    fn from(error: CallerError) -> Self {
        match error {
            CallerError::Field(field) => field.into(),
            CallerError::OtherCertificate { .. } | CallerError::NoMember => {
                tonic::Status::permission_denied(error.to_string())
            }
            CallerError::RemovedNode => tonic::Status::unauthenticated(error.to_string()),
            CallerError::ForgottenDatacenter => {
                let mut status = tonic::Status::unauthenticated(error.to_string());
                status.metadata_mut().insert(FORGOTTEN_KEY, tonic::metadata::MetadataValue::from_static("1"));
                status
            }
            other => tonic::Status::failed_precondition(other.to_string()),
        }
    }
}

/// The node that sent a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Peer {
    pub datacenter: DatacenterId,
    pub node: NodeId,
}

/// The certificates that the sender of a request presented. The TLS handshake has verified them. Without TLS there are
/// no certificates.
#[derive(Debug, Clone)]
pub struct PeerCertificates(Option<Arc<Vec<CertificateDer<'static>>>>);

impl PeerCertificates {
    pub fn of<T>(request: &tonic::Request<T>) -> Self {
        Self(request.peer_certs())
    }

    fn leaf(&self) -> Option<&CertificateDer<'static>> {
        self.0.as_ref()?.first()
    }
}

/// The nodes of the cluster, by the names in their certificates (`tls::server_name`). Clones share the list, so that
/// all ports learn at once when a node is added or removed.
#[derive(Debug, Clone)]
pub struct Members(Arc<RwLock<Known>>, LinkGate, watch::Sender<()>);

type Names = BTreeMap<Peer, String>;

/// The most certificates that are remembered as those of members.
const ACCEPTED_MAX: usize = 4096;

#[derive(Debug)]
struct Known {
    /// Incremented each time the list of members is replaced.
    version: u64,
    members: Arc<Names>,
    /// Certificates that name one of `members`. Without them, each request would compare its own with every name.
    accepted: Arc<RwLock<BTreeSet<Vec<u8>>>>,
    /// Names of removed nodes, and of the nodes of forgotten datacenters. These nodes get an error that states the
    /// reason.
    removed: Arc<Vec<String>>,
    forgotten: Arc<Vec<String>>,
}

impl Members {
    pub fn new(members: impl IntoIterator<Item = (Peer, String)>) -> Self {
        let members = Arc::new(members.into_iter().collect());
        let (accepted, removed, forgotten) = Default::default();
        let known = Known { version: 1, members, accepted, removed, forgotten };
        Self(Arc::new(RwLock::new(known)), LinkGate::default(), watch::Sender::new(()))
    }

    /// The gate that closes connections from other datacenters during a drill.
    pub fn gate(&self) -> &LinkGate {
        &self.1
    }

    /// Replaces the members, and the certificate names of removed nodes.
    pub fn replace(&self, members: impl IntoIterator<Item = (Peer, String)>, removed: Vec<String>) {
        let members = Arc::new(members.into_iter().collect());
        let mut known = self.0.write().unwrap_or_else(PoisonError::into_inner);
        let (accepted, forgotten) = (Arc::default(), Arc::clone(&known.forgotten));
        *known = Known { version: known.version + 1, members, accepted, removed: Arc::new(removed), forgotten };
        drop(known);
        self.2.send_replace(());
    }

    /// Receives a message whenever the list of members is replaced.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.2.subscribe()
    }

    /// Completes when `peer` is not a member.
    pub async fn removal_of(&self, peer: Peer) {
        let mut changes = self.changes();
        while self.names().contains_key(&peer) && changes.changed().await.is_ok() {}
    }

    /// Sets the certificate names of forgotten datacenters.
    pub fn forget(&self, forgotten: Vec<String>) {
        self.0.write().unwrap_or_else(PoisonError::into_inner).forgotten = Arc::new(forgotten);
    }

    /// A counter that increases when the list of members is replaced. It is never 0.
    pub fn version(&self) -> u64 {
        self.0.read().unwrap_or_else(PoisonError::into_inner).version
    }

    fn names(&self) -> Arc<Names> {
        Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner).members)
    }

    /// Checks that the request's certificate belongs to `peer`, the node that the request claims to come from. Fails
    /// for a node that is not a member.
    ///
    /// # Errors
    /// `OtherCertificate`.
    pub fn check(&self, shown: &PeerCertificates, peer: Peer) -> Result<(), CallerError> {
        let names = self.names();
        match (shown.leaf(), names.get(&peer)) {
            (Some(certificate), Some(name)) if names_any(certificate, [name]) => Ok(()),
            _ => Err(CallerError::OtherCertificate { datacenter: peer.datacenter, node: peer.node }),
        }
    }

    /// Whether a certificate, verified by the handshake, belongs to any member.
    pub fn include(&self, certificate: &CertificateDer<'_>) -> bool {
        let known = self.0.read().unwrap_or_else(PoisonError::into_inner);
        let (names, accepted) = (Arc::clone(&known.members), Arc::clone(&known.accepted));
        drop(known);
        if accepted.read().unwrap_or_else(PoisonError::into_inner).contains(certificate.as_ref()) {
            return true;
        }
        let is_member = names_any(certificate, names.values());
        if is_member {
            let mut accepted = accepted.write().unwrap_or_else(PoisonError::into_inner);
            if accepted.len() >= ACCEPTED_MAX {
                accepted.clear();
            }
            accepted.insert(certificate.to_vec());
        }
        is_member
    }

    /// Whether the certificate belongs to a node of this datacenter.
    pub(crate) fn is_of(&self, certificate: &CertificateDer<'_>, datacenter: DatacenterId) -> bool {
        let names = self.names();
        names_any(certificate, names.iter().filter(|(peer, _)| peer.datacenter == datacenter).map(|(_, name)| name))
    }

    /// Whether the certificate belongs to a forgotten datacenter.
    fn names_forgotten(&self, certificate: &CertificateDer<'_>) -> bool {
        let forgotten = Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner).forgotten);
        names_any(certificate, forgotten.iter())
    }

    /// Whether the certificate belongs to a removed node.
    fn names_removed(&self, certificate: &CertificateDer<'_>) -> bool {
        let removed = Arc::clone(&self.0.read().unwrap_or_else(PoisonError::into_inner).removed);
        names_any(certificate, removed.iter())
    }
}

pub(crate) fn names_any<'a>(certificate: &CertificateDer<'_>, names: impl IntoIterator<Item = &'a String>) -> bool {
    let Ok(parsed) = ParsedCertificate::try_from(certificate) else { return false };
    let is_named = |name: &String| {
        ServerName::try_from(name.as_str()).is_ok_and(|name| verify_server_name(&parsed, &name).is_ok())
    };
    names.into_iter().any(is_named)
}

/// Refuses a request to any service of the gRPC port unless its connection presented a member's certificate. An
/// introduction needs only one that was not removed.
#[derive(Debug, Clone)]
pub struct MembersOnly(pub(crate) Members);

/// Marks a request to the service `Introductions`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Introduces;

impl Interceptor for MembersOnly {
    fn call(&mut self, request: tonic::Request<()>) -> Result<tonic::Request<()>, tonic::Status> {
        let shown = PeerCertificates::of(&request);
        match shown.leaf() {
            Some(certificate) if self.0.include(certificate) => Ok(request),
            Some(certificate) if self.0.names_forgotten(certificate) => Err(CallerError::ForgottenDatacenter.into()),
            Some(certificate) if self.0.names_removed(certificate) => Err(CallerError::RemovedNode.into()),
            Some(_) if request.extensions().get::<Introduces>().is_some() => Ok(request),
            _ => Err(CallerError::NoMember.into()),
        }
    }
}

/// This node's identity for outgoing requests, and the check of incoming ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalNode {
    pub cluster: ClusterId,
    pub datacenter: DatacenterId,
    pub node: NodeId,
}

impl LocalNode {
    /// The `caller` field of a request from this node.
    pub fn caller(&self) -> Option<Caller> {
        Some(Caller {
            cluster: Bytes::copy_from_slice(&self.cluster.0),
            protocol_version: PROTOCOL_VERSION,
            datacenter: u32::from(self.datacenter.get()),
            node: self.node.0,
        })
    }

    /// Checks the `caller` field of a request to this node.
    ///
    /// # Errors
    /// `OtherCluster`, `Protocol`, or `Field` for a field that does not decode. In a service, the `?` operator converts
    /// the error into the right gRPC status.
    pub fn check(&self, caller: Option<&Caller>) -> Result<Peer, CallerError> {
        let caller = fields::required("caller", caller)?;
        let theirs = fields::cluster("caller.cluster", &caller.cluster)?;
        if theirs != self.cluster {
            return Err(CallerError::OtherCluster { ours: self.cluster, theirs });
        }
        if !(PROTOCOL_VERSION_MIN..=PROTOCOL_VERSION).contains(&caller.protocol_version) {
            return Err(CallerError::Protocol { theirs: caller.protocol_version });
        }
        let datacenter = fields::datacenter("caller.datacenter", caller.datacenter)?;
        Ok(Peer { datacenter, node: NodeId(caller.node) })
    }

    /// Like `check`, for requests that only a node of the same datacenter may make. Also checks that the recipient `to`
    /// is this node. A node whose disk was wiped rejoins under a new id, perhaps at its old address. Such a node must
    /// not accept requests that are meant for its old id.
    ///
    /// # Errors
    /// Those of `check`, `OtherDatacenter`, `OtherNode`.
    pub fn check_raft(&self, caller: Option<&Caller>, to: u32) -> Result<Peer, CallerError> {
        let peer = self.check(caller)?;
        if peer.datacenter != self.datacenter {
            return Err(CallerError::OtherDatacenter { ours: self.datacenter, theirs: peer.datacenter });
        }
        if to != self.node.0 {
            return Err(CallerError::OtherNode { ours: self.node, wanted: to });
        }
        Ok(peer)
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn local(cluster: u8, datacenter: u8, node: u32) -> LocalNode {
        LocalNode {
            cluster: ClusterId([cluster; 16]),
            datacenter: DatacenterId::new(datacenter).unwrap(),
            node: NodeId(node),
        }
    }

    fn code(result: Result<Peer, CallerError>) -> Code {
        tonic::Status::from(result.unwrap_err()).code()
    }

    #[test]
    fn callers_of_the_same_cluster_are_identified_by_node() {
        let peer = local(1, 2, 7).check(local(1, 3, 9).caller().as_ref()).unwrap();
        assert_eq!(peer, Peer { datacenter: DatacenterId::new(3).unwrap(), node: NodeId(9) });
    }

    #[test]
    fn another_cluster_or_protocol_is_a_failed_precondition() {
        let here = local(1, 2, 7);
        assert_eq!(code(here.check(local(2, 2, 7).caller().as_ref())), Code::FailedPrecondition);
        for protocol_version in [0, PROTOCOL_VERSION_MIN - 1, PROTOCOL_VERSION + 1, u32::MAX] {
            let caller = Caller { protocol_version, ..here.caller().unwrap() };
            assert_eq!(code(here.check(Some(&caller))), Code::FailedPrecondition, "{protocol_version}");
        }
    }

    #[test]
    fn undecodable_callers_are_an_invalid_argument() {
        let here = local(1, 2, 7);
        assert_eq!(code(here.check(None)), Code::InvalidArgument);
        let short = Caller { cluster: Bytes::from_static(&[1; 15]), ..here.caller().unwrap() };
        assert_eq!(code(here.check(Some(&short))), Code::InvalidArgument);
        for datacenter in [0, 255, 256 + 2] {
            let caller = Caller { datacenter, ..here.caller().unwrap() };
            assert_eq!(code(here.check(Some(&caller))), Code::InvalidArgument, "{datacenter}");
        }
    }

    #[test]
    fn raft_messages_are_accepted_only_within_the_datacenter_and_for_this_node() {
        let here = local(1, 2, 7);
        assert!(here.check_raft(local(1, 2, 8).caller().as_ref(), 7).is_ok());
        assert_eq!(code(here.check_raft(local(1, 2, 8).caller().as_ref(), 6)), Code::FailedPrecondition);
        assert_eq!(code(here.check_raft(local(1, 3, 8).caller().as_ref(), 7)), Code::FailedPrecondition);
    }
}
