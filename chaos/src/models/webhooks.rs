//! Simulates the delivery of one partition's events to a webhook. It runs the production state machine
//! (`meridian_replicator::EventDelivery`) over the production log (`meridian_index::events_behind`).
//!
//! Many instances of the model run for each seed. Clients write, log entries are trimmed once the webhook no longer
//! needs them, and the webhook's receiver sometimes fails. The leader can be replaced at any step.
//!
//! Invariant: the check expects an event for each change that was acknowledged to a client. It does not derive the
//! expected events from the log.

use std::collections::BTreeMap;

use meridian_env::Random;
use meridian_index::kv::{MemoryKv, Overlay};
use meridian_index::{
    Command, Condition, EventMove, EventTarget, IndexMachine, Machine, ObjectBody, ObjectEvent, ObjectOperation,
    ObjectOutcome, Operation, Outcome, Proposal, Refusal, Response, VersionMode, queries,
};
use meridian_replicator::{DeliveryEffect, DeliveryEvent, DeliveryProgress, EventDelivery, OriginCursor, StableTimes};
use meridian_types::{BucketId, DatacenterId, ObjectKey, PartitionId, RequestId, Sequence, Stamp};

use crate::tally::Tally;
use crate::{Checked, Violation};

/// Each seed runs `WORLDS` instances of the simulation. Each instance runs `STEPS` steps with faults.
const WORLDS: u32 = 12;
const STEPS: u32 = 400;
/// The number of final steps, which run without faults. After these steps, all events must have arrived.
const STEPS_TO_END_MAX: u32 = 5_000;
const KEYS: u64 = 4;
const BUCKET: BucketId = BucketId([7; 16]);
/// A bucket whose events are not sent.
const OTHER_BUCKET: BucketId = BucketId([8; 16]);

struct World {
    id: DatacenterId,
    machine: IndexMachine,
    kv: MemoryKv,
    delivery: EventDelivery,
    /// The next effect to perform. `delivery` waits for its result.
    effect: DeliveryEffect,
    /// The events that were read last.
    events: Vec<ObjectEvent>,
    now_ms: u64,
    requests: u64,
    receiver_works: bool,
    /// For each key, `written` lists the changes that were acknowledged to clients, and `received` lists the changes
    /// that the receiver has accepted. Both lists are in the order of occurrence.
    written: BTreeMap<String, Vec<Stamp>>,
    received: BTreeMap<String, Vec<Stamp>>,
}

/// Runs all instances of the simulation for one seed.
pub fn run(seed: u64, tally: &mut Tally) -> Checked {
    let mut rng = crate::seeded(seed ^ (u64::from(WORLDS) << 48));
    for _ in 0..WORLDS {
        let mut world = World::new()?;
        for _ in 0..STEPS {
            world.step(&mut rng, tally)?;
        }
        world.finish(tally)?;
    }
    Ok(())
}

fn broken(what: impl std::fmt::Display) -> Violation {
    Violation::new("events", what.to_string())
}

fn target() -> EventTarget {
    EventTarget { bucket: BUCKET, id: "rule".to_owned() }
}

impl World {
    fn new() -> Checked<Self> {
        let id = DatacenterId::new(1).map_err(broken)?;
        let machine = IndexMachine { datacenter: id, partition: PartitionId(0) };
        let mut delivery = EventDelivery::new(DeliveryProgress::default());
        let effect = delivery.step(0, DeliveryEvent::Tick);
        let mut world = Self {
            id,
            machine,
            kv: MemoryKv::new(),
            delivery,
            effect,
            events: Vec::new(),
            now_ms: 0,
            requests: 0,
            receiver_works: true,
            written: BTreeMap::new(),
            received: BTreeMap::new(),
        };
        world.commit(DeliveryProgress::default())?;
        Ok(world)
    }

    fn apply(&mut self, command: &Command) -> Checked<Response> {
        let mut view = Overlay::new(&self.kv);
        let response = self.machine.apply(&mut view, &command.encode()).map_err(broken)?;
        let writes = view.into_writes();
        self.kv.apply(writes);
        Response::decode(&response).map_err(broken)
    }

    fn step(&mut self, rng: &mut Random, tally: &mut Tally) -> Checked {
        self.now_ms += rng.below(400);
        match rng.below(100) {
            0..30 => self.write(rng),
            30..38 => self.trim(),
            38..42 => {
                self.receiver_works = !self.receiver_works;
                tally.add("webhook: stops or starts to respond", 1);
                Ok(())
            }
            42..46 => self.replace_leader(rng, tally),
            _ => self.deliver(tally),
        }
    }

