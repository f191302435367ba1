//! Identifiers. Each has its own type, so that a volume id can't be passed where a partition is expected.
//!
//! Invariants: a `DatacenterId` is in 1..=254; a `VolumeId` contains its datacenter in its low byte, so two datacenters
//! never issue the same id (ids-issued-once); text forms are lower-case hex of fixed length.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Why a number or a text is not an id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdError {
    #[error("datacenter id {0} is outside 1..=254")]
    DatacenterOutOfRange(u64),
    #[error("{kind} must be {expected} hex digits, got {got:?}")]
    BadHex { kind: &'static str, expected: usize, got: String },
    #[error("volume counter {0} is above 16777215")]
    VolumeCounterOverflow(u32),
}

/// A datacenter, 1..=254. Never issued twice in a cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u8", into = "u8")]
pub struct DatacenterId(u8);

impl DatacenterId {
    pub const MAX: u8 = 254;

    /// # Errors
    /// `IdError::DatacenterOutOfRange` for 0 and 255.
    pub fn new(id: u8) -> Result<Self, IdError> {
        if id == 0 || id > Self::MAX { Err(IdError::DatacenterOutOfRange(u64::from(id))) } else { Ok(Self(id)) }
    }

    pub const fn get(self) -> u8 {
        self.0
    }
}

impl TryFrom<u8> for DatacenterId {
    type Error = IdError;
    fn try_from(id: u8) -> Result<Self, IdError> {
        Self::new(id)
    }
}

impl From<DatacenterId> for u8 {
    fn from(id: DatacenterId) -> u8 {
        id.0
    }
}

macro_rules! number_id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self.0)
            }
        }
    };
}

number_id!(
    /// A data disk of a node. It is random, except that the node's data directory begins as disk 0.
    DiskId(u64)
);
number_id!(
    /// A node of a datacenter, also its raft id. A wiped node returns under a new id.
    NodeId(u32)
);
number_id!(
    /// A shard of the object index, numbered from 0. The special value `PartitionId::CATALOG` is the partition that
    /// stores buckets, users and policies.
    PartitionId(u16)
);
number_id!(
    /// How many times a datacenter has started a new log because its disks were lost or restored from an older copy
    /// (rollback-detected).
    Incarnation(u32)
);
number_id!(
    /// A volume's epoch. It is incremented whenever the volume is sealed (closed for appends), so that the replicas
    /// refuse appends from an old primary (seal-keeps-acknowledged).
    Epoch(u32)
);
number_id!(
    /// Identifies the file that holds a volume's bytes. Each compaction increments the generation, so that offsets in
    /// the old file are not confused with offsets in the new file (mirror-by-generation).
    FileGeneration(u32)
);
number_id!(
    /// The key of a needle (a stored blob) in its volume. Nodes lease keys in ranges, and no key is issued twice.
    NeedleKey(u64)
);

impl PartitionId {
    /// The catalog: buckets, users, policies. It replicates like a partition.
    pub const CATALOG: PartitionId = PartitionId(u16::MAX);

    pub fn is_catalog(self) -> bool {
        self == Self::CATALOG
    }
}

impl fmt::Display for DatacenterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Debug for DatacenterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DatacenterId({})", self.0)
    }
}

/// The id of a volume: counter × 256 + the id of the datacenter that created the volume (ids-issued-once).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct VolumeId(u32);

impl VolumeId {
    pub const COUNTER_MAX: u32 = (1 << 24) - 1;

    /// # Errors
    /// `VolumeCounterOverflow` when the counter does not fit 24 bits.
    pub fn new(counter: u32, datacenter: DatacenterId) -> Result<Self, IdError> {
        if counter > Self::COUNTER_MAX {
            return Err(IdError::VolumeCounterOverflow(counter));
        }
        Ok(Self(counter * 256 + u32::from(datacenter.get())))
    }

    /// Validates a volume id that was received as a number from a peer, a file or a client.
    ///
    /// # Errors
    /// `DatacenterOutOfRange` when its low byte is not a valid datacenter.
    pub fn from_raw(raw: u32) -> Result<Self, IdError> {
        DatacenterId::new((raw & 0xff) as u8)?;
        Ok(Self(raw))
    }

    pub const fn get(self) -> u32 {
        self.0
    }

    /// The datacenter that owns the volume.
    pub fn datacenter(self) -> DatacenterId {
        DatacenterId((self.0 & 0xff) as u8)
    }

    pub const fn counter(self) -> u32 {
        self.0 >> 8
    }
}

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Debug for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "VolumeId({}@dc{})", self.counter(), self.0 & 0xff)
    }
}

/// A needle's cookie: 32 random bits that prevent guessing the needle's full id (its fid).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Cookie(pub u32);

impl fmt::Debug for Cookie {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The cookie grants access to the needle, so it must never be logged.
        f.write_str("Cookie(..)")
    }
}

macro_rules! bytes_id {
    ($(#[$doc:meta])* $name:ident, $kind:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub [u8; 16]);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&hex::encode(self.0))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), hex::encode(self.0))
            }
        }

        impl FromStr for $name {
            type Err = IdError;
            fn from_str(text: &str) -> Result<Self, IdError> {
                let bad = || IdError::BadHex { kind: $kind, expected: 32, got: text.chars().take(64).collect() };
                let mut bytes = [0; 16];
                hex::decode_to_slice(text, &mut bytes).map_err(|_| bad())?;
                Ok(Self(bytes))
            }
        }
    };
}

