//! Validates the checksums and size in a CompleteMultipartUpload request, and computes the assembled object's checksum.
//!
//! Invariants: the object is assembled from the same parts that were checked here. If a client uploads a part again
//! after this check, the index state machine (`apply`) detects the change: it compares the ETags of the stored parts
//! with the ETags in the request. This module does not report errors that the state machine detects anyway, such as a
//! missing part.

use std::collections::BTreeMap;

use meridian_index::{Checksum, ChecksumAlgorithm, Part, UploadChecksum};
use meridian_rows::{ObjectError, RefusalCode};
use meridian_types::limits::OBJECT_SIZE_MAX;

use super::{ChosenPart, CompleteRequest};
use crate::checksum::{ALGORITHM_DEFAULT, of_parts};

/// Checks the checksum sent with a part. If the upload was created without a checksum algorithm, any algorithm is
/// accepted.
///
/// # Errors
/// `Refused` when the part's algorithm differs from the upload's.
pub(super) fn check_algorithm(wanted: Option<UploadChecksum>, given: &[Checksum]) -> Result<(), ObjectError> {
    match (wanted, given.first()) {
        (Some(wanted), Some(given)) if wanted.algorithm != given.algorithm => {
            Err(other_checksum(wanted.algorithm, Some(given.algorithm)))
        }
        _ => Ok(()),
    }
}

/// Checks whether the upload allows a part without a checksum. As in S3, an upload with a composite checksum requires a
/// checksum with every part.
///
/// # Errors
/// `Refused`.
pub(super) fn check_claimed(wanted: Option<UploadChecksum>) -> Result<(), ObjectError> {
    match wanted.filter(|wanted| wanted.composite) {
        Some(wanted) => Err(other_checksum(wanted.algorithm, None)),
        None => Ok(()),
    }
}

fn other_checksum(wanted: ChecksumAlgorithm, given: Option<ChecksumAlgorithm>) -> ObjectError {
    let (wanted, given) = (name(wanted), given.map_or("null", name));
    let message =
        format!("Checksum Type mismatch occurred, expected checksum Type: {wanted}, actual checksum Type: {given}");
    ObjectError::Refused { code: RefusalCode::InvalidRequest, message }
}

fn missing_checksum(algorithm: ChecksumAlgorithm, number: u16) -> ObjectError {
    let message = format!(
        "The upload was created using a {} checksum. The complete request must include the checksum for each part. It \
         was missing for part {number} in the request.",
        name(algorithm)
    );
    ObjectError::Refused { code: RefusalCode::InvalidRequest, message }
}

/// The error for a part that was stored without a checksum of this algorithm. The client's value can't be verified.
fn unverified_checksum(algorithm: ChecksumAlgorithm, number: u16) -> ObjectError {
    let message = format!("The {} you specified for part {number} did not match what we received.", name(algorithm));
    ObjectError::Refused { code: RefusalCode::BadDigest, message }
}

fn name(algorithm: ChecksumAlgorithm) -> &'static str {
    match algorithm {
        ChecksumAlgorithm::Crc32 => "crc32",
        ChecksumAlgorithm::Crc32c => "crc32c",
        ChecksumAlgorithm::Crc64Nvme => "crc64nvme",
        ChecksumAlgorithm::Sha1 => "sha1",
        ChecksumAlgorithm::Sha256 => "sha256",
        ChecksumAlgorithm::Sha512 => "sha512",
        ChecksumAlgorithm::Md5 => "md5",
        ChecksumAlgorithm::Xxhash64 => "xxhash64",
        ChecksumAlgorithm::Xxhash3 => "xxhash3",
        ChecksumAlgorithm::Xxhash128 => "xxhash128",
    }
}

