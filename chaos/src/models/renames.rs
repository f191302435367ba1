//! Simulates renames that move no bytes (the module `moves` of `meridian_index`) in three partitions of one datacenter.
//! An object's bytes are stored in chunks, and each chunk is one record (needle) in a volume. In a rename, the old key
//! prepares the move of its chunks (a prepared move), and the new key takes them. The coordinator of a rename may fail
//! between any two steps. Meanwhile clients write and delete the same keys, old versions are reclaimed, and a
//! background search deletes the needles that no row refers to. Another datacenter reads the log of each partition at a
//! different speed. Half of the runs end with the loss of the first datacenter, and the other datacenter then completes
//! the unfinished renames.
//!
//! The model checks that the bytes of every visible object exist. When all prepared moves have ended, no two keys may
//! share bytes. Throughout a rename, the object must be visible under its old or its new name, unless another operation
//! changes one of these keys. In the end the other datacenter must have the same objects, and it must not delete any
//! bytes of these objects when it reclaims old versions.

use std::collections::{BTreeMap, BTreeSet};

use meridian_env::Random;
use meridian_index::kv::{MemoryKv, Overlay};
use meridian_index::{
    ChunkRef, Command, Condition, Draft, ForeignOutcome, HistoryStep, IndexMachine, LiveChunks, Machine, MoveDecision,
    MoveName, MoveOutcome, ObjectBody, ObjectOperation, ObjectOutcome, OldName, OpenRename, Operation, Outcome,
    Proposal, Reclaimable, RenameOperation, Response, VersionMode, queries,
};
use meridian_replicator::{Batch, StableTimes};
use meridian_types::{
    BucketId, Cookie, DatacenterId, Fid, NeedleKey, ObjectKey, PartitionId, RequestId, Stamp, Timestamp, VolumeId,
};

use crate::tally::Tally;
use crate::{Checked, Violation, unreadable};

/// The number of independent runs per seed. Each run has `STEPS` steps.
const WORLDS: u32 = 8;
const PARTITIONS: usize = 3;
const STEPS: u32 = 150;
const KEYS: [&str; 5] = ["a", "b", "c", "d", "e"];
const BUCKET: BucketId = BucketId([7; 16]);
const START_MS: u64 = 1_790_000_000_000;
const RULE: &str = "C2 a renamed object keeps its bytes";
/// Each partition has a horizon, which is a timestamp. An unreferenced needle may be deleted once it is older than the
/// horizons of all partitions. The horizon is set at most this many clock ticks behind the current time. The distance
/// is small, so that the horizon sometimes advances past the stamp of a rename that is still in progress.
const HORIZON_DISTANCE_MAX: u64 = 40;
/// Entries of a log that the other datacenter reads at once.
const ENTRIES_MAX: u64 = 8;

pub fn run(seed: u64, tally: &mut Tally) -> Checked {
    let mut rng = crate::seeded(seed ^ 0x7265_6e61_6d65);
    for number in 0..WORLDS {
        let mut world = Renames::new();
        for _ in 0..STEPS {
            world.step(&mut rng, tally)?;
            world.check_bytes(tally)?;
        }
        if number % 2 == 1 {
            world.lose_datacenter(&mut rng, tally)?;
            continue;
        }
        world.recover(None)?;
        (0..PARTITIONS).try_for_each(|partition| world.pull(partition, usize::MAX))?;
        world.reclaim()?;
        world.check_bytes(tally)?;
        check_owners(&world.partitions)?;
        world.check_other_datacenter()?;
    }
    Ok(())
}

/// A rename in progress.
#[derive(Debug, Clone)]
struct Rename {
    from: usize,
    to: usize,
    version: Stamp,
    reserved: Stamp,
    body: ObjectBody,
    old_names: Vec<OldName>,
    /// Whether the new name took the chunks; `None` until the outcome is known.
    is_taken: Option<bool>,
    /// Another client has written one of the keys since the rename began.
    is_disturbed: bool,
}

