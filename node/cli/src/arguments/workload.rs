//! The workloads of `meridian bench`, by name.

use clap::ValueEnum;

/// One workload. The blob workloads need a cluster that serves the blob API on its REST port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// One S3 PUT per object; each object has `--size` bytes.
    Put,
    /// As `put`, with `If-None-Match: *`. Each run adds new keys, `created-…`.
    Create,
    /// S3 GET of the objects that `put` wrote.
    Get,
    /// A mix of S3 requests: 45% GET, 30% HEAD, 15% PUT and 10% DELETE.
    Mixed,
    /// S3 LIST with pages of 1,000 keys.
    List,
    /// S3 PUT of objects of `--large-size` bytes, from `--large-clients` clients.
    LargePut,
    /// S3 GET of the objects that `large-put` wrote.
    LargeGet,
    /// One `/dir/assign` and one POST per blob of `--size` bytes. No S3 index row is written.
    BlobPut,
    /// GET by fid of the blobs that `blob-put` wrote.
    BlobGet,
}

impl Workload {
    pub fn name(self) -> String {
        self.to_possible_value().expect("no workload is hidden").get_name().to_owned()
    }

    pub fn is_large(self) -> bool {
        matches!(self, Self::LargePut | Self::LargeGet)
    }

    pub fn is_blob(self) -> bool {
        matches!(self, Self::BlobPut | Self::BlobGet)
    }

    /// Whether the workload writes each object once, however long that takes. The other workloads run for a fixed time.
    pub fn writes_once(self) -> bool {
        matches!(self, Self::Put | Self::Create | Self::LargePut | Self::BlobPut)
    }
}
