//! Restarts the raft groups that have lost their majority for good (`meridian repair recover`, docs/design/nodes.md).
//! The command runs with the certificate of one surviving node, and has all survivors perform its steps.
//!
//! 1. While they still run, it checks that the named nodes are off, and that the recovery can succeed.
//! 2. Every survivor starts again without its raft groups. That ends all leases.
//! 3. Every survivor applies each split that any of them knows of. The groups that this concerns restart from the
//!    latest log, and so do those without a majority. Their partitions take back from the other datacenters the
//!    entries that only they have. The control group always restarts, which loses nothing if it has a majority.
//! 4. The other replicas of these groups give up their votes, and every survivor records the lost nodes.
//! 5. The survivors resume.
//!
//! The only node of a datacenter performs steps 3 and 4 by itself if its disk was restored from an older copy.
//!
//! Invariants: no node resumes between the first change and the last. Repeating the command continues it.

mod other_datacenters;
mod survivor;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use futures::future::{join_all, try_join_all};
use meridian_control::{GroupRestart, KeptVolume, NodeState as Membership, RestartedControl, kept_by_all};
use meridian_index::Command;
use meridian_replication::{KeptVolumes, OwnLogs};
use meridian_replicator::LogHead;
use meridian_topology::{LogEnd, has_all_commits, has_majority, latest_replica, needs_restart};
use meridian_types::encoding::{decode_message, encode_message};
use meridian_types::{DatacenterId, Incarnation, NodeId, PartitionId, Timestamp, VolumeId};
use meridian_wire::recovery::StepRequest;
use meridian_wire::recovery::recovery_client::RecoveryClient;
use meridian_wire::tls::{Identity as TlsIdentity, server_name};
use meridian_wire::{Dialer, LinkTimings, call};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;
use tonic::transport::Channel;

use self::other_datacenters::{Elsewhere, Others, TooFarBehind, problem, unreachable};
use self::survivor::{GroupName, MESSAGE_SIZE_MAX, NodeState, Origin, Step};
pub(super) use self::survivor::{Signal, Survivor, is_stopped, serve_stopped};
use crate::UsageError;
use crate::cluster_map::ClusterMap;
use crate::config::{Member, NodeConfig};
use crate::node::listeners::unusable_identity;
use crate::node::replication::{local_node, replication_config};
use crate::secrets::NodeCertificate;

/// How long a node or a datacenter may take to respond. This leaves time for a leader election.
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The deadline of a step, and that of the request that shows whether a lost node is off.
const STEP_DEADLINE: Duration = Duration::from_secs(60);
const PROBE_DEADLINE: Duration = Duration::from_secs(3);
/// How long the survivors may take to start again.
const STOP_WAIT_MAX: Duration = Duration::from_secs(600);
/// By so much, the settled time that a leader has acted on may be later than the one in its partition.
const SETTLED_LEAD_MS: u64 = 10_000;

/// What the operator has decided.
pub struct RecoveryRequest<'a> {
    /// Names of the nodes that will never return.
    pub lost: &'a [String],
    /// Names of datacenters that are not queried.
    pub without: &'a [String],
    /// Partitions of which no survivor has a replica begin empty.
    pub accepts_empty: bool,
    pub is_trial: bool,
    /// Is called at each step.
    pub progress: &'a dyn Fn(&str),
}

/// The error of a start that was interrupted, because the node has to stop for a recovery.
#[derive(Debug, thiserror::Error)]
#[error("this node starts again for `meridian repair recover`")]
pub struct StopsForRecovery;

/// The data that survives, and the data that may be lost. Field names are part of the API.
#[derive(Debug, Default, Serialize)]
pub struct RecoveryReport {
    pub datacenter: String,
    pub dry_run: bool,
    /// False if every group has a majority. Nothing is changed then.
    pub is_needed: bool,
    /// Only those that restart. The others lose nothing.
    pub partitions: Vec<PartitionReport>,
    /// The volumes that have neither a replica nor segments left in this datacenter.
    pub volumes: Vec<VolumeReport>,
    /// Other datacenters have everything that was written to `volumes` up to this time. `None` if `volumes` is empty,
    /// or if one of them has no mirror that responds.
    pub bytes_until_ms: Option<u64>,
    /// One message for each log that could not be compared with another datacenter's copy, or could not be recovered.
    pub problems: BTreeSet<String>,
}

