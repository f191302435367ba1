//! Finds and deletes the needles of failed writes. If the client or a node fails before an object is committed, the
//! object's needles may already be durable in a volume of this datacenter. No row will ever refer to these needles.
//! This module also deletes expired blobs, the unnamed files of the REST interface.
//!
//! The leader of each partition periodically raises the partition's *horizon*, a timestamp. The partition refuses new
//! references to needles that are stamped at or below its horizon. Each node then searches the volumes of which it is
//! the primary. If an unreferenced needle is older than the horizons of all partitions, no row can refer to it any more
//! (horizon-before-sweep). No row refers to a blob either, but a blob is not a failed write. The search recognises a
//! blob by the header at the start of its needle.
//!
//! No index leads from a needle to its row, so a *pass* reads the object rows of all partitions. It is made only for
//! *doubts*: the ends of volumes in which a node does not know the outcome of every write. The leader of the control
//! group makes one pass for all nodes. Marks on disk keep the rest out of doubt, so a clean restart causes none.
//!
//! Invariants: only the datacenter that owns a volume decides which needles are unused, and all copies of the volume
//! apply these deletes (`delete_sets`). A datacenter whose disks were lost, or restored from an older copy, keeps the
//! unreferenced needles from before that event. It may have lost rows that other datacenters still have
//! (rollback-detected).

mod marks;
mod pass;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use meridian_blobs::{BLOB_START_SIZE, blob_expiry};
use meridian_env::disk::{read_file, replace_file};
use meridian_env::{Backoff, local_disk, spawn_blocking};
use meridian_replicas::{Replicas, WriteFence};
use meridian_replication::{Local, Replication, in_words};
use meridian_types::{Incarnation, NeedleKey, Timestamp, VolumeId};
use meridian_volume::{NeedleLists, ReplicaRole, UnknownNeedle, UnknownNeedles, VolumeStatus};
use meridian_wire::replication::{Doubt, SweepReply, SweepRequest, UsedNeedles};
use meridian_workers::{Next, WorkError, Worker, Workers};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use self::marks::{Mark, Marks};
use self::pass::Passes;
use crate::reclaim::ReclaimFigures;

/// The number of searches per `write_max`, the longest allowed duration of a write. The interval between searches is
/// clamped to the limits below.
const SEARCHES_IN_WRITE: u32 = 4;
const SEARCH_INTERVAL_MIN: Duration = Duration::from_secs(1);
const SEARCH_INTERVAL_MAX: Duration = Duration::from_secs(6 * 3600);
/// How often a node advances and stores its marks. After a crash, the writes of three such steps are in doubt.
const MARK_INTERVAL: Duration = Duration::from_secs(60);
/// The lower bound of `write_max`. It is far above the offsets between clocks.
const WRITE_MIN: Duration = Duration::from_secs(5);
/// One scan of all rows serves several volumes. This is the limit on the needles in doubt in those volumes, and on the
/// results that wait at a node. Each needle takes eight bytes of memory.
const NEEDLES_IN_PASS_MAX: u64 = 8 << 20;
/// The most volumes that a node names for one pass.
const DOUBTS_MAX: usize = 16_384;
/// After each step, the search sleeps for the duration of the step multiplied by this factor, because clients need the
/// disk too.
const REST_FACTOR: u32 = 4;
/// How long a blob is kept after it has expired. The delay allows for nodes whose clocks are behind.
const EXPIRED_MS_MIN: u64 = 10_000;

/// The part of the search on one node.
pub struct UnusedNeedles {
    local: Arc<Local>,
    needles: NeedleLists,
    figures: Arc<ReclaimFigures>,
    replicas: Replicas,
    write_max: Duration,
    file: PathBuf,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    marks: Marks,
    /// What the file has; `None` until it was read.
    stored: Option<Vec<u8>>,
    /// The volumes for which the last round found writes with an unknown outcome. The next round doubts them again,
    /// because such a write may have appended its bytes between the two rounds.
    noted_before: Vec<VolumeId>,
    /// The lengths of the volumes at the last fence, and at the one before. A write may pass its chunks on to a new
    /// `OpenWrite`, so a length counts only when the next fence is passed too.
    fenced: Option<(WriteFence, Lengths)>,
    fenced_before: Lengths,
    /// What the next pass is asked for, with the offset and the length for which it was listed.
    doubts: BTreeMap<VolumeId, (Doubt, (u64, u64))>,
    results: BTreeMap<VolumeId, UsedNeedles>,
}

