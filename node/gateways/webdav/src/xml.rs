//! The XML documents of WebDAV.
//!
//! A tree is written, and dropped, by recursion, and each element has its own copy of its namespace. So a small
//! document could overflow the stack or fill the memory. `parse` therefore limits the depth and the namespaces of a
//! document, and refuses entities (`client-chooses-no-size`). Unlike `quick-xml`, it also checks names and characters,
//! because they are written into the responses to other clients.
//!
//! Invariant: every document, whether it comes from a request or from a stored object, is parsed by `parse`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Write;

use axum::body::Body;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use quick_xml::escape::unescape;
use quick_xml::events::{BytesStart, Event};
use quick_xml::name::{NamespaceResolver, PrefixDeclaration, QName, ResolveResult};
use quick_xml::{NsReader, Reader};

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

/// The namespaces of the prefixes `xml` and `xmlns`, which a document must not declare as its default.
const RESERVED: [&str; 2] = ["http://www.w3.org/XML/1998/namespace", "http://www.w3.org/2000/xmlns/"];

/// An element without its prefixes, comments, and the white space between its children.
#[derive(Debug)]
pub(crate) struct Element {
    name: Name,
    attributes: BTreeMap<String, String>,
    children: Vec<Node>,
}

#[derive(Debug)]
enum Node {
    Element(Element),
    Text(String),
}

/// Why a document is not accepted.
#[derive(Debug)]
pub(crate) struct Refused(pub String);

type Reason = Box<dyn std::error::Error>;

fn refused<T>(reason: &str) -> Result<T, Reason> {
    Err(reason.into())
}

/// # Errors
/// If the document is malformed or exceeds a limit.
pub(crate) fn parse(document: &[u8]) -> Result<Element, Refused> {
    read(document).map_err(|reason| Refused(reason.to_string()))
}

fn read(document: &[u8]) -> Result<Element, Reason> {
    let Ok(document) = std::str::from_utf8(document) else { return refused("it is not UTF-8") };
    if document.len() > SIZE_MAX || document.matches('<').count() > TAGS_MAX {
        return refused("it has more than 64 KiB or 2048 tags");
    }
    let mut reader = NsReader::from_str(checked(document)?);
    // Each open element, with an upper bound for the bytes of the declarations in its scope.
    let mut open = Vec::<(Element, usize)>::new();
    // `run` is the text since the last markup.
    let (mut root, mut run, mut declared_bytes) = (None, String::new(), 0);
    loop {
        let event = reader.read_event()?;
        if !matches!(event, Event::Text(_) | Event::GeneralRef(_)) {
            let text = unescaped(&std::mem::take(&mut run))?;
            if !text.trim_ascii().is_empty() {
                add_text(&mut open, text)?;
            }
        }
        let closed = match &event {
            Event::Start(tag) | Event::Empty(tag) => {
                let declared = if std::str::from_utf8(tag)?.contains("xmlns") { tag.len() } else { 0 };
                let in_scope = open.last().map_or(0, |(_, in_scope)| *in_scope) + declared;
                declared_bytes += in_scope;
                let is_empty = matches!(event, Event::Empty(_));
                if (!is_empty && open.len() >= DEPTH_MAX) || declared_bytes > DECLARED_BYTES_MAX {
                    return refused("it is nested more than 32 levels deep, or declares too many namespaces");
                }
                open.push((element_of(tag, reader.resolver())?, in_scope));
                if is_empty { open.pop() } else { None }
            }
            Event::End(_) => open.pop(),
            Event::Text(text) => {
                run.push_str(&text.decode()?);
                None
            }
            Event::GeneralRef(name) => {
                let _ = write!(run, "&{};", name.decode()?);
                None
            }
            Event::CData(text) => add_text(&mut open, text.decode()?.into_owned()).map(|()| None)?,
            Event::Comment(_) | Event::Decl(_) | Event::PI(_) => None,
            Event::DocType(_) => return refused("it has a document type declaration"),
            Event::Eof if !open.is_empty() => return refused("an element is not closed"),
            Event::Eof => return root.map_or_else(|| refused("it has no element"), Ok),
        };
        match (closed, open.last_mut()) {
            (Some((element, _)), Some((parent, _))) => parent.children.push(Node::Element(element)),
            (Some((element, _)), None) => root = root.or(Some(element)),
            (None, _) => {}
        }
    }
}

fn add_text(open: &mut [(Element, usize)], text: String) -> Result<(), Reason> {
    let Some((parent, _)) = open.last_mut() else { return refused("it has text outside its element") };
    parent.children.push(Node::Text(text));
    Ok(())
}

fn element_of(tag: &BytesStart, resolver: &NamespaceResolver) -> Result<Element, Reason> {
    let mut attributes = BTreeMap::new();
    for attribute in tag.attributes() {
        let attribute = attribute?;
        let value = unescaped(std::str::from_utf8(&attribute.value)?)?;
        match attribute.key.as_namespace_binding() {
            None => drop(attributes.insert(name_of(attribute.key, resolver)?.1, value)),
            Some(PrefixDeclaration::Default) if !RESERVED.contains(&value.as_str()) => {}
            Some(PrefixDeclaration::Named(_)) if !value.is_empty() => {}
            Some(_) => return refused("a namespace declaration is invalid"),
        }
    }
    let (namespace, local) = name_of(tag.name(), resolver)?;
    let name = Name(unescaped(std::str::from_utf8(namespace)?)?, local);
    Ok(Element { name, attributes, children: Vec::new() })
}

