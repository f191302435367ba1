//! The steps of a recovery that each surviving node performs on its own disk.
//!
//! Invariants: a step changes a replica only in a process that has started no raft group. The file `STOPPED` exists
//! from before the first change until after the last, so a node that restarts in between stays stopped.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use meridian_boxed::boxed;
use meridian_control::{
    ControlMachine, DatacenterMap, GroupRestart, SurvivingFile, cluster_maps, feature_level, renewed_incarnation,
    take_restarted_map,
};
use meridian_index::kv::Overlay;
use meridian_index::{Command, DatacenterRow, ForeignOutcome, IndexMachine, Machine, Response, queries};
use meridian_raft::StoppedReplica;
use meridian_replication::query_peers;
use meridian_replicator::LogHead;
use meridian_store::{Batch, GroupId};
use meridian_topology::{DiskState, LogEnd};
use meridian_types::encoding::{FieldSince, decode_message, encode_message};
use meridian_types::{DatacenterId, FeatureLevel, Incarnation, NodeId, PartitionId, Timestamp};
use meridian_wire::recovery::recovery_server::{Recovery, RecoveryServer};
use meridian_wire::recovery::{StepReply, StepRequest};
use meridian_wire::tls::{Identity as TlsIdentity, server_name};
use meridian_wire::{LinkTimings, Members, PeerCertificates};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tonic::Status;

use crate::cluster_map::ClusterMap;
use crate::config::NodeConfig;
use crate::data_files;
use crate::node::listeners::{bind_one, unusable_identity};
use crate::node::replication::{local_node, replication_config};
use crate::node::storage::Storage;
use crate::secrets::{NodeCertificate, SecretKeeper};

/// While this file exists in the data directory, the node starts no raft group. It is empty until the first change.
const STOPPED: &str = "recovering";
/// The largest step or result, in bytes. It is enough for two million volumes.
pub(super) const MESSAGE_SIZE_MAX: usize = 256 << 20;
/// How long a stopped node lets the reply to `Resume` leave.
const LAST_REPLY_WAIT: Duration = Duration::from_secs(2);

/// A partition, or `None` for the control group.
pub(super) type GroupName = Option<PartitionId>;

/// The node from which a group restarts, and the greatest term of all its replicas.
pub(super) type Origin = (NodeId, u64);

/// Each variant names its result.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Step {
    /// `NodeState`, with the logs of these datacenters.
    Inspect(Vec<DatacenterId>),
    /// The last `Incarnation` of this datacenter that another one remembers.
    AskOthers,
    /// `()`. The node starts again without its raft groups.
    Stop,
    /// `()`. Each of these ranges of partitions that is part of a larger replica becomes a replica of its own, which
    /// restarts or follows its origin.
    Divide(Vec<(Range<u16>, Origin)>),
    /// `()`. The node becomes the only voter of the group, which has that many partitions from the given one on.
    Restart((PartitionId, u32), Origin, Incarnation),
    /// `RestartedControl`. Without an origin, it is a trial that changes nothing.
    RestartControl(Box<GroupRestart>, Option<Origin>),
    /// Applies an encoded `Command::Remote` with this datacenter's own entries. The result is the new `LogHead` if
    /// there is one, or why they are refused.
    TakeBack(PartitionId, Vec<u8>),
    /// `()`. The node's replicas of these groups follow their origins, and it refuses the nodes that the map has lost.
    Follow(BTreeMap<GroupName, Origin>, DatacenterMap),
    /// `()`. The node starts its raft groups.
    Resume,
    /// Whether the node was still unchanged. Then it resumes.
    Cancel,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct NodeState {
    pub is_stopped: bool,
    pub has_unused_disk: bool,
    pub wall: Timestamp,
    pub maps: Vec<DatacenterMap>,
    pub datacenters: Vec<DatacenterRow>,
    /// The partitions of each of its replicas, and the first partitions of the groups that their logs would found.
    pub stored: Vec<Range<u16>>,
    pub splits: Vec<u16>,
    /// An entry for every partition and for control. Where the node has no replica, it describes an empty one.
    pub groups: BTreeMap<GroupName, ReplicaState>,
    pub files: Vec<SurvivingFile>,
    /// Feature level 2 is in force in this datacenter.
    #[serde(with = "FieldSince::<2>")]
    pub has_second_level: bool,
}

