//! The sockets through which a simulated process uses the network.

use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use meridian_env::simulation::{Acceptor, Datagrams, Stream};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::HostId;
use crate::network::{EndId, Network, Port, Segment};

/// A writer waits while the other end has not read this many bytes.
const WINDOW_BYTES: usize = 256 << 10;

pub(crate) type SharedNetwork = Arc<Mutex<Network>>;

pub(crate) struct Connection {
    network: SharedNetwork,
    id: EndId,
}

impl Connection {
    pub async fn open(network: SharedNetwork, host: HostId, address: String) -> io::Result<Box<dyn Stream>> {
        let port = address.parse::<SocketAddr>().map_err(io::Error::other)?.port();
        let id = network.lock().open(host, port);
        let connection = Self { network, id };
        let accepted = poll_fn(|context| match connection.network.lock().ends.get_mut(&id) {
            Some(end) if end.is_accepted => Poll::Ready(Ok(())),
            Some(end) if !end.is_reset => {
                end.reader = Some(context.waker().clone());
                Poll::Pending
            }
            _ => Poll::Ready(Err(ErrorKind::ConnectionRefused)),
        });
        accepted.await?;
        Ok(Box::new(connection))
    }
}

impl Stream for Connection {}

impl AsyncRead for Connection {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let network = &mut *self.network.lock();
        let end = network.ends.get_mut(&self.id).ok_or(ErrorKind::ConnectionReset)?;
        if end.received.is_empty() && !end.is_at_end {
            end.reader = Some(context.waker().clone());
            return if end.is_reset { Poll::Ready(Err(ErrorKind::ConnectionReset.into())) } else { Poll::Pending };
        }
        while let Some(bytes) = end.received.front_mut().filter(|_| buffer.remaining() > 0) {
            let piece = bytes.split_to(bytes.len().min(buffer.remaining()));
            buffer.put_slice(&piece);
            end.unread_bytes -= piece.len();
            end.received.pop_front_if(|rest| rest.is_empty());
        }
        let other = network.ends.get_mut(&(self.id ^ 1)).expect("ends exist in pairs");
        if let Some(writer) = other.writer.take() {
            writer.wake();
            network.woken.push(other.host);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut network = self.network.lock();
        let host = network.ends.get(&self.id).filter(|end| !end.is_reset).ok_or(ErrorKind::BrokenPipe)?.host;
        if network.ends[&(self.id ^ 1)].unread_bytes >= WINDOW_BYTES || network.has_crashed(host) {
            network.ends.get_mut(&self.id).expect("it was just found").writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        let mut bytes = Vec::new();
        for piece in pieces {
            bytes.extend_from_slice(&piece[..piece.len().min(WINDOW_BYTES - bytes.len())]);
        }
        let length = bytes.len();
        if length > 0 {
            network.send(self.id, Segment::Data(bytes.into()));
        }
        Poll::Ready(Ok(length))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.network.lock().send(self.id, Segment::Close);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.network.lock().close(self.id);
    }
}

/// A port for connections or for datagrams.
pub(crate) struct BoundPort {
    network: SharedNetwork,
    number: u16,
}

impl BoundPort {
    pub fn bind(shared: &SharedNetwork, host: HostId, number: u16) -> io::Result<Self> {
        let mut network = shared.lock();
        if network.ports.contains_key(&number) {
            return Err(ErrorKind::AddrInUse.into());
        }
        network.owners.insert(number, host);
        network.ports.insert(number, Port::default());
        Ok(Self { network: Arc::clone(shared), number })
    }

    fn poll<T>(&self, context: &Context<'_>, take: impl FnOnce(&mut Port) -> Option<T>) -> Poll<T> {
        let mut network = self.network.lock();
        let Some(port) = network.ports.get_mut(&self.number) else { return Poll::Pending };
        port.waiter = Some(context.waker().clone());
        take(port).map_or(Poll::Pending, Poll::Ready)
    }
}

impl Acceptor for BoundPort {
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<(Box<dyn Stream>, SocketAddr)>> {
        self.poll(context, |port| port.connections.pop_front()).map(|id| {
            let connection: Box<dyn Stream> = Box::new(Connection { network: Arc::clone(&self.network), id });
            Ok((connection, (Ipv4Addr::LOCALHOST, id as u16).into()))
        })
    }
}

impl Datagrams for BoundPort {
    fn send_to(&self, datagram: &[u8], to: SocketAddr) {
        self.network.lock().send_datagram(self.number, to.port(), datagram);
    }

    fn poll_receive(&self, context: &mut Context<'_>) -> Poll<(Vec<u8>, SocketAddr)> {
        let received = self.poll(context, |port| port.datagrams.pop_front());
        received.map(|(bytes, from)| (bytes, (Ipv4Addr::LOCALHOST, from).into()))
    }
}

impl Drop for BoundPort {
    fn drop(&mut self) {
        let mut network = self.network.lock();
        for id in network.ports.remove(&self.number).unwrap_or_default().connections {
            network.close(id);
        }
    }
}
