//! Restarts the program within the same process, after a full disk has stopped a part of a node, to repair a damaged
//! metadata store, to use the other copy of the metadata, to leave out a disk that hangs, or for a recovery.
//!
//! RocksDB, raft and the node's clock (which saves its state in a file) can't continue after a write has failed because
//! the disk was full. Reopening them would require dropping everything that refers to them. `exec` is simpler: it ends
//! every thread and closes every file at once. The process id, arguments and environment stay the same, so a supervisor
//! notices nothing (docs/design/nodes.md).
//!
//! Invariants: after any other disk error, the node restarts only from another copy of its metadata, because the disk
//! must be checked first (failed-sync-is-final).
//! A restart happens only when there is free space again. Two restarts are at
//! least `INTERVAL_MIN` apart. A signal to stop ends the process even during a restart.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use meridian_env::disk::{SILENT_ROUNDS_MIN, check_responds};
use meridian_env::{BALLAST_BYTES, DiskRoom, Room, free_bytes, says_no_space};
use meridian_server::identity::METADATA;
use meridian_server::node::RunningNode;
use meridian_store::is_marked_damaged;
use meridian_volume::DISK_RESERVE_BYTES;
use parking_lot::Mutex;

use super::stand_in;
use crate::signals::StopSignals;

/// The free space that a node needs to start. The ballast, a file that only reserves space, is larger than this amount.
/// So deleting the ballast frees enough space.
const FREE_BYTES_MIN: u64 = BALLAST_BYTES * 3 / 4;
/// The shortest time between two restarts.
const INTERVAL_MIN: Duration = Duration::from_secs(10);
/// How long a node runs on a damaged store before it tries the repair again.
const REPAIR_INTERVAL: Duration = Duration::from_secs(600);
/// How often the disk is checked.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The time limit for stopping the remaining parts of a node before a restart.
const STOP_MAX: Duration = Duration::from_secs(15);

/// Passes the paths of the disks to the next program. The directory that names them may be the one that was lost.
const EARLIER_DISKS: &str = "MERIDIAN_EARLIER_DISKS";

/// The disks that the nodes of this process had before it started again.
pub fn earlier_disks() -> Vec<PathBuf> {
    std::env::var_os(EARLIER_DISKS).map(|paths| std::env::split_paths(&paths).collect()).unwrap_or_default()
}

/// Set if the last program has ended because of a hang, so that the next does not wait as long again.
const AFTER_HANG: &str = "MERIDIAN_AFTER_HANG";
const SILENT_ROUNDS_AFTER_HANG: u32 = 5;

/// For how many rounds this start waits for a disk.
pub fn silent_rounds() -> u32 {
    if std::env::var_os(AFTER_HANG).is_some() { SILENT_ROUNDS_AFTER_HANG } else { SILENT_ROUNDS_MIN }
}

#[derive(Debug, thiserror::Error)]
#[error("the metadata store is damaged; the next start repairs it")]
struct StoreDamaged;

/// The disks of this process's nodes.
pub struct Restart {
    began: Instant,
    /// For each node: its data directory, and a monitor of the free space on its metadata disk.
    disks: Vec<(PathBuf, DiskRoom)>,
    /// Whether a store was marked as damaged at the last check.
    was_damaged: AtomicBool,
}

impl Restart {
    /// Call when the process starts. `directories` are the data directories of its nodes.
    pub fn new(directories: Vec<PathBuf>) -> Self {
        let disk = |data: PathBuf| {
            let metadata = data.join(METADATA);
            (data, DiskRoom::new(metadata, DISK_RESERVE_BYTES))
        };
        let disks = directories.into_iter().map(disk).collect();
        let restart = Self { began: Instant::now(), disks, was_damaged: AtomicBool::new(false) };
        // The start that follows repairs the damage that is known now.
        restart.is_newly_damaged();
        restart
    }

    fn responding(&self) -> impl Iterator<Item = &(PathBuf, DiskRoom)> {
        self.disks.iter().filter(|(data, _)| check_responds(&data.join(METADATA)).is_ok())
    }

    /// Whether a store has been marked as damaged since the last call.
    fn is_newly_damaged(&self) -> bool {
        let is_damaged = self.responding().any(|(data, _)| is_marked_damaged(&data.join(METADATA)));
        !self.was_damaged.swap(is_damaged, Ordering::Relaxed) && is_damaged
    }

    /// Awaits a node's start. Fails if a damaged store is found meanwhile, because the start may then never end.
    pub async fn unless_damaged<T>(&self, start: impl Future<Output = Result<T>>) -> Result<T> {
        let damaged = async {
            while !self.is_newly_damaged() {
                tokio::time::sleep(LOOK_INTERVAL).await;
            }
        };
        tokio::select! {
            started = start => match started {
                Err(error) if self.is_newly_damaged() => Err(error.context(StoreDamaged)),
                started => started,
            },
            () = damaged => Err(anyhow::Error::msg(StoreDamaged)),
        }
    }

