//! The rows that record which datacenters belong to the cluster. They are stored in the catalog, the partition that
//! holds cluster-wide data such as buckets and users.
//!
//! The initial datacenters of a cluster are listed in `node.toml`. An initial datacenter that has no row is a member.
//! Every change of membership writes a row, which reaches the other datacenters through the catalog's log.
//!
//! Invariants: a row is never removed, so that a datacenter id is never issued again (ids-issued-once); a forgotten
//! datacenter stays forgotten; `merge_datacenter` is commutative, associative and idempotent (property tests).

use std::collections::BTreeMap;

use meridian_replicator::OriginCursor;
use meridian_types::{DatacenterId, DatacenterName, Incarnation, NodeId, NodeName, PartitionId, RecordError, Stamp};
use serde::{Deserialize, Serialize};

use crate::error::IndexError;
use crate::keys;
use crate::kv::KvRead;
use crate::record::{Row, read, row};
use crate::tables::table::Table;

/// The maximum number of initial nodes that a row lists. Other datacenters only need to find one node that responds,
/// because the cluster map of that node lists all nodes.
pub const DATACENTER_NODES_MAX: usize = 128;

/// The discriminants are stored on disk. Never reuse a discriminant, and add new variants at the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum DatacenterState {
    /// Its copy of the metadata is not complete. It counts as having received no writes from the other datacenters
    /// (silent-member-counts-zero).
    Joining,
    Member,
    /// Accepts no writes. It leaves when all of its data is stored elsewhere.
    Leaving,
    /// No longer part of the cluster, for ever: its identity is not accepted again (identity-by-certificate).
    Forgotten,
    /// The datacenter will never return, and its identity is no longer accepted. It becomes `Forgotten` when the other
    /// datacenters have agreed on how much of its data has survived. Until then it is still included in the calculation
    /// of the stable times (the times up to which every datacenter has all writes). The stable times therefore do not
    /// advance, and no tombstones or bytes of deleted objects are removed (`forgotten-leaves-last`).
    Lost,
}

impl DatacenterState {
    /// Whether other datacenters pull the logs of a datacenter in this state, and wait for that datacenter before they
    /// remove tombstones and the bytes of deleted objects.
    pub fn takes_part(self) -> bool {
        self != Self::Forgotten
    }

    /// Whether the nodes of a datacenter in this state may connect to other datacenters.
    pub fn is_accepted(self) -> bool {
        !matches!(self, Self::Forgotten | Self::Lost)
    }

    /// The name of the state in commands and in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Joining => "joining",
            Self::Member => "member",
            Self::Leaving => "leaving",
            Self::Forgotten => "forgotten",
            Self::Lost => "lost",
        }
    }
}

impl std::fmt::Display for DatacenterState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

/// A node with which the datacenter started. Nodes that were added later are in the datacenter's cluster map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatacenterNode {
    pub id: NodeId,
    /// Also the name in its certificate.
    pub name: NodeName,
    pub rack: String,
    /// Addresses are `HOST:PORT`, as nodes of other datacenters reach them.
    pub s3: String,
    pub rest: String,
    pub grpc: String,
    pub bulk: String,
    pub gossip: String,
}

/// Where the logs of a forgotten datacenter end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForgottenAt {
    /// The last incarnation of its logs. The incarnation increases when a datacenter starts new logs because its disks
    /// were lost or restored from an older copy.
    pub incarnation: Incarnation,
    /// For each partition, the last entry that any remaining datacenter has. A partition that is not listed had no
    /// entries.
    pub ends: BTreeMap<PartitionId, OriginCursor>,
}

/// How a datacenter came into the cluster. Discriminants are on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Joined {
    AtStart,
    Later,
    /// It gets mirrors only where a replica code can't be met without it.
    WithoutCopies,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatacenterRow {
    pub id: DatacenterId,
    pub name: DatacenterName,
    pub state: DatacenterState,
    pub nodes: Vec<DatacenterNode>,
    /// The ends of the logs, if the datacenter is forgotten.
    pub forgotten: Option<ForgottenAt>,
    pub joined: Joined,
    /// The stamp of the last change.
    pub changed: Stamp,
}

