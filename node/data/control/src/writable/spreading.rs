//! Gives a busy node one open volume on each of its disks, for each class that it writes to.
//!
//! A node at rest appends to one volume, so that small writes share their syncs and few volumes are open.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_types::{VolumeId, WriteCode};
use tokio::time::Instant;

use super::Writable;
use crate::state::error::ControlError;
use crate::state::expiring_volumes::VolumeClass;

/// A node is busy while at least so many appends are in flight on average.
const BUSY_APPENDS: u32 = 2;
/// The shortest time over which that is measured.
const MEASURE_MIN: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Spread {
    /// When the load was last measured, and `Replicas::append_time` then.
    measured: Option<(Instant, Duration)>,
    /// The codes that were written to since then.
    written: BTreeSet<WriteCode>,
    /// The volumes that take turns. It is empty while the node is not busy.
    volumes: BTreeMap<WriteCode, Vec<VolumeId>>,
    turn: usize,
}

impl Writable {
    /// Like `first`, but on a busy node the volumes of all disks take turns.
    pub(crate) fn next(&self, code: WriteCode) -> Option<VolumeId> {
        let in_turn = {
            let Spread { written, volumes, turn, .. } = &mut *self.spread.lock();
            written.insert(code);
            *turn = turn.wrapping_add(1);
            volumes.get(&code).map(|volumes| volumes[*turn % volumes.len()])
        };
        in_turn
            .and_then(|in_turn| self.first_of(code.into(), |volume| volume == in_turn))
            .filter(|it| self.is_quick(*it))
            .or_else(|| self.first(code))
    }

    /// Whether `next` may return this volume now.
    pub(crate) fn takes_turns(&self, code: WriteCode, volume: VolumeId) -> bool {
        let is_spread = self.spread.lock().volumes.get(&code).is_some_and(|volumes| volumes.contains(&volume));
        is_spread && self.first_of(code.into(), |it| it == volume).is_some() && self.is_quick(volume)
    }

    /// Measures the load, and chooses the volumes that take turns. Creates those that are missing.
    pub(crate) async fn spread_appends(&self) -> Result<(), ControlError> {
        let (now, total) = (Instant::now(), self.replicas.append_time());
        let busy = {
            let mut spread = self.spread.lock();
            let (since, before) = *spread.measured.get_or_insert((now, total));
            if now - since < MEASURE_MIN {
                return Ok(());
            }
            let is_busy = total - before >= (now - since) * BUSY_APPENDS && self.files.data_disks().active_count() > 1;
            let mut written = std::mem::take(&mut spread.written);
            written.retain(|_| is_busy);
            spread.volumes.retain(|code, _| written.contains(code));
            spread.measured = Some((now, total));
            written
        };
        for code in busy {
            let volumes = self.one_for_each_disk(code).await?;
            match volumes.len() > 1 {
                true => self.spread.lock().volumes.insert(code, volumes),
                false => self.spread.lock().volumes.remove(&code),
            };
        }
        Ok(())
    }

    async fn one_for_each_disk(&self, code: WriteCode) -> Result<Vec<VolumeId>, ControlError> {
        let (files, class) = (Arc::clone(&self.files), VolumeClass::from(code));
        let disks =
            meridian_env::spawn_blocking(move || files.data_disks().append_disks(code.code)).await.unwrap_or_default();
        let mut volumes = Vec::new();
        for disk in disks {
            let on_disk = || self.first_of(class, |volume| self.files.data_disks().disks_of(volume).contains(&disk));
            // Writers that have no volume wait for this lock, so it is held for one volume at a time.
            let _growing = self.growing.lock().await;
            let primary = self.placement.select(&self.proposing.registry(), code).map(|set| set.primary);
            if on_disk().is_none() && primary.is_ok_and(|primary| primary == self.proposing.node()) {
                let record = self.register(class).await?;
                self.files.data_disks().want_disk(record.id, disk);
                self.make(&record).await.inspect_err(|_| _ = self.leased.lock().retiring.insert(record.id))?;
            }
            volumes.extend(on_disk());
        }
        Ok(volumes)
    }
}