impl RecoveryReport {
    fn loss_in_words(&self) -> String {
        let is_short = |volume: &&VolumeReport| volume.length.is_none_or(|length| volume.kept < length);
        let losses = [
            format!("the latest changes of {} partitions", self.partitions.len()),
            format!(
                "the objects in {} volumes that have no complete copy",
                self.volumes.iter().filter(is_short).count()
            ),
        ];
        format!("warning: {}", meridian_admin_api::loss_in_words(&losses))
    }
}

#[derive(Debug, Serialize)]
pub struct PartitionReport {
    /// The number of the partition, or `catalog`.
    pub partition: String,
    /// The node that had the latest log.
    pub node: String,
    /// The number of changes that were missing on that node and are recovered from other datacenters.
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

/// How a survivor is reached.
enum Way {
    Remote(RecoveryClient<Channel>),
    Here(Survivor),
}

/// The survivors, and what they have last reported.
struct Recovery {
    /// The configuration of the node at which it runs, with the current nodes of all datacenters.
    config: NodeConfig,
    ways: BTreeMap<NodeId, Way>,
    states: BTreeMap<NodeId, NodeState>,
}

/// Recovers the datacenter of the node with this configuration. In a trial, only reports what would be lost.
///
/// # Errors
/// `UsageError` if a node that is named as lost responds, or another one does not. Also fails if another datacenter
/// does not respond, or has trimmed entries that are needed. The error says whether nodes have remained stopped.
pub async fn recover(config: &NodeConfig, request: RecoveryRequest<'_>) -> Result<RecoveryReport> {
    let tls = identity(config)?;
    let mut recovery = Recovery::find_survivors(config, &tls, request.lost).await?;
    let is_resumed = recovery.states.values().any(|state| state.is_stopped);
    if !is_resumed && recovery.groups().all(|group| has_majority(&recovery.replicas(group))) {
        return Ok(RecoveryReport { is_needed: false, ..recovery.report(request.is_trial) });
    }
    let (others, silent) = recovery.find_others(&tls, request.without).await?;
    if let Some((name, reason)) = silent.first_key_value() {
        return Err(unreachable(name, reason));
    }
    let trial = recovery.plan(&others, request.accepts_empty).await.map_err(with_advice)?;
    if request.is_trial {
        return recovery.run(&others, trial, None).await;
    }
    // After an interruption, the first run has named the loss, and some groups have restarted already.
    if !is_resumed {
        (request.progress)(&recovery.run(&others, trial, None).await?.loss_in_words());
    }
    (request.progress)("stopping the surviving nodes");
    let planned = async {
        recovery.stop_all().await?;
        recovery.check_members(request.lost)?;
        let remembered = recovery.step(config.member.id, Step::AskOthers).await?;
        anyhow::Ok((recovery.plan(&others, request.accepts_empty).await.map_err(with_advice)?, remembered))
    };
    let stays = "the nodes that have stopped stay so until this command is repeated, or run there with --cancel";
    let (plan, remembered) = match planned.await {
        Ok(planned) => planned,
        Err(error) if is_resumed || recovery.step_all(Step::Resume).await.is_err() => return Err(error.context(stays)),
        Err(error) => return Err(error.context("nothing was changed, and the nodes run again")),
    };
    (request.progress)("restarting the groups");
    let report = recovery.run(&others, plan, Some(remembered)).await.context(stays)?;
    (request.progress)("starting the surviving nodes");
    recovery.step_all(Step::Resume).await.context(stays)?;
    Ok(report)
}

/// Lets the node with this configuration run again after an interrupted recovery, for example because the lost nodes
/// have returned. No changed node can run meanwhile: they resume only after every survivor was changed.
///
/// # Errors
/// `UsageError` if the recovery has changed the node already. Also fails if the node does not respond.
pub async fn cancel_recovery(config: &NodeConfig) -> Result<()> {
    let ways = [(config.member.id, connect(config, &identity(config)?, &config.member)?)].into();
    let recovery = Recovery { config: config.clone(), ways, states: BTreeMap::new() };
    if !recovery.step::<bool>(config.member.id, Step::Cancel).await? {
        bail!(UsageError(format!(
            "the recovery has already changed {0}. Repeat it without --cancel. If the other nodes have a majority \
             again, keep their writes: stop {0}, and use `meridian node replace {0} NEW`",
            config.member.name
        )));
    }
    Ok(())
}

fn identity(config: &NodeConfig) -> Result<TlsIdentity> {
    let name = server_name(&config.member.name, &config.datacenter.name);
    let data = crate::metadata_copies::first_directory(config);
    Ok(NodeCertificate::load(&config.tls, &data, name).map_err(unusable_identity)?.identity().clone())
}

fn connect(config: &NodeConfig, tls: &TlsIdentity, node: &Member) -> Result<Way> {
    let name = server_name(&node.name, &config.datacenter.name);
    let channel = Dialer::default().channel(&node.grpc.to_string(), tls, &name, &LinkTimings::default())?;
    Ok(Way::Remote(RecoveryClient::new(channel).max_decoding_message_size(MESSAGE_SIZE_MAX)))
}

fn with_advice(error: anyhow::Error) -> anyhow::Error {
    match error.is::<TooFarBehind>() {
        true => anyhow!(
            "the survivors are too far behind: {error}. Replication could not continue. Start one of the lost nodes \
             with its old disk. If no such disk is left, let the datacenter start with empty disks: see \
             docs/troubleshooting.md"
        ),
        false => error,
    }
}

/// Takes back from the other datacenters what the only node of this one has lost, because its disk was restored from
/// an older copy (rollback-detected). Its logs then continue under `incarnation` or a later one. Datacenters that do
/// not respond are left out, so that the node can serve while it is cut off.
///
/// # Errors
/// The logs of the others no longer reach back to the copy, or a step has failed. The next start tries again.
pub(super) async fn take_back_after_restore(survivor: Survivor, incarnation: Incarnation) -> Result<()> {
    let (config, tls) = (NodeConfig::clone(&survivor.config), survivor.tls.clone());
    let mut recovery =
        Recovery { ways: [(config.member.id, Way::Here(survivor))].into(), config, states: BTreeMap::new() };
    recovery.inspect_all().await?;
    if !recovery
        .states
        .values()
        .flat_map(|state| &state.maps)
        .any(|map| map.datacenter == recovery.config.datacenter.id)
    {
        return Ok(()); // the copy is from before the first start had ended
    }
    let (mut others, silent) = recovery.find_others(&tls, &[]).await?;
    others.asked.retain(|(_, name)| !silent.contains_key(name));
    let responses = join_all(others.asked.iter().map(|(id, _)| patiently(|| others.logs.volumes(*id)))).await;
    let mut responses = responses.into_iter();
    others.asked.retain(|_| responses.next().is_some_and(|response| response.is_ok()));
    let plan = recovery.plan(&others, true).await.map_err(|error| match error.is::<TooFarBehind>() {
        true => anyhow!(
            "this node's disk went back in time too far: {error}. Move the data directory aside and start the node \
             again; it then copies everything from the other datacenters. See docs/troubleshooting.md"
        ),
        false => error,
    })?;
    let report = recovery.run(&others, plan, Some(Incarnation(incarnation.0.saturating_sub(1)))).await?;
    let changes: u64 = report.partitions.iter().map(|partition| partition.returned).sum();
    tracing::warn!(changes, "the other datacenters have returned what this node wrote after its disk was copied");
    report.problems.iter().for_each(|problem| tracing::error!("{problem}"));
    Ok(())
}

/// The groups that restart, and what the other datacenters have.
struct Plan {
    /// The partitions of each group, as all splits leave them.
    groups: Vec<Range<u16>>,
    origins: BTreeMap<GroupName, Origin>,
    elsewhere: Elsewhere,
}

impl Recovery {
    /// Follows the cluster maps from this node to all others.
    async fn find_survivors(config: &NodeConfig, tls: &TlsIdentity, lost: &[String]) -> Result<Self> {
        let connect = |node: &Member| connect(config, tls, node);
        if lost.contains(&config.member.name.to_string()) {
            bail!(UsageError(format!("{} is this node; run the command on a node that is left", config.member.name)));
        }
        let ways = [(config.member.id, connect(&config.member)?)].into();
        let (mut recovery, mut map) =
            (Self { config: config.clone(), ways, states: BTreeMap::new() }, ClusterMap::configured(config));
        loop {
            recovery
                .inspect_all()
                .await
                .map_err(|error| UsageError(format!("{error:#}; start it, or name it with --lost if it is lost")))?;
            let mut is_new = false;
            for state in recovery.states.values() {
                is_new |= map.learn_datacenters(state.datacenters.clone()) | map.learn(state.maps.clone());
            }
            if !is_new {
                break;
            }
            map.apply_to(&mut recovery.config);
            let (started, mut ways) = (map.started(), BTreeMap::new());
            for node in &recovery.config.datacenter.nodes {
                let (way, is_lost) = (connect(node)?, lost.contains(&node.name.to_string()));
                let is_doubtful = is_lost || !started.contains(&node.id);
                let responds =
                    is_doubtful && recovery.send(&way, Step::Inspect(Vec::new()), PROBE_DEADLINE).await.is_ok();
                if is_lost && responds {
                    let is_stopped = recovery.states.values().any(|state| state.is_stopped);
                    let advice = if is_stopped { ", or use --cancel on each stopped node" } else { "" };
                    bail!(UsageError(format!("{} responds; stop it if it is lost{advice}", node.name)));
                }
                ways.extend((!is_doubtful || responds).then_some((node.id, way)));
            }
            recovery.ways = ways;
        }
        recovery.check_members(lost).map(|()| recovery)
    }

