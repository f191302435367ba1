//! Tests how rows are encoded on disk: their sizes, their exact bytes, and the detection of damage.

use meridian_replicator::{Cursor, StableTimes};
use meridian_types::{BucketId, BucketName};
use proptest::prelude::{prop_assert, prop_assert_eq, proptest};

use crate::buckets::row::{
    BucketRow, BucketSettings, BucketState, DefaultRetention, DocumentKind, ObjectLock, SettingName, SettingStamp,
    StoredBucket, Versioning,
};
use crate::buckets::write_freezes::WriteFreezeRow;
use crate::conflicts::{ConflictRow, LostWrite};
use crate::ids::VersionId;
use crate::objects::attributes::{Change, Retention, RetentionMode};
use crate::objects::encryption::{Encryption, EncryptionMethod};
use crate::objects::row::{Checksum, ChecksumAlgorithm, ObjectVersion, Original, PartSize, VersionKind};
use crate::partition::{PartitionState, StableRow};
use crate::reclaim::ReclaimRow;
use crate::record::Row;
use crate::tables::users::{AccessKey, GroupRow, MemberKind, Profile, Register, Secret, Standing, UserRow, UserState};
use crate::testing::{BUCKET, attempt, body, chunk, home, key, origin_at, seen, stamp, time, upload_id, version};
use crate::uploads::{Part, UploadChecksum, UploadRow};
use crate::usage::{Stored, Usage};

fn simple_object() -> ObjectVersion {
    let now = meridian_types::Timestamp::from_unix_ms(1_790_000_000_123);
    let stamp = meridian_types::Stamp::new(now, crate::testing::dc(2));
    version(stamp, 1 << 40, &[(1, 1 << 40), (3, 1 << 40)], VersionKind::Object(body(7)))
}

fn full_object() -> ObjectVersion {
    let mut body = body(7);
    body.etag = format!("{}-2", "ab".repeat(16));
    body.attributes.content_type = Some("text/plain".to_owned());
    body.attributes.user_metadata = vec![("a".to_owned(), "é".to_owned())];
    body.attributes.tags = vec![("k".to_owned(), String::new())];
    let part = |number, size| PartSize { number, size, checksum: Some(vec![9; 8]) };
    body.parts = vec![part(1, 6 << 20), part(10_000, 1)];
    body.attributes.retention = Some(Retention { mode: RetentionMode::Compliance, until_unix_ms: 1 << 40 });
    body.annotations.get_or_insert_default().set(stamp(1 << 60, 3), Change::LegalHold(true));
    let (key_id, context) = ("reports".to_owned(), Some("e30=".to_owned()));
    let method = EncryptionMethod::Kms { key_id, version: 2, context, bucket_key: true };
    body.attributes.encryption = Some(Box::new(Encryption { method, sealed_key: vec![5; 61], positions: Vec::new() }));
    body.checksums = vec![Checksum { algorithm: ChecksumAlgorithm::Crc64Nvme, value: vec![1; 8], composite: true }];
    let stamp = stamp(1 << 60, 254);
    let version = VersionId::Stamp(stamp);
    let kind = VersionKind::Object(body);
    ObjectVersion {
        stamp,
        version,
        original: None,
        kind,
        origin: origin_at(3),
        cursors: seen(&[(1, 2)]),
        decided_in: None,
    }
}

fn imported_marker() -> ObjectVersion {
    let original =
        Original { modified_ms: Some(1_600_000_000_123), version_id: Some("id".to_owned()), restored_at: None };
    let (stamp, kind) = (stamp(300, 1), VersionKind::DeleteMarker);
    ObjectVersion {
        version: VersionId::Stamp(stamp),
        original: Some(Box::new(original)),
        ..version(stamp, 1, &[], kind)
    }
}