/// A partition of one datacenter.
struct Group {
    machine: IndexMachine,
    kv: MemoryKv,
    requests: u128,
}

impl Group {
    fn new(datacenter: DatacenterId, partition: u16) -> Self {
        let machine = IndexMachine { datacenter, partition: PartitionId(partition) };
        Self { machine, kv: MemoryKv::new(), requests: 0 }
    }

    fn propose(&mut self, now: Timestamp, operation: impl Into<Draft>) -> Checked<Outcome> {
        self.requests += 1;
        let (request, stamp) = (RequestId(self.requests.to_be_bytes()), Stamp::new(now, self.machine.datacenter));
        match self.apply(&Command::Local(vec![Proposal::new(request, stamp, operation)]))? {
            Response::Local(mut outcomes) if outcomes.len() == 1 => Ok(outcomes.remove(0)),
            other => Err(Violation::new("C2", format!("unexpected response {other:?} to one proposal"))),
        }
    }

    fn apply(&mut self, command: &Command) -> Checked<Response> {
        let stopped = |error: String| Violation::new("C2", format!("a partition stopped: {error}"));
        let mut view = Overlay::new(&self.kv);
        let response = self.machine.apply(&mut view, &command.encode());
        let response = response.map_err(|error| stopped(error.to_string()))?;
        let writes = view.into_writes();
        self.kv.apply(writes);
        Response::decode(&response).map_err(|error| stopped(error.to_string()))
    }
}

struct Renames {
    partitions: [Group; PARTITIONS],
    /// The partitions of the other datacenter.
    others: [Group; PARTITIONS],
    running: Vec<Rename>,
    /// The prepared moves whose chunks were taken. The old names are still visible, but no longer own the chunks.
    taken: BTreeSet<Stamp>,
    /// Delayed `TakeChunks` requests. They may arrive after their rename has ended.
    delayed: Vec<Rename>,
    written: Vec<ChunkRef>,
    deleted: BTreeSet<(VolumeId, NeedleKey)>,
    /// The partition snapshots taken so far by the current search for unused needles.
    views: [Option<MemoryKv>; PARTITIONS],
}

fn own() -> DatacenterId {
    DatacenterId::new(1).expect("it is in range")
}

fn key(index: usize) -> ObjectKey {
    KEYS[index].parse().expect("a valid key")
}

fn index_of(wanted: &ObjectKey) -> usize {
    KEYS.iter().position(|key| *key == wanted.as_str()).expect("there are no other keys")
}

fn partition_of(key: usize) -> usize {
    key % PARTITIONS
}

impl Renames {
    fn new() -> Self {
        let other = DatacenterId::new(2).expect("it is in range");
        Self {
            partitions: [0, 1, 2].map(|partition| Group::new(own(), partition)),
            others: [0, 1, 2].map(|partition| Group::new(other, partition)),
            running: Vec::new(),
            taken: BTreeSet::new(),
            delayed: Vec::new(),
            written: Vec::new(),
            deleted: BTreeSet::new(),
            views: Default::default(),
        }
    }

    fn now(&self) -> Checked<Timestamp> {
        let mut now = Timestamp::from_unix_ms(START_MS);
        for partition in self.partitions.iter().chain(&self.others) {
            now = now.max(queries::state(&partition.kv).map_err(unreadable)?.greatest);
        }
        Ok(now.next())
    }

    fn propose(&mut self, partition: usize, operation: impl Into<Draft>) -> Checked<Outcome> {
        let now = self.now()?;
        self.partitions[partition].propose(now, operation)
    }

