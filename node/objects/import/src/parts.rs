//! Determines the part sizes of a multipart object at the source, the S3 store from which the object is imported. The
//! sizes are needed to verify the object's ETag.

use crate::source::{Source, SourceError};

const MIB: u64 = 1 << 20;
/// Part sizes that clients commonly use. They are tried if the source does not report part sizes.
const USUAL_PART_SIZES: [u64; 11] =
    [5 * MIB, 8 * MIB, 10 * MIB, 15 * MIB, 16 * MIB, 25 * MIB, 32 * MIB, 50 * MIB, 64 * MIB, 100 * MIB, 128 * MIB];

/// How certain the part sizes are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Certainty {
    /// The source has reported the size of each part.
    Said,
    /// The source has reported equal sizes for the first two parts. All parts but the last are assumed to have that
    /// size.
    Inferred,
    /// The source does not report part sizes. An ETag mismatch is then attributed to a wrong guess, not to damaged
    /// bytes.
    Guessed,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parts {
    pub sizes: Vec<u64>,
    pub certainty: Certainty,
}

/// Returns the part sizes of an object that has `count` parts and `size` bytes, or `None` if they can't be determined.
/// If `each` is true, the size of every part is requested from the source. This is needed for the few clients that
/// upload parts of varying sizes.
///
/// # Errors
/// `Unreachable`.
pub async fn parts_of(
    source: &Source,
    (key, version): (&str, Option<&str>),
    count: u16,
    size: u64,
    each: bool,
) -> Result<Option<Parts>, SourceError> {
    let size_of = async |part| match source.head_part(key, version, part).await {
        Ok(head) => Ok(Some(head.size)),
        // Part numbers may have gaps, or the source does not support such requests.
        Err(SourceError::Refused { status, .. }) if status.is_client_error() => Ok(None),
        Err(error) => Err(error),
    };
    let first = size_of(1).await?.unwrap_or(size);
    if let Some(sizes) = equal_parts(first, count, size).filter(|_| !each)
        && (count <= 2 || size_of(2).await? == Some(first))
    {
        let certainty = if count <= 2 { Certainty::Said } else { Certainty::Inferred };
        return Ok(Some(Parts { sizes, certainty }));
    }
    if first < size {
        let mut sizes = vec![first];
        for part in 2..=count {
            sizes.extend(size_of(part).await?);
        }
        let sum = sizes.iter().copied().try_fold(0, u64::checked_add);
        let is_whole = sizes.len() == usize::from(count) && sum == Some(size);
        return Ok(is_whole.then_some(Parts { sizes, certainty: Certainty::Said }));
    }
    let guessed = USUAL_PART_SIZES.iter().find_map(|usual| equal_parts(*usual, count, size));
    Ok(guessed.map(|sizes| Parts { sizes, certainty: Certainty::Guessed }))
}

/// Splits `size` into parts of `part_size`, with the remainder in the last part; `None` if that does not make `count`
/// parts.
fn equal_parts(part_size: u64, count: u16, size: u64) -> Option<Vec<u64>> {
    let before = part_size.checked_mul(u64::from(count.checked_sub(1)?))?;
    let last = size.checked_sub(before).filter(|last| (1..=part_size).contains(last))?;
    let mut sizes = vec![part_size; usize::from(count) - 1];
    sizes.push(last);
    Some(sizes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_part_may_be_smaller() {
        assert_eq!(equal_parts(16, 2, 20), Some(vec![16, 4]));
        assert_eq!(equal_parts(10, 2, 20), Some(vec![10, 10]));
        assert_eq!(equal_parts(5, 1, 5), Some(vec![5]));
        for (part, count, size) in [(20, 2, 20), (9, 2, 20), (5, 0, 5), (u64::MAX, 3, 5)] {
            assert_eq!(equal_parts(part, count, size), None, "{part} {count} {size}");
        }
    }
}
