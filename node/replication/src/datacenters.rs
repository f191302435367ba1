//! Manages the datacenters' rows in the catalog. This module adds datacenters, and reports which datacenters have
//! received the last change of a row.
//!
//! The catalog's rows are authoritative. There are two cases in which a datacenter has no row. A datacenter that was
//! configured when the cluster was created starts without a row, and counts as a member. A datacenter that was added
//! later receives its own row only when it copies the catalog. Until then, it treats itself as joining.
//!
//! Invariant: an id is issued once (ids-issued-once). A new id is assigned by writing the new datacenter's row.
//! `meridian dc add` does not use the id until every datacenter has the same version of that row.

mod departures;
mod dropped_volumes;
mod filling;
mod forgetting;
mod leaving;
mod loss_confirmation;
pub(crate) mod loss_marks;
mod lost_bytes;
mod lost_history;
mod lost_vdisks;
mod rebuild;
mod recovery_check;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use meridian_admin_api::{AddedDatacenter, DatacenterEntry, DatacenterListing, FullCopyProgress, NodeEntry};
use meridian_index::{
    CatalogOperation, DATACENTER_NODES_MAX, DatacenterNode, DatacenterRefusal, DatacenterRow, DatacenterState,
    FALL_BACK_DATACENTER, Joined, Operation, Outcome, queries, query,
};
use meridian_partitions::MetaError;
use meridian_types::{DatacenterId, DatacenterName, NodeId, PartitionId, Stamp, Timestamp, VolumeId};
use meridian_workers::Workers;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::PeerNode;
use crate::error::ReplicationError;
use crate::full_copy::{FullCopy, copy_progress_of};
use crate::lanes::Lanes;
use crate::layouts::SharedLayouts;
use crate::local::Local;
use crate::nodes::node_entry;
use crate::peers::Peers;
use crate::progress::{Closing, Progress, Stable, Waits, Watermarks};
use crate::renames::Renames;
use crate::report::Reporter;
use crate::status::Inspection;

/// How long a change of a datacenter's row may take, including elections. `CHANGE_PAUSE` is the pause between two
/// attempts.
const CHANGE_WAIT_MAX: Duration = Duration::from_secs(10);
const CHANGE_PAUSE: Duration = Duration::from_millis(200);

/// How long to wait for the cluster maps of other datacenters, which list their nodes.
const NODES_WAIT_MAX: Duration = Duration::from_secs(5);

/// Another datacenter's view of all datacenters.
struct Known {
    name: String,
    /// Its rows, or why it did not respond.
    reply: Result<Vec<DatacenterRow>, String>,
    id: DatacenterId,
}

/// The operator's commands for datacenters, and the work that follows from them.
pub struct Datacenters {
    local: Arc<Local>,
    peers: Arc<Peers>,
    closing: Arc<Closing>,
    watermarks: Arc<Watermarks>,
    stable: Arc<Stable>,
    waits: Arc<Waits>,
    full_copy: Arc<FullCopy>,
    reporter: Arc<Reporter>,
    inspection: Arc<Inspection>,
    renames: Arc<Renames>,
    layouts: Arc<SharedLayouts>,
    /// For each lost datacenter, the surviving length of each volume. The surviving length is the length of the
    /// volume's longest mirror. The lengths are recorded when the reports of the survivors agree.
    lengths: Mutex<BTreeMap<DatacenterId, Arc<BTreeMap<VolumeId, u64>>>>,
}

impl Datacenters {
    pub(crate) fn new(
        local: &Arc<Local>,
        peers: &Arc<Peers>,
        progress: &Progress,
        full_copy: &Arc<FullCopy>,
        reporter: &Arc<Reporter>,
        inspection: &Arc<Inspection>,
        renames: Arc<Renames>,
        layouts: Arc<SharedLayouts>,
    ) -> Arc<Self> {
        let Progress { closing, watermarks, stable, waits, .. } = progress.clone();
        let (local, peers, full_copy) = (Arc::clone(local), Arc::clone(peers), Arc::clone(full_copy));
        let (reporter, inspection, lengths) = (Arc::clone(reporter), Arc::clone(inspection), Mutex::default());
        Arc::new(Self {
            local,
            peers,
            closing,
            watermarks,
            stable,
            waits,
            full_copy,
            reporter,
            inspection,
            renames,
            layouts,
            lengths,
        })
    }

