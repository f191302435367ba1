//! Wraps a request's body on its way from hyper to s3s. The wrapper enforces the idle timeout, decodes `aws-chunked`
//! frames, and verifies the signed hash or the chunk signatures.
//!
//! Invariants: the idle timeout counts only the time that the server waits for the client. A body that differs from the
//! signed one ends in an error. The reason for a failure is recorded in the request's context, because s3s passes on
//! only the error's text.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use meridian_http_listener::Stall;
use meridian_sigv4::{PayloadHash, PayloadHasher};
use meridian_upload_bodies::ChunkFrames;
use s3s::StdError;
use s3s::stream::{ByteStream, RemainingLength};

use crate::protocol::context::{BodyFault, RequestContext};
use crate::protocol::trailers::{DeclaredTrailers, check_http_trailers};

/// The body of one request. `B` is hyper's body type.
pub(crate) struct InboundBody<B> {
    body: B,
    idle: Stall,
    form: BodyForm,
    ready: VecDeque<Bytes>,
    ended: bool,
    context: Arc<RequestContext>,
}

/// The encoding of a body, and how it is verified.
pub(crate) enum BodyForm {
    /// The bytes are passed on unchanged and are not verified.
    Plain,
    /// The bytes are passed on unchanged. At the end of the body, their hash is compared with the expected hash.
    Hashed(PayloadHasher, PayloadHash),
    Chunked(Box<ChunkFrames>, DeclaredTrailers),
}

impl BodyForm {
    pub fn hashed(expected: PayloadHash) -> Self {
        Self::Hashed(PayloadHasher::new(), expected)
    }
}

/// The error for a body that ended early; the context holds the reason too.
#[derive(Debug, thiserror::Error)]
#[error("the request's body broke off: {0:?}")]
pub(crate) struct BrokenBody(pub BodyFault);

impl<B> InboundBody<B> {
    pub fn new(body: B, idle_max: Duration, form: BodyForm, context: Arc<RequestContext>) -> Self {
        Self { body, idle: Stall::new(idle_max), form, ready: VecDeque::new(), ended: false, context }
    }

    /// Checks a body that has come to its end.
    fn finish(&mut self) -> Result<(), BodyFault> {
        match &mut self.form {
            BodyForm::Plain => Ok(()),
            BodyForm::Hashed(hasher, expected) => match std::mem::take(hasher).finish() == *expected {
                true => Ok(()),
                false => Err(BodyFault::PayloadHash),
            },
            BodyForm::Chunked(frames, declared) => {
                let trailers = frames.finish()?;
                declared.check(&trailers).map_err(BodyFault::Trailer)?;
                self.context.body.set_trailers(trailers);
                Ok(())
            }
        }
    }

    fn fail(&mut self, fault: BodyFault) -> Poll<Option<Result<Bytes, StdError>>> {
        self.ended = true;
        self.context.body.set_fault(fault.clone());
        Poll::Ready(Some(Err(Box::new(BrokenBody(fault)))))
    }
}

impl<B> Stream for InboundBody<B>
where
    B: http_body::Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    type Item = Result<Bytes, StdError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        loop {
            while let Some(bytes) = this.ready.pop_front() {
                if !bytes.is_empty() {
                    return Poll::Ready(Some(Ok(bytes)));
                }
            }
            if this.ended {
                return Poll::Ready(None);
            }
            let frame = match Pin::new(&mut this.body).poll_frame(cx) {
                Poll::Ready(frame) => frame,
                Poll::Pending if this.idle.is_over(cx) => return this.fail(BodyFault::Idle),
                Poll::Pending => return Poll::Pending,
            };
            this.idle.reset();
            let bytes = match frame {
                Some(Ok(frame)) => match frame.trailers_ref().map_or(Ok(()), check_http_trailers) {
                    Ok(()) => frame.into_data().unwrap_or_default(),
                    Err(fault) => return this.fail(BodyFault::Trailer(fault)),
                },
                Some(Err(error)) => return this.fail(BodyFault::Disconnected(error.to_string())),
                None => {
                    this.ended = true;
                    this.context.body.set_ended();
                    match this.finish() {
                        Ok(()) => continue,
                        Err(fault) => return this.fail(fault),
                    }
                }
            };
            if this.body.is_end_stream() {
                // Record the end now, because the reader may stop polling after the last chunk.
                this.context.body.set_ended();
            }
            match &mut this.form {
                BodyForm::Plain => this.ready.push_back(bytes),
                BodyForm::Hashed(hasher, _) => {
                    hasher.update(&bytes);
                    this.ready.push_back(bytes);
                }
                BodyForm::Chunked(frames, _) => {
                    if let Err(error) = frames.feed(bytes, &mut this.ready) {
                        return this.fail(error.into());
                    }
                }
            }
        }
    }
}

