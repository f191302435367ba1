//! Tests the cache of empty key ranges, which lets scans skip deleted rows. The tests compare the results of scans with
//! a model that has no such cache. They also count the deleted rows that scans step over. In test builds, a range is
//! recorded as empty after a scan has stepped over four deleted rows, and the cache keeps only a few ranges. With these
//! low limits, ranges are often recorded and evicted.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use bytes::Bytes;
use meridian_index::kv::{KvRead, Step, WriteSet};
use proptest::prelude::{Strategy, any, prop_assert_eq, prop_oneof, proptest};
use proptest::test_runner::Config;
use rocksdb::perf::{PerfContext, PerfMetric};

use super::{EmptyRange, EmptyRanges};
use crate::{Column, GroupId, GroupView, SharedMemory, Store};

const GROUP: GroupId = GroupId(16);
const KEYS: u8 = 40;

type Model = BTreeMap<u8, u16>;

#[derive(Debug, Clone)]
enum Action {
    Write {
        key: u8,
        value: u16,
    },
    Delete {
        from: u8,
        count: u8,
    },
    DeleteRange {
        from: u8,
        to: u8,
    },
    /// Installs a snapshot, as if it came from a peer.
    Install {
        every: u8,
    },
    /// Keeps a view for later.
    Keep,
    Scan {
        from: u8,
        to: u8,
        leap: u8,
    },
    Flush,
}

fn action() -> impl Strategy<Value = Action> {
    let key = || 0..KEYS;
    prop_oneof![
        6 => (key(), any::<u16>()).prop_map(|(key, value)| Action::Write { key, value }),
        6 => (key(), 1..12u8).prop_map(|(from, count)| Action::Delete { from, count }),
        1 => (key(), key()).prop_map(|(from, to)| Action::DeleteRange { from, to }),
        1 => (1..9u8).prop_map(|every| Action::Install { every }),
        2 => proptest::strategy::Just(Action::Keep),
        8 => (key(), key(), 0..9u8).prop_map(|(from, to, leap)| Action::Scan { from, to, leap }),
        1 => proptest::strategy::Just(Action::Flush),
    ]
}

fn store(path: &std::path::Path) -> Store {
    Store::open(path, &SharedMemory::new(1 << 20, 8 << 20)).unwrap()
}

fn value(value: u16) -> Option<Bytes> {
    Some(Bytes::copy_from_slice(&value.to_be_bytes()))
}

/// Scans the rows in `[from, to)`. After each row, the scan seeks `leap` keys ahead.
fn scanned(kv: &dyn KvRead, from: u8, to: u8, leap: u8) -> Vec<(u8, u16)> {
    let mut found = Vec::new();
    kv.scan(&[from], &[to], &mut |key, value| {
        found.push((key[0], u16::from_be_bytes(value.try_into().unwrap())));
        if leap == 0 { Step::Next } else { Step::Seek(vec![key[0] + leap]) }
    })
    .unwrap();
    found
}

fn expected(model: &Model, from: u8, to: u8, leap: u8) -> Vec<(u8, u16)> {
    let mut next = from;
    let rows = model.iter().filter(|(key, _)| {
        let is_visited = **key >= next && **key < to;
        next = if is_visited { **key + leap } else { next };
        is_visited
    });
    rows.map(|(key, value)| (*key, *value)).collect()
}

fn act(store: &Store, model: &mut Model, kept: &mut Vec<(GroupView, Model)>, action: &Action) {
    match *action {
        Action::Write { key, value: written } => {
            store.commit(GROUP, &WriteSet::from([(vec![key], value(written))])).unwrap();
            model.insert(key, written);
        }
        Action::Delete { from, count } => {
            let keys = from..from.saturating_add(count).min(KEYS);
            store.commit(GROUP, &keys.clone().map(|key| (vec![key], None)).collect()).unwrap();
            model.retain(|key, _| !keys.contains(key));
        }
        Action::DeleteRange { from, to } if from < to => {
            let mut batch = store.batch();
            batch.delete_range(Column::State, GROUP, &[from], &[to]);
            store.write(batch).unwrap();
            model.retain(|key, _| !(from..to).contains(key));
        }
        Action::Install { every } => {
            *model = (0..KEYS).step_by(usize::from(every)).map(|key| (key, u16::from(every))).collect();
            let mut install = store.install(GROUP).unwrap();
            model.iter().for_each(|(key, value)| install.put(&[*key], &value.to_be_bytes()).unwrap());
            install.finish(|_| ()).unwrap();
        }
        Action::Keep => kept.push((store.view(GROUP), model.clone())),
        Action::Flush => store.compact(GROUP, &[0], &[KEYS / 2]),
        Action::DeleteRange { .. } | Action::Scan { .. } => {}
    }
}

