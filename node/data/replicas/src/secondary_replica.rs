//! Performs the I/O of a secondary replica of a volume. A secondary receives batches of needles (the records of a
//! volume) from the primary replica. The state machine in `protocol::secondary` returns effects, and this module
//! performs them on the local file.
//!
//! Invariants: every needle is verified before a byte is written; at most `WINDOW_BATCHES_MAX` batches are held, and
//! one is written at a time; a batch is acknowledged only when it is durable.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use meridian_types::Epoch;
use meridian_volume::{Batch, ReplicaFile};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::inbox::Inbox;
use crate::protocol::Session;
use crate::protocol::secondary::{Effect, Event, Refused, Request, Secondary};

/// A call that the primary sends to a secondary.
pub(crate) enum SecondaryCall {
    Begin { session: Session },
    Append { session: Session, offset: u64, committed: u64, data: Bytes },
    Notify { session: Session, committed: u64 },
}

enum Item {
    Call { epoch: Epoch, call: SecondaryCall, response: oneshot::Sender<Result<u64, Refused>> },
    Fenced { epoch: Epoch },
}

struct Work {
    core: Secondary,
    request_next: Request,
    responses: HashMap<Request, oneshot::Sender<Result<u64, Refused>>>,
    batches: HashMap<Request, Batch>,
}

/// A secondary of one volume: it verifies the primary's batches and writes them to the local file.
pub(crate) struct SecondaryReplica {
    file: ReplicaFile,
    inbox: Inbox<Item>,
    work: Mutex<Work>,
    runtime: Handle,
}

impl SecondaryReplica {
    pub(crate) fn new(file: ReplicaFile) -> Arc<Self> {
        let (epoch, durable, committed) = file.ends();
        let core = Secondary::new(epoch, durable, committed);
        let work = Work { core, request_next: 0, responses: HashMap::new(), batches: HashMap::new() };
        Arc::new(Self { file, inbox: Inbox::new(), work: Mutex::new(work), runtime: Handle::current() })
    }

    /// Performs a call and returns the offset up to which this replica is durable.
    pub(crate) async fn call(self: &Arc<Self>, epoch: Epoch, call: SecondaryCall) -> Result<u64, Refused> {
        let (response, outcome) = oneshot::channel();
        self.put(Item::Call { epoch, call, response });
        outcome.await.unwrap_or_else(|_| Err(Refused::Failed("the node is shutting down".to_owned())))
    }

    /// Refuses all waiting and later batches. Called once the volume's new epoch is durable on this node.
    pub(crate) fn fenced(self: &Arc<Self>, epoch: Epoch) {
        self.put(Item::Fenced { epoch });
    }

    fn put(self: &Arc<Self>, item: Item) {
        if self.inbox.put(item) {
            let replica = Arc::clone(self);
            let _runtime = self.runtime.enter();
            meridian_env::spawn_blocking(move || replica.work());
        }
    }

    fn work(self: Arc<Self>) {
        let mut work = self.work.lock();
        while let Some(items) = self.inbox.take(true) {
            for item in items {
                match item {
                    Item::Call { epoch, call, response } => self.take(&mut work, epoch, call, response),
                    Item::Fenced { epoch } => self.step(&mut work, Event::Fenced { epoch }),
                }
            }
        }
    }

    fn take(
        &self,
        work: &mut Work,
        epoch: Epoch,
        call: SecondaryCall,
        response: oneshot::Sender<Result<u64, Refused>>,
    ) {
        let request = work.request_next;
        work.request_next += 1;
        let event = match call {
            SecondaryCall::Begin { session } => Event::Begin { request, epoch, session },
            SecondaryCall::Notify { session, committed } => Event::Notify { request, epoch, session, committed },
            SecondaryCall::Append { session, offset, committed, data } => match self.file.verify(offset, data) {
                Ok(batch) => {
                    let to = batch.end();
                    work.batches.insert(request, batch);
                    Event::Append { request, epoch, session, offset, to, committed }
                }
                Err(error) => {
                    let _ = response.send(Err(Refused::from(&error)));
                    return;
                }
            },
        };
        work.responses.insert(request, response);
        self.step(work, event);
    }

    fn step(&self, work: &mut Work, event: Event) {
        let mut events = VecDeque::from([event]);
        while let Some(event) = events.pop_front() {
            let mut effects = Vec::new();
            work.core.step(event, &mut effects);
            for effect in effects {
                match effect {
                    Effect::Write { request } => {
                        let batch = &work.batches[&request];
                        events.push_back(match self.file.write(batch) {
                            Ok(_) => Event::Synced,
                            Err(error) => Event::WriteFailed { reason: error.to_string() },
                        });
                    }
                    Effect::Respond { request, outcome } => {
                        work.batches.remove(&request);
                        if let Some(response) = work.responses.remove(&request) {
                            let _ = response.send(outcome); // the primary may have cancelled
                        }
                    }
                    // A failed commit is harmless: the primary sends the length again, or the volume gets sealed.
                    Effect::Commit { to } => {
                        if let Err(error) = self.file.commit(to) {
                            tracing::debug!(%error, "a secondary could not advance its committed length");
                        }
                    }
                }
            }
        }
    }
}
