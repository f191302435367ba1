//! The host agent: runs one process for each attached disk and each mounted bucket, on request of the CSI plugin or of
//! Cinder (`mounts-outlive-the-plugin`).
//!
//! Invariants:
//! - A request is carried out even if its client disconnects. Those for one volume run one after the other.
//! - A disk is never taken from another host, and a process that has ended is not restarted without a request.

mod process;
pub(crate) mod protocol;
mod records;

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use http::StatusCode;
use meridian_vdisk::Host;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::process::Process;
use self::protocol::{Attached, ListedDisk, ListedMount, Listing, Refusal, Request, read_line};
use self::records::{Record, Records, Served};
use crate::claims::Claims;
use crate::machine::{self, Mount, Socket, blocking, is_in_use, resolved, run};
use crate::requests::{FileSystem, is_name};

const CONNECTIONS_MAX: usize = 512;
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

pub struct AgentConfig {
    /// Its memory limit applies to each volume, and must be at least 32 MiB.
    pub host: Host,
    /// The program `meridian`.
    pub program: PathBuf,
    /// The options with which its commands reach the cluster.
    pub options: Vec<OsString>,
}

/// The agent of one host. It needs root.
pub struct Agent {
    config: AgentConfig,
    socket: Socket,
    records: Records,
    claims: Claims,
}

impl Agent {
    /// Takes over the volumes of an agent that was killed at the same socket.
    ///
    /// # Errors
    /// The list of these volumes can't be read.
    pub fn new(socket: Socket, config: AgentConfig) -> io::Result<Self> {
        let records = Records::load(socket.path.with_added_extension("volumes"))?;
        Ok(Self { config, socket, records, claims: Claims::default() })
    }

