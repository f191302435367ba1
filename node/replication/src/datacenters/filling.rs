//! Gives volumes the mirrors that they should have, after datacenters have joined or gone, or a class has changed
//! (docs/design/datacenters.md). The leader of the control group does this for the volumes of its datacenter, and for
//! its datacenter's share of the volumes of forgotten ones.
//!
//! Invariant: a filling mirror becomes a copy only after its datacenter has reported all bytes of the volume, and the
//! deletes that the volume had one round earlier (filling-mirrors-count-for-nothing).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use meridian_control::{MirrorPlan, MirrorSet, VolumeRecord};
use meridian_env::Backoff;
use meridian_types::{DatacenterId, VolumeId};
use meridian_wire::replication::{MirrorCopy, MirrorsRequest};
use meridian_workers::{Next, WorkError, Worker};
use tokio::time::Instant;

use crate::local::Local;
use crate::peers::{Peers, Source, request_mirrors};

/// The time between two rounds, while no mirror is missing, and while one is.
const INTERVAL: Duration = Duration::from_secs(10);
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
/// The same for the volumes of forgotten datacenters while none is missing. That check queries all survivors.
const ADOPTED_INTERVAL: Duration = Duration::from_secs(30);
/// So many mirrors are filled at once in one datacenter. More are while they stay below `SMALL_BYTES` together, but
/// never more than `FILLING_MAX`.
const FILLING_LARGE_MAX: usize = 4;
const SMALL_BYTES: u64 = 256 << 20;
const FILLING_MAX: usize = 64;

/// The mirrors that one datacenter is filling.
#[derive(Default)]
struct Load {
    count: usize,
    moving: usize,
    bytes: u64,
}

impl Load {
    /// Counts a mirror with `bytes` left. One that makes no progress must not hold up the others.
    fn add(&mut self, bytes: u64, is_moving: bool) {
        self.count += 1;
        self.moving += usize::from(is_moving);
        self.bytes += if is_moving { bytes } else { 0 };
    }

    /// Counts a further mirror if it may begin now.
    fn admit(&mut self, bytes: u64) -> bool {
        let fits = self.count < FILLING_MAX && (self.moving < FILLING_LARGE_MAX || self.bytes + bytes < SMALL_BYTES);
        if fits {
            self.add(bytes, true);
        }
        fits
    }
}

/// What the last round has seen of a filling mirror.
#[derive(Clone, Copy)]
struct Seen {
    /// The live bytes of the volume's replicas.
    live_bytes: u64,
    length: u64,
    grown: Instant,
}

/// A mirror that has not grown for so long is stalled.
const STALLED_AFTER: Duration = Duration::from_secs(60);

pub(super) struct MirrorRenewal {
    local: Arc<Local>,
    peers: Arc<Peers>,
    seen: BTreeMap<(VolumeId, DatacenterId), Seen>,
    /// When the volumes of forgotten datacenters were last found complete, and the datacenters that there were.
    adopted: Option<(Instant, Vec<DatacenterId>)>,
}

impl Worker for MirrorRenewal {
    fn name(&self) -> String {
        "assignment of mirrors".to_owned()
    }

    fn first_pause(&self) -> Option<Duration> {
        Some(BUSY_INTERVAL)
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        if !self.local.control.is_leader() {
            (self.seen, self.adopted) = Default::default();
            self.peers.departures().set_inherited_missing(0);
            return Ok(Next::After(BUSY_INTERVAL));
        }
        let renewed = self.renew().await;
        let (sources, is_leaving) = (self.peers.sources().ids(), !self.peers.leaving_datacenters().is_empty());
        let is_recent = |(at, known): &(Instant, Vec<_>)| at.elapsed() < ADOPTED_INTERVAL && *known == sources;
        if is_leaving || !self.adopted.as_ref().is_some_and(is_recent) {
            let (mut load, mut missing) = (Load::default(), 0);
            let forgotten = self.peers.adopted().all();
            for forgotten in &forgotten {
                missing += self.adopt_further(forgotten, &mut load).await;
                self.record_inherited(forgotten.id()).await?;
            }
            self.peers.departures().set_inherited_missing(missing);
            self.adopted = (missing == 0 && !forgotten.is_empty()).then(|| (Instant::now(), sources));
        }
        let is_busy = renewed? || self.peers.departures().inherited_missing() > 0;
        Ok(Next::After(if is_busy { BUSY_INTERVAL } else { self.local.control.search_pause(INTERVAL) }))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(INTERVAL, INTERVAL)
    }
}

