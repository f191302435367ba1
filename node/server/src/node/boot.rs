//! How a starting node joins its datacenter. The node's disk may have been replaced or restored from an older copy. So
//! other nodes must first confirm that the node still has the disk that they remember. Until then, the node takes part
//! in no raft group (rule `intact-disks-confirm`).
//!
//! `meridian_topology::awaited_confirmations` decides whose confirmations are needed. Those nodes report the boot
//! counter (the number of starts) that they have recorded for this node, and `Identity` compares it with the counter on
//! this node's disk. This module waits for the confirmations, and responds to other nodes that boot.
//!
//! To found a datacenter means to create its raft groups. If all disks of this datacenter were lost but other
//! datacenters remember it, the datacenter is bootstrapped again: its raft groups are created anew
//! (`one-founding-again`). `meridian_topology::judge_lost_disks` makes this decision after every node has responded.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use meridian_control::{DatacenterMap, RememberedBoot, Renewal};
use meridian_env::HybridClock;
use meridian_replication::{BootKnowledge, BootMemory, PeerReports, query_peers};
use meridian_store::{GroupId, Store};
use meridian_topology::{Boot, DiskState, LostDisks, awaited_confirmations, judge_lost_disks};
use meridian_types::{DatacenterId, Incarnation, NodeId, PartitionId, Timestamp};
use meridian_wire::tls::Identity as TlsIdentity;
use meridian_wire::{LinkTimings, Members};
use parking_lot::Mutex;

use crate::cluster_map::ClusterMap;
use crate::config::NodeConfig;
use crate::identity::Identity;
use crate::node::founding::Founding;
use crate::node::introductions::Introducer;
use crate::node::{JOIN_WAIT_MS_MAX, StopsForRecovery, replication_config};

/// The pause between two rounds of requests.
const CONFIRM_PAUSE: Duration = Duration::from_millis(200);

/// A log can contain stamps that are above its node's bound, because they follow those of other datacenters.
const SKEWS_TOLERATED: u64 = 2;

/// This text and the next two are advice for the operator when the awaited nodes do not respond.
const START_ANOTHER: &str = "this node's disk is empty; only another datacenter can determine whether the disk was \
    lost, but no datacenter that could know this has responded: start another datacenter";
const RECOVER: &str = "if they are lost for good, see `meridian repair recover --help`";
const START_EMPTY: &str = "all disks of this datacenter that have responded are empty; if the disks of the \
    remaining nodes are lost too, start those nodes with empty disks, and the datacenter gets its data back from the \
    other datacenters";

/// How long a node with an empty disk waits for a node that remembers it, before it may found its datacenter
/// (`founders-bootstrap`).
const FIRST_CONTACT_WAIT: Duration = Duration::from_secs(10);

/// The error with which a removed node stops. If removed nodes could start, several of them could form a second
/// instance of their datacenter, while the real one has continued without them.
const REMOVED: &str = "the other nodes refuse this node: it was removed from its datacenter, and can't come \
    back; its disk is left as it is";

/// A node stops with `REMOVED` if it has received only refusals from the other nodes for this long.
const REFUSED_MAX: Duration = Duration::from_secs(10);

/// The state of this node's disk, as reported to other nodes that boot.
pub struct OwnDisk {
    datacenter: DatacenterId,
    store: Store,
    is_confirmed: Arc<AtomicBool>,
    booting: Arc<Mutex<Booting>>,
}

/// What this node has learned during its boot. Its control group has not committed this state yet.
#[derive(Default)]
struct Booting {
    /// The cluster map of this node's datacenter: its nodes, and the members of its raft groups.
    map: Option<DatacenterMap>,
    /// The incarnation under which this node founds its datacenter again. The incarnation is a counter that increases
    /// whenever a datacenter starts new replication logs.
    bootstrap: Option<Incarnation>,
}

