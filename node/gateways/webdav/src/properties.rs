//! PROPPATCH, and the properties that clients set and the server stores without interpreting them ("dead properties",
//! RFC 4918 §4.1).
//!
//! Properties may be larger than the metadata of an object, so the properties of a file are stored in a separate
//! object. Its key is `.meridian/properties/PATH.properties`, in the same bucket. When a file is copied or renamed
//! through WebDAV, its properties are copied or renamed too. A user who may not read these objects sees no properties.
//!
//! Invariants: a patch is applied wholly or not at all, and loses no concurrent patch; stored text is parsed like the
//! text of a request, because S3 clients can write it.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use bytes::Bytes;
use meridian_files::{FileError, FileTree};
use serde::{Deserialize, Serialize};

use crate::failure::Failure;
use crate::locks::Change;
use crate::session::{Call, Session, delete_below, each_key, is_folder, object_path};
use crate::target::Target;
use crate::xml::{self, Name};
use crate::{conditions, dates};

/// The maximum size of the stored properties of one file, in bytes.
const SIZE_MAX: usize = 64 << 10;
/// How often a patch is tried while other patches of the same file succeed.
const ATTEMPTS_MAX: usize = 16;
/// Ends the name of the object that stores the properties of a path. The suffix avoids a name collision: if the path is
/// a directory, the name without the suffix is already used for the directory that holds the properties of its files.
const SUFFIX: &str = ".properties";

/// The stored form of a property.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Property {
    namespace: Option<String>,
    name: String,
    prefix: Option<String>,
    xml: Option<String>,
}

/// Properties, each as an XML element.
pub(crate) type Values = BTreeMap<Name, String>;

/// The properties of the files of one bucket.
pub(crate) struct Properties {
    session: Session,
    tree: FileTree,
}

pub(crate) async fn patch(session: &Session, target: &Target, parts: &Parts, body: &[u8]) -> Result<Response, Failure> {
    let mut changes = changes_of(body)?;
    let mut found = session.find(target).await?.ok_or_else(Failure::not_found)?;
    let checked = conditions::check(session, target, Some(&found), parts).await?;
    session.locks.check(target, Change::Content, session.access_key(), &checked.tokens)?;
    // If the patch includes a property that can't be changed, the whole patch fails (RFC 4918 §9.2).
    let (mut protected, mut others, mut modified_ns) = (String::new(), String::new(), None);
    for (name, value) in &changes {
        let time_ns = value.as_deref().filter(|_| dates::is_modified(name)).and_then(dates::of_property);
        let is_protected = if dates::is_modified(name) { time_ns.is_none() } else { name.0 == xml::PROTOCOL };
        let list = if is_protected || target.name().is_empty() { &mut protected } else { &mut others };
        list.push_str(&name.tag());
        modified_ns = time_ns.or(modified_ns);
    }
    changes.retain(|name, _| !dates::is_modified(name));
    let mut status = StatusCode::FAILED_DEPENDENCY;
    if protected.is_empty() {
        let key = if is_folder(&found) { format!("{}/", target.name()) } else { target.name().to_owned() };
        session.check_write(target.bucket(), &key).await?;
        let storing = async {
            if !changes.is_empty() {
                Properties::of(session, target).change(target.name(), &changes).await?;
            }
            let Some(modified_ns) = modified_ns else { return Ok(()) };
            (found.attributes.modified_ns, found.attributes.changed_ns) = (modified_ns, session.client.now_ns());
            match session.tree(target).set_attributes(target.name(), &found).await {
                // The patch precedes the write that has replaced or deleted the file.
                Ok(()) | Err(FileError::Changed | FileError::NotFound) => Ok(()),
                Err(error) => Err(Failure::from(error)),
            }
        };
        status = match storing.await {
            Ok(()) => StatusCode::OK,
            // Windows sets properties after each upload. It accepts a refused property, but not a refused request.
            Err(failure) if failure.status == StatusCode::FORBIDDEN => failure.status,
            Err(failure) => return Err(failure),
        };
    }
    let mut text = format!("{}<D:response><D:href>{}</D:href>", xml::MULTISTATUS_START, target.href(is_folder(&found)));
    xml::write_propstat(&mut text, &protected, StatusCode::FORBIDDEN);
    xml::write_propstat(&mut text, &others, status);
    Ok(xml::response(StatusCode::MULTI_STATUS, format!("{text}</D:response>{}", xml::MULTISTATUS_END)))
}

