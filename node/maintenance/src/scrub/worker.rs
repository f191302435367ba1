//! Verifies the volumes on this node in the background, and repairs what is damaged. One round reads all volumes within
//! `timing.verify_days`.
//!
//! `VerifyRound` selects what is read next; `VolumeCheck` reads it. Damage is repaired at once. A replica is repaired
//! from other replicas or from mirrors. A mirror is repaired from the original volume or from other mirrors. If no copy
//! can repair the damage, the worker reports the damage and the affected object, and retries the repair later.
//!
//! Invariants: after each read, the worker sleeps for `REST_FACTOR` times the duration of the read, so that clients
//! have priority on a busy disk. The worker's position is stored, so that the round continues after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use meridian_admin_api::VerificationRun;
use meridian_env::disk::{read_file, replace_file};
use meridian_env::local_disk;
use meridian_replicas::Replicas;
use meridian_topology::{FileToVerify, VerifyRound, VerifyStep};
use meridian_types::{NeedleKey, RecordError, RecordKind, VolumeId, decode_record, encode_record};
use meridian_volume::{DamagedRange, VOLUME_HEADER_SIZE, VolumeCheck, VolumeError};
use meridian_workers::{Next, WorkError, Worker};
use tokio::time::Instant;

use crate::layouts::check_remote;
use crate::needle_objects::fid_prefix;
use crate::scrub::Scrub;
use crate::scrub::discard::discard_damaged;
use crate::scrub::mirror_repair::repair_mirror;

/// The longest time that the worker sleeps between two checks for work. There is work if the round is due to read more
/// bytes, or if any read has found damage.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// Bytes that are read in one step.
const STEP_SIZE: u64 = 4 << 20;
/// The pause after a read, as a multiple of the read's duration. A verification that an operator requested has shorter
/// pauses.
const REST_FACTOR: u32 = 4;
const REST_FACTOR_REQUESTED: u32 = 1;
/// How often the position is stored. After a restart, the bytes after the stored position are read again.
const STORE_INTERVAL: Duration = Duration::from_secs(60);
/// The time until a repair is retried, if no copy could repair the damage.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of damaged ranges of a volume that are logged one by one.
const RANGES_LOGGED_MAX: usize = 100;
/// The most remote segments that a run lists, and the most needles of each whose objects are named.
const REMOTE_PROBLEMS_MAX: usize = 20;
const REMOTE_NEEDLES_MAX: usize = 20;

/// Settings of the worker.
#[derive(Debug, Clone)]
pub struct VerifyConfig {
    /// The file that stores the worker's position.
    pub file: PathBuf,
    /// All data is read again within this time.
    pub period: Duration,
}

/// The stored form of a round: its start time, its position (volume and offset), and the start and end times of the
/// previous round.
type StoredRound = (u64, Option<(u32, u64)>, Option<(u64, u64)>);

fn encode_round(round: &VerifyRound) -> Vec<u8> {
    let position = round.position.map(|(volume, offset)| (volume.get(), offset));
    let stored: StoredRound = (round.began_ms, position, round.last);
    encode_record(RecordKind::VerifyRound, &stored)
}

fn decode_round(bytes: &[u8]) -> Result<VerifyRound, RecordError> {
    let (began_ms, position, last): StoredRound = decode_record(RecordKind::VerifyRound, bytes)?;
    let position = position.and_then(|(volume, offset)| Some((VolumeId::from_raw(volume).ok()?, offset)));
    Ok(VerifyRound { began_ms, position, last })
}

pub(crate) struct ScrubWorker {
    scrub: Arc<Scrub>,
    replicas: Replicas,
    config: VerifyConfig,
    round: VerifyRound,
    /// `None` until the stored position has been read.
    stored_at: Option<Instant>,
    /// The check in progress. It is kept so that the next step does not verify the volume's header and metadata files
    /// again.
    check: Option<VolumeCheck>,
    /// For each damaged volume, the time of the next repair attempt, and the number of ranges that were last logged.
    retry_at: BTreeMap<VolumeId, (Instant, usize)>,
}