impl OwnDisk {
    pub fn new(datacenter: DatacenterId, store: Store, identity: &Identity) -> Self {
        let is_confirmed = Arc::new(AtomicBool::new(identity.disk() == DiskState::Intact));
        let booting = Booting { bootstrap: identity.bootstrap(), ..Booting::default() };
        Self { datacenter, store, is_confirmed, booting: Arc::new(Mutex::new(booting)) }
    }

    /// Makes the learned cluster map and incarnation available to other booting nodes. When a datacenter is
    /// bootstrapped again, all its nodes must use the same map.
    fn learned(&self, map: Option<DatacenterMap>, bootstrap: Option<Incarnation>) {
        *self.booting.lock() = Booting { map, bootstrap };
    }

    /// Records that the node's boot is confirmed. The node may vote from now on.
    pub fn confirmed(&self) {
        self.is_confirmed.store(true, Ordering::Relaxed);
    }

    /// Returns the function that handles queries from booting nodes. It reports what this node remembers about the
    /// caller. The function reads the control group's rows from disk, so it works before that group runs.
    pub fn memory(&self, partitions: u16) -> BootMemory {
        let (own, store, is_confirmed) = (self.datacenter, self.store.clone(), Arc::clone(&self.is_confirmed));
        let booting = Arc::clone(&self.booting);
        Arc::new(move |peer| {
            let view = store.view(GroupId::CONTROL);
            let remembered = meridian_control::remembered_boot(&view, own, (peer.datacenter, peer.node));
            let remembered = remembered.unwrap_or_else(|error| {
                tracing::error!(%error, "read the recorded boot of a node");
                None
            });
            let disk = if is_confirmed.load(Ordering::Relaxed) { DiskState::Intact } else { DiskState::Unused };
            let maps = meridian_control::cluster_maps(&view).unwrap_or_else(|error| {
                tracing::error!(%error, "read the cluster map");
                BTreeMap::new()
            });
            let rebuild = meridian_control::rebuild_record(&view).unwrap_or_else(|error| {
                tracing::error!(%error, "read whether the disks of this datacenter were lost");
                None
            });
            let (committed, booting) = (maps.get(&peer.datacenter), booting.lock());
            let learned = booting.map.as_ref().filter(|_| peer.datacenter == own);
            let incarnation = meridian_control::remembered_incarnation(&view, peer.datacenter);
            let incarnation = incarnation.unwrap_or_else(|error| {
                tracing::error!(%error, "read the incarnations of other datacenters");
                Incarnation(0)
            });
            let logs =
                (0..partitions).map(PartitionId).chain([PartitionId::CATALOG]).filter(|_| peer.datacenter != own);
            let cursor =
                |id| meridian_index::queries::cursor(&store.live(GroupId::partition(id)), peer.datacenter).ok();
            BootKnowledge {
                applied_through: logs.filter_map(cursor).map(|it| it.applied_through).max().unwrap_or(Timestamp::ZERO),
                remembered,
                incarnation,
                disk,
                map: committed.or(learned).cloned(),
                is_map_committed: committed.is_some(),
                bootstrapped_again: booting.bootstrap.or(rebuild.map(|record| record.incarnation)),
            }
        })
    }
}

/// A boot that enough other nodes have confirmed.
pub struct ConfirmedBoot {
    /// Set if the datacenter's replication logs continue under a new incarnation.
    pub renewal: Option<Renewal>,
    /// Whether the datacenter's raft groups already exist. If so, this node joins them and never founds them.
    pub has_groups: bool,
}

/// Whether a datacenter is bootstrapped again.
enum Bootstrap {
    /// Either the datacenter does not have to be bootstrapped again, or this node has already decided to found it
    /// again, during an earlier round of requests or an earlier boot.
    No,
    /// All nodes that have responded have empty disks. The decision waits for the nodes in this set.
    Awaits(BTreeSet<NodeId>),
    Again(RememberedBoot),
}

