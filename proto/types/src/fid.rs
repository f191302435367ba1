//! A fid identifies one needle, which is a record in a volume. It consists of the volume id, the needle's key, and a
//! cookie (a random number that prevents guessing a fid). Its text form is `3,01637037d6`.
//!
//! The text consists of the volume id in decimal, a comma, the key in hex without leading zero bytes, and the cookie as
//! 8 hex digits. A `/` is accepted instead of the comma, and the REST gateway ignores a file extension after the
//! cookie.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{Cookie, IdError, NeedleKey, VolumeId};

#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Fid {
    pub volume: VolumeId,
    pub key: NeedleKey,
    pub cookie: Cookie,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseFidError {
    #[error("a fid is VOLUME,KEYCOOKIE such as 3,01637037d6")]
    Form,
    #[error("fid: {0}")]
    Volume(#[from] IdError),
}

const COOKIE_DIGITS: usize = 8;
const KEY_DIGITS_MAX: usize = 16;

impl fmt::Display for Fid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bits = (u64::BITS - self.key.0.leading_zeros()).max(1);
        let digits = 2 * bits.div_ceil(u8::BITS) as usize;
        write!(f, "{},{:0digits$x}{:08x}", self.volume, self.key.0, self.cookie.0)
    }
}

impl fmt::Debug for Fid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fid({},{:x},..)", self.volume, self.key.0) // the cookie is a capability: never log it
    }
}

impl FromStr for Fid {
    type Err = ParseFidError;

    fn from_str(text: &str) -> Result<Self, ParseFidError> {
        let (volume, rest) = text.split_once([',', '/']).ok_or(ParseFidError::Form)?;
        Self::from_parts(volume, rest)
    }
}

impl Fid {
    /// Parses a fid from its two parts: `volume` is the text before the comma, and `rest` is the key followed by the
    /// cookie.
    ///
    /// # Errors
    /// The same errors as `from_str`.
    pub fn from_parts(volume: &str, rest: &str) -> Result<Self, ParseFidError> {
        if !rest.is_ascii() || rest.len() <= COOKIE_DIGITS || rest.len() > KEY_DIGITS_MAX + COOKIE_DIGITS {
            return Err(ParseFidError::Form);
        }
        if volume.is_empty() || !volume.bytes().all(|b| b.is_ascii_digit()) || rest.contains('+') {
            return Err(ParseFidError::Form); // `parse` would accept a sign
        }
        let (key, cookie) = rest.split_at(rest.len() - COOKIE_DIGITS);
        Ok(Self {
            volume: VolumeId::from_raw(volume.parse().map_err(|_| ParseFidError::Form)?)?,
            key: NeedleKey(u64::from_str_radix(key, 16).map_err(|_| ParseFidError::Form)?),
            cookie: Cookie(u32::from_str_radix(cookie, 16).map_err(|_| ParseFidError::Form)?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn fid_text_matches_the_published_format() {
        let fid: Fid = "3,01637037d6".parse().unwrap();
        assert_eq!((fid.volume.get(), fid.key.0, fid.cookie.0), (3, 1, 0x6370_37d6));
        assert_eq!(fid.to_string(), "3,01637037d6");
        assert_eq!("3/01637037d6".parse::<Fid>().unwrap(), fid);
    }

    #[test]
    fn invalid_fid_texts_are_rejected() {
        for text in [
            "",
            "3",
            "3,",
            "3,637037d6",
            "x,01637037d6",
            "3,+1637037d6",
            "-3,01637037d6",
            "0,01637037d6",
            "3,é1637037d6",
        ] {
            assert!(text.parse::<Fid>().is_err(), "{text:?} parsed");
        }
    }

    proptest! {
        #[test]
        fn text_round_trips(counter in 0u32..(1 << 24), dc in 1u8..=254, key: u64, cookie: u32) {
            let volume = VolumeId::new(counter, crate::DatacenterId::new(dc).unwrap()).unwrap();
            let fid = Fid { volume, key: NeedleKey(key), cookie: Cookie(cookie) };
            prop_assert_eq!(fid.to_string().parse::<Fid>().unwrap(), fid);
        }

        #[test]
        fn arbitrary_fid_texts_are_parsed_or_rejected(text in ".{0,40}") {
            let _ = text.parse::<Fid>();
        }
    }
}