/// Returns the checksums of the object if the client's checksums and size are correct.
///
/// # Errors
/// `EntityTooLarge`; `InvalidPart`, `ChecksumMismatch` and `Refused` for incorrect values.
pub(super) fn assembled_checksums(
    wanted: Option<UploadChecksum>,
    stored: &BTreeMap<u16, Part>,
    request: &CompleteRequest,
) -> Result<Vec<Checksum>, ObjectError> {
    let mut parts: Vec<(&Part, &ChosenPart)> = Vec::with_capacity(request.parts.len());
    for chosen in &request.parts {
        let Some(part) = stored.get(&chosen.number) else { return Ok(Vec::new()) };
        parts.push((part, chosen));
    }
    let is_composite = wanted.is_some_and(|wanted| wanted.composite);
    for (part, chosen) in &parts {
        let Some(claimed) = &chosen.checksum else {
            // With a composite checksum, the request must list the checksum of every part, as in S3.
            if let Some(wanted) = wanted.filter(|_| is_composite) {
                return Err(missing_checksum(wanted.algorithm, chosen.number));
            }
            continue;
        };
        match part.checksums.iter().find(|kept| kept.algorithm == claimed.algorithm) {
            Some(kept) if kept.value == claimed.value => {}
            Some(_) => return Err(ObjectError::InvalidPart(chosen.number)),
            None => return Err(unverified_checksum(claimed.algorithm, chosen.number)),
        }
    }
    let size: u64 = parts.iter().map(|(part, _)| part.size).sum();
    if size > OBJECT_SIZE_MAX {
        return Err(ObjectError::EntityTooLarge { size, size_max: OBJECT_SIZE_MAX });
    }
    if request.size.is_some_and(|claimed| claimed != size) {
        let message = "The provided 'x-amz-mp-object-size' header value does not match what was computed.".to_owned();
        return Err(ObjectError::Refused { code: RefusalCode::InvalidRequest, message });
    }
    let claimed = request.checksums.first();
    // As in S3, use the algorithm of the CreateMultipartUpload request. If that request named none, use the algorithm
    // of the CompleteMultipartUpload request. If neither request names an algorithm, use the default.
    let of_client =
        claimed.map(|claimed| UploadChecksum { algorithm: claimed.algorithm, composite: claimed.composite });
    let of_all = UploadChecksum { algorithm: ALGORITHM_DEFAULT, composite: false };
    let wanted = wanted.or(of_client).unwrap_or(of_all);
    if let Some(claimed) = claimed.filter(|claimed| claimed.algorithm != wanted.algorithm) {
        return Err(other_checksum(wanted.algorithm, Some(claimed.algorithm)));
    }
    if request.composite.is_some_and(|composite| composite != wanted.composite) {
        let kind = |composite| if composite { "COMPOSITE" } else { "FULL_OBJECT" };
        let message = format!(
            "The upload was created using the {} checksum mode. The complete request must use the same checksum mode.",
            kind(wanted.composite)
        );
        return Err(ObjectError::Refused { code: RefusalCode::InvalidRequest, message });
    }
    let values = parts.iter().map(|(part, _)| {
        let kept = part.checksums.iter().find(|kept| kept.algorithm == wanted.algorithm)?;
        Some((kept.value.clone(), part.size))
    });
    let values = values.collect::<Option<Vec<_>>>();
    let computed = values.and_then(|values| of_parts(wanted.algorithm, wanted.composite, &values));
    if claimed.is_some_and(|claimed| computed.as_ref().is_none_or(|computed| claimed.value != computed.value)) {
        return Err(ObjectError::ChecksumMismatch { algorithm: name(wanted.algorithm).to_uppercase() });
    }
    Ok(computed.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use meridian_index::Condition;
    use meridian_types::limits::PART_SIZE_MAX;
    use meridian_types::{DatacenterId, Timestamp, UploadId};

    use super::*;

    fn request(parts: u16) -> CompleteRequest {
        CompleteRequest {
            bucket: "photos".parse().unwrap(),
            key: "k".parse().unwrap(),
            upload: UploadId::new(DatacenterId::new(1).unwrap(), [0; 15]),
            parts: (1..=parts).map(|number| ChosenPart { number, etag: String::new(), checksum: None }).collect(),
            condition: Condition::None,
            checksums: Vec::new(),
            composite: None,
            size: None,
        }
    }

    #[test]
    fn part_checksums_are_verified_or_rejected() {
        let checksum = |algorithm, byte| Checksum { algorithm, value: vec![byte; 4], composite: false };
        let (size, etag, chunks) = (1, String::new(), Vec::new());
        let checksums = vec![checksum(ChecksumAlgorithm::Crc32, 1)];
        let stored = BTreeMap::from([(1, Part { size, etag, chunks, stored: Timestamp::ZERO, checksums })]);
        let outcome = |claimed| {
            let mut request = request(1);
            request.parts[0].checksum = Some(claimed);
            assembled_checksums(None, &stored, &request)
        };
        assert!(outcome(checksum(ChecksumAlgorithm::Crc32, 1)).is_ok());
        assert!(matches!(outcome(checksum(ChecksumAlgorithm::Crc32, 2)), Err(ObjectError::InvalidPart(1))));
        let other = outcome(checksum(ChecksumAlgorithm::Sha256, 1));
        assert!(matches!(other, Err(ObjectError::Refused { code: RefusalCode::BadDigest, .. })));
    }

    #[test]
    fn assembled_objects_respect_the_s3_size_limit() {
        let largest = (OBJECT_SIZE_MAX / PART_SIZE_MAX) as u16;
        let part = |number| {
            let (size, etag, chunks) = (PART_SIZE_MAX, String::new(), Vec::new());
            (number, Part { size, etag, chunks, stored: Timestamp::ZERO, checksums: Vec::new() })
        };
        let stored: BTreeMap<u16, Part> = (1..=largest + 1).map(part).collect();
        assert!(assembled_checksums(None, &stored, &request(largest)).is_ok());
        let refused = assembled_checksums(None, &stored, &request(largest + 1));
        assert!(matches!(refused, Err(ObjectError::EntityTooLarge { size_max: OBJECT_SIZE_MAX, .. })));
    }
}
