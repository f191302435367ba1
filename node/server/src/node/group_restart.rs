//! Restarts the raft groups of a datacenter from its only surviving node (`explicit-restart`). The node's server
//! process must not be running during the restart.
//!
//! 1. Every other datacenter reports how much of this datacenter's replication logs and volumes it has, and where its
//!    own logs end. If a datacenter can't be reached, the operator decides whether to continue without it. The command
//!    fails if this node needs log entries that no datacenter has any more.
//! 2. One write batch makes this node the only member of every group and marks the other nodes as lost.
//! 3. Each partition fetches the entries that only other datacenters have.
//!
//! Invariants: nothing changes before the first step has ended; the node does not start until the last step has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use meridian_control::{
    ControlMachine, DatacenterMap, GroupRestart, KeptVolume, RestartedControl, cluster_maps, kept_by_all,
};
use meridian_index::kv::Overlay;
use meridian_index::{Command, IndexMachine, Machine, RemoteOutcome, Response, queries};
use meridian_raft::StoppedReplica;
use meridian_replication::{KeptLog, KeptVolumes, OwnLogs, query_peers};
use meridian_replicator::LogHead;
use meridian_store::{Batch, GroupId, Store};
use meridian_topology::DiskState;
use meridian_types::{DatacenterId, Incarnation, NodeId, PartitionId, Timestamp, VolumeId};
use meridian_wire::LinkTimings;
use meridian_wire::tls::server_name;
use serde::Serialize;
use tokio::time::Instant;

use crate::UsageError;
use crate::cluster_map::ClusterMap;
use crate::config::NodeConfig;
use crate::identity::Identity;
use crate::node::ProcessMemory;
use crate::node::listeners::unusable_identity;
use crate::node::replication::replication_config;
use crate::node::storage::Storage;
use crate::private_files::write_atomically;
use crate::secrets::{NodeCertificate, SecretKeeper};

/// This file exists while a restart is in progress.
const UNFINISHED: &str = "restarting";
/// How long another datacenter may take to respond. This leaves time for a leader election in one of its partitions.
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// What the operator has decided.
pub struct RestartRequest<'a> {
    /// Names of the nodes that will never return.
    pub lost: &'a [String],
    /// Names of datacenters that are not queried.
    pub without: &'a [String],
    pub is_trial: bool,
}

/// The data that survives, and the data that may be lost. Field names are part of the API.
#[derive(Debug, Serialize)]
pub struct RestartReport {
    pub datacenter: String,
    pub node: String,
    pub dry_run: bool,
    pub partitions: Vec<PartitionReport>,
    /// The volumes that have no copy left in this datacenter.
    pub volumes: Vec<VolumeReport>,
    /// Other datacenters have everything that was written to `volumes` up to this time; `None` if `volumes` is empty.
    pub bytes_until_ms: Option<u64>,
    /// One message for each log that could not be compared with another datacenter's copy, or could not be recovered.
    pub problems: BTreeSet<String>,
}

#[derive(Debug, Serialize)]
pub struct PartitionReport {
    /// The number of the partition, or `catalog`.
    pub partition: String,
    /// The number of changes that were missing on this node and are recovered from other datacenters.
    pub returned: u64,
    /// Every change made up to this time is present. The time is in milliseconds since the Unix epoch.
    pub complete_until_ms: u64,
}

#[derive(Debug, Serialize)]
pub struct VolumeReport {
    pub volume: u32,
    pub code: String,
    /// `None` if the volume was not sealed.
    pub length: Option<u64>,
    /// The length of the longest copy in another datacenter.
    pub kept: u64,
}

/// Refuses to start a node on which a restart of the groups was interrupted.
///
/// # Errors
/// `UsageError` if the restart is unfinished. The message explains how to continue.
pub(super) fn check_finished(data: &Path) -> Result<()> {
    if data.join(UNFINISHED).exists() {
        bail!(UsageError("`meridian repair restart-groups` did not finish on this node; rerun it first".to_owned()));
    }
    Ok(())
}

