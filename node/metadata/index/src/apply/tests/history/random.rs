//! Random writes, deliveries, holds, reclaim and full copies in three datacenters. Every protected moment must show
//! what a fresh replica shows that has applied exactly its entries, and must keep its needles.

use meridian_replicator::{Batch, LogEntry};
use meridian_types::PartitionId;
use proptest::prelude::{any, prop, proptest};

use super::*;
use crate::objects::{list, versions};
use crate::partition::{self, copy};
use crate::renames::old_names;
use crate::restores::row::{RestoreContent, RestoreWrite};
use crate::testing::remove;
use crate::{
    CopiedPart, CopyPhase, ForeignOutcome, MoveName, MoveOutcome, Mutation, ObjectOperation, Operation, Outcome,
    RenameOperation, RestoreOperation, full_copy, is_derived,
};

/// The last key has versions and locks.
const KEYS: [&str; 4] = ["a", "b/1", "b/2", "v"];
/// Versions that are closer in time may be retries, so a rename there and back leaves its needles to the sweep.
const TICK_MS: u64 = 100_000;

struct World {
    groups: Vec<Group>,
    logs: [Vec<LogEntry>; 3],
    now: u64,
    settled: u64,
    protection: Protection,
    written: Needles,
    deleted: Needles,
    has_versions: bool,
    open_moves: Vec<(usize, Operation)>,
}

impl World {
    fn new(has_versions: bool) -> Self {
        let (logs, written, deleted, open_moves) = Default::default();
        let (groups, protection) = ((1..=3).map(Group::new).collect(), protection(0, &[]));
        Self { groups, logs, now: 0, settled: 0, protection, written, deleted, has_versions, open_moves }
    }

    fn propose(&mut self, at: usize, operation: Operation) -> Outcome {
        self.now += TICK_MS;
        let group = &mut self.groups[at];
        let (before, own) = (group.head_of(group.machine.datacenter).position, group.machine.datacenter);
        let outcome = write(group, self.now, operation);
        let new = partition::log_entries(&group.kv, own, before.incarnation, before.sequence.next(), 9, usize::MAX);
        self.logs[at].extend(new.unwrap().iter().map(|entry| LogEntry::decode(entry).unwrap()));
        // Derived rows with equal stamps have one place in the reclaim queue. The sweep finds the needles of the other.
        for listed in versions(&group.kv).iter().filter(|listed| !is_derived(listed.row.stamp)) {
            self.written.extend(listed.row.chunks().iter().flat_map(ChunkRef::needles));
        }
        outcome
    }

    fn new_body(&self, at: usize) -> ObjectBody {
        let mut body = body(self.now / TICK_MS * 4);
        let chunk = &mut body.chunks[0];
        (chunk.fid.volume, chunk.whole_before) = (VolumeId::new(3, dc(at as u8 + 1)).unwrap(), 2);
        chunk.stamp = ms(self.now);
        body
    }

