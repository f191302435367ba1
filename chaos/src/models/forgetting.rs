//! Simulates one partition of a cluster in which a datacenter is destroyed and then forgotten (permanently removed).
//! The other datacenters are the survivors. The simulation tests how they agree on which data of the lost datacenter
//! remains (`meridian_replicator::Survivors`), and how keys with lost bytes fall back to older versions
//! (`meridian_index::lost_versions`, `RecoveryOperation::FallBack`).
//!
//! Each seed runs many instances of the model. In each instance, the first datacenter writes to one volume. Each
//! survivor has a part of the first datacenter's log, and a mirror that holds a prefix of the volume. Then the first
//! datacenter is destroyed. One survivor does not respond at first, and clients continue to write to all survivors.
//!
//! Invariant: the expected value of a key is derived from all writes that any survivor has, and from the longest
//! mirror.

use std::collections::BTreeMap;

use meridian_env::Random;
use meridian_index::kv::{MemoryKv, Overlay};
use meridian_index::{
    ChunkRef, Command, Condition, ForeignOutcome, IndexMachine, Machine, ObjectBody, ObjectOperation, ObjectOutcome,
    Operation, Outcome, Proposal, Refusal, Response, VersionMode, lost_versions, queries,
};
use meridian_replicator::{Batch, LogHead, Remains, Survivors};
use meridian_types::{
    BucketId, Cookie, DatacenterId, Fid, NeedleKey, ObjectKey, PartitionId, RequestId, Sequence, Stamp, Timestamp,
    VolumeId,
};

use crate::tally::Tally;
use crate::{Checked, Violation};

/// Number of simulation instances per seed, and number of steps before the datacenter is destroyed.
const WORLDS: u32 = 24;
const STEPS: u32 = 60;
/// Maximum number of rounds until the survivors must agree.
const ROUNDS_MAX: u32 = 2000;
const KEYS: u64 = 5;
const BUCKET: BucketId = BucketId([7; 16]);
const LOST: usize = 0;
const SITES: usize = 4;
/// Bytes of one object in the volume.
const SIZE: u64 = 100;

struct Site {
    id: DatacenterId,
    machine: IndexMachine,
    kv: MemoryKv,
    /// The length of this site's mirror of the lost datacenter's volume.
    mirror: u64,
}

/// A write or a delete of a key.
#[derive(Debug, Clone, Copy)]
struct Write {
    stamp: Stamp,
    /// Identifies the object; `None` for a delete.
    number: Option<u64>,
    /// The write's position in the log of the datacenter that accepted it.
    sequence: Sequence,
    /// The end offset of the write's bytes in the lost datacenter's volume, or 0 if it has no bytes there.
    end: u64,
}

struct World {
    sites: Vec<Site>,
    /// All writes and deletes, by the number of their key.
    writes: BTreeMap<u64, Vec<Write>>,
    /// The length of the lost datacenter's volume.
    end: u64,
    now: u64,
    numbers: u64,
}

/// Runs all simulation instances of a seed.
pub fn run(seed: u64, tally: &mut Tally) -> Checked {
    let mut rng = crate::seeded(seed ^ (u64::from(WORLDS) << 40));
    for _ in 0..WORLDS {
        let mut world = World::new()?;
        for _ in 0..STEPS {
            world.step(&mut rng)?;
        }
        world.forget(&mut rng, tally)?;
    }
    Ok(())
}

fn broken(what: impl std::fmt::Display) -> Violation {
    Violation::new("a forgotten datacenter", what.to_string())
}

fn key(number: u64) -> Checked<ObjectKey> {
    format!("k{number}").parse().map_err(broken)
}

fn datacenter(number: usize) -> Checked<DatacenterId> {
    DatacenterId::new(number as u8 + 1).map_err(broken)
}

impl Site {
    fn new(number: usize) -> Checked<Self> {
        let id = datacenter(number)?;
        let machine = IndexMachine { datacenter: id, partition: PartitionId(0) };
        Ok(Self { id, machine, kv: MemoryKv::new(), mirror: 0 })
    }

    fn apply(&mut self, command: &Command) -> Checked<Response> {
        let mut view = Overlay::new(&self.kv);
        let response = self.machine.apply(&mut view, &command.encode()).map_err(broken)?;
        let writes = view.into_writes();
        self.kv.apply(writes);
        Response::decode(&response).map_err(broken)
    }

    fn head_of(&self, origin: DatacenterId) -> Checked<LogHead> {
        if origin == self.id {
            return queries::log_head(&self.kv, origin).map_err(broken);
        }
        let cursor = queries::cursor(&self.kv, origin).map_err(broken)?;
        Ok(LogHead { position: cursor.position, closed: cursor.applied_through })
    }