/// Restarts the groups. In a dry run, only reports what would be lost.
///
/// # Errors
/// `UsageError` if another node of this datacenter is not named as lost, or still responds. Also fails if another
/// datacenter does not respond, or has trimmed log entries that this node needs. Nothing has changed in these cases.
pub async fn restart_groups(config: &NodeConfig, request: RestartRequest<'_>) -> Result<RestartReport> {
    let (datacenter, node) = (config.datacenter.id, config.member.id);
    let mut identity = Identity::take(&config.data, config.cluster, datacenter, node, super::layout(config))?;
    if identity.disk() == DiskState::Unused {
        bail!(UsageError(format!("{} holds no data of this datacenter", config.data.display())));
    }
    let storage = Storage::open(config, ProcessMemory::new(&config.limits)).await?;
    let report = Restart::new(config, &storage)?.run(&mut identity, &request).await;
    storage.volumes.shutdown().await;
    report
}

struct Restart<'a> {
    storage: &'a Storage,
    /// The configuration, with the current nodes of all datacenters.
    config: NodeConfig,
    /// The cluster map of this datacenter: its nodes and the members of its raft groups.
    map: DatacenterMap,
}

impl<'a> Restart<'a> {
    fn new(config: &NodeConfig, storage: &'a Storage) -> Result<Self> {
        let (datacenter, mut config) = (config.datacenter.id, config.clone());
        ClusterMap::load(&config, &storage.store)?.apply_to(&mut config);
        let machine = ControlMachine { datacenter, understood: config.feature_level };
        let maps = change(&storage.store, GroupId::CONTROL, &machine, None, |view| Ok(cluster_maps(&*view)?))?;
        let map = maps.get(&datacenter).cloned().with_context(|| {
            format!(
                "{} has no cluster map: not all of its nodes have run this version together",
                config.datacenter.name
            )
        })?;
        Ok(Self { storage, config, map })
    }