    fn write(&mut self, at: usize, [what, name, choice]: [u8; 3]) {
        let name = KEYS[usize::from(name) % (3 + usize::from(self.has_versions))];
        let (bucket, key, condition, own) = (BUCKET, key(name), Condition::None, dc(at as u8 + 1));
        let mode = if name == "v" && choice % 4 > 0 { VersionMode::Versioned } else { VersionMode::Null };
        let (mut body, kv) = (self.new_body(at), &self.groups[at].kv);
        let operation = match (what % 16, self.groups[at].object(name)) {
            (0, _) => Operation::Object(ObjectOperation::Delete { bucket, key, mode, condition }),
            (1 | 2, Some(_)) => tag(name, choice),
            (3 | 4, Some(_)) if name == "v" => annotate(name, None, Change::LegalHold(choice % 3 == 0)),
            (5 | 6, Some(row)) if name == "v" => remove(name, row.version),
            (3 | 4, Some(row)) => return self.rename(at, key, KEYS[usize::from(choice) % 3], row),
            (5, Some(row)) => Operation::Object(ObjectOperation::DeleteRead { bucket, key, mode, read: row.stamp }),
            (6, Some(row)) => Operation::Object(ObjectOperation::ReplaceRead {
                bucket,
                key,
                mode,
                body: Box::new(body),
                read: row.stamp,
            }),
            (7, Some(row)) if row.stamp.datacenter == own => {
                let first_fids = row.body().unwrap().first_fid().into_iter().collect();
                let list = ChunkList { chunks: body.chunks, first_fids };
                Operation::Object(ObjectOperation::Transition(ListChange::new(
                    bucket,
                    key,
                    &row,
                    NewList::Copy { class: "COLD".into(), list },
                )))
            }
            (8, _) if self.settled == 0 && name != "v" => import(name, body),
            (9..=11, current) => {
                // A commit takes a part of the current version, and a restore takes an older one.
                let hold = self.protection.holds.values().find(|it| what % 16 > 9 && self.can_read(at, it));
                let past = hold.and_then(|it| history::row_at(kv, bucket, &key, &Which::Current, it).unwrap());
                if let Some(giver) = past.or(current)
                    && history::owns_chunks(kv, bucket, &key, &giver).unwrap()
                    && giver.chunks().iter().all(|chunk| chunk.fid.volume.datacenter() == own)
                {
                    let is_taken = |needle: &(VolumeId, NeedleKey)| needle.1.0 % 5 != u64::from(choice % 8);
                    body.chunks.truncate(usize::from(choice < 200));
                    body.chunks.splice(..0, giver.chunks().iter().flat_map(|chunk| chunk.runs(is_taken)));
                    body.mark_shared();
                }
                Operation::Object(ObjectOperation::Put { bucket, key, mode, body, condition })
            }
            (12, _) if let Some(hold) = self.protection.holds.values().rfind(|it| self.can_read(at, it)) => {
                let content = if choice < 64 { RestoreContent::Absent } else { RestoreContent::Held(hold.clone()) };
                let (started, began) = (ms(self.now), Moment::at(ms(self.now)));
                let write =
                    RestoreWrite { bucket, key, mode, started, began, retention: None, drops_acl: false, content };
                Operation::Restore(Box::new(RestoreOperation::Write(Box::new(write))))
            }
            _ => Operation::Object(ObjectOperation::Put { bucket, key, mode, body, condition }),
        };
        self.propose(at, operation);
    }

    /// Leaves the prepared move open.
    fn rename(&mut self, at: usize, from: ObjectKey, to: &str, row: ObjectVersion) {
        let old_names = old_names::old_names(&self.groups[at].kv, dc(at as u8 + 1), &from, &row).unwrap();
        let Some(old_names) = old_names.filter(|_| from != key(to)) else { return };
        let (bucket, version, condition) = (BUCKET, row.stamp, Condition::None);
        let prepare =
            Operation::Rename(RenameOperation::PrepareMove { bucket, key: from.clone(), version, to: key(to) });
        let Outcome::Move(MoveOutcome::Prepared { at: reserved }) = self.propose(at, prepare) else { return };
        let body = Box::new(ObjectBody { annotations: None, ..row.body().unwrap().clone() });
        let name = MoveName { from: PartitionId(0), reserved };
        self.propose(
            at,
            Operation::Rename(RenameOperation::TakeChunks { bucket, key: key(to), body, condition, name, old_names }),
        );
        self.open_moves.push((
            at,
            Operation::Rename(RenameOperation::EndMove { bucket, key: from, version, reserved, is_taken: true }),
        ));
    }

    fn end_moves(&mut self) {
        std::mem::take(&mut self.open_moves).into_iter().for_each(|(at, end)| drop(self.propose(at, end)));
    }

    fn missing(&self, at: usize, origin: usize) -> &[LogEntry] {
        &self.logs[origin][self.groups[at].head_of(dc(origin as u8 + 1)).position.sequence.0 as usize..]
    }

    fn deliver(&mut self, at: usize, origin: usize, count: usize) {
        let entries: Vec<_> = self.missing(at, origin).iter().take(count).cloned().collect();
        entries.iter().for_each(|entry| deliver(&mut self.groups[at], entry));
    }

    fn is_copying(&self, at: usize) -> bool {
        history::is_merging_rows(&self.groups[at].kv).unwrap()
    }

    fn start_copy(&mut self, at: usize, reason: CopyReason) {
        self.now += TICK_MS;
        self.groups[at].apply(&Command::StartCopy { reason, began: ms(self.now), again: true });
    }

    /// Every part comes from a new view.
    fn copy_part(&mut self, size: usize) -> bool {
        let Some(at) = (size..size + 3).map(|it| it % 3).find(|at| self.is_copying(*at)) else { return false };
        let (source, copy) = (&self.groups[(at + 1) % 3], copy::copy_row(&self.groups[at].kv).unwrap().unwrap());
        let (rows, through) = full_copy::copied_rows(&source.kv, &copy.after, size).unwrap();
        let (logs, began) = (copy::copied_logs(&source.kv, source.machine.datacenter).unwrap(), copy.began);
        let part = CopiedPart { began, after: copy.after, through, rows, logs };
        assert!(matches!(self.groups[at].apply(&Command::Adopt(Box::new(part))), Response::Copy { refusal: None, .. }));
        for phase in [CopyPhase::Rows, CopyPhase::Logs] {
            self.groups[at].apply(&Command::EndCopyPhase { began, phase });
        }
        true
    }

