//! Simulates one partition of a cluster. Datacenters join, lose their disks, or are unreachable for longer than the
//! logs are retained. Such a datacenter makes a full copy: it reads all rows of the partition from another datacenter
//! and merges them. The simulation tests the production code for full copies (`meridian_replicator::PartitionCopy`,
//! `Command::Adopt`), for stable times (the times up to which every datacenter has all changes) and for log trimming.
//!
//! This is a small simulation, separate from the main one in `world.rs`. Each seed runs many instances of this
//! simulation, called worlds. There are three datacenters, and the faults affect the third one. A full copy makes one
//! remote call per step, so any other event can happen between two of its calls. Logs are trimmed as early as possible.
//!
//! Invariant: every write must survive. A datacenter loses its disks only after all writes that it acknowledged have
//! reached another datacenter.

use std::collections::BTreeMap;

use meridian_env::Random;
use meridian_index::kv::{MemoryKv, Overlay};
use meridian_index::{
    Change, Command, Condition, CopiedPart, CopyPhase, CopyReason, CopyRow, ForeignOutcome, IndexMachine, Machine,
    ObjectBody, ObjectOperation, ObjectOutcome, Operation, Outcome, Proposal, Response, VersionMode, queries,
};
use meridian_replicator::{
    Batch, CopyEffect, CopyEvent, CopyNeeds, CopyStage, LogHead, MemberReport, OriginCursor, PartitionCopy,
    PullDecision, PullRefusal, SourceReport, StableTimes, StableView, decide_pull,
};
use meridian_types::{BucketId, DatacenterId, Incarnation, ObjectKey, PartitionId, RequestId, Stamp, Timestamp};

use crate::tally::Tally;
use crate::{Checked, Violation};

/// The number of worlds per seed, and the number of steps per world during which faults are injected.
const WORLDS: u32 = 8;
const STEPS: u32 = 260;
/// After the faults have ended, everything must be fully replicated within this number of rounds.
const ROUNDS_MAX: u32 = 400;
const KEYS: u64 = 5;
/// Probability, per thousand, that a write only sets tags.
const TAGS_PER_MILLE: u64 = 250;
const BUCKET: BucketId = BucketId([7; 16]);
/// The datacenter that the faults affect.
const THIRD: usize = 2;
/// Size of one part of a full copy, in bytes of rows.
const PART_SIZE: usize = 300;

struct Site {
    id: DatacenterId,
    machine: IndexMachine,
    kv: MemoryKv,
    view: StableView,
    copy: Option<Copying>,
    /// The member (another datacenter) that trimmed log entries before this datacenter had applied them. As in
    /// production, a full copy reads from that member first. Otherwise two members that are missing the same entries
    /// would copy from each other forever.
    outdated_by: Option<DatacenterId>,
}

struct Copying {
    copy: PartitionCopy,
    began: Timestamp,
    /// The next step of the copy.
    effect: Option<CopyEffect>,
    views: BTreeMap<u64, MemoryKv>,
}

struct World {
    sites: Vec<Site>,
    /// The newest write or delete of each key: its stamp, and `true` if it is a write.
    winners: BTreeMap<u64, (Stamp, bool)>,
    /// Links to the third datacenter are cut.
    is_away: bool,
    /// The third datacenter has not joined, and the others do not know that it exists.
    is_absent: bool,
    now: u64,
    numbers: u64,
}

/// Runs the worlds of a seed.
pub fn run(seed: u64, tally: &mut Tally) -> Checked {
    let mut rng = crate::seeded(seed ^ (u64::from(WORLDS) << 32));
    for _ in 0..WORLDS {
        let mut world = World::new(rng.chance(300))?;
        for _ in 0..STEPS {
            world.step(&mut rng, tally)?;
        }
        world.heal(&mut rng, tally)?;
    }
    Ok(())
}

fn broken(what: impl std::fmt::Display) -> Violation {
    Violation::new("a full copy", what.to_string())
}

fn key(number: u64) -> Checked<ObjectKey> {
    format!("k{number}").parse().map_err(broken)
}