fn bucket_row() -> BucketRow {
    let name: BucketName = "photos".parse().unwrap();
    let settings = BucketSettings {
        versioning: Versioning::Enabled,
        code: Some("200".parse().unwrap()),
        region: Some("dc-a".parse().unwrap()),
        object_lock: Some(ObjectLock {
            default: Some(DefaultRetention { mode: RetentionMode::Governance, days: 7, years: 0 }),
        }),
        documents: [(DocumentKind::Policy, "{}".to_owned())].into(),
        home: Some(crate::testing::dc(2)),
    };
    let change = SettingStamp { stamp: stamp(9, 2), origin: origin_at(3), cursors: seen(&[(1, 7)]) };
    let changes = [(SettingName::Document(DocumentKind::Policy), change)].into();
    let (id, state) = (BucketId::derive(&name, 1), BucketState::Active);
    let (created, updated, owner) = (stamp(4, 1), stamp(9, 2), "alice".to_owned());
    BucketRow {
        name,
        id,
        deletions: 1,
        created,
        updated,
        owner,
        state,
        settings,
        changes,
        creation: None,
        artificial: None,
    }
}

fn stable_row() -> StableRow {
    let times = StableTimes { meta: time(300), data: time(200), settled: time(100) };
    StableRow { times, released: seen(&[(1, 7), (2, 5)]) }
}

fn user_row() -> UserRow {
    let key = AccessKey { secret_key: Secret("hush".to_owned()), active: true, created_unix_ms: 5, after: Vec::new() };
    let standing = Standing { is_disabled: true, disabled: stamp(2, 1), revived: ["AK".to_owned()].into() };
    let changed = stamp(3, 1);
    UserRow {
        name: "alice".to_owned(),
        profile: Profile {
            id: "a1".to_owned(),
            display_name: "Alice".to_owned(),
            email: Some("a@b".to_owned()),
            tenant: None,
            account: Some("acc".to_owned()),
            admin: true,
            driver: false,
            state: UserState::Active,
            created_unix_ms: 4,
            kind: MemberKind::Role,
            path: "/x/".to_owned(),
            tags: [("k".to_owned(), "v".to_owned())].into(),
            description: None,
            document: Some("{}".to_owned()),
            session_s_max: 3600,
            after: vec![stamp(1, 1)],
        },
        profile_changed: stamp(2, 1),
        access_keys: [("AK".to_owned(), Register { value: Some(key), changed })].into(),
        policies: [("p".to_owned(), Register { value: None, changed })].into(),
        attached: [("arn".to_owned(), Register { value: Some(()), changed })].into(),
        groups: [("g".to_owned(), Register { value: Some(()), changed })].into(),
        standing: Register { value: Some(standing), changed },
        updated: changed,
        creation: None,
    }
}

fn group_row() -> GroupRow {
    let policy = Register { value: Some("{}".to_owned()), changed: stamp(2, 1) };
    let (state, state_changed, updated) = (UserState::Deleted, stamp(1, 1), stamp(2, 1));
    let policies = [("p".to_owned(), policy)].into();
    GroupRow { name: "g".to_owned(), state, state_changed, policies, updated }
}

fn usage() -> crate::queries::UsageRow {
    let stored = |count, bytes| Stored { count, bytes };
    let usage =
        Usage { objects: stored(1, 300), versions: stored(2, 600), parts: stored(0, 0), uploads: 3, markers: 4 };
    let activity = crate::history::Activity { writes: 9, deletes: 10, bytes: 11 };
    crate::queries::UsageRow { usage, revision: 5, newest: time(6), standing: time(7), minute: 8, activity }
}

#[test]
fn simple_objects_take_at_most_150_bytes_besides_their_key() {
    let mut version = simple_object();
    assert!(version.encode().len() <= 130, "{} bytes without headers", version.encode().len());
    let VersionKind::Object(body) = &mut version.kind else { unreachable!() };
    body.attributes.content_type = Some("binary/octet-stream".to_owned());
    assert!(version.encode().len() <= 150, "{} bytes with a content type", version.encode().len());
}