    fn write(&mut self, rng: &mut Random) -> Checked {
        self.requests += 1;
        let name = format!("k{}", rng.below(KEYS));
        let (bucket, mode, condition) =
            (if rng.chance(300) { OTHER_BUCKET } else { BUCKET }, VersionMode::Null, Condition::None);
        let key: ObjectKey = name.parse().map_err(broken)?;
        let body = ObjectBody { size: 1, etag: format!("{:032x}", self.requests), ..ObjectBody::default() };
        let operation = match rng.chance(250) {
            true => Operation::Object(ObjectOperation::Delete { bucket, key, mode, condition }),
            false => Operation::Object(ObjectOperation::Put { bucket, key, mode, body, condition }),
        };
        let mut request = [0; 16];
        request[..8].copy_from_slice(&self.requests.to_be_bytes());
        let greatest = queries::state(&self.kv).map_err(broken)?.greatest;
        // A new leader's clock may be slow. Its proposal must be refused, or events would be out of order.
        let is_late = rng.chance(100);
        let stamp = Stamp::new(if is_late { greatest } else { greatest.next() }, self.id);
        let proposal = Proposal::new(RequestId(request), stamp, operation);
        match self.apply(&Command::Local(vec![proposal]))? {
            Response::Local(outcomes) => match outcomes.as_slice() {
                [Outcome::Object(ObjectOutcome::Stored { .. } | ObjectOutcome::Deleted { .. })] if bucket == BUCKET => {
                    self.written.entry(name).or_default().push(stamp);
                    Ok(())
                }
                [Outcome::Object(ObjectOutcome::Stored { .. } | ObjectOutcome::Deleted { .. })] => Ok(()),
                [Outcome::Refused(Refusal::Restamp { .. })] if is_late => Ok(()),
                other => Err(broken(format!("unexpected response {other:?} to a proposal"))),
            },
            other => Err(broken(format!("unexpected response {other:?} to a proposal"))),
        }
    }

    /// Trims the log entries that the webhook no longer needs. Acts as if every other datacenter already had all
    /// entries.
    fn trim(&mut self) -> Checked {
        let greatest = queries::state(&self.kv).map_err(broken)?.greatest;
        let times = StableTimes { meta: greatest, data: greatest, settled: greatest };
        while self.apply(&Command::Stable(times))? == (Response::Progress { more: true }) {}
        let through = OriginCursor { sequence: Sequence(u64::MAX), ..OriginCursor::ZERO };
        self.apply(&Command::TrimLog { origin: self.id, through }).map(drop)
    }

    /// Replaces the leader. The new leader knows only the committed progress. A request that the old leader was sending
    /// may still reach the receiver.
    fn replace_leader(&mut self, rng: &mut Random, tally: &mut Tally) -> Checked {
        if self.effect == DeliveryEffect::Send && rng.chance(500) {
            self.receive();
        }
        let known = queries::event_progress(&self.kv).map_err(broken)?;
        let committed = known.first().map(|(_, progress)| *progress).ok_or_else(|| broken("no progress is stored"))?;
        self.delivery = EventDelivery::new(committed);
        self.effect = self.delivery.step(self.now_ms, DeliveryEvent::Tick);
        tally.add("webhook: the leader is replaced", 1);
        Ok(())
    }

    fn receive(&mut self) {
        for event in &self.events {
            self.received.entry(event.key.as_str().to_owned()).or_default().push(event.stamp);
        }
    }

    fn commit(&mut self, progress: DeliveryProgress) -> Checked {
        let moves = vec![EventMove { target: target(), progress: Some(progress) }];
        self.apply(&Command::MoveEvents { moves }).map(drop)
    }

    /// Performs one effect of the delivery.
    fn deliver(&mut self, tally: &mut Tally) -> Checked {
        let event = match self.effect {
            DeliveryEffect::Read { after, events_max } => {
                let wanted = |event: &ObjectEvent| event.bucket == BUCKET;
                let page =
                    meridian_index::events_behind(&self.kv, self.id, after, events_max, &wanted).map_err(broken)?;
                if page.missed > 0 {
                    let what = format!("{} entries were trimmed before they were read", page.missed);
                    return Err(Violation::new("C2 (events-wait-for-accept)", what));
                }
                self.events = page.events;
                DeliveryEvent::Read { after, through: page.through, events: self.events.len(), missed: 0 }
            }
            DeliveryEffect::Send if self.receiver_works => {
                self.receive();
                tally.add("… events accepted by a webhook", self.events.len() as u64);
                DeliveryEvent::Accepted
            }
            DeliveryEffect::Send => DeliveryEvent::Failed { reason: "no response".to_owned() },
            DeliveryEffect::Commit { progress } => {
                self.commit(progress)?;
                DeliveryEvent::Committed
            }
            DeliveryEffect::Wait { .. } => DeliveryEvent::Tick,
        };
        self.effect = self.delivery.step(self.now_ms, event);
        Ok(())
    }

    fn finish(&mut self, tally: &mut Tally) -> Checked {
        self.receiver_works = true;
        for _ in 0..STEPS_TO_END_MAX {
            self.now_ms += 100;
            self.deliver(tally)?;
        }
        tally.add("C2 a webhook has every event in order (events-wait-for-accept)", 1);
        for (key, written) in &self.written {
            let mut first: Vec<Stamp> = Vec::new();
            for stamp in self.received.get(key).into_iter().flatten() {
                if !first.contains(stamp) {
                    first.push(*stamp);
                }
            }
            if first != *written {
                let what = format!("{key} has the changes {written:?}, and the webhook received {first:?}");
                return Err(Violation::new("C2 (events-wait-for-accept)", what));
            }
        }
        Ok(())
    }
}
