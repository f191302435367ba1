//! Makes the TCP connections of `HttpClient`, on the real network or on a simulated one.

use std::error::Error;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::Uri;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use meridian_env::net::TcpStream;
use meridian_env::simulation::is_simulated;
use tower::Service;

#[derive(Clone)]
pub(crate) struct Connector {
    /// Resolves names, and tries IPv6 and IPv4 in parallel.
    real: HttpConnector,
    timeout: Duration,
}

impl Connector {
    pub(crate) fn new(timeout: Option<Duration>) -> Self {
        let mut real = HttpConnector::new();
        // Accept `https` URLs too, because the TLS connector wraps this one.
        real.enforce_http(false);
        real.set_connect_timeout(timeout);
        Self { real, timeout: timeout.unwrap_or(Duration::MAX) }
    }
}

impl Service<Uri> for Connector {
    type Response = Socket;
    type Error = Box<dyn Error + Send + Sync>;
    type Future = BoxFuture<'static, Result<Socket, Self::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.real.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let Self { mut real, timeout } = self.clone();
        Box::pin(async move {
            let stream = match uri.authority().filter(|_| is_simulated()) {
                Some(address) => tokio::time::timeout(timeout, TcpStream::connect(address.as_str())).await??,
                None => real.call(uri).await?.into_inner().into(),
            };
            Ok(Socket(TokioIo::new(stream)))
        })
    }
}

/// A `TcpStream` with the traits of hyper.
pub(crate) struct Socket(TokioIo<TcpStream>);

impl Connection for Socket {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl Read for Socket {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, into)
    }
}

impl Write for Socket {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