    async fn run(&self, identity: &mut Identity, request: &RestartRequest<'_>) -> Result<RestartReport> {
        self.check_lost(request.lost)?;
        let replication = replication_config(&self.config, identity.boot_counter(), LinkTimings::default());
        let name = server_name(&self.config.member.name, &self.config.datacenter.name);
        let certificate =
            NodeCertificate::load(&self.config.tls, &self.config.data, name).map_err(unusable_identity)?;
        let tls = certificate.identity().clone();
        // The keeper passes the stored revocations to `tls`.
        SecretKeeper::new(&self.config, &tls)?;
        let reports = query_peers(&replication, &tls, &self.storage.clock, identity.disk()).await?;
        if reports.is_removed {
            bail!(UsageError(format!("{} was removed from its datacenter", self.config.member.name)));
        }
        if let Some(node) = reports.siblings.keys().find_map(|node| self.map.node(*node)) {
            bail!(UsageError(format!("{} responds, so it is not lost", node.addresses.info.name)));
        }
        identity.judge(&reports, self.map.nodes.len().max(2))?;

        let logs = OwnLogs::new(&replication, &tls)?;
        let peers_to_query = self.peers_to_query(&logs, request.without)?;
        let (before, incarnation) = self.heads()?;
        let remembered = reports.remembered.map_or(Incarnation(0), |boot| boot.incarnation);
        let incarnation = incarnation.max(remembered).max(reports.incarnation);
        let mut problems = BTreeSet::new();
        let mut missing: BTreeMap<PartitionId, u64> = BTreeMap::new();
        let (mut kept, mut longer) = (BTreeMap::new(), Vec::new());
        for (datacenter, name) in &peers_to_query {
            // Query one partition at a time, because a response for many partitions would be truncated.
            for (partition, head) in &before {
                let heads = BTreeMap::from([(*partition, *head)]);
                for log in self.behind(&logs, (*datacenter, name.as_str()), &heads).await? {
                    let count = missing.entry(*partition).or_default();
                    *count = (*count).max(log.missing);
                    longer.extend(LongerLog::new(self.config.datacenter.id, name, &log));
                    let reason = if log.is_trimmed { None } else { log.batch.err() };
                    problems.extend(reason.map(|reason| problem(*partition, name, &reason)));
                }
            }
            let applied = self.applied(*datacenter)?;
            let of_its_own = self.behind(&logs, (*datacenter, name.as_str()), &applied).await?;
            longer.extend(of_its_own.iter().filter_map(|log| LongerLog::new(*datacenter, name, log)));
            let volumes = patiently(async || logs.volumes(*datacenter).await).await;
            kept.insert(*datacenter, volumes.map_err(|reason| unreachable(name, &reason))?);
        }
        // A datacenter in `--without` may still respond. No entries are fetched from that datacenter, but this node
        // still checks whether that datacenter has trimmed entries that this node needs. Such a gap would permanently
        // stop replication with that datacenter.
        for (datacenter, name) in logs.datacenters().filter(|(id, _)| !kept.contains_key(id)) {
            let own = (self.config.datacenter.id, before.clone());
            for (origin, heads) in [own, (datacenter, self.applied(datacenter)?)] {
                let Ok(found) = logs.behind(datacenter, &heads).await else { break };
                let trimmed = found.iter().filter(|log| log.is_trimmed);
                longer.extend(trimmed.filter_map(|log| LongerLog::new(origin, &name.to_string(), log)));
            }
        }
        check_continued(&longer)?;

        if !request.is_trial {
            write_atomically(&self.config.data.join(UNFINISHED), b"")?;
        }
        let mirrored = kept_by_all(kept.values().flat_map(|kept| &kept.mirrors));
        let restarted = self.restart(incarnation, &mirrored, request.is_trial)?;
        let mut after = before.clone();
        if !request.is_trial {
            after = self.take_back(&logs, &peers_to_query, &mut problems).await?;
            std::fs::remove_file(self.config.data.join(UNFINISHED))?;
        }
        let partitions = after.iter().map(|(partition, head)| {
            let returned = head.position.sequence.0 - before[partition].position.sequence.0;
            PartitionReport {
                partition: name_of(*partition),
                returned: if request.is_trial { missing.get(partition).copied().unwrap_or(0) } else { returned },
                complete_until_ms: head.closed.unix_ms(),
            }
        });
        let partitions = partitions.collect();
        let (volumes, bytes_until_ms) = lost_volumes(&restarted, &kept, &mirrored);
        Ok(RestartReport {
            datacenter: self.config.datacenter.name.to_string(),
            node: self.config.member.name.to_string(),
            dry_run: request.is_trial,
            partitions,
            volumes,
            bytes_until_ms,
            problems,
        })
    }

    /// `lost` must name all other nodes. If several nodes survived, their groups might still have a quorum and continue
    /// on their own.
    fn check_lost(&self, lost: &[String]) -> Result<()> {
        let (own, names) = (self.config.member.name.as_str(), || self.map.nodes.iter().map(name));
        if let Some(unknown) = lost.iter().find(|lost| !names().any(|name| name == lost.as_str())) {
            let names = names().collect::<Vec<_>>().join(", ");
            bail!(UsageError(format!("there is no node {unknown} here; the nodes are {names}")));
        }
        if lost.iter().any(|lost| lost == own) {
            bail!(UsageError(format!("{own} is this node; run the command on the node that is left")));
        }
        let left = self.map.present().map(name).filter(|name| *name != own && !lost.iter().any(|lost| lost == name));
        let left: Vec<&str> = left.collect();
        if !left.is_empty() {
            let left = left.join(", ");
            bail!(UsageError(format!(
                "{left} would also remain: this command is for the last node of a datacenter. Start {left}; name a \
                 node with --lost only if it is lost"
            )));
        }
        Ok(())
    }

    /// The datacenters that must respond: all other datacenters, except those in `without`.
    fn peers_to_query(&self, logs: &OwnLogs, without: &[String]) -> Result<Vec<(DatacenterId, String)>> {
        let all: Vec<(DatacenterId, String)> = logs.datacenters().map(|(id, name)| (id, name.to_string())).collect();
        if let Some(unknown) = without.iter().find(|name| !all.iter().any(|(_, known)| known == *name)) {
            bail!(UsageError(format!("--without {unknown}: there is no such other datacenter")));
        }
        Ok(all.into_iter().filter(|(_, name)| !without.contains(name)).collect())
    }

