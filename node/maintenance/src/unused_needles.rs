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
//! No index leads from a needle to its row, so a search reads the object rows of all partitions. A search covers only
//! volumes that may contain needles of failed writes (`Replicas::with_unknown_writes`). If no write fails, there is
//! only one search after each start of the node.
//!
//! Invariants: the horizon and the references of a partition are read from the same view. Only the datacenter that owns
//! a volume decides which needles are unused, and all copies of the volume apply these deletes (`delete_sets`). A
//! datacenter whose disks were lost, or restored from an older copy, keeps the unreferenced needles from before that
//! event. It may have lost rows that other datacenters still have (rollback-detected).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_blobs::{BLOB_START_SIZE, blob_expiry};
use meridian_env::Backoff;
use meridian_index::{HORIZON_STEP, horizon_before, queries, query};
use meridian_replicas::Replicas;
use meridian_replication::{Local, in_words};
use meridian_types::{Incarnation, NeedleKey, Timestamp, VolumeId};
use meridian_volume::{NeedleLists, UnknownNeedle, UnknownNeedles};
use meridian_workers::{Next, WorkError, Worker};
use tokio::time::Instant;

use crate::reclaim::ReclaimFigures;

/// The number of searches per `write_max`, the longest allowed duration of a write. The interval between searches is
/// clamped to the limits below.
const SEARCHES_IN_WRITE: u32 = 4;
const SEARCH_INTERVAL_MIN: Duration = Duration::from_secs(1);
const SEARCH_INTERVAL_MAX: Duration = Duration::from_secs(6 * 3600);
/// The lower bound of `write_max`. It is far above the offsets between clocks.
const WRITE_MIN: Duration = Duration::from_secs(5);
/// One scan of all rows serves several volumes. This is the limit on the total number of needles in those volumes. Each
/// needle takes eight bytes of memory.
const NEEDLES_IN_PASS_MAX: u64 = 8 << 20;
/// After each step, the search sleeps for the duration of the step multiplied by this factor, because clients need the
/// disk too.
const REST_FACTOR: u32 = 4;
/// How long a blob is kept after it has expired. The delay allows for nodes whose clocks are behind.
const EXPIRED_MS_MIN: u64 = 10_000;

/// How far a volume was searched.
#[derive(Debug, Clone, Copy)]
struct Searched {
    /// Every needle before this offset is referenced by a row, is a blob, or is deleted.
    through: u64,
    /// The earliest expiry time of the blobs before the offset `through`.
    expires_unix_ms: u64,
}

/// The needles that may be deleted if no row refers to them.
#[derive(Debug, Clone, Copy)]
struct Searchable {
    /// The lowest horizon of all partitions. A row may still come to refer to a newer needle.
    horizon: Timestamp,
    /// Needles with lower keys were written before this datacenter lost rows.
    first_key: NeedleKey,
}

/// For each searched volume, the needles that rows refer to.
type Used = BTreeMap<VolumeId, Vec<NeedleKey>>;

pub(crate) struct UnusedNeedles {
    local: Arc<Local>,
    needles: NeedleLists,
    figures: Arc<ReclaimFigures>,
    replicas: Replicas,
    write_max: Duration,
    searched: BTreeMap<VolumeId, Searched>,
    /// For each volume that may have unused needles, the offset up to which it must be searched.
    unsearched: BTreeMap<VolumeId, u64>,
    /// The volumes for which the last round found writes with an unknown outcome. The next round records their length
    /// in `unsearched` again, because such a write may have appended its bytes between the two rounds.
    noted_before: Vec<VolumeId>,
    /// When the last scan of the rows began. The next scan is delayed until the needles written before this time are
    /// below the horizon.
    rows_read_at: Instant,
}

impl Worker for UnusedNeedles {
    fn name(&self) -> String {
        "unused needles".to_owned()
    }

    fn first_pause(&self) -> Option<Duration> {
        Some(self.interval())
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        if self.local.control.is_led() {
            self.raise_horizons().await;
            self.run().await?;
        }
        Ok(Next::After(self.interval()))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(self.interval(), self.interval())
    }
}

