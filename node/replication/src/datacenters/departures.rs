//! Each node's view of the datacenters that are leaving the cluster or were lost.
//!
//! The catalog (the partition that stores buckets, users and datacenters) lists these datacenters. All other
//! datacenters are called survivors. Nothing more is accepted directly from a lost datacenter, but its data is still
//! fetched from other survivors. A lost datacenter becomes forgotten (permanently removed) when the survivors have
//! agreed on how much of its data they have. The survivors keep their mirrors of the forgotten datacenter's volumes,
//! and fetch missing bytes from each other. A leaving datacenter accepts no writes. A datacenter also stops accepting
//! writes when it learns that the others have given it up, that is, declared it lost.
//!
//! This module does not change the state of a datacenter. The modules `forgetting` and `leaving` do that, at an
//! operator's request. Invariant: `is_given_up` returns true for a lost datacenter only after every batch of log
//! entries that was received from that datacenter has been applied or dropped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use meridian_index::{DatacenterRow, DatacenterState, queries};
use meridian_types::{DatacenterId, PartitionId, Timestamp, VolumeId};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::driver::Inner;
use crate::peers::source_map::SourceMap;
use crate::peers::sources::Source;
use crate::{PeerDatacenter, PeerNode, lanes::blob_lane};

/// How often the datacenter rows of the catalog are read.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// A batch that was received from a datacenter may still be committed for this long after the datacenter is declared
/// lost. This covers the deadline of a proposal, plus the time until the other nodes here see the new state in the
/// catalog.
const LATE_BATCHES_MAX: Duration = Duration::from_secs(15);
/// A write that a node has accepted may still be committed for this long after the node starts refusing writes. This
/// exceeds the time for which a mutation is retried.
const LATE_WRITES_MAX: Duration = Duration::from_secs(12);
/// How often the leader of the control group (the raft group that tracks nodes and volumes) checks whether the mirrors
/// of volumes must be assigned to other datacenters than before.
const MIRRORS_INTERVAL: Duration = Duration::from_secs(10);
/// How often the volumes of forgotten datacenters are checked. The interval is longer, because the check queries all
/// survivors.
const ADOPTED_INTERVAL: Duration = Duration::from_secs(30);

/// What this node knows about datacenters that are gone or are leaving.
#[derive(Default)]
pub(crate) struct Departures {
    /// When this node stopped accepting data directly from each lost datacenter.
    given_up: Mutex<BTreeMap<DatacenterId, Instant>>,
    /// The forgotten datacenters whose volumes have mirrors here. These mirrors are completed from the mirrors of the
    /// other survivors.
    pub adopted: SourceMap,
    /// The volumes of forgotten datacenters that this node has to mirror. This set is used only if this datacenter has
    /// a single node. With several nodes, the control group tracks these volumes.
    given: Mutex<BTreeSet<VolumeId>>,
    /// For each lost datacenter, the surviving length of each volume. The surviving length is the length of the
    /// volume's longest mirror. The lengths are recorded when the reports of the survivors agree.
    lengths: Mutex<BTreeMap<DatacenterId, Arc<BTreeMap<VolumeId, u64>>>>,
    /// This datacenter leaves the cluster, and accepts no writes.
    is_leaving: AtomicBool,
    /// When this node learned that the datacenter is leaving.
    leaving_since: Mutex<Option<Instant>>,
}

impl Departures {
    /// Whether a datacenter was declared lost at least `LATE_BATCHES_MAX` ago. By then, every batch that came directly
    /// from that datacenter has been applied or dropped. Further data of that datacenter can arrive only from other
    /// survivors.
    pub fn is_given_up(&self, datacenter: DatacenterId) -> bool {
        self.given_up.lock().get(&datacenter).is_some_and(|since| since.elapsed() >= LATE_BATCHES_MAX)
    }

    /// Whether this datacenter has been leaving for at least `LATE_WRITES_MAX`. By then, the writes that this node
    /// accepted earlier can no longer be committed.
    pub fn takes_no_writes(&self) -> bool {
        self.leaving_since.lock().is_some_and(|since| since.elapsed() >= LATE_WRITES_MAX)
    }

