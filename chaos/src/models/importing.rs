//! Simulates clients that write and delete keys in all datacenters while one datacenter imports the same keys from
//! another S3 store, the source (import-yields).
//!
//! Each seed runs many instances of the model. The first datacenter imports each key repeatedly, because a real import
//! makes several passes over the bucket. The objects in the source change meanwhile. Logs are exchanged late and in
//! pieces, so that the import does not know what clients do elsewhere. A client's delete leaves a delete marker, which
//! prevents the import from storing the key again. At the end, the import removes these markers. At that time, some
//! client writes may still be missing in the importing datacenter.
//!
//! Invariant: a key shows the last write or delete of a client, regardless of what is imported and in which order. Only
//! keys that no client has touched show the source's version.

use std::collections::BTreeMap;

use meridian_env::Random;
use meridian_index::kv::{MemoryKv, Overlay};
use meridian_index::{
    Command, Condition, Draft, ForeignOutcome, ImportOperation, IndexMachine, Machine, ObjectBody, ObjectOperation,
    ObjectOutcome, Original, Outcome, Proposal, Refusal, Response, VersionId, VersionKind, VersionMode, queries,
};
use meridian_replicator::{Batch, LogHead};
use meridian_types::{BucketId, DatacenterId, ObjectKey, PartitionId, RequestId, Stamp, Timestamp};

use crate::tally::Tally;
use crate::{Checked, Violation};

/// Number of worlds per seed, and of steps per world.
const WORLDS: u32 = 16;
const STEPS: u32 = 60;
const KEYS: u64 = 4;
const SITES: usize = 3;
const IMPORTING: usize = 0;
const BUCKET: BucketId = BucketId([9; 16]);
/// The time of the source's first version, in milliseconds since the Unix epoch.
const SOURCE_MS: u64 = 1_600_000_000_000;

struct Site {
    id: DatacenterId,
    machine: IndexMachine,
    kv: MemoryKv,
}

struct World {
    sites: Vec<Site>,
    /// For each key, the last write or delete by a client: its stamp, and the size of the object (`None` for a delete).
    clients: BTreeMap<u64, (Stamp, Option<u64>)>,
    /// For each key, the size of the object that the import stored last.
    imported: BTreeMap<u64, u64>,
    now: u64,
    numbers: u64,
}

/// Runs the worlds of a seed.
pub fn run(seed: u64, tally: &mut Tally) -> Checked {
    let mut rng = crate::seeded(seed ^ (u64::from(WORLDS) << 41));
    for _ in 0..WORLDS {
        let mut world = World::new()?;
        for _ in 0..STEPS {
            world.step(&mut rng, tally)?;
        }
        world.check(tally)?;
    }
    Ok(())
}

fn broken(what: impl std::fmt::Display) -> Violation {
    Violation::new("an import", what.to_string())
}

fn key(number: u64) -> Checked<ObjectKey> {
    format!("k{number}").parse().map_err(broken)
}

impl Site {
    fn new(number: usize) -> Checked<Self> {
        let id = DatacenterId::new(number as u8 + 1).map_err(broken)?;
        let machine = IndexMachine { datacenter: id, partition: PartitionId(0) };
        Ok(Self { id, machine, kv: MemoryKv::new() })
    }

    fn apply(&mut self, command: &Command) -> Checked<Response> {
        let mut view = Overlay::new(&self.kv);
        let response = self.machine.apply(&mut view, &command.encode()).map_err(broken)?;
        let writes = view.into_writes();
        self.kv.apply(writes);
        Response::decode(&response).map_err(broken)
    }

    fn head(&self) -> Checked<LogHead> {
        queries::log_head(&self.kv, self.id).map_err(broken)
    }
}

impl World {
    fn new() -> Checked<Self> {
        let sites = (0..SITES).map(Site::new).collect::<Checked<Vec<_>>>()?;
        Ok(Self { sites, clients: BTreeMap::new(), imported: BTreeMap::new(), now: 1, numbers: 0 })
    }

    fn step(&mut self, rng: &mut Random, tally: &mut Tally) -> Checked {
        let (at, other) = (rng.index(SITES), rng.index(SITES));
        self.now += 1;
        match rng.below(10) {
            0..3 => self.write(at, rng),
            3..5 => self.import(rng, tally),
            5 => self.withdraw(rng.below(KEYS), VersionKind::is_visible, tally),
            _ => self.pull(at, other, rng.between(1, 3) as usize),
        }
    }

    /// A client writes or deletes a key. The operation uses `VersionMode::Suspended`, because gateways use this mode
    /// while an unversioned bucket is being imported.
    fn write(&mut self, at: usize, rng: &mut Random) -> Checked {
        let (name, size) = (rng.below(KEYS), 1000 + self.numbers);
        let (bucket, key, mode, condition) = (BUCKET, key(name)?, VersionMode::Suspended, Condition::None);
        let is_delete = rng.chance(400);
        let operation = match is_delete {
            true => ObjectOperation::Delete { bucket, key, mode, condition },
            false => ObjectOperation::Put { bucket, key, mode, body: body(size), condition },
        };
        let (stamp, outcome) = self.propose(at, operation)?;
        if !matches!(outcome, Outcome::Object(ObjectOutcome::Stored { .. } | ObjectOutcome::Deleted { .. })) {
            return Err(broken(format!("unexpected outcome {outcome:?} for a client")));
        }
        let last = self.clients.entry(name).or_insert((stamp, None));
        if stamp >= last.0 {
            *last = (stamp, (!is_delete).then_some(size));
        }
        Ok(())
    }