type Lengths = Vec<(VolumeId, u64)>;

/// Includes bytes that are durable but not committed. Bytes written before a restart may be committed later.
fn written(state: &VolumeStatus) -> u64 {
    state.durable.max(state.committed)
}

struct Searches(Arc<UnusedNeedles>);

impl Worker for Searches {
    fn name(&self) -> String {
        "unused needles".to_owned()
    }

    fn first_pause(&self) -> Option<Duration> {
        Some(self.0.interval().min(MARK_INTERVAL))
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let search = &self.0;
        if search.local.control.is_led() {
            search.restore().await;
            search.use_results().await;
            search.note_writes();
            search.list_doubts().await;
            search.store().await?;
        }
        Ok(Next::After(search.interval().min(MARK_INTERVAL)))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(self.0.interval().min(MARK_INTERVAL), MARK_INTERVAL)
    }
}

impl UnusedNeedles {
    /// Call it before clients write. `file` has the marks.
    pub(crate) fn start(
        Replication { local, peers, .. }: &Replication,
        (replicas, needles): (Replicas, NeedleLists),
        figures: Arc<ReclaimFigures>,
        file: PathBuf,
        workers: &Workers,
    ) -> Arc<Self> {
        let is_primary = |id| matches!(local.volumes.role(id), Some(ReplicaRole::Sole | ReplicaRole::Primary));
        let files = local.volumes.states().into_iter().filter(|state| !state.mirror).map(|state| state.header.volume);
        let (led, mut state): (Vec<_>, _) = (files.filter(|id| is_primary(*id)).collect(), State::default());
        // From now on, the writes to these volumes are followed. Their earlier bytes are in doubt, up to the marks.
        replicas.with_unknown_writes(&led);
        for file in led.iter().filter_map(|volume| local.volumes.state(*volume)) {
            state.marks.doubt(file.header.volume, written(&file));
        }
        let (local, write_max) = (Arc::clone(local), local.config.limits.write_max.max(WRITE_MIN));
        let search = Arc::new(Self { local, needles, figures, replicas, write_max, file, state: Mutex::new(state) });
        workers.spawn(Searches(Arc::clone(&search)));
        workers.spawn(Passes::new(&search, peers));
        search
    }

    /// Stores the marks of a clean stop. Call it when the workers and the requests have ended.
    pub async fn stop(&self) {
        self.restore().await;
        // Three rounds without an open write bring the marks to the ends of the volumes.
        (0..3).for_each(|_| self.note_writes());
        if let Err(reason) = self.store().await {
            tracing::warn!(reason, "the next start will search for failed writes");
        }
    }

    /// Returns this node's doubts, or takes the result of a pass.
    #[allow(clippy::result_large_err)] // tonic's own error type
    pub(crate) fn respond(&self, request: SweepRequest) -> Result<SweepReply, Status> {
        let mut state = self.state.lock();
        let Some(used) = request.used else {
            let open = state.doubts.iter().filter(|(volume, _)| !state.results.contains_key(volume));
            return Ok(SweepReply { doubts: open.map(|(_, (doubt, _))| *doubt).take(DOUBTS_MAX).collect() });
        };
        let volume = VolumeId::from_raw(used.volume).ok().filter(|volume| state.doubts.contains_key(volume));
        if state.results.values().map(|it| it.key_steps.len() as u64).sum::<u64>() > NEEDLES_IN_PASS_MAX {
            return Err(Status::resource_exhausted("earlier results are still being used"));
        }
        state.results.extend(volume.map(|volume| (volume, used)));
        Ok(SweepReply::default())
    }

    fn interval(&self) -> Duration {
        (self.write_max / SEARCHES_IN_WRITE).clamp(SEARCH_INTERVAL_MIN, SEARCH_INTERVAL_MAX)
    }

