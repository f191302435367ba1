//! Reclaims the space of overwritten and deleted versions. The bytes of a version are stored in needles (one per
//! chunk). Each datacenter deletes the needles in its own volumes, and drops the rows of the versions. Mirrors copy the
//! deletes, and logs are trimmed. This is the simulation's counterpart of `reclaim` and `delete_sets` in
//! `node/maintenance`.
//!
//! Invariants: a needle is never deleted while an object in any datacenter refers to it. Once all faults have ended,
//! every mirror has all deletes of its source volume. A datacenter that is restored from a backup of its disks has old
//! rows again, so these checks are skipped after a restore. A restored datacenter also needs old log entries. Trimming
//! therefore stops as soon as any backup exists. A datacenter that joins late reads the logs from the start, so logs
//! are never trimmed in a run with such a datacenter.

use std::collections::BTreeSet;

use meridian_index::{ChunkRef, Command, Reclaimable, VersionListQuery, queries};
use meridian_types::VolumeId;

use crate::group::Carries;
use crate::planted::ShellMistake;
use crate::world::World;
use crate::world::blob_lane::DRIVER;
use crate::world::datacenter::Place;
use crate::world::stable::JOINING;
use crate::{Checked, DATACENTERS, Violation, unreadable};

/// Maximum number of rows that one command drops.
const ROWS_IN_COMMAND_MAX: usize = 20;
/// Probability, per thousand, that a mirror is moved to another node when a report of its volume arrives.
const MOVED_PER_MILLE: u64 = 30;
/// Probability, per thousand calls of `tidy_group`, that a group proposes `SeparateTombstones`. After this command,
/// tombstones are written where listings do not scan them.
const SEPARATED_PER_MILLE: u64 = 100;
/// Probability, per thousand calls of `tidy_group`, that a group proposes `CountUsage`. This command adds rows that
/// have not been counted yet to the usage counters of their buckets.
const COUNTED_PER_MILLE: u64 = 200;
/// Maximum number of rows that one `CountUsage` command counts.
const ROWS_COUNTED_MAX: u32 = 5;

/// The needle deletes that a mirror has received from its source.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MirrorDeletes {
    pub known: BTreeSet<u64>,
    /// How many entries of the source's delete journal this mirror has processed.
    taken: usize,
}

impl MirrorDeletes {
    /// Resets the state when the mirror moves to a new node.
    fn moved(&mut self, journal: &[u64], forgets: bool) {
        *self = Self { known: BTreeSet::new(), taken: if forgets { journal.len() } else { 0 } };
    }

    fn take(&mut self, journal: &[u64]) {
        self.known.extend(journal.iter().skip(self.taken));
        self.taken = self.taken.max(journal.len()); // a delayed report may contain a shorter journal
    }
}

impl World {
    /// Drops reclaimable rows, and deletes their needles if these are in this datacenter's own volumes.
    pub fn reclaim(&mut self, place: Place) -> Checked {
        let subject = &self.datacenters[place.datacenter];
        let (own, group) = (subject.id, &subject.groups[place.group]);
        if group.leader.is_none() {
            return Ok(());
        }
        let rows = queries::reclaimable_planted(self.plant(), &group.kv, ROWS_IN_COMMAND_MAX).map_err(unreadable)?;
        if rows.is_empty() {
            return Ok(());
        }
        let mut deleted = Vec::new();
        for row in &rows {
            let live = meridian_index::LiveChunks::new(&group.kv).and_then(|live| live.of(row)).map_err(unreadable)?;
            let own_chunks = row.chunks().iter().filter(|chunk| chunk.fid.volume.datacenter() == own);
            for chunk in own_chunks.filter(|chunk| !live.contains(&(chunk.fid.volume, chunk.fid.key))) {
                self.check_unused(place.group, row, chunk)?;
                deleted.push((chunk.fid.volume, chunk.end_offset));
            }
        }
        self.tally.add("C13 no object refers to a deleted needle", deleted.len() as u64);
        for (volume, end_offset) in deleted {
            let journal = self.datacenters[place.datacenter].deletes.entry(volume).or_default();
            if !journal.contains(&end_offset) {
                journal.push(end_offset);
            }
        }
        let rows = rows.iter().map(Reclaimable::name).collect();
        self.append(place, &Command::Reclaimed { rows }, Carries::Nothing);
        Ok(())
    }