impl Worker for ScrubWorker {
    fn name(&self) -> String {
        "verification of volumes".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        if self.stored_at.is_none() {
            self.round = self.stored_round().await;
            self.store().await;
        }
        self.repair_all().await;
        while let Some(position) = self.requested() {
            self.run(position).await;
        }
        Ok(Next::After(if self.scrub.local.control.repairs().repair().paused {
            LOOK_INTERVAL
        } else {
            self.read_on().await
        }))
    }

    async fn wait_for_work(&mut self) {
        self.scrub.state.wake.notified().await;
    }
}

impl ScrubWorker {
    pub fn new(scrub: &Arc<Scrub>, replicas: Replicas, config: VerifyConfig) -> Self {
        let (scrub, round) = (Arc::clone(scrub), VerifyRound::new(scrub.local.clock.wall().unix_ms()));
        Self { scrub, replicas, config, round, stored_at: None, check: None, retry_at: BTreeMap::new() }
    }

    async fn stored_round(&self) -> VerifyRound {
        let now_ms = self.scrub.local.clock.wall().unix_ms();
        let file = self.config.file.clone();
        let stored = meridian_env::spawn_blocking(move || read_file(&*local_disk(), &file)).await;
        match stored.map(|bytes| bytes.map(|bytes| decode_round(&bytes))) {
            Ok(Ok(Ok(round))) if round.began_ms <= now_ms => round,
            Ok(Err(error)) if error.is_not_found() => VerifyRound::new(now_ms),
            unreadable => {
                tracing::warn!(?unreadable, "the verification position is unknown: starting a new round");
                VerifyRound::new(now_ms)
            }
        }
    }

    fn period_ms(&self) -> u64 {
        self.config.period.as_millis() as u64
    }

    fn now_ms(&self) -> u64 {
        self.scrub.local.clock.wall().unix_ms()
    }

    /// Does the next step of the round if it is due. Returns how long to wait.
    async fn read_on(&mut self) -> Duration {
        let files = self.scrub.files_to_verify();
        match self.round.next(&files, self.now_ms(), self.period_ms()) {
            VerifyStep::Wait { ms } => {
                self.show(&files);
                Duration::from_millis(ms).min(LOOK_INTERVAL)
            }
            VerifyStep::End => {
                self.round.end(self.now_ms());
                self.store().await;
                Duration::ZERO
            }
            VerifyStep::Read { volume, offset } => {
                if offset == 0 {
                    self.verify_remote(volume).await;
                }
                let began = Instant::now();
                let (offset, _) = self.verify_part(volume, offset).await;
                self.round.position = Some((volume, offset));
                if self.stored_at.is_none_or(|at| at.elapsed() >= STORE_INTERVAL) {
                    self.store().await;
                }
                self.show(&files);
                began.elapsed() * REST_FACTOR
            }
        }
    }

    fn show(&self, files: &[FileToVerify]) {
        let mut shared = self.scrub.state.shared.lock();
        shared.period_ms = self.period_ms();
        shared.round = self.round.progress(files);
        shared.verified_since_ms = Some(self.round.verified_since_ms(files));
    }

    async fn store(&mut self) {
        self.show(&self.scrub.files_to_verify());
        self.stored_at = Some(Instant::now());
        let (file, bytes) = (self.config.file.clone(), encode_round(&self.round));
        let stored = meridian_env::spawn_blocking(move || replace_file(&*local_disk(), &file, &bytes)).await;
        if let Ok(Err(error)) = stored {
            tracing::warn!(%error, "can't store the position of verification");
        }
    }

    /// Reads the next bytes of a volume. Returns the offset up to which the volume is verified, and the number of
    /// damaged ranges and files that were found. The offset is `u64::MAX` if nothing more is to be read in this volume.
    async fn verify_part(&mut self, volume: VolumeId, offset: u64) -> (u64, u64) {
        match self.try_verify_part(volume, offset).await {
            Ok(done) => done,
            Err(VolumeError::FileMissing(_)) => (self.rewrite_file(volume).await, 1),
            Err(VolumeError::NoSuchVolume(_) | VolumeError::ShuttingDown) => (u64::MAX, 0), // it was dropped meanwhile
            Err(error) => {
                tracing::error!(%volume, offset, %error, "a volume can't be verified");
                (u64::MAX, 0)
            }
        }
    }