    /// Starts following the catalog's rows of datacenters, and the rebuild of this datacenter if there is one.
    pub(crate) fn start(self: &Arc<Self>, lanes: &Arc<Lanes>, workers: &Workers) {
        self.renames.start(workers);
        departures::start(&self.local, &self.peers, lanes, workers);
        workers.spawn(filling::MirrorRenewal::new(&self.local, &self.peers));
        let (local, peers) = (Arc::clone(&self.local), Arc::clone(&self.peers));
        workers.every("ranges of dropped volumes", dropped_volumes::LOOK_INTERVAL, move || {
            dropped_volumes::merge(Arc::clone(&local), Arc::clone(&peers))
        });
        let checking = Arc::clone(self);
        workers.every("check after a recovery", recovery_check::LOOK_INTERVAL, move || {
            Arc::clone(&checking).check_recovery()
        });
        workers.run("rebuild", |health| Arc::clone(self).drive_rebuild(health));
    }

    /// The state of this datacenter.
    pub fn own_state(&self) -> DatacenterState {
        self.local.state_of(self.local.own())
    }

    /// The progress of a datacenter's full copy, according to the last report of that datacenter.
    fn copy_at(&self, datacenter: DatacenterId) -> Option<FullCopyProgress> {
        if datacenter == self.local.own() {
            return self.full_copy.copy_progress();
        }
        let status = self.peers.reports().get(&datacenter).and_then(|report| report.copy.clone())?;
        Some(copy_progress_of(&status, self.local.clock.wall().unix_ms()))
    }

    async fn query_all(&self) -> Vec<Known> {
        let requests = self.peers.sources().all().into_iter().map(|source| async move {
            let reply = self.peers.rows_at(&source).await;
            Known { name: source.peer.name.to_string(), reply, id: source.id() }
        });
        join_all(requests).await
    }

    /// All datacenters, including those that were forgotten, by id.
    ///
    /// # Errors
    /// The catalog can't be read.
    pub async fn list(&self) -> Result<Vec<DatacenterListing>, ReplicationError> {
        let (known, status) = tokio::join!(self.query_all(), self.inspection.status());
        let rows = self.catalog_rows().await?;
        let own = (self.local.own(), self.local.config.datacenter_name.clone());
        let mut ids: Vec<(DatacenterId, DatacenterName)> = self.peers.other_datacenters();
        ids.extend(rows.iter().map(|row| (row.id, row.name.clone())).chain([own]));
        ids.sort();
        ids.dedup_by_key(|(id, _)| *id);
        let listing = |(id, name): (DatacenterId, DatacenterName)| {
            let row = rows.iter().find(|row| row.id == id);
            let waits_for = row.map_or_else(Vec::new, |row| not_agreed(row, &known));
            DatacenterListing {
                id: id.get(),
                name: name.to_string(),
                state: row.map_or_else(|| self.local.state_of(id), |row| row.state).to_string(),
                nodes: self.nodes_in(id, row).into_iter().map(|node| node.name).collect(),
                changed: row.map_or(0, |row| row.changed.timestamp.raw()),
                waits_for,
                copy: self.copy_at(id),
                bytes_to_copy: status.datacenters.iter().filter_map(|it| it.bytes_to_mirror.get(name.as_str())).sum(),
                bytes_for_new_datacenter: status
                    .datacenters
                    .iter()
                    .find(|it| it.id == id.get())
                    .map_or(0, |it| it.bytes_for_new_datacenter),
            }
        };
        Ok(ids.into_iter().map(listing).collect())
    }