    fn step(&mut self, rng: &mut Random, tally: &mut Tally) -> Checked {
        match rng.below(20) {
            0..=2 => self.put(rng.index(KEYS.len()), rng.chance(100)),
            3 => self.delete(rng.index(KEYS.len())),
            4 | 5 => {
                let (from, to) = (rng.index(KEYS.len()), rng.index(KEYS.len()));
                if from == to { Ok(()) } else { self.begin(from, to, tally) }
            }
            6..=9 if !self.running.is_empty() => {
                let place = rng.index(self.running.len());
                self.advance(place, rng, tally)
            }
            10 if !self.delayed.is_empty() => {
                let late = self.delayed.swap_remove(rng.index(self.delayed.len()));
                self.take(&late).map(drop)
            }
            11 => self.recover(Some(rng)),
            12 | 13 => self.reclaim(),
            14 => {
                let now = self.now()?;
                let to = Timestamp::from_raw(now.raw() - 1 - rng.below(HORIZON_DISTANCE_MAX));
                let partition = &mut self.partitions[rng.index(PARTITIONS)];
                partition.apply(&Command::Close(now))?;
                partition.apply(&Command::RaiseHorizon { to }).map(drop)
            }
            15 | 16 => self.search(rng.index(PARTITIONS)),
            _ => self.pull(rng.index(PARTITIONS), rng.between(1, ENTRIES_MAX) as usize),
        }
    }

    fn disturb(&mut self, key: usize) {
        let touched = self.running.iter_mut().filter(|rename| rename.from == key || rename.to == key);
        touched.for_each(|rename| rename.is_disturbed = true);
    }

    /// Writes a new object to the key `at`. With `twice`, the same write is applied a second time, as if the write were
    /// retried after the partition had forgotten the first outcome.
    fn put(&mut self, at: usize, twice: bool) -> Checked {
        self.disturb(at);
        let number = self.written.len() as u64 + 1;
        let volume = VolumeId::new(3, own()).expect("a valid id");
        let fid = Fid { volume, key: NeedleKey(number), cookie: Cookie(7) };
        let chunk = ChunkRef {
            fid,
            whole_before: 0,
            compressed: None,
            length: 10,
            end_offset: 10 * number,
            stamp: self.now()?,
        };
        self.written.push(chunk);
        let body = ObjectBody { size: 10, etag: format!("{number:032x}"), chunks: vec![chunk], ..Default::default() };
        let (mode, condition) = (VersionMode::Null, Condition::None);
        let put = ObjectOperation::Put { bucket: BUCKET, key: key(at), mode, body, condition };
        if twice {
            self.propose(partition_of(at), put.clone())?;
        }
        self.propose(partition_of(at), put).map(drop)
    }

    fn delete(&mut self, at: usize) -> Checked {
        self.disturb(at);
        let (mode, condition) = (VersionMode::Null, Condition::None);
        self.propose(partition_of(at), ObjectOperation::Delete { bucket: BUCKET, key: key(at), mode, condition })
            .map(drop)
    }

    fn begin(&mut self, from: usize, to: usize, tally: &mut Tally) -> Checked {
        let Group { kv, .. } = &self.partitions[partition_of(from)];
        let Some(row) = queries::object(kv, BUCKET, &key(from)).map_err(unreadable)? else { return Ok(()) };
        let old_names = queries::old_names(kv, own(), &key(from), &row).map_err(unreadable)?;
        let (version, Some(body), Some(old_names)) = (row.stamp, row.body().cloned(), old_names) else { return Ok(()) };
        let prepare = RenameOperation::PrepareMove { bucket: BUCKET, key: key(from), version, to: key(to) };
        if let Outcome::Move(MoveOutcome::Prepared { at: reserved }) = self.propose(partition_of(from), prepare)? {
            tally.add("… renames begun", 1);
            self.disturb(from);
            self.disturb(to);
            let is_disturbed =
                self.running.iter().any(|other| [other.from, other.to].iter().any(|k| [from, to].contains(k)));
            self.running.push(Rename { from, to, version, reserved, body, old_names, is_taken: None, is_disturbed });
        }
        Ok(())
    }