    fn remains(&self, lost: DatacenterId, volume: VolumeId) -> Checked<Remains> {
        let head = self.head_of(lost)?;
        Ok(Remains {
            codes: BTreeMap::new(),
            is_given_up: true,
            applied: [(PartitionId(0), head.position)].into(),
            through: head.closed,
            mirrors: [(volume, self.mirror)].into(),
        })
    }
}

impl World {
    fn new() -> Checked<Self> {
        let sites = (0..SITES).map(Site::new).collect::<Checked<Vec<_>>>()?;
        Ok(Self { sites, writes: BTreeMap::new(), end: 0, now: 1, numbers: 0 })
    }

    fn volume(&self) -> Checked<VolumeId> {
        VolumeId::new(1, self.sites[LOST].id).map_err(broken)
    }

    fn step(&mut self, rng: &mut Random) -> Checked {
        let (at, other) = (rng.index(SITES), rng.index(SITES));
        match rng.below(10) {
            0..4 => self.write(if rng.chance(600) { LOST } else { at }, rng).map(drop),
            4..8 => self.pull(at, other, self.sites[other].id, rng.between(1, 3) as usize),
            _ => {
                // Bytes arrive in order, so a mirror is always a prefix of the volume.
                let more = rng.below(4) * SIZE;
                self.sites[at].mirror = (self.sites[at].mirror + more).min(self.end);
                Ok(())
            }
        }
    }

    /// Writes or deletes a random key. Returns the key's number, or `None` if there was nothing to delete.
    fn write(&mut self, at: usize, rng: &mut Random) -> Checked<Option<u64>> {
        (self.now, self.numbers) = (self.now + 1, self.numbers + 1);
        let (name, number) = (rng.below(KEYS), (!rng.chance(250)).then_some(self.numbers));
        let (bucket, key, mode, condition) = (BUCKET, key(name)?, VersionMode::Null, Condition::None);
        let mut end = 0;
        let operation = match number {
            None => Operation::Object(ObjectOperation::Delete { bucket, key, mode, condition }),
            Some(size) => {
                if at == LOST {
                    self.end += SIZE;
                    end = self.end;
                }
                let chunks = vec![self.chunk(at, end)?];
                let body = ObjectBody { size, etag: format!("{size:032x}"), chunks, ..ObjectBody::default() };
                Operation::Object(ObjectOperation::Put { bucket, key, mode, body, condition })
            }
        };
        let Some(stamp) = self.propose(at, operation)? else { return Ok(None) };
        let sequence = self.sites[at].head_of(stamp.datacenter)?.position.sequence;
        self.writes.entry(name).or_default().push(Write { stamp, number, sequence, end });
        Ok(Some(name))
    }

    /// The chunk of the latest write, in the volume of the datacenter `at`.
    fn chunk(&self, at: usize, end_offset: u64) -> Checked<ChunkRef> {
        let volume = VolumeId::new(1, self.sites[at].id).map_err(broken)?;
        let fid = Fid { volume, key: NeedleKey(self.numbers), cookie: Cookie(1) };
        Ok(ChunkRef {
            fid,
            whole_before: 0,
            compressed: None,
            length: SIZE as u32,
            end_offset,
            stamp: Timestamp::from_raw(self.now),
        })
    }

    /// Applies an operation in the datacenter `at`. Returns the operation's stamp, or `None` if nothing was changed.
    fn propose(&mut self, at: usize, operation: Operation) -> Checked<Option<Stamp>> {
        self.numbers += 1;
        let (now, mut request) = (Timestamp::from_raw(self.now << 8), [0; 16]);
        request[..8].copy_from_slice(&self.numbers.to_be_bytes());
        let site = &mut self.sites[at];
        let greatest = queries::state(&site.kv).map_err(broken)?.greatest;
        let stamp = Stamp::new(greatest.max(now).next(), site.id);
        let proposal = Proposal::new(RequestId(request), stamp, operation);
        match site.apply(&Command::Local(vec![proposal]))? {
            Response::Local(outcomes) => match outcomes.as_slice() {
                [Outcome::Object(ObjectOutcome::Stored { .. } | ObjectOutcome::Deleted { .. })] => Ok(Some(stamp)),
                [Outcome::Refused(Refusal::NoSuchVersion)] => Ok(None),
                other => Err(broken(format!("unexpected response {other:?} to a proposal"))),
            },
            other => Err(broken(format!("unexpected response {other:?} to a proposal"))),
        }
    }

