//! Reads the XML of S3 responses: elements and text, without attributes, comments and namespaces.
//!
//! Like a client, the S3 store from which buckets are imported is not trusted. A response is at most
//! `RESPONSE_SIZE_MAX` long, and is refused if it is nested deeper than `DEPTH_MAX`.

/// S3's documents have at most six levels.
const DEPTH_MAX: usize = 16;

/// Why a response is not XML that S3 would send.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the response is not valid XML: {0}")]
pub struct XmlError(pub &'static str);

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
        let mut open: Vec<Element> = vec![Element::default()];
        let mut rest = document;
        while let Some(start) = rest.find('<') {
            let text = unescape(&rest[..start])?;
            open.last_mut().ok_or(XmlError("an element ends too early"))?.text.push_str(&text);
            rest = &rest[start + 1..];
            if let Some(comment) = rest.strip_prefix("!--") {
                rest = comment.split_once("-->").ok_or(XmlError("a comment is unterminated"))?.1;
                continue;
            }
            let (tag, behind) = rest.split_once('>').ok_or(XmlError("a tag is unterminated"))?;
            rest = behind;
            if tag.starts_with(['?', '!']) {
                continue; // the declaration
            }
            if let Some(name) = tag.strip_prefix('/') {
                let element = open.pop().ok_or(XmlError("an element ends too early"))?;
                if element.name != local(name) {
                    return Err(XmlError("an end tag does not match its start tag"));
                }
                open.last_mut().ok_or(XmlError("an element ends too early"))?.children.push(element);
                continue;
            }
            let is_empty = tag.ends_with('/');
            let name = tag.trim_end_matches('/').split_whitespace().next().unwrap_or_default();
            let element = Element { name: local(name), ..Element::default() };
            if is_empty {
                open.last_mut().ok_or(XmlError("an element ends too early"))?.children.push(element);
            } else if open.len() > DEPTH_MAX {
                return Err(XmlError("it is nested too deeply"));
            } else {
                open.push(element);
            }
        }
        match (open.pop(), open.is_empty()) {
            (Some(mut document), true) => document.children.pop().ok_or(XmlError("it has no element")),
            _ => Err(XmlError("it is truncated")),
        }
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

fn local(name: &str) -> String {
    name.trim().rsplit(':').next().unwrap_or_default().to_owned()
}

fn unescape(text: &str) -> Result<String, XmlError> {
    let mut plain = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, behind)) = rest.split_once('&') {
        let (name, behind) = behind.split_once(';').ok_or(XmlError("an entity is unterminated"))?;
        plain.push_str(before);
        plain.push(match name {
            "lt" => '<',
            "gt" => '>',
            "amp" => '&',
            "quot" => '"',
            "apos" => '\'',
            _ => {
                let code = match name.strip_prefix("#x") {
                    Some(digits) => u32::from_str_radix(digits, 16).ok(),
                    None => name.strip_prefix('#').and_then(|digits| digits.parse().ok()),
                };
                code.and_then(char::from_u32).ok_or(XmlError("an entity is not known"))?
            }
        });
        rest = behind;
    }
    plain.push_str(rest);
    Ok(plain)
}

#[cfg(test)]
mod tests {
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
}
