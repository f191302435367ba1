//! Tests of the stored encodings of commands, responses and mutations.

use bytes::Bytes;
use meridian_replicator::{Batch, Cursor, DeliveryProgress, StableTimes};
use meridian_types::encoding::DecodeError;
use meridian_types::{FeatureLevel, Incarnation, LogPosition, PartitionId, TraceContext};
use proptest::prelude::{prop_assert_eq, proptest};

use super::{Command, Draft, ForeignOutcome, Operation, Outcome, Proposal, Refusal, Response};
use crate::comparison::compared_rows::{ComparedRow, Correction};
use crate::events::progress::{EventMove, EventTarget};
use crate::ids::VersionId;
use crate::log::mutations::Mutation;
use crate::objects::attributes::Change;
use crate::objects::imports::ImportOperation;
use crate::objects::operations::{Condition, ObjectOperation, ObjectOutcome};
use crate::objects::row::{Checksum, ChecksumAlgorithm, Original, VersionKind, VersionMode};
use crate::partition::copy::{COPY_END, CopiedLog, CopiedPart, CopiedRow, CopyPhase, CopyReason};
use crate::reclaim::{ReclaimName, Superseded};
use crate::recovery::operations::RecoveryOperation;
use crate::renames::moves::{MoveDecision, MoveName};
use crate::renames::operations::{MoveOutcome, RenameOperation};
use crate::testing::{
    self, BUCKET, annotate, attempt, body, create_upload, dc, delete, home, key, origin_at, put, put_if, remove,
    request, stamp, time, upload_id, version,
};
use crate::uploads::operations::{PartChoice, UploadOperation, UploadOutcome};

fn proposals() -> Vec<Proposal> {
    let complete = Operation::Upload(UploadOperation::Complete {
        bucket: BUCKET,
        key: key("k"),
        upload: upload_id(1, 2),
        parts: vec![PartChoice { number: 1, etag: "e".to_owned() }],
        mode: VersionMode::Versioned,
        condition: Condition::Absent,
        checksums: vec![Checksum { algorithm: ChecksumAlgorithm::Crc32, value: vec![1, 2, 3, 4], composite: false }],
    });
    let operations = [
        put("a", 1),
        put_if("b", 2, Condition::Etag("*".to_owned())),
        delete("c"),
        create_upload("d", upload_id(1, 1)),
        complete,
        remove("e", VersionId::Stamp(stamp(5, 2))),
        annotate("f", None, Change::Tags(vec![("k".to_owned(), "v".to_owned())])),
    ];
    let numbered = operations.into_iter().zip(1..);
    numbered.map(|(operation, n)| Proposal::new(request(n), stamp(n, 1), operation)).collect()
}

fn commands() -> Vec<Command> {
    let (after, entries) = (LogPosition::start(dc(2)), vec![Bytes::from_static(b"entry")]);
    vec![
        Command::Local(proposals()),
        Command::Foreign(Batch { source: dc(2), after, entries, closed: time(8) }),
        Command::Close(time(300)),
        Command::WriteFreeze { bucket: BUCKET, attempt: attempt(1, 9), raised: true },
        Command::RaiseIncarnation { to: Incarnation(2) },
        Command::Stable(StableTimes { meta: time(300), data: time(200), settled: time(100) }),
        Command::Settle { bucket: BUCKET, attempt: attempt(1, 9), home: home(300, 1, Some(2)) },
        Command::Deleted { buckets: vec![BUCKET] },
        Command::Reclaimed {
            rows: vec![
                ReclaimName {
                    superseding: stamp(300, 1),
                    bucket: BUCKET,
                    key: key("a"),
                    superseded: Superseded::Version(stamp(200, 2)),
                },
                ReclaimName {
                    superseding: stamp(300, 1),
                    bucket: BUCKET,
                    key: key("a"),
                    superseded: Superseded::Part { upload: upload_id(1, 9), number: 3 },
                },
            ],
        },
        Command::TrimLog { origin: dc(2), through: origin_at(300) },
        Command::RaiseHorizon { to: time(300) },
        Command::StartCopy { reason: CopyReason::DisksLost, began: time(300), again: false },
        Command::Adopt(Box::new(CopiedPart {
            began: time(300),
            after: Bytes::new(),
            through: Bytes::from_static(COPY_END),
            rows: vec![CopiedRow { key: Bytes::from_static(b"o"), value: Bytes::from_static(b"row") }],
            logs: vec![CopiedLog { cursor: Cursor::start(dc(2)), last: time(300) }],
        })),
        Command::EndCopyPhase { began: time(300), phase: CopyPhase::Rows },
        Command::CutLog { origin: dc(2), through: origin_at(300) },
    ]
}

