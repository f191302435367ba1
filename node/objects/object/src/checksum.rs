//! The checksums that clients can select. They are computed over a stream of bytes, or combined from the checksums of
//! parts.
//!
//! Invariants: combining the checksums of the parts into a whole-object checksum gives the same value as hashing all
//! bytes of the object.
//!
//! Source: <https://docs.aws.amazon.com/AmazonS3/latest/userguide/checking-object-integrity.html>

use std::sync::Arc;

use crc_fast::{CrcAlgorithm, Digest as Crc, checksum_combine};
use futures::TryStreamExt;
use md5::Md5;
use meridian_chunks::ByteStream;
use meridian_index::{Checksum, ChecksumAlgorithm};
use meridian_rows::ObjectError;
use parking_lot::Mutex;
use sha1::Sha1;
use sha2::{Digest, Sha256, Sha512};
use xxhash_rust::xxh3::Xxh3;
use xxhash_rust::xxh64::Xxh64;

/// The algorithm that is used when the client neither sends nor requests a checksum, as in S3.
pub(crate) const ALGORITHM_DEFAULT: ChecksumAlgorithm = ChecksumAlgorithm::Crc64Nvme;

/// Computes one checksum.
pub enum Hasher {
    /// A CRC. The second field is the length of its value in bytes.
    Crc(Box<Crc>, usize),
    Md5(Md5),
    Sha1(Sha1),
    Sha256(Sha256),
    Sha512(Sha512),
    Xxhash64(Xxh64),
    /// The 64-bit and 128-bit variants of XXH3 use the same state. The flag is true for 128 bits.
    Xxhash3(Box<Xxh3>, bool),
}

/// Returns the CRC variant and the length of its value in bytes, or `None` if the algorithm is not a CRC. Only CRCs can
/// be combined from the values of parts.
fn crc(algorithm: ChecksumAlgorithm) -> Option<(CrcAlgorithm, usize)> {
    match algorithm {
        ChecksumAlgorithm::Crc32 => Some((CrcAlgorithm::Crc32IsoHdlc, 4)),
        ChecksumAlgorithm::Crc32c => Some((CrcAlgorithm::Crc32Iscsi, 4)),
        ChecksumAlgorithm::Crc64Nvme => Some((CrcAlgorithm::Crc64Nvme, 8)),
        _ => None,
    }
}

impl Hasher {
    pub fn new(algorithm: ChecksumAlgorithm) -> Self {
        match algorithm {
            ChecksumAlgorithm::Crc32 | ChecksumAlgorithm::Crc32c | ChecksumAlgorithm::Crc64Nvme => {
                let (crc, length) = crc(algorithm).expect("these algorithms are CRCs");
                Self::Crc(Box::new(Crc::new(crc)), length)
            }
            ChecksumAlgorithm::Md5 => Self::Md5(Md5::new()),
            ChecksumAlgorithm::Sha1 => Self::Sha1(Sha1::new()),
            ChecksumAlgorithm::Sha256 => Self::Sha256(Sha256::new()),
            ChecksumAlgorithm::Sha512 => Self::Sha512(Sha512::new()),
            ChecksumAlgorithm::Xxhash64 => Self::Xxhash64(Xxh64::new(0)),
            ChecksumAlgorithm::Xxhash3 => Self::Xxhash3(Box::new(Xxh3::new()), false),
            ChecksumAlgorithm::Xxhash128 => Self::Xxhash3(Box::new(Xxh3::new()), true),
        }
    }

    pub fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Crc(hasher, _) => hasher.update(bytes),
            Self::Md5(hasher) => hasher.update(bytes),
            Self::Sha1(hasher) => hasher.update(bytes),
            Self::Sha256(hasher) => hasher.update(bytes),
            Self::Sha512(hasher) => hasher.update(bytes),
            Self::Xxhash64(hasher) => hasher.update(bytes),
            Self::Xxhash3(hasher, _) => hasher.update(bytes),
        }
    }

    /// The value, big-endian.
    pub fn finish(self) -> Vec<u8> {
        match self {
            Self::Crc(hasher, length) => hasher.finalize().to_be_bytes()[8 - length..].to_vec(),
            Self::Md5(hasher) => hasher.finalize().to_vec(),
            Self::Sha1(hasher) => hasher.finalize().to_vec(),
            Self::Sha256(hasher) => hasher.finalize().to_vec(),
            Self::Sha512(hasher) => hasher.finalize().to_vec(),
            Self::Xxhash64(hasher) => hasher.digest().to_be_bytes().to_vec(),
            Self::Xxhash3(hasher, false) => hasher.digest().to_be_bytes().to_vec(),
            Self::Xxhash3(hasher, true) => hasher.digest128().to_be_bytes().to_vec(),
        }
    }
}

