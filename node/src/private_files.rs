//! Protects a node's data from other users of its machine. This is necessary because objects are stored unencrypted,
//! unless encryption is enabled for them.
//!
//! The umask of the process makes every new file private to its owner, including the files that RocksDB creates. When a
//! node starts, it also removes the permissions of other users from the files that already exist in its data directory.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::fs::Mode;

/// Permissions of the group and of others.
const OTHERS: u32 = 0o077;

/// Sets the umask, so that new files are private to their owner. Must be called before any thread starts.
pub fn restrict_new_files() {
    rustix::process::umask(Mode::from_raw_mode(OTHERS));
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
