//! The oracle computes the expected state of the simulated cluster, independently of the actual state. For each
//! datacenter, it tracks three things: the mutations (changes to the metadata) in commit order, the expected row of
//! each key, and the expected conflicts. A mutation's origin is the datacenter that accepted it. Its stamp consists of
//! a timestamp and the id of the origin.
//!
//! The oracle learns from proposals and responses, and never reads a row of the state machines. Invariants: a mutation
//! is added once, when its command is applied at its origin. Applied mutations are tracked by stamp and not by log
//! position, so that the oracle detects when a log reuses a position.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use meridian_index::Outcome;
use meridian_replicator::OriginCursor;
use meridian_types::{RequestId, Stamp, Timestamp};

use crate::{Checked, DATACENTERS, Violation};

/// A key, as indexes into `World::buckets` and `World::keys`.
pub type KeyIndex = (usize, usize);

/// One committed mutation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mutation {
    pub operation_index: usize,
    /// `None` for a mutation of the catalog, the partition that holds buckets and users.
    pub key: Option<KeyIndex>,
    pub stamp: Stamp,
    /// The index of the stamp's datacenter.
    pub origin: usize,
    /// The ETag; `None` for a delete.
    pub etag: Option<String>,
    pub versioned: bool,
    /// For a change of tags: the write that is tagged. The log entry repeats that write.
    pub tagged: Option<Rc<Mutation>>,
    /// For each datacenter's log, the greatest stamp that the origin had applied when it committed this mutation.
    pub known: [Timestamp; DATACENTERS],
}

/// The expected state of a datacenter.
#[derive(Debug, Clone, Default)]
pub struct DatacenterModel {
    pub groups: Vec<GroupModel>,
    /// For each key, the applied mutation with the greatest stamp.
    pub rows: BTreeMap<KeyIndex, Rc<Mutation>>,
    /// For each key, the stamp of the newest delete that has won here.
    pub tombstones: BTreeMap<KeyIndex, Stamp>,
    /// The stamp of the latest tag change of each write.
    pub tags: BTreeMap<(KeyIndex, Stamp), Stamp>,
}

#[derive(Debug, Clone, Default)]
pub struct GroupModel {
    /// Number of entries that this datacenter itself has written to the group's log.
    pub own_count: u64,
    /// Stamps of all mutations that are applied here.
    pub applied: BTreeSet<Stamp>,
    pub known: [Timestamp; DATACENTERS],
    /// The expected conflicts. Maps the stamp of each losing mutation to the stamp of the winner.
    pub conflicts: BTreeMap<Stamp, Stamp>,
    pub outcomes: BTreeMap<RequestId, Outcome>,
}

#[derive(Debug, Default)]
pub struct Oracle {
    pub datacenters: Vec<DatacenterModel>,
    /// Log entries by origin, group and position. Entries are never removed, because a peer may still have an entry
    /// after the origin has lost it.
    logs: BTreeMap<(usize, usize, OriginCursor), Rc<Mutation>>,
    /// The stamps under which each operation was committed.
    pub commits: BTreeMap<usize, BTreeSet<Stamp>>,
    /// The operation that was committed under a stamp.
    pub by_stamp: BTreeMap<Stamp, usize>,
    deletes: BTreeSet<Stamp>,
}

impl Oracle {
    pub fn new(groups: usize) -> Self {
        let datacenter = || DatacenterModel {
            groups: (0..groups).map(|_| GroupModel::default()).collect(),
            ..DatacenterModel::default()
        };
        Self { datacenters: (0..DATACENTERS).map(|_| datacenter()).collect(), ..Self::default() }
    }

    pub fn visible(&self, datacenter: usize, key: KeyIndex) -> Option<&Rc<Mutation>> {
        self.datacenters[datacenter].rows.get(&key).filter(|mutation| mutation.etag.is_some())
    }

    /// If a key is expected to be deleted in a datacenter, returns the stamp of that delete.
    pub fn deleted(&self, datacenter: usize, key: KeyIndex) -> Option<Stamp> {
        let row = self.datacenters[datacenter].rows.get(&key);
        row.filter(|mutation| mutation.etag.is_none()).map(|mutation| mutation.stamp)
    }