    /// Registers a new datacenter. It may join once all other datacenters have received its row. Repeating the call for
    /// a datacenter that has not joined yet returns the same result.
    ///
    /// # Errors
    /// `BadDatacenter` for an entry that is not valid, or a name that was used before.
    pub async fn add_datacenter(&self, entry: DatacenterEntry) -> Result<AddedDatacenter, ReplicationError> {
        let refused =
            |reason: String| ReplicationError::BadDatacenter { name: entry.name.clone(), reason, is_conflict: false };
        let taken = |reason: &str| ReplicationError::BadDatacenter {
            name: entry.name.clone(),
            reason: reason.to_owned(),
            is_conflict: true,
        };
        let name: DatacenterName = entry.name.parse().map_err(|error| refused(format!("{error}")))?;
        let nodes = entry.nodes.iter().map(row_node).collect::<Result<Vec<_>, _>>().map_err(&refused)?;
        if nodes.is_empty() || nodes.len() > DATACENTER_NODES_MAX {
            return Err(refused(format!("it needs 1 to {DATACENTER_NODES_MAX} nodes")));
        }
        if let Some(setting_s) = self.local.clock.setting_for_lead_s() {
            return Err(refused(format!(
                "it would refuse the stamps of this datacenter, which has written with a date in the future; first set \
                 timing.clock_ahead_until_s = {setting_s} at every node, and restart them"
            )));
        }
        let joined = if entry.no_copies { Joined::WithoutCopies } else { Joined::Later };
        let rows = self.catalog_rows().await?;
        // Retry for a while, because the nodes of the other datacenters are not known right after a cluster starts.
        let until = Instant::now() + NODES_WAIT_MAX;
        let others = loop {
            match self.others_for(&name) {
                Err(_) if Instant::now() < until => tokio::time::sleep(CHANGE_PAUSE).await,
                others => break others?,
            }
        };
        if let Some(row) = rows.iter().find(|row| row.name == name) {
            if row.state != DatacenterState::Joining || row.nodes != nodes || row.joined != joined {
                return Err(taken("a datacenter of this name was added before; names can't be reused"));
            }
            return Ok(AddedDatacenter { id: row.id.get(), changed: row.changed.timestamp.raw(), others });
        }
        if others.iter().any(|other| other.name == entry.name) {
            return Err(taken("the cluster already has a datacenter of this name"));
        }
        let used = rows.iter().map(|row| row.id.get()).chain(others.iter().map(|other| other.id));
        let next = used.max().unwrap_or(0).checked_add(1).filter(|id| *id != FALL_BACK_DATACENTER);
        let id = next.and_then(|id| DatacenterId::new(id).ok());
        let id = id.ok_or_else(|| taken("all datacenter ids are in use"))?;
        // Nodes that can't hold the local copies of the default code would never become ready.
        let code = self.local.control.codes().standard().named().unwrap_or_default();
        let fits = meridian_topology::check_fit(code, (id, &name), nodes.iter().map(|node| node.rack.as_str()));
        fits.map_err(|error| refused(format!("the replica code {error}; change --nodes or --racks")))?;
        let (state, changed) = (DatacenterState::Joining, Stamp::new(Timestamp::ZERO, self.local.own()));
        let row = DatacenterRow { id, name, state, nodes, forgotten: None, joined, changed };
        self.change_datacenter(row, None).await?;
        let stored = self.catalog_rows().await?.into_iter().find(|row| row.id == id);
        let changed = stored.map_or(0, |row| row.changed.timestamp.raw());
        Ok(AddedDatacenter { id: id.get(), changed, others })
    }

