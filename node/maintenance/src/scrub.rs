//! Lets an operator start a verification, which reads volumes again to find damage, and list its results. Each node
//! also verifies its volumes periodically (`scrub::worker`).
//!
//! Invariants: each node reports what is on its own disks; damage that no copy could repair is listed until it is
//! repaired or deleted.

mod discard;
mod mirror_repair;
mod worker;

pub(crate) use worker::ScrubWorker;
pub use worker::VerifyConfig;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use futures::future::join_all;
use meridian_admin_api::{DamageListing, NodeVerification, VerificationListing, VerificationRun, VerifyRequest};
use meridian_control::VolumeState;
use meridian_replication::{Local, Peers, ReplicationError, reason_of};
use meridian_topology::FileToVerify;
use meridian_types::VolumeId;
use meridian_volume::{DamagedRange, FileChecks, VolumeStatus};
use meridian_wire::call;
use meridian_wire::replication::{VerificationReply, VerificationRequest};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tonic::Status;

use crate::needle_objects::{NeedleObjects, fid_prefix};

/// The maximum number of damaged ranges that a node lists.
const DAMAGE_LISTED_MAX: usize = 1000;
/// The maximum number of repaired ranges that a node remembers.
const REPAIRED_LISTED_MAX: usize = 100;
/// The maximum number of requested verifications that a node remembers.
const RUNS_MAX: usize = 64;

/// Verifies this node's volumes, and lists the results of all nodes.
pub struct Scrub {
    local: Arc<Local>,
    peers: Arc<Peers>,
    objects: Arc<NeedleObjects>,
    checks: FileChecks,
    state: VerificationState,
}

impl Scrub {
    pub(crate) fn new(
        local: &Arc<Local>,
        peers: &Arc<Peers>,
        objects: &Arc<NeedleObjects>,
        checks: FileChecks,
    ) -> Arc<Self> {
        Arc::new(Self {
            local: Arc::clone(local),
            peers: Arc::clone(peers),
            objects: Arc::clone(objects),
            checks,
            state: VerificationState::default(),
        })
    }

    /// Responds to another node of this datacenter.
    #[allow(clippy::result_large_err)] // tonic's own error type
    pub(crate) fn respond(&self, request: VerificationRequest) -> Result<VerificationReply, Status> {
        if request.start {
            self.state.start(VerifyRequest {
                volume: (request.volume > 0).then_some(request.volume),
                discard: request.discard,
            });
        }
        let report = serde_json::to_string(&self.own_verification());
        Ok(VerificationReply { report: report.map_err(|error| Status::internal(error.to_string()))? })
    }
}

/// What the worker shares with the listing.
#[derive(Default)]
pub(crate) struct VerificationState {
    pub shared: Mutex<Shared>,
    /// Wakes the worker.
    pub wake: Notify,
}

#[derive(Default)]
pub(crate) struct Shared {
    pub period_ms: u64,
    pub round: (u64, u64),
    pub verified_since_ms: Option<u64>,
    pub verified_bytes: u64,
    pub damaged: u64,
    pub repaired: u64,
    pub repaired_damage: VecDeque<DamageListing>,
    pub runs: Vec<(Instant, VerificationRun)>,
    /// Volumes whose data file was deleted and is not restored yet. An open volume must be sealed before its file can
    /// be restored.
    pub deleted_files: BTreeSet<VolumeId>,
}

impl VerificationState {
    /// Requests a verification. If an earlier request with the same `volume` has not finished, no second verification
    /// is started.
    pub fn start(&self, VerifyRequest { volume, discard }: VerifyRequest) {
        let mut shared = self.shared.lock();
        shared.runs.retain(|(_, run)| run.volume != volume || !run.ended);
        if !shared.runs.iter().any(|(_, run)| run.volume == volume) {
            if shared.runs.len() >= RUNS_MAX {
                shared.runs.remove(0);
            }
            shared.runs.push((Instant::now(), VerificationRun { volume, ..VerificationRun::default() }));
        }
        for (_, run) in shared.runs.iter_mut().filter(|(_, run)| discard && run.volume == volume) {
            run.discarded.get_or_insert(0);
        }
        drop(shared);
        self.wake.notify_one();
    }
}

