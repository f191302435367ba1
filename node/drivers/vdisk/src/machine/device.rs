//! A disk as a block device: through the kernel's NBD client, or else through a loop device on a FUSE file.
//!
//! The kernel frees the device when its last user closes it. So a kill leaves no device behind, and a device that is
//! still mounted returns errors and never shows another disk.
//!
//! Invariant: this process never opens the device, because while it exits it would wait for its own replies. A child
//! process, the holder, keeps the device open until its standard input ends. Then it disconnects an NBD device: the
//! kernel would wait for ever for the requests that a killed process had received.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use fuser::{Config, Session};
use rustix::fs::{Mode, OFlags};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::disk_file::DiskFile;
use super::netlink::KernelClient;
use crate::engine::Disk;
use crate::nbd::{Agreed, Export};

/// The holder ignores the signals that a terminal or a service manager sends to all processes of a command.
const HOLDER: &str = r#"trap "" HUP INT TERM; exec 3<"$0"; echo; read -r _; exec env printf "$1" >&2"#;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
const SIZE_INTERVAL: Duration = Duration::from_millis(250);

pub struct Device {
    path: String,
    disk: Disk,
    /// The size that the kernel knows, in bytes.
    size: u64,
    driver: Driver,
    holder: Child,
}

enum Driver {
    Nbd(KernelClient, u32),
    /// Refers to the FUSE file, which has no path any more, without opening it.
    Loop(OwnedFd),
}

/// A device that this machine can provide.
#[derive(Debug, Clone, Copy)]
pub struct DeviceChoice {
    kernel: Option<KernelClient>,
    index: Option<u32>,
}

impl DeviceChoice {
    /// `wanted` is `auto` or `/dev/nbdN`.
    ///
    /// # Errors
    /// A text that says what is missing.
    pub fn find(wanted: &str) -> Result<Self, &'static str> {
        let index = wanted.strip_prefix("/dev/nbd").and_then(|index| index.parse::<u32>().ok());
        let (kernel, exists) = (KernelClient::find().ok(), |path: &str| Path::new(path).exists());
        match (index, kernel) {
            (None, _) if wanted != "auto" => Err("expected auto or /dev/nbdN"),
            _ if !rustix::process::geteuid().is_root() => Err("only root can create a device; use --socket"),
            (Some(_), None) => Err("the kernel offers no NBD client; run `modprobe nbd`, or use --device auto"),
            (Some(index), _) if exists(&format!("/sys/block/nbd{index}/pid")) => Err("the device is in use"),
            (None, None) if !exists("/dev/fuse") || !exists("/dev/loop-control") => {
                Err("the kernel offers neither an NBD client nor FUSE and loop devices; run `modprobe nbd`")
            }
            _ => Ok(Self { kernel, index }),
        }
    }
}

impl Device {
    /// Creates the device, with sectors of 512 bytes. It is served until it is freed or the process ends.
    pub async fn create(choice: DeviceChoice, export: Export) -> io::Result<Self> {
        match choice.kernel {
            Some(kernel) => Self::by_nbd(kernel, choice.index, export).await,
            None => Self::by_loop(export).await,
        }
    }

    async fn by_nbd(kernel: KernelClient, index: Option<u32>, export: Export) -> io::Result<Self> {
        let (disk, size, flags) = (export.disk.clone(), export.disk.size(), export.flags());
        let (server, client) = UnixStream::pair()?;
        server.set_nonblocking(true)?;
        let server = tokio::net::UnixStream::from_std(server)?;
        meridian_env::spawn(async move {
            if let Err(error) = export.transmit(server, Agreed::default()).await {
                tracing::error!(%error, "the connection to the kernel failed");
            }
        });
        let index = spawn_blocking(move || kernel.connect(index, client.into(), size, flags)).await??;
        let path = format!("/dev/nbd{index}");
        let (socket, message) = kernel.disconnection(index)?;
        let holder = hold(&path, socket.into(), &message).await;
        let free = if holder.is_ok() { KernelClient::disconnect_on_close } else { KernelClient::disconnect };
        spawn_blocking(move || free(kernel, index)).await??;
        Ok(Self { path, disk, size, driver: Driver::Nbd(kernel, index), holder: holder? })
    }

