//! Handles FUSE requests from the kernel. Each request runs as a task, which sends the response.
//!
//! This module makes no decisions; `mounted` implements the operations. The kernel checks permissions
//! (`default_permissions`) and caches attributes and names for the duration `CACHED`.

use std::ffi::OsStr;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use fuser::{
    BsdFileFlags, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    IoctlFlags, KernelConfig, LockOwner, Notifier, OpenFlags, RenameFlags, ReplyAttr, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyOpen, ReplyStatfs,
    ReplyWrite, ReplyXattr, Request, TimeOrNow, WriteFlags,
};
use meridian_env::Backoff;
use meridian_files::{FileAttributes, FileError, FileKind, LockKind, LockRange, NewAttributes, Owner};
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use crate::mounted::{Access, Creation, Mounted, NAME_LENGTH_MAX, Node};

/// How long the kernel may use attributes and names without a new request. Changes made through another mount become
/// visible after this time, or immediately when the file is opened.
const CACHED: Duration = Duration::from_secs(1);
const FIRST: Generation = Generation(0);
/// The unit of `st_blocks`.
const BLOCK_SIZE: u64 = 512;
/// The block size that `df` sees.
const SPACE_UNIT: u32 = 4096;
const NS_PER_S: i128 = 1_000_000_000;
/// The delay between attempts to acquire a lock for a waiting process. It starts at the minimum and doubles up to the
/// maximum.
const LOCK_DELAY_MIN: Duration = Duration::from_millis(20);
const LOCK_DELAY_MAX: Duration = Duration::from_millis(500);
/// A POSIX shell redirects the descriptors below this number.
const SHELL_DESCRIPTORS: u32 = 10;
/// How long `is_redirected` waits for `/proc`, which may itself wait for a process that is in `exec`.
const DESCRIPTORS_WAIT: Duration = Duration::from_secs(1);

// Linux constants.
const O_ACCMODE: i32 = 0o3;
const O_WRONLY: i32 = 0o1;
const O_EXCL: i32 = 0o200;
const O_TRUNC: i32 = 0o1000;
const O_APPEND: i32 = 0o2000;
const F_RDLCK: i32 = 0;
const F_UNLCK: i32 = 2;
const RENAME_NOREPLACE: u32 = 1;
const XATTR_CREATE: i32 = 1;
const XATTR_REPLACE: i32 = 2;
const TYPE_MASK: u32 = 0o170_000;
/// Only this namespace of extended attributes is supported. The other namespaces have kernel semantics that this store
/// does not implement.
const USER_NAMES: &str = "user.";

pub struct FileSystem {
    pub mounted: Arc<Mounted>,
    pub runtime: Handle,
    /// The requests that have no response yet.
    pub tasks: TaskTracker,
    /// Sends cache invalidations to the kernel. It is set once the FUSE session has been created.
    pub kernel: Arc<OnceLock<Notifier>>,
}

fn errno(error: &FileError) -> Errno {
    match error {
        FileError::NotFound => Errno::ENOENT,
        FileError::Exists => Errno::EEXIST,
        FileError::NotEmpty => Errno::ENOTEMPTY,
        FileError::IsDirectory => Errno::EISDIR,
        FileError::NotDirectory => Errno::ENOTDIR,
        FileError::Denied(_) => Errno::EACCES,
        FileError::NoSpace(_) | FileError::AttributesTooLarge => Errno::ENOSPC,
        FileError::TooLarge => Errno::EFBIG,
        FileError::BadName => Errno::EINVAL,
        FileError::LongName => Errno::ENAMETOOLONG,
        FileError::Locked => Errno::EAGAIN,
        FileError::NoAttribute => Errno::ENODATA,
        FileError::Changed => Errno::ESTALE,
        FileError::Failed(reason) | FileError::Unavailable(reason) => {
            tracing::warn!(reason, "an operation on a file failed");
            Errno::EIO
        }
    }
}

fn access_of(flags: i32) -> Access {
    if flags & (O_ACCMODE | O_APPEND) == O_WRONLY | O_APPEND { Access::AppendOnly } else { Access::Offsets }
}