/// These encodings are stored on disk and must never change. A new encoding needs a new version number.
#[test]
fn golden_bytes() {
    let golden = [
        (simple_object().to_record(), GOLDEN_OBJECT),
        (version(stamp(300, 1), 1, &[], VersionKind::Tombstone).to_record(), GOLDEN_TOMBSTONE),
        (full_object().to_record(), GOLDEN_FULL_OBJECT),
        (imported_marker().to_record(), GOLDEN_IMPORTED),
        (
            ObjectVersion { version: VersionId::Null, original: Some(Box::default()), ..imported_marker() }.to_record(),
            GOLDEN_IMPORTED_NULL,
        ),
        (PartitionState { greatest: time(9), ..PartitionState::default() }.to_record(), GOLDEN_STATE),
        (WriteFreezeRow { attempts: vec![attempt(2, 9)], home: Some(home(300, 1, Some(2))) }.to_record(), GOLDEN_FENCE),
        (stable_row().to_record(), GOLDEN_STABLE),
        (StoredBucket { row: bucket_row(), origin: origin_at(3), cursors: seen(&[(2, 7)]) }.to_record(), GOLDEN_BUCKET),
        (user_row().to_record(), GOLDEN_USER),
        (group_row().to_record(), GOLDEN_GROUP),
        (usage().to_record(), GOLDEN_USAGE),
    ];
    let found: Vec<String> = golden.iter().map(|(record, _)| hex::encode(record)).collect();
    let wanted: Vec<&str> = golden.iter().map(|(_, wanted)| *wanted).collect();
    assert_eq!(found, wanted);
}

const GOLDEN_USAGE: &str = "3c0101ac0202d8040000030405060708090a0b813d709b";
const GOLDEN_OBJECT: &str = "0101808080f6e1f39f800502000000ef070100000000000000000000000000000007000000000000\
     0000000000000000000181068780c0c4e78a8d09a18695bb0800ef0700878080804480808080e0f39f800500000000808080\
     8080200201008080808080200300808080808020be0c086c";
const GOLDEN_TOMBSTONE: &str = "0101ac02010000020001001d458b8a";
const GOLDEN_FULL_OBJECT: &str = "0101808080808080808010fe01808080808080808010fe0000ef0702abababababababababababab\
     abababab02010a746578742f706c61696e000000000001016102c3a901016b00000000000101808080808020000101077265\
     706f7274730201046533303d013d050505050505050505050505050505050505050505050505050505050505050505050505\
     05050505050505050505050505050505050505050505050505000181068780c0c4e78a8d09a18695bb0800ef070087808080\
     4480808080e0f39f800502018080800301080909090909090909904e01010809090909090909090102080101010101010101\
     010100000180808080808080801003010000000000000000000003010100023ed21105";
const GOLDEN_IMPORTED: &str = "0101ac020101ac02010101fb80babbc82e010269640001000100f06acf12";
const GOLDEN_IMPORTED_NULL: &str = "0101ac0201000100000001000100e30084c5";
const GOLDEN_STATE: &str = "040109000001000000000000000000000000000000000000000000000000000000000000000000f732fba0";
const GOLDEN_FENCE: &str = "140101020000000000000000000000000000000901ac020101020cbb49b9";
const GOLDEN_STABLE: &str = "1e01ac02c80164020100070200056e557a46";
const GOLDEN_BUCKET: &str = "0a010670686f746f73ab9511d9bc38190579d0abbc1badbe96010401090205616c696365010101033\
    23030010464632d6101010007000100027b7d0102010300090200030101000700030102000723d2f086";
const GOLDEN_USER: &str = "150105616c69636502613105416c69636501036140620001036163630100000402032f782f01016b0176000102\
    7b7d901c01010102010102414b0104687573680105000301010170000301010361726e01\
    0301010167010301010102010102414b03010301714a37fa";
const GOLDEN_GROUP: &str = "2801016701010101017001027b7d02010201fbcd362a";

fn check_round_trip<R: Row + PartialEq + std::fmt::Debug>(row: &R) {
    let bytes = row.to_record();
    assert_eq!(&R::from_record(&bytes).unwrap(), row);
    for bit in 0..bytes.len() * 8 {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(R::from_record(&flipped).is_err(), "flip of bit {bit} was not detected");
    }
    for length in 0..bytes.len() {
        assert!(R::from_record(&bytes[..length]).is_err(), "truncation at {length} was not detected");
    }
}