/// A replica after its whole log. On a node that is not stopped: after the entries that it has applied.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ReplicaState {
    /// `None` without a replica.
    pub end: Option<LogEnd>,
    pub incarnation: Incarnation,
    /// The end of each datacenter's log.
    pub logs: BTreeMap<DatacenterId, LogHead>,
    /// The rows of earlier renames may have been dropped.
    pub settled: Timestamp,
}

/// Whether this node's part in a recovery has begun or ended, so that it must start again.
pub(in crate::node) type Signal = watch::Sender<bool>;

#[derive(Clone)]
pub(in crate::node) struct Survivor {
    pub config: Arc<NodeConfig>,
    pub storage: Storage,
    pub tls: TlsIdentity,
    pub members: Members,
    pub disk: DiskState,
    /// This process has started no raft group.
    pub is_stopped: bool,
    pub signal: Signal,
}

pub(in crate::node) fn is_stopped(data: &Path) -> bool {
    data_files::exists(&data.join(STOPPED))
}

/// Serves nothing but the steps of a recovery, until `Step::Resume`.
pub(in crate::node) async fn serve_stopped(config: &NodeConfig, storage: &Storage, disk: DiskState) -> Result<()> {
    tracing::warn!("this node is stopped for `meridian repair recover`; if that has ended, repeat it or use --cancel");
    let name = server_name(&config.member.name, &config.datacenter.name);
    let certificate = NodeCertificate::load(&config.tls, &config.data, name).map_err(unusable_identity)?;
    let (tls, members, signal) = (certificate.identity().clone(), Members::new([]), Signal::new(false));
    SecretKeeper::new(config, &tls)?; // passes the stored revocations to `tls`
    let (mut config, map) = (config.clone(), ClusterMap::load(config, &storage.store)?);
    map.apply_to(&mut config);
    members.replace(map.certificates(), map.removed_certificates());
    let listener = bind_one("grpc", &config.member.grpc).await?;
    let (mut resumed, mut again) = (signal.subscribe(), signal.subscribe());
    let survivor = Survivor {
        config: Arc::new(config),
        storage: storage.clone(),
        tls: tls.clone(),
        members: members.clone(),
        disk,
        is_stopped: true,
        signal,
    };
    let resumed = Box::pin(async move { drop(resumed.wait_for(|is_resumed| *is_resumed).await) });
    let routes = tonic::service::Routes::new(survivor.service());
    let has_replied = async {
        drop(again.wait_for(|is_resumed| *is_resumed).await);
        tokio::time::sleep(LAST_REPLY_WAIT).await;
    };
    tokio::select! {
        served = meridian_wire::serve(routes, listener, (&tls, &members, &LinkTimings::default()), resumed) => served?,
        () = has_replied => {}
    }
    ensure!(!is_stopped(&survivor.config.data), "the gRPC port has failed during a recovery");
    Ok(())
}

#[boxed]
impl Recovery for Survivor {
    async fn step(&self, request: tonic::Request<StepRequest>) -> Result<tonic::Response<StepReply>, Status> {
        let peer = local_node(&self.config).check(request.get_ref().caller.as_ref())?;
        self.members.check(&PeerCertificates::of(&request), peer)?;
        if peer.datacenter != self.config.datacenter.id {
            return Err(Status::permission_denied("only a node of this datacenter can recover it"));
        }
        let step =
            decode_message(&request.get_ref().step).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let result = self.perform(step).await.map_err(|error| Status::internal(format!("{error:#}")))?;
        Ok(tonic::Response::new(StepReply { result: result.into() }))
    }
}

fn encoded(result: impl Serialize) -> Result<Vec<u8>> {
    Ok(encode_message(&result))
}

fn id_of(group: GroupName) -> GroupId {
    group.map_or(GroupId::CONTROL, GroupId::partition)
}

impl Survivor {
    pub fn service(&self) -> RecoveryServer<Self> {
        RecoveryServer::new(self.clone()).max_decoding_message_size(MESSAGE_SIZE_MAX)
    }

