//! Benchmark kernels: the CPU-bound routines of the hot paths, isolated and without I/O. `examples/kernels.rs` runs
//! them.
//!
//! Invariants: a kernel is prepared once, and each run then does the same work. So a benchmark can measure 2N runs and
//! N runs and subtract the results. The difference is the cost of N runs without the preparation. Each kernel checks
//! its result, so that nothing is optimised away.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use meridian_env::disk::SimulatedFileSystem;
use meridian_env::{ClockConfig, HybridClock, ManualClock};
use meridian_index::kv::{MemoryKv, Overlay};
use meridian_index::{
    ChunkRef, Command, Condition, IndexMachine, ListQuery, Machine, Merge, ObjectBody, ObjectOperation, ObjectVersion,
    Operation, Proposal, VersionId, VersionKind, VersionMode, merge, queries,
};
use meridian_replicator::{LogEntry, OriginCursor};
use meridian_sigv4::{Claim, Credentials, PayloadHash, Scope, SecretKey, Verifier, sign};
use meridian_types::{
    BucketId, Cookie, DatacenterId, EntryHash, Epoch, Fid, FileGeneration, Incarnation, NeedleKey, ObjectKey,
    PartitionId, RequestId, Sequence, Stamp, Timestamp, VolumeId,
};
use meridian_volume::{NewNeedle, VolumeHeader, VolumeSet};

const BUCKET: BucketId = BucketId([0xb7; 16]);
/// The number of objects in the index for look-ups and listings.
const OBJECTS: u64 = 2000;
/// A kernel that writes starts again with a new index after this many objects, or with a new volume after this many
/// needles (blobs in a volume). This limits the memory that a long benchmark uses.
const WRITES_MAX: u64 = 20_000;
const PAGE_KEYS: usize = 1000;
const OBJECT_BYTES: usize = 1024;
const NOW_UNIX_MS: u64 = 1_790_000_000_000;

/// One run of a kernel.
pub type Run = Box<dyn FnMut()>;