    fn settle(&mut self) {
        while self.copy_part(2000) {}
        (0..9).for_each(|pair| self.deliver(pair / 3, pair % 3, usize::MAX));
        self.settled = self.now;
        for group in &mut self.groups {
            settle(group, ms(self.now));
            if self.open_moves.is_empty() {
                let stamps = group.rows_of(b'R').iter().filter_map(|(row, _)| keys::parse_rename(row)).collect();
                step(group, HistoryStep::EndRenames { stamps, ended: ms(self.now) });
            }
        }
    }

    fn can_read(&self, at: usize, moment: &Moment) -> bool {
        let guessed = history::history_state(&self.groups[at].kv).unwrap().guessed;
        !self.is_copying(at)
            && guessed <= ms(self.settled).max(moment.earliest())
            && (0..3).all(|log| self.missing(at, log).iter().all(|it| !moment.includes(it.stamp)))
    }

    /// A moment in the window, which need not be causally closed.
    fn moment(&self, choices: [u8; 3]) -> Moment {
        let floor = self.protection.floor.ms_since(ms(0));
        let time = |choice: u8| ms(self.now - (self.now - floor) * u64::from(choice.saturating_sub(64)) / 191);
        Moment { time: time(choices[0]), others: [(dc(2), time(choices[1])), (dc(3), time(choices[2]))].into() }
    }

    fn check(&self, moment: &Moment) {
        let mut fresh = Group::new(9);
        let mut entries: Vec<_> = self.logs.iter().flatten().filter(|it| moment.includes(it.stamp)).cloned().collect();
        entries.sort_by_key(|entry| entry.stamp);
        for mut entry in entries {
            if let Ok(Mutation::Annotated { bucket, row, .. }) = Mutation::decode(&entry.mutation)
                && !is_derived(row.stamp)
                && !moment.includes(row.stamp)
            {
                entry.mutation = Mutation::Stranded { bucket, key: key("nothing"), after: row.stamp }.encode();
            }
            deliver(&mut fresh, &entry);
        }
        assert!(needles_of(&fresh.kv).is_disjoint(&self.deleted), "{moment:?} has lost needles");
        let read = |kv: &dyn KvRead| {
            let query = ListQuery { delimiter: Some("/".into()), limit: 2, ..ListQuery::default() };
            let objects = KEYS.map(|name| versions::object(kv, BUCKET, &key(name)).unwrap().map(|row| row.kind));
            (versions(kv), objects, list::list(kv, BUCKET, &query).unwrap())
        };
        for at in (0..3).filter(|at| self.can_read(*at, moment)) {
            let past = PastView::new(&self.groups[at].kv, BUCKET, moment).unwrap();
            assert_eq!(read(&past), read(&fresh.kv), "in {at} at {moment:?}");
            let kv = &self.groups[at].kv;
            let seen = |kv: &dyn KvRead, name: &str| {
                let row = versions::object_row(kv, BUCKET, &key(name)).unwrap();
                let row = row.filter(|row| row.kind != crate::VersionKind::Tombstone)?;
                Some(row.body().map(|body| (row.stamp, row.version, body.etag.clone(), body.attributes_now())))
            };
            let changed = KEYS.iter().filter(|name| seen(&past, name) != seen(kv, name)).map(|name| key(name));
            let page = history::differences(kv, BUCKET, ("", None), (moment, None), usize::MAX).unwrap();
            let found: std::collections::BTreeSet<_> = page.keys.into_iter().map(|it| it.key).collect();
            assert_eq!(found, changed.collect(), "the differences in {at} since {moment:?}");
            assert_eq!(crate::queries::wrong_index(kv), Ok(None), "in {at}");
        }
    }

    fn reclaim(&mut self, at: usize) {
        let deleted = reclaim(&mut self.groups[at], &self.protection, ms(self.settled));
        self.deleted.extend(deleted.into_iter().filter(|needle| needle.0.datacenter() == dc(at as u8 + 1)));
    }

