//! Ends an accepted connection when its peer is no longer trusted, is no longer a member, or is cut off by a drill.

use std::io;

use rustls::pki_types::CertificateDer;
use tokio_rustls::server::TlsStream;
use tonic::codegen::tokio_stream::{Stream, StreamExt};

use crate::caller::Members;
use crate::link_gate::GatedStream;
use crate::tls::Identity;
use crate::trusted_stream::{TrustedStream, chain_of};

impl Members {
    /// Wraps an accepted connection. It breaks when `identity` no longer trusts the peer's certificate, and when the
    /// peer ceases to be a member. A connection from another datacenter also breaks when the gate closes.
    pub fn admit<IO>(&self, stream: TlsStream<IO>, identity: &Identity) -> Admitted<IO> {
        let chain = chain_of(stream.get_ref().1);
        let (members, certificate) = (self.clone(), chain.first().cloned());
        let cut = async move { members.cut_off(certificate).await };
        let changes = vec![identity.changes(), self.changes()];
        let (members, identity, mut was_member) = (self.clone(), identity.clone(), false);
        // A peer that connects after its removal stays connected. Each of its requests is refused with the reason.
        let stream = TrustedStream::new(stream, changes, move || {
            let is_member = chain.first().is_some_and(|leaf| members.include(leaf));
            was_member |= is_member;
            is_member == was_member && identity.trusts(&chain)
        });
        self.gate().until(stream, cut)
    }

    /// If the certificate belongs to a node of this datacenter, this future never completes. Otherwise it completes
    /// when the gate closes.
    async fn cut_off(&self, certificate: Option<CertificateDer<'static>>) {
        let own = self.gate().clone().closed().await;
        if certificate.is_some_and(|certificate| self.is_of(&certificate, own)) {
            std::future::pending::<()>().await;
        }
    }
}

/// A connection that a node has accepted from another node.
pub type Admitted<IO> = GatedStream<TrustedStream<TlsStream<IO>>>;

/// Wraps the connections of the gRPC port, as `Members::admit` describes.
pub fn gated<S, IO>(
    secured: S,
    members: &Members,
    identity: &Identity,
) -> impl Stream<Item = io::Result<Admitted<IO>>> + use<S, IO>
where
    S: Stream<Item = io::Result<TlsStream<IO>>>,
{
    let (members, identity) = (members.clone(), identity.clone());
    secured.map(move |accepted| accepted.map(|stream| members.admit(stream, &identity)))
}
