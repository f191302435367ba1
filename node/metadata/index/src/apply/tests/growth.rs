//! Tests that reads and writes cost what has changed, and that the indexes for this match their rows.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use meridian_types::{BucketId, Timestamp};
use proptest::prelude::{any, prop, proptest};

use crate::kv::{KvError, KvRead, Visit};
use crate::objects::list::list_within;
use crate::query::{self, Query};
use crate::record::Row;
use crate::tables::members::AccountTotals;
use crate::testing::{BUCKET, Group, delete, delete_in, put, put_in, time};
use crate::{
    BucketOperation, BucketRange, BucketSettings, CatalogOperation, Command, DocumentKind, Having, LifecycleMark,
    LifecyclePass, ListQuery, MemberKind, Moment, Operation, Profile, STOPPED_AT, SettingChange, UserChange,
    VersionMode, history, queries,
};

/// Counts the rows that are read.
struct Counting<'k>(&'k dyn KvRead, AtomicUsize);

impl KvRead for Counting<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, KvError> {
        self.1.fetch_add(1, Ordering::Relaxed);
        self.0.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
        self.0.scan(start, end, &mut |key, value| {
            self.1.fetch_add(1, Ordering::Relaxed);
            visit(key, value)
        })
    }

    fn scan_reverse(&self, start: &[u8], end: &[u8], visit: &mut Visit<'_>) -> Result<(), KvError> {
        self.0.scan_reverse(start, end, &mut |key, value| {
            self.1.fetch_add(1, Ordering::Relaxed);
            visit(key, value)
        })
    }
}

fn rows_read(group: &Group, query: impl Query) -> usize {
    let counting = Counting(&group.kv, AtomicUsize::new(0));
    query.run(&counting).unwrap();
    counting.1.into_inner()
}

fn create_bucket(name: &str, owner: &str) -> Operation {
    let (name, settings, owner) = (name.parse().unwrap(), BucketSettings::default(), owner.to_owned());
    Operation::Bucket(BucketOperation::Create { name, settings, owner })
}

fn change_user(name: &str, change: UserChange) -> Operation {
    Operation::Catalog(CatalogOperation::ChangeUser { name: name.to_owned(), change: Box::new(change) })
}

/// An account, or a member of one.
fn profile(id: &str, called: &str, account: Option<&str>) -> Profile {
    let (path, email) = if account.is_some() { ("/", None) } else { ("", Some(format!("{called}@example.org"))) };
    let (id, display_name, account) = (id.to_owned(), called.to_owned(), account.map(str::to_owned));
    Profile { id, display_name, account, path: path.to_owned(), email, ..Profile::default() }
}

#[test]
fn no_query_of_the_catalog_reads_more_rows_with_more_buckets_and_users() {
    let [few, many] = [10, 200].map(|count| {
        let mut catalog = Group::catalog(1);
        for name in (0..count).map(|number| format!("name-{number:03}")) {
            let member = format!("AIDA{name}");
            catalog.propose(create_bucket(&name, &name));
            for (id, account) in [(&name, None), (&member, Some("name-000"))] {
                catalog.propose(change_user(
                    id,
                    UserChange::Create { profile: profile(id, &name, account), access_key: None },
                ));
            }
        }
        let (name, account) = (|| "name-001".to_owned(), || "name-000".to_owned());
        let arn = "arn:aws:iam::name-000:user/name-001".to_owned();
        [
            rows_read(&catalog, query::Buckets { range: BucketRange::default(), limit: 3 }),
            rows_read(
                &catalog,
                query::Buckets { range: BucketRange { owner: Some(name()), ..Default::default() }, limit: 9 },
            ),
            rows_read(&catalog, query::BucketsWith { settings: Having::LIFECYCLE.into() }),
            rows_read(&catalog, query::BucketCount { owner: None }),
            rows_read(&catalog, query::Vdisks {}),
            rows_read(&catalog, query::ProtectedBuckets { now_ms: 0 }),
            rows_read(&catalog, query::Users { prefix: String::new(), after: Some(name()), limit: 3 }),
            rows_read(&catalog, query::RightsOf { name: name() }),
            rows_read(&catalog, query::Providers {}),
            rows_read(&catalog, query::Candidates { account: account(), kind: MemberKind::User, name: name() }),
            rows_read(&catalog, query::Principals { texts: [arn].into(), owner: account() }),
            rows_read(&catalog, query::Named { account: account(), groups: vec![name()], policies: vec![name()] }),
        ]
    });
    assert_eq!(few, many);
}

