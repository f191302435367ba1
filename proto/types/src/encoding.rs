//! The binary encoding of everything that is stored or sent with serde: postcard, at a feature level.
//!
//! Postcard has no field names, so a reader must know which fields the writer has written. A type marks each addition
//! with its feature level (`FieldSince`, `VariantSince`), and the bytes name the level at which they were written. A
//! value is written at the lowest level that can hold it. So its bytes stay those of the older release until it uses a
//! new feature, and they depend on nothing but the value. See docs/formats/README.md.
//!
//! ```text
//! versioned:  level u8 | postcard
//! message:    postcard                                  at the first level
//!             ff ff ff ff ff ff ff ff ff ff | versioned  at a higher one
//! ```
//!
//! Messages had no version in the first release. No number, length or tag of postcard begins like their mark.
//!
//! Invariant: no other module of a node calls postcard, so no addition is written or read without its level.

mod additions;
mod scope;
#[cfg(test)]
mod tests;

use postcard::ser_flavors::{Flavor, Size};
use serde::{Deserialize, Serialize};

pub use self::additions::{AtLevel, FieldSince, VariantSince};
use self::scope::Scope;
pub use self::scope::{LevelsSeen, watch_levels};
use crate::FeatureLevel;

const MESSAGE_MARK: [u8; 10] = [0xff; 10];

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("it is empty")]
    Empty,
    #[error(
        "it has the format of feature level {found}, and this release understands level {}: upgrade this program",
        FeatureLevel::NEWEST
    )]
    Level { found: u8 },
    #[error("{0}")]
    Body(postcard::Error),
    #[error("{0} bytes too many")]
    Trailing(usize),
}

/// What the encoding of a value would be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Measured {
    /// Without the level.
    pub size_bytes: usize,
    /// The lowest level that can hold the value.
    pub level: FeatureLevel,
}

pub fn measure<T: Serialize + ?Sized>(value: &T) -> Measured {
    let (size_bytes, level) = at_lowest_level(|_| postcard::serialize_with_flavor(value, Size::default()));
    Measured { size_bytes, level }
}

/// Appends the level of `value` and its encoding.
pub fn append_versioned<T: Serialize + ?Sized>(bytes: Vec<u8>, value: &T) -> Vec<u8> {
    append(bytes, value, |bytes, level| bytes.push(level.as_byte()))
}

/// Appends `value` in a format that has no version at the first level.
pub fn append_message<T: Serialize + ?Sized>(bytes: Vec<u8>, value: &T) -> Vec<u8> {
    append(bytes, value, |bytes, level| {
        if level > FeatureLevel::FIRST {
            bytes.extend_from_slice(&MESSAGE_MARK);
            bytes.push(level.as_byte());
        }
    })
}

pub fn encode_message<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    append_message(Vec::new(), value)
}

/// Decodes what `append_versioned` has written, and returns the bytes that follow it.
///
/// # Errors
/// The level is unknown, or the bytes are no `T` of that level.
pub fn take_versioned<'b, T: Deserialize<'b>>(bytes: &'b [u8]) -> Result<(T, &'b [u8]), DecodeError> {
    let (&found, body) = bytes.split_first().ok_or(DecodeError::Empty)?;
    let level = FeatureLevel(found.into());
    if !level.is_known() {
        return Err(DecodeError::Level { found });
    }
    take_at(level, body)
}

/// Decodes what `append_message` has written, and returns the bytes that follow it.
///
/// # Errors
/// As `take_versioned`.
pub fn take_message<'b, T: Deserialize<'b>>(bytes: &'b [u8]) -> Result<(T, &'b [u8]), DecodeError> {
    match bytes.strip_prefix(&MESSAGE_MARK) {
        Some(versioned) => take_versioned(versioned),
        None => take_at(FeatureLevel::FIRST, bytes),
    }
}

/// # Errors
/// As `take_versioned`, and if any bytes follow the value.
pub fn decode_versioned<'b, T: Deserialize<'b>>(bytes: &'b [u8]) -> Result<T, DecodeError> {
    take_versioned(bytes).and_then(whole)
}

/// # Errors
/// As `take_message`, and if any bytes follow the value.
pub fn decode_message<'b, T: Deserialize<'b>>(bytes: &'b [u8]) -> Result<T, DecodeError> {
    take_message(bytes).and_then(whole)
}

fn whole<T>((value, rest): (T, &[u8])) -> Result<T, DecodeError> {
    if rest.is_empty() { Ok(value) } else { Err(DecodeError::Trailing(rest.len())) }
}

fn take_at<'b, T: Deserialize<'b>>(level: FeatureLevel, body: &'b [u8]) -> Result<(T, &'b [u8]), DecodeError> {
    let _scope = Scope::enter(level);
    scope::note_read(level);
    postcard::take_from_bytes(body).map_err(DecodeError::Body)
}

fn append<T: Serialize + ?Sized>(mut bytes: Vec<u8>, value: &T, head: fn(&mut Vec<u8>, FeatureLevel)) -> Vec<u8> {
    let start = bytes.len();
    let ((), level) = at_lowest_level(|level| {
        bytes.truncate(start);
        head(&mut bytes, level);
        postcard::serialize_with_flavor(value, Appending(&mut bytes))
    });
    scope::note_written(level);
    bytes
}

/// An attempt ends at the first addition that its level can't hold, and the next one has the level of that addition.
fn at_lowest_level<R>(mut attempt: impl FnMut(FeatureLevel) -> postcard::Result<R>) -> (R, FeatureLevel) {
    let mut level = FeatureLevel::FIRST;
    loop {
        let scope = Scope::enter(level);
        match attempt(level) {
            Ok(encoded) => return (encoded, level),
            Err(_) => level = scope.demanded().expect("our types serialise into memory"),
        }
    }
}

/// Unlike the flavors of postcard, it leaves the buffer to the caller after a failed attempt.
struct Appending<'b>(&'b mut Vec<u8>);

impl Flavor for Appending<'_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
    }
}