    /// Every node of the newest map is either a survivor or named as lost (recovery-asks-every-survivor).
    fn check_members(&self, lost: &[String]) -> Result<()> {
        let maps = self.states.values().flat_map(|state| &state.maps);
        let map = maps.filter(|map| map.datacenter == self.config.datacenter.id).max_by_key(|map| map.version);
        let map = map.context("this datacenter has no cluster map: its nodes have never run together")?;
        let names: Vec<&str> = map.nodes.iter().map(|node| node.addresses.info.name.as_str()).collect();
        if let Some(unknown) = lost.iter().find(|lost| !names.contains(&lost.as_str())) {
            bail!(UsageError(format!("there is no node {unknown} here; the nodes are {}", names.join(", "))));
        }
        for (node, name) in map.nodes.iter().zip(names) {
            let state = self.states.get(&node.id);
            let must_respond =
                matches!(node.state, Membership::Member | Membership::Leaving) && !lost.iter().any(|it| it == name);
            if must_respond && state.is_none_or(|state| state.has_unused_disk) {
                bail!(UsageError(format!(
                    "{name} has an empty disk, or was not asked; stop it and name it with --lost"
                )));
            }
            if node.state == Membership::Removed && state.is_some() {
                bail!(UsageError(format!("{name} was removed from its datacenter; stop it")));
            }
        }
        Ok(())
    }