impl Site {
    fn new(number: usize, members: &[DatacenterId]) -> Checked<Self> {
        let id = datacenter(number)?;
        let machine = IndexMachine { datacenter: id, partition: PartitionId(0) };
        let view = StableView::new(members.iter().copied(), StableTimes::default());
        Ok(Self { id, machine, kv: MemoryKv::new(), view, copy: None, outdated_by: None })
    }

    fn apply(&mut self, command: &Command) -> Checked<Response> {
        let mut view = Overlay::new(&self.kv);
        let response = self.machine.apply(&mut view, &command.encode()).map_err(broken)?;
        let writes = view.into_writes();
        self.kv.apply(writes);
        Response::decode(&response).map_err(broken)
    }

    fn copy_row(&self) -> Checked<Option<CopyRow>> {
        queries::copy_row(&self.kv).map_err(broken)
    }

    fn head_of(&self, origin: DatacenterId) -> Checked<LogHead> {
        if origin == self.id {
            return queries::log_head(&self.kv, origin).map_err(broken);
        }
        let cursor = queries::cursor(&self.kv, origin).map_err(broken)?;
        Ok(LogHead { position: cursor.position, closed: cursor.applied_through })
    }

    fn report(&self, members: &[DatacenterId]) -> Checked<MemberReport> {
        let through = |source: &DatacenterId| {
            let at = queries::cursor(&self.kv, *source).map_err(broken)?.applied_through;
            Ok(SourceReport { source: *source, meta: at, data: at })
        };
        let others = members.iter().filter(|member| **member != self.id);
        let sources = others.map(through).collect::<Checked<Vec<_>>>()?;
        let stamped_through = queries::state(&self.kv).map_err(broken)?.greatest;
        Ok(MemberReport { member: self.id, stamped_through, sources })
    }
}

fn datacenter(number: usize) -> Checked<DatacenterId> {
    DatacenterId::new(number as u8 + 1).map_err(broken)
}

fn stage_of(row: &CopyRow) -> CopyStage {
    match row.phase {
        CopyPhase::Rows if row.has_all_rows() => CopyStage::Merged,
        CopyPhase::Rows => CopyStage::Rows { after: row.after.clone() },
        CopyPhase::Logs => CopyStage::Logs,
        CopyPhase::Done => CopyStage::Done,
    }
}

impl World {
    fn new(is_absent: bool) -> Checked<Self> {
        let all = (0..=THIRD).map(datacenter).collect::<Checked<Vec<_>>>()?;
        let known = if is_absent { &all[..THIRD] } else { &all[..] };
        let site = |number| Site::new(number, if number == THIRD { &all } else { known });
        let sites = (0..=THIRD).map(site).collect::<Checked<Vec<_>>>()?;
        Ok(Self { sites, winners: BTreeMap::new(), is_away: is_absent, is_absent, now: 1, numbers: 0 })
    }

    fn members(&self) -> Vec<DatacenterId> {
        let count = if self.is_absent { THIRD } else { THIRD + 1 };
        self.sites[..count].iter().map(|site| site.id).collect()
    }

    fn is_cut(&self, one: usize, other: usize) -> bool {
        self.is_away && (one == THIRD || other == THIRD)
    }

    fn step(&mut self, rng: &mut Random, tally: &mut Tally) -> Checked {
        self.now += 1;
        let (at, other) = (rng.index(THIRD + 1), rng.index(THIRD + 1));
        match rng.below(100) {
            0..25 => self.write(at, rng)?,
            25..50 => self.pull(at, other, rng.between(1, 4) as usize, tally)?,
            50..62 => self.exchange_reports(at, other)?,
            62..72 => self.release(at, tally)?,
            72..92 => self.copy(at, rng, tally)?,
            92..95 => self.close(at)?,
            95..97 if self.is_away => self.cut_logs(at, tally)?,
            97 if self.is_absent => self.join(tally)?,
            97 => self.is_away = !self.is_away,
            98 if !self.is_absent => self.lose_disks(tally)?,
            _ => {}
        }
        Ok(())
    }