#[test]
fn rows_round_trip_and_corruption_is_rejected() {
    let checksums = full_object().body().unwrap().checksums.clone();
    let part = Part { size: 5, etag: "00".repeat(16), chunks: vec![chunk(1, 5)], stored: time(8), checksums };
    check_round_trip(&simple_object());
    check_round_trip(&full_object());
    check_round_trip(&imported_marker());
    check_round_trip(&part);
    check_round_trip(&UploadRow {
        key: key("a/b"),
        upload: upload_id(1, 9),
        attributes: full_object().body().unwrap().attributes.clone(),
        initiated: time(77),
        checksum: Some(UploadChecksum { algorithm: ChecksumAlgorithm::Sha1, composite: true }),
    });
    check_round_trip(&ReclaimRow::Version(full_object()));
    check_round_trip(&ReclaimRow::Part { upload: upload_id(1, 9), number: 3, part });
    let (winner, loser, bucket) = (stamp(5, 2), stamp(4, 1), BUCKET);
    let lost = LostWrite::Object { size: 4, etag: "x".to_owned() };
    check_round_trip(&ConflictRow::Object { bucket, key: key("k"), winner, loser, lost });
    let (name, lost) = (bucket_row().name, Box::new(bucket_row()));
    check_round_trip(&ConflictRow::Bucket { name: name.clone(), winner, loser, lost });
    check_round_trip(&ConflictRow::Setting { name, setting: SettingName::Versioning, winner, loser });
    check_round_trip(&WriteFreezeRow { attempts: vec![attempt(1, 3), attempt(2, 9)], home: None });
    check_round_trip(&WriteFreezeRow { attempts: Vec::new(), home: Some(home(9, 2, None)) });
    check_round_trip(&stable_row());
    check_round_trip(&PartitionState { cursors: seen(&[(2, 5)]), ..PartitionState::default() });
    check_round_trip(&PartitionState { is_incomplete: true, ..PartitionState::default() });
    check_round_trip(&StoredBucket { row: bucket_row(), origin: origin_at(1), cursors: seen(&[]) });
    check_round_trip(&user_row());
    check_round_trip(&group_row());
    check_round_trip(&usage());
    check_round_trip(&Cursor::start(crate::testing::dc(3)));
}

#[test]
fn version_ids_round_trip_and_other_texts_are_rejected() {
    for version in [VersionId::Null, VersionId::Stamp(stamp(1 << 60, 254)), VersionId::Stamp(stamp(3, 1))] {
        assert_eq!(version.to_string().parse(), Ok(version));
    }
    assert_eq!(VersionId::Stamp(stamp(0xab, 2)).to_string(), "00000000000000ab02");
    for text in
        ["", "Null", "00", "00000000000000AB02", "00000000000000ab00", "00000000000000ab0203", "x0000000000000ab02"]
    {
        assert!(text.parse::<VersionId>().is_err(), "{text:?}");
    }
}

#[test]
fn a_secret_is_not_printed() {
    assert!(!format!("{:?}", user_row()).contains("hush"));
}

proptest! {
    #[test]
    fn damaged_bytes_never_panic(bytes: Vec<u8>) {
        // A valid frame around an invalid body: the checksum matches, so the body's own decoding must either refuse it
        // or return a usable value.
        let framed = meridian_types::encode_record(ObjectVersion::KIND, &Raw(bytes.clone()));
        if let Ok(version) = ObjectVersion::decode(&framed) {
            prop_assert_eq!(ObjectVersion::decode(&version.encode()).unwrap(), version);
        }
        prop_assert!(ObjectVersion::decode(&bytes).is_err() || bytes.len() > 6);
    }
}

/// Bytes that serialise unchanged.
struct Raw(Vec<u8>);

impl serde::Serialize for Raw {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use serde::ser::SerializeTuple;
        let mut tuple = serializer.serialize_tuple(self.0.len())?;
        for byte in &self.0 {
            tuple.serialize_element(byte)?;
        }
        tuple.end()
    }
}