    async fn try_verify_part(&mut self, volume: VolumeId, offset: u64) -> Result<(u64, u64), VolumeError> {
        // The segments of a volume follow its file (`FileChecks::committed_lengths`).
        let file = self.scrub.local.volumes.state(volume);
        let start = file.map_or(0, |file| if file.space.is_stub { VOLUME_HEADER_SIZE } else { file.committed });
        if offset >= start {
            return self.verify_segments(volume, start, offset).await;
        }
        let known = self.check.take().filter(|check| check.volume() == volume && offset > 0);
        let mut restored = known.as_ref().map_or(0, VolumeCheck::files_restored);
        let check = match known {
            Some(check) => check,
            None => self.scrub.checks.check(volume, offset).await?,
        };
        let (check, part) = check.step(STEP_SIZE).await?;
        restored = check.files_restored() - restored;
        let (reached, damaged, read_bytes) =
            part.map_or((start, 0, 0), |part| (part.offset, part.damaged, part.read_bytes));
        if part.is_some() {
            self.check = Some(check);
        }
        {
            let mut shared = self.scrub.state.shared.lock();
            shared.verified_bytes += read_bytes;
            shared.damaged += damaged + restored;
            shared.repaired += restored;
        }
        if damaged > 0 {
            tracing::error!(%volume, damaged, before = reached, "verification has found damaged bytes");
            self.repair(volume).await;
        }
        Ok((reached, damaged + restored))
    }

    /// Checks the remote segments of a volume, unless this node has a secondary replica. Describes each problem.
    async fn verify_remote(&self, volume: VolumeId) -> Vec<String> {
        let (control, layouts, mut problems) = (&self.scrub.local.control, self.replicas.layouts(), Vec::new());
        let is_first = |_: &_| control.volume(volume).is_none_or(|record| record.primary == control.node());
        let Some(record) = control.layouts(volume).filter(is_first) else { return problems };
        for (placed, coding, _) in record.tiered().collect::<Vec<_>>() {
            for index in 0..coding.segments.len() {
                match check_remote(control, layouts, placed, index as u8).await {
                    Ok(None) => {}
                    Ok(Some(damage)) => {
                        let objects = self.objects_in(volume, coding.keys_of(index)).await.join(", ");
                        problems.push(format!("volume {volume}: {damage}; among its objects: {objects}"));
                    }
                    Err(reason) => problems.push(format!("volume {volume} is not verified: {reason}")),
                }
            }
        }
        problems
    }