impl MirrorRenewal {
    pub(super) fn new(local: &Arc<Local>, peers: &Arc<Peers>) -> Self {
        Self { local: Arc::clone(local), peers: Arc::clone(peers), seen: BTreeMap::new(), adopted: None }
    }

    /// The volumes that should have other mirrors, those with the fewest first.
    fn plans(&self) -> Vec<(VolumeRecord, MirrorPlan)> {
        let unmet = |record: &VolumeRecord| {
            let plan = self.local.control.mirroring().mirror_plan(record, self.peers.has_replica(record))?;
            let is_due = !plan.is_met_by(record) && !record.mirrors.iter().any(|id| self.peers.is_unknown(*id));
            is_due.then(|| (record.clone(), plan))
        };
        let mut plans: Vec<_> = self.local.control.registry().volumes().iter().filter_map(unmet).collect();
        plans.sort_by_key(|(record, plan)| (plan.mirrors.len(), record.id));
        plans
    }

    /// One round for the volumes of this datacenter. Returns whether a mirror was missing.
    async fn renew(&mut self) -> Result<bool, WorkError> {
        let targets: BTreeSet<_> = self.plans().into_iter().flat_map(|(_, plan)| plan.missing).collect();
        let lists = join_all(targets.iter().map(|id| self.mirrors_in(*id))).await;
        let lists: BTreeMap<_, _> = targets.iter().zip(lists).filter_map(|(id, list)| Some((*id, list?))).collect();
        // The datacenters may have changed meanwhile.
        let (plans, before) = (self.plans(), std::mem::take(&mut self.seen));
        let (mut loads, mut sets) = (BTreeMap::<DatacenterId, Load>::new(), Vec::new());
        for (record, plan) in &plans {
            let mut set =
                MirrorSet { volume: record.id, asked: plan.asked, mirrors: plan.mirrors.clone(), filling: Vec::new() };
            let (length, live_bytes) = (record.sealed_length.unwrap_or(0), self.peers.live_bytes(record));
            for id in plan.missing.iter().copied().filter(|id| record.filling.contains(id)) {
                let copy = lists.get(&id).and_then(|list| list.get(&record.id.get())).filter(|copy| copy.live);
                let last = before.get(&(record.id, id));
                let has_deletes =
                    |copy: &MirrorCopy| Some(copy.live_bytes) <= last.map(|it| it.live_bytes).max(live_bytes);
                if copy.is_some_and(|copy| copy.length_bytes >= length && has_deletes(copy)) {
                    set.mirrors.push(id);
                    continue;
                }
                let reached = copy.map_or(0, |copy| copy.length_bytes);
                let grown = last.filter(|it| it.length >= reached).map_or_else(Instant::now, |it| it.grown);
                self.seen.insert((record.id, id), Seen { live_bytes: live_bytes.unwrap_or(0), length: reached, grown });
                loads.entry(id).or_default().add(length.saturating_sub(reached), grown.elapsed() < STALLED_AFTER);
                set.filling.push(id);
            }
            set.mirrors.sort_unstable();
            sets.push(set);
        }
        for ((record, plan), set) in plans.iter().zip(&mut sets) {
            let may_begin = self.peers.has_replica(record) && !self.local.control.repairs().is_repair_paused();
            let Some(length) = record.sealed_length.filter(|_| may_begin) else { continue };
            let new = plan.missing.iter().filter(|id| !record.filling.contains(id) && lists.contains_key(id));
            set.filling.extend(new.filter(|id| loads.entry(**id).or_default().admit(length)));
            set.filling.sort_unstable();
        }
        let changed =
            plans.iter().zip(sets).filter(|((it, _), set)| it.mirrors != set.mirrors || it.filling != set.filling);
        let changed: Vec<MirrorSet> = changed.map(|(_, set)| set).collect();
        self.local.control.mirroring().set_mirrors(&changed).await?;
        if !changed.is_empty() {
            tracing::info!(count = changed.len(), "volumes get other mirrors");
        }
        Ok(!plans.is_empty())
    }