impl<B> ByteStream for InboundBody<B>
where
    B: http_body::Body<Data = Bytes> + Unpin,
    B::Error: std::fmt::Display,
{
    fn remaining_length(&self) -> RemainingLength {
        match self.form {
            BodyForm::Plain | BodyForm::Hashed(..) => self.body.size_hint().into(),
            // The size hint includes the `aws-chunked` framing, so it is not the length of the content.
            BodyForm::Chunked(..) => RemainingLength::unknown(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::StreamExt;
    use http_body_util::{Full, StreamBody};

    const IDLE_MAX: Duration = Duration::from_secs(5);

    fn context() -> Arc<RequestContext> {
        RequestContext::new("1".to_owned(), None)
    }

    #[tokio::test]
    async fn a_plain_body_is_passed_on_unchanged_and_reports_its_length() {
        let context = context();
        let body =
            InboundBody::new(Full::new(Bytes::from_static(b"hello")), IDLE_MAX, BodyForm::Plain, Arc::clone(&context));
        assert_eq!((body.remaining_length().exact(), context.body.has_ended()), (Some(5), false));
        let pieces: Vec<Bytes> = body.map(Result::unwrap).collect().await;
        assert_eq!((pieces.concat().as_slice(), context.body.has_ended()), (b"hello".as_slice(), true));
    }

    #[tokio::test]
    async fn a_body_without_its_terminal_chunk_is_incomplete() {
        let context = context();
        let frames = BodyForm::Chunked(Box::new(ChunkFrames::new(None)), DeclaredTrailers::default());
        let body = Full::new(Bytes::from_static(b"5\r\nhello\r\n"));
        let mut body = InboundBody::new(body, IDLE_MAX, frames, Arc::clone(&context));
        let mut last = None;
        while let Some(piece) = body.next().await {
            last = Some(piece);
        }
        assert!(last.unwrap().is_err());
        assert_eq!(context.body.fault(), Some(&BodyFault::Incomplete));
    }

    #[tokio::test]
    async fn a_body_other_than_the_signed_one_ends_in_an_error() {
        for (bytes, is_signed) in [("abc", true), ("abd", false)] {
            let (context, form) = (context(), BodyForm::hashed(PayloadHash::of(b"abc")));
            let body = InboundBody::new(Full::new(Bytes::from(bytes)), IDLE_MAX, form, Arc::clone(&context));
            let pieces: Vec<_> = body.collect().await;
            assert_eq!(pieces.iter().all(Result::is_ok), is_signed, "{bytes}");
            assert_eq!(context.body.fault(), (!is_signed).then_some(&BodyFault::PayloadHash));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_idle_timeout_counts_pauses_of_the_client_but_not_of_the_server() {
        let context = context();
        let (send, receive) = futures::channel::mpsc::unbounded::<Result<http_body::Frame<Bytes>, std::io::Error>>();
        let mut body = InboundBody::new(StreamBody::new(receive), IDLE_MAX, BodyForm::Plain, Arc::clone(&context));
        let piece = || Ok(http_body::Frame::data(Bytes::from_static(b"x")));
        send.unbounded_send(piece()).unwrap();
        assert_eq!(body.next().await.unwrap().unwrap(), "x");
        // This pause is the server's, so it must not count as idle time of the client.
        tokio::time::sleep(IDLE_MAX * 3).await;
        send.unbounded_send(piece()).unwrap();
        assert_eq!(body.next().await.unwrap().unwrap(), "x");
        let waited = tokio::time::Instant::now();
        assert!(body.next().await.unwrap().is_err());
        assert!(waited.elapsed() >= IDLE_MAX && waited.elapsed() < IDLE_MAX * 2);
        assert_eq!(context.body.fault(), Some(&BodyFault::Idle));
        assert!(body.next().await.is_none());
    }
}