    /// Checks that no version in any datacenter still refers to this chunk.
    fn check_unused(&self, group: usize, row: &Reclaimable, chunk: &ChunkRef) -> Checked {
        if self.datacenters.iter().any(|datacenter| datacenter.restored) {
            return Ok(());
        }
        // Skip a datacenter that joined late. It replays old logs, so it may show versions that were reclaimed long
        // ago.
        let serving = |datacenter: &usize| *datacenter != JOINING || !self.joins_late();
        let query =
            VersionListQuery { prefix: row.key.as_str().to_owned(), limit: usize::MAX, ..VersionListQuery::default() };
        for datacenter in (0..DATACENTERS).filter(serving) {
            let kv = &self.datacenters[datacenter].groups[group].kv;
            let page = queries::list_versions(kv, row.bucket, &query).map_err(unreadable)?;
            let of_key = page.versions.iter().filter(|listed| listed.key == row.key);
            let mut chunks = of_key.filter_map(|listed| listed.row.body()).flat_map(|body| &body.chunks);
            let is_same = |used: &ChunkRef| (used.fid.volume, used.end_offset) == (chunk.fid.volume, chunk.end_offset);
            if chunks.any(is_same) {
                let what = format!("datacenter {datacenter} shows {:?} with {chunk:?}, which is deleted", row.key);
                return Err(Violation::new("C13 (reclaim-after-all-members)", what));
            }
        }
        Ok(())
    }

    /// Trims the logs of a group as far as every member has applied them. Sometimes also proposes `SeparateTombstones`
    /// or `CountUsage`.
    pub fn tidy_group(&mut self, place: Place) -> Checked {
        if self.group(place).leader.is_none() {
            return Ok(());
        }
        if self.rng.chance(SEPARATED_PER_MILLE) {
            self.append(place, &Command::SeparateTombstones, Carries::Nothing);
        }
        if self.rng.chance(COUNTED_PER_MILLE) {
            self.append(place, &Command::CountUsage { rows_max: ROWS_COUNTED_MAX }, Carries::Nothing);
        }
        let is_restored = self.datacenters.iter().any(|datacenter| datacenter.restored);
        if self.joins_late() || is_restored || !self.disk_copies.is_empty() {
            return Ok(()); // a joining or restored datacenter needs old log entries, so nothing is trimmed
        }
        let subject = &self.datacenters[place.datacenter];
        let kv = &subject.groups[place.group].kv;
        let mut due = Vec::new();
        for (origin, through) in queries::released(kv, subject.id).map_err(unreadable)? {
            if queries::oldest_kept(kv, origin).map_err(unreadable)? < through.sequence {
                due.push(Command::TrimLog { origin, through });
            }
        }
        self.tally.add("… logs trimmed", due.len() as u64);
        due.iter().for_each(|command| self.append(place, command, Carries::Nothing));
        Ok(())
    }

    /// Checks that the usage counters of each bucket match its rows. Rows that `CountUsage` has not reached yet are
    /// ignored.
    pub fn check_usage(&mut self) -> Checked {
        for (datacenter, subject) in self.datacenters.iter().enumerate() {
            for group in &subject.groups {
                if let Some((bucket, counts, rows)) = queries::miscounted(&group.kv).map_err(unreadable)? {
                    let what =
                        format!("datacenter {datacenter} counts {counts:?} in bucket {bucket}; rows give {rows:?}");
                    return Err(Violation::new("usage", what));
                }
                let buckets = queries::usage(&group.kv).map_err(unreadable)?.len();
                self.tally.add("usage counters match the rows", buckets as u64);
            }
        }
        Ok(())
    }

    /// Whether the third datacenter was not a member at the start.
    pub fn joins_late(&self) -> bool {
        self.datacenters[JOINING].members.is_empty() || self.tally.count("member: added") > 0
    }

    /// Applies the needle deletes from a source's volume report to the local mirrors.
    pub fn take_deletes(&mut self, datacenter: usize, deletes: &[(VolumeId, Vec<u64>)]) {
        if !self.datacenters[datacenter].nodes[DRIVER].alive {
            return;
        }
        let forgets = self.has_bug(ShellMistake::NewMirrorForgetsDeletes);
        for (volume, journal) in deletes {
            let is_moved = self.rng.chance(MOVED_PER_MILLE);
            let Some(mirror) = self.datacenters[datacenter].mirrors.get_mut(volume) else { continue };
            if is_moved {
                mirror.deletes.moved(journal, forgets);
            }
            mirror.deletes.take(journal);
            self.tally.add("… mirrors moved to another node", u64::from(is_moved));
        }
    }

    /// Finds a mirror that is missing deletes of its source.
    pub fn missing_delete(&self, datacenter: usize, source: usize) -> Option<VolumeId> {
        let subject = &self.datacenters[datacenter];
        let missing = self.datacenters[source].deletes.iter().find(|(volume, journal)| {
            let mirror = subject.mirrors.get(volume);
            mirror.is_some_and(|mirror| journal.iter().any(|needle| !mirror.deletes.known.contains(needle)))
        });
        missing.map(|(volume, _)| *volume)
    }
}