    /// Performs the next step of a rename, or lets its coordinator fail instead.
    fn advance(&mut self, place: usize, rng: &mut Random, tally: &mut Tally) -> Checked {
        let rename = self.running[place].clone();
        if rng.chance(150) {
            tally.add("… renames whose coordinator died", 1);
            self.running.swap_remove(place);
            if rename.is_taken.is_none() {
                self.delayed.push(rename);
            }
            return Ok(());
        }
        match rename.is_taken {
            None => {
                // The response may be lost, and the request may still be in transit.
                let is_taken = if rng.chance(100) {
                    self.delayed.push(rename.clone());
                    false
                } else {
                    self.take(&rename)?
                };
                let target = partition_of(rename.to);
                self.running[place].is_taken = Some(is_taken || self.decide(target, name_of(&rename))?);
            }
            Some(is_taken) => {
                self.end(&rename, is_taken)?;
                self.running.swap_remove(place);
                tally.add("… renames ended", 1);
            }
        }
        Ok(())
    }

    fn take(&mut self, rename: &Rename) -> Checked<bool> {
        let (name, old_names) = (name_of(rename), rename.old_names.clone());
        let (body, condition) = (Box::new(rename.body.clone()), Condition::None);
        let take =
            RenameOperation::TakeChunks { bucket: BUCKET, key: key(rename.to), body, condition, name, old_names };
        let outcome = self.propose(partition_of(rename.to), take)?;
        let is_stored = matches!(outcome, Outcome::Object(ObjectOutcome::Stored { .. }));
        if is_stored {
            self.taken.insert(rename.reserved);
            self.disturb_others(rename);
        }
        Ok(is_stored || matches!(outcome, Outcome::Move(MoveOutcome::Decided(MoveDecision::Taken(_)))))
    }

    fn decide(&mut self, partition: usize, name: MoveName) -> Checked<bool> {
        match self.propose(partition, RenameOperation::DecideMove { name })? {
            Outcome::Move(MoveOutcome::Decided(MoveDecision::Taken(_))) => Ok(true),
            Outcome::Move(MoveOutcome::Decided(MoveDecision::NotTaken)) => Ok(false),
            other => Err(Violation::new("C2 (one-owner-after-a-move)", format!("unexpected outcome {other:?}"))),
        }
    }

    fn disturb_others(&mut self, rename: &Rename) {
        let others = self.running.iter_mut().filter(|other| other.reserved != rename.reserved);
        let touched = others.filter(|other| [other.from, other.to].contains(&rename.to));
        touched.for_each(|other| other.is_disturbed = true);
    }

    fn end(&mut self, rename: &Rename, is_taken: bool) -> Checked {
        let Rename { from, version, reserved, .. } = *rename;
        let end = RenameOperation::EndMove { bucket: BUCKET, key: key(from), version, reserved, is_taken };
        self.propose(partition_of(from), end).map(drop)
    }

    /// Another node ends the open prepared moves, as `finish_left_renames` does. If `rng` is given, that node may fail
    /// before it has finished.
    fn recover(&mut self, mut rng: Option<&mut Random>) -> Checked {
        for partition in 0..PARTITIONS {
            let open_moves = queries::prepared_moves(&self.partitions[partition].kv, usize::MAX).map_err(unreadable)?;
            for prepared in open_moves {
                let to = index_of(&prepared.row.to);
                let name = MoveName { from: PartitionId(partition as u16), reserved: prepared.row.reserved };
                let is_taken = self.decide(partition_of(to), name)?;
                if rng.as_mut().is_some_and(|rng| rng.chance(200)) {
                    return Ok(());
                }
                let (key, version, reserved) = (prepared.key, prepared.version, prepared.row.reserved);
                self.propose(partition, RenameOperation::EndMove { bucket: BUCKET, key, version, reserved, is_taken })?;
            }
        }
        Ok(())
    }

