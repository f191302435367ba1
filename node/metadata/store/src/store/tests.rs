//! Tests of `store`.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;

use meridian_env::disk::SimulatedFileSystem;
use meridian_index::kv::{KvRead, Step};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};
use rocksdb::{BottommostLevelCompaction, CompactOptions};

use super::*;

const ONE: GroupId = GroupId(16);
const TWO: GroupId = GroupId(17);

fn memory() -> SharedMemory {
    SharedMemory::new(1 << 20, 8 << 20)
}

fn open(path: &Path) -> Store {
    Store::open(path, &memory()).unwrap()
}

fn open_in_memory(disk: &SimulatedFileSystem) -> Store {
    let path = Path::new("meta");
    Store::on(Database::open_in_memory(disk, path).unwrap(), Vec::new(), path, (None, None)).unwrap()
}

/// Runs `test` with RocksDB and with the database in memory. Each call of its argument opens the same store again.
fn on_both_databases(test: impl Fn(&dyn Fn() -> Store)) {
    let (directory, disk) = (tempfile::tempdir().unwrap(), SimulatedFileSystem::new());
    test(&|| open(directory.path()));
    test(&|| open_in_memory(&disk));
}

fn writes(rows: &[(&str, Option<&str>)]) -> WriteSet {
    let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
    rows.iter().map(|(key, value)| (key.as_bytes().to_vec(), value.map(bytes))).collect()
}

fn rows(kv: &dyn KvRead) -> Vec<String> {
    let mut found = Vec::new();
    kv.scan(&[], &[0xff; 8], &mut |key, value| {
        found.push(format!("{}={}", String::from_utf8_lossy(key), String::from_utf8_lossy(value)));
        Step::Next
    })
    .unwrap();
    found
}

fn wait_for_sync(store: &Store) -> Result<(), StoreError> {
    let (sender, receiver) = mpsc::channel();
    store.sync(move |result| sender.send(result).unwrap());
    receiver.recv().unwrap()
}

#[test]
fn groups_and_columns_are_isolated() {
    on_both_databases(|open| {
        let store = open();
        store.commit(ONE, &writes(&[("a", Some("1")), ("b", Some("2"))])).unwrap();
        store.commit(TWO, &writes(&[("a", Some("3"))])).unwrap();
        let mut batch = store.batch();
        batch.put(Column::Log, ONE, b"a", b"log");
        store.write(batch).unwrap();
        assert_eq!(rows(&store.view(ONE)), ["a=1", "b=2"]);
        assert_eq!(rows(&store.live(TWO)), ["a=3"]);
        assert_eq!(store.get(Column::Log, ONE, b"a").unwrap().unwrap(), "log");
        assert_eq!(store.get(Column::Log, TWO, b"a").unwrap(), None);
        assert!(rows(&store.view(GroupId(0))).is_empty());
    });
}

#[test]
fn views_are_immutable() {
    on_both_databases(|open| {
        let store = open();
        store.commit(ONE, &writes(&[("a", Some("1"))])).unwrap();
        let view = store.view(ONE);
        store.commit(ONE, &writes(&[("a", None), ("b", Some("2"))])).unwrap();
        assert_eq!(rows(&view), ["a=1"]);
        assert_eq!(view.get(b"b").unwrap(), None);
        assert_eq!(rows(&store.view(ONE)), ["b=2"]);
    });
}

#[test]
fn views_outlive_the_store_handle() {
    on_both_databases(|open| {
        let store = open();
        store.commit(ONE, &writes(&[("a", Some("1"))])).unwrap();
        let view = store.view(ONE).clone();
        drop(store);
        assert_eq!(view.get(b"a").unwrap().unwrap(), "1");
    });
}