fn time_of(ns: i128) -> SystemTime {
    let duration = |ns: u128| Duration::new((ns / NS_PER_S as u128) as u64, (ns % NS_PER_S as u128) as u32);
    let time = match u128::try_from(ns) {
        Ok(after) => UNIX_EPOCH.checked_add(duration(after)),
        Err(_) => UNIX_EPOCH.checked_sub(duration(ns.unsigned_abs())),
    };
    time.unwrap_or(UNIX_EPOCH)
}

fn ns_of(time: SystemTime) -> i128 {
    match time.duration_since(UNIX_EPOCH) {
        Ok(after) => after.as_nanos() as i128,
        Err(before) => -(before.duration().as_nanos() as i128),
    }
}

fn kind_of(kind: FileKind) -> FileType {
    match kind {
        FileKind::File => FileType::RegularFile,
        FileKind::Directory => FileType::Directory,
        FileKind::Link => FileType::Symlink,
        FileKind::Pipe => FileType::NamedPipe,
        FileKind::Socket => FileType::Socket,
        FileKind::CharacterDevice => FileType::CharDevice,
        FileKind::BlockDevice => FileType::BlockDevice,
    }
}

fn attr_of(node: &Node) -> FileAttr {
    let (attributes, modified) = (&node.attributes, time_of(node.attributes.modified_ns));
    FileAttr {
        ino: INodeNo(node.number),
        size: node.size,
        blocks: node.size.div_ceil(BLOCK_SIZE),
        atime: attributes.accessed_ns.map_or(modified, time_of),
        mtime: modified,
        ctime: time_of(attributes.changed_ns),
        crtime: modified,
        kind: kind_of(attributes.kind),
        perm: attributes.permissions as u16,
        // The link count is 1 for directories too, because subdirectories are not counted.
        nlink: u32::from(!node.is_deleted),
        uid: attributes.uid,
        gid: attributes.gid,
        rdev: attributes.device,
        blksize: SPACE_UNIT,
        flags: 0,
    }
}

/// Runs an operation as a task, and responds with its result or its error.
macro_rules! respond {
    ($self:ident, $reply:ident, |$mounted:ident| $operation:expr, |$value:pat_param| $success:expr) => {{
        let $mounted = Arc::clone(&$self.mounted);
        let task = async move {
            match $operation.await {
                Ok($value) => $success,
                Err(error) => $reply.error(errno(&error)),
            }
        };
        $self.tasks.spawn_on(task, &$self.runtime);
    }};
}

/// Converts a file name to text. Object keys must be UTF-8, so the response is `EINVAL` for any other name.
macro_rules! text {
    ($name:expr, $reply:ident) => {
        match $name.to_str() {
            Some(text) => text.to_owned(),
            None => return $reply.error(Errno::EINVAL),
        }
    };
}

impl FileSystem {
    /// The attributes of a new file.
    fn attributes(&self, request: &Request, kind: FileKind, mode: u32) -> FileAttributes {
        FileAttributes::new(kind, mode & !TYPE_MASK, self.owner(request), self.mounted.tree.client().now_ns())
    }

    fn owner(&self, request: &Request) -> Owner {
        Owner { uid: request.uid(), gid: request.gid(), ..self.mounted.tree.owner() }
    }
}

