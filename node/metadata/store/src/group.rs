//! The ids of a node's raft groups. The id of a group is the prefix of all its keys.
//!
//! Invariants: the assignment of ids is part of the disk format and never changes. The ids of partitions start at 16.
//! Lower ids are reserved for groups that exist only once, such as the control group and the catalog. Each group has
//! two key ranges for its state, called slots (see `engine`). The top bit of a prefix selects the slot, so an id must
//! fit in 31 bits.

use std::fmt;

use meridian_types::PartitionId;

/// The bit in the prefix of a state key that selects one of the group's two state slots.
pub(crate) const SLOT_BIT: u32 = 1 << 31;

/// The id of a raft group in a datacenter. It is below 2^31. Its big-endian bytes prefix every key of the group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u32);

impl GroupId {
    /// The control group of the datacenter.
    pub const CONTROL: GroupId = GroupId(0);
    /// The catalog: buckets and users.
    pub const CATALOG: GroupId = GroupId(1);

    const PARTITIONS_START: u32 = 16;

    /// The group of a partition of the object index. Returns `CATALOG` for the catalog's partition.
    pub fn partition(partition: PartitionId) -> GroupId {
        if partition.is_catalog() { Self::CATALOG } else { GroupId(Self::PARTITIONS_START + u32::from(partition.0)) }
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

impl fmt::Debug for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GroupId({})", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_partition_has_its_own_group() {
        assert_eq!(GroupId::partition(PartitionId(0)), GroupId(16));
        assert_eq!(GroupId::partition(PartitionId(4095)), GroupId(16 + 4095));
        assert_eq!(GroupId::partition(PartitionId::CATALOG), GroupId::CATALOG);
    }
}