impl DatacenterRow {
    /// Why this row can't replace the one with the stamp `before`. The commands decide when a datacenter joins, leaves
    /// or is forgotten, so this refuses only changes that would be invalid in any order.
    pub(crate) fn refusal(&self, rows: &[Self], before: Option<Stamp>) -> Option<DatacenterRefusal> {
        let existing = rows.iter().find(|other| other.id == self.id);
        let is_final = |existing: &DatacenterRow| match existing.state {
            DatacenterState::Forgotten => true,
            DatacenterState::Lost => self.state.is_accepted(),
            _ => false,
        };
        if existing.is_some_and(is_final) {
            Some(DatacenterRefusal::Forgotten)
        } else if existing.map(|existing| existing.changed) != before {
            Some(DatacenterRefusal::Changed)
        } else if !self.is_valid() || existing.is_some_and(|existing| existing.name != self.name) {
            Some(DatacenterRefusal::Malformed)
        } else if rows.iter().any(|other| other.id != self.id && other.name == self.name) {
            // Names must be unique, because certificates identify a datacenter by name (identity-by-certificate).
            Some(DatacenterRefusal::NameTaken)
        } else {
            None
        }
    }

    /// Encodes the row, so that it can be sent to another datacenter that requests it.
    pub fn encode(&self) -> Vec<u8> {
        self.to_record()
    }

    /// # Errors
    /// `RecordError` when the bytes are damaged or have a newer version.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        Self::from_record(bytes)
    }
}

impl Table for DatacenterRow {
    const PREFIX: &'static [u8] = keys::DATACENTERS;
    const NAME: &'static str = "datacenter";

    fn name(&self) -> &str {
        self.name.as_str()
    }

    fn updated(&self) -> Stamp {
        self.changed
    }

    fn key(&self) -> Vec<u8> {
        keys::datacenter(self.id)
    }

    fn name_in_key(rest: &[u8]) -> String {
        rest.last().copied().unwrap_or_default().to_string()
    }

    /// Whether the index state machine (`apply`) may store this row.
    fn is_valid(&self) -> bool {
        self.nodes.len() <= DATACENTER_NODES_MAX
            && (self.forgotten.is_none() || self.state == DatacenterState::Forgotten)
    }

    fn merged(&self, incoming: &Self) -> Self {
        merge_datacenter(Some(self), incoming)
    }
}

/// Why the change of a datacenter was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum DatacenterRefusal {
    #[error("the datacenter has been changed in the meantime")]
    Changed,
    #[error("another datacenter has or had this name")]
    NameTaken,
    #[error("the datacenter was given up as lost, which is final; add it as a new datacenter")]
    Forgotten,
    #[error("the row of the datacenter is not valid")]
    Malformed,
}

/// Merges two rows that describe the same datacenter. The state `Forgotten` wins over all others, and `Lost` wins over
/// the remaining ones. Otherwise the row that was changed last wins.
pub fn merge_datacenter(existing: Option<&DatacenterRow>, incoming: &DatacenterRow) -> DatacenterRow {
    let rank = |row: &DatacenterRow| (row.state == DatacenterState::Forgotten, !row.state.is_accepted(), row.changed);
    existing.filter(|existing| rank(existing) > rank(incoming)).unwrap_or(incoming).clone()
}

row!(DatacenterRow, DatacenterRow);

/// The row of a datacenter. A datacenter that was created together with the cluster has no row until its state changes.
/// Until then, it counts as a member.
///
/// # Errors
/// `IndexError` when the store fails or the row is damaged.
pub fn datacenter(kv: &dyn KvRead, id: DatacenterId) -> Result<Option<DatacenterRow>, IndexError> {
    read(kv, &keys::datacenter(id))
}

