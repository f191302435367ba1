//! User metadata that is not ASCII travels in headers as encoded words, such as `=?UTF-8?Q?caf=C3=A9?=`.
//!
//! Source: RFC 2047, and <https://docs.aws.amazon.com/AmazonS3/latest/userguide/UsingMetadata.html>

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;

/// Whether a value has the form of encoded words. It may still be invalid.
pub(crate) fn looks_encoded(value: &str) -> bool {
    value.starts_with("=?") && value.ends_with("?=")
}

/// The text of a value that consists of valid words only.
pub(crate) fn decoded(value: &str) -> Option<String> {
    let words = || value.split_whitespace().map(bytes_of).collect::<Option<Vec<_>>>().map(|words| words.concat());
    String::from_utf8(looks_encoded(value).then(|| words().or_else(|| bytes_of(value)))??).ok()
}

fn bytes_of(word: &str) -> Option<Vec<u8>> {
    let fields: Vec<&str> = word.strip_prefix("=?")?.strip_suffix("?=")?.split('?').collect();
    match fields[..] {
        [_, "B" | "b", text] => BASE64.decode(text).ok(),
        [_, "Q" | "q", text] => {
            let spaced = text.replace('_', " ");
            let mut pieces = spaced.split('=');
            let mut bytes = pieces.next()?.as_bytes().to_vec();
            for piece in pieces {
                let (digits, rest) = piece.split_at_checked(2)?;
                bytes.push(u8::from_str_radix(digits, 16).ok().filter(|_| !digits.starts_with('+'))?);
                bytes.extend(rest.bytes());
            }
            Some(bytes)
        }
        _ => None,
    }
}

pub(crate) fn base64_word(text: &str) -> String {
    format!("=?UTF-8?B?{}?=", BASE64.encode(text))
}

/// The word that S3 sends for a text that is not ASCII. It uses Base64 only for binary values.
pub(crate) fn word(text: &str) -> String {
    if text.is_ascii() || text.contains(|letter: char| letter.is_control() || letter == char::REPLACEMENT_CHARACTER) {
        return base64_word(text);
    }
    let quoted = text.bytes().map(|byte| match byte {
        b' ' => "_".to_owned(),
        b'=' | b'?' | b'_' | 128.. => format!("={byte:02X}"),
        _ => char::from(byte).to_string(),
    });
    format!("=?UTF-8?Q?{}?=", quoted.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_decoded_wholly_or_not_at_all() {
        for text in ["é _?=", "\0\u{1}", "plain", &"é".repeat(100)] {
            assert_eq!(decoded(&word(text)).as_deref(), Some(text));
        }
        assert_eq!(decoded("=?UTF-8?Q?a?= =?utf-8?b?Yg==?=").as_deref(), Some("ab"));
        assert_eq!(decoded("=?UTF-8?Q?a b?=").as_deref(), Some("a b"));
        for odd in ["", "=?=", "=?UTF-8?B?=GGG?=", "=?UTF-8?Q?=E9?=", "=?UTF-8?X?a?=", "=?x?Q?a?= and =?x?Q?b?="] {
            assert_eq!(decoded(odd), None, "{odd}");
        }
    }
}
