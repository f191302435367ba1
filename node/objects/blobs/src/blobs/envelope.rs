//! The header ("head") that precedes a blob's data inside its needle (its record in a volume file). See
//! docs/formats/blob.md.
//!
//! ```text
//!    0  magic     "Mb"
//!    2  version   u8   1
//!    3  zero
//!    4  head      u16  length of the head in bytes: the data starts at this offset
//!    6  name      u8   length of the name in bytes
//!    7  type      u8   length of the media type in bytes
//!    8  modified  u64  Unix time in ms
//!   16  expires   u64  Unix time in ms; 0: never
//!   24  checksum  u64  CRC-64/NVME of the data: its entity tag
//!   32  name, then type, both UTF-8
//! ```
//!
//! The head comes first, so that a single read returns both the head and the data of a small blob. The head needs no
//! checksum of its own: it is stored inside the needle, so the needle's checksum covers it.
//!
//! Invariants: `decode` accepts exactly what `encode` produces; data that does not begin with a head is not a blob.

use super::BLOB_WORD_LENGTH_MAX;

const MAGIC: [u8; 2] = *b"Mb";
const VERSION: u8 = 1;
const FIXED_SIZE: usize = 32;
/// A blob can be recognised from this many bytes at the start of a needle's data.
pub const BLOB_START_SIZE: usize = FIXED_SIZE;
/// Largest head, in bytes.
pub(crate) const HEAD_SIZE_MAX: usize = FIXED_SIZE + 2 * BLOB_WORD_LENGTH_MAX;
const CHECKSUM_AT: usize = 24;

/// The metadata of a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) modified_unix_ms: u64,
    /// 0: never.
    pub(crate) expires_unix_ms: u64,
    pub(crate) checksum: u64,
    pub(crate) name: String,
    pub(crate) content_type: String,
}

impl Head {
    /// The size of the encoded head in bytes.
    pub(crate) fn size(&self) -> usize {
        FIXED_SIZE + self.name.len() + self.content_type.len()
    }

    /// Name and type have at most `BLOB_WORD_LENGTH_MAX` bytes each.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let word = |word: &str| {
            u8::try_from(word.len()).expect("the lengths of name and type were checked to fit into a byte")
        };
        let mut bytes = Vec::with_capacity(self.size());
        bytes.extend(MAGIC);
        bytes.extend([VERSION, 0]);
        bytes.extend(u16::try_from(self.size()).expect("a head is at most HEAD_SIZE_MAX").to_le_bytes());
        bytes.extend([word(&self.name), word(&self.content_type)]);
        bytes.extend(self.modified_unix_ms.to_le_bytes());
        bytes.extend(self.expires_unix_ms.to_le_bytes());
        bytes.extend(self.checksum.to_le_bytes());
        bytes.extend(self.name.as_bytes());
        bytes.extend(self.content_type.as_bytes());
        bytes
    }

    /// `None` for bytes that do not begin with a head.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let fixed: &[u8; FIXED_SIZE] = bytes.first_chunk()?;
        let u64_at = |at: usize| u64::from_le_bytes(fixed[at..at + 8].try_into().expect("eight bytes"));
        let (size, name, content_type) =
            (usize::from(u16::from_le_bytes([fixed[4], fixed[5]])), usize::from(fixed[6]), usize::from(fixed[7]));
        let is_head = fixed[..2] == MAGIC && fixed[2] == VERSION && fixed[3] == 0;
        if !is_head || size != FIXED_SIZE + name + content_type {
            return None;
        }
        let words = bytes.get(FIXED_SIZE..size)?;
        let text = |bytes: &[u8]| std::str::from_utf8(bytes).ok().map(str::to_owned);
        Some(Self {
            modified_unix_ms: u64_at(8),
            expires_unix_ms: u64_at(16),
            checksum: u64_at(CHECKSUM_AT),
            name: text(&words[..name])?,
            content_type: text(&words[name..])?,
        })
    }
}

/// Reads the expiry time of a blob from the first bytes of its needle. The result is Unix time in ms, or 0 if the blob
/// never expires. `None` if the bytes are not the start of a blob. The first `BLOB_START_SIZE` bytes suffice.
pub fn blob_expiry(first: &[u8]) -> Option<u64> {
    let fixed: &[u8; FIXED_SIZE] = first.first_chunk()?;
    let size = FIXED_SIZE + usize::from(fixed[6]) + usize::from(fixed[7]);
    let is_head = fixed[..2] == MAGIC && fixed[2] == VERSION && fixed[3] == 0;
    let expires = u64::from_le_bytes(fixed[16..24].try_into().expect("eight bytes"));
    (is_head && usize::from(u16::from_le_bytes([fixed[4], fixed[5]])) == size).then_some(expires)
}

/// Writes the data's checksum into an encoded head. The checksum is known only once all data has arrived.
pub(crate) fn set_checksum(bytes: &mut [u8], checksum: u64) {
    bytes[CHECKSUM_AT..CHECKSUM_AT + 8].copy_from_slice(&checksum.to_le_bytes());
}

/// The entity tag of a checksum, without quotes.
pub(crate) fn etag(checksum: u64) -> String {
    format!("{checksum:016x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head() -> Head {
        Head {
            modified_unix_ms: 0x0102_0304_0506,
            expires_unix_ms: 7,
            checksum: 0x1122_3344_5566_7788,
            name: "a.png".into(),
            content_type: "image/png".into(),
        }
    }

    #[test]
    fn golden_bytes_and_round_trip() {
        let bytes = head().encode();
        let golden =
            "4d620100 2e00 05 09 0605040302010000 0700000000000000 8877665544332211 612e706e67 696d6167652f706e67";
        assert_eq!(hex::encode(&bytes), golden.replace(' ', ""));
        assert_eq!((Head::decode(&bytes), bytes.len()), (Some(head()), head().size()));
        assert_eq!((blob_expiry(&bytes[..BLOB_START_SIZE]), blob_expiry(&bytes[1..])), (Some(7), None));
        let followed = [bytes, b"data".to_vec()].concat();
        assert_eq!(Head::decode(&followed), Some(head()));
        let empty = Head { name: String::new(), content_type: String::new(), ..head() };
        assert_eq!(Head::decode(&empty.encode()), Some(empty));
    }

    #[test]
    fn truncated_and_unknown_envelopes_are_rejected() {
        let bytes = head().encode();
        for length in 0..bytes.len() {
            assert_eq!(Head::decode(&bytes[..length]), None, "cut at {length}");
        }
        for at in [0, 1, 2, 3, 4, 5, 6, 7] {
            let mut flipped = bytes.clone();
            flipped[at] ^= 1;
            assert_eq!(Head::decode(&flipped), None, "byte {at}");
        }
        let mut no_text = bytes;
        no_text[32] = 0xff;
        assert_eq!(Head::decode(&no_text), None);
    }

    #[test]
    fn the_checksum_is_written_in_place() {
        let mut bytes = Head { checksum: 0, ..head() }.encode();
        set_checksum(&mut bytes, head().checksum);
        assert_eq!(Head::decode(&bytes), Some(head()));
        assert_eq!(etag(0xab), "00000000000000ab");
    }
}