    fn write(&mut self, at: usize, rng: &mut Random) -> Checked {
        if at == THIRD && self.is_absent {
            return Ok(());
        }
        self.numbers += 1;
        let (number, deletes, sets_tags) = (rng.below(KEYS), rng.chance(400), rng.chance(TAGS_PER_MILLE));
        let (bucket, name, mode, condition) = (BUCKET, key(number)?, VersionMode::Null, Condition::None);
        let operation = match deletes {
            _ if sets_tags => {
                let change = Change::Tags(vec![("number".to_owned(), self.numbers.to_string())]);
                Operation::Object(ObjectOperation::Annotate {
                    bucket,
                    key: name,
                    version: None,
                    change,
                    bypass_governance: false,
                    read: None,
                })
            }
            true => Operation::Object(ObjectOperation::Delete { bucket, key: name, mode, condition }),
            false => {
                let body =
                    ObjectBody { size: self.numbers, etag: format!("{:032x}", self.numbers), ..ObjectBody::default() };
                Operation::Object(ObjectOperation::Put { bucket, key: name, mode, body, condition })
            }
        };
        let site = &mut self.sites[at];
        let greatest = queries::state(&site.kv).map_err(broken)?.greatest;
        let stamp = Stamp::new(greatest.max(Timestamp::from_raw(self.now << 8)).next(), site.id);
        let mut request = [0; 16];
        request[..8].copy_from_slice(&self.numbers.to_be_bytes());
        let outcome = site.apply(&Command::Local(vec![Proposal::new(RequestId(request), stamp, operation)]))?;
        let is_done = match outcome {
            // Setting tags does not change the object's stamp.
            Response::Local(outcomes) => outcomes
                .iter()
                .all(|it| matches!(it, Outcome::Object(ObjectOutcome::Stored { .. } | ObjectOutcome::Deleted { .. }))),
            other => return Err(broken(format!("unexpected response {other:?} to a write"))),
        };
        if is_done {
            let winner = self.winners.entry(number).or_insert((stamp, !deletes));
            if winner.0 < stamp {
                *winner = (stamp, !deletes);
            }
        }
        Ok(())
    }

    fn close(&mut self, at: usize) -> Checked {
        let to = Timestamp::from_raw(self.now << 8);
        self.sites[at].apply(&Command::Close(to)).map(drop)
    }

    fn pull(&mut self, to: usize, from: usize, entries_max: usize, tally: &mut Tally) -> Checked {
        if to == from || self.is_cut(to, from) || self.sites[to].copy_row()?.is_some_and(|row| row.delays_logs()) {
            return Ok(());
        }
        let source = &self.sites[from];
        if source.copy_row()?.is_some_and(|row| row.is_incomplete()) {
            return Ok(());
        }
        let origin = source.id;
        let cursor = queries::cursor(&self.sites[to].kv, origin).map_err(broken)?;
        let at = cursor.position;
        let head = source.head_of(origin)?;
        let oldest = queries::oldest_kept(&source.kv, origin).map_err(broken)?;
        let hash = queries::entry_hash_at(&source.kv, origin, at.incarnation, at.sequence).map_err(broken)?;
        let entries = match decide_pull(&head, oldest, &at, hash) {
            PullDecision::Serve { from } => {
                queries::log_entries(&source.kv, origin, at.incarnation, from, entries_max, usize::MAX)
                    .map_err(broken)?
            }
            PullDecision::UpToDate => Vec::new(),
            PullDecision::NeedsFullSync => {
                tally.add("copy: a cursor before the start of a log", 1);
                self.sites[to].outdated_by = Some(origin);
                return Ok(());
            }
            PullDecision::Refuse(refusal) => return Err(broken(refusal)),
        };
        let batch = Batch::new(origin, at, entries, &head).map_err(broken)?;
        self.deliver(to, batch)
    }

    fn deliver(&mut self, to: usize, batch: Batch) -> Checked {
        match self.sites[to].apply(&Command::Foreign(batch))? {
            Response::Foreign(ForeignOutcome::Applied(_) | ForeignOutcome::Ignored(_)) => Ok(()),
            other => Err(broken(format!("unexpected response {other:?} to a batch"))),
        }
    }

