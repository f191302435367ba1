//! Connections and listening ports, on TCP or on a simulated network.

use std::io;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

/// The byte stream of a connection.
pub trait Pipe: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin + 'static> Pipe for S {}

/// A connection over TCP or over the simulated network.
pub type BoxedPipe = Box<dyn Pipe>;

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
