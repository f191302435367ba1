//! The header of a gap. In a volume file, a gap replaces consecutive deleted needles (blobs), so that their space can
//! be returned to the file system.
//!
//! ```text
//!    0  checksum  u32  CRC32C of the gap's position and of everything after this field
//!    4  magic     "Mg"
//!    6  version   u8   1
//!    7  zero      u8
//!    8  end       u64  the offset of the next needle, or the end of the file
//!   16  zeros
//! ```
//!
//! The gap header has the same size as a needle header, so it fits in place of any needle. The bytes between it and
//! `end` have no meaning: they are either holes in the file or remains of the deleted needles. A reader that scans a
//! volume file skips to `end`, so offsets never change (offsets-never-move).
//!
//! Invariants: a gap covers only needles that are durably deleted; the gap header is durable before any bytes of these
//! needles are removed.

use meridian_types::limits::VOLUME_SIZE_MAX;

use crate::format::needle::{ALIGNMENT, FileIdentity, NEEDLE_HEADER_SIZE, checksum};

const MAGIC: [u8; 2] = *b"Mg";
const VERSION: u8 = 1;
const CHECKSUM_SIZE: usize = 4;

/// The header of a gap from `offset` to `end`.
pub(crate) fn encode(identity: FileIdentity, offset: u64, end: u64) -> [u8; NEEDLE_HEADER_SIZE] {
    assert!(end >= offset + NEEDLE_HEADER_SIZE as u64, "a gap has room for its header");
    let mut bytes = [0; NEEDLE_HEADER_SIZE];
    bytes[4..6].copy_from_slice(&MAGIC);
    bytes[6] = VERSION;
    bytes[8..16].copy_from_slice(&end.to_le_bytes());
    let crc = checksum(&[&identity.place(offset), &bytes[CHECKSUM_SIZE..]]);
    bytes[..CHECKSUM_SIZE].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Whether the bytes may be the header of a gap. Does not verify the checksum.
pub(crate) fn is_claimed(bytes: &[u8]) -> bool {
    bytes.len() >= NEEDLE_HEADER_SIZE && bytes[4..6] == MAGIC && bytes[6] == VERSION
}

/// Returns the end offset of the gap that starts at `offset`. `bytes` is the content of the file from `offset` on.
/// Returns `None` if `bytes` does not start with a valid gap header.
pub(crate) fn decode(identity: FileIdentity, offset: u64, bytes: &[u8]) -> Option<u64> {
    if !is_claimed(bytes) {
        return None;
    }
    let covered = &bytes[CHECKSUM_SIZE..NEEDLE_HEADER_SIZE];
    let end = u64::from_le_bytes(bytes[8..16].try_into().expect("eight bytes"));
    let is_plausible =
        end >= offset + NEEDLE_HEADER_SIZE as u64 && end <= VOLUME_SIZE_MAX && end.is_multiple_of(ALIGNMENT);
    let passes = checksum(&[&identity.place(offset), covered]).to_le_bytes() == bytes[..CHECKSUM_SIZE];
    (is_plausible && passes).then_some(end)
}

#[cfg(test)]
mod tests {
    use meridian_types::{DatacenterId, FileGeneration, VolumeId};

    use super::*;

    fn identity() -> FileIdentity {
        let volume = VolumeId::new(3, DatacenterId::new(1).unwrap()).unwrap();
        FileIdentity { volume, generation: FileGeneration(2) }
    }

    #[test]
    fn golden_bytes() {
        let hex: String = encode(identity(), 64, 4096).iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "64652c224d670100001000000000000000000000000000000000000000000000");
    }

    #[test]
    fn gaps_round_trip_and_damaged_or_moved_ones_are_rejected() {
        let bytes = encode(identity(), 64, 4096);
        assert_eq!(decode(identity(), 64, &bytes), Some(4096));
        assert_eq!(decode(identity(), 72, &bytes), None, "a header for another offset must be rejected");
        assert_eq!(decode(identity(), 64, &bytes[..31]), None);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(identity(), 64, &flipped), None, "bit {bit} passed");
        }
    }
}
