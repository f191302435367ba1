//! `meridian mount`: a bucket as a file system (FUSE).
//!
//! The command runs until the directory is unmounted, or until it receives a signal to stop. Before it ends, it stores
//! everything that was written.

mod endpoints;

use std::io::{BufRead, BufReader, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use fuser::{MountOption, Session, SessionACL, SessionUnmounter};
use meridian_env::SystemClock;
use meridian_files::{Client, ContentConfig, FileError, FileTree, Owner, ReadCache, WriteBuffer};
use meridian_mount::{FileSystem, Mounted};
use meridian_server::UsageError;
use meridian_sigv4::{Credentials, SecretKey};
use rustix::process::{getgid, getuid};
use tokio::sync::Notify;
use tokio_util::task::TaskTracker;

use self::endpoints::Endpoints;
use crate::arguments::ConnectionArgs;
use crate::arguments::mount::MountArgs;
use crate::client::find_ready;
use crate::output::{remark, say};
use crate::signals::StopSignals;
use crate::tls_client::read_ca;

const DEVICE: &str = "/dev/fuse";
/// How long programs may continue to use the files after a signal to stop.
const USERS_DEADLINE: Duration = Duration::from_secs(30);
/// The kernel's read-ahead for sequential reads. The default of 128 KiB would also limit each read request to that
/// size.
const READ_AHEAD_KIB: u32 = 4096;
/// Written to standard output when the mount is ready.
const READY: &str = "mounted";
const ACCESS_KEY_VARIABLE: &str = "MERIDIAN_ACCESS_KEY";
const SECRET_KEY_VARIABLE: &str = "MERIDIAN_SECRET_KEY";

/// Mounts a bucket.
///
/// # Errors
/// `UsageError` if FUSE is not available, the directory does not exist, or the user can't use the bucket.
pub async fn mount(connection: &ConnectionArgs, args: &MountArgs) -> Result<ExitCode> {
    check_fuse()?;
    if !args.directory.is_dir() {
        bail!(UsageError(format!("{}: is not a directory; create it first", args.directory.display())));
    }
    if args.background {
        return in_background();
    }
    let pressure = Arc::new(Notify::new());
    let mounted = Arc::new(prepare(connection, args, &pressure).await?);
    let mut signals = StopSignals::listen()?;
    let tasks = TaskTracker::new();
    let runtime = tokio::runtime::Handle::current();
    let kernel = Arc::new(std::sync::OnceLock::new());
    let file_system =
        FileSystem { mounted: Arc::clone(&mounted), runtime, tasks: tasks.clone(), kernel: Arc::clone(&kernel) };
    let mut session = Session::new(file_system, &args.directory, &config(args)).map_err(|error| refused(&error))?;
    kernel.get_or_init(|| session.notifier());
    let mut unmounter = session.unmount_callable();
    let mut running = tokio::task::spawn_blocking(move || session.run());
    let directory = args.directory.clone();
    // A file keeps the read-ahead that applied when it was opened, so raise the setting before the mount is reported as
    // ready.
    tokio::task::spawn_blocking(move || raise_read_ahead(&directory)).await?;
    say(format!("{READY}: {} at {}", args.source, args.directory.display()))?;
    // `relieve` frees write buffers, and `renew` renews the file locks. Both tasks run until the process ends, because
    // writers may wait for buffer memory even during the unmount.
    let (relieved, renewed) = (Arc::clone(&mounted), Arc::clone(&mounted));
    tokio::spawn(async move { relieved.relieve(&pressure).await });
    tokio::spawn(async move { renewed.locks.renew().await });
    let ended = tokio::select! {
        ended = &mut running => Some(ended),
        () = signals.received() => None,
    };
    let ended = match ended {
        Some(ended) => Some(ended),
        None => {
            mounted.commit_all().await; // store as much as possible before unmounting
            let directory = args.directory.clone();
            // Unmount on a blocking thread, because this runtime must keep serving the kernel's requests during the
            // unmount.
            tokio::task::spawn_blocking(move || unmount(&mut unmounter, &directory)).await??;
            tokio::time::timeout(USERS_DEADLINE, &mut running).await.ok()
        }
    };
    tasks.close();
    let mut failed = mounted.commit_all().await;
    if tokio::time::timeout(USERS_DEADLINE, tasks.wait()).await.is_err() {
        failed.extend(mounted.commit_all().await);
    }
    for (path, error) in &failed {
        remark(format!("{path}: not stored: {error}"));
    }
    match ended {
        Some(ended) => ended?.context("serve the kernel's requests")?,
        None => remark("programs still use the files; what they write from now on is lost"),
    }
    remark(format!("{} is unmounted", args.directory.display()));
    Ok(if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Unmounts the directory. If it is busy, it is detached at once (lazy unmount), and the mount ends when all its files
/// are closed.
fn unmount(unmounter: &mut SessionUnmounter, directory: &Path) -> Result<()> {
    let Err(error) = unmounter.unmount() else { return Ok(()) };
    let detached = Command::new("umount").arg("--lazy").arg(directory).status();
    if detached.is_ok_and(|status| status.success()) {
        return Ok(());
    }
    Err(error)
        .with_context(|| format!("unmount {}; end the programs that use it, then run umount", directory.display()))
}

/// Raises the kernel's read-ahead for the mount. Only root may do this, and some containers forbid it. Without a larger
/// read-ahead, sequential reads are slower.
fn raise_read_ahead(directory: &Path) {
    let Ok(device) = std::fs::metadata(directory).map(|found| found.dev()) else { return };
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let setting = format!("/sys/class/bdi/{major}:{minor}/read_ahead_kb");
    if let Err(error) = std::fs::write(&setting, READ_AHEAD_KIB.to_string()) {
        tracing::debug!(%error, setting, "the kernel's read-ahead stays as it is");
    }
}

/// # Errors
/// `UsageError` that explains how to fix the problem.
fn check_fuse() -> Result<()> {
    let problem = match std::fs::OpenOptions::new().read(true).write(true).open(DEVICE) {
        Ok(_) => return Ok(()),
        Err(error) if error.kind() == ErrorKind::PermissionDenied => "may not be used by this user",
        Err(_) => "is missing",
    };
    let advice = "run `modprobe fuse`; start a container with --device /dev/fuse --cap-add SYS_ADMIN; or use WebDAV or \
        S3, which need no FUSE";
    bail!(UsageError(format!("{DEVICE} {problem}: {advice}")))
}

fn refused(error: &std::io::Error) -> anyhow::Error {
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

fn config(args: &MountArgs) -> fuser::Config {
    let mut config = fuser::Config::default();
    config.mount_options = vec![
        MountOption::FSName(args.source.clone()),
        MountOption::Subtype("meridian".to_owned()),
        MountOption::DefaultPermissions,
        MountOption::NoAtime,
        MountOption::NoSuid,
        MountOption::NoDev,
    ];
    if args.read_only {
        config.mount_options.push(MountOption::RO);
    }
    if args.no_exec {
        config.mount_options.push(MountOption::NoExec);
    }
    config.acl = if args.allow_other { SessionACL::All } else { SessionACL::Owner };
    config
}

/// Connects to the S3 endpoint and checks that the user can use the bucket.
async fn prepare(connection: &ConnectionArgs, args: &MountArgs, pressure: &Arc<Notify>) -> Result<Mounted> {
    let (transport, credentials) = store(connection, args)?;
    let client = Client::new(Arc::new(transport), credentials, Arc::new(SystemClock::new()), args.retry_for);
    let (bucket, prefix) = args.source.split_once('/').unwrap_or((&args.source, ""));
    let owner = Owner {
        uid: args.uid.unwrap_or_else(|| getuid().as_raw()),
        gid: args.gid.unwrap_or_else(|| getgid().as_raw()),
        umask: args.umask,
    };
    let tree = FileTree::new(client.clone(), bucket, prefix, owner);
    match tree.check_root().await {
        Ok(()) => {}
        Err(FileError::NotFound) => bail!(UsageError(format!("there is no bucket {bucket}"))),
        Err(FileError::Denied(_)) => {
            bail!(UsageError(format!("these keys may not use {}: s3:ListBucket is needed", args.source)))
        }
        Err(error) => return Err(anyhow::Error::from(error).context(format!("reach bucket {bucket}"))),
    }
    let waiting = Arc::clone(pressure);
    let content = ContentConfig {
        client,
        bucket: Arc::clone(tree.bucket()),
        part_size: args.part_mib << 20,
        buffer: WriteBuffer::new(args.write_buffer_mib << 20),
        cache: ReadCache::new(args.cache_mib << 20),
        on_pressure: Arc::new(move || waiting.notify_one()),
    };
    Ok(Mounted::new(tree, content))
}

/// Returns the S3 endpoints in the order in which they are tried, and the credentials.
fn store(connection: &ConnectionArgs, args: &MountArgs) -> Result<(Endpoints, Credentials)> {
    let keys = std::env::var(ACCESS_KEY_VARIABLE).ok().zip(std::env::var(SECRET_KEY_VARIABLE).ok());
    let ca_pem = connection.ca_file.as_deref().map(read_ca).transpose()?;
    if let (Some((access_key, secret_key)), false) = (&keys, args.s3.is_empty()) {
        let credentials =
            Credentials { access_key: access_key.clone(), secret_key: SecretKey::new(secret_key.clone()) };
        return Ok((Endpoints::new(&args.s3, ca_pem.as_deref())?, credentials));
    }
    let ready = find_ready(connection.ready_file.as_deref())?;
    let (access_key, secret_key) = keys.unwrap_or((ready.access_key, ready.secret_key));
    let is_near = |name: &str| args.datacenter.as_deref() == Some(name);
    if let Some(wanted) = &args.datacenter
        && !ready.datacenters.iter().any(|datacenter| is_near(&datacenter.name))
    {
        bail!(UsageError(format!("--datacenter {wanted}: the ready file has no such datacenter")));
    }
    let (near, far): (Vec<_>, Vec<_>) = ready.datacenters.iter().partition(|datacenter| is_near(&datacenter.name));
    let nodes = near.into_iter().chain(far).flat_map(|datacenter| &datacenter.nodes);
    let addresses = if args.s3.is_empty() { nodes.map(|node| node.s3.clone()).collect() } else { args.s3.clone() };
    let endpoints = Endpoints::new(&addresses, ca_pem.or(ready.ca_pem).as_deref())?;
    Ok((endpoints, Credentials { access_key, secret_key: SecretKey::new(secret_key) }))
}

/// Starts the same command without `--background`, and returns when the mount is ready.
fn in_background() -> Result<ExitCode> {
    let words = crate::arguments::mount::words_of_helper(&std::env::args_os().collect::<Vec<_>>());
    let words = words.unwrap_or_else(|| std::env::args_os().collect());
    let words = words.into_iter().skip(1).filter(|word| word != "--background");
    let program = std::env::current_exe().context("find this program")?;
    let mut child = Command::new("setsid")
        .arg(program)
        .args(words)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .spawn()
        .context("start the mount in the background")?;
    let mut line = String::new();
    let output = child.stdout.take().context("read the output of the mount")?;
    BufReader::new(output).read_line(&mut line)?;
    if line.starts_with(READY) {
        return Ok(ExitCode::SUCCESS);
    }
    let status = child.wait()?;
    Ok(ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).filter(|code| *code > 0).unwrap_or(1)))
}
