//! Shared limits with their names and units. A limit that only one crate needs is defined in that crate.

/// Longest object key, in bytes of UTF-8 (S3).
pub const OBJECT_KEY_LENGTH_MAX: usize = 1024;
/// Largest chunk. A chunk is a piece of an object that is stored as one needle (a blob in a volume).
pub const CHUNK_SIZE_MAX: usize = 4 << 20;
/// Largest needle that a volume accepts.
pub const NEEDLE_SIZE_MAX: usize = 16 << 20;
/// Largest volume file. An offset is stored as a 32-bit number of 8-byte units.
pub const VOLUME_SIZE_MAX: u64 = 32 << 30;
/// The default size below which a volume gets no erasure code, because padding and files would cost more than it saves.
pub const CODED_KIB_MIN_DEFAULT: u64 = 16 << 10;
/// The size of a gateway's cache for object data.
pub const OBJECT_CACHE_MIB_DEFAULT: u64 = 64;
/// Largest object, uploaded in parts (S3).
pub const OBJECT_SIZE_MAX: u64 = 5 << 40;
/// Largest part of a multipart upload, and largest single PUT (S3).
pub const PART_SIZE_MAX: u64 = 5 << 30;
/// Smallest part except for the last (S3).
pub const PART_SIZE_MIN: u64 = 5 << 20;
/// Greatest part number (S3).
pub const PART_NUMBER_MAX: u16 = 10_000;
/// Maximum number of references to chunks, or to runs of consecutive chunks, in one row. An object of 5 TiB needs one
/// or two references for each of its parts.
pub const CHUNKS_IN_ROW_MAX: usize = 32_768;
/// Maximum size of an object's user metadata, in bytes of names and values (S3).
pub const USER_METADATA_SIZE_MAX: usize = 2048;
/// Maximum number of entries in one LIST page (S3).
pub const LIST_PAGE_MAX: usize = 1000;
/// Largest encoded mutation that a raft group accepts.
pub const MUTATION_SIZE_MAX: usize = 3 << 20;
/// Largest entry of a replication log, and largest row. A row of the catalog is logged whole, and is the merge of what
/// several datacenters have accepted (accepted-fits-everywhere). The first release let each of the 26 documents of a
/// bucket have `MUTATION_SIZE_MAX`, and its logs must arrive too.
pub const LOG_ENTRY_SIZE_MAX: usize = 96 << 20;
/// Maximum size, before compression, of the log entries in one batch that a datacenter pulls from another.
pub const LOG_BATCH_SIZE_MAX: usize = 2 << 20;
/// Maximum number of entries in one pulled batch of one partition.
pub const LOG_BATCH_ENTRIES_MAX: usize = 2048;
/// By default, a download may continue for this long after its object was replaced or deleted. While the object exists,
/// a download has no time limit.
pub const READ_GRACE_MS_DEFAULT: u64 = 60_000;
/// The default limit on clock skew. The timestamp of a change from another datacenter may be ahead of the local clock
/// by at most this much. A change that is further ahead is not applied, and its replication stream is held (stopped).
pub const CLOCK_SKEW_MS_MAX_DEFAULT: u64 = 500;
/// Maximum number of partitions in a cluster. Higher partition ids are reserved; the catalog uses one of them.
pub const PARTITIONS_MAX: u16 = 4096;
/// A partition's log retains entries until the webhooks have received their events. This is the maximum number of
/// entries that are retained only for this reason. Beyond this limit the webhook misses events, and the missed events
/// are counted.
pub const EVENT_LOG_ENTRIES_MAX: u64 = 1 << 18;
