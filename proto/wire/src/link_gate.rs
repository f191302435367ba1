//! A gate that disconnects a datacenter from all other datacenters during a drill (`meridian drill`). When the gate
//! closes, a node ends all its connections with nodes of other datacenters. It neither makes nor accepts such
//! connections until the gate opens again. Client connections and connections within the datacenter are not affected.
//!
//! Invariant: once `close` has returned, only bytes that were already written to a connection can pass.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use meridian_types::DatacenterId;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tonic::transport::server::Connected;

/// The error message for connections that the gate refuses or breaks. The status screen shows it too.
const CLOSED: &str = "the links of this datacenter are closed for a drill";

/// A switch that closes all of a node's connections to other datacenters. Everything that makes or accepts such
/// connections shares one gate.
#[derive(Clone)]
pub struct LinkGate(Arc<State>);

struct State {
    /// This node's datacenter, set while the gate is closed.
    closed_for: watch::Sender<Option<DatacenterId>>,
    /// Whether the gate is closed. This flag duplicates `closed_for`, and connections check it on each read and write.
    is_closed: AtomicBool,
}

impl Default for LinkGate {
    fn default() -> Self {
        Self(Arc::new(State { closed_for: watch::Sender::new(None), is_closed: AtomicBool::new(false) }))
    }
}

impl fmt::Debug for LinkGate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_closed() { "LinkGate(closed)" } else { "LinkGate(open)" })
    }
}

impl LinkGate {
    /// Closes all links to other datacenters. `own` is the datacenter of this node.
    pub fn close(&self, own: DatacenterId) {
        self.0.is_closed.store(true, Ordering::SeqCst);
        self.0.closed_for.send_replace(Some(own));
    }

    pub fn open(&self) {
        self.0.closed_for.send_replace(None);
        self.0.is_closed.store(false, Ordering::SeqCst);
    }

    pub fn is_closed(&self) -> bool {
        self.0.is_closed.load(Ordering::SeqCst)
    }

    /// Waits until the gate is closed, and then returns the id of this node's datacenter.
    pub(crate) async fn closed(self) -> DatacenterId {
        let mut state = self.0.closed_for.subscribe();
        match state.wait_for(Option::is_some).await.map(|state| *state) {
            Ok(Some(own)) => own,
            // This arm is never reached, because `self` keeps the sender alive.
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }

    /// # Errors
    /// `ConnectionRefused` while the gate is closed.
    pub(crate) fn check(&self) -> io::Result<()> {
        if self.is_closed() { Err(io::Error::new(io::ErrorKind::ConnectionRefused, CLOSED)) } else { Ok(()) }
    }

    /// Wraps a connection to another datacenter, so that the connection breaks when the gate closes.
    pub(crate) fn through<S>(&self, stream: S) -> GatedStream<S> {
        let gate = self.clone();
        let closed = async move {
            gate.closed().await;
        };
        self.until(stream, closed)
    }

    /// Wraps a connection, so that it breaks when `cut` completes. That may happen only while the gate is closed.
    pub(crate) fn until<S>(&self, stream: S, cut: impl Future<Output = ()> + Send + 'static) -> GatedStream<S> {
        GatedStream { stream, gate: self.clone(), cut: Some(Box::pin(cut)) }
    }
}

/// A connection that breaks when the future `cut` completes. That future is polled in two cases only: while the gate is
/// closed, and when an operation is about to wait for the peer. Every other read and write costs only one check of a
/// flag.
pub struct GatedStream<S> {
    stream: S,
    gate: LinkGate,
    /// `None` once the connection is broken.
    cut: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl<S> GatedStream<S> {
    /// Performs one operation of the stream, unless the connection is broken.
    fn operate<T>(
        &mut self,
        context: &mut Context<'_>,
        operation: impl FnOnce(&mut S, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if self.cut.is_none() || self.gate.is_closed() {
            self.check(context)?;
        }
        let outcome = operation(&mut self.stream, context);
        if outcome.is_pending() {
            // Poll `cut` before waiting, so that closing the gate wakes this task.
            self.check(context)?;
        }
        outcome
    }

    fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        if self.cut.as_mut().is_some_and(|cut| cut.as_mut().poll(context).is_ready()) {
            self.cut = None;
        }
        if self.cut.is_none() { Err(io::Error::new(io::ErrorKind::ConnectionReset, CLOSED)) } else { Ok(()) }
    }
}

impl<S: Connected> Connected for GatedStream<S> {
    type ConnectInfo = S::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.stream.connect_info()
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for GatedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.operate(context, |stream, context| Pin::new(stream).poll_read(context, buffer))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for GatedStream<S> {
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

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::{BoxedPipe, Dialer};

    #[tokio::test]
    async fn closing_the_gate_breaks_waiting_connections_and_refuses_new_ones() {
        let own = DatacenterId::new(1).unwrap();
        let (gate, far_ends) = (LinkGate::default(), Arc::new(std::sync::Mutex::new(Vec::new())));
        let kept = Arc::clone(&far_ends);
        let dialer = Dialer::by(move |_| {
            let (near, far) = tokio::io::duplex(64);
            kept.lock().unwrap().push(far);
            async move { Ok(Box::new(near) as BoxedPipe) }
        });
        let dialer = dialer.gated(&gate);
        let mut pipe = dialer.connect("there").await.unwrap();
        pipe.write_all(b"before").await.unwrap();
        let waiting = tokio::spawn(async move { pipe.read_u8().await });
        tokio::task::yield_now().await;
        gate.close(own);
        assert_eq!(waiting.await.unwrap().unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        let refused = dialer.connect("there").await.map(drop).unwrap_err();
        assert!(refused.kind() == io::ErrorKind::ConnectionRefused && refused.to_string().contains("drill"));
        gate.open();
        assert!(dialer.connect("there").await.is_ok());
        assert_eq!(far_ends.lock().unwrap().len(), 2);
    }
}