/// The last change of each property in a patch: its new element, or `None` to remove it.
fn changes_of(body: &[u8]) -> Result<BTreeMap<Name, Option<String>>, Failure> {
    let (update, mut changes) = (xml::parse(body)?, BTreeMap::new());
    for step in xml::children(&update).filter(|step| xml::is(step, "set") || xml::is(step, "remove")) {
        for property in xml::children(step).filter(|list| xml::is(list, "prop")).flat_map(xml::children) {
            let value = xml::is(step, "set").then(|| xml::text_of(property));
            if let Some(value) = &value {
                xml::parse(value.as_bytes())?; // a value that could not be read back is refused now
            }
            changes.insert(Name::of(property), value);
        }
    }
    if !xml::is(&update, "propertyupdate") || changes.is_empty() {
        return Err(Failure::bad_request("the body must be a propertyupdate that sets or removes a property"));
    }
    Ok(changes)
}

impl Properties {
    pub fn of(session: &Session, target: &Target) -> Self {
        Self { session: session.clone(), tree: session.tree(target).reserved("properties") }
    }

    fn key(&self, path: &str) -> Result<String, Failure> {
        Ok(self.tree.key(&format!("{path}{SUFFIX}"))?)
    }

    /// The properties of a path, with the ETag of their object if there is one.
    async fn read(&self, path: &str) -> Result<(Values, Option<String>), Failure> {
        // A path can be too long to have properties.
        let Ok(key) = self.key(path) else { return Ok(Default::default()) };
        let call = Call::new(Method::GET, self.tree.bucket(), &key).header("range", format!("bytes=0-{SIZE_MAX}"));
        let response = match self.session.call(&call, Bytes::new()).await {
            Ok(response) => response,
            Err(failure) if failure.status == StatusCode::NOT_FOUND => return Ok(Default::default()),
            Err(failure) if failure.status == StatusCode::RANGE_NOT_SATISFIABLE => {
                return Ok((Values::new(), Some("*".to_owned()))); // an S3 client has stored an empty object
            }
            Err(failure) => return Err(failure),
        };
        let stored: Vec<Property> = serde_json::from_slice(response.body()).unwrap_or_default();
        let elements = stored.into_iter().filter_map(|property| xml::parse(property.xml?.as_bytes()).ok());
        let elements = elements.filter(|element| Name::of(element).0 != xml::PROTOCOL);
        // The text of an element repeats its namespaces, and so can be far longer than what an S3 client has stored.
        let mut size = 0;
        let values = elements.map(|element| (Name::of(&element), xml::text_of(&element))).take_while(|(_, text)| {
            size += text.len();
            size <= SIZE_MAX
        });
        let values = values.collect();
        Ok((values, response.headers().get("etag").and_then(|etag| etag.to_str().ok()).map(str::to_owned)))
    }

    pub async fn all(&self, path: &str) -> Result<Values, Failure> {
        match self.read(path).await {
            Err(failure) if failure.is_missing_or_hidden() => Ok(Values::new()),
            read => Ok(read?.0),
        }
    }