    fn partitions(&self) -> impl Iterator<Item = PartitionId> + use<> {
        (0..self.config.partitions).map(PartitionId).chain([PartitionId::CATALOG])
    }

    fn machine(&self, partition: PartitionId) -> IndexMachine {
        IndexMachine { datacenter: self.config.datacenter.id, partition }
    }

    /// The end of each log on this node, and the highest incarnation among them.
    fn heads(&self) -> Result<(BTreeMap<PartitionId, LogHead>, Incarnation)> {
        let (mut heads, mut last, own) = (BTreeMap::new(), Incarnation(0), self.config.datacenter.id);
        for partition in self.partitions() {
            let (group, machine) = (GroupId::partition(partition), self.machine(partition));
            let read = change(&self.storage.store, group, &machine, None, |view| {
                Ok((queries::log_head(&*view, own)?, queries::state(&*view)?))
            });
            let (head, state) = read.with_context(|| {
                format!("partition {} has no replica on this node, and is lost in this datacenter", name_of(partition))
            })?;
            heads.insert(partition, head);
            last = last.max(state.incarnation);
        }
        Ok((heads, last))
    }

    /// How far this node has applied the logs of another datacenter.
    fn applied(&self, origin: DatacenterId) -> Result<BTreeMap<PartitionId, LogHead>> {
        let mut applied = BTreeMap::new();
        for partition in self.partitions() {
            let (group, machine) = (GroupId::partition(partition), self.machine(partition));
            let cursor =
                change(&self.storage.store, group, &machine, None, |view| Ok(queries::cursor(&*view, origin)?))?;
            applied.insert(partition, LogHead { position: cursor.position, closed: cursor.applied_through });
        }
        Ok(applied)
    }

    /// Makes this node the only member of all groups. A dry run changes nothing, and returns the same result.
    fn restart(
        &self,
        incarnation: Incarnation,
        kept: &BTreeMap<VolumeId, KeptVolume>,
        is_trial: bool,
    ) -> Result<RestartedControl> {
        let (store, node, datacenter) = (&self.storage.store, self.config.member.id, self.config.datacenter.id);
        let others = self.config.others.iter().map(|other| other.id);
        let members: BTreeSet<DatacenterId> = others.chain([datacenter]).collect();
        let files = self.storage.volumes.states();
        let control = GroupRestart { datacenter, members: &members, node, files: &files, kept, incarnation };
        let mut batch = store.batch();
        let machine = ControlMachine { datacenter, understood: self.config.feature_level };
        let into = Some((node, &mut batch));
        let restarted = change(store, GroupId::CONTROL, &machine, into, |view| Ok(control.apply(view)?))?;
        let raise = Command::RaiseIncarnation { to: restarted.incarnation }.encode();
        for partition in self.partitions() {
            let (group, machine) = (GroupId::partition(partition), self.machine(partition));
            let into = Some((node, &mut batch));
            change(store, group, &machine, into, |view| Ok(machine.apply(view, &raise).map(drop)?))?;
        }
        if !is_trial {
            store.write(batch)?;
        }
        Ok(restarted)
    }

