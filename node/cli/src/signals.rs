//! Signals that stop a process.

use std::io;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// The maximum delay between the arrival of a signal at the process and its delivery to `StopSignals`.
const DELIVERY_MAX: Duration = Duration::from_millis(50);

/// Receives SIGINT (Ctrl-C) and SIGTERM. A signal that arrives between `listen` and the first wait is not lost.
pub struct StopSignals {
    /// `None` on a simulated machine, which has no signals.
    signals: Option<[Signal; 2]>,
}

impl StopSignals {
    /// # Errors
    /// If the signal handlers cannot be installed.
    pub fn listen() -> io::Result<Self> {
        if meridian_env::simulation::is_simulated() {
            return Ok(Self { signals: None });
        }
        Ok(Self { signals: Some([signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?]) })
    }

    /// Returns once the process has received a signal to stop.
    pub async fn received(&mut self) {
        let Some([interrupt, terminate]) = &mut self.signals else { return std::future::pending().await };
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    }

    /// Whether a new signal has arrived. Signals that an earlier call has reported do not count. Waits up to
    /// `DELIVERY_MAX`.
    pub async fn was_received(&mut self) -> bool {
        tokio::time::timeout(DELIVERY_MAX, self.received()).await.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use rustix::process::{Signal, getpid, kill_process};

    use super::*;

    #[tokio::test]
    async fn a_signal_before_the_first_wait_is_not_lost() {
        for signal in [Signal::INT, Signal::TERM] {
            let mut stop = StopSignals::listen().unwrap();
            kill_process(getpid(), signal).unwrap();
            tokio::time::timeout(Duration::from_secs(10), stop.received()).await.unwrap();
        }
    }
}