    /// Whether the mutation with this stamp was a delete.
    pub fn is_delete(&self, stamp: Stamp) -> bool {
        self.deletes.contains(&stamp)
    }

    /// Records that a mutation is committed at its origin as the next entry of `group`'s log.
    ///
    /// # Errors
    /// The operation was committed before, or its stamp is not above the stamp of the row that it overwrites.
    pub fn commit(&mut self, group: usize, place: OriginCursor, mut mutation: Mutation) -> Checked<Rc<Mutation>> {
        let datacenter = mutation.origin;
        let stamps = self.commits.entry(mutation.operation_index).or_default();
        if !stamps.is_empty() {
            let what =
                format!("operation {} is committed twice: {stamps:?}, {}", mutation.operation_index, mutation.stamp);
            return Err(Violation::new("C2 (retry-under-request-id)", what));
        }
        stamps.insert(mutation.stamp);
        self.by_stamp.insert(mutation.stamp, mutation.operation_index);
        if mutation.etag.is_none() {
            self.deletes.insert(mutation.stamp);
        }
        let model = &mut self.datacenters[datacenter];
        if let Some(shown) = mutation.key.and_then(|key| model.rows.get(&key)).filter(|row| row.stamp >= mutation.stamp)
        {
            let what = format!("{} is not above the stamp {} that it overwrites", mutation.stamp, shown.stamp);
            return Err(Violation::new("C2 (stamps-only-rise)", what));
        }
        let group_model = &mut model.groups[group];
        mutation.known = group_model.known;
        group_model.own_count += 1;
        let mutation = Rc::new(mutation);
        self.logs.insert((datacenter, group, place), Rc::clone(&mutation));
        self.apply(datacenter, group, Rc::clone(&mutation))?;
        Ok(mutation)
    }

    /// Records that entries of `source` are applied in another datacenter; returns their keys.
    ///
    /// # Errors
    /// An entry was never committed at its origin, or was already applied in this datacenter.
    pub fn merge(
        &mut self,
        datacenter: usize,
        group: usize,
        source: usize,
        places: &[OriginCursor],
    ) -> Checked<Vec<KeyIndex>> {
        let mut keys = Vec::new();
        for place in places {
            let Some(mutation) = self.logs.get(&(source, group, *place)).cloned() else {
                let what =
                    format!("entry {place} of datacenter {source} is applied in {datacenter}, but was never committed");
                return Err(Violation::new("C3", what));
            };
            keys.extend(mutation.key);
            self.apply(datacenter, group, mutation)?;
        }
        Ok(keys)
    }

    fn apply(&mut self, datacenter: usize, group: usize, mutation: Rc<Mutation>) -> Checked {
        let model = &mut self.datacenters[datacenter];
        let group = &mut model.groups[group];
        if !group.applied.insert(mutation.stamp) {
            return Err(Violation::new("C3", format!("{} is applied twice in {datacenter}", mutation.stamp)));
        }
        let known = &mut group.known[mutation.origin];
        *known = (*known).max(mutation.stamp.timestamp);
        let Some(key) = mutation.key else { return Ok(()) };
        let mutation = match &mutation.tagged {
            None => mutation,
            Some(write) => {
                let tags = model.tags.entry((key, write.stamp)).or_insert(mutation.stamp);
                *tags = (*tags).max(mutation.stamp);
                Rc::clone(write)
            }
        };
        if let Some(row) = model.rows.get(&key) {
            let (winner, loser) = if mutation.stamp > row.stamp { (&mutation, row) } else { (row, &mutation) };
            // concurrency-without-clocks: two mutations conflict if the winner's origin had not applied the loser. Two
            // deletes do not conflict, because nothing is lost.
            let unknown = winner.origin != loser.origin && winner.known[loser.origin] < loser.stamp.timestamp;
            if unknown && !mutation.versioned && (winner.etag.is_some() || loser.etag.is_some()) {
                group.conflicts.insert(loser.stamp, winner.stamp);
            }
            if mutation.stamp < row.stamp {
                return Ok(());
            }
        }
        if mutation.etag.is_none() {
            model.tombstones.insert(key, mutation.stamp);
        }
        model.rows.insert(key, mutation);
        Ok(())
    }
}