    /// Serves until `stop` completes. Then it ends all volumes, also those in use.
    ///
    /// # Errors
    /// The process of a volume does not end.
    pub async fn serve(self, stop: impl Future<Output = ()>) -> io::Result<()> {
        let (agent, mut requests, mut stop) = (Arc::new(self), JoinSet::new(), std::pin::pin!(stop));
        loop {
            tokio::select! {
                () = &mut stop => break,
                Some(_) = requests.join_next() => {}
                accepted = agent.socket.listener.accept(), if requests.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, _)) => drop(requests.spawn(Arc::clone(&agent).respond(stream))),
                    Err(error) => {
                        tracing::warn!(%error, "a connection was not accepted");
                        sleep(ACCEPT_PAUSE).await;
                    }
                },
            }
        }
        requests.join_all().await;
        // The records stay, so that the next agent reports the volumes that pods still have mounted.
        let records = agent.records.all();
        join_all(records.iter().map(|(key, record)| agent.end(key, record))).await.into_iter().collect()
    }

    async fn respond(self: Arc<Self>, mut stream: UnixStream) {
        let Ok(Ok(line)) = timeout(CLIENT_TIMEOUT, read_line(&mut stream)).await else { return };
        let response = self.carry_out(&line).await.unwrap_or_else(|refusal| {
            tracing::warn!(%refusal, "a request has failed");
            json!(refusal)
        });
        // A client that has gone repeats its request.
        let _ = timeout(CLIENT_TIMEOUT, stream.write_all(format!("{response}\n").as_bytes())).await;
    }

    async fn carry_out(&self, line: &str) -> Result<Value, Refusal> {
        let request = serde_json::from_str(line).map_err(|error| Refusal::Invalid(error.to_string()))?;
        let key = match &request {
            Request::List => return Ok(json!(self.list())),
            Request::Attach { disk, .. } | Request::Format { disk, .. } | Request::Detach { disk } => {
                is_name(disk).then(|| disk.clone())
            }
            Request::Mount { bucket, .. } if !is_name(bucket) => None,
            Request::Mount { path, .. } | Request::Unmount { path } => path.starts_with('/').then(|| resolved(path)),
        };
        let key = key.ok_or_else(|| Refusal::Invalid("a name is invalid, or a path is not absolute".to_owned()))?;
        let _claim = self.claims.wait_for(&key).await;
        match request {
            Request::Attach { read_only, .. } => return Ok(json!(self.attach(&key, read_only).await?)),
            Request::Format { file_system, .. } => self.format(&key, file_system).await?,
            Request::Mount { bucket, read_only, .. } => self.mount(&key, bucket, read_only).await?,
            Request::Detach { .. } | Request::Unmount { .. } => self.release(&key).await?,
            Request::List => {}
        }
        Ok(json!({}))
    }

    fn list(&self) -> Listing {
        let mut listing = Listing { host: self.config.host.name.clone(), ..Listing::default() };
        for (key, Record { served, read_only, process, .. }) in self.records.all() {
            let running = process.is_running();
            match served {
                Served::Device(device) => listing.disks.push(ListedDisk { disk: key, device, read_only, running }),
                Served::Bucket(bucket) => listing.mounts.push(ListedMount { bucket, path: key, read_only, running }),
            }
        }
        listing
    }

    fn running(&self, key: &str, read_only: bool) -> Result<Option<Served>, Refusal> {
        match self.records.all().remove(key).filter(|record| record.process.is_running()) {
            Some(record) if record.read_only != read_only => {
                let mode = if record.read_only { "read-only" } else { "writable" };
                Err(Refusal::Conflict(format!("{key} is {mode} on this host")))
            }
            record => Ok(record.map(|record| record.served)),
        }
    }

    async fn start(&self, key: &str, words: &[&str], read_only: bool) -> io::Result<(Process, String)> {
        let mut command = Command::new(&self.config.program);
        command.args(words).args(&self.config.options).args(read_only.then_some("--read-only"));
        Process::start(command, key.to_owned()).await
    }

    async fn attach(&self, disk: &str, read_only: bool) -> Result<Attached, Refusal> {
        if let Some(Served::Device(device)) = self.running(disk, read_only)? {
            return Ok(Attached { device });
        }
        self.release(disk).await?;
        let host = &self.config.host;
        let found = host.admin.show(disk).await.map_err(|error| match error.status {
            Some(StatusCode::NOT_FOUND) => Refusal::Missing(error.message),
            _ => Refusal::Failed(error.message),
        })?;
        if let Some(other) = found.host.filter(|other| !read_only && *other != host.name) {
            return Err(Refusal::Conflict(format!("disk {disk} is attached to {other}; detach it there")));
        }
        // The cluster would let a second attachment of this host fence the first.
        let other_key = if disk == found.id { &found.name } else { &found.id };
        let claim = (other_key != disk).then(|| self.claims.take(other_key)).transpose();
        if claim.is_err() || self.running(other_key, read_only)?.is_some() {
            return Err(Refusal::Conflict(format!("this host uses disk {disk} as {other_key}")));
        }
        let (name, memory) = (format!("--host={}", host.name), format!("--memory-mib={}", host.memory_bytes >> 20));
        let mut words = vec!["vdisk", "attach", &found.id, "--device=auto", "--json", &memory];
        words.extend((!read_only).then_some(name.as_str()));
        let (process, line) = self.start(disk, &words, read_only).await?;
        let outcome = self.note_device(disk, &line, read_only, process);
        if outcome.is_err() {
            self.records.take_pin(disk);
            process.stop().await?;
        }
        outcome
    }

    fn note_device(&self, disk: &str, line: &str, read_only: bool, process: Process) -> Result<Attached, Refusal> {
        let attached: Attached = serde_json::from_str(line).map_err(io::Error::from)?;
        let served = Served::Device(attached.device.clone());
        // While no agent ran, the kernel may have freed the device of a disk that a pod still refers to.
        for (other, _) in self.records.all().into_iter().filter(|(_, record)| record.served == served) {
            if is_in_use(&attached.device)? {
                return Err(Refusal::Conflict(format!("stop the users of disk {other}, whose process has ended")));
            }
            self.records.set(&other, None)?;
        }
        self.records.set(disk, Some(Record::new(served, read_only, process)))?;
        Ok(attached)
    }

    /// Runs here and not in the plugin, because an interrupted `mkfs` leaves a disk that is no longer empty.
    async fn format(&self, disk: &str, file_system: FileSystem) -> Result<(), Refusal> {
        let Some(Served::Device(device)) = self.running(disk, false)? else {
            return Err(Refusal::Conflict(format!("disk {disk} is not attached to this host")));
        };
        flush(device.clone()).await?;
        let probed = timeout(PROBE_TIMEOUT, self.has_data(disk)).await.unwrap_or_else(|late| Err(late.into()));
        if probed.map_err(|error| Refusal::Failed(format!("check whether disk {disk} is empty: {error}")))? {
            let advice = "repair it, restore a snapshot, or use it as a block volume";
            return Err(Refusal::Conflict(format!("disk {disk} has data and is not formatted again; {advice}")));
        }
        // An empty disk reads as zeros, so nothing needs to be cleared.
        match file_system {
            FileSystem::Ext4 => {
                run("mkfs.ext4", &["-qm0", "-Tdefault", "-Enodiscard,lazy_journal_init", &device]).await
            }
            FileSystem::Xfs => run("mkfs.xfs", &["-qK", "-ssize=4096", &device]).await,
        }?;
        Ok(())
    }

    /// Reads the block map. A search for signatures would miss raw data and a damaged superblock.
    async fn has_data(&self, disk: &str) -> io::Result<bool> {
        let disk = self.config.host.read_only(disk, None).await.map_err(io::Error::other)?;
        let mut offset = 0;
        while offset < disk.size() {
            let extents = disk.extents(offset, disk.size() - offset).await.map_err(io::Error::other)?;
            if extents.is_empty() || extents.iter().any(|extent| extent.is_data) {
                return Ok(true);
            }
            offset += extents.iter().map(|extent| extent.length).sum::<u64>();
        }
        Ok(false)
    }

    async fn mount(&self, path: &str, bucket: String, read_only: bool) -> Result<(), Refusal> {
        let served = Served::Bucket(bucket.clone());
        match self.running(path, read_only)?.zip(Mount::at(path)?) {
            Some((running, _)) if running == served => return Ok(()),
            Some(_) => {}
            None => self.release(path).await?,
        }
        if Mount::at(path)?.is_some() {
            return Err(Refusal::Conflict(format!("something else is mounted at {path}")));
        }
        let half_mib = (self.config.host.memory_bytes >> 21).to_string();
        let memory = ["--cache-mib", &half_mib, "--write-buffer-mib", &half_mib];
        // Pods run as any user, and the root of a bucket can't be given to one.
        let words = [&["mount", &bucket, path, "--allow-other", "--umask=000"], &memory[..]].concat();
        let (process, _) = self.start(path, &words, read_only).await?;
        Ok(self.records.set(path, Some(Record::new(served, read_only, process)))?)
    }

    async fn release(&self, key: &str) -> Result<(), Refusal> {
        let Some(record) = self.records.all().remove(key) else { return Ok(()) };
        let in_use = || Refusal::Conflict(format!("{key} is still in use on this host; unmount it first"));
        match &record.served {
            Served::Device(device) if is_in_use(device)? => return Err(in_use()),
            Served::Device(_) => self.end(key, &record).await?,
            Served::Bucket(_) => {
                if let Some(mount) = Mount::at(key)?.filter(Mount::is_fuse) {
                    mount.sibling()?.is_none().then_some(()).ok_or_else(in_use)?;
                    machine::unmount(key).await?;
                }
                record.process.ended().await?;
            }
        }
        Ok(self.records.set(key, None)?)
    }

    async fn end(&self, key: &str, record: &Record) -> io::Result<()> {
        if let (Served::Device(device), true) = (&record.served, record.process.is_running())
            && let Err(error) = flush(device.clone()).await
        {
            tracing::warn!(disk = key, %error, "writes in the kernel's cache were not stored");
        }
        let pin = self.records.take_pin(key);
        tokio::task::spawn_blocking(move || drop(pin)).await?;
        record.process.stop().await
    }
}

/// Stores what the kernel has cached for a device and its file system.
async fn flush(device: String) -> io::Result<()> {
    blocking(move || {
        if let Some(mount) = Mount::of_device(&device)?.iter().find(|mount| !mount.is_device_file()) {
            rustix::fs::syncfs(File::open(&mount.path)?)?;
        }
        Ok(rustix::fs::fsync(File::open(device)?)?)
    })
    .await
}
