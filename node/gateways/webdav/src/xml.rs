//! The XML documents of WebDAV.
//!
//! `xmltree` builds, and drops, a tree by recursion. It also expands entities, and copies all namespace declarations
//! that are in scope into each element. So a small document could overflow the stack or fill the memory. `parse`
//! therefore measures a document first, without recursion (`client-chooses-no-size`).
//!
//! Invariant: every document, whether it comes from a request or from a stored object, is parsed by `parse`.

use std::fmt::Write;

use axum::body::Body;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use xmltree::{Element, XMLNode};

/// The namespace of the elements that the protocol defines.
pub(crate) const PROTOCOL: &str = "DAV:";
pub(crate) const MULTISTATUS_START: &str = "<?xml version=\"1.0\" encoding=\"utf-8\"?><D:multistatus xmlns:D=\"DAV:\">";
pub(crate) const MULTISTATUS_END: &str = "</D:multistatus>";
/// The maximum size of a document, in bytes.
pub(crate) const SIZE_MAX: usize = 64 << 10;
const DEPTH_MAX: usize = 32;
const TAGS_MAX: usize = 2048;
/// The maximum size of the namespace declarations in scope, summed over all elements, in bytes.
const DECLARED_BYTES_MAX: usize = 256 << 10;

/// Why a document is not accepted.
#[derive(Debug)]
pub(crate) struct Refused(pub String);

/// # Errors
/// If the document is malformed or exceeds a limit.
pub(crate) fn parse(document: &[u8]) -> Result<Element, Refused> {
    let refused = |reason: &str| Refused(reason.to_owned());
    // UTF-16 would hide the tags from `measure`. Its tags contain zero bytes.
    let text = std::str::from_utf8(document).ok().filter(|text| !text.contains('\0'));
    measure(text.ok_or_else(|| refused("it is not UTF-8"))?).map_err(refused)?;
    let nodes = Element::parse_all(document).map_err(|error| refused(&error.to_string()))?;
    let root = nodes.into_iter().find_map(|node| if let XMLNode::Element(root) = node { Some(root) } else { None });
    root.ok_or_else(|| refused("it has no element"))
}

fn measure(text: &str) -> Result<(), &'static str> {
    const UNFINISHED: &str = "a tag is not finished";
    if text.len() > SIZE_MAX || text.matches('<').count() > TAGS_MAX {
        return Err("it has more than 64 KiB or 2048 tags");
    }
    // For each open element, an upper bound for the bytes of the declarations in its scope.
    let (mut open, mut declared_bytes, mut rest) = (Vec::<usize>::new(), 0, text);
    while let Some((_, tag)) = rest.split_once('<') {
        let unparsed = [("!--", "-->"), ("![CDATA[", "]]>"), ("?", "?>")];
        if let Some((start, end)) = unparsed.into_iter().find(|(start, _)| tag.starts_with(start)) {
            rest = tag[start.len()..].split_once(end).ok_or(UNFINISHED)?.1;
            continue;
        }
        if tag.starts_with('!') {
            return Err("it has a document type declaration");
        }
        let (tag, behind) = tag.split_at(tag_length(tag).ok_or(UNFINISHED)?);
        rest = behind;
        if tag.starts_with('/') {
            open.pop();
            continue;
        }
        let in_scope = open.last().copied().unwrap_or_default() + if tag.contains("xmlns") { tag.len() } else { 0 };
        declared_bytes += in_scope;
        if !tag.ends_with('/') {
            open.push(in_scope);
        }
        if open.len() > DEPTH_MAX || declared_bytes > DECLARED_BYTES_MAX {
            return Err("it is nested more than 32 levels deep, or declares too many namespaces");
        }
    }
    Ok(())
}

/// The number of bytes before the `>` that ends a tag. The value of an attribute may contain that character too.
fn tag_length(tag: &str) -> Option<usize> {
    let mut quote = None;
    tag.bytes().position(|byte| {
        match (quote, byte) {
            (None, b'"' | b'\'') => quote = Some(byte),
            (Some(opening), _) if opening == byte => quote = None,
            _ => {}
        }
        quote.is_none() && byte == b'>'
    })
}

pub(crate) fn children(element: &Element) -> impl Iterator<Item = &Element> {
    element.children.iter().filter_map(XMLNode::as_element)
}

