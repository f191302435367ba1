//! The host's mounts, devices, tools and Unix sockets.
//!
//! Whether a path is mounted is read from the kernel's table. `stat` would fail or hang on a volume whose process has
//! ended.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use rustix::fs::{Mode, OFlags, major, minor};
use tokio::net::UnixListener;
use tokio::process::Command;

/// A line of `/proc/self/mountinfo`.
#[derive(Debug, Clone)]
pub struct Mount {
    /// `MAJOR:MINOR` of the file system.
    pub number: String,
    /// The part of the file system that is mounted.
    root: String,
    pub path: String,
    pub is_read_only: bool,
    pub file_system: String,
    source: String,
}

impl Mount {
    /// In the order in which they were mounted.
    pub fn all() -> io::Result<Vec<Self>> {
        Ok(String::from_utf8_lossy(&fs::read("/proc/self/mountinfo")?).lines().filter_map(Self::parse).collect())
    }

    /// The topmost mount at a path that `resolved` has returned.
    pub fn at(path: &str) -> io::Result<Option<Self>> {
        Ok(Self::all()?.into_iter().rfind(|mount| mount.path == path))
    }

    /// The mounts of the file system on `device`, and of the device file itself.
    pub fn of_device(device: &str) -> io::Result<Vec<Self>> {
        let number = match device_number(device) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            number => number?,
        };
        let root = device.strip_prefix("/dev");
        let is_file = |mount: &Self| mount.is_device_file() && Some(mount.root.as_str()) == root;
        Ok(Self::all()?.into_iter().filter(|mount| mount.number == number || is_file(mount)).collect())
    }

    pub fn of_bucket(bucket: &str) -> io::Result<Vec<Self>> {
        Ok(Self::all()?.into_iter().filter(|mount| mount.is_fuse() && mount.source == bucket).collect())
    }

    /// For the mount of a volume: whether that is a block volume.
    pub fn is_device_file(&self) -> bool {
        self.file_system.ends_with("tmpfs")
    }

    pub fn is_fuse(&self) -> bool {
        matches!(self.file_system.as_str(), "fuse" | "fuse.meridian")
    }

    /// Another mount of the same file system.
    pub fn sibling(&self) -> io::Result<Option<Self>> {
        Ok(Self::all()?.into_iter().find(|other| other.number == self.number && other.path != self.path))
    }

    fn parse(line: &str) -> Option<Self> {
        const ESCAPES: [(&str, &str); 4] = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
        let plain = |text: &str| ESCAPES.iter().fold(text.to_owned(), |text, (from, to)| text.replace(from, to));
        let (left, right) = line.split_once(" - ")?;
        let (mut left, mut right) = (left.split(' ').skip(2).map(plain), right.split(' ').map(plain));
        Some(Self {
            number: left.next()?,
            root: left.next()?,
            path: left.next()?,
            is_read_only: left.next()?.starts_with("ro"),
            file_system: right.next()?,
            source: right.next()?,
        })
    }
}

/// The path as the table of mounts spells it. Its last component is not accessed.
pub fn resolved(path: &str) -> String {
    let real = || Some(Path::new(path).parent()?.canonicalize().ok()?.join(Path::new(path).file_name()?));
    real().map_or_else(|| path.to_owned(), |real| real.display().to_string())
}

/// Does nothing if `path` is not mounted. It never unmounts lazily, because writes could then follow.
pub async fn unmount(path: &str) -> io::Result<()> {
    if Mount::at(path)?.is_some() {
        run("umount", &["--no-canonicalize", "--internal-only", path]).await?;
    }
    Ok(())
}

fn device_number(device: &str) -> io::Result<String> {
    fs::metadata(device).map(|found| format!("{}:{}", major(found.rdev()), minor(found.rdev())))
}

/// In bytes.
pub fn device_size(device: &str) -> io::Result<u64> {
    let sectors = fs::read_to_string(format!("/sys/dev/block/{}/size", device_number(device)?))?;
    Ok(sectors.trim().parse::<u64>().map_err(io::Error::other)? * 512)
}

/// Also detects a file system that is mounted only in another namespace.
pub fn is_in_use(device: &str) -> io::Result<bool> {
    let exclusive = rustix::fs::open(device, OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC, Mode::empty());
    Ok(exclusive.err() == Some(rustix::io::Errno::BUSY) || !Mount::of_device(device)?.is_empty())
}

/// Runs a call that may wait for a volume.
pub async fn blocking<T: Send + 'static>(call: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(call).await?
}

/// Runs a tool, and returns its output. There is no timeout, because an interrupted tool can damage a file system.
pub async fn run(program: &str, words: &[&str]) -> io::Result<String> {
    run_accepting(&[0], program, words).await
}

/// Like `run`, but each of the exit `codes` counts as success.
pub async fn run_accepting(codes: &[i32], program: &str, words: &[&str]) -> io::Result<String> {
    let output = Command::new(program).args(words).stdin(Stdio::null()).output().await;
    let output = output.map_err(|error| io::Error::other(format!("run {program}: {error}; is it installed?")))?;
    let [printed, errors] = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).trim().to_owned());
    if output.status.code().is_some_and(|code| codes.contains(&code)) {
        return Ok(printed);
    }
    Err(io::Error::other(format!("{program} failed ({}): {errors:.1000} {printed:.1000}", output.status)))
}

/// A Unix socket that only its owner and its group may use.
pub struct Socket {
    pub(crate) listener: UnixListener,
    pub(crate) path: PathBuf,
    /// Keeps a second process from replacing the socket.
    pub(crate) lock: File,
}

impl Socket {
    /// Replaces the socket of a process that has ended. Call it inside a runtime.
    ///
    /// # Errors
    /// Another process listens at `path`, or another kind of file is there.
    pub fn bind(path: &Path) -> io::Result<Self> {
        path.parent().map(fs::create_dir_all).transpose()?;
        let lock = File::create(path.with_added_extension("lock"))?;
        lock.try_lock().map_err(|_| io::Error::new(ErrorKind::AddrInUse, "another process listens there"))?;
        if fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket()) {
            fs::remove_file(path)?;
        }
        let listener = UnixListener::bind(path)?;
        fs::set_permissions(path, Permissions::from_mode(0o660))?;
        Ok(Self { listener, path: path.to_owned(), lock })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounts_are_parsed_with_escapes_and_optional_fields() {
        let line = r"36 35 0:51 / /a\040-\040b\134040 ro,nosuid shared:1 master:2 - fuse.meridian photos rw";
        let mount = Mount::parse(line).unwrap();
        assert_eq!([&mount.number, &mount.path, &mount.source], ["0:51", r"/a - b\040", "photos"]);
        assert!(mount.is_read_only && mount.is_fuse() && !mount.is_device_file());
    }
}