    /// Deletes the bytes of each overwritten or deleted (superseded) version, once the other datacenter has applied
    /// that overwrite or delete.
    fn reclaim(&mut self) -> Checked {
        let mut through = self.now()?;
        for other in &self.others {
            through = through.min(queries::cursor(&other.kv, own()).map_err(unreadable)?.applied_through);
        }
        let stable = Command::Stable(StableTimes { meta: through, data: through, settled: through });
        for partition in &mut self.partitions {
            partition.apply(&stable)?;
            let rows = queries::reclaimable_after(&partition.kv, None, through, usize::MAX).map_err(unreadable)?;
            for row in &rows {
                self.deleted.extend(dead_needles(&partition.kv, row)?);
            }
            partition.apply(&Command::Reclaimed { rows: rows.iter().map(|row| row.name()).collect() })?;
            partition.apply(&stable)?;
        }
        self.others.iter_mut().try_for_each(|other| other.apply(&stable).map(drop))?;
        forget_renames(&mut self.partitions, through)?;
        forget_renames(&mut self.others, through)
    }

    /// Simulates the loss of the first datacenter after it has renamed an object a few times. The other datacenter has
    /// only a part of each log, so it may show an object under several names or under none. As in `dc forget`, the
    /// other datacenter removes or restores old names until each object has one name.
    fn lose_datacenter(&mut self, rng: &mut Random, tally: &mut Tally) -> Checked {
        let (mut from, mut safe) = (rng.index(KEYS.len()), None);
        if rng.chance(500) {
            self.recover(None)?;
            (0..PARTITIONS).try_for_each(|partition| self.pull(partition, usize::MAX))?;
            safe = visible(&self.others)?.remove(&from);
        }
        for _ in 0..rng.between(1, 3) {
            let to = (from + 1 + rng.index(KEYS.len() - 1)) % KEYS.len();
            let place = self.running.len();
            self.begin(from, to, tally)?;
            while self.running.len() > place {
                self.advance(place, rng, tally)?;
            }
            if visible(&self.partitions)?.contains_key(&from) {
                break; // the old name is still visible, so the rename did not complete
            }
            from = to;
        }
        for partition in (0..PARTITIONS).filter(|_| rng.chance(500)) {
            self.pull(partition, usize::MAX)?;
        }
        let (mut renamed, mut known_through) = (BTreeSet::new(), Timestamp::MAX);
        for partition in 0..PARTITIONS {
            let cursor = queries::cursor(&self.others[partition].kv, own()).map_err(unreadable)?;
            known_through = known_through.min(cursor.applied_through);
            for OpenRename { row, .. } in open_renames(&self.others[partition], Timestamp::MAX)? {
                for name in row.old_names {
                    renamed.insert(name.version);
                    let (now, old) = (self.now()?, partition_of(index_of(&name.key)));
                    let remove = RenameOperation::RemoveOldName { bucket: BUCKET, name, chunks: row.chunks.clone() };
                    self.others[old].propose(now, remove)?;
                }
            }
        }
        for partition in 0..PARTITIONS {
            let removed = queries::removed_names(&self.others[partition].kv, own(), known_through, usize::MAX);
            for name in removed.map_err(unreadable)?.into_iter().filter(|name| !renamed.contains(&name.version)) {
                let now = self.now()?;
                self.others[partition].propose(now, Operation::restore_old_name(name))?;
            }
        }
        let objects = visible(&self.others)?;
        if let Some(safe) = safe.filter(|safe| !objects.values().any(|body| body.etag == safe.etag)) {
            return Err(broken(format!("{safe:?} was in both datacenters, and is lost with its rename")));
        }
        if let Some((key, lost)) = missing(&objects, &self.deleted) {
            return Err(broken(format!("the survivor shows {key}, whose bytes {lost:?} were deleted")));
        }
        check_owners(&self.others)?;
        self.check_reclaim_by_other()
    }