#[test]
fn imports_have_fixed_bytes() {
    let original =
        Original { modified_ms: Some(1_600_000_000_123), version_id: Some("id".to_owned()), restored_at: None };
    let (bucket, key, mode, original) = (BUCKET, key("a"), VersionMode::Versioned, Box::new(original));
    let mutation = Mutation::Imported {
        bucket,
        key: key.clone(),
        mode,
        kind: VersionKind::DeleteMarker,
        original: original.clone(),
    };
    assert_eq!(Mutation::decode(&mutation.encode()).unwrap(), mutation);
    assert_eq!(hex::encode(mutation.encode()), "0104b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70161010101fb80babbc82e0102696400");
    let operation = Operation::Import(ImportOperation::Put {
        bucket,
        key,
        mode,
        body: None,
        original,
        condition: Condition::None,
        upload: None,
    });
    let command = Command::Local(vec![Proposal::new(request(1), stamp(1, 1), operation)]);
    assert_eq!(Command::decode(&command.encode()).unwrap(), command);
    assert_eq!(
        hex::encode(command.encode()),
        "0b0100010000000000000000000000000000000101010300b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70161010001fb80babbc8\
         2e010269640000000000000000bd8e40a3"
    );
}

#[test]
fn imports_with_a_sort_position_have_fixed_bytes() {
    let original =
        Original { modified_ms: Some(1_600_000_000_123), version_id: Some("id".to_owned()), restored_at: None };
    let (bucket, key, mode, original) = (BUCKET, key("a"), VersionMode::At(stamp(5, 1)), Box::new(original));
    let mutation = Mutation::Imported { bucket, key: key.clone(), mode, kind: VersionKind::DeleteMarker, original };
    assert_eq!(Mutation::decode(&mutation.encode()).unwrap(), mutation);
    assert_eq!(
        hex::encode(mutation.encode()),
        "0104b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b701610305010101fb80babbc82e0102696400"
    );
    let (version, condition) = (VersionId::Stamp(stamp(5, 1)), Condition::None);
    let operation =
        Operation::Import(ImportOperation::Remove { bucket, key, version, condition, bypass_governance: true });
    let command = Command::Local(vec![Proposal::new(request(1), stamp(1, 1), operation)]);
    assert_eq!(Command::decode(&command.encode()).unwrap(), command);
    assert_eq!(
        hex::encode(command.encode()),
        "0b0100010000000000000000000000000000000101010301b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b701610105010001000000\
         00004f1d98b4"
    );
}

#[test]
fn withdrawals_have_fixed_bytes() {
    let operation = Operation::Import(ImportOperation::Withdraw {
        bucket: BUCKET,
        key: key("a"),
        version: VersionId::Null,
        stamp: stamp(4, 2),
    });
    let command = Command::Local(vec![Proposal::new(request(1), stamp(1, 1), operation)]);
    assert_eq!(Command::decode(&command.encode()).unwrap(), command);
    assert_eq!(
        hex::encode(command.encode()),
        "0b0100010000000000000000000000000000000101010302b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7016100040200000000002a54065d"
    );
}

