//! Converts parts of a bucket's configuration to and from S3's XML, the form in which the catalog stores them.
//!
//! Invariants: a stored document is returned unchanged.

use s3s::xml::{DeError, DeResult, Deserialize, Deserializer, Serialize, Serializer};
use s3s::{S3Result, dto};

use crate::protocol::errors::{internal_error, malformed_xml};

/// How deeply the content of a skipped element may be nested.
const SKIPPED_DEPTH_MAX: usize = 32;

/// # Errors
/// `InternalError` if the value can't be serialised as XML, which indicates a bug.
pub(crate) fn to_text<T: Serialize>(value: &T) -> S3Result<String> {
    let mut bytes = Vec::new();
    let written = value.serialize(&mut Serializer::new(&mut bytes));
    let text = written.ok().and_then(|()| String::from_utf8(bytes).ok());
    text.ok_or_else(internal_error)
}

/// # Errors
/// `MalformedXML` for an invalid document.
pub(crate) fn from_text<T: for<'xml> Deserialize<'xml>>(text: &str) -> S3Result<T> {
    T::deserialize(&mut Deserializer::new(text.as_bytes())).map_err(|_| malformed_xml())
}

/// Reads the `Tags` element of an XML request body; `None` if there is no such element. This is needed for requests in
/// which s3s ignores the element, such as CreateBucket.
///
/// # Errors
/// `MalformedXML`.
pub(crate) fn tags_in(root: &str, document: &[u8]) -> S3Result<Option<Vec<dto::Tag>>> {
    let mut tags = None;
    let read = Deserializer::new(document).named_element(root, |xml| {
        xml.for_each_element(|xml, element| match element {
            b"Tags" => {
                tags = Some(xml.list_content("Tag")?);
                Ok(())
            }
            _ => skip(xml),
        })
    });
    read.map(|()| tags).map_err(|_| malformed_xml())
}

/// Skips the content of an element.
///
/// # Errors
/// If it is malformed, or nested so deeply that the recursion could overflow the stack (`client-chooses-no-size`).
pub(crate) fn skip(xml: &mut Deserializer<'_>) -> DeResult {
    skip_levels(xml, SKIPPED_DEPTH_MAX)
}

fn skip_levels(xml: &mut Deserializer<'_>, levels: usize) -> DeResult {
    xml.for_each_element(|xml, _| skip_levels(xml, levels.checked_sub(1).ok_or(DeError::UnexpectedStart)?))
}

/// Whether a document is a `Tagging` without any element.
pub(crate) fn is_empty_tagging(document: &[u8]) -> bool {
    let has_none = |xml: &mut Deserializer<'_>| xml.for_each_element(|_, _| Err(DeError::UnexpectedStart));
    Deserializer::new(document).named_element("Tagging", has_none).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_are_found_beside_other_elements() {
        let tags = "<Tags><Tag><Key>k</Key><Value>v</Value></Tag></Tags>";
        let document = format!("<A xmlns=\"x\"><B><C>a</C></B>{tags}</A>");
        assert_eq!(tags_in("A", document.as_bytes()).unwrap().unwrap()[0].key.as_deref(), Some("k"));
        assert_eq!(tags_in("A", b"<A><B/></A>").unwrap(), None);
        assert!(tags_in("A", b"<B/>").is_err() && tags_in("A", b"<A><Tags>").is_err());
    }

    #[test]
    fn deeply_nested_elements_are_refused_before_the_stack_overflows() {
        let nested = |depth: usize| format!("<A><B>{}{}</B></A>", "<C>".repeat(depth), "</C>".repeat(depth));
        assert_eq!(tags_in("A", nested(SKIPPED_DEPTH_MAX).as_bytes()).unwrap(), None);
        for depth in [SKIPPED_DEPTH_MAX + 1, 1_000_000] {
            assert_eq!(tags_in("A", nested(depth).as_bytes()).unwrap_err().code().as_str(), "MalformedXML");
        }
    }

    #[test]
    fn a_document_is_unchanged_by_an_xml_round_trip() {
        let rule = dto::CORSRule {
            allowed_headers: Some(vec!["x-*".to_owned()]),
            allowed_methods: vec!["GET".to_owned(), "PUT".to_owned()],
            allowed_origins: vec!["https://*.example.com".to_owned()],
            expose_headers: None,
            id: Some("one & two".to_owned()),
            max_age_seconds: Some(60),
        };
        let cors = dto::CORSConfiguration { cors_rules: vec![rule] };
        let text = to_text(&cors).unwrap();
        assert_eq!(from_text::<dto::CORSConfiguration>(&text).unwrap(), cors, "{text}");
        assert_eq!(from_text::<dto::CORSConfiguration>("<a/>").unwrap_err().code().as_str(), "MalformedXML");
    }
}