    fn set_leaving(&self, is_leaving: bool) {
        self.is_leaving.store(is_leaving, Ordering::Relaxed);
        let mut since = self.leaving_since.lock();
        let began = since.unwrap_or_else(Instant::now);
        *since = is_leaving.then_some(began);
    }

    pub fn set_lengths(&self, datacenter: DatacenterId, lengths: BTreeMap<VolumeId, u64>) {
        self.lengths.lock().insert(datacenter, Arc::new(lengths));
    }

    pub fn lengths(&self, datacenter: DatacenterId) -> Option<Arc<BTreeMap<VolumeId, u64>>> {
        self.lengths.lock().get(&datacenter).cloned()
    }
}

impl Inner {
    /// Why this datacenter refuses writes; `None` if it accepts them.
    pub(crate) fn write_refusal(&self) -> Option<String> {
        let name = &self.config.datacenter_name;
        if self.clock.is_given_up() {
            return Some(format!(
                "datacenter {name} was given up by the others (`meridian dc forget`) and takes no writes; data that \
                 only it has can still be read here, and written to another datacenter"
            ));
        }
        let is_leaving = self.departures.is_leaving.load(Ordering::Relaxed);
        is_leaving.then(|| format!("datacenter {name} is leaving the cluster and takes no writes; use another one"))
    }

    /// Stops accepting writes, because the other datacenters have declared this one lost (`forgotten-gets-notice`).
    pub(crate) fn refuse_as_forgotten(&self) {
        if !self.clock.is_given_up() {
            self.clock.give_up();
            tracing::error!(reason = self.write_refusal().unwrap_or_default(), "no more writes are accepted");
        }
    }

    /// Starts or stops refusing writes, according to this datacenter's state in the catalog.
    pub(crate) fn follow_own_state(&self, state: DatacenterState) {
        self.departures.set_leaving(state == DatacenterState::Leaving);
        if !state.is_accepted() {
            self.refuse_as_forgotten();
        }
    }

    /// The datacenters that are leaving, possibly including this one.
    pub(crate) fn leaving_datacenters(&self) -> BTreeSet<DatacenterId> {
        let all = self.sources.ids().into_iter().chain([self.own()]);
        all.filter(|id| self.state_of(*id) == DatacenterState::Leaving).collect()
    }

    /// Whether this node has to mirror a volume of a forgotten datacenter.
    pub(crate) fn is_adopted_here(&self, volume: VolumeId) -> bool {
        match self.siblings.is_empty() {
            true => self.departures.given.lock().contains(&volume),
            false => self.control.mirror_node(volume) == Some(self.config.local.node),
        }
    }

    /// Returns the `Source` of another datacenter. Also finds a forgotten datacenter whose volumes have mirrors here.
    pub(crate) fn source_or_adopted(&self, datacenter: DatacenterId) -> Option<Arc<Source>> {
        self.sources.get(datacenter).or_else(|| self.departures.adopted.get(datacenter))
    }
}

