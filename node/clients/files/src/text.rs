//! Percent-encoding in S3 requests and responses.

use std::fmt::Write;

pub(crate) use meridian_sigv4::{form_decoded, percent_decoded};

/// Encodes everything but letters, digits, `-._~` and the characters in `kept`.
pub fn percent_encoded(text: &str, kept: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => encoded.push(byte.into()),
            _ if kept.as_bytes().contains(&byte) => encoded.push(byte.into()),
            _ => {
                let _ = write!(encoded, "%{byte:02X}");
            }
        }
    }
    encoded
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop_assert_eq, proptest};

    use super::*;

    #[test]
    fn keys_of_listings_are_decoded() {
        assert_eq!(form_decoded("a+b%2Bc%C3%A9").as_deref(), Some("a b+cé"));
        assert_eq!((percent_decoded("%f"), percent_decoded("%ff")), (None, None));
    }

    proptest! {
        #[test]
        fn percent_encoding_round_trips(text in "\\PC{0,20}") {
            prop_assert_eq!(percent_decoded(&percent_encoded(&text, "/")), Some(text));
        }
    }
}