#[test]
fn scans_stay_in_their_range_and_seek_in_both_directions() {
    on_both_databases(|open| {
        let store = open();
        let all: Vec<_> = ["a", "b", "c", "d", "e"].iter().map(|key| (*key, Some("v"))).collect();
        store.commit(ONE, &writes(&all)).unwrap();
        store.commit(TWO, &writes(&all)).unwrap();
        let walk = |reverse: bool, start: &str, end: &str, seek: Option<(&str, &str)>| {
            let mut found = String::new();
            let visit = &mut |key: &[u8], _: &[u8]| {
                let key = String::from_utf8(key.to_vec()).unwrap();
                found.push_str(&key);
                match seek {
                    Some((at, "stop")) if at == key => Step::Stop,
                    Some((at, to)) if at == key => Step::Seek(to.as_bytes().to_vec()),
                    _ => Step::Next,
                }
            };
            let view = store.view(ONE);
            match reverse {
                false => view.scan(start.as_bytes(), end.as_bytes(), visit).unwrap(),
                true => view.scan_reverse(start.as_bytes(), end.as_bytes(), visit).unwrap(),
            }
            found
        };
        assert_eq!(walk(false, "b", "e", None), "bcd");
        assert_eq!(walk(true, "b", "e", None), "dcb");
        assert_eq!(walk(false, "", "z", Some(("a", "cc"))), "ade");
        assert_eq!(walk(true, "", "z", Some(("e", "cc"))), "ecba");
        assert_eq!(walk(false, "", "z", Some(("c", "a"))), "abcde", "a backward seek must act like `Next`");
        assert_eq!(walk(false, "", "z", Some(("c", "zz"))), "abc");
        assert_eq!(walk(true, "b", "z", Some(("d", "a"))), "ed");
        assert_eq!(walk(false, "", "z", Some(("b", "stop"))), "ab");
        assert_eq!(walk(false, "d", "b", None), "");
    });
}

#[test]
fn commits_survive_reopening_the_store() {
    on_both_databases(|open| {
        for round in 0..3 {
            let store = open();
            assert_eq!(rows(&store.view(ONE)).len(), round);
            store.commit(ONE, &writes(&[(&format!("k{round}"), Some("v"))])).unwrap();
            wait_for_sync(&store).unwrap();
        }
    });
}

#[test]
fn one_sync_serves_all_waiting_commits_and_none_runs_when_idle() {
    let directory = tempfile::tempdir().unwrap();
    let syncs = Arc::new(AtomicU64::new(0));
    let (entered, inside) = mpsc::channel();
    let (release, released) = mpsc::channel();
    let released = Mutex::new(released);
    let hook: SyncHook = Arc::new({
        let syncs = syncs.clone();
        move || {
            if syncs.fetch_add(1, Ordering::SeqCst) == 0 {
                entered.send(()).unwrap();
                released.lock().recv().unwrap();
            }
            Ok(())
        }
    });
    let store = Store::open_with(directory.path(), &memory(), Some(hook)).unwrap();
    store.commit(ONE, &writes(&[("a", Some("1"))])).unwrap();
    let (sender, receiver) = mpsc::channel();
    let request = |store: &Store| {
        let sender = sender.clone();
        store.sync(move |result| sender.send(result).unwrap());
    };
    request(&store);
    inside.recv().unwrap();
    for _ in 0..50 {
        request(&store);
    }
    release.send(()).unwrap();
    for _ in 0..51 {
        receiver.recv().unwrap().unwrap();
    }
    assert_eq!(syncs.load(Ordering::SeqCst), 2);
    store.commit(ONE, &writes(&[("b", Some("1"))])).unwrap();
    assert_eq!(syncs.load(Ordering::SeqCst), 2, "a write alone must not trigger a sync");
}

#[test]
fn a_failed_sync_permanently_fails_the_store() {
    let directory = tempfile::tempdir().unwrap();
    let broken = Arc::new(AtomicBool::new(false));
    let hook: SyncHook = Arc::new({
        let broken = broken.clone();
        move || if broken.load(Ordering::SeqCst) { Err("injected".to_owned()) } else { Ok(()) }
    });
    let store = Store::open_with(directory.path(), &memory(), Some(hook)).unwrap();
    wait_for_sync(&store).unwrap();
    broken.store(true, Ordering::SeqCst);
    assert!(matches!(wait_for_sync(&store), Err(StoreError::Failed { .. })));
    broken.store(false, Ordering::SeqCst);
    assert!(matches!(wait_for_sync(&store), Err(StoreError::Failed { .. })), "must stay failed (failed-sync-is-final)");
    assert!(matches!(store.commit(ONE, &writes(&[("a", None)])), Err(StoreError::Failed { .. })));
    assert!(store.check().is_err() && store.stats().failed);
}