    /// Follows the lists of members from one datacenter to the next, because the survivors may have missed a join
    /// (`one-adopter`). Also returns the names of those that do not respond, each with the reason.
    async fn find_others(
        &mut self,
        tls: &TlsIdentity,
        without: &[String],
    ) -> Result<(Others, BTreeMap<String, String>)> {
        let (mut map, mut silent) = (ClusterMap::configured(&self.config), BTreeMap::new());
        map.learn_datacenters(self.states.values().flat_map(|state| state.datacenters.clone()));
        loop {
            let logs = OwnLogs::new(&replication_config(&self.config, 0, LinkTimings::default()), tls)?;
            let mut asked: Vec<_> = logs.datacenters().map(|(id, name)| (id, name.to_string())).collect();
            asked.retain(|(_, name)| !without.contains(name) && !silent.contains_key(name));
            let lists = join_all(asked.iter().map(|(id, _)| patiently(|| logs.members(*id)))).await;
            for ((_, name), list) in asked.into_iter().zip(lists) {
                match list {
                    Ok(rows) => _ = map.learn_datacenters(rows),
                    Err(reason) => _ = silent.insert(name, reason),
                }
            }
            let mut added = map.datacenters().split_off(1);
            added.retain(|it| self.config.others.iter().all(|known| known.id != it.id));
            if added.is_empty() {
                return Ok((Others::new(self.config.datacenter.id, logs, without)?, silent));
            }
            self.config.others.append(&mut added);
            self.inspect_all().await?;
        }
    }

