//! Connections to other nodes: over TCP, or over a simulated network in tests. `Dialer` makes both the gRPC connections
//! and the bulk connections, which carry the bytes of volumes. Injected faults therefore affect both kinds.
//!
//! For gRPC channels, `channel` adds TLS and a connect timeout. For other connections, the caller must add both. The
//! caller uses the same code for TCP and for the simulated network.

use std::fmt;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use meridian_env::net::TcpStream;

use crate::link_gate::LinkGate;
use crate::pipe::BoxedPipe;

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
        Ok(Box::new(TcpStream::connect(address).await?))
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
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Dialer(of a test)" } else { "Dialer" })
    }
}