/// The start of the first counted minute after `time`.
fn minute_after(time: Timestamp) -> Timestamp {
    Timestamp::from_unix_ms(time.unix_ms().div_ceil(60_000) * 60_000 + 1)
}

#[test]
fn charts_and_diffs_read_no_more_rows_in_a_larger_bucket() {
    let [small, large] = [10, 500].map(|count| {
        let mut group = Group::new(1);
        (0..count).for_each(|number| _ = group.propose(put(&format!("key-{number}"), number + 1)));
        let (moment, minute) = (Moment::at(group.greatest()), minute_after(group.greatest()));
        group.apply(&Command::Close(minute));
        group.propose(put("key-1", 1000));
        group.propose(delete("key-2"));
        let (from, after) = (moment, None);
        let diff = query::Differences { bucket: BUCKET, prefix: String::new(), after, from, to: None, limit: 9 };
        assert_eq!(diff.run(&group.kv).unwrap().keys.len(), 2);
        let chart = |step_ms| query::Activity { bucket: BUCKET, from: minute, step_ms, steps: 2 };
        let counts = chart(60_000).run(&group.kv).unwrap();
        assert_eq!((counts[0].writes, counts[0].deletes), (1, 1));
        assert_eq!(counts, chart(1000).run(&group.kv).unwrap());
        [rows_read(&group, diff), rows_read(&group, chart(60_000)), rows_read(&group, chart(1000))]
    });
    assert_eq!(small, large);
}

#[test]
fn the_counts_of_a_minute_outlast_later_minutes_and_the_last_object() {
    let (mut group, first) = (Group::new(1), minute_after(time(0).next()));
    let minute = |number: u64| Timestamp::from_unix_ms(first.unix_ms() + number * 60_000);
    for (number, operation) in
        [(0, put("a", 1)), (0, put("a", 2)), (2, delete("a")), (2, put("b", 3)), (3, put("c", 4))]
    {
        group.apply(&Command::Close(minute(number)));
        group.propose(operation);
    }
    let counts = history::activity(&group.kv, BUCKET, first, (60_000, 4)).unwrap();
    assert_eq!(counts.iter().map(|it| (it.writes, it.deletes)).collect::<Vec<_>>(), [(2, 0), (0, 0), (1, 1), (1, 0)]);
}

#[test]
fn every_change_of_a_row_raises_the_revision_and_an_empty_bucket_has_no_mark() {
    let mut group = Group::new(1);
    let revision = |group: &Group| queries::usage_row(&group.kv, BUCKET).unwrap().map(|row| row.revision);
    let tags = crate::Change::Tags(vec![("a".to_owned(), "b".to_owned())]);
    for operation in [put("a", 1), put("a", 1), crate::testing::annotate("a", None, tags)] {
        let before = revision(&group);
        group.propose(operation);
        assert!(revision(&group) > before);
    }
    let finished = Some(LifecyclePass { revision: 1, removal_unix_ms: 2, transition_unix_ms: 3 });
    let mark = LifecycleMark { rules: 7, finished, unfinished: None };
    let before = revision(&group);
    group.apply(&Command::MarkLifecycle { bucket: BUCKET, mark: Box::new(mark.clone()) });
    let read = |group: &Group, rules| queries::lifecycle_mark(&group.kv, BUCKET, rules).unwrap().finished;
    assert_eq!((read(&group, 7), read(&group, 8), revision(&group)), (finished, None, before));
    group.propose(delete("a"));
    group.apply(&Command::MarkLifecycle { bucket: BUCKET, mark: Box::new(mark) });
    assert_eq!((read(&group, 7), revision(&group)), (None, None));
}