    fn name(&self, node: NodeId) -> String {
        let member = self.config.datacenter.nodes.iter().find(|member| member.id == node);
        member.map_or_else(|| node.to_string(), |member| member.name.to_string())
    }

    async fn send(&self, way: &Way, step: Step, deadline: Duration) -> Result<Vec<u8>, String> {
        let mut client = match way {
            Way::Here(survivor) => return survivor.perform(step).await.map_err(|error| format!("{error:#}")),
            Way::Remote(client) => client.clone(),
        };
        let step = encode_message(&step).into();
        let request = StepRequest { caller: local_node(&self.config).caller(), step };
        let reply = call(deadline, request, |request| async move { client.step(request).await }).await;
        reply.map(|reply| reply.result.into()).map_err(|status| status.message().to_owned())
    }

    async fn step<T: DeserializeOwned>(&self, node: NodeId, step: Step) -> Result<T> {
        let result = patiently(|| self.send(&self.ways[&node], step.clone(), STEP_DEADLINE)).await;
        Ok(decode_message(&result.map_err(|reason| anyhow!("{} does not respond: {reason}", self.name(node)))?)?)
    }

    async fn step_all(&self, step: Step) -> Result<()> {
        join_all(self.ways.keys().map(|node| self.step::<()>(*node, step.clone()))).await.into_iter().collect()
    }

    async fn inspect_all(&mut self) -> Result<()> {
        let step = Step::Inspect(self.config.others.iter().map(|other| other.id).collect());
        let states = try_join_all(self.ways.keys().map(|node| self.step(*node, step.clone()))).await?;
        self.states = self.ways.keys().copied().zip(states).collect();
        Ok(())
    }