    /// The objects of the first live needles with these keys.
    async fn objects_in(&self, volume: VolumeId, keys: Range<NeedleKey>) -> Vec<String> {
        let live =
            self.replicas.volumes().stubs().list_needles(volume).await.map(|list| list.needles).unwrap_or_default();
        let needles: Vec<_> = live
            .iter()
            .filter(|it| keys.contains(&it.key))
            .take(REMOTE_NEEDLES_MAX)
            .map(|it| (volume, it.key))
            .collect();
        self.scrub.objects.find_objects(needles.iter().copied().collect()).await;
        let name = |needle| match self.scrub.objects.object_of(needle) {
            Some((bucket, key)) => format!("{bucket}/{key}"),
            None => fid_prefix(volume, needle.1),
        };
        needles.into_iter().map(name).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// A damaged segment is rebuilt by the worker `segments`.
    async fn verify_segments(&self, volume: VolumeId, start: u64, offset: u64) -> Result<(u64, u64), VolumeError> {
        let part = self.scrub.checks.check_segments(volume, offset - start, STEP_SIZE).await?;
        let (Some(part), mut shared) = (part, self.scrub.state.shared.lock()) else { return Ok((u64::MAX, 0)) };
        shared.verified_bytes += part.read_bytes;
        shared.damaged += part.damaged;
        Ok((start + part.offset, part.damaged))
    }

    /// Restores the deleted file of a volume. Returns the offset at which verification continues: 0 if the file was
    /// restored, or `u64::MAX` to skip the volume.
    async fn rewrite_file(&mut self, volume: VolumeId) -> u64 {
        self.check = None;
        let restored = self.scrub.checks.rewrite_file(volume).await;
        let is_new = {
            let mut shared = self.scrub.state.shared.lock();
            let is_new = match &restored {
                Ok(_) | Err(VolumeError::NoSuchVolume(_)) => !shared.deleted_files.remove(&volume),
                Err(_) => shared.deleted_files.insert(volume),
            };
            shared.damaged += u64::from(is_new);
            shared.repaired += u64::from(matches!(restored, Ok(true)));
            is_new
        };
        match restored {
            Ok(true) => return 0,
            Ok(false) => {}
            Err(VolumeError::Unsealed(_)) if is_new => {
                tracing::error!(%volume, "the file of an open volume was deleted: the volume is sealed");
                self.scrub.local.control.report_failed(volume).await;
            }
            Err(VolumeError::Unsealed(_) | VolumeError::NoSuchVolume(_)) => {}
            Err(error) => tracing::error!(%volume, %error, "the deleted file of a volume is not restored yet"),
        }
        u64::MAX
    }

    /// Repairs the damage that was found by reads, at startup, or by an earlier verification.
    async fn repair_all(&mut self) {
        let deleted = self.scrub.state.shared.lock().deleted_files.clone();
        for volume in deleted {
            self.rewrite_file(volume).await;
        }
        let damaged = self.scrub.checks.damaged_volumes();
        self.retry_at.retain(|volume, _| damaged.contains(volume));
        let now = Instant::now();
        for volume in damaged {
            if self.retry_at.get(&volume).is_none_or(|(at, _)| *at <= now) {
                self.repair(volume).await;
            }
        }
    }

    async fn repair(&mut self, volume: VolumeId) {
        let volumes = self.scrub.local.volumes.clone();
        let damaged = || volumes.state(volume).map_or_else(Vec::new, |state| state.damaged);
        let before = damaged();
        match volumes.state(volume).is_some_and(|state| state.mirror) {
            true => repair_mirror(&self.scrub, volume).await,
            false => drop(self.replicas.repair(volume).await),
        }
        let left = damaged();
        self.scrub.state.shared.lock().repaired += before.len().saturating_sub(left.len()) as u64;
        let repaired: Vec<DamagedRange> = before.iter().filter(|range| !left.contains(range)).copied().collect();
        if let Some(status) = volumes.state(volume).filter(|_| !repaired.is_empty()) {
            let needles = repaired.iter().filter_map(|range| Some((volume, range.key?)));
            self.scrub.objects.find_objects(needles.collect()).await;
            self.scrub.state.shared.lock().list_repaired(&self.scrub.objects, &status, &repaired);
        }
        if left.is_empty() {
            self.retry_at.remove(&volume);
            if before.iter().any(|range| range.key.is_none())
                && let Err(error) = self.scrub.checks.rebuild_index(volume).await
            {
                tracing::warn!(%volume, %error, "the index journal still lists repaired damage");
            }
            return;
        }
        let reported = self.retry_at.insert(volume, (Instant::now() + RETRY_INTERVAL, left.len()));
        if reported.is_none_or(|(_, count)| count != left.len()) {
            self.report(volume, &left).await;
        }
    }

    /// Logs the damaged ranges that could not be repaired from any copy, and the affected objects. Also stores the list
    /// of these ranges on disk.
    async fn report(&self, volume: VolumeId, damaged: &[DamagedRange]) {
        if let Err(error) = self.scrub.checks.record_damage(volume).await {
            tracing::warn!(%volume, %error, "a restart will not know of the damage in this volume");
        }
        self.scrub.objects.find_objects(damaged.iter().filter_map(|range| Some((volume, range.key?))).collect()).await;
        for range in damaged.iter().take(RANGES_LOGGED_MAX) {
            let needle = range.key.map(|needle| fid_prefix(volume, needle));
            let object = range.key.and_then(|needle| self.scrub.objects.object_of((volume, needle)));
            tracing::error!(%volume, offset = range.offset, ?needle, ?object, "no copy can repair damaged bytes");
        }
    }

    /// Returns the next requested verification, if there is one. `Some(None)` is a request to verify all volumes.
    fn requested(&self) -> Option<Option<u32>> {
        let shared = self.scrub.state.shared.lock();
        shared.runs.iter().find(|(_, run)| !run.ended).map(|(_, run)| run.volume)
    }

    /// Runs a requested verification immediately. `wanted` is the volume to verify, or `None` for all volumes.
    async fn run(&mut self, wanted: Option<u32>) {
        let began_ms = self.now_ms();
        let mut files = self.scrub.files_to_verify();
        files.retain(|file| wanted.is_none_or(|volume| file.volume.get() == volume));
        let repaired = self.scrub.state.shared.lock().repaired;
        let bytes_total = files.iter().map(|file| file.length).sum();
        self.update(wanted, |run| run.bytes_total = bytes_total);
        tracing::info!(files = files.len(), bytes = bytes_total, "a verification was requested");
        let known = files.iter().filter_map(|file| self.scrub.local.volumes.state(file.volume));
        let (mut done, mut damaged) = (0, known.map(|state| state.damaged.len() as u64).sum());
        self.retry_at.clear();
        self.repair_all().await;
        for file in files {
            let problems = self.verify_remote(file.volume).await;
            self.update(wanted, |run| {
                run.remote_problems.extend(problems);
                run.remote_problems.truncate(REMOTE_PROBLEMS_MAX);
            });
            let mut offset = 0;
            while offset < file.length {
                let began = Instant::now();
                let (reached, found) = self.verify_part(file.volume, offset).await;
                offset = reached;
                damaged += found;
                let repaired = self.scrub.state.shared.lock().repaired - repaired;
                let bytes = done + offset.min(file.length);
                self.update(wanted, |run| (run.bytes, run.damaged, run.repaired) = (bytes, damaged, repaired));
                tokio::time::sleep(began.elapsed() * REST_FACTOR_REQUESTED).await;
            }
            done += file.length;
            self.discard_if_requested(wanted, file.volume).await;
        }
        self.repair_all().await;
        let repaired = self.scrub.state.shared.lock().repaired - repaired;
        if wanted.is_none() {
            self.round.began_ms = began_ms;
            self.round.end(self.now_ms());
            self.store().await;
        }
        tracing::info!(bytes = done, damaged, repaired, "the requested verification has ended");
        self.update(wanted, |run| (run.bytes, run.repaired, run.ended) = (done, repaired, true));
    }

    async fn discard_if_requested(&self, wanted: Option<u32>, volume: VolumeId) {
        let mut is_requested = false;
        self.update(wanted, |run| is_requested = run.discarded.is_some());
        if is_requested {
            let outcome = discard_damaged(&self.scrub, &self.replicas, volume).await;
            self.update(wanted, |run| match outcome {
                Ok(count) => *run.discarded.get_or_insert(0) += count,
                Err(reason) => run.discard_failure = Some(format!("volume {volume}: {reason}")),
            });
        }
    }

    fn update(&self, wanted: Option<u32>, change: impl FnOnce(&mut VerificationRun)) {
        let mut shared = self.scrub.state.shared.lock();
        if let Some((began, run)) = shared.runs.iter_mut().find(|(_, run)| run.volume == wanted && !run.ended) {
            run.seconds = began.elapsed().as_secs();
            change(run);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round() -> VerifyRound {
        let volume = VolumeId::from_raw(769).unwrap();
        VerifyRound { began_ms: 1_790_000_000_000, position: Some((volume, 4096)), last: Some((1, 2)) }
    }

    #[test]
    fn golden_bytes() {
        let bytes = encode_round(&round());
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "400180d8c1a28c34018106802001010245b49095");
        assert_eq!(decode_round(&bytes).unwrap(), round());
        let first = VerifyRound::new(5);
        assert_eq!(decode_round(&encode_round(&first)).unwrap(), first);
    }

    #[test]
    fn every_flipped_bit_of_the_position_is_rejected() {
        let bytes = encode_round(&round());
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(decode_round(&flipped).is_err(), "bit {bit} passed");
        }
    }
}
