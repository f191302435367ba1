//! The entry point of this crate. `Replicas` appends, reads and deletes needles (stored blobs) in any volume of this
//! datacenter, regardless of which nodes store the volume.
//!
//! This module neither chooses the nodes of a volume nor decides when to seal it (close it for appends). The control
//! group, the raft group that manages the datacenter, does both. One replica of a volume is its primary, which orders
//! the appends and sends them to the other replicas, the secondaries. A volume with only one replica is written
//! directly to its file, without the cost of the replication protocol.
//!
//! Invariants: an append goes to the volume's primary only; an acknowledged append is durable on every replica of the
//! datacenter.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use meridian_coding::Layouts;
use meridian_types::{Cookie, Epoch, Fid, NeedleKey, NodeId, Timestamp, VolumeId};
use meridian_volume::{Appended, ReplicaRole, VolumeError, VolumeLayout, VolumeSet, VolumeStatus};
use meridian_wire::LocalNode;
use meridian_wire::tls::Identity;
use meridian_workers::Workers;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::MirrorReader;
use crate::call::{AppendedResponse, Verb};
use crate::copy_pace::CopyPace;
use crate::directory::{Placement, ReplicaDirectory, ReplicaTimings, Stage};
use crate::error::{PeerError, Refusal, ReplicaError};
use crate::known_writes::{KnownWrites, OpenWrite, OpenWrites, WriteFence};
use crate::peers::Peers;
use crate::primary_replica::PrimaryReplica;
use crate::protocol::Session;
use crate::secondary_replica::SecondaryReplica;
use crate::segment_calls::SegmentCalls;

/// Maximum total memory for the bodies of requests that this node receives, in KiB.
const BODIES_KIB_MAX: usize = 256 << 10;

/// Identity of this node, and its timeouts.
#[derive(Debug, Clone, Copy)]
pub struct ReplicasConfig {
    pub local: LocalNode,
    /// The number of times that this node has started. The primaries on this node use it to identify their sessions
    /// (see `Session`). It is registered with the control group before the node serves requests (rollback-detected).
    pub boot_counter: u64,
    pub timings: ReplicaTimings,
}

/// Cheap to clone; clones share everything.
#[derive(Clone)]
pub struct Replicas {
    pub(crate) inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) config: ReplicasConfig,
    pub(crate) volumes: Arc<VolumeSet>,
    pub(crate) peers: Arc<Peers>,
    primaries: Mutex<HashMap<VolumeId, Arc<PrimaryReplica>>>,
    secondaries: Mutex<HashMap<VolumeId, Arc<SecondaryReplica>>>,
    pub(crate) bodies: Arc<Semaphore>,
    pub(crate) mirrors: OnceLock<Arc<dyn MirrorReader>>,
    pub(crate) known_writes: KnownWrites,
    open_writes: OpenWrites,
    /// The sum of the durations of all appends, in microseconds.
    append_us: AtomicU64,
    pub(crate) copy_pace: Arc<CopyPace>,
    pub(crate) layouts: Arc<Layouts>,
    pub(crate) workers: Workers,
}

impl Replicas {
    /// `identity` is this node's TLS identity. Without it, other nodes can't be called, and only local replicas can be
    /// used.
    pub fn new(config: ReplicasConfig, identity: Option<Identity>, volumes: Arc<VolumeSet>, workers: &Workers) -> Self {
        let peers = Arc::new(Peers::new(config.local, identity));
        let bodies = Arc::new(Semaphore::new(BODIES_KIB_MAX));
        let (primaries, secondaries, copy_pace) = (Mutex::default(), Mutex::default(), Arc::default());
        let nodes = Box::new(SegmentCalls { peers: Arc::clone(&peers), pace: Arc::clone(&copy_pace) });
        let layouts =
            Layouts::new(Arc::clone(&volumes), peers.local, nodes, config.timings.call_max, config.timings.hedge_after);
        Self {
            inner: Arc::new(Inner {
                config,
                volumes,
                peers,
                primaries,
                secondaries,
                bodies,
                mirrors: OnceLock::new(),
                known_writes: KnownWrites::default(),
                open_writes: OpenWrites::default(),
                append_us: AtomicU64::new(0),
                copy_pace,
                layouts: Arc::new(layouts),
                workers: workers.clone(),
            }),
        }
    }