/// Decides whether this node must found its datacenter again. `is_mapped` is true if a cluster map of the datacenter is
/// known, which means that the datacenter is not new.
fn bootstrap(boot: Boot<'_>, reports: &PeerReports, is_mapped: bool) -> Bootstrap {
    if boot.disk != DiskState::Unused || reports.is_remembered_here {
        // Either this disk is not empty, or another node of the datacenter remembers this node. In the second case,
        // that other node has not lost its own disk.
        return Bootstrap::No;
    }
    let begun = reports.bootstraps.values().copied().max();
    let remembered = match (reports.remembered, begun) {
        // All nodes must use the same new incarnation, which no node has used before. If another node has already begun
        // the bootstrap, use its incarnation. `Identity::bootstrap_again` adds 1 to the value that is chosen here.
        (Some(boot), begun) => {
            let last = boot.incarnation.max(reports.incarnation);
            let begun = begun.filter(|begun| *begun > boot.incarnation).map(|begun| Incarnation(begun.0 - 1));
            RememberedBoot { incarnation: begun.unwrap_or(last), ..boot }
        }
        // No other datacenter reports a boot of this node: either the node has never contacted another datacenter, or
        // none is reachable now. If the datacenter has a cluster map, the node follows the decision of the other nodes
        // of the datacenter. If the node assumed that the datacenter is new, it would initialise its disk, and the
        // other nodes would wrongly conclude that this disk has survived.
        (None, _) if !is_mapped || !boot.nodes.contains(&boot.node) => return Bootstrap::No,
        (None, Some(begun)) => RememberedBoot { boot_counter: 0, incarnation: Incarnation(begun.0.saturating_sub(1)) },
        (None, None) => {
            let others: BTreeSet<NodeId> = boot.nodes.iter().copied().filter(|node| *node != boot.node).collect();
            let is_left = reports.siblings.values().any(|disk| *disk == DiskState::Intact);
            return if is_left || others.is_empty() { Bootstrap::No } else { Bootstrap::Awaits(others) };
        }
    };
    // Another node may already have initialised its disk as part of this same bootstrap. Count that disk as unused, not
    // as a surviving one.
    let known = reports.remembered.map_or(Incarnation(0), |boot| boot.incarnation);
    let is_initial_member = |node| reports.bootstraps.get(node).is_some_and(|bootstrap| *bootstrap > known);
    let disks = reports.siblings.iter();
    let disks =
        disks.map(|(node, disk)| (*node, if is_initial_member(node) { DiskState::Unused } else { *disk })).collect();
    match judge_lost_disks(boot, &disks) {
        LostDisks::Own => Bootstrap::No,
        LostDisks::Unknown(nodes) => Bootstrap::Awaits(nodes),
        LostDisks::All => Bootstrap::Again(remembered),
    }
}

/// The file that `meridian init` writes for a new node, and that the node deletes after its first confirmed boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mark {
    /// Also if the cluster is known to have grown since.
    Missing,
    /// The node can't delete it, so it may have run before.
    Permanent,
    Fresh,
}

impl Mark {
    fn of(config: &NodeConfig, map: &ClusterMap) -> Self {
        let directory = config.bootstrap_mark.with_file_name(".");
        match config.bootstrap_mark.exists() && !map.has_grown() {
            true if rustix::fs::access(&directory, rustix::fs::Access::WRITE_OK).is_ok() => Self::Fresh,
            true => Self::Permanent,
            false => Self::Missing,
        }
    }

    /// How long the node waits before it founds its datacenter, if nobody remembers that. `None` if it must not.
    /// `empty` of the `others` datacenters have responded, with empty disks.
    fn founds_after(self, others: usize, empty: usize) -> Option<Duration> {
        match self {
            Self::Fresh if empty == others => Some(Duration::ZERO),
            Self::Missing if empty < others || others == 0 => None,
            Self::Fresh | Self::Permanent | Self::Missing => Some(FIRST_CONTACT_WAIT),
        }
    }
}