proptest! {
    #![proptest_config(Config { cases: 40, ..Config::default() })]

    #[test]
    fn scans_with_recorded_ranges_return_the_same_rows(actions in proptest::collection::vec(action(), 1..120)) {
        let directory = tempfile::tempdir().unwrap();
        let (store, mut model, mut kept) = (store(directory.path()), Model::new(), Vec::new());
        for action in &actions {
            act(&store, &mut model, &mut kept, action);
            if let Action::Scan { from, to, leap } = *action {
                for (view, model) in &kept {
                    prop_assert_eq!(scanned(view, from, to, leap), expected(model, from, to, leap));
                }
                prop_assert_eq!(scanned(&store.live(GROUP), from, to, leap), expected(&model, from, to, leap));
            }
            prop_assert_eq!(scanned(&store.view(GROUP), 0, KEYS, 0), expected(&model, 0, KEYS, 0));
        }
    }

    #[test]
    fn ranges_never_contain_a_row(steps in proptest::collection::vec((0..KEYS, 0..KEYS, any::<bool>()), 1..200)) {
        let (mut ranges, mut rows) = (EmptyRanges::default(), std::collections::BTreeSet::new());
        for (key, to, is_write) in steps {
            if is_write {
                rows.insert(key);
                ranges.remove(&[key]);
            } else {
                rows.remove(&key);
                let to = rows.range(key..).next().map_or(to, |row| to.min(*row)).max(key + 1);
                let (start, end) = ([key].as_slice().into(), [to].as_slice().into());
                ranges.add(EmptyRange { start, end, deleted: u64::from(to) });
            }
            let all = &ranges.0;
            assert!(all.iter().all(|range| range.start < range.end) && all.len() <= super::RANGES_MAX);
            assert!(all.windows(2).all(|pair| pair[0].end < pair[1].start), "{all:?}");
            for row in 0..KEYS {
                let is_empty = ranges.next(&[row]).is_some_and(|range| &*range.start <= [row].as_slice());
                assert!(!(is_empty && rows.contains(&row)), "{row} is in {all:?}");
            }
        }
    }
}

/// One thread moves rows while several threads scan. Each view must show the same number of rows.
#[test]
fn concurrent_scans_see_every_row() {
    const ROWS: usize = 6;
    const MOVES: u64 = 30_000;
    let directory = tempfile::tempdir().unwrap();
    let store = store(directory.path());
    let mut rows: Vec<u8> = (0..ROWS as u8).collect();
    store.commit(GROUP, &rows.iter().map(|key| (vec![*key], value(0))).collect()).unwrap();
    let done = AtomicBool::new(false);
    thread::scope(|threads| {
        for _ in 0..3 {
            threads.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    let view = store.view(GROUP);
                    let found = scanned(&view, 0, KEYS, 0);
                    if found.len() != ROWS {
                        done.store(true, Ordering::Relaxed);
                        panic!("{found:?}");
                    }
                }
            });
        }
        let mut random = 1u64;
        for _ in 0..MOVES {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let (place, to) = ((random >> 33) as usize % ROWS, (random >> 40) as u8 % KEYS);
            if !rows.contains(&to) && !done.load(Ordering::Relaxed) {
                let from = std::mem::replace(&mut rows[place], to);
                store.commit(GROUP, &WriteSet::from([(vec![from], None), (vec![to], value(0))])).unwrap();
            }
        }
        done.store(true, Ordering::Relaxed);
    });
}

#[test]
fn repeated_scans_of_a_queue_step_over_few_deleted_rows() {
    let directory = tempfile::tempdir().unwrap();
    let store = store(directory.path());
    let row = |number: u32| [b"queue/".as_slice(), &number.to_be_bytes()].concat();
    let commit = |number, value| store.commit(GROUP, &WriteSet::from([(row(number), value)])).unwrap();
    let counters = PerfContext::default();
    // Returns the number of rows found, and the number of deleted rows that the scan stepped over.
    let scan = || {
        let count = || {
            counters.metric(PerfMetric::InternalDeleteSkippedCount)
                + counters.metric(PerfMetric::InternalKeySkippedCount)
        };
        let (before, mut rows) = (count(), 0);
        let visit = &mut |_: &[u8], _: &[u8]| {
            rows += 1;
            Step::Next
        };
        store.view(GROUP).scan(b"queue/", b"queue0", visit).unwrap();
        (rows, count() - before)
    };
    commit(u32::MAX, value(0));
    for number in 0..5000 {
        commit(number, value(1));
        commit(number, None);
    }
    let (rows, passed) = scan();
    assert!(rows == 1 && passed >= 5000, "{rows} rows, {passed} passed");
    // New rows are written into the empty range, and deleted in another order.
    for number in (5000..9000).step_by(4) {
        (number..number + 4).for_each(|number| commit(number, value(1)));
        let (rows, passed) = scan();
        assert!(rows == 5 && passed < 40, "{number}: {rows} rows, {passed} passed");
        [1, 0, 3, 2].iter().for_each(|place| commit(number + place, None));
        let (rows, passed) = scan();
        assert!(rows == 1 && passed < 40, "{number}: {rows} rows, {passed} passed");
    }
}
