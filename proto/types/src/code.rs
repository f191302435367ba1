//! Replica codes. A code `xyz` counts the copies in addition to the first: x in other datacenters, y in other racks, z
//! on other nodes of the rack. `topology` decides whether a code can be satisfied with the available datacenters, racks
//! and nodes.
//!
//! The code of a volume also names the volume's storage class, so that the class is known wherever a copy is. Users
//! neither see nor enter that part.

use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ReplicaCode {
    other_datacenters: u8,
    other_racks: u8,
    same_rack: u8,
    class: Option<ClassId>,
}

/// What an operator sets as a replica code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CodeChoice {
    /// The code follows the datacenters, racks and nodes that exist.
    Auto,
    Named(ReplicaCode),
}

/// The replica code of new bytes. Those with the default code have volumes of their own, which change with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct WriteCode {
    pub code: ReplicaCode,
    /// False if a bucket or a request has named the code, and not a class or the cluster.
    pub is_default: bool,
}

impl WriteCode {
    pub const fn named(code: ReplicaCode) -> Self {
        Self { code, is_default: false }
    }

    pub const fn other_datacenters(self) -> u8 {
        self.code.other_datacenters
    }
}

/// Identifies a storage class other than the standard one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClassId(pub NonZeroU32);

impl ClassId {
    /// The 32-bit FNV-1a hash of the name, so that datacenters need not agree on a number. Zero becomes one.
    pub fn derive(name: &str) -> Self {
        let hash = name.bytes().fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
        Self(NonZeroU32::new(hash).unwrap_or(NonZeroU32::MIN))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("a replica code is three digits such as 000, 010 or 200, got {0:?}")]
pub struct ParseCodeError(String);

impl ReplicaCode {
    /// One copy.
    pub const NONE: ReplicaCode = ReplicaCode { other_datacenters: 0, other_racks: 0, same_rack: 0, class: None };

    /// Two copies, on two nodes of one rack.
    pub const TWO_NODES: ReplicaCode = ReplicaCode { same_rack: 1, ..Self::NONE };
    /// Two copies, in two racks.
    pub const TWO_RACKS: ReplicaCode = ReplicaCode { other_racks: 1, ..Self::NONE };
    /// The greatest digit.
    pub const DIGIT_MAX: u8 = 9;

    /// x: copies in other datacenters (mirrors), one per datacenter.
    pub const fn other_datacenters(self) -> u8 {
        self.other_datacenters
    }

    /// y: copies in other racks of the owning datacenter, which is the datacenter that accepted the write.
    pub const fn other_racks(self) -> u8 {
        self.other_racks
    }

    /// z: copies on other nodes of the rack that has the first copy.
    pub const fn same_rack(self) -> u8 {
        self.same_rack
    }

    /// The same code with a different number of copies in other datacenters.
    pub const fn with_other_datacenters(self, other_datacenters: u8) -> Self {
        Self { other_datacenters, ..self }
    }

    /// The storage class of a volume with this code. `None` is the standard class.
    pub const fn class(self) -> Option<ClassId> {
        self.class
    }

    pub const fn with_class(self, class: Option<ClassId>) -> Self {
        Self { class, ..self }
    }

    /// Whether a volume with this code may have mirrors. Its class may have got further datacenters.
    pub const fn may_have_mirrors(self) -> bool {
        self.other_datacenters > 0 || self.class.is_some()
    }

    /// The form in rows and messages: the digits, followed by `@` and the id if there is a class.
    pub fn encode(self) -> String {
        self.class.map_or_else(|| self.to_string(), |class| format!("{self}@{}", class.0))
    }

    /// # Errors
    /// `text` is no result of `encode`.
    pub fn decode(text: &str) -> Result<Self, ParseCodeError> {
        match text.split_once('@').and_then(|(digits, class)| Some((digits, class.parse().ok()?))) {
            Some((digits, class)) => Ok(digits.parse::<Self>()?.with_class(Some(ClassId(class)))),
            None => text.parse(),
        }
    }

    /// All copies: x + y + z + 1.
    pub const fn copies(self) -> u8 {
        self.other_datacenters + self.other_racks + self.same_rack + 1
    }