impl Filesystem for FileSystem {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> std::io::Result<()> {
        // These capabilities are optional. Without `FUSE_POSIX_LOCKS`, locks apply only on this machine. Without the
        // other capabilities, the kernel uses simpler requests. Every listing looks its entries up (there is no
        // `FUSE_READDIRPLUS_AUTO`), because only a lookup decides the inode number of a copy.
        for wanted in [InitFlags::FUSE_POSIX_LOCKS, InitFlags::FUSE_DO_READDIRPLUS, InitFlags::FUSE_PARALLEL_DIROPS] {
            if config.add_capabilities(wanted).is_err() {
                tracing::debug!(?wanted, "the kernel does not offer this capability of FUSE");
            }
        }
        Ok(())
    }

    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let name = text!(name, reply);
        respond!(self, reply, |mounted| mounted.look_up(parent.0, &name), |node| {
            reply.entry(&CACHED, &attr_of(&node), FIRST);
        });
    }

    fn forget(&self, _: &Request, number: INodeNo, count: u64) {
        self.mounted.forget(number.0, count);
    }

    fn getattr(&self, _: &Request, number: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        respond!(self, reply, |mounted| mounted.attributes(number.0), |node| reply.attr(&CACHED, &attr_of(&node)));
    }

    fn setattr(
        &self,
        _: &Request,
        number: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        size: Option<u64>,
        accessed: Option<TimeOrNow>,
        modified: Option<TimeOrNow>,
        _: Option<SystemTime>,
        _: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        reply: ReplyAttr,
    ) {
        let now_ns = self.mounted.tree.client().now_ns();
        let of = |time| match time {
            TimeOrNow::SpecificTime(time) => ns_of(time),
            TimeOrNow::Now => now_ns,
        };
        let (permissions, modified_ns, accessed_ns) =
            (mode.map(|mode| mode & !TYPE_MASK), modified.map(of), accessed.map(of));
        let new = NewAttributes { permissions, uid, gid, modified_ns, accessed_ns };
        respond!(self, reply, |mounted| mounted.change(number.0, size, new), |node| {
            reply.attr(&CACHED, &attr_of(&node));
        });
    }

    fn readlink(&self, _: &Request, number: INodeNo, reply: ReplyData) {
        respond!(self, reply, |mounted| mounted.link_target(number.0), |target| reply.data(&target));
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        device: u32,
        reply: ReplyEntry,
    ) {
        let name = text!(name, reply);
        let mut attributes = self.attributes(request, FileKind::of_mode(mode), mode);
        attributes.device = device;
        respond!(self, reply, |mounted| mounted.make_file((parent.0, &name), attributes, Bytes::new()), |node| {
            reply.entry(&CACHED, &attr_of(&node), FIRST);
        });
    }

    fn mkdir(&self, request: &Request, parent: INodeNo, name: &OsStr, mode: u32, _: u32, reply: ReplyEntry) {
        let (name, owner) = (text!(name, reply), self.owner(request));
        respond!(self, reply, |mounted| mounted.make_directory(parent.0, &name, mode & !TYPE_MASK, owner), |node| {
            reply.entry(&CACHED, &attr_of(&node), FIRST);
        });
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = text!(name, reply);
        respond!(self, reply, |mounted| mounted.remove_file(parent.0, &name), |()| reply.ok());
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = text!(name, reply);
        respond!(self, reply, |mounted| mounted.remove_directory(parent.0, &name), |()| reply.ok());
    }

    fn symlink(&self, request: &Request, parent: INodeNo, name: &OsStr, target: &Path, reply: ReplyEntry) {
        let (name, attributes) = (text!(name, reply), self.attributes(request, FileKind::Link, 0o777));
        let target = Bytes::copy_from_slice(target.as_os_str().as_encoded_bytes());
        respond!(self, reply, |mounted| mounted.make_file((parent.0, &name), attributes, target), |node| {
            reply.entry(&CACHED, &attr_of(&node), FIRST);
        });
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        reply: ReplyEmpty,
    ) {
        if flags.bits() & !RENAME_NOREPLACE != 0 {
            return reply.error(Errno::EINVAL);
        }
        let (name, new_name) = (text!(name, reply), text!(new_name, reply));
        let is_new = flags.bits() & RENAME_NOREPLACE != 0;
        respond!(self, reply, |mounted| mounted.rename((parent.0, &name), (new_parent.0, &new_name), is_new), |()| {
            reply.ok()
        });
    }

    // `link`, `ioctl` and `fallocate` are not supported. The default implementations in `fuser` would log a warning for
    // each call.
    fn link(&self, _: &Request, _: INodeNo, _: INodeNo, _: &OsStr, reply: ReplyEntry) {
        reply.error(Errno::EPERM);
    }

    fn ioctl(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: IoctlFlags,
        _: u32,
        _: &[u8],
        _: u32,
        reply: ReplyIoctl,
    ) {
        // This call is frequent, because Python checks for each file whether it is a terminal.
        reply.error(Errno::ENOTTY);
    }

    fn fallocate(&self, _: &Request, _: INodeNo, _: FileHandle, _: u64, _: u64, _: i32, reply: ReplyEmpty) {
        // After this error, programs write zeros instead, or skip the preallocation.
        reply.error(Errno::EOPNOTSUPP);
    }

    fn open(&self, _: &Request, number: INodeNo, flags: OpenFlags, reply: ReplyOpen) {
        // Other clients may have written the file. So `FOPEN_KEEP_CACHE` is not set, and the kernel drops its cached
        // pages of the file.
        respond!(self, reply, |mounted| mounted.open(number.0, access_of(flags.0)), |handle| {
            reply.opened(FileHandle(handle), FopenFlags::empty());
        });
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        flags: i32,
        reply: ReplyCreate,
    ) {
        let (name, owner) = (text!(name, reply), self.owner(request));
        let has = |flag| flags & flag != 0;
        let creation = Creation { is_new: has(O_EXCL), is_cut: has(O_TRUNC), is_append: has(O_APPEND) };
        respond!(
            self,
            reply,
            |mounted| mounted.create((parent.0, &name), mode & !TYPE_MASK, owner, creation, access_of(flags)),
            |(node, handle)| {
                reply.created(&CACHED, &attr_of(&node), FIRST, FileHandle(handle), FopenFlags::empty())
            }
        );
    }

    fn read(
        &self,
        _: &Request,
        number: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        respond!(self, reply, |mounted| mounted.read(number.0, offset, size), |bytes| reply.data(&bytes));
    }

    fn write(
        &self,
        _: &Request,
        number: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        how: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let data = Bytes::copy_from_slice(data);
        let size = data.len() as u32;
        // With `O_APPEND`, ignore the kernel's offset, because the kernel does not know what other mounts have
        // appended. Writes of memory-mapped pages (`FUSE_WRITE_CACHE`) are the exception: their offset is exact.
        let is_append = flags.0 & O_APPEND != 0 && !how.contains(WriteFlags::FUSE_WRITE_CACHE);
        respond!(self, reply, |mounted| mounted.write(number.0, offset, &data, is_append), |()| reply.written(size));
    }

    fn flush(&self, request: &Request, number: INodeNo, _: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        let process = request.pid();
        let flush = move |mounted: Arc<Mounted>| async move {
            let is_unused = mounted.is_blank(number.0) && is_redirected(process, number.0).await;
            if is_unused { Ok(()) } else { mounted.flush(number.0, owner.0).await }
        };
        respond!(self, reply, |mounted| flush(mounted), |()| reply.ok());
    }

    fn release(
        &self,
        _: &Request,
        number: INodeNo,
        _: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        respond!(self, reply, |mounted| mounted.release(number.0), |()| reply.ok());
    }

    fn fsync(&self, _: &Request, number: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        respond!(self, reply, |mounted| mounted.commit(number.0), |()| reply.ok());
    }

    fn fsyncdir(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        // There is nothing to sync, because a change of a directory is durable when its operation returns.
        reply.ok();
    }

    fn opendir(&self, _: &Request, number: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        reply.opened(FileHandle(self.mounted.open_directory(number.0)), FopenFlags::empty());
    }

    fn readdir(&self, _: &Request, number: INodeNo, handle: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let of = Arc::clone(&self.mounted);
        respond!(self, reply, |mounted| mounted.listing(handle.0, offset == 0), |listing| {
            let dots = [(".", number.0), ("..", of.parent_of(&listing))];
            let dots = dots.map(|(name, number)| (name, FileType::Directory, number)).into_iter();
            let named = listing.entries.iter();
            let named =
                named.map(|it| (it.name.as_str(), kind_of(it.found.attributes.kind), of.number_in(&listing, it)));
            for (position, (name, kind, number)) in dots.chain(named).enumerate().skip(offset as usize) {
                if reply.add(INodeNo(number), position as u64 + 1, kind, name) {
                    break;
                }
            }
            reply.ok();
        });
    }

    fn readdirplus(
        &self,
        _: &Request,
        number: INodeNo,
        handle: FileHandle,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let of = Arc::clone(&self.mounted);
        respond!(self, reply, |mounted| mounted.listing(handle.0, offset == 0), |listing| {
            // `.` and `..` get dummy attributes, because the kernel ignores the attributes of these two entries.
            let dot = FileAttributes::of(&[], true, of.tree.owner(), 0);
            let dots = [(".", number.0), ("..", of.parent_of(&listing))];
            for (position, (name, number)) in dots.into_iter().enumerate().skip(offset as usize) {
                let dot = attr_of(&Node { number, attributes: dot.clone(), size: 0, is_deleted: false });
                if reply.add(dot.ino, position as u64 + 1, name, &Duration::ZERO, &dot, FIRST) {
                    return reply.ok();
                }
            }
            let mut has_entries = false;
            for (position, entry) in listing.entries.iter().enumerate().skip((offset as usize).saturating_sub(2)) {
                let node = match of.entry(&listing, entry).await {
                    Ok(Some(node)) => node,
                    Ok(None) => continue,
                    Err(error) if !has_entries => return reply.error(errno(&error)),
                    // Send the entries so far. The kernel then requests this entry again, and gets the error.
                    Err(_) => break,
                };
                let attr = attr_of(&node);
                if reply.add(attr.ino, position as u64 + 3, &entry.name, &CACHED, &attr, FIRST) {
                    // The entry did not fit into the reply, so undo the increment of the lookup count that
                    // `Mounted::entry` made.
                    of.forget(node.number, 1);
                    break;
                }
                has_entries = true;
            }
            reply.ok();
        });
    }

    fn releasedir(&self, _: &Request, _: INodeNo, handle: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.mounted.release_directory(handle.0);
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        respond!(self, reply, |mounted| mounted.tree.space(), |(total, free)| {
            let unit = u64::from(SPACE_UNIT);
            let (blocks, free) = (total / unit, free / unit);
            reply.statfs(blocks, free, free, 0, 0, SPACE_UNIT, NAME_LENGTH_MAX as u32, SPACE_UNIT);
        });
    }

    fn setxattr(
        &self,
        _: &Request,
        number: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: i32,
        _: u32,
        reply: ReplyEmpty,
    ) {
        let (name, value) = (text!(name, reply), value.to_vec());
        if !name.starts_with(USER_NAMES) {
            return reply.error(Errno::EOPNOTSUPP);
        }
        let change = move |known: &mut std::collections::BTreeMap<String, Vec<u8>>| {
            match (known.contains_key(&name), flags) {
                (true, XATTR_CREATE) => return Err(FileError::Exists),
                (false, XATTR_REPLACE) => return Err(FileError::NoAttribute),
                _ => {}
            }
            known.insert(name, value);
            Ok(())
        };
        respond!(self, reply, |mounted| mounted.change_extended(number.0, change), |()| reply.ok());
    }

    fn getxattr(&self, _: &Request, number: INodeNo, name: &OsStr, size: u32, reply: ReplyXattr) {
        let name = text!(name, reply);
        if !name.starts_with(USER_NAMES) {
            // After "not supported", `ls -l` stops requesting the ACL and the security label of each file.
            return reply.error(Errno::EOPNOTSUPP);
        }
        respond!(self, reply, |mounted| mounted.attributes(number.0), |node| {
            match node.attributes.extended.get(&name) {
                Some(value) => send(reply, value, size),
                None => reply.error(Errno::ENODATA),
            }
        });
    }

    fn listxattr(&self, _: &Request, number: INodeNo, size: u32, reply: ReplyXattr) {
        respond!(self, reply, |mounted| mounted.attributes(number.0), |node| {
            let names = node.attributes.extended.keys().flat_map(|name| [name.as_bytes(), &[0]].concat());
            send(reply, &names.collect::<Vec<u8>>(), size);
        });
    }

    fn removexattr(&self, _: &Request, number: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let name = text!(name, reply);
        let change = move |known: &mut std::collections::BTreeMap<String, Vec<u8>>| {
            known.remove(&name).map(drop).ok_or(FileError::NoAttribute)
        };
        respond!(self, reply, |mounted| mounted.change_extended(number.0, change), |()| reply.ok());
    }

    fn getlk(
        &self,
        _: &Request,
        number: INodeNo,
        _: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        _: u32,
        reply: ReplyLock,
    ) {
        let (range, kind) = (LockRange { start, end }, lock_kind(typ));
        respond!(self, reply, |mounted| mounted.test_lock(number.0, owner.0, range, kind), |found| match found {
            None => reply.locked(0, 0, F_UNLCK, 0),
            Some(held) => {
                let typ = if held.kind == LockKind::Shared { F_RDLCK } else { F_RDLCK + 1 };
                reply.locked(held.range.start, held.range.end, typ, held.process);
            }
        });
    }

    fn setlk(
        &self,
        _: &Request,
        number: INodeNo,
        _: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        typ: i32,
        process: u32,
        sleep: bool,
        reply: ReplyEmpty,
    ) {
        let (range, kind) = (LockRange { start, end }, (typ != F_UNLCK).then(|| lock_kind(typ)));
        let (mounted, kernel) = (Arc::clone(&self.mounted), Arc::clone(&self.kernel));
        let task = async move {
            let mut backoff = Backoff::new(LOCK_DELAY_MIN, LOCK_DELAY_MAX);
            loop {
                match mounted.set_lock(number.0, (owner.0, process), range, kind).await {
                    Ok(()) => break,
                    Err(FileError::Locked) if sleep && has_signal(process) => return reply.error(Errno::EINTR),
                    Err(FileError::Locked) if sleep => {}
                    Err(error) => return reply.error(errno(&error)),
                }
                backoff.pause().await;
            }
            if kind.is_none() {
                return reply.ok();
            }
            // Invalidate the page cache, because the previous lock holder may have written the file through another
            // mount. The call blocks until running reads have finished.
            let dropping = move || kernel.get().map_or(Ok(()), |kernel| kernel.inval_inode(number, 0, 0));
            match tokio::task::spawn_blocking(dropping).await {
                Ok(Ok(())) => reply.ok(),
                failure => reply.error(errno(&FileError::Failed(format!("invalidate the page cache: {failure:?}")))),
            }
        };
        self.tasks.spawn_on(task, &self.runtime);
    }
}

