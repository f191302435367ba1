//! The position of a span in a distributed trace, and the text form of that position in the header `traceparent`.
//!
//! Source: <https://www.w3.org/TR/trace-context/>, version 00. Invariant: an all-zero id is invalid.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The length of the header's text.
const LENGTH: usize = 55;
const SAMPLED: u8 = 1;

/// Identifies a span of a sampled trace. Log entries store this struct.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TraceContext {
    pub trace: [u8; 16],
    pub span: [u8; 8],
}

impl TraceContext {
    /// 32 hex digits, as shown in access logs and error messages.
    pub fn trace_id(&self) -> String {
        hex::encode(self.trace)
    }
}

/// The header `traceparent`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TraceParent {
    pub context: TraceContext,
    /// Whether the sender records its spans.
    pub is_sampled: bool,
}

/// The text is not a valid `traceparent`. Such a header is ignored, as the specification requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not a traceparent")]
pub struct TraceParentError;

impl fmt::Display for TraceParent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TraceContext { trace, span } = &self.context;
        write!(f, "00-{}-{}-{:02x}", hex::encode(trace), hex::encode(span), u8::from(self.is_sampled))
    }
}

impl FromStr for TraceParent {
    type Err = TraceParentError;

    /// Ignores extra fields in versions after 00, because the specification allows later versions to add them.
    fn from_str(text: &str) -> Result<Self, TraceParentError> {
        let (known, rest) = text.split_at_checked(LENGTH).ok_or(TraceParentError)?;
        let is_whole = rest.is_empty() || rest.starts_with('-') && !known.starts_with("00");
        let parts: Vec<&str> = known.split('-').collect();
        let [version, trace, span, flags] = parts[..] else { return Err(TraceParentError) };
        let ([version], [flags]) = (digits::<1>(version)?, digits::<1>(flags)?);
        let context = TraceContext { trace: digits(trace)?, span: digits(span)? };
        if !is_whole || version == u8::MAX || context.trace == [0; 16] || context.span == [0; 8] {
            return Err(TraceParentError);
        }
        Ok(Self { context, is_sampled: flags & SAMPLED != 0 })
    }
}

/// Decodes exactly `N` bytes from lower-case hex digits.
fn digits<const N: usize>(text: &str) -> Result<[u8; N], TraceParentError> {
    let digit = |byte: u8| match byte {
        b'0'..=b'9' => Ok(byte - b'0'),
        b'a'..=b'f' => Ok(byte - b'a' + 10),
        _ => Err(TraceParentError),
    };
    if text.len() != 2 * N {
        return Err(TraceParentError);
    }
    let mut bytes = [0; N];
    for (byte, pair) in bytes.iter_mut().zip(text.as_bytes().chunks_exact(2)) {
        *byte = (digit(pair[0])? << 4) | digit(pair[1])?;
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const TEXT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    #[test]
    fn a_traceparent_is_unchanged_by_parsing_and_formatting() {
        let parsed: TraceParent = TEXT.parse().unwrap();
        assert!(parsed.is_sampled);
        assert_eq!(parsed.to_string(), TEXT);
        assert_eq!(parsed.context.trace_id(), "0af7651916cd43dd8448eb211c80319c");
        assert!(!TEXT.replace("-01", "-00").parse::<TraceParent>().unwrap().is_sampled);
    }

    #[test]
    fn only_valid_traceparents_are_accepted() {
        let later = format!("01{}-extra", &TEXT[2..]);
        assert!(later.parse::<TraceParent>().is_ok(), "extra fields of a later version must be accepted");
        for wrong in [
            String::new(),
            TEXT[..54].to_owned(),
            format!("{TEXT}-extra"),
            TEXT.to_uppercase(),
            format!("ff{}", &TEXT[2..]),
            format!("00-{}-b7ad6b7169203331-01", "0".repeat(32)),
            format!("00-0af7651916cd43dd8448eb211c80319c-{}-01", "0".repeat(16)),
        ] {
            assert_eq!(wrong.parse::<TraceParent>(), Err(TraceParentError), "{wrong}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_texts_are_parsed_or_refused(text: String) {
            if let Ok(parsed) = text.parse::<TraceParent>() {
                prop_assert_eq!(parsed.to_string().parse::<TraceParent>(), Ok(parsed));
            }
        }
    }
}