    pub(super) async fn perform(&self, step: Step) -> Result<Vec<u8>> {
        let (marker, store) = (self.config.data.join(STOPPED), &self.storage.store);
        let is_change = matches!(
            step,
            Step::Divide(_)
                | Step::Restart(..)
                | Step::RestartControl(_, Some(_))
                | Step::TakeBack(..)
                | Step::Follow(..)
        );
        ensure!(!is_change || (self.is_stopped && !*self.signal.borrow()), "this node is not stopped for a recovery");
        let is_changed = data_files::read(&marker).is_ok_and(|content| !content.is_empty());
        if is_change && !is_changed && data_files::exists(&marker) {
            self.config.mirrors.write(&marker, b"changed\n")?;
        }
        let mut batch = store.batch();
        let result = match step {
            Step::Inspect(origins) => return encoded(self.inspect(&origins)?),
            Step::AskOthers => return encoded(self.ask_others().await?),
            Step::Stop => {
                ensure!(!self.is_stopped || !*self.signal.borrow(), "this node is starting");
                if !is_changed {
                    self.config.mirrors.write(&marker, b"")?;
                }
                self.signal.send_replace(!self.is_stopped);
                return encoded(());
            }
            Step::Cancel if is_changed => return encoded(false),
            Step::Resume | Step::Cancel => {
                if data_files::exists(&marker) {
                    self.config.mirrors.remove(&marker)?;
                }
                self.signal.send_if_modified(|is_set| self.is_stopped && !std::mem::replace(is_set, true));
                return if matches!(step, Step::Cancel) { encoded(true) } else { encoded(()) };
            }
            Step::Divide(groups) => encoded(self.divide(groups, &mut batch)?),
            Step::Restart((first, states), origin, to) => {
                let (group, raise) = (GroupId::partition(first), Command::RaiseIncarnation { to }.encode());
                let replica = self.replica(group, states)?;
                for state in group.states(states) {
                    let change = |view: &mut Overlay<'_>| Ok(self.machine(state).apply(view, &raise)?);
                    self.after_log(&replica, state, Some(&mut batch), change)?;
                }
                replica.restart(origin, &mut batch);
                encoded(())
            }
            Step::RestartControl(restart, origin) => {
                let (replica, into) = (self.replica(GroupId::CONTROL, 1)?, origin.map(|_| &mut batch));
                let restarted = self.after_log(&replica, GroupId::CONTROL, into, |view| Ok(restart.apply(view)?))?;
                origin.inspect(|origin| replica.restart(*origin, &mut batch));
                encoded(restarted)
            }
            Step::TakeBack(partition, command) => {
                let state = store.view(GroupId::partition(partition));
                let mut view = Overlay::new(&state);
                let taken = match Response::decode(&self.machine(state.group()).apply(&mut view, &command)?)? {
                    Response::Foreign(ForeignOutcome::Applied(cursor) | ForeignOutcome::Ignored(cursor)) => {
                        Ok(LogHead { position: cursor.position, closed: cursor.applied_through })
                    }
                    Response::Foreign(ForeignOutcome::Rejected { reason, .. }) => Err(reason),
                    other => bail!("the partition has responded with {other:?}"),
                };
                batch.extend(GroupId::partition(partition), &view.into_writes());
                encoded(taken)
            }
            Step::Follow(origins, map) => {
                for (group, origin) in origins.into_iter().filter(|(_, (node, _))| *node != self.config.member.id) {
                    let replica = StoppedReplica::open(store, id_of(group))?.filter(|replica| replica.end().is_some());
                    replica.inspect(|replica| replica.follow(origin, &mut batch));
                }
                let state = store.view(GroupId::CONTROL);
                let mut view = Overlay::new(&state);
                take_restarted_map(&mut view, map);
                batch.extend(GroupId::CONTROL, &view.into_writes());
                encoded(())
            }
        };
        if is_change {
            store.write(batch)?;
            store.synced().await?;
        }
        result
    }

    fn machine(&self, state: GroupId) -> Box<dyn Machine> {
        let datacenter = self.config.datacenter.id;
        match state {
            GroupId::CONTROL => Box::new(ControlMachine { datacenter, understood: self.config.feature_level }),
            _ => Box::new(IndexMachine { datacenter, partition: state.to_partition() }),
        }
    }

    /// This node's replica of a group, or an empty one with `states` states.
    fn replica(&self, group: GroupId, states: u32) -> Result<StoppedReplica> {
        Ok(StoppedReplica::open(&self.storage.store, group)?.unwrap_or_else(|| StoppedReplica::empty(group, states)))
    }

    fn divide(&self, groups: Vec<(Range<u16>, Origin)>, batch: &mut Batch<'_>) -> Result<()> {
        let replicas = StoppedReplica::of_partitions(&self.storage.store, self.config.partitions)?;
        for (partitions, origin) in groups {
            let [start, end] = [partitions.start, partitions.end].map(|it| GroupId::partition(PartitionId(it)));
            let is_larger = |it: &&StoppedReplica| it.states().contains(&start) && it.states() != (start..end);
            let Some(part) = replicas.iter().find(is_larger).map(|whole| whole.part(start..end)) else { continue };
            if origin.0 != self.config.member.id {
                part.follow(origin, batch);
                continue;
            }
            for state in start.states(end.0 - start.0) {
                self.after_log(&part, state, Some(batch), |_| Ok(()))?;
            }
            part.restart(origin, batch);
        }
        Ok(())
    }

