//! The volumes that this node writes to. They are created in advance. A volume that is full or has failed is retired
//! (taken out of use), and then sealed (closed for appends at a final length).
//!
//! Because volumes are created in advance, `lease_volume` can return one without a network round trip. This module
//! creates the files of the volumes that were registered for this node, and seals full and failed volumes. It does not
//! append, and it does not decide where copies go (`placement` and `topology` do).
//!
//! This node is normally the primary of the volumes that it writes to. If a replica code can't be met with this node as
//! the primary, another node is the primary, and appends are sent there. The leader of the control group also seals the
//! volumes that the repair planner selects for sealing.
//!
//! Invariants: a volume is writable here only once its registration and its `OpenVolume` command are committed and its
//! files exist (closed-before-watermark); a file is created only for a volume that is still `Creating`, and a lost file
//! is never created again; a retired volume never becomes writable again.

pub(crate) mod committed_lengths;
pub(crate) mod directory;
mod inheriting;
mod spreading;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};
use meridian_boxed::boxed;
use meridian_env::stop_point;
use meridian_replicas::{PeerError, Refusal as PeerRefusal, ReplicaError, Replicas};
use meridian_topology::{FileCensus, Policy};
use meridian_types::{Epoch, NodeId, Planted, VolumeId};
use meridian_volume::{VOLUME_HEADER_SIZE, VolumeError, VolumeSet, VolumeStatus};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::committed_lengths::CommittedLengths;
use self::directory::placement;
use crate::placement::PlacementView;
use crate::proposing::Proposing;
use crate::space::is_worth_sealing;
use crate::state::command::Command;
use crate::state::error::{ControlError, replica_error};
use crate::state::expiring_volumes::VolumeClass;
use crate::state::records::{VolumeRecord, VolumeState};
use crate::state::registry::Registry;

/// The number of open volumes for each replica code in use. The first volume receives the writes. The second takes over
/// when the first is full or fails.
pub const VOLUMES_OPEN_TARGET: usize = 2;

/// A volume with so many needles is sealed, because each takes up to 40 bytes of memory while it is open.
const NEEDLES_IN_VOLUME_MAX: u64 = 4_000_000;

/// A writer gets an error after this many consecutive attempts to create a volume have failed. Each attempt selects
/// nodes again.
const PLACE_ATTEMPTS_MAX: usize = 4;
/// If a node does not know a new volume yet, the request is repeated after this pause, for up to `UNKNOWN_VOLUME_WAIT`.
const UNKNOWN_VOLUME_PAUSE: Duration = Duration::from_millis(20);
const UNKNOWN_VOLUME_WAIT: Duration = Duration::from_secs(3);
/// How long writes wait for a volume, counted from the first write that found no volume. Waiting helps because this
/// node may not know yet which nodes are live, for example just after it has started or another node has failed.
const VOLUME_WAIT_MAX: Duration = Duration::from_secs(5);
/// The pause before a waiting write tries again.
const VOLUME_WAIT_PAUSE: Duration = Duration::from_millis(50);
/// How often work on a volume looks whether its disk hangs.
const DISK_LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of volumes that a node seals at the same time.
const SEALS_AT_ONCE_MAX: usize = 8;

pub(crate) struct Writable {
    placement: Arc<PlacementView>,
    proposing: Arc<Proposing>,
    replicas: Replicas,
    files: Arc<VolumeSet>,
    leased: Mutex<OpenVolumes>,
    spread: Mutex<spreading::Spread>,
    known: OnceLock<Arc<dyn CommittedLengths>>,
    /// Only one task creates volumes at a time, so that many waiting writers create only one volume.
    growing: tokio::sync::Mutex<()>,
    /// Notified when volumes have to be created or sealed.
    wake: Arc<Notify>,
}

/// The volumes of this node that are not sealed yet. A volume is never in both `open` and `retiring`.
#[derive(Default)]
struct OpenVolumes {
    /// The writable volumes of each class (a replica code and an optional time to live). The first volume of a class is
    /// in use. A class without a time to live stays in the map once it has had a volume, so its next volumes are
    /// created in advance. Volumes of expiring blobs are created on demand.
    open: BTreeMap<VolumeClass, Vec<VolumeId>>,
    /// Not writable any more, and not yet sealed.
    retiring: BTreeSet<VolumeId>,
    /// The classes for which a write found no volume, with the times of the first and the last such failure. At most
    /// one entry for each class in use.
    refused: BTreeMap<VolumeClass, (Instant, Instant)>,
}