#[test]
fn fall_backs_have_fixed_bytes() {
    let (bucket, key, version) = (BUCKET, key("a"), VersionId::Null);
    let superseded = Superseded::Version(stamp(3, 2));
    let to = Some(Box::new(ReclaimName { superseding: stamp(5, 1), bucket, key: key.clone(), superseded }));
    let operation = Operation::Recovery(RecoveryOperation::FallBack {
        bucket,
        key,
        version,
        lost: stamp(4, 2),
        to,
        lost_with: None,
    });
    let command = Command::Local(vec![Proposal::new(request(1), stamp(1, 1), operation)]);
    assert_eq!(Command::decode(&command.encode()).unwrap(), command);
    assert_eq!(
        hex::encode(command.encode()),
        "0b0100010000000000000000000000000000000101010500b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70161000402010501b7b7\
         b7b7b7b7b7b7b7b7b7b7b7b7b7b70161000302000000000000d9a5a6d7"
    );
}

#[test]
fn recorded_fall_backs_have_fixed_bytes() {
    let (bucket, key, version, lost_with) = (BUCKET, key("a"), VersionId::Null, stamp(4, 3).datacenter);
    let operation = Operation::Recovery(RecoveryOperation::FallBack {
        bucket,
        key,
        version,
        lost: stamp(4, 2),
        to: None,
        lost_with: Some(lost_with),
    });
    let command = Command::Local(vec![Proposal::new(request(1), stamp(1, 1), operation)]);
    let bytes = command.encode();
    assert_eq!(Command::decode(&bytes).unwrap(), command);
    assert_eq!(
        hex::encode(&bytes[..bytes.len() - 4]),
        "0b0100010000000000000000000000000000000101010500b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b701610004020001030000000000"
    );
}

#[test]
fn the_progress_of_webhooks_has_fixed_bytes() {
    let progress = DeliveryProgress { through: origin_at(300), accepted: 7, refused: 1, missed: 0 };
    let target = EventTarget { bucket: BUCKET, id: "a".to_owned() };
    let command = Command::MoveEvents { moves: vec![EventMove { target, progress: Some(progress) }] };
    assert_eq!(Command::decode(&command.encode()).unwrap(), command);
    assert_eq!(hex::encode(command.encode()), "0b011101b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b701610100ac02070100597ea7ee");
}

const GOLDEN_RENAMES: [&str; 4] = [
    "010200b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70161c801010162000000000039b1e495",
    "010202b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70162e907010000000000000000000000000000000100000000000000000000\
     00000000000181068180c0c4e78a8d09a18695bb0800e90700818080804480808080e0f39f80050000000103ac0201000000\
     000000ad688dc8",
    "01020403ac02010000000000dd1961a6",
    "010205b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70161c80101ac02010100000000003be3ffae",
];

#[test]
fn renames_have_fixed_bytes() {
    let (bucket, name) = (BUCKET, MoveName { from: PartitionId(3), reserved: stamp(300, 1) });
    let (version, reserved, condition) = (stamp(200, 1), name.reserved, Condition::Absent);
    let operations = [
        Operation::Rename(RenameOperation::PrepareMove { bucket, key: key("a"), version, to: key("b") }),
        Operation::Rename(RenameOperation::TakeChunks {
            bucket,
            key: key("b"),
            body: Box::new(body(1)),
            condition,
            name,
            old_names: Vec::new(),
        }),
        Operation::Rename(RenameOperation::DecideMove { name }),
        Operation::Rename(RenameOperation::EndMove { bucket, key: key("a"), version, reserved, is_taken: true }),
    ];
    let found = operations.map(|operation| {
        let command = Command::Local(vec![Proposal::new(request(1), stamp(1, 1), operation)]);
        assert_eq!(Command::decode(&command.encode()).unwrap(), command);
        hex::encode(&command.encode()[21..]) // skip the request id and the stamp
    });
    assert_eq!(found, GOLDEN_RENAMES);
    let row = Box::new(testing::version(stamp(200, 254), 0, &[(1, 7)], VersionKind::Tombstone));
    let moved = Mutation::Moved { bucket, key: key("a"), version, row, chunks: body(1).chunks };
    assert_eq!(Mutation::decode(&moved.encode()), Ok(moved.clone()));
    assert_eq!(
        hex::encode(moved.encode()),
        "0105b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70161c80101c801fe0000020000010100070181068180c0c4e78a8d09a18695bb\
         0800e90700818080804480808080e0f39f8005"
    );
    let outcomes = [
        Outcome::Move(MoveOutcome::Prepared { at: reserved }),
        Outcome::Move(MoveOutcome::Decided(MoveDecision::Taken(reserved))),
        Outcome::Move(MoveOutcome::Decided(MoveDecision::NotTaken)),
        Outcome::Move(MoveOutcome::Decided(MoveDecision::Forgotten)),
        Outcome::Move(MoveOutcome::Ended),
    ];
    let response = Response::Local(outcomes.to_vec()).encode();
    assert_eq!(hex::encode(&response[..response.len() - 4]), "0c0100050300ac0201030100ac02010301010301020302");
}

