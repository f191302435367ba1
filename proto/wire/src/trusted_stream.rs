//! Connections between nodes that break when the peer's certificate is no longer trusted (`replaced-is-revoked`).
//!
//! A TLS handshake checks a certificate only once, and a resumed session does not check it at all. So the certificate
//! is checked again before the first byte, and whenever the trusted CAs, the revocations or the members change.
//!
//! Invariant: after such a change, no byte is read from or written to a peer that the change has locked out.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tonic::transport::server::Connected;

/// The error of a connection whose peer is not trusted.
#[derive(Debug, thiserror::Error)]
#[error("its certificate is no longer accepted")]
pub struct Untrusted;

impl Untrusted {
    /// Whether `error` has this cause.
    pub fn has_caused(error: &(dyn std::error::Error + 'static)) -> bool {
        let causes = std::iter::successors(Some(error), |error| (*error).source());
        causes.filter_map(|cause| cause.downcast_ref::<io::Error>()?.get_ref()).any(|inner| inner.is::<Self>())
    }
}

type Waiting = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A connection that fails with `PermissionDenied` from the moment at which its peer is no longer trusted. While
/// nothing changes, a read or write costs one check of a counter for each source of changes.
pub struct TrustedStream<S> {
    stream: S,
    is_trusted: Box<dyn FnMut() -> bool + Send>,
    /// For each source of changes: its receiver, and a future that wakes the task at each change and never completes.
    changes: Vec<(watch::Receiver<()>, Waiting)>,
    is_broken: bool,
}

impl<S> TrustedStream<S> {
    /// Calls `is_trusted` now, and again after each message of `changes`.
    pub(crate) fn new(
        stream: S,
        changes: Vec<watch::Receiver<()>>,
        mut is_trusted: impl FnMut() -> bool + Send + 'static,
    ) -> Self {
        let with_waiting = |receiver: watch::Receiver<()>| {
            let mut waking = receiver.clone();
            let waiting: Waiting = Box::pin(async move {
                while waking.changed().await.is_ok() {}
                std::future::pending::<()>().await;
            });
            (receiver, waiting)
        };
        let changes = changes.into_iter().map(with_waiting).collect();
        let is_broken = !is_trusted();
        Self { stream, is_trusted: Box::new(is_trusted), changes, is_broken }
    }

    pub(crate) fn check(&mut self) -> io::Result<()> {
        for (receiver, _) in &mut self.changes {
            if receiver.has_changed().unwrap_or(false) {
                receiver.mark_unchanged();
                self.is_broken = self.is_broken || !(self.is_trusted)();
            }
        }
        if self.is_broken { Err(io::Error::new(io::ErrorKind::PermissionDenied, Untrusted)) } else { Ok(()) }
    }

    fn operate<T>(
        &mut self,
        context: &mut Context<'_>,
        operation: impl FnOnce(&mut S, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        self.check()?;
        let outcome = operation(&mut self.stream, context);
        if outcome.is_pending() {
            for (_, waiting) in &mut self.changes {
                let _ = waiting.as_mut().poll(context);
            }
            // A change since the first check would not wake this task.
            self.check()?;
        }
        outcome
    }
}

/// The certificates that the peer of a connection has presented, its own first.
pub(crate) fn chain_of(connection: &rustls::CommonState) -> Vec<CertificateDer<'static>> {
    let chain = connection.peer_certificates().unwrap_or_default();
    chain.iter().map(|certificate| certificate.clone().into_owned()).collect()
}

impl<S: Connected> Connected for TrustedStream<S> {
    type ConnectInfo = S::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.stream.connect_info()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TrustedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.operate(context, |stream, context| Pin::new(stream).poll_read(context, buffer))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TrustedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.operate(context, |stream, context| Pin::new(stream).poll_write(context, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.operate(context, |stream, context| Pin::new(stream).poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.operate(context, |stream, context| Pin::new(stream).poll_shutdown(context))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.operate(context, |stream, context| Pin::new(stream).poll_write_vectored(context, buffers))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