    async fn restore(&self) {
        if self.state.lock().stored.is_some() {
            return;
        }
        let file = self.file.clone();
        let bytes = spawn_blocking(move || read_file(&*local_disk(), &file)).await.ok().and_then(Result::ok);
        let mut state = self.state.lock();
        if let Some(Err(error)) = bytes.map(|bytes| state.marks.restore(&bytes)) {
            tracing::warn!(%error, "the marks of the search for failed writes are lost; all volumes are searched");
        }
        state.stored = Some(state.marks.encode());
    }

    async fn store(&self) -> Result<(), String> {
        let (file, bytes) = (self.file.clone(), self.state.lock().marks.encode());
        if self.state.lock().stored.as_ref() != Some(&bytes) {
            let written = spawn_blocking(move || replace_file(&*local_disk(), &file, &bytes).map(|()| bytes)).await;
            // A full disk has its own check, and without the marks nothing is lost.
            match written.map_err(in_words)? {
                Ok(bytes) => self.state.lock().stored = Some(bytes),
                Err(error) => tracing::warn!(%error, "can't store the marks of the search for failed writes"),
            }
        }
        Ok(())
    }

    /// The files of the volumes whose primary is on this node. Volumes of expiring blobs are dropped as a whole.
    fn led(&self) -> Vec<VolumeStatus> {
        let control = &self.local.control;
        let own =
            control.volumes().iter().filter(|it| it.primary == self.local.node()).map(|it| it.id).collect::<Vec<_>>();
        let own = own.into_iter().filter(|volume| control.volume_expiry(*volume).is_none());
        own.filter_map(|volume| self.local.volumes.state(volume)).filter(|file| !file.mirror).collect()
    }

    /// Doubts the volumes with unknown writes, and advances the marks of the others.
    fn note_writes(&self) {
        let mut state = self.state.lock();
        // A write records that it is unknown before it passes a fence, so the fence is looked at first.
        let is_passed = state.fenced.as_ref().is_none_or(|(fence, _)| fence.is_passed());
        let led = self.led();
        let noted = self.replicas.with_unknown_writes(&led.iter().map(|file| file.header.volume).collect::<Vec<_>>());
        let before = std::mem::replace(&mut state.noted_before, noted.clone());
        for file in noted.into_iter().chain(before).filter_map(|volume| self.local.volumes.state(volume)) {
            state.marks.doubt(file.header.volume, written(&file));
        }
        if is_passed {
            let lengths = led.iter().map(|file| (file.header.volume, file.committed)).collect();
            let last = state.fenced.replace((self.replicas.fence_writes(), lengths));
            let mut ended = std::mem::replace(&mut state.fenced_before, last.map(|it| it.1).unwrap_or_default());
            ended.retain(|(volume, _)| led.binary_search_by_key(volume, |file| file.header.volume).is_ok());
            state.marks.advance(&ended);
        }
        state.marks.retain(|volume| self.local.volumes.state(volume).is_some());
    }

    /// Finds the needles that the next pass must look for.
    async fn list_doubts(&self) {
        let (led, now_unix_ms) = (self.led(), self.local.clock.confirmed().unix_ms());
        let (due, mut doubts) = (self.state.lock().marks.due(now_unix_ms), BTreeMap::new());
        for file in led.iter().filter(|file| file.failed.is_none() && due.binary_search(&file.header.volume).is_ok()) {
            let volume = file.header.volume;
            let (mark, known) = (self.mark(volume), self.state.lock().doubts.get(&volume).copied());
            // Listing reads the volume's index, so a growing volume is listed again only when its doubt has doubled.
            let is_current =
                |(from, end): (u64, u64)| from == mark.through && file.committed.saturating_sub(end) < end - from;
            if let Some(known) = known.filter(|(_, listed)| is_current(*listed)) {
                doubts.insert(volume, known);
                continue;
            }
            if mark.through >= file.committed {
                continue;
            }
            match self.needles.unknown_needles(volume, mark.through, Vec::new(), 0).await {
                Ok(left) => match left.extent() {
                    Some((first, needles_count)) => {
                        let doubt = Doubt { volume: volume.get(), first_key: first.0, needles_count };
                        doubts.insert(volume, (doubt, (mark.through, left.end())));
                    }
                    None => self.state.lock().marks.set(volume, Mark { through: left.end(), ..mark }),
                },
                Err(error) => tracing::debug!(%volume, %error, "can't list the needles of a volume; will retry"),
            }
        }
        self.state.lock().doubts = doubts;
    }

