//! The wait of a long poll. It ends when the node stops, because the gRPC port closes only after its last response.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use crate::local::Local;

/// The longest time that a request waits for changes, whatever its caller asks for.
const WAIT_MAX: Duration = Duration::from_secs(30);

pub(super) struct LongPoll<'a> {
    local: &'a Local,
    deadline: Instant,
}

impl<'a> LongPoll<'a> {
    pub fn new(local: &'a Local, wait_ms: u32) -> Self {
        Self { local, deadline: Instant::now() + Duration::from_millis(wait_ms.into()).min(WAIT_MAX) }
    }

    /// Waits until `watched` changes. Returns `false` at the deadline.
    ///
    /// # Errors
    /// `Unavailable` if the node stops.
    pub async fn changed<T>(&self, watched: &mut watch::Receiver<T>) -> Result<bool, Status> {
        tokio::select! {
            Ok(()) = watched.changed() => Ok(true),
            () = tokio::time::sleep_until(self.deadline) => Ok(false),
            () = self.local.stopping() => Err(Status::unavailable("this node is stopping")),
        }
    }

    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Sleeps until `time` or the deadline, so that one response covers several changes.
    pub async fn linger_until(&self, time: Instant) {
        tokio::time::sleep_until(self.deadline.min(time)).await;
    }
}
