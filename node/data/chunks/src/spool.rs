//! Stores the bytes of slow uploads on disk until a whole chunk has arrived. So an incomplete chunk occupies no
//! memory, and the objects of a slow client are stored like all other objects.
//!
//! Each chunk has its own file, which is unlinked once it is open, so a crash leaves nothing behind. The file is
//! encrypted under keys that exist only in memory. So the plaintext of an encrypted object never reaches the disk, and
//! corruption causes an error instead of a wrong object.
//!
//! Invariants: there are at most `SPOOLED_CHUNKS_MAX` files. Nothing more is spooled while the disk has less than
//! `FREE_BYTES_MIN` free.

use std::io::IoSlice;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Bytes, BytesMut};
use meridian_cipher::{ChunkCipher, DATA_KEY_LENGTH, stored_length, window};
use meridian_control::PLACEMENT_FREE_BYTES_MIN;
use meridian_env::{DiskError, DiskFile, FileSystem, entropy};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::ChunkError;

/// The maximum number of chunks on disk at the same time. It equals the maximum number of connections to one port.
const SPOOLED_CHUNKS_MAX: usize = 4096;
/// The spool accepts no more bytes when the disk has less free space than this. Appends to volumes have a lower
/// threshold, so volumes still accept appends after the spool has stopped.
const FREE_BYTES_MIN: u64 = PLACEMENT_FREE_BYTES_MIN;

/// The directory in which chunks of slow uploads are gathered.
#[derive(Debug)]
pub struct Spool {
    disk: Arc<dyn FileSystem>,
    directory: PathBuf,
    /// Number of the next file.
    next: AtomicU64,
    files: Arc<Semaphore>,
}

impl Spool {
    /// Opens a directory for the spool's exclusive use, and empties it.
    ///
    /// # Errors
    /// The directory can't be created or emptied.
    pub fn open(disk: Arc<dyn FileSystem>, directory: PathBuf) -> Result<Arc<Self>, DiskError> {
        disk.create_directory(&directory)?;
        for name in disk.list(&directory)? {
            disk.remove(&directory.join(name))?;
        }
        let files = Arc::new(Semaphore::new(SPOOLED_CHUNKS_MAX));
        Ok(Arc::new(Self { disk, directory, next: AtomicU64::new(0), files }))
    }

    /// # Errors
    /// `Busy`, `Unavailable`.
    pub(crate) async fn begin(self: &Arc<Self>) -> Result<SpooledChunk, ChunkError> {
        let permit = Arc::clone(&self.files).try_acquire_owned();
        let permit = permit.map_err(|_| ChunkError::Busy("too many slow uploads"))?;
        let spool = Arc::clone(self);
        let file = blocking(move || {
            let path = spool.directory.join(spool.next.fetch_add(1, Ordering::Relaxed).to_string());
            let file = spool.disk.create(&path)?;
            spool.disk.remove(&path)?;
            Ok(file)
        });
        Ok(SpooledChunk {
            spool: Arc::clone(self),
            file: file.await?,
            pieces: Vec::new(),
            end: 0,
            length: 0,
            _permit: permit,
        })
    }

    fn has_room(&self) -> bool {
        self.disk.free_bytes(&self.directory).is_none_or(|free| free >= FREE_BYTES_MIN)
    }
}

/// The bytes of a chunk that have arrived so far. The file's space is freed when this value is dropped.
pub(crate) struct SpooledChunk {
    spool: Arc<Spool>,
    file: Arc<dyn DiskFile>,
    pieces: Vec<SpooledPiece>,
    /// The size of the file.
    end: u64,
    length: usize,
    _permit: OwnedSemaphorePermit,
}

#[derive(Clone, Copy)]
struct SpooledPiece {
    key: [u8; DATA_KEY_LENGTH],
    /// The size of the plaintext, in bytes.
    length: u32,
}

impl SpooledPiece {
    fn stored(self) -> usize {
        stored_length(self.length).expect("a piece is at most a needle") as usize
    }
}

impl SpooledChunk {
    /// The size of the plaintext, in bytes.
    pub(crate) fn length(&self) -> usize {
        self.length
    }

