//! Text handling for S3 requests and responses: percent-encoding, and the elements of XML documents.
//!
//! The documents come from an S3 gateway and are simple: no attributes, no comments, and each element name occurs at
//! only one level. So a search for the tag is enough to find an element.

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

/// The contents of all elements with this name, still escaped.
pub(crate) fn elements<'x>(xml: &'x str, name: &str) -> Vec<&'x str> {
    let (open, close) = (format!("<{name}>"), format!("</{name}>"));
    let (mut found, mut rest) = (Vec::new(), xml);
    while let Some((_, behind)) = rest.split_once(&open)
        && let Some((content, behind)) = behind.split_once(&close)
    {
        found.push(content);
        rest = behind;
    }
    found
}

/// The text of the first element with this name.
pub(crate) fn element(xml: &str, name: &str) -> Option<String> {
    elements(xml, name).first().map(|content| unescaped(content))
}

pub(crate) fn unescaped(text: &str) -> String {
    if !text.contains('&') {
        return text.to_owned();
    }
    let (mut plain, mut rest) = (String::with_capacity(text.len()), text);
    while let Some((before, behind)) = rest.split_once('&') {
        plain.push_str(before);
        let (name, behind) = behind.split_once(';').unwrap_or((behind, ""));
        match name {
            "amp" => plain.push('&'),
            "lt" => plain.push('<'),
            "gt" => plain.push('>'),
            "quot" => plain.push('"'),
            "apos" => plain.push('\''),
            name => plain.extend(character(name)),
        }
        rest = behind;
    }
    plain.push_str(rest);
    plain
}

fn character(reference: &str) -> Option<char> {
    let number = reference.strip_prefix('#')?;
    let code = match number.strip_prefix(['x', 'X']) {
        Some(hex) => u32::from_str_radix(hex, 16).ok()?,
        None => number.parse().ok()?,
    };
    char::from_u32(code)
}

pub(crate) fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop_assert_eq, proptest};

    use super::*;

    #[test]
    fn elements_are_found_by_name() {
        let xml = "<A><Contents><Key>a&amp;b</Key><Size>1</Size></Contents><Contents><Key>c</Key></Contents></A>";
        let contents = elements(xml, "Contents");
        assert_eq!(contents.len(), 2);
        assert_eq!((element(contents[0], "Key"), element(contents[1], "Size")), (Some("a&b".to_owned()), None));
        assert_eq!(unescaped("&#xD;&#65;&lt;x&gt;&bad;"), "\rA<x>");
        assert_eq!(form_decoded("a+b%2Bc%C3%A9").as_deref(), Some("a b+cé"));
        assert_eq!((percent_decoded("%f"), percent_decoded("%ff")), (None, None));
    }

    proptest! {
        #[test]
        fn percent_encoding_and_xml_escaping_round_trip(text in "\\PC{0,20}") {
            prop_assert_eq!(percent_decoded(&percent_encoded(&text, "/")), Some(text.clone()));
            prop_assert_eq!(unescaped(&escaped(&text)), text);
        }
    }
}
