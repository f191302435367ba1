//! Runs random writes, deletes and uploads in several datacenters. After each operation the counts must match the rows.
//! At the end, the counts must match what a client can list.
//!
//! A failure prints its seed; `run(seed)` repeats it.

use meridian_env::Random;
use meridian_replicator::StableTimes;
use meridian_types::BucketId;

use crate::testing::{BUCKET, Group, body, chunk, create_upload, delete_in, key, put_in, remove, time, upload_id};
use crate::{
    Command, Condition, ObjectOperation, Operation, Outcome, Part, PartChoice, Refusal, Stored, UploadOperation, Usage,
    VersionListQuery, VersionMode, list_versions, uploads, usage,
};

const KEYS: [&str; 4] = ["a", "a/b", "a\u{1}", "b"];
const MODES: [VersionMode; 3] = [VersionMode::Null, VersionMode::Versioned, VersionMode::Suspended];
const SEEDS: u64 = 150;
const STEPS: u64 = 120;

fn part(number: u64) -> Part {
    Part {
        size: 10 + number,
        etag: format!("{number:032x}"),
        chunks: vec![chunk(number, 10 + number as u32)],
        stored: time(number),
        checksums: Vec::new(),
    }
}

fn step(group: &mut Group, random: &mut Random, is_versioned: bool, number: u64) {
    let text = KEYS[random.index(KEYS.len())];
    let mode = if is_versioned { MODES[random.index(MODES.len())] } else { VersionMode::Null };
    let (bucket, key) = (BUCKET, key(text));
    let upload = upload_id(group.machine.datacenter.get(), random.index(3) as u8);
    let part_number = 1 + random.index(2) as u16;
    let operation = match random.index(12) {
        0..=3 => put_in(mode, text, number),
        4 | 5 => delete_in(mode, text),
        6 => {
            let query = VersionListQuery { limit: usize::MAX, ..VersionListQuery::default() };
            let versions = list_versions(&group.kv, BUCKET, &query).unwrap().versions;
            let Some(chosen) = versions.get(random.index(versions.len().max(1))) else { return };
            remove(chosen.key.as_str(), chosen.row.version)
        }
        7 => create_upload(text, upload),
        8 | 9 => {
            Operation::Upload(UploadOperation::PutPart { bucket, key, upload, number: part_number, part: part(number) })
        }
        10 => {
            let parts = uploads::parts(&group.kv, BUCKET, &key, upload, 0, usize::MAX).unwrap();
            let Some((number, part)) = parts.last() else { return };
            let parts = vec![PartChoice { number: *number, etag: part.etag.clone() }];
            let (condition, checksums) = (Condition::None, Vec::new());
            Operation::Upload(UploadOperation::Complete { bucket, key, upload, parts, mode, condition, checksums })
        }
        _ => Operation::Upload(UploadOperation::Abort { bucket, key, upload }),
    };
    let outcome = group.propose(operation);
    assert!(!matches!(outcome, Outcome::Refused(Refusal::Misdirected | Refusal::Restamp { .. })), "{outcome:?}");
}

/// What a client finds in the bucket.
fn listed(group: &Group) -> Usage {
    let mut usage = Usage::default();
    let query = VersionListQuery { limit: usize::MAX, ..VersionListQuery::default() };
    for listed in list_versions(&group.kv, BUCKET, &query).unwrap().versions {
        listed.row.body().iter().for_each(|body| usage.versions.add(body.size));
        usage.markers += u64::from(listed.row.kind == crate::VersionKind::DeleteMarker);
    }
    for text in KEYS {
        group.object(text).iter().filter_map(|row| row.body()).for_each(|body| usage.objects.add(body.size));
    }
    for upload in uploads::uploads(&group.kv, BUCKET, "", None, usize::MAX).unwrap() {
        let parts = uploads::parts(&group.kv, BUCKET, &upload.key, upload.upload, 0, usize::MAX).unwrap();
        usage.uploads += 1;
        parts.iter().for_each(|(_, part)| usage.parts.add(part.size));
    }
    usage
}

fn run(seed: u64) -> u64 {
    let mut random = Random::new(seed);
    let is_versioned = random.index(3) > 0;
    let mut groups: Vec<Group> = (1..=2 + random.index(2) as u8).map(Group::new).collect();
    for number in 1..=STEPS {
        let (index, source) = (random.index(groups.len()), random.index(groups.len()));
        step(&mut groups[index], &mut random, is_versioned, number);
        if random.index(3) == 0 && index != source {
            let cursor = groups[index].cursor(source as u8 + 1);
            let batch = groups[source].batch(&cursor, 1 + random.index(5));
            groups[index].deliver(batch);
        }
        assert_eq!(crate::queries::wrong_index(&groups[index].kv), Ok(None), "seed {seed}, step {number}");
    }
    for to in (0..groups.len()).chain(0..groups.len()) {
        for from in (0..groups.len()).filter(|from| *from != to) {
            let source = groups[from].clone();
            groups[to].pull(&source);
        }
    }
    for group in &mut groups {
        // Tombstones are removed once every datacenter has them. Their removal must not change the counts.
        let at = group.greatest();
        group.apply(&Command::Stable(StableTimes { meta: at, data: at, settled: at }));
        assert_eq!(crate::queries::wrong_index(&group.kv), Ok(None), "seed {seed}");
        assert_eq!(usage::bucket_usage(&group.kv, BUCKET), Ok(listed(group)), "seed {seed}");
    }
    listed(&groups[0]).versions.count
}

#[test]
fn usage_always_matches_the_rows() {
    let versions: u64 = (0..SEEDS).map(run).sum();
    assert!(versions > 500, "too few objects for a meaningful test: {versions}");
}

#[test]
fn equal_keys_of_two_buckets_are_counted_in_both() {
    let mut group = Group::new(1);
    let other = BucketId([0xb8; 16]);
    for bucket in [BUCKET, other] {
        let (key, mode, condition) = (key("a"), VersionMode::Null, Condition::None);
        group.propose(ObjectOperation::Put { bucket, key, mode, body: body(1), condition });
    }
    for bucket in [BUCKET, other] {
        let one = Stored { count: 1, bytes: 1001 };
        let usage = usage::bucket_usage(&group.kv, bucket).unwrap();
        assert_eq!((usage.objects, usage.versions), (one, one));
    }
}

#[test]
fn an_empty_bucket_has_no_counts() {
    let mut group = Group::new(1);
    group.propose(put_in(VersionMode::Null, "a", 1));
    assert_eq!(usage::usage(&group.kv).unwrap().len(), 1);
    group.propose(delete_in(VersionMode::Null, "a"));
    assert_eq!(usage::usage(&group.kv).unwrap().len(), 0);
}
