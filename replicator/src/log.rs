//! The entries of the replication log and their durable form (docs/formats/log-entry.md).
//!
//! An entry is a record of kind `LogEntry`. It describes one mutation (change) of the object index. The datacenter that
//! wrote the entry is its origin. The entry contains a stamp (a timestamp and the origin's id), a log position, the
//! encoded mutation, and the trace context if the write was sampled for tracing. It also contains cursors, which show
//! how far the origin had applied the other datacenters' logs of the same partition. Every datacenter stores and
//! forwards the encoded entry unchanged, because each log position contains a chained hash of these bytes
//! (rollback-detected). This module does not interpret mutations.
//!
//! Invariants: encoding is a function of the entry alone; bytes that fail the checksum or have trailing data are
//! refused.

use std::net::IpAddr;

use bytes::Bytes;
use meridian_types::encoding::FieldSince;
use meridian_types::{
    EntryHash, Incarnation, LogPosition, RecordError, RecordKind, Sequence, Stamp, Timestamp, TraceContext,
    decode_record, encode_record,
};
use serde::{Deserialize, Serialize};

use crate::{CursorVector, OriginCursor};

/// The request that has caused a mutation, for its event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requester {
    pub kind: RequestKind,
    /// The id of the user or session. `None` for a request without a signature.
    pub principal: Option<String>,
    pub address: Option<IpAddr>,
    pub request_id: String,
}

/// Distinguishes requests that write the same mutation. Discriminants are on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestKind {
    Other,
    Form,
    Copy,
    /// No client: the mutation reverts a lost write.
    FallBack,
}

/// One mutation in the log of its origin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEntry {
    /// The trace span in which the write was committed, if the write was sampled for tracing. It is the first field, so
    /// that `is_traced` need not decode the entry.
    pub trace: Option<TraceContext>,
    pub stamp: Stamp,
    pub incarnation: Incarnation,
    /// The number of the entry in the origin's log of this partition. Numbers start at 1 and have no gaps. The origin
    /// begins a new `incarnation` after its disks were lost or restored from an older copy; the numbering then
    /// continues.
    pub sequence: Sequence,
    /// How far the origin had applied the other datacenters' logs of this partition when it applied this entry
    /// (concurrency-without-clocks).
    pub cursors: CursorVector,
    /// The mutation, as encoded by the object index. It is opaque to this crate.
    pub mutation: Bytes,
    /// Present if the bucket had event rules, and for a fall-back.
    pub requester: Option<Box<Requester>>,
    /// Set for a write that needed the mandate of its bucket (`late-decisions-never-apply`).
    #[serde(with = "FieldSince::<2>")]
    pub is_decided: bool,
}

impl LogEntry {
    pub fn encode(&self) -> Vec<u8> {
        encode_record(RecordKind::LogEntry, self)
    }

    /// # Errors
    /// The bytes are not a valid entry. The error names the check that failed.
    pub fn decode(bytes: &[u8]) -> Result<Self, RecordError> {
        decode_record(RecordKind::LogEntry, bytes)
    }

    /// Whether an encoded entry has a trace context, without decoding it.
    pub fn is_traced(bytes: &[u8]) -> bool {
        bytes.get(2) == Some(&1)
    }

    /// The position of the entry without its hash.
    pub fn cursor(&self) -> OriginCursor {
        OriginCursor { incarnation: self.incarnation, sequence: self.sequence }
    }

    /// The position of the entry, including its chained hash. `before` is the hash at the previous position, and
    /// `encoded` is the encoded form of this entry.
    pub fn position_after(&self, before: EntryHash, encoded: &[u8]) -> LogPosition {
        LogPosition {
            origin: self.stamp.datacenter,
            incarnation: self.incarnation,
            sequence: self.sequence,
            hash: before.chain(encoded),
        }
    }
}

/// The end of a log: the position of its last entry, and the timestamp through which it is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogHead {
    pub position: LogPosition,
    /// No later entry will have a stamp at or below this timestamp. The value is at least the timestamp of the last
    /// entry.
    pub closed: Timestamp,
}

#[cfg(test)]
mod tests {
    use meridian_types::DatacenterId;
    use proptest::prelude::*;

    use super::*;

    fn dc(id: u8) -> DatacenterId {
        DatacenterId::new(id).unwrap()
    }

    fn golden() -> LogEntry {
        let at = |incarnation, sequence| OriginCursor {
            incarnation: Incarnation(incarnation),
            sequence: Sequence(sequence),
        };
        LogEntry {
            stamp: Stamp::new(Timestamp::from_raw((1 << 42) + 5), dc(2)),
            incarnation: Incarnation(1),
            sequence: Sequence(300),
            cursors: [(dc(1), at(1, 128)), (dc(3), at(2, 1))].into_iter().collect(),
            mutation: Bytes::from_static(b"mutation"),
            trace: None,
            requester: None,
            is_decided: false,
        }
    }