const GOLDEN_OLD_NAMES: [&str; 3] = [
    "0106b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7016200000000000000000000000000000000000000000000010161c801010007",
    "010202b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70162000000000000000000000000000000000000000000000103ac02010101\
     61c801010007000000000018ecc567",
    "010206b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70161c80101000700000000000052b311a4",
];

#[test]
fn old_names_have_fixed_bytes() {
    let (bucket, prepared) = (BUCKET, MoveName { from: PartitionId(3), reserved: stamp(300, 1) });
    let name = crate::OldName { key: key("a"), version: stamp(200, 1), origin: crate::testing::origin_at(7) };
    let (empty, old_names, condition) = (Box::<crate::ObjectBody>::default(), vec![name.clone()], Condition::Absent);
    let renamed = Mutation::Renamed { bucket, key: key("b"), body: empty.clone(), old_names: old_names.clone() };
    assert_eq!(Mutation::decode(&renamed.encode()), Ok(renamed.clone()));
    let operations = [
        Operation::Rename(RenameOperation::TakeChunks {
            bucket,
            key: key("b"),
            body: empty,
            condition,
            name: prepared,
            old_names,
        }),
        Operation::Rename(RenameOperation::RemoveOldName { bucket, name, chunks: Vec::new() }),
    ];
    let [take, remove] = operations.map(|operation| {
        let command = Command::Local(vec![Proposal::new(request(1), stamp(1, 1), operation)]);
        assert_eq!(Command::decode(&command.encode()).unwrap(), command);
        hex::encode(&command.encode()[21..]) // skip the request id and the stamp
    });
    assert_eq!([hex::encode(renamed.encode()), take, remove], GOLDEN_OLD_NAMES);
}