impl UnusedNeedles {
    pub fn new(local: &Arc<Local>, replicas: Replicas, needles: NeedleLists, figures: Arc<ReclaimFigures>) -> Self {
        Self {
            local: Arc::clone(local),
            needles,
            figures,
            replicas,
            write_max: local.config.limits.write_max.max(WRITE_MIN),
            searched: BTreeMap::new(),
            unsearched: BTreeMap::new(),
            noted_before: Vec::new(),
            rows_read_at: Instant::now(),
        }
    }

    fn interval(&self) -> Duration {
        (self.write_max / SEARCHES_IN_WRITE).clamp(SEARCH_INTERVAL_MIN, SEARCH_INTERVAL_MAX)
    }

    /// Raises the horizons in the partitions that this node leads.
    async fn raise_horizons(&self) {
        let meta = &self.local.meta;
        for partition in meta.partitions().filter(|partition| !partition.is_catalog() && meta.serving(*partition)) {
            let raised = async {
                let view = meta.local_view(partition).map_err(in_words)?;
                // Use the partition's committed closed timestamp, not the local clock. A clock that is far ahead would
                // raise the horizon so high that the partition refused all writes.
                let closed = queries::state(&view).map_err(in_words)?.closed;
                let write_max_ms = u64::try_from(self.write_max.as_millis()).unwrap_or(u64::MAX);
                let oldest = Timestamp::from_unix_ms(closed.unix_ms().saturating_sub(write_max_ms));
                let (to, now) = (horizon_before(oldest), queries::horizon(&view).map_err(in_words)?);
                drop(view);
                if to > now { meta.raise_horizon(partition, to).await.map_err(in_words) } else { Ok(()) }
            };
            if let Err(reason) = raised.await {
                tracing::debug!(%partition, reason, "can't raise the horizon; will retry");
            }
        }
    }

    async fn run(&mut self) -> Result<(), String> {
        let mut due = self.due();
        if due.is_empty() || self.rows_read_at.elapsed() < self.write_max + HORIZON_STEP {
            return Ok(());
        }
        let began = Instant::now();
        while !due.is_empty() {
            let mut needles = 0;
            let in_pass = due.iter().take_while(|(_, count)| {
                needles += count;
                needles <= NEEDLES_IN_PASS_MAX
            });
            let count = in_pass.count().max(1);
            let volumes: Vec<VolumeId> = due.drain(..count).map(|(volume, _)| volume).collect();
            let (searchable, mut used) = self.used(&volumes).await?;
            for volume in volumes {
                let known = used.remove(&volume).unwrap_or_default();
                if let Err(reason) = self.search(volume, searchable, known).await {
                    tracing::debug!(%volume, reason, "can't search a volume for unused needles; will retry");
                }
            }
        }
        self.rows_read_at = began;
        Ok(())
    }

    /// The volumes whose primary is on this node and that may have unused needles, with the number of their live
    /// needles.
    fn due(&mut self) -> Vec<(VolumeId, u64)> {
        let volumes = self.local.control.volumes();
        let exists = |volume: &VolumeId| volumes.binary_search_by_key(volume, |record| record.id).is_ok();
        self.searched.retain(|volume, _| exists(volume));
        self.unsearched.retain(|volume, _| exists(volume));
        let own = volumes.iter().filter(|record| record.primary == self.local.node());
        // Volumes of expiring blobs are dropped as a whole.
        let own = own.filter(|record| self.local.control.volume_expiry(record.id).is_none());
        let led: Vec<VolumeId> =
            own.map(|record| record.id).filter(|id| self.local.volumes.state(*id).is_some()).collect();
        let noted = self.replicas.with_unknown_writes(&led);
        let before = std::mem::replace(&mut self.noted_before, noted.clone());
        for volume in noted.into_iter().chain(before).filter(exists) {
            // Include bytes that are durable but not committed. Bytes written before a restart may be committed later.
            let written = self.local.volumes.state(volume).map_or(0, |state| state.durable.max(state.committed));
            self.unsearched.insert(volume, written);
        }
        let now_unix_ms = self.local.clock.confirmed().unix_ms();
        let states = led.into_iter().filter_map(|volume| self.local.volumes.state(volume));
        let due = states.filter(|state| {
            let searched = self.searched.get(&state.header.volume);
            let end = self.unsearched.get(&state.header.volume).map_or(0, |end| state.committed.min(*end));
            let has_more = searched.map_or(0, |searched| searched.through) < end
                || searched.is_some_and(|searched| searched.expires_unix_ms <= now_unix_ms);
            has_more && state.needles > 0 && state.failed.is_none() && !state.mirror
        });
        due.map(|state| (state.header.volume, state.needles)).collect()
    }