#[test]
fn golden_bytes() {
    let body = |bytes: Vec<u8>| hex::encode(&bytes[..bytes.len() - 4]);
    let pass = LifecyclePass { revision: 1, removal_unix_ms: 2, transition_unix_ms: 3 };
    let mark = LifecycleMark { rules: 7, finished: Some(pass), unfinished: Some((pass, "k".to_owned())) };
    assert_eq!(body(history::Activity { writes: 1, deletes: 2, bytes: 3 }.to_record()), "bf01010203");
    assert_eq!(body(mark.to_record()), "c001070101020301010203016b");
    assert_eq!(body(AccountTotals { counts: [1, 2, 3, 4, 5], size: 6 }.to_record()), "c101010203040506");
}

proptest! {
    #[test]
    fn the_indexes_of_two_catalogs_match_their_rows(steps in prop::collection::vec(any::<[u8; 3]>(), 0..60)) {
        let mut catalogs = [Group::catalog(1), Group::catalog(2)];
        for [what, one, other] in steps {
            let (name, text) = (format!("name-{}", one % 4), format!("Text{}", other % 3));
            let [catalog, peer] = catalogs.get_disjoint_mut([usize::from(what & 1), usize::from(!what & 1)]).unwrap();
            let row = queries::bucket(&catalog.kv, &name.parse().unwrap()).unwrap();
            let bucket = row.map_or(BucketId([0; 16]), |row| row.id);
            let change = |change| Operation::Bucket(BucketOperation::Change { bucket, change });
            let set = |kind, text| change(SettingChange::Document(kind, text));
            let profile = profile(&name, &text, (other < 128).then_some("account"));
            let operation = match what / 2 % 9 {
                0 => create_bucket(&name, &text),
                1 => Operation::Bucket(BucketOperation::Delete { name: name.parse().unwrap(), bucket }),
                2 => set(DocumentKind::Lifecycle, (other < 128).then_some(text)),
                3 => set(DocumentKind::Owner, Some(text)),
                4 => change_user(&name, UserChange::Create { profile, access_key: None }),
                5 => change_user(&name, UserChange::Profile(profile)),
                6 => change_user(&name, UserChange::Delete),
                7 => change_user(&name, UserChange::Policy { name: text.clone(), document: Some(text) }),
                _ => {
                    catalog.pull(peer);
                    continue;
                }
            };
            catalog.propose(operation);
        }
        for catalog in &catalogs {
            assert_eq!(queries::wrong_index(&catalog.kv), Ok(None));
        }
    }

    #[test]
    fn pages_that_stop_at_markers_add_up_to_the_whole_listing(
        writes in prop::collection::vec(("[ab/]{1,3}", any::<bool>()), 0..24),
        (delimiter, markers_max) in (prop::option::of("[b/]"), 1..4_usize),
    ) {
        let mut group = Group::new(1);
        for (key, is_put) in &writes {
            let mode = VersionMode::Versioned;
            group.propose(if *is_put { put_in(mode, key, 1) } else { delete_in(mode, key) });
        }
        let mut query = ListQuery { delimiter, limit: 100, ..ListQuery::default() };
        let (whole, mut joined) = (queries::list(&group.kv, BUCKET, &query).unwrap(), crate::ListPage::default());
        loop {
            let (page, stopped_at) = list_within(&group.kv, BUCKET, &query, markers_max).unwrap();
            joined.entries.extend(page.entries);
            joined.common_prefixes.extend(page.common_prefixes);
            let Some(key) = stopped_at else { break };
            query.after = Some(format!("{key}{STOPPED_AT}"));
        }
        assert_eq!(joined, whole);
    }
}