#[test]
fn derived_changes_have_fixed_bytes() {
    let (bucket, mode, read, prepared) = (BUCKET, VersionMode::Suspended, stamp(7, 1), stamp(9, 1));
    let (name, condition, body) =
        (MoveName { from: PartitionId(3), reserved: prepared }, Condition::Absent, Box::default);
    let from =
        || Box::new((bucket, crate::OldName { key: key("b"), version: read, origin: crate::testing::origin_at(7) }));
    let operations = [
        Operation::Object(ObjectOperation::DeleteRead { bucket, key: key("a"), mode, read }),
        Operation::Object(ObjectOperation::RemoveRead { bucket, key: key("a"), version: VersionId::Null, read }),
        Operation::Object(ObjectOperation::ReplaceRead { bucket, key: key("a"), mode, body: body(), read }),
        Operation::Rename(RenameOperation::ClaimName {
            bucket,
            key: key("a"),
            mode,
            read,
            to: (bucket, key("b")),
            chunks: Vec::new(),
        }),
        Operation::Rename(RenameOperation::TakeCopy {
            bucket,
            key: key("a"),
            mode,
            body: body(),
            condition,
            name,
            from: from(),
        }),
        Operation::Rename(RenameOperation::RemoveCopiedName {
            bucket,
            key: key("a"),
            mode,
            after: read,
            chunks: Vec::new(),
        }),
        Operation::Rename(RenameOperation::RestoreCopiedName { bucket, key: key("a"), after: read }),
        Operation::Object(ObjectOperation::Annotate {
            bucket,
            key: key("a"),
            version: None,
            change: crate::Change::LegalHold(true),
            bypass_governance: false,
            read: Some(read),
        }),
    ];
    let row = Box::new(crate::testing::version(read, 1, &[], crate::VersionKind::Tombstone));
    let mutations = [
        Mutation::Derived { bucket, key: key("a"), row, mark: Some(Vec::new()), is_of_client: false },
        Mutation::Copied { bucket, key: key("a"), mode, body: body(), from: from() },
        Mutation::Stranded { bucket, key: key("a"), after: read },
    ];
    // `B` stands for the bucket id, and `E` for an empty body.
    let empty = hex::encode(postcard::to_extend(&*body(), Vec::new()).unwrap());
    let short = |bytes: &[u8]| hex::encode(bytes).replace(&"b7".repeat(16), "B").replace(&empty, "E");
    assert_eq!(
        operations.map(|operation| short(&postcard::to_extend(&operation, Vec::new()).unwrap())),
        [
            "0005B0161020701",
            "0006B0161000701",
            "0007B016102E0701",
            "0201B0161020701B016200",
            "0203B016102E01030901B016207010007",
            "0207B016102070100",
            "0208B01610701",
            "0004B016100020100010701",
        ]
    );
    let encoded = mutations.map(|mutation| short(&mutation.encode()));
    assert_eq!(encoded, ["0103B016107010000020001000100", "0107B016102EB016207010007", "0108B01610701"]);
}

#[test]
fn the_fields_of_a_proposal_have_fixed_bytes() {
    let (kind, request_id) = (meridian_replicator::RequestKind::Form, "R".to_owned());
    let draft = Draft {
        trace: Some(TraceContext { trace: [0xab; 16], span: [0xcd; 8] }),
        requester: Some(Box::new(meridian_replicator::Requester { kind, principal: None, address: None, request_id })),
        retry_above: Some(time(7)),
        pass: Some(crate::VdiskPass::Generation(5, crate::VdiskWriter::Node)),
        ..Draft::under_write_freeze(delete("a"), BUCKET, attempt(1, 9))
    };
    let command = Command::Local(vec![Proposal::new(request(1), stamp(1, 1), draft)]);
    assert_eq!(Command::decode(&command.encode()).unwrap(), command);
    assert_eq!(
        hex::encode(command.encode()),
        "0b0100010000000000000000000000000000000101010002b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70161000001ababababab\
         abababababababababababcdcdcdcdcdcdcdcd01010000015201070100050101b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70100\
         0000000000000000000000000000098ab23be2"
    );
}

#[test]
fn the_operation_and_the_conflict_of_a_takeover_have_fixed_bytes() {
    let encoded =
        postcard::to_stdvec(&Operation::Recovery(RecoveryOperation::ExpectLateWrites { bucket: BUCKET, from: dc(2) }))
            .unwrap();
    assert_eq!(encoded, [&[5, 1][..], &BUCKET.0, &[2]].concat());
    let (takeover, write) = (stamp(300, 1), stamp(200, 2));
    let late =
        crate::ConflictRow::Late { bucket: BUCKET, key: key("a"), takeover, write, kind: crate::LostWrite::Delete };
    let stamps = postcard::to_stdvec(&(takeover, write)).unwrap();
    assert_eq!(postcard::to_stdvec(&late).unwrap(), [&[3][..], &BUCKET.0, b"\x01a", &stamps, &[1]].concat());
}

#[test]
fn corrections_have_fixed_bytes() {
    let tombstone = Box::new(version(stamp(300, 1), 1, &[], VersionKind::Tombstone));
    let row = ComparedRow::Version { bucket: BUCKET, key: key("a"), version: tombstone };
    let command = Command::Correct { corrections: vec![Correction { row, settled: time(300) }] };
    assert_eq!(Command::decode(&command.encode()).unwrap(), command);
    assert_eq!(
        hex::encode(command.encode()),
        "0b01100100b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70161ac0201000002000100ac020d0f8fba"
    );
}