    /// Returns the bounds of the search, and the referenced needles in `volumes`.
    async fn used(&self, volumes: &[VolumeId]) -> Result<(Searchable, Used), String> {
        let meta = &self.local.meta;
        let (mut horizon, mut greatest, mut closed) = (Timestamp::MAX, Timestamp::ZERO, Timestamp::MAX);
        let mut incarnation = Incarnation(0);
        let mut used: Used = volumes.iter().map(|volume| (*volume, Vec::new())).collect();
        for partition in meta.partitions().filter(|partition| !partition.is_catalog()) {
            // A stale state is safe: its horizon is equally old.
            let firsts = volumes.iter().map(|volume| (*volume, NeedleKey(0))).collect();
            let found = meta.query_applied(partition, query::UsedIn { firsts }).await.map_err(in_words)?;
            if found.horizon == Timestamp::ZERO {
                return Err(format!("partition {partition} has no horizon yet"));
            }
            if found.is_incomplete {
                return Err(format!("partition {partition} is being copied: rows that refer to needles are missing"));
            }
            (horizon, greatest) = (horizon.min(found.horizon), greatest.max(found.horizon));
            (closed, incarnation) = (closed.min(found.closed), incarnation.max(found.incarnation));
            for (volume, keys) in found.needles {
                used.entry(volume).or_default().extend(keys);
            }
        }
        // The views are taken at different times, so an object that was renamed during the scan may be missing from the
        // view of its new partition. The old partition keeps a `MovedRow` that lists the object's needles, but only
        // until the horizon passes the time of the rename (one-owner-after-a-move). Such a rename is later than
        // `closed`, the closed timestamp of the oldest view. If any horizon is also later than `closed`, the `MovedRow`
        // may already be gone. The scan may then have missed needles that are in use, so abort.
        if greatest > closed {
            return Err("the scan of the rows took longer than the time limit of a write".to_owned());
        }
        for keys in used.values_mut() {
            keys.sort_unstable();
        }
        let first_key = self.local.control.repairs().first_key_since(incarnation);
        let first_key = first_key.ok_or("the registry does not record the last loss of rows yet")?;
        Ok((Searchable { horizon, first_key }, used))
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

    async fn search(&mut self, volume: VolumeId, searchable: Searchable, known: Vec<NeedleKey>) -> Result<(), String> {
        let Searchable { horizon, first_key } = searchable;
        let now_unix_ms = self.local.clock.confirmed().unix_ms();
        let before = self.searched.get(&volume).filter(|searched| searched.expires_unix_ms > now_unix_ms);
        let mut searched = before.copied().unwrap_or(Searched { through: 0, expires_unix_ms: u64::MAX });
        let unknown = self.needles.unknown_needles(volume, searched.through, known, BLOB_START_SIZE).await;
        let mut unknown = unknown.map_err(in_words)?;
        searched.through = unknown.end();
        let (mut count, mut bytes) = (0, 0);
        loop {
            let began = Instant::now();
            let Some(needles) = self.next_needles(volume, &mut unknown).await? else { break };
            let young = needles.iter().position(|needle| needle.stamp > horizon);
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
                // Stamps rise with the offsets, so all later needles are above the horizon too.
                searched.through = needles[young].offset;
                break;
            }
            tokio::time::sleep(began.elapsed() * REST_FACTOR).await;
        }
        if count > 0 {
            self.figures.deleted_unused(bytes);
            tracing::info!(%volume, needles = count, bytes, "deleted the needles of failed writes and expired blobs");
        }
        if self.unsearched.get(&volume).is_some_and(|end| searched.through >= *end) {
            self.unsearched.remove(&volume);
        }
        self.searched.insert(volume, searched);
        Ok(())
    }
}
