//! A second process that runs the node while a disk holds up the restart of the first.
//!
//! `exec` dooms all other threads at once, but returns only when they have ended. A thread that waits for a hanging
//! disk can't end, and keeps the files of its process open. So the process first starts a *stand-in*, and gives up its
//! ports and its locks. When the disk responds again, `exec` returns, and the new program takes the node back.
//!
//! Invariants (`stand-in-runs-alone`): a stand-in touches nothing while a thread of its parent can still run the node.
//! It stops when its parent gets a signal to stop, or dies.

use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustix::process::{self, Pid, Signal, WaitOptions};

/// Has the process id of the parent, in a stand-in.
const STANDS_IN_FOR: &str = "MERIDIAN_STANDS_IN_FOR";
/// Has the process id of the stand-in, in the program that follows the `exec` of its parent.
const STAND_IN: &str = "MERIDIAN_STAND_IN";
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// A stand-in waits this long, because `exec` returns at once if the hanging calls can be interrupted.
const BEGINS_AFTER: Duration = Duration::from_secs(1);
/// A lock that takes longer to release is on the disk that hangs.
const RELEASE_MAX: Duration = Duration::from_millis(200);
/// A stand-in that takes longer to stop is killed.
const STOP_MAX: Duration = Duration::from_secs(30);

/// The state of a thread, as in `/proc/PID/task/ID/stat` (proc_pid_stat(5)).
#[derive(Debug, PartialEq, Eq)]
struct ThreadState {
    /// It waits in the kernel, and can't be interrupted.
    is_blocked: bool,
    /// It will run no further instruction of the program.
    is_doomed: bool,
}

impl ThreadState {
    fn parse(stat: &str) -> Option<Self> {
        const EXITING: u64 = 0x4;
        // The name may have spaces and brackets. The third field follows it.
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
        let number = |field: usize| fields.get(field - 3)?.parse::<u64>().ok();
        let (flags, pending_signals) = (number(9)?, number(31)?);
        let is_killed = pending_signals & (1 << (Signal::KILL.as_raw() - 1)) != 0;
        Some(Self { is_blocked: fields[0] == "D", is_doomed: is_killed || flags & EXITING != 0 })
    }

    fn all_of(process: Pid) -> Vec<Self> {
        let threads = std::fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten().flatten();
        threads.filter_map(|it| Self::parse(&std::fs::read_to_string(it.path().join("stat")).ok()?)).collect()
    }
}

/// Whether a process waits in `exec` for threads that can't end.
fn is_held_up(threads: &[ThreadState]) -> bool {
    threads.len() > 1 && threads.iter().filter(|thread| !thread.is_doomed).count() == 1
}

fn process_in(variable: &str) -> Option<Pid> {
    Pid::from_raw(std::env::var(variable).ok()?.parse().ok().filter(|id| *id > 0)?)
}

/// Whether `exec` may have to wait for a disk.
pub(super) fn has_blocked_thread() -> bool {
    ThreadState::all_of(process::getpid()).iter().any(|thread| thread.is_blocked)
}

/// Prepares the commands `next` for an `exec`, which the same thread must call right afterwards. If there is a
/// `stand_in`, starts it and makes way for it.
pub(super) fn prepare(next: &mut [Command], stand_in: Option<Command>) {
    for command in &mut *next {
        command.env_remove(STAND_IN);
    }
    let Some(mut stand_in) = stand_in else { return };
    let own = process::getpid();
    // `take_over` then also waits for a stand-in of the stand-in.
    let _ = process::set_child_subreaper(Some(own));
    match stand_in.env_remove(STAND_IN).env(STANDS_IN_FOR, own.to_string()).spawn() {
        Ok(child) => {
            for command in next {
                command.env(STAND_IN, child.id().to_string());
            }
            make_way();
        }
        Err(error) => tracing::error!(%error, "no second process can be started, so the restart waits for the disks"),
    }
}