/// Whether a process has a pending signal. A signal is not delivered until the system call returns, so without this
/// check a process that waits for a lock could not be terminated. The check reads `/proc`, because `fuser` does not
/// forward the kernel's interrupt message.
fn has_signal(process: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap_or_default();
    let signals = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        line.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default()
    };
    (signals("SigPnd:") | signals("ShdPnd:")) & !signals("SigBlk:") != 0
}

/// Whether a process still has an inode open as one of the descriptors of a shell. For `> file`, a shell opens the
/// file, duplicates the descriptor and closes the first one. That `close` must not store an empty version.
async fn is_redirected(process: u32, number: u64) -> bool {
    let reading = tokio::task::spawn_blocking(move || {
        let line = format!("\nino:\t{number}\n");
        let facts = |descriptor| std::fs::read_to_string(format!("/proc/{process}/fdinfo/{descriptor}"));
        (0..SHELL_DESCRIPTORS).any(|descriptor| facts(descriptor).is_ok_and(|facts| facts.contains(&line)))
    });
    matches!(tokio::time::timeout(DESCRIPTORS_WAIT, reading).await, Ok(Ok(true)))
}

fn lock_kind(typ: i32) -> LockKind {
    if typ == F_RDLCK { LockKind::Shared } else { LockKind::Exclusive }
}

/// Responds with the value of an extended attribute. If `size` is 0, responds only with the length of the value.
fn send(reply: ReplyXattr, value: &[u8], size: u32) {
    match size as usize {
        0 => reply.size(value.len() as u32),
        room if room < value.len() => reply.error(Errno::ERANGE),
        _ => reply.data(value),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_conversion_round_trips_before_and_after_1970() {
        for ns in [0, 1, NS_PER_S + 5, -1, -5 * NS_PER_S - 7] {
            assert_eq!(ns_of(time_of(ns)), ns);
        }
    }

    #[test]
    fn the_test_process_has_no_pending_signal() {
        assert!(!has_signal(std::process::id()) && !has_signal(0));
    }
}
