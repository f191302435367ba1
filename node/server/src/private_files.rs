//! Protects a node's data from other users of its machine. This is necessary because objects are stored unencrypted,
//! unless encryption is enabled for them.
//!
//! The umask of the process makes every new file private to its owner, including the files that RocksDB creates. When a
//! node starts, it also removes the permissions of other users from the files that already exist in its data directory.

use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown, lchown};
use std::path::Path;

use anyhow::{Context, Result};
use meridian_env::disk::check_responds;
use rustix::fs::Mode;

/// Permissions of the group and of others.
const OTHERS: u32 = 0o077;

/// Sets the umask, so that new files are private to their owner. Must be called before any thread starts.
pub fn restrict_new_files() {
    rustix::process::umask(Mode::from_raw_mode(OTHERS));
}

/// Lets everybody read new files. It is for commands that write only documentation.
pub fn allow_reading_new_files() {
    rustix::process::umask(Mode::from_raw_mode(0o022));
}

/// Applies `tighten` to a node's data directory. Also follows `meta` and `volumes` if they are symbolic links, for
/// example to other disks.
pub fn tighten_data(data: &Path) {
    tighten(data);
    for part in ["meta", "volumes"].map(|name| data.join(name)).iter().filter(|part| part.is_symlink()) {
        tighten(part);
    }
}

/// Removes the permissions of other users from a directory and everything in it. A failure is only logged, because some
/// container platforms mount a directory that belongs to another user. The files that the node creates there are still
/// private.
pub fn tighten(directory: &Path) {
    if let Err(error) = tighten_tree(directory) {
        tracing::warn!(directory = %directory.display(), %error, "other users of this machine may read this directory");
    }
}

fn tighten_tree(directory: &Path) -> io::Result<()> {
    // The directory itself may be a link to a larger disk; links inside are not followed.
    tighten_one(directory, &std::fs::metadata(directory)?)?;
    for entry in std::fs::read_dir(directory)? {
        let (path, metadata) = match entry.and_then(|entry| Ok((entry.path(), entry.metadata()?))) {
            // Skip a temporary file that was deleted since the directory was read.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            found => found?,
        };
        if metadata.is_dir() {
            tighten_tree(&path)?;
        } else if metadata.is_file() {
            tighten_one(&path, &metadata)?;
        }
    }
    Ok(())
}

fn tighten_one(path: &Path, metadata: &std::fs::Metadata) -> io::Result<()> {
    let mode = metadata.permissions().mode();
    if mode & OTHERS == 0 {
        return Ok(());
    }
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode & !OTHERS))
}

/// Writes a file atomically. A new file is readable only by the owner of its directory.
#[allow(clippy::disallowed_methods, reason = "the file belongs to a command, not to a running node")]
pub fn write_atomically(path: &Path, content: &[u8]) -> Result<()> {
    check_responds(path).with_context(|| format!("write {}", path.display()))?;
    // The parent of a bare file name is the empty path, which can't be opened.
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let partial = path.with_extension("partial");
    let mut file = std::fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&partial)
        .with_context(|| format!("create {}", partial.display()))?;
    keep_owner(&file, path, parent);
    file.write_all(content).and_then(|()| file.sync_all()).with_context(|| format!("write {}", partial.display()))?;
    std::fs::rename(&partial, path).with_context(|| format!("rename to {}", path.display()))?;
    std::fs::File::open(parent).and_then(|dir| dir.sync_all()).with_context(|| format!("sync {}", parent.display()))
}

/// Creates a directory with its parents. If the caller is root, each new directory gets the owner of its parent
/// directory, because the node runs as that owner. `write_atomically` does the same for files.
pub fn create_directory(path: &Path) -> Result<()> {
    check_responds(path).with_context(|| format!("create {}", path.display()))?;
    if path.is_dir() {
        return Ok(());
    }
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    if let Some(parent) = parent {
        create_directory(parent)?;
    }
    match std::fs::create_dir(path) {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => return Ok(()),
        created => created.with_context(|| format!("create {}", path.display()))?,
    }
    if let Ok(parent) = std::fs::metadata(parent.unwrap_or(Path::new("."))) {
        // A failure is ignored, because only root may change the owner.
        let _ = lchown(path, Some(parent.uid()), Some(parent.gid()));
    }
    Ok(())
}

/// `file` is about to replace the file at `path`. Gives `file` the owner of the old file, or the owner of the directory
/// `parent` if there is no old file. This lets the user that runs the node read a file that root has written.
fn keep_owner(file: &std::fs::File, path: &Path, parent: &Path) {
    let replaced = std::fs::metadata(path).ok();
    if let Some(replaced) = &replaced {
        let _ = file.set_permissions(replaced.permissions());
    }
    if let Some(owner) = replaced.or_else(|| std::fs::metadata(parent).ok()) {
        // A failure is ignored, because only root may change the owner.
        let _ = fchown(file, Some(owner.uid()), Some(owner.gid()));
    }
}

/// Deletes a file, so that it stays deleted after a power failure.
#[allow(clippy::disallowed_methods, reason = "it holds no data, and the caller stops after a failure")]
pub fn remove_durably(path: &Path) -> Result<()> {
    check_responds(path)
        .and_then(|()| std::fs::remove_file(path))
        .with_context(|| format!("delete {}", path.display()))?;
    let parent = path.parent().unwrap_or(Path::new("."));
    std::fs::File::open(parent).and_then(|dir| dir.sync_all()).with_context(|| format!("sync {}", parent.display()))
}
