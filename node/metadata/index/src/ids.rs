//! The ids that the keys of rows contain.

use std::fmt;
use std::str::FromStr;

use meridian_types::{DatacenterId, Stamp, Timestamp};
use serde::{Deserialize, Serialize};

/// A version's id. A versioned write uses its stamp as the id, so concurrent writes are both kept, in the same order
/// everywhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum VersionId {
    Null,
    Stamp(Stamp),
}

impl VersionId {
    /// Whether this is the id of an imported version. Such ids are below the stamps of all writes (see
    /// `imported_position`).
    pub fn is_imported(self) -> bool {
        matches!(self, VersionId::Stamp(position) if position.timestamp < IMPORTED_POSITIONS_END)
    }

    /// The stamp in the id. The id of the null version contains no stamp, because that id must stay the same when the
    /// version is overwritten.
    pub fn stamp(self) -> Option<Stamp> {
        match self {
            VersionId::Null => None,
            VersionId::Stamp(stamp) => Some(stamp),
        }
    }
}

/// `null`, or 18 hex digits that are opaque to clients.
impl fmt::Display for VersionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            VersionId::Null => f.write_str("null"),
            VersionId::Stamp(stamp) => f.write_str(&hex::encode(stamp.to_bytes())),
        }
    }
}

impl FromStr for VersionId {
    type Err = VersionIdError;

    fn from_str(text: &str) -> Result<Self, VersionIdError> {
        if text == "null" {
            return Ok(VersionId::Null);
        }
        let mut bytes = [0; Stamp::LENGTH];
        hex::decode_to_slice(text, &mut bytes).map_err(|_| VersionIdError)?;
        let version = VersionId::Stamp(Stamp::from_bytes(bytes).map_err(|_| VersionIdError)?);
        if version.to_string() == text { Ok(version) } else { Err(VersionIdError) }
    }
}

/// An invalid version id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a valid version id")]
pub struct VersionIdError;

pub(crate) const IMPORTED_POSITIONS_END: Timestamp = Timestamp::from_raw((PLACED_MS_MAX + 1) << RANK_BITS);

/// The random id of a hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct HoldId(pub [u8; 16]);

/// The number of bits for the rank in an imported place. The rank orders versions of one key that were written in the
/// same millisecond.
pub(crate) const RANK_BITS: u32 = 14;

/// The greatest modification time that a position can encode, in the year 2109.
pub(crate) const PLACED_MS_MAX: u64 = (1 << 42) - 1;

/// The position of an imported version that was last modified at `modified_ms`, in milliseconds since 1970. `rank`
/// orders the versions of one key that have the same time; the oldest has rank 1. The position is deterministic, so a
/// retried import does not create a second version.
///
/// Read as a timestamp, every imported place is in August 2024 or earlier. No cluster existed then, so an imported
/// place never equals the stamp of a write.
pub fn imported_position(modified_ms: u64, rank: u16) -> Stamp {
    let rank = u64::from(rank).min((1 << RANK_BITS) - 1);
    let timestamp = Timestamp::from_raw((modified_ms.min(PLACED_MS_MAX) << RANK_BITS) | rank);
    Stamp::new(timestamp, DatacenterId::new(1).expect("1 is an id"))
}