/// A kernel's name, and the function that prepares its runs.
pub type Kernel = (&'static str, fn() -> Run);

pub const KERNELS: [Kernel; 9] = [
    ("index-insert", insert),
    ("index-list-page", list_page),
    ("index-lookup", lookup),
    ("log-append", log_append),
    ("needle-append", append),
    ("needle-read", read),
    ("row-merge", row_merge),
    ("sigv4-sign", sigv4_sign),
    ("sigv4-verify", sigv4_verify),
];

fn here() -> DatacenterId {
    DatacenterId::new(1).expect("a valid datacenter id")
}

fn stamp(number: u64) -> Stamp {
    Stamp::new(Timestamp::from_raw(Timestamp::from_unix_ms(NOW_UNIX_MS).raw() + number), here())
}

fn volume_id() -> VolumeId {
    VolumeId::new(3, here()).expect("a valid volume id")
}

fn key(number: u64) -> ObjectKey {
    format!("object-{number:012}").parse().expect("a key")
}

fn body(number: u64) -> ObjectBody {
    let fid = Fid { volume: volume_id(), key: NeedleKey(number), cookie: Cookie(0x8765_4321) };
    let end_offset = (17 << 30) + number * 1064;
    let chunk = ChunkRef {
        fid,
        whole_before: 0,
        compressed: None,
        length: OBJECT_BYTES as u32,
        end_offset,
        stamp: stamp(number).timestamp,
    };
    ObjectBody {
        size: OBJECT_BYTES as u64,
        etag: format!("{number:032x}"),
        chunks: vec![chunk],
        ..ObjectBody::default()
    }
}

fn put_command(number: u64) -> Bytes {
    let mut request = [0; 16];
    request[8..].copy_from_slice(&number.to_be_bytes());
    let (mode, condition) = (VersionMode::Null, Condition::None);
    let operation = Operation::Object(ObjectOperation::Put {
        bucket: BUCKET,
        key: key(number),
        mode,
        body: body(number),
        condition,
    });
    Command::Local(vec![Proposal::new(RequestId(request), stamp(number), operation)]).encode()
}

fn apply_put(kv: &mut MemoryKv, number: u64) {
    let machine = IndexMachine { datacenter: here(), partition: PartitionId(0) };
    let mut view = Overlay::new(kv);
    machine.apply(&mut view, &put_command(number)).expect("applied");
    let writes = view.into_writes();
    kv.apply(writes);
}

/// An index with `OBJECTS` objects, numbered from 1.
fn index() -> MemoryKv {
    let mut kv = MemoryKv::new();
    (1..=OBJECTS).for_each(|number| apply_put(&mut kv, number));
    kv
}

/// Encodes, decodes, applies and acknowledges one PUT of a new key.
fn insert() -> Run {
    let (mut kv, mut number) = (index(), OBJECTS);
    Box::new(move || {
        if number == WRITES_MAX {
            (kv, number) = (index(), OBJECTS);
        }
        number += 1;
        apply_put(&mut kv, number);
        assert_eq!(queries::state(&kv).expect("read the index").next, Sequence(number + 1));
    })
}

/// Looks up and decodes the current version of a key.
fn lookup() -> Run {
    let (kv, mut turn) = (index(), 0);
    Box::new(move || {
        turn += 1;
        let found = queries::object_row(&kv, BUCKET, &key(1 + turn % OBJECTS)).expect("read the index");
        assert!(found.is_some());
    })
}

fn list_page() -> Run {
    let kv = index();
    let query = ListQuery { after: Some(key(500).as_str().to_owned()), limit: PAGE_KEYS, ..ListQuery::default() };
    Box::new(move || {
        let page = queries::list(&kv, BUCKET, &query).expect("read the index");
        assert_eq!((page.entries.len(), page.truncated), (PAGE_KEYS, true));
    })
}

fn version(number: u64) -> ObjectVersion {
    ObjectVersion {
        original: None,
        stamp: stamp(number),
        version: VersionId::Null,
        kind: VersionKind::Object(body(number)),
        origin: OriginCursor { incarnation: Incarnation(0), sequence: Sequence(number) },
        cursors: [].into_iter().collect(),
        decided_in: None,
    }
}

fn row_merge() -> Run {
    let (older, newer) = (version(1), version(2));
    Box::new(move || {
        assert!(matches!(merge(Some(&older), &newer), Merge::Incoming { .. }));
        assert!(matches!(merge(Some(&newer), &older), Merge::Existing { .. }));
    })
}

/// Encodes an entry of the replication log, adds it to the log's hash chain, and decodes it.
fn log_append() -> Run {
    let (mut hash, mut number, mutation) = (EntryHash([0; 16]), 0, put_command(7));
    Box::new(move || {
        number += 1;
        let (incarnation, sequence) = (Incarnation(0), Sequence(1 << 20 | number));
        let cursors = [].into_iter().collect();
        let (stamp, mutation) = (stamp(number), mutation.clone());
        let entry = LogEntry {
            stamp,
            incarnation,
            sequence,
            cursors,
            mutation,
            trace: None,
            requester: None,
            is_decided: false,
        };
        let encoded = entry.encode();
        hash = entry.position_after(hash, &encoded).hash;
        assert_eq!(LogEntry::decode(&encoded).expect("what was encoded").sequence, sequence);
    })
}

fn request() -> http::request::Parts {
    let uri = "http://127.0.0.1:9000/bucket/object-000000000001?versionId=null";
    http::Request::get(uri).header("range", "bytes=0-1023").body(()).expect("a request").into_parts().0
}

fn credentials() -> Credentials {
    let secret_key = SecretKey::new("wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY");
    Credentials { access_key: "AKIAIOSFODNN7EXAMPLE".to_owned(), secret_key }
}

fn sigv4_sign() -> Run {
    let (hash, credentials, scope) = (PayloadHash::of(b""), credentials(), Scope::new("us-east-1", "s3"));
    Box::new(move || {
        let mut parts = request();
        sign(&mut parts, &hash, &credentials, &scope, NOW_UNIX_MS).expect("signed");
        assert!(parts.headers.contains_key("authorization"));
    })
}

fn sigv4_verify() -> Run {
    let (credentials, verifier) = (credentials(), Verifier::new("s3"));
    let mut parts = request();
    sign(&mut parts, &PayloadHash::of(b""), &credentials, &Scope::new("us-east-1", "s3"), NOW_UNIX_MS).expect("signed");
    Box::new(move || {
        let claim = Claim::parse(&parts).expect("a claim");
        verifier.verify(&parts, &claim, &credentials.secret_key, None, NOW_UNIX_MS).expect("a right signature");
    })
}

/// Appends a needle of 1 KiB in its own group commit. This includes the encoding, the checksum, the index and the
/// journal.
fn append() -> Run {
    let (mut set, mut number) = (volume(), 0);
    Box::new(move || {
        if number == WRITES_MAX {
            (set, number) = (volume(), 0);
        }
        number += 1;
        append_needle(&set, number);
    })
}

/// Reads a whole needle. This includes the index look-up and the verification of the checksum.
fn read() -> Run {
    let (set, mut turn) = (volume(), 0);
    (1..=OBJECTS).for_each(|number| append_needle(&set, number));
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
    Box::new(move || {
        turn += 1;
        let fid = Fid { volume: volume_id(), key: NeedleKey(1 + turn % OBJECTS), cookie: Cookie(7) };
        let data = runtime.block_on(set.read(fid, 0..OBJECT_BYTES as u32)).expect("it was written");
        assert_eq!(data.len(), OBJECT_BYTES);
    })
}

/// Creates a volume on a simulated in-memory disk.
fn volume() -> Arc<VolumeSet> {
    let disk = SimulatedFileSystem::new();
    let config = ClockConfig { skew_ms_max: 500 };
    // Use a manual clock, because under valgrind each reading of the real time is a system call.
    let time = Arc::new(ManualClock::new(NOW_UNIX_MS));
    let clock = HybridClock::open_on(&*disk, Path::new("/clock.bound"), time, config);
    let set = VolumeSet::open(Path::new("/volumes"), disk, clock.expect("a clock")).expect("open the volumes");
    // The replica code requires a second copy, so the volume is opened as a primary replica. The benchmark can then
    // write and commit each batch of appends directly.
    let code = "001".parse().expect("a code");
    set.create(VolumeHeader { volume: volume_id(), generation: FileGeneration(0), epoch: Epoch(1), code })
        .expect("create a volume");
    set
}

fn append_needle(set: &VolumeSet, number: u64) {
    let file = set.replica(volume_id()).expect("it is a primary");
    let data = Bytes::from_static(&[7; OBJECT_BYTES]);
    let needle = NewNeedle::new(NeedleKey(number), Cookie(7), data).expect("it is small");
    let batch = file.place(&[needle]).batch.expect("there is room");
    let end = file.write(&batch).expect("write a batch");
    file.commit(end).expect("commit a batch");
}