    /// Sets the `ReplicaDirectory`, in which the nodes of each volume are looked up. Call this method only once. Before
    /// the call, only volumes without other replicas can be used.
    pub fn attach(&self, directory: Arc<dyn ReplicaDirectory>) {
        self.inner.peers.attach(directory);
    }

    /// Appends a needle at the volume's primary. On success, the needle and everything appended before it are durable
    /// on every replica of this datacenter.
    ///
    /// # Errors
    /// If the error's `take_another` method returns true, the caller may append to another volume at once. The caller
    /// then also reports the failed volume to the control group. After any error it is unknown whether the needle is in
    /// the volume.
    pub async fn append(
        &self,
        volume: VolumeId,
        key: NeedleKey,
        cookie: Cookie,
        data: Bytes,
    ) -> Result<Appended, ReplicaError> {
        let (role, began) = (self.inner.volumes.role(volume), Instant::now());
        let primary = (role == Some(ReplicaRole::Primary)).then(|| self.inner.primary(volume)).transpose()?;
        let unknown = self.inner.known_writes.append(volume);
        let outcome = match (role, primary) {
            (_, Some(primary)) => primary.append(key, cookie, data).await,
            (Some(ReplicaRole::Sole), _) => {
                self.inner.volumes.append(volume, key, cookie, data).await.map_err(Into::into)
            }
            _ => {
                let placement = self.inner.peers.placement(volume).ok_or(ReplicaError::NoSuchVolume(volume))?;
                self.inner.append_at(&placement, key, cookie, data).boxed().await
            }
        };
        // Every volume ends with one of these refusals, and nothing is written before them.
        if matches!(outcome, Ok(_) | Err(ReplicaError::Volume(VolumeError::Full(_) | VolumeError::Sealed(_)))) {
            unknown.ended();
        }
        let appended = outcome?;
        self.inner.copy_pace.appended(began);
        self.inner.append_us.fetch_add(began.elapsed().as_micros() as u64, Ordering::Relaxed);
        Ok(appended)
    }

    /// The sum of the durations of the appends since the start. It grows as fast as appends are in flight on average.
    pub fn append_time(&self) -> Duration {
        Duration::from_micros(self.inner.append_us.load(Ordering::Relaxed))
    }

    /// Deletes a needle on every replica. On return, the delete is durable on each replica that did not fail.
    ///
    /// # Errors
    /// The error of the first replica that failed. Replicas that did not fail have deleted the needle. `NoSuchVolume`
    /// when no node of this datacenter has the volume. `NoSuchNeedle` only if no replica had the needle.
    pub async fn delete(&self, fid: Fid) -> Result<(), ReplicaError> {
        let Inner { volumes, layouts, peers, config, .. } = &*self.inner;
        let role = volumes.role(fid.volume);
        let was_filling = volumes.state(fid.volume).is_some_and(|status| status.filling);
        let here = match role {
            Some(_) => layouts.delete(fid).await.map_err(ReplicaError::from),
            None => Ok(()),
        };
        let Some(placement) = peers.placement(fid.volume) else {
            return if role.is_some() { here } else { Err(ReplicaError::NoSuchVolume(fid.volume)) };
        };
        // The file here may be an unfinished copy, or one that was replaced. Another replica may have the needle.
        let (mut missing, mut failed) = match here {
            Err(error) if error.is_no_such_needle() => (Some(error), None),
            here => (None, here.err()),
        };
        let is_incomplete = role.is_none() || missing.is_some() && was_filling;
        if is_incomplete && placement.replicas().any(|node| node == config.local.node) {
            failed = Some(ReplicaError::Unreadable { volume: fid.volume, reason: "it is being copied".to_owned() });
        }
        for node in placement.replicas().filter(|node| *node != config.local.node) {
            let verb = Verb::Delete { key: fid.key, cookie: fid.cookie };
            match peers.request_from::<()>(node, &placement, verb, &[], config.timings.call_max).await {
                Ok(()) => missing = None,
                Err(PeerError::Refused { refusal: Refusal::NoSuchNeedle, .. }) => {}
                Err(error) => failed = failed.or(Some(error.into())),
            }
        }
        failed.or(missing).map_or(Ok(()), Err)
    }

    pub fn node(&self) -> NodeId {
        self.inner.config.local.node
    }