impl Scrub {
    /// The files to verify on this node.
    pub(crate) fn files_to_verify(&self) -> Vec<FileToVerify> {
        let lengths = self.checks.committed_lengths().into_iter();
        lengths.map(|(volume, length)| FileToVerify { volume, length }).collect()
    }

    /// The volumes that the datacenter's volume registry assigns to this node, but that have no complete file here.
    fn missing_volumes(&self) -> Vec<u32> {
        let node = self.local.node();
        let registry = self.local.control.registry();
        let own = registry.volumes().iter().filter(|it| it.state == VolumeState::Sealed && it.is_on(node));
        let own = own.map(|record| record.id);
        let mirrors = self.local.control.mirroring().mirrors().into_iter();
        let mirrors = mirrors
            .filter(|(volume, holder)| *holder == node && self.local.control.mirroring().is_whole_mirror(*volume));
        let placed = own.chain(mirrors.map(|(volume, _)| volume));
        let mut missing = self.state.shared.lock().deleted_files.clone();
        let is_missing = |volume: &VolumeId| self.local.volumes.state(*volume).is_none_or(|state| state.filling);
        missing.extend(placed.filter(is_missing));
        missing.extend(self.local.volumes.segments().iter().filter(|it| it.is_damaged).map(|it| it.name.volume));
        missing.into_iter().map(VolumeId::get).collect()
    }

    /// This node's part of the listing.
    pub fn own_verification(&self) -> NodeVerification {
        let volumes = self.checks.damaged_volumes().into_iter();
        let damaged: Vec<VolumeStatus> = volumes.filter_map(|volume| self.local.volumes.state(volume)).collect();
        let ranges = damaged.iter().flat_map(|status| status.damaged.iter().map(move |range| (status, range)));
        let nodes = self.local.control.nodes();
        let own = nodes.iter().find(|node| node.id == self.local.node());
        // Some files that could not be opened may have been copied again since the node started.
        let is_open = |file: &str| {
            let volume = file.split('-').next().and_then(|id| VolumeId::from_raw(id.parse().ok()?).ok());
            volume.is_some_and(|volume| self.local.volumes.role(volume).is_some())
        };
        let unopened = self.checks.unopened().into_iter().filter(|(file, _)| !is_open(file));
        let missing_volumes = self.missing_volumes();
        let shared = self.state.shared.lock();
        let runs = shared.runs.iter().map(|(began, run)| {
            let seconds = if run.ended { run.seconds } else { began.elapsed().as_secs() };
            VerificationRun { seconds, ..run.clone() }
        });
        NodeVerification {
            node: own.map_or_else(|| self.local.node().to_string(), |node| node.info.name.to_string()),
            period_seconds: shared.period_ms / 1000,
            round_bytes: shared.round.0,
            round_bytes_total: shared.round.1,
            oldest_seconds: shared.oldest_seconds(self.local.clock.wall().unix_ms()),
            verified_bytes: shared.verified_bytes,
            damaged: shared.damaged,
            repaired: shared.repaired,
            damage: ranges
                .take(DAMAGE_LISTED_MAX)
                .map(|(status, range)| Shared::listing(&self.objects, status, range))
                .collect(),
            damaged_ranges: damaged.iter().map(|status| status.damaged.len() as u64).sum(),
            repaired_damage: shared.repaired_damage.iter().cloned().collect(),
            missing_volumes,
            unopened: unopened.map(|(file, reason)| format!("{file}: {reason}")).collect(),
            runs: runs.collect(),
        }
    }
}