    /// The names in a folder that have properties; `None` if there are too many to list at once.
    pub async fn names_in(&self, folder: &str) -> Result<Option<BTreeSet<String>>, Failure> {
        match self.tree.list_page(folder, None).await {
            Ok((entries, None)) => Ok(Some(
                entries.iter().filter_map(|entry| entry.name.strip_suffix(SUFFIX)).map(str::to_owned).collect(),
            )),
            Ok((_, Some(_))) => Ok(None),
            Err(FileError::Denied(_) | FileError::LongName) => Ok(Some(BTreeSet::new())),
            Err(error) => Err(error.into()),
        }
    }

    async fn change(&self, path: &str, changes: &BTreeMap<Name, Option<String>>) -> Result<(), Failure> {
        let call = Call::new(Method::PUT, self.tree.bucket(), &self.key(path)?);
        for _ in 0..ATTEMPTS_MAX {
            let (mut values, etag) = self.read(path).await?;
            values.retain(|name, _| !changes.contains_key(name));
            values.extend(changes.iter().filter_map(|(name, value)| Some((name.clone(), value.clone()?))));
            let stored = |(Name(namespace, name), xml): (Name, String)| Property {
                namespace: Some(namespace).filter(|namespace| !namespace.is_empty()),
                name,
                prefix: None,
                xml: Some(xml),
            };
            let text = serde_json::to_vec(&values.into_iter().map(stored).collect::<Vec<_>>());
            let text = text.map_err(Failure::unavailable)?;
            if text.len() > SIZE_MAX {
                return Err(Failure::new(StatusCode::INSUFFICIENT_STORAGE, "a file may have 64 KiB of properties"));
            }
            let call = match etag {
                Some(etag) => call.clone().header("if-match", etag),
                None => call.clone().replacing(None),
            };
            match self.session.call(&call, text.into()).await {
                Err(failure) if matches!(failure.status.as_u16(), 404 | 412) => {}
                stored => return stored.map(drop),
            }
        }
        Err(Failure::unavailable("other clients keep changing the properties"))
    }

    /// The key of the properties of a path, if the user can see that they exist.
    async fn existing(&self, path: &str) -> Result<Option<String>, Failure> {
        let Ok(key) = self.key(path) else { return Ok(None) };
        match self.session.client.head(self.tree.bucket(), &key).await {
            Ok(_) => Ok(Some(key)),
            Err(FileError::NotFound | FileError::Denied(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Copies the properties of a path, and with `has_members` also those of everything below it.
    pub async fn copy(&self, from: &str, to: &str, has_members: bool) -> Result<(), Failure> {
        let (session, bucket): (&Session, &str) = (&self.session, self.tree.bucket());
        let Ok(old) = self.tree.key(from) else { return Ok(()) };
        let old_length = old.len();
        let root = &old[..old_length - from.len()];
        let copy = |key: String| async move {
            let call = Call::new(Method::PUT, bucket, &format!("{root}{to}{}", &key[old_length..]));
            session.call(&call.header("x-amz-copy-source", object_path(bucket, &key)), Bytes::new()).await.map(drop)
        };
        if let Some(key) = self.existing(from).await? {
            copy(key).await?;
        }
        if has_members && self.has_members(from).await? {
            each_key(&self.tree, from, copy).await?;
        }
        Ok(())
    }

    async fn has_members(&self, folder: &str) -> Result<bool, Failure> {
        match self.tree.keys_page(folder, None).await {
            Ok((keys, _)) => Ok(!keys.is_empty()),
            Err(FileError::Denied(_) | FileError::LongName) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes the properties of a path that is gone. A failure only leaves them behind, as a delete through S3 does.
    pub async fn remove(&self, path: &str, has_members: bool) {
        let removed = async {
            if let Some(key) = self.existing(path).await? {
                self.session.client.delete(self.tree.bucket(), &key).await?;
            }
            if has_members && self.has_members(path).await? {
                delete_below(&self.tree, path).await?;
            }
            Ok::<(), Failure>(())
        };
        if let Err(failure) = removed.await {
            tracing::warn!(path, reason = failure.message, "the WebDAV properties of a removed file remain");
        }
    }
}
