//! Restarts the program when a disk that hangs holds up the whole node, and another disk has its metadata.
//!
//! Invariant: the watch has a thread and a runtime of its own, because all threads of the node may wait for the disk.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;

use anyhow::Result;
use meridian_env::disk::find_silent;
use meridian_server::node::WatchedDisks;

use super::restart;
use crate::signals::StopSignals;

const INTERVAL: Duration = Duration::from_secs(3);
/// All disks are probed if `await_responses` takes longer than this.
const LATE_AFTER: Duration = Duration::from_secs(2);

/// # Errors
/// The operating system can't start a thread.
pub(super) fn start(watched: WatchedDisks) -> Result<()> {
    let watch = move || -> Result<ExitCode> {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            let mut stop = StopSignals::listen()?;
            let disks = await_hang(&watched);
            restart::exec(disks, true, &mut stop).await
        })
    };
    std::thread::Builder::new().name("hang-watch".to_owned()).spawn(move || match watch() {
        // The node has got a signal to stop, and can't stop by itself.
        Ok(_) => std::process::exit(0),
        Err(error) => tracing::error!(error = format!("{error:#}"), "the node can't leave a disk that hangs"),
    })?;
    Ok(())
}

/// Blocks until the node has to start again. Returns its added disks.
fn await_hang(watched: &WatchedDisks) -> Vec<PathBuf> {
    let mut disks = Vec::new();
    loop {
        let pulse = take_pulse(watched);
        let mut outcome = pulse.recv_timeout(LATE_AFTER);
        while outcome == Err(RecvTimeoutError::Timeout) {
            let silent = find_silent(&watched.directories(&disks));
            outcome = pulse.recv_timeout(LATE_AFTER);
            if outcome.is_err() && !silent.is_empty() {
                if watched.has_copy_outside(&silent) {
                    tracing::error!(?silent, "a disk does not respond, and holds up the node; it starts again");
                    return disks;
                }
                tracing::error!(?silent, "no copy of the metadata responds; the node waits for these disks");
                outcome = pulse.recv().map_err(Into::into);
            }
        }
        disks = outcome.unwrap_or(disks);
        std::thread::sleep(INTERVAL);
    }
}

/// Calls `await_responses` on a new thread.
fn take_pulse(watched: &WatchedDisks) -> Receiver<Vec<PathBuf>> {
    let (sender, pulse) = mpsc::channel();
    let watched = watched.clone();
    // If no thread can be started, the receiver gets an error, and the next round tries again.
    let _ =
        std::thread::Builder::new().name("disk-probe".to_owned()).spawn(move || sender.send(watched.await_responses()));
    pulse
}