    /// Calls `change` with a state of a replica after its whole log. With `into`, the changes are added to that batch.
    /// Otherwise they are discarded.
    fn after_log<T>(
        &self,
        replica: &StoppedReplica,
        state: GroupId,
        into: Option<&mut Batch<'_>>,
        change: impl FnOnce(&mut Overlay<'_>) -> Result<T>,
    ) -> Result<T> {
        let rows = self.storage.store.view(state);
        let mut view = Overlay::new(&rows);
        if self.is_stopped {
            replica.apply_log(state, &*self.machine(state), &mut view)?;
        }
        let changed = change(&mut view)?;
        if let Some(batch) = into {
            batch.extend(state, &view.into_writes());
        }
        Ok(changed)
    }

    fn inspect(&self, origins: &[DatacenterId]) -> Result<NodeState> {
        let (own, node) = (self.config.datacenter.id, self.config.member.id);
        let (control, catalog) = (self.replica(GroupId::CONTROL, 1)?, self.replica(GroupId::CATALOG, 1)?);
        let (incarnation, maps) = self.after_log(&control, GroupId::CONTROL, None, |view| {
            Ok((renewed_incarnation(&*view)?, cluster_maps(&*view)?.into_values().collect()))
        })?;
        let level = self.after_log(&control, GroupId::CONTROL, None, |view| Ok(feature_level(&*view)?))?;
        let mut groups =
            BTreeMap::from([(None, ReplicaState { end: control.end(), incarnation, ..ReplicaState::default() })]);
        let replicas = StoppedReplica::of_partitions(&self.storage.store, self.config.partitions)?;
        for partition in (0..self.config.partitions).map(PartitionId).chain([PartitionId::CATALOG]) {
            let (state, none) =
                (GroupId::partition(partition), StoppedReplica::empty(GroupId::partition(partition), 1));
            let replica = replicas.iter().chain([&catalog]).find(|it| it.states().contains(&state)).unwrap_or(&none);
            let read = self.after_log(replica, state, None, |view| {
                let mut logs = BTreeMap::from([(own, queries::log_head(&*view, own)?)]);
                for origin in origins {
                    let cursor = queries::cursor(&*view, *origin)?;
                    logs.insert(*origin, LogHead { position: cursor.position, closed: cursor.applied_through });
                }
                Ok((logs, queries::state(&*view)?.incarnation, queries::stable(&*view)?.settled))
            });
            let (logs, incarnation, settled) = read.with_context(|| format!("partition {partition}"))?;
            groups.insert(Some(partition), ReplicaState { end: replica.end(), incarnation, logs, settled });
        }
        let files =
            self.storage.volumes.states().into_iter().filter(|it| !it.mirror && it.header.volume.datacenter() == own);
        let files = files.map(|it| SurvivingFile {
            node,
            header: it.header,
            length: it.durable.max(it.committed),
            has_needles: it.needles > 0,
        });
        Ok(NodeState {
            is_stopped: self.is_stopped && !*self.signal.borrow(),
            has_unused_disk: self.disk == DiskState::Unused && groups.values().all(|it| it.end.is_none()),
            wall: self.storage.clock.wall(),
            maps,
            datacenters: self.after_log(&catalog, GroupId::CATALOG, None, |view| Ok(queries::datacenters(&*view)?))?,
            stored: replicas
                .iter()
                .map(|it| it.states().start.to_partition().0..it.states().end.to_partition().0)
                .collect(),
            splits: replicas.iter().flat_map(StoppedReplica::splits).map(|at| at.to_partition().0).collect(),
            groups,
            files: files.collect(),
            has_second_level: level > FeatureLevel::FIRST,
        })
    }

    async fn ask_others(&self) -> Result<Incarnation> {
        let mut replication = replication_config(&self.config, 0, LinkTimings::default());
        replication.siblings.clear();
        let reports = query_peers(&replication, &self.tls, &self.storage.clock, DiskState::Intact).await?;
        Ok(reports.remembered.map_or(Incarnation(0), |boot| boot.incarnation).max(reports.incarnation))
    }
}