#[test]
fn snapshot_installation_replaces_the_state_atomically() {
    on_both_databases(|open| {
        let store = open();
        for round in 0..4 {
            store.commit(ONE, &writes(&[("old", Some("1")), ("shared", Some("1"))])).unwrap();
            store.commit(TWO, &writes(&[("other", Some("1"))])).unwrap();
            let before = store.view(ONE);
            let mut install = store.install(ONE).unwrap();
            assert!(matches!(store.install(ONE), Err(StoreError::InstallBusy { .. })));
            install.put(b"shared", b"2").unwrap();
            install.put(b"zz", &vec![b'x'; 3 << 20]).unwrap();
            assert_eq!(rows(&store.view(ONE)), rows(&before), "new rows must be invisible before `finish`");
            install.finish(|extra| extra.put(Column::Log, ONE, b"applied", &[round])).unwrap();
            assert_eq!(rows(&store.view(ONE)).len(), 2);
            assert_eq!(store.live(ONE).get(b"shared").unwrap().unwrap(), "2");
            assert_eq!(store.view(ONE).get(b"old").unwrap(), None);
            assert_eq!(rows(&before)[0], "old=1", "an older view must keep its state");
            assert_eq!(rows(&store.view(TWO)), ["other=1"]);
            assert_eq!(store.get(Column::Log, ONE, b"applied").unwrap().unwrap(), &[round][..]);
        }
        drop(store);
        let store = open();
        assert_eq!(store.view(ONE).get(b"shared").unwrap().unwrap(), "2");
    });
}

#[test]
fn an_interrupted_snapshot_installation_keeps_the_old_state() {
    let directory = tempfile::tempdir().unwrap();
    let image = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    store.commit(ONE, &writes(&[("old", Some("1"))])).unwrap();
    let mut install = store.install(ONE).unwrap();
    install.put(b"new", &vec![b'x'; 3 << 20]).unwrap();
    wait_for_sync(&store).unwrap();
    // Copies the files that a crash at this moment would leave on disk.
    for entry in std::fs::read_dir(directory.path()).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), image.path().join(entry.file_name())).unwrap();
    }
    drop(install);
    assert_eq!(rows(&store.view(ONE)), ["old=1"]);

    let crashed = open(image.path());
    assert_eq!(rows(&crashed.view(ONE)), ["old=1"]);
    let slot = crate::engine::Slot::Second.prefix(ONE);
    let (rocks, state) = crashed.inner.engine.database.rocks(Family::State).unwrap();
    let mut leftovers = rocks.raw_iterator_cf(state);
    leftovers.seek(slot);
    assert!(!leftovers.key().is_some_and(|key| key.starts_with(&slot)), "the unused slot must be empty");
    let install = crashed.install(ONE).unwrap();
    install.finish(|_| ()).unwrap();
    assert!(rows(&crashed.view(ONE)).is_empty());
}

#[test]
fn stores_of_another_format_are_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path());
    write_format_row(&store.inner.engine.database, "meridian store 999").unwrap();
    drop(store);
    let refused = Store::open(directory.path(), &memory()).map(|_| ()).unwrap_err();
    assert!(matches!(refused, StoreError::Format { .. }), "{refused}");
}

#[test]
fn range_deletes_affect_only_their_range() {
    on_both_databases(|open| {
        let store = open();
        store.commit(ONE, &writes(&[("a", Some("1")), ("b", Some("1")), ("c", Some("1"))])).unwrap();
        let mut batch = store.batch();
        assert!(batch.is_empty());
        batch.delete_range(Column::State, ONE, b"a", b"c");
        store.write(batch).unwrap();
        assert_eq!(rows(&store.view(ONE)), ["c=1"]);
    });
}