#[test]
fn commands_round_trip_and_corruption_is_rejected() {
    for command in commands() {
        let bytes = command.encode();
        assert_eq!(Command::decode(&bytes).unwrap(), command);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(Command::decode(&flipped).is_err(), "flip of bit {bit} was not detected");
        }
        for length in 0..bytes.len() {
            assert!(Command::decode(&bytes[..length]).is_err(), "truncation at {length} was not detected");
        }
    }
}

#[test]
fn responses_round_trip() {
    let cursor = Cursor::start(dc(2));
    let responses = [
        Response::Local(vec![
            Outcome::Object(ObjectOutcome::Stored { stamp: stamp(1, 1), version: VersionId::Null, replaced: true }),
            Outcome::Refused(Refusal::Restamp { above: time(4) }),
            Outcome::Refused(Refusal::HomeElsewhere { home: dc(2) }),
            Outcome::Refused(Refusal::TookTooLong),
            Outcome::Upload(UploadOutcome::Completed {
                stamp: stamp(1, 1),
                etag: "x-1".to_owned(),
                size: 9,
                version: VersionId::Null,
                checksums: Vec::new(),
            }),
        ]),
        Response::Foreign(ForeignOutcome::Rejected { cursor, reason: "no".to_owned() }),
        Response::Closed(time(4)),
        Response::Done,
        Response::Progress { more: true },
    ];
    for response in responses {
        assert_eq!(Response::decode(&response.encode()).unwrap(), response);
    }
}

/// Raft logs and replication logs on disk contain these bytes, so they must not change. A changed encoding needs a new
/// format version.
#[test]
fn golden_bytes() {
    let found: Vec<String> = commands().iter().map(|command| hex::encode(command.encode())).collect();
    assert_eq!(found, GOLDEN_COMMANDS);
    let mode = VersionMode::Null;
    let stored = Mutation::Object { bucket: BUCKET, key: key("a"), mode, kind: VersionKind::Object(body(1)) };
    let deleted = Mutation::Object { bucket: BUCKET, key: key("a"), mode, kind: VersionKind::Tombstone };
    assert_eq!(hex::encode(stored.encode()), GOLDEN_PUT);
    assert_eq!(hex::encode(deleted.encode()), GOLDEN_DELETE);
    let removed = Mutation::Removed { bucket: BUCKET, key: key("a"), version: stamp(300, 1) };
    assert_eq!(hex::encode(removed.encode()), GOLDEN_REMOVED);
    let row = version(stamp(300, 1), 7, &[(2, 3)], VersionKind::Object(body(1)));
    let annotated = Mutation::Annotated { bucket: BUCKET, key: key("a"), row: Box::new(row) };
    assert_eq!(Mutation::decode(&annotated.encode()), Ok(annotated.clone()));
    assert_eq!(hex::encode(annotated.encode()), GOLDEN_ANNOTATED);
}