    /// Takes a snapshot of one partition for the search for unused needles. When there is a snapshot of every
    /// partition, the search ends and deletes the unused needles that are older than all horizons.
    fn search(&mut self, partition: usize) -> Checked {
        self.views[partition] = Some(self.partitions[partition].kv.clone());
        let [Some(first), Some(second), Some(third)] = &self.views else { return Ok(()) };
        let (mut horizons, mut closed, mut used) = (Vec::new(), Timestamp::MAX, BTreeSet::new());
        for view in [first, second, third] {
            horizons.push(queries::horizon(view).map_err(unreadable)?);
            closed = closed.min(queries::state(view).map_err(unreadable)?.closed);
            let mut visit = |chunk: &ChunkRef| used.extend(needles([chunk]));
            queries::visit_chunks(view, &mut visit).map_err(unreadable)?;
        }
        if horizons.iter().all(|horizon| *horizon <= closed) {
            let behind = self.written.iter().filter(|chunk| horizons.iter().all(|horizon| chunk.stamp <= *horizon));
            self.deleted.extend(needles(behind).filter(|needle| !used.contains(needle)));
        }
        self.views = Default::default();
        Ok(())
    }

    /// The other datacenter reads up to `entries_max` entries of a partition's log.
    fn pull(&mut self, partition: usize, entries_max: usize) -> Checked {
        let (source, other) = (&self.partitions[partition].kv, &mut self.others[partition]);
        let after = queries::cursor(&other.kv, own()).map_err(unreadable)?.position;
        let (incarnation, from) = (after.incarnation, after.sequence.next());
        let entries = queries::log_entries(source, own(), incarnation, from, entries_max, usize::MAX);
        let head = queries::log_head(source, own()).map_err(unreadable)?;
        let batch = Batch::new(own(), after, entries.map_err(unreadable)?, &head);
        let batch = batch.map_err(|error| Violation::new("C2", format!("a log can't be read: {error}")))?;
        match other.apply(&Command::Foreign(batch))? {
            Response::Foreign(ForeignOutcome::Applied(_)) => Ok(()),
            refused => Err(Violation::new("C2", format!("unexpected response {refused:?} to a batch"))),
        }
    }

    fn check_bytes(&self, tally: &mut Tally) -> Checked {
        let mut visible = visible(&self.partitions)?;
        for partition in &self.partitions {
            for prepared in queries::prepared_moves(&partition.kv, usize::MAX).map_err(unreadable)? {
                let shown = queries::object(&partition.kv, BUCKET, &prepared.key).map_err(unreadable)?;
                if self.taken.contains(&prepared.row.reserved) && shown.is_some_and(|row| row.stamp == prepared.version)
                {
                    visible.retain(|index, _| KEYS[*index] != prepared.key.as_str());
                }
            }
        }
        tally.add(RULE, visible.len() as u64);
        if let Some((key, lost)) = missing(&visible, &self.deleted) {
            return Err(broken(format!("{key} has lost its bytes {lost:?}")));
        }
        for rename in self.running.iter().filter(|rename| !rename.is_disturbed) {
            let mut shown = [rename.from, rename.to].into_iter().filter_map(|index| visible.get(&index));
            if !shown.any(|body| body.etag == rename.body.etag) {
                return Err(broken(format!("{rename:?} is visible under neither name")));
            }
        }
        Ok(())
    }

    /// Checks the other datacenter after it has applied all logs.
    fn check_other_datacenter(&self) -> Checked {
        let objects = visible(&self.others)?;
        if objects != visible(&self.partitions)? {
            return Err(broken(format!("the other datacenter has {objects:?}")));
        }
        self.check_reclaim_by_other()
    }

