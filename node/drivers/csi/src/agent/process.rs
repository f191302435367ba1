//! A process that serves one volume. It is identified by its id and its start time, so that an agent that was killed
//! finds it again and never signals another process.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::protocol::read_line;

const START_TIMEOUT: Duration = Duration::from_secs(100);
const STOP_TIMEOUT: Duration = Duration::from_secs(100);
const LAST_WORDS_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    pub id: i32,
    pub start_ticks: u64,
}

impl Process {
    /// Starts `command`, and returns the line that it prints when it is ready. Its log goes to that of the agent.
    pub async fn start(mut command: Command, volume: String) -> io::Result<(Self, String)> {
        // With a group of its own, Ctrl-C reaches only the agent, which stops it in the right order.
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let mut child = command.spawn()?;
        let process = child.id().and_then(|id| Self::find(id.cast_signed()));
        let mut log = BufReader::new(child.stderr.take().expect("a pipe")).split(b'\n');
        let last_words = tokio::spawn(async move {
            let mut last = String::new();
            while let Ok(Some(line)) = log.next_segment().await {
                last = String::from_utf8_lossy(&line).into_owned();
                tracing::info!(volume, "{last}");
            }
            last
        });
        let line = timeout(START_TIMEOUT, read_line(child.stdout.take().expect("a pipe"))).await;
        match (process, line) {
            (Some(process), Ok(Ok(line))) if !line.is_empty() => {
                tokio::spawn(async move { child.wait().await });
                Ok((process, line))
            }
            _ => {
                child.kill().await?;
                let reason = timeout(LAST_WORDS_TIMEOUT, last_words).await.ok().and_then(Result::ok);
                Err(io::Error::other(format!("the volume did not become ready: {}", reason.unwrap_or_default())))
            }
        }
    }

    fn find(id: i32) -> Option<Self> {
        let status = std::fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
        let mut fields = status.rsplit_once(") ")?.1.split(' ');
        fields.next().filter(|state| !["Z", "X"].contains(state))?;
        Some(Self { id, start_ticks: fields.nth(18)?.parse().ok()? })
    }

    pub fn is_running(self) -> bool {
        Self::find(self.id) == Some(self)
    }

    /// Asks the process to end. It is never killed, because it may still be storing writes.
    pub async fn stop(self) -> io::Result<()> {
        if let Some(id) = Pid::from_raw(self.id).filter(|_| self.is_running()) {
            let _ = kill_process(id, Signal::TERM); // it may have just ended
        }
        self.ended().await
    }

    pub async fn ended(self) -> io::Result<()> {
        let ended = async {
            while self.is_running() {
                sleep(POLL_INTERVAL).await;
            }
        };
        let late = |_| io::Error::other(format!("process {} still runs; check that it reaches the cluster", self.id));
        timeout(STOP_TIMEOUT, ended).await.map_err(late)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn shell(script: &str) -> io::Result<(Process, String)> {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        Process::start(command, String::new()).await
    }

    #[tokio::test]
    async fn a_reused_process_id_is_not_signalled() {
        let (process, line) = shell("echo ready; exec sleep 60").await.unwrap();
        Process { start_ticks: process.start_ticks - 1, ..process }.stop().await.unwrap();
        assert_eq!((line.as_str(), process.is_running()), ("ready\n", true));
        process.stop().await.unwrap();
        assert!(!process.is_running());
    }

    #[tokio::test]
    async fn a_failed_start_reports_its_cause() {
        assert!(shell("echo no such disk >&2").await.unwrap_err().to_string().ends_with("no such disk"));
    }
}