    /// Fetches the entries of this datacenter's logs that only other datacenters have. Repeats until no datacenter
    /// returns a new entry. Returns the new end of each log.
    async fn take_back(
        &self,
        logs: &OwnLogs,
        peers_to_query: &[(DatacenterId, String)],
        problems: &mut BTreeSet<String>,
    ) -> Result<BTreeMap<PartitionId, LogHead>> {
        let store = &self.storage.store;
        loop {
            let (mut heads, mut has_news) = (self.heads()?.0, false);
            for (datacenter, name) in peers_to_query {
                for KeptLog { partition, batch, .. } in self.behind(logs, (*datacenter, name.as_str()), &heads).await? {
                    let group = GroupId::partition(partition);
                    let state = store.view(group);
                    let mut view = Overlay::new(&state);
                    let taken = match batch {
                        Ok(batch) => self.machine(partition).apply(&mut view, &Command::Remote(batch).encode())?,
                        // The error is already in `problems`, or another datacenter has the entries.
                        Err(_) => continue,
                    };
                    match Response::decode(&taken)? {
                        Response::Remote(RemoteOutcome::Applied(cursor)) => {
                            store.commit(group, &view.into_writes())?;
                            heads.insert(
                                partition,
                                LogHead { position: cursor.position, closed: cursor.applied_through },
                            );
                            has_news = true;
                        }
                        Response::Remote(RemoteOutcome::Rejected { reason, .. }) => {
                            problems.insert(problem(partition, name, &reason));
                        }
                        _ => {}
                    }
                }
            }
            if !has_news {
                store.synced().await?;
                return Ok(heads);
            }
        }
    }

    async fn behind(
        &self,
        logs: &OwnLogs,
        (datacenter, name): (DatacenterId, &str),
        heads: &BTreeMap<PartitionId, LogHead>,
    ) -> Result<Vec<KeptLog>> {
        let response = patiently(async || logs.behind(datacenter, heads).await).await;
        response.map_err(|reason| unreachable(name, &reason))
    }
}

/// A log for which another datacenter has applied more entries than this node.
struct LongerLog {
    origin: DatacenterId,
    partition: PartitionId,
    /// The name of the datacenter that has applied more entries.
    holder: String,
    /// Whether `holder` has already trimmed the entries that this node needs next.
    is_trimmed: bool,
}

impl LongerLog {
    /// Returns `None` if the log in the datacenter `holder` has diverged from the log on this node.
    fn new(origin: DatacenterId, holder: &str, log: &KeptLog) -> Option<Self> {
        let (partition, is_trimmed) = (log.partition, log.is_trimmed);
        let is_continued = is_trimmed || log.batch.is_ok();
        is_continued.then(|| Self { origin, partition, holder: holder.to_owned(), is_trimmed })
    }
}

/// Fails if this node needs the next entries of a log and no datacenter can supply them.
///
/// It is enough that one datacenter (the supplier) has the next entries. An entry is trimmed only after all datacenters
/// have applied it (`trim-the-released`). The supplier has therefore applied every entry that another datacenter has
/// trimmed. Any entries that the supplier does not have are still in the logs of the other datacenters, so no gap
/// remains.
fn check_continued(logs: &[LongerLog]) -> Result<()> {
    let given: BTreeSet<(DatacenterId, PartitionId)> =
        logs.iter().filter(|log| !log.is_trimmed).map(|log| (log.origin, log.partition)).collect();
    let mut gaps: BTreeMap<&str, BTreeSet<PartitionId>> = BTreeMap::new();
    for log in logs.iter().filter(|log| log.is_trimmed && !given.contains(&(log.origin, log.partition))) {
        gaps.entry(log.holder.as_str()).or_default().insert(log.partition);
    }
    if gaps.is_empty() {
        return Ok(());
    }
    let gaps = gaps.into_iter().map(|(holder, partitions)| {
        let partitions: Vec<String> = partitions.into_iter().map(name_of).collect();
        format!("{holder} (partitions: {})", partitions.join(", "))
    });
    let gaps: Vec<String> = gaps.collect();
    bail!(
        "this node is too far behind: the changes that it needs next are no longer in the logs of {}. If the \
         datacenter were restarted from this node, it would never get these changes, and other datacenters could \
         refuse its new changes. Start one of the lost nodes with its old disk. If no such disk is left, let the \
         datacenter start with empty disks: see docs/troubleshooting.md",
        gaps.join(", ")
    )
}