#[test]
fn lookups_in_a_large_table_do_not_read_the_whole_filter() {
    // This many rows need a bloom filter of 250 KB, which is larger than the cache.
    const ROWS: u32 = 200_000;
    const CACHE_BYTES: usize = 128 << 10;
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path(), &SharedMemory::new(CACHE_BYTES, 32 << 20)).unwrap();
    for start in (0..ROWS).step_by(10_000) {
        let mut batch = store.batch();
        (start..start + 10_000).for_each(|row| batch.put(Column::State, ONE, &row.to_be_bytes(), b""));
        store.write(batch).unwrap();
    }
    let (rocks, state) = store.inner.engine.database.rocks(Family::State).unwrap();
    // Force the compaction to rewrite the table. If the table were only moved to another level, its filter blocks would
    // stay pinned in the cache.
    let mut anew = CompactOptions::default();
    anew.set_bottommost_level_compaction(BottommostLevelCompaction::Force);
    rocks.compact_range_cf_opt(state, None::<&[u8]>, None::<&[u8]>, &anew);

    let look_up_absent_rows = || {
        for row in (0..ROWS).step_by(20_000) {
            let absent = [&row.to_be_bytes()[..], b"x"].concat();
            assert_eq!(store.get(Column::State, ONE, &absent).unwrap(), None);
        }
    };
    look_up_absent_rows();
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counts = PerfContext::default();
    counts.reset();
    look_up_absent_rows();
    let read = counts.metric(PerfMetric::BlockReadByte);
    assert!(read < 64 << 10, "{read} bytes");
}

#[test]
fn a_power_cut_leaves_the_database_in_memory_a_prefix_with_all_synced_batches() {
    let value = "v".repeat(400);
    let all: Vec<String> = (0..8).map(|row| format!("{row}={value}")).collect();
    let kept = (0..40).map(|seed| {
        let disk = SimulatedFileSystem::new();
        let store = open_in_memory(&disk);
        for row in 0..8 {
            store.commit(ONE, &writes(&[(&row.to_string(), Some(&value))])).unwrap();
            if row == 2 {
                wait_for_sync(&store).unwrap();
            }
        }
        disk.restore(seed);
        let found = rows(&open_in_memory(&disk).view(ONE));
        assert_eq!(found, all[..found.len()]);
        found.len()
    });
    let kept: std::collections::BTreeSet<usize> = kept.collect();
    assert_eq!((kept.first(), kept.last()), (Some(&3), Some(&8)));
}

/// The runtime has one thread. The visitor of a scan waits for another task, which runs only if the scan has left it.
#[test]
fn rows_that_are_not_cached_are_read_off_the_runtime_and_none_is_missed() {
    let directory = tempfile::tempdir().unwrap();
    let value = |number: u32| Bytes::from(vec![number as u8; number as usize % 900]);
    let all: WriteSet = (0..6000_u32).map(|number| (number.to_be_bytes().to_vec(), Some(value(number)))).collect();
    let store = open(directory.path());
    store.commit(ONE, &all).unwrap();
    store.compact(ONE, &[], &[0xff]);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
    let reads = runtime.spawn(async move {
        let view = store.view(ONE);
        for (is_reverse, step) in [(false, 1), (true, 1), (false, 40), (true, 40)] {
            // The blocks at both ends are cached, so the scan changes its iterator on the way.
            for number in (0..200).chain(5800..6000) {
                assert_eq!(view.get(&u32::to_be_bytes(number)).unwrap(), Some(value(number)));
            }
            let mut found = Vec::new();
            let visit = &mut |key: &[u8], bytes: &[u8]| {
                let number = u32::from_be_bytes(key.try_into().unwrap());
                assert_eq!(bytes, value(number));
                found.push(number);
                if found.len() == 6000 / step as usize - 1 && step == 1 {
                    let (sender, receiver) = mpsc::channel();
                    tokio::spawn(async move { sender.send(()) });
                    receiver.recv_timeout(std::time::Duration::from_secs(20)).expect("the runtime is blocked");
                }
                match (step, if is_reverse { number.checked_sub(step) } else { Some(number + step) }) {
                    (1, _) => Step::Next,
                    (_, next) => next.map_or(Step::Stop, |next| Step::Seek(next.to_be_bytes().to_vec())),
                }
            };
            if is_reverse { view.scan_reverse(&[], &[0xff], visit) } else { view.scan(&[], &[0xff], visit) }.unwrap();
            let expected = (0..6000).step_by(step as usize).map(|at| if is_reverse { 5999 - at } else { at });
            assert_eq!(found, expected.collect::<Vec<u32>>());
        }
        for number in (0..6000).map(|at: u32| at * 1999 % 6001) {
            assert_eq!(store.live(ONE).get(&number.to_be_bytes()).unwrap(), (number < 6000).then(|| value(number)));
        }
    });
    runtime.block_on(reads).unwrap();
}