    /// Site `to` pulls the log of `origin` from site `from`. Site `from` is either the origin itself or a relay.
    fn pull(&mut self, to: usize, from: usize, origin: DatacenterId, entries_max: usize) -> Checked {
        if to == from || self.sites[to].id == origin {
            return Ok(());
        }
        let (cursor, head) =
            (queries::cursor(&self.sites[to].kv, origin).map_err(broken)?, self.sites[from].head_of(origin)?);
        if head.position.sequence <= cursor.position.sequence {
            return Ok(());
        }
        let (at, next) = (cursor.position, cursor.position.sequence.next());
        let entries = queries::log_entries(&self.sites[from].kv, origin, at.incarnation, next, entries_max, usize::MAX);
        let batch = Batch::new(self.sites[from].id, at, entries.map_err(broken)?, &head).map_err(broken)?;
        match self.sites[to].apply(&Command::Foreign(batch))? {
            Response::Foreign(ForeignOutcome::Applied(_) | ForeignOutcome::Ignored(_)) => Ok(()),
            other => Err(broken(format!("unexpected response {other:?} to a batch"))),
        }
    }

    /// Destroys and forgets the first datacenter. Then checks that, in every survivor, each key shows the newest write
    /// whose log entry and bytes have both survived.
    fn forget(&mut self, rng: &mut Random, tally: &mut Tally) -> Checked {
        let (lost, volume) = (self.sites[LOST].id, self.volume()?);
        let mut expected = self.expected()?;
        let coordinator = 1 + rng.index(SITES - 1);
        let mut silent = Some(1 + rng.index(SITES - 1)).filter(|silent| *silent != coordinator);
        let mut survivors = Survivors::default();
        for round in 0.. {
            for site in 1..SITES {
                let remains = if silent == Some(site) { None } else { Some(self.sites[site].remains(lost, volume)?) };
                survivors.0.insert(self.sites[site].id, remains);
            }
            if survivors.differences().is_empty() {
                break;
            }
            if round > ROUNDS_MAX {
                return Err(broken(format!("no agreement: {:?}", survivors.differences())));
            }
            silent = silent.filter(|_| rng.chance(800));
            let (to, from) = (1 + rng.index(SITES - 1), 1 + rng.index(SITES - 1));
            if silent != Some(to) && silent != Some(from) {
                self.pull(to, from, lost, 3)?;
            }
        }
        for origin in 1..SITES {
            self.pull(coordinator, origin, self.sites[origin].id, usize::MAX)?;
        }
        // A client writes to a survivor meanwhile. That write must be preserved.
        let later = 1 + rng.index(SITES - 1);
        if let Some(name) = self.write(later, rng)? {
            expected.insert(name, self.writes[&name].last().and_then(|write| write.number));
        }
        self.fall_back(coordinator, &survivors, tally)?;
        for origin in 0..SITES {
            for (to, from) in (1..SITES).flat_map(|to| (1..SITES).map(move |from| (to, from))) {
                self.pull(to, from, self.sites[origin].id, usize::MAX)?;
            }
        }
        tally.add("C2 a key falls back to its newest complete write", 1);
        for (name, expected) in expected {
            for site in &self.sites[1..] {
                let shown = queries::object(&site.kv, BUCKET, &key(name)?).map_err(broken)?;
                let shown = shown.as_ref().and_then(|row| row.body()).map(|body| body.size);
                if shown != expected {
                    let what = format!("{} shows write {shown:?} of k{name}, expected {expected:?}", site.id);
                    return Err(Violation::new("C2 (forgotten-leaves-last)", what));
                }
            }
        }
        Ok(())
    }

    /// Finds the versions whose bytes are in no survivor's mirror, and makes their keys fall back to older versions.
    fn fall_back(&mut self, at: usize, survivors: &Survivors, tally: &mut Tally) -> Checked {
        let (volume, lengths) = (self.volume()?, survivors.volume_lengths());
        let left = lengths.get(&volume).copied().unwrap_or(0);
        let is_lost = |chunk: &ChunkRef| chunk.fid.volume == volume && chunk.end_offset > left;
        let page = lost_versions(&self.sites[at].kv, None, usize::MAX, &is_lost).map_err(broken)?;
        tally.add("forgotten: lost versions replaced", page.versions.len() as u64);
        for version in &page.versions {
            self.propose(at, Operation::fall_back(version, self.sites[LOST].id))?;
        }
        Ok(())
    }

    /// The expected write of each key: the newest write whose log entry and bytes have both survived. The value is
    /// `None` if that write is a delete, or if no write has survived.
    fn expected(&self) -> Checked<BTreeMap<u64, Option<u64>>> {
        let (lost, survivors) = (self.sites[LOST].id, &self.sites[1..]);
        let mirror = survivors.iter().map(|site| site.mirror).max().unwrap_or(0);
        let known = survivors.iter().map(|site| Ok(site.head_of(lost)?.position.sequence));
        let known = known.collect::<Checked<Vec<_>>>()?.into_iter().max().unwrap_or_default();
        let is_left =
            |write: &&Write| write.stamp.datacenter != lost || (write.sequence <= known && write.end <= mirror);
        let newest = |writes: &Vec<Write>| writes.iter().filter(is_left).max_by_key(|write| write.stamp)?.number;
        Ok(self.writes.iter().map(|(name, writes)| (*name, newest(writes))).collect())
    }
}