impl OpenVolumes {
    fn holds(&self, volume: VolumeId) -> bool {
        self.retiring.contains(&volume) || self.open.values().any(|volumes| volumes.contains(&volume))
    }
}

impl Writable {
    pub(crate) fn new(
        placement: Arc<PlacementView>,
        proposing: Arc<Proposing>,
        replicas: Replicas,
        wake: Arc<Notify>,
    ) -> Self {
        let (leased, growing) = (Mutex::default(), tokio::sync::Mutex::default());
        let files = Arc::clone(replicas.volumes());
        Self {
            placement,
            proposing,
            replicas,
            files,
            leased,
            spread: Mutex::default(),
            known: OnceLock::new(),
            growing,
            wake,
        }
    }

    pub(crate) fn attach(&self, known: Arc<dyn CommittedLengths>) {
        if self.known.set(known).is_err() {
            tracing::error!("a source of committed lengths is already attached");
        }
    }

    /// The mirrors of this datacenter's volumes that other datacenters have reported. `None` while the node starts.
    pub(crate) fn reported_mirrors(&self) -> Option<FileCensus> {
        self.known.get().map(|known| known.reported_mirrors())
    }

    /// Retires a volume, and has it replaced and sealed at once.
    pub(crate) fn report_failed(&self, volume: VolumeId) {
        self.retire(volume);
        if self.files.state(volume).is_some_and(|file| file.failed.is_some()) {
            self.retire_unusable(); // a disk fails with several volumes, and a writer has only a few attempts
        }
        self.wake.notify_one();
    }

    /// Whether the local file of a volume must be kept although it was dropped here. While the node starts, this is not
    /// known yet, so all mirrors are kept. The same holds while a failed disk may return with one.
    pub(crate) fn must_keep(&self, volume: VolumeId) -> bool {
        if volume.datacenter() != self.placement.datacenter() && self.files.data_disks().has_failed_disk() {
            return true;
        }
        let is_mirror = self.files.state(volume).is_some_and(|state| state.mirror);
        is_mirror && self.known.get().is_none_or(|known| known.has_last_bytes(volume))
    }

    /// Returns the volume to write to now. It is open, and none of its nodes is known to be down.
    pub(crate) fn first(&self, class: impl Into<VolumeClass>) -> Option<VolumeId> {
        self.first_of(class.into(), |_| true)
    }

    fn first_of(&self, class: VolumeClass, is_wanted: impl Fn(VolumeId) -> bool) -> Option<VolumeId> {
        let leased = self.leased.lock();
        let mut open = leased.open.get(&class)?.iter().copied().filter(|volume| is_wanted(*volume));
        if class.ttl_ms.is_none() && class.code.code.local_copies() == 1 {
            return open.next();
        }
        let (registry, now) = (self.proposing.registry(), self.proposing.clock().wall());
        let mut usable = open.filter(|volume| {
            let record = registry.volume(*volume).filter(|record| record.state == VolumeState::Open);
            record.is_some_and(|record| registry.is_assigned(record.id, now) && self.placement.can_append(record))
        });
        usable.clone().find(|volume| self.is_quick(*volume)).or_else(|| usable.next())
    }

    fn is_quick(&self, volume: VolumeId) -> bool {
        let registry = self.proposing.registry();
        registry.volume(volume).is_some_and(|record| !record.replicas().any(|node| self.replicas.is_slow(node)))
    }

    /// Whether this node's disk has room for appends to a volume. Always true if the volume has no file on this node.
    pub(crate) fn has_room(&self, volume: VolumeId) -> bool {
        self.files.data_disks().has_room_for(volume)
    }

    /// Creates a volume to write to, unless another task has just created one. After a temporary failure, retries until
    /// `VOLUME_WAIT_MAX` has passed since the first failure for this class. While the failures continue beyond that
    /// time, callers get the error without waiting.
    #[boxed]
    pub(crate) async fn make_first(&self, class: VolumeClass) -> Result<VolumeId, ControlError> {
        loop {
            match self.try_make_first(class).await {
                Err(error) if error.may_pass() && !self.placement.is_full_here() && self.may_wait(class) => {
                    tokio::time::sleep(VOLUME_WAIT_PAUSE).await;
                }
                outcome => return outcome,
            }
        }
    }