    async fn stop_all(&mut self) -> Result<()> {
        let until = Instant::now() + STOP_WAIT_MAX;
        self.step_all(Step::Stop).await?;
        loop {
            let error = match self.inspect_all().await {
                Ok(()) => match self.states.iter().find(|(_, state)| !state.is_stopped) {
                    Some((node, _)) => anyhow!("{} has not stopped", self.name(*node)),
                    None => return Ok(()),
                },
                Err(error) => error,
            };
            if Instant::now() >= until {
                return Err(error);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    fn groups(&self) -> impl Iterator<Item = GroupName> + use<> {
        (0..self.config.partitions).map(PartitionId).chain([PartitionId::CATALOG]).map(Some).chain([None])
    }

    fn replicas(&self, group: GroupName) -> BTreeMap<NodeId, LogEnd> {
        self.states.iter().filter_map(|(node, state)| Some((*node, state.groups.get(&group)?.end.clone()?))).collect()
    }

    /// The partitions of each group, after every split that a survivor has applied, has in a log, or has in its map.
    fn known_groups(&self) -> Vec<Range<u16>> {
        let mut bounds = BTreeSet::from([0, self.config.partitions]);
        for state in self.states.values() {
            let maps = state.maps.iter().filter(|map| map.datacenter == self.config.datacenter.id);
            bounds.extend(maps.flat_map(|map| &map.groups.partitions).map(|group| group.partitions.start));
            bounds.extend(state.stored.iter().flat_map(|group| [group.start, group.end]).chain(state.splits.clone()));
        }
        bounds.iter().zip(bounds.iter().skip(1)).map(|(start, end)| *start..*end).collect()
    }

    /// Whether a survivor has these partitions in a larger group.
    fn is_behind_split(&self, group: &Range<u16>) -> bool {
        self.states.values().flat_map(|state| &state.stored).any(|it| it.contains(&group.start) && it != group)
    }

    async fn plan(&self, others: &Others, accepts_empty: bool) -> Result<Plan> {
        let (groups, mut origins, mut gone) = (self.known_groups(), BTreeMap::new(), Vec::new());
        let dividing: BTreeSet<u16> = groups.iter().filter(|it| self.is_behind_split(it)).cloned().flatten().collect();
        for group in self.groups() {
            let replicas = self.replicas(group);
            if group.is_none_or(|partition| dividing.contains(&partition.0)) || needs_restart(&replicas) {
                let term = replicas.values().map(|end| end.term).max().unwrap_or(0);
                gone.extend(group.filter(|_| replicas.is_empty()).map(name_of));
                origins.insert(group, (latest_replica(&replicas).unwrap_or(self.config.member.id), term));
            }
        }
        if !gone.is_empty() && !accepts_empty {
            bail!(UsageError(format!(
                "no survivor has a replica of these partitions: {}. Start a lost node with its old disk. With \
                 --empty-partitions, they begin again with only what other datacenters return",
                gone.join(", ")
            )));
        }
        let chosen: BTreeMap<_, _> = origins
            .iter()
            .filter_map(|(group, (node, _))| Some(((*group)?, &self.states[node].groups[group])))
            .collect();
        Ok(Plan { elsewhere: others.compare(&chosen).await?, groups, origins })
    }

    fn report(&self, dry_run: bool) -> RecoveryReport {
        RecoveryReport {
            datacenter: self.config.datacenter.name.to_string(),
            dry_run,
            is_needed: true,
            ..RecoveryReport::default()
        }
    }

    /// Steps 3 and 4. `remembered` is the last incarnation that another datacenter knows; `None` makes it a trial.
    async fn run(
        &self,
        others: &Others,
        Plan { groups, origins, elsewhere }: Plan,
        remembered: Option<Incarnation>,
    ) -> Result<RecoveryReport> {
        let (own, is_trial) = (self.config.datacenter.id, remembered.is_none());
        let replicas = || self.states.values().flat_map(|state| state.groups.values());
        let last = replicas().map(|it| it.incarnation).chain(remembered).max().unwrap_or_default();
        let (incarnation, mut complete_until) = (Incarnation(last.0 + 1), Timestamp::MAX);
        let (mut report, mut restarted) =
            (RecoveryReport { problems: elsewhere.problems, ..self.report(is_trial) }, BTreeMap::new());
        let dividing = groups.iter().filter(|group| self.is_behind_split(group));
        let dividing: Vec<_> = dividing.map(|it| (it.clone(), origins[&Some(PartitionId(it.start))])).collect();
        if !is_trial && !dividing.is_empty() {
            self.step_all(Step::Divide(dividing)).await?;
        }
        for (group, origin) in origins.clone() {
            let Some(partition) = group else { continue };
            let before = self.states[&origin.0].groups[&Some(partition)].logs[&own];
            let (mut head, mut returned) = (before, elsewhere.missing.get(&partition).copied().unwrap_or(0));
            if !is_trial {
                let begun = groups.iter().find(|group| group.start == partition.0).map(|group| group.len() as u32);
                if let Some(states) = begun.or(partition.is_catalog().then_some(1)) {
                    self.step::<()>(origin.0, Step::Restart((partition, states), origin, incarnation)).await?;
                }
                head = self.take_back(others, partition, origin.0, head, &mut report.problems).await?;
                returned = head.position.sequence.0 - before.position.sequence.0;
            }
            restarted.insert(partition, origin.0);
            // The catalog has no rows of objects, so its end shortens no rename, snapshot or disk.
            if !partition.is_catalog() && !has_all_commits(&self.replicas(group)) {
                complete_until = complete_until.min(head.closed);
            }
            let (partition, node) = (name_of(partition), self.name(origin.0));
            report.partitions.push(PartitionReport {
                partition,
                node,
                returned,
                complete_until_ms: head.closed.unix_ms(),
            });
        }
        let settled = replicas().map(|it| it.settled).max().filter(|settled| *settled > complete_until);
        let since =
            settled.map_or(complete_until, |settled| Timestamp::from_unix_ms(settled.unix_ms() + SETTLED_LEAD_MS));
        let now = self.states.values().map(|state| state.wall).max().unwrap_or_default();
        let (kept, origin) = (kept_by_all(elsewhere.volumes.values().flat_map(|kept| &kept.mirrors)), origins[&None]);
        let has_second_level = self.states.values().any(|state| state.has_second_level);
        let restart = GroupRestart {
            datacenter: own,
            members: self.config.others.iter().map(|other| other.id).chain([own]).collect(),
            node: origin.0,
            survivors: self.states.keys().copied().collect(),
            restarted,
            group_starts: groups.iter().map(|group| group.start).collect(),
            files: self.states.values().flat_map(|state| state.files.clone()).collect(),
            kept: kept.clone(),
            incarnation,
            between: (since.min(now), now),
            complete_until: Some(complete_until).filter(|time| *time < since.min(now) && has_second_level),
        };
        let step = Step::RestartControl(Box::new(restart), (!is_trial).then_some(origin));
        let control: RestartedControl = self.step(origin.0, step).await?;
        (report.volumes, report.bytes_until_ms) = lost_volumes(&control, &elsewhere.volumes, &kept);
        if !is_trial {
            self.step_all(Step::Follow(origins, control.map)).await?;
        }
        Ok(report)
    }

    /// Gives a restarted partition the entries of its own log that only other datacenters have. Repeats until no
    /// datacenter returns a new one. Returns the new end of the log.
    async fn take_back(
        &self,
        others: &Others,
        partition: PartitionId,
        node: NodeId,
        mut head: LogHead,
        problems: &mut BTreeSet<String>,
    ) -> Result<LogHead> {
        loop {
            let before = head;
            for (datacenter, name) in &others.asked {
                // A refusal is already in `problems`, or another datacenter has the entries.
                let Some(Ok(batch)) = others.behind(*datacenter, name, partition, head).await?.map(|log| log.batch)
                else {
                    continue;
                };
                let step = Step::TakeBack(partition, Command::Foreign(batch).encode().into());
                match self.step::<Result<LogHead, String>>(node, step).await? {
                    Ok(reached) => head = reached,
                    Err(reason) => drop(problems.insert(problem(partition, name, &reason))),
                }
            }
            if head == before {
                return Ok(head);
            }
        }
    }
}

/// Retries a failed request for up to `RESPONSE_WAIT_MAX`.
async fn patiently<T, F: Future<Output = Result<T, String>>>(try_once: impl Fn() -> F) -> Result<T, String> {
    let until = Instant::now() + RESPONSE_WAIT_MAX;
    loop {
        match try_once().await {
            Err(_) if Instant::now() < until => tokio::time::sleep(RETRY_PAUSE).await,
            response => return response,
        }
    }
}

fn name_of(partition: PartitionId) -> String {
    if partition.is_catalog() { "catalog".to_owned() } else { partition.to_string() }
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
    (volumes, complete_until.filter(|until| *until > Timestamp::ZERO).map(Timestamp::unix_ms))
}
