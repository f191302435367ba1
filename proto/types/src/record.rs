//! The common framing of all small durable records, such as rows, log entries and configuration files of a node.
//!
//! ```text
//! kind u8 | feature level u8 | postcard body | crc32c u32 LE over all before it
//! ```
//!
//! The checksum is last, so that a record is framed in one pass. The kind is first: if a record is read from the wrong
//! place, it is refused, and the error names its actual kind. Each kind has an explicit number, which is never reused.
//! See docs/formats/record.md.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::FeatureLevel;
use crate::encoding::{DecodeError, append_versioned, decode_versioned, take_versioned};

/// The type of a record. Never reuse a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum RecordKind {
    ObjectRow = 1,
    LogEntry = 2,
    Cursor = 3,
    PartitionState = 4,
    UploadRow = 5,
    PartRow = 6,
    RememberedRequest = 7,
    ReclaimRow = 8,
    ConflictRow = 9,
    BucketRow = 10,
    Command = 11,
    Response = 12,
    ControlCommand = 13,
    ControlState = 14,
    RaftEntry = 15,
    RaftVote = 16,
    RaftState = 17,
    ClockBound = 18,
    NodeIdentity = 19,
    WriteFreezeRow = 20,
    UserRow = 21,
    GroupSnapshot = 22,
    VolumeState = 23,
    StableRow = 30,
    GroupRow = 40,
    CausalToken = 50,
    UsageRow = 60,
    Secrets = 62,
    Certificate = 63,
    VerifyRound = 64,
    DatacenterRow = 65,
    CopyRow = 70,
    ComparisonRequest = 80,
    ComparisonReply = 81,
    Corrections = 82,
    ComparisonCycle = 83,
    EventCursorRow = 90,
    PreparedRow = 91,
    MovedRow = 92,
    DecisionRow = 93,
    RenameRow = 94,
    LostWriteRow = 110,
    KmsKeyRow = 146,
    DiskList = 150,
    DiskIdentity = 151,
    ClassRow = 152,
    RemoteRow = 153,
    MetadataCopies = 157,
    MetadataCopy = 158,
    ServerFiles = 159,
    AuditRecord = 160,
    HistoryChange = 170,
    HistoryState = 171,
    HistoryHead = 172,
    RetiredChunks = 173,
    HoldRow = 175,
    BackupProgressRow = 180,
    BackupEntryRow = 181,
    Fork = 182,
    NameClaimRow = 183,
    RestoreJobRow = 184,
    RestoreFenceRow = 185,
    VdiskLabel = 186,
    VdiskFenceRow = 187,
    Traffic = 190,
    ActivityRow = 191,
    LifecycleMarkRow = 192,
    AccountTotalsRow = 193,
    SweepMarks = 194,
    KnownCluster = 210,
    SecondStore = 211,
    ReservationsRow = 212,
    MandateRow = 213,
    AskerRunRow = 214,
    ViewRow = 215,
    VotesRow = 216,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    #[error("record of {length} bytes is too short")]
    Short { length: usize },
    #[error("expected a record of kind {expected:?}, found kind {found}")]
    Kind { expected: RecordKind, found: u8 },
    #[error("record of kind {kind:?} has feature level {found}, and this node understands level {known}")]
    Version { kind: RecordKind, found: u8, known: FeatureLevel },
    #[error("record of kind {kind:?} fails its checksum")]
    Checksum { kind: RecordKind },
    #[error("record of kind {kind:?} does not decode: {reason}")]
    Body { kind: RecordKind, reason: String },
}

const HEADER_LENGTH: usize = 2;
const CHECKSUM_LENGTH: usize = 4;
/// The initial capacity, enough for most records, which avoids reallocation.
const USUAL_LENGTH: usize = 256;

fn checksum(bytes: &[u8]) -> u32 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, bytes) as u32
}

/// Frames `body` as a record of `kind`, at the lowest feature level that can hold it.
pub fn encode_record<T: Serialize>(kind: RecordKind, body: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(USUAL_LENGTH);
    bytes.push(kind as u8);
    let mut bytes = append_versioned(bytes, body);
    let crc = checksum(&bytes);
    bytes.extend_from_slice(&crc.to_le_bytes());
    bytes
}