    /// Whether a node recently did not respond or failed an append.
    pub fn is_suspect(&self, node: NodeId) -> bool {
        self.inner.peers.is_suspect(node)
    }

    /// Whether a node recently exceeded `slow_after` in an append. That limit applies only if another node can replace
    /// the slow node.
    pub fn is_slow(&self, node: NodeId) -> bool {
        self.inner.peers.is_slow(node)
    }

    /// The status of the local replica of a volume.
    pub fn state(&self, volume: VolumeId) -> Option<VolumeStatus> {
        self.inner.volumes.state(volume)
    }

    /// All replicas and mirrors on this node.
    pub fn states(&self) -> Vec<VolumeStatus> {
        self.inner.volumes.states()
    }

    pub fn volumes(&self) -> &Arc<VolumeSet> {
        &self.inner.volumes
    }

    /// The volumes of this node, with the bytes of those that are stored in segments.
    pub fn layouts(&self) -> &Arc<Layouts> {
        &self.inner.layouts
    }

    /// Ensures that every later append to a volume of this node gets a timestamp (stamp) greater than `t`
    /// (closed-before-watermark).
    pub fn close_through(&self, t: Timestamp) {
        self.inner.volumes.close_through(t);
    }

    /// Starts this node's session (see `Session`) as the primary of a volume. Without this call, the session would
    /// start only with the next append. Some bytes may have been in flight when the previous session ended. The new
    /// session commits these bytes if all replicas have them, and otherwise reports the volume as failed. The volume's
    /// closed timestamp, the time up to which all its appends are known to be committed, does not advance until the
    /// session has started (closed-before-watermark). This method returns without waiting for the session.
    ///
    /// # Errors
    /// `NoSuchVolume`, `Volume`, and `TakeAnother` when this node is not the primary of an open volume.
    pub fn resume(&self, volume: VolumeId) -> Result<(), ReplicaError> {
        self.inner.primary(volume).map(drop)
    }

    /// Creates the file of a new volume (`Stage::Creating`) on each of its nodes; durable on return. May be repeated.
    ///
    /// # Errors
    /// The error of the first node that failed.
    pub async fn create(&self, placement: &Placement) -> Result<(), ReplicaError> {
        for node in placement.replicas() {
            self.create_on(placement, node).await?;
        }
        Ok(())
    }

    /// Creates the file of a new volume (`Stage::Creating`) on one of its nodes; durable on return. May be repeated.
    ///
    /// # Errors
    /// The error of that node. A peer refuses with `NoSuchVolume` if it has not yet applied the registry entry that
    /// creates the volume.
    pub async fn create_on(&self, placement: &Placement, node: NodeId) -> Result<(), ReplicaError> {
        let Inner { peers, config, .. } = &*self.inner;
        if node == config.local.node {
            return Ok(self.inner.create_here(placement).await?);
        }
        let deadline = config.timings.call_max;
        Ok(peers.request_from::<()>(node, placement, Verb::Create, &[], deadline).await?)
    }

    /// Call it before appending needles that a row is to refer to, and keep the result until that is decided.
    pub fn begin_write(&self) -> OpenWrite {
        self.inner.open_writes.begin()
    }

    /// Returns a fence behind the writes that have begun since the last call.
    pub fn fence_writes(&self) -> WriteFence {
        self.inner.open_writes.fence()
    }

    /// Records that this volume may contain, now or later, a needle that no metadata row refers to.
    pub fn write_is_unknown(&self, volume: VolumeId) {
        self.inner.known_writes.forget(volume);
    }

    /// Returns the volumes that may contain needles of failed writes. Call it before searching for such needles. `led`
    /// must contain all volumes whose primary is on this node. The result is a subset of `led`. The next call no longer
    /// reports a volume for writes that failed before this call.
    pub fn with_unknown_writes(&self, led: &[VolumeId]) -> Vec<VolumeId> {
        self.inner.known_writes.take_unknown(led)
    }
}

