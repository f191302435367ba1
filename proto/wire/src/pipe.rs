//! Connections and listening ports, on TCP or on a simulated network.

use std::io;

use meridian_env::net::{TcpListener, TcpStream};
use tokio::io::{AsyncRead, AsyncWrite};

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
        Ok(TcpListener::accept(self).await?.0)
    }
}
