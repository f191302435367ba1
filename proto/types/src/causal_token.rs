//! A client's causal token: for each datacenter, the greatest stamp (timestamp of a write) that the client may have
//! seen in a response. A client receives the token as an opaque text in the header `x-meridian-token`, and sends it to
//! any datacenter in the header `x-meridian-after`. That request then waits until the writes up to these stamps have
//! arrived (session-waits-for-token).
//!
//! The token is neither a secret nor a permission: a forged token can only delay the request that carries it. The text
//! is the hex form of a record (kind `CausalToken`), so it has a version and a checksum; see
//! docs/formats/causal-token.md.
//!
//! Invariants: one entry per datacenter, ordered by id; no entry has the timestamp zero. So the text has at most
//! `TEXT_LENGTH_MAX` bytes.

use crate::{DatacenterId, Planted, RecordError, RecordKind, Stamp, Timestamp, decode_record, encode_record};

/// The maximum number of datacenters in a cluster.
const ORIGINS_MAX: usize = 254;
/// A longer text is refused before it is decoded. The limit allows 12 bytes per datacenter and 8 bytes for the record's
/// frame. Each byte takes two hex digits.
const TEXT_LENGTH_MAX: usize = 2 * (12 * ORIGINS_MAX + 8);

/// For each datacenter, the greatest of its stamps that the client may have seen.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct CausalToken(Vec<(DatacenterId, Timestamp)>);

/// Why a text is not a token.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CausalTokenError {
    #[error("it is longer than any token")]
    TooLong,
    #[error("it is not in hexadecimal")]
    Text,
    #[error(transparent)]
    Record(#[from] RecordError),
    #[error("its datacenters are not in order")]
    Order,
}

impl CausalToken {
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Ordered by datacenter id.
    pub fn iter(&self) -> impl Iterator<Item = (DatacenterId, Timestamp)> + '_ {
        self.0.iter().copied()
    }

    pub fn note(&mut self, stamp: Stamp) {
        self.note_through(stamp.datacenter, stamp.timestamp);
    }

    /// Records that the client may have seen any write of `origin` that is stamped up to `through`.
    pub fn note_through(&mut self, origin: DatacenterId, through: Timestamp) {
        if through == Timestamp::ZERO {
            return;
        }
        match self.0.binary_search_by_key(&origin, |(origin, _)| *origin) {
            Ok(at) => self.0[at].1 = self.0[at].1.max(through),
            Err(at) => self.0.insert(at, (origin, through)),
        }
    }

    pub fn merge(&mut self, other: &CausalToken) {
        for (origin, through) in other.iter() {
            let is_known = self.iter().any(|(known, _)| known == origin);
            if is_known || !Planted::SessionForgetsOrigin.is_enabled() {
                self.note_through(origin, through);
            }
        }
    }

    pub fn to_text(&self) -> String {
        let record = encode_record(RecordKind::CausalToken, &self.0);
        hex::encode(record)
    }

    /// # Errors
    /// `CausalTokenError`: it is not a token, or has a newer version.
    pub fn from_text(text: &str) -> Result<Self, CausalTokenError> {
        if text.len() > TEXT_LENGTH_MAX {
            return Err(CausalTokenError::TooLong);
        }
        let bytes = hex::decode(text).map_err(|_| CausalTokenError::Text)?;
        let origins: Vec<(DatacenterId, Timestamp)> = decode_record(RecordKind::CausalToken, &bytes)?;
        let in_order = origins.windows(2).all(|pair| pair[0].0 < pair[1].0);
        if !in_order || origins.iter().any(|(_, through)| *through == Timestamp::ZERO) {
            return Err(CausalTokenError::Order);
        }
        Ok(Self(origins))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn seen(entries: &[(u8, u64)]) -> CausalToken {
        let mut seen = CausalToken::new();
        for (origin, raw) in entries {
            seen.note_through(DatacenterId::new(*origin).unwrap(), Timestamp::from_raw(*raw));
        }
        seen
    }

    #[test]
    fn golden_text() {
        let token = seen(&[(2, 300), (1, 7)]);
        assert_eq!(token.to_text(), "320102010702ac02e1e63afc");
        assert_eq!(CausalToken::from_text(&token.to_text()).unwrap(), token);
        assert_eq!(CausalToken::from_text(&CausalToken::new().to_text()).unwrap(), CausalToken::new());
    }

    #[test]
    fn causal_tokens_keep_the_greatest_stamp_of_each_origin() {
        let mut one = seen(&[(1, 5), (2, 9), (1, 3)]);
        one.merge(&seen(&[(2, 4), (3, 1), (1, 6), (4, 0)]));
        assert_eq!(one, seen(&[(1, 6), (2, 9), (3, 1)]));
    }

    #[test]
    fn invalid_causal_tokens_are_rejected() {
        assert_eq!(CausalToken::from_text("zz"), Err(CausalTokenError::Text));
        assert_eq!(CausalToken::from_text(&"0".repeat(TEXT_LENGTH_MAX + 1)), Err(CausalTokenError::TooLong));
        assert!(matches!(CausalToken::from_text(""), Err(CausalTokenError::Record(_))));
        let (one, two) = (DatacenterId::new(1).unwrap(), DatacenterId::new(2).unwrap());
        for body in [vec![(two, Timestamp::MAX), (one, Timestamp::MAX)], vec![(one, Timestamp::ZERO)]] {
            let text = hex::encode(encode_record(RecordKind::CausalToken, &body));
            assert_eq!(CausalToken::from_text(&text), Err(CausalTokenError::Order));
        }
        let all: Vec<(u8, u64)> = (1..=254).map(|origin| (origin, u64::MAX)).collect();
        assert!(seen(&all).to_text().len() <= TEXT_LENGTH_MAX);
    }

    proptest! {
        #[test]
        fn a_flipped_bit_is_refused(raw in 1u64.., flip: prop::sample::Index) {
            let bytes = hex::decode(seen(&[(1, raw), (3, 4)]).to_text()).unwrap();
            let bit = flip.index(bytes.len() * 8);
            let mut flipped = bytes;
            flipped[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(CausalToken::from_text(&hex::encode(flipped)).is_err());
        }
    }
}