/// Why a node with an empty disk does not found its datacenter.
fn not_founded(config: &NodeConfig) -> String {
    if !config.others.is_empty() {
        return START_ANOTHER.to_owned();
    }
    format!(
        "{} is empty, but this node has run before, so it begins no new store. If its disk is not mounted, mount it. \
         If the cluster has other nodes, start them: they call this one at {}. To begin an empty store all the same, \
         create the file {}",
        config.data.display(),
        config.member.grpc,
        config.bootstrap_mark.display()
    )
}

/// Calls the other nodes until enough of them have confirmed this boot. If another node has a newer cluster map, `map`
/// and `config` are updated, and the nodes in the newer map are queried.
///
/// # Errors
/// If the disk was restored from an older copy or replaced, if the node was removed from its datacenter, or if too few
/// nodes respond within `JOIN_WAIT_MS_MAX`.
pub async fn confirm(
    config: &mut NodeConfig,
    map: &mut ClusterMap,
    (timings, tls, members): (LinkTimings, &TlsIdentity, &Members),
    clock: &HybridClock,
    identity: &mut Identity,
    disk: &OwnDisk,
    founding: &Founding,
    introducer: &Introducer,
) -> Result<ConfirmedBoot> {
    let began = Instant::now();
    let until = began + Duration::from_millis(JOIN_WAIT_MS_MAX);
    let (mut awaited_before, mut refused_since, mut has_warned) = (BTreeSet::new(), None, false);
    let mut earlier = PeerReports::default();
    let mut round = 0;
    loop {
        let replication = replication_config(config, identity.boot_counter(), timings);
        let mut reports = query_peers(&replication, tls, clock, identity.disk()).await?;
        reports.add_earlier(&earlier);
        if reports.is_removed {
            bail!(REMOVED);
        }
        if reports.is_remembered_elsewhere && founding.disprove(reports.applied_through)? {
            bail!(StopsForRecovery);
        }
        if reports.refusals > 0 && identity.disk() == DiskState::Intact {
            let own = config.datacenter.id;
            introducer.introduce(round, move |peer| peer.datacenter == own).await?;
            round += 1;
        }
        let is_introduced = identity.disk() == DiskState::Unused && founding.teach(map)?;
        if map.learn(reports.map.clone()) || is_introduced {
            map.apply_to(config);
            members.forget(map.forgotten_certificates());
            members.replace(map.certificates(), map.removed_certificates());
        }
        disk.learned(map.own().cloned(), identity.bootstrap());
        if is_introduced {
            // The nodes that this one has just learned of have not been asked.
            earlier = reports;
            continue;
        }
        let (voters, nodes) = (map.groups().control.into_iter().collect(), map.started());
        let boot = Boot { node: config.member.id, disk: identity.disk(), voters: &voters, nodes: &nodes };
        let bootstrap = bootstrap(boot, &reports, map.is_committed());
        // An empty disk may belong to a new datacenter, or it may replace a lost disk. Only another datacenter can
        // distinguish the two cases.
        let is_empty =
            boot.disk == DiskState::Unused && !reports.siblings.values().any(|disk| *disk == DiskState::Intact);
        let is_unremembered = reports.remembering_datacenters == 0 && matches!(bootstrap, Bootstrap::No);
        let founds_after = match is_empty && is_unremembered {
            true => Mark::of(config, map).founds_after(config.others.len(), reports.datacenters),
            false => Some(Duration::ZERO),
        };
        let is_lost = matches!(bootstrap, Bootstrap::Awaits(_));
        let awaited = match &bootstrap {
            Bootstrap::No => awaited_confirmations(boot, &reports.siblings),
            Bootstrap::Awaits(silent) => silent.clone(),
            Bootstrap::Again(_) => {
                // All nodes must create the same raft groups. So wait while any node has a different version of the
                // cluster map.
                let version = map.version(config.datacenter.id);
                let others = reports.map_versions.iter().filter(|(_, known)| **known != version);
                others.map(|(node, _)| *node).collect()
            }
        };
        // The stamps of former nodes may be later than those of this one.
        let is_only_node = map.own().is_some_and(|own| own.nodes.len() == 1) && !config.others.is_empty();
        let renewal = match bootstrap {
            Bootstrap::No if is_only_node && clock.earlier_bound() > Timestamp::ZERO => {
                identity.judge_alone(&reports, clock.earlier_bound().plus_ms(SKEWS_TOLERATED * clock.skew_ms_max()))?
            }
            Bootstrap::No => {
                identity.confirm_disk()?;
                identity.judge(&reports, config.datacenter.nodes.len())?
            }
            Bootstrap::Again(remembered) if awaited.is_empty() => identity.bootstrap_again(remembered)?,
            Bootstrap::Again(_) | Bootstrap::Awaits(_) => None,
        };
        // A node that was added to a running datacenter never creates raft groups. It waits until it has the cluster
        // map, which names the existing groups.
        let has_groups = map.is_committed() || !config.joins;
        let may_be_new = founds_after.is_some_and(|wait| began.elapsed() >= wait);
        if founds_after.is_none() && !has_warned {
            tracing::warn!("{}", not_founded(config));
            has_warned = true;
        }
        if awaited.is_empty() && has_groups && may_be_new {
            disk.learned(map.own().cloned(), identity.bootstrap());
            if identity.disk() == DiskState::Unused {
                let is_unheard = config.others.is_empty() || reports.datacenters < config.others.len();
                let is_founder = !config.joins && !identity.bootstraps_again() && !map.has_grown();
                founding.begin(is_founder && is_unremembered && is_unheard)?;
            }
            identity.confirm()?;
            forget_bootstrap(&config.bootstrap_mark);
            let is_bootstrapped = (map.is_committed() || config.joins) && !identity.bootstraps_again();
            return Ok(ConfirmedBoot { renewal, has_groups: is_bootstrapped || reports.has_committed_map });
        }
        let names = config.datacenter.nodes.iter().filter(|node| awaited.contains(&node.id));
        let names = names.map(|node| node.name.to_string()).collect::<Vec<_>>().join(", ");
        let advice = if is_lost { START_EMPTY } else { RECOVER };
        // A node that was just added may be refused by nodes that do not know it yet. So give up only after refusals
        // have lasted for `REFUSED_MAX`. If this disk is empty, theirs may be too, and they know no other node.
        refused_since = refused_since.filter(|_| reports.refusals > 0 && reports.siblings.is_empty());
        let is_refused = reports.refusals > 0 && identity.disk() == DiskState::Intact;
        if is_refused && refused_since.get_or_insert_with(Instant::now).elapsed() >= REFUSED_MAX {
            bail!(REMOVED);
        }
        if Instant::now() >= until && !may_be_new {
            bail!(not_founded(config));
        }
        if Instant::now() >= until {
            bail!("too few nodes confirm that this node's disk is the one that they know; start {names}; {advice}");
        }
        if awaited != awaited_before {
            tracing::warn!(waits_for = %names, advice, "this node can't vote until more nodes confirm its boot");
            awaited_before = awaited;
        }
        earlier = reports;
        tokio::time::sleep(CONFIRM_PAUSE).await;
    }
}

