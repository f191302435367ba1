//! PROPFIND. A folder is read one page at a time, and the response is sent in pieces.
//!
//! Programs that synchronise folders delete their copies of the files that a listing omits. So a listing is complete,
//! or it fails (`listing-complete-or-error`). A failure within the first piece gives an error status. A later failure
//! breaks the response off, before the end of its XML document and of its HTTP body.

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Write;
use std::sync::Arc;

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use bytes::Bytes;
use futures::{StreamExt, stream};
use meridian_files::{Entry, Found};
use meridian_http_api::{http_date, type_of};

use crate::failure::Failure;
use crate::headers::Depth;
use crate::locks::Lock;
use crate::properties::{Properties, Values};
use crate::session::{Session, is_folder, modified_unix_ms, plain_folder};
use crate::target::Target;
use crate::xml::{self, Name};
use crate::{conditions, dates};

/// A piece of the response ends with the entry that makes it longer than this, in bytes.
const PIECE_BYTES: usize = 256 << 10;
const SUPPORTED_LOCKS: &str = "\
    <D:lockentry><D:lockscope><D:exclusive/></D:lockscope><D:locktype><D:write/></D:locktype></D:lockentry>\
    <D:lockentry><D:lockscope><D:shared/></D:lockscope><D:locktype><D:write/></D:locktype></D:lockentry>";

/// The properties that a request asks for.
enum Wanted {
    All,
    Names,
    These(BTreeSet<Name>),
}

/// The part of a response that is not sent yet.
struct Listing {
    session: Session,
    folder: Target,
    wanted: Wanted,
    locks: Vec<Arc<Lock>>,
    entries: VecDeque<Entry>,
    /// Where the next page begins.
    next: Option<String>,
    /// The entries that have stored properties; `None` if any entry may have some.
    with_properties: Option<BTreeSet<String>>,
    is_finished: bool,
}

pub(crate) async fn find(session: &Session, target: &Target, parts: &Parts, body: &[u8]) -> Result<Response, Failure> {
    let (wanted, depth) = (Wanted::of(body)?, Depth::of(parts, Depth::One)?);
    let found = session.find(target).await?.ok_or_else(Failure::not_found)?;
    conditions::check(session, target, Some(&found), parts).await?;
    if is_folder(&found) && depth == Depth::Infinity {
        let error = "<D:error xmlns:D=\"DAV:\"><D:propfind-finite-depth/></D:error>";
        return Ok(xml::response(StatusCode::FORBIDDEN, error));
    }
    let (properties, needs_stored) = (Properties::of(session, target), wanted.includes_stored());
    let mut listing = Listing {
        session: session.clone(),
        folder: target.clone(),
        wanted,
        locks: session.locks.around(target),
        entries: VecDeque::new(),
        next: None,
        with_properties: Some(BTreeSet::new()),
        is_finished: false,
    };
    if is_folder(&found) && depth == Depth::One {
        listing.read_page().await?;
        if needs_stored && !target.is_root() {
            listing.with_properties = properties.names_in(target.name()).await?;
        }
    }
    let has_stored = needs_stored && !target.name().is_empty();
    let stored = if has_stored { properties.all(target.name()).await? } else { Values::new() };
    let mut start = xml::MULTISTATUS_START.to_owned();
    listing.write_entry(&mut start, target, &found, stored);
    let first = listing.piece(start).await?;
    if listing.is_finished {
        return Ok(xml::response(StatusCode::MULTI_STATUS, first));
    }
    let rest = stream::try_unfold(listing, Listing::following);
    Ok(xml::response(StatusCode::MULTI_STATUS, Body::from_stream(stream::iter([Ok(first)]).chain(rest))))
}

impl Wanted {
    fn of(body: &[u8]) -> Result<Self, Failure> {
        if body.is_empty() {
            return Ok(Self::All);
        }
        let request = xml::parse(body)?;
        let child = |name: &str| xml::child(&request, name).filter(|_| xml::is(&request, "propfind"));
        match child("prop") {
            Some(names) => Ok(Self::These(xml::children(names).map(Name::of).collect())),
            None if child("propname").is_some() => Ok(Self::Names),
            None if child("allprop").is_some() => Ok(Self::All),
            None => Err(Failure::bad_request("the body must be a propfind with prop, propname or allprop")),
        }
    }

    fn includes_stored(&self) -> bool {
        match self {
            Self::All | Self::Names => true,
            Self::These(names) => names.iter().any(|name| name.0 != xml::PROTOCOL),
        }
    }
}

