//! Maps a key to its partition. The mapping is the same in every datacenter, and is fixed for the life of the cluster.

use crate::{BucketId, ObjectKey, PartitionId};

/// Returns `hash(bucket id, key) mod partitions`. The hash is the first eight bytes of the blake3 digest, read as a
/// little-endian number.
///
/// `partitions` is the cluster's number of partitions, at least 1.
pub fn partition_of(bucket: BucketId, key: &ObjectKey, partitions: u16) -> PartitionId {
    assert!(partitions > 0, "a cluster has at least one partition");
    let mut hasher = blake3::Hasher::new();
    hasher.update(&bucket.0);
    hasher.update(key.as_str().as_bytes());
    let hash = u64::from_le_bytes(hasher.finalize().as_bytes()[..8].try_into().expect("eight bytes"));
    PartitionId((hash % u64::from(partitions)) as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_placement_is_even_and_stable() {
        let bucket = BucketId([7; 16]);
        let mut counts = [0u32; 16];
        for n in 0..16_000 {
            let key = format!("dir/file-{n}").parse().unwrap();
            counts[usize::from(partition_of(bucket, &key, 16).0)] += 1;
        }
        assert!(counts.iter().all(|count| (850..1150).contains(count)), "{counts:?}");
        // This value must never change, because stored rows depend on it.
        assert_eq!(partition_of(bucket, &"dir/file-1".parse().unwrap(), 16), PartitionId(11));
    }
}