    /// Records that no volume of a class could be created. Returns whether the current series of failures began less
    /// than `VOLUME_WAIT_MAX` ago.
    fn may_wait(&self, class: VolumeClass) -> bool {
        let (mut leased, now) = (self.leased.lock(), Instant::now());
        let (since, last) = leased.refused.entry(class).or_insert((now, now));
        if now.duration_since(*last) > VOLUME_WAIT_MAX {
            *since = now;
        }
        *last = now;
        now.duration_since(*since) < VOLUME_WAIT_MAX
    }

    async fn try_make_first(&self, class: VolumeClass) -> Result<VolumeId, ControlError> {
        self.grow(class, 1).await?;
        let reason = || "the new volume failed immediately".to_owned();
        self.first(class).ok_or_else(|| ControlError::NoWritableVolume { code: class.code.code, reason: reason() })
    }

    /// Takes a volume out of use at once, because it failed or is full. `seal_retired` seals it later. The caller need
    /// not name the failed node, because the links between replicas already track failed nodes
    /// (`PlacementView::is_usable`).
    fn retire(&self, volume: VolumeId) {
        let mut leased = self.leased.lock();
        for volumes in leased.open.values_mut() {
            if let Some(position) = volumes.iter().position(|other| *other == volume) {
                volumes.remove(position);
                leased.retiring.insert(volume);
                return;
            }
        }
    }

    /// Retires the volumes that the repair planner wants sealed; `seal_retired` seals them later.
    pub(crate) fn retire_orphans(&self, orphans: Vec<VolumeId>) {
        let mut leased = self.leased.lock();
        for volume in orphans {
            leased.open.values_mut().for_each(|volumes| volumes.retain(|other| *other != volume));
            leased.retiring.insert(volume);
        }
    }

    /// If this node's disk is full and other nodes have room, retires the volumes whose primary is this node, so that
    /// writes go to the other nodes. A volume with another primary is retired when an append fails on this node's full
    /// disk.
    pub(crate) fn leave_full_disk(&self) {
        if !self.placement.is_nearly_full_here() {
            return;
        }
        let (registry, own) = (self.proposing.registry(), self.proposing.node());
        let is_led_here = |volume: &VolumeId| registry.volume(*volume).is_some_and(|record| record.primary == own);
        let open = self.leased.lock().open.clone();
        let left = open.into_iter().filter(|(class, _)| self.placement.can_do_without(&registry, class.code, own));
        for volume in left.flat_map(|(_, volumes)| volumes).filter(is_led_here) {
            tracing::warn!(%volume, "this node's disk is nearly full; sealing the volume; other nodes have room");
            self.retire(volume);
        }
    }

    /// Retires a volume if this node is its primary and much of its data is deleted. The space of deleted data can be
    /// freed only after the volume is sealed.
    pub(crate) fn leave_garbage(&self) {
        let open: Vec<VolumeId> = self.leased.lock().open.values().flatten().copied().collect();
        let registry = self.proposing.registry();
        let is_led_here =
            |volume: &VolumeId| registry.volume(*volume).is_some_and(|record| record.primary == self.proposing.node());
        for volume in open.into_iter().filter(is_led_here) {
            if self.files.state(volume).is_some_and(|state| is_worth_sealing(&state)) {
                tracing::info!(%volume, "much of an open volume is deleted; sealing it to free the space");
                self.retire(volume);
            }
        }
    }

    /// Retires the volumes with `NEEDLES_IN_VOLUME_MAX` needles.
    pub(crate) fn leave_crowded(&self) {
        let open: Vec<VolumeId> = self.leased.lock().open.values().flatten().copied().collect();
        let is_crowded =
            |volume: &VolumeId| self.files.state(*volume).is_some_and(|it| it.needles >= NEEDLES_IN_VOLUME_MAX);
        open.into_iter().filter(is_crowded).for_each(|volume| self.retire(volume));
    }

    /// Retires a volume for expiring blobs once it no longer accepts new blobs.
    fn retire_expiring(&self) {
        let (registry, now) = (self.proposing.registry(), self.proposing.clock().wall());
        let is_open = |volume: VolumeId| registry.volume(volume).is_some_and(|it| it.state <= VolumeState::Open);
        for expiry in registry.expiries.values().filter(|expiry| !expiry.takes(expiry.ttl_ms, now)) {
            if is_open(expiry.volume) {
                self.retire(expiry.volume);
            }
        }
        self.leased.lock().open.retain(|class, volumes| class.ttl_ms.is_none() || !volumes.is_empty());
    }