    #[test]
    fn golden_bytes() {
        let encoded = golden().encode();
        let hex: String = encoded.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, GOLDEN);
        assert_eq!(LogEntry::decode(&encoded).unwrap(), golden());
    }

    /// Also in docs/formats/log-entry.md.
    const GOLDEN: &str = "020100858080808080010201ac020201018001030201086d75746174696f6e00bb304925";
    const GOLDEN_TRACED: &str = "020101ababababababababababababababababcdcdcdcdcdcdcdcd\
                                 858080808080010201ac020201018001030201086d75746174696f6e002f5e89bd";

    #[test]
    fn a_trace_context_is_encoded_at_the_start_of_the_entry() {
        let trace = Some(TraceContext { trace: [0xab; 16], span: [0xcd; 8] });
        let traced = LogEntry { trace, ..golden() };
        let encoded = traced.encode();
        let hex: String = encoded.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, GOLDEN_TRACED);
        assert_eq!(LogEntry::decode(&encoded).unwrap(), traced);
        assert!(LogEntry::is_traced(&encoded) && !LogEntry::is_traced(&golden().encode()));
    }

    #[test]
    fn a_requester_is_encoded_at_the_end_of_the_entry() {
        let (principal, address, request_id) = (Some("u".to_owned()), Some([10, 0, 0, 1].into()), "R".to_owned());
        let requester = Some(Box::new(Requester { kind: RequestKind::Copy, principal, address, request_id }));
        for trace in [None, Some(TraceContext { trace: [0xab; 16], span: [0xcd; 8] })] {
            let entry = LogEntry { trace, requester: requester.clone(), ..golden() };
            let (encoded, plain) = (entry.encode(), LogEntry { trace, ..golden() }.encode());
            let added = [1, 2, 1, 1, b'u', 1, 0, 10, 0, 0, 1, 1, b'R'];
            assert_eq!(encoded[..encoded.len() - 4], [&plain[..plain.len() - 5], &added].concat());
            assert_eq!((LogEntry::decode(&encoded).unwrap(), LogEntry::is_traced(&encoded)), (entry, trace.is_some()));
        }
    }

    #[test]
    fn a_decided_entry_has_the_second_level() {
        let entry = LogEntry { is_decided: true, ..golden() };
        let (encoded, plain) = (entry.encode(), golden().encode());
        assert_eq!(encoded[..encoded.len() - 4], [&[2, 2], &plain[2..plain.len() - 4], &[1]].concat());
        assert_eq!(LogEntry::decode(&encoded).unwrap(), entry);
    }

    #[test]
    fn the_hash_of_a_position_covers_all_earlier_entries() {
        let encoded = golden().encode();
        let position = golden().position_after(EntryHash::START, &encoded);
        assert_eq!((position.origin, position.incarnation, position.sequence), (dc(2), Incarnation(1), Sequence(300)));
        assert_eq!(OriginCursor::from(position), golden().cursor());
        assert_ne!(position.hash, golden().position_after(position.hash, &encoded).hash);
    }

    prop_compose! {
        fn any_entry()(
            raw: u64, id in 1u8..=254, incarnation: u32, sequence: u64,
            cursors in prop::collection::vec((1u8..=254, any::<u32>(), any::<u64>()), 0..5),
            mutation in prop::collection::vec(any::<u8>(), 0..200), trace: Option<([u8; 16], [u8; 8])>,
        ) -> LogEntry {
            LogEntry {
                stamp: Stamp::new(Timestamp::from_raw(raw), dc(id)),
                incarnation: Incarnation(incarnation),
                sequence: Sequence(sequence),
                cursors: cursors
                    .into_iter()
                    .map(|(id, inc, seq)| {
                        (dc(id), OriginCursor { incarnation: Incarnation(inc), sequence: Sequence(seq) })
                    })
                    .collect(),
                mutation: Bytes::from(mutation),
                trace: trace.map(|(trace, span)| TraceContext { trace, span }),
                requester: None,
                is_decided: false,
            }
        }
    }

    proptest! {
        #[test]
        fn entries_round_trip(entry in any_entry()) {
            prop_assert_eq!(LogEntry::decode(&entry.encode()).unwrap(), entry);
        }

        #[test]
        fn corrupt_and_truncated_log_entries_are_rejected(entry in any_entry(), place: prop::sample::Index) {
            let encoded = entry.encode();
            let bit = place.index(encoded.len() * 8);
            let mut flipped = encoded.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(LogEntry::decode(&flipped).is_err());
            prop_assert!(LogEntry::decode(&encoded[..bit / 8]).is_err());
        }

        #[test]
        fn records_with_arbitrary_bodies_are_decoded_or_rejected(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            let framed = encode_record(RecordKind::LogEntry, &bytes);
            let _ = (LogEntry::decode(&framed), LogEntry::decode(&bytes)); // any result is fine, a panic is not
        }
    }
}
