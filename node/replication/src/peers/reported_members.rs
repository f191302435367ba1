//! The members (datacenters) of the cluster, as reported by other datacenters. Normally the catalog records the
//! members. The reported list is used until this datacenter has copied the catalog.
//!
//! A datacenter that is new or has lost its disks initially knows only the members that `node.toml` names. That file
//! may be outdated: members may have been forgotten or added after it was written. The catalogs of the other
//! datacenters record such changes, so these catalogs are read before any partition is copied.
//!
//! Invariants: if any member has declared a datacenter lost or forgotten, this node does not copy from that datacenter
//! and does not wait for it. No copy begins until this node is connected to every reported member
//! (silent-member-counts-zero). A rebuild gives up nothing before it has asked every one of them (`one-adopter`).

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use meridian_index::{DatacenterRow, DatacenterState, merge_datacenter, queries};
use meridian_types::{DatacenterId, PartitionId};
use meridian_wire::replication::DatacentersReply;
use parking_lot::Mutex;

use crate::peers::{Peers, Source, request_members};

/// The merged datacenter rows from all catalogs that this node has read.
#[derive(Default)]
pub(crate) struct ReportedMembers(Mutex<BTreeMap<DatacenterId, DatacenterRow>>);

impl ReportedMembers {
    fn take(&self, rows: &[DatacenterRow]) {
        let mut known = self.0.lock();
        for row in rows {
            let merged = merge_datacenter(known.get(&row.id), row);
            known.insert(row.id, merged);
        }
    }

    fn is_given_up(&self, datacenter: DatacenterId) -> bool {
        self.0.lock().get(&datacenter).is_some_and(|row| !row.state.is_accepted())
    }
}

impl Peers {
    /// Whether a datacenter was declared lost or forgotten, according to the local catalog or another member's catalog.
    pub fn is_given_up(&self, datacenter: DatacenterId) -> bool {
        !self.local.state_of(datacenter).is_accepted() || self.reported_members.is_given_up(datacenter)
    }

    /// Reads the list of members from the catalog of one member.
    ///
    /// # Errors
    /// The member does not respond, or its catalog names a member to which this node is not connected yet.
    pub async fn learn_members_from(&self, source: &Source) -> Result<(), String> {
        let rows = self.rows_at(source).await;
        let rows = rows.map_err(|reason| format!("can't get the member list from {}: {reason}", source.peer.name))?;
        self.reported_members.take(&rows);
        self.check_members(&self.sources.all())
    }

    /// Reads the lists of members from all members. Returns the other members that were not given up.
    ///
    /// # Errors
    /// One of them does not respond, or a list names a member that was not asked.
    pub(crate) async fn learn_members(&self) -> Result<Vec<Arc<Source>>, String> {
        let asked = self.sources.all();
        let learned = join_all(asked.iter().map(|source| self.learn_members_from(source))).await;
        let of_members = asked.into_iter().zip(learned).filter(|(source, _)| !self.is_given_up(source.id()));
        let members: Vec<_> = of_members.map(|(source, done)| done.map(|()| source)).collect::<Result<_, _>>()?;
        // This node may have connected to a further member meanwhile.
        self.check_members(&members).map(|()| members)
    }

    /// Fails if `sources` omits a member that the local catalog or that of another member names. A node starts with the
    /// members of `node.toml`, and connects to the others a moment after it has learned of them.
    pub(crate) fn check_members(&self, sources: &[Arc<Source>]) -> Result<(), String> {
        let view = self.local.meta.local_view(PartitionId::CATALOG).map_err(|error| error.to_string())?;
        let rows = queries::datacenters(&view).map_err(|error| error.to_string())?;
        let is_included = |id| id == self.local.own() || sources.iter().any(|source| source.id() == id);
        let mut known = rows.into_iter().chain(self.reported_members());
        match known.find(|row| !is_included(row.id) && !self.is_given_up(row.id)) {
            Some(row) => {
                Err(format!("{} joined the cluster later, and this node is not connected to it yet", row.name))
            }
            None => Ok(()),
        }
    }

    /// Whether a datacenter has joined without the knowledge of this node. The registry of volumes may name such a one
    /// after a rebuild or a recovery, until the catalog has caught up. It must not be taken for one that has gone.
    pub(crate) fn is_unknown(&self, datacenter: DatacenterId) -> bool {
        datacenter != self.local.own() && !self.sources.contains(datacenter) && !self.is_given_up(datacenter)
    }

    /// Reads the member lists of all members except `silent`, to learn whether `silent` was declared lost or forgotten.
    pub async fn learn_fate_of(&self, silent: DatacenterId) {
        let others = self.sources.all().into_iter().filter(|source| source.id() != silent);
        join_all(others.map(|source| async move { drop(self.learn_members_from(&source).await) })).await;
    }

    /// The members that other datacenters reported while this datacenter was copying the catalog.
    pub fn reported_members(&self) -> Vec<DatacenterRow> {
        self.reported_members.0.lock().values().cloned().collect()
    }

    /// The datacenter rows of the local catalog, as a reply to another datacenter. While this one copies the catalog,
    /// it adds the joining ones that were reported to it: it waits for them, and they start only when it knows them.
    pub(crate) fn datacenters_reply(&self) -> Result<DatacentersReply, String> {
        let view = self.local.meta.local_view(PartitionId::CATALOG).map_err(|error| error.to_string())?;
        let mut rows = queries::datacenters(&view).map_err(|error| error.to_string())?;
        let mut joining = self.reported_members();
        joining.retain(|it| it.state == DatacenterState::Joining && rows.iter().all(|row| row.id != it.id));
        rows.append(&mut joining);
        let silent = self.sources.all().into_iter().filter(|source| source.is_silent());
        Ok(DatacentersReply {
            rows: rows.iter().map(|row| row.encode().into()).collect(),
            takes_no_writes: self.departures.takes_no_writes(),
            silent: silent.map(|source| u32::from(source.id().get())).collect(),
        })
    }

    /// The rows that another datacenter has.
    pub(crate) async fn rows_at(&self, source: &Source) -> Result<Vec<DatacenterRow>, String> {
        request_members(source.client(), self.local.config.limits.call_deadline, self.local.caller()).await
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Stamp, Timestamp};

    use super::*;

    fn row(id: u8, state: DatacenterState, changed: u64) -> DatacenterRow {
        let (id, name) = (DatacenterId::new(id).unwrap(), format!("dc-{id}").parse().unwrap());
        let changed = Stamp::new(Timestamp::from_raw(changed), DatacenterId::new(1).unwrap());
        DatacenterRow {
            id,
            name,
            state,
            nodes: Vec::new(),
            forgotten: None,
            joined: meridian_index::Joined::Later,
            changed,
        }
    }

    #[test]
    fn one_report_suffices_to_learn_that_a_datacenter_was_forgotten_or_added() {
        let members = ReportedMembers::default();
        members.take(&[row(3, DatacenterState::Forgotten, 5)]);
        members.take(&[row(3, DatacenterState::Member, 9), row(4, DatacenterState::Member, 9)]);
        let [c, d] = [3, 4].map(|id| DatacenterId::new(id).unwrap());
        assert!(members.is_given_up(c) && !members.is_given_up(d));
        assert!(members.0.lock().contains_key(&d));
    }
}
