//! Closes a connection whose client may still be sending, so that the client can read its response.
//!
//! A server that refuses a request early sends its response and closes the connection. If more of the client's bytes
//! arrive after that, the server's kernel resets the connection. The client's kernel then discards the response that it
//! had received, and the client sees a broken pipe. To avoid this, the server first closes only its sending half. It
//! then reads and discards the remaining input for a while (RFC 9112 §9.6).
//!
//! This delayed close is called lingering. It happens only if the request handler has reported through `UnreadBody`
//! that it left a body unread.
//!
//! Invariants: whatever the client does, the connection ends when `LINGER_TIME_MAX` has passed or `LINGER_SIZE_MAX`
//! bytes have been read; nothing that is read is kept; a connection without an unread body ends at once.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

/// How long a connection is kept for a client that continues to send or does not close.
pub const LINGER_TIME_MAX: Duration = Duration::from_secs(10);
/// The maximum number of bytes that are discarded. This is more than any client sends before it reads the response.
pub const LINGER_SIZE_MAX: u64 = 64 << 20;
/// The number of bytes read at once.
const PIECE_SIZE: usize = 16 << 10;
/// The number of pieces read before the task yields to others.
const PIECES_PER_TURN: u32 = 16;

/// Whether the client of a connection may still be sending a body that will not be read.
#[derive(Debug, Clone, Default)]
pub struct UnreadBody(Arc<AtomicBool>);

impl UnreadBody {
    /// Records that the current response leaves the request's body unread. The connection ends after this response.
    pub fn set(&self) {
        self.0.store(true, Ordering::Release);
    }

    fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// Wraps the stream `S`, and delays its close if a body was left unread.
#[derive(Debug)]
pub struct Linger<S> {
    stream: S,
    unread_body: UnreadBody,
    end: End,
}

#[derive(Debug)]
enum End {
    NotYet,
    /// The sending half is closed. Input is discarded until the timer `until` fires or `left` more bytes were read.
    Draining {
        until: Pin<Box<Sleep>>,
        left: u64,
    },
    Done,
}

impl<S> Linger<S> {
    /// `unread_body` reports whether a body was left unread.
    pub fn new(stream: S, unread_body: UnreadBody) -> Self {
        Self { stream, unread_body, end: End::NotYet }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Linger<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Linger<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if matches!(this.end, End::NotYet) {
            ready!(Pin::new(&mut this.stream).poll_shutdown(cx))?;
            let until = Box::pin(tokio::time::sleep(LINGER_TIME_MAX));
            this.end =
                if this.unread_body.is_set() { End::Draining { until, left: LINGER_SIZE_MAX } } else { End::Done };
        }
        if let End::Draining { until, left } = &mut this.end {
            ready!(drain(&mut this.stream, until.as_mut(), left, cx));
            this.end = End::Done;
        }
        Poll::Ready(Ok(()))
    }
}

/// Ready when the client has closed, or when the time limit or the byte limit is reached.
fn drain<S: AsyncRead + Unpin>(
    stream: &mut S,
    until: Pin<&mut Sleep>,
    left: &mut u64,
    cx: &mut Context<'_>,
) -> Poll<()> {
    if until.poll(cx).is_ready() {
        return Poll::Ready(());
    }
    let mut piece = [std::mem::MaybeUninit::uninit(); PIECE_SIZE];
    for _ in 0..PIECES_PER_TURN {
        let mut buffer = ReadBuf::uninit(&mut piece);
        match ready!(Pin::new(&mut *stream).poll_read(cx, &mut buffer)) {
            Ok(()) if !buffer.filled().is_empty() => *left = left.saturating_sub(buffer.filled().len() as u64),
            Ok(()) | Err(_) => return Poll::Ready(()), // closed or disconnected
        }
        if *left == 0 {
            return Poll::Ready(());
        }
    }
    cx.waker().wake_by_ref();
    Poll::Pending
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::time::Instant;

    use super::*;

    /// Runs a client that sends `size` bytes and then reads its response. Returns the response, and how long the server
    /// took to close.
    async fn exchange(size: usize, unread_body: bool, closes: bool) -> (io::Result<Vec<u8>>, Duration) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let client = tokio::spawn(async move {
            let mut stream = TcpStream::connect(address).await?;
            stream.write_all(&vec![0; size]).await?;
            let mut response = Vec::new();
            stream.read_to_end(&mut response).await?;
            if !closes {
                std::future::pending::<()>().await;
            }
            Ok(response)
        });
        let (stream, _) = listener.accept().await.unwrap();
        let flag = UnreadBody::default();
        let mut stream = Linger::new(stream, flag.clone());
        let mut head = [0; 1];
        stream.read_exact(&mut head).await.unwrap();
        if unread_body {
            flag.set();
        }
        stream.write_all(b"refused").await.unwrap();
        let started = Instant::now();
        stream.shutdown().await.unwrap();
        drop(stream);
        let took = started.elapsed();
        let response = if closes { client.await.unwrap() } else { Ok(Vec::new()) };
        (response, took)
    }

    #[tokio::test]
    async fn clients_that_keep_sending_can_still_read_the_response() {
        let (response, _) = exchange(32 << 20, true, true).await;
        assert_eq!(response.unwrap(), b"refused");
    }

    #[tokio::test]
    async fn without_lingering_a_client_that_keeps_sending_loses_the_response() {
        let (response, _) = exchange(32 << 20, false, true).await;
        assert!(response.is_err(), "the response arrived even without lingering");
    }

    #[tokio::test]
    async fn lingering_ends_after_too_many_bytes() {
        let (response, took) = exchange(LINGER_SIZE_MAX as usize + (32 << 20), true, true).await;
        assert!(response.is_err() && took < LINGER_TIME_MAX, "{response:?} after {took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn lingering_ends_at_its_deadline_and_is_skipped_without_an_unread_body() {
        let (client, server) = tokio::io::duplex(64);
        let unread_body = UnreadBody::default();
        let mut waiting = Linger::new(server, unread_body.clone());
        unread_body.set();
        let started = Instant::now();
        waiting.shutdown().await.unwrap();
        assert_eq!(started.elapsed(), LINGER_TIME_MAX);
        drop(client);
        let (_client, server) = tokio::io::duplex(64);
        let started = Instant::now();
        Linger::new(server, UnreadBody::default()).shutdown().await.unwrap();
        assert_eq!(started.elapsed(), Duration::ZERO);
    }
}
