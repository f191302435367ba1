//! Takes a disk out of use when a write has failed on it, when its identity can't be read, or when it hangs. It also
//! records the lengths of the open volumes.
//!
//! Invariant: a disk counts as hanging only while other disks respond, so a frozen machine loses none.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use meridian_env::{DiskError, spawn_blocking};
use meridian_replication::in_words;
use meridian_types::DiskId;
use meridian_volume::{VolumeError, VolumeSet};
use meridian_workers::Health;
use tokio::task::JoinHandle;

const INTERVAL: Duration = Duration::from_secs(1);
/// A disk has failed after this many consecutive errors.
const ERRORS_MAX: u32 = 3;
/// A disk hangs if its probe has not returned in this many rounds in which another probe has.
const LATE_ROUNDS_MAX: u32 = 20;
/// After this many such rounds, it gets no new files.
const LATE_ROUNDS_FOR_FILES_MAX: u32 = 5;
/// The probes write in one of this many rounds, and the lengths are recorded in it.
const WRITING_ROUNDS: u64 = 3;

#[derive(Default)]
struct Probe {
    running: Option<JoinHandle<Result<(), DiskError>>>,
    errors: u32,
    late_rounds: u32,
}

impl Probe {
    /// Returns why the disk has failed, if it has.
    async fn judge(&mut self, others_respond: bool) -> Option<String> {
        let Some(ended) = self.running.take_if(|running| running.is_finished()) else {
            self.late_rounds += u32::from(others_respond);
            return (self.late_rounds > LATE_ROUNDS_MAX).then(|| "it does not respond".to_owned());
        };
        let error = ended.await.ok()?.err().filter(|error| !error.is_of_process());
        (self.late_rounds, self.errors) = (0, if error.is_some() { self.errors + 1 } else { 0 });
        error.filter(|_| self.errors >= ERRORS_MAX).map(in_words)
    }
}

pub(super) async fn run(volumes: Arc<VolumeSet>, is_added: Arc<AtomicBool>, health: Health) {
    let mut probes = BTreeMap::<DiskId, Probe>::new();
    for round in 0_u64.. {
        let writes = round.is_multiple_of(WRITING_ROUNDS);
        tokio::time::sleep(INTERVAL).await;
        let disks = volumes.data_disks().probed_disks();
        probes.retain(|disk, _| disks.contains(disk));
        // A disk may have failed and returned since the last round. Its earlier errors no longer count.
        if is_added.swap(false, Ordering::Relaxed) {
            probes.values_mut().for_each(|probe| probe.errors = 0);
        }
        let any_responds = probes.values().flat_map(|probe| &probe.running).any(JoinHandle::is_finished);
        for &disk in &disks {
            let (probe, probed) = (probes.entry(disk).or_default(), Arc::clone(&volumes));
            if let Some(reason) = probe.judge(any_responds).await {
                volumes.data_disks().fail_disk(disk, reason);
                probes.remove(&disk);
            } else {
                volumes.data_disks().set_late(disk, probe.late_rounds >= LATE_ROUNDS_FOR_FILES_MAX);
                let run = move || {
                    if writes { probed.data_disks().probe_writes(disk) } else { probed.data_disks().probe_disk(disk) }
                };
                probe.running.get_or_insert_with(|| spawn_blocking(run));
            }
        }
        if !disks.is_empty() || volumes.data_disks().has_failed_disk() {
            let volumes = Arc::clone(&volumes);
            let close = move || {
                let reopened = volumes.twins().reopen_stuck();
                volumes.data_disks().close_failed_disks().and(reopened)?;
                Ok::<_, VolumeError>(if writes { volumes.note_lengths() } else { Ok(()) }?)
            };
            let Ok(closed) = spawn_blocking(close).await else { return };
            health.note(&closed);
        }
    }
}