const GOLDEN_COMMANDS: [&str; 15] = [
    "0b0100070000000000000000000000000000000101010000b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7016100e9070100000000\
     0000000000000000000000010000000000000000000000000000000181068180c0c4e78a8d09a18695bb0800e90700818080\
     804480808080e0f39f80050000000000000000000000000000000000000000000000000202010000b7b7b7b7b7b7b7b7b7b7\
     b7b7b7b7b7b7016200ea0701000000000000000000000000000000020000000000000000000000000000000181068280c0c4\
     e78a8d09a18695bb0800ea0700828080804480808080e0f39f800500000002012a0000000000000000000000000000000000\
     0000000303010002b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70163000000000000000000000000000000000000000000000404\
     010100b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70164010101010101010101010101010101010106746578742f780000000000\
     000000000000000000050000000000000000000000000000000000000000000505010102b7b7b7b7b7b7b7b7b7b7b7b7b7b7\
     b7b7016b01020202020202020202020202020202010101650101010004010203040000000000000000000000000000000000\
     000000000606010003b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b701650105020000000000000000000000000000000000000000\
     00000707010004b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70166000001016b01760000000000000072371a77",
    "0b010102020000000000000000000000000000000000000105656e747279088bf5e324",
    "0b0102ac028dfee1ec",
    "0b0106b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7010000000000000000000000000000000901f3929afe",
    "0b01030208eb9cac",
    "0b0109ac02c8016409cdc0dc",
    "0b0107b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70100000000000000000000000000000009ac02010102af63d1d8",
    "0b010801b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b74bc7acab",
    "0b010a02ac0201b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7016100c80102ac0201b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70161\
     010109090909090909090909090909090903f5e5705f",
    "0b01040200ac0226dfe94b",
    "0b010bac023652f171",
    "0b010d01ac02002cdff989",
    "0b010eac020001ff01016f03726f77010200000000000000000000000000000000000000ac02cd9577e9",
    "0b010fac0200a93d6c3f",
    "0b01050200ac028ab0f873",
];
const GOLDEN_PUT: &str = "\
     0100b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b701610000e9070100000000000000000000000000000001000000000000000000\
     0000000000000181068180c0c4e78a8d09a18695bb0800e90700818080804480808080e0f39f8005000000";
const GOLDEN_REMOVED: &str = "0101b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70161ac0201";
const GOLDEN_ANNOTATED: &str = "\
     0102b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b70161ac0201000000e90701000000000000000000000000000000010000000000\
     000000000000000000000181068180c0c4e78a8d09a18695bb0800e90700818080804480808080e0f39f8005000000000701\
     020003";
const GOLDEN_DELETE: &str = "0100b7b7b7b7b7b7b7b7b7b7b7b7b7b7b7b701610002";

#[test]
fn the_header_of_a_mutation_shows_whether_it_writes_an_object_or_a_delete_marker() {
    let of = |kind| Mutation::Object { bucket: BUCKET, key: key("a"), mode: VersionMode::Suspended, kind }.encode();
    assert!(Mutation::is_lasting(&of(VersionKind::Object(body(1)))));
    assert!(Mutation::is_lasting(&of(VersionKind::DeleteMarker)));
    assert!(!Mutation::is_lasting(&of(VersionKind::Tombstone)));
    let removed = Mutation::Removed { bucket: BUCKET, key: key("a"), version: stamp(1, 1) };
    assert!(!Mutation::is_lasting(&removed.encode()) && !Mutation::is_lasting(b""));
}

#[test]
fn mutations_of_a_newer_format_are_rejected_with_a_version_error() {
    let mutation =
        Mutation::Object { bucket: BUCKET, key: key("a"), mode: VersionMode::Null, kind: VersionKind::Tombstone };
    let mut bytes = mutation.encode().to_vec();
    assert_eq!(Mutation::decode(&bytes), Ok(mutation));
    bytes.push(0);
    assert!(matches!(Mutation::decode(&bytes), Err(DecodeError::Trailing(1))));
    bytes[0] = FeatureLevel::NEWEST.as_byte() + 1;
    assert_eq!(Mutation::decode(&bytes), Err(DecodeError::Level { found: bytes[0] }));
    assert_eq!(Mutation::decode(&[]), Err(DecodeError::Empty));
}

proptest! {
    #[test]
    fn arbitrary_bytes_decode_to_a_mutation_or_an_error(bytes: Vec<u8>) {
        if let Ok(mutation) = Mutation::decode(&bytes) {
            prop_assert_eq!(Mutation::decode(&mutation.encode()).unwrap(), mutation);
        }
        let _ = Command::decode(&bytes);
    }
}

#[test]
fn borrowed_proposals_are_encoded_like_the_command() {
    let proposals = proposals();
    let encoded = Command::encode_local(&proposals.iter().collect::<Vec<_>>(), FeatureLevel::NEWEST);
    assert_eq!(encoded, Command::Local(proposals).encode_at(FeatureLevel::NEWEST));
}