    /// Retires an open volume if its file on this node is missing or has failed, or if its disk is full or hangs while
    /// another one works. Missing data is then copied from the other replicas (`repair::local`). A volume without the
    /// twin that it needs is retired too, so that new writes have two copies at once.
    pub(crate) fn retire_unusable(&self) {
        let registry = self.proposing.registry();
        let open = registry.volumes.iter().filter(|record| record.state == VolumeState::Open);
        for volume in open.filter(|record| record.is_on(self.proposing.node())).map(|record| record.id) {
            let has_better_disk = self.files.data_disks().is_cramped(volume)
                || self.files.data_disks().is_on_late_disk(volume)
                || self.files.twins().would_pair_successor(volume);
            if has_better_disk || self.files.state(volume).is_none_or(|file| file.failed.is_some()) {
                tracing::warn!(%volume, "the file of an open volume takes no appends here; sealing the volume");
                self.retire_orphans(vec![volume]);
            }
        }
    }

    /// See `CommittedLengths::incomplete_files`. Empty while the node starts.
    pub(crate) fn incomplete_files(&self, node: NodeId) -> Vec<VolumeId> {
        self.known.get().map(|known| known.incomplete_files(node)).unwrap_or_default()
    }

    /// Seals the retired volumes, several at once, because each seal may wait for seconds for a silent replica. A
    /// volume whose length can't be determined stays *sealing* and is tried again (seal-keeps-acknowledged).
    #[boxed]
    pub(crate) async fn seal_retired(&self) {
        self.retire_expiring();
        let mut retiring: Vec<_> = self.leased.lock().retiring.iter().copied().collect();
        // A volume that was never opened is given up without its files.
        let is_opened =
            |volume| self.proposing.registry().volume(volume).is_some_and(|it| it.state != VolumeState::Creating);
        retiring.retain(|volume| !(self.files.data_disks().is_on_late_disk(*volume) && is_opened(*volume)));
        let seal = async |volume| match self.unless_disk_hangs(volume, self.seal(volume)).await {
            Ok(()) => {
                self.leased.lock().retiring.remove(&volume);
            }
            Err(error) => tracing::warn!(%volume, %error, "a volume is not sealed yet"),
        };
        stream::iter(retiring).for_each_concurrent(SEALS_AT_ONCE_MAX, seal).await;
    }

    /// Gives up waiting for `work` if the disk of a volume hangs, so that it holds up no other volume.
    async fn unless_disk_hangs(
        &self,
        volume: VolumeId,
        work: impl Future<Output = Result<(), ControlError>>,
    ) -> Result<(), ControlError> {
        let mut work = std::pin::pin!(work);
        loop {
            match tokio::time::timeout(DISK_LOOK_INTERVAL, &mut work).await {
                Ok(outcome) => return outcome,
                Err(_) if self.files.data_disks().is_on_late_disk(volume) => {
                    return Err(ControlError::Unavailable { reason: format!("the disk of volume {volume} hangs") });
                }
                Err(_) => {}
            }
        }
    }

    /// Retires the open volumes that should have other copies, because only a sealed volume can get them. Forgets the
    /// codes that no write gets any more.
    fn retire_outdated(&self) {
        if self.placement.datacenters().leaving.contains(&self.placement.datacenter()) {
            return;
        }
        let registry = self.proposing.registry();
        let codes = self.placement.codes(&registry);
        let is_outdated = |volume: &mut VolumeId| {
            registry.volume(*volume).is_some_and(|it| {
                codes.wanted(it).code.local() != it.code.local()
                    || self.placement.mirror_plan(&registry, it, true).is_some_and(|plan| !plan.is_met_by(it))
            })
        };
        let OpenVolumes { open, retiring, .. } = &mut *self.leased.lock();
        let former = open.extract_if(.., |class, _| codes.renewed(class.code) != class.code);
        retiring.extend(former.flat_map(|(_, volumes)| volumes));
        for volumes in open.values_mut() {
            retiring.extend(volumes.extract_if(.., is_outdated));
        }
    }

