//! Time limits for clients. A node that did not run, such as a paused virtual machine, must not blame the client for
//! that time: the client's bytes may have waited in the socket.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep};

/// A limit passes in this many steps. Each begins when the node has noticed the end of the previous one, so a pause of
/// the node uses up at most one.
const STEPS: u32 = 4;

/// Fails an operation that stays pending longer than its limit.
pub struct Stall {
    step: Duration,
    timer: Option<Pin<Box<Sleep>>>,
    /// `None` unless the operation is pending.
    steps_left: Option<u32>,
}

impl Stall {
    pub fn new(limit: Duration) -> Self {
        Self { step: limit / STEPS, timer: None, steps_left: None }
    }

    /// Returns the output of `future`, or `None` if it is still pending after `limit`.
    pub async fn limit<F: Future>(limit: Duration, future: F) -> Option<F::Output> {
        let (mut stall, mut future) = (Self::new(limit), pin!(future));
        poll_fn(|cx| match future.as_mut().poll(cx) {
            Poll::Pending if stall.is_over(cx) => Poll::Ready(None),
            poll => poll.map(Some),
        })
        .await
    }

    /// Returns `poll`, or a timeout when the operation has been pending for too long.
    pub fn watch<T>(&mut self, cx: &mut Context<'_>, poll: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if poll.is_ready() {
            self.reset();
            return poll;
        }
        if self.is_over(cx) { Poll::Ready(Err(io::ErrorKind::TimedOut.into())) } else { Poll::Pending }
    }

    /// Whether the time limit has passed. Call this whenever there is no progress: the first call after `reset` starts
    /// the timer.
    pub fn is_over(&mut self, cx: &mut Context<'_>) -> bool {
        let step = self.step;
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(step)));
        let steps_left = self.steps_left.get_or_insert_with(|| {
            timer.as_mut().reset(Instant::now() + step);
            STEPS
        });
        while *steps_left > 0 && timer.as_mut().poll(cx).is_ready() {
            *steps_left -= 1;
            timer.as_mut().reset(Instant::now() + step);
        }
        *steps_left == 0
    }

    pub fn reset(&mut self) {
        self.steps_left = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pause_of_the_node_counts_as_one_step() {
        let limit = Duration::from_secs(20);
        for (pause_s, left_s) in [(0, 20), (20, 15), (3600, 15)] {
            let mut waiting = pin!(Stall::limit(limit, std::future::pending::<()>()));
            assert!(poll_fn(|cx| Poll::Ready(waiting.as_mut().poll(cx))).await.is_pending());
            tokio::time::advance(Duration::from_secs(pause_s)).await;
            let resumed = Instant::now();
            assert_eq!((waiting.await, resumed.elapsed().as_secs()), (None, left_s));
        }
    }
}
