//! One end of an open stream: sends calls, matches replies to them, and serves the peer's calls.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use meridian_types::NodeId;
use meridian_wire::streams::{Frame, Frames, Method};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{mpsc, oneshot};
use tonic::{Code, Status, Streaming};

/// The largest body of a call or a reply, in bytes. Larger ones would delay the heartbeats behind them.
pub const BODY_SIZE_MAX: usize = 72 << 10;
/// The most calls of one node that wait for their replies, and the most frames that wait for the socket.
const CALLS_MAX: usize = 1024;
/// The most calls that are served at once. It has room for notices, and for calls that the caller has given up.
const SERVED_MAX: usize = 4 * CALLS_MAX;
/// The most frames in one message. With `BODY_SIZE_MAX`, a message stays below tonic's limit of 4 MiB.
const FRAMES_IN_MESSAGE_MAX: usize = 48;
/// How often a closing stream checks whether its calls have ended, and how many times.
const DRAIN_INTERVAL: Duration = Duration::from_millis(10);
const DRAIN_CHECKS_MAX: u32 = 300;

/// Serves the calls of one method, given the calling node and the body. All calls of a stream run on one task, so a
/// handler must not block. A reply above `BODY_SIZE_MAX` becomes the error OUT_OF_RANGE.
pub type Handler = Arc<dyn Fn(NodeId, Bytes) -> BoxFuture<'static, Result<Bytes, Status>> + Send + Sync>;

/// By the number of the method.
pub(crate) type Handlers = RwLock<BTreeMap<i32, Handler>>;

pub(crate) struct Stream {
    peer: NodeId,
    queue: mpsc::Sender<Frame>,
    calls: Mutex<Calls>,
}

#[derive(Default)]
struct Calls {
    last_id: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Frame>>,
    is_closed: bool,
}

/// Forgets a call when its caller stops waiting.
struct Waiting<'s>(&'s Stream, u64);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.calls.lock().waiting.remove(&self.1);
    }
}

/// Fails the waiting calls when the stream is no longer read.
struct Reader<'s>(&'s Stream);

impl Drop for Reader<'_> {
    fn drop(&mut self) {
        *self.0.calls.lock() = Calls { is_closed: true, ..Calls::default() };
    }
}

impl Stream {
    /// Also returns the messages to send. They end when the stream is dropped.
    pub fn new(peer: NodeId) -> (Arc<Self>, impl futures::Stream<Item = Frames> + Send + 'static) {
        let (queue, queued) = mpsc::channel(CALLS_MAX);
        let messages = futures::stream::unfold(queued, |mut queued| async move {
            let mut frames = vec![queued.recv().await?];
            // Other tasks that are ready run first, so that their frames join this message.
            tokio::task::yield_now().await;
            frames.extend(std::iter::from_fn(|| queued.try_recv().ok()).take(FRAMES_IN_MESSAGE_MAX - 1));
            Some((Frames { hello: None, frames }, queued))
        });
        (Arc::new(Self { peer, queue, calls: Mutex::default() }), messages.fuse())
    }

    /// Returns `None` if the call was not sent.
    pub async fn call(&self, method: Method, body: Bytes, deadline: Duration) -> Option<Result<Bytes, Status>> {
        let (reply, replied) = oneshot::channel();
        let waiting = {
            let mut calls = self.calls.lock();
            if calls.is_closed || calls.waiting.len() >= CALLS_MAX {
                return None;
            }
            calls.last_id += 1;
            let id = calls.last_id;
            calls.waiting.insert(id, reply);
            Waiting(self, id)
        };
        if !self.send(method, waiting.1, body, deadline) {
            return None;
        }
        Some(match tokio::time::timeout(deadline, replied).await {
            Ok(Ok(Frame { code: 0, body, .. })) => Ok(body),
            Ok(Ok(Frame { code, body, .. })) => Err(Status::new(Code::from(code), String::from_utf8_lossy(&body))),
            Ok(Err(_)) => Err(Status::unavailable(format!("the stream to node {} has ended", self.peer))),
            Err(_) => Err(late(deadline)),
        })
    }

    /// Returns whether the call was queued.
    pub fn send(&self, method: Method, id: u64, body: Bytes, deadline: Duration) -> bool {
        let deadline_ms = u32::try_from(deadline.as_millis()).unwrap_or(u32::MAX);
        body.len() <= BODY_SIZE_MAX
            && self.queue.try_send(Frame { method: method.into(), id, deadline_ms, code: 0, body }).is_ok()
    }

    /// Reads the stream until it breaks. After `closing`, it refuses new calls, and returns when the earlier ones have
    /// ended.
    pub async fn run(&self, mut incoming: Streaming<Frames>, handlers: &Handlers, closing: impl Future<Output = ()>) {
        let _reader = Reader(self);
        let mut served = FuturesUnordered::new();
        let checks = futures::stream::repeat(DRAIN_INTERVAL).take(DRAIN_CHECKS_MAX as usize).then(tokio::time::sleep);
        let mut checks = std::pin::pin!(futures::stream::once(closing).chain(checks));
        let mut is_closing = false;
        loop {
            tokio::select! {
                biased;
                Some(()) = served.next() => {}
                check = checks.next() => {
                    let mut calls = self.calls.lock();
                    (is_closing, calls.is_closed) = (true, true);
                    if check.is_none() || served.is_empty() && calls.waiting.is_empty() {
                        return;
                    }
                }
                message = incoming.message() => {
                    let Ok(Some(message)) = message else { return };
                    for frame in message.frames {
                        if frame.method == i32::from(Method::Reply) {
                            self.deliver(frame);
                        } else if is_closing {
                            self.refuse(&frame, Status::unavailable("the node is stopping"));
                        } else if served.len() >= SERVED_MAX {
                            self.refuse(&frame, Status::resource_exhausted("too many calls are in progress"));
                        } else if let Some(handler) = handlers.read().get(&frame.method) {
                            served.push(self.serve(Arc::clone(handler), frame));
                        } else {
                            self.refuse(&frame, Status::unimplemented("the method is not served"));
                        }
                    }
                }
            }
        }
    }

    fn deliver(&self, reply: Frame) {
        let caller = self.calls.lock().waiting.remove(&reply.id);
        if let Some(caller) = caller {
            let _ = caller.send(reply); // the caller may have cancelled
        }
    }

    /// If the queue is full, the call runs into its deadline instead.
    fn refuse(&self, call: &Frame, status: Status) {
        let _ = self.queue.try_send(reply(call.id, Err(status)));
    }

    async fn serve(&self, handler: Handler, call: Frame) {
        let deadline = Duration::from_millis(call.deadline_ms.into());
        let outcome = tokio::time::timeout(deadline, handler(self.peer, call.body)).await;
        if call.id != 0 {
            // This fails only if the stream has ended.
            let _ = self.queue.send(reply(call.id, outcome.unwrap_or_else(|_| Err(late(deadline))))).await;
        }
    }
}

fn reply(id: u64, outcome: Result<Bytes, Status>) -> Frame {
    let (code, body) = match outcome {
        Ok(body) if body.len() <= BODY_SIZE_MAX => (Code::Ok, body),
        Ok(_) => (Code::OutOfRange, Bytes::from_static(b"the reply is too large for the stream")),
        Err(status) => (status.code(), status.message().bytes().take(BODY_SIZE_MAX).collect()),
    };
    Frame { id, code: code.into(), body, ..Frame::default() }
}

fn late(deadline: Duration) -> Status {
    Status::deadline_exceeded(format!("no response within {} ms", deadline.as_millis()))
}