/// Returns when this process may use the node's files and ports. Call it on the main thread, before any start.
///
/// # Errors
/// This is a stand-in, and its parent has ended.
pub(super) async fn take_over() -> Result<()> {
    if let Some(parent) = process_in(STANDS_IN_FOR) {
        process::set_parent_process_death_signal(Some(Signal::TERM)).context("follow the first process")?;
        tokio::time::sleep(BEGINS_AFTER).await;
        while !is_held_up(&ThreadState::all_of(parent)) {
            ensure!(process::getppid() == Some(parent), "process {parent}, for which this one stands in, has ended");
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
        tracing::warn!(%parent, "that process waits for a disk; this one runs the node until the disk responds");
    }
    if let Some(stand_in) = process_in(STAND_IN) {
        // Its id stays reserved until `wait` has reported its end.
        let _ = process::kill_process(stand_in, Signal::TERM);
        let began = Instant::now();
        let mut is_running = true;
        while let Ok(ended) = process::wait(WaitOptions::NOHANG) {
            is_running &= ended.is_none_or(|(child, _)| child != stand_in);
            if is_running && began.elapsed() > STOP_MAX {
                let _ = process::kill_process(stand_in, Signal::KILL);
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }
    Ok(())
}

/// Releases the locks and the ports of this process, and lets the signals to stop end it during `exec`.
#[expect(unsafe_code, reason = "the owners of these descriptors may hang, so only their numbers are at hand")]
fn make_way() {
    let entries = std::fs::read_dir("/proc/self/fdinfo").into_iter().flatten().flatten();
    let descriptors: Vec<RawFd> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    let has_lock = |descriptor: &&RawFd| {
        std::fs::read_to_string(format!("/proc/self/fdinfo/{descriptor}")).is_ok_and(|it| it.contains("\nlock:"))
    };
    for &descriptor in descriptors.iter().filter(has_lock) {
        let _ = std::thread::Builder::new().spawn(move || {
            let whole = libc::flock { l_type: libc::F_UNLCK as i16, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
            // SAFETY: `whole` outlives the call. The descriptor stays open.
            unsafe {
                (libc::flock(descriptor, libc::LOCK_UN), libc::fcntl(descriptor, libc::F_SETLK, &raw const whole))
            }
        });
    }
    std::thread::sleep(RELEASE_MAX);
    // Every read and write of this file fails.
    let unusable = std::fs::File::options().read(true).custom_flags(libc::O_PATH).open("/dev/null");
    for &descriptor in descriptors.iter().filter(|descriptor| **descriptor > libc::STDERR_FILENO) {
        let mut protocol: libc::c_int = 0;
        let mut size = size_of_val(&protocol) as libc::socklen_t;
        // SAFETY: `size` is that of `protocol`. No call closes a descriptor, so its owner can't reach another's file.
        unsafe {
            libc::getsockopt(
                descriptor,
                libc::SOL_SOCKET,
                libc::SO_PROTOCOL,
                (&raw mut protocol).cast(),
                &raw mut size,
            );
            match (protocol, &unusable) {
                (libc::IPPROTO_TCP, _) => libc::shutdown(descriptor, libc::SHUT_RDWR),
                // `shutdown` would leave this port bound.
                (libc::IPPROTO_UDP, Ok(unusable)) => libc::dup3(unusable.as_raw_fd(), descriptor, libc::O_CLOEXEC),
                _ => 0,
            };
        }
    }
    for signal in [libc::SIGINT, libc::SIGTERM] {
        // SAFETY: the default action runs no code of this program.
        unsafe { libc::signal(signal, libc::SIG_DFL) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn thread(state: &str, flags: u64, pending_signals: u64) -> ThreadState {
        let stat = format!("7 (a) D (b) {state} 1 7 7 0 -1 {flags} {}{pending_signals} 0 0", "0 ".repeat(21));
        ThreadState::parse(&stat).unwrap()
    }

    #[test]
    fn a_process_is_held_up_only_when_all_threads_but_one_are_doomed() {
        let [running, blocked] = [thread("S", 0x40, 1 << 14), thread("D", 0x40, 0)];
        assert!(!running.is_blocked && blocked.is_blocked);
        assert!(!is_held_up(&[running, blocked]));
        assert!(!is_held_up(&[thread("R", 0, 0)]));
        assert!(is_held_up(&[thread("D", 0, 0), thread("D", 0, 1 << 8), thread("Z", 0x4, 0)]));
        assert!(!is_held_up(&[thread("D", 0, 1 << 8), thread("Z", 0x4, 0)]));
    }

    #[test]
    fn the_threads_of_this_process_are_read_and_not_doomed() {
        assert!(ThreadState::all_of(process::getpid()).iter().any(|thread| !thread.is_doomed));
    }
}
