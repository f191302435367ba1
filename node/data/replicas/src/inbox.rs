//! A queue that is processed on a blocking thread; the thread runs only while there are items.
//!
//! Invariants: only one thread, the *owner*, processes items at a time, so the state that it works on needs no further
//! synchronization. Every item is processed. The queue itself has no size limit. Instead, each producer limits how many
//! items it queues.

use std::collections::VecDeque;

use parking_lot::Mutex;

pub(crate) struct Inbox<T> {
    state: Mutex<State<T>>,
}

struct State<T> {
    queue: VecDeque<T>,
    owned: bool,
}

impl<T> Inbox<T> {
    pub(crate) fn new() -> Self {
        Self { state: Mutex::new(State { queue: VecDeque::new(), owned: false }) }
    }

    /// Returns true when the caller has to start a thread to process the queue.
    pub(crate) fn put(&self, item: T) -> bool {
        let mut state = self.state.lock();
        state.queue.push_back(item);
        !std::mem::replace(&mut state.owned, true)
    }

    /// Takes all queued items. `idle` means that the caller has no other work. If `idle` is true and the queue is
    /// empty, the result is `None`, and the calling thread stops being the owner.
    pub(crate) fn take(&self, idle: bool) -> Option<VecDeque<T>> {
        let mut state = self.state.lock();
        if state.queue.is_empty() && idle {
            state.owned = false;
            return None;
        }
        Some(std::mem::take(&mut state.queue))
    }
}