    /// An import pass processes a key, which may have changed at the source.
    fn import(&mut self, rng: &mut Random, tally: &mut Tally) -> Checked {
        let (name, size) = (rng.below(KEYS), 1 + self.now / 10);
        let operation = ImportOperation::Put {
            bucket: BUCKET,
            key: key(name)?,
            mode: VersionMode::Null,
            body: Some(Box::new(body(size))),
            original: Box::new(Original { modified_ms: Some(SOURCE_MS + size), version_id: None, restored_at: None }),
            condition: Condition::None,
            upload: None,
        };
        match self.propose(IMPORTING, operation)?.1 {
            Outcome::Object(ObjectOutcome::Stored { .. }) => {
                tally.add("import: versions stored", 1);
                self.imported.insert(name, size);
                Ok(())
            }
            Outcome::Refused(Refusal::PreconditionFailed) => {
                tally.add("import: versions refused, because clients had written", 1);
                Ok(())
            }
            outcome => Err(broken(format!("unexpected outcome {outcome:?} for an import"))),
        }
    }

    /// The import removes the row of a key. The row is either an object that the source no longer has, or a delete
    /// marker that is no longer needed.
    fn withdraw(&mut self, name: u64, is_due: fn(&VersionKind) -> bool, tally: &mut Tally) -> Checked {
        let (bucket, key, version) = (BUCKET, key(name)?, VersionId::Null);
        let row = queries::version_row(&self.sites[IMPORTING].kv, bucket, &key, version).map_err(broken)?;
        let Some(row) = row.filter(|row| is_due(&row.kind)) else { return Ok(()) };
        let is_written = row.kind.is_visible() && !row.is_imported();
        match self.propose(IMPORTING, ImportOperation::Withdraw { bucket, key, version, stamp: row.stamp })?.1 {
            Outcome::Object(ObjectOutcome::Deleted { .. }) if !is_written => {
                tally.add("import: versions and markers removed", 1);
                if row.is_imported() {
                    self.imported.remove(&name);
                }
                Ok(())
            }
            Outcome::Refused(Refusal::PreconditionFailed) if is_written => Ok(()),
            outcome => Err(broken(format!("unexpected outcome {outcome:?} for a removal by an import"))),
        }
    }

    fn propose(&mut self, at: usize, operation: impl Into<Draft>) -> Checked<(Stamp, Outcome)> {
        self.numbers += 1;
        let (now, mut request) = (Timestamp::from_unix_ms(Timestamp::EPOCH_UNIX_MS + (1 << 35) + self.now), [0; 16]);
        request[..8].copy_from_slice(&self.numbers.to_be_bytes());
        let site = &mut self.sites[at];
        let greatest = queries::state(&site.kv).map_err(broken)?.greatest;
        let stamp = Stamp::new(greatest.max(now).next(), site.id);
        let proposal = Proposal::new(RequestId(request), stamp, operation);
        match site.apply(&Command::Local(vec![proposal]))? {
            Response::Local(mut outcomes) if outcomes.len() == 1 => Ok((stamp, outcomes.remove(0))),
            other => Err(broken(format!("unexpected response {other:?} to a proposal"))),
        }
    }

    fn pull(&mut self, to: usize, from: usize, entries_max: usize) -> Checked {
        if to == from {
            return Ok(());
        }
        let origin = self.sites[from].id;
        let (cursor, head) = (queries::cursor(&self.sites[to].kv, origin).map_err(broken)?, self.sites[from].head()?);
        if head.position.sequence <= cursor.position.sequence {
            return Ok(());
        }
        let (at, next) = (cursor.position, cursor.position.sequence.next());
        let entries = queries::log_entries(&self.sites[from].kv, origin, at.incarnation, next, entries_max, usize::MAX);
        let batch = Batch::new(origin, at, entries.map_err(broken)?, &head).map_err(broken)?;
        match self.sites[to].apply(&Command::Foreign(batch))? {
            Response::Foreign(ForeignOutcome::Applied(_)) => Ok(()),
            other => Err(broken(format!("unexpected response {other:?} to a batch"))),
        }
    }

    /// The import ends, and all logs arrive everywhere. Then every datacenter must show the clients' last writes.
    fn check(&mut self, tally: &mut Tally) -> Checked {
        for name in 0..KEYS {
            self.withdraw(name, |kind| *kind == VersionKind::DeleteMarker, tally)?;
        }
        for (to, from) in (0..SITES).flat_map(|to| (0..SITES).map(move |from| (to, from))) {
            self.pull(to, from, usize::MAX)?;
        }
        for name in 0..KEYS {
            let expected = match self.clients.get(&name) {
                Some((_, size)) => *size,
                None => self.imported.get(&name).copied(),
            };
            for site in &self.sites {
                let shown = queries::object(&site.kv, BUCKET, &key(name)?).map_err(broken)?;
                let shown = shown.as_ref().and_then(|row| row.body()).map(|body| body.size);
                if shown != expected {
                    let what = format!("{} shows {shown:?} under k{name}, expected {expected:?}", site.id);
                    return Err(Violation::new("C4 (import-yields)", what));
                }
            }
            tally.add("C2 no import overrides a write or a delete", 1);
        }
        Ok(())
    }
}

/// An object that is identified by its size.
fn body(size: u64) -> ObjectBody {
    ObjectBody { size, etag: format!("{size:032x}"), ..ObjectBody::default() }
}
