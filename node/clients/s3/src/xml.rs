//! Reads the XML of S3 responses: elements and text, without attributes, comments and namespaces.
//!
//! A document is refused if it is nested deeper than `DEPTH_MAX`. Entities that a document defines are never expanded.

use quick_xml::Reader;
use quick_xml::escape::resolve_xml_entity;
use quick_xml::events::Event;

/// S3's documents have at most six levels.
const DEPTH_MAX: usize = 16;

/// Why a response is not XML that S3 would send.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the response is not valid XML: {0}")]
pub struct XmlError(String);

/// An element with its text and its children.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Element {
    /// Without a namespace prefix.
    pub name: String,
    /// The text directly inside the element.
    pub text: String,
    pub children: Vec<Element>,
}

impl Element {
    /// Parses a document and returns its root.
    ///
    /// # Errors
    /// `XmlError` for a document that is truncated, nested too deeply, or not XML.
    pub fn parse(document: &str) -> Result<Self, XmlError> {
        let mut open = vec![Element::default()];
        walk(document, |piece| match piece {
            Piece::Start(name) => open.push(Element { name: name.to_owned(), ..Element::default() }),
            Piece::Text(text) => open.last_mut().into_iter().for_each(|element| element.text.push_str(text)),
            Piece::End => {
                let closed = open.pop();
                open.last_mut().into_iter().zip(closed).for_each(|(parent, closed)| parent.children.push(closed));
            }
        })?;
        open.pop().and_then(|mut document| document.children.pop()).ok_or_else(|| invalid("it has no element"))
    }

    /// The first child with this name.
    pub fn child(&self, name: &str) -> Option<&Element> {
        self.children.iter().find(|child| child.name == name)
    }

    /// The text of the first child with this name; empty if there is none.
    pub fn text_of(&self, name: &str) -> &str {
        self.child(name).map_or("", |child| child.text.trim())
    }

    /// Like `text_of`, but keeps leading and trailing spaces, which are part of a key.
    pub fn exact_text_of(&self, name: &str) -> &str {
        self.child(name).map_or("", |child| &child.text)
    }

    /// All children with this name.
    pub fn all<'e>(&'e self, name: &'e str) -> impl Iterator<Item = &'e Element> {
        self.children.iter().filter(move |child| child.name == name)
    }
}

/// The texts of all elements with this name, at any level. An element with children counts with the text before its
/// first child. The search ends where the document is not valid XML. It is much faster than `Element::parse`.
pub fn texts(document: &str, name: &str) -> Vec<String> {
    let (mut found, mut is_inside) = (Vec::new(), false);
    let _ = walk(document, |piece| match piece {
        Piece::Start(started) => {
            is_inside = started == name;
            found.extend(is_inside.then(String::new));
        }
        Piece::Text(text) => found.last_mut().filter(|_| is_inside).into_iter().for_each(|last| last.push_str(text)),
        Piece::End => is_inside = false,
    });
    found
}

/// The first of `texts`.
pub fn text(document: &str, name: &str) -> Option<String> {
    texts(document, name).into_iter().next()
}

/// Escapes `text` for the content of an element.
pub fn escaped(text: &str) -> String {
    quick_xml::escape::escape(text).into_owned()
}

enum Piece<'a> {
    Start(&'a str),
    Text(&'a str),
    End,
}

/// Passes the pieces of a document to `visit`, up to the first error. Each `End` belongs to an earlier `Start`.
fn walk(document: &str, mut visit: impl FnMut(Piece<'_>)) -> Result<(), XmlError> {
    let (mut reader, mut depth) = (Reader::from_str(document), 0);
    reader.config_mut().expand_empty_elements = true;
    loop {
        match reader.read_event().map_err(invalid)? {
            Event::Start(_) if depth == DEPTH_MAX => return Err(invalid("it is nested too deeply")),
            Event::Start(start) => {
                depth += 1;
                visit(Piece::Start(str::from_utf8(start.local_name().into_inner()).map_err(invalid)?));
            }
            Event::End(_) => {
                depth -= 1;
                visit(Piece::End);
            }
            Event::Text(text) => visit(Piece::Text(&text.decode().map_err(invalid)?)),
            Event::CData(text) => visit(Piece::Text(&text.decode().map_err(invalid)?)),
            Event::GeneralRef(entity) => match entity.resolve_char_ref().map_err(invalid)? {
                Some(character) => visit(Piece::Text(character.encode_utf8(&mut [0; 4]))),
                None => {
                    let text = resolve_xml_entity(&entity.decode().map_err(invalid)?);
                    visit(Piece::Text(text.ok_or_else(|| invalid("an entity is not known"))?));
                }
            },
            Event::Eof if depth > 0 => return Err(invalid("it is truncated")),
            Event::Eof => return Ok(()),
            _ => {}
        }
    }
}

fn invalid(reason: impl ToString) -> XmlError {
    XmlError(reason.to_string())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop_assert_eq, proptest};

    use super::*;

    #[test]
    fn elements_have_text_and_children() {
        let document =
            "<?xml version=\"1.0\"?>\n<a:List xmlns=\"x\"><Key>a&amp;b &#34;&#xe4;</Key><Empty/><Key></Key>\n</a:List>";
        let root = Element::parse(document).unwrap();
        assert_eq!((root.name.as_str(), root.text_of("Key"), root.text_of("None")), ("List", "a&b \"ä", ""));
        assert_eq!((root.all("Key").count(), root.child("Empty").is_some()), (2, true));
        assert_eq!(Element::parse("<Contents><Key> a </Key></Contents>").unwrap().exact_text_of("Key"), " a ");
    }

    #[test]
    fn malformed_or_too_deeply_nested_documents_are_refused() {
        let deep = "<a>".repeat(40) + &"</a>".repeat(40);
        for document in ["", "text", "<a>", "<a><b></a></b>", "</a>", "<a>&nbsp;</a>", "<a", "<a>&lt</a>", &deep] {
            assert!(Element::parse(document).is_err(), "{document:.20}");
        }
    }

    #[test]
    fn entities_that_a_document_defines_are_refused() {
        assert!(Element::parse("<!DOCTYPE a [<!ENTITY e \"bomb\">]><a>&e;</a>").is_err());
    }

    #[test]
    fn texts_are_found_by_name_at_any_level() {
        let xml = "<A><Contents><Key>a&amp;b</Key><Size>1</Size></Contents> <Contents><Key>c</Key></Contents></A>";
        assert_eq!(texts(xml, "Key"), ["a&b", "c"]);
        assert_eq!((texts(xml, "Contents").len(), text(xml, "ETag")), (2, None));
        assert_eq!(text("<a>&#xD;&#65;&lt;x&gt;&bad;</a>", "a").as_deref(), Some("\rA<x>"));
        assert!(text("<?xml version=\"1.0\"?>\n  <Error><Code>Slow", "Error").is_some());
    }

    proptest! {
        #[test]
        fn escaping_round_trips(plain in "\\PC{0,20}") {
            prop_assert_eq!(text(&format!("<a>{}</a>", escaped(&plain)), "a"), Some(plain));
        }
    }
}
