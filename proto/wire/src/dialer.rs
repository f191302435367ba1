//! Connections to other nodes: over TCP, or over a simulated network in tests. `Dialer` makes both the gRPC connections
//! and the bulk connections, which carry the bytes of volumes. Injected faults therefore affect both kinds.
//!
//! For gRPC channels, this module adds TLS and a connect timeout. For other connections, the caller must add both. The
//! caller uses the same code for TCP and for the simulated network.

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tonic::transport::Channel;

use crate::channel::{ChannelError, LinkTimings, endpoint};
use crate::link_gate::LinkGate;
use crate::tls::Identity;

/// The byte stream of a connection.
pub trait Pipe: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Pipe for S {}

/// A connection over TCP or over the simulated network.
pub type BoxedPipe = Box<dyn Pipe>;

type Connecting = Pin<Box<dyn Future<Output = io::Result<BoxedPipe>> + Send>>;

/// Makes connections. The default is TCP with TCP_NODELAY.
#[derive(Clone, Default)]
pub struct Dialer(Option<Arc<dyn Fn(String) -> Connecting + Send + Sync>>);

impl Dialer {
    /// A dialer that makes its connections by calling `connect` with `HOST:PORT`.
    pub fn by<F>(connect: impl Fn(String) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = io::Result<BoxedPipe>> + Send + 'static,
    {
        Self(Some(Arc::new(move |address| Box::pin(connect(address)))))
    }

    /// Connects to `address` (`HOST:PORT`).
    ///
    /// # Errors
    /// The network's error.
    pub async fn connect(&self, address: &str) -> io::Result<BoxedPipe> {
        if let Some(connect) = &self.0 {
            return connect(address.to_owned()).await;
        }
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }

    /// Returns a dialer for connections to other datacenters. Its connections use the same network as `self`, but fail
    /// while `gate` is closed.
    #[must_use]
    pub fn gated(&self, gate: &LinkGate) -> Self {
        let (dialer, gate) = (self.clone(), gate.clone());
        Self::by(move |address| {
            let (dialer, gate) = (dialer.clone(), gate.clone());
            async move {
                gate.check()?;
                let pipe = dialer.connect(&address).await?;
                Ok(Box::new(gate.through(pipe)) as BoxedPipe)
            }
        })
    }

    /// Like `crate::channel`, but the channel connects through this dialer.
    ///
    /// # Errors
    /// As `crate::channel`.
    pub fn channel(
        &self,
        address: &str,
        identity: &Identity,
        server_name: &str,
        timings: &LinkTimings,
    ) -> Result<Channel, ChannelError> {
        let endpoint = endpoint(address, timings)?;
        let name = ServerName::try_from(server_name.to_owned())
            .map_err(|_| ChannelError::Name { server_name: server_name.to_owned() })?;
        let (dialer, identity, address) = (self.clone(), identity.clone(), address.to_owned());
        let connect_timeout = timings.connect_timeout;
        Ok(endpoint.connect_with_connector_lazy(tower::service_fn(move |_: http::Uri| {
            let (dialer, address, name) = (dialer.clone(), address.clone(), name.clone());
            let identity = identity.clone();
            let connect = async move {
                let pipe = dialer.connect(&address).await?;
                identity.connect_grpc(name, pipe).await
            };
            // This does not use tonic's connect timeout, which reports an unreachable peer as an unknown error.
            async move {
                let connected = tokio::time::timeout(connect_timeout, connect).await;
                connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map(TokioIo::new)
            }
        })))
    }
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Dialer(of a test)" } else { "Dialer" })
    }
}

/// A listening port, on TCP or on the simulated network.
pub trait Listener: Send + 'static {
    type Stream: Pipe;

    /// Accepts the next connection.
    fn accept(&self) -> impl Future<Output = io::Result<Self::Stream>> + Send;
}

impl Listener for TcpListener {
    type Stream = TcpStream;

    async fn accept(&self) -> io::Result<TcpStream> {
        let (stream, _) = TcpListener::accept(self).await?;
        // Ignore a failure, because the connection also works without TCP_NODELAY, only slower.
        let _ = stream.set_nodelay(true);
        Ok(stream)
    }
}