bytes_id!(
    /// The cluster, generated by `meridian init`; nodes of another cluster are refused.
    ClusterId,
    "cluster id"
);
bytes_id!(
    /// The id of a bucket, derived from its name and from how often that name has been deleted. So if two disconnected
    /// datacenters each create a bucket with the same name, both get the same id (bucket-id-from-name).
    BucketId,
    "bucket id"
);
bytes_id!(
    /// Identifies one proposal, so that it is applied once even if it is retried after an unknown outcome
    /// (retry-under-request-id).
    RequestId,
    "request id"
);

/// The id of a disk begins with this. Finding a name that derives such an id takes 2^80 attempts.
const DISK_MARK: &[u8; 10] = b"\xffvdisk\0\0\0\0";

impl BucketId {
    /// The id of the virtual disk whose bucket has this name. `None` unless `BucketName::of_vdisk` has made the name.
    pub fn of_vdisk(name: &crate::BucketName) -> Option<Self> {
        let mut id = [0; 16];
        id[..DISK_MARK.len()].copy_from_slice(DISK_MARK);
        id[DISK_MARK.len()..].copy_from_slice(&name.disk_number()?.to_be_bytes()[2..]);
        Some(Self(id))
    }

    /// Whether the bucket is a virtual disk.
    pub fn is_vdisk(self) -> bool {
        self.0.starts_with(DISK_MARK)
    }

    /// The id of the bucket that `owner` creates after `turn` deletions of this name (`no-shared-name`).
    pub fn of_creation(name: &str, turn: u32, owner: &str) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key("meridian bucket id v2");
        hasher.update(&turn.to_le_bytes()).update(name.as_bytes()).update(&[0]).update(owner.as_bytes());
        let mut id = [0; 16];
        id.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
        Self(id)
    }

    /// The id of a fork, or of a bucket of feature level 1. `deletions` is the number of completed deletions of buckets
    /// with this name.
    pub fn derive(name: &crate::BucketName, deletions: u32) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key("meridian bucket id v1");
        hasher.update(&deletions.to_le_bytes());
        hasher.update(name.as_str().as_bytes());
        let mut id = [0; 16];
        id.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
        Self(id)
    }
}

/// The id of a multipart upload. The first byte identifies the datacenter that stores the upload
/// (upload-has-one-datacenter). The other bytes are unique.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct UploadId([u8; 16]);

impl UploadId {
    /// `rest` is 15 bytes that no other upload has.
    pub fn new(datacenter: DatacenterId, rest: [u8; 15]) -> Self {
        let mut id = [0; 16];
        id[0] = datacenter.get();
        id[1..].copy_from_slice(&rest);
        Self(id)
    }

    pub fn datacenter(self) -> DatacenterId {
        DatacenterId(self.0[0])
    }

    pub const fn as_bytes(&self) -> &[u8; 16] {
        &self.0
    }
}

impl fmt::Display for UploadId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for UploadId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "UploadId({})", hex::encode(self.0))
    }
}

impl FromStr for UploadId {
    type Err = IdError;
    fn from_str(text: &str) -> Result<Self, IdError> {
        let bad = || IdError::BadHex { kind: "upload id", expected: 32, got: text.chars().take(64).collect() };
        let mut bytes = [0; 16];
        hex::decode_to_slice(text, &mut bytes).map_err(|_| bad())?;
        DatacenterId::new(bytes[0])?;
        Ok(Self(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_ids_contain_their_datacenter() {
        let id = VolumeId::new(7, DatacenterId::new(3).unwrap()).unwrap();
        assert_eq!((id.get(), id.counter(), id.datacenter().get()), (7 * 256 + 3, 7, 3));
        assert!(VolumeId::new(1 << 24, DatacenterId::new(1).unwrap()).is_err());
        assert!(VolumeId::from_raw(0x0700).is_err());
        assert!(VolumeId::from_raw(0x07ff).is_err());
    }

    #[test]
    fn datacenter_ids_lie_between_1_and_254() {
        assert!(DatacenterId::new(0).is_err() && DatacenterId::new(255).is_err());
        assert!(DatacenterId::new(1).is_ok() && DatacenterId::new(254).is_ok());
        assert!(postcard::from_bytes::<DatacenterId>(&[0]).is_err());
    }

    #[test]
    fn bucket_id_is_stable_and_depends_on_the_number_of_deletions() {
        let name = "photos".parse().unwrap();
        assert_eq!(BucketId::derive(&name, 0).to_string(), "fe4bcd3cb83aa45575446b61a83bb6da");
        assert_ne!(BucketId::derive(&name, 0), BucketId::derive(&name, 1));
        assert_eq!(BucketId::of_creation("photos", 1, "ann").to_string(), "d095f21b60637b397d396a1ec5ebeb6d");
    }

    #[test]
    fn upload_ids_round_trip_and_contain_their_datacenter() {
        let id = UploadId::new(DatacenterId::new(9).unwrap(), [0xab; 15]);
        assert_eq!(id.to_string().parse::<UploadId>().unwrap(), id);
        assert_eq!(id.datacenter().get(), 9);
        assert!("00".repeat(16).parse::<UploadId>().is_err());
        assert!("zz".parse::<UploadId>().is_err());
    }
}
