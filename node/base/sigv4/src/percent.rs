//! Percent-encoding as AWS uses it in paths, queries and listings.
//!
//! Invariant: a `%` that is not followed by two hex digits makes a text invalid. `percent-encoding` would keep such a
//! sign. `%zz` and `%25zz` would then be the same text, and have the same signature.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

/// All but the unreserved characters of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const ENCODED_IN_PATH: &AsciiSet = &ENCODED.remove(b'/');

/// Encodes all characters except the unreserved ones. With `keep_slash`, `/` is left unchanged too.
pub fn percent_encoded(bytes: &[u8], keep_slash: bool) -> String {
    let mut text = String::with_capacity(bytes.len());
    text.extend(percent_encode(bytes, if keep_slash { ENCODED_IN_PATH } else { ENCODED }));
    text
}

/// Whether every percent sign is followed by two hex digits.
pub fn is_percent_encoded(text: &str) -> bool {
    let is_hex = |digits: &[u8]| digits.iter().all(u8::is_ascii_hexdigit);
    text.match_indices('%').all(|(at, _)| text.as_bytes().get(at + 1..at + 3).is_some_and(is_hex))
}

/// `None` if an escape is malformed.
pub(crate) fn percent_decoded_bytes(text: &str) -> Option<Vec<u8>> {
    is_percent_encoded(text).then(|| percent_decode_str(text).collect())
}

/// Decodes a path, in which `+` stands for itself. `None` if an escape is malformed or the result is not UTF-8.
pub fn percent_decoded(text: &str) -> Option<String> {
    String::from_utf8(percent_decoded_bytes(text)?).ok()
}

/// Decodes `+` as a space, like every query parser. If `+` were signed as a plus, an attacker could swap `+` and `%2B`
/// and change the value without breaking the signature.
pub(crate) fn form_decoded_bytes(text: &str) -> Option<Vec<u8>> {
    if text.contains('+') { percent_decoded_bytes(&text.replace('+', " ")) } else { percent_decoded_bytes(text) }
}

/// Decodes a name or a value of a query, a form or a listing, in which `+` stands for a space. `None` if an escape is
/// malformed or the result is not UTF-8.
pub fn form_decoded(text: &str) -> Option<String> {
    String::from_utf8(form_decoded_bytes(text)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_escapes_are_refused() {
        for text in ["%", "a%2", "%zz", "%+f", "%%41", "%é", "%4é", "%ff"] {
            assert_eq!((percent_decoded(text), form_decoded(text)), (None, None), "{text}");
        }
        assert_eq!(percent_decoded_bytes("%ff%2541"), Some(b"\xff%41".to_vec()));
    }

    #[test]
    fn a_plus_is_a_space_only_in_a_form() {
        assert_eq!(percent_decoded("a+b%2Bc%C3%a9").as_deref(), Some("a+b+cé"));
        assert_eq!(form_decoded("a+b%2Bc%C3%a9").as_deref(), Some("a b+cé"));
    }

    #[test]
    fn only_unreserved_characters_are_not_encoded() {
        assert_eq!(percent_encoded("aZ9-._~/ +*é".as_bytes(), true), "aZ9-._~/%20%2B%2A%C3%A9");
        assert_eq!(percent_encoded(b"a/\x7f", false), "a%2F%7F");
    }
}
