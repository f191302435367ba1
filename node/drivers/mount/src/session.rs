//! A FUSE session, from the mount to the unmount. Before the session ends, it stores everything that was written.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use fuser::{MountOption, Session, SessionACL, SessionUnmounter};
use meridian_files::FileError;
use meridian_workers::Workers;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

use crate::file_system::FileSystem;
use crate::mounted::Mounted;

/// How long programs may continue to use the files after a signal to stop.
const USERS_DEADLINE: Duration = Duration::from_secs(30);
/// The kernel's read-ahead for sequential reads. The default of 128 KiB would also limit each read request to that
/// size.
const READ_AHEAD_KIB: u32 = 4096;

/// What the kernel knows about a mount.
pub struct MountOptions {
    /// The name in the list of mounts.
    pub source: String,
    pub directory: PathBuf,
    pub read_only: bool,
    pub no_exec: bool,
    pub allow_other: bool,
}

/// A directory that is mounted.
pub struct MountSession {
    mounted: Arc<Mounted>,
    directory: PathBuf,
    device: Option<Device>,
    /// The requests of the kernel that have no response yet.
    tasks: TaskTracker,
    unmounter: SessionUnmounter,
    running: JoinHandle<io::Result<()>>,
}

/// The major and the minor number of a file system.
type Device = (u32, u32);

/// How a session has ended.
pub struct Unmounted {
    /// The files that could not be stored.
    pub failed: Vec<(String, FileError)>,
    /// The outcome of serving the kernel. `None` if programs still use the files.
    pub served: Option<io::Result<()>>,
}

impl MountSession {
    /// Mounts the directory. `pressure` is notified when writers wait for buffer memory.
    ///
    /// # Errors
    /// FUSE refuses the mount.
    pub async fn start(
        mounted: Mounted,
        pressure: Arc<Notify>,
        options: MountOptions,
        workers: &Workers,
    ) -> Result<Self> {
        let (mounted, tasks, kernel) = (Arc::new(mounted), TaskTracker::new(), Arc::new(OnceLock::new()));
        let runtime = tokio::runtime::Handle::current();
        let file_system =
            FileSystem { mounted: Arc::clone(&mounted), runtime, tasks: tasks.clone(), kernel: Arc::clone(&kernel) };
        let mut session =
            Session::new(file_system, &options.directory, &config(&options)).map_err(|error| refused(&error))?;
        kernel.get_or_init(|| session.notifier());
        let unmounter = session.unmount_callable();
        let running = tokio::task::spawn_blocking(move || session.run());
        let directory = options.directory.clone();
        // A file keeps the read-ahead that applied when it was opened, so raise the setting before the mount is
        // reported as ready.
        let device = tokio::task::spawn_blocking(move || device_of(&directory).inspect(raise_read_ahead)).await?;
        // These workers are never stopped, because writers may wait for buffer memory even during the unmount.
        let (relieved, renewed) = (Arc::clone(&mounted), Arc::clone(&mounted));
        workers.run("free write buffers", |_| async move { relieved.relieve(&pressure).await });
        workers.run("renew file locks", |_| async move { renewed.locks.renew().await });
        Ok(Self { mounted, directory: options.directory, device, tasks, unmounter, running })
    }

    /// Serves the kernel until the directory is unmounted from outside, or until `stop` completes.
    ///
    /// # Errors
    /// The directory can't be unmounted.
    pub async fn serve_until(self, stop: impl Future<Output = ()>) -> Result<Unmounted> {
        let Self { mounted, directory, device, tasks, mut unmounter, mut running } = self;
        let mut ended = tokio::select! {
            ended = &mut running => Some(ended),
            () = stop => None,
        };
        if ended.is_none() {
            mounted.commit_all().await; // store as much as possible before unmounting
            // Unmount on a blocking thread, because this runtime must keep serving the kernel's requests during the
            // unmount.
            tokio::task::spawn_blocking(move || unmount(&mut unmounter, &directory, device)).await??;
            ended = tokio::time::timeout(USERS_DEADLINE, &mut running).await.ok();
        }
        tasks.close();
        if ended.is_some() {
            mounted.forget_failed_closes();
        }
        let mut failed = mounted.commit_all().await;
        if tokio::time::timeout(USERS_DEADLINE, tasks.wait()).await.is_err() {
            failed.extend(mounted.commit_all().await);
        }
        Ok(Unmounted { failed, served: ended.map(|ended| ended.unwrap_or_else(|panic| Err(panic.into()))) })
    }
}

/// Unmounts the directory. If it is busy, it is detached at once (lazy unmount), and the mount ends when all its files
/// are closed.
fn unmount(unmounter: &mut SessionUnmounter, directory: &Path, device: Option<Device>) -> Result<()> {
    let error = match unmounter.unmount() {
        // For a user who is not root, fuser runs fusermount3 and ignores its failure. It fails without /etc/mtab.
        Ok(()) if device.is_some() && device_of(directory) == device => io::Error::other("fusermount3 has failed"),
        Ok(()) => return Ok(()),
        Err(error) => error,
    };
    let detached = Command::new("umount").arg("--lazy").arg(directory).status();
    if detached.is_ok_and(|status| status.success()) {
        return Ok(());
    }
    Err(error)
        .with_context(|| format!("unmount {}; end the programs that use it, then run umount", directory.display()))
}

/// The file system that a path leads to. This needs no response from a mount, whose store may be unreachable.
fn device_of(path: &Path) -> Option<Device> {
    let found = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE).ok()?;
    Some((found.stx_dev_major, found.stx_dev_minor))
}

/// Raises the kernel's read-ahead for the mount. Only root may do this, and some containers forbid it. Without a larger
/// read-ahead, sequential reads are slower.
fn raise_read_ahead((major, minor): &Device) {
    let setting = format!("/sys/class/bdi/{major}:{minor}/read_ahead_kb");
    if let Err(error) = std::fs::write(&setting, READ_AHEAD_KIB.to_string()) {
        tracing::debug!(%error, setting, "the kernel's read-ahead stays as it is");
    }
}

fn refused(error: &io::Error) -> anyhow::Error {
    let advice = match error.kind() {
        ErrorKind::NotFound => "; install the package fuse3, which has fusermount3",
        ErrorKind::PermissionDenied => {
            "; install the package fuse3, or mount as root (--allow-other needs \
            user_allow_other in /etc/fuse.conf)"
        }
        _ => "",
    };
    anyhow::anyhow!("FUSE refuses the mount: {error}{advice}")
}

fn config(options: &MountOptions) -> fuser::Config {
    let mut config = fuser::Config::default();
    config.mount_options = vec![
        MountOption::FSName(options.source.clone()),
        MountOption::Subtype("meridian".to_owned()),
        MountOption::DefaultPermissions,
        MountOption::NoAtime,
        MountOption::NoSuid,
        MountOption::NoDev,
    ];
    if options.read_only {
        config.mount_options.push(MountOption::RO);
    }
    if options.no_exec {
        config.mount_options.push(MountOption::NoExec);
    }
    config.acl = if options.allow_other { SessionACL::All } else { SessionACL::Owner };
    config
}