/// Watches the datacenter rows of the catalog and reacts to their changes, until replication stops.
pub(crate) async fn follow(inner: Arc<Inner>) {
    let mut lanes = JoinSet::new();
    lanes.spawn(renew_mirrors(Arc::clone(&inner)));
    let mut seen = None;
    loop {
        let applied = inner.meta.applied(PartitionId::CATALOG).ok();
        if applied.is_some() && applied != seen {
            match rows(&inner) {
                Ok(rows) => {
                    rows.iter().for_each(|row| take(&inner, &mut lanes, row));
                    seen = applied;
                }
                Err(error) => tracing::warn!(error, "the rows of the datacenters can't be read"),
            }
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

fn rows(inner: &Inner) -> Result<Vec<DatacenterRow>, String> {
    let view = inner.meta.local_view(PartitionId::CATALOG).map_err(|error| error.to_string())?;
    queries::datacenters(&view).map_err(|error| error.to_string())
}

fn take(inner: &Arc<Inner>, lanes: &mut JoinSet<()>, row: &DatacenterRow) {
    if row.id == inner.own() {
        return inner.follow_own_state(row.state);
    }
    match row.state {
        DatacenterState::Lost => {
            if let Some(source) = inner.sources.get(row.id) {
                source.choice.lock().origin_forgotten();
                inner.departures.given_up.lock().entry(row.id).or_insert_with(Instant::now);
            }
        }
        DatacenterState::Forgotten => adopt(inner, lanes, row),
        DatacenterState::Joining | DatacenterState::Member | DatacenterState::Leaving => {}
    }
}

/// Starts a blob lane (a task that replicates the bytes of volumes) for a forgotten datacenter. The lane fetches the
/// missing bytes of the local mirrors from other survivors. The lane keeps running, because mirrors may be lost later.
fn adopt(inner: &Arc<Inner>, lanes: &mut JoinSet<()>, row: &DatacenterRow) {
    if inner.departures.adopted.contains(row.id) {
        return;
    }
    let node = |node: &meridian_index::DatacenterNode| PeerNode {
        node: node.id,
        name: node.name.clone(),
        rack: node.rack.clone(),
        grpc: node.grpc.clone(),
        bulk: node.bulk.clone(),
    };
    let peer = PeerDatacenter { id: row.id, name: row.name.clone(), nodes: row.nodes.iter().map(node).collect() };
    if peer.nodes.is_empty() {
        return tracing::warn!(datacenter = %row.name, "a forgotten datacenter has no nodes in its row");
    }
    match inner.new_source(&peer, Timestamp::ZERO) {
        Ok(source) => {
            source.choice.lock().origin_forgotten();
            let start = |source: &Arc<Source>| vec![lanes.spawn(blob_lane::run(Arc::clone(inner), Arc::clone(source)))];
            inner.departures.adopted.add(Arc::new(source), start);
        }
        Err(error) => tracing::error!(datacenter = %row.name, %error, "can't follow a forgotten datacenter's mirrors"),
    }
}

/// Checks periodically whether the mirrors of volumes must be assigned to other datacenters than before. The check
/// covers the volumes of this datacenter and the volumes of forgotten datacenters.
async fn renew_mirrors(inner: Arc<Inner>) {
    let mut adopted_at = Instant::now();
    loop {
        tokio::time::sleep(MIRRORS_INTERVAL).await;
        let is_leader = inner.control.leader().is_some_and(|(leader, _)| leader == inner.config.local.node);
        if !is_leader {
            continue;
        }
        match inner.control.renew_mirror_sets(|volume| inner.has_replica(volume)).await {
            Ok(0) => {}
            Ok(count) => tracing::info!(count, "volumes get other mirrors, because the datacenters have changed"),
            Err(error) => tracing::debug!(%error, "can't reassign the mirrors of volumes; will retry"),
        }
        if adopted_at.elapsed() >= ADOPTED_INTERVAL || !inner.leaving_datacenters().is_empty() {
            adopted_at = Instant::now();
            for forgotten in inner.departures.adopted.all() {
                adopt_further(&inner, &forgotten).await;
            }
        }
    }
}

/// Adds a second mirror for a forgotten datacenter's volumes that have only one mirror. This datacenter mirrors only
/// the volumes that `Survivors::further_mirrors` assigns to it.
async fn adopt_further(inner: &Inner, forgotten: &Source) {
    let volumes = inner.survivors_of(forgotten.id()).await.0.further_mirrors(inner.own(), &inner.leaving_datacenters());
    if volumes.is_empty() {
        return;
    }
    inner.departures.given.lock().extend(&volumes);
    if !inner.siblings.is_empty()
        && let Err(error) = inner.control.assign_mirrors(&volumes).await
    {
        return tracing::debug!(%error, "can't assign mirrors for a forgotten datacenter; will retry");
    }
    let (count, datacenter) = (volumes.len(), forgotten.peer.name.to_string());
    tracing::info!(count, datacenter, "volumes of a forgotten datacenter get a second mirror, here");
}