    fn act(&mut self, what: u8, at: usize, choices: [u8; 3]) {
        let hold = HoldId(u128::from(self.now).to_be_bytes());
        match what {
            0..=15 => self.write(at, choices),
            16..=19 => self.deliver(at, usize::from(choices[0] % 3), usize::from(choices[1] % 6)),
            20 => self.end_moves(),
            21 | 22 => self.settle(),
            23 | 24 if self.protection.holds.len() < 3 => {
                self.now += TICK_MS;
                self.protection.holds.insert(hold, self.moment(choices));
            }
            23 => drop(self.protection.holds.pop_first()),
            24..=27 => {
                self.protection.floor = self.moment(choices).time.min(ms(self.settled));
                self.reclaim(at);
            }
            28 | 29 if self.copy_part(usize::from(choices[0]) * 8) => {}
            28 => self.start_copy(at, CopyReason::AwayTooLong),
            29 if choices[0] < 64 => {
                self.end_moves();
                self.settle();
                self.groups[at] = Group::new(at as u8 + 1);
                self.start_copy(at, CopyReason::DisksLost);
                self.settle();
                self.written.clear(); // it does not learn what the others have reclaimed already
            }
            31 if !self.is_copying(at) => self.start_copy(at, CopyReason::AwayTooLong),
            31..=35 => drop(self.copy_part(usize::from(choices[0]) * 4)),
            _ => self.check_all(choices),
        }
    }

    fn check_all(&self, choices: [u8; 3]) {
        self.protection.holds.values().chain([&self.moment(choices)]).for_each(|moment| self.check(moment));
    }
}

fn deliver(group: &mut Group, entry: &LogEntry) {
    let (source, closed) = (entry.stamp.datacenter, entry.stamp.timestamp);
    let batch =
        Batch { source, after: group.cursor(source.get()).position, entries: vec![entry.encode().into()], closed };
    let outcome = group.deliver(batch);
    assert!(matches!(outcome, ForeignOutcome::Applied(_)), "{outcome:?}");
}

fn needles_of(kv: &dyn KvRead) -> Needles {
    versions(kv).iter().flat_map(|listed| listed.row.chunks()).flat_map(ChunkRef::needles).collect()
}

#[test]
fn a_copied_version_is_recorded_although_its_tags_have_arrived_before() {
    const PUT: u8 = 15;
    const TAG: u8 = 1;
    for (name, is_tagged_by_writer) in [(0, false), (0, true), (3, false), (3, true)] {
        let mut world = World::new(true);
        world.write(2, [PUT, name, 1]);
        if is_tagged_by_writer {
            world.write(2, [TAG, name, 1]);
        }
        let before = Moment::at(ms(world.now));
        world.deliver(0, 2, usize::MAX);
        world.write(0, [TAG, name, 2]);
        world.deliver(1, 0, usize::MAX);
        world.start_copy(1, CopyReason::AwayTooLong);
        world.settle();
        assert!(world.can_read(1, &before));
        world.check(&before);
    }
}

fn run(has_versions: bool, actions: Vec<(u8, usize, [u8; 3])>) {
    let mut world = World::new(has_versions);
    actions.into_iter().for_each(|(what, at, choices)| world.act(what, at % 3, choices));
    world.end_moves();
    world.settle();
    world.check_all([100, 150, 200]);
    for round in 0..6 {
        world.now += 1000 * TICK_MS;
        world.settle();
        world.protection.floor = ms(world.now);
        (0..3).for_each(|at| world.reclaim(at));
        world.check_all([0; 3]);
        if round > 0 {
            world.protection.holds.pop_last();
        }
    }
    world.groups.iter().for_each(|group| assert_eq!(history_rows(group), 0));
    let left: Needles = world.written.difference(&world.deleted).copied().collect();
    assert!(left.is_subset(&needles_of(&world.groups[0].kv)), "needles have leaked");
}

proptest! {
    #[test]
    fn protected_moments_never_change_and_nothing_stays_without_them(
        has_versions in any::<bool>(),
        actions in prop::collection::vec((0..36_u8, 0..4_usize, any::<[u8; 3]>()), 0..120),
    ) {
        run(has_versions, actions);
    }

    /// Writes of the null version, legal holds and removals of one key, which the test above seldom brings together.
    #[test]
    fn neither_do_the_moments_of_a_locked_null_version(
        actions in prop::collection::vec(
            (0..36_u8, 0..4_usize, prop::sample::select(&[0_u8, 3, 3, 5, 15, 15]), any::<[u8; 2]>()),
            0..30,
        ),
    ) {
        let action = |(what, at, write, [other, choice]): (u8, usize, u8, [u8; 2])| match what {
            0..=15 => (what, at, [write, 3, choice & !3]),
            _ => (what, at, [other, choice, other ^ choice]),
        };
        run(true, actions.into_iter().map(action).collect());
    }
}