/// Computes the checksum of a body that the client sent without a checksum. The returned stream yields the bytes
/// unchanged, and the returned hook yields their checksum after the last byte.
pub fn computed_checksum(algorithm: ChecksumAlgorithm, body: ByteStream) -> (ByteStream, BodyFinish) {
    let hasher = Arc::new(Mutex::new(Hasher::new(algorithm)));
    let feeding = Arc::clone(&hasher);
    let body: ByteStream = Box::pin(body.inspect_ok(move |bytes| feeding.lock().update(bytes)));
    let finish: BodyFinish = Box::new(move || {
        let hasher = std::mem::replace(&mut *hasher.lock(), Hasher::new(algorithm));
        Ok(vec![Checksum { algorithm, value: hasher.finish(), composite: false }])
    });
    (body, finish)
}

/// Computes an object's checksum from the checksums and byte sizes of its parts, given in order. If `composite` is set,
/// the result is the checksum of the concatenated part checksums. Otherwise it is the checksum of the object's bytes.
/// Only a CRC of the object's bytes can be computed from the parts, so the result is `None` if `composite` is not set
/// and the algorithm is not a CRC.
pub(crate) fn of_parts(algorithm: ChecksumAlgorithm, composite: bool, parts: &[(Vec<u8>, u64)]) -> Option<Checksum> {
    if composite {
        let mut hasher = Hasher::new(algorithm);
        for (value, _) in parts {
            hasher.update(value);
        }
        return Some(Checksum { algorithm, value: hasher.finish(), composite });
    }
    let (crc, length) = crc(algorithm)?;
    let number = |value: &[u8]| value.iter().fold(0u64, |number, byte| (number << 8) | u64::from(*byte));
    let mut parts = parts.iter();
    let (first, _) = parts.next()?;
    let whole = parts.fold(number(first), |whole, (value, size)| checksum_combine(crc, whole, number(value), *size));
    Some(Checksum { algorithm, value: whole.to_be_bytes()[8 - length..].to_vec(), composite })
}

/// Called once after the last byte of a body was received and before the object's metadata is proposed. Returns the
/// checksums that the gateway verified during the transfer. They are not known earlier, because a checksum may arrive
/// in a trailer. If the hook returns an error, nothing is committed.
pub type BodyFinish = Box<dyn FnOnce() -> Result<Vec<Checksum>, ObjectError> + Send>;

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [ChecksumAlgorithm; 10] = [
        ChecksumAlgorithm::Crc32,
        ChecksumAlgorithm::Crc32c,
        ChecksumAlgorithm::Crc64Nvme,
        ChecksumAlgorithm::Sha1,
        ChecksumAlgorithm::Sha256,
        ChecksumAlgorithm::Sha512,
        ChecksumAlgorithm::Md5,
        ChecksumAlgorithm::Xxhash64,
        ChecksumAlgorithm::Xxhash3,
        ChecksumAlgorithm::Xxhash128,
    ];

    fn digest(algorithm: ChecksumAlgorithm, bytes: &[u8]) -> Vec<u8> {
        let mut hasher = Hasher::new(algorithm);
        hasher.update(bytes);
        hasher.finish()
    }

    #[test]
    fn checksum_algorithms_match_their_check_values() {
        let check = |algorithm| hex::encode(digest(algorithm, b"123456789"));
        assert_eq!(check(ChecksumAlgorithm::Crc32), "cbf43926");
        assert_eq!(check(ChecksumAlgorithm::Crc32c), "e3069283");
        assert_eq!(check(ChecksumAlgorithm::Crc64Nvme), "ae8b14860a799888");
        assert_eq!(check(ChecksumAlgorithm::Sha1), "f7c3bc1d808e04732adf679965ccc34ca7ae3441");
        assert!(check(ChecksumAlgorithm::Sha256).starts_with("15e2b0d3c33891eb"));
        assert!(check(ChecksumAlgorithm::Sha512).starts_with("d9e6762dd1c8eaf6"));
        assert_eq!(check(ChecksumAlgorithm::Md5), "25f9e794323b453885f5181f1b624d0b");
        assert_eq!(check(ChecksumAlgorithm::Xxhash64), "8cb841db40e6ae83");
        assert_eq!(check(ChecksumAlgorithm::Xxhash3), "72dcb18b67a17dff");
        assert_eq!(check(ChecksumAlgorithm::Xxhash128), "33119477ede5dcd5e9716427681d5860");
    }

    #[test]
    fn checksums_of_parts_combine_to_the_checksum_of_the_whole() {
        let data: Vec<u8> = (0..10_000u32).map(|n| ((n * n) >> 3) as u8).collect();
        for algorithm in ALL {
            let parts: Vec<(Vec<u8>, u64)> = [&data[..7], &data[7..7], &data[7..9000], &data[9000..]]
                .map(|part| (digest(algorithm, part), part.len() as u64))
                .into();
            let whole = of_parts(algorithm, false, &parts).map(|checksum| checksum.value);
            assert_eq!(whole, crc(algorithm).map(|_| digest(algorithm, &data)), "{algorithm:?}");
            let composite = of_parts(algorithm, true, &parts).unwrap();
            let values: Vec<u8> = parts.iter().flat_map(|(value, _)| value.clone()).collect();
            assert_eq!((composite.value, composite.composite), (digest(algorithm, &values), true));
        }
    }
}