/// Removes the bootstrap mark once the datacenter is bootstrapped. Otherwise, if this disk were lost later, this node
/// could found the datacenter again by itself.
fn forget_bootstrap(mark: &Path) {
    match meridian_env::disk::check_responds(mark).and_then(|()| std::fs::remove_file(mark)) {
        Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::TimedOut) => {
            tracing::warn!(%error, file = %mark.display(), "delete this file: while it exists, a node whose disk was \
                lost may assume that its datacenter is new");
        }
        Ok(()) | Err(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the decision of node 1, which has an empty disk, in a datacenter of three nodes. `siblings` lists the
    /// other nodes with the states of their disks. If a node is bootstrapping the datacenter again, its entry also has
    /// the new incarnation.
    fn judge(
        remembered: Option<(u64, u32)>,
        last: u32,
        is_mapped: bool,
        siblings: &[(u32, DiskState, Option<u32>)],
    ) -> Bootstrap {
        let nodes: BTreeSet<NodeId> = (1..=3).map(NodeId).collect();
        let boot = Boot { node: NodeId(1), disk: DiskState::Unused, voters: &nodes, nodes: &nodes };
        let bootstrapped = siblings.iter().filter_map(|(node, _, again)| Some((NodeId(*node), Incarnation((*again)?))));
        let reports = PeerReports {
            remembered: remembered
                .map(|(boot_counter, last)| RememberedBoot { boot_counter, incarnation: Incarnation(last) }),
            incarnation: Incarnation(last),
            siblings: siblings.iter().map(|(node, disk, _)| (NodeId(*node), *disk)).collect(),
            bootstraps: bootstrapped.collect(),
            ..PeerReports::default()
        };
        bootstrap(boot, &reports, is_mapped)
    }

    fn again(bootstrap: &Bootstrap) -> Option<u32> {
        match bootstrap {
            Bootstrap::Again(remembered) => Some(remembered.incarnation.0 + 1),
            _ => None,
        }
    }

    #[test]
    fn without_its_mark_a_node_founds_only_together_with_all_other_datacenters() {
        let waits = |mark: Mark| [(0, 0), (2, 1), (2, 2)].map(|(others, empty)| mark.founds_after(others, empty));
        let [at_once, later] = [Some(Duration::ZERO), Some(FIRST_CONTACT_WAIT)];
        assert_eq!(waits(Mark::Fresh), [at_once, later, at_once]);
        assert_eq!(waits(Mark::Permanent), [later, later, later]);
        assert_eq!(waits(Mark::Missing), [None, None, later]);
    }

    const EMPTY: DiskState = DiskState::Unused;
    const INTACT: DiskState = DiskState::Intact;

    #[test]
    fn all_nodes_choose_the_same_incarnation_for_a_new_bootstrap() {
        let empty = [(2, EMPTY, None), (3, EMPTY, None)];
        assert_eq!(again(&judge(Some((7, 0)), 0, true, &empty)), Some(1));
        assert_eq!(again(&judge(Some((7, 0)), 2, true, &empty)), Some(3), "a later known incarnation");
        let begun = [(2, INTACT, Some(3)), (3, EMPTY, None)];
        assert_eq!(again(&judge(Some((7, 0)), 3, true, &begun)), Some(3), "it must join the begun bootstrap");
        assert_eq!(again(&judge(None, 3, true, &begun)), Some(3), "also if nobody remembers this node");
        let earlier = [(2, INTACT, Some(2)), (3, EMPTY, None)];
        assert!(matches!(judge(Some((7, 2)), 2, true, &earlier), Bootstrap::No), "node 2 still has its disk");
    }

    /// If this node assumed that its datacenter is new, the other nodes would mistake this node's disk for a surviving
    /// one, and refuse to start.
    #[test]
    fn a_node_unknown_to_its_peers_does_not_assume_that_its_lost_datacenter_is_new() {
        let empty = [(2, EMPTY, None), (3, EMPTY, None)];
        assert!(matches!(judge(None, 0, true, &empty), Bootstrap::Awaits(others) if others.len() == 2));
        assert!(matches!(judge(None, 0, false, &empty), Bootstrap::No), "a new datacenter");
        let left = [(2, INTACT, None), (3, EMPTY, None)];
        assert!(matches!(judge(None, 0, true, &left), Bootstrap::No));
    }
}
