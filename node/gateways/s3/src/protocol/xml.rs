//! Writes the XML documents that s3s, the library for the S3 protocol, can't write. These are documents that name
//! checksum algorithms unknown to s3s, interleave versions with delete markers, need S3's namespace, or contain control
//! characters. An operation attaches a `Document` to its response, and `codec` sends the document as the body.
//!
//! Invariants: the client's XML parser reads every text back unchanged. Control characters are written as character
//! references, because a parser would turn a carriage return into a line feed.

use std::fmt::{Display, Write as _};

use bytes::Bytes;
use s3s::S3Response;
use s3s::dto::TimestampFormat;
use s3s::xml::{SerializeContent, Serializer};

use crate::protocol::wire_values::{event_time, format_timestamp};

/// The XML namespace of S3's documents.
const NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";
const DECLARATION: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n";

/// The body of a response.
#[derive(Debug, Clone)]
pub(crate) struct Document(pub Bytes);

/// A document under construction.
pub(crate) struct Xml(String);

impl Document {
    /// A document in S3's namespace.
    pub fn new(root: &str, content: impl FnOnce(&mut Xml)) -> Self {
        Self::in_namespace(NAMESPACE, root, content)
    }

    pub fn in_namespace(namespace: &str, root: &str, content: impl FnOnce(&mut Xml)) -> Self {
        let mut xml = Xml(format!("{DECLARATION}<{root} xmlns=\"{namespace}\">"));
        content(&mut xml);
        xml.close(root);
        Self(Bytes::from(xml.0))
    }

    /// A document that has only a text, or nothing.
    pub fn of_text(root: &str, text: Option<&str>) -> Self {
        match text {
            Some(text) => Self::new(root, |xml| xml.push_text(text)),
            None => Self(Bytes::from(format!("{DECLARATION}<{root} xmlns=\"{NAMESPACE}\"/>"))),
        }
    }

    /// A document without a namespace. S3 writes errors in this form.
    pub fn bare(root: &str, content: impl FnOnce(&mut Xml)) -> Self {
        let mut xml = Xml(DECLARATION.to_owned());
        xml.element(root, content);
        Self(Bytes::from(xml.0))
    }

    /// A document whose content s3s can write.
    pub fn of(root: &str, content: &impl SerializeContent) -> Self {
        Self::new(root, |xml| xml.content(content))
    }

    /// Builds a response with this document as its body. s3s writes the response headers from `output`.
    pub fn with<T>(self, output: T) -> S3Response<T> {
        let mut response = S3Response::new(output);
        response.extensions.insert(self);
        response
    }
}

impl Xml {
    pub fn element(&mut self, name: &str, content: impl FnOnce(&mut Self)) {
        let _ = write!(self.0, "<{name}>");
        content(self);
        self.close(name);
    }

    pub fn text(&mut self, name: &str, text: &str) {
        self.element(name, |xml| xml.push_text(text));
    }

    /// Writes an element that contains `text`. Writes nothing if `text` is `None`.
    pub fn optional(&mut self, name: &str, text: Option<&str>) {
        if let Some(text) = text {
            self.text(name, text);
        }
    }

    /// A number, or another value whose text needs no escapes.
    pub fn value(&mut self, name: &str, value: impl Display) {
        let _ = write!(self.0, "<{name}>{value}</{name}>");
    }

    /// A time, to the second.
    pub fn time(&mut self, name: &str, unix_ms: u64) {
        self.optional(name, format_timestamp(&event_time(unix_ms), TimestampFormat::DateTime).as_deref());
    }

    /// An element whose content s3s can write.
    pub fn part(&mut self, name: &str, content: &impl SerializeContent) {
        self.element(name, |xml| xml.content(content));
    }

    /// Appends the content of an element, as serialised by s3s.
    fn content(&mut self, content: &impl SerializeContent) {
        let mut written = Vec::new();
        let result = content.serialize_content(&mut Serializer::new(&mut written));
        debug_assert!(result.is_ok(), "writing to a vector failed");
        // Escape only control characters, because s3s has already escaped the rest.
        self.push_escaped(&String::from_utf8_lossy(&written), is_control);
    }

    fn close(&mut self, name: &str) {
        let _ = write!(self.0, "</{name}>");
    }

    fn push_text(&mut self, text: &str) {
        self.push_escaped(text, |letter| matches!(letter, '&' | '<' | '>') || is_control(letter));
    }

    fn push_escaped(&mut self, text: &str, needs_escape: impl Fn(char) -> bool) {
        let mut rest = text;
        // Only ASCII characters are escaped, so the text need not be decoded.
        while let Some(at) = rest.bytes().position(|byte| needs_escape(char::from(byte))) {
            self.0.push_str(&rest[..at]);
            match rest.as_bytes()[at] {
                b'&' => self.0.push_str("&amp;"),
                b'<' => self.0.push_str("&lt;"),
                b'>' => self.0.push_str("&gt;"),
                control => {
                    let _ = write!(self.0, "&#x{control:X};");
                }
            }
            rest = &rest[at + 1..];
        }
        self.0.push_str(rest);
    }
}

/// Control characters that an XML parser would change.
fn is_control(letter: char) -> bool {
    letter < ' ' && !matches!(letter, '\t' | '\n')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markup_and_control_characters_in_text_are_escaped() {
        let document = Document::bare("A", |xml| {
            xml.text("Key", "a\rb\x01\n\té<&>\"'");
            xml.optional("None", None);
            xml.value("Size", 5);
        });
        let expected = format!("{DECLARATION}<A><Key>a&#xD;b&#x1;\n\té&lt;&amp;&gt;\"'</Key><Size>5</Size></A>");
        assert_eq!(document.0, expected);
    }

    #[test]
    fn content_from_s3s_gets_the_namespace_and_escaped_control_characters() {
        let tag = s3s::dto::Tag { key: Some("a".to_owned()), value: Some("b\r&".to_owned()) };
        let expected = format!("{DECLARATION}<Tag xmlns=\"{NAMESPACE}\"><Key>a</Key><Value>b&#xD;&amp;</Value></Tag>");
        assert_eq!(Document::of("Tag", &tag).0, expected);
    }
}