/// The namespace, still escaped, and the local name. The namespace is not copied, because `DECLARED_BYTES_MAX` does not
/// count it again for each attribute.
fn name_of<'a>(name: QName, resolver: &'a NamespaceResolver) -> Result<(&'a [u8], String), Reason> {
    // XML 1.0 §2.3, without the colon.
    let may_begin = |letter: char| {
        matches!(u32::from(letter), 0x41..=0x5A | 0x5F | 0x61..=0x7A | 0xC0..=0xD6 | 0xD8..=0xF6 | 0xF8..=0x2FF
            | 0x370..=0x37D | 0x37F..=0x1FFF | 0x200C..=0x200D | 0x2070..=0x218F | 0x2C00..=0x2FEF | 0x3001..=0xD7FF
            | 0xF900..=0xFDCF | 0xFDF0..=0xFFFD | 0x10000..=0xEFFFF)
    };
    let may_follow = |letter: char| {
        may_begin(letter) || matches!(letter, '-' | '.' | '0'..='9' | '·' | '\u{300}'..='\u{36F}' | '‿' | '⁀')
    };
    let (namespace, local) = resolver.resolve_element(name);
    let local = std::str::from_utf8(local.into_inner())?;
    if !local.starts_with(may_begin) || !local.chars().all(may_follow) {
        return refused("a name is invalid");
    }
    match namespace {
        ResolveResult::Bound(namespace) => Ok((namespace.0, local.to_owned())),
        ResolveResult::Unbound => Ok((&[], local.to_owned())),
        ResolveResult::Unknown(_) => refused("a prefix is not declared"),
    }
}

fn unescaped(text: &str) -> Result<String, Reason> {
    checked(&unescape(text)?).map(str::to_owned)
}

/// Refuses the characters that XML 1.0 can't represent. The tags of UTF-16 contain one of them, the zero byte.
fn checked(text: &str) -> Result<&str, Reason> {
    let is_allowed = |letter: char| matches!(letter, '\t' | '\n' | '\r' | ' '..='\u{FFFD}' | '\u{10000}'..);
    if text.chars().all(is_allowed) { Ok(text) } else { refused("it is not UTF-8, or has a control character") }
}

/// The content of the first element with this name in a response of the S3 gateway. `parse` would be too strict for
/// such a response, because an error may name a key with control characters.
pub(crate) fn element(document: &[u8], name: &str) -> Option<String> {
    let mut reader = Reader::from_str(std::str::from_utf8(document).ok()?);
    loop {
        match reader.read_event().ok()? {
            Event::Start(tag) if tag.name().as_ref() == name.as_bytes() => {
                let text = reader.read_text(tag.name()).ok()?.decode().ok()?;
                return Some(unescape(&text).map_or_else(|_| text.to_string(), Cow::into_owned));
            }
            Event::Eof => return None,
            _ => {}
        }
    }
}

pub(crate) fn children(element: &Element) -> impl Iterator<Item = &Element> {
    element.children.iter().filter_map(|node| if let Node::Element(child) = node { Some(child) } else { None })
}

/// Whether this is the protocol's element `name`.
pub(crate) fn is(element: &Element, name: &str) -> bool {
    element.name.1 == name && element.name.0 == PROTOCOL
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
    let Name(namespace, name) = &element.name;
    let _ = write!(text, "<{name}");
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
            Node::Element(child) => write_element(text, child, Some(namespace)),
            Node::Text(content) => text.push_str(&escaped(content)),
        }
    }
    let _ = write!(text, "</{name}>");
}

/// The name of a property: its namespace, which may be empty, and its local name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Name(pub String, pub String);

impl Name {
    pub fn of(element: &Element) -> Self {
        element.name.clone()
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
    fn malformed_documents_are_refused() {
        let names = ["<a\"b/>", "<a&b/>", "<1/>", "<a:b:c xmlns:a='n'/>", "<a b<='c'/>", "<p:a/>", "<a p:b='c'/>"];
        let texts = ["<a>&e;</a>", "<a>&</a>", "<a>&#1;</a>", "<a>\u{1}</a>", "<a b='&#0;'/>", "x<a/>"];
        let structures = ["<a>", "<a></b>", "</a>", "<a b='1' b='2'/>", "<a b/>", "<a xmlns:p=''/>"];
        for document in [&names[..], &texts, &structures].concat() {
            assert!(parse(document.as_bytes()).is_err(), "{document}");
        }
    }

    #[test]
    fn white_space_is_kept_only_beside_other_text() {
        let element = parse("\u{feff}<a xmlns='&lt;'> <b> x &amp; &#65536; </b>\n<![CDATA[<]]></a>\n".as_bytes());
        assert_eq!(text_of(&element.unwrap()), "<a xmlns=\"&lt;\"><b> x &amp; \u{10000} </b>&lt;</a>");
    }

    #[test]
    fn an_error_of_the_s3_gateway_is_found_whatever_it_names() {
        let error = b"<?xml version=\"1.0\"?>\n  <Error><Key>&#x1;&#x0;</Key><Code>&quot;a&quot;</Code></Error>";
        assert!(element(error, "Error").is_some());
        assert_eq!((element(error, "Code").as_deref(), element(error, "Message")), (Some("\"a\""), None));
    }

    #[test]
    fn an_element_is_written_with_its_namespaces() {
        let element = parse(b"<p:a xmlns:p='one'><p:b c='&quot;'>&lt;</p:b><d/></p:a>").unwrap();
        assert_eq!(text_of(&element), "<a xmlns=\"one\"><b c=\"&quot;\">&lt;</b><d xmlns=\"\"></d></a>");
    }
}