    /// Whether there is room for a start on every disk. Deletes the ballast file of a disk that is almost full.
    fn has_room(&self) -> bool {
        self.responding().all(|(data, room)| {
            // Check each directory, because metadata and volumes may be on different disks.
            let parts = [data.clone(), data.join(METADATA), data.join("volumes")];
            let has_room = |part: &PathBuf| !part.exists() || free_bytes(part).is_ok_and(|free| free >= FREE_BYTES_MIN);
            room.look() > Room::Nothing && parts.iter().all(has_room)
        })
    }

    /// Whether a start failed because the disk was full, because it found a damaged store, or for a recovery.
    pub fn is_worth_repeating(&self, error: &anyhow::Error) -> bool {
        error.is::<StoreDamaged>()
            || error.is::<meridian_server::node::StopsForRecovery>()
            || says_no_space(&format!("{error:#}"))
            || !self.has_room()
    }

    /// Returns once there is room for a start.
    pub async fn room(&self) {
        while self.began.elapsed() < INTERVAL_MIN || !self.has_room() {
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    /// Returns once one of `nodes` has to start again, and there is room for that.
    pub async fn needed(&self, nodes: &[RunningNode]) {
        let mut reason = None;
        while reason.is_none() {
            tokio::time::sleep(LOOK_INTERVAL).await;
            if nodes.iter().any(RunningNode::stops_for_recovery) {
                return tracing::warn!("the node starts again for a recovery");
            }
            if nodes.iter().any(|node| node.needs_repair(self.began.elapsed() >= REPAIR_INTERVAL)) {
                tracing::error!("the metadata store is damaged; the node starts again to repair it");
                return self.room().await;
            }
            reason = nodes.iter().find_map(RunningNode::stopped_by_full_disk);
        }
        tracing::error!(reason, "a full disk has stopped a part of this node; it starts again when there is room");
        self.room().await;
    }
}

/// Stops the nodes and starts the program again. Returns only if that fails, or if the process has received a signal to
/// stop. `exec` would lose such a signal, so the restart is then cancelled.
///
/// # Errors
/// When the program can't be started.
pub async fn again(nodes: Vec<RunningNode>, stop: &mut StopSignals) -> Result<ExitCode> {
    tracing::warn!("starting again in place");
    let disks = nodes.iter().flat_map(RunningNode::disk_paths).collect();
    let stopped = futures::future::join_all(nodes.into_iter().map(RunningNode::stop));
    if tokio::time::timeout(STOP_MAX, stopped).await.is_err() {
        tracing::warn!("a part of the node did not stop in time; the restart will recover as after a crash");
    }
    exec(disks, false, stop).await
}

/// Replaces the program, unless the process has received a signal to stop. `disks` are those of its nodes.
pub(super) async fn exec(disks: Vec<PathBuf>, is_after_hang: bool, stop: &mut StopSignals) -> Result<ExitCode> {
    static ONLY_THREAD: Mutex<()> = Mutex::new(());
    if stop.was_received().await {
        tracing::info!("stopped by a signal; the restart is cancelled");
        return Ok(ExitCode::SUCCESS);
    }
    let _only_thread = ONLY_THREAD.lock();
    let disks: BTreeSet<PathBuf> = disks.into_iter().chain(earlier_disks()).collect();
    let disks = std::env::join_paths(disks).ok().filter(|paths| !paths.is_empty()).map(|paths| (EARLIER_DISKS, paths));
    let command = |program: &PathBuf| {
        let mut arguments = std::env::args_os();
        let mut command = Command::new(program);
        command.arg0(arguments.next().unwrap_or_else(|| OsString::from("meridian"))).args(arguments);
        command.envs(disks.clone()).env_remove(AFTER_HANG).envs(is_after_hang.then_some((AFTER_HANG, "1")));
        command
    };
    // An upgrade may have replaced the program file. The running program is then still available below /proc.
    let running = PathBuf::from("/proc/self/exe");
    let programs = std::env::current_exe().ok().into_iter().chain([running.clone()]).filter(|it| it.exists());
    let mut commands: Vec<Command> = programs.map(|program| command(&program)).collect();
    let stand_in = (is_after_hang || stand_in::has_blocked_thread()).then(|| command(&running));
    stand_in::prepare(&mut commands, stand_in);
    let failed = commands.iter_mut().map(CommandExt::exec).fold(std::io::ErrorKind::NotFound.into(), |_, last| last);
    Err(anyhow::Error::from(failed).context("the program can't start itself again; start the node"))
}

#[cfg(test)]
mod tests {
    use rustix::process::{Signal, getpid, kill_process};

    use super::*;

    /// If the signal were missed, `again` would restart the test binary in an endless loop.
    #[tokio::test]
    async fn a_signal_to_stop_during_a_restart_stops_the_process() {
        let mut stop = StopSignals::listen().unwrap();
        kill_process(getpid(), Signal::TERM).unwrap();
        again(Vec::new(), &mut stop).await.unwrap();
    }
}