    fn exchange_reports(&mut self, at: usize, other: usize) -> Checked {
        let members = self.members();
        let is_known = members.contains(&self.sites[other].id);
        if !self.is_cut(at, other) && is_known {
            let report = self.sites[other].report(&members)?;
            self.sites[at].view.report(report);
        }
        Ok(())
    }

    /// Commits the stable times, and then trims the log entries that every member has applied according to these times.
    fn release(&mut self, at: usize, tally: &mut Tally) -> Checked {
        let members = self.members();
        let site = &mut self.sites[at];
        let own = site.report(&members)?;
        site.view.report(own);
        let times = site.view.times();
        while site.apply(&Command::Stable(times))? == (Response::Progress { more: true }) {}
        for (origin, through) in queries::released(&site.kv, site.id).map_err(broken)? {
            site.apply(&Command::TrimLog { origin, through })?;
            tally.add("copy: logs trimmed", 1);
        }
        Ok(())
    }

    /// Truncates the logs, as if they had grown too large while a member is unreachable.
    fn cut_logs(&mut self, at: usize, tally: &mut Tally) -> Checked {
        let site = &mut self.sites[at];
        for number in 0..=THIRD {
            let origin = datacenter(number)?;
            let position = site.head_of(origin)?.position;
            site.apply(&Command::CutLog { origin, through: OriginCursor::from(position) })?;
        }
        tally.add("copy: logs cut", 1);
        Ok(())
    }

    /// The third datacenter is added. The first datacenter learns of it immediately, and the second one later.
    fn join(&mut self, tally: &mut Tally) -> Checked {
        (self.is_absent, self.is_away) = (false, false);
        let new = self.sites[THIRD].id;
        // The second datacenter learns of the new member only when the new member sends it `RequestCount`.
        self.sites[0].view.add_member(new);
        self.begin(THIRD, CopyReason::Joining)?;
        tally.add("copy: a datacenter joins", 1);
        Ok(())
    }

    /// The third datacenter loses its disks, but only if all writes that it acknowledged have reached another
    /// datacenter.
    fn lose_disks(&mut self, tally: &mut Tally) -> Checked {
        let lost = self.sites[THIRD].id;
        let head = self.sites[THIRD].head_of(lost)?.position.sequence;
        let has_all = |site: &Site| Ok(site.head_of(lost)?.position.sequence == head);
        let is_stored = has_all(&self.sites[0])? || has_all(&self.sites[1])?;
        let copies = self.sites.iter().any(|site| site.copy.is_some() || site.outdated_by.is_some());
        if !is_stored || copies || self.is_away {
            return Ok(());
        }
        let incarnation = queries::state(&self.sites[THIRD].kv).map_err(broken)?.incarnation;
        let members = self.members();
        self.sites[THIRD] = Site::new(THIRD, &members)?;
        self.sites[THIRD].apply(&Command::RaiseIncarnation { to: Incarnation(incarnation.0 + 1) })?;
        self.begin(THIRD, CopyReason::DisksLost)?;
        tally.add("copy: all disks of a datacenter lost", 1);
        Ok(())
    }

    fn begin(&mut self, at: usize, reason: CopyReason) -> Checked {
        let began = Timestamp::from_raw(self.now << 8);
        let mut members = self.members();
        members.retain(|id| *id != self.sites[at].id);
        if self.now.is_multiple_of(2) {
            members.reverse(); // varies the member that the copy reads from first
        }
        let preferred = self.sites[at].outdated_by;
        members.sort_by_key(|id| Some(*id) != preferred);
        let response = self.sites[at].apply(&Command::StartCopy { reason, began, again: false })?;
        let Response::Copy { row: Some(row), .. } = response else { return Err(broken("the copy did not start")) };
        let is_empty = !row.reason.is_served_meanwhile();
        let needs = CopyNeeds { to_be_counted: is_empty, own_log: is_empty };
        let mut copy = PartitionCopy::new(needs, members);
        let mut effects = Vec::new();
        copy.step(CopyEvent::Started { stage: stage_of(&row) }, &mut effects);
        self.sites[at].copy = Some(Copying { copy, began: row.began, effect: effects.pop(), views: BTreeMap::new() });
        Ok(())
    }