impl Shared {
    fn oldest_seconds(&self, now_ms: u64) -> u64 {
        self.verified_since_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms) / 1000)
    }

    /// Remembers what was repaired, with the objects that it belongs to.
    pub fn list_repaired(&mut self, objects: &NeedleObjects, status: &VolumeStatus, ranges: &[DamagedRange]) {
        for range in ranges.iter().take(REPAIRED_LISTED_MAX) {
            let listing = Self::listing(objects, status, range);
            let DamageListing { volume, offset, bucket, key, .. } = &listing;
            tracing::info!(volume, offset, ?bucket, ?key, "damaged bytes are repaired");
            if self.repaired_damage.len() >= REPAIRED_LISTED_MAX {
                self.repaired_damage.pop_front();
            }
            self.repaired_damage.push_back(listing);
        }
    }

    fn listing(objects: &NeedleObjects, status: &VolumeStatus, range: &DamagedRange) -> DamageListing {
        let volume = status.header.volume;
        let object = range.key.and_then(|needle| objects.object_of((volume, needle)));
        let (bucket, key) = object.unzip();
        DamageListing {
            volume: volume.get(),
            mirror: status.mirror,
            offset: range.offset,
            length: range.length,
            needle: range.key.map(|needle| fid_prefix(volume, needle)),
            bucket,
            key,
        }
    }
}

impl Scrub {
    /// How far the nodes of this datacenter have verified their volumes, and what is damaged.
    pub async fn verification(&self) -> VerificationListing {
        self.request_verification(None).await
    }

    /// Starts a verification on all nodes of this datacenter now.
    ///
    /// # Errors
    /// `NoSuchVolume` when no node here has a copy of the volume.
    pub async fn verify_now(&self, request: VerifyRequest) -> Result<VerificationListing, ReplicationError> {
        if let Some(volume) = request.volume {
            let control = &self.local.control;
            let is_known = |id: &VolumeId| {
                control.volume(*id).is_some()
                    || control.mirroring().mirror_node(*id).is_some()
                    || self.local.volumes.role(*id).is_some()
            };
            VolumeId::from_raw(volume).ok().filter(is_known).ok_or(ReplicationError::NoSuchVolume { volume })?;
        }
        Ok(self.request_verification(Some(request)).await)
    }

    async fn request_verification(&self, start: Option<VerifyRequest>) -> VerificationListing {
        if let Some(request) = start {
            self.state.start(request);
        }
        let requests = self.peers.siblings().iter().map(|sibling| async move {
            let request = VerificationRequest {
                caller: self.local.caller(),
                start: start.is_some(),
                volume: start.and_then(|request| request.volume).unwrap_or(0),
                discard: start.is_some_and(|request| request.discard),
            };
            let name = sibling.name.to_string();
            if !self.local.control.is_live(sibling.node) {
                return Err((name, "it is down".to_owned()));
            }
            let (mut client, deadline) = (sibling.client(), self.local.config.limits.call_deadline);
            let reply = call(deadline, request, |request| async move { client.verification(request).await }).await;
            let report = reply.map_err(|status| reason_of(&status)).and_then(|reply| {
                serde_json::from_str::<NodeVerification>(&reply.report).map_err(|error| error.to_string())
            });
            report.map_err(|reason| (name, reason))
        });
        let (mut nodes, mut silent) = (Vec::new(), BTreeMap::new());
        for reply in join_all(requests).await {
            match reply {
                Ok(node) => nodes.push(node),
                Err((name, reason)) => drop(silent.insert(name, reason)),
            }
        }
        nodes.push(self.own_verification());
        nodes.sort_by(|one, other| one.node.cmp(&other.node));
        VerificationListing { datacenter: self.local.config.datacenter_name.to_string(), nodes, silent }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_running_verification_is_not_started_again() {
        let state = VerificationState::default();
        let runs = || state.shared.lock().runs.len();
        state.start(VerifyRequest { volume: None, discard: false });
        state.start(VerifyRequest { volume: None, discard: false });
        state.start(VerifyRequest { volume: Some(769), discard: false });
        assert_eq!(runs(), 2);
        state.shared.lock().runs[0].1.ended = true;
        state.start(VerifyRequest { volume: None, discard: false });
        assert_eq!((runs(), state.shared.lock().runs[1].1.ended), (2, false));
        (1000..1000 + 2 * RUNS_MAX as u32)
            .for_each(|volume| state.start(VerifyRequest { volume: Some(volume), discard: false }));
        assert_eq!(runs(), RUNS_MAX);
    }
}
