//! A disk as a FUSE file system that consists of one file, for a loop device. The file of `nbdfuse` can't grow.

use std::io;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, InitFlags, KernelConfig, LockOwner,
    OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyOpen, ReplyStatfs, ReplyWrite, Request, WriteFlags,
};
use meridian_admin_api::BLOCK_SIZE;
use rustix::fs::FallocateFlags;
use tokio::runtime::Handle;

use crate::engine::{Disk, DiskError};
use crate::nbd::{Export, log_failure};

/// How many requests the kernel sends without waiting.
const DEPTH_MAX: u16 = 128;

pub(super) struct DiskFile {
    pub(super) export: Export,
    pub(super) runtime: Handle,
}

impl DiskFile {
    /// Starts a request of `length` bytes when it gets its share of the budget.
    fn start<Work: Future<Output = ()> + Send + 'static>(&self, length: u32, work: impl FnOnce(Disk) -> Work) {
        let share = futures::executor::block_on(self.export.reserve(length));
        let work = work(self.export.disk.clone());
        self.runtime.spawn(async move {
            work.await;
            drop(share);
        });
    }
}

impl Filesystem for DiskFile {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Without these, the device is only slower.
        config.add_capabilities(InitFlags::FUSE_ASYNC_DIO).ok();
        config.set_max_background(DEPTH_MAX).ok();
        Ok(())
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attributes = FileAttr {
            ino,
            size: self.export.disk.size(),
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: BLOCK_SIZE as u32,
            flags: 0,
        };
        reply.attr(&Duration::ZERO, &attributes);
    }

    /// The loop device takes the unit of its discards from here.
    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        reply.statfs(0, 0, 0, 0, 0, BLOCK_SIZE as u32, 0, 0);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        self.start(size, |disk| async move {
            match disk.read(offset, size as usize).await {
                Ok(bytes) => reply.data(&bytes),
                Err(error) => reply.error(failed(offset, &error)),
            }
        });
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let (size, data) = (data.len() as u32, Bytes::copy_from_slice(data));
        self.start(size, |disk| async move {
            match disk.write(offset, data).await {
                Ok(()) => reply.written(size),
                Err(error) => reply.error(failed(offset, &error)),
            }
        });
    }

    fn fallocate(&self, _: &Request, _: INodeNo, _: FileHandle, offset: u64, size: u64, mode: i32, reply: ReplyEmpty) {
        if mode as u32 & (FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE).bits() == 0 {
            return reply.error(Errno::EOPNOTSUPP);
        }
        self.start(0, |disk| async move {
            match disk.zero(offset, size).await {
                Ok(()) => reply.ok(),
                Err(error) => reply.error(failed(offset, &error)),
            }
        });
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply.ok();
    }
}

fn failed(offset: u64, error: &DiskError) -> Errno {
    log_failure(offset, error);
    Errno::EIO
}