    /// The replicas in the owning datacenter: y + z + 1.
    pub const fn local_copies(self) -> usize {
        1 + self.other_racks as usize + self.same_rack as usize
    }

    /// Only y and z.
    pub const fn local(self) -> Self {
        Self { other_datacenters: 0, class: None, ..self }
    }

    /// The weakest code that survives every loss that this one or `other` survives. It has the class of this one.
    pub fn at_least(self, other: Self) -> Self {
        let other_racks = self.other_racks.max(other.other_racks);
        let further_nodes = (self.other_racks + self.same_rack).max(other.other_racks + other.same_rack);
        Self {
            other_datacenters: self.other_datacenters.max(other.other_datacenters),
            other_racks,
            same_rack: further_nodes - other_racks,
            class: self.class,
        }
    }

    /// The code with so many replicas in one rack, or with as many as it can have.
    pub fn with_local_copies(self, copies: usize) -> Self {
        Self { other_racks: 0, same_rack: copies.saturating_sub(1).min(Self::DIGIT_MAX.into()) as u8, ..self }
    }
}

impl CodeChoice {
    pub const fn named(self) -> Option<ReplicaCode> {
        match self {
            Self::Auto => None,
            Self::Named(code) => Some(code),
        }
    }
}

impl fmt::Display for CodeChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => f.write_str("auto"),
            Self::Named(code) => write!(f, "{code}"),
        }
    }
}

impl FromStr for CodeChoice {
    type Err = ParseCodeError;

    fn from_str(text: &str) -> Result<Self, ParseCodeError> {
        if text == "auto" { Ok(Self::Auto) } else { text.parse().map(Self::Named) }
    }
}

impl fmt::Display for ReplicaCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}{}", self.other_datacenters, self.other_racks, self.same_rack)
    }
}

impl fmt::Debug for ReplicaCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ReplicaCode({})", self.encode())
    }
}

impl FromStr for ReplicaCode {
    type Err = ParseCodeError;

    fn from_str(text: &str) -> Result<Self, ParseCodeError> {
        match text.as_bytes() {
            [x, y, z] if [x, y, z].iter().all(|digit| digit.is_ascii_digit()) => {
                Ok(Self { other_datacenters: x - b'0', other_racks: y - b'0', same_rack: z - b'0', class: None })
            }
            _ => Err(ParseCodeError(text.chars().take(16).collect())),
        }
    }
}

impl TryFrom<String> for ReplicaCode {
    type Error = ParseCodeError;
    fn try_from(text: String) -> Result<Self, ParseCodeError> {
        Self::decode(&text)
    }
}

impl From<ReplicaCode> for String {
    fn from(code: ReplicaCode) -> String {
        code.encode()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_class_of_a_code_is_stored_but_neither_shown_nor_entered() {
        let code = ReplicaCode::NONE.with_class(Some(ClassId::derive("a")));
        assert_eq!((code.to_string().as_str(), code.encode().as_str()), ("000", "000@3826002220"));
        assert_eq!(ReplicaCode::decode(&code.encode()), Ok(code));
        assert!(code.encode().parse::<ReplicaCode>().is_err() && ReplicaCode::decode("000@0").is_err());
    }

    #[test]
    fn a_code_that_is_at_least_another_has_the_racks_nodes_and_datacenters_of_both() {
        let code = |text: &str| text.parse::<ReplicaCode>().unwrap();
        for (one, other, both) in [("001", "010", "010"), ("002", "110", "111"), ("200", "001", "201")] {
            assert_eq!((code(one).at_least(code(other)), code(other).at_least(code(one))), (code(both), code(both)));
        }
    }

    #[test]
    fn replica_codes_parse_and_count_copies() {
        let code: ReplicaCode = "110".parse().unwrap();
        assert_eq!((code.other_datacenters(), code.other_racks(), code.same_rack(), code.copies()), (1, 1, 0, 3));
        assert_eq!(code.to_string(), "110");
        for text in ["", "1", "0000", "0x0", "-10", "１10"] {
            assert!(text.parse::<ReplicaCode>().is_err(), "{text:?} parsed");
        }
    }
}
