//! Brings the replicas and mirrors of this node into line with the layouts of their volumes: it checks them against a
//! new layout, replaces files by stubs once that is released, and restores the files of stubs.

use std::sync::Arc;

use meridian_control::LayoutChange;
use meridian_replication::in_words;
use meridian_types::{LayoutRecord, Planted, VolumeId};
use meridian_volume::VolumeError;
use meridian_workers::{Next, WorkError, Worker};
use tokio::time::Instant;

use super::{Conversions, INTERVAL, Task, Waiting};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// Reports that the newest layout has all live needles of the file.
    Check,
    Release,
    /// Removes an unfinished stub that can't be completed any more, so that the volume is copied instead.
    Remove,
    /// Writes this many live bytes.
    Restore(u64),
}

impl Step {
    fn task(self) -> Task {
        if let Self::Restore(_) = self { Task::Decode } else { Task::Check }
    }
}

pub(super) struct FileKeeper(pub(super) Arc<Conversions>);

impl Worker for FileKeeper {
    fn name(&self) -> String {
        "stubs".to_owned()
    }

    async fn step(&mut self) -> Result<Next, WorkError> {
        let (conversions, control) = (&self.0, &self.0.local.control);
        let mut steps = conversions.file_steps();
        for task in [Task::Check, Task::Decode] {
            conversions
                .keep_failures(task, steps.iter().filter(|(step, _)| step.task() == task).map(|(_, it)| it.volume));
        }
        let is_checked =
            |key: &_| steps.iter().any(|(step, it)| *step == Step::Check && (it.volume, it.newest_id()) == *key);
        conversions.omitting.lock().retain(|key, _| is_checked(key));
        steps.sort_by_key(|(step, record)| (*step, record.volume));
        let next = steps.into_iter().find(|(step, record)| conversions.may_try(step.task(), record.volume));
        let Some((step, record)) = next.filter(|_| control.is_led() && !control.repairs().is_repair_paused()) else {
            return Ok(Next::After(control.search_pause(INTERVAL)));
        };
        conversions.note(step.task(), record.volume, conversions.take_step(step, &record).await);
        Ok(Next::Now)
    }
}

impl Conversions {
    fn file_steps(&self) -> Vec<(Step, Arc<LayoutRecord>)> {
        let records = self.local.control.all_layouts().into_values();
        records.filter_map(|record| Some((self.file_step(&record)?, record))).collect()
    }

    pub(super) fn waiting_files(&self) -> Waiting {
        let bytes = |step| if let Step::Restore(bytes) = step { bytes } else { 0 };
        self.file_steps().into_iter().map(|(step, record)| (record.volume, bytes(step))).collect()
    }

    fn file_step(&self, record: &LayoutRecord) -> Option<Step> {
        let (volume, node, newest) = (record.volume, self.local.node(), record.newest()?);
        let file = self.volumes.state(volume)?;
        let position = self.holders(volume).iter().position(|holder| *holder == node)?;
        let length = record.coded().next().map(|(_, coding)| coding.length);
        let is_complete = (file.sealed || file.mirror) && length.is_none_or(|length| file.committed >= length);
        let is_unchecked = !newest.is_confirmed && !newest.checked.contains(&node);
        // Further stubs of a volume are removed, and get no bytes.
        let is_kept = position < self.wanted_code(volume).map_or(1, |code| code.local_copies());
        // The segments of this datacenter may be undecodable, and the owner has the bytes.
        let is_fetched = || {
            let has_owner = self.peers.sources().get(volume.datacenter()).is_some_and(|owner| owner.responds());
            !is_complete && !newest.layout.id.is_shared() && has_owner
        };
        match (newest.layout.coding.is_some(), file.space.is_stub) {
            (false, true) if file.mirror && file.needles == 0 && (length.is_none() || is_fetched()) => {
                Some(Step::Remove)
            }
            _ if !is_complete => None,
            (false, true) => is_kept.then_some(Step::Restore(file.space.live_bytes)),
            (false, false) => (is_unchecked && self.layouts.has_file(volume)).then_some(Step::Check),
            (true, _) if is_unchecked => Some(Step::Check),
            (true, false) => record.wants_stubs().then_some(Step::Release),
            (true, true) => None,
        }
    }

    async fn take_step(&self, step: Step, record: &LayoutRecord) -> Result<(), String> {
        let (volume, newest): (VolumeId, _) = (record.volume, record.newest().ok_or("it has no layout")?);
        match step {
            Step::Check => {
                let is_compared = newest.layout.coding.is_some() && !Planted::ReleasedUnverified.is_enabled();
                if is_compared && !self.layouts.covers(newest).await? {
                    self.omitting.lock().entry((volume, newest.layout.id)).or_insert_with(Instant::now);
                    return Err(in_words(VolumeError::OmitsNeedles(volume)));
                }
                let checked = LayoutChange::Checked { id: newest.layout.id, node: self.local.node() };
                self.local.control.change_layouts(vec![(volume, checked)]).await.map_err(in_words)
            }
            Step::Release => {
                // The volume may have returned to whole files, and this file may already count as one of them.
                self.local.control.catch_up().await.map_err(in_words)?;
                let record = self.local.control.layouts(volume).filter(|record| record.wants_stubs());
                let released = record.as_ref().and_then(|record| record.layout(record.released));
                self.layouts.release_bytes(released.ok_or("its layout has changed")?).await
            }
            Step::Remove => self.volumes.remove(volume).await.map_err(in_words),
            Step::Restore(_) => {
                let length = self.volumes.state(volume).map_or(0, |file| file.committed);
                self.layouts.restore(volume, &self.begin(Task::Decode, volume, length)).await
            }
        }
    }
}