    /// The mirrors that a datacenter has of this one's volumes. `None` if it does not respond, which the status shows.
    async fn mirrors_in(&self, datacenter: DatacenterId) -> Option<BTreeMap<u32, MirrorCopy>> {
        let client = self.peers.sources().get(datacenter)?.client();
        let request = MirrorsRequest { caller: self.local.caller(), volume: 0, fence: false };
        let deadline = self.local.config.limits.call_deadline;
        let reply = request_mirrors(client, deadline, request).await;
        Some(reply.ok()?.mirrors.into_iter().map(|copy| (copy.volume, copy)).collect())
    }

    /// A single node records no mirrors, because their origin lists them. Nothing lists those of a forgotten one, so
    /// their loss with a disk would go unnoticed.
    async fn record_inherited(&self, forgotten: DatacenterId) -> Result<(), WorkError> {
        if !self.peers.siblings().is_empty() {
            return Ok(());
        }
        let mirroring = self.local.control.mirroring();
        let is_due = |volume: &VolumeId| {
            mirroring.mirror_node(*volume).is_none()
                && self.local.volumes.state(*volume).is_some_and(|file| file.needles > 0 && !file.space.is_stub)
        };
        let held = self.peers.mirrors_held(forgotten).into_iter().map(|(volume, _)| volume);
        let volumes: Vec<VolumeId> = held.filter(is_due).collect();
        if !volumes.is_empty() {
            mirroring.assign_mirrors(&volumes).await?;
        }
        Ok(())
    }

    /// Begins to mirror those volumes of a forgotten datacenter that `Survivors::further_mirrors` assigns to this one.
    /// Returns the bytes that are missing here.
    async fn adopt_further(&self, forgotten: &Source, load: &mut Load) -> u64 {
        let (survivors, _) = self.peers.survivors_of(forgotten.id()).await;
        let owed = self.peers.owed_inheritance(&survivors, self.local.own());
        owed.begun.iter().for_each(|left| load.add(*left, true));
        let missing = owed.bytes();
        let volumes: Vec<VolumeId> =
            owed.further.into_iter().filter(|(_, length)| load.admit(*length)).map(|(volume, _)| volume).collect();
        if volumes.is_empty() {
            return missing;
        }
        self.peers.departures().adopt(&volumes);
        if !self.peers.siblings().is_empty()
            && let Err(error) = self.local.control.mirroring().assign_mirrors(&volumes).await
        {
            tracing::debug!(%error, "can't assign mirrors for a forgotten datacenter; will retry");
        }
        let (count, datacenter) = (volumes.len(), forgotten.peer.name.to_string());
        tracing::info!(count, datacenter, "volumes of a forgotten datacenter get a further mirror, here");
        missing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_large_mirrors_are_filled_at_once_and_stalled_ones_hold_up_no_others() {
        let admitted = |mut load: Load, bytes| (0..100).filter(|_| load.admit(bytes)).count();
        assert_eq!((admitted(Load::default(), 1 << 30), admitted(Load::default(), 100)), (4, 64));
        let mut stalled = Load::default();
        (0..4).for_each(|_| stalled.add(1 << 30, false));
        assert_eq!(admitted(stalled, 1 << 30), 4);
    }
}
