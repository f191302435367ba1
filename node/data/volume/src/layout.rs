//! The four operations that every way of storing a volume offers: read a needle, stream the volume, delete needles, and
//! list the deletes. They are enough to serve a sealed volume, and to build another copy of it.
//!
//! A `VolumeSet` offers them for the files on this node, also of open volumes. For a stub, the reads need its segments,
//! which may be on other nodes. `meridian_coding::Layouts` adds those.

use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use meridian_boxed::boxed;
use meridian_types::{Fid, FileGeneration, NeedleKey, VolumeId};

use crate::{DeleteCount, VolumeError, VolumeSet};

/// The volumes on this node, however they are stored. The limits and errors of each method are those of the method of
/// [`VolumeSet`] with the same name.
#[async_trait]
pub trait VolumeLayout: Send + Sync {
    /// Reads and verifies a range of a needle's data.
    async fn read(&self, fid: Fid, range: Range<u32>) -> Result<Bytes, VolumeError>;

    /// Returns up to `size_max` verified bytes from the start of a needle's data, and the size of the data.
    async fn read_prefix(&self, fid: Fid, size_max: u32) -> Result<(Bytes, u32), VolumeError>;

    /// Returns the next `size_max` or fewer bytes of the stream of needles, which a mirror stores at the same offsets
    /// (offsets-never-move). The receiver verifies them. See [`VolumeSet::read_raw`].
    async fn stream(
        &self,
        volume: VolumeId,
        generation: FileGeneration,
        offset: u64,
        size_max: usize,
    ) -> Result<Bytes, VolumeError>;

    /// Deletes a needle that exists; durable on return.
    async fn delete(&self, fid: Fid) -> Result<(), VolumeError>;

    /// Applies deletes that another copy has listed; durable on return.
    async fn delete_all(&self, volume: VolumeId, deletes: &[(NeedleKey, u64)]) -> Result<(), VolumeError>;

    /// Lists up to `count_max` deletes after the first `skip`. Their order never changes.
    async fn deletes(
        &self,
        volume: VolumeId,
        generation: FileGeneration,
        skip: usize,
        count_max: usize,
    ) -> Result<Vec<(NeedleKey, u64)>, VolumeError>;

    /// The number of deletes of each volume that has any.
    fn delete_counts(&self) -> Vec<DeleteCount>;
}

#[boxed]
impl VolumeLayout for VolumeSet {
    async fn read(&self, fid: Fid, range: Range<u32>) -> Result<Bytes, VolumeError> {
        VolumeSet::read(self, fid, range).await
    }

    async fn read_prefix(&self, fid: Fid, size_max: u32) -> Result<(Bytes, u32), VolumeError> {
        VolumeSet::read_prefix(self, fid, size_max).await
    }

    async fn stream(
        &self,
        volume: VolumeId,
        generation: FileGeneration,
        offset: u64,
        size_max: usize,
    ) -> Result<Bytes, VolumeError> {
        self.read_raw(volume, generation, offset, size_max).await
    }

    async fn delete(&self, fid: Fid) -> Result<(), VolumeError> {
        VolumeSet::delete(self, fid).await
    }

    async fn delete_all(&self, volume: VolumeId, deletes: &[(NeedleKey, u64)]) -> Result<(), VolumeError> {
        VolumeSet::delete_all(self, volume, deletes).await
    }

    async fn deletes(
        &self,
        volume: VolumeId,
        generation: FileGeneration,
        skip: usize,
        count_max: usize,
    ) -> Result<Vec<(NeedleKey, u64)>, VolumeError> {
        VolumeSet::deletes(self, volume, generation, skip, count_max).await
    }

    fn delete_counts(&self) -> Vec<DeleteCount> {
        VolumeSet::delete_counts(self)
    }
}