/// Whether this is the protocol's element `name`.
pub(crate) fn is(element: &Element, name: &str) -> bool {
    element.name == name && element.namespace.as_deref() == Some(PROTOCOL)
}

pub(crate) fn child<'a>(element: &'a Element, name: &str) -> Option<&'a Element> {
    children(element).find(|child| is(child, name))
}

/// An element with its content, as text that declares its own namespaces.
pub(crate) fn text_of(element: &Element) -> String {
    let mut text = String::new();
    write_element(&mut text, element, None);
    text
}

/// The recursion is limited by `DEPTH_MAX`.
fn write_element(text: &mut String, element: &Element, inherited: Option<&str>) {
    let namespace = element.namespace.as_deref().unwrap_or_default();
    let _ = write!(text, "<{}", element.name);
    if inherited != Some(namespace) {
        let _ = write!(text, " xmlns=\"{}\"", escaped(namespace));
    }
    // The parser drops the prefix of an attribute, so `p:xmlns` would become a declaration.
    for (name, value) in element.attributes.iter().filter(|(name, _)| *name != "xmlns") {
        let _ = write!(text, " {name}=\"{}\"", escaped(value));
    }
    text.push('>');
    for node in &element.children {
        match node {
            XMLNode::Element(child) => write_element(text, child, Some(namespace)),
            XMLNode::Text(content) | XMLNode::CData(content) => text.push_str(&escaped(content)),
            XMLNode::Comment(_) | XMLNode::ProcessingInstruction(..) => {}
        }
    }
    let _ = write!(text, "</{}>", element.name);
}

/// The name of a property: its namespace, which may be empty, and its local name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Name(pub String, pub String);

impl Name {
    pub fn of(element: &Element) -> Self {
        Self(element.namespace.clone().unwrap_or_default(), element.name.clone())
    }

    /// An empty element with this name.
    pub fn tag(&self) -> String {
        format!("<{} xmlns=\"{}\"/>", self.1, escaped(&self.0))
    }
}

/// Appends properties that have the same status. Appends nothing if there are none.
pub(crate) fn write_propstat(text: &mut String, properties: &str, status: StatusCode) {
    if !properties.is_empty() {
        let _ = write!(
            text,
            "<D:propstat><D:prop>{properties}</D:prop><D:status>HTTP/1.1 {status}</D:status></D:propstat>"
        );
    }
}

pub(crate) fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

pub(crate) fn response(status: StatusCode, document: impl Into<Body>) -> Response {
    let body: Body = document.into();
    (status, [("content-type", "application/xml; charset=utf-8"), ("cache-control", "no-cache")], body).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_spelling_of_a_tag_hides_its_depth() {
        let openings = ["<a>", "<a b='/>'>", "<a b=\"'/>\">", "<a><!--</a>-->", "<a><![CDATA[</a>]]>", "<a><?p </a>?>"];
        for opening in openings {
            let nested = |depth: usize| format!("{}{}", opening.repeat(depth), "</a>".repeat(depth));
            assert!(parse(nested(DEPTH_MAX).as_bytes()).is_ok(), "{opening}");
            assert!(parse(nested(DEPTH_MAX + 1).as_bytes()).is_err(), "{opening}");
        }
    }

    #[test]
    fn documents_that_would_grow_are_refused() {
        let wide: Vec<u8> = "\u{feff}<a/>".encode_utf16().flat_map(u16::to_le_bytes).collect();
        let declared = format!("<a xmlns='{}'>{}</a>", "n".repeat(30_000), "<b/>".repeat(100));
        for document in [&b"<!DOCTYPE a [<!ENTITY e '<a/>'>]><a>&e;</a>"[..], &wide, declared.as_bytes(), b"", b"<"] {
            assert!(parse(document).is_err());
        }
    }

    #[test]
    fn an_element_is_written_with_its_namespaces() {
        let element = parse(b"<p:a xmlns:p='one'><p:b c='&quot;'>&lt;</p:b><d/></p:a>").unwrap();
        assert_eq!(text_of(&element), "<a xmlns=\"one\"><b c=\"&quot;\">&lt;</b><d xmlns=\"\"></d></a>");
    }
}