/// The rows of all datacenters by id, including those that were forgotten.
///
/// # Errors
/// `IndexError` when the store fails or a row is damaged.
pub fn datacenters(kv: &dyn KvRead) -> Result<Vec<DatacenterRow>, IndexError> {
    DatacenterRow::all(kv)
}

#[cfg(test)]
mod tests {
    use meridian_types::RecordKind;
    use proptest::prelude::{Just, Strategy, prop_assert_eq, prop_oneof, proptest};

    use super::*;
    use crate::record::Row;
    use crate::testing::{dc, origin_at, stamp};

    /// Derives a row from its stamp. Real stamps are unique, so equal stamps must give equal rows.
    fn row_at(raw: u64, by: u8) -> DatacenterRow {
        let state = match raw * 3 + u64::from(by) {
            n if n % 7 == 0 => DatacenterState::Forgotten,
            n if n % 5 == 0 => DatacenterState::Lost,
            n if n % 3 == 0 => DatacenterState::Joining,
            n if n % 3 == 1 => DatacenterState::Member,
            _ => DatacenterState::Leaving,
        };
        let forgotten = (state == DatacenterState::Forgotten)
            .then(|| ForgottenAt { incarnation: Incarnation(1), ends: [(PartitionId(3), origin_at(raw))].into() });
        let node = DatacenterNode {
            id: NodeId(7),
            name: "dc-d-1".parse().unwrap(),
            rack: "rack-1".to_owned(),
            s3: "127.0.0.1:1".to_owned(),
            rest: "127.0.0.1:2".to_owned(),
            grpc: "127.0.0.1:3".to_owned(),
            bulk: "127.0.0.1:4".to_owned(),
            gossip: "127.0.0.1:5".to_owned(),
        };
        let (id, name) = (dc(4), "dc-d".parse().unwrap());
        DatacenterRow { id, name, state, nodes: vec![node], forgotten, joined: Joined::Later, changed: stamp(raw, by) }
    }

    fn any_row() -> impl Strategy<Value = DatacenterRow> {
        (1u64..9, prop_oneof![Just(1u8), Just(2), Just(3)]).prop_map(|(raw, by)| row_at(raw, by))
    }

    proptest! {
        #[test]
        fn merge_datacenter_is_commutative_associative_and_idempotent(a in any_row(), b in any_row(), c in any_row()) {
            let ab = merge_datacenter(Some(&a), &b);
            prop_assert_eq!(&ab, &merge_datacenter(Some(&b), &a));
            let bc = merge_datacenter(Some(&b), &c);
            prop_assert_eq!(merge_datacenter(Some(&ab), &c), merge_datacenter(Some(&a), &bc));
            prop_assert_eq!(&merge_datacenter(Some(&a), &a), &a);
            prop_assert_eq!(&merge_datacenter(Some(&ab), &a), &ab);
            prop_assert_eq!(&merge_datacenter(None, &a), &a);
            let forgotten = [&a, &b].iter().any(|row| row.state == DatacenterState::Forgotten);
            prop_assert_eq!(ab.state == DatacenterState::Forgotten, forgotten);
        }

        #[test]
        fn rows_survive_encoding(row in any_row()) {
            prop_assert_eq!(DatacenterRow::from_record(&row.to_record()).unwrap(), row);
        }
    }

    #[test]
    fn golden_bytes() {
        let row = DatacenterRow { nodes: Vec::new(), ..row_at(2, 1) };
        assert_eq!(row.state, DatacenterState::Forgotten);
        let bytes = row.to_record();
        assert_eq!(bytes[..2], [RecordKind::DatacenterRow as u8, 1]);
        // The fields are `id`, `name`, `state`, `nodes` (empty), `forgotten`, `joined` and `changed`. The last
        // incarnation is 1, and the log of partition 3 ends at entry 2 of incarnation 0.
        assert_eq!(hex::encode(&bytes[2..bytes.len() - 4]), "040464632d640300010101030002010201");
    }
}
