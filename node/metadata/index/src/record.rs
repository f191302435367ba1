//! How a row is stored and read. Each row is one record of `meridian_types::encode_record`
//! (docs/formats/object-rows.md).
//!
//! Invariant: a damaged row is an error, never treated as missing.

use meridian_types::{RecordError, RecordKind, decode_record, encode_record};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::IndexError;
use crate::kv::{KvRead, Step};

/// A value with its own record kind.
pub(crate) trait Row: Serialize + DeserializeOwned {
    const KIND: RecordKind;

    fn to_record(&self) -> Vec<u8> {
        encode_record(Self::KIND, self)
    }

    fn from_record(bytes: &[u8]) -> Result<Self, RecordError> {
        decode_record(Self::KIND, bytes)
    }
}

macro_rules! row {
    ($type:ty, $kind:ident) => {
        impl crate::record::Row for $type {
            const KIND: meridian_types::RecordKind = meridian_types::RecordKind::$kind;
        }
    };
}

pub(crate) use row;

/// Reads one row.
pub(crate) fn read<R: Row>(kv: &dyn KvRead, key: &[u8]) -> Result<Option<R>, IndexError> {
    kv.get(key)?.map(|bytes| R::from_record(&bytes).map_err(|error| IndexError::row(key, error))).transpose()
}

/// Scans `[start, end)` with a visitor that may fail.
pub(crate) fn scan(
    kv: &dyn KvRead,
    start: &[u8],
    end: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<Step, IndexError>,
) -> Result<(), IndexError> {
    let mut failed = None;
    kv.scan(start, end, &mut |key, value| {
        visit(key, value).unwrap_or_else(|error| {
            failed = Some(error);
            Step::Stop
        })
    })?;
    failed.map_or(Ok(()), Err)
}

/// Collects up to `limit` values from the rows of `[start, end)`.
pub(crate) fn collect<T>(
    kv: &dyn KvRead,
    start: &[u8],
    end: &[u8],
    limit: usize,
    mut make: impl FnMut(&[u8], &[u8]) -> Result<Option<T>, IndexError>,
) -> Result<Vec<T>, IndexError> {
    let mut found = Vec::new();
    scan(kv, start, end, |key, value| {
        if found.len() == limit {
            return Ok(Step::Stop);
        }
        found.extend(make(key, value)?);
        Ok(if found.len() == limit { Step::Stop } else { Step::Next })
    })?;
    Ok(found)
}

pub(crate) fn decode<R: Row>(key: &[u8], value: &[u8]) -> Result<R, IndexError> {
    R::from_record(value).map_err(|error| IndexError::row(key, error))
}

/// Reads a row that contains a single number.
pub(crate) fn count(kv: &dyn KvRead, key: &[u8]) -> Result<Option<u64>, IndexError> {
    let Some(bytes) = kv.get(key)? else { return Ok(None) };
    let count = <[u8; 8]>::try_from(&bytes[..]).map_err(|_| IndexError::key(key))?;
    Ok(Some(u64::from_be_bytes(count)))
}