impl Inner {
    pub(crate) async fn create_here(&self, placement: &Placement) -> Result<(), VolumeError> {
        let (volumes, header) = (Arc::clone(&self.volumes), placement.header());
        let primary = placement.primary == self.config.local.node;
        // The call may be a repetition, and then the volume may already have data.
        let is_new = volumes.role(placement.volume).is_none();
        let create = move || if primary { volumes.create(header) } else { volumes.create_secondary(header) };
        meridian_env::spawn_blocking(create).await.map_err(|_| VolumeError::ShuttingDown)??;
        if primary && is_new {
            self.known_writes.created(placement.volume);
        }
        Ok(())
    }

    /// Returns the `PrimaryReplica` of a volume, and starts it on first use. This node must be the volume's primary.
    pub(crate) fn primary(&self, volume: VolumeId) -> Result<Arc<PrimaryReplica>, ReplicaError> {
        let mut primaries = self.primaries.lock();
        if let Some(primary) = primaries.get(&volume) {
            return Ok(Arc::clone(primary));
        }
        let refused = |reason: &str| ReplicaError::TakeAnother { volume, reason: reason.to_owned() };
        let placement = self.peers.placement(volume).ok_or(ReplicaError::NoSuchVolume(volume))?;
        let file = self.volumes.replica(volume)?;
        if placement.primary != self.config.local.node {
            return Err(refused("another node is its primary"));
        }
        if placement.stage != Stage::Open || file.ends().0 != placement.epoch {
            return Err(refused("it is not open at this epoch"));
        }
        let session = Session(self.config.boot_counter);
        let ReplicaTimings { acknowledge_max, slow_after, .. } = self.config.timings;
        let timeouts = (acknowledge_max, slow_after);
        let primary =
            PrimaryReplica::start(placement, session, file, Arc::clone(&self.peers), timeouts, self.workers.clone());
        primaries.insert(volume, Arc::clone(&primary));
        Ok(primary)
    }

    /// Returns the `SecondaryReplica` of a volume, and creates it on first use. This node must be one of the volume's
    /// secondaries.
    pub(crate) fn secondary(&self, volume: VolumeId) -> Result<Arc<SecondaryReplica>, VolumeError> {
        let mut secondaries = self.secondaries.lock();
        if let Some(secondary) = secondaries.get(&volume) {
            return Ok(Arc::clone(secondary));
        }
        if self.volumes.role(volume) != Some(ReplicaRole::Secondary) {
            return Err(VolumeError::NoSuchVolume(volume));
        }
        let secondary = SecondaryReplica::new(self.volumes.replica(volume)?);
        secondaries.insert(volume, Arc::clone(&secondary));
        Ok(secondary)
    }

    /// Stops this node's `PrimaryReplica` or `SecondaryReplica` of a volume after the volume's file was fenced at
    /// `epoch`.
    pub(crate) fn fenced(&self, volume: VolumeId, epoch: Epoch) {
        if let Some(primary) = self.primaries.lock().remove(&volume) {
            primary.fenced();
        }
        if let Some(secondary) = self.secondaries.lock().remove(&volume) {
            secondary.fenced(epoch);
        }
    }

    async fn append_at(
        &self,
        placement: &Placement,
        key: NeedleKey,
        cookie: Cookie,
        data: Bytes,
    ) -> Result<Appended, ReplicaError> {
        let (volume, node, deadline) = (placement.volume, placement.primary, self.config.timings.call_max);
        if node == self.config.local.node {
            // This node is the primary, but the volume's file is missing.
            return Err(VolumeError::NoSuchVolume(volume).into());
        }
        let verb = Verb::Append { key, cookie };
        match self.peers.request_from::<AppendedResponse>(node, placement, verb, &[data], deadline).await {
            Ok(AppendedResponse { end_offset, stamp }) => {
                Ok(Appended { end_offset, stamp: Timestamp::from_raw(stamp) })
            }
            Err(PeerError::Refused { refusal: Refusal::Failed(reason), .. }) => {
                Err(ReplicaError::Append { volume, reason })
            }
            Err(error) => Err(ReplicaError::TakeAnother { volume, reason: error.to_string() }),
        }
    }

    /// Returns the other nodes that have a replica. The primary comes first, but nodes that recently failed are moved
    /// to the end.
    pub(crate) fn others(&self, placement: &Placement) -> Vec<NodeId> {
        let mut others: Vec<_> = placement.replicas().filter(|node| *node != self.config.local.node).collect();
        others.sort_by_key(|node| self.peers.is_suspect(*node)); // a stable sort keeps the order otherwise
        others
    }
}
