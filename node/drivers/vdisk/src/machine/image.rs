//! Copies raw images to and from a disk. Holes are skipped in both directions.

use std::fs::File;
use std::io::{self, Seek};
use std::ops::Range;
use std::os::unix::fs::{FileExt, FileTypeExt};
use std::path::Path;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};
use meridian_admin_api::BLOCK_SIZE;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;
use tokio::task::spawn_blocking;

use crate::engine::Disk;

const PIECE_SIZE_MAX: u64 = 2 << 20;
const PIECES_IN_FLIGHT_MAX: usize = 16;
/// How qcow2, VMDK and VHDX files begin.
const OTHER_FORMATS: [&[u8; 4]; 3] = [b"QFI\xfb", b"KDMV", b"vhdx"];

/// A raw image in a file or on a block device.
pub struct Image {
    file: Arc<File>,
    size: u64,
}

impl Image {
    /// # Errors
    /// It can't be read, is empty, or has a known format other than raw.
    pub fn open(path: &Path) -> io::Result<Self> {
        let kind = path.metadata()?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            return Err(io::Error::other("it is neither a file nor a block device"));
        }
        let (mut file, mut start) = (File::open(path)?, [0; 4]);
        if file.read_at(&mut start, 0)? == 0 || OTHER_FORMATS.contains(&&start) {
            return Err(io::Error::other("it is not a raw image; convert it with `qemu-img convert -O raw`"));
        }
        Ok(Self { size: file.seek(io::SeekFrom::End(0))?, file: Arc::new(file) })
    }

    /// The size of the smallest disk that holds the image, in bytes.
    pub fn disk_size(&self) -> u64 {
        self.size.next_multiple_of(BLOCK_SIZE)
    }

    /// Replaces all contents of `disk`. `progress` gets the offset that the copy has reached.
    pub async fn import(&self, disk: &Disk, progress: impl Fn(u64)) -> io::Result<()> {
        disk.zero(0, disk.size()).await.map_err(io::Error::other)?;
        let pieces = stream::try_unfold(0, |offset| {
            let (file, size) = (Arc::clone(&self.file), self.size);
            async move {
                let piece = spawn_blocking(move || next_piece(&file, offset..size)).await??;
                io::Result::Ok(piece.map(|(range, bytes)| ((range.start, bytes), range.end)))
            }
        });
        let write = |(offset, bytes): (u64, Vec<u8>)| {
            progress(offset);
            async move { disk.write(offset, bytes.into()).await.map_err(io::Error::other) }
        };
        pieces.try_for_each_concurrent(PIECES_IN_FLIGHT_MAX, write).await
    }

    /// Writes `disk`, which must not change, to a new file. The file gets its name when it is complete and durable.
    ///
    /// # Errors
    /// `path` exists, or the copy fails. No file is left, also if the future is dropped.
    pub async fn export(disk: &Disk, path: &Path, progress: impl Fn(u64)) -> io::Result<()> {
        let path = std::path::absolute(path)?;
        let directory = path.parent().unwrap_or(&path);
        let (file, unfinished) = tempfile::NamedTempFile::with_prefix_in("unfinished-export-", directory)?.into_parts();
        let (file, size, mut offset) = (Arc::new(file), disk.size(), 0);
        file.set_len(size)?;
        while offset < size {
            let mut ranges = Vec::new();
            for extent in disk.extents(offset, size - offset).await.map_err(io::Error::other)? {
                ranges.extend(extent.is_data.then_some(offset..offset + extent.length));
                offset += extent.length;
            }
            let pieces = ranges.into_iter().flat_map(|Range { start, end }| {
                (start..end).step_by(PIECE_SIZE_MAX as usize).map(move |at| (at, PIECE_SIZE_MAX.min(end - at)))
            });
            let copy = |(at, length): (u64, u64)| {
                progress(at);
                let file = Arc::clone(&file);
                async move {
                    let bytes = disk.read(at, length as usize).await.map_err(io::Error::other)?;
                    spawn_blocking(move || file.write_all_at(&bytes, at)).await?
                }
            };
            stream::iter(pieces).map(Ok).try_for_each_concurrent(PIECES_IN_FLIGHT_MAX, copy).await?;
        }
        spawn_blocking(move || rustix::fs::fsync(file)).await??;
        unfinished.persist_noclobber(&path)?;
        Ok(rustix::fs::fsync(File::open(directory)?)?)
    }
}

/// Reads the first piece of `rest` that does not begin in a hole.
fn next_piece(file: &File, rest: Range<u64>) -> io::Result<Option<(Range<u64>, Vec<u8>)>> {
    let start = match seek(file, SeekFrom::Data(rest.start)) {
        Err(Errno::NXIO) => rest.end,
        // Block devices do not know their holes.
        found => found.unwrap_or(rest.start),
    };
    if start >= rest.end {
        return Ok(None);
    }
    let end = rest.end.min(start + PIECE_SIZE_MAX);
    let mut bytes = vec![0; (end - start) as usize];
    file.read_exact_at(&mut bytes, start)?;
    Ok(Some((start..end, bytes)))
}