    /// # Errors
    /// `Unavailable`: the disk is nearly full, or failed.
    pub(crate) async fn append(&mut self, bytes: Bytes) -> Result<(), ChunkError> {
        let mut piece = SpooledPiece { key: [0; DATA_KEY_LENGTH], length: bytes.len() as u32 };
        entropy::fill(&mut piece.key);
        let (spool, file, offset) = (Arc::clone(&self.spool), Arc::clone(&self.file), self.end);
        let is_written = blocking(move || {
            if !spool.has_room() {
                return Ok(false);
            }
            let sealed = ChunkCipher::once(&piece.key, piece.length).seal(&bytes);
            file.write_at(&[IoSlice::new(&sealed)], offset)?;
            Ok(true)
        });
        if !is_written.await? {
            return Err(ChunkError::unavailable("the disk is nearly full"));
        }
        self.pieces.push(piece);
        self.end += piece.stored() as u64;
        self.length += piece.length as usize;
        Ok(())
    }

    /// All bytes, in order.
    ///
    /// # Errors
    /// `Unavailable` when the disk fails, `Storage` when it returns corrupt bytes.
    pub(crate) async fn read(self) -> Result<Bytes, ChunkError> {
        let read = blocking(move || {
            let (mut plain, mut offset) = (BytesMut::with_capacity(self.length), 0);
            for piece in &self.pieces {
                let mut sealed = Vec::new();
                self.file.append_at(&mut sealed, piece.stored(), offset)?;
                offset += piece.stored() as u64;
                let window = window(0..piece.length, piece.length).expect("no piece is empty");
                let Ok(opened) = ChunkCipher::once(&piece.key, piece.length).open(&window, &sealed) else {
                    return Ok(None);
                };
                plain.extend_from_slice(&opened);
            }
            Ok(Some(plain.freeze()))
        });
        read.await?.ok_or_else(|| ChunkError::Storage("the disk changed bytes of an upload".to_owned()))
    }
}

/// Runs disk operations on a blocking thread.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, DiskError> + Send + 'static,
) -> Result<T, ChunkError> {
    match meridian_env::spawn_blocking(work).await {
        Ok(Ok(done)) => Ok(done),
        Ok(Err(error)) => {
            tracing::error!(%error, "bytes of a slow upload could not be kept on disk");
            Err(ChunkError::unavailable("the bytes could not be stored"))
        }
        Err(error) => Err(ChunkError::Storage(format!("a disk access ended early: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use meridian_env::RealFileSystem;

    use super::*;

    #[tokio::test]
    async fn spooled_bytes_are_read_back_and_encrypted_on_disk() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("spool");
        std::fs::create_dir(&path).unwrap();
        std::fs::write(path.join("7"), "left by a crash").unwrap();
        let spool = Spool::open(RealFileSystem::new(), path.clone()).unwrap();
        let pieces = [vec![1; 1], vec![2; 70_000], vec![3; 1 << 20]];
        let mut chunk = spool.begin().await.unwrap();
        for piece in &pieces {
            chunk.append(Bytes::from(piece.clone())).await.unwrap();
        }
        assert_eq!(std::fs::read_dir(&path).unwrap().count(), 0, "the spool file must be unlinked");
        let mut stored = vec![0; chunk.end as usize];
        assert_eq!(chunk.file.read_at(&mut stored, 0).unwrap(), stored.len());
        assert!(!stored.windows(16).any(|window| window == [3; 16]));
        assert_eq!(chunk.length(), pieces.concat().len());
        assert!(chunk.read().await.unwrap() == pieces.concat());
        assert_eq!(spool.files.available_permits(), SPOOLED_CHUNKS_MAX);
    }

    #[tokio::test]
    async fn corrupt_spooled_bytes_cause_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let spool = Spool::open(RealFileSystem::new(), directory.path().to_owned()).unwrap();
        for changed in [0, 65_000, 65_560] {
            let mut chunk = spool.begin().await.unwrap();
            chunk.append(Bytes::from(vec![5; 65_000])).await.unwrap();
            chunk.append(Bytes::from(vec![6; 1000])).await.unwrap();
            let mut byte = [0];
            chunk.file.read_at(&mut byte, changed).unwrap();
            chunk.file.write_at(&[IoSlice::new(&[byte[0] ^ 1])], changed).unwrap();
            assert!(matches!(chunk.read().await, Err(ChunkError::Storage(_))));
        }
    }
}