impl Listing {
    async fn read_page(&mut self) -> Result<(), Failure> {
        if self.folder.is_root() {
            let buckets = self.session.client.buckets().await?;
            self.entries = buckets.into_iter().map(|name| Entry { name, found: plain_folder() }).collect();
            return Ok(());
        }
        let (entries, next) =
            self.session.tree(&self.folder).list_page(self.folder.name(), self.next.as_deref()).await?;
        (self.entries, self.next) = (entries.into(), next);
        Ok(())
    }

    /// Appends the next entries to `text`, and after the last entry the end of the document.
    async fn piece(&mut self, mut text: String) -> Result<Bytes, Failure> {
        while text.len() < PIECE_BYTES && !self.is_finished {
            if let Some(Entry { name, found }) = self.entries.pop_front() {
                let target = self.folder.child(&name);
                let stored = if self.with_properties.as_ref().is_none_or(|names| names.contains(&name)) {
                    Properties::of(&self.session, &target).all(target.name()).await?
                } else {
                    Values::new()
                };
                self.write_entry(&mut text, &target, &found, stored);
            } else if self.next.is_some() {
                self.read_page().await?;
            } else {
                text.push_str(xml::MULTISTATUS_END);
                self.is_finished = true;
            }
        }
        Ok(text.into())
    }

    /// A piece after the first.
    async fn following(mut self) -> Result<Option<(Bytes, Self)>, std::io::Error> {
        if self.is_finished {
            return Ok(None);
        }
        match self.piece(String::new()).await {
            Ok(piece) => Ok(Some((piece, self))),
            Err(failure) => {
                tracing::warn!(reason = failure.message, "a WebDAV listing was broken off");
                Err(std::io::Error::other(failure.message))
            }
        }
    }

    fn write_entry(&self, text: &mut String, target: &Target, found: &Found, mut values: Values) {
        let locks: String = self.locks.iter().filter(|lock| lock.covers(target)).map(|lock| lock.text()).collect();
        for (name, value) in protocol_properties(target, found, locks) {
            values.insert(Name(xml::PROTOCOL.to_owned(), name.to_owned()), format!("<D:{name}>{value}</D:{name}>"));
        }
        let ((namespace, name), modified) = (dates::WINDOWS, http_date(modified_unix_ms(found)));
        let element = format!("<{name} xmlns=\"{namespace}\">{modified}</{name}>");
        values.insert(Name(namespace.to_owned(), name.to_owned()), element);
        let (mut present, mut missing) = (String::new(), String::new());
        match &self.wanted {
            Wanted::All => present.extend(values.into_values()),
            Wanted::Names => present.extend(values.keys().map(Name::tag)),
            Wanted::These(names) => {
                for name in names {
                    match values.get(name) {
                        Some(value) => present.push_str(value),
                        None => missing.push_str(&name.tag()),
                    }
                }
            }
        }
        let _ = write!(text, "<D:response><D:href>{}</D:href>", target.href(is_folder(found)));
        xml::write_propstat(text, &present, StatusCode::OK);
        xml::write_propstat(text, &missing, StatusCode::NOT_FOUND);
        text.push_str("</D:response>");
    }
}

/// The properties that the protocol defines, each with its content as XML.
fn protocol_properties(target: &Target, found: &Found, locks: String) -> Vec<(&'static str, String)> {
    let modified = http_date(modified_unix_ms(found));
    let mut properties = vec![
        ("creationdate", rfc3339_of(&modified)),
        ("getlastmodified", modified),
        ("lockdiscovery", locks),
        ("supportedlock", SUPPORTED_LOCKS.to_owned()),
    ];
    if is_folder(found) {
        properties.push(("getcontenttype", "httpd/unix-directory".to_owned()));
        properties.push(("resourcetype", "<D:collection/>".to_owned()));
    } else {
        properties.push(("getcontentlength", found.size.to_string()));
        properties.push(("getcontenttype", type_of(target.name()).to_owned()));
        properties.push(("getetag", format!("\"{}\"", xml::escaped(&found.etag))));
        properties.push(("resourcetype", String::new()));
    }
    properties
}

/// Converts a result of `http_date`, such as `Sun, 06 Nov 1994 08:49:37 GMT`. Its fields have fixed positions.
fn rfc3339_of(date: &str) -> String {
    let month = "JanFebMarAprMayJunJulAugSepOctNovDec".find(&date[8..11]).unwrap_or_default() / 3 + 1;
    format!("{}-{month:02}-{}T{}Z", &date[12..16], &date[5..7], &date[17..25])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_creation_date_has_the_form_of_rfc_3339() {
        assert_eq!(rfc3339_of(&http_date(784_111_777_999)), "1994-11-06T08:49:37Z");
        assert_eq!(rfc3339_of(&http_date(u64::MAX)), "9999-12-31T23:59:59Z");
    }
}