    /// Returns the row of a datacenter, and the stamp to pass to `change_datacenter`. If the datacenter has no row yet,
    /// returns a new row and no stamp.
    ///
    /// # Errors
    /// `NoSuchDatacenter`; the catalog can't be read.
    pub async fn row_of(&self, name: &str) -> Result<(DatacenterRow, Option<Stamp>), ReplicationError> {
        if let Some(row) = self.catalog_rows().await?.into_iter().find(|row| row.name.as_str() == name) {
            let changed = row.changed;
            return Ok((row, Some(changed)));
        }
        let (id, _) = self.peers.resolve(&[name.to_owned()])?.remove(0);
        let nodes = self.nodes_in(id, None);
        let bad = |reason| ReplicationError::BadDatacenter { name: name.to_owned(), reason, is_conflict: false };
        let mut nodes = nodes.iter().map(row_node).collect::<Result<Vec<_>, _>>().map_err(bad)?;
        // Fall back to the configured nodes. If a datacenter was lost soon after the cluster first started, it may
        // never have sent its cluster map.
        if nodes.is_empty() {
            let links = self.peers.sources().get(id).map(|source| source.links_in_turn()).unwrap_or_default();
            nodes = links.iter().map(|link| configured(link.peer.clone())).collect();
        }
        let name = name.parse().map_err(|error| bad(format!("{error}")))?;
        let changed = Stamp::new(Timestamp::ZERO, self.local.own());
        let (state, joined) = (DatacenterState::Member, Joined::AtStart);
        Ok((DatacenterRow { id, name, state, nodes, forgotten: None, joined, changed }, None))
    }

    /// Replaces the row of a datacenter, if the stored row has the stamp `before`.
    ///
    /// # Errors
    /// `BadDatacenter` when the catalog refuses it; `Meta` when it could not be committed in time.
    pub async fn change_datacenter(&self, row: DatacenterRow, before: Option<Stamp>) -> Result<(), ReplicationError> {
        let name = row.name.to_string();
        let (request, until) = (meridian_env::entropy::request_id(), Instant::now() + CHANGE_WAIT_MAX);
        let operation = Operation::Catalog(CatalogOperation::ChangeDatacenter { row: Box::new(row), before });
        loop {
            let proposed =
                self.local.meta.propose(PartitionId::CATALOG, request, operation.clone(), Timestamp::ZERO).await;
            let error = match proposed {
                Ok(Outcome::Datacenter(Ok(()))) => return Ok(()),
                Ok(Outcome::Datacenter(Err(refusal))) => return Err(refusal_of(name, refusal)),
                Ok(other) => {
                    let reason = format!("the catalog returned {other:?}");
                    return Err(ReplicationError::BadDatacenter { name, reason, is_conflict: false });
                }
                Err(error) => error,
            };
            let again = matches!(
                error,
                MetaError::Unknown { .. }
                    | MetaError::NotLeader { .. }
                    | MetaError::Unavailable { .. }
                    | MetaError::Busy { .. }
            );
            if !again || Instant::now() + CHANGE_PAUSE >= until {
                return Err(self.catalog_error("change a datacenter", error));
            }
            tokio::time::sleep(CHANGE_PAUSE).await;
        }
    }

    /// Commits the next state of a datacenter. A datacenter that is already in that state is not changed.
    ///
    /// # Errors
    /// As `change_datacenter`.
    pub async fn set_datacenter_state(&self, name: &str, state: DatacenterState) -> Result<(), ReplicationError> {
        let (row, before) = self.row_of(name).await?;
        if row.state == state {
            return Ok(());
        }
        self.change_datacenter(DatacenterRow { state, ..row }, before).await
    }

    async fn catalog_rows(&self) -> Result<Vec<DatacenterRow>, ReplicationError> {
        self.local.query(PartitionId::CATALOG, "read the catalog", query::Datacenters {}).await
    }

    fn catalog_error(&self, what: &'static str, source: MetaError) -> ReplicationError {
        ReplicationError::Meta { what, datacenter: self.local.own(), source }
    }

