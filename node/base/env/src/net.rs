//! TCP and UDP sockets: those of the operating system, or those of a simulated machine. The methods behave like
//! tokio's methods of the same names, and return the errors of the network.
//!
//! Invariant: connections that are made or accepted here have TCP_NODELAY, because heads and bodies of messages are
//! written separately.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::{fmt, io};

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::simulation::{self, Acceptor, Datagrams, Stream};

enum Socket<Real, Simulated> {
    Real(Real),
    Simulated(Simulated),
}

impl<Real: fmt::Debug, Simulated> fmt::Debug for Socket<Real, Simulated> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Real(socket) => socket.fmt(formatter),
            Self::Simulated(_) => formatter.write_str("simulated"),
        }
    }
}

/// A connection.
#[derive(Debug)]
pub struct TcpStream(Socket<tokio::net::TcpStream, Box<dyn Stream>>);

impl TcpStream {
    /// Connects to `address` (`HOST:PORT`).
    pub async fn connect(address: &str) -> io::Result<Self> {
        let simulated = simulation::current().map(|machine| machine.connect(address));
        match simulated {
            Some(connecting) => Ok(Self(Socket::Simulated(connecting.await?))),
            None => Ok(tokio::net::TcpStream::connect(address).await?.into()),
        }
    }

    /// Writes as many bytes as fit into the socket's buffer, without waiting.
    pub fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.0 {
            Socket::Real(stream) => stream.try_write(bytes),
            Socket::Simulated(stream) => {
                match Pin::new(stream).poll_write(&mut Context::from_waker(Waker::noop()), bytes) {
                    Poll::Ready(written) => written,
                    Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
                }
            }
        }
    }

    /// Limits the bytes that the kernel has accepted and not sent yet (TCP_NOTSENT_LOWAT).
    pub fn limit_unsent(&self, bytes: u32) -> io::Result<()> {
        match &self.0 {
            Socket::Real(stream) => SockRef::from(stream).set_tcp_notsent_lowat(bytes),
            Socket::Simulated(_) => Ok(()),
        }
    }

    fn stream(self: Pin<&mut Self>) -> Pin<&mut dyn Stream> {
        match &mut self.get_mut().0 {
            Socket::Real(stream) => Pin::new(stream),
            Socket::Simulated(stream) => Pin::new(&mut **stream),
        }
    }
}

impl Stream for tokio::net::TcpStream {}

impl From<tokio::net::TcpStream> for TcpStream {
    fn from(stream: tokio::net::TcpStream) -> Self {
        // After a failure the connection still works, only slower.
        let _ = stream.set_nodelay(true);
        Self(Socket::Real(stream))
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_read(context, buffer)
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.stream().poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream().poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_shutdown(context)
    }
}

/// A listening port.
#[derive(Debug)]
pub struct TcpListener(Socket<tokio::net::TcpListener, Box<dyn Acceptor>>);

impl TcpListener {
    pub async fn bind(address: SocketAddr) -> io::Result<Self> {
        let simulated = simulation::current().map(|machine| machine.listen(address));
        match simulated {
            Some(acceptor) => Ok(Self(Socket::Simulated(acceptor?))),
            None => Ok(tokio::net::TcpListener::bind(address).await?.into()),
        }
    }

    pub fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(TcpStream, SocketAddr)>> {
        match &self.0 {
            Socket::Real(listener) => listener.poll_accept(context).map_ok(|(stream, from)| (stream.into(), from)),
            Socket::Simulated(acceptor) => {
                acceptor.poll_accept(context).map_ok(|(stream, from)| (TcpStream(Socket::Simulated(stream)), from))
            }
        }
    }

    /// Only one task may wait here at a time.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        poll_fn(|context| self.poll_accept(context)).await
    }
}

impl From<tokio::net::TcpListener> for TcpListener {
    fn from(listener: tokio::net::TcpListener) -> Self {
        Self(Socket::Real(listener))
    }
}

/// A socket for datagrams.
#[derive(Debug)]
pub struct UdpSocket(Socket<tokio::net::UdpSocket, (Box<dyn Datagrams>, SocketAddr)>);

impl UdpSocket {
    pub async fn bind(address: SocketAddr) -> io::Result<Self> {
        let simulated = simulation::current().map(|machine| machine.bind_datagrams(address));
        Ok(Self(match simulated {
            Some(socket) => Socket::Simulated((socket?, address)),
            None => Socket::Real(tokio::net::UdpSocket::bind(address).await?),
        }))
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.0 {
            Socket::Real(socket) => socket.local_addr(),
            Socket::Simulated((_, address)) => Ok(*address),
        }
    }

    pub async fn send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<usize> {
        match &self.0 {
            Socket::Real(socket) => socket.send_to(datagram, to).await,
            Socket::Simulated((socket, _)) => {
                socket.send_to(datagram, to);
                Ok(datagram.len())
            }
        }
    }

    /// A datagram that is longer than `buffer` is truncated.
    pub async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        match &self.0 {
            Socket::Real(socket) => socket.recv_from(buffer).await,
            Socket::Simulated((socket, _)) => {
                let (datagram, from) = poll_fn(|context| socket.poll_receive(context)).await;
                let length = datagram.len().min(buffer.len());
                buffer[..length].copy_from_slice(&datagram[..length]);
                Ok((length, from))
            }
        }
    }
}
