//! The ids of a node's raft groups and of their states. An id is the prefix of all keys of its group or state.
//!
//! A *state* is the rows of one state machine. The control group and the catalog have one each. A group of partitions
//! has one for each partition, with consecutive ids. A group has the id of its first state.
//!
//! Invariants: the assignment of ids is part of the disk format and never changes. The ids of partitions start at 16.
//! Lower ids are reserved for groups that exist only once. Each state has two key ranges, called slots (see `engine`).
//! The top bit of a prefix selects the slot, so an id must fit in 31 bits.

use std::fmt;

use meridian_types::PartitionId;

/// The bit in the prefix of a state key that selects one of the group's two state slots.
pub(crate) const SLOT_BIT: u32 = 1 << 31;

/// The id of a raft group or of a state in a datacenter. It is below 2^31. Its big-endian bytes prefix every key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GroupId(pub u32);

impl GroupId {
    /// The control group of the datacenter.
    pub const CONTROL: GroupId = GroupId(0);
    /// The catalog: buckets and users.
    pub const CATALOG: GroupId = GroupId(1);

    /// The first partition of the object index, and the group that has it.
    pub const PARTITIONS: GroupId = GroupId(16);

    /// The state of a partition, and the group that begins with it. Returns `CATALOG` for the catalog's partition.
    pub fn partition(partition: PartitionId) -> GroupId {
        if partition.is_catalog() { Self::CATALOG } else { Self::PARTITIONS.plus(partition.0.into()) }
    }

    /// The inverse of `partition`. Every id below the partitions gives the catalog.
    pub fn to_partition(self) -> PartitionId {
        let number = self.0.checked_sub(Self::PARTITIONS.0).and_then(|number| u16::try_from(number).ok());
        number.map_or(PartitionId::CATALOG, PartitionId)
    }

    #[must_use]
    pub const fn plus(self, states: u32) -> GroupId {
        GroupId(self.0 + states)
    }

    /// This id and the following ones, `count` in all.
    pub fn states(self, count: u32) -> impl Iterator<Item = GroupId> {
        (self.0..self.0 + count).map(GroupId)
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
    fn each_partition_has_its_own_state() {
        assert_eq!(GroupId::partition(PartitionId(0)), GroupId(16));
        assert_eq!(GroupId::partition(PartitionId(4095)), GroupId(16 + 4095));
        assert_eq!(GroupId::partition(PartitionId::CATALOG), GroupId::CATALOG);
        for partition in [PartitionId(0), PartitionId(4095), PartitionId::CATALOG] {
            assert_eq!(GroupId::partition(partition).to_partition(), partition);
        }
    }
}
