//! MKCOL and DELETE.
//!
//! S3 deletes one key at a time. So the deletion of a folder is rehearsed for every key before the first key is
//! deleted. If it still stops halfway, for example in an outage, the response has status 207 and names the key.

use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use meridian_files::{FileAttributes, FileError, FileKind, FileTree};

use crate::failure::Failure;
use crate::headers::Depth;
use crate::locks::Change;
use crate::properties::Properties;
use crate::session::{Call, OWNER, Session, Stopped, delete_below, each_key, is_folder};
use crate::target::Target;
use crate::{conditions, dates};

pub(crate) async fn make(session: &Session, target: &Target, parts: &Parts) -> Result<Response, Failure> {
    let exists = || Failure::not_allowed("a file or folder with this name exists");
    if session.find(target).await?.is_some() {
        return Err(exists());
    }
    target.check_changeable()?;
    session.check_parent(target).await?;
    let checked = conditions::check(session, target, None, parts).await?;
    session.locks.check(target, Change::Name, session.access_key(), &checked.tokens)?;
    let mut attributes = FileAttributes::new(FileKind::Directory, 0o755, OWNER, session.client.now_ns());
    attributes.modified_ns = dates::of_request(parts)?.unwrap_or(attributes.modified_ns);
    match session.tree(target).make_directory(target.name(), &attributes).await {
        Ok(()) => Ok(dates::confirmed(parts, StatusCode::CREATED.into_response())),
        Err(FileError::Exists) => Err(exists()),
        Err(error) => Err(error.into()),
    }
}

pub(crate) async fn delete(session: &Session, target: &Target, parts: &Parts) -> Result<Response, Failure> {
    target.check_changeable()?;
    let found = session.find(target).await?.ok_or_else(Failure::not_found)?;
    let checked = conditions::check(session, target, Some(&found), parts).await?;
    session.locks.check(target, Change::Name, session.access_key(), &checked.tokens)?;
    let tree = session.tree(target);
    if is_folder(&found) {
        if Depth::of(parts, Depth::Infinity)? != Depth::Infinity {
            return Err(Failure::bad_request("a folder is deleted with all its content: Depth must be infinity"));
        }
        rehearse_delete(session, &tree, target.name()).await?;
        match delete_below(&tree, target.name()).await {
            Ok(()) => {}
            Err(Stopped { key, failure, has_begun: true }) => {
                return Ok(failure.partly(&target.href_of_key(&key), "some files were deleted; repeat the request"));
            }
            Err(stopped) => return Err(stopped.into()),
        }
    } else {
        let call = Call::new(Method::DELETE, target.bucket(), target.name());
        session.call(&if checked.is_conditional { call.replacing(Some(&found)) } else { call }, Bytes::new()).await?;
    }
    Properties::of(session, target).remove(target.name(), is_folder(&found)).await;
    note_removal(session, target).await;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Called when a name no longer exists: ends its locks, and keeps its folder from disappearing with its last file.
pub(crate) async fn note_removal(session: &Session, target: &Target) {
    session.locks.remove_below(target);
    // The request has succeeded, also for a user who may not create the folder's marker or has no quota left for it.
    session.tree(target).keep_parent(target.name()).await;
}

/// Checks that the user may delete every key below a folder.
pub(crate) async fn rehearse_delete(session: &Session, tree: &FileTree, folder: &str) -> Result<(), Stopped> {
    each_key(tree, folder, |key| session.rehearse(Call::new(Method::DELETE, tree.bucket(), &key), "if-match")).await
}
