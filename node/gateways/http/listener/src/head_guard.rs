//! Guards a connection's byte stream. If two parsers could disagree about where a request ends (a framing violation),
//! the request gets a 400 response and the connection is closed. A connection is also closed if its first request never
//! arrives, or if its client does not read the response.
//!
//! The 400 response comes from hyper. After a violation, the guard replaces the client's bytes with a line that no
//! parser accepts, and then reports the end of the stream.
//!
//! Invariants: after a violation, no further byte of the client reaches hyper.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use meridian_http_framing::Framing;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::slots::ClientSlot;
use crate::stall::Stall;

/// Passed to hyper after a violation. These bytes make hyper refuse the request, because no header name may contain
/// NUL.
const POISON: &[u8] = b"\r\n\0\r\n\r\n";

/// Wraps the stream `S`, checks the framing of its requests, and fails reads and writes that stall.
pub(crate) struct HeadGuard<S> {
    stream: S,
    framing: Framing,
    /// The part of `POISON` that hyper has not read yet; `None` until there is a violation.
    poison: Option<&'static [u8]>,
    /// The timeout for the head of the first request. hyper's own timer covers later requests, but does not run while
    /// hyper detects whether the connection uses HTTP/1 or HTTP/2.
    first_head: Option<Stall>,
    write_stall: Stall,
    /// The connection's slot in the pool that limits unauthenticated connections (see `slots`). The bytes of an
    /// incomplete request head count against the pool's byte limit.
    slot: Arc<ClientSlot>,
    held: usize,
}

impl<S> HeadGuard<S> {
    pub fn new(stream: S, slot: Arc<ClientSlot>, first_head_timeout: Duration, write_stall_timeout: Duration) -> Self {
        Self {
            slot,
            held: 0,
            stream,
            framing: Framing::new(),
            poison: None,
            first_head: Some(Stall::new(first_head_timeout)),
            write_stall: Stall::new(write_stall_timeout),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for HeadGuard<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if let Some(poison) = &mut this.poison {
            give(poison, buffer);
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        if Pin::new(&mut this.stream).poll_read(cx, buffer)?.is_pending() {
            let late = this.first_head.as_mut().is_some_and(|stall| stall.is_over(cx));
            return if late { Poll::Ready(Err(io::ErrorKind::TimedOut.into())) } else { Poll::Pending };
        }
        if let Err((intact, violation)) = this.framing.feed(&mut buffer.filled_mut()[before..]) {
            tracing::debug!(?violation, "refused a request's framing");
            buffer.set_filled(before + intact);
            give(this.poison.insert(POISON), buffer);
        }
        let unfinished = this.framing.unfinished_head();
        if unfinished != this.held {
            this.held = unfinished;
            // The result can be ignored: if the pool has evicted this connection, the listener closes it.
            this.slot.hold(unfinished);
        }
        if this.framing.heads() > 0 {
            this.first_head = None;
        }
        Poll::Ready(Ok(()))
    }
}

fn give(poison: &mut &'static [u8], buffer: &mut ReadBuf<'_>) {
    let (now, later) = poison.split_at(poison.len().min(buffer.remaining()));
    buffer.put_slice(now);
    *poison = later;
}

impl<S: AsyncWrite + Unpin> AsyncWrite for HeadGuard<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        let written = Pin::new(&mut this.stream).poll_write(cx, bytes);
        this.write_stall.watch(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        let written = Pin::new(&mut this.stream).poll_write_vectored(cx, slices);
        this.write_stall.watch(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let flushed = Pin::new(&mut this.stream).poll_flush(cx);
        this.write_stall.watch(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        let shut = Pin::new(&mut this.stream).poll_shutdown(cx);
        this.write_stall.watch(cx, shut)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slots::ClientSlots;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    const LONG: Duration = Duration::from_secs(3600);
    const GET: &[u8] = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n";

    fn guard<S>(stream: S, first_head_timeout: Duration, write_stall_timeout: Duration) -> HeadGuard<S> {
        let (slot, _) = ClientSlots::of_requests().enter().unwrap();
        HeadGuard::new(stream, Arc::new(slot), first_head_timeout, write_stall_timeout)
    }

    async fn through(bytes: &[u8], read_size: usize) -> Vec<u8> {
        let (mut client, server) = tokio::io::duplex(1 << 16);
        client.write_all(bytes).await.unwrap();
        drop(client);
        let mut guard = guard(server, LONG, LONG);
        let mut seen = Vec::new();
        loop {
            let mut piece = vec![0; read_size];
            match guard.read(&mut piece).await.unwrap() {
                0 => return seen,
                size => seen.extend_from_slice(&piece[..size]),
            }
        }
    }

    #[tokio::test]
    async fn plain_requests_pass_unchanged() {
        let two = [GET, GET].concat();
        for size in [1, 7, 4096] {
            assert_eq!(through(&two, size).await, two);
        }
    }

    #[tokio::test]
    async fn input_after_a_framing_violation_is_replaced() {
        let smuggled = b"PUT / HTTP/1.1\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\nGET /secret";
        for size in [1, 7, 4096] {
            let seen = through(smuggled, size).await;
            assert!(seen.ends_with(POISON), "{seen:?}");
            assert!(!seen.windows(6).any(|window| window == b"secret"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn connections_without_a_first_request_time_out() {
        let (mut client, server) = tokio::io::duplex(64);
        client.write_all(b"P").await.unwrap();
        let mut guard = guard(server, Duration::from_secs(5), LONG);
        let mut piece = [0; 64];
        assert_eq!(guard.read(&mut piece).await.unwrap(), 1);
        assert_eq!(guard.read(&mut piece).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(start_paused = true)]
    async fn writes_time_out_for_a_stalled_reader_but_not_for_a_slow_reader() {
        let (mut client, server) = tokio::io::duplex(8);
        let mut guard = guard(server, LONG, Duration::from_secs(5));
        let slow = tokio::spawn(async move {
            let mut seen = 0;
            while seen < 64 {
                tokio::time::sleep(Duration::from_secs(3)).await;
                seen += client.read(&mut [0; 8]).await.unwrap();
            }
            client
        });
        guard.write_all(&[0; 64]).await.unwrap();
        let _open = slow.await.unwrap();
        guard.write_all(&[0; 8]).await.unwrap();
        assert_eq!(guard.write_all(&[0; 64]).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