    /// Performs one step of a datacenter's full copy. If no copy is running, there are two cases. If a restart has
    /// interrupted a copy, that copy is resumed. Otherwise, if a member has trimmed log entries that this datacenter
    /// needs, a new copy begins.
    fn copy(&mut self, at: usize, rng: &mut Random, tally: &mut Tally) -> Checked {
        let Some(mut copying) = self.sites[at].copy.take() else {
            let row = self.sites[at].copy_row()?.filter(|row| row.phase != CopyPhase::Done);
            if let Some(row) = row {
                self.begin(at, row.reason)?; // resumes the interrupted copy
            } else if self.sites[at].outdated_by.is_some() {
                self.begin(at, CopyReason::AwayTooLong)?;
            }
            return Ok(());
        };
        if rng.chance(30) {
            tally.add("copy: restarted in the middle", 1);
            self.sites[at].outdated_by = None; // a restart loses this field, because it is not stored
            return Ok(());
        }
        let Some(effect) = copying.effect.take() else { return Ok(()) };
        let event = self.perform(at, &mut copying, effect, tally)?;
        let mut effects = Vec::new();
        copying.copy.step(event, &mut effects);
        copying.effect = effects.pop();
        if copying.copy.is_done() {
            self.sites[at].outdated_by = None;
            tally.add("copy: complete", 1);
        } else {
            self.sites[at].copy = Some(copying);
        }
        Ok(())
    }

    fn perform(
        &mut self,
        at: usize,
        copying: &mut Copying,
        effect: CopyEffect,
        tally: &mut Tally,
    ) -> Checked<CopyEvent> {
        let failed = || Ok(CopyEvent::Failed { reason: "the link is cut".to_owned() });
        let (began, own) = (copying.began, self.sites[at].id);
        let number = |member: DatacenterId| usize::from(member.get()) - 1;
        Ok(match effect {
            CopyEffect::Retry { .. } => CopyEvent::Tick,
            CopyEffect::RequestCount { member } | CopyEffect::TakeBack { member }
                if self.is_cut(at, number(member)) =>
            {
                return failed();
            }
            CopyEffect::CopyPart { from, .. } if self.is_cut(at, number(from)) => return failed(),
            CopyEffect::RequestCount { member } => {
                let view = &mut self.sites[number(member)].view;
                view.add_member(own);
                view.count_as_empty(own);
                CopyEvent::Counted
            }
            CopyEffect::CopyPart { from, view, after } => {
                let source = &self.sites[number(from)];
                if view.is_none() && source.copy_row()?.is_some_and(|row| row.is_incomplete()) {
                    return Ok(CopyEvent::Failed { reason: "the source is incomplete, too".to_owned() });
                }
                let (name, kv) = match view.and_then(|name| Some((name, copying.views.get(&name)?.clone()))) {
                    Some(held) => held,
                    None => {
                        self.numbers += 1;
                        copying.views.insert(self.numbers, source.kv.clone());
                        (self.numbers, source.kv.clone())
                    }
                };
                let (rows, through) = queries::copied_rows(&kv, &after, PART_SIZE).map_err(broken)?;
                let logs = queries::copied_logs(&kv, from).map_err(broken)?;
                let part = CopiedPart { began, after, through, rows, logs };
                match self.sites[at].apply(&Command::Adopt(Box::new(part)))? {
                    Response::Copy { row: Some(row), refusal: None } => {
                        tally.add("copy: parts merged", 1);
                        CopyEvent::Merged { view: name, stage: stage_of(&row) }
                    }
                    other => return Err(broken(format!("unexpected response {other:?} to a part"))),
                }
            }
            CopyEffect::EndStage { stage } => {
                let phase = if stage == CopyStage::Logs { CopyPhase::Logs } else { CopyPhase::Rows };
                loop {
                    match self.sites[at].apply(&Command::EndCopyPhase { began, phase })? {
                        Response::Copy { row: Some(row), .. } if row.phase != phase => {
                            return Ok(CopyEvent::Committed { stage: stage_of(&row) });
                        }
                        Response::Copy { row: Some(_), .. } => {}
                        other => return Err(broken(format!("unexpected response {other:?} to the end of a phase"))),
                    }
                }
            }
            CopyEffect::StartAgain => {
                self.now += 1;
                copying.began = Timestamp::from_raw(self.now << 8);
                let command = Command::StartCopy { reason: CopyReason::DisksLost, began: copying.began, again: true };
                match self.sites[at].apply(&command)? {
                    Response::Copy { row: Some(row), .. } => CopyEvent::Committed { stage: stage_of(&row) },
                    other => return Err(broken(format!("unexpected response {other:?} to a copy that begins again"))),
                }
            }
            CopyEffect::TakeBack { member } => {
                let head = self.sites[at].head_of(own)?;
                let source = &self.sites[number(member)];
                let (theirs, at_head) = (source.head_of(own)?, head.position);
                let oldest = queries::oldest_kept(&source.kv, own).map_err(broken)?;
                let hash = queries::entry_hash_at(&source.kv, own, at_head.incarnation, at_head.sequence);
                match decide_pull(&theirs, oldest, &at_head, hash.map_err(broken)?) {
                    PullDecision::Serve { from } => {
                        let entries =
                            queries::log_entries(&source.kv, own, at_head.incarnation, from, usize::MAX, usize::MAX);
                        let batch = Batch::new(source.id, at_head, entries.map_err(broken)?, &theirs);
                        self.deliver(at, batch.map_err(broken)?)?;
                    }
                    PullDecision::NeedsFullSync => return Ok(CopyEvent::TookTooLate),
                    PullDecision::UpToDate if theirs.closed > head.closed => {
                        let batch = Batch::new(source.id, at_head, Vec::new(), &theirs).map_err(broken)?;
                        self.deliver(at, batch)?;
                    }
                    PullDecision::UpToDate | PullDecision::Refuse(PullRefusal::BeyondHead { .. }) => {}
                    PullDecision::Refuse(refusal) => return Err(broken(refusal)),
                }
                CopyEvent::TookBack
            }
        })
    }