/// Calls `apply` with the state of a group after its whole log is applied. If `into` is `Some((node, batch))`, the
/// changes of `apply` are added to `batch`, together with the writes that make `node` the only member of the group.
/// Otherwise the changes are discarded.
fn change<T>(
    store: &Store,
    group: GroupId,
    machine: &dyn Machine,
    into: Option<(NodeId, &mut Batch<'_>)>,
    apply: impl FnOnce(&mut Overlay<'_>) -> Result<T>,
) -> Result<T> {
    let replica = StoppedReplica::open(store, group)?.context("this node has no replica of a raft group")?;
    let state = store.view(group);
    let mut view = Overlay::new(&state);
    replica.apply_log(machine, &mut view)?;
    let applied = apply(&mut view)?;
    if let Some((node, batch)) = into {
        replica.restart(node, &view.into_writes(), batch);
    }
    Ok(applied)
}

/// Retries a failed request for up to `RESPONSE_WAIT_MAX`.
async fn patiently<T>(try_once: impl AsyncFn() -> Result<T, String>) -> Result<T, String> {
    let until = Instant::now() + RESPONSE_WAIT_MAX;
    loop {
        match try_once().await {
            Err(_) if Instant::now() < until => tokio::time::sleep(RETRY_PAUSE).await,
            response => return response,
        }
    }
}

fn unreachable(datacenter: &str, reason: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "{datacenter} did not report which data of this datacenter it has ({reason}); try again when it can be \
         reached, or use --without {datacenter} to give up the data that only {datacenter} has"
    )
}

fn problem(partition: PartitionId, datacenter: &str, reason: &str) -> String {
    format!("partition {}: no entries were recovered from {datacenter}: {reason}", name_of(partition))
}

fn name_of(partition: PartitionId) -> String {
    if partition.is_catalog() { "catalog".to_owned() } else { partition.to_string() }
}

fn name(node: &meridian_control::MapNode) -> &str {
    node.addresses.info.name.as_str()
}

/// Returns the volumes that have no replica left in this datacenter, and a time. The other datacenters have all bytes
/// that were written to these volumes up to that time.
fn lost_volumes(
    restarted: &RestartedControl,
    kept: &BTreeMap<DatacenterId, KeptVolumes>,
    mirrored: &BTreeMap<VolumeId, KeptVolume>,
) -> (Vec<VolumeReport>, Option<u64>) {
    let mut complete_until: Option<Timestamp> = None;
    let volumes = restarted.lost_volumes.iter().map(|volume| {
        let holders = || volume.mirrors.iter().filter_map(|datacenter| kept.get(datacenter));
        let until = holders().map(|kept| kept.complete_until).max().unwrap_or(Timestamp::ZERO);
        complete_until = Some(complete_until.map_or(until, |known| known.min(until)));
        VolumeReport {
            volume: volume.id.get(),
            code: volume.code.to_string(),
            length: volume.sealed_length,
            kept: mirrored.get(&volume.id).map_or(0, |kept| kept.length),
        }
    });
    let volumes = volumes.collect();
    (volumes, complete_until.map(Timestamp::unix_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(origin: u8, partition: PartitionId, holder: &str, is_trimmed: bool) -> LongerLog {
        LongerLog { origin: DatacenterId::new(origin).unwrap(), partition, holder: holder.to_owned(), is_trimmed }
    }

    #[test]
    fn a_restart_is_refused_if_no_datacenter_has_the_next_log_entries() {
        let (first, second) = (PartitionId(0), PartitionId(1));
        assert!(check_continued(&[]).is_ok());
        let returned = [log(1, first, "dc-b", true), log(1, first, "dc-c", false), log(2, first, "dc-b", false)];
        assert!(check_continued(&returned).is_ok(), "dc-c should supply the entries that dc-b has trimmed");

        let trimmed = [
            log(1, first, "dc-b", true),
            log(1, second, "dc-b", false),
            log(2, PartitionId::CATALOG, "dc-b", true),
            // For the second partition, dc-b supplies only the log of origin 1. So the log of origin 3 has a gap.
            log(3, second, "dc-c", true),
        ];
        let refusal = check_continued(&trimmed).unwrap_err().to_string();
        assert!(refusal.contains("dc-b (partitions: 0, catalog), dc-c (partitions: 1)"), "{refusal}");
    }
}