    /// All current datacenters except `joining`, with the addresses at which `joining` reaches their nodes.
    fn others_for(&self, joining: &DatacenterName) -> Result<Vec<DatacenterEntry>, ReplicationError> {
        let view = self.local.meta.local_view(PartitionId::CATALOG);
        let view = view.map_err(|error| self.catalog_error("read the catalog", error))?;
        let own = (self.local.own(), self.local.config.datacenter_name.clone());
        let all = std::iter::once(own).chain(self.peers.other_datacenters()).filter(|(_, name)| name != joining);
        let entry = |(id, name): (DatacenterId, DatacenterName)| {
            let nodes = self.nodes_in(id, queries::datacenter(&view, id)?.as_ref());
            if nodes.is_empty() {
                let reason = "its nodes are not known here yet; repeat the command in a moment".to_owned();
                return Err(ReplicationError::Unreachable { datacenter: name.to_string(), reason });
            }
            Ok(DatacenterEntry { id: id.get(), name: name.to_string(), nodes, no_copies: false })
        };
        let mut entries = all.map(entry).collect::<Result<Vec<_>, ReplicationError>>()?;
        entries.sort_by_key(|entry| entry.id);
        Ok(entries)
    }

    /// The current nodes of a datacenter according to its cluster map. Without a map, returns the nodes in its row.
    fn nodes_in(&self, datacenter: DatacenterId, row: Option<&DatacenterRow>) -> Vec<NodeEntry> {
        let maps = self.local.control.newer_maps(|_| 0);
        match maps.iter().find(|map| map.datacenter == datacenter) {
            Some(map) => map.present().map(node_entry).collect(),
            None => row.iter().flat_map(|row| &row.nodes).map(entry_of).collect(),
        }
    }
}

/// The datacenters that do not have this version of the row, each with the reason.
fn not_agreed(row: &DatacenterRow, known: &[Known]) -> Vec<String> {
    let others = known.iter().filter(|one| one.id != row.id);
    let waits = others.filter_map(|Known { name, reply, .. }| match reply {
        Ok(rows) if rows.iter().any(|other| other.id == row.id && other.changed == row.changed) => None,
        Ok(_) => Some(format!("{name} does not know it yet")),
        Err(reason) => Some(format!("{name} does not respond: {reason}")),
    });
    waits.collect()
}

/// Converts a node to its form in the catalog. The catalog stores the addresses at which other datacenters reach the
/// node (`grpc_outside`, `bulk_outside`).
fn row_node(node: &NodeEntry) -> Result<DatacenterNode, String> {
    let name = node.name.parse().map_err(|error| format!("node {:?}: {error}", node.name))?;
    if node.id == 0 {
        return Err(format!("node {} has no id", node.name));
    }
    Ok(DatacenterNode {
        id: NodeId(node.id),
        name,
        rack: node.rack.clone(),
        s3: node.s3.clone(),
        rest: node.rest.clone(),
        grpc: node.grpc_outside.clone(),
        bulk: node.bulk_outside.clone(),
        gossip: node.gossip.clone(),
    })
}

/// Converts a node that is known only from the configuration to its form in the catalog.
fn configured(node: PeerNode) -> DatacenterNode {
    DatacenterNode {
        id: node.node,
        name: node.name,
        rack: node.rack,
        s3: String::new(),
        rest: String::new(),
        grpc: node.grpc,
        bulk: node.bulk,
        gossip: String::new(),
    }
}

fn entry_of(node: &DatacenterNode) -> NodeEntry {
    NodeEntry {
        id: node.id.0,
        name: node.name.to_string(),
        rack: node.rack.clone(),
        s3: node.s3.clone(),
        rest: node.rest.clone(),
        grpc: node.grpc.clone(),
        bulk: node.bulk.clone(),
        gossip: node.gossip.clone(),
        grpc_outside: node.grpc.clone(),
        bulk_outside: node.bulk.clone(),
    }
}

fn refusal_of(name: String, refusal: DatacenterRefusal) -> ReplicationError {
    let is_conflict = refusal != DatacenterRefusal::Malformed;
    ReplicationError::BadDatacenter { name, reason: refusal.to_string(), is_conflict }
}