/// Checks a record, and decodes it at the level at which it was written.
///
/// # Errors
/// The error names the check that failed. No part of an invalid record is returned.
pub fn decode_record<T: DeserializeOwned>(kind: RecordKind, bytes: &[u8]) -> Result<T, RecordError> {
    decode_versioned(open_record(kind, bytes)?).map_err(|error| undecodable(kind, &error))
}

/// Decodes only the first fields of a record. `T` declares exactly these fields, with their marks of later levels, and
/// may borrow from `bytes`.
///
/// # Errors
/// As `decode_record`: the whole record is checked.
pub fn decode_front<'r, T: Deserialize<'r>>(kind: RecordKind, bytes: &'r [u8]) -> Result<T, RecordError> {
    let (front, _) = take_versioned(open_record(kind, bytes)?).map_err(|error| undecodable(kind, &error))?;
    Ok(front)
}

fn undecodable(kind: RecordKind, error: &DecodeError) -> RecordError {
    match *error {
        DecodeError::Level { found } => RecordError::Version { kind, found, known: FeatureLevel::NEWEST },
        _ => RecordError::Body { kind, reason: error.to_string() },
    }
}

/// The level and the body of a record that is intact.
fn open_record(kind: RecordKind, bytes: &[u8]) -> Result<&[u8], RecordError> {
    if bytes.len() < HEADER_LENGTH + CHECKSUM_LENGTH {
        return Err(RecordError::Short { length: bytes.len() });
    }
    let (content, crc) = bytes.split_at(bytes.len() - CHECKSUM_LENGTH);
    if content[0] != kind as u8 {
        return Err(RecordError::Kind { expected: kind, found: content[0] });
    }
    if checksum(content) != u32::from_le_bytes(crc.try_into().expect("four bytes")) {
        return Err(RecordError::Checksum { kind });
    }
    Ok(&content[1..])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::AtLevel;
    use proptest::prelude::*;

    #[test]
    fn golden_bytes() {
        let bytes = encode_record(RecordKind::Cursor, &(7u32, "abc"));
        assert_eq!(hex::encode(&bytes), "030107036162639c6f7070");
        assert_eq!(decode_record::<(u32, String)>(RecordKind::Cursor, &bytes).unwrap(), (7, "abc".to_owned()));
    }

    #[test]
    fn the_first_fields_are_decoded_only_if_the_whole_record_is_intact() {
        let mut bytes = encode_record(RecordKind::Cursor, &(7u32, "abc", 9u8));
        assert_eq!(decode_front::<(u32, &str)>(RecordKind::Cursor, &bytes).unwrap(), (7, "abc"));
        assert!(matches!(decode_record::<(u32, String)>(RecordKind::Cursor, &bytes), Err(RecordError::Body { .. })));
        // Corrupt a byte that `decode_front` does not decode. The checksum must still catch it.
        bytes[7] ^= 1;
        assert!(matches!(decode_front::<(u32, &str)>(RecordKind::Cursor, &bytes), Err(RecordError::Checksum { .. })));
    }

    #[test]
    fn wrong_kinds_and_newer_versions_are_rejected() {
        let bytes = encode_record(RecordKind::Cursor, &(AtLevel(FeatureLevel(FeatureLevel::NEWEST.0 + 1)), 1u32));
        assert!(matches!(decode_record::<u32>(RecordKind::ObjectRow, &bytes), Err(RecordError::Kind { .. })));
        assert!(matches!(decode_record::<u32>(RecordKind::Cursor, &bytes), Err(RecordError::Version { .. })));
    }

    proptest! {
        #[test]
        fn corrupt_and_truncated_records_are_rejected(body: Vec<u8>, flip: prop::sample::Index) {
            let bytes = encode_record(RecordKind::ObjectRow, &body);
            let bit = flip.index(bytes.len() * 8);
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(decode_record::<Vec<u8>>(RecordKind::ObjectRow, &flipped).is_err());
            prop_assert!(decode_record::<Vec<u8>>(RecordKind::ObjectRow, &bytes[..bit / 8]).is_err());
        }
    }
}