    /// When the first datacenter is forgotten, the other one reclaims the bytes of superseded versions itself. Checks
    /// that this would delete no bytes of a visible object.
    fn check_reclaim_by_other(&self) -> Checked {
        let (objects, mut deleted) = (visible(&self.others)?, BTreeSet::new());
        for other in &self.others {
            for row in queries::superseded_after(&other.kv, None, Timestamp::MAX, usize::MAX).map_err(unreadable)? {
                deleted.extend(dead_needles(&other.kv, &row)?);
            }
        }
        match missing(&objects, &deleted) {
            Some((key, lost)) => Err(broken(format!("the other datacenter deletes the bytes {lost:?} of {key}"))),
            None => Ok(()),
        }
    }
}

/// Checks that no needle belongs to two objects. This holds only while no rename is in progress.
fn check_owners(partitions: &[Group; PARTITIONS]) -> Checked {
    let mut owners = BTreeMap::new();
    for (index, body) in visible(partitions)? {
        for needle in needles(&body.chunks) {
            if let Some(other) = owners.insert(needle, index) {
                return Err(broken(format!("{} and {} have the same bytes", KEYS[other], KEYS[index])));
            }
        }
    }
    Ok(())
}

fn open_renames(group: &Group, through: Timestamp) -> Checked<Vec<OpenRename>> {
    queries::open_renames(&group.kv, own(), Timestamp::ZERO, through, usize::MAX).map_err(unreadable)
}

/// Drops the record of each rename whose old names are removed in both datacenters.
fn forget_renames(partitions: &mut [Group; PARTITIONS], settled: Timestamp) -> Checked {
    for partition in 0..PARTITIONS {
        let mut stamps = Vec::new();
        for OpenRename { stamp, row } in open_renames(&partitions[partition], settled)? {
            let mut is_complete = true;
            for name in &row.old_names {
                let removed_at = queries::removed_at(&partitions[partition_of(index_of(&name.key))].kv, BUCKET, name);
                is_complete &= removed_at.map_err(unreadable)?.is_some_and(|at| at.timestamp <= settled);
            }
            stamps.extend(is_complete.then_some(stamp));
        }
        partitions[partition].apply(&Command::History(Box::new(HistoryStep::EndRenames { stamps, ended: settled })))?;
    }
    Ok(())
}

fn broken(what: String) -> Violation {
    Violation::new("C2 (one-owner-after-a-move)", what)
}

fn name_of(rename: &Rename) -> MoveName {
    MoveName { from: PartitionId(partition_of(rename.from) as u16), reserved: rename.reserved }
}

fn needles<'c>(chunks: impl IntoIterator<Item = &'c ChunkRef>) -> impl Iterator<Item = (VolumeId, NeedleKey)> {
    chunks.into_iter().flat_map(ChunkRef::fids).map(|fid| (fid.volume, fid.key))
}

/// The needles that are deleted when a row is reclaimed.
fn dead_needles(kv: &MemoryKv, row: &Reclaimable) -> Checked<Vec<(VolumeId, NeedleKey)>> {
    let live = LiveChunks::new(kv).and_then(|live| live.of(row)).map_err(unreadable)?;
    Ok(needles(row.chunks()).filter(|needle| !live.contains(needle)).collect())
}

fn visible(partitions: &[Group; PARTITIONS]) -> Checked<BTreeMap<usize, ObjectBody>> {
    let mut visible = BTreeMap::new();
    for index in 0..KEYS.len() {
        let row = queries::object(&partitions[partition_of(index)].kv, BUCKET, &key(index)).map_err(unreadable)?;
        visible.extend(row.and_then(|row| Some((index, row.body()?.clone()))));
    }
    Ok(visible)
}

/// Finds an object that refers to a deleted needle.
fn missing(
    objects: &BTreeMap<usize, ObjectBody>,
    deleted: &BTreeSet<(VolumeId, NeedleKey)>,
) -> Option<(&'static str, (VolumeId, NeedleKey))> {
    let all = objects.iter().flat_map(|(index, body)| needles(&body.chunks).map(|needle| (KEYS[*index], needle)));
    all.into_iter().find(|(_, needle)| deleted.contains(needle))
}
