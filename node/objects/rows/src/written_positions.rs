//! Lists the log entries that a forwarded request has written or read in this datacenter. Each entry is identified by
//! its partition and its stamp (timestamp). The datacenter that forwarded the request applies these entries before it
//! responds to the client, so that the client can read its own writes in that datacenter (read-your-write-anywhere).
//!
//! A causal token, which lets a client wait for its earlier writes (session-waits-for-token), is too coarse for this.
//! It names one stamp for the whole datacenter. The forwarding datacenter would have to wait until every partition has
//! confirmed that it will write no more entries up to that stamp, which can take seconds. Waiting for one entry of one
//! partition takes only a round trip.
//!
//! Invariants: each stamp belongs to an entry of this datacenter's own log in that partition. The text form has at most
//! `TEXT_LENGTH_MAX` bytes, because a list of more than `POSITIONS_MAX` partitions is replaced by the word `many`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use meridian_types::{PartitionId, Timestamp};

/// The header that lists these partitions and stamps in a response to another datacenter.
pub const WRITTEN_HEADER: &str = "meridian-written";

/// The maximum number of partitions that are listed individually.
const POSITIONS_MAX: usize = 64;
/// The longest accepted text. Each item of the list takes at most 5 digits for the partition, 16 for the stamp, and two
/// separators.
const TEXT_LENGTH_MAX: usize = POSITIONS_MAX * (5 + 16 + 2);
/// The text that replaces the list if there are more than `POSITIONS_MAX` partitions.
const MANY: &str = "many";

/// The partitions and stamps that identify entries in one datacenter's logs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WrittenPositions {
    /// The greatest stamp in each partition.
    Named(BTreeMap<PartitionId, Timestamp>),
    /// The entries are in more than `POSITIONS_MAX` partitions.
    Many,
}

/// The text is not a valid list of partitions and stamps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a list of partitions and stamps")]
pub struct WrittenPositionsError;

impl Default for WrittenPositions {
    fn default() -> Self {
        Self::Named(BTreeMap::new())
    }
}

impl WrittenPositions {
    /// Notes an entry of this datacenter's log.
    pub fn note(&mut self, partition: PartitionId, stamp: Timestamp) {
        let Self::Named(positions) = self else { return };
        if positions.len() == POSITIONS_MAX && !positions.contains_key(&partition) {
            *self = Self::Many;
            return;
        }
        let known = positions.entry(partition).or_insert(Timestamp::ZERO);
        *known = stamp.max(*known);
    }
}

/// The text form is `PARTITION:STAMP,…` with hexadecimal stamps, or `many`.
impl fmt::Display for WrittenPositions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Named(positions) = self else { return f.write_str(MANY) };
        for (index, (partition, stamp)) in positions.iter().enumerate() {
            let separator = if index > 0 { "," } else { "" };
            write!(f, "{separator}{}:{:x}", partition.0, stamp.raw())?;
        }
        Ok(())
    }
}

impl FromStr for WrittenPositions {
    type Err = WrittenPositionsError;

    fn from_str(text: &str) -> Result<Self, WrittenPositionsError> {
        if text == MANY {
            return Ok(Self::Many);
        }
        if text.len() > TEXT_LENGTH_MAX {
            return Err(WrittenPositionsError);
        }
        let position = |text: &str| {
            let (partition, stamp) = text.split_once(':')?;
            Some((PartitionId(partition.parse().ok()?), Timestamp::from_raw(u64::from_str_radix(stamp, 16).ok()?)))
        };
        let texts = text.split(',').filter(|text| !text.is_empty());
        let positions: Option<BTreeMap<_, _>> = texts.map(position).collect();
        positions.map(Self::Named).ok_or(WrittenPositionsError)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_round_trip_as_text() {
        let mut positions = WrittenPositions::default();
        assert_eq!((positions.to_string().as_str(), "".parse()), ("", Ok(positions.clone())));
        positions.note(PartitionId(7), Timestamp::from_raw(0x2a));
        positions.note(PartitionId::CATALOG, Timestamp::MAX);
        positions.note(PartitionId(7), Timestamp::from_raw(0x1a));
        assert!(positions.to_string().starts_with("7:2a,"), "{positions}");
        assert_eq!(positions.to_string().parse(), Ok(positions));
        for wrong in ["7", "7:", "7:zz", "70000:1", "7:1;8:2"] {
            assert_eq!(wrong.parse::<WrittenPositions>(), Err(WrittenPositionsError), "{wrong}");
        }
    }

    #[test]
    fn the_number_of_named_partitions_is_limited() {
        let mut positions = WrittenPositions::default();
        (0..POSITIONS_MAX as u16).for_each(|partition| positions.note(PartitionId(partition), Timestamp::MAX));
        let text = positions.to_string();
        assert!(text.len() <= TEXT_LENGTH_MAX && text.parse() == Ok(positions.clone()), "{}", text.len());
        positions.note(PartitionId(0), Timestamp::MAX);
        assert_ne!(positions, WrittenPositions::Many);
        positions.note(PartitionId(999), Timestamp::MAX);
        assert_eq!((positions.to_string().parse(), &positions), (Ok(WrittenPositions::Many), &WrittenPositions::Many));
    }
}
