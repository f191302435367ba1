//! `meridian mount`: a bucket as a file system (FUSE).
//!
//! The command runs until the directory is unmounted, or until it receives a signal to stop. Before it ends, it stores
//! everything that was written.

use std::io::{BufRead, BufReader, ErrorKind};
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use meridian_env::SystemClock;
use meridian_files::{Client, ContentConfig, FileError, FileTree, Owner, ReadCache, WriteBuffer};
use meridian_mount::{Endpoints, MountOptions, MountSession, Mounted, Unmounted};
use meridian_server::UsageError;
use meridian_sigv4::{Credentials, SecretKey};
use meridian_types::BucketName;
use meridian_workers::{Workers, end_process};
use rustix::process::{getgid, getuid};
use tokio::sync::Notify;

use crate::arguments::ConnectionArgs;
use crate::arguments::mount::{FileLayerArgs, MountArgs};
use crate::client::{find_ready, http_client, read_ca};
use crate::output::{remark, say};
use crate::signals::StopSignals;

const DEVICE: &str = "/dev/fuse";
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
    // Another datacenter may not have the last synced writes, and the next save there would erase them.
    let reach = if args.read_only { Reach::Everywhere } else { Reach::OneDatacenter };
    let (store, user) = (file_store(connection, &args.files, reach)?, (getuid().as_raw(), getgid().as_raw()));
    let (tree, mut content, is_past) = file_layer(store, &args.source, &args.files, user).await?;
    let waiting = Arc::clone(&pressure);
    content.on_pressure = Arc::new(move || waiting.notify_one());
    let mounted = Mounted::new(tree, content);
    let mut signals = StopSignals::listen()?;
    let MountArgs { source, directory, read_only, no_exec, allow_other, .. } = args.clone();
    let options = MountOptions { source, directory, read_only: read_only || is_past, no_exec, allow_other };
    let session = MountSession::start(mounted, pressure, options, &Workers::new(end_process)).await?;
    say(format!("{READY}: {} at {}", args.source, args.directory.display()))?;
    let Unmounted { failed, served } = session.serve_until(signals.received()).await?;
    for (path, error) in &failed {
        remark(format!("{path}: not stored: {error}"));
    }
    match served {
        Some(served) => served.context("serve the kernel's requests")?,
        None => remark("programs still use the files; what they write from now on is lost"),
    }
    remark(format!("{} is unmounted", args.directory.display()));
    Ok(if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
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

/// Connects to the S3 endpoint and checks that the user can use the bucket. Also returns whether it is a past
/// moment of a bucket. `uid` and `gid` are the defaults of those options.
pub async fn file_layer(
    (transport, credentials): (Endpoints, Credentials),
    source: &str,
    args: &FileLayerArgs,
    (uid, gid): (u32, u32),
) -> Result<(FileTree, ContentConfig, bool)> {
    let client = Client::new(Arc::new(transport), credentials, Arc::new(SystemClock::new()), args.retry_for);
    let (bucket, prefix) = source.split_once('/').unwrap_or((source, ""));
    let owner = Owner { uid: args.uid.unwrap_or(uid), gid: args.gid.unwrap_or(gid), umask: args.umask };
    let tree = FileTree::new(client.clone(), bucket, prefix, owner);
    let names_past = bucket.parse::<BucketName>().is_ok_and(|name| name.split_past().is_some());
    match tree.check_root().await {
        Ok(()) => {}
        Err(FileError::NotFound) => bail!(UsageError(format!("there is no bucket {bucket}"))),
        Err(FileError::Denied(_)) => {
            let also = if names_past { ", and meridian:ReadHistory" } else { "" };
            bail!(UsageError(format!("these keys may not use {source}: s3:ListBucket is needed{also}")))
        }
        Err(error) => return Err(anyhow::Error::from(error).context(format!("reach bucket {bucket}"))),
    }
    // The own name of a fork can have this form too.
    let is_past = names_past && client.is_past(bucket).await.unwrap_or(true);
    let content = ContentConfig {
        client,
        bucket: Arc::clone(tree.bucket()),
        part_size: args.part_mib << 20,
        buffer: WriteBuffer::new(args.write_buffer_mib << 20),
        cache: ReadCache::new(args.cache_mib << 20),
        on_pressure: Arc::new(|| {}),
    };
    Ok((tree, content, is_past))
}

/// Which nodes of the ready file are used.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    OneDatacenter,
    Everywhere,
}

/// Returns the S3 endpoints in the order in which they are tried, and the credentials.
pub fn file_store(connection: &ConnectionArgs, args: &FileLayerArgs, reach: Reach) -> Result<(Endpoints, Credentials)> {
    let keys = std::env::var(ACCESS_KEY_VARIABLE).ok().zip(std::env::var(SECRET_KEY_VARIABLE).ok());
    let ca_pem = connection.ca_file.as_deref().map(read_ca).transpose()?;
    if let (Some((access_key, secret_key)), false) = (&keys, args.s3.is_empty()) {
        let credentials =
            Credentials { access_key: access_key.clone(), secret_key: SecretKey::new(secret_key.clone()) };
        return Ok((endpoints(&args.s3, ca_pem.as_deref())?, credentials));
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
    let count = if reach == Reach::OneDatacenter { 1 } else { usize::MAX };
    let nodes = near.into_iter().chain(far).take(count).flat_map(|datacenter| &datacenter.nodes);
    let addresses = if args.s3.is_empty() { nodes.map(|node| node.s3.clone()).collect() } else { args.s3.clone() };
    let endpoints = endpoints(&addresses, ca_pem.or(ready.ca_pem).as_deref())?;
    Ok((endpoints, Credentials { access_key, secret_key: SecretKey::new(secret_key) }))
}

fn endpoints(addresses: &[String], ca_pem: Option<&str>) -> Result<Endpoints> {
    let first = addresses.first().ok_or_else(|| UsageError("there is no S3 address to mount from".to_owned()))?;
    Ok(Endpoints::new(addresses, http_client(first, ca_pem)?, remark))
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