    /// Ends all faults. All writes must then reach all datacenters, and every tombstone must be removed.
    fn heal(&mut self, rng: &mut Random, tally: &mut Tally) -> Checked {
        self.is_away = false;
        if self.is_absent {
            self.join(tally)?;
        }
        for round in 0..ROUNDS_MAX {
            self.now += 1;
            for at in 0..=THIRD {
                self.close(at)?;
                self.copy(at, rng, tally)?;
                for other in 0..=THIRD {
                    self.pull(at, other, usize::MAX, tally)?;
                    self.exchange_reports(at, other)?;
                }
                self.release(at, tally)?;
            }
            if round % 10 == 9 && self.is_whole()? {
                return self.check(tally);
            }
        }
        Err(Violation::new("C8", "a copy did not finish or tombstones remain after all faults ended".to_owned()))
    }

    /// Whether all full copies are complete, every datacenter has applied all logs, and all tombstones are removed.
    fn is_whole(&self) -> Checked<bool> {
        for site in &self.sites {
            let copies = site.outdated_by.is_some() || site.copy_row()?.is_some_and(|row| row.phase != CopyPhase::Done);
            if copies || queries::state(&site.kv).map_err(broken)?.tombstones > 0 {
                return Ok(false);
            }
            for other in &self.sites {
                let has = site.head_of(other.id)?.position.sequence;
                if has != other.head_of(other.id)?.position.sequence {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    fn check(&self, tally: &mut Tally) -> Checked {
        for site in &self.sites {
            for (number, (stamp, is_there)) in &self.winners {
                let found = queries::object(&site.kv, BUCKET, &key(*number)?).map_err(broken)?;
                let expected = is_there.then_some(*stamp);
                if found.as_ref().map(|row| row.stamp) != expected {
                    let found = found.map(|row| row.stamp);
                    let what = format!("datacenter {}, key {number}: {found:?} instead of {expected:?}", site.id);
                    return Err(Violation::new("C4", what));
                }
            }
            if let Some(fault) = queries::wrong_index(&site.kv).map_err(broken)? {
                return Err(broken(fault));
            }
            tally.add("C4 a full copy restores no deleted object", 1);
        }
        Ok(())
    }
}