    /// Creates the missing open volumes for every code in use. A code that can't be met does not block the others.
    #[boxed]
    pub(crate) async fn grow_all(&self) -> Result<(), ControlError> {
        self.retire_outdated();
        let registry = self.proposing.registry();
        let codes = self.placement.codes(&registry);
        let guessed = codes.for_write(None, None);
        // A node that starts can only guess the default, and its open volumes know better.
        let is_standard =
            |it: &&VolumeRecord| it.is_default && it.code.class().is_none() && it.state == VolumeState::Open;
        let last = || registry.primaries_of(self.proposing.node()).filter(is_standard).last();
        let default =
            if codes.is_known(guessed.code) { guessed } else { last().map_or(guessed, VolumeRecord::write_code) };
        drop(registry);
        let used: Vec<_> = self.leased.lock().open.keys().copied().filter(|class| class.ttl_ms.is_none()).collect();
        let classes: BTreeSet<_> = used.into_iter().chain([default.into()]).collect();
        let mut failed = None;
        for class in classes {
            failed = self.grow(class, VOLUMES_OPEN_TARGET).await.err().or(failed);
        }
        failed.map_or(Ok(()), Err)
    }

    /// Creates volumes of a class until `target` of them are writable. Volumes that are already registered are used
    /// before new ones are created.
    async fn grow(&self, class: VolumeClass, target: usize) -> Result<(), ControlError> {
        let _growing = self.growing.lock().await;
        self.adopt().await?;
        let mut attempts = 0;
        while self.usable_count(class) < target {
            let record = match self.another_nodes(class) {
                Some(record) => {
                    self.add(&record);
                    continue;
                }
                None => self.register(class).await?,
            };
            // The volume is registered, but no node has created its file yet.
            stop_point("volume-registered").await;
            attempts += 1;
            match self.make(&record).await {
                Ok(()) => attempts = 0,
                // Another set of nodes may succeed. The volume whose files were partly created is retired.
                Err(error) if attempts < PLACE_ATTEMPTS_MAX && !record.secondaries.is_empty() => {
                    tracing::warn!(volume = %record.id, %error, "a volume could not be created; trying elsewhere");
                    self.leased.lock().retiring.insert(record.id);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn usable_count(&self, class: VolumeClass) -> usize {
        let (registry, now) = (self.proposing.registry(), self.proposing.clock().wall());
        let leased = self.leased.lock();
        let records = leased.open.get(&class).into_iter().flatten().filter_map(|volume| registry.volume(*volume));
        let open = records.filter(|record| record.state == VolumeState::Open && registry.is_assigned(record.id, now));
        open.filter(|record| self.placement.can_append(record)).count()
    }

    /// Finds an existing open volume to write to, if the code can't be met with this node as the primary.
    fn another_nodes(&self, class: VolumeClass) -> Option<VolumeRecord> {
        let (registry, now) = (self.proposing.registry(), self.proposing.clock().wall());
        let set = self.placement.select(&registry, class.code).ok()?;
        if set.primary == self.proposing.node() {
            return None;
        }
        let leased = self.leased.lock();
        let is_of_class = |record: &&VolumeRecord| registry.class_of(record) == class;
        let open = registry.volumes.iter().filter(|record| record.state == VolumeState::Open).filter(is_of_class);
        let open = open.filter(|record| registry.is_assigned(record.id, now));
        let has_room = |record: &VolumeRecord| record.replicas().all(|node| self.placement.has_room(node));
        let mut fitting =
            open.filter(|record| !leased.holds(record.id) && self.placement.can_append(record) && has_room(record));
        fitting.next().cloned()
    }

    /// Handles each of this node's volumes in the registry according to its state. A cancelled or failed creation is
    /// finished here, so that no further volume is created in its place.
    async fn adopt(&self) -> Result<(), ControlError> {
        let registry = self.proposing.registry();
        let mut unmade = None;
        for volumes in self.leased.lock().open.values_mut() {
            // Another node may have sealed one of these volumes.
            volumes.retain(|volume| registry.volume(*volume).is_some_and(|record| record.state <= VolumeState::Open));
        }
        for record in registry.primaries_of(self.proposing.node()) {
            let is_leased = self.leased.lock().holds(record.id);
            match record.state {
                VolumeState::Creating if is_leased => {}
                VolumeState::Creating => match self.make(record).await {
                    Ok(()) => {}
                    Err(error) if record.secondaries.is_empty() => unmade = unmade.or(Some(error)),
                    Err(error) => {
                        tracing::warn!(volume = %record.id, %error, "a volume could not be created");
                        self.leased.lock().retiring.insert(record.id);
                    }
                },
                VolumeState::Open if is_leased => {}
                VolumeState::Open => match self.files.state(record.id) {
                    Some(status) if !status.sealed && !status.fenced && status.failed.is_none() => {
                        // Add the volume to `open` before resuming it. A failed resume calls `retire`, which ignores
                        // volumes that are not in `open`.
                        self.add(record);
                        if status.durable > status.committed {
                            self.resume(record.id);
                        }
                    }
                    found => {
                        // The volume may have held acknowledged bytes, so its file is never created again. If the
                        // volume is lost, it stays *sealing* for ever.
                        let reason = found.map_or("its file is missing", |_| "it is fenced, sealed or failed here");
                        tracing::error!(volume = %record.id, reason, "an open volume takes no more appends");
                        self.leased.lock().retiring.insert(record.id);
                    }
                },
                VolumeState::Sealing => {
                    self.leased.lock().retiring.insert(record.id);
                }
                VolumeState::Sealed | VolumeState::Dropped => {} // `repair::local` seals and fills it, or deletes it
            }
        }
        unmade.map_or(Ok(()), Err)
    }

    /// Decides whether an append that was in flight when this node last stopped is committed. Until that is decided,
    /// the volume can't report that its bytes are complete up to a later time. This holds back the data watermark
    /// (W_data), the time up to which other datacenters are known to have all writes with their bytes. Without this
    /// call, the decision would be made only at the volume's next append (closed-before-watermark).
    fn resume(&self, volume: VolumeId) {
        if let Err(error) = self.replicas.resume(volume) {
            tracing::warn!(%volume, %error, "could not recover an interrupted append; sealing the volume");
            self.retire(volume);
        }
    }

    fn add(&self, record: &VolumeRecord) {
        // closed-before-watermark: every needle (appended blob) must get a timestamp that is later than the creation
        // time of the volume.
        self.proposing.clock().observe(record.created);
        let class = self.proposing.registry().class_of(record);
        let mut leased = self.leased.lock();
        if !leased.holds(record.id) {
            leased.open.entry(class).or_default().push(record.id);
        }
    }

    /// Registers a new volume of a class. This node becomes its primary if possible.
    async fn register(&self, class: VolumeClass) -> Result<VolumeRecord, ControlError> {
        let (code, is_default) = (class.code.code, class.code.is_default);
        let registry = self.proposing.registry();
        let set = self.placement.select(&registry, class.code).map_err(|missing| {
            match self.placement.could_meet(&registry, class.code) {
                // The code could be met if every node were live, so a retry may succeed.
                true => {
                    let reason = format!("{missing}{}", self.placement.reported_full(&registry));
                    ControlError::NoWritableVolume { code, reason }
                }
                false => missing.into(),
            }
        })?;
        let owner = self.placement.datacenter();
        let unknown = || ControlError::NoWritableVolume { code, reason: "its class is not known here yet".to_owned() };
        let known = self.placement.datacenters_of(code).ok_or_else(unknown)?;
        Policy::new(known.possible(code), 0).select_mirrors(&known.members, owner, 0)?;
        let mirrors = known.choose(owner, &[], &[], code.other_datacenters().into(), registry.state.next_volume);
        let command = |created| {
            let (primary, secondaries, mirrors) = (set.primary, set.secondaries.clone(), mirrors.clone());
            Command::CreateVolume { code, primary, secondaries, mirrors, created, ttl_ms: class.ttl_ms, is_default }
        };
        self.proposing.propose_stamped(command).await
    }

    /// Creates the files of a registered volume on all its nodes and opens it for appends.
    async fn make(&self, record: &VolumeRecord) -> Result<(), ControlError> {
        let volume = record.id;
        // closed-before-watermark: the clock must pass the creation time before the first needle is stamped.
        self.proposing.clock().observe(record.created);
        let make = |node| self.unless_disk_hangs(volume, self.make_on(record, node));
        let made = join_all(record.replicas().map(make)).await;
        if made.iter().any(Result::is_err) && self.files.data_disks().is_on_late_disk(volume) {
            self.leased.lock().retiring.insert(volume);
        }
        made.into_iter().collect::<Result<Vec<()>, ControlError>>()?;
        stop_point("volume-made").await; // all replicas have files, and no node may append yet
        let record = self.proposing.propose_volume(Command::OpenVolume { volume }).await?;
        self.add(&record);
        Ok(())
    }

    async fn make_on(&self, record: &VolumeRecord, node: NodeId) -> Result<(), ControlError> {
        let (placement, deadline) = (placement(record), Instant::now() + UNKNOWN_VOLUME_WAIT);
        loop {
            match self.replicas.create_on(&placement, node).await {
                Ok(()) => return Ok(()),
                // Another node has opened or abandoned the volume, and `OpenVolume` shows which. The node is healthy.
                Err(ReplicaError::Peer(PeerError::Refused { refusal: PeerRefusal::CreationEnded(_), .. })) => {
                    return Ok(());
                }
                Err(ReplicaError::Peer(PeerError::Refused { refusal: PeerRefusal::NoSuchVolume(_), .. }))
                    if Instant::now() < deadline =>
                {
                    tokio::time::sleep(UNKNOWN_VOLUME_PAUSE).await; // the node has not applied the registration yet
                }
                Err(error) => {
                    self.placement.suspect(node);
                    return Err(replica_error(error));
                }
            }
        }
    }

    async fn seal(&self, volume: VolumeId) -> Result<(), ControlError> {
        let registry = self.proposing.registry();
        let record = registry.record(volume, self.proposing.node()).ok_or(ControlError::NoSuchVolume { volume })?;
        let record = match record.state {
            // The volume never accepted an append, so no other node has to confirm its length. Waiting for a node that
            // died before creating its file would stall the data watermark (W_data) until that node is back.
            VolumeState::Creating => self.proposing.propose_volume(Command::AbandonVolume { volume }).await?,
            VolumeState::Open => {
                let command = Command::BeginSeal { volume, epoch: record.epoch };
                self.proposing.propose_volume(command).await?
            }
            VolumeState::Sealing | VolumeState::Sealed => record,
            VolumeState::Dropped => return Ok(()),
        };
        // seal-keeps-acknowledged: sealing increases the volume's epoch. Each replica is first fenced: it makes the new
        // epoch durable, so that it refuses appends of the old epoch. Only then does it report its length. The registry
        // decides the final length, and the replicas are sealed at that length.
        let epoch = record.epoch;
        let is_sole = record.secondaries.is_empty() && record.primary == self.proposing.node();
        let length = match record.sealed_length {
            Some(length) => length,
            None => {
                let length = self.end_of(&registry, &record, is_sole).await?;
                // The replicas are fenced, and the length is not committed yet.
                stop_point("seal-decided").await;
                let command = Command::FinishSeal { volume, epoch, length };
                let sealed = self.proposing.propose_volume(command).await?;
                sealed.sealed_length.unwrap_or(length)
            }
        };
        if is_sole {
            if self.files.state(volume).is_some_and(|status| !status.sealed) {
                // Fence again, because another node may have sealed the volume without reaching this file.
                self.files.fence(volume, epoch).await?;
                self.files.seal_at(volume, epoch, length).await?;
            }
            return Ok(());
        }
        for (node, reason) in self.replicas.end(volume).await.map_err(replica_error)? {
            tracing::info!(%volume, %node, reason, "a replica is not sealed yet; its node will seal it later");
        }
        Ok(())
    }

    /// Determines the final length of a volume that is being sealed. The length comes from the replicas, or from the
    /// mirrors if no complete replica is left.
    async fn end_of(&self, registry: &Registry, record: &VolumeRecord, is_sole: bool) -> Result<u64, ControlError> {
        if registry.has_lost(record, &[], &[]) {
            return self.mirrored(record.id).await;
        }
        if self.known.get().is_none() && !(is_sole && record.mirrors.is_empty()) {
            // Only the other copies can reveal that a replica has lost bytes (seal-keeps-acknowledged).
            let reason = "this node is starting, and can't query the other copies of the volume yet".to_owned();
            return Err(ControlError::Unavailable { reason });
        }
        match self.fence(record.id, record.epoch, is_sole).await {
            Err(ControlError::Replica(ReplicaError::Sealing { source, .. }))
                if registry.has_lost(record, &source.short, &source.lost) =>
            {
                self.mirrored(record.id).await
            }
            Err(ControlError::Volume(VolumeError::Lost(_))) => self.mirrored(record.id).await,
            // The rest is fetched from a mirror after the seal (files-are-checked).
            Err(ControlError::Volume(VolumeError::Incomplete { committed, .. })) if !record.mirrors.is_empty() => {
                Ok(self.mirrored(record.id).await?.max(committed))
            }
            fenced => fenced,
        }
    }

    /// Fences the replicas of a volume; returns their length.
    async fn fence(&self, volume: VolumeId, epoch: Epoch, is_sole: bool) -> Result<u64, ControlError> {
        let known = match self.known.get() {
            Some(known) => known.committed(volume).await,
            None => 0,
        };
        let length = match is_sole {
            true => self.files.fence(volume, epoch).await?,
            false => self.replicas.seal(volume, epoch, known).await.map_err(replica_error)?.length,
        };
        if length < known {
            // Committed bytes are missing: the disk of the only replica was restored from an older copy.
            return Err(ControlError::LostBytes { volume, length, known });
        }
        Ok(length)
    }

    /// Returns the final length of a volume when each of its replicas is either lost or shorter than a mirror
    /// (`lost-node-seals`). The length is the end of the last needle that any mirror has. Waiting for more data would
    /// not help: none is left, and W_data is stalled until the volume is sealed.
    async fn mirrored(&self, volume: VolumeId) -> Result<u64, ControlError> {
        self.check_no_disks_awaited(volume)?;
        let known = self.known.get().ok_or(ControlError::Stopped)?;
        let length = known.mirrored(volume).await.map_err(|reason| ControlError::Adoption { volume, reason })?;
        tracing::error!(
            %volume,
            length,
            "no complete replica of a volume is left; sealing it at the length of its longest mirror"
        );
        Ok(length.max(VOLUME_HEADER_SIZE))
    }

    /// Brings this node's replica of a sealed volume to its final length. Unacknowledged bytes that only lost nodes or
    /// disks had are given up.
    pub(crate) async fn complete(&self, volume: VolumeId) -> Result<(), ControlError> {
        let Err(error) = self.replicas.copy_here(volume).await else { return Ok(()) };
        let registry = self.proposing.registry();
        let holders = registry.volume(volume).into_iter().flat_map(VolumeRecord::replicas);
        let lost: Vec<NodeId> = holders.filter(|node| registry.lost_nodes.contains(node)).collect();
        let took_appends = self.files.state(volume).is_some_and(|file| file.fenced);
        if let Some(known) = self.known.get().filter(|_| took_appends && !Planted::LostTailAwaited.is_enabled()) {
            let mirrored = known.mirrored(volume).await.map_err(|reason| ControlError::Adoption { volume, reason })?;
            if self.replicas.give_up_rest(volume, &lost, mirrored).await.map_err(replica_error)? {
                return Ok(());
            }
        }
        Err(replica_error(error))
    }

    /// The volumes of other datacenters that have a file on this node.
    pub(crate) fn mirror_files(&self) -> Vec<VolumeId> {
        let sealed = self.files.sealed_lengths().into_iter().map(|(volume, ..)| volume);
        let all = self.files.growing_lengths().into_keys().chain(sealed);
        all.filter(|volume| volume.datacenter() != self.placement.datacenter()).collect()
    }

    /// The files on this node that belong to volumes of this datacenter. Mirrors are excluded.
    pub(crate) fn own_files(&self) -> Vec<VolumeStatus> {
        let own = |volume: VolumeId| volume.datacenter() == self.placement.datacenter();
        self.files.states().into_iter().filter(|status| !status.mirror && own(status.header.volume)).collect()
    }

    /// Fails if the registry does not account for one of `files`. Such a file means that the registry was lost or
    /// restored from an older copy, and would issue ids and offsets again (ids-issued-once, rollback-detected).
    ///
    /// Call this before anything is created. `files` must have been listed before this node added itself to the
    /// registry. A later listing could cause a false alarm: another node may seal a volume at any time, and the new
    /// epoch may reach the local file before it reaches this node's copy of the registry.
    pub(crate) fn check_files(&self, files: &[VolumeStatus]) -> Result<(), ControlError> {
        let registry = self.proposing.registry();
        for status in files {
            let volume = status.header.volume;
            let reason = match registry.record(volume, self.proposing.node()) {
                None => "it was never registered",
                Some(record) if record.epoch < status.header.epoch => "its epoch is above the registered one",
                Some(record) if record.state == VolumeState::Creating && status.needles > 0 => "it has needles already",
                Some(_) => continue,
            };
            return Err(ControlError::RegistryWentBack { volume, reason });
        }
        Ok(())
    }
}
