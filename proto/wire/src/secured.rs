//! Mutual TLS for the connections of the gRPC port. The TLS support of tonic keeps using the certificate that it was
//! started with. With this module, each new connection uses the node's current certificate, so the certificate can be
//! renewed while the port is open.
//!
//! Invariants: a handshake ends within `HANDSHAKE_TIMEOUT` and never delays another handshake; a connection is served
//! only if the client has a certificate that the cluster's CA has signed.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tonic::codegen::tokio_stream::Stream;

use crate::handshakes::Handshakes;
use crate::tls::Identity;

/// Performs the TLS handshake on each connection of `incoming`, and yields the connections whose client has presented a
/// valid certificate.
pub fn secured<S, IO>(incoming: S, identity: &Identity) -> Secured<S, IO>
where
    S: Stream<Item = io::Result<IO>>,
{
    Secured {
        incoming: Box::pin(incoming),
        identity: identity.clone(),
        handshakes: JoinSet::new(),
        limit: Handshakes::default(),
    }
}

/// A stream of connections whose mutual TLS handshake has succeeded.
pub struct Secured<S, IO> {
    incoming: Pin<Box<S>>,
    identity: Identity,
    /// The handshakes in progress.
    handshakes: JoinSet<Option<TlsStream<IO>>>,
    limit: Handshakes,
}

impl<S, IO> Stream for Secured<S, IO>
where
    S: Stream<Item = io::Result<IO>>,
    IO: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    type Item = io::Result<TlsStream<IO>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            match self.handshakes.poll_join_next(context) {
                Poll::Ready(Some(Ok(Some(stream)))) => return Poll::Ready(Some(Ok(stream))),
                // A handshake failed or timed out. Drop that connection and keep serving.
                Poll::Ready(Some(_)) => continue,
                Poll::Ready(None) | Poll::Pending => {}
            }
            match ready!(self.incoming.as_mut().poll_next(context)) {
                Some(Ok(stream)) => {
                    let acceptor = TlsAcceptor::from(self.identity.grpc_server());
                    let handshake = self.limit.begin(acceptor.accept(stream));
                    self.handshakes.spawn(async move { handshake.await.ok() });
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
    }
}