    fn mark(&self, volume: VolumeId) -> Mark {
        self.state.lock().marks.of(volume)
    }

    async fn use_results(&self) {
        loop {
            let Some((volume, used)) = self.state.lock().results.pop_first() else { return };
            self.state.lock().doubts.remove(&volume);
            if let Err(reason) = self.search(volume, used).await {
                tracing::debug!(%volume, reason, "can't search a volume for unused needles; will retry");
            }
        }
    }

    /// Like `UnknownNeedles::step`, but also for a volume whose bytes are in segments.
    async fn next_needles(
        &self,
        volume: VolumeId,
        unknown: &mut UnknownNeedles,
    ) -> Result<Option<Vec<UnknownNeedle>>, String> {
        let Some(locations) = unknown.step_in_stub() else { return unknown.step().await.map_err(in_words) };
        let (is_end, mut needles) = (locations.is_empty(), Vec::new());
        for (key, range) in locations {
            let found =
                self.replicas.layouts().read_head(volume, key, BLOB_START_SIZE as u32).await.map_err(in_words)?;
            let (offset, end_offset) = (range.start, range.end);
            needles.extend(found.map(|(head, first)| UnknownNeedle {
                key,
                stamp: head.stamp,
                offset,
                end_offset,
                first: first.into(),
            }));
        }
        Ok((!is_end).then_some(needles))
    }

    async fn search(&self, volume: VolumeId, used: UsedNeedles) -> Result<(), String> {
        if self.local.control.volume(volume).is_none_or(|record| record.primary != self.local.node()) {
            return Ok(());
        }
        // Needles with lower keys were written before this datacenter lost rows.
        let first_key = self.local.control.repairs().first_key_since(Incarnation(used.incarnation));
        let first_key = first_key.ok_or("the registry does not record the last loss of rows yet")?;
        let (horizon, first_read) = (Timestamp::from_raw(used.horizon), NeedleKey(used.first_key));
        let known = used.key_steps.into_iter().scan(first_read.0, |key, step| {
            *key = key.saturating_add(step);
            Some(NeedleKey(*key))
        });
        let (now_unix_ms, mut searched) = (self.local.clock.confirmed().unix_ms(), self.mark(volume));
        let unknown = self.needles.unknown_needles(volume, searched.through, known.collect(), BLOB_START_SIZE).await;
        let mut unknown = unknown.map_err(in_words)?;
        searched.through = unknown.end();
        let (mut count, mut bytes) = (0, 0);
        loop {
            let began = Instant::now();
            let Some(needles) = self.next_needles(volume, &mut unknown).await? else { break };
            // The pass has not looked for lower keys. Such a needle was appended after the doubt was listed.
            let young = needles.iter().position(|needle| needle.stamp > horizon || needle.key < first_read);
            let mut unused: Vec<&UnknownNeedle> = Vec::new();
            for needle in &needles[..young.unwrap_or(needles.len())] {
                match blob_expiry(&needle.first) {
                    Some(0) => {}
                    Some(expires) if expires.saturating_add(EXPIRED_MS_MIN) > now_unix_ms => {
                        let expires = expires.saturating_add(EXPIRED_MS_MIN);
                        searched.expires_unix_ms = searched.expires_unix_ms.min(expires);
                    }
                    None if needle.key < first_key => {}
                    Some(_) | None => unused.push(needle),
                }
            }
            if let Some(end_offset) = unused.iter().map(|needle| needle.end_offset).max() {
                let keys = unused.iter().map(|needle| needle.key).collect();
                self.replicas.delete_all(volume, keys, end_offset).await.map_err(in_words)?;
                count += unused.len();
                bytes += unused.iter().map(|needle| needle.end_offset - needle.offset).sum::<u64>();
            }
            if let Some(young) = young {
                searched.through = needles[young].offset;
                break;
            }
            tokio::time::sleep(began.elapsed() * REST_FACTOR).await;
        }
        if count > 0 {
            self.figures.deleted_unused(bytes);
            tracing::info!(%volume, needles = count, bytes, "deleted the needles of failed writes and expired blobs");
        }
        self.state.lock().marks.set(volume, searched);
        Ok(())
    }
}