    async fn by_loop(export: Export) -> io::Result<Self> {
        let (disk, size, is_read_only) = (export.disk.clone(), export.disk.size(), export.is_read_only);
        let place = tempfile::NamedTempFile::with_prefix("meridian-vdisk-")?.into_temp_path();
        let session =
            Session::new(DiskFile { export, runtime: Handle::current() }, &place, &Config::default())?.spawn()?;
        let file = rustix::fs::open(&*place, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let options = ["--find", "--show", "--direct-io=on"].into_iter().chain(is_read_only.then_some("--read-only"));
        // The kernel learns the size of the file only when it is asked for it.
        rustix::fs::fstat(&file)?;
        let path = run(Command::new("losetup").args(options).arg(&place)).await;
        run(Command::new("umount").arg("--lazy").arg(&place)).await?;
        // Dropping it would unmount again. Its thread ends when the device is freed.
        std::mem::forget(session);
        let path = path?;
        let holder = hold(&path, Stdio::inherit(), &[]).await;
        // This takes effect at the last close.
        run(Command::new("losetup").args(["--detach", &path])).await?;
        Ok(Self { path, disk, size, driver: Driver::Loop(file), holder: holder? })
    }

    pub fn path(&self) -> &str {
        &self.path
    }

    /// Grows the device whenever the disk has grown.
    pub async fn follow_size(&mut self) -> std::convert::Infallible {
        loop {
            sleep(SIZE_INTERVAL).await;
            let size = self.disk.size();
            if std::mem::replace(&mut self.size, size) != size
                && let Err(error) = self.resize(size).await
            {
                tracing::error!(%error, "the device keeps its size until the disk is attached again");
            }
        }
    }

    async fn resize(&self, size: u64) -> io::Result<()> {
        match self.driver {
            Driver::Nbd(kernel, index) => spawn_blocking(move || kernel.resize(index, size)).await?,
            Driver::Loop(ref file) => {
                rustix::fs::fstat(file)?;
                run(Command::new("losetup").args(["--set-capacity", &self.path])).await.map(drop)
            }
        }
    }

    /// Writes the kernel's cache of the device to the disk, and closes the device.
    ///
    /// # Errors
    /// The cache was not written within a minute.
    pub async fn release(mut self) -> io::Result<()> {
        let flushed = timeout(FLUSH_TIMEOUT, run(Command::new("sync").arg(&self.path))).await;
        // Waiting closes the standard input of the holder.
        timeout(FLUSH_TIMEOUT, self.holder.wait()).await.ok();
        match flushed {
            Ok(Ok(_)) => Ok(()),
            _ => Err(io::Error::other(format!("writes to {} that were not synced may be lost", self.path))),
        }
    }
}

/// Starts the holder, which writes `last_message` to `receiver` before it closes the device.
async fn hold(path: &str, receiver: Stdio, last_message: &[u8]) -> io::Result<Child> {
    let escaped: String = last_message.iter().map(|byte| format!("\\{byte:03o}")).collect();
    let mut holder = Command::new("sh")
        .args(["-c", HOLDER, path, &escaped])
        .stderr(receiver)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let opened = holder.stdout.take().expect("it is piped").read_u8().await;
    opened
        .map(|_| holder)
        .map_err(|_| io::Error::other(format!("can't open {path}; a container needs the host's /dev")))
}

/// Returns the output of a program that has succeeded.
async fn run(command: &mut Command) -> io::Result<String> {
    let program = command.as_std().get_program().display().to_string();
    let output = command.output().await.map_err(|error| io::Error::other(format!("run {program}: {error}")))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(io::Error::other(text(&output.stderr))) }
}
